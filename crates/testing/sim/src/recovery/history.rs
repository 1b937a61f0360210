//! The logs that a cluster leaves behind. Raft is a model here: elections, appends and commits happen in a
//! random order.

use api::etcdserverpb::{LeaseGrantRequest, PutRequest};
use controllers::startup::initial_entries;
use raft::{Entry, EntryKind, Index, Term};
use testkit::Random;

/// The lease that the second entry of each leader grants.
pub(super) const LEASE: i64 = 7;

/// The log of a member, a replica or a timeline of the backups.
#[derive(Clone, Default)]
pub(super) struct Log {
    pub(super) entries: Vec<Entry>,
    /// The number of entries that it knows to be committed.
    pub(super) committed: usize,
}

impl Log {
    pub(super) fn last(&self) -> (Term, Index) {
        self.entries.last().map_or_else(Default::default, |entry| (entry.term, entry.index))
    }

    /// The keys that these entries put, in the order of their revisions.
    pub(super) fn keys(entries: &[Entry]) -> Vec<Vec<u8>> {
        let key = |entry: &Entry| Some(api::raft_request::decode(&*entry.data).ok()?.put?.key.to_vec());
        entries.iter().filter(|entry| entry.kind == EntryKind::Normal).filter_map(key).collect()
    }

    /// Its first `count` entries, which are committed.
    pub(super) fn prefix(&self, count: usize) -> Log {
        Log { entries: self.entries[..count].to_vec(), committed: count }
    }
}

/// A cluster at the moment of its loss.
pub(super) struct History {
    pub(super) founders: Vec<apply::Member>,
    pub(super) voters: Vec<Log>,
    /// The first voter at some earlier time.
    pub(super) old_image: Log,
    /// All committed entries.
    pub(super) truth: Log,
    /// The keys whose puts a client has seen acknowledged.
    pub(super) acknowledged: Vec<Vec<u8>>,
}

impl History {
    /// Two histories with as many voters have the same IDs, and often the same terms.
    pub(super) fn new(voters: usize, random: &mut Random) -> History {
        let founder = |id| apply::Member {
            id,
            name: format!("m{id}"),
            peer_urls: vec![format!("http://m{id}:2380")],
            ..apply::Member::default()
        };
        let founders = Vec::from_iter((1..=voters as u64).map(founder));
        let first = Log { entries: initial_entries(&founders).1, committed: voters };
        let mut history = History {
            founders,
            voters: vec![first.clone(); voters],
            old_image: first.clone(),
            truth: first,
            acknowledged: Vec::new(),
        };
        // Every member has met a leader, as one that an operator would choose has.
        let mut leader = 0;
        let mut term = Term(2);
        history.begin_term(leader, term, random);
        history.voters = vec![history.voters[0].clone(); voters];
        history.old_image = history.voters[0].clone();
        // The first voter is the one that will be forced, and it may be down for a while.
        let steps = random.below(150_usize);
        let lost_at = random.below(200_usize);
        let image_at = random.below(steps + 1);
        for step in 0..steps {
            let other = random.below(voters);
            let is_up = |at: usize| at != 0 || step < lost_at;
            match random.below(12_u64) {
                0 if is_up(other) && history.can_win(other, is_up) => {
                    (leader, term) = (other, Term(term.0 + 1));
                    history.begin_term(leader, term, random);
                }
                1..=4 if is_up(leader) => {
                    let id = random.below(u64::MAX);
                    let put =
                        PutRequest { key: format!("{id:x}").into_bytes().into(), ..PutRequest::default() };
                    history.append(leader, term, api::raft_request::encode(id, &put));
                }
                _ if is_up(leader) && is_up(other) => history.replicate(leader, other, random),
                _ => {}
            }
            if is_up(leader) {
                history.commit(leader, term);
            }
            if step == image_at {
                history.old_image = history.voters[0].clone();
            }
        }
        history
    }

    fn can_win(&self, candidate: usize, is_up: impl Fn(usize) -> bool) -> bool {
        let grants = |at: &usize| is_up(*at) && self.voters[*at].last() <= self.voters[candidate].last();
        2 * (0..self.voters.len()).filter(grants).count() > self.voters.len()
    }

    fn begin_term(&mut self, leader: usize, term: Term, random: &mut Random) {
        self.append(leader, term, Vec::new());
        let grant = LeaseGrantRequest { id: LEASE, ttl: 60 };
        self.append(leader, term, api::raft_request::encode(random.below(u64::MAX), &grant));
    }

    fn append(&mut self, leader: usize, term: Term, data: Vec<u8>) {
        let log = &mut self.voters[leader];
        log.entries.push(Entry {
            term,
            index: log.last().1.next(),
            kind: EntryKind::Normal,
            data: data.into(),
        });
    }

    /// Sends some of the entries that a follower lacks, and perhaps the commit index.
    fn replicate(&mut self, leader: usize, follower: usize, random: &mut Random) {
        let source = self.voters[leader].clone();
        let log = &mut self.voters[follower];
        let common = log.entries.iter().zip(&source.entries).take_while(|(one, other)| one == other).count();
        let end = source.entries.len().min(common + random.below(12_usize));
        if end > common {
            log.entries.truncate(common);
            log.entries.extend_from_slice(&source.entries[common..end]);
        }
        if random.below(3_u64) > 0 {
            log.committed = log.committed.max(source.committed.min(end));
        }
    }

    fn commit(&mut self, leader: usize, term: Term) {
        let own = self.voters[leader].clone();
        let has = |log: &&Log, entry: &Entry| log.entries.get(entry.index.0 as usize - 1) == Some(entry);
        let is_stored = |entry: &Entry| {
            entry.term == term
                && 2 * self.voters.iter().filter(|log| has(log, entry)).count() > self.voters.len()
        };
        let end = own.entries.iter().rposition(is_stored).map_or(0, |at| at + 1);
        if end > self.truth.committed {
            // The clients of an earlier leader have timed out.
            let mut new = own.entries[self.truth.committed..end].to_vec();
            new.retain(|entry| entry.term == term);
            self.acknowledged.extend(Log::keys(&new));
            self.truth = own.prefix(end);
        }
        self.voters[leader].committed = own.committed.max(end);
    }
}
