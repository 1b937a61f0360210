//! Connects the pipeline of a replica to its source: entries and snapshots come in, proposals and read rounds
//! go out.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api::cairnpb::Replica;
use api::etcdserverpb::{LeaseTimeToLiveRequest, LeaseTimeToLiveResponse};
use apply::Succession;
use bytes::Bytes;
use clock::Backoff;
use controllers::Latch;
use controllers::waits::{self, Work};
use datadir::{CompetingReplica, ReplicaStage as Stage};
use engine::{Leadership, LogJob, ProposalResult, RequestId};
use parking_lot::Mutex;
use raft::{Entry, EntryKind, HardState, Index, Persist, PersistId, Proposal, Snapshot, Term};
use replica::wire::{Call, Leases, Position, Request};
use replica::{Error, Forwarded, LearnedPeers, ReplicaHost, Upstream};
use service::leases::LeaseError;
use service::renewals::Renewed;
use tokio::sync::watch;

use super::fetch::fetch;
use super::{change_record, flush, hashes, promotion, rejoin};
use crate::config::{Backups, Config};
use crate::member::Member;
use crate::spawn;

/// The interval at which a replica updates its files, and checks for damage.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

/// The interval at which a current replica saves the time at which it was last current. The time since then
/// is the replica's *age*. After a restart, the reported age may be too high by this interval.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// The state of a replica.
pub(crate) struct Follower {
    /// The connection to the sources.
    pub(super) upstream: Upstream,
    /// The ID of the last write that was queued for the WAL. `persisted` has the ID of the last durable
    /// write.
    written: AtomicU64,
    persisted: watch::Sender<u64>,
    /// Held while inputs move from the engine's inbox to `upstream`, so that they stay in order.
    moving: Mutex<()>,
    /// Held during the steps of a promotion.
    pub(super) promoting: tokio::sync::Mutex<()>,
    /// The incarnation that this replica follows, or None once that incarnation has handed over.
    pub(super) incarnation: watch::Sender<Option<u64>>,
    /// Held while another replica's announcement of its promotion is handled. The same announcement can
    /// arrive from several processes at once.
    pub(super) announcements: tokio::sync::Mutex<()>,
    /// When this process last recorded that another replica has announced its promotion, or None if that
    /// record has been deleted since. The lock is held while the record on disk changes.
    announcement_recorded_at: Mutex<Option<Duration>>,
    /// The quota that applies after a promotion.
    pub(super) quota: apply::Quota,
    /// The settings that apply after a promotion, by flag.
    pub(super) as_member: BTreeMap<String, String>,
    /// The backups that this process writes after a promotion.
    pub(super) backups: Option<Backups>,
    /// Whether this machine was a member until its cluster handed over.
    pub(crate) was_member: bool,
    /// The replica's problems, its number of revoked certificates, and whether it is a standby.
    /// [`super::standby::report`] sets these fields, and `details` adds the rest of the report to the source.
    pub(super) condition: Mutex<Replica>,
    /// Set to stop the replica's thread.
    pub(super) stop: Latch,
}

impl Follower {
    /// Creates the state of a replica whose last entry is at `position`.
    pub(crate) fn new(
        config: &Config,
        (learned, was_member): (LearnedPeers, bool),
        position: Position,
        (quota, as_member, backups): (apply::Quota, BTreeMap<String, String>, Option<Backups>),
    ) -> Follower {
        let age = super::stored_age(config);
        if let Err(damage) = &age {
            tracing::warn!(
                %damage,
                "a status file of this replica cannot be read; the replica rewrites the file once it has \
                 caught up. Check the disk"
            );
        }
        let age = Duration::from_secs(age.ok().flatten().unwrap_or(0).unsigned_abs());
        Follower {
            upstream: Upstream::new(config.replica_of.clone(), learned, config.replica_max_lag, position)
                // The replica was last current this long ago.
                .aged(age),
            written: AtomicU64::new(0),
            persisted: watch::Sender::new(0),
            moving: Mutex::new(()),
            promoting: tokio::sync::Mutex::new(()),
            incarnation: watch::Sender::new(None),
            announcements: tokio::sync::Mutex::new(()),
            announcement_recorded_at: Mutex::new(Some(Duration::ZERO)),
            quota,
            was_member,
            as_member,
            backups,
            condition: Mutex::default(),
            stop: Latch::default(),
        }
    }

