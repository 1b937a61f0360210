//! Who loses a right loses it now: watches, waits for locks and tokens end with it.

use std::time::Duration;

use api::authpb::permission::Type;
use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::maintenance_client::MaintenanceClient;
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthUserAddRequest, DefragmentRequest, PutRequest, SnapshotRequest,
    WatchCreateRequest, WatchRequest, WatchResponse,
};
use api::v3lockpb::lock_client::LockClient;
use api::v3lockpb::{LockRequest, UnlockRequest};
use server::AuthToken;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::common::users::{Admin, grant_lease, signed, with_users, with_users_of_member};

const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";

/// A stream with one watcher for each range.
struct Watch(Streaming<WatchResponse>);

impl Watch {
    async fn of(channel: &Channel, token: &str, ranges: &[(&'static str, &'static str)]) -> Self {
        let create = |(key, end): &(&'static str, &'static str)| {
            let create =
                WatchCreateRequest { key: (*key).into(), range_end: (*end).into(), ..Default::default() };
            WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
        };
        let requests: Vec<WatchRequest> = ranges.iter().map(create).collect();
        let requests = tokio_stream::StreamExt::chain(tokio_stream::iter(requests), tokio_stream::pending());
        let answers = WatchClient::new(channel.clone()).watch(signed(requests, token)).await.unwrap();
        let mut watch = Self(answers.into_inner());
        for _ in ranges {
            let created = watch.next().await;
            assert!(created.created && !created.canceled, "{created:?}");
        }
        watch
    }

    async fn next(&mut self) -> WatchResponse {
        self.0.message().await.unwrap().unwrap()
    }

    async fn ends(&mut self, id: i64) {
        let end = self.next().await;
        assert_eq!((end.watch_id, end.canceled, &end.cancel_reason[..]), (id, true, DENIED), "{end:?}");
    }

    async fn sees(&mut self, id: i64, key: &str) {
        let next = self.next().await;
        let keys: Vec<_> = next.events.iter().map(|event| event.kv.as_ref().unwrap().key.clone()).collect();
        assert_eq!((next.watch_id, keys), (id, vec![bytes::Bytes::copy_from_slice(key.as_bytes())]));
    }
}

async fn put(channel: &Channel, token: &str, key: &'static str) {
    let put = PutRequest { key: key.into(), ..Default::default() };
    KvClient::new(channel.clone()).put(signed(put, token)).await.unwrap();
}

#[test]
fn a_revoked_permission_cancels_only_the_affected_watches() {
    with_users(
        |_| (),
        async |channel| {
            let mut admin = Admin::of(&channel).await;
            admin.add_role("two", &[("a", ""), ("k", "l")]).await;
            admin.add_role("one", &[("a", "")]).await;
            for (user, role) in [("ann", "two"), ("bob", "one"), ("cat", "two")] {
                admin.add_user(user, role).await;
            }
            let mut anonymous = Watch::of(&channel, "", &[("a", ""), ("k", "l")]).await;
            admin.enable().await;
            anonymous.ends(0).await;
            anonymous.ends(1).await;

            let ann = admin.log_in("ann").await;
            let bob = admin.log_in("bob").await;
            let mut of_ann = Watch::of(&channel, &ann, &[("k", ""), ("a", ""), ("ka", "kz")]).await;
            let mut of_bob = Watch::of(&channel, &bob, &[("a", "")]).await;
            let mut of_root = Watch::of(&channel, &admin.token, &[("\0", "\0")]).await;
            // Nothing that concerns them.
            admin.add_user("dan", "one").await;
            admin.grant("two", Type::Read, "z", "").await;
            put(&channel, &admin.token.clone(), "a").await;
            of_ann.sees(1, "a").await;
            of_bob.sees(0, "a").await;
            of_root.sees(0, "a").await;

            admin.revoke("two", "k", "l").await;
            let root = admin.log_in("root").await;
            put(&channel, &root, "k").await;
            of_ann.ends(0).await;
            of_ann.ends(2).await;
            // Only now, because the responses of different watchers have no order.
            put(&channel, &root, "a").await;
            of_ann.sees(1, "a").await;
            of_bob.sees(0, "a").await;

            admin.change_password("ann", "other").await;
            of_ann.ends(1).await;
            admin.delete_user("bob").await;
            of_bob.ends(0).await;
            put(&channel, &admin.log_in("root").await, "z").await;
            for key in ["k", "a", "z"] {
                of_root.sees(0, key).await;
            }
        },
    );
}

#[test]
fn repeated_settings_end_no_watch() {
    with_users_of_member(
        |_| (),
        async |channel, member| {
            let mut admin = Admin::of(&channel).await;
            admin.add_role("one", &[("a", "")]).await;
            admin.grant("one", Type::Read, "a", "b").await;
            admin.add_user("ann", "one").await;
            admin.enable().await;
            let ann = admin.log_in("ann").await;
            let mut watch = Watch::of(&channel, &ann, &[("a", "b")]).await;
            // A watch notices a short revocation only by chance, but the auth revision shows each.
            for (kind, entries) in [(Type::Read, 0), (Type::Readwrite, 1), (Type::Readwrite, 0)] {
                let before = member.auth().revision();
                admin.grant("one", kind, "a", "b").await;
                assert_eq!(member.auth().revision(), before + entries);
            }
            let perm = member.auth().read(|store| store.role_permissions("one")).unwrap().pop();
            let grant = signed(AuthRoleGrantPermissionRequest { name: "one".to_owned(), perm }, &ann);
            let refused = admin.auth.role_grant_permission(grant).await.unwrap_err();
            assert_eq!(refused.message(), "etcdserver: permission denied");
            admin.grant("one", Type::Readwrite, "a", "").await;
            admin.change_password("ann", "annpw").await;
            put(&channel, &admin.log_in("ann").await, "aa").await;
            watch.sees(0, "aa").await;
        },
    );
}

