//! Detects logs that differ although their terms match.
//!
//! Raft assumes that two entries with the same index and term are equal. That fails if a term had two
//! leaders, which happens when a member whose disk was rolled back votes in it a second time. So a member can
//! keep a [`History`]: for each recent term, the index at which it begins and a digest of its first entry
//! with data. In a correct cluster these are the same in all logs that have them.
//!
//! The leader appends its history to the context of its heartbeats, until the follower has echoed the current
//! version. A follower stops if its own history contradicts the leader's: see [`crate::Recovery::Diverged`].
//! A follower that runs etcd echoes the context without reading it.

use crate::types::{Entry, Index, Term};
use std::collections::VecDeque;

/// The number of terms that are kept. This many fit into a heartbeat's context, which has at most 1024 bytes.
const MAX_RUNS: usize = 30;

/// A summary of the last terms of a log: see [`crate::Raft::compare_logs`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// One run per term, oldest first. The term of the first run may have begun before that run's `first`
    /// index, so heartbeats omit the first run.
    runs: VecDeque<Run>,
    /// The index of the last entry that the history covers.
    last: Index,
    /// Grows with each change of `runs`.
    version: u64,
}

/// The part of a [`History`] that a leader sends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Terms {
    pub(crate) version: u64,
    pub(crate) runs: Vec<Run>,
}

/// A summary of the entries of one term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Run {
    pub(crate) term: Term,
    /// The index of the term's first entry.
    pub(crate) first: Index,
    /// The number of entries without data at the start of the term.
    pub(crate) empty: u64,
    /// The digest of the term's first entry with data, or zero if it has none.
    pub(crate) digest: u64,
}

impl Run {
    /// True if two runs of the same term cannot come from one log, because neither is a prefix of the other.
    fn contradicts(&self, other: &Run) -> bool {
        self.first != other.first
            || match (self.digest, other.digest) {
                (0, 0) => false,
                (0, _) => self.empty > other.empty,
                (_, 0) => other.empty > self.empty,
                _ => (self.empty, self.digest) != (other.empty, other.digest),
            }
    }
}

impl History {
    /// Adds an entry as it was written to the log. It replaces the entry at its index and all after that.
    pub fn push(&mut self, entry: &Entry) {
        self.truncate(entry.index);
        if entry.index != self.last.next() {
            self.runs.clear();
        }
        self.last = entry.index;
        if self.runs.back().is_none_or(|run| run.term != entry.term) {
            if self.runs.len() == MAX_RUNS {
                self.runs.pop_front();
            }
            self.runs.push_back(Run { term: entry.term, first: entry.index, empty: 0, digest: 0 });
        }
        if let Some(run) = self.runs.back_mut().filter(|run| run.digest == 0) {
            self.version += 1;
            match entry.data.is_empty() {
                true => run.empty += 1,
                false => run.digest = digest(&entry.data),
            }
        }
    }

    /// Replaces the log by a snapshot whose last entry has this index and term.
    pub fn restore(&mut self, index: Index, term: Term) {
        self.runs = [Run { term, first: index, empty: 1, digest: 0 }].into();
        self.last = index;
        self.version += 1;
    }

    /// Makes the history end with the entry at `index` and `term`. If the history does not have that entry,
    /// it is replaced by one that has only that entry.
    pub(crate) fn end_at(&mut self, index: Index, term: Term) {
        self.truncate(index.next());
        let has_entry = self.last == index && self.runs.back().is_some_and(|run| run.term == term);
        // At index 0 nothing is recorded: each initial member writes the first entries itself, so they need
        // not be equal.
        if !has_entry && index > Index(0) {
            self.restore(index, term);
        }
    }

    /// Removes the entry at `from` and all after it.
    fn truncate(&mut self, from: Index) {
        if from > self.last {
            return;
        }
        self.runs.retain(|run| run.first < from);
        // If the term's first entry with data is removed, only empty entries remain, and the digest is reset.
        if let Some(run) = self.runs.back_mut().filter(|run| run.first.0 + run.empty >= from.0) {
            (run.empty, run.digest) = (from.0 - run.first.0, 0);
        }
        self.last = Index(from.0.saturating_sub(1));
        self.version += 1;
    }

    /// What a heartbeat carries, unless the follower has echoed the current version.
    pub(crate) fn terms(&self, echoed: u64) -> Option<Terms> {
        let runs = self.runs.iter().skip(1).copied();
        (echoed != self.version).then(|| Terms { version: self.version, runs: runs.collect() })
    }

