//! Messages that no correct member sends: of every type, with unusual values in every field, to members in
//! every role. None causes a panic, and the cluster works afterwards.

use crate::support::Cluster;
use raft::*;
use std::cell::Cell;

/// Random numbers from a seed.
struct Rng(u64);

impl Rng {
    fn below(&mut self, n: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % n
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    fn of<T: Copy>(&mut self, list: &[T]) -> T {
        list[self.below(list.len() as u64) as usize]
    }

    /// A number near one of `known`, or far from all valid ones.
    fn number(&mut self, known: &[u64]) -> u64 {
        const FAR: [u64; 8] =
            [0, 1, 1 << 32, 1 << 62, NUMBER_LIMIT - 1, NUMBER_LIMIT, u64::MAX - 1, u64::MAX];
        if self.one_in(4) {
            return self.of(&FAR);
        }
        let near = self.of(known);
        match self.below(4) {
            0 => near.saturating_sub(1 + self.below(3)),
            1 => near.saturating_add(1 + self.below(3)),
            _ => near,
        }
    }
}

/// The state of a receiver, from which forged messages are made.
struct Target {
    status: Status,
    numbers: Vec<u64>,
    terms: Vec<u64>,
    /// The contexts of its requests that are on their way.
    asked: Vec<Context>,
}

impl Target {
    fn of(cluster: &Cluster, id: u64) -> Target {
        let status = cluster.raft(id).status();
        let Status { hard_state, last, last_term, stable, applied, begin, .. } = &status;
        let mut numbers = vec![hard_state.commit.0, last.0, stable.0, applied.0, begin.0];
        numbers.extend(status.peers.iter().flat_map(|peer| [peer.matched.0, peer.next.0]));
        let terms = vec![hard_state.term.0, hard_state.term.0, last_term.0];
        let asked = cluster.network.iter().filter_map(|message| match &message.body {
            Body::ReadIndex { context } if message.from == status.id => Some(Context::clone(context)),
            _ => None,
        });
        Target { asked: asked.collect(), status, numbers, terms }
    }

    fn index(&self, rng: &mut Rng) -> Index {
        Index(rng.number(&self.numbers))
    }

    fn term(&self, rng: &mut Rng) -> Term {
        Term(rng.number(&self.terms))
    }

    /// One of `forms`, in which I is an index, T a term, N another number, and a digit that number. Or else
    /// arbitrary bytes.
    fn context(&self, rng: &mut Rng, forms: &[&str]) -> Context {
        let form = rng.of(forms);
        let length = rng.of(&[0, 1, 7, 8, 8, 8, 9, 16, 300]);
        let expand = |rng: &mut Rng, byte: u8| match byte {
            b'I' => self.index(rng).0.to_be_bytes().to_vec(),
            b'T' => self.term(rng).0.to_be_bytes().to_vec(),
            b'N' => rng.number(&[1, 2, 3]).to_be_bytes().to_vec(),
            b'0'..=b'9' => u64::from(byte - b'0').to_be_bytes().to_vec(),
            _ => vec![byte],
        };
        match rng.below(8) {
            0 => vec![0xff; length].into(),
            1 => (0..length).map(|_| rng.below(256) as u8).collect(),
            2 => form.bytes().flat_map(|byte| expand(rng, byte)).take(length).collect(),
            _ => form.bytes().flat_map(|byte| expand(rng, byte)).collect(),
        }
    }

    /// The context of a response to a read, mostly to one that the receiver waits for.
    fn response(&self, rng: &mut Rng) -> Context {
        match self.asked.get(rng.below(self.asked.len() as u64 + 1) as usize) {
            Some(asked) if rng.one_in(3) => [asked, &self.term(rng).0.to_be_bytes()[..]].concat().into(),
            Some(asked) => Context::clone(asked),
            None => self.context(rng, READS),
        }
    }

    fn entry(&self, rng: &mut Rng, index: Index, term: Term) -> Entry {
        let kind = rng.of(&[EntryKind::Normal, EntryKind::Normal, EntryKind::ConfChangeV2]);
        let data: Vec<u8> = match kind {
            EntryKind::Normal => vec![b'x'; rng.below(4) as usize],
            _ => change(rng).encode(),
        };
        Entry { term, index, kind, data: data.into() }
    }

    /// Entries that mostly follow each other.
    fn entries(&self, rng: &mut Rng, after: Index, term: Term) -> Vec<Entry> {
        let mut index = after;
        let mut term = term;
        let mut list = Vec::new();
        for _ in 0..rng.below(4) {
            index = if rng.one_in(12) { self.index(rng) } else { Index(index.0.wrapping_add(1)) };
            term = if rng.one_in(6) { self.term(rng) } else { term };
            list.push(self.entry(rng, index, term));
        }
        list
    }

