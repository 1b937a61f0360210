//! Invariants of the members.

use std::collections::BTreeMap;

use raft::{Body, Entry, HardState, Index, Message, NodeId, ReadId, RoleKind, Term, VoteReply};

use super::ELECTION;
use super::member::Member;

/// A committed entry.
struct Committed {
    entry: Entry,
    /// The lowest term in which a member learned of the commit.
    learned_in: Term,
    /// The digest of each state machine after this entry.
    digest: Option<u64>,
}

pub(crate) struct Checker {
    /// The leader of each term, and when it was first seen.
    leaders: BTreeMap<Term, (NodeId, u64)>,
    /// By index, from 1 on.
    committed: Vec<Committed>,
    votes: BTreeMap<(NodeId, Term), NodeId>,
    /// Reads without an answer, with the commit index at their start.
    reads: BTreeMap<(NodeId, ReadId), Index>,
    /// The highest commit index that any member has had. It may be ahead of what any has applied.
    pub(crate) highest_commit: Index,
    /// Payloads of proposals that may enter the log in one term only.
    bound: BTreeMap<u64, Term>,
    pub(crate) reads_answered: u64,
    pub(crate) elections: u64,
    voters: u64,
    /// The members do not change, so the size of a quorum is known.
    fixed: bool,
}

impl Checker {
    pub(crate) fn new(voters: u64, fixed: bool) -> Checker {
        Checker {
            leaders: BTreeMap::new(),
            committed: Vec::new(),
            votes: BTreeMap::new(),
            reads: BTreeMap::new(),
            highest_commit: Index(0),
            bound: BTreeMap::new(),
            reads_answered: 0,
            elections: 0,
            voters,
            fixed,
        }
    }

    /// The number of committed entries.
    pub(crate) fn committed(&self) -> u64 {
        self.committed.len() as u64
    }

    /// Election safety and leader completeness.
    pub(crate) fn check_role(
        &mut self,
        member: &Member,
        now: u64,
        leader: Option<NodeId>,
        role: RoleKind,
        term: Term,
    ) {
        let id = member.id;
        if let Some(leader) = leader {
            let (known, _) = *self.leaders.entry(term).or_insert((leader, now));
            assert_eq!(known, leader, "member {id} sees another leader of term {term}");
        }
        if role != RoleKind::Leader {
            return;
        }
        self.elections += 1;
        let HardState { term: voted_in, vote, .. } = member.disk.hard_state;
        assert_eq!((voted_in, vote), (term, Some(id)), "elected, and its own vote is not durable");
        let may_lead = member.raft().is_some_and(|raft| raft.conf_state().is_voter(id));
        assert!(may_lead, "member {id} leads without being a voter");
        let log = member.written_log();
        for committed in self.committed.iter().skip(log.snapshot.index.0 as usize) {
            // A leader of an old term may lack entries that a later leader has committed.
            if committed.learned_in <= term {
                let index = committed.entry.index;
                let own = log.entry(index);
                assert_eq!(own, Some(&committed.entry), "leader {id} of term {term} lacks entry {index}");
            }
        }
    }

    /// State machine safety. A member applies only entries that are durable on its disk.
    pub(crate) fn check_committed(&mut self, members: &[Member], at: usize, entries: &[Entry]) {
        let member = &members[at];
        let term = member.term();
        for entry in entries {
            assert!(entry.index <= member.disk.last(), "{} is applied before it is durable", entry.index);
            match self.committed.get_mut(entry.index.0 as usize - 1) {
                Some(known) => {
                    assert_eq!(&known.entry, entry, "member {} applies something else", member.id);
                    known.learned_in = term.min(known.learned_in);
                }
                None => {
                    assert_eq!(entry.index.0, self.committed() + 1, "entries are committed in order");
                    self.check_new_commit(members, entry);
                    self.committed.push(Committed { entry: entry.clone(), learned_in: term, digest: None });
                }
            }
        }
    }

    /// A committed entry is durable on a quorum. A proposal for one term is committed in no other.
    fn check_new_commit(&self, members: &[Member], entry: &Entry) {
        let holds = |member: &&Member| {
            let disk = &member.disk;
            disk.snapshot.index >= entry.index || disk.entry(entry.index) == Some(entry)
        };
        if self.fixed && entry.index.0 > self.voters {
            let holders = members.iter().filter(holds).count() as u64;
            assert!(holders * 2 > self.voters, "entry {} is durable on {holders} only", entry.index);
        }
        if let Some(payload) = entry.data.first_chunk()
            && let Some(term) = self.bound.get(&u64::from_be_bytes(*payload))
        {
            assert_eq!(entry.term, *term, "entry {} was for term {term} only", entry.index);
        }
    }

