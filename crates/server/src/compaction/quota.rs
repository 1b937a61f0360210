//! Warns before the quota is reached, and disarms its alarm when there is room again.
//!
//! A member that reaches its quota raises the alarm NOSPACE, which stops all writes. It disarms the alarm once it has
//! been well below the quota for a while. As in etcd, an operator may do so earlier.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::{AlarmRequest, AlarmType};

use crate::member::Member;
use crate::waiting::next_look;

/// The interval at which the store is compared with the quota.
const INTERVAL: Duration = Duration::from_secs(1);

/// The percentage of the quota at which there is a warning.
pub(crate) const WARN: u64 = 80;

/// The percentage of the quota below which the alarm is disarmed, and the time that the store must be below it.
const ROOM: u64 = 90;
const ROOM_FOR: Duration = Duration::from_secs(60);

/// Watches the quota until the member stops.
pub(crate) async fn monitor(member: &Arc<Member>) {
    let quota = member.quota();
    if quota == 0 {
        return;
    }
    let mut usage = Usage::default();
    loop {
        next_look(INTERVAL).await;
        let is_full =
            member.config().switches.as_ref().is_some_and(|dev| dev.is_full.load(Ordering::Acquire));
        let used = if is_full { quota } else { member.backend().size_in_use() };
        let raised =
            member.alarms().get(AlarmType::Nospace.into()).any(|alarm| alarm.member_id == member.id());
        match usage.check(Instant::now(), percent(used, quota), raised) {
            Check::Nothing => {}
            Check::Warn => tracing::warn!(
                "quota-size-bytes" = quota,
                "size-in-use-bytes" = used,
                "the database has reached {WARN}% of its quota; writes will be rejected at 100%"
            ),
            Check::Lower => lower(member, used).await,
        }
    }
}

/// The used percentage of the quota.
pub(crate) fn percent(used: u64, quota: u64) -> u64 {
    used.saturating_mul(100) / quota.max(1)
}

async fn lower(member: &Member, used: u64) {
    let alarm = AlarmRequest {
        member_id: member.id(),
        action: AlarmAction::Deactivate.into(),
        alarm: AlarmType::Nospace.into(),
    };
    match member.propose(alarm).await {
        Ok(Ok(_)) => {
            member.metrics().alarms_lowered.inc();
            tracing::info!(
                "quota-size-bytes" = member.quota(),
                "size-in-use-bytes" = used,
                "space is available again; cleared the NOSPACE alarm"
            );
        }
        // Both are tried again at the next check.
        Ok(Err(refused)) => tracing::warn!(?refused, "failed to clear the NOSPACE alarm"),
        Err(error) => tracing::warn!(%error, "failed to clear the NOSPACE alarm"),
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Check {
    Nothing,
    Warn,
    Lower,
}

/// The results of earlier checks.
#[derive(Default)]
struct Usage {
    warned: bool,
    /// Since when there has been room during the alarm.
    room_since: Option<Instant>,
}

impl Usage {
    fn check(&mut self, now: Instant, percent: u64, raised: bool) -> Check {
        if !raised || percent >= ROOM {
            self.room_since = None;
        } else if now.duration_since(*self.room_since.get_or_insert(now)) >= ROOM_FOR {
            return Check::Lower;
        }
        // The warning is repeated only after the store was clearly below the limit: a store that stays near it must not
        // log a line each second.
        let warn = percent >= WARN && !self.warned;
        self.warned = percent >= WARN || (self.warned && percent >= WARN - 5);
        if warn { Check::Warn } else { Check::Nothing }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alarm_is_cleared_after_a_minute_with_space() {
        let (mut usage, start) = (Usage::default(), Instant::now());
        let mut check =
            |second, percent, raised| usage.check(start + Duration::from_secs(second), percent, raised);
        assert_eq!(check(0, 100, true), Check::Warn);
        assert_eq!(check(1, 89, true), Check::Nothing);
        assert_eq!(check(60, 89, true), Check::Nothing);
        assert_eq!(check(60, 90, true), Check::Nothing, "the minute begins anew");
        assert_eq!(check(62, 10, true), Check::Nothing);
        assert_eq!(check(121, 10, true), Check::Nothing);
        assert_eq!(check(122, 10, true), Check::Lower);
        assert_eq!(check(123, 10, true), Check::Lower, "it was not lowered");
        assert_eq!(check(124, 10, false), Check::Nothing);
        assert_eq!(check(200, 10, true), Check::Nothing, "another alarm has its own minute");
    }

    #[test]
    fn each_time_the_quota_is_exceeded_there_is_one_warning() {
        let mut usage = Usage::default();
        let warned: Vec<u64> = [79, 80, 81, 79, 80, 76, 85, 74, 79, 80, 99]
            .into_iter()
            .filter(|percent| usage.check(Instant::now(), *percent, false) == Check::Warn)
            .collect();
        assert_eq!(warned, [80, 80]);
    }
}
