//! The snapshots that are being sent to other members: one at a time for each of them.
//!
//! ```text
//! raft asks for one ── Taking ──▶ Taken ── raft sends its message ──▶ Sending ──▶ end
//!                                                                        │
//!                                                                  raft gets the result
//! ```
//!
//! Raft may request another snapshot for a member before the present transfer has ended. That happens if the
//! member already has the present snapshot, but the leader's log no longer has the entries that follow it.
//! Such a request is ignored. Raft gets the result of the present transfer, and repeats its request if
//! necessary.
//!
//! Each attempt reads the whole state, which slows clients down. So a member that cannot store a snapshot,
//! perhaps because its disk is full, is not sent the next one at once. After two failures in a row, the
//! leader waits for half of the time since the first failure, up to a minute, and at least for as long as the
//! last attempt took.

use std::collections::BTreeMap;
use std::time::Duration;

use raft::{Index, NodeId};

/// The most members that are sent a snapshot at the same time. Raft repeats its requests for the others.
const MAX_TRANSFERS: usize = 4;

/// How long a taken snapshot waits for Raft to send it. If Raft still needs the snapshot, it sends it at
/// once.
const KEEP_UNSENT: Duration = Duration::from_secs(10);

/// The most that a series of failures delays an attempt.
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// A series of failures is over if no attempt begins within this time after the backoff has ended. That
/// happens if the member is down, because Raft then requests no snapshot for it.
const SERIES_GAP: Duration = Duration::from_secs(5);

/// The snapshots for other members. `State` is a view of the store, which costs disk space until it is
/// dropped.
pub(crate) struct Outgoing<State> {
    attempts: BTreeMap<NodeId, Attempt<State>>,
    /// For each member whose last attempt failed: the time of the first failure in the series, and the
    /// earliest time of the next attempt.
    failed: BTreeMap<NodeId, (Duration, Duration)>,
}

struct Attempt<State> {
    began: Duration,
    stage: Stage<State>,
}

enum Stage<State> {
    Taking,
    /// The snapshot is taken, but not sent yet.
    Taken {
        index: Index,
        state: State,
        since: Duration,
    },
    Sending,
}

/// The result of a request for a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestOutcome {
    /// The caller must take the snapshot.
    Begin,
    /// A snapshot for this member is being taken or sent, and Raft will get its result.
    InProgress,
    /// Too many snapshots are being sent.
    TooMany,
    /// The last snapshots for this member have failed, and the backoff has not passed yet.
    Backoff,
}

impl<State> Default for Outgoing<State> {
    fn default() -> Self {
        Outgoing { attempts: BTreeMap::new(), failed: BTreeMap::new() }
    }
}

impl<State> Outgoing<State> {
    /// Handles Raft's request for a snapshot for `to`.
    pub(crate) fn request(&mut self, to: NodeId, now: Duration) -> RequestOutcome {
        match self.attempts.get(&to).map(|attempt| &attempt.stage) {
            Some(Stage::Taking | Stage::Sending) => return RequestOutcome::InProgress,
            // Raft has not sent the waiting snapshot, or it would not request another. The new one replaces
            // it.
            Some(Stage::Taken { .. }) => {}
            None if self.failed.get(&to).is_some_and(|(_, next)| now < *next) => {
                return RequestOutcome::Backoff;
            }
            None if self.attempts.len() >= MAX_TRANSFERS => return RequestOutcome::TooMany,
            None => {}
        }
        self.attempts.insert(to, Attempt { began: now, stage: Stage::Taking });
        RequestOutcome::Begin
    }

    /// Keeps the snapshot at `index` until raft sends its message.
    pub(crate) fn taken(&mut self, to: NodeId, index: Index, state: State, now: Duration) {
        if let Some(attempt) = self.attempts.get_mut(&to) {
            attempt.stage = Stage::Taken { index, state, since: now };
        }
    }

    /// Ends an attempt.
    pub(crate) fn ended(&mut self, to: NodeId, arrived: bool, now: Duration) {
        let Some(Attempt { began, .. }) = self.attempts.remove(&to) else { return };
        let first_failure_at =
            self.failed.remove(&to).filter(|(_, next)| began <= *next + SERIES_GAP).map(|(since, _)| since);
        if !arrived {
            // The first failure causes no backoff, since the member may only have restarted.
            let backoff = first_failure_at.map_or(Duration::ZERO, |since| {
                (now.saturating_sub(since) / 2).min(MAX_BACKOFF).max(now.saturating_sub(began))
            });
            self.failed.insert(to, (first_failure_at.unwrap_or(now), now + backoff));
        }
    }

    /// The state for raft's message with the snapshot at `index`; none if there is no such snapshot.
    pub(crate) fn send(&mut self, to: NodeId, index: Index) -> Option<State> {
        let attempt = self.attempts.get_mut(&to)?;
        match std::mem::replace(&mut attempt.stage, Stage::Sending) {
            Stage::Taken { index: taken, state, .. } if taken == index => Some(state),
            // The waiting snapshot is older than the one that Raft wants to send.
            Stage::Taken { .. } => {
                self.attempts.remove(&to);
                None
            }
            other => {
                attempt.stage = other;
                None
            }
        }
    }