    /// Votes and acknowledgements are sent only when what they say is durable. One sync can cover several
    /// writes, so the disk may already have a later term. Then the member can forget neither.
    pub(crate) fn check_message(&mut self, member: &Member, message: &Message) {
        let disk = &member.disk;
        let HardState { term, vote, .. } = disk.hard_state;
        match &message.body {
            Body::VoteResponse(VoteReply { reject: false, .. }) => {
                assert!(term >= message.term, "its term is not durable");
                assert!(term > message.term || vote == Some(message.to), "its vote is not durable");
                let known = *self.votes.entry((member.id, message.term)).or_insert(message.to);
                assert_eq!(known, message.to, "member {} votes twice in {}", member.id, message.term);
            }
            Body::Vote(_) => {
                assert!(term >= message.term, "its term is not durable");
                let own = term > message.term || vote == Some(member.id);
                assert!(own, "a candidate's vote for itself is not durable");
            }
            Body::AppendResponse { index, reject: None } => {
                assert!(term >= message.term, "its term is not durable");
                let is_durable = *index <= disk.last() || term > message.term;
                assert!(is_durable, "{} acknowledges {index} too early", member.id);
            }
            _ => {}
        }
    }

    pub(crate) fn bind_to_term(&mut self, payload: u64, term: Term) {
        self.bound.insert(payload, term);
    }

    pub(crate) fn read_begun(&mut self, id: NodeId, read: ReadId) {
        self.reads.insert((id, read), Index(self.committed()));
    }

    /// Linearizability: a read index covers everything that was committed before the read began.
    pub(crate) fn read_ready(&mut self, id: NodeId, read: ReadId, index: Index) {
        let needed = self.reads.remove(&(id, read)).expect("each read is answered once");
        assert!(index >= needed, "read {read} at {index} misses {needed}");
        assert!(index <= self.highest_commit, "read {read} waits for {index}, which may never be committed");
        self.reads_answered += 1;
    }

    pub(crate) fn read_dropped(&mut self, id: NodeId, read: ReadId) {
        self.reads.remove(&(id, read)).expect("each read is answered once");
    }

    pub(crate) fn crashed(&mut self, id: NodeId) {
        self.reads.retain(|(reader, _), _| *reader != id);
    }

    pub(crate) fn open_reads(&self) -> usize {
        self.reads.len()
    }

    /// State machines that have applied the same entries have the same digest.
    pub(crate) fn check_machine(&mut self, member: &mut Member) {
        for (index, digest) in member.applied_log.drain(..) {
            let known = self.committed.get_mut(index.0 as usize - 1).expect("applied entries are committed");
            let known = *known.digest.get_or_insert(digest);
            assert_eq!(known, digest, "member {} differs at {index}", member.id);
        }
    }

    /// A leader steps down within five election timeouts after a newer term has begun.
    pub(crate) fn check_stale_leaders(&self, members: &[Member], now: u64) {
        let Some((newest, _)) = self.leaders.iter().rfind(|(_, (_, since))| since + 5 * ELECTION < now)
        else {
            return;
        };
        for member in members.iter().filter(|member| self.fixed && member.leads()) {
            let awake = member.paused_until <= now && member.resumed_at + 5 * ELECTION < now;
            let id = member.id;
            let term = member.term();
            assert!(
                !awake || term >= *newest,
                "{id} still leads term {term}, long after term {newest} began"
            );
        }
    }

    /// Log matching: two logs with the same term at an index have the same entries up to it.
    pub(crate) fn check_logs(&self, members: &[Member]) {
        let logs: Vec<_> = members.iter().map(Member::written_log).collect();
        for (at, a) in logs.iter().enumerate() {
            for b in &logs[at + 1..] {
                let begin = a.snapshot.index.max(b.snapshot.index);
                let end = a.last().min(b.last());
                let mut same = false;
                for index in (begin.0 + 1..=end.0).rev().map(Index) {
                    let (Some(a), Some(b)) = (a.entry(index), b.entry(index)) else { break };
                    same |= a.term == b.term;
                    assert!(!same || a == b, "logs agree at a later entry but not at {index}");
                }
            }
        }
    }
}
