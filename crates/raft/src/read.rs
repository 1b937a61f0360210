//! Reads that wait for a read index.
//!
//! A leader may respond to a read with its commit index once it knows that no other leader could have
//! committed anything before the read arrived: a quorum must respond to a heartbeat that was sent after the
//! read arrived (thesis §6.4). All waiting reads share one such round. Rounds are numbered, and numbers are
//! never used again, so a late response confirms the rounds up to its own and none after it. Rounds overlap,
//! so no read waits for the round of another. Every heartbeat repeats the newest round until it is confirmed.
//!
//! A new leader does not know the commit index until the first entry of its term is committed. Reads wait for
//! that.

use crate::message::Context;
use crate::types::{Index, NodeId, ReadId};
use std::collections::VecDeque;

/// The origin of a read: this member, or another one with its context.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Requester {
    Own(ReadId),
    Other(NodeId, Context),
}

#[derive(Debug)]
struct Round {
    number: u64,
    index: Index,
    requesters: Vec<Requester>,
}

#[derive(Debug)]
pub(crate) struct ReadQueue {
    /// Reads that wait for the next round.
    waiting: Vec<Requester>,
    rounds: VecDeque<Round>,
    /// The number of the newest round.
    newest: u64,
    /// The number of reads in `waiting` and in `rounds`.
    held: usize,
    limit: usize,
}

impl ReadQueue {
    /// An empty queue for at most `limit` reads. `newest` is the number of the last round of this member's
    /// previous queue, so that no number is used twice.
    pub(crate) fn new(newest: u64, limit: usize) -> ReadQueue {
        ReadQueue { waiting: Vec::new(), rounds: VecDeque::new(), newest, held: 0, limit }
    }

    /// Adds a read, or returns it if too many wait.
    pub(crate) fn add(&mut self, requester: Requester) -> Result<(), Requester> {
        if self.held >= self.limit {
            return Err(requester);
        }
        self.held += 1;
        self.waiting.push(requester);
        Ok(())
    }

    /// True if a round should start now.
    pub(crate) fn wants_round(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Starts a round, even if no read waits, and returns its number. `index` becomes the read index of the
    /// waiting reads.
    pub(crate) fn start_round(&mut self, index: Index) -> u64 {
        self.newest += 1;
        let requesters = std::mem::take(&mut self.waiting);
        self.rounds.push_back(Round { number: self.newest, index, requesters });
        self.newest
    }

    /// The number of the newest round ever started.
    pub(crate) fn newest(&self) -> u64 {
        self.newest
    }

    /// True if a round up to `number` has not ended.
    pub(crate) fn is_waiting_for(&self, number: u64) -> bool {
        self.rounds.front().is_some_and(|round| round.number <= number)
    }

    /// The number in heartbeats: that of the newest round, if one is under way.
    pub(crate) fn context(&self) -> Option<u64> {
        (!self.rounds.is_empty()).then_some(self.newest)
    }

    /// Completes the rounds up to `number`, which a quorum has confirmed. `commit` is the leader's commit
    /// index.
    ///
    /// Followers can commit announced entries by themselves (`shortcuts.rs`). A round's index covers such
    /// entries, and so may be above `commit`. Such a round waits until `commit` reaches its index, because a
    /// reader with an uncommitted index could wait for an entry that the next leader lacks.
    ///
    /// The round need not wait if `none_was_ahead` returns true for its number. No follower had then
    /// committed beyond `commit` when the round began, so `commit` serves as its read index.
    pub(crate) fn confirm(
        &mut self,
        number: u64,
        commit: Index,
        none_was_ahead: impl Fn(u64) -> bool,
        mut respond: impl FnMut(Requester, Index),
    ) {
        let is_covered = |round: &Round| round.index <= commit || none_was_ahead(round.number);
        while self.rounds.front().is_some_and(|round| round.number <= number && is_covered(round)) {
            let Some(round) = self.rounds.pop_front() else { break };
            self.held -= round.requesters.len();
            for requester in round.requesters {
                respond(requester, round.index.min(commit));
            }
        }
    }

    /// All reads that have no response yet.
    pub(crate) fn into_requesters(self) -> impl Iterator<Item = Requester> {
        self.rounds.into_iter().flat_map(|round| round.requesters).chain(self.waiting)
    }

    pub(crate) fn len(&self) -> usize {
        self.held
    }
}
