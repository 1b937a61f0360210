//! The faults and other operations that `cairn dev` can inject into a member of its own process, so that
//! developers can test their clients. No request reaches this code, and no flag enables it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;

use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, LeaseCheckpointRequest, LeaseRevokeRequest,
};
use api::key_range::KeyRange;
use api::raft_request::Command;
use apply::Rejection;
use engine::Error;
use futures_util::task::AtomicWaker;
use lease::LeaseId;
use parking_lot::Mutex;
use raft::{NodeId, Raft};
use service::consensus::{self, ProposalMode};

use crate::member::Member;

/// The switches of one member, which its threads read.
#[derive(Debug, Default)]
pub struct Switches {
    /// The clock thread does not tick, as in a stopped process.
    pub is_paused: AtomicBool,
    /// The member proposes nothing, in order to imitate a crash. An orderly shutdown would delete the keys of
    /// clients that wait for locks, whereas a crash leaves them.
    pub is_killed: AtomicBool,
    /// The database counts as full, so that the NOSPACE alarm does not clear itself.
    pub is_full: AtomicBool,
    watches: Mutex<Vec<Weak<WatchCut>>>,
    renewers: Mutex<Vec<Weak<Renewer>>>,
}

/// One client's stream of lease renewals.
#[derive(Debug, Default)]
pub struct Renewer {
    /// The leases that the client has asked to renew on this stream.
    leases: Mutex<BTreeSet<i64>>,
    /// The expired leases that the stream has yet to report.
    expired: Mutex<Vec<i64>>,
    waker: AtomicWaker,
}

impl Renewer {
    /// Records a request to renew a lease.
    pub fn renews(&self, lease: i64) {
        self.leases.lock().insert(lease);
    }

    /// Returns the next expired lease that the stream must report. If there is none, `waker` is woken when a
    /// lease expires.
    pub fn next_expired(&self, waker: &Waker) -> Option<i64> {
        self.waker.register(waker);
        self.expired.lock().pop()
    }
}

/// Adds a new stream to a list. Closed streams are removed whenever the list would have to grow.
fn register<T: Default>(streams: &Mutex<Vec<Weak<T>>>) -> Arc<T> {
    let stream = Arc::default();
    let mut streams = streams.lock();
    if streams.len() == streams.capacity() {
        streams.retain(|stream| stream.strong_count() > 0);
    }
    streams.push(Arc::downgrade(&stream));
    stream
}

/// The signal that closes one client's watch stream.
#[derive(Debug, Default)]
pub struct WatchCut {
    is_cut: AtomicBool,
    waker: AtomicWaker,
}

impl WatchCut {
    /// Whether the stream must close. If not, `waker` is woken when it must.
    pub fn is_cut(&self, waker: &Waker) -> bool {
        self.waker.register(waker);
        self.is_cut.load(Ordering::Acquire)
    }
}

impl Switches {
    /// Registers a watch stream for as long as the result is kept.
    pub fn register_watch(&self) -> Arc<WatchCut> {
        register(&self.watches)
    }

    /// Registers a stream of lease renewals for as long as the result is kept.
    pub fn register_renewer(&self) -> Arc<Renewer> {
        register(&self.renewers)
    }

    /// Makes the streams that have renewed a lease report its expiry now. A client would otherwise learn of
    /// the expiry at its next renewal, which is up to a third of the TTL away. Other streams get nothing,
    /// because some clients do not check the ID in a response.
    pub fn report_expiry(&self, lease: i64) {
        let renewers = Vec::from_iter(self.renewers.lock().iter().filter_map(Weak::upgrade));
        for renewer in renewers.iter().filter(|renewer| renewer.leases.lock().remove(&lease)) {
            renewer.expired.lock().push(lease);
            renewer.waker.wake();
        }
    }

    /// Closes all open watch streams, and returns their number. None of them delivers another event.
    pub fn cut_watches(&self) -> usize {
        let watches = std::mem::take(&mut *self.watches.lock());
        let cut = |watch: Arc<WatchCut>| {
            watch.is_cut.store(true, Ordering::Release);
            watch.waker.wake();
        };
        watches.iter().filter_map(Weak::upgrade).map(cut).count()
    }
}

/// The outcome of a proposal: it may fail, or be rejected when it is applied.
pub type Proposed = Result<Result<(), Rejection>, Error>;

/// Operations on a member. The async ones must run on one of its shards.
#[derive(Clone)]
pub struct Controls(pub Arc<Member>);

impl Controls {
    /// Starts an election without waiting for the election timeout.
    pub fn campaign(&self) {
        self.0.inbox().call(Raft::campaign);
        self.0.drive();
    }

