//! Mistakes that a careful reader can make, and what keeps each from costing a cluster.

use raft::*;
use std::collections::BTreeMap;
use std::panic::catch_unwind;
use std::sync::Arc;

/// Members that start with [`Raft::start`], and whose disk is memory.
struct Member {
    raft: Raft,
    stored: Stored,
    refused: Vec<(NodeId, Refusal)>,
    dropped: Vec<(u64, DropReason)>,
    reads: Vec<ReadOutcome>,
}

type Cluster = BTreeMap<NodeId, Member>;

const FOUNDERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

fn start(id: NodeId, stored: Stored) -> Member {
    let raft = Raft::start(Config::new(id, id.0), &FOUNDERS, stored.clone()).unwrap();
    Member { raft, stored, refused: Vec::new(), dropped: Vec::new(), reads: Vec::new() }
}

fn cluster() -> Cluster {
    let mut cluster: Cluster = FOUNDERS.map(|id| (id, start(id, Stored::default()))).into();
    run(&mut cluster, 40);
    cluster
}

impl Member {
    fn work(&mut self) -> Vec<Message> {
        let mut messages = Vec::new();
        while let Some(ready) = self.raft.ready() {
            messages.extend(ready.messages);
            if let Some(persist) = ready.persist {
                self.stored.write(&persist);
                self.raft.persisted(persist.id);
            }
            self.raft.apply(ready.committed, |_| {});
            self.refused.extend(ready.refused);
            self.dropped.extend(ready.dropped);
            self.reads.extend(ready.reads);
        }
        messages
    }
}

fn deliver(cluster: &mut Cluster) {
    loop {
        let messages: Vec<Message> = cluster.values_mut().flat_map(Member::work).collect();
        if messages.is_empty() {
            return;
        }
        for message in messages {
            if let Some(member) = cluster.get_mut(&message.to) {
                member.raft.step(message);
            }
        }
    }
}

fn run(cluster: &mut Cluster, ticks: usize) {
    for _ in 0..ticks {
        cluster.values_mut().for_each(|member| member.raft.tick());
        deliver(cluster);
    }
}

fn leader(cluster: &Cluster) -> NodeId {
    *cluster.iter().find(|(id, member)| member.raft.leader() == Some(**id)).unwrap().0
}

fn follower(cluster: &Cluster) -> NodeId {
    let leader = leader(cluster);
    *cluster.keys().find(|id| **id != leader).unwrap()
}

#[test]
fn a_restart_without_a_configuration_is_refused() {
    let Stored { hard_state, entries, .. } = cluster()[&NodeId(1)].stored.clone();
    let applied = hard_state.commit;
    let restored = Restored { hard_state, entries: entries.clone(), applied, ..Restored::default() };
    let error = Raft::new(Config::new(NodeId(1), 7), restored).unwrap_err();
    assert_eq!(error, Error::Membership(MembershipError::NoVoters));
    assert!(error.to_string().contains("restore_at"), "{error}");
    let stored = Stored { hard_state, entries, snapshot: None };
    let restored = stored.restore_at(applied, ConfState::of(FOUNDERS));
    assert_eq!(Raft::new(Config::new(NodeId(1), 7), restored).unwrap().conf_state().voters, FOUNDERS);
}

#[test]
fn the_first_entries_are_in_the_first_write() {
    let mut raft = Raft::start(Config::member(NodeId(2)), &FOUNDERS, Stored::default()).unwrap();
    let persist = raft.ready().unwrap().persist.unwrap();
    assert_eq!(persist.entries.len(), 3);
    assert!(raft.ready().is_none(), "nothing is applied before it is written");
    // All members restart.
    let mut cluster: Cluster =
        cluster().into_iter().map(|(id, member)| (id, start(id, member.stored))).collect();
    run(&mut cluster, 40);
    leader(&cluster);
}

#[test]
fn a_log_without_its_first_entries_is_reported() {
    let mut stored = cluster()[&NodeId(1)].stored.clone();
    stored.entries.remove(0);
    let error = Raft::start(Config::member(NodeId(1)), &FOUNDERS, stored).unwrap_err();
    assert_eq!(error, Error::Gap { index: Index(1), found: Index(2) });
    assert!(error.to_string().contains("the first entries"), "{error}");
}

