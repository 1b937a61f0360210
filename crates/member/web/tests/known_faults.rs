//! Faults that were found in etcd, and have no test beside those of the parts. `tests/known-etcd-bugs.md`
//! lists all.

use std::time::Duration;

use api::Method;
use api::authpb::permission::Type;
use api::etcdserverpb::auth_client::AuthClient;
use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, CompactionRequest, DeleteRangeRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, WatchCreateRequest, WatchRequest,
};
use api::v3electionpb::election_client::ElectionClient;
use api::v3electionpb::{CampaignRequest, ResignRequest};
use api::v3lockpb::lock_client::LockClient;
use api::v3lockpb::{LockRequest, UnlockRequest};
use bytes::Bytes;
use client::{Client, Settings};
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message as _;
use server::AuthToken;
use tokio::net::TcpListener;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tonic::Code;
use tonic::metadata::MetadataMap;
use tonic::transport::Endpoint;
use web::Access;

use crate::common::users::{Admin, grant_lease, signed, with_users};
use crate::common::{Running, ask, with_config, with_member, with_running};

/// In etcd such a member cannot speak for itself: its leases never end, and `/health` is false.
#[test]
fn a_member_that_only_verifies_tokens_ends_leases_and_is_healthy() {
    let key = concat!(env!("CARGO_MANIFEST_DIR"), "/../../state/auth/tests/data/p256.pub");
    let tokens = AuthToken::parse(&format!("jwt,sign-method=ES256,pub-key={key}")).unwrap();
    with_running(
        Access::default(),
        true,
        |config, _| config.auth_token = tokens,
        || (),
        async |Running { client, member, stop: _stop, .. }| {
            let channel = Endpoint::from_shared(format!("http://{client}")).unwrap().connect().await.unwrap();
            let mut admin = Admin::of(&channel).await;
            grant_lease(&channel, 1, 600).await;
            // Nobody can log in here.
            admin.auth.auth_enable(AuthEnableRequest {}).await.unwrap();
            member.lessor().lock().advance(Duration::from_secs(600), member.now());
            let ended = async || {
                let (_, metrics) = ask(client, "GET /metrics", "").await;
                metrics.contains("\netcd_debugging_server_lease_expired_total 1\n").then_some(())
            };
            tests::wait_for("the lease ends", ended).await.unwrap();
            assert_eq!(
                ask(client, "GET /health", "").await,
                (200, r#"{"health":"true","reason":""}"#.to_owned())
            );
        },
    );
}

/// etcd's own calls to itself share a stream of watches, and with it the user who opened it.
#[test]
fn users_who_wait_for_locks_at_one_member_have_their_own_rights() {
    with_users(
        |_| (),
        async |channel| {
            let mut admin = Admin::of(&channel).await;
            for (number, name, keys) in [(1, "a", ("a/", "a0")), (2, "b", ("b/", "b0"))] {
                admin.add_role(name, &[keys]).await;
                admin.add_user(name, name).await;
                grant_lease(&channel, number, 600).await;
                grant_lease(&channel, number + 2, 600).await;
            }
            admin.enable().await;
            let mut users = Vec::new();
            for (lease, name) in [(1, "a"), (2, "b")] {
                let token = admin.log_in(name).await;
                let lock = |lease| {
                    let request = signed(LockRequest { name: name.into(), lease }, &token);
                    let mut locks = LockClient::new(channel.clone());
                    tokio::spawn(async move { locks.lock(request).await.map(tonic::Response::into_inner) })
                };
                let held = lock(lease).await.unwrap().unwrap();
                users.push((token.clone(), held, lock(lease + 2)));
            }
            for (token, held, waiting) in users {
                let unlock = signed(UnlockRequest { key: held.key }, &token);
                LockClient::new(channel.clone()).unlock(unlock).await.unwrap();
                waiting.await.unwrap().unwrap();
            }
        },
    );
}

/// In etcd a read that a change of users overtakes fails with "revision of auth store is old", also without
/// authentication.
#[test]
fn without_authentication_no_read_fails_while_users_change() {
    with_member(|channel, _stop| async move {
        let mut auth = AuthClient::new(channel.clone());
        let mut kv = KvClient::new(channel);
        let adding = tokio::spawn(async move {
            for number in 0..200 {
                auth.role_add(AuthRoleAddRequest { name: number.to_string() }).await.unwrap();
            }
        });
        while !adding.is_finished() {
            let read = RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
            kv.range(read).await.unwrap();
        }
        adding.await.unwrap();
    });
}

/// etcd cancels many such watches again and again, until their client cancels them too.
#[test]
fn each_of_many_compacted_watches_is_canceled_once() {
    const COMPACTED: i64 = 900;
    with_member(|channel, _stop| async move {
        let mut kv = KvClient::new(channel.clone());
        let put = || PutRequest { key: "k".into(), ..Default::default() };
        for _ in 0..2 {
            kv.put(put()).await.unwrap();
        }
        kv.compact(CompactionRequest { revision: 3, physical: true }).await.unwrap();
        let create = |start_revision| {
            let create = WatchCreateRequest { key: "k".into(), start_revision, ..Default::default() };
            WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
        };
        // The last one is not compacted.
        let requests: Vec<WatchRequest> = (0..COMPACTED).map(|_| create(2)).chain([create(4)]).collect();
        let requests = tokio_stream::StreamExt::chain(tokio_stream::iter(requests), tokio_stream::pending());
        let mut answers = WatchClient::new(channel).watch(requests).await.unwrap().into_inner();
        let mut canceled = Vec::new();
        for _ in 0..2 * COMPACTED + 1 {
            let answer = answers.message().await.unwrap().unwrap();
            if answer.canceled {
                assert_eq!(answer.compact_revision, 3);
                canceled.push(answer.watch_id);
            }
        }
        canceled.sort_unstable();
        assert!(canceled.into_iter().eq(0..COMPACTED));
        for _ in 0..100 {
            kv.put(put()).await.unwrap();
            let answer = answers.message().await.unwrap().unwrap();
            assert_eq!((answer.watch_id, answer.canceled, answer.events.len()), (COMPACTED, false, 1));
        }
    });
}

/// etcd checks the keys that a lease has, and then tells those that it has a moment later.
#[test]
fn listing_the_keys_of_a_lease_needs_permission_for_all() {
    with_users(
        |_| (),
        async |channel| {
            let mut admin = Admin::of(&channel).await;
            admin.add_role("r", &[]).await;
            admin.grant("r", Type::Read, "open", "").await;
            admin.add_user("ann", "r").await;
            grant_lease(&channel, 1, 600).await;
            admin.enable().await;
            let root = admin.token.clone();
            let ann = admin.log_in("ann").await;
            let put = |key: &'static str| PutRequest { key: key.into(), lease: 1, ..Default::default() };
            let mut kv = KvClient::new(channel.clone());
            kv.put(signed(put("open"), &root)).await.unwrap();
            let writing = tokio::spawn(async move {
                for _ in 0..500 {
                    kv.put(signed(put("secret"), &root)).await.unwrap();
                    let delete = DeleteRangeRequest { key: "secret".into(), ..Default::default() };
                    kv.delete_range(signed(delete, &root)).await.unwrap();
                }
            });
            let mut leases = LeaseClient::new(channel);
            let mut told = 0;
            while !writing.is_finished() {
                let ask = signed(LeaseTimeToLiveRequest { id: 1, keys: true }, &ann);
                match leases.lease_time_to_live(ask).await {
                    Ok(answer) => assert_eq!(answer.into_inner().keys, ["open"]),
                    Err(status) => assert_eq!(status.code(), Code::PermissionDenied, "{status}"),
                }
                told += 1;
            }
            writing.await.unwrap();
            assert!(told > 50, "{told} answers");
        },
    );
}

/// In etcd a candidate whose lease has ended wins all the same, beside the next one.
#[test]
fn a_candidate_without_its_lease_does_not_win() {
    with_member(|channel, _stop| async move {
        let campaign = |lease| {
            let mut election = ElectionClient::new(channel.clone());
            let request = CampaignRequest { name: "e".into(), lease, value: "v".into() };
            tokio::spawn(async move { election.campaign(request).await.map(tonic::Response::into_inner) })
        };
        for lease in 1..=3 {
            grant_lease(&channel, lease, 600).await;
        }
        let leader = campaign(1).await.unwrap().unwrap().leader;
        let late = campaign(2);
        let mut kv = KvClient::new(channel.clone());
        let range = || RangeRequest { key: "e/2".into(), ..Default::default() };
        while kv.range(range()).await.unwrap().into_inner().count == 0 {}
        LeaseClient::new(channel.clone()).lease_revoke(LeaseRevokeRequest { id: 2 }).await.unwrap();
        let next = campaign(3);
        ElectionClient::new(channel.clone()).resign(ResignRequest { leader }).await.unwrap();
        assert!(late.await.unwrap().is_err());
        assert_eq!(next.await.unwrap().unwrap().leader.unwrap().lease, 3);
    });
}

/// etcd adds a random part to the interval, and an enormous one then ends the member.
#[test]
fn the_largest_settings_are_kept() {
    let longest = Duration::from_nanos(i64::MAX as u64);
    let change = |config: &mut server::Config, _| {
        (config.progress_interval, config.duties.corrupt_check, config.duties.downgrade_check) =
            (longest, longest, longest);
        config.quota_bytes = i64::MAX;
    };
    with_config(Access::default(), true, change, async |client, _, _| {
        let channel = Endpoint::from_shared(format!("http://{client}")).unwrap().connect().await.unwrap();
        let create = WatchCreateRequest { key: "k".into(), progress_notify: true, ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = tokio_stream::StreamExt::chain(tokio_stream::once(create), tokio_stream::pending());
        let mut answers = WatchClient::new(channel.clone()).watch(requests).await.unwrap().into_inner();
        assert!(answers.message().await.unwrap().unwrap().created);
        let put = PutRequest { key: "k".into(), ..Default::default() };
        KvClient::new(channel).put(put).await.unwrap();
        assert_eq!(answers.message().await.unwrap().unwrap().events.len(), 1);
    });
}

/// Answers every call with the status that it asks for in its metadata, and tells that it was asked.
async fn refuse(listener: TcpListener, asked: UnboundedSender<()>) {
    while let Ok((stream, _)) = listener.accept().await {
        let asked = asked.clone();
        let service = hyper::service::service_fn(move |request: http::Request<Incoming>| {
            asked.send(()).unwrap();
            let code = request.headers()["code"].clone();
            let answer = http::Response::builder().header("content-type", "application/grpc");
            let answer = answer.header("grpc-status", code).body(Empty::<Bytes>::new());
            async move { answer }
        });
        let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        tokio::spawn(builder.serve_connection(TokioIo::new(stream), service));
    }
}

/// etcd's client may send a write again that was canceled or has timed out, so that it happens twice.
#[test]
fn a_write_is_sent_once_whatever_its_response() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoints = vec![listener.local_addr().unwrap().to_string()];
        let (asked, mut calls) = unbounded_channel();
        tokio::spawn(refuse(listener, asked));
        let client = Client::connect(&Settings { endpoints, ..Settings::default() }).await.unwrap();
        let put = Bytes::from(PutRequest { key: "k".into(), ..Default::default() }.encode_to_vec());
        for method in [Method::Put, Method::DeleteRange, Method::Txn] {
            for code in 1..=16 {
                let mut metadata = MetadataMap::new();
                metadata.insert("code", code.to_string().parse().unwrap());
                let refused = client.forward(method, &metadata, put.clone()).await.unwrap_err();
                assert_eq!(refused.code(), Code::from_i32(code));
                assert!(calls.try_recv().is_ok() && calls.try_recv().is_err(), "{method:?} {code}");
            }
        }
    });
}
