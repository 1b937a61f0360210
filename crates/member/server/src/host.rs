//! Implements the engine's [`Host`] for [`Member`]. It connects the pipeline to peers and files, and turns
//! the pipeline's events into log lines and metrics.

use std::time::{Duration, Instant};

use api::raft_request::Op;
use apply::snapshot::Installed;
use apply::{Evidence, Failure, Machine, Rejection};
use controllers::membership::undecided_learners;
use engine::{AppliedEntry, Engine, Error, Host, Leadership, Synced};
use raft::{Body, EntryKind, Message, NodeId, Raft, Recovery, Refusal, Snapshot};
use wal::DiskFile;

use crate::access::auth_log;
use crate::background;
use crate::calls::members::wait;
use crate::member::Member;
use crate::membership::peer_events;
use crate::metrics::op_counters;
use crate::snapshots::{remove_incoming, transfer};
use crate::{replicas, slow};

impl Host for Member {
    fn engine(&self) -> &Engine {
        self.engine()
    }

    fn now(&self) -> Duration {
        self.now()
    }

    fn queue_messages(&self, mut messages: Vec<Message>, raft: &Raft) {
        // A snapshot message is not queued with the others: it is sent together with its data, on a thread of
        // its own.
        let is_snapshot = |message: &mut Message| matches!(message.body, Body::Snapshot(_));
        for message in messages.extract_if(.., is_snapshot) {
            transfer::send(self, message);
        }
        if self.raft().is_leader() {
            failpoints::hit("raftBeforeLeaderSend");
        } else {
            failpoints::hit("raftBeforeFollowerSend");
        }
        let late = self.leadership.late_heartbeats(&messages, self.config().duties.heartbeat, || self.now());
        self.metrics().heartbeat_failures.inc_by(late);
        // An append that the quorum does not need may be delayed, and is then sent together with later ones.
        self.peers().queue(messages, |id| raft.can_defer_append(id));
    }

    fn send_queued(&self) {
        self.peers().flush();
    }

    fn refused(&self, from: NodeId, why: Refusal) {
        self.peers().refused(from, why);
    }

    /// Records on disk whether this member has lost acknowledged entries, and must catch up before it votes.
    fn recovery_changed(&self, recovery: Option<Recovery>) {
        controllers::leadership::lost_entries::record(&self.config().dir(), &self.leadership, recovery);
    }

    fn has_etcd_peer(&self) -> bool {
        self.peers().oldest_etcd().is_some()
    }

    fn allows_learners(&self) -> bool {
        self.config().duties.max_learners > 0
    }

    /// Asks the members that may run etcd whether they added `learner` when they applied the log index
    /// `entry`. etcd accepts or rejects a learner by its own `--max-learners`, so the log alone does not show
    /// the outcome.
    fn query_etcd(&self, learner: u64, entry: raft::Index) -> Evidence {
        let response = wait(undecided_learners::query(self, learner, entry)).flatten();
        undecided_learners::decide(self, learner, response)
    }

    fn is_connected(&self, id: NodeId) -> bool {
        match self.replication.is_replica() {
            // A replica has no Raft connections to members. Every member in the member list counts as
            // connected, because even a former leader may still pass on a proposal that the replica has
            // forwarded. After a handover, the old members leave that list, and so count as disconnected.
            true => self.cluster().members.contains_key(&id.0),
            false => self.active_since(id.0).is_some(),
        }
    }

    fn keeps_quorum(&self, change: &raft::ConfChange) -> bool {
        controllers::membership::keeps_quorum(self, change)
    }

    fn make_snapshot(&self, to: NodeId) {
        if let Some(member) = self.this() {
            transfer::make(&member, to);
        }
    }

    fn install(&self, machine: &mut Machine, snapshot: &Snapshot) -> Result<Installed, Failure> {
        let index = snapshot.meta.index;
        tracing::info!(
            "local-member-id" = format!("{:x}", self.id()),
            "current-applied-index" = machine.applied().0.0,
            "incoming-leader-snapshot-index" = index.0,
            "incoming-leader-snapshot-term" = snapshot.meta.term.0,
            "applying snapshot"
        );
        let began = Instant::now();
        failpoints::hit("applyBeforeOpenSnapshot");
        let before = self.cluster();
        // On a replica, a snapshot with `data` carries no state. It describes a succession: a promoted
        // replica has replaced the cluster.
        let installed = match apply::from_json(&snapshot.data).filter(|_| self.replication.is_replica()) {
            Some(succession) => machine.succeed(&succession)?,
            None => self.snapshots.install(machine, index, &self.compaction.progress)?,
        };
        self.replication.cluster_hash.forget();
        failpoints::hit("applyAfterOpenSnapshot");
        // The snapshot may contain rows of a compaction that the leader had not finished.
        self.compaction.request();
        // The times of the revisions in the snapshot are unknown, so the time index records no times until
        // this member has caught up.
        self.time_index().fall_behind();
        self.time_index().applied(index.0, installed.revision);
        // The received file is no longer needed, and neither are earlier ones.
        remove_incoming(self, index);
        if !self.replication.is_replica() {
            peer_events::replace(self, &before, &self.cluster());
        }
        replicas::follow_lineage(self);
        self.replication.feed.skip_to(index.0);
        self.auth_log.installed(self.auth().is_enabled());
        self.passwords.forget_changed(self.auth());
        tracing::info!(
            "local-member-id" = format!("{:x}", self.id()),
            "incoming-leader-snapshot-index" = index.0,
            "current-rev" = installed.revision,
            took = ?began.elapsed(),
            "applied snapshot"
        );
        Ok(installed)
    }