    fn snapshot(&self, rng: &mut Rng) -> Snapshot {
        let ids = |rng: &mut Rng| (0..rng.below(4)).map(|_| NodeId(rng.below(6))).collect();
        let conf_state = match rng.below(3) {
            0 => ConfState { learners: ids(rng), ..ConfState::of([NodeId(1), NodeId(2), NodeId(3)]) },
            1 => self.status.conf_state.clone(),
            _ => ConfState {
                voters: ids(rng),
                learners: ids(rng),
                voters_outgoing: ids(rng),
                learners_next: ids(rng),
                auto_leave: rng.one_in(2),
            },
        };
        let meta = SnapshotMeta { conf_state, index: self.index(rng), term: self.term(rng) };
        Snapshot { meta, data: b"forged"[..].into() }
    }

    fn request(&self, rng: &mut Rng) -> VoteRequest {
        let last_index = self.index(rng);
        let last_term = self.term(rng);
        VoteRequest { last_index, last_term, transfer: rng.one_in(3) }
    }

    fn answer(&self, rng: &mut Rng) -> VoteReply {
        VoteReply { reject: rng.one_in(2), commit: self.index(rng), commit_term: self.term(rng) }
    }

    /// A message of any kind.
    fn body(&self, rng: &mut Rng) -> Body {
        match rng.below(KINDS) {
            0 => {
                let index = self.index(rng);
                let term = self.term(rng);
                Body::Propose { entries: self.entries(rng, index, term) }
            }
            1 => {
                let prev_index = self.index(rng);
                let prev_term = self.term(rng);
                let entries = self.entries(rng, prev_index, prev_term);
                Body::Append { prev_index, prev_term, entries, commit: self.index(rng) }
            }
            2 => {
                let rejection = Rejection { hint: self.index(rng), hint_term: self.term(rng) };
                let reject = rng.one_in(2).then_some(rejection);
                Body::AppendResponse { index: self.index(rng), reject }
            }
            3 => Body::Vote(self.request(rng)),
            4 => Body::VoteResponse(self.answer(rng)),
            5 => Body::PreVote(self.request(rng)),
            6 => Body::PreVoteResponse(self.answer(rng)),
            7 => Body::Snapshot(self.snapshot(rng)),
            8 => Body::Heartbeat { commit: self.index(rng), context: self.context(rng, BEATS) },
            9 => Body::HeartbeatResponse { context: self.context(rng, BEATS) },
            10 => Body::TransferLeader,
            11 => Body::TimeoutNow,
            12 => Body::ReadIndex { context: self.context(rng, READS) },
            _ => Body::ReadIndexResponse { index: self.index(rng), context: self.response(rng) },
        }
    }
}

const KINDS: u64 = 14;

/// The variants of `src/codec/context.rs`.
const BEATS: &[&str] = &["N", "NtermsN", "NtermsNTINNTINN", "syncedI", "syncedIN", "syncedINtermsNTINN"];
const READS: &[&str] =
    &["NN", "NNconfirmsNT", "lost entriesN", "end of log12300lost entriesN", "end of logN0N0lost entriesNT"];

fn change(rng: &mut Rng) -> ConfChangeV2 {
    let kinds =
        [ChangeKind::AddNode, ChangeKind::AddLearnerNode, ChangeKind::RemoveNode, ChangeKind::UpdateNode];
    let one = |rng: &mut Rng| Change { kind: rng.of(&kinds), node: NodeId(rng.below(7)) };
    let changes = (0..rng.below(3)).map(|_| one(rng)).collect();
    let transition = rng.of(&[Transition::Auto, Transition::JointImplicit, Transition::JointExplicit]);
    ConfChangeV2 { transition, changes, ..ConfChangeV2::default() }
}

/// Three voters, a learner, and a member without a configuration. Memory has few entries, so that logs and
/// snapshots are sent.
fn cluster(rng: &mut Rng) -> Cluster {
    let conf_state = ConfState { learners: vec![NodeId(4)], ..ConfState::of((1..=3).map(NodeId)) };
    let pre_vote = !rng.one_in(4);
    let check_quorum = !rng.one_in(4);
    let mut cluster = Cluster::new(&conf_state, &[5], |config| {
        (config.pre_vote, config.check_quorum) = (pre_vote, check_quorum);
        config.limits.catch_up_entries = 3;
        config.limits.snapshot_ticks = 20;
        config.limits.reads = 8;
    });
    cluster.long_log = rng.one_in(2);
    (1..=5).for_each(|id| use_extensions(&mut cluster, rng, id));
    cluster
}

fn use_extensions(cluster: &mut Cluster, rng: &mut Rng, id: u64) {
    cluster.with(id, |raft| raft.use_quorum_shortcuts(!rng.one_in(5)));
    if rng.one_in(2) {
        cluster.with(id, |raft| raft.compare_logs(History::default()));
    }
}

/// One step of the correct members.
fn step_members(cluster: &mut Cluster, rng: &mut Rng) {
    let id = 1 + rng.below(5);
    match rng.below(14) {
        0..=3 => (1..=5).for_each(|id| cluster.tick(id, 1)),
        4 => cluster.tick(id, 5),
        5 | 6 => cluster.propose(id, "honest"),
        7 => cluster.with(id, |raft| raft.read_index(ReadId(7))),
        8 => cluster.campaign(id),
        9 => cluster.with(id, |raft| raft.transfer_leader(NodeId(1 + id % 3))),
        10 => {
            cluster.with(id, |raft| raft.leader_gone(NodeId(1 + id % 3)));
        }
        11 if rng.one_in(3) => {
            cluster.crash(id);
            cluster.restart(id);
            use_extensions(cluster, rng, id);
        }
        12 if rng.one_in(3) => cluster.change(id, &change(rng)),
        13 => {
            cluster.lose_where(|message| message.to == NodeId(id));
        }
        _ => {}
    }
    if !rng.one_in(3) {
        deliver(cluster);
    }
    cluster.trace.clear();
}

/// Delivers messages until there are none. Only proposals may circulate longer, between members that forged
/// messages have made to follow each other.
fn deliver(cluster: &mut Cluster) {
    let left = Cell::new(20_000);
    let wanted = |_: &Message| left.replace(left.get() - 1) > 0;
    cluster.deliver_where(wanted);
    let goes_round = |message: &Message| matches!(message.body, Body::Propose { .. });
    let lost = cluster.lose_where(goes_round);
    assert!(left.get() > -2 || lost > 0, "messages without end: {:?}", cluster.network);
}

fn send_forged_messages(seed: u64) {
    let mut rng = Rng(seed);
    let mut cluster = cluster(&mut rng);
    for _ in 0..150 {
        step_members(&mut cluster, &mut rng);
        for _ in 0..rng.below(4) {
            let to = 1 + rng.below(5);
            let target = Target::of(&cluster, to);
            let from = NodeId(rng.of(&[0, 1, 2, 3, 4, 5, 6, 9, u64::MAX]));
            let term = if rng.one_in(2) { target.status.hard_state.term } else { target.term(&mut rng) };
            let message = Message { to: NodeId(to), from, term, body: target.body(&mut rng) };
            cluster.with(to, |raft| raft.step(message));
        }
    }
}

#[test]
fn no_forged_message_crashes_a_member() {
    let seeds = std::env::var("CAIRN_RAFT_SEEDS").map_or(800, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        let done = std::panic::catch_unwind(|| send_forged_messages(seed));
        assert!(done.is_ok(), "a message ended a member in the storm of seed {seed}");
    }
}

/// An unknown sender can start elections, and claim to lead: it may have been added while the receiver was
/// away. Once it is silent, the members agree again.
#[test]
fn members_elect_a_leader_after_forged_messages() {
    for seed in 0..300 {
        let mut rng = Rng(seed);
        let mut cluster = Cluster::voters(3);
        cluster.elect(1);
        for _ in 0..60 {
            let to = 1 + rng.below(3);
            let target = Target::of(&cluster, to);
            let body = match target.body(&mut rng) {
                // A leader's commit index is believed.
                Body::Append { prev_index, prev_term, .. } => {
                    Body::Append { prev_index, prev_term, entries: Vec::new(), commit: Index(0) }
                }
                Body::Heartbeat { context, .. } => Body::Heartbeat { commit: Index(0), context },
                Body::Snapshot(_) | Body::Propose { .. } => continue,
                body => body,
            };
            let term = target.term(&mut rng);
            let message = Message { to: NodeId(to), from: NodeId(9), term, body };
            cluster.with(to, |raft| raft.step(message));
            if rng.one_in(3) {
                cluster.deliver();
            }
            cluster.trace.clear();
        }
        for _ in 0..100 {
            (1..=3).for_each(|id| cluster.tick(id, 1));
            cluster.deliver();
        }
        let leader = cluster.raft(1).leader().unwrap_or_else(|| panic!("nobody leads after seed {seed}"));
        cluster.propose(leader.0, "after the storm");
        cluster.deliver();
        (1..=3).for_each(|id| cluster.tick(id, 1));
        cluster.deliver();
        for id in 1..=3 {
            assert_eq!(cluster.texts(id).last(), Some(&"after the storm"), "member {id}, seed {seed}");
        }
    }
}

/// The refusal of a message to the leader of three members, `later` terms after its own.
fn refused(from: u64, later: u64, body: Body) -> Option<Refusal> {
    let mut cluster = Cluster::voters(3);
    cluster.elect(1);
    let term = Term(cluster.raft(1).hard_state().term.0 + later);
    let raft = &mut cluster.members.get_mut(&NodeId(1)).unwrap().raft;
    raft.step(Message { to: NodeId(1), from: NodeId(from), term, body });
    let refused = raft.ready().map(|ready| ready.refused).unwrap_or_default();
    assert!(refused.iter().all(|(sender, _)| *sender == NodeId(from)));
    refused.first().map(|(_, refusal)| *refusal)
}

#[test]
fn a_refusal_names_its_reason() {
    let heartbeat = |commit| Body::Heartbeat { commit: Index(commit), context: [].into() };
    assert_eq!(refused(9, 0, heartbeat(0)), Some(Refusal::SecondLeader));
    assert_eq!(refused(2, 0, heartbeat(0)), Some(Refusal::SecondLeader));
    assert_eq!(refused(2, 0, Body::TimeoutNow), Some(Refusal::SecondLeader));
    assert_eq!(refused(2, 1, heartbeat(0)), None, "a later term may have another leader");
    assert_eq!(refused(9, 1, heartbeat(0)), Some(Refusal::UnknownSender), "but not one that is no member");
    assert_eq!(refused(2, 1, heartbeat(99)), Some(Refusal::LostEntries));
    assert_eq!(refused(2, 1, heartbeat(NUMBER_LIMIT)), Some(Refusal::Number));
    assert_eq!(refused(2, 1 << 32, heartbeat(0)), None);
    assert_eq!(refused(2, (1 << 32) + 1, heartbeat(0)), Some(Refusal::DistantTerm));
    let matched = |index| Body::AppendResponse { index: Index(index), reject: None };
    assert_eq!(refused(9, 0, matched(1)), Some(Refusal::UnknownSender));
    assert_eq!(refused(9, 1, matched(1)), Some(Refusal::UnknownSender), "it moves no term either");
    assert_eq!(refused(2, 0, matched(1)), None);
    assert_eq!(refused(2, 0, matched(2)), Some(Refusal::NeverSent));
    let echo = |round: u64| Body::HeartbeatResponse { context: round.to_be_bytes().as_slice().into() };
    assert_eq!(refused(2, 0, echo(u64::MAX)), Some(Refusal::NeverSent));
}

/// A follower takes an unknown leader's entries only if its own leader is silent: that one may have been
/// removed, and members added that this follower does not know.
#[test]
fn an_unknown_leader_is_followed_only_after_the_known_one_is_silent() {
    let forged = |term| {
        let entry = Entry { term, index: Index(2), kind: EntryKind::Normal, data: b"forged"[..].into() };
        let prev_index = Index(1);
        let prev_term = Term(1);
        let body = Body::Append { prev_index, prev_term, entries: vec![entry], commit: Index(2) };
        Message { to: NodeId(2), from: NodeId(9), term, body }
    };
    let mut cluster = Cluster::voters(3);
    cluster.elect(1);
    cluster.with(2, |raft| raft.step(forged(Term(5))));
    let election = Body::Vote(VoteRequest { last_index: Index(9), last_term: Term(9), transfer: true });
    cluster.with(2, |raft| raft.step(Message { body: election, ..forged(Term(6)) }));
    let status = cluster.raft(2).status();
    assert_eq!((status.leader, status.hard_state.term), (Some(NodeId(1)), Term(1)));
    assert_eq!((status.last, cluster.texts(2).len()), (Index(1), 0), "nothing entered its log");

    let mut cluster = Cluster::voters(3);
    cluster.elect(1);
    // Nothing that the leader sends arrives from now on.
    cluster.tick(2, 10);
    cluster.with(2, |raft| raft.step(forged(Term(5))));
    assert_eq!(cluster.raft(2).status().leader, Some(NodeId(9)));
}