    /// Waits until the current incarnation has handed over. This replica then gets no more entries of that
    /// incarnation.
    pub(super) async fn handover(&self) {
        let mut changes = self.incarnation.subscribe();
        let present = *changes.borrow();
        // The wait cannot fail, because the sender lives as long as `self`.
        let _ = changes.wait_for(|now| now.is_none() || *now != present).await;
    }

    /// Records on disk that another replica has announced its promotion.
    pub(super) fn record_announcement(&self, member: &Member, rival: &CompetingReplica) -> io::Result<()> {
        let mut recorded_at = self.announcement_recorded_at.lock();
        *recorded_at = Some(member.now());
        Ok(member.config().dir().update(|state| state.peers.competing_replica = Some(rival.clone()))?)
    }

    /// Deletes the record of another replica's promotion if the record is older than `at`, the time at which
    /// this replica was last current. In that case the cluster was still running after the promotion, so the
    /// promoted replica is only a copy of the cluster and has not replaced it.
    fn forget_announcement_before(&self, member: &Member, at: Duration) {
        let mut recorded_at = self.announcement_recorded_at.lock();
        // If the update fails, the record stays, and a promotion needs `--force` until a later call succeeds.
        if recorded_at.is_some_and(|recorded_at| recorded_at < at)
            && member.config().dir().update(|state| state.peers.competing_replica = None).is_ok()
        {
            *recorded_at = None;
        }
    }

    /// Drains the engine's inbox, which a member would pass to Raft. Reads and proposals are forwarded to the
    /// source.
    pub(crate) fn take_inputs(&self, member: &Member) {
        let Some(this) = member.this().as_ref().map(Arc::downgrade) else { return };
        let _moving = self.moving.lock();
        let inputs = member.inbox().take();
        if let Some(PersistId(id)) = inputs.persisted {
            self.persisted.send_replace(id);
        }
        for id in inputs.reads {
            let this = this.clone();
            self.upstream.read(move |index| match (this.upgrade(), index) {
                (Some(member), Some(index)) => member.engine().confirm_read(id, Index(index)),
                (Some(member), None) => member.engine().post_read(id, Err(engine::Error::NoLeader)),
                (None, _) => {}
            });
        }
        for Proposal { id, kind, data, .. } in inputs.proposals {
            if kind != EntryKind::Normal || !self.upstream.can_forward(member.now()) {
                member.engine().post_result(RequestId(id), ProposalResult::Failed(engine::Error::NoLeader));
                continue;
            }
            let this = this.clone();
            self.upstream.write(Bytes::from_owner(data), move |forwarded| {
                let outcome = match forwarded {
                    Forwarded::Sent => return,
                    Forwarded::NotSent => ProposalResult::Postponed,
                    Forwarded::Interrupted => ProposalResult::Failed(engine::Error::TimeoutConnectionLost),
                    Forwarded::Busy => ProposalResult::Failed(engine::Error::TooManyRequests),
                    Forwarded::TooLarge => ProposalResult::Failed(engine::Error::RequestTooLarge),
                };
                if let Some(member) = this.upgrade() {
                    member.engine().post_result(RequestId(id), outcome);
                }
            });
        }
    }

    /// Writes to the WAL, whose last entry is then `(commit, term)`, and waits for the sync.
    async fn persist(
        &self,
        member: &Member,
        (commit, term): (Index, Term),
        entries: Vec<Entry>,
        snapshot: Option<Snapshot>,
    ) {
        let id = self.written.fetch_add(1, Ordering::Relaxed) + 1;
        let hard_state = Some(HardState { term, vote: None, commit });
        let persist = Persist { id: PersistId(id), hard_state, entries, snapshot, must_sync: true };
        member.engine().log_queue().push(LogJob::Persist(persist));
        // The wait cannot fail, because the sender lives as long as `self`.
        let _ = self.persisted.subscribe().wait_for(|persisted| *persisted >= id).await;
    }

    /// Forwards lease renewals to the source. Returns None if the request should be retried.
    pub(crate) async fn renew(&self, member: &Member, ids: &[i64]) -> Option<Vec<Renewed>> {
        let response =
            replica::call(member, &self.upstream, Call::Renew(Leases { ids: ids.to_vec() })).await.ok()?;
        (response.ttls.len() == ids.len()).then(|| response.ttls.into_iter().map(Renewed::from_ttl).collect())
    }

