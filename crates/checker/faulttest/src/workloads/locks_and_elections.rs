//! The workloads `locks` and `elections`: a client holds a lock or the leadership for a while, and writes to
//! a key that only the holder may write.
//!
//! The holder loses the lock or the leadership when its lease expires, even if it does not notice. So it
//! writes with a fencing *token*: the revision at which its key in the queue of waiters was created. Each
//! write has the condition that this key still exists.

use std::time::Duration;

use api::Method;
use api::etcdserverpb::compare::TargetUnion::CreateRevision;
use api::etcdserverpb::request_op::Request::RequestPut;
use api::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
use api::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ResignRequest,
};
use api::v3lockpb::{LockRequest, UnlockRequest};
use bytes::Bytes;
use client::Error;
use futures_util::stream;
use history_checker::Workload;
use history_checker::edn::{optional, vector};
use tokio::time::{Instant, timeout_at};

use super::Round;
use crate::requests::{bytes, equals, get, number, put, txn};
use crate::run::Connection;
use crate::worker::OperationError::{Failed, Rejected, Unknown};
use crate::worker::{Worker, done, done_if};

/// The length of a round, in seconds. Each round uses a new lock or election.
const ROUND: u64 = 6;
/// The TTL of a holder's lease in seconds, which the server may raise.
const TTL: i64 = 2;

/// The lock or the election that the clients compete for.
struct Resource {
    is_lock: bool,
    name: Bytes,
    /// The key that only the holder may write.
    guarded: String,
    /// The history file of the round.
    file: String,
}

impl Resource {
    fn of_this_round(worker: &Worker, kind: Workload) -> Self {
        let round = Round::new(&worker.run, kind, worker.run.round(ROUND));
        Self {
            is_lock: kind == Workload::Locks,
            name: round.key("queue").into(),
            guarded: round.key("guarded"),
            file: round.file,
        }
    }
}

/// Repeatedly acquires the resource, writes, and releases it or lets the lease expire. A last write with the
/// stale token follows, which the server must refuse.
pub(super) async fn compete(mut worker: Worker, kind: Workload) {
    while !worker.run.is_stopped() {
        let resource = Resource::of_this_round(&worker, kind);
        read(&mut worker, &resource).await;
        let Some(key) = acquire(&mut worker, &resource).await else { continue };
        // After a write that did not succeed, the client stops writing with this token: a write with an
        // unknown outcome may still take effect, and could then overwrite the client's later values.
        let mut may_write = true;
        for _ in 0..=worker.random.below(2) {
            may_write = may_write && write(&mut worker, &resource, &key).await;
        }
        if worker.random.one_in(25) {
            // The client simulates a long pause of its process, so that its lease expires and another client
            // becomes the holder.
            let pause = Duration::from_secs(TTL.unsigned_abs()) + worker.between(200, 1_200);
            worker.run.sleep_unless_stopped(pause).await;
        } else {
            release(&mut worker, &resource, &key).await;
        }
        if may_write {
            write(&mut worker, &resource, &key).await;
        }
    }
}

/// Acquires the lock or wins the election. Returns the client's key in the queue, whose `rev` is the fencing
/// token, or `None` on failure.
async fn acquire(worker: &mut Worker, resource: &Resource) -> Option<LeaderKey> {
    let mut acquired = None;
    let mut granted = None;
    let function = if resource.is_lock { "acquire" } else { "campaign" };
    let value = optional((!resource.is_lock).then(|| worker.run.new_value()));
    let work = async |connection: Connection| {
        let lease = connection.call(LeaseGrantRequest { ttl: TTL, id: 0 }).await.map_err(Failed)?.id;
        granted = Some(lease);
        let name = resource.name.clone();
        // `connection.limit` is the timeout of an ordinary request. Waiting in the queue may last twice as
        // long.
        let wait = 2 * connection.limit;
        let key = if resource.is_lock {
            // An error counts as a failure, since a client that does not learn its token cannot act as the
            // holder.
            let key = connection.call_within(LockRequest { name, lease }, wait).await.map_err(Failed)?.key;
            let found = connection.call(get(&String::from_utf8_lossy(&key))).await.map_err(Failed)?;
            LeaderKey { key, rev: found.kvs.first().ok_or(Rejected)?.create_revision, ..LeaderKey::default() }
        } else {
            // After an error the outcome is unknown: the client may have been elected, and observers may have
            // seen that.
            let campaign = CampaignRequest { name, lease, value: bytes(&value) };
            connection.call_within(campaign, wait).await.map_err(Unknown)?.leader.unwrap_or_default()
        };
        done(acquired.insert(key).rev)
    };
    let has_failed = !worker.operate(&resource.file, function, &value, work).await;
    if let Some(id) = granted.filter(|_| has_failed) {
        // The failed attempt may have left a key in the queue, which blocks the other waiters until the lease
        // ends. Each new Raft leader extends the lease, so the client revokes it instead of letting it
        // expire.
        let _ = worker.run.call_any(LeaseRevokeRequest { id }).await;
    }
    acquired
}

