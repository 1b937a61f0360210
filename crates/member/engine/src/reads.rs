//! The linearizable reads of one shard, and the rounds that they share.
//!
//! A read that arrives during a round waits for the next one, since only a round that starts after a read arrived may
//! confirm it. A round that failed, or was lost on its way to the leader, is started again with another number, for the
//! reads that still wait.

use std::time::Duration;

use raft::ReadId;

use crate::error::Error;
use crate::waiter::Waiter;

/// The time after which a round counts as lost (etcd's figure).
pub(crate) const LOST: Duration = Duration::from_millis(500);

/// The longest delay of a round while more reads arrive.
const MAX_DEFERRAL: Duration = Duration::from_millis(2);

/// The reads of the present round and of the next one. `R` is the reader; times are of a monotonic clock.
pub(crate) struct Reads<R> {
    /// The number of the last round.
    last: u64,
    /// Since when each read waits for the next round.
    waiting: Vec<(Duration, R)>,
    round: Option<Round<R>>,
    /// Set after a round that failed: the next one does not start at once.
    pause: bool,
    /// While a round is delayed: since when, and the number of reads at the last call.
    deferring: Option<(Duration, usize)>,
}

/// The present round.
struct Round<R> {
    id: ReadId,
    asked: Duration,
    readers: Vec<(Duration, R)>,
}

impl<R> Default for Reads<R> {
    fn default() -> Self {
        Self { last: 0, waiting: Vec::new(), round: None, pause: false, deferring: None }
    }
}

impl<R: Waiter<Result<(), Error>>> Reads<R> {
    /// Adds a read.
    pub(crate) fn join(&mut self, reader: R, now: Duration) {
        self.waiting.push((now, reader));
    }

