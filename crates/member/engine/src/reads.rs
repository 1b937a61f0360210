//! The linearizable reads of one shard, and the rounds that they share.
//!
//! A round is one ReadIndex request. Any round that starts after a read arrived may confirm that read,
//! however late its result is. So rounds may overlap, and no round is ever canceled: if one has failed or
//! seems lost, another is started in addition.

use std::time::Duration;

use raft::ReadId;

use crate::error::Error;
use crate::waiter::Waiter;

/// The time after which a round without a result is followed by another one (etcd's figure).
pub(crate) const REPEAT_AFTER: Duration = Duration::from_millis(500);

/// The longest delay of a round while more reads arrive.
const MAX_DEFERRAL: Duration = Duration::from_millis(2);

/// The shortest time between the starts of two overlapping rounds. If the other members respond faster than
/// this, rounds never overlap, and each round serves all reads that arrived during the previous one.
const MIN_GAP: Duration = Duration::from_millis(4);

/// Limits the overlapping rounds to about this number: the gap between two rounds is at least the oldest
/// read's wait divided by it.
const OVERLAP: u32 = 16;

/// The reads that wait. `R` is the handle through which a read gets its result. Times are from a monotonic
/// clock.
pub(crate) struct Reads<R> {
    /// The waiting reads, in the order of their arrival.
    waiting: Vec<Read<R>>,
    /// The number of the last round.
    last: u64,
    /// When the last round began, while its result is outstanding.
    outstanding_since: Option<Duration>,
    /// Set after a round that failed: the next one waits for a call of [`Reads::repeat`].
    is_paused: bool,
    /// While a round is delayed: when the delay began, and how many reads waited for that round at the last
    /// call of [`Reads::defers_round`].
    deferring: Option<(Duration, usize)>,
}

struct Read<R> {
    since: Duration,
    /// The first round that starts after this read has arrived.
    round: u64,
    reader: R,
}

impl<R> Default for Reads<R> {
    fn default() -> Self {
        Self { waiting: Vec::new(), last: 0, outstanding_since: None, is_paused: false, deferring: None }
    }
}

impl<R: Waiter<Result<(), Error>>> Reads<R> {
    /// Adds a read.
    pub(crate) fn join(&mut self, reader: R, now: Duration) {
        self.waiting.push(Read { since: now, round: self.last + 1, reader });
    }

    /// True if there are no reads.
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// The time from which the next round may begin, if one is needed.
    pub(crate) fn due(&self) -> Option<Duration> {
        let oldest = self.waiting.first()?;
        let newest = self.waiting.last()?;
        match self.outstanding_since {
            _ if self.is_paused => None,
            None => Some(Duration::ZERO),
            // The outstanding round covers every waiting read.
            Some(_) if newest.round <= self.last => None,
            Some(outstanding_since) => Some(
                outstanding_since + MIN_GAP.max(outstanding_since.saturating_sub(oldest.since) / OVERLAP),
            ),
        }
    }

    /// The number of waiting reads that `round` *covers*: those that arrived before it began, and that its
    /// result can therefore confirm.
    fn covered_by(&self, round: u64) -> usize {
        self.waiting.partition_point(|read| read.round <= round)
    }

    /// True if the round should wait until the thread's other tasks have run: more reads have joined since
    /// the last call, so more may follow. Batching pays, since a round that other members confirm costs as
    /// much as several reads. A single read is never delayed.
    pub(crate) fn defers_round(&mut self, now: Duration) -> bool {
        let waiting = self.waiting.len() - self.covered_by(self.last);
        // The first call compares with 1, so that a single read is not delayed.
        let (since, before) = self.deferring.unwrap_or((now, 1));
        let keeps_deferring = waiting > before && now.saturating_sub(since) < MAX_DEFERRAL;
        self.deferring = keeps_deferring.then_some((since, waiting));
        keeps_deferring
    }

    /// Starts a round for all reads that wait. Its id has the shard in the low 8 bits.
    pub(crate) fn start(&mut self, shard: usize, now: Duration) -> ReadId {
        self.last += 1;
        self.outstanding_since = Some(now);
        ReadId(self.last << 8 | shard as u64)
    }

    /// Handles the result of a round.
    pub(crate) fn finish(&mut self, id: ReadId, result: Result<(), Error>) {
        let round = id.0 >> 8;
        assert!(round <= self.last, "round {round} has ended, but {} is the last one that began", self.last);
        // Planted: late-round-ignored.
        if result.is_ok() && (round == self.last || !planted::is("late-round-ignored")) {
            let confirmed = self.covered_by(round);
            self.waiting.drain(..confirmed).for_each(|read| read.reader.complete(Ok(())));
        }
        // The result of the last round is no longer outstanding.
        self.outstanding_since.take_if(|_| round == self.last);
        // If reads that the last round covered are still waiting after its result, that round has failed for
        // lack of a leader. The next round then waits for [`Reads::repeat`].
        self.is_paused = (self.is_paused || round == self.last) && self.covered_by(self.last) > 0;
    }

    /// Allows another round if the last one has failed or is as old as `after`, and forgets the reads of
    /// clients that have disconnected. True if a round is needed.
    pub(crate) fn repeat(&mut self, now: Duration, after: Duration) -> bool {
        self.is_paused = false;
        self.outstanding_since.take_if(|outstanding_since| now.saturating_sub(*outstanding_since) >= after);
        self.waiting.retain(|read| !read.reader.is_cancelled());
        self.due().is_some()
    }

