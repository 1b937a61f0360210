//! Makes the state of a replica the first state of a cluster of one member.

use api::etcdserverpb::{AlarmMember, AlarmType};
use backend::{Row, Seal, Table, TableOp, row_key};
use bytes::Bytes;
use lease::Stored;
use prost::Message as _;
use raft::{ConfState, NodeId};

use crate::cluster::{member_row, write_conf_state};
use crate::lineage::Lineage;
use crate::machine::Machine;
use crate::member::Member;
use crate::rejection::Failure;
use crate::run::lease_row;

/// The gaps between the two logs. The source goes on with elections and logins, and its other replicas can install the new
/// cluster's snapshot only if that is ahead of them.
const INDEX_GAP: u64 = 1_000_000_000;
const TERM_GAP: u64 = 1_000;

impl Machine {
    /// Begins the life `life` with `member` alone, durably and in one transaction. Every lease gets its whole time again. Unless the
    /// source has handed over to that life, revisions are raised by `bump` and marked as compacted. Open the machine again to use it.
    ///
    /// # Errors
    /// The disk failed, or the revision would be too high. The disk has the state from before.
    pub fn promote(mut self, member: &Member, life: u64, bump: u64) -> Result<(), Failure> {
        self.seal();
        self.backend.flush_all()?;
        let old = &self.cluster;
        let is_continuous = old.lineage.successor() == Some(life);
        let lineage = Lineage { life, predecessor: old.lineage.life, is_continuous, ..Lineage::default() };

        let delete = |table: Table| move |id: &u64| TableOp::delete(table, Member::row_key(*id));
        let mut ops: Vec<TableOp> = old.members.keys().map(delete(Table::Members)).collect();
        ops.extend(old.removed.iter().map(delete(Table::MembersRemoved)));
        ops.extend([member_row(member), lineage.row()]);
        // The members that would clear these are gone. Corrupt data may have been copied here, so that alarm stays.
        let is_obsolete = |alarm: &AlarmMember| alarm.alarm != AlarmType::Corrupt as i32;
        let alarms = self.alarms.get(AlarmType::None.into()).filter(is_obsolete);
        ops.extend(alarms.map(|alarm| TableOp::delete(Table::Alarm, alarm.encode_to_vec())));
        let leases = self.lessor.lock().stored();
        ops.extend(leases.into_iter().map(|lease| lease_row(Stored { remaining_ttl: 0, ..lease })));

        if !is_continuous {
            let raised = self.writer.current_revision().checked_add_unsigned(bump);
            let revision = raised.filter(|revision| *revision < i64::MAX).ok_or(Failure::NoRevision)?;
            self.backend.insert_row(row_key(revision, 0), Row { tombstone: false, record: Bytes::new() });
            ops.push(mvcc::compacted_to(revision));
        }
        let conf_state =
            write_conf_state(&ConfState { voters: vec![NodeId(member.id)], ..ConfState::default() });
        let (index, term) = (self.applied().0.0 + INDEX_GAP, self.applied().1.0 + TERM_GAP);
        self.backend.seal(Seal { index, term, conf_state: Some(conf_state), ops });
        self.backend.flush_all()?;
        Ok(())
    }
}
