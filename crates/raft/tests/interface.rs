//! A program written against version 0.2: it names public items with their shapes, and runs a cluster. Within
//! 0.2, it must go on compiling and working, unchanged.
#![allow(dropping_copy_types, dropping_references, clippy::type_complexity)]

use raft::codec::{self, DecodeError, Head};
use raft::{membership, quorum, *};
use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::sync::Arc;

struct Member {
    raft: Raft,
    disk: (HardState, Vec<Entry>),
    texts: Vec<String>,
    reads: Vec<ReadOutcome>,
}

fn founder(id: u64) -> Member {
    let (hard_state, entries) = bootstrap(&[1, 2, 3].map(|id| (NodeId(id), [].into())));
    let disk = (hard_state, entries.clone());
    let restored = Restored { hard_state, entries, ..Restored::default() };
    let raft = Raft::new(Config::new(NodeId(id), id), restored).expect("the log of a founder");
    Member { raft, disk, texts: Vec::new(), reads: Vec::new() }
}

impl Member {
    fn work(&mut self) -> Vec<Message> {
        let mut sent = Vec::new();
        while let Some(ready) = self.raft.ready() {
            // Every field, and no other.
            let Ready {
                persist,
                messages,
                install,
                committed,
                reads,
                dropped,
                log_reads,
                snapshots_wanted,
                refused,
                soft_state,
            } = ready;
            sent.extend(messages);
            if let Some(Persist { id, hard_state, entries, snapshot, must_sync: _ }) = persist {
                assert!(snapshot.is_none() && install.is_none());
                self.disk.0 = hard_state.unwrap_or(self.disk.0);
                if let Some(first) = entries.first() {
                    self.disk.1.retain(|entry| entry.index < first.index);
                }
                self.disk.1.extend(entries);
                self.raft.persisted(id);
            }
            for Entry { term: _, index, kind, data } in committed {
                if kind == EntryKind::Normal {
                    self.texts.push(String::from_utf8(data.to_vec()).unwrap());
                } else {
                    let change = ConfChangeV2::decode(kind, &data).unwrap();
                    self.raft.apply_conf_change(&change).unwrap();
                }
                self.raft.applied(index);
            }
            self.reads.extend(reads);
            assert_eq!(dropped, []);
            assert_eq!((log_reads, snapshots_wanted, refused), (vec![], vec![], vec![]));
            if let Some(SoftState { leader: _, role, term }) = soft_state {
                assert!(term > Term(0) && roles(role));
            }
        }
        sent
    }

    /// The same member after a crash. Its machine was in memory.
    fn restart(self, id: u64) -> Member {
        let (hard_state, entries) = self.disk.clone();
        let restored = Restored { hard_state, snapshot: SnapshotMeta::default(), entries, applied: Index(0) };
        let raft = Raft::new(Config::new(NodeId(id), 100 + id), restored).unwrap();
        Member { raft, disk: self.disk, texts: Vec::new(), reads: Vec::new() }
    }
}

fn run(members: &mut BTreeMap<u64, Member>, ticks: usize) {
    for _ in 0..ticks {
        members.values_mut().for_each(|member| member.raft.tick());
        loop {
            let messages: Vec<Message> = members.values_mut().flat_map(Member::work).collect();
            if messages.is_empty() {
                break;
            }
            for message in messages {
                members.get_mut(&message.to.0).unwrap().raft.step(message);
            }
        }
    }
}

#[test]
fn a_program_of_this_minor_version_still_works() {
    let mut members: BTreeMap<u64, Member> = (1..=3).map(|id| (id, founder(id))).collect();
    run(&mut members, 40);
    let data: Arc<[u8]> = b"hello".as_slice().into();
    let proposal = Proposal { id: 1, kind: EntryKind::Normal, data, only_in: None };
    members.get_mut(&1).unwrap().raft.propose(vec![proposal]);
    members.get_mut(&2).unwrap().raft.read_index(ReadId(7));
    run(&mut members, 3);
    let [ReadOutcome::Ready { id: ReadId(7), index }] = members[&2].reads[..] else { panic!("no answer") };
    assert!(index <= members[&2].raft.status().applied);
    let mut members = members.into_iter().map(|(id, member)| (id, member.restart(id))).collect();
    run(&mut members, 40);
    for member in members.values() {
        assert!(member.raft.leader().is_some());
        assert_eq!(member.texts.iter().filter(|text| *text == "hello").count(), 1);
    }
}

