//! Compares the local log with the logs that have survived elsewhere, and copies the entries that it lacks. A
//! *survivor* is a member, a replica or a *timeline* of the backups: the backups of one history, which a
//! restore or a forced start ends.
//!
//! All survivors are read in the same way, starting at the last committed request of the local log. Indexes
//! and terms repeat in a cluster that was restored or bootstrapped again, but a request has a random ID. So a
//! common request proves a common history, and a different request at the same index disproves it. A survivor
//! whose log begins too late for such a comparison is accepted as part of the same history only if its index
//! and revision are consistent with the local ones.
//!
//! A *recovery* is a forced start, a restore or a promotion. The history that it begins is a *branch*.
//!
//! Committed entries always replace uncommitted ones. Among uncommitted ones Raft's order of logs decides,
//! since a write can be acknowledged before any survivor knows that it is committed.

use apply::recovery::{RecoveryDecision, RecoveryFacts, Surviving, decide};
use backup::Parent;
use raft::{Entry, EntryKind, Index, Term};
use wal::LogReader;

use super::alone::removes;
use crate::startup::{StartupError, StoredMember};

/// The most entries that are searched backwards for a request.
const LOOK_BACK: usize = 256;

/// If a recovery raises the revision, the new revision exceeds all known ones by at least this much: see
/// [`backup::default_bump`].
const LEAST_RAISE: i64 = 500_000_000;

/// The position of a survivor's log and store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reach {
    /// The term and index of the last entry, in the order in which Raft compares logs.
    pub last: (Term, Index),
    /// The last entry that the survivor knows to be committed.
    pub committed: Index,
    /// The survivor's revision.
    pub revision: i64,
    /// False for backups that a later timeline has replaced. Such backups are accepted as part of the local
    /// history only if they share a request with the local log.
    pub is_current: bool,
}

/// A timeline of the backups, a member or a replica, that has responded.
pub trait Survivor {
    /// The survivor's position when it responded.
    fn reach(&self) -> Reach;

    /// For a timeline of the backups, its ID and its last state. `None` for a member or a replica.
    fn timeline(&self) -> Option<Parent> {
        None
    }

    /// True for a member that has completed a read round, so that its cluster has a leader.
    fn has_leader(&self) -> bool {
        false
    }

    /// The term of the entry `after`, and some of the entries that follow it. None if its log does not have
    /// that entry.
    fn read(&self, after: Index) -> impl Future<Output = Result<Option<(Term, Vec<Entry>)>, ReadError>>;
}

/// Why the log of a survivor cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The log is in the backups, and reading them has failed.
    #[error("{0}")]
    Backups(backup::Error),
    /// The survivor does not give out its log, for this reason.
    #[error("{0}")]
    Withheld(String),
    /// The request to the survivor has failed, or its response is malformed.
    #[error("{0}")]
    Request(String),
}

/// The end of the local log, from its last committed request on.
#[derive(Clone)]
pub struct Tail {
    /// The ID of the local member or replica.
    id: u64,
    /// The entry before the first of `entries`.
    before: (Term, Index),
    entries: Vec<Entry>,
    committed: Index,
    /// The index of an entry that was applied locally, and the store's revision after that entry.
    applied: (Index, i64),
}

/// What the comparison with one survivor has shown.
#[derive(Default)]
struct Comparison {
    has_common_request: bool,
    is_other_history: bool,
    /// The reason why no more of the survivor's entries can be copied.
    failure: Option<String>,
}

/// The result of [`compare`].
#[derive(Debug)]
pub struct Compared {
    /// What happens next. It is never [`RecoveryDecision::TakeEntries`].
    pub verdict: RecoveryDecision,
    /// The end of the timeline that reaches the highest index, among the timelines that belong to the history
    /// of the local log.
    pub parent: Option<Parent>,
    /// The indexes, in the slice of survivors, of those from which entries were copied.
    pub taken_from: Vec<usize>,
    /// The index, in the slice of survivors, of the most advanced survivor whose writes the log still lacks,
    /// and the reason why they cannot be copied.
    pub ahead: Option<(usize, Untaken)>,
}