#[test]
fn a_late_response_to_an_earlier_process_is_ignored() {
    assert_ne!(Config::member(NodeId(1)).seed, Config::member(NodeId(1)).seed);
    let mut cluster = cluster();
    let leader = leader(&cluster);
    let follower = follower(&cluster);
    cluster.get_mut(&follower).unwrap().raft.read_index(ReadId(1));
    let mut late = Vec::new();
    for _ in 0..10 {
        for message in cluster.values_mut().flat_map(Member::work).collect::<Vec<_>>() {
            match message.body {
                Body::ReadIndexResponse { .. } => late.push(message),
                _ => cluster.get_mut(&message.to).unwrap().raft.step(message),
            }
        }
    }
    assert_eq!(late.len(), 1);
    let stored = cluster[&follower].stored.clone();
    cluster.insert(follower, start(follower, stored));
    cluster.get_mut(&leader).unwrap().raft.tick();
    deliver(&mut cluster);
    let member = cluster.get_mut(&follower).unwrap();
    member.raft.read_index(ReadId(1));
    member.work();
    late.into_iter().for_each(|message| member.raft.step(message));
    member.work();
    assert_eq!(member.reads, []);
}

#[test]
fn an_acknowledgement_leaves_after_its_write_also_if_the_append_comes_twice() {
    let mut cluster = cluster();
    let leader = leader(&cluster);
    let follower = follower(&cluster);
    let raft = &mut cluster.get_mut(&leader).unwrap().raft;
    raft.propose(vec![Proposal::command(1, "a")]);
    let ready = raft.ready().unwrap();
    let append = ready.messages.into_iter().find(|message| message.to == follower).unwrap();
    let raft = &mut cluster.get_mut(&follower).unwrap().raft;
    raft.step(append.clone());
    let ready = raft.ready().unwrap();
    assert_eq!(ready.messages, []);
    raft.step(append);
    assert!(raft.ready().is_none(), "the first write is still under way");
    raft.persisted(ready.persist.unwrap().id);
    let acknowledged = |message: &Message| matches!(message.body, Body::AppendResponse { reject: None, .. });
    assert_eq!(raft.ready().unwrap().messages.iter().filter(|message| acknowledged(message)).count(), 2);
}

#[test]
fn the_bytes_of_another_kind_of_change_are_refused() {
    let mut cluster = cluster();
    let leader = leader(&cluster);
    let change = Change::add_learner(NodeId(4));
    let old = ConfChange { id: 7, change, context: [1].into() }.encode();
    let new = ConfChangeV2::from(change).encode();
    let member = cluster.get_mut(&leader).unwrap();
    let propose = |id, kind, data: &[u8]| Proposal { id, kind, data: data.into(), only_in: None };
    member.raft.propose(vec![
        propose(1, EntryKind::ConfChange, &new),
        propose(2, EntryKind::ConfChangeV2, &old),
        propose(3, EntryKind::ConfChange, &[]),
    ]);
    member.work();
    assert_eq!(member.dropped, [1, 2, 3].map(|id| (id, DropReason::ConfChangeInvalid)));
    member.raft.propose(vec![Proposal::change(4, change)]);
    deliver(&mut cluster);
    assert!(cluster.values().all(|member| member.raft.conf_state().learners == [NodeId(4)]));
    cluster.get_mut(&leader).unwrap().raft.propose(vec![propose(5, EntryKind::ConfChange, &{
        ConfChange { id: 8, change: Change::remove(NodeId(4)), context: [].into() }.encode()
    })]);
    deliver(&mut cluster);
    assert!(cluster.values().all(|member| member.raft.conf_state().learners.is_empty()));
}

#[test]
fn a_joining_member_does_not_bootstrap_from_the_initial_members() {
    let mut joiner = start(NodeId(4), Stored::default());
    for _ in 0..100 {
        joiner.raft.tick();
        assert_eq!(joiner.work(), []);
    }
    assert_eq!(joiner.raft.conf_state(), &ConfState::default());
    let founders = |ids: &[u64]| ids.iter().map(|id| (NodeId(*id), Arc::default())).collect::<Vec<_>>();
    assert_eq!(cluster_id(&founders(&[1, 2, 3])), cluster_id(&founders(&[1, 2, 3])));
    assert_ne!(cluster_id(&founders(&[1, 2, 3])), cluster_id(&founders(&[4])));
    assert_ne!(cluster_id(&founders(&[1])), cluster_id(&[(NodeId(1), b"address".as_slice().into())]));
}

#[test]
fn an_inconsistent_list_of_initial_members_is_refused() {
    for list in [[1, 1], [1, 0]] {
        let started = Raft::start(Config::member(NodeId(1)), &list.map(NodeId), Stored::default());
        assert!(matches!(started, Err(Error::Membership(MembershipError::Inconsistent(_)))), "{list:?}");
    }
}

