//! Locks and elections: a client holds them for a while, and writes to a key that belongs to the holder alone.
//!
//! They end with a lease, whatever the holder believes. So its right to write is a token: the revision at which its key in the
//! queue was created. It writes on the condition that this key still exists.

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
use crate::worker::Undone::{Failed, Rejected, Unknown};
use crate::worker::{Worker, done, done_if};

/// How many seconds a lock or an election is used.
const ROUND: u64 = 6;
/// The lease in seconds, which the server may lengthen.
const TTL: i64 = 2;

/// What rivals want to hold.
struct Prize {
    is_lock: bool,
    name: Bytes,
    /// The key to which its holder writes.
    guarded: String,
    file: String,
}

impl Prize {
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

pub(super) async fn compete(mut worker: Worker, kind: Workload) {
    while !worker.run.is_stopped() {
        let prize = Prize::of_this_round(&worker, kind);
        read(&mut worker, &prize).await;
        let Some(key) = take(&mut worker, &prize).await else { continue };
        // After an unknown outcome it writes no more, since its values could be applied out of order.
        let mut goes_on = true;
        for _ in 0..=worker.random.below(2) {
            goes_on = goes_on && write(&mut worker, &prize, &key).await;
        }
        if worker.random.one_in(25) {
            // Its process stands still, the lease expires, and another client is next.
            let pause = Duration::from_secs(TTL.unsigned_abs()) + worker.between(200, 1_200);
            worker.run.rest(pause).await;
        } else {
            give_back(&mut worker, &prize, &key).await;
        }
        if goes_on {
            write(&mut worker, &prize, &key).await;
        }
    }
}

/// Waits until it holds the prize. Returns its key, with the token as the revision.
async fn take(worker: &mut Worker, prize: &Prize) -> Option<LeaderKey> {
    let mut taken = None;
    let mut granted = None;
    let function = if prize.is_lock { "acquire" } else { "campaign" };
    let value = optional((!prize.is_lock).then(|| worker.run.new_value()));
    let work = async |to: Connection| {
        let lease = to.ask(LeaseGrantRequest { ttl: TTL, id: 0 }).await.map_err(Failed)?.id;
        granted = Some(lease);
        let name = prize.name.clone();
        let wait = 2 * to.limit;
        let key = if prize.is_lock {
            // A client that learns no token holds nothing.
            let key = to.ask_within(LockRequest { name, lease }, wait).await.map_err(Failed)?.key;
            let found = to.ask(get(&String::from_utf8_lossy(&key))).await.map_err(Failed)?;
            LeaderKey { key, rev: found.kvs.first().ok_or(Rejected)?.create_revision, ..LeaderKey::default() }
        } else {
            // It may have been elected, and others may have seen it.
            let campaign = CampaignRequest { name, lease, value: bytes(&value) };
            to.ask_within(campaign, wait).await.map_err(Unknown)?.leader.unwrap_or_default()
        };
        done(taken.insert(key).rev)
    };
    let has_failed = !worker.operate(&prize.file, function, &value, work).await;
    if let Some(id) = granted.filter(|_| has_failed) {
        // Its key would block the queue for as long as elections keep extending the lease.
        let _ = worker.run.ask_any(LeaseRevokeRequest { id }).await;
    }
    taken
}

/// Writes under the token, or proclaims a value to the observers. True if that succeeded.
async fn write(worker: &mut Worker, prize: &Prize, key: &LeaderKey) -> bool {
    let new = worker.run.new_value().to_string();
    let value = format!("[{} {new}]", key.rev);
    if !prize.is_lock && worker.random.one_in(2) {
        let proclaim = ProclaimRequest { leader: Some(key.clone()), value: new.into() };
        let work = async |to: Connection| match to.ask(proclaim).await {
            Err(Error::Refused(status)) if status.message() == "election: not leader" => Err(Rejected),
            result => result.map_err(Unknown).and(done(&value)),
        };
        return worker.operate(&prize.file, "proclaim", &value, work).await;
    }
    let mut guarded = txn(
        vec![equals(&key.key, CreateRevision(key.rev))],
        vec![RequestPut(put(&prize.guarded, &new))],
        vec![],
    );
    if worker.run.options.plants("unguarded") {
        guarded.compare.clear();
    }
    let work = async |to: Connection| done_if(to.ask(guarded).await.map_err(Unknown)?.succeeded, &value);
    worker.operate(&prize.file, "write", &value, work).await
}

async fn give_back(worker: &mut Worker, prize: &Prize, key: &LeaderKey) {
    let function = if prize.is_lock { "release" } else { "resign" };
    let work = async |to: Connection| {
        let result = match prize.is_lock {
            true => to.ask(UnlockRequest { key: key.key.clone() }).await.map(drop),
            false => to.ask(ResignRequest { leader: Some(key.clone()) }).await.map(drop),
        };
        result.map_err(Unknown).and(done(key.rev))
    };
    worker.operate(&prize.file, function, &key.rev.to_string(), work).await;
}

/// Reads what the last holder has written, or what the leader has proclaimed.
async fn read(worker: &mut Worker, prize: &Prize) {
    let asks_leader = !prize.is_lock && worker.random.one_in(2);
    let work = async |to: Connection| {
        let found = match asks_leader {
            true => to.ask(LeaderRequest { name: prize.name.clone() }).await.map(|leader| leader.kv),
            false => to.ask(get(&prize.guarded)).await.map(|mut found| found.kvs.pop()),
        };
        match found {
            Err(Error::Refused(status)) if status.message() == "election: no leader" => Err(Rejected),
            found => done(optional(found.map_err(Failed)?.map(|kv| number(&kv.value)))),
        }
    };
    worker.operate(&prize.file, if asks_leader { "leader" } else { "read" }, "nil", work).await;
}

/// Observes who leads, and what the leaders proclaim.
pub(super) async fn observe(mut worker: Worker) {
    while !worker.run.is_stopped() {
        let prize = Prize::of_this_round(&worker, Workload::Elections);
        let length = worker.between(1_000, 2_000);
        let work = async |to: Connection| {
            let until = Instant::now() + length;
            let request = stream::iter([LeaderRequest { name: prize.name.clone() }]);
            let opened = timeout_at(until, to.client.open(Method::Observe, request, false)).await;
            let mut leaders = opened.unwrap_or(Err(Error::Late)).map_err(Failed)?;
            let mut seen = Vec::new();
            while let Ok(Ok(Some(LeaderResponse { kv, .. }))) = timeout_at(until, leaders.message()).await {
                seen.extend(kv.map(|kv| vector([kv.create_revision, number(&kv.value)])));
            }
            done(vector(seen))
        };
        worker.operate(&prize.file, "observe", "nil", work).await;
    }
}