/// The reason why the newer writes of a survivor are not copied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Untaken {
    /// The survivor's cluster has a leader, so it needs no recovery, and the local log is only a copy or a
    /// stopped member of it.
    #[error("its cluster has a leader")]
    HasLeader,
    /// The survivor belongs to a branch that a recovery has begun since the local log was written.
    #[error("they follow an earlier forced start, restore or promotion, which has raised the revision")]
    Branch,
    /// The survivor's log lacks the entries that directly follow the local log.
    #[error("it does not have the log entries in between")]
    Gap,
    /// The survivor's entries cannot be read or used, for this reason.
    #[error("{0}")]
    Failed(String),
}

/// Entries of a survivor that the log lacks.
pub struct Batch<'a> {
    /// The entries, which replace any that the log has at the same indexes.
    pub entries: &'a [Entry],
    /// The last entry of the log that is then known to be committed.
    pub committed: Index,
    /// True if some of the entries are committed, which shows that a quorum has continued without the local
    /// log.
    pub shows_loss: bool,
}

fn is_request(entry: &Entry) -> bool {
    entry.kind == EntryKind::Normal && !entry.data.is_empty()
}

/// Whether an entry can raise the revision.
fn may_write(entry: &Entry) -> bool {
    let request = api::raft_request::decode(&*entry.data).ok().filter(|_| is_request(entry));
    request.is_some_and(|it| {
        it.put.is_some() || it.delete_range.is_some() || it.txn.is_some() || it.lease_revoke.is_some()
    })
}

impl Tail {
    /// Reads the tail of the log of the member or replica `id`, which is committed up to `last`. `applied` is
    /// the index of an applied entry, and the revision after it.
    pub fn read(id: u64, wal: &LogReader, last: (Term, Index), applied: (Index, i64)) -> Tail {
        let mut tail = Tail { id, before: last, entries: Vec::new(), committed: last.1, applied };
        // The recovery must not depend on applied entries being readable, so a failure only ends the search.
        while tail.entries.len() < LOOK_BACK
            && !tail.entries.first().is_some_and(is_request)
            && let Some(earlier) = tail.before.1.0.checked_sub(1).map(Index)
            && let Ok(Some((term, mut found))) = wal.read(earlier, tail.before.1, 0)
            && let Some(entry) = found.pop()
        {
            tail.entries.insert(0, entry);
            tail.before = (term, earlier);
        }
        tail
    }

    /// The tail of a stopped member's log. Applies its committed entries first.
    pub fn of(backend: &backend::Backend, stored: &mut StoredMember) -> Result<Tail, StartupError> {
        super::apply_committed(backend, stored)?;
        let (index, term) = stored.machine.applied();
        let revision = stored.shared.store.current_revision();
        let mut tail = Tail::read(stored.id, &stored.wal.reader(), (term, index), (index, revision));
        tail.entries.extend(stored.log.entries.iter().filter(|entry| entry.index > index).cloned());
        Ok(tail)
    }

    /// The last entry.
    pub fn last(&self) -> (Term, Index) {
        self.entries.last().map_or(self.before, |entry| (entry.term, entry.index))
    }

    /// The lowest position that a member of this history can have at `revision`. Only a write raises the
    /// revision, and only by one.
    pub fn reach_of_revision(&self, revision: i64) -> Reach {
        let mut index = self.applied.0;
        // The number of writes that are still needed to reach `revision`.
        let mut missing_writes = revision.saturating_sub(self.applied.1);
        while missing_writes > 0
            && let Some(entry) = self.get(index.next())
        {
            (index, missing_writes) = (entry.index, missing_writes - i64::from(may_write(entry)));
        }
        let index = Index(index.0.saturating_add_signed(missing_writes));
        Reach { revision, ..self.reach_of_index(index) }
    }

    /// The position of a replica that has applied the entry `index` of this history.
    pub fn reach_of_index(&self, index: Index) -> Reach {
        let last = (self.term_at(index).unwrap_or(self.last().0), index);
        Reach { last, committed: index, revision: self.applied.1, is_current: true }
    }

    /// Whether a survivor of this history may have acknowledged writes that this log lacks.
    fn is_behind(&self, reach: Reach) -> bool {
        let (term, index) = reach.last;
        let has_all = index <= self.committed || self.term_at(index) == Some(term);
        !has_all && (reach.committed > self.committed || reach.last > self.last())
    }

    fn get(&self, index: Index) -> Option<&Entry> {
        self.entries.get(usize::try_from(index.0.checked_sub(self.before.1.0 + 1)?).ok()?)
    }

    fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.before.1 { Some(self.before.0) } else { self.get(index).map(|entry| entry.term) }
    }

    /// Whether a survivor belongs to this history. A local log that no leader has written to (term 1) is like
    /// that of every new cluster, so it needs a common request.
    fn is_related(&self, comparison: &Comparison, reach: Reach) -> bool {
        let entries = i128::from(reach.committed.0) - i128::from(self.applied.0.0);
        let revisions = i128::from(reach.revision) - i128::from(self.applied.1);
        // Each entry raises the revision by one at most. So in one history, the revisions differ in the same
        // direction as the indexes, and by no more.
        let fits = (entries.min(0)..=entries.max(0)).contains(&revisions) && self.last().0 > Term(1);
        !comparison.is_other_history && (comparison.has_common_request || reach.is_current && fits)
    }

    /// Reads a survivor from `cursor` on, until it has entries that this log lacks.
    async fn next_batch(
        &mut self,
        survivor: &impl Survivor,
        comparison: &mut Comparison,
        cursor: &mut Option<Index>,
    ) -> Option<Vec<Entry>> {
        let reach = survivor.reach();
        loop {
            // The survivor's uncommitted entries count only if its log is later in Raft's order.
            let end = if reach.last > self.last() { reach.last.1 } else { reach.committed };
            if comparison.is_other_history || comparison.failure.is_some() || end <= self.committed {
                return None;
            }
            let mut after = Index(0);
            let mut read = Ok(None);
            // The first read starts before the tail, to find a common request. If the survivor no longer has
            // that entry, it starts at the end of the local log.
            for start in cursor.map_or(vec![self.before.1, self.last().1], |cursor| vec![cursor]) {
                if matches!(read, Ok(None)) {
                    (after, read) = (start, survivor.read(start).await);
                }
            }
            let (term, mut entries) =
                read.map_err(|error| comparison.failure = Some(error.to_string())).ok()??;
            // Another term at a committed index proves another history.
            if self.term_at(after) != Some(term) {
                comparison.is_other_history = after <= self.committed;
                return None;
            }
            entries.retain(|entry| entry.index <= end);
            *cursor = Some(entries.last()?.index);
            let common = entries.iter().take_while(|entry| self.get(entry.index) == Some(entry)).count();
            let mut new = entries.split_off(common);
            comparison.has_common_request |= entries.iter().any(is_request);
            // The first entry that differs proves another history if the local one is committed, or has the
            // same term.
            let own = new.first().and_then(|first| Some((first, self.get(first.index)?)));
            comparison.is_other_history =
                own.is_some_and(|(first, own)| own.index <= self.committed || own.term == first.term);
            if !self.is_related(comparison, reach) {
                return None;
            }
            self.committed = self.committed.max(reach.committed.min(Index(after.0 + common as u64)));
            if let Some(removal) = new.iter().position(|entry| removes(entry, self.id)) {
                comparison.failure = Some("its cluster has removed this member".to_owned());
                new.truncate(removal);
            }
            if !new.is_empty() {
                return Some(new);
            }
        }
    }

    /// Appends entries from a survivor whose commit index is `committed`.
    fn extend(&mut self, entries: Vec<Entry>, committed: Index) {
        self.entries.retain(|own| entries.first().is_none_or(|first| own.index < first.index));
        self.entries.extend(entries);
        self.committed = self.committed.max(committed.min(self.last().1));
        // The tail is shortened to begin at its last committed request again.
        let request = self.entries.iter().rposition(|own| own.index <= self.committed && is_request(own));
        if let Some(dropped) = self.entries.drain(..request.unwrap_or(0)).next_back() {
            self.before = (dropped.term, dropped.index);
        }
    }
}

