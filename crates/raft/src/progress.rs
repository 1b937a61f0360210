//! What a leader knows about one other member, and how much it may send there.
//!
//! ```text
//!            matching ack                    falls behind the log's begin
//!   Probe ------------------> Replicate ------------------+
//!     ^  one message at a time    |  window of messages   v
//!     +---- rejection, lost ------+                    Snapshot
//!     +---- arrived, failed, timed out, or an ack reaches our log --+
//! ```
//!
//! `matched < next` always, and within a term `matched` goes back only if the member reports lost entries.
//!
//! An append without a response may be lost, or only slow. So a leader that suspects a loss does not resend
//! the entries at once. It sends an empty append after them, whose response shows whether they have arrived.

use crate::message::Body;
use crate::shortcuts::Announced;
use crate::timing::Latency;
use crate::types::{Entry, Index, NodeId, Term};
use std::collections::VecDeque;

/// How appends are sent to a follower.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Flow {
    /// One append at a time. The next append waits for a response to the previous append or to a heartbeat.
    Probe {
        /// True while the next append must wait for a response.
        waiting: bool,
        /// An append at this position was sent, and may still be on its way.
        sent: bool,
        /// Set after a rejection that reported the follower's term.
        search: Option<Search>,
    },
    /// Without waiting for responses, as much as the window holds.
    Replicate {
        window: Window,
        /// True if entries that were sent seem to be lost, so that an empty append must be sent to check
        /// that.
        check_lost: bool,
    },
    /// No appends are sent while a snapshot is being made or sent.
    Snapshot {
        /// The snapshot's index; `None` while it is being made.
        sent: Option<Index>,
        /// Ticks since the snapshot was requested, or since it was sent.
        ticks: u64,
    },
}

/// The search on disk for the last entry before `next` that can match the follower's log. It goes back in
/// steps that double, and then bisects.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Search {
    /// The highest term that the follower's entries before `next` can have.
    term: Term,
    /// The lower bound: this entry's term is at most `term`, or the disk has dropped the entry.
    low: Index,
    /// How many entries the next read goes back.
    step: u64,
}

/// Appends that are not acknowledged.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Window {
    /// The index and term of the last entry of each append, and its bytes.
    sent: VecDeque<(Index, Term, usize)>,
    bytes: usize,
}

impl Window {
    fn add(&mut self, last: &Entry, bytes: usize) {
        self.sent.push_back((last.index, last.term, bytes));
        self.bytes += bytes;
    }

