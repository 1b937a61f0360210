//! What client libraries depend on beside the messages: gzip in gRPC, and the chunks of JSON over HTTP/1.1.

use std::io::Write as _;
use std::net::SocketAddr;

use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::request_op::Request as Operation;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use prost::Message as _;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tower::ServiceExt as _;
use web::Access;

use crate::common::users::grant_lease;
use crate::common::with_config;

const MAX_REQUEST: usize = 1 << 20;

fn with_limit(limit: admission::MemoryLimit, work: impl AsyncFnOnce(SocketAddr, Channel)) {
    let change = |config: &mut server::Config, _| {
        (config.memory_limit, config.max_request_bytes) = (limit, MAX_REQUEST);
    };
    with_config(Access::default(), true, change, async |address, _, _stop| {
        let channel = Endpoint::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap();
        work(address, channel).await;
    });
}

fn with_member(work: impl AsyncFnOnce(SocketAddr, Channel)) {
    with_limit(admission::MemoryLimit::Auto, work);
}

fn put(key: &str, length: usize) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: vec![b'v'; length].into(), ..PutRequest::default() }
}

/// Sends one message that has a gzip member for each part. Returns the body of the response.
async fn send_members(channel: &Channel, method: &str, parts: &[&[u8]]) -> Result<Body, Status> {
    let mut members = Vec::new();
    for part in parts {
        let mut member = flate2::write::GzEncoder::new(&mut members, flate2::Compression::fast());
        member.write_all(part).unwrap();
        member.finish().unwrap();
    }
    let framed = [&[1][..], &(members.len() as u32).to_be_bytes(), &members].concat();
    let request = http::Request::post(format!("/etcdserverpb.{method}"))
        .header("content-type", "application/grpc")
        .header("grpc-encoding", "gzip")
        .body(Body::new(Full::new(Bytes::from(framed))));
    let response = channel.clone().oneshot(request.unwrap()).await.unwrap();
    Status::from_header_map(response.headers()).map_or_else(|| Ok(response.into_body()), Err)
}

#[test]
fn short_compressed_requests_need_no_reservation() {
    with_limit(admission::MemoryLimit::Bytes(64 << 20), async |address, channel| {
        let kv = KvClient::new(channel).send_compressed(CompressionEncoding::Gzip);
        let puts = (0..100).map(async |key| kv.clone().put(put(&key.to_string(), 200)).await);
        futures_util::future::try_join_all(puts).await.unwrap();
        let (_, metrics) = crate::common::ask(address, "GET /metrics", "").await;
        assert!(metrics.contains("cairn_budget_delayed_total{resource=\"request_bytes\"} 0\n"));
    });
}

#[test]
fn all_members_of_a_gzip_message_are_inflated() {
    with_member(async |_, channel| {
        for length in [10, 5_000, 300_000] {
            let message = put("k", length).encode_to_vec();
            // The first cut follows the key. With the second, the end of the message announces a single byte.
            for cut in [3, message.len() - 1] {
                send_members(&channel, "KV/Put", &[&message[..cut], &message[cut..]]).await.unwrap();
                let range = RangeRequest { key: "k".into(), ..RangeRequest::default() };
                let found = KvClient::new(channel.clone()).range(range).await.unwrap().into_inner();
                assert_eq!(found.kvs[0].value.len(), length, "cut at {cut}");
            }
        }
        let create = WatchCreateRequest { key: "k".into(), watch_id: 7, ..Default::default() };
        let message = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let message = message.encode_to_vec();
        let mut body = send_members(&channel, "Watch/Watch", &[&message[..3], &message[3..]]).await.unwrap();
        let created = body.frame().await.unwrap().unwrap().into_data().unwrap();
        assert_eq!(WatchResponse::decode(&created[5..]).unwrap().watch_id, 7);
    });
}

