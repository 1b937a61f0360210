//! Compares a log with those that have survived elsewhere, and takes the entries that it lacks.
//!
//! A backup, a member and a replica are all read in the same way, from the last committed request of the own log on. Index and term
//! repeat in a cluster that was restored or founded again, but a request has a random ID. So a common request proves a common past, and
//! a different one disproves it. A survivor that begins too late for either counts only if its numbers fit.
//!
//! Committed entries always replace uncommitted ones. Among uncommitted ones Raft's order of logs decides, since a write can be
//! acknowledged before any survivor knows that it is committed.

use apply::recovery::{Facts, Surviving, Verdict, decide};
use backup::Parent;
use raft::{Entry, EntryKind, Index, Term};
use wal::LogReader;

use super::alone::removes;
use crate::startup::{StartupError, StoredMember};

/// How many entries are searched for a request.
const LOOK_BACK: usize = 256;

/// Every recovery that raises the revision passes all known ones by at least so much: see [`backup::default_bump`].
const LEAST_RAISE: i64 = 500_000_000;

/// How far a survivor has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reach {
    /// Its last entry, in the order in which Raft compares logs.
    pub last: (Term, Index),
    /// The last entry that it knows to be committed.
    pub committed: Index,
    /// Its revision.
    pub revision: i64,
    /// False for backups that a later timeline has replaced. They count only with a common request.
    pub is_current: bool,
}

/// A timeline of the backups, a member or a replica, that has responded.
pub trait Survivor {
    /// How far it had come then.
    fn reach(&self) -> Reach;

    /// For a timeline of the backups, its end.
    fn timeline(&self) -> Option<Parent> {
        None
    }

    /// True for a member that has completed a read round, so that its cluster has a leader.
    fn has_leader(&self) -> bool {
        false
    }

    /// The term of the entry `after`, and some of the entries that follow it. None if its log does not have that entry.
    fn read(&self, after: Index) -> impl Future<Output = Result<Option<(Term, Vec<Entry>)>, String>>;
}

/// The end of the own log, from its last committed request on.
#[derive(Clone)]
pub struct Tail {
    /// The ID of this process.
    id: u64,
    /// The entry before the first of `entries`.
    before: (Term, Index),
    entries: Vec<Entry>,
    committed: Index,
    /// An applied entry, and the revision after it.
    applied: (Index, i64),
}

/// What the comparison with one survivor has shown.
#[derive(Default)]
struct Link {
    has_common_request: bool,
    is_other_history: bool,
    /// Why no more of its entries can be taken.
    obstacle: Option<String>,
}

/// The result of [`compare`].
#[derive(Debug)]
pub struct Compared {
    /// What happens next. It is never [`Verdict::TakeEntries`].
    pub verdict: Verdict,
    /// The end of the furthest timeline that belongs to the history of this log.
    pub parent: Option<Parent>,
    /// The places of the survivors from which it has taken entries.
    pub taken_from: Vec<usize>,
    /// The place of the furthest survivor whose writes it still lacks, and why it cannot take them.
    pub ahead: Option<(usize, Untaken)>,
}

/// Why the newer writes of a survivor are not taken.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Untaken {
    /// Its cluster has a leader, so it needs no recovery, and this log is only a copy or a stopped member of it.
    #[error("its cluster has a leader")]
    HasLeader,
    /// It belongs to a branch that a recovery has begun since this log was written.
    #[error("they follow an earlier forced start, restore or promotion, which has raised the revision")]
    Branch,
    /// Its log lacks the entries that follow this one.
    #[error("it does not have the log entries in between")]
    Gap,
    /// Its entries cannot be read or used, for this reason.
    #[error("{0}")]
    Failed(String),
}

/// Entries of a survivor that the log lacks.
pub struct Batch<'a> {
    /// They replace any that the log has at the same indexes.
    pub entries: &'a [Entry],
    /// The last entry of the log that is then known to be committed.
    pub committed: Index,
    /// Some of them are committed, so a quorum has done without this log.
    pub shows_loss: bool,
}

fn is_request(entry: &Entry) -> bool {
    entry.kind == EntryKind::Normal && !entry.data.is_empty()
}

fn may_write(entry: &Entry) -> bool {
    let request = api::raft_request::decode(&*entry.data).ok().filter(|_| is_request(entry));
    request.is_some_and(|it| {
        it.put.is_some() || it.delete_range.is_some() || it.txn.is_some() || it.lease_revoke.is_some()
    })
}

