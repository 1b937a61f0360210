//! The rules of `--backup-retention`, which decide which full backups are kept. The increments after a full
//! backup are kept with it.

use std::collections::BTreeSet;
use std::fmt;
use std::iter::repeat_n;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::schedule::seconds;

const DAY: i64 = 86_400;

/// The retention rules. A full backup stays if any rule keeps it, and the newest one always stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    /// How many of the newest full backups are kept.
    pub newest: usize,
    /// The rule `all=`: every point in time is kept until it is this many seconds of uptime old.
    pub all: i64,
    /// For how many days the last full backup of each day is kept.
    #[serde(rename = "daily")]
    pub days: usize,
    /// For how many weeks the last full backup of each week is kept.
    #[serde(rename = "weekly")]
    pub weeks: usize,
}

impl Default for Retention {
    /// Keeps the five newest backups, every point in time of two days, seven daily backups and four weekly
    /// ones.
    fn default() -> Retention {
        Retention { newest: 5, all: 2 * DAY, days: 7, weeks: 4 }
    }
}

impl FromStr for Retention {
    type Err = Error;

    /// Parses a number of full backups, such as `5`, or rules, such as `all=2d,daily=7,weekly=4`.
    fn from_str(text: &str) -> Result<Retention, Error> {
        let wrong = || {
            let form = "give a number of full backups, such as 5, or rules, such as all=2d,daily=7,weekly=4";
            Error::Settings(format!("{text:?} is not a valid retention policy: {form}"))
        };
        let mut kept = Retention { newest: 1, all: 0, days: 0, weeks: 0 };
        if let Ok(newest) = text.trim().parse() {
            return if newest == 0 { Err(wrong()) } else { Ok(Retention { newest, ..kept }) };
        }
        for rule in text.split(',') {
            let (name, value) = rule.trim().split_once('=').ok_or_else(wrong)?;
            let number = || value.parse::<usize>().map_err(|_| wrong());
            match name {
                "newest" => kept.newest = number()?.max(1),
                "all" => kept.all = seconds(value).ok_or_else(wrong)?,
                "daily" => kept.days = number()?,
                "weekly" => kept.weeks = number()?,
                _ => return Err(wrong()),
            }
        }
        Ok(kept)
    }
}

impl fmt::Display for Retention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Retention { newest, all, days, weeks } = self;
        let units = [(DAY, 'd'), (3_600, 'h'), (60, 'm')];
        let (unit, symbol) = units.into_iter().find(|(unit, _)| all % unit == 0).unwrap_or((1, 's'));
        let all = if *all > 0 { format!(",all={}{symbol}", all / unit) } else { String::new() };
        write!(f, "newest={newest}{all},daily={days},weekly={weeks}")
    }
}

/// The properties of a backup that the retention rules depend on.
#[derive(Clone, Copy)]
pub(crate) struct Dated {
    /// The time of its full backup, in seconds since 1970.
    pub(crate) time: i64,
    /// The cluster's uptime in seconds since the backup's last state.
    pub(crate) age: i64,
    /// Whether `age` comes from the manifest's uptime counter. Otherwise it is an estimate, which lacks the
    /// periods whose backups were pruned.
    pub(crate) is_counted: bool,
    /// Whether this is an *extra* backup, which was written outside the schedule of the *regular* ones: see
    /// [`crate::Full::is_extra`].
    pub(crate) is_extra: bool,
}

impl Retention {
    /// The retention that keeps what either of two keeps.
    pub(crate) fn union(self, other: Retention) -> Retention {
        Retention {
            newest: self.newest.max(other.newest),
            all: self.all.max(other.all),
            days: self.days.max(other.days),
            weeks: self.weeks.max(other.weeks),
        }
    }

    /// Returns the positions of the backups that are not kept. `backups` is sorted with the oldest first.
    ///
    /// A regular backup and the extra ones after it count as one backup. So each rule keeps the same points
    /// in time as if there were no extra backups.
    pub(crate) fn surplus(&self, backups: &[Dated]) -> Vec<usize> {
        let groups: Vec<&[Dated]> = backups.chunk_by(|_, next| next.is_extra).collect();
        // Each group has the time of its regular backup, and the age of its last backup.
        let merged: Vec<Dated> =
            groups.iter().map(|group| Dated { time: group[0].time, ..group[group.len() - 1] }).collect();
        let expired = BTreeSet::from_iter(self.expired(&merged));
        let group_of_each =
            groups.iter().enumerate().flat_map(|(number, group)| repeat_n(number, group.len()));
        group_of_each.enumerate().filter(|(_, group)| expired.contains(group)).map(|(at, _)| at).collect()
    }