    /// Makes the member notice at once that its leader is unreachable, or that it leads without a quorum.
    /// Normally that needs an election timeout.
    pub fn suspect_leader(&self) {
        let member = &self.0;
        match member.raft().leader() {
            0 => return,
            // A leader checks its quorum once per election timeout, so its clock is advanced by that much.
            own if own == member.id() => {
                member.inbox().advance_clock(member.config().duties.election_ticks())
            }
            leader => member.inbox().call(move |raft| raft.leader_gone(NodeId(leader))),
        }
        member.drive();
    }

    /// Whether this member is the *primary*: the leader, whose lessor (the table of leases) decides when
    /// leases expire.
    pub fn is_primary(&self) -> bool {
        self.0.raft().is_leader() && self.0.lessor().lock().is_primary()
    }

    /// Waits until this member has applied everything that is committed.
    pub async fn catch_up(self) -> Result<(), Error> {
        self.0.linearize().await
    }

    /// Advances the lease clock, and waits until the leases that expire are revoked and the remaining times
    /// of the others are in the log. Returns the number of expired leases, or `None` if this member is not
    /// the primary.
    pub async fn advance_leases(self, by: Duration) -> Result<Option<usize>, Error> {
        const POLL: Duration = Duration::from_millis(1);
        let member = &self.0;
        let (term, expired) = {
            let mut lessor = member.lessor().lock();
            let Some(term) = lessor.primary_term() else { return Ok(None) };
            (term, lessor.advance(by, member.now()))
        };
        // The normal tick proposes the revocations. It runs now, so that they need not wait for the clock
        // thread.
        engine::tick(&**member, false);
        member.drive();
        for &id in &expired {
            while member.lessor().lock().is_expired(term, id, member.now()) {
                tokio::time::sleep(POLL).await;
            }
            // Whether the lease still exists, although this member has stopped being the primary.
            let is_orphaned = {
                let lessor = member.lessor().lock();
                lessor.primary_term() != Some(term) && lessor.contains(id)
            };
            if is_orphaned {
                // The leadership was lost, and the next leader does not know that the lease has expired, so
                // it is revoked here. A rejection means that the lease is already gone.
                let LeaseId(id) = id;
                let _ = self.propose(LeaseRevokeRequest { id }).await?;
            }
        }
        engine::checkpoint_all_leases(&**member);
        // A checkpoint writes a lease's remaining time to the log. This empty request follows the checkpoints
        // there, so they are all applied once it returns.
        let _ = self.propose(LeaseCheckpointRequest::default()).await?;
        Ok(Some(expired.len()))
    }

    /// The lease of a key, or 0 if the key has none. If the key does not exist, `key` is taken as the name of
    /// a lock or an election. The result is then the holder's lease, which is that of the oldest leased key
    /// below `key/`.
    pub fn lease_of(&self, key: &str) -> Option<i64> {
        let store = self.0.store();
        if let Some((found, _)) = store.latest(key.as_bytes()) {
            return Some(found.lease);
        }
        let folder = format!("{}/", key.strip_suffix('/').unwrap_or(key));
        let mut leased = Vec::new();
        store.visit_leased(&KeyRange::prefix(&folder.into()), |_, found| leased.push(found));
        leased.iter().min_by_key(|found| found.create_revision).map(|found| found.lease)
    }

    /// Revokes a lease with the entry that its expiry would propose.
    pub async fn expire(self, id: i64) -> Proposed {
        self.propose(LeaseRevokeRequest { id }).await
    }

    /// Compacts the history up to a revision.
    pub async fn compact(self, revision: i64) -> Proposed {
        // With kept history or tenants, a client's compaction only raises that client's floor. The empty user
        // name selects the floor of clients that are not logged in.
        match self.0.cluster().tenancy.raise_floor("", revision) {
            Some(raise) => self.propose(raise).await,
            None => self.propose(CompactionRequest { revision, physical: false }).await,
        }
    }

    /// Raises this member's NOSPACE alarm.
    pub async fn raise_no_space(self) -> Proposed {
        self.no_space(AlarmAction::Activate, self.0.id()).await
    }

    /// Clears the NOSPACE alarms of all members.
    pub async fn clear_no_space(self) -> Proposed {
        let raised: Vec<u64> =
            self.0.alarms().get(AlarmType::Nospace.into()).map(|alarm| alarm.member_id).collect();
        for member_id in raised {
            if let Err(rejection) = self.no_space(AlarmAction::Deactivate, member_id).await? {
                return Ok(Err(rejection));
            }
        }
        Ok(Ok(()))
    }

    async fn no_space(&self, action: AlarmAction, member_id: u64) -> Proposed {
        self.propose(AlarmRequest { member_id, action: action.into(), alarm: AlarmType::Nospace.into() })
            .await
    }

    async fn propose(&self, command: impl Command) -> Proposed {
        let caller = engine::internal_caller(self.0.auth());
        Ok(consensus::propose(&*self.0, &caller, command, ProposalMode::Normal).await?.map(drop))
    }
}
