//! Durations in Go's spelling: `300ms`, `1h30m0s`.

use std::fmt::Write;

use crate::quote;

/// A second, in nanoseconds.
pub const SECOND: i128 = 1_000_000_000;

/// A text that is not a duration. The message is Go's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("time: {cause} {}", quote(.text.as_bytes()))]
pub struct DurationError {
    text: String,
    cause: ParseError,
}

/// Why a text is not a duration.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum ParseError {
    /// A number is missing, malformed or too large.
    #[error("invalid duration")]
    Invalid,
    /// A number has no unit.
    #[error("missing unit in duration")]
    NoUnit,
    /// A number has a unit that does not exist.
    #[error("unknown unit {} in duration", quote(.0.as_bytes()))]
    UnknownUnit(String),
}

/// Parses a duration such as `300ms`, `-1.5h` or `2h45m`, in nanoseconds. `0` needs no unit.
///
/// # Errors
/// The text is malformed, or the duration exceeds Go's 292 years.
pub fn parse(text: &str) -> Result<i64, DurationError> {
    let nanos = nanoseconds(text, go_unit, i64::MAX.into());
    nanos
        .and_then(|nanos| i64::try_from(nanos).map_err(|_| ParseError::Invalid))
        .map_err(|cause| DurationError { text: text.to_owned(), cause })
}

/// As [`parse`], with two units that Go lacks: `d` for 24 hours and `w` for 7 days. The result may exceed
/// Go's 292 years.
pub fn parse_with_days(text: &str) -> Option<i128> {
    let unit = |name: &str| match name {
        "d" => Some(86_400 * SECOND),
        "w" => Some(7 * 86_400 * SECOND),
        name => go_unit(name),
    };
    nanoseconds(text, unit, i128::from(i64::MAX) * SECOND).ok()
}

/// The nanoseconds of a unit.
fn go_unit(name: &str) -> Option<i128> {
    Some(match name {
        "ns" => 1,
        "us" | "µs" | "μs" => 1_000,
        "ms" => 1_000_000,
        "s" => SECOND,
        "m" => 60 * SECOND,
        "h" => 3_600 * SECOND,
        _ => return None,
    })
}

/// Parses a duration. `units` returns the nanoseconds of a unit, and `longest` is the largest accepted
/// magnitude.
fn nanoseconds(text: &str, units: fn(&str) -> Option<i128>, longest: i128) -> Result<i128, ParseError> {
    let (negative, mut rest) = match text.as_bytes().first() {
        Some(b'-') => (true, &text[1..]),
        Some(b'+') => (false, &text[1..]),
        _ => (false, text),
    };
    if rest == "0" {
        return Ok(0);
    }
    if rest.is_empty() {
        return Err(ParseError::Invalid);
    }
    let mut total: i128 = 0;
    while !rest.is_empty() {
        let (nanos, after) = component(rest, units)?;
        total = total.checked_add(nanos).filter(|total| *total <= longest).ok_or(ParseError::Invalid)?;
        rest = after;
    }
    Ok(if negative { -total } else { total })
}

/// Parses one number with its unit: nanoseconds, and the rest of the text.
fn component(text: &str, units: fn(&str) -> Option<i128>) -> Result<(i128, &str), ParseError> {
    let number_ends = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, rest) = text.split_at(number_ends);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if (whole.is_empty() && fraction.is_empty()) || fraction.contains('.') {
        return Err(ParseError::Invalid);
    }
    let unit_ends = rest.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(rest.len());
    let (unit, rest) = rest.split_at(unit_ends);
    let unit: i128 = match unit {
        "" => return Err(ParseError::NoUnit),
        unit => units(unit).ok_or_else(|| ParseError::UnknownUnit(unit.to_owned()))?,
    };
    let digits = |digits: &str| match digits {
        "" => Ok(0),
        _ => digits.parse::<i128>().map_err(|_| ParseError::Invalid),
    };
    // Decimal places after the 18th are dropped. They amount to less than a nanosecond even if the unit is a
    // week, and could overflow the multiplication below.
    let fraction = &fraction[..fraction.len().min(18)];
    let scale = 10_i128.pow(fraction.len() as u32);
    let whole = digits(whole)?.checked_mul(unit);
    let nanos = whole.and_then(|whole| whole.checked_add(digits(fraction).ok()? * unit / scale));
    Ok((nanos.ok_or(ParseError::Invalid)?, rest))
}

