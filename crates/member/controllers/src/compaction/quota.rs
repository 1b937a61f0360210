//! Warns before the quota is reached, and disarms its alarm when there is room again.
//!
//! A member that reaches its quota raises the alarm NOSPACE, which stops all writes. It disarms the alarm
//! once its database has been well below the quota for a while. It then also disarms the alarms of members
//! that are no longer in the cluster, as after a removal or a restore. As in etcd, an operator may disarm an
//! alarm earlier.

use std::collections::BTreeMap;
use std::time::Duration;

use api::etcdserverpb::AlarmType;
use api::etcdserverpb::alarm_request::AlarmAction;
use api::key_range::KeyRange;
use apply::Cluster;

use crate::local::{alarmed_members, set_alarm};
use crate::{CompactionHost, Measurement, sleep_until_aligned_tick};

/// The interval at which the store is compared with the quota.
const INTERVAL: Duration = Duration::from_secs(1);

/// The interval at which the tenants are compared with their quotas.
const TENANT_INTERVAL: Duration = Duration::from_secs(10);

/// The percentage of a quota at which there is a warning.
pub const WARN: u64 = api::tenants::WARN_PERCENT.unsigned_abs();

/// The store has room again below this percentage of the quota. The alarm is disarmed once that has lasted
/// for `ROOM_DURATION`.
pub const ROOM: u64 = 90;
/// How long the store must stay below [`ROOM`]. The text of `cairn status` promises "a minute", so change
/// both together.
const ROOM_DURATION: Duration = Duration::from_secs(60);

/// Monitors the quota. It runs without a quota too, since the alarm of an earlier start may still be raised.
pub(crate) async fn monitor(member: &impl CompactionHost) {
    let quota = member.engine().shared().quota.limit().filter(|quota| *quota > 0).unwrap_or(u64::MAX);
    let mut usage = QuotaState::default();
    loop {
        sleep_until_aligned_tick(member, INTERVAL).await;
        // The host can declare the database full whatever its size, so that the alarm stays.
        let used = if member.counts_as_full() { quota } else { member.engine().backend().size_in_use() };
        let raised = clearable(alarmed_members(member, AlarmType::Nospace), member.id(), &member.cluster());
        match usage.check(member.now(), percent(used, quota), !raised.is_empty()) {
            QuotaAction::Nothing => {}
            QuotaAction::Warn => tracing::warn!(
                "quota-size-bytes" = quota,
                "size-in-use-bytes" = used,
                "the database has reached {WARN}% of its quota; writes will be rejected at 100%"
            ),
            QuotaAction::ClearAlarm if planted::is("nospace-stays") => {}
            QuotaAction::ClearAlarm => {
                // One alarm is cleared at each check.
                match set_alarm(member, AlarmType::Nospace, raised[0], AlarmAction::Deactivate).await {
                    Ok(()) => {
                        member.measure(Measurement::NospaceCleared);
                        tracing::info!(
                            "quota-size-bytes" = quota,
                            "size-in-use-bytes" = used,
                            "space is available again; cleared the NOSPACE alarm"
                        );
                    }
                    // The next check retries.
                    Err(error) => tracing::warn!(%error, "failed to clear the NOSPACE alarm"),
                }
            }
        }
    }
}

/// Logs a warning for each tenant that comes near its quota.
pub(crate) async fn monitor_tenants(member: &impl CompactionHost) {
    let mut states: BTreeMap<String, QuotaState> = BTreeMap::new();
    loop {
        sleep_until_aligned_tick(member, TENANT_INTERVAL).await;
        let mut before = std::mem::take(&mut states);
        for tenant in member.cluster().tenancy.tenants().iter() {
            let used = member.store().sizes(&KeyRange::prefix(&tenant.prefix)).bytes;
            let (name, mut state) = before
                .remove_entry(&tenant.name)
                .unwrap_or_else(|| (tenant.name.clone(), QuotaState::default()));
            if state.check(member.now(), percent(used, tenant.quota), false) == QuotaAction::Warn {
                tracing::warn!(
                    tenant = name,
                    "quota-size-bytes" = tenant.quota,
                    "size-in-use-bytes" = used,
                    "a tenant has reached {WARN}% of its quota; its new keys will be rejected at 100%"
                );
            }
            states.insert(name, state);
        }
    }
}

