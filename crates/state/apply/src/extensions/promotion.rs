//! Begins the next incarnation of a cluster: at the promoted replica, at the members and replicas of the old
//! cluster that keep their data and continue as replicas of the new one, and at a member with
//! `--force-new-cluster`. The old cluster is called the *source*. A [`Succession`] describes the first state
//! of the new incarnation: its only member, and its Raft index and term.

use std::time::Duration;

use api::etcdserverpb::{AlarmMember, AlarmType};
use backend::{Row, Seal, Table, TableOp, row_key};
use bytes::Bytes;
use prost::Message as _;
use raft::{ConfState, Entry, Index, NodeId, SnapshotMeta, Term};

use crate::alarms::Alarms;
use crate::cluster::{Cluster, member_row, write_conf_state};
use crate::extensions::lineage::{Lineage, Succession};
use crate::machine::Machine;
use crate::member::Member;
use crate::recovery::{RecoveryDecision, RecoveryFacts, RecoveryKind, Surviving, decide};
use crate::rejection::Failure;
use crate::run::lease_row;
use crate::snapshot::Installed;
use crate::state_sum::StateSum;

/// How far the new incarnation's Raft index is ahead of the source's; [`TERM_GAP`] is the same for the term.
/// The fenced source still appends entries for elections and logins, and its other replicas can switch to the
/// new cluster only if the new cluster's index and term are ahead of theirs.
const INDEX_GAP: u64 = 1_000_000_000;
const TERM_GAP: u64 = 1_000;

impl Succession {
    /// The position and the members of the first state.
    pub fn meta(&self) -> SnapshotMeta {
        let conf_state = ConfState { voters: vec![NodeId(self.member.id)], ..ConfState::default() };
        SnapshotMeta { conf_state, index: Index(self.index), term: Term(self.term) }
    }
}

impl Machine {
    /// Begins `incarnation` with `member` as its only member, durably and in one transaction. Every lease
    /// gets its full TTL again. Unless the source cluster has handed over to this incarnation, the revision
    /// is raised by `bump`, and clients see all earlier revisions as compacted. Open the machine again to use
    /// it.
    ///
    /// # Errors
    /// The disk failed, or the revision would be too high. The disk has the state from before.
    pub fn promote(self, member: &Member, incarnation: u64, bump: u64) -> Result<(), Failure> {
        self.promote_as(member, incarnation, bump, false)
    }

    /// Like [`Machine::promote`], for a copy whose source cluster keeps running. The copy will not write to
    /// the source's backup location.
    ///
    /// # Errors
    /// Those of [`Machine::promote`].
    pub fn promote_copy(self, member: &Member, incarnation: u64, bump: u64) -> Result<(), Failure> {
        self.promote_as(member, incarnation, bump, true)
    }

    fn promote_as(
        mut self,
        member: &Member,
        incarnation: u64,
        bump: u64,
        is_copy: bool,
    ) -> Result<(), Failure> {
        let old = &self.cluster.lineage;
        let (index, term) = self.applied();
        let succession = Succession {
            predecessor: old.incarnation,
            fence_number: old.fence_number,
            incarnation,
            member: member.clone(),
            index: index.0 + INDEX_GAP,
            term: term.0 + TERM_GAP,
        };
        // `decide` has the rules that restores, forced starts and promotions share. For a promotion, the
        // revisions continue without a bump only if the source has handed over to this incarnation, which
        // then has every write.
        let decision = decide(RecoveryFacts {
            recovery_kind: RecoveryKind::Promotion,
            surviving: Surviving::Nothing,
            is_explicit: true,
            has_every_write: old.successor() == Some(incarnation),
            is_fenced: old.fence.is_some(),
        });
        self.begin_incarnation(
            &succession,
            (decision == RecoveryDecision::RaiseRevision).then_some(bump),
            is_copy,
        )
    }

    /// Applies the empty `entry`, and with it raises the revision by `bump` and compacts for clients, durably
    /// and in one transaction. Open the machine again to use it.
    ///
    /// # Errors
    /// The disk failed, or the revision would be too high. The disk has the state from before.
    pub fn raise_revision(&mut self, entry: &Entry, bump: u64) -> Result<(), Failure> {
        self.seal();
        self.backend.flush_all()?;
        self.apply(entry, Duration::ZERO)?;
        let ops = self.skip_revisions(bump)?;
        self.ops.extend(ops);
        self.seal();
        self.backend.flush_all()?;
        Ok(())
    }