    /// True if there are no reads.
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.round.is_none()
    }

    /// True if a round may begin.
    pub(crate) fn waits(&self) -> bool {
        self.round.is_none() && !self.pause && !self.waiting.is_empty()
    }

    /// True if the round should begin when the thread's other tasks have run: more reads have joined it since the last
    /// call, so more may follow. A round that other members confirm costs as much as several reads. A single read is
    /// never delayed.
    pub(crate) fn defers_round(&mut self, now: Duration) -> bool {
        let waiting = self.waiting.len();
        let (since, before) = self.deferring.unwrap_or((now, 1));
        let goes_on = waiting > before && now.saturating_sub(since) < MAX_DEFERRAL;
        self.deferring = goes_on.then_some((since, waiting));
        goes_on
    }

    /// Starts a round for all reads that wait, unless there is one already. Its id has the shard in the low 8 bits.
    pub(crate) fn start(&mut self, shard: usize, now: Duration) -> Option<ReadId> {
        if !self.waits() {
            return None;
        }
        self.last += 1;
        let id = ReadId(self.last << 8 | shard as u64);
        self.round = Some(Round { id, asked: now, readers: std::mem::take(&mut self.waiting) });
        Some(id)
    }

    /// Ends a round. Ignored unless it is the present one.
    pub(crate) fn finish(&mut self, id: ReadId, result: Result<(), Error>) {
        let Some(round) = self.round.take_if(|round| round.id == id) else { return };
        if result.is_ok() {
            round.readers.into_iter().for_each(|(_, reader)| reader.complete(Ok(())));
            return;
        }
        // There is no leader at the moment.
        self.pause |= !round.readers.is_empty();
        self.ask_again(round.readers);
    }

    /// Gives up the present round if it is as old as `timeout`. True if a round may begin.
    pub(crate) fn give_up(&mut self, now: Duration, timeout: Duration) -> bool {
        let lost = self.round.take_if(|round| now.saturating_sub(round.asked) >= timeout);
        self.ask_again(lost.map(|round| round.readers).unwrap_or_default());
        self.waits()
    }

    /// Puts these reads before those that came later, and forgets all whose clients have disconnected.
    fn ask_again(&mut self, readers: Vec<(Duration, R)>) {
        self.waiting.splice(0..0, readers);
        self.forget(|_, reader| reader.is_cancelled());
    }

    /// Ends the pause after a round that failed; true if there was one.
    pub(crate) fn resume(&mut self) -> bool {
        std::mem::take(&mut self.pause)
    }

    /// Ends reads that have waited longer than `limit`. `changed` is the time of the last change of leader.
    ///
    /// etcd answers a read with `leader changed` at each change, so that its client repeats it. Here the member repeats
    /// it, with the same guarantees, and returns that error only if there is no result in time.
    pub(crate) fn expire(&mut self, now: Duration, limit: Duration, changed: Option<Duration>) {
        for error in [Error::LeaderChanged, Error::Timeout] {
            let goes = |since: Duration| {
                let is_due = error == Error::Timeout || changed.is_some_and(|changed| changed > since);
                is_due && now.saturating_sub(since) > limit
            };
            for reader in self.forget(|since, _| goes(since)) {
                reader.complete(Err(error));
            }
        }
    }

    /// Removes the readers for which `goes` is true, given when they arrived; and the present round if no reader is
    /// left, so that the next one can start.
    fn forget(&mut self, mut goes: impl FnMut(Duration, &mut R) -> bool) -> Vec<R> {
        let mut goes = |(since, reader): &mut (Duration, R)| goes(*since, reader);
        let mut gone: Vec<(Duration, R)> = self.waiting.extract_if(.., &mut goes).collect();
        if let Some(round) = &mut self.round {
            gone.extend(round.readers.extract_if(.., goes));
            if round.readers.is_empty() {
                self.round = None;
            }
        }
        gone.into_iter().map(|(_, reader)| reader).collect()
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
        let first = reads.start(3, NOW).unwrap();
        assert_eq!(first.0 & 0xff, 3);
        let during = join(&mut reads, NOW);
        assert_eq!(reads.start(3, NOW), None, "one round at a time");
        reads.finish(first, Ok(()));
        assert_eq!((before.result(), during.result()), (Some(Ok(())), None));
        let second = reads.start(3, NOW).unwrap();
        assert!(second > first);
        reads.finish(first, Ok(()));
        assert_eq!(during.result(), None, "an answer to an old round is no answer");
        reads.finish(second, Ok(()));
        assert_eq!(during.result(), Some(Ok(())));
        assert_eq!(reads.start(3, NOW), None, "nobody waits");
    }

    #[test]
    fn a_lost_round_is_retried_with_a_new_id() {
        let mut reads = Reads::default();
        let before = join(&mut reads, NOW);
        let first = reads.start(0, NOW).unwrap();
        assert!(!reads.give_up(NOW, LOST), "not yet");
        let during = join(&mut reads, NOW);
        assert!(reads.give_up(LOST, LOST));
        let second = reads.start(0, LOST).unwrap();
        reads.finish(first, Ok(()));
        assert_eq!((before.result(), during.result()), (None, None), "it came too late");
        reads.finish(second, Ok(()));
        assert_eq!((before.result(), during.result()), (Some(Ok(())), Some(Ok(()))));
    }

    #[test]
    fn reads_of_disconnected_clients_are_not_retried() {
        let mut reads = Reads::default();
        let patient = join(&mut reads, NOW);
        join(&mut reads, NOW).cancel();
        let first = reads.start(0, NOW).unwrap();
        reads.finish(first, Err(Error::NoLeader));
        assert_eq!(reads.start(0, NOW), None, "not at once");
        assert!(reads.resume() && reads.waits());
        let second = reads.start(0, NOW).unwrap();
        reads.finish(first, Ok(()));
        assert_eq!(patient.result(), None);
        reads.finish(second, Ok(()));
        assert_eq!(patient.result(), Some(Ok(())));
        // A round for nobody is not asked for again either.
        join(&mut reads, NOW).cancel();
        assert!(reads.start(0, NOW).is_some());
        assert!(!reads.give_up(LOST, LOST) && !reads.waits());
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
        let lost = reads.start(0, AT(0)).unwrap();
        let third = join(&mut reads, AT(6));
        reads.expire(AT(8), LIMIT, None);
        assert_eq!(first.result(), Some(Err(Error::Timeout)));
        assert_eq!(second.result(), None);
        reads.expire(AT(11), LIMIT, Some(AT(2)));
        assert_eq!(second.result(), Some(Err(Error::Timeout)), "the leader is the one that it asked first");
        let next = reads.start(0, AT(0)).expect("a round that nobody waits for holds nobody up");
        reads.finish(lost, Ok(()));
        assert_eq!(third.result(), None);
        reads.finish(next, Ok(()));
        assert_eq!(third.result(), Some(Ok(())));
        let fourth = join(&mut reads, AT(12));
        reads.expire(AT(20), LIMIT, Some(AT(13)));
        assert_eq!(fourth.result(), Some(Err(Error::LeaderChanged)));
    }
}
