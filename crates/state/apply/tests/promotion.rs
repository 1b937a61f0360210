//! The fence of a planned promotion, and the first state of the next incarnation.

use api::etcdserverpb::{AlarmRequest, AlarmType, CompactionRequest};
use api::raft_request::{self, Command};
use apply::{ChangeFence, Failure, FenceAction, Lineage, Member, Options, StateChange, Succession};
use raft::{EntryKind, Index, Term};

use crate::support::TestMember;

const REPLICA: u64 = 7;

fn commit(member: &mut TestMember, command: &impl Command) {
    member.apply(EntryKind::Normal, &raft_request::encode(1, command)).outcome.unwrap();
}

fn fence(action: FenceAction, number: u64, replica: u64) -> ChangeFence {
    ChangeFence { action: action.into(), number, replica, successor: 9, ..ChangeFence::default() }
}

fn founder() -> Member {
    Member { id: REPLICA, ..Member::default() }
}

/// Incarnation 4, with both alarms and under its second fence, at index 5 of term 1.
fn fenced() -> TestMember {
    let mut member = TestMember::new(Options::default());
    for alarm in [AlarmType::Nospace, AlarmType::Corrupt] {
        commit(&mut member, &AlarmRequest { action: 1, member_id: 1, alarm: alarm.into() });
    }
    commit(&mut member, &StateChange::new_incarnation(4, 0));
    commit(&mut member, &fence(FenceAction::Lift, 0, 0));
    commit(&mut member, &fence(FenceAction::Raise, 1, REPLICA));
    member
}

#[test]
fn neither_another_replica_nor_a_new_incarnation_changes_the_fence() {
    let mut member = fenced();
    let before = member.shared.cluster.get().lineage.clone();
    assert!(before.fence.is_some());
    commit(&mut member, &fence(FenceAction::HandOver, 1, REPLICA + 1));
    commit(&mut member, &StateChange::new_incarnation(5, 4));
    assert_eq!(
        member.shared.cluster.get().lineage,
        Lineage { incarnation: 5, forced_from: vec![4], ..before }
    );
}

#[test]
fn a_member_that_ignores_the_incarnation_has_the_same_sum() {
    let [mut with, mut without] = [Options::default(); 2].map(TestMember::new);
    commit(&mut with, &StateChange::new_incarnation(4, 0));
    without.apply(EntryKind::Normal, b"");
    assert_eq!(with.shared.sums.marks(), without.shared.sums.marks());
}

#[test]
fn a_planned_promotion_continues_far_ahead_of_its_source_and_without_alarms() {
    let mut source = fenced();
    commit(&mut source, &fence(FenceAction::HandOver, 1, REPLICA));
    let promoted = source.promote(&founder(), 9, 1_000);
    let incarnation = 9;
    let predecessor = 4;
    let index = 1_000_000_006;
    let term = 1_001;
    let succession =
        Some(Succession { predecessor, fence_number: 1, incarnation, member: founder(), index, term });
    let lineage = Lineage { incarnation, predecessor, is_continuous: true, succession, ..Lineage::default() };
    assert_eq!(promoted.shared.cluster.get().lineage, lineage);
    assert_eq!(promoted.machine.applied(), (Index(index), Term(term)));
    let alarms = promoted.shared.alarms.get();
    assert_eq!((alarms.no_space(), alarms.corrupt()), (false, false));
}

#[test]
fn a_promotion_without_a_handover_keeps_the_alarm_of_corruption() {
    let promoted = fenced().promote(&founder(), 9, 1_000);
    let lineage = Lineage { incarnation: 9, predecessor: 4, ..Lineage::default() };
    assert_eq!(promoted.shared.cluster.get().lineage, lineage);
    let alarms = promoted.shared.alarms.get();
    assert_eq!((alarms.no_space(), alarms.corrupt()), (false, true));
}

#[test]
fn a_promotion_must_leave_a_revision_for_the_next_write() {
    let member = fenced();
    let promoted = member.machine.promote(&founder(), 9, i64::MAX as u64 - 1);
    assert!(matches!(promoted, Err(Failure::NoRevision)), "{promoted:?}");
}

/// The store has no row, so a bump of the newest row would lead to revision 1 again.
#[test]
fn a_restore_raises_the_revision_above_the_compacted_one() {
    let mut source = TestMember::new(Options::default());
    commit(&mut source, &CompactionRequest { revision: 1, physical: false });
    assert_eq!(source.restore(founder(), Some(1)).shared.store.current_revision(), 2);
}