    /// Ends reads that have waited longer than `limit`. `changed` is the time of the last change of leader.
    ///
    /// etcd fails a read with `leader changed` at each change, so that its client retries. Here the member
    /// retries, with the same guarantees, and returns that error only if there is no result in time.
    pub(crate) fn expire(&mut self, now: Duration, limit: Duration, changed: Option<Duration>) {
        let late = self.waiting.partition_point(|read| now.saturating_sub(read.since) > limit);
        for Read { since, reader, .. } in self.waiting.drain(..late) {
            let has_changed = changed.is_some_and(|changed| changed > since);
            reader.complete(Err(if has_changed { Error::LeaderChanged } else { Error::Timeout }));
        }
        self.waiting.shrink_to(2 * self.waiting.len());
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::waiter::tests::TestWaiter;

    type Client = TestWaiter<Result<(), Error>>;

    const LIMIT: Duration = Duration::from_secs(7);
    const NOW: Duration = Duration::ZERO;
    const AT: fn(u64) -> Duration = Duration::from_secs;

    fn join(reads: &mut Reads<Client>, now: Duration) -> Client {
        let client = Client::default();
        reads.join(client.clone(), now);
        client
    }

    #[test]
    fn a_round_confirms_only_reads_that_came_before_it() {
        let mut reads = Reads::default();
        let before = join(&mut reads, NOW);
        let first = reads.start(3, NOW);
        assert_eq!((first.0 & 0xff, reads.due()), (3, None));
        let during = join(&mut reads, NOW);
        assert_eq!(reads.due(), Some(MIN_GAP));
        reads.finish(first, Ok(()));
        assert_eq!((before.result(), during.result(), reads.due()), (Some(Ok(())), None, Some(NOW)));
        let second = reads.start(3, NOW);
        reads.finish(first, Ok(()));
        assert_eq!(during.result(), None, "an answer to an old round is no answer");
        reads.finish(second, Ok(()));
        assert_eq!((during.result(), reads.due()), (Some(Ok(())), None));
    }

    #[test]
    fn a_slow_round_is_repeated_and_either_result_counts() {
        for answered in 0..2 {
            let mut reads = Reads::default();
            let read = join(&mut reads, NOW);
            let first = reads.start(0, NOW);
            assert!(!reads.repeat(NOW, REPEAT_AFTER), "not yet");
            assert!(reads.repeat(REPEAT_AFTER, REPEAT_AFTER));
            let rounds = [first, reads.start(0, REPEAT_AFTER)];
            reads.finish(rounds[1 - answered], Err(Error::NoLeader));
            assert_eq!(read.result(), None);
            reads.finish(rounds[answered], Ok(()));
            assert_eq!(read.result(), Some(Ok(())));
            join(&mut reads, REPEAT_AFTER);
            assert_eq!(reads.due(), Some(NOW), "the next read does not wait");
        }
    }

    #[test]
    fn few_rounds_overlap_while_none_ends() {
        let mut reads = Reads::default();
        for now in (0..7_000).map(Duration::from_millis) {
            join(&mut reads, now);
            if reads.due().unwrap() <= now {
                reads.start(0, now);
            }
        }
        assert!((50..100).contains(&reads.last), "{}", reads.last);
    }

    #[test]
    fn reads_of_disconnected_clients_are_not_retried() {
        let mut reads = Reads::default();
        let read = join(&mut reads, NOW);
        let first = reads.start(0, NOW);
        reads.finish(first, Err(Error::NoLeader));
        assert_eq!(reads.due(), None, "not at once");
        assert!(reads.repeat(NOW, REPEAT_AFTER));
        read.cancel();
        assert!(!reads.repeat(NOW, REPEAT_AFTER));
    }

    #[test]
    fn a_round_is_deferred_while_reads_join_it_up_to_a_limit() {
        let mut reads = Reads::default();
        let join = |reads: &mut Reads<Client>, count| (0..count).for_each(|_| drop(join(reads, NOW)));
        join(&mut reads, 1);
        assert!(!reads.defers_round(NOW), "one alone does not wait");
        join(&mut reads, 1);
        assert!(reads.defers_round(NOW));
        join(&mut reads, 5);
        assert!(reads.defers_round(NOW));
        assert!(!reads.defers_round(NOW), "no more have come");
        assert!(reads.defers_round(NOW));
        join(&mut reads, 1);
        assert!(!reads.defers_round(MAX_DEFERRAL), "it has waited for long enough");
    }

    #[test]
    fn each_read_has_its_own_timeout() {
        let mut reads = Reads::default();
        let first = join(&mut reads, AT(0));
        let second = join(&mut reads, AT(3));
        let lost = reads.start(0, AT(3));
        let third = join(&mut reads, AT(6));
        reads.expire(AT(8), LIMIT, None);
        assert_eq!(first.result(), Some(Err(Error::Timeout)));
        assert_eq!(second.result(), None);
        reads.expire(AT(11), LIMIT, Some(AT(2)));
        assert_eq!(second.result(), Some(Err(Error::Timeout)), "the leader is the one that it asked first");
        let next = reads.start(0, AT(11));
        reads.finish(lost, Ok(()));
        assert_eq!(third.result(), None);
        reads.finish(next, Ok(()));
        assert_eq!(third.result(), Some(Ok(())));
        let fourth = join(&mut reads, AT(12));
        reads.expire(AT(20), LIMIT, Some(AT(13)));
        assert_eq!(fourth.result(), Some(Err(Error::LeaderChanged)));
    }
}
