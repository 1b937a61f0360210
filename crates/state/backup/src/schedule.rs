//! When full backups and restore drills are due: at an interval, or by a cron expression.

use std::fmt;
use std::str::FromStr;

use chrono::{DateTime, Local};
use croner::Cron;
use go_compat::duration::{SECOND, parse_with_days};

use crate::error::Error;

/// A schedule of full backups or of restore drills.
#[derive(Clone, Debug, PartialEq)]
pub enum Schedule {
    /// This many seconds after the last run.
    Every(i64),
    /// At these times of the machine's clock, in its time zone.
    At(Box<Cron>),
}

impl FromStr for Schedule {
    type Err = Error;

    /// Parses an interval (`1h`, `90m`, `1d`), five fields as in a crontab, or a shorthand such as `@daily`.
    fn from_str(text: &str) -> Result<Schedule, Error> {
        let wrong = |why: String| Error::Settings(format!("{text:?} is not a valid schedule: {why}"));
        let text = text.trim();
        if text.contains(' ') || text.starts_with('@') {
            let cron = Cron::from_str(text).map_err(|error| wrong(error.to_string()))?;
            return Ok(Schedule::At(Box::new(cron)));
        }
        match seconds(text) {
            Some(every) if every >= 60 => Ok(Schedule::Every(every)),
            Some(_) => Err(wrong("the interval must be at least 1m".to_owned())),
            None => {
                Err(wrong("give an interval, such as 1h, or a cron expression with five fields".to_owned()))
            }
        }
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Schedule::Every(seconds) => write!(f, "every {seconds}s"),
            Schedule::At(cron) => write!(f, "{}", cron.pattern),
        }
    }
}

impl Schedule {
    /// Whether a backup is due at `now` if the last one was made at `last`. Times are seconds since 1970.
    pub fn is_due(&self, last: i64, now: i64) -> bool {
        if last > now + 60 {
            // The last run is dated in the future, so the clock was wrong. Waiting until that date could
            // suspend the backups for a long time.
            return true;
        }
        match self {
            Schedule::Every(seconds) => now - last >= *seconds,
            Schedule::At(cron) => {
                let last = DateTime::from_timestamp(last, 0).map(|last| last.with_timezone(&Local));
                let next = last.and_then(|last| cron.find_next_occurrence(&last, false).ok());
                next.is_some_and(|next| next.timestamp() <= now)
            }
        }
    }
}

/// Parses a duration such as `1h30m`, `7d` or `2w`. Returns `None` unless it is a positive whole number of
/// seconds.
pub fn seconds(text: &str) -> Option<i64> {
    let nanos = parse_with_days(text).filter(|nanos| *nanos > 0 && nanos % SECOND == 0)?;
    i64::try_from(nanos / SECOND).ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn intervals_count_from_the_last_backup() {
        let hourly: Schedule = "1h".parse().unwrap();
        assert!(!hourly.is_due(1_000, 4_599) && hourly.is_due(1_000, 4_600));
        assert!(!hourly.is_due(1_060, 1_000) && hourly.is_due(99_999, 1_000), "the clock went back");
        assert_eq!("1h30m".parse::<Schedule>().unwrap(), Schedule::Every(5_400));
        for wrong in
            ["", "5", "5s", "1x", "h", "-1h", "0h", "60.5s", "99999999999999999999d", "61 * * * *", "* * *"]
        {
            assert!(wrong.parse::<Schedule>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_line_of_a_crontab_is_due_once_each_time() {
        let quarterly: Schedule = "*/15 * * * *".parse().unwrap();
        // All time zones of today differ by quarters of an hour.
        assert!(!quarterly.is_due(900_000, 900_899) && quarterly.is_due(900_000, 900_900));
        assert!(quarterly.is_due(900_000, 990_000), "after a pause too");
        assert!("@daily".parse::<Schedule>().is_ok());
    }
}