/// Every variant, and no other.
fn roles(role: RoleKind) -> bool {
    match role {
        RoleKind::Follower | RoleKind::PreCandidate | RoleKind::Candidate | RoleKind::Leader => true,
    }
}

fn reasons(reason: DropReason) {
    match reason {
        DropReason::NoLeader
        | DropReason::Transferring
        | DropReason::Backlog
        | DropReason::NotMember
        | DropReason::ConfChangePending
        | DropReason::ConfChangeInvalid
        | DropReason::TooManyLearners
        | DropReason::OtherTerm => {}
    }
}

fn refusals(refusal: Refusal) {
    match refusal {
        Refusal::UnknownSender
        | Refusal::Number
        | Refusal::DistantTerm
        | Refusal::Entries
        | Refusal::SecondLeader
        | Refusal::NeverSent
        | Refusal::LostEntries => {}
    }
}

fn errors(error: Error) {
    match error {
        Error::Membership(error) => match error {
            MembershipError::AlreadyJoint
            | MembershipError::NotJoint
            | MembershipError::NoVoters
            | MembershipError::TooMuchAtOnce
            | MembershipError::Inconsistent(NodeId(_)) => {}
        },
        Error::Config(text) => drop::<&'static str>(text),
        Error::VotersAtZero => {}
        Error::Gap { index, found } => drop::<(Index, Index)>((index, found)),
        Error::TermsFall { index } => drop::<Index>(index),
        Error::LogTooShort { last, needed } => drop::<(Index, Index)>((last, needed)),
        Error::Missing { begin, applied } => drop::<(Index, Index)>((begin, applied)),
    }
}

fn decode_errors(error: DecodeError) {
    match error {
        DecodeError::Malformed | DecodeError::Idle => {}
        DecodeError::MessageType(number) => drop::<u64>(number),
        DecodeError::Senseless(text) => drop::<&'static str>(text),
    }
}

fn bodies(body: Body) {
    match body {
        Body::Propose { entries } => drop::<Vec<Entry>>(entries),
        Body::Append { prev_index: Index(_), prev_term: Term(_), entries: _, commit: Index(_) } => {}
        Body::AppendResponse { index: Index(_), reject } => {
            if let Some(Rejection { hint: Index(_), hint_term: Term(_) }) = reject {}
        }
        Body::Vote(request) | Body::PreVote(request) => {
            let VoteRequest { last_index: Index(_), last_term: Term(_), transfer: _ } = request;
        }
        Body::VoteResponse(reply) | Body::PreVoteResponse(reply) => {
            let VoteReply { reject: _, commit: Index(_), commit_term: Term(_) } = reply;
        }
        Body::Snapshot(Snapshot { meta, data: _ }) => {
            let SnapshotMeta { conf_state, index: Index(_), term: Term(_) } = meta;
            let ConfState { voters: _, learners: _, voters_outgoing: _, learners_next: _, auto_leave: _ } =
                conf_state;
        }
        Body::Heartbeat { commit: Index(_), context } => drop::<Context>(context),
        Body::HeartbeatResponse { context } | Body::ReadIndex { context } => drop::<Arc<[u8]>>(context),
        Body::TransferLeader | Body::TimeoutNow => {}
        Body::ReadIndexResponse { index: Index(_), context: _ } => {}
    }
}