    /// Requests the remaining time of a lease from the source. Returns `Ok(None)` if the request should be
    /// retried.
    pub(crate) async fn time_to_live(
        &self,
        member: &Member,
        request: LeaseTimeToLiveRequest,
    ) -> Result<Option<LeaseTimeToLiveResponse>, LeaseError> {
        let response = replica::call(member, &self.upstream, Call::TimeToLive(request)).await.ok();
        response.map(|response| response.time_to_live.ok_or(LeaseError::NotFound)).transpose()
    }
}

pub(super) fn of(member: &Member) -> &Follower {
    member.replication.follower.as_ref().expect("only a replica follows a source")
}

/// Runs the thread of a replica until it is stopped. `entries` are those in the WAL that the store has not
/// applied.
///
/// # Errors
/// The replica's data are damaged.
pub(crate) fn run(member: &Member, entries: Vec<Entry>) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| error.to_string())?;
    let Follower { upstream, stop, .. } = of(member);
    let follow = async {
        engine::commit(member, entries);
        member.drive();
        // The WAL is applied before clients are served, so that they never read an older state than before
        // the restart.
        member.replication.feed.wait_for(upstream.position().index).await;
        member.phases.checked.set();
        replica::run(member, upstream).await;
    };
    let ended = runtime.block_on(async {
        tokio::select! {
            () = stop.wait() => Ok(()),
            () = follow => Ok(()),
            () = hashes::monitor(member, upstream) => Ok(()),
            () = rejoin::monitor(member) => Ok(()),
            never = controllers::calls::standbys::report(member) => match never {},
            damage = monitor(member, upstream) => {
                Err(format!("the replica's data is damaged; restart it with an empty data directory: \
                    {damage}"))
            }
        }
    });
    runtime.shutdown_background();
    ended
}

/// Periodically saves what the replica needs after a restart: the URLs that it has learned, and the time at
/// which it was current. Returns only if the data are damaged, with a description of the damage.
async fn monitor(member: &Member, upstream: &Upstream) -> String {
    // The time at which the replica was current, as last saved to disk.
    let mut saved = None;
    let mut learned = upstream.learned();
    loop {
        controllers::sleep_until_aligned_tick(member, INTERVAL).await;
        if let Some(damage) = member.damage() {
            return damage;
        }
        // Errors in the following steps are ignored, because the next iteration repeats them.
        // The first step finishes a promotion that was interrupted after the handover.
        let _ = promotion::resume(member, of(member)).await;
        // `learned` has the URLs that were last saved. `now` and `stored` are two copies of the present URLs:
        // one to compare, and one to move into the file.
        let now = upstream.learned();
        let stored = upstream.learned();
        if now != learned && change_record(member, |record| record.learned = stored).await.is_ok() {
            learned = now;
        }
        let Some((at, member)) = upstream.current_at().zip(member.this()) else { continue };
        let is_due = is_save_due(&mut saved, at, upstream.is_current(member.now()));
        let update = move || {
            of(&member).forget_announcement_before(&member, at);
            let time = backup::unix_time().saturating_sub_unsigned(member.now().saturating_sub(at).as_secs());
            is_due.then(|| member.config().dir().write_current_at(Some(time)))
        };
        // If the write fails, the replica's age after a restart is reported as too high, or as unknown.
        let _ = spawn::blocking(update).await;
    }
}

/// Whether `at`, the time at which the replica was last current, must be saved now. `saved` is the time that
/// was last saved, and is set to `at` if the result is true. A current replica saves rarely, and one that has
/// just lost its source saves at once.
fn is_save_due(saved: &mut Option<Duration>, at: Duration, is_current: bool) -> bool {
    let is_recent = is_current && saved.is_some_and(|saved| at < saved + SAVE_INTERVAL);
    !is_recent && saved.replace(at) != Some(at)
}

impl ReplicaHost for Member {
    async fn append(&self, entries: Vec<Entry>) {
        let Some(last) = entries.last().map(|last| (last.index, last.term)) else { return };
        of(self).persist(self, last, entries.clone(), None).await;
        engine::commit(self, entries);
        self.drive();
    }

    async fn install(&self, url: &str, request: Request) -> Result<Position, Error> {
        tracing::info!(source = url, "applied-index" = request.position.index, "fetching a snapshot");
        let replica = (request, self.store().current_revision());
        let (meta, incoming) = fetch(self.config(), url, replica, self.backend()).await?;
        let fetched = meta.clone();
        let prepared = spawn::blocking(move || apply::snapshot::load(incoming, fetched)?.keep()).await;
        let prepared = prepared.map_err(|error| Error::Disk(error.to_string()))?;
        self.snapshots.accept(meta.index, prepared.map_err(|error| Error::Disk(error.to_string()))?);

        let index = meta.index;
        let term = meta.term;
        let snapshot = Snapshot { meta, data: Arc::default() };
        of(self).persist(self, (index, term), Vec::new(), Some(snapshot.clone())).await;
        engine::commit_snapshot(self, snapshot);
        self.drive();
        self.replication.feed.wait_for(index.0).await;
        Ok(Position { index: index.0, term: term.0, checksum: None })
    }