    /// The positions of the backups that no rule keeps. A clock that jumps ahead adds calendar days and
    /// weeks, but no uptime. So a daily or weekly backup expires only if its age has passed the limit too.
    fn expired(&self, backups: &[Dated]) -> Vec<usize> {
        let times: Vec<i64> = backups.iter().map(|backup| backup.time).collect();
        // Whether the backup at position `at` is the last one of its day or week, and so the one to keep.
        // `length` is the length of a day or a week in seconds.
        let is_last = |at: usize, length: i64| {
            let of = |at: usize| times.get(at).map(|time| time.div_euclid(length));
            of(at) != of(at + 1)
        };
        // The number of later days or weeks that have a backup.
        let newer =
            |at: usize, length: i64| (at + 1..times.len()).filter(|newer| is_last(*newer, length)).count();
        // Whether a rule that keeps `count` daily or weekly backups keeps the backup at position `at`.
        let is_kept_by_calendar = |at: usize, count: usize, length: i64| {
            let Dated { age, is_counted, .. } = backups[at];
            // A backup that is younger than `count - 1` days or weeks of uptime stays, whatever the calendar
            // says.
            let is_young = is_counted && ((age / length) as usize) < count.saturating_sub(1);
            is_last(at, length) && (is_young || newer(at, length) < count)
        };
        let is_kept = |at: usize| {
            at + self.newest >= times.len()
                || self.all > 0 && backups[at].age <= self.all
                || is_kept_by_calendar(at, self.days, DAY)
                || is_kept_by_calendar(at, self.weeks, 7 * DAY)
        };
        (0..times.len()).filter(|at| !is_kept(*at)).collect()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn dated(time: i64, age: i64) -> Dated {
        Dated { time, age, is_counted: true, is_extra: false }
    }

    #[test]
    fn extra_backups_do_not_change_which_times_are_kept() {
        let mut random = testkit::Random::new(1);
        for _ in 0..2_000 {
            let all = random.pick(&[0, DAY]);
            let retention =
                Retention { newest: 1 + random.below(3), all, days: random.below(3), weeks: random.below(2) };
            let mut times: Vec<i64> = (0..8).map(|_| random.below(20 * DAY)).collect();
            times.sort_unstable();
            // Each backup covers the time until the next one.
            let backups_at = |starts: &[usize]| -> Vec<Dated> {
                let ends = starts[1..].iter().chain([&7]);
                starts
                    .iter()
                    .zip(ends)
                    .map(|(start, end)| dated(times[*start], times[7] - times[*end]))
                    .collect()
            };
            let regular: Vec<usize> = (0..8).filter(|at| *at == 0 || random.below(2) == 0).collect();
            let mut all = backups_at(&Vec::from_iter(0..8));
            (0..8).for_each(|at| all[at].is_extra = !regular.contains(&at));
            let without_extras = retention.surplus(&backups_at(&regular));
            let is_dropped =
                |at: &usize| without_extras.contains(&(regular.partition_point(|start| start <= at) - 1));
            assert_eq!(
                retention.surplus(&all),
                Vec::from_iter((0..8).filter(is_dropped)),
                "{retention} {times:?}"
            );
        }
    }

    #[test]
    fn a_clock_jump_expires_no_daily_or_weekly_backup() {
        for (rule, length) in [("daily=4", DAY), ("weekly=4", 7 * DAY)] {
            let real = (0..5).map(|at| dated(at * length, (3 - at).max(0) * length));
            let jumps = (1..9).map(|year| dated(year * 365 * DAY, 0));
            assert_eq!(
                rule.parse::<Retention>().unwrap().surplus(&real.chain(jumps).collect::<Vec<_>>()),
                [0]
            );
        }
    }

    #[test]
    fn a_retention_is_printed_as_a_value_of_its_flag() {
        assert_eq!(Retention::default().to_string(), "newest=5,all=2d,daily=7,weekly=4");
        for text in ["3", "all=90d", "all=36h,weekly=2", "all=90m", "all=61s"] {
            let retention: Retention = text.parse().unwrap();
            assert_eq!(retention.to_string().parse::<Retention>().unwrap(), retention);
        }
    }

    #[test]
    fn each_retention_rule_keeps_the_expected_backups() {
        let now = 24 * 30 * 3_600;
        let hourly: Vec<_> =
            (0..24 * 30).map(|hour| dated(hour * 3_600, now - hour * 3_600 - 3_599)).collect();
        let left = |rules: &str| {
            let rules: Retention = rules.parse().unwrap();
            hourly.len() - rules.surplus(&hourly).len()
        };
        assert_eq!(left("5"), 5);
        assert_eq!(left("all=2d"), 48);
        assert_eq!(left("daily=7"), 7);
        assert_eq!(left("daily=7,weekly=4"), 7 + 2, "two of the weeks end within these days");
        assert_eq!(left("newest=3,all=10h"), 10);
        assert!(Retention::default().surplus(&hourly).len() < hourly.len() - 48);
        assert_eq!(
            Retention::default().surplus(&[dated(7, i64::MAX)]),
            [0; 0],
            "the newest stays, however old"
        );
        let weekly = |age| [dated(0, age), dated(7 * DAY, 0)];
        let two_days: Retention = "all=2d".parse().unwrap();
        assert_eq!(two_days.surplus(&weekly(DAY)), [0; 0], "the day before yesterday needs the older one");
        assert_eq!(two_days.surplus(&weekly(3 * DAY)), [0]);
        for wrong in ["0", "", "daily", "daily=x", "monthly=3", "all=5"] {
            assert!(wrong.parse::<Retention>().is_err(), "{wrong}");
        }
    }
}
