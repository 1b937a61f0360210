//! Times that are given by day, time of day and zone.

use chrono::{NaiveDate, NaiveTime};

/// The parts of a time as they were typed.
pub(crate) struct Written {
    pub(crate) day: Day,
    pub(crate) clock: NaiveTime,
    /// Seconds east of UTC; none for the machine's zone.
    pub(crate) offset: Option<i32>,
}

pub(crate) enum Day {
    Date(NaiveDate),
    Today,
    Yesterday,
    /// No day was typed: today if the time has passed, otherwise yesterday.
    Latest,
}

/// Splits `text`, which must be in lower case, into day, time of day and zone. Returns `None` if the text
/// does not have that form.
pub(crate) fn read(text: &str) -> Option<Written> {
    let (day, rest) = day(text);
    let rest = rest.trim_start();
    let rest = rest.strip_prefix("at ").unwrap_or(rest);
    // The zone begins with `z`, `utc`, `gmt` or a sign.
    let (clock, zone) = rest.split_at(rest.find(['z', 'u', 'g', '+', '-']).unwrap_or(rest.len()));
    let clock = match (clock.trim(), &day) {
        ("", Day::Latest) => return None,
        ("", _) => NaiveTime::MIN,
        (clock, _) => time_of_day(clock)?,
    };
    Some(Written { day, clock, offset: if zone.is_empty() { None } else { Some(offset(zone)?) } })
}

/// Parses the day at the start of `text`, and returns it with the rest of the text.
fn day(text: &str) -> (Day, &str) {
    if let Some(rest) = text.strip_prefix("today") {
        return (Day::Today, rest);
    }
    if let Some(rest) = text.strip_prefix("yesterday") {
        return (Day::Yesterday, rest);
    }
    // Require a year of four digits, since two digits could also be a day.
    match NaiveDate::parse_and_remainder(text, "%Y-%m-%d") {
        // A `t` may separate the date from the time, as in RFC 3339.
        Ok((date, rest)) if text.find('-') == Some(4) && !rest.starts_with(['-', '+']) => {
            (Day::Date(date), rest.strip_prefix('t').unwrap_or(rest))
        }
        _ => (Day::Latest, text),
    }
}

/// Parses a time such as `14:05`, `2:05 pm` or `2pm`.
fn time_of_day(text: &str) -> Option<NaiveTime> {
    // `half` is the half of the day: `am` or `pm`.
    let half = ["am", "pm"].into_iter().find_map(|half| Some((text.strip_suffix(half)?.trim_end(), half)));
    let (text, forms) = match half {
        Some((hour, half)) if !hour.contains(':') => (format!("{hour}:00 {half}"), TWELVE_HOURS),
        Some((clock, half)) => (format!("{clock} {half}"), TWELVE_HOURS),
        None => (text.to_owned(), ["%H:%M", "%H:%M:%S%.f"]),
    };
    forms.iter().find_map(|form| NaiveTime::parse_from_str(&text, form).ok())
}

const TWELVE_HOURS: [&str; 2] = ["%I:%M %p", "%I:%M:%S%.f %p"];

/// Parses a zone such as `z`, `utc+1` or `+01:00` into seconds east of UTC.
fn offset(text: &str) -> Option<i32> {
    let rest = text.strip_prefix("utc").or_else(|| text.strip_prefix("gmt")).unwrap_or(text);
    if rest.is_empty() || text == "z" {
        return Some(0);
    }
    let (sign, digits) = match rest.strip_prefix('+') {
        Some(digits) => (1, digits),
        None => (-1, rest.strip_prefix('-')?),
    };
    let (hours, minutes) = match digits.split_once(':') {
        Some(parts) => parts,
        None if digits.len() == 4 => digits.split_at_checked(2)?,
        None => (digits, "0"),
    };
    let number = |digits: &str, limit: i32| {
        let is_plain = digits.bytes().all(|digit| digit.is_ascii_digit());
        digits.parse::<i32>().ok().filter(|number| is_plain && *number < limit)
    };
    Some(sign * (number(hours, 24)? * 3_600 + number(minutes, 60)? * 60))
}