#[test]
fn a_compressed_call_gets_compressed_responses_of_any_length() {
    with_member(async |_, channel| {
        let gzip = CompressionEncoding::Gzip;
        let mut kv = KvClient::new(channel.clone()).send_compressed(gzip).accept_compressed(gzip);
        let mut watches = api::etcdserverpb::watch_client::WatchClient::new(channel.clone())
            .send_compressed(gzip)
            .accept_compressed(gzip);
        let create = WatchCreateRequest {
            key: "a".into(),
            range_end: "z".into(),
            prev_kv: true,
            ..Default::default()
        };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = futures_util::StreamExt::chain(tokio_stream::iter([create]), tokio_stream::pending());
        let mut events = watches.watch(requests).await.unwrap().into_inner();
        assert!(events.message().await.unwrap().unwrap().created);
        for (key, length) in
            [("a", 10), ("b", 20_000), ("c", 100_000), ("d", 700_000), ("d", 600_000), ("e", 600_000)]
        {
            kv.put(put(key, length)).await.unwrap();
            let all = RangeRequest { key: "a".into(), range_end: "z".into(), ..RangeRequest::default() };
            let list = kv.range(all.clone()).await.unwrap();
            assert_eq!(list.metadata().get("grpc-encoding").unwrap(), "gzip");
            let plain = KvClient::new(channel.clone()).range(all).await.unwrap().into_inner();
            assert!(list.get_ref().kvs == plain.kvs, "{key}");
            assert!(events.message().await.unwrap().unwrap().events[0].kv.as_ref() == plain.kvs.last());
        }
    });
}

#[test]
fn long_lists_of_keys_equal_those_with_values() {
    with_member(async |_, channel| {
        let mut kv = KvClient::new(channel);
        for at in 0..300 {
            kv.put(put(&format!("k{:03000}", at * 7 % 300), 1)).await.unwrap();
        }
        let all = RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() };
        for (limit, revision, min_mod_revision) in [(0, 0, 0), (130, 0, 0), (0, 250, 40)] {
            let range = RangeRequest { limit, revision, min_mod_revision, ..all.clone() };
            let mut expected = kv.range(range.clone()).await.unwrap().into_inner();
            expected.kvs.iter_mut().for_each(|pair| pair.value.clear());
            assert!(
                kv.range(RangeRequest { keys_only: true, ..range }).await.unwrap().into_inner() == expected
            );
        }
    });
}

#[test]
fn the_limit_of_a_message_applies_to_all_its_gzip_members_together() {
    with_member(async |_, channel| {
        let message = put("k", MAX_REQUEST - 100).encode_to_vec();
        let refused = send_members(&channel, "KV/Put", &[&message, &message, b""]).await.unwrap_err();
        assert_eq!(refused.code(), Code::ResourceExhausted, "{refused:?}");
    });
}

/// A connection to the JSON gateway.
struct Gateway(BufReader<TcpStream>);

impl Gateway {
    async fn connect(address: SocketAddr) -> Gateway {
        Gateway(BufReader::new(TcpStream::connect(address).await.unwrap()))
    }

    async fn line(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).await.unwrap();
        line.trim_end().to_owned()
    }

    /// Sends a request, and reads the head of its response.
    async fn post(&mut self, path: &str, version: &str, body: Value) {
        let body = body.to_string();
        let head = format!("POST /v3/{path} {version}\r\nHost: x\r\nContent-Length: {}\r\n\r\n", body.len());
        self.0.write_all((head + &body).as_bytes()).await.unwrap();
        assert_eq!(self.line().await, format!("{version} 200 OK"));
        while !self.line().await.is_empty() {}
    }

    /// Parses the next chunk by itself.
    async fn chunk(&mut self) -> Value {
        let mut chunk = vec![0; usize::from_str_radix(&self.line().await, 16).unwrap()];
        self.0.read_exact(&mut chunk).await.unwrap();
        assert_eq!(self.line().await, "");
        serde_json::from_slice(&chunk).expect("a chunk is a whole response")
    }

    /// Makes a call whose response is one chunk.
    async fn call(&mut self, path: &str, body: Value) -> Value {
        self.post(path, "HTTP/1.1", body).await;
        let response = self.chunk().await;
        assert_eq!([self.line().await, self.line().await], ["0", ""]);
        response
    }
}

