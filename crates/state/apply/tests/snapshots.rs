//! What accompanies the body of a snapshot, and what a restart finds of it.

use std::io::Cursor;

use api::etcdserverpb::{InternalRaftRequest, PutRequest};
use api::membershippb::ClusterVersionSetRequest;
use api::raftpb::{ConfChange, ConfChangeType};
use apply::snapshot::{self, Received, StateSnapshot};
use apply::{Member, Options, to_json};
use backend::Target;
use prost::Message as _;
use raft::{EntryKind, Index};

use crate::support::{self, TestMember};

fn take(member: &mut TestMember) -> StateSnapshot {
    member.machine.seal();
    snapshot::take(&member.backend).unwrap()
}

/// A cluster whose only entry has added member 1 with this URL.
fn founded_at(url: &str) -> TestMember {
    let context = Some(to_json(&Member { id: 1, peer_urls: vec![url.into()], ..Member::default() }));
    let kind = Some(ConfChangeType::ConfChangeAddNode.into());
    let change = ConfChange { id: None, r#type: kind, node_id: Some(1), context };
    let mut member = TestMember::new(Options::default());
    member.apply(EntryKind::ConfChange, &change.encode_to_vec()).outcome.unwrap();
    member.machine.seal();
    member
}

fn peer_urls(member: &TestMember) -> Vec<String> {
    member.shared.cluster.get().members[&1].peer_urls.clone()
}

#[test]
fn a_snapshot_reports_the_space_that_it_needs() {
    let mut member = TestMember::new(Options::default());
    let put = Some(PutRequest { key: "k".into(), value: vec![7; 50_000].into(), ..PutRequest::default() });
    member.request(InternalRaftRequest { put, ..Default::default() });
    let live = take(&mut member).live_bytes();
    let body = support::snapshot(&member.backend).0;
    assert!((50_000..=body.len() as u64).contains(&live), "{live} of {} bytes", body.len());
}

#[test]
fn a_snapshot_has_a_storage_version_since_3_6() {
    let mut member = TestMember::new(Options::default());
    for (version, storage) in [("3.5.0", None), ("3.6.0", Some("3.6.0"))] {
        let cluster_version_set = Some(ClusterVersionSetRequest { ver: version.into() });
        member.request(InternalRaftRequest { cluster_version_set, ..Default::default() });
        let taken = take(&mut member);
        assert_eq!(taken.cluster_version().unwrap().as_deref(), Some(version));
        assert_eq!(taken.storage_version().unwrap().as_deref(), storage);
    }
}

/// etcd 3.5 does not update a member's row when its peer URLs change.
#[test]
fn the_members_in_the_message_override_the_rows_in_the_body() {
    let (body, meta) = support::snapshot(&founded_at("http://old:1").backend);
    let members = take(&mut founded_at("http://new:1")).members().unwrap();
    let mut receiver = TestMember::new(Options::default());
    let received = Received { meta: &meta, members: &members };
    let prepared = snapshot::prepare(&receiver.backend, Cursor::new(body), received, Target::Beside);
    receiver.machine.install(prepared.unwrap()).unwrap();
    assert_eq!(peer_urls(&receiver), ["http://new:1"]);
    assert_eq!(peer_urls(&receiver.restart()), ["http://new:1"]);
}

#[test]
fn a_kept_state_replaces_only_an_older_one() {
    let (body, meta) = support::snapshot(&founded_at("http://kept:1").backend);
    let older = TestMember::new(Options::default());
    let as_new = founded_at("http://own:1");
    for (member, expected) in [(older, "http://kept:1"), (as_new, "http://own:1")] {
        member.backend.flush_all().unwrap();
        let prepared = snapshot::prepare(&member.backend, Cursor::new(&body), &meta, Target::Beside);
        drop(prepared.unwrap().keep().unwrap());
        assert!(snapshot::finish_kept(&member.backend, meta.index).unwrap());
        assert_eq!(peer_urls(&member.crash().0), [expected]);
    }
}

/// A later release must find these files to finish an install that a crash has interrupted.
#[test]
fn the_files_of_a_snapshot_are_named_for_its_index() {
    assert_eq!(snapshot::file_name(Index(42)), "000000000000002a.snap.db");
    assert_eq!(snapshot::members_file_name(Index(42)), "000000000000002a.snap.members");
}