    fn discard(&self, files: Vec<Box<dyn DiskFile>>) {
        background::free(self.backend().pace(), files);
    }

    fn leadership_changed(&self, before: Leadership, now: Leadership) {
        self.leadership.follow(before, now, self.now());
        if before.leader != now.leader {
            if now.leader != 0 {
                self.recent.elections.record(self.now(), ());
                self.vitals.has_leader(now.leader);
            }
            tracing::info!(
                "local-member-id" = format!("{:x}", self.id()),
                "previous-leader-member-id" = format!("{:x}", before.leader),
                "leader-member-id" = format!("{:x}", now.leader),
                term = now.term,
                leading = now.leads,
                "raft leadership changed"
            );
        }
    }

    fn applied(&self, event: &AppliedEntry<'_>) {
        // `applied` has the entry's outcome. `before` is the cluster's earlier membership, if the entry is a
        // configuration change.
        let AppliedEntry { entry, applied, took, before } = event;
        let metrics = self.metrics();
        self.time_index().applied(entry.index.0, self.store().current_revision());
        if entry.kind == EntryKind::Normal && !entry.data.is_empty() {
            let success = matches!(&applied.outcome, Ok(_) | Err(Rejection::Compacted));
            metrics.applied(applied.op, success, *took);
            if *took > self.config().warning_apply {
                slow::applied(self, &entry.data, &applied.outcome, *took);
            }
        }
        self.authors.applied(&entry.data, applied);
        // If the entry revokes an expired lease, `expired` writes the deleted keys to the access log. All
        // members apply that entry, so only the leader logs it, to avoid duplicates.
        if let Some(log) = self.config().access_log.as_ref().filter(|_| self.raft().is_leader()) {
            log.expired(&entry.data, applied, *took);
        }
        if auth_log::concerns(applied.op) && applied.outcome.is_ok() {
            self.auth_log.changed(self.auth(), applied.op, &entry.data);
            self.passwords.forget_changed(self.auth());
        }
        if let Some(before) = before.as_ref().filter(|_| !self.replication.is_replica()) {
            peer_events::follow(self, before, &self.cluster());
        }
        op_counters::applied(metrics, applied);
        // Cairn's own commands are not among etcd's operations, and so appear as `Op::Unknown`. They can
        // change the lineage, for example by a handover, to which `follow_lineage` reacts.
        if applied.op == Op::Unknown {
            replicas::follow_lineage(self);
        }
        self.replication.feed.push(entry, || self.now());
    }

    fn compaction_applied(&self) {
        self.compaction.request();
    }

    fn leases_expired(&self, leases: usize) {
        self.metrics().leases_expired.inc_by(leases as u64);
    }

    fn log_is_busy(&self, busy: bool) {
        match busy {
            true => self.leadership.wal_wait.begin(self.now()),
            false => self.leadership.wal_wait.end(self.now()),
        }
    }

    fn log_synced(&self, synced: &Synced) {
        // Leader placement prefers members with fast disks.
        self.leadership.placement.synced(synced.syncing);
        self.recent.syncs.record(self.now(), synced.syncing);
        self.vitals.synced(synced.writing + synced.syncing);
        let metrics = self.metrics();
        metrics.wal_bytes.add(synced.bytes as i64);
        metrics.wal_write.observe(synced.writing.as_secs_f64());
        metrics.wal_fsync.observe(synced.syncing.as_secs_f64());
        // If this write had a snapshot record, `encoding_record` is the time for encoding it. `covered`
        // records both times in etcd's metrics for snapshot files.
        if let Some(encoding) = synced.encoding_record {
            metrics.covered(encoding, synced.syncing);
        }
    }

    fn watchers_changed(&self, before: watch::Counts, now: watch::Counts) {
        self.metrics().move_watchers(before, now);
    }

    fn timeout(&self, since: Duration) -> Error {
        match self.replication.is_replica() {
            true => Error::Timeout,
            false => controllers::leadership::explain_timeout(self, since),
        }
    }

    fn log_needed_after(&self) -> Option<raft::Index> {
        let replicas = self.replication.feed.needed_after(self.now());
        let backups = self.scheduled_backups.control.log_needed_after();
        replicas.into_iter().chain(backups).min().map(raft::Index)
    }

    /// The number of ticks for which the thread of a shard has been blocked.
    fn shard_stall(&self) -> u64 {
        self.threads().probe()
    }

    /// A replica has no Raft to read the engine's inbox, so its follower forwards the inputs to the source.
    fn inputs_waiting(&self) {
        if let Some(follower) = &self.replication.follower {
            follower.take_inputs(self);
        }
    }
}
