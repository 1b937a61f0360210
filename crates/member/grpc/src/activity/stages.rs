//! Divides the time of a slow call among its *stages*: waiting for memory or a turn, the disk, the quorum,
//! applying, reading, and sending to the client.

use std::time::Duration;

use api::Method;
use api::cairnpb::Stages;
use service::CallTimes;

/// The time in each stage, as in [`Stages`]. Their sum is the time of the call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct StageTimes {
    pub(super) waiting: Duration,
    pub(super) disk: Duration,
    pub(super) quorum: Duration,
    pub(super) applying: Duration,
    pub(super) reading: Duration,
    pub(super) sending: Duration,
}

impl StageTimes {
    /// Divides a call that arrived at `began` and lasted `took`. The result counts the wait for this member's
    /// own WAL as part of `quorum`.
    pub(super) fn of(method: Method, began: Duration, took: Duration, times: &CallTimes) -> StageTimes {
        let mut left = took;
        // Assigns time to a stage, but no more than is left, because the measured waits can overlap.
        let mut take = |time: Duration| {
            let taken = time.min(left);
            left -= taken;
            taken
        };
        // When the call began to wait for the quorum, and when the quorum had agreed.
        let (admitted, agreed) = times.quorum.unwrap_or((began, began));
        let quorum = take(agreed.saturating_sub(admitted));
        let disk = take(times.disk);
        // `times.client` is the wait for the client to read the response.
        let sending = take(times.client);
        // A write waits for its turn and for the disk before it is proposed, so `before_quorum` includes
        // those waits. A read waits for them after its read round.
        let before_quorum = admitted.saturating_sub(began);
        // `times.turn` is the wait for memory or for a turn.
        let waiting = take(match times.has_proposed {
            true => before_quorum.saturating_sub(disk).max(times.turn),
            false => before_quorum + times.turn,
        });
        let mut stages = StageTimes { waiting, disk, quorum, sending, ..StageTimes::default() };
        // The unassigned time belongs to the stage in which the call has ended.
        let last_stage = match times.quorum {
            Some(_) if times.has_proposed => &mut stages.applying,
            Some(_) => &mut stages.reading,
            None if times.is_throttled => &mut stages.waiting,
            None if works_by_itself(method) => &mut stages.reading,
            // The call has failed or was canceled before the other members responded.
            None => &mut stages.quorum,
        };
        *last_stage += left;
        stages
    }

    pub(super) fn add(&mut self, other: &StageTimes) {
        self.waiting += other.waiting;
        self.disk += other.disk;
        self.quorum += other.quorum;
        self.applying += other.applying;
        self.reading += other.reading;
        self.sending += other.sending;
    }

    pub(super) fn in_seconds(&self) -> Stages {
        Stages {
            waiting: self.waiting.as_secs_f64(),
            disk: self.disk.as_secs_f64(),
            quorum: self.quorum.as_secs_f64(),
            applying: self.applying.as_secs_f64(),
            reading: self.reading.as_secs_f64(),
            sending: self.sending.as_secs_f64(),
        }
    }
}

/// Whether the calls of a method spend their time on local work that [`CallTimes`] does not record. That time
/// counts as reading.
fn works_by_itself(method: Method) -> bool {
    use Method::{Authenticate, Defragment, Hash, HashKV, RangeStream};
    matches!(method, Authenticate | Defragment | Hash | HashKV | RangeStream)
}

#[cfg(test)]
mod tests {
    use testkit::Random;

    use super::*;

    #[test]
    fn the_stages_add_up_to_the_time_of_the_call() {
        let mut random = Random::new(1);
        for _ in 0..10_000 {
            let [began, took, turn, disk, client, admitted, agreed] =
                [(); 7].map(|()| Duration::from_millis(random.below(100)));
            let times = CallTimes {
                turn,
                disk,
                client,
                is_throttled: random.one_in(2),
                quorum: random.one_in(2).then_some((admitted, agreed)),
                has_proposed: random.one_in(2),
            };
            let stages = StageTimes::of(random.pick(Method::ALL), began, took, &times);
            let StageTimes { waiting, disk, quorum, applying, reading, sending } = stages;
            assert_eq!(waiting + disk + quorum + applying + reading + sending, took, "{times:?}");
        }
    }

    #[test]
    fn a_write_that_is_canceled_has_waited_for_the_quorum() {
        let millis = Duration::from_millis;
        let times = CallTimes { turn: millis(10), ..CallTimes::default() };
        let expected = StageTimes { waiting: millis(10), quorum: millis(90), ..StageTimes::default() };
        assert_eq!(StageTimes::of(Method::Put, millis(5), millis(100), &times), expected);
    }
}