/// Formats nanoseconds as Go does: `1h30m0s`, `1.5s`, `100ms`, `0s`.
pub fn show(nanos: i64) -> String {
    let sign = if nanos < 0 { "-" } else { "" };
    let size = nanos.unsigned_abs();
    if size == 0 {
        return "0s".to_owned();
    }
    if size < 1_000_000_000 {
        let (unit, name) = match size {
            0..1_000 => (1, "ns"),
            1_000..1_000_000 => (1_000, "µs"),
            _ => (1_000_000, "ms"),
        };
        return format!("{sign}{}{name}", decimal(size, unit));
    }
    let minutes = size / 60_000_000_000;
    let seconds = decimal(size % 60_000_000_000, 1_000_000_000);
    let mut text = sign.to_owned();
    if minutes >= 60 {
        let _ = write!(text, "{}h", minutes / 60);
    }
    if minutes > 0 {
        let _ = write!(text, "{}m", minutes % 60);
    }
    text + &seconds + "s"
}

/// Formats `size / unit` with as many decimal places as needed. `unit` is a power of ten.
fn decimal(size: u64, unit: u64) -> String {
    let places = unit.ilog10() as usize;
    let fraction = format!("{:0places$}", size % unit);
    match fraction.trim_end_matches('0') {
        "" => format!("{}", size / unit),
        _ if places == 0 => format!("{size}"),
        fraction => format!("{}.{fraction}", size / unit),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_round_trip_through_text() {
        let cases = [
            ("0", 0, "0s"),
            ("5s", 5_000_000_000, "5s"),
            ("2h", 7_200_000_000_000, "2h0m0s"),
            ("1h30m", 5_400_000_000_000, "1h30m0s"),
            ("1.5h", 5_400_000_000_000, "1h30m0s"),
            ("90s", 90_000_000_000, "1m30s"),
            ("300ms", 300_000_000, "300ms"),
            ("1500ms", 1_500_000_000, "1.5s"),
            ("4910288ns", 4_910_288, "4.910288ms"),
            ("1.5us", 1_500, "1.5µs"),
            ("7ns", 7, "7ns"),
            (".5s", 500_000_000, "500ms"),
            ("-1m", -60_000_000_000, "-1m0s"),
            ("1m0.05s", 60_050_000_000, "1m0.05s"),
        ];
        for (text, nanos, shown) in cases {
            assert_eq!(parse(text), Ok(nanos), "{text:?}");
            assert_eq!(show(nanos), shown, "{text:?}");
            assert_eq!(parse(shown), Ok(nanos), "{shown:?}");
        }
    }

    #[test]
    fn only_parse_with_days_accepts_days_and_weeks() {
        for (text, hours) in
            [("90m30m", 2), ("1d", 24), ("1.5d12h", 48), ("12h2w", 348), ("999999d", 23_999_976)]
        {
            assert_eq!(parse_with_days(text), Some(hours * 3_600 * SECOND), "{text}");
        }
        for error in ["", "d", "1d5", "1d-1h", "1M", "1y", "99999999999999999999d", TOO_MUCH] {
            assert_eq!(parse_with_days(error), None, "{error}");
        }
        assert_eq!(
            parse("1d").map_err(|error| error.to_string()),
            Err("time: unknown unit \"d\" in duration \"1d\"".to_owned())
        );
    }

    /// The sum overflows an `i128`.
    const TOO_MUCH: &str = "1ns170141183460469231731687303715884105727ns";

    #[test]
    fn duration_errors_have_gos_text() {
        for invalid in ["", "s", "-", "1.2.3s", ".s", "99999999999h", TOO_MUCH] {
            assert_eq!(
                parse(invalid).map_err(|error| error.to_string()),
                Err(format!("time: invalid duration {invalid:?}"))
            );
        }
        for without_unit in ["5", "1h5"] {
            assert_eq!(
                parse(without_unit).map_err(|error| error.to_string()),
                Err(format!("time: missing unit in duration {without_unit:?}"))
            );
        }
        assert_eq!(
            parse("5x").map_err(|error| error.to_string()),
            Err("time: unknown unit \"x\" in duration \"5x\"".to_owned())
        );
        assert_eq!(
            parse("5 s").map_err(|error| error.to_string()),
            Err("time: unknown unit \" s\" in duration \"5 s\"".to_owned())
        );
    }
}
