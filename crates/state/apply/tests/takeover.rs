//! A takeover ends with the members that a model of etcd has after the same log.

use std::collections::{BTreeMap, BTreeSet};

use api::raftpb::{ConfChange, ConfChangeType as Type};
use apply::{ChangeContext, Member, Membership, Options, Rejection, StoredMembers, to_json};
use prost::Message as _;
use raft::{Entry, EntryKind, Index, Term};
use testkit::Random;

use crate::support::TestMember;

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
        self.log.push(Entry { term: Term(1), index, kind: EntryKind::ConfChange, data: data.into() });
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
        let key = |id: &u64| format!("{id:x}").into_bytes();
        let members = self.members.iter().map(|(id, member)| (key(id), to_json(member).to_vec())).collect();
        let removed = self.removed.iter().map(|id| (key(id), b"removed".to_vec())).collect();
        let ids = |learner| {
            Vec::from_iter(self.members.values().filter(|one| one.is_learner == learner).map(|one| one.id))
        };
        let conf_state = format!(r#"{{"voters":{:?},"learners":{:?}}}"#, ids(false), ids(true));
        StoredMembers::read(&members, &removed, Some(conf_state.as_bytes())).unwrap()
    }
}

/// Replays a log of which the database has the first entries. Returns the members after those, and after the rest.
fn take_over(etcd: &Etcd, database: &Etcd) -> [Result<Membership, String>; 2] {
    let (mut members, stored) = (Membership::default(), database.stored());
    let (included, behind) = etcd.log.split_at(database.log.len());
    included.iter().for_each(|entry| _ = members.follow(entry, &stored).unwrap());
    let at_database = members.clone().confirmed(&stored);
    behind.iter().for_each(|entry| _ = members.predict(entry, &stored, etcd.max_learners).unwrap());
    [at_database, members.confirmed(&etcd.stored())]
}

#[test]
fn a_takeover_has_the_members_of_etcd() {
    let mut refused = 0;
    let sample = testkit::seeds::each(0..5_000, |seed| {
        let random = &mut Random::new(seed);
        let mut etcd = Etcd::founded(random.pick(&[1, 1, 2, 3]));
        let mut database = etcd.clone();
        for id in 2..30 {
            let (machine, earlier) = (2 + random.below(5_u64), 2 + random.below(id));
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
        assert_eq!(take_over(&etcd, &database).map(Result::err), [None, None]);
        refused += etcd.refused_learners;
    });
    sample.reached("refused learners", refused, 5_000);
}

/// Some releases refuse it after an update of the learner, and 3.5.1 does not record that update in its database.
#[test]
fn a_promotion_that_etcd_has_refused_makes_no_voter() {
    let mut etcd = Etcd::founded(1);
    etcd.add(2, 2, true);
    let members = etcd.members.clone();
    etcd.promote(2);
    etcd.members = members;
    assert_eq!(take_over(&etcd, &etcd).map(Result::err), [None, None]);
}

#[test]
fn members_that_the_database_contradicts_are_not_taken_over() {
    let (mut etcd, mut database) = (Etcd::founded(1), Etcd::founded(1));
    etcd.add(2, 2, false);
    database.add(3, 3, false);
    let [at_database, _] = take_over(&etcd, &database);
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
