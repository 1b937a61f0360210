//! Delays appends to a follower, so that several are sent as one message.
//!
//! A leader sends new entries at once, and then another append with the commit index. Under load more entries
//! follow within milliseconds, and each append costs the follower a wake-up, a sync and a response. So an
//! append may wait for the next one, for [`MAX_DELAY`] at most, and is merged with it. This happens only if
//! the last two appends with entries were [`MAX_GAP`] apart or less, so an idle cluster's followers and their
//! watchers see every change without delay. In addition, one of these must hold:
//!
//! - A quorum exists without this peer (`raft::Raft::can_defer_append`), and the entries are not the peer's
//!   own proposals ([`AppendBatcher::note_proposal`]).
//! - The append has no entries, and the peer does not wait for its commit index, either for a proposal or for
//!   a read.
//!
//! An *announcement* is a heartbeat with the index that the leader has synced (`raft::Body::announced`), from
//! which the follower derives the commit index. A leader sends it in place of an append without entries, so
//! it is delayed like such an append.
//!
//! Raft allows these delays, since messages may be late, and an append without new entries may be lost.
//! Appends keep their order, or the peer would reject them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use raft::{Body, Index, Message};

/// The longest delay of an append.
pub(crate) const MAX_DELAY: Duration = Duration::from_millis(4);

/// If the last two appends with entries were at most this far apart, another one is expected soon.
const MAX_GAP: Duration = Duration::from_millis(2);

// An append waits for long enough to be joined with the expected one.
const _: () = assert!(MAX_GAP.as_micros() < MAX_DELAY.as_micros());

/// Delays appends to one peer, so that they can be joined with the next ones.
#[derive(Debug, Default)]
pub struct AppendBatcher {
    /// The delayed append, and the end of its delay.
    waiting: Option<(Message, Instant)>,
    /// The delayed announcement, and the end of its delay.
    announcement: Option<(Message, Instant)>,
    /// The time of the last append with entries. `entries_gap` is the time between the last two.
    entries: Option<Instant>,
    entries_gap: Option<Duration>,
    /// True if the peer has made a proposal whose entry was not sent to it yet.
    has_proposed: bool,
    /// Commit indexes that the peer waits for, in order.
    awaited: VecDeque<Index>,
    /// The highest commit index that was sent to the peer. The message with it may have been lost.
    sent_commit: Index,
}

impl AppendBatcher {
    /// Accepts a message for the peer, and adds to `ready` what must be sent now: the message itself unless
    /// it is delayed, and any delayed message that cannot wait longer. `can_defer` is true if a quorum exists
    /// without this peer.
    pub fn add(&mut self, message: Message, can_defer: bool, now: Instant, ready: &mut Vec<Message>) {
        if let Some(index) = message.body.announced() {
            let until = self.announcement.take().map_or(now + MAX_DELAY, |(_, until)| until);
            self.announcement = Some((message, until));
            if !self.expects_more() || self.is_awaited(index) {
                self.send_waiting(ready);
            }
            return;
        }
        match &message.body {
            Body::Append { prev_index, entries, commit, .. } => {
                let should_delay = match entries.last() {
                    // If the append begins below the commit index, the peer is behind, and needs the entries
                    // at once.
                    Some(last) => self.note_entries(last.index, now) && can_defer && prev_index >= commit,
                    None => self.expects_more() && !self.is_awaited(*commit),
                };
                // The append is merged into the delayed one and keeps that deadline. If the new append does
                // not continue the delayed one, the delayed one is sent first.
                let (message, until) = match self.waiting.take() {
                    None => (message, now + MAX_DELAY),
                    Some((mut first, until)) => match merge(&mut first, message) {
                        None => (first, until),
                        Some(message) => {
                            self.send(first, ready);
                            (message, now + MAX_DELAY)
                        }
                    },
                };
                if should_delay {
                    self.waiting = Some((message, until));
                } else {
                    self.send(message, ready);
                }
                return;
            }
            // A heartbeat can replace a delayed append without entries.
            Body::Heartbeat { commit, .. } => {
                self.waiting.take_if(|(first, _)| !has_entries(first) && commit_of(first) <= Some(*commit));
            }
            // A linearizable read at the peer waits until the peer has applied this index.
            Body::ReadIndexResponse { index, .. } => {
                self.send_waiting(ready);
                if self.sent_commit < *index && self.awaited.back().is_none_or(|last| last < index) {
                    self.awaited.push_back(*index);
                }
            }
            _ => {}
        }
        self.send(message, ready);
    }