#[test]
fn a_range_that_is_granted_again_has_the_permission_that_was_granted_last() {
    with_users(
        |_| (),
        async |channel| {
            let mut admin = Admin::of(&channel).await;
            admin.add_role("one", &[]).await;
            admin.add_user("ann", "one").await;
            admin.grant("one", Type::Read, "a", "").await;
            admin.grant("one", Type::Readwrite, "a", "b").await;
            admin.grant("one", Type::Read, "a", "b").await;
            admin.enable().await;
            let ann = admin.log_in("ann").await;
            Watch::of(&channel, &ann, &[("a", "b")]).await;
            let write = PutRequest { key: "aa".into(), ..Default::default() };
            let refused = KvClient::new(channel.clone()).put(signed(write, &ann)).await.unwrap_err();
            assert_eq!(refused.message(), "etcdserver: permission denied");
        },
    );
}

/// A token that is unused for some minutes expires. The client has waited for a lock meanwhile.
#[test]
fn a_wait_for_a_lock_may_last_longer_than_its_token() {
    with_users_of_member(
        |_| (),
        async |channel, member| {
            let mut admin = Admin::of(&channel).await;
            admin.add_role("locks", &[("lock/", "lock0")]).await;
            admin.add_user("ann", "locks").await;
            admin.add_user("bob", "locks").await;
            for id in [1, 2, 3, 4] {
                grant_lease(&channel, id, 600).await;
            }
            admin.enable().await;
            let lock = |lease: i64, token: &str| {
                let mut locks = LockClient::new(channel.clone());
                let request = LockRequest { name: "lock".into(), lease };
                let request = signed(request, token);
                tokio::spawn(async move { locks.lock(request).await.map(tonic::Response::into_inner) })
            };
            let mut queue = Watch::of(&channel, &admin.token, &[("lock/", "lock0")]).await;
            let held = lock(1, &admin.token).await.unwrap().unwrap();
            queue.sees(0, "lock/1").await;
            let [ann, bob] = [admin.log_in("ann").await, admin.log_in("bob").await];
            let of_ann = lock(2, &ann);
            queue.sees(0, "lock/2").await;
            let of_bob = lock(3, &bob);
            queue.sees(0, "lock/3").await;
            // A login removes the tokens that have expired by its time.
            let later = member.now() + Duration::from_secs(3600);
            member.auth().tokens(|tokens| tokens.assign("root", "later", 1, later));
            let asked = WatchCreateRequest { key: "lock/1".into(), ..Default::default() };
            let asked = WatchRequest { request_union: Some(RequestUnion::CreateRequest(asked)) };
            let asked = signed(tokio_stream::once(asked), &ann);
            let refused = WatchClient::new(channel.clone()).watch(asked).await;
            assert_eq!(
                refused.unwrap().into_inner().message().await.unwrap().unwrap().watch_id,
                -1,
                "it has ended"
            );

            // Whoever loses the right to wait gets an error at once, and is no longer in the queue.
            admin.token = admin.log_in("root").await;
            admin.change_password("ann", "annpw").await;
            admin.change_password("bob", "other").await;
            assert!(of_bob.await.unwrap().is_err());
            queue.sees(0, "lock/3").await;
            assert!(!of_ann.is_finished());
            let unlock = UnlockRequest { key: held.key };
            LockClient::new(channel.clone())
                .unlock(signed(unlock, &admin.log_in("root").await))
                .await
                .unwrap();
            assert_eq!(of_ann.await.unwrap().unwrap().key, "lock/2");
        },
    );
}

#[test]
fn a_signed_token_ends_with_the_password_for_which_it_was_given() {
    let directory = tempfile::tempdir().unwrap();
    let key = directory.path().join("secret");
    std::fs::write(&key, "known to members alone").unwrap();
    let tokens = format!("jwt,sign-method=HS256,priv-key={}", key.display());
    with_users(
        |config| config.auth_token = AuthToken::parse(&tokens).unwrap(),
        async |channel| {
            let mut admin = Admin::of(&channel).await;
            admin.add_user("boss", "root").await;
            admin.enable().await;
            let boss = admin.log_in("boss").await;
            let mut maintenance = MaintenanceClient::new(channel.clone());
            let mut backup = async |token: &str| {
                let mut pieces = maintenance.snapshot(signed(SnapshotRequest {}, token)).await?.into_inner();
                while pieces.message().await?.is_some() {}
                Ok::<_, tonic::Status>(())
            };
            backup(&boss).await.unwrap();
            // A change of somebody else does not end it.
            admin.add_user("ann", "root").await;
            admin.change_password("ann", "other").await;
            backup(&boss).await.unwrap();
            admin.change_password("boss", "other").await;
            let old = "etcdserver: revision of auth store is old";
            assert_eq!(backup(&boss).await.unwrap_err().message(), old);
            let mut maintenance = MaintenanceClient::new(channel.clone());
            assert_eq!(
                maintenance.defragment(signed(DefragmentRequest {}, &boss)).await.unwrap_err().message(),
                old
            );
            let add = AuthUserAddRequest {
                name: "eve".to_owned(),
                password: "evepw".to_owned(),
                ..Default::default()
            };
            assert_eq!(admin.auth.user_add(signed(add, &boss)).await.unwrap_err().message(), old);
            backup(&admin.token.clone()).await.unwrap();
        },
    );
}