/// Finds a survivor whose cluster has continued without the local log, either as a branch or with a leader.
/// Here "successor" means such a survivor, and has nothing to do with a repair. Returns its index in
/// `survivors`, and copies nothing.
///
/// The log of a branch may no longer reach back to the common history, and its index and revision are not
/// consistent with the local ones. But the recovery that began the branch has raised its revision far above
/// the local revision. A local log that no leader has written to was just restored, and has no branches.
pub async fn find_successor(tail: &Tail, survivors: &[impl Survivor]) -> Option<(usize, Untaken)> {
    let is_branch = |reach: Reach| {
        let is_raised = reach.revision.saturating_sub(tail.applied.1) >= LEAST_RAISE;
        reach.is_current && is_raised && tail.last().0 > Term(1) && !planted::is("branch-ignored")
    };
    let branches = (0..survivors.len()).filter(|at| is_branch(survivors[*at].reach()));
    if let Some(at) = branches.max_by_key(|at| survivors[*at].has_leader()) {
        return Some((at, Untaken::Branch));
    }
    for (at, survivor) in survivors.iter().enumerate() {
        let reach = survivor.reach();
        if survivor.has_leader() && reach.committed >= tail.committed && !planted::is("leader-ignored") {
            let mut comparison = Comparison::default();
            tail.clone().next_batch(survivor, &mut comparison, &mut None).await;
            if tail.is_related(&comparison, reach) {
                return Some((at, Untaken::HasLeader));
            }
        }
    }
    None
}

/// Compares the local log with all survivors. If [`decide`] asks for entries to be copied, those that
/// continue `tail` are passed to `save_batch`, and appended to `tail`.
pub async fn compare<E>(
    tail: &mut Tail,
    survivors: &[impl Survivor],
    mut facts: RecoveryFacts,
    mut save_batch: impl FnMut(Batch<'_>) -> Result<(), E>,
) -> Result<Compared, E> {
    let mut comparisons = Vec::from_iter(std::iter::repeat_with(Comparison::default).take(survivors.len()));
    let mut taken_from = Vec::new();
    // The survivors are read in several passes, because the entries of one may close the gap to those of
    // another.
    for _ in 0..survivors.len() {
        let before = taken_from.len();
        for (at, comparison) in comparisons.iter_mut().enumerate() {
            let survivor = &survivors[at];
            let mut cursor = None;
            while let Some(entries) = tail.next_batch(survivor, comparison, &mut cursor).await {
                // Entries are copied only if the rules of this recovery ask for that.
                if decide(RecoveryFacts { surviving: Surviving::Entries, ..facts })
                    != RecoveryDecision::TakeEntries
                {
                    facts.surviving = Surviving::Entries;
                    break;
                }
                // The last entry that the survivor knows to be committed.
                let known = survivor.reach().committed;
                let shows_loss = entries.first().is_some_and(|first| first.index <= known);
                let committed = entries.last().map_or(known, |last| last.index.min(known));
                save_batch(Batch {
                    entries: &entries,
                    committed: committed.max(tail.committed),
                    shows_loss,
                })?;
                tail.extend(entries, known);
                facts.has_every_write &= !shows_loss;
                taken_from.push(at);
            }
        }
        if taken_from.len() == before {
            break;
        }
    }
    taken_from.sort_unstable();
    taken_from.dedup();
    let reach = |at: usize| survivors[at].reach();
    let related = || (0..survivors.len()).filter(|at| tail.is_related(&comparisons[*at], reach(*at)));
    let parent = related().filter_map(|at| survivors[at].timeline()).max_by_key(|end| end.index);
    let ahead = related()
        .filter(|at| tail.is_behind(reach(*at)))
        .max_by_key(|at| reach(*at).last)
        .map(|at| (at, comparisons[at].failure.clone().map_or(Untaken::Gap, Untaken::Failed)));
    if ahead.is_some() {
        // A survivor has newer writes, but not as entries that could be copied.
        facts.surviving = Surviving::State;
    }
    Ok(Compared { verdict: decide(facts), parent, taken_from, ahead })
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::{LeaseGrantRequest, PutRequest};
    use api::raft_request::encode;

    use super::*;

    #[test]
    fn uncommitted_entries_that_write_no_key_hide_no_newer_revision() {
        let data = [Vec::new(), encode(1, &PutRequest::default()), encode(2, &LeaseGrantRequest::default())];
        let entry = |(index, data): (u64, Vec<u8>)| Entry {
            term: Term(2),
            index: Index(index),
            kind: EntryKind::Normal,
            data: data.into(),
        };
        let entries = (11..).zip(data).map(entry).collect();
        let tail = Tail {
            id: 1,
            before: (Term(2), Index(10)),
            entries,
            committed: Index(10),
            applied: (Index(10), 5),
        };
        let is_behind = |revision| tail.is_behind(tail.reach_of_revision(revision));
        assert_eq!([4, 5, 6, 7].map(is_behind), [false, false, false, true]);
    }
}