    /// True if `terms`, from a leader's heartbeat, prove that the leader's log has diverged from this
    /// member's log, which is committed up to `commit`. Two harmless differences prove nothing: the heartbeat
    /// may be old, and this log may have uncommitted entries that the leader will replace.
    pub(crate) fn contradicts(&self, terms: &Terms, commit: Index) -> bool {
        let Some(oldest) = self.runs.front() else { return false };
        terms.runs.iter().any(|theirs| {
            // The oldest run may have begun before its recorded index, so it conflicts only if the leader's
            // run begins even later.
            let had_two_leaders = theirs.term == oldest.term && oldest.first < theirs.first
                || self.runs.iter().skip(1).any(|own| own.term == theirs.term && own.contradicts(theirs));
            // Whether this log has another term at the index where the leader's run begins.
            let has_other_term = match self.runs.iter().rfind(|own| own.first <= theirs.first) {
                Some(own) => own.term != theirs.term,
                // Terms never fall along a log.
                None => oldest.term < theirs.term,
            };
            had_two_leaders || theirs.first <= commit && has_other_term
        })
    }
}

/// FNV-1a, and never zero. Members compare it, so it must not change.
fn digest(data: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    data.iter().fold(0xcbf2_9ce4_8422_2325, step).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::HeartbeatContext;
    use crate::rng::Rng;
    use crate::types::EntryKind;

    fn entry(index: usize, term: u64, data: &[u8]) -> Entry {
        Entry { term: Term(term), index: Index(index as u64), kind: EntryKind::Normal, data: data.into() }
    }

    fn history(log: &[Entry]) -> History {
        let mut history = History::default();
        log.iter().for_each(|entry| history.push(entry));
        history
    }

    fn contradicts(own: &History, leader: &[Entry], commit: usize) -> bool {
        history(leader).terms(0).is_some_and(|terms| own.contradicts(&terms, Index(commit as u64)))
    }

    /// Each term has one leader, which continues a prefix of an earlier leader's log. One member follows
    /// prefixes of them.
    #[test]
    fn logs_of_a_correct_cluster_never_contradict_each_other() {
        for seed in 0..100 {
            let mut rng = Rng::new(seed);
            let mut below = |limit: usize| rng.below(limit as u64) as usize;
            let mut logs = vec![vec![entry(1, 1, b"first")]];
            for term in 2..60 {
                let base = &logs[logs.len() - 1 - below(logs.len().min(2))];
                let mut log = base[..base.len() - below(base.len().min(3))].to_vec();
                for _ in 0..=below(4) {
                    log.push(entry(log.len() + 1, term, &[below(256) as u8][..below(2)]));
                }
                logs.push(log);
            }
            let mut own = History::default();
            let mut log = Vec::new();
            for _ in 0..60 {
                let [next, leader] = [(); 2].map(|()| {
                    let whole = &logs[below(logs.len())];
                    &whole[..whole.len() - below(whole.len().min(5))]
                });
                let common =
                    |one: &[Entry], two: &[Entry]| one.iter().zip(two).take_while(|(a, b)| a == b).count();
                let known = common(&log, next);
                if known < next.len() {
                    log = next.to_vec();
                    log[known..].iter().for_each(|entry| own.push(entry));
                }
                if let Some(last) = log.last().filter(|_| below(10) == 0) {
                    own.restore(last.index, last.term);
                }
                assert!(!contradicts(&own, leader, common(&log, leader)), "seed {seed}");
            }
        }
    }

    /// All pairs of short logs in which term 3 had two leaders. Commands have unique IDs, so no two are
    /// equal.
    #[test]
    fn two_leaders_of_a_term_are_detected_unless_one_log_is_a_prefix_of_the_other() {
        let logs = |command: &'static [u8]| {
            (1..3).flat_map(move |start| {
                (2..16_u32).map(move |pattern| {
                    let mut log: Vec<Entry> = (1..=start).map(|index| entry(index, 2, b"old")).collect();
                    for bit in 0..pattern.ilog2() {
                        log.push(entry(
                            log.len() + 1,
                            3,
                            if pattern >> bit & 1 == 1 { command } else { b"" },
                        ));
                    }
                    log
                })
            })
        };
        for (own, leader) in logs(b"a").flat_map(|own| logs(b"b").map(move |leader| (own.clone(), leader))) {
            let differ = own.iter().zip(&leader).any(|(ours, theirs)| ours != theirs);
            assert_eq!(contradicts(&history(&own), &leader, 0), differ, "{own:?} and {leader:?}");
        }
    }

    #[test]
    fn the_longest_history_fits_into_a_heartbeat() {
        let log: Vec<Entry> = (1..100).map(|index| entry(index, index as u64, b"x")).collect();
        let history = history(&log);
        let response = HeartbeatContext::Round { number: 7, terms: history.terms(0), synced: Some(Index(1)) };
        assert!((900..=1024).contains(&response.encode().len()));
        assert_eq!(history.terms(history.version), None);
    }
}