    /// Switches this replica to the cluster of a promoted replica after a handover, without fetching the data
    /// again.
    async fn succeed(&self, succession: Succession) -> Result<(), Error> {
        let follower = of(self);
        let disk = |error: io::Error| Error::Disk(error.to_string());
        // This replica may have missed the handover, so the handover is signaled now. The signal cancels any
        // promotion of this replica that is under way, and that promotion then releases the lock `promoting`.
        follower.incarnation.send_replace(None);
        let _promoting = follower.promoting.lock().await;
        // `restart` is set if this process must restart to change its role or replace its data. This call
        // then changes nothing, and never returns.
        if self.replication.restart.is_set() {
            return std::future::pending().await;
        }
        // The store changes before the WAL does. The stage `Fetched` means that the WAL does not belong to
        // the database yet. Although nothing is fetched here, that stage is recorded first, so that after a
        // crash between the two changes the next start replaces the WAL.
        flush(self).await.map_err(disk)?;
        change_record(self, |record| record.stage = Stage::Fetched).await.map_err(disk)?;
        let snapshot = Snapshot { meta: succession.meta(), data: apply::to_json(&succession)[..].into() };
        let index = snapshot.meta.index;
        let term = snapshot.meta.term;
        engine::commit_snapshot(self, snapshot.clone());
        self.drive();
        self.replication.feed.wait_for(index.0).await;
        follower.persist(self, (index, term), Vec::new(), Some(snapshot)).await;
        // `claim` is set only during a planned promotion of this replica itself, and identifies the fence and
        // the new incarnation.
        let follow = || change_record(self, |record| record.stage = Stage::Following { claim: None });
        waits::retry(self, Work::ChangeOfRole, Backoff::new(INTERVAL, 10 * INTERVAL), follow).await;
        tracing::info!(
            member = succession.member.name,
            "now following the promoted replica, without fetching the data again"
        );
        Ok(())
    }

    /// The memory for entries that are requested from the source and not yet stored.
    fn window_bytes(&self) -> usize {
        admission::Shares::of(self.memory().limit()).log
    }

    fn peer_urls(&self) -> Vec<String> {
        self.config().duties.peer_urls.clone()
    }

    fn member_urls(&self) -> Vec<String> {
        self.cluster().members.values().flat_map(|member| member.peer_urls.clone()).collect()
    }

    /// Adopts the term and the leader that the source reports. A `leader` of 0 means that this replica is not
    /// current.
    fn publish(&self, term: u64, leader: u64) {
        let was_current = self.raft().leader() != 0;
        if (term, leader) != (self.raft().term(), self.raft().leader()) {
            engine::set_leadership(self, Leadership { term, leader, leads: false });
        }
        self.leadership.set_stalled(leader == 0);
        // Refuses requests for keys while this replica's history is known to be abandoned, as after a
        // failover.
        super::gate_abandoned_keys(self);
        if let Some(obstacle) = super::replica_lag_reason(self).filter(|_| was_current && leader == 0) {
            tracing::warn!("{obstacle}");
        }
        if leader != 0 && self.phases.published.set() {
            self.time_index().catch_up(backup::unix_time());
        }
    }

    /// This replica's report to its source.
    fn details(&self) -> Replica {
        let settings = &self.config().duties;
        let condition = of(self).condition.lock().clone();
        Replica {
            name: settings.name.clone(),
            client_urls: settings.client_urls.clone(),
            peer_urls: settings.peer_urls.clone(),
            cairn_version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime: self.now().as_secs().cast_signed(),
            client_settings: self.client_settings(),
            watchers: self.metrics().watchers.get(),
            ..condition
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_saves_its_freshness_each_minute_and_on_disconnection() {
        let mut saved = None;
        // The source is lost after 150 seconds.
        let is_due = |now: &u64| is_save_due(&mut saved, Duration::from_secs(150.min(*now)), *now < 155);
        assert_eq!(Vec::from_iter((1..1_000).filter(is_due)), [1, 61, 121, 155]);
        assert_eq!(saved, Some(Duration::from_secs(150)));
    }
}