fn bytes_in(value: &Value) -> usize {
    STANDARD.decode(value.as_str().unwrap()).unwrap().len()
}

/// All keys that begin with `k`.
fn all_keys() -> Value {
    json!({"key": STANDARD.encode("k"), "range_end": STANDARD.encode("l")})
}

#[test]
fn each_response_of_a_json_watch_is_one_chunk() {
    with_member(async |address, channel| {
        let mut kv = KvClient::new(channel);
        let mut watch = Gateway::connect(address).await;
        let mut create = all_keys();
        create["prev_kv"] = true.into();
        watch.post("watch", "HTTP/1.1", json!({"create_request": create})).await;
        assert_eq!(watch.chunk().await["result"]["created"], true);
        // The events wait behind each other.
        let lengths = [100, 20_000, 300_000, 5_000, 40_000, 1];
        for length in lengths {
            kv.put(put(&format!("k{length}"), length)).await.unwrap();
        }
        let mut received = Vec::new();
        while received.len() < lengths.len() {
            let response = watch.chunk().await;
            let events = response["result"]["events"].as_array().unwrap();
            received.extend(events.iter().map(|event| bytes_in(&event["kv"]["value"])));
        }
        assert_eq!(received, lengths);

        let delete = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
        kv.delete_range(delete).await.unwrap();
        let response = watch.chunk().await;
        let events = response["result"]["events"].as_array().unwrap();
        let deleted = events.iter().map(|event| bytes_in(&event["prev_kv"]["value"]));
        assert_eq!(deleted.sum::<usize>(), lengths.iter().sum::<usize>());
    });
}

#[test]
fn a_resumed_json_watch_gets_previous_values_of_any_length_in_one_chunk() {
    with_member(async |address, channel| {
        let mut kv = KvClient::new(channel);
        for length in (0..40).map(|step| step * 2_000) {
            kv.put(put("k", length)).await.unwrap();
            let revision = kv.put(put("k", 1)).await.unwrap().into_inner().header.unwrap().revision;
            let mut create = all_keys();
            (create["prev_kv"], create["start_revision"]) = (true.into(), revision.into());
            let mut watch = Gateway::connect(address).await;
            watch.post("watch", "HTTP/1.1", json!({"create_request": create})).await;
            assert_eq!(watch.chunk().await["result"]["created"], true);
            let response = watch.chunk().await;
            let previous = &response["result"]["events"][0]["prev_kv"];
            assert_eq!(previous.get("value").map_or(0, bytes_in), length);
        }
    });
}

#[test]
fn a_long_json_response_is_one_chunk() {
    with_member(async |address, channel| {
        grant_lease(&channel, 7, 3_600).await;
        let mut kv = KvClient::new(channel);
        let mut gateway = Gateway::connect(address).await;
        // The first list is read at once, and the second in parts.
        for (round, length) in [(1, 1), (2, 4_000)] {
            let puts =
                (0..100).map(|key| PutRequest { lease: 7, ..put(&format!("k{round}{key:0500}"), length) });
            let success = puts.map(|put| RequestOp { request: Some(Operation::RequestPut(put)) }).collect();
            kv.txn(TxnRequest { success, ..TxnRequest::default() }).await.unwrap();
            let list = gateway.call("kv/range", all_keys()).await;
            assert_eq!(list["kvs"].as_array().unwrap().len(), 100 * round);
            let lease = gateway.call("lease/timetolive", json!({"ID": 7, "keys": true})).await;
            assert_eq!(lease["keys"].as_array().unwrap().len(), 100 * round);
        }

        // HTTP/1.0 has no chunks.
        let mut old = Gateway::connect(address).await;
        let mut body = Vec::new();
        old.post("kv/range", "HTTP/1.0", all_keys()).await;
        old.0.read_to_end(&mut body).await.unwrap();
        let list: Value = serde_json::from_slice(&body).unwrap();

        let mut delete = all_keys();
        delete["prev_kv"] = true.into();
        assert!(gateway.call("kv/deleterange", delete).await["prev_kvs"] == list["kvs"]);
    });
}