impl Tail {
    /// The log of the process `id`, which is committed up to `last`.
    pub fn read(id: u64, wal: &LogReader, last: (Term, Index), applied: (Index, i64)) -> Tail {
        let mut tail = Tail { id, before: last, entries: Vec::new(), committed: last.1, applied };
        // The recovery must not depend on entries that are applied, so a failure only ends the search.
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

    /// The log of a process that does not run. Applies its committed entries.
    pub fn of(backend: &backend::Backend, stored: &mut StoredMember) -> Result<Tail, StartupError> {
        super::apply_committed(backend, stored)?;
        let ((index, term), revision) = (stored.machine.applied(), stored.shared.store.current_revision());
        let mut tail = Tail::read(stored.id, &stored.wal.reader(), (term, index), (index, revision));
        tail.entries.extend(stored.log.entries.iter().filter(|entry| entry.index > index).cloned());
        Ok(tail)
    }

    /// The last entry.
    pub fn last(&self) -> (Term, Index) {
        self.entries.last().map_or(self.before, |entry| (entry.term, entry.index))
    }

    /// The least that a member at `revision` has of this history. Only a write raises the revision, and only by one.
    pub fn reach_of_revision(&self, revision: i64) -> Reach {
        let (mut index, mut more) = (self.applied.0, revision.saturating_sub(self.applied.1));
        while more > 0
            && let Some(entry) = self.get(index.next())
        {
            (index, more) = (entry.index, more - i64::from(may_write(entry)));
        }
        let index = Index(index.0.saturating_add_signed(more));
        Reach { revision, ..self.reach_of_index(index) }
    }

    /// What a replica has that has applied the entry `index` of this history.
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

    /// Whether a survivor belongs to this history. A log that no leader has written to is like that of every new cluster.
    fn is_related(&self, link: &Link, reach: Reach) -> bool {
        let entries = i128::from(reach.committed.0) - i128::from(self.applied.0.0);
        let revisions = i128::from(reach.revision) - i128::from(self.applied.1);
        let fits = (entries.min(0)..=entries.max(0)).contains(&revisions) && self.last().0 > Term(1);
        !link.is_other_history && (link.has_common_request || reach.is_current && fits)
    }

    /// Reads a survivor from `cursor` on, until it has entries that this log lacks.
    async fn next_batch(
        &mut self,
        survivor: &impl Survivor,
        link: &mut Link,
        cursor: &mut Option<Index>,
    ) -> Option<Vec<Entry>> {
        let reach = survivor.reach();
        loop {
            let end = if reach.last > self.last() { reach.last.1 } else { reach.committed };
            if link.is_other_history || link.obstacle.is_some() || end <= self.committed {
                return None;
            }
            let (mut after, mut read) = (Index(0), Ok(None));
            for start in cursor.map_or(vec![self.before.1, self.last().1], |cursor| vec![cursor]) {
                if matches!(read, Ok(None)) {
                    (after, read) = (start, survivor.read(start).await);
                }
            }
            let (term, mut entries) = read.map_err(|error| link.obstacle = Some(error)).ok()??;
            if self.term_at(after) != Some(term) {
                link.is_other_history = after <= self.committed;
                return None;
            }
            entries.retain(|entry| entry.index <= end);
            *cursor = Some(entries.last()?.index);
            let common = entries.iter().take_while(|entry| self.get(entry.index) == Some(entry)).count();
            let mut new = entries.split_off(common);
            link.has_common_request |= entries.iter().any(is_request);
            let own = new.first().and_then(|first| Some((first, self.get(first.index)?)));
            link.is_other_history =
                own.is_some_and(|(first, own)| own.index <= self.committed || own.term == first.term);
            if !self.is_related(link, reach) {
                return None;
            }
            self.committed = self.committed.max(reach.committed.min(Index(after.0 + common as u64)));
            if let Some(removal) = new.iter().position(|entry| removes(entry, self.id)) {
                link.obstacle = Some("its cluster has removed this member".to_owned());
                new.truncate(removal);
            }
            if !new.is_empty() {
                return Some(new);
            }
        }
    }

    /// Adds entries of a survivor that knows those up to `committed` to be committed.
    fn extend(&mut self, entries: Vec<Entry>, committed: Index) {
        self.entries.retain(|own| entries.first().is_none_or(|first| own.index < first.index));
        self.entries.extend(entries);
        self.committed = self.committed.max(committed.min(self.last().1));
        let request = self.entries.iter().rposition(|own| own.index <= self.committed && is_request(own));
        if let Some(dropped) = self.entries.drain(..request.unwrap_or(0)).next_back() {
            self.before = (dropped.term, dropped.index);
        }
    }
}

/// Finds a survivor of a cluster that has gone on without this log, and needs none of it. Nothing is taken.
///
/// The log of a branch may no longer reach back to the common past, and its numbers do not fit. But the recovery that began
/// it has raised its revision far above this one. A log that no leader has written to was just restored, and has no branches.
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
            let mut link = Link::default();
            tail.clone().next_batch(survivor, &mut link, &mut None).await;
            if tail.is_related(&link, reach) {
                return Some((at, Untaken::HasLeader));
            }
        }
    }
    None
}

/// Passes all entries that continue `tail` to `keep`, as far as the table demands that.
pub async fn compare<E>(
    tail: &mut Tail,
    survivors: &[impl Survivor],
    mut facts: Facts,
    mut keep: impl FnMut(Batch<'_>) -> Result<(), E>,
) -> Result<Compared, E> {
    let mut links = Vec::from_iter(std::iter::repeat_with(Link::default).take(survivors.len()));
    let mut taken_from = Vec::new();
    // The entries of one survivor may close the gap to those of another.
    for _ in 0..survivors.len() {
        let before = taken_from.len();
        for (at, link) in links.iter_mut().enumerate() {
            let (survivor, mut cursor) = (&survivors[at], None);
            while let Some(entries) = tail.next_batch(survivor, link, &mut cursor).await {
                if decide(Facts { surviving: Surviving::Entries, ..facts }) != Verdict::TakeEntries {
                    facts.surviving = Surviving::Entries;
                    break;
                }
                let known = survivor.reach().committed;
                let shows_loss = entries.first().is_some_and(|first| first.index <= known);
                let committed = entries.last().map_or(known, |last| last.index.min(known));
                keep(Batch { entries: &entries, committed: committed.max(tail.committed), shows_loss })?;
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
    let related = || (0..survivors.len()).filter(|at| tail.is_related(&links[*at], reach(*at)));
    let parent = related().filter_map(|at| survivors[at].timeline()).max_by_key(|end| end.index);
    let ahead = related()
        .filter(|at| tail.is_behind(reach(*at)))
        .max_by_key(|at| reach(*at).last)
        .map(|at| (at, links[at].obstacle.clone().map_or(Untaken::Gap, Untaken::Failed)));
    if ahead.is_some() {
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
