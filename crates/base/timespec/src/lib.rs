//! Parses the times that operators type, and prints them with date and zone.
//!
//! Every command that accepts a time uses [`parse`], and echoes the result, so that a misunderstanding is
//! visible before it does harm.
//!
//! | text | meaning |
//! |---|---|
//! | `now` | |
//! | `10 minutes ago`, `10m`, `-10m`, `1h 30min`, `an hour ago`, `3d` | that long ago; a day is 24 hours |
//! | `14:05`, `14:05:30`, `2:05 PM` | the last time that the clock showed this |
//! | `yesterday 14:05`, `2026-12-20 14:05`, `2026-12-20T14:05:30.123` | that time on that day |
//! | `today`, `yesterday`, `2026-12-20` | midnight at the start of that day |
//! | a day or a time followed by `Z`, `UTC`, `GMT`, `+01:00`, `+0100` or `UTC+1` | in that zone, instead of the machine's |
//!
//! A text with two meanings is refused: the hour that repeats when daylight saving time ends, zone names such
//! as `CST`, durations in months, and dates such as `01/02/2026`.
#![forbid(unsafe_code)]

mod calendar;
mod duration;
#[cfg(test)]
mod tests;

use std::fmt;
use std::path::Path;

use chrono::{DateTime, Local, NaiveDateTime, Offset as _};

use calendar::{Day, Written};

/// The length of a day, in seconds.
const DAY: i64 = 86_400;

/// A point in time, and the zone in which it was typed. It prints as `2026-12-20 14:05:00 +01:00`, which
/// [`parse`] accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Time {
    /// Whole seconds since 1970.
    pub seconds: i64,
    /// The fraction of a second, if one was typed. It is not printed.
    pub nanos: u32,
    /// Seconds east of UTC.
    pub offset: i32,
    /// Whether the same text can mean another time when it is parsed later, as `10m` and `14:05` do.
    pub is_relative: bool,
}

/// Why a text is not a time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// The text has none of the accepted forms.
    Unreadable(String),
    /// The local time occurred twice, because daylight saving time ended.
    Ambiguous(Time, Time),
    /// The local time does not exist, because daylight saving time began.
    Skipped(String),
    /// The text ends in the name of a zone other than UTC.
    ZoneName(String),
    /// The text has no zone, and the variable `TZ` names a zone that this machine has no file for.
    UnknownZone(String),
}

/// Parses `text` in the machine's time zone. `now` is in seconds since 1970. The result may be in the future.
///
/// # Errors
/// The text is not a time, or has two meanings.
pub fn parse(text: &str, now: i64) -> Result<Time, Error> {
    match std::env::var("TZ") {
        Ok(name) if !is_known_zone(&name) && needs_zone(text) => Err(Error::UnknownZone(name)),
        _ => parse_in(text, now, &local_offset),
    }
}

/// Whether chrono can load the zone that `TZ` names. When chrono cannot load a zone, it silently uses another
/// zone.
fn is_known_zone(name: &str) -> bool {
    const FOLDERS: [&str; 4] =
        ["/usr/share/zoneinfo", "/share/zoneinfo", "/etc/zoneinfo", "/usr/share/lib/zoneinfo"];
    let name = name.strip_prefix(':').unwrap_or(name);
    // A POSIX rule such as `CET-1CEST,M3.5.0,M10.5.0/3` needs no file.
    let offsets = name.split(',').next().unwrap_or_default();
    let is_rule = !offsets.contains('/') && offsets.contains(|letter: char| letter.is_ascii_digit());
    is_rule
        || ["", "UTC", "GMT", "Etc/UTC", "localtime", "/etc/localtime"].contains(&name)
        || FOLDERS.iter().any(|folder| Path::new(folder).join(name).is_file())
}

/// Whether `text` is a date or a time of day without a zone, so that its meaning depends on the machine's
/// zone.
fn needs_zone(text: &str) -> bool {
    calendar::read(&text.trim().to_lowercase()).is_some_and(|written| written.offset.is_none())
}

/// The offset from UTC that a zone has at a time.
type Zone<'a> = &'a dyn Fn(i64) -> i32;

fn local_offset(seconds: i64) -> i32 {
    let time = DateTime::from_timestamp(seconds, 0).unwrap_or_default();
    time.with_timezone(&Local).offset().fix().local_minus_utc()
}

