//! Applies committed entries in log order, in runs.
//!
//! For each run the machine makes the changes readable first. Then its answers and events leave together.

use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::{AlarmRequest, AlarmType};
use apply::{Applied, Body, Cluster, Correction, Doubts, Evidence, Failure, Machine, Rejection};
use auth::Caller;
use raft::{ConfChangeV2, Entry, EntryKind, Snapshot, Term};
use watch::Batch;

use crate::drive::drive;
use crate::host::{AppliedEntry, Host, Pause};
use crate::leases;
use crate::lost_leader;
use crate::proposal::{Answer, Applying, RequestId, internal_proposal};

/// A run ends once its events have so many bytes. Short entries can make large ones, by puts that keep their values, and the
/// write buffer makes room only between runs.
const RUN_BYTES: usize = 8 << 20;

/// The only writer of the replicated state, and the results of the present run.
pub(crate) struct ApplyWorker {
    machine: Machine,
    doubts: Doubts,
    /// By shard.
    answers: Vec<Vec<(RequestId, Answer)>>,
    events: mvcc::Events,
    /// Their [weight](crate::mailbox::weight).
    event_bytes: usize,
    conf_changes: Vec<ConfChangeV2>,
    /// Answers to writes that exceeded the quota. They wait until the alarm is in force, so that a client finds it once
    /// it has the answer (etcd does the same).
    over_quota: Vec<(RequestId, Answer)>,
    compacts: bool,
    /// Whether etcd's members have decided an entry.
    has_asked_etcd: bool,
    /// The term of a leader's first entry.
    begins: Option<Term>,
}

impl ApplyWorker {
    pub(crate) fn new(machine: Machine, shards: usize) -> ApplyWorker {
        ApplyWorker {
            machine,
            doubts: Doubts::default(),
            answers: (0..shards).map(|_| Vec::new()).collect(),
            events: mvcc::Events::default(),
            event_bytes: 0,
            conf_changes: Vec::new(),
            over_quota: Vec::new(),
            compacts: false,
            has_asked_etcd: false,
            begins: None,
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
        let (mut clock, mut count) = (now, 0);
        while count < entries.len() && self.event_bytes < RUN_BYTES {
            self.apply_entry(host, &entries[count], now, &mut clock)?;
            count += 1;
            host.pause(Pause::Step);
        }
        let last = entries[count - 1].index;
        if !self.over_quota.is_empty() {
            if engine.shared.alarms.get().no_space() {
                for (id, answer) in std::mem::take(&mut self.over_quota) {
                    self.answer(engine.id, id, answer);
                }
            } else {
                raise_no_space(host);
            }
        }
        self.seal(host);
        // Planted: etcd-decision-unflushed.
        if std::mem::take(&mut self.has_asked_etcd) && !planted::is("etcd-decision-unflushed") {
            // The WAL does not have the decision, and after a crash no etcd may be there to ask again.
            engine.backend.flush_all().map_err(Failure::Backend)?;
        }
        engine.status.set_applied(last.0);
        host.pause(Pause::Step);
        engine.release_reads(last);
        if engine.inbox.applied(last, &mut self.conf_changes) {
            drive(host);
        }
        self.send_results(host);
        if let Some(term) = self.begins.take() {
            lost_leader::term_begun(engine, term);
        }
        Ok(count)
    }

    /// The time of an entry begins at the end of the one before, which `clock` has, so the clock is read once for each.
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
            self.begins = Some(entry.term);
        }
        self.compacts |= matches!(&applied.outcome, Ok(reply) if matches!(reply.body, Body::Compaction(_)));
        if let Some((_, mut events)) = applied.events {
            self.event_bytes += crate::mailbox::weight(&events);
            self.events.append(&mut events);
        }
        self.conf_changes.extend(applied.conf_change.map(ConfChangeV2::from));
        let id = RequestId(applied.id);
        // A replay must not collect long responses: their clients went with the earlier process.
        let is_long = matches!(&applied.outcome, Ok(reply) if matches!(reply.body, Body::Long(_)));
        if is_long && !engine.mailboxes.get(id.shard()).is_some_and(|mailbox| mailbox.expects(id)) {
            return Ok(());
        }
        let answer = Answer::Applied(applied.outcome, Some(Applying { began, took }));
        if applied.raise_no_space {
            self.over_quota.push((id, answer));
        } else {
            self.answer(engine.id, id, answer);
        }
        Ok(())
    }

    /// Applies a change of the members as etcd's members have. Returns the corrected entry too, if there is one.
    fn apply_change<H: Host>(
        &mut self,
        host: &H,
        cluster: &Cluster,
        entry: &Entry,
        now: Duration,
    ) -> Result<(Option<Entry>, Applied), Failure> {
        let ask = |id| {
            let evidence = host.ask_etcd(id, entry.index);
            self.has_asked_etcd |= evidence != Evidence::NO_ETCD;
            evidence
        };
        let Some(correction) = self.doubts.correct(cluster, entry, host.allows_learners(), ask) else {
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

    /// Keeps the answer to a request of one of this member's clients.
    fn answer(&mut self, member: u64, id: RequestId, answer: Answer) {
        // No client waits here for proposals of other members, or of the member itself.
        if id.0 == 0 || !id.may_be_of(member) {
            return;
        }
        if let Some(answers) = self.answers.get_mut(id.shard()) {
            answers.push((id, answer));
        }
    }

    /// Makes the changes readable.
    fn seal<H: Host>(&mut self, host: &H) {
        let compacts = std::mem::take(&mut self.compacts);
        if compacts {
            failpoints::hit("compactBeforeCommitScheduledCompact");
        }
        failpoints::hit("beforeWritebackBuf");
        self.machine.seal();
        failpoints::hit("afterWritebackBuf");
        if compacts {
            failpoints::hit("compactAfterCommitScheduledCompact");
            // On every member, and at once: the leader will ask for the hash of the history before it.
            host.compaction_applied();
        }
    }

    /// Sends answers and events to the shards.
    fn send_results<H: Host>(&mut self, host: &H) {
        let bytes = std::mem::take(&mut self.event_bytes);
        let batch = Batch::new(std::mem::take(&mut self.events)).map(Arc::new);
        for (mailbox, answers) in host.engine().mailboxes.iter().zip(&mut self.answers) {
            mailbox.post_answers(answers);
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
    // Refused only if the member stops, or if too much waits; then the next write proposes it again.
    let _ = engine.inbox.submit(&mut vec![internal_proposal(&alarm, None, Caller::default())], None);
    drive(host);
}