fn changes(change: ConfChange) {
    let ConfChange { id: _, change: Change { kind, node: NodeId(_) }, context: _ } = change;
    match kind {
        ChangeKind::AddNode
        | ChangeKind::RemoveNode
        | ChangeKind::UpdateNode
        | ChangeKind::AddLearnerNode => {}
    }
    let ConfChangeV2 { transition, changes: _, context: _ } = ConfChangeV2::default();
    match transition {
        Transition::Auto | Transition::JointImplicit | Transition::JointExplicit => {}
    }
}

fn kinds(kind: EntryKind) {
    match kind {
        EntryKind::Normal | EntryKind::ConfChange | EntryKind::ConfChangeV2 | EntryKind::Unknown(_) => {}
    }
}

fn statuses(status: Status) {
    let Status {
        id: NodeId(_),
        role: _,
        leader: _,
        hard_state: HardState { term: _, vote: _, commit: _ },
        begin: Index(_),
        last: Index(_),
        last_term: Term(_),
        stable: Index(_),
        applied: Index(_),
        log_bytes: _,
        conf_state: _,
        reads_waiting: _,
        transferee: _,
        peers,
    } = status;
    for peer in peers {
        let PeerStatus {
            id: _,
            matched: _,
            next: _,
            flow,
            window: _,
            window_bytes: _,
            active: _,
            learner: _,
        } = peer;
        match flow {
            FlowKind::Probe | FlowKind::Replicate | FlowKind::Snapshot => {}
        }
    }
}

/// Values made from all their fields.
fn settings() -> Config {
    let limits = Limits {
        append_bytes: 1 << 20,
        window_messages: 8,
        window_bytes: 1 << 20,
        uncommitted_bytes: 1 << 20,
        apply_bytes: 1 << 20,
        applying_bytes: 1 << 20,
        catch_up_entries: 100,
        catch_up_bytes: 1 << 20,
        reads: 10,
        learners: 1,
        snapshot_ticks: 100,
    };
    Config {
        id: NodeId(1),
        election_ticks: 10,
        heartbeat_ticks: 1,
        pre_vote: true,
        check_quorum: true,
        snapshot_for_joiners: false,
        static_bootstrap: false,
        seed: 1,
        limits,
    }
}

fn is_shared<T: Debug + Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe>() {}
fn is_value<T: Clone + PartialEq + Eq + Debug + Send + Sync>() {}
fn is_number<T: Copy + Ord + std::hash::Hash + Default + Display + Debug>() {}
fn is_error<T: std::error::Error + Clone + PartialEq + Eq + Send + Sync + 'static>() {}