    /// Records an append with entries up to `last`. Returns true if it may be delayed.
    fn note_entries(&mut self, last: Index, now: Instant) -> bool {
        self.entries_gap = self.entries.map(|before| now.saturating_duration_since(before));
        self.entries = Some(now);
        // If the peer has forwarded a proposal, these entries are assumed to contain it, although it may only
        // come with a later append.
        let has_own = std::mem::take(&mut self.has_proposed);
        if has_own {
            self.awaited.push_back(last);
        }
        !has_own && self.expects_more()
    }

    /// Records that the peer has forwarded a proposal, whose client waits on that peer.
    pub fn note_proposal(&mut self) {
        self.has_proposed = true;
    }

    /// The end of the present delay, if a message is delayed.
    pub fn due(&self) -> Option<Instant> {
        self.waiting.iter().chain(&self.announcement).map(|(_, until)| *until).min()
    }

    /// Adds the delayed messages to `ready` if a delay has ended.
    pub fn release(&mut self, now: Instant, ready: &mut Vec<Message>) {
        if self.due().is_some_and(|until| until <= now) {
            self.send_waiting(ready);
        }
    }

    fn send_waiting(&mut self, ready: &mut Vec<Message>) {
        if let Some((message, _)) = self.waiting.take() {
            self.send(message, ready);
        }
        if let Some((message, _)) = self.announcement.take() {
            self.send(message, ready);
        }
    }

    fn send(&mut self, message: Message, ready: &mut Vec<Message>) {
        if let Some(commit) = commit_of(&message) {
            self.sent_commit = self.sent_commit.max(commit);
            // This message makes a delayed announcement of the same or a lower index unnecessary.
            self.announcement.take_if(|(delayed, _)| commit_of(delayed) <= Some(commit));
            while self.awaited.front().is_some_and(|index| *index <= commit) {
                self.awaited.pop_front();
            }
        }
        ready.push(message);
    }

    /// Whether appends with entries follow each other so closely that another one is likely soon.
    fn expects_more(&self) -> bool {
        self.entries_gap.is_some_and(|entries_gap| entries_gap <= MAX_GAP)
    }

    /// Whether `commit` reaches an index that the peer waits for.
    fn is_awaited(&self, commit: Index) -> bool {
        self.awaited.front().is_some_and(|index| *index <= commit)
    }
}

/// Merges `next` into the append `first`. Returns `next` unchanged if it does not continue `first`.
fn merge(first: &mut Message, next: Message) -> Option<Message> {
    let (Body::Append { prev_index, entries, commit, .. }, Body::Append { prev_index: after, .. }) =
        (&mut first.body, &next.body)
    else {
        return Some(next);
    };
    let last = entries.last().map_or(*prev_index, |entry| entry.index);
    if first.term != next.term || last != *after {
        return Some(next);
    }
    if let Body::Append { entries: more, commit: later, .. } = next.body {
        entries.extend(more);
        *commit = later.max(*commit);
    }
    None
}

fn has_entries(message: &Message) -> bool {
    matches!(&message.body, Body::Append { entries, .. } if !entries.is_empty())
}

