//! Applies committed entries in log order, in runs.
//!
//! For each run, the state machine first makes the changes readable. Then the results and events of the run
//! are sent to the shards together.

use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::{AlarmRequest, AlarmType};
use apply::{
    Applied, Body, Cluster, Correction, Evidence, Failure, Machine, Rejection, UndecidedConfChanges,
};
use auth::Caller;
use raft::{ConfChangeV2, Entry, EntryKind, Snapshot, Term};
use watch::Batch;

use crate::drive::drive;
use crate::host::{AppliedEntry, Host, Pause};
use crate::leases;
use crate::lost_leader;
use crate::proposal::{Applying, ProposalResult, RequestId, internal_proposal};

/// A run ends once its events have this many bytes. The size of the entries would be no bound: a short put
/// with `ignore_value` writes the key's whole value again. The bound is needed because the worker waits for
/// room in the write buffer only between runs.
const RUN_BYTES: usize = 8 << 20;

/// The only writer of the replicated state, and the results of the present run.
pub(crate) struct ApplyWorker {
    machine: Machine,
    /// Tracks additions of learners whose outcome the log does not show: an etcd member may have refused one
    /// because of its own limit on learners.
    undecided_changes: UndecidedConfChanges,
    /// The results of the present run, by shard.
    results: Vec<Vec<(RequestId, ProposalResult)>>,
    /// The watch events of the present run.
    events: mvcc::Events,
    /// The [weight](crate::mailbox::weight) of `events`.
    event_bytes: usize,
    /// The configuration changes of the present run, to be reported to Raft.
    conf_changes: Vec<ConfChangeV2>,
    /// The results of writes that exceeded the quota. They are held until the NOSPACE alarm is active, so
    /// that a client which gets such a result also finds the alarm (etcd does the same).
    over_quota: Vec<(RequestId, ProposalResult)>,
    /// Whether the present run contains a compaction.
    has_compaction: bool,
    /// Whether etcd's members were queried to decide an entry of the present run.
    has_queried_etcd: bool,
    /// Set to the term if the present run contains the first entry of a leader.
    begun_term: Option<Term>,
}

impl ApplyWorker {
    pub(crate) fn new(machine: Machine, shards: usize) -> ApplyWorker {
        ApplyWorker {
            machine,
            undecided_changes: UndecidedConfChanges::default(),
            results: (0..shards).map(|_| Vec::new()).collect(),
            events: mvcc::Events::default(),
            event_bytes: 0,
            conf_changes: Vec::new(),
            over_quota: Vec::new(),
            has_compaction: false,
            has_queried_etcd: false,
            begun_term: None,
        }
    }

    /// Installs a snapshot: on disk, then in memory, then for the watchers.
    pub(crate) fn install<H: Host>(&mut self, host: &H, snapshot: &Snapshot) -> Result<(), Failure> {
        let engine = host.engine();
        let index = snapshot.meta.index;
        host.pause(Pause::Apply);
        let installed = host.install(&mut self.machine, snapshot)?;
        engine.status.set_applied(index.0);
        engine.inbox.installed(index);
        // Planted: install-unannounced.
        if !planted::is("install-unannounced") {
            engine.mailboxes.iter().for_each(|mailbox| mailbox.post_skip(installed.revision));
        }
        engine.release_reads(index);
        // Starts the countdown after which requests that were sent to a previous leader are failed.
        lost_leader::term_begun(engine, snapshot.meta.term);
        drive(host);
        Ok(())
    }

    /// Applies entries in one run, or in several if their events are large, and sends their results.
    pub(crate) fn apply<H: Host>(&mut self, host: &H, mut entries: &[Entry]) -> Result<(), Failure> {
        while !entries.is_empty() {
            entries = &entries[self.apply_run(host, entries)?..];
        }
        Ok(())
    }

    /// Applies the first entries, at least one, and returns their number.
    fn apply_run<H: Host>(&mut self, host: &H, entries: &[Entry]) -> Result<usize, Failure> {
        let engine = host.engine();
        engine.backend.wait_for_room().map_err(Failure::Backend)?;
        host.pause(Pause::Apply);
        let now = host.now();
        let mut clock = now;
        let mut count = 0;
        while count < entries.len() && self.event_bytes < RUN_BYTES {
            self.apply_entry(host, &entries[count], now, &mut clock)?;
            count += 1;
            host.pause(Pause::Step);
        }
        let last = entries[count - 1].index;
        if !self.over_quota.is_empty() {
            if engine.shared.alarms.get().no_space() {
                for (id, result) in std::mem::take(&mut self.over_quota) {
                    self.keep_result(engine.id, id, result);
                }
            } else {
                raise_no_space(host);
            }
        }
        self.seal(host);
        // Planted: etcd-decision-unflushed.
        if std::mem::take(&mut self.has_queried_etcd) && !planted::is("etcd-decision-unflushed") {
            // The outcome that etcd's members have reported is flushed at once. The WAL does not record it,
            // and after a crash there might be no etcd member left to query again.
            engine.backend.flush_all().map_err(Failure::Backend)?;
        }
        engine.status.set_applied(last.0);
        host.pause(Pause::Step);
        engine.release_reads(last);
        // Reports the applied index to Raft, and runs Raft if it has been waiting for this report.
        if engine.inbox.applied(last, &mut self.conf_changes) {
            drive(host);
        }
        self.send_results(host);
        if let Some(term) = self.begun_term.take() {
            lost_leader::term_begun(engine, term);
        }
        Ok(count)
    }

