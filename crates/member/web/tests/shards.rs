//! A member uses more shards under load and fewer after it, which moves its connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use server::{Config, Member};
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};
use web::Access;

use crate::common::{Running, with_running};

const SHARDS: usize = 4;

/// A new connection with a watch.
async fn connect(address: SocketAddr) -> (KvClient<Channel>, Streaming<WatchResponse>) {
    let channel = Endpoint::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap();
    let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut watch =
        WatchClient::new(channel.clone()).watch(tokio_stream::once(create)).await.unwrap().into_inner();
    assert!(watch.message().await.unwrap().unwrap().created);
    (KvClient::new(channel), watch)
}

/// Blocks the last shard in use, and returns its name. Unlike computing, that counts as load even if no core
/// is free.
async fn block_last_shard(member: &Member, time: Duration) -> String {
    let (report, name) = tokio::sync::oneshot::channel();
    let task = async move {
        thread::sleep(time);
        report.send(thread::current().name().unwrap().to_owned()).unwrap();
    };
    Arc::clone(member.threads()).spawn(SHARDS - 1, Box::pin(task));
    name.await.unwrap()
}

#[test]
#[ignore = "needs time"]
fn watches_get_each_event_once_while_the_shard_count_changes() {
    let work = async |Running { client, member, .. }| {
        let mut clients = Vec::new();
        let busy = (40, 0, "shard-3");
        let calm = (0, 100, "shard-1");
        for (load, pause, last_shard) in [calm, busy, calm, busy] {
            // A watch belongs to the shard that created it, so each shard in use gets some.
            for _ in 0..SHARDS {
                clients.push(connect(client).await);
            }
            let mut turn = 0;
            let mut settled = 0;
            while settled < clients.len() {
                turn = (turn + 1) % clients.len();
                let put = clients[turn].0.put(PutRequest { key: "k".into(), ..Default::default() });
                let (put, shard) = tokio::join!(put, block_last_shard(&member, Duration::from_millis(load)));
                let revision = put.unwrap().into_inner().header.unwrap().revision;
                for (_, watch) in &mut clients {
                    let events = watch.message().await.unwrap().unwrap().events;
                    let revisions = events.into_iter().map(|event| event.kv.unwrap().mod_revision);
                    assert_eq!(Vec::from_iter(revisions), [revision]);
                }
                settled += usize::from(shard == last_shard);
                tokio::time::sleep(Duration::from_millis(pause)).await;
            }
        }
    };
    with_running(Access::default(), true, |config: &mut Config, _| config.shards = SHARDS, || (), work);
}