/// The index up to which a leader's message lets the peer commit.
fn commit_of(message: &Message) -> Option<Index> {
    match &message.body {
        Body::Append { commit, .. } | Body::Heartbeat { commit, .. } => {
            message.body.announced().or(Some(*commit))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use raft::{Entry, EntryKind, NodeId, Term};

    use super::*;

    fn message(body: Body) -> Message {
        Message { to: NodeId(1), from: NodeId(2), term: Term(1), body }
    }

    fn append(last: u64, commit: u64, entries: u64) -> Message {
        let entry =
            |index| Entry { term: Term(1), index: Index(index), kind: EntryKind::Normal, data: [].into() };
        let entries: Vec<_> = (last - entries + 1..=last).map(entry).collect();
        let prev_index = Index(last - entries.len() as u64);
        message(Body::Append { prev_index, prev_term: Term(1), entries, commit: Index(commit) })
    }

    fn heartbeat(commit: u64) -> Message {
        message(Body::Heartbeat { commit: Index(commit), context: [].into() })
    }

    impl AppendBatcher {
        fn take(&mut self, message: Message, now: Instant) -> Vec<Message> {
            let mut ready = Vec::new();
            self.add(message, false, now, &mut ready);
            ready
        }

        fn add_deferrable(&mut self, message: Message, now: Instant) -> Vec<Message> {
            let mut ready = Vec::new();
            self.add(message, true, now, &mut ready);
            ready
        }

        fn after(&mut self, now: Instant) -> Vec<Message> {
            let mut ready = Vec::new();
            self.release(now, &mut ready);
            ready
        }
    }

    /// Two appends with entries 500 us apart, at index 1 and 2, and the time after them.
    fn busy() -> (AppendBatcher, Instant) {
        let mut batcher = AppendBatcher::default();
        let start = Instant::now();
        assert_eq!(batcher.add_deferrable(append(1, 0, 1), start), [append(1, 0, 1)], "nothing is known yet");
        let now = start + Duration::from_micros(500);
        assert_eq!(batcher.take(append(2, 0, 1), now), [append(2, 0, 1)]);
        (batcher, now)
    }

    #[test]
    fn a_commit_index_is_sent_with_the_next_entries() {
        let (mut batcher, now) = busy();
        assert_eq!(batcher.take(append(2, 2, 0), now), []);
        assert!(batcher.due().is_some());
        assert_eq!(batcher.after(now + MAX_DELAY / 2), [], "not yet");
        assert_eq!(batcher.take(append(3, 2, 1), now), [append(3, 2, 1)]);
        assert_eq!(batcher.due(), None, "all is said");
    }

    #[test]
    fn deferrable_entries_wait_for_the_next_ones() {
        let (mut batcher, now) = busy();
        assert_eq!(batcher.add_deferrable(append(3, 2, 1), now), []);
        assert_eq!(batcher.take(append(3, 3, 0), now), []);
        assert_eq!(batcher.add_deferrable(append(4, 3, 1), now), []);
        assert_eq!(batcher.take(append(5, 4, 1), now), [append(5, 4, 3)], "as if they had come together");
        assert_eq!(batcher.due(), None);
        assert_eq!(batcher.add_deferrable(append(6, 4, 1), now), []);
        assert_eq!(batcher.take(append(6, 5, 0), now), []);
        assert_eq!(batcher.after(now + MAX_DELAY / 2), [], "not yet");
        assert_eq!(batcher.after(now + MAX_DELAY), [append(6, 5, 1)]);
    }

    #[test]
    fn an_append_that_does_not_continue_the_last_one_is_sent_after_it() {
        let (mut batcher, now) = busy();
        assert_eq!(batcher.add_deferrable(append(4, 2, 1), now), []);
        assert_eq!(batcher.take(append(3, 2, 1), now), [append(4, 2, 1), append(3, 2, 1)], "one before");
        assert_eq!(batcher.add_deferrable(append(5, 2, 1), now), []);
        assert_eq!(batcher.take(append(7, 2, 1), now), [append(5, 2, 1), append(7, 2, 1)], "a gap");
        assert_eq!(batcher.add_deferrable(append(8, 2, 1), now), []);
        let later = Message { term: Term(2), ..append(9, 2, 1) };
        assert_eq!(batcher.take(later.clone(), now), [append(8, 2, 1), later], "another term");
    }

    #[test]
    fn old_entries_are_not_deferred() {
        let (mut batcher, now) = busy();
        assert_eq!(batcher.add_deferrable(append(4, 4, 2), now), [append(4, 4, 2)]);
    }

    #[test]
    fn no_append_waits_longer_than_the_limit() {
        let (mut batcher, now) = busy();
        assert_eq!(batcher.take(append(2, 1, 0), now), []);
        assert_eq!(batcher.take(append(2, 2, 0), now + MAX_DELAY / 2), [], "the newer one stands for both");
        assert_eq!(batcher.after(now + MAX_DELAY), [append(2, 2, 0)]);
        assert_eq!(batcher.due(), None);
    }

    #[test]
    fn a_heartbeat_replaces_a_waiting_commit_index() {
        let (mut batcher, now) = busy();
        batcher.take(append(2, 2, 0), now);
        assert_eq!(batcher.take(heartbeat(1), now), [heartbeat(1)]);
        assert!(batcher.due().is_some(), "that said less");
        assert_eq!(batcher.take(heartbeat(2), now), [heartbeat(2)]);
        assert_eq!(batcher.due(), None);
        batcher.add_deferrable(append(3, 2, 1), now);
        assert_eq!(batcher.take(heartbeat(2), now), [heartbeat(2)]);
        assert!(batcher.due().is_some(), "it does not stand for entries");
    }

    #[test]
    fn appends_are_not_deferred_at_a_low_rate() {
        let (mut batcher, now) = busy();
        let now = now + 2 * MAX_GAP;
        assert_eq!(batcher.add_deferrable(append(3, 2, 1), now), [append(3, 2, 1)]);
        assert_eq!(batcher.take(append(3, 3, 0), now), [append(3, 3, 0)], "the last two were far apart");
    }

    #[test]
    fn appends_that_the_peer_waits_for_are_not_deferred() {
        let (mut batcher, now) = busy();
        batcher.note_proposal();
        assert_eq!(batcher.take(append(2, 2, 0), now), [], "this is not what it proposed");
        assert_eq!(batcher.add_deferrable(append(3, 2, 1), now), [append(3, 2, 1)], "this is");
        assert_eq!(batcher.take(append(4, 2, 1), now), [append(4, 2, 1)]);
        assert_eq!(batcher.add_deferrable(append(5, 2, 1), now), []);
        assert_eq!(batcher.take(append(5, 3, 0), now), [append(5, 3, 1)], "and what waited before it");
        assert_eq!(batcher.take(append(5, 4, 0), now), [], "it has heard of its own");
    }

    #[test]
    fn commits_that_a_read_needs_are_not_deferred() {
        let (mut batcher, now) = busy();
        let response = |index| {
            let context = [].into();
            message(Body::ReadIndexResponse { index: Index(index), context })
        };
        assert_eq!(batcher.add_deferrable(append(3, 2, 1), now), []);
        assert_eq!(batcher.take(append(3, 3, 0), now), []);
        assert_eq!(batcher.take(response(3), now), [append(3, 3, 1), response(3)]);
        assert_eq!(batcher.take(response(3), now), [response(3)], "it is on its way");
        assert_eq!(batcher.take(response(4), now), [response(4)]);
        assert_eq!(
            batcher.take(append(5, 4, 0), now),
            [append(5, 4, 0)],
            "the commit comes after the answer"
        );
        assert_eq!(batcher.take(append(5, 5, 0), now), []);
    }

    #[test]
    fn an_announcement_waits_like_a_commit_index() {
        let synced = |index: u64| {
            let context = [&b"synced"[..], &index.to_be_bytes()].concat().into();
            message(Body::Heartbeat { commit: Index(0), context })
        };
        let (mut batcher, now) = busy();
        assert_eq!(AppendBatcher::default().take(synced(1), now), [synced(1)], "not at a low rate");
        assert_eq!(batcher.take(synced(1), now), []);
        assert_eq!(batcher.take(append(3, 1, 1), now), [append(3, 1, 1)]);
        assert_eq!(batcher.due(), None, "the commit index replaces it");
        assert_eq!(batcher.take(synced(2), now), []);
        assert_eq!(batcher.take(synced(3), now + MAX_DELAY / 2), []);
        assert_eq!(batcher.after(now + MAX_DELAY), [synced(3)]);
        batcher.note_proposal();
        batcher.take(append(4, 1, 1), now);
        assert_eq!(batcher.take(synced(4), now), [synced(4)], "the peer waits for it");
    }

    #[test]
    fn other_messages_are_sent_at_once() {
        let (mut batcher, now) = busy();
        batcher.take(append(2, 2, 0), now);
        let other = message(Body::TimeoutNow);
        assert_eq!(batcher.take(other.clone(), now), [other]);
        assert!(batcher.due().is_some());
    }
}
