//! The sums by which members compare their states.

use api::authpb::{Permission, Role};
use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::{AlarmRequest, AlarmType, InternalRaftRequest, PutRequest};
use apply::{Agreement, Options, compare_states, compare_sums};
use backend::{Seal, Table, TableOp};
use prost::Message as _;
use raft::EntryKind;

use crate::support::TestMember;

#[test]
fn the_latest_16_odd_multiples_of_each_power_of_two_are_marked() {
    let mut member = TestMember::new(Options::default());
    for _ in 0..300 {
        member.apply(EntryKind::Normal, b"");
    }
    let expected = (1..=300_u64).filter(|index| 300 - index < 16 * (2 << index.trailing_zeros()));
    let marked = member.shared.sums.marks().into_iter().map(|mark| mark.index);
    assert_eq!(Vec::from_iter(marked), Vec::from_iter(expected));
}

#[test]
fn a_difference_does_not_raise_the_alarm_again_after_it_was_disarmed() {
    let mut members = ["one", "other"].map(|value| {
        let mut member = TestMember::new(Options::default());
        member.apply(EntryKind::Normal, b"");
        let put = Some(PutRequest { key: "k".into(), value: value.into(), ..PutRequest::default() });
        member.request(InternalRaftRequest { put, ..Default::default() });
        member
    });
    let different = Agreement::Different { after: 1, until: 2 };
    for (action, expected) in [(AlarmAction::Activate, different), (AlarmAction::Deactivate, Agreement::Same)]
    {
        let [one, other] = members.each_mut().map(|member| {
            let alarm =
                AlarmRequest { action: action.into(), member_id: 1, alarm: AlarmType::Corrupt.into() };
            member.request(InternalRaftRequest { alarm: Some(alarm), ..Default::default() });
            member.shared.sums.marks()
        });
        assert_eq!(compare_sums(&one, &other), expected, "after {action:?}");
    }
}

#[test]
fn the_order_of_permissions_does_not_change_the_checksum() {
    let [one, reordered, other] = [["b", "c"], ["c", "b"], ["b", "d"]].map(|revocation| {
        let permissions =
            revocation.map(|end| Permission { perm_type: 0, key: "a".into(), range_end: end.into() });
        let role = Role { name: "r".into(), key_permission: permissions.into() };
        let ops = vec![TableOp::put(Table::AuthRoles, "r", role.encode_to_vec())];
        let member = TestMember::new(Options::default());
        member.backend.seal(Seal { index: 1, term: 1, conf_state: None, last_request: None, ops });
        member.restart().shared.sums.states()
    });
    assert_eq!(compare_states(&one, &reordered), Agreement::Same);
    assert_eq!(compare_states(&one, &other), Agreement::Different { after: 0, until: 1 });
}
