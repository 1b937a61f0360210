//! The lock and election services of a member, called by the generated clients.

use crate::common::{with_member, with_ports};
use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::maintenance_client::MaintenanceClient;
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use api::mvccpb::Event;
use api::mvccpb::event::EventType;
use api::v3electionpb::election_client::ElectionClient;
use api::v3electionpb::{CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest};
use api::v3lockpb::lock_client::LockClient;
use api::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use std::collections::VecDeque;
use tokio::io::AsyncWriteExt as _;
use tokio::task::JoinHandle;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};

async fn lease(channel: &Channel, id: i64) -> i64 {
    let grant = LeaseGrantRequest { ttl: 600, id };
    LeaseClient::new(channel.clone()).lease_grant(grant).await.unwrap().into_inner().id
}

async fn revoke(channel: &Channel, id: i64) {
    LeaseClient::new(channel.clone()).lease_revoke(LeaseRevokeRequest { id }).await.unwrap();
}

fn lock(channel: &Channel, name: &'static str, lease: i64) -> JoinHandle<Result<LockResponse, Status>> {
    let mut client = LockClient::new(channel.clone());
    let request = LockRequest { name: name.into(), lease };
    tokio::spawn(async move { client.lock(request).await.map(tonic::Response::into_inner) })
}

async fn unlock(channel: &Channel, held: &LockResponse) {
    let request = UnlockRequest { key: held.key.clone() };
    LockClient::new(channel.clone()).unlock(request).await.unwrap();
}

/// Whether a call fails as in etcd: with this text, and the code `Unknown`.
fn failed<T: std::fmt::Debug>(result: Result<T, Status>, words: &str) {
    let status = result.unwrap_err();
    assert_eq!((status.code(), status.message()), (Code::Unknown, words));
}

/// The events of the keys below a name.
struct Queue(Streaming<WatchResponse>, VecDeque<Event>);