/// Of the members with an alarm, those for which the member `own` may clear it: itself, and those that the
/// cluster does not have. An alarm for member ID 0 was raised by an operator, and stays.
pub fn clearable(mut alarmed: Vec<u64>, own: u64, cluster: &Cluster) -> Vec<u64> {
    let is_gone = |id: &u64| {
        if planted::is("restored-alarm-stays") {
            cluster.removed.contains(id)
        } else {
            *id != 0 && !cluster.members.contains_key(id)
        }
    };
    alarmed.retain(|id| *id == own || is_gone(id));
    alarmed
}

/// The used percentage of the quota.
pub fn percent(used: u64, quota: u64) -> u64 {
    u64::try_from(u128::from(used) * 100 / u128::from(quota.max(1))).unwrap_or(u64::MAX)
}

#[derive(Debug, PartialEq, Eq)]
enum QuotaAction {
    Nothing,
    Warn,
    ClearAlarm,
}

/// The results of earlier checks.
#[derive(Default)]
struct QuotaState {
    /// Whether the warning was logged, and the usage has not fallen more than five points below [`WARN`]
    /// since.
    has_warned: bool,
    /// The time since which the store has been below [`ROOM`] while the alarm is raised.
    room_since: Option<Duration>,
}

impl QuotaState {
    /// Decides what to do at a usage of `percent`. `raised` is true if there is an alarm that this member may
    /// clear.
    fn check(&mut self, now: Duration, percent: u64, raised: bool) -> QuotaAction {
        if !raised || percent >= ROOM {
            self.room_since = None;
        } else if now - *self.room_since.get_or_insert(now) >= ROOM_DURATION {
            return QuotaAction::ClearAlarm;
        }
        // The warning is repeated only after the usage was more than five points below `WARN`: a usage that
        // hovers around `WARN` must not log a line each second.
        let warn = percent >= WARN && !self.has_warned;
        self.has_warned = percent >= WARN || (self.has_warned && percent >= WARN - 5);
        if warn { QuotaAction::Warn } else { QuotaAction::Nothing }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alarm_is_cleared_after_a_minute_with_space() {
        let mut usage = QuotaState::default();
        let start = Duration::ZERO;
        let mut check =
            |second, percent, raised| usage.check(start + Duration::from_secs(second), percent, raised);
        assert_eq!(check(0, 100, true), QuotaAction::Warn);
        assert_eq!(check(1, 89, true), QuotaAction::Nothing);
        assert_eq!(check(60, 89, true), QuotaAction::Nothing);
        assert_eq!(check(60, 90, true), QuotaAction::Nothing, "the minute begins anew");
        assert_eq!(check(62, 10, true), QuotaAction::Nothing);
        assert_eq!(check(121, 10, true), QuotaAction::Nothing);
        assert_eq!(check(122, 10, true), QuotaAction::ClearAlarm);
        assert_eq!(check(123, 10, true), QuotaAction::ClearAlarm, "it was not lowered");
        assert_eq!(check(124, 10, false), QuotaAction::Nothing);
        assert_eq!(check(200, 10, true), QuotaAction::Nothing, "another alarm has its own minute");
    }

    #[test]
    fn alarms_of_other_members_and_operators_are_not_cleared() {
        let members = [1, 2].map(|id| (id, apply::Member { id, ..apply::Member::default() }));
        let cluster = Cluster { members: members.into(), removed: [3].into(), ..Cluster::default() };
        assert_eq!(clearable(vec![0, 1, 2, 3, 4], 1, &cluster), [1, 3, 4]);
    }

    #[test]
    fn each_time_the_quota_is_exceeded_there_is_one_warning() {
        let mut usage = QuotaState::default();
        let has_warned: Vec<u64> = [79, 80, 81, 79, 80, 76, 85, 74, 79, 80, 99]
            .into_iter()
            .filter(|percent| usage.check(Duration::ZERO, *percent, false) == QuotaAction::Warn)
            .collect();
        assert_eq!(has_warned, [80, 80]);
    }
}