    /// Raises the revision by `bump`, by inserting a row without a key at the new revision. Returns the table
    /// changes that make the earlier revisions compacted for clients.
    fn skip_revisions(&self, bump: u64) -> Result<Vec<TableOp>, Failure> {
        let last = self.writer.current_revision();
        let raised = last.checked_add_unsigned(bump);
        let revision = raised.filter(|revision| *revision < i64::MAX).ok_or(Failure::NoRevision)?;
        self.backend.insert_row(row_key(revision, 0), Row { tombstone: false, record: Bytes::new() });
        Ok(self.cluster.tenancy.clone().skip_revisions(self.store.compact_revision(), last, revision))
    }

    /// Turns this fenced state into the first state of its successor incarnation, durably and in one
    /// transaction.
    ///
    /// # Errors
    /// The disk failed, and the process must stop.
    ///
    /// # Panics
    /// If the succession does not [fit](Succession::fits).
    pub fn succeed(&mut self, succession: &Succession) -> Result<Installed, Failure> {
        assert!(succession.fits(&self.cluster.lineage), "{succession:?} after {:?}", self.cluster.lineage);
        self.begin_incarnation(succession, None, false)?;
        let cluster = Cluster::load(&self.backend)?;
        let alarms = Alarms::load(&self.backend)?;
        // Keys, leases and users are unchanged, so only the rest of the in-memory state is replaced.
        self.reposition(&succession.meta(), cluster, alarms, StateSum::load(&self.backend)?);
        Ok(Installed { revision: self.writer.current_revision() })
    }

    /// Writes the first state of the new incarnation to the disk, and leaves the machine's memory stale.
    /// `bump` is `None` after a handover, when the revisions continue.
    fn begin_incarnation(
        &mut self,
        succession: &Succession,
        bump: Option<u64>,
        is_copy: bool,
    ) -> Result<(), Failure> {
        self.seal();
        self.backend.flush_all()?;
        let old = &self.cluster;
        let is_continuous = bump.is_none();
        let lineage = Lineage {
            incarnation: succession.incarnation,
            predecessor: succession.predecessor,
            is_continuous,
            succession: is_continuous.then(|| succession.clone()),
            ..Lineage::default()
        };

        let delete = |table: Table| move |id: &u64| TableOp::delete(table, Member::row_key(*id));
        let mut ops: Vec<TableOp> = old.members.keys().map(delete(Table::Members)).collect();
        ops.extend(old.removed.iter().map(delete(Table::MembersRemoved)));
        ops.extend([
            member_row(&succession.member),
            lineage.row(),
            old.backups.clone().promoted(is_copy).row(),
        ]);
        // The alarms are deleted, because the members that raised them are gone and cannot clear them.
        // CORRUPT is deleted only after a handover (`is_continuous`), since only such a promotion has
        // verified the data.
        let is_obsolete = |alarm: &AlarmMember| is_continuous || alarm.alarm != AlarmType::Corrupt as i32;
        // The type `None` selects all alarms.
        let alarms = self.alarms.get(AlarmType::None.into()).filter(is_obsolete);
        ops.extend(alarms.map(|alarm| TableOp::delete(Table::Alarm, alarm.encode_to_vec())));
        // A checkpoint of 0 clears a lease's remaining time, which gives it its full TTL again.
        let mut lessor = self.lessor.lock();
        ops.extend(
            lessor.stored().into_iter().filter_map(|lease| lessor.checkpoint(lease.id, 0)).map(lease_row),
        );
        drop(lessor);

        if let Some(bump) = bump {
            ops.extend(self.skip_revisions(bump)?);
        }
        let conf_state = Some(write_conf_state(&succession.meta().conf_state));
        self.backend.seal(Seal {
            index: succession.index,
            term: succession.term,
            conf_state,
            last_request: None,
            ops,
        });
        self.backend.flush_all()?;
        Ok(())
    }
}
