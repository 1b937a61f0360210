//! A conversion ends with the members that a model of etcd has after the same log.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;

use api::etcdserverpb::{InternalRaftRequest, Request};
use api::membershippb::{
    Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest, DowngradeInfoSetRequest,
};
use api::raft_request;
use api::raftpb::{ConfChange, ConfChangeType as Type};
use apply::{ChangeContext, Machine, Member, Membership, Options, Rejection, StoredMembers, to_json};
use backend::{Backend, Storage};
use prost::Message as _;
use raft::{Entry, EntryKind, Index, Snapshot, Term};
use testkit::Random;

use crate::support::{TestMember, snapshot};

/// etcd logs every change, and checks it when it applies the entry.
#[derive(Clone, Default)]
struct Etcd {
    max_learners: usize,
    members: BTreeMap<u64, Member>,
    removed: BTreeSet<u64>,
    log: Vec<Entry>,
    refused_learners: u64,
}

impl Etcd {
    fn founded(max_learners: usize) -> Etcd {
        let mut etcd = Etcd { max_learners, ..Etcd::default() };
        etcd.add(1, 1, false);
        etcd
    }

    fn append(&mut self, kind: Type, id: u64, context: Option<ChangeContext>) {
        let context = context.as_ref().map(to_json);
        let data =
            ConfChange { id: Some(1), r#type: Some(kind.into()), node_id: Some(id), context }.encode_to_vec();
        let index = Index(self.log.len() as u64 + 1);
        self.log.push(Entry {
            term: Term(index.0.min(2)),
            index,
            kind: EntryKind::ConfChange,
            data: data.into(),
        });
    }

    fn add(&mut self, id: u64, machine: u64, is_learner: bool) {
        let member =
            Member { id, peer_urls: vec![format!("http://m{machine}:1")], is_learner, ..Member::default() };
        let kind = if is_learner { Type::ConfChangeAddLearnerNode } else { Type::ConfChangeAddNode };
        self.append(kind, id, Some(ChangeContext { member: member.clone(), is_promote: false }));
        if self.members.values().any(|one| one.id == id || one.peer_urls == member.peer_urls) {
            return;
        }
        if is_learner && self.members.values().filter(|one| one.is_learner).count() >= self.max_learners {
            self.refused_learners += 1;
            return;
        }
        self.members.insert(id, member);
    }

    fn promote(&mut self, id: u64) {
        let context = ChangeContext { member: Member { id, ..Member::default() }, is_promote: true };
        self.append(Type::ConfChangeAddNode, id, Some(context));
        self.members.entry(id).and_modify(|member| member.is_learner = false);
    }

    fn remove(&mut self, id: u64) {
        self.append(Type::ConfChangeRemoveNode, id, None);
        self.removed.extend(self.members.remove(&id).map(|member| member.id));
    }

    fn stored(&self) -> StoredMembers {
        self.stored_with_rows_of(self)
    }

    fn stored_with_rows_of(&self, rows: &Etcd) -> StoredMembers {
        let key = |id: &u64| format!("{id:x}").into_bytes();
        let members = rows.members.iter().map(|(id, member)| (key(id), to_json(member).to_vec())).collect();
        let removed = rows.removed.iter().map(|id| (key(id), b"removed".to_vec())).collect();
        let ids = |learner| {
            Vec::from_iter(self.members.values().filter(|one| one.is_learner == learner).map(|one| one.id))
        };
        let conf_state = format!(r#"{{"voters":{:?},"learners":{:?}}}"#, ids(false), ids(true));
        StoredMembers::read(&members, &removed, Some(conf_state.as_bytes()))
            .unwrap()
            .with_limit(self.max_learners)
    }
}

fn entry(kind: EntryKind, data: &[u8]) -> Entry {
    Entry { term: Term(1), index: Index(1), kind, data: data.into() }
}

/// Replays a log of which the database has the first entries. Returns the members after those, and after the
/// rest.
fn convert(etcd: &Etcd, database: &Etcd) -> [Result<Membership, String>; 2] {
    let mut members = Membership::default();
    let stored = database.stored();
    let (included, behind) = etcd.log.split_at(database.log.len());
    included.iter().for_each(|entry| _ = members.follow(entry, &stored).unwrap());
    let at_database = members.clone().confirmed(&stored);
    behind.iter().for_each(|entry| _ = members.predict(entry, &stored, etcd.max_learners).unwrap());
    [
        at_database.map_err(|error| error.to_string()),
        members.confirmed(&etcd.stored()).map_err(|error| error.to_string()),
    ]
}

#[test]
fn a_conversion_has_the_members_of_etcd() {
    let mut refused = 0;
    let sample = testkit::seeds::each(0..5_000, |seed| {
        let random = &mut Random::new(seed);
        let mut etcd = Etcd::founded(random.pick(&[0, 1, 1, 2, 3]));
        let mut database = etcd.clone();
        for id in 2..30 {
            let machine = 2 + random.below(5_u64);
            let earlier = 2 + random.below(id);
            let others = Vec::from_iter(etcd.members.keys().copied().skip(1).chain([0, earlier]));
            match random.below(10) {
                0..=3 => etcd.add(id, machine, true),
                // A retry within the same second has the same ID.
                4 => [true, random.one_in(2)]
                    .into_iter()
                    .for_each(|is_learner| etcd.add(id, machine, is_learner)),
                5..=6 => etcd.promote(random.pick(&others)),
                _ => etcd.remove(random.pick(&others)),
            }
            if random.one_in(5) {
                database = etcd.clone();
            }
        }
        assert_eq!(convert(&etcd, &database).map(Result::err), [None, None]);
        refused += etcd.refused_learners;
    });
    sample.reached("refused learners", refused, 5_000);
}

/// Both learners are retried as voters. etcd refuses the first as a learner, and the second as a voter.
#[test]
fn a_learner_that_seems_promoted_by_a_retry_still_counts_for_the_limit() {
    let mut etcd = Etcd::founded(1);
    etcd.add(2, 2, true);
    for (id, former) in [(3, 2), (4, 3)] {
        etcd.add(id, id, true);
        etcd.add(id, id, false);
        etcd.remove(former);
    }
    etcd.add(5, 5, true);
    etcd.promote(4);
    assert_eq!(convert(&etcd, &etcd).map(Result::err), [None, None]);
}

/// Some releases refuse it after an update of the learner, and 3.5.1 does not record that update in its
/// database.
#[test]
fn a_promotion_that_etcd_has_refused_makes_no_voter() {
    let mut etcd = Etcd::founded(1);
    etcd.add(2, 2, true);
    let members = etcd.members.clone();
    etcd.promote(2);
    etcd.members = members;
    assert_eq!(convert(&etcd, &etcd).map(Result::err), [None, None]);
}

/// The update of its URL has made the learner a voter in its row, but not in Raft.
#[test]
fn promoting_an_updated_learner_is_refused_after_the_database_index() {
    let mut database = Etcd::founded(1);
    database.add(2, 2, true);
    let mut promoted = database.clone();
    promoted.promote(2);
    let mut members = Membership::default();
    let stored = database.stored_with_rows_of(&promoted);
    promoted.log.iter().for_each(|entry| _ = members.predict(entry, &stored, 1).unwrap());
    assert_eq!(members.confirmed(&stored).err(), None);
}

#[test]
fn only_an_additional_learner_is_undecided() {
    let mut etcd = Etcd::founded(2);
    for (id, is_learner) in [(2, true), (3, true), (3, true), (2, false)] {
        etcd.add(id, id, is_learner);
    }
    etcd.promote(3);
    etcd.add(3, 3, false);
    etcd.promote(2);
    etcd.add(4, 4, true);
    let mut members = Membership::default();
    let stored = etcd.stored();
    let doubtful = etcd.log.iter().filter(|entry| members.follow(entry, &stored).unwrap());
    assert_eq!(Vec::from_iter(doubtful.map(|entry| entry.index)), [Index(3)]);
}

#[test]
fn a_refused_learner_that_is_retried_as_a_voter_is_promoted_as_etcd_would_write_it() {
    let mut etcd = Etcd::founded(1);
    for (id, is_learner) in [(2, true), (3, true), (3, false)] {
        etcd.add(id, id, is_learner);
    }
    let mut members = Membership::default();
    let stored = etcd.stored();
    let corrections =
        Vec::from_iter(etcd.log.iter().map(|entry| members.predict(entry, &stored, 1).unwrap()));
    etcd.log.pop();
    etcd.promote(3);
    assert_eq!(corrections, [None, None, None, etcd.log.pop()]);
}

/// etcd 3.8 writes no v2 snapshot, so the founding entries of a restore are replayed.
#[test]
fn a_restored_member_has_its_initial_members_not_the_old_configuration() {
    let restored = Etcd::founded(1);
    let mut old = Etcd::founded(1);
    old.add(2, 2, false);
    let mut other = Etcd::founded(1);
    other.add(3, 3, false);
    for (rows, is_known) in [(&restored, true), (&other, false)] {
        let mut members = Membership::default();
        let stored = old.stored_with_rows_of(rows);
        restored.log.iter().for_each(|entry| _ = members.follow(entry, &stored).unwrap());
        assert_eq!(members.confirmed(&stored).is_ok(), is_known);
    }
}

#[test]
fn since_3_6_the_database_overrules_the_log_unless_it_contradicts_itself() {
    let mut etcd = Etcd::founded(1);
    let mut database = Etcd::founded(1);
    database.add(2, 2, true);
    etcd.add(3, 3, true);
    let version = raft_request::encode(1, &ClusterVersionSetRequest { ver: "3.6.0".into() });
    etcd.log.push(entry(EntryKind::Normal, &version));
    let mut members = Membership::default();
    let stored = database.stored();
    etcd.log.iter().for_each(|entry| _ = members.follow(entry, &stored).unwrap());
    assert_eq!(members.version(), Some("3.6.0"));
    assert!(members.clone().confirmed(&database.stored_with_rows_of(&etcd)).is_err());
    assert_eq!(members.confirmed(&stored).err(), None);
}

#[test]
fn a_conversion_keeps_later_names_and_only_an_active_downgrade() {
    for enabled in [true, false] {
        let etcd = Etcd::founded(1);
        let mut source = TestMember::new(Options::default());
        source.apply(EntryKind::ConfChange, &etcd.log[0].data);
        source.machine.seal();
        let taken = apply::snapshot::take(&source.backend).unwrap();
        let first = Snapshot { meta: taken.meta().clone(), data: taken.members().unwrap().into() };
        let mut members = Membership::of_snapshot(&first).unwrap();
        let member_attributes = Some(Attributes { name: "m1".into(), client_urls: Vec::new() });
        for data in [
            raft_request::encode(1, &ClusterMemberAttrSetRequest { member_id: 1, member_attributes }),
            raft_request::encode(2, &DowngradeInfoSetRequest { enabled, ver: "3.6.0".into() }),
        ] {
            members.follow(&source.entry(EntryKind::Normal, &data), &etcd.stored()).unwrap();
            source.apply(EntryKind::Normal, &data);
        }
        source.machine.seal();

        let dir = tempfile::tempdir().unwrap();
        let backend =
            Backend::open(Storage::File(dir.path().join("db")), backend::Options::default()).unwrap();
        let body = Cursor::new(snapshot(&source.backend).0);
        apply::convert_from_etcd(&backend, body, source.machine.applied(), &members).unwrap();
        let cluster = Machine::open(backend, Options::default()).unwrap().1.cluster.get();
        assert_eq!((cluster.members[&1].name.as_str(), cluster.downgrade.is_some()), ("m1", enabled));
    }
}

#[test]
fn an_entry_that_would_stop_the_member_is_not_admitted() {
    assert!(Membership::default().admits(&entry(EntryKind::ConfChangeV2, b"")).is_err());
}

fn v2_version() -> Request {
    let [method, path, val] = ["PUT", "/0/version", "3.5.0"].map(|text| Some(text.to_owned()));
    Request { id: Some(1), method, path, val, ..Request::default() }
}

#[test]
fn v2_requests_are_recognized_plain_and_wrapped() {
    let wrapped = InternalRaftRequest { v2: Some(v2_version()), ..InternalRaftRequest::default() };
    for (kind, data, is_v2) in [
        (EntryKind::Normal, v2_version().encode_to_vec(), true),
        (EntryKind::Normal, wrapped.encode_to_vec(), true),
        (EntryKind::Normal, raft_request::encode(1, &ClusterVersionSetRequest::default()), false),
        (EntryKind::Normal, Vec::new(), false),
        (EntryKind::ConfChange, wrapped.encode_to_vec(), false),
    ] {
        assert_eq!(apply::is_v2(&entry(kind, &data)), is_v2, "{kind:?} {data:?}");
    }
}

#[test]
fn a_v2_request_that_compares_an_index_is_rejected() {
    let request = Request { prev_index: Some(1), ..v2_version() }.encode_to_vec();
    let applied = TestMember::new(Options::default()).apply(EntryKind::Normal, &request);
    assert_eq!(applied.outcome.err(), Some(Rejection::Unsupported("V2")));
}

#[test]
fn members_that_the_database_contradicts_are_not_converted() {
    let mut etcd = Etcd::founded(1);
    let mut database = Etcd::founded(1);
    etcd.add(2, 2, false);
    database.add(3, 3, false);
    let [at_database, _] = convert(&etcd, &database);
    assert_eq!(
        at_database.unwrap_err(),
        "replaying its WAL gives the voters [1, 2] and the learners [], but its database has the \
         voters [1, 3] and the learners []"
    );
}

#[test]
fn the_removal_and_the_promotion_of_member_0_are_rejected() {
    let mut etcd = Etcd::founded(1);
    etcd.remove(0);
    etcd.promote(0);
    let mut member = TestMember::new(Options::default());
    let outcomes =
        Vec::from_iter(etcd.log.iter().map(|entry| member.apply(entry.kind, &entry.data).outcome.err()));
    assert_eq!(outcomes, [None, Some(Rejection::MemberNotFound), Some(Rejection::MemberNotFound)]);
}
