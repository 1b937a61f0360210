//! A process whose gate is closed serves no keys, but can be examined and saved.

use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::maintenance_client::MaintenanceClient;
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    HashKvRequest, PutRequest, RangeRequest, SnapshotRequest, StatusRequest, TxnRequest, WatchCreateRequest,
    WatchRequest,
};
use futures_util::stream;
use server::GateCause;
use tonic::transport::Endpoint;
use tonic::{Code, Status};
use web::Access;

use crate::common::{ask, with_running};

const REASON: &str = "this member is wrong";

fn assert_refused(status: &Status) {
    assert_eq!((status.code(), status.message()), (Code::Unavailable, REASON));
}

#[test]
fn a_closed_gate_ends_reads_and_watches_until_each_cause_has_ended() {
    with_running(
        Access::default(),
        true,
        |_, _| (),
        || (),
        async |running| {
            let (client, gate) = (running.client, running.member.gate());
            let channel = Endpoint::from_shared(format!("http://{client}")).unwrap().connect().await.unwrap();
            let mut kv = KvClient::new(channel.clone());
            let put = PutRequest { key: "k".into(), ..Default::default() };
            let range = |serializable| RangeRequest { key: "k".into(), serializable, ..Default::default() };
            let watch = async || {
                let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
                let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
                let response = WatchClient::new(channel.clone()).watch(stream::iter([create])).await;
                response.map(tonic::Response::into_inner)
            };
            kv.put(put.clone()).await.unwrap();
            let mut open = watch().await.unwrap();
            assert!(open.message().await.unwrap().unwrap().created);

            assert!(gate.set(GateCause::Differs, Some(REASON.to_owned())));
            assert_refused(&open.message().await.unwrap_err());
            assert_refused(&watch().await.unwrap_err());
            for serializable in [false, true] {
                assert_refused(&kv.range(range(serializable)).await.unwrap_err());
            }
            for write in [kv.put(put).await.unwrap_err(), kv.txn(TxnRequest::default()).await.unwrap_err()] {
                assert_eq!(write.code(), Code::Unavailable);
                assert_eq!(write.message(), "there is no connection available");
                assert_eq!(write.metadata().get("cairn-reason").unwrap(), REASON);
            }
            for request in ["GET /readyz", "GET /health", "POST /v3/kv/range"] {
                let (status, body) = ask(client, request, r#"{"key": "aw=="}"#).await;
                assert!(status == 503 && body.contains(REASON), "{request}: {status} {body}");
            }
            // A restart would not help.
            for request in ["GET /livez", "GET /health?serializable=true"] {
                assert_eq!(ask(client, request, "").await.0, 200, "{request}");
            }
            let mut maintenance = MaintenanceClient::new(channel.clone());
            assert_eq!(maintenance.status(StatusRequest {}).await.unwrap().into_inner().errors, [REASON]);
            maintenance.hash_kv(HashKvRequest::default()).await.unwrap();
            let mut snapshot = maintenance.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
            while snapshot.message().await.unwrap().is_some() {}

            gate.set(GateCause::Abandoned, Some(REASON.to_owned()));
            gate.set(GateCause::Differs, None);
            assert_refused(&kv.range(range(false)).await.unwrap_err());
            gate.set(GateCause::Abandoned, None);
            // The refused write had no effect.
            assert_eq!(kv.range(range(false)).await.unwrap().into_inner().kvs[0].version, 1);
            assert!(watch().await.unwrap().message().await.unwrap().unwrap().created);
            assert_eq!(ask(client, "GET /readyz", "").await.0, 200);
        },
    );
}
