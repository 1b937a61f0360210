//! The receive buffers of streams count against the memory budget.

use std::net::SocketAddr;

use crate::common::with_config;
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{WatchCreateRequest, WatchRequest};
use futures_util::{SinkExt as _, StreamExt as _, stream};
use tokio::net::TcpStream;
use tokio_websockets::{ClientBuilder, Message};
use web::Access;

/// The length of a message. The limit has no room for [`STREAMS`] of them.
const LONG: usize = 500_000;
const STREAMS: usize = 200;

fn with_small_budget(work: impl AsyncFnOnce(SocketAddr)) {
    let change = |config: &mut server::Config, _| {
        (config.memory_limit, config.max_request_bytes) = (admission::MemoryLimit::Bytes(64 << 20), 1 << 20);
    };
    with_config(Access::default(), true, change, async |client, _, _stop| work(client).await);
}

#[test]
fn watch_streams_with_long_messages_are_refused_when_the_budget_is_full() {
    with_small_budget(async |address| {
        let watch = async |filters: usize| {
            let create =
                WatchCreateRequest { key: "a".into(), filters: vec![0; filters], ..Default::default() };
            let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            let channel = tonic::transport::Endpoint::from_shared(format!("http://{address}")).unwrap();
            let mut client = WatchClient::new(channel.connect().await.unwrap());
            let mut responses =
                client.watch(stream::iter([request]).chain(stream::pending())).await?.into_inner();
            // The last stream that fits may have no room for its watcher.
            assert!(responses.message().await?.is_some_and(|response| response.created));
            Ok::<_, tonic::Status>((client, responses))
        };
        let mut open = Vec::new();
        let refusal = loop {
            match watch(LONG).await {
                Ok(stream) => open.push(stream),
                Err(refusal) => break refusal,
            }
            assert!(open.len() < STREAMS);
        };
        assert_eq!((refusal.code() as i32, refusal.message()), (8, "etcdserver: too many requests"));
        assert!(!open.is_empty());
    });
}

#[test]
fn websockets_with_long_messages_are_refused_when_the_budget_is_full() {
    with_small_budget(async |address| {
        let mut open = Vec::new();
        let refusal = loop {
            let builder = ClientBuilder::new().uri(&format!("ws://{address}/v3/watch")).unwrap();
            let mut socket = builder.connect_on(TcpStream::connect(address).await.unwrap()).await.unwrap().0;
            // The member may close the socket before all of it is sent.
            let _ =
                socket.send(Message::text(" ".repeat(LONG) + r#"{"create_request":{"key":"YQ=="}}"#)).await;
            let response = socket.next().await.and_then(|message| Some(message.ok()?.as_text()?.to_owned()));
            if !response.as_ref().is_some_and(|text| text.contains("created") && !text.contains("canceled")) {
                break response;
            }
            open.push(socket);
            assert!(open.len() < STREAMS);
        };
        // The reset of a socket with unread bytes can overtake the response.
        assert!(
            refusal.as_ref().is_none_or(|text| text.contains("etcdserver: too many requests")),
            "{refusal:?}"
        );
        assert!(!open.is_empty());
    });
}