#[test]
fn all_public_items_keep_their_shape() {
    is_shared::<Raft>();
    is_shared::<Ready>();
    is_shared::<Restored>();
    is_value::<(Message, Persist, Proposal, Status, Snapshot, ConfChangeV2, LogRead, SoftState)>();
    is_number::<NodeId>();
    is_number::<Term>();
    is_number::<Index>();
    is_number::<PersistId>();
    is_number::<ReadId>();
    is_error::<Error>();
    is_error::<MembershipError>();
    is_error::<DecodeError>();
    let _: (fn(_), fn(_), fn(_), fn(_), fn(_)) = (reasons, refusals, errors, decode_errors, bodies);
    let _: (fn(_), fn(_), fn(_)) = (changes, kinds, statuses);
    let _: fn(Body) -> Option<&'static str> = |body| Some(body.name());

    let mut raft: Raft = Raft::new(settings(), Restored::default()).unwrap();
    let _: [fn(&mut Raft); 3] = [Raft::tick, Raft::campaign, Raft::stalled];
    let _: [fn(&mut Raft, NodeId); 3] = [Raft::transfer_leader, Raft::report_unreachable, Raft::leader_gone];
    let _: fn(&mut Raft, Message) = Raft::step;
    let _: fn(&mut Raft, Vec<Proposal>) = Raft::propose;
    let _: fn(&mut Raft, ReadId) = Raft::read_index;
    let _: fn(&mut Raft, PersistId) = Raft::persisted;
    let _: fn(&mut Raft, Index) = Raft::applied;
    let _: fn(&mut Raft, &ConfChangeV2) -> Result<ConfState, MembershipError> = Raft::apply_conf_change;
    let _: fn(&mut Raft, NodeId, Index, Term, Vec<Entry>) = Raft::provide_log;
    let _: fn(&mut Raft, NodeId, Snapshot) = Raft::provide_snapshot;
    let _: fn(&mut Raft, NodeId, bool) = Raft::report_snapshot;
    let _: fn(&mut Raft) -> Option<Ready> = Raft::ready;
    let _: fn(&mut Raft) -> bool = Raft::hand_over;
    assert_eq!((raft.takes_proposals(), raft.takes_conf_changes(), raft.leader()), (false, true, None));
    assert_eq!((raft.hard_state(), raft.conf_state()), (HardState::default(), &ConfState::default()));
    assert_eq!((raft.can_defer_append(NodeId(2)), raft.needed_after()), (false, None));
    assert_eq!((raft.status().applied, raft.hand_over()), (Index(0), false));

    let conf_state = ConfState::of([NodeId(1)]);
    let _: [&[NodeId]; 2] = conf_state.sides();
    let flags = [conf_state.is_joint(), conf_state.is_learner(NodeId(1)), conf_state.contains(NodeId(2))];
    assert_eq!((flags, conf_state.is_voter(NodeId(1))), ([false; 3], true));
    assert_eq!(conf_state.clone().normalized().unwrap().members(), [NodeId(1)]);
    let change = Change { kind: ChangeKind::AddNode, node: NodeId(2) };
    assert_eq!(Change::add_voter(NodeId(2)), change);
    let old = ConfChange { id: 1, change, context: [].into() };
    let new = ConfChangeV2::from(change);
    assert_eq!(conf_state.changed(&new), conf_state.changed(&old.clone().into()));
    assert_eq!((new.leaves_joint(), new.enters_joint()), (false, None));
    assert_eq!(ConfChange::decode(&old.encode()), Ok(old));
    assert_eq!(ConfChangeV2::decode(EntryKind::ConfChangeV2, &new.encode()), Ok(new));
    let _: fn(NodeId, &Arc<[u8]>, &mut Restored) -> Vec<Entry> = force_new_cluster;
    let _: fn(&ConfState, &[Entry]) -> ConfState = conf_state_after;
    let _: fn(&ConfState, &membership::ConfChangeV2) -> Result<ConfState, membership::MembershipError> =
        ConfState::changed;

    let entry = Entry { term: Term(1), index: Index(1), kind: EntryKind::Normal, data: [1].into() };
    assert!(entry.size() > 1 && !entry.is_conf_change());
    assert_eq!((EntryKind::of(1), EntryKind::Normal.number()), (Some(EntryKind::ConfChange), 0));
    let head: Head = codec::entry_head(&entry);
    assert!(entry.encode().starts_with(&head));
    assert_eq!(codec::entry_place(&entry.encode()), Ok((Term(1), Index(1))));
    assert_eq!(Entry::decode(&entry.encode()), Ok(entry));
    let state = HardState::default();
    assert_eq!(HardState::decode(&state.encode()), Ok(state));
    assert_eq!(ConfState::decode(&conf_state.encode()), Ok(conf_state.clone()));
    let meta = SnapshotMeta { conf_state, index: Index(1).next().prev(), term: Term(0).next() };
    assert_eq!(SnapshotMeta::decode(&meta.encode()), Ok(meta.clone()));
    let snapshot = Snapshot { meta, data: [2].into() };
    assert_eq!(Snapshot::decode(&snapshot.encode()), Ok(snapshot));
    let message = Message { to: NodeId(1), from: NodeId(2), term: Term(1), body: Body::TimeoutNow };
    assert_eq!(Message::decode(&message.encode()), Ok(message));
    let _ = (NUMBER_LIMIT, quorum::majority(3));
}