    fn free_to(&mut self, index: Index) {
        while let Some((last, _, bytes)) = self.sent.front().copied()
            && last <= index
        {
            self.sent.pop_front();
            self.bytes -= bytes;
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.sent.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

/// Bounds of a [`Window`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct WindowLimit {
    pub(crate) messages: usize,
    pub(crate) bytes: usize,
}

#[derive(Debug)]
pub(crate) struct Progress {
    pub(crate) matched: Index,
    pub(crate) next: Index,
    pub(crate) flow: Flow,
    /// The index of the last snapshot for this member, or a lower bound while that is being made.
    pub(crate) snapshot: Index,
    /// The commit index last sent.
    pub(crate) commit_sent: Index,
    /// The stable index that was announced to this member, up to which it may commit by itself.
    pub(crate) announced: Announced,
    /// True if the member has responded since the last check of the quorum.
    pub(crate) active: bool,
    /// Ticks since the member's last response.
    pub(crate) silent: u64,
    /// The time that entries need to become durable on this member.
    pub(crate) latency: Latency,
    /// The newest read round in a response.
    pub(crate) round: u64,
    /// The version of the leader's summary of terms ([`crate::History`]) that the member has echoed last.
    /// Heartbeats carry the summary until this is current.
    pub(crate) compared: u64,
    /// The entries after this one are being read from the disk.
    pub(crate) reading: Option<Index>,
    /// True if a loss was already suspected in this heartbeat interval. This limits the checks to one per
    /// interval, since read rounds can cause any number of further heartbeats within it.
    pub(crate) suspected: bool,
}

impl Progress {
    /// The progress of a member of which nothing is known. `next` is a guess.
    pub(crate) fn new(next: Index, active: bool) -> Progress {
        Progress {
            matched: Index(0),
            next: next.max(Index(1)),
            flow: Flow::Probe { waiting: false, sent: false, search: None },
            snapshot: Index(0),
            commit_sent: Index(0),
            announced: Announced::default(),
            active,
            silent: u64::MAX,
            latency: Latency::default(),
            round: 0,
            compared: 0,
            reading: None,
            suspected: false,
        }
    }

    /// Handles the acknowledgement of the log up to `index`. Returns true if it is new.
    pub(crate) fn acknowledge(&mut self, index: Index, log_begin: Index) -> bool {
        let is_new = index > self.matched;
        if is_new {
            self.matched = index;
            self.next = self.next.max(index.next());
        }
        match &mut self.flow {
            // `index` need not be new: a member that already has everything responds to a probe with its old
            // index. But the response must be for the probed position. Any other may be the reply to a
            // message of an earlier term, which only reports the member's term.
            Flow::Probe { .. } if is_new || index == self.matched && self.next == index.next() => {
                self.replicate();
                true
            }
            // The log in memory has all entries after `matched`, so the snapshot is no longer needed.
            Flow::Snapshot { .. } if is_new && self.matched >= log_begin => {
                self.replicate();
                true
            }
            // The snapshot arrived, but the log in memory begins later by now: another one is needed.
            Flow::Snapshot { sent: Some(sent), .. } if is_new && self.matched >= *sent => {
                self.probe();
                true
            }
            Flow::Replicate { window, .. } => {
                window.free_to(index);
                is_new
            }
            _ => is_new,
        }
    }

    /// Handles the rejection of an append whose previous entry was `prev`. `hint` is the last index at which
    /// the follower's log may match. A leader's entry with a term above `term` cannot match there or earlier;
    /// `term` is 0 if the follower has not reported it. Returns false if the rejection is outdated.
    pub(crate) fn reject(&mut self, prev: Index, hint: Index, term: Term) -> bool {
        match self.flow {
            Flow::Replicate { .. } if prev > self.matched => {
                self.probe();
                true
            }
            Flow::Probe { .. } if self.next.prev() == prev => {
                // The follower rejects an index that it has acknowledged. It would reject the same append
                // again and again, so the next one waits for a heartbeat.
                let waiting = prev == self.matched;
                let search = (term > Term(0)).then_some(Search { term, low: self.matched, step: 0 });
                self.next = prev.min(hint.next()).max(self.matched.next());
                self.commit_sent = self.commit_sent.min(self.next.prev());
                self.flow = Flow::Probe { waiting, sent: false, search };
                true
            }
            _ => false,
        }
    }

    /// The entry after which the disk is to be read.
    pub(crate) fn next_read(&self) -> Index {
        let high = self.next.prev();
        let Flow::Probe { search: Some(search), .. } = &self.flow else { return high };
        Index(high.0 - search.step.min((high.0 - search.low.0) / 2))
    }

    /// Narrows the search with the term at [`Progress::next_read`], if the disk has it. Returns true if the
    /// next append follows that entry.
    pub(crate) fn narrow(&mut self, term: Option<Term>) -> bool {
        let index = self.next_read();
        if let Flow::Probe { search: Some(search), .. } = &mut self.flow {
            // Planted: probe-entry-by-entry. If the term at `index` is still too high to match, the search
            // goes further back. Otherwise `index` is the new lower bound.
            if index > search.low && term > Some(search.term) && !crate::planted::is("probe-entry-by-entry") {
                (self.next, search.step) = (index, search.step.saturating_mul(2).max(1));
            } else {
                search.low = index;
            }
        }
        self.next.prev() == index
    }

    pub(crate) fn replicate(&mut self) {
        self.next = self.matched.next();
        self.flow = Flow::Replicate { window: Window::default(), check_lost: false };
    }

    /// Starts again after the last index that is known to match.
    pub(crate) fn probe(&mut self) {
        self.next = self.matched.next();
        self.commit_sent = self.commit_sent.min(self.matched);
        self.flow = Flow::Probe { waiting: false, sent: false, search: None };
    }

    /// Forgets all acknowledgements. The next append finds out where the member's log ends.
    pub(crate) fn forget_matched(&mut self) {
        self.compared = 0;
        if self.matched == Index(0) {
            return;
        }
        if !matches!(self.flow, Flow::Snapshot { .. }) {
            self.probe();
        }
        (self.matched, self.commit_sent) = (Index(0), Index(0));
    }

    /// Waits for a snapshot, which the host makes of the state at `applied` or a later one.
    pub(crate) fn await_snapshot(&mut self, applied: Index) {
        self.snapshot = applied;
        self.flow = Flow::Snapshot { sent: None, ticks: 0 };
    }

    /// The host has reported that the snapshot at `index` arrived. The append after the next heartbeat
    /// verifies that.
    pub(crate) fn snapshot_arrived(&mut self, index: Index) {
        self.next = self.matched.max(index).next();
        self.flow = Flow::Probe { waiting: true, sent: false, search: None };
    }

    /// The snapshot was lost. The next attempt waits for a heartbeat's response.
    pub(crate) fn snapshot_lost(&mut self) {
        self.probe();
        self.flow = Flow::Probe { waiting: true, sent: false, search: None };
    }

    /// Makes the append after `next - 1`, and records that it is sent. A repeated probe leaves the entries
    /// out.
    pub(crate) fn append(&mut self, prev_term: Term, mut entries: Vec<Entry>, commit: Index) -> Body {
        let prev_index = self.next.prev();
        self.commit_sent = commit;
        match &mut self.flow {
            Flow::Probe { waiting, sent, .. } => {
                *waiting = true;
                if std::mem::replace(sent, true) {
                    entries.clear();
                }
            }
            Flow::Replicate { window, check_lost } => {
                *check_lost = false;
                if let Some(last) = entries.last() {
                    self.next = last.index.next();
                    window.add(last, entries.iter().map(Entry::size).sum());
                }
            }
            Flow::Snapshot { .. } => unreachable!("appends are not sent beside a snapshot"),
        }
        Body::Append { prev_index, prev_term, entries, commit }
    }

    /// The term of the entry before `next`, if that entry is in flight.
    pub(crate) fn term_in_flight(&self) -> Option<Term> {
        let Flow::Replicate { window, .. } = &self.flow else { return None };
        window.sent.back().map(|(_, term, _)| *term)
    }

    /// True if entries, a probe or a snapshot may be sent now. Otherwise only an empty append may.
    pub(crate) fn has_room(&self, limit: WindowLimit) -> bool {
        match &self.flow {
            Flow::Probe { waiting, .. } => !waiting,
            Flow::Replicate { window, .. } => window.len() < limit.messages && window.bytes() < limit.bytes,
            Flow::Snapshot { .. } => false,
        }
    }

    /// True if an append must be sent even without entries.
    pub(crate) fn wants_empty(&self, commit: Index) -> bool {
        match &self.flow {
            Flow::Probe { waiting, .. } => !waiting,
            // A follower cannot use a commit index beyond the entries that it was sent.
            Flow::Replicate { check_lost, .. } => {
                let announced = if self.announced.is_ignored { Index(0) } else { self.announced.index };
                let known = self.commit_sent.max(announced);
                *check_lost || commit > known && known < self.next.prev()
            }
            Flow::Snapshot { .. } => false,
        }
    }

    /// The member has responded to a heartbeat, so messages arrive again. If it still lacks entries, an
    /// append follows.
    pub(crate) fn heartbeat_echoed(&mut self, last: Index) {
        self.active = true;
        match &mut self.flow {
            _ if self.suspected => return,
            Flow::Probe { waiting, .. } => *waiting = false,
            Flow::Replicate { check_lost, .. } if self.matched < last => *check_lost = true,
            _ => return,
        }
        self.suspected = true;
    }

    pub(crate) fn check(&self, id: NodeId, last: Index) {
        let Progress { matched, next, .. } = self;
        assert!(matched < next, "member {:x}: next {next} is not above matched {matched}", id.0);
        assert!(*matched <= last, "member {:x} matched {matched} beyond the leader's {last}", id.0);
    }
}