    /// Applies one entry and collects its results. `now` is the time at which the run began. `clock` holds
    /// the time at which the previous entry ended, and is advanced, so that measuring needs one clock read
    /// per entry.
    fn apply_entry<H: Host>(
        &mut self,
        host: &H,
        entry: &Entry,
        now: Duration,
        clock: &mut Duration,
    ) -> Result<(), Failure> {
        let engine = host.engine();
        let before = entry.is_conf_change().then(|| engine.shared.cluster.get());
        match entry.kind {
            EntryKind::Normal => failpoints::hit("beforeApplyOneEntryNormal"),
            _ => failpoints::hit("beforeApplyOneConfChange"),
        }
        let (corrected, applied) = match &before {
            Some(cluster) => self.apply_change(host, cluster, entry, now)?,
            None => (None, self.machine.apply(entry, now)?),
        };
        let entry = corrected.as_ref().unwrap_or(entry);
        let began = std::mem::replace(clock, host.now());
        let took = *clock - began;
        host.applied(&AppliedEntry { entry, applied: &applied, took, before });
        if entry.kind == EntryKind::Normal && entry.data.is_empty() {
            // The first entry of a new leader.
            leases::term_begun(host, entry.term);
            self.begun_term = Some(entry.term);
        }
        self.has_compaction |=
            matches!(&applied.outcome, Ok(reply) if matches!(reply.body, Body::Compaction(_)));
        if let Some((_, mut events)) = applied.events {
            self.event_bytes += crate::mailbox::weight(&events);
            self.events.append(&mut events);
        }
        self.conf_changes.extend(applied.conf_change.map(ConfChangeV2::from));
        let id = RequestId(applied.id);
        // A long response is one whose records are read only while it is sent. It is kept only if this
        // process made the request. Otherwise a replay of the log would collect such responses for the
        // clients of an earlier process.
        let is_long = matches!(&applied.outcome, Ok(reply) if matches!(reply.body, Body::Long(_)));
        if is_long && !engine.mailboxes.get(id.shard()).is_some_and(|mailbox| mailbox.expects(id)) {
            return Ok(());
        }
        let result = ProposalResult::Applied(applied.outcome, Some(Applying { began, took }));
        if applied.raise_no_space {
            self.over_quota.push((id, result));
        } else {
            self.keep_result(engine.id, id, result);
        }
        Ok(())
    }

    /// Applies a membership change with the same outcome that it has on etcd's members. If that requires a
    /// corrected entry, as when etcd has refused a learner, the corrected entry is applied and returned too.
    fn apply_change<H: Host>(
        &mut self,
        host: &H,
        cluster: &Cluster,
        entry: &Entry,
        now: Duration,
    ) -> Result<(Option<Entry>, Applied), Failure> {
        let query_etcd = |id| {
            let evidence = host.query_etcd(id, entry.index);
            self.has_queried_etcd |= evidence != Evidence::NO_ETCD;
            evidence
        };
        let Some(correction) =
            self.undecided_changes.correct(cluster, entry, host.allows_learners(), query_etcd)
        else {
            return Ok((None, self.machine.apply(entry, now)?));
        };
        let is_refusal = matches!(correction, Correction::Refusal(_));
        let corrected = correction.into_entry();
        let mut applied = self.machine.apply(&corrected, now)?;
        if is_refusal {
            applied.outcome = Err(Rejection::TooManyLearners);
        }
        Ok((Some(corrected), applied))
    }

    /// Keeps a result for its shard, if a client of this member may be waiting for it.
    fn keep_result(&mut self, member: u64, id: RequestId, result: ProposalResult) {
        // No client waits here for an internal proposal, whose ID is 0, or for a proposal of another member.
        if id.0 == 0 || !id.may_be_of(member) {
            return;
        }
        if let Some(results) = self.results.get_mut(id.shard()) {
            results.push((id, result));
        }
    }

    /// Makes the changes readable.
    fn seal<H: Host>(&mut self, host: &H) {
        let has_compaction = std::mem::take(&mut self.has_compaction);
        if has_compaction {
            failpoints::hit("compactBeforeCommitScheduledCompact");
        }
        failpoints::hit("beforeWritebackBuf");
        self.machine.seal();
        failpoints::hit("afterWritebackBuf");
        if has_compaction {
            failpoints::hit("compactAfterCommitScheduledCompact");
            // Every member starts its compaction at once. That also computes the hash of the compacted
            // history, which the leader will request to compare the members.
            host.compaction_applied();
        }
    }

    /// Sends results and events to the shards.
    fn send_results<H: Host>(&mut self, host: &H) {
        let bytes = std::mem::take(&mut self.event_bytes);
        let batch = Batch::new(std::mem::take(&mut self.events)).map(Arc::new);
        for (mailbox, results) in host.engine().mailboxes.iter().zip(&mut self.results) {
            mailbox.post_results(results);
            if let Some(batch) = &batch {
                mailbox.post_events(batch, bytes);
            }
            host.pause(Pause::Step);
        }
    }
}

/// Proposes the NOSPACE alarm, which stops further writes in the whole cluster.
fn raise_no_space<H: Host>(host: &H) {
    let engine = host.engine();
    let alarm = AlarmRequest {
        member_id: engine.id,
        action: AlarmAction::Activate.into(),
        alarm: AlarmType::Nospace.into(),
    };
    // The inbox refuses the proposal only if the member is stopping, or if too many proposals are queued. The
    // next write then proposes the alarm again.
    let _ = engine.inbox.submit(&mut vec![internal_proposal(&alarm, None, Caller::default())], None);
    drive(host);
}