/// Writes the guarded key with the fencing token, or proclaims a value to an election's observers. Returns
/// whether that succeeded.
async fn write(worker: &mut Worker, resource: &Resource, key: &LeaderKey) -> bool {
    let new = worker.run.new_value().to_string();
    let value = format!("[{} {new}]", key.rev);
    if !resource.is_lock && worker.random.one_in(2) {
        let proclaim = ProclaimRequest { leader: Some(key.clone()), value: new.into() };
        let work = async |connection: Connection| match connection.call(proclaim).await {
            Err(Error::Refused(status)) if status.message() == "election: not leader" => Err(Rejected),
            result => result.map_err(Unknown).and(done(&value)),
        };
        return worker.operate(&resource.file, "proclaim", &value, work).await;
    }
    let mut guarded = txn(
        vec![equals(&key.key, CreateRevision(key.rev))],
        vec![RequestPut(put(&resource.guarded, &new))],
        vec![],
    );
    // The planted mistake is to write without checking the token.
    if worker.run.options.plants("unguarded") {
        guarded.compare.clear();
    }
    let work = async |connection: Connection| {
        done_if(connection.call(guarded).await.map_err(Unknown)?.succeeded, &value)
    };
    worker.operate(&resource.file, "write", &value, work).await
}

async fn release(worker: &mut Worker, resource: &Resource, key: &LeaderKey) {
    let function = if resource.is_lock { "release" } else { "resign" };
    let work = async |connection: Connection| {
        let result = match resource.is_lock {
            true => connection.call(UnlockRequest { key: key.key.clone() }).await.map(drop),
            false => connection.call(ResignRequest { leader: Some(key.clone()) }).await.map(drop),
        };
        result.map_err(Unknown).and(done(key.rev))
    };
    worker.operate(&resource.file, function, &key.rev.to_string(), work).await;
}

/// Reads what the last holder has written, or what the leader has proclaimed.
async fn read(worker: &mut Worker, resource: &Resource) {
    let reads_leader = !resource.is_lock && worker.random.one_in(2);
    let work = async |connection: Connection| {
        let found = match reads_leader {
            true => {
                connection.call(LeaderRequest { name: resource.name.clone() }).await.map(|leader| leader.kv)
            }
            false => connection.call(get(&resource.guarded)).await.map(|mut found| found.kvs.pop()),
        };
        match found {
            Err(Error::Refused(status)) if status.message() == "election: no leader" => Err(Rejected),
            found => done(optional(found.map_err(Failed)?.map(|kv| number(&kv.value)))),
        }
    };
    worker.operate(&resource.file, if reads_leader { "leader" } else { "read" }, "nil", work).await;
}

/// Observes who leads, and what the leaders proclaim.
pub(super) async fn observe(mut worker: Worker) {
    while !worker.run.is_stopped() {
        let resource = Resource::of_this_round(&worker, Workload::Elections);
        let length = worker.between(1_000, 2_000);
        let work = async |connection: Connection| {
            let until = Instant::now() + length;
            let request = stream::iter([LeaderRequest { name: resource.name.clone() }]);
            let opened = timeout_at(until, connection.client.open(Method::Observe, request, false)).await;
            let mut leaders = opened.unwrap_or(Err(Error::Late)).map_err(Failed)?;
            let mut seen = Vec::new();
            while let Ok(Ok(Some(LeaderResponse { kv, .. }))) = timeout_at(until, leaders.message()).await {
                seen.extend(kv.map(|kv| vector([kv.create_revision, number(&kv.value)])));
            }
            done(vector(seen))
        };
        worker.operate(&resource.file, "observe", "nil", work).await;
    }
}