impl Queue {
    async fn of(channel: &Channel, name: &str) -> Self {
        let key = format!("{name}/").into();
        let range_end = format!("{name}0").into();
        let create = WatchCreateRequest { key, range_end, ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = tokio_stream::StreamExt::chain(tokio_stream::once(create), tokio_stream::pending());
        let mut answers = WatchClient::new(channel.clone()).watch(requests).await.unwrap().into_inner();
        assert!(answers.message().await.unwrap().unwrap().created);
        Self(answers, VecDeque::new())
    }

    async fn next(&mut self) -> (EventType, String) {
        while self.1.is_empty() {
            self.1.extend(self.0.message().await.unwrap().unwrap().events);
        }
        let event = self.1.pop_front().unwrap();
        (event.r#type(), String::from_utf8(event.kv.unwrap().key.to_vec()).unwrap())
    }

    async fn comes(&mut self, key: &str) {
        assert_eq!(self.next().await, (EventType::Put, key.to_owned()));
    }

    async fn goes(&mut self, key: &str) {
        assert_eq!(self.next().await, (EventType::Delete, key.to_owned()));
    }
}

#[test]
fn a_lock_is_granted_in_the_order_of_requests() {
    with_member(|channel, _stop| async move {
        let mut queue = Queue::of(&channel, "l").await;
        let mut waiting = VecDeque::new();
        // The keys of these ids sort in the reverse order of their creation.
        for id in (0x10..0x18).rev() {
            lease(&channel, id).await;
            waiting.push_back(lock(&channel, "l", id));
            queue.comes(&format!("l/{id:x}")).await;
        }
        let mut last = 0;
        for id in (0x10..0x18).rev() {
            let held = waiting.pop_front().unwrap().await.unwrap().unwrap();
            assert_eq!(held.key, format!("l/{id:x}"));
            let revision = held.header.unwrap().revision;
            assert!(revision > last, "{revision} after {last}");
            last = revision;
            assert!(waiting.iter().all(|other| !other.is_finished()), "two hold it");
            unlock(&channel, &held).await;
            queue.goes(&format!("l/{id:x}")).await;
        }
    });
}

#[test]
fn locking_twice_returns_the_same_key() {
    with_member(|channel, _stop| async move {
        lease(&channel, 1).await;
        let first = lock(&channel, "l", 1).await.unwrap().unwrap();
        let again = lock(&channel, "l", 1).await.unwrap().unwrap();
        assert_eq!((first.key.as_ref(), &again.key), (&b"l/1"[..], &first.key));
        // A session without a lease gets one of a minute.
        let other = lock(&channel, "other", 0).await.unwrap().unwrap();
        let id = i64::from_str_radix(std::str::from_utf8(&other.key[6..]).unwrap(), 16).unwrap();
        let ask = LeaseTimeToLiveRequest { id, keys: true };
        let found = LeaseClient::new(channel).lease_time_to_live(ask).await.unwrap().into_inner();
        assert_eq!((found.granted_ttl, found.keys), (60, vec![other.key]));
    });
}

#[test]
fn a_canceled_call_leaves_the_queue() {
    with_member(|channel, _stop| async move {
        for id in [1, 2, 3] {
            lease(&channel, id).await;
        }
        let mut queue = Queue::of(&channel, "l").await;
        let held = lock(&channel, "l", 1).await.unwrap().unwrap();
        queue.comes("l/1").await;
        let given_up = lock(&channel, "l", 2);
        queue.comes("l/2").await;
        let patient = lock(&channel, "l", 3);
        queue.comes("l/3").await;
        given_up.abort();
        queue.goes("l/2").await;
        assert!(!patient.is_finished(), "the lock is held by the first");
        unlock(&channel, &held).await;
        assert_eq!(patient.await.unwrap().unwrap().key, "l/3");

        let mut campaign = ElectionClient::new(channel.clone());
        let mut queue = Queue::of(&channel, "e").await;
        let run = |lease| CampaignRequest { name: "e".into(), lease, value: "v".into() };
        campaign.campaign(run(1)).await.unwrap();
        queue.comes("e/1").await;
        let given_up = tokio::spawn(async move { campaign.campaign(run(2)).await });
        queue.comes("e/2").await;
        given_up.abort();
        queue.goes("e/2").await;
    });
}

#[test]
fn a_call_that_is_canceled_during_a_corrupt_alarm_leaves_the_queue_after_it() {
    with_member(|channel, _stop| async move {
        let mut queue = Queue::of(&channel, "l").await;
        lock(&channel, "l", lease(&channel, 1).await).await.unwrap().unwrap();
        queue.comes("l/1").await;
        let canceled = lock(&channel, "l", lease(&channel, 2).await);
        queue.comes("l/2").await;
        let alarm = async |action: AlarmAction| {
            let request =
                AlarmRequest { action: action.into(), member_id: 7, alarm: AlarmType::Corrupt.into() };
            MaintenanceClient::new(channel.clone()).alarm(request).await.unwrap();
        };
        alarm(AlarmAction::Activate).await;
        canceled.abort();
        canceled.await.unwrap_err();
        // On the same connection, so the member sees the cancellation first.
        alarm(AlarmAction::Get).await;
        alarm(AlarmAction::Deactivate).await;
        queue.goes("l/2").await;
    });
}

#[test]
fn a_json_client_that_has_disconnected_does_not_get_the_lock() {
    with_ports(async |address, _, _stop| {
        let channel = Endpoint::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap();
        let mut queue = Queue::of(&channel, "l").await;
        let held = lock(&channel, "l", lease(&channel, 1).await).await.unwrap().unwrap();
        queue.comes("l/1").await;
        let body = format!(r#"{{"name":"bA==","lease":{}}}"#, lease(&channel, 2).await);
        let head =
            format!("POST /v3/lock/lock HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n", body.len());
        let mut socket = tokio::net::TcpStream::connect(address).await.unwrap();
        socket.write_all((head + &body).as_bytes()).await.unwrap();
        queue.comes("l/2").await;
        drop(socket);
        // The member may serve the next call before it has seen the end of the other connection.
        queue.goes("l/2").await;
        unlock(&channel, &held).await;
        assert_eq!(lock(&channel, "l", lease(&channel, 3).await).await.unwrap().unwrap().key, "l/3");
    });
}

/// A session may ask again while it waits, or while it has the lock. What it gives up is the second call.
#[test]
fn a_second_call_of_a_session_is_canceled_independently() {
    with_member(|channel, _stop| async move {
        for id in [1, 2, 3] {
            lease(&channel, id).await;
        }
        let mut queue = Queue::of(&channel, "l").await;
        let held = lock(&channel, "l", 1).await.unwrap().unwrap();
        queue.comes("l/1").await;
        let first = lock(&channel, "l", 2);
        queue.comes("l/2").await;
        let second = lock(&channel, "l", 2);
        // It joins with the key that is there.
        queue.comes("l/2").await;
        second.abort();
        let last = lock(&channel, "l", 3);
        queue.comes("l/3").await;
        unlock(&channel, &held).await;
        queue.goes("l/1").await;
        assert_eq!(first.await.unwrap().unwrap().key, "l/2");
        assert!(!last.is_finished(), "two hold it");
        last.abort();
        queue.goes("l/3").await;

        // Both wait, and both are given up.
        let calls = [lock(&channel, "l", 1), lock(&channel, "l", 1)];
        queue.comes("l/1").await;
        queue.comes("l/1").await;
        calls.iter().for_each(JoinHandle::abort);
        queue.goes("l/1").await;
    });
}

/// Calls are given up after any number of steps. The holder keeps the lock, and nobody is left in the queue
/// who waits no more.
#[test]
fn a_call_can_be_canceled_at_any_time() {
    with_member(|channel, _stop| async move {
        for id in [1, 2, 3] {
            lease(&channel, id).await;
        }
        let held = lock(&channel, "l", 1).await.unwrap().unwrap();
        let mut campaign = ElectionClient::new(channel.clone());
        let run = |lease| CampaignRequest { name: "e".into(), lease, value: "v".into() };
        let leads = campaign.campaign(run(1)).await.unwrap().into_inner().leader.unwrap();
        for steps in 0..200 {
            for lease in [1, 2] {
                let locking = lock(&channel, "l", lease);
                let mut election = campaign.clone();
                let campaigning = tokio::spawn(async move { election.campaign(run(lease)).await });
                for _ in 0..steps {
                    tokio::task::yield_now().await;
                }
                locking.abort();
                campaigning.abort();
            }
        }
        let last = lock(&channel, "l", 3);
        let mut kv = KvClient::new(channel.clone());
        loop {
            let range = RangeRequest { key: "l/".into(), range_end: "l0".into(), ..Default::default() };
            let left = kv.range(range).await.unwrap().into_inner().kvs;
            assert_eq!(left.first().map(|pair| &pair.key), Some(&held.key), "nobody has unlocked it");
            if left.len() == 2 && left[1].key == "l/3" {
                break;
            }
            tokio::task::yield_now().await;
        }
        unlock(&channel, &held).await;
        assert_eq!(last.await.unwrap().unwrap().key, "l/3");
        let leader = campaign.leader(LeaderRequest { name: "e".into() }).await.unwrap().into_inner();
        assert_eq!(leader.kv.unwrap().create_revision, leads.rev, "nobody has resigned");
    });
}

#[test]
fn an_expired_lease_releases_its_lock_and_its_place_in_the_queue() {
    with_member(|channel, _stop| async move {
        for id in [1, 2, 3] {
            lease(&channel, id).await;
        }
        let mut queue = Queue::of(&channel, "l").await;
        lock(&channel, "l", 1).await.unwrap().unwrap();
        let expired = lock(&channel, "l", 2);
        queue.comes("l/1").await;
        queue.comes("l/2").await;
        let heir = lock(&channel, "l", 3);
        queue.comes("l/3").await;
        revoke(&channel, 2).await;
        // At once, before its turn.
        failed(expired.await.unwrap(), "mutex: session is expired");
        assert!(!heir.is_finished());
        revoke(&channel, 1).await;
        assert_eq!(heir.await.unwrap().unwrap().key, "l/3");
        failed(lock(&channel, "l", 77).await.unwrap(), "etcdserver: requested lease not found");
        failed(lock(&channel, "l", -77).await.unwrap(), "etcdserver: requested lease not found");
    });
}

/// A waiter recognises another client's key of the same name, and a compaction does not lose waiters.
#[test]
fn waiting_survives_changes_of_the_keys_by_others() {
    with_member(|channel, _stop| async move {
        for id in [1, 2] {
            lease(&channel, id).await;
        }
        let mut kv = KvClient::new(channel.clone());
        let mut queue = Queue::of(&channel, "l").await;
        let held = lock(&channel, "l", 1).await.unwrap().unwrap();
        queue.comes("l/1").await;
        let waiting = lock(&channel, "l", 2);
        queue.comes("l/2").await;
        let write = PutRequest {
            key: "l/1".into(),
            value: "scribble".into(),
            ignore_lease: true,
            ..Default::default()
        };
        let revision = kv.put(write).await.unwrap().into_inner().header.unwrap().revision;
        queue.comes("l/1").await;
        kv.compact(CompactionRequest { revision, physical: true }).await.unwrap();
        assert!(!waiting.is_finished());
        unlock(&channel, &held).await;
        queue.goes("l/1").await;
        let held = waiting.await.unwrap().unwrap();
        assert_eq!(held.key, "l/2");

        // Another client deletes and creates the key while its owner waits, who loses the place.
        let late = lock(&channel, "l", 1);
        queue.comes("l/1").await;
        kv.delete_range(DeleteRangeRequest { key: "l/1".into(), ..Default::default() }).await.unwrap();
        failed(late.await.unwrap(), "mutex: session is expired");
        kv.put(PutRequest { key: "l/1".into(), ..Default::default() }).await.unwrap();
        let range = RangeRequest { key: "l/1".into(), ..Default::default() };
        assert_eq!(
            kv.range(range).await.unwrap().into_inner().count,
            1,
            "it is not the late one's to delete"
        );
    });
}

#[test]
fn waiting_clients_get_an_error_when_the_member_stops() {
    with_member(|channel, stop| async move {
        lease(&channel, 1).await;
        lease(&channel, 2).await;
        let mut queue = Queue::of(&channel, "l").await;
        lock(&channel, "l", 1).await.unwrap().unwrap();
        queue.comes("l/1").await;
        let waiting = lock(&channel, "l", 2);
        queue.comes("l/2").await;
        stop();
        let end = waiting.await.unwrap().unwrap_err();
        assert_eq!((end.code(), end.message()), (Code::Unavailable, "etcdserver: server stopped"));
    });
}

#[test]
fn an_election_has_one_leader_at_a_time() {
    with_member(|channel, _stop| async move {
        let mut election = ElectionClient::new(channel.clone());
        let ask = || LeaderRequest { name: "e".into() };
        failed(election.leader(ask()).await, "election: no leader");
        let mut leaders = election.observe(ask()).await.unwrap().into_inner();
        for id in [1, 2] {
            lease(&channel, id).await;
        }
        let run =
            |lease, value: &'static str| CampaignRequest { name: "e".into(), lease, value: value.into() };
        let first = election.campaign(run(1, "first")).await.unwrap().into_inner();
        let key = first.leader.unwrap();
        let revision = first.header.unwrap().revision;
        let name = LeaderKey { name: "e".into(), key: "e/1".into(), rev: revision, lease: 1 };
        assert_eq!(key, name);

        let told = leaders.message().await.unwrap().unwrap();
        assert_eq!((&told.kv.unwrap().value[..], told.header.unwrap().revision), (&b"first"[..], revision));
        let proclaim = ProclaimRequest { leader: Some(key.clone()), value: "again".into() };
        election.proclaim(proclaim.clone()).await.unwrap();
        assert_eq!(leaders.message().await.unwrap().unwrap().kv.unwrap().value, "again");
        let now = election.leader(ask()).await.unwrap().into_inner().kv.unwrap();
        assert_eq!((&now.key[..], &now.value[..], now.lease), (&b"e/1"[..], &b"again"[..], 1));
        // A leader that campaigns again keeps leading, with the new value.
        let still = election.campaign(run(1, "third")).await.unwrap().into_inner();
        assert_eq!(still.leader.as_ref(), Some(&key));
        assert_eq!(leaders.message().await.unwrap().unwrap().kv.unwrap().value, "third");

        let mut queue = Queue::of(&channel, "e").await;
        let mut other = ElectionClient::new(channel.clone());
        let second = tokio::spawn(async move { other.campaign(run(2, "second")).await });
        queue.comes("e/2").await;
        assert!(!second.is_finished());
        election.resign(ResignRequest { leader: Some(key.clone()) }).await.unwrap();
        let second = second.await.unwrap().unwrap().into_inner();
        assert_eq!(second.leader.unwrap().key, "e/2");
        assert_eq!(leaders.message().await.unwrap().unwrap().kv.unwrap().value, "second");

        // The former leader can no longer proclaim, and may resign twice.
        failed(election.proclaim(proclaim).await, "election: not leader");
        election.resign(ResignRequest { leader: Some(key) }).await.unwrap();
        revoke(&channel, 2).await;
        failed(election.leader(ask()).await, "election: no leader");
        let words = "\"leader\" field must be provided";
        failed(election.proclaim(ProclaimRequest::default()).await, words);
        failed(election.resign(ResignRequest::default()).await, words);
        failed(election.campaign(run(77, "")).await, "etcdserver: requested lease not found");
    });
}

/// A lock does not affect another whose name begins with its own. The empty name is valid.
#[test]
fn locks_whose_names_share_a_prefix_are_independent() {
    with_member(|channel, _stop| async move {
        for id in 1..=4 {
            lease(&channel, id).await;
        }
        for (id, name) in [(1, "a"), (2, "ab"), (3, ""), (4, "a0")] {
            let held = lock(&channel, name, id).await.unwrap().unwrap();
            assert_eq!(held.key, format!("{name}/{id}"));
        }
    });
}
