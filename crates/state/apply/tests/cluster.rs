//! The record of the cluster, and how a received state is checked against its Raft configuration.

use std::io::Cursor;

use apply::{Cluster, Failure, Member, Options, to_json};
use backend::{Seal, Table, TableOp, Target};
use prost::Message as _;
use raft::{Change, ChangeKind, ConfChange, NodeId};

use crate::support::{TestMember, snapshot};

fn member(id: u64, is_learner: bool) -> Member {
    Member { id, is_learner, ..Member::default() }
}

fn row(id: u64, is_learner: bool) -> TableOp {
    TableOp::put(Table::Members, Member::row_key(id), to_json(&member(id, is_learner)))
}

/// Installs a snapshot with this Raft configuration and these rows on a new member.
fn install(conf_state: &'static str, ops: Vec<TableOp>) -> Result<TestMember, Failure> {
    let [sender, mut receiver] = [Options::default(); 2].map(TestMember::new);
    sender.backend.seal(Seal {
        index: 1,
        term: 1,
        conf_state: Some(conf_state.into()),
        last_request: None,
        ops,
    });
    let (body, meta) = snapshot(&sender.backend);
    let prepared = apply::snapshot::prepare(&receiver.backend, Cursor::new(body), &meta, Target::Beside)?;
    receiver.machine.install(prepared)?;
    Ok(receiver)
}

/// Some versions of etcd store a promoted member as a learner, or keep the row of a removed one.
#[test]
fn the_raft_configuration_of_a_snapshot_corrects_its_members() {
    let receiver = install(r#"{"voters":[1,2]}"#, vec![row(1, false), row(2, true), row(3, false)]).unwrap();
    let cluster = receiver.restart().shared.cluster.get();
    assert_eq!((cluster.voters(), &cluster.removed), (vec![1, 2], &[3].into()));
}

#[test]
fn the_key_of_a_row_is_the_id_of_its_member() {
    let receiver = install(r#"{"voters":[10]}"#, vec![TableOp::put(Table::Members, "a", "{}")]).unwrap();
    assert_eq!(receiver.shared.cluster.get().voters(), [10]);
}

#[test]
fn a_snapshot_with_a_joint_configuration_is_refused() {
    for joint in [r#"{"voters":[1],"voters_outgoing":[1]}"#, r#"{"voters":[1],"learners_next":[2]}"#] {
        assert!(matches!(install(joint, vec![row(1, false)]), Err(Failure::Membership(_))), "{joint}");
    }
}

#[test]
fn a_lease_row_with_the_wrong_key_is_corrupt() {
    let lease = api::leasepb::Lease { id: 1, ttl: 60, remaining_ttl: 0 }.encode_to_vec();
    let ops = vec![row(1, false), TableOp::put(Table::Lease, 2_i64.to_be_bytes().to_vec(), lease)];
    assert!(matches!(install(r#"{"voters":[1]}"#, ops), Err(Failure::Damaged { table: "lease", .. })));
}

#[test]
#[should_panic(expected = "the member list and the Raft configuration differ")]
fn no_change_succeeds_while_raft_has_other_members() {
    let cluster = Cluster { members: [(1, member(1, false))].into(), ..Cluster::default() };
    let change = Change { kind: ChangeKind::AddNode, node: NodeId(2) };
    let _ = cluster.check(&ConfChange { id: 1, change, context: to_json(&member(2, false))[..].into() }, 1);
}

#[test]
fn the_storage_version_follows_the_cluster_version_since_3_6() {
    for (version, storage) in [(None, "3.5.0"), (Some("3.4.0"), "3.5.0"), (Some("3.6.0"), "3.6.0")] {
        let cluster = Cluster { version: version.map(str::to_owned), ..Cluster::default() };
        assert_eq!(cluster.storage_version(), storage);
    }
}

#[test]
fn clients_see_every_field_of_a_member() {
    let peer_urls = vec!["http://a:2380".to_owned()];
    let client_urls = vec!["http://a:2379".to_owned()];
    let stored = Member { name: "a".into(), peer_urls, client_urls, ..member(7, true) };
    let listed = api::etcdserverpb::Member::from(&stored);
    assert_eq!((listed.id, listed.name.as_str(), listed.is_learner), (7, "a", true));
    assert_eq!((listed.peer_ur_ls, listed.client_ur_ls), (stored.peer_urls, stored.client_urls));
}
