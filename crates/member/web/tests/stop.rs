//! A member that stops serves the calls that it has admitted.

use std::future::ready;

use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{LeaseGrantRequest, PutRequest, RangeRequest, WatchCreateRequest, WatchRequest};
use api::v3lockpb::LockRequest;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use prost::Message as _;
use tokio::sync::oneshot;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt as _;

use crate::common::with_member;

#[test]
fn calls_that_began_before_a_stop_are_served_during_it() {
    with_member(|channel, stop| async move {
        let grant = LeaseGrantRequest { ttl: 600, id: 1 };
        LeaseClient::new(channel.clone()).lease_grant(grant).await.unwrap();
        let create = WatchCreateRequest { key: "other".into(), ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut watch =
            WatchClient::new(channel.clone()).watch(stream::iter([create])).await.unwrap().into_inner();
        assert!(watch.message().await.unwrap().unwrap().created);
        let mut calls = Vec::new();
        for (path, message) in [
            ("/etcdserverpb.KV/Put", PutRequest { key: "k".into(), ..Default::default() }.encode_to_vec()),
            (
                "/etcdserverpb.KV/Range",
                RangeRequest { key: "k".into(), ..Default::default() }.encode_to_vec(),
            ),
            ("/v3lockpb.Lock/Lock", LockRequest { name: "free".into(), lease: 1 }.encode_to_vec()),
        ] {
            let (began, has_begun) = oneshot::channel();
            let (finish, may_finish) = oneshot::channel();
            let prefix = Bytes::from([&[0][..], &(message.len() as u32).to_be_bytes()].concat());
            let rest = async move {
                began.send(()).unwrap();
                may_finish.await.map(|()| Bytes::from(message)).unwrap()
            };
            let frames = stream::once(ready(prefix)).chain(stream::once(rest));
            let body = Body::new(StreamBody::new(frames.map(|data| Ok::<_, Status>(Frame::data(data)))));
            let request = http::Request::post(path).header("content-type", "application/grpc").body(body);
            calls.push((path, finish, tokio::spawn(channel.clone().oneshot(request.unwrap()))));
            has_begun.await.unwrap();
        }
        // A later call of the connection is served, so the member has those above.
        KvClient::new(channel).range(RangeRequest { key: "k".into(), ..Default::default() }).await.unwrap();
        stop();
        assert_eq!(watch.message().await.unwrap_err().message(), "etcdserver: server stopped");
        for (path, finish, response) in calls {
            finish.send(()).unwrap();
            let (head, body) = response.await.unwrap().unwrap().into_parts();
            let body = body.collect().await.unwrap();
            let status = Status::from_header_map(body.trailers().unwrap_or(&head.headers)).unwrap();
            assert_eq!(status.code(), tonic::Code::Ok, "{path}: {status}");
        }
    });
}