/// Only a voter of the old majority that is not in the new one can wait to become a learner.
#[test]
fn a_misplaced_future_learner_is_refused_and_named() {
    let [stays, leaves, stranger] = [0xa1, 0xb2, 0xc3].map(NodeId);
    let joint = ConfState { voters_outgoing: vec![stays, leaves], ..ConfState::of([stays]) };
    let demoting = |id| ConfState { learners_next: vec![id], ..joint.clone() }.normalized();
    assert!(demoting(leaves).is_ok());
    assert_eq!(demoting(stays), Err(MembershipError::Inconsistent(stays)));
    assert!(demoting(stranger).unwrap_err().to_string().ends_with("inconsistent for member c3"));
}

#[test]
fn proposals_are_reported_as_dropped_if_forwarding_is_off() {
    let mut cluster = cluster();
    let follower = follower(&cluster);
    let member = cluster.get_mut(&follower).unwrap();
    member.raft.forward_proposals(false);
    member.raft.propose(vec![Proposal::command(1, "a")]);
    assert_eq!(member.work(), []);
    assert_eq!(member.dropped, [(1, DropReason::OtherTerm)]);
}

#[test]
fn votes_that_a_removed_member_asks_for_are_reported() {
    let mut cluster = cluster();
    let leader = leader(&cluster);
    let follower = follower(&cluster);
    let stored = cluster.remove(&follower).unwrap().stored;
    let change = Proposal::change(1, Change::remove(follower));
    cluster.get_mut(&leader).unwrap().raft.propose(vec![change]);
    run(&mut cluster, 3);
    cluster.insert(follower, start(follower, stored));
    run(&mut cluster, 60);
    assert!(cluster[&leader].refused.contains(&(follower, Refusal::UnknownSender)));
    assert_eq!(cluster[&leader].raft.leader(), Some(leader));
}

#[test]
fn a_change_that_is_skipped_is_noticed() {
    let skipped = |raft: Result<Raft, Error>| {
        let outcome = catch_unwind(move || {
            let mut raft = raft.unwrap();
            for _ in 0..3 {
                while let Some(ready) = raft.ready() {
                    ready.persist.into_iter().for_each(|persist| raft.persisted(persist.id));
                    ready.committed.iter().for_each(|entry| raft.applied(entry.index));
                }
            }
        });
        outcome.unwrap_err().downcast_ref::<String>().unwrap().clone()
    };
    let config = || Config::new(NodeId(1), 1);
    let (hard_state, entries) = bootstrap(&[(NodeId(1), Arc::default())]);
    let old = Raft::new(config(), Restored { hard_state, entries, ..Restored::default() });
    for raft in [Raft::start(config(), &[NodeId(1)], Stored::default()), old] {
        let text = skipped(raft);
        assert!(text.contains("was not given to `apply_conf_change`"), "{text}");
    }
}

#[test]
fn the_preferred_member_leads_unless_it_is_gone() {
    let mut cluster = cluster();
    let preferred = follower(&cluster);
    for member in cluster.values_mut() {
        member.raft.prefer_leaders(&[preferred]);
    }
    run(&mut cluster, 30);
    assert_eq!(leader(&cluster), preferred);
    cluster.remove(&preferred);
    run(&mut cluster, 60);
    let second = leader(&cluster);
    run(&mut cluster, 60);
    assert_eq!(leader(&cluster), second);
}

#[test]
fn a_restart_installs_its_snapshot_and_applies_what_follows() {
    let mut cluster = cluster();
    let leader = leader(&cluster);
    let member = cluster.get_mut(&leader).unwrap();
    member.stored.compact(member.raft.snapshot("state"));
    let at = member.raft.status().applied;
    member.raft.propose(vec![Proposal::command(1, "later")]);
    deliver(&mut cluster);
    let mut raft = start(leader, cluster[&leader].stored.clone()).raft;
    let ready = raft.ready().unwrap();
    let snapshot = ready.install.unwrap();
    assert_eq!((snapshot.meta.index, &snapshot.data[..]), (at, &b"state"[..]));
    assert!(catch_unwind(std::panic::AssertUnwindSafe(|| raft.snapshot("too early"))).is_err());
    raft.applied(at);
    let mut texts = Vec::new();
    while let Some(ready) = raft.ready() {
        raft.apply(ready.committed, |entry| texts.push(entry.data.to_vec()));
    }
    assert!(texts.is_empty() || texts == [b"later"], "the commit index may be lost in a restart");
    assert_eq!(raft.conf_state().voters, FOUNDERS);
}
