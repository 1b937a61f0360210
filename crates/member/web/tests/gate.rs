//! A process whose gate is closed serves no keys, but can be examined and saved.

use std::net::SocketAddr;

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
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use web::Access;

use crate::common::{ask, with_running};

const REASON: &str = "this member is wrong";

/// The types of two frames of HTTP/2.
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;

/// Connects as a gRPC client does: with HTTP/2's preface, and empty settings.
async fn dial(address: SocketAddr) -> TcpStream {
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    socket
}

/// The type of the next frame, or `None` if the server has closed the connection.
async fn next_frame(socket: &mut TcpStream) -> Option<u8> {
    let mut head = [0; 9];
    socket.read_exact(&mut head).await.ok()?;
    let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
    socket.read_exact(&mut vec![0; length as usize]).await.ok()?;
    Some(head[3])
}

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
            let client = running.client;
            let gate = running.member.gate();
            let command = Endpoint::from_shared(format!("http://{client}")).unwrap();
            let command = command.http2_max_header_list_size(tls::COMMAND_HEADER_LIST_SIZE);
            let channel = command.connect().await.unwrap();
            let mut kv = KvClient::new(channel.clone());
            let put = PutRequest { key: "k".into(), ..Default::default() };
            let range = |serializable| RangeRequest { key: "k".into(), serializable, ..Default::default() };
            let watch = async |channel: &Channel| {
                let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
                let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
                let response = WatchClient::new(channel.clone()).watch(stream::iter([create])).await;
                response.map(tonic::Response::into_inner)
            };
            kv.put(put.clone()).await.unwrap();
            let mut open = watch(&channel).await.unwrap();
            assert!(open.message().await.unwrap().unwrap().created);

            assert!(gate.set(GateCause::Differs, Some(REASON.to_owned())));
            assert_refused(&open.message().await.unwrap_err());
            let channel = command.connect().await.unwrap();
            let mut kv = KvClient::new(channel.clone());
            assert_refused(&watch(&channel).await.unwrap_err());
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
            assert!(watch(&channel).await.unwrap().message().await.unwrap().unwrap().created);
            assert_eq!(ask(client, "GET /readyz", "").await.0, 200);
        },
    );
}

#[test]
fn grpc_clients_leave_while_the_data_differs() {
    with_running(
        Access::default(),
        true,
        |_, _| (),
        || (),
        async |running| {
            let client = running.client;
            let gate = running.member.gate();
            let mut old = dial(client).await;
            assert_eq!(next_frame(&mut old).await, Some(SETTINGS));

            gate.set(GateCause::Differs, Some(REASON.to_owned()));
            while next_frame(&mut old).await.expect("a GOAWAY precedes the end") != GOAWAY {}
            assert_eq!(next_frame(&mut dial(client).await).await, None, "a new client gets no handshake");

            gate.set(GateCause::Abandoned, Some(REASON.to_owned()));
            gate.set(GateCause::Differs, None);
            assert_eq!(next_frame(&mut dial(client).await).await, Some(SETTINGS));
        },
    );
}