    /// Drops snapshots that raft has not sent in time: the receivers have caught up by the log, or another
    /// member leads.
    pub(crate) fn remove_stale(&mut self, now: Duration) {
        self.attempts.retain(|_, attempt| match attempt.stage {
            Stage::Taken { since, .. } => now.saturating_sub(since) <= KEEP_UNSENT,
            Stage::Taking | Stage::Sending => true,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);

    #[test]
    fn a_member_gets_one_snapshot_at_a_time() {
        let mut outgoing = Outgoing::default();
        let now = Duration::ZERO;
        assert_eq!(outgoing.request(A, now), RequestOutcome::Begin);
        assert_eq!(outgoing.request(A, now), RequestOutcome::InProgress, "one is being taken");
        outgoing.taken(A, Index(7), "a", now);
        assert_eq!(outgoing.send(A, Index(7)), Some("a"));
        assert_eq!(outgoing.request(A, now), RequestOutcome::InProgress, "one is on its way");
        assert_eq!(outgoing.send(A, Index(7)), None, "it is sent once");
        assert_eq!(outgoing.request(A, now), RequestOutcome::InProgress, "it is still on its way");
        outgoing.ended(A, true, now);
        assert_eq!(outgoing.request(A, now), RequestOutcome::Begin, "that one is over");
    }

    #[test]
    fn the_number_of_transfers_is_bounded() {
        let mut outgoing = Outgoing::<()>::default();
        let now = Duration::ZERO;
        for id in 1..=MAX_TRANSFERS as u64 {
            assert_eq!(outgoing.request(NodeId(id), now), RequestOutcome::Begin);
        }
        assert_eq!(outgoing.request(NodeId(99), now), RequestOutcome::TooMany);
        outgoing.ended(A, true, now);
        assert_eq!(outgoing.request(NodeId(99), now), RequestOutcome::Begin);
    }

    #[test]
    fn failed_snapshots_are_retried_with_backoff() {
        let mut outgoing = Outgoing::<()>::default();
        let start = Duration::ZERO;
        let after = |seconds| start + Duration::from_secs(seconds);
        let request = |outgoing: &mut Outgoing<()>, seconds| outgoing.request(A, after(seconds));
        assert_eq!(request(&mut outgoing, 0), RequestOutcome::Begin);
        outgoing.ended(A, false, after(60));
        assert_eq!(request(&mut outgoing, 60), RequestOutcome::Begin, "it may have been started again");
        outgoing.ended(A, false, after(90));
        assert_eq!(request(&mut outgoing, 119), RequestOutcome::Backoff, "30 s for nothing");
        assert_eq!(
            outgoing.request(NodeId(2), after(119)),
            RequestOutcome::Begin,
            "another member does not wait"
        );
        assert_eq!(request(&mut outgoing, 120), RequestOutcome::Begin);
        outgoing.ended(A, false, after(121));
        assert_eq!(request(&mut outgoing, 151), RequestOutcome::Backoff);
        assert_eq!(request(&mut outgoing, 152), RequestOutcome::Begin);
        outgoing.ended(A, true, after(182));
        assert_eq!(request(&mut outgoing, 182), RequestOutcome::Begin, "the last one arrived");
        outgoing.ended(A, false, after(200));
        assert_eq!(request(&mut outgoing, 200), RequestOutcome::Begin, "this was the first failure since");
    }

    #[test]
    fn the_backoff_of_refused_snapshots_grows_to_a_minute() {
        let mut outgoing = Outgoing::<()>::default();
        let mut attempts = |seconds: std::ops::Range<u64>| {
            let begun = seconds.map(Duration::from_secs).filter(|now| {
                let outcome = outgoing.request(A, *now);
                outgoing.ended(A, false, *now);
                outcome == RequestOutcome::Begin
            });
            begun.count()
        };
        assert!(attempts(0..600) < 25);
        assert_eq!(attempts(600..1200), 10);
        assert_eq!(attempts(2000..2002), 2, "a later failure begins a new series");
    }

    #[test]
    fn a_snapshot_that_raft_does_not_send_is_dropped() {
        let mut outgoing = Outgoing::default();
        let start = Duration::ZERO;
        let state = std::rc::Rc::new(());
        let uses = || std::rc::Rc::strong_count(&state) - 1;
        outgoing.request(A, start);
        outgoing.taken(A, Index(7), std::rc::Rc::clone(&state), start);
        outgoing.remove_stale(start + KEEP_UNSENT);
        assert_eq!(uses(), 1);
        outgoing.remove_stale(start + KEEP_UNSENT + Duration::from_secs(1));
        assert_eq!(uses(), 0);
        // It sends another one than was taken.
        outgoing.request(A, start);
        outgoing.taken(A, Index(7), std::rc::Rc::clone(&state), start);
        assert_eq!(outgoing.send(A, Index(8)), None);
        assert_eq!(uses(), 0);
        assert_eq!(outgoing.request(A, start), RequestOutcome::Begin);
    }
}