fn parse_in(text: &str, now: i64, zone: Zone<'_>) -> Result<Time, Error> {
    let text = text.trim();
    let lower = text.to_lowercase();
    let unreadable = || Error::Unreadable(text.to_owned());
    if let Some(ago) = duration::ago(&lower) {
        let seconds = now.checked_sub(ago).filter(|seconds| *seconds >= 0).ok_or_else(unreadable)?;
        return Ok(Time { seconds, nanos: 0, offset: zone(seconds), is_relative: true });
    }
    let Some(Written { day, clock, offset }) = calendar::read(&lower) else {
        return Err(zone_name(text).map_or_else(unreadable, Error::ZoneName));
    };
    let zone: Zone<'_> = &|seconds| offset.unwrap_or_else(|| zone(seconds));
    let today = wall_clock(now, zone(now)).date();
    let yesterday = today.pred_opt().unwrap_or(today);
    let is_relative = !matches!(day, Day::Date(_));
    let instants_on = |date: chrono::NaiveDate| instants(date.and_time(clock), zone, is_relative);
    let has_passed = || match instants_on(today).first() {
        Some(first) => first.seconds <= now,
        None => clock <= wall_clock(now, zone(now)).time(),
    };
    let date = match day {
        Day::Date(date) => date,
        Day::Today => today,
        // `Latest` means that no day was typed, so the most recent occurrence of the time of day is meant.
        Day::Latest if has_passed() => today,
        Day::Latest | Day::Yesterday => yesterday,
    };
    match instants_on(date)[..] {
        [] => Err(Error::Skipped(text.to_owned())),
        [time] => Ok(time),
        [first, second, ..] => Err(Error::Ambiguous(first, second)),
    }
}

/// The instants at which the clocks of a zone show `shown`, the earliest first. Normally there is one. There
/// is none if the clocks skip that time, and there are two if they repeat it.
fn instants(shown: NaiveDateTime, zone: Zone<'_>, is_relative: bool) -> Vec<Time> {
    let as_utc = shown.and_utc().timestamp();
    let nanos = shown.and_utc().timestamp_subsec_nanos();
    // The offsets of a day earlier and a day later cover both sides of any change of the clocks.
    let mut offsets = vec![zone(as_utc - DAY), zone(as_utc + DAY)];
    offsets.dedup();
    let time = |offset| Time { seconds: as_utc - i64::from(offset), nanos, offset, is_relative };
    offsets.into_iter().map(time).filter(|time| zone(time.seconds) == time.offset).collect()
}

/// The last word of `text`, if it looks like the name of a zone and the rest is a time.
fn zone_name(text: &str) -> Option<String> {
    let (rest, name) = text.rsplit_once(' ')?;
    let is_name = name.chars().all(|letter| letter.is_ascii_uppercase()) || name.contains('/');
    (is_name && calendar::read(&rest.to_lowercase()).is_some()).then(|| name.to_owned())
}

fn wall_clock(seconds: i64, offset: i32) -> NaiveDateTime {
    DateTime::from_timestamp(seconds.saturating_add(offset.into()), 0).unwrap_or_default().naive_utc()
}

impl Time {
    /// `seconds` since 1970 in the machine's time zone.
    pub fn local(seconds: i64) -> Time {
        Time { seconds, nanos: 0, offset: local_offset(seconds), is_relative: false }
    }

    /// The zone: `UTC`, or an offset such as `+01:00`.
    pub fn zone(&self) -> String {
        let sign = if self.offset < 0 { '-' } else { '+' };
        let minutes = self.offset.abs() / 60;
        match self.offset {
            0 => "UTC".to_owned(),
            _ => format!("{sign}{:02}:{:02}", minutes / 60, minutes % 60),
        }
    }

    /// The date: `2026-12-20`.
    pub fn date(&self) -> String {
        wall_clock(self.seconds, self.offset).format("%Y-%m-%d").to_string()
    }

    /// The time of day: `14:05:00`.
    pub fn clock(&self) -> String {
        wall_clock(self.seconds, self.offset).format("%H:%M:%S").to_string()
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.date(), self.clock(), self.zone())
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Unreadable(text) => write!(
                f,
                "{text:?} is not a time: write \"10 minutes ago\", 14:05, \"yesterday 14:05\" or \"2026-12-20 14:05 UTC\""
            ),
            Error::Ambiguous(first, second) => write!(
                f,
                "{} {} is ambiguous, because the clocks were set back: write \"{first}\" or \"{second}\"",
                first.date(),
                first.clock()
            ),
            Error::Skipped(text) => write!(f, "{text:?} does not exist, because the clocks were set forward"),
            Error::UnknownZone(name) => write!(
                f,
                "this machine does not know the time zone TZ={name}: install tzdata, or add UTC or an offset such as +01:00 to the time"
            ),
            Error::ZoneName(name) => {
                write!(f, "the zone name {name} is not accepted: write UTC, or an offset such as +01:00")
            }
        }
    }
}

impl std::error::Error for Error {}
