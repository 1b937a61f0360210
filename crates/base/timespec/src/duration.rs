//! Parses relative times, such as `10 minutes ago` and `-1h30m`.

use go_compat::duration::{SECOND, parse_with_days};

/// Returns how many seconds ago the time in `text` was. `text` must be in lower case, and a leading sign is
/// ignored. Returns `None` unless `text` is `now` or a duration of at least one second.
pub(crate) fn ago(text: &str) -> Option<i64> {
    if text == "now" {
        return Some(0);
    }
    let text = text.strip_suffix("ago").or_else(|| text.strip_prefix(['-', '+'])).unwrap_or(text).trim();
    let article = text.strip_prefix("an ").or_else(|| text.strip_prefix("a "));
    let text = article.map_or_else(|| text.to_owned(), |unit| format!("1 {unit}"));
    let mut rest = text.as_str();
    let mut nanos = 0_i128;
    while !rest.is_empty() {
        let (number, after) = split_while(rest, |letter| letter.is_ascii_digit() || letter == '.');
        let (unit, after) = split_while(after.trim_start(), char::is_alphabetic);
        let unit = Some(symbol(unit)).filter(|unit| !unit.is_empty())?;
        // This parses Go's durations, and also the units `d` and `w`.
        nanos += parse_with_days(&format!("{number}{unit}"))?;
        rest = after.trim_start();
    }
    i64::try_from(nanos / SECOND).ok().filter(|seconds| *seconds > 0)
}

fn split_while(text: &str, belongs: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|letter| !belongs(letter)).unwrap_or(text.len()))
}

/// Converts a spelled-out unit such as `minutes` to its symbol, `m`. Any other text is returned unchanged.
fn symbol(unit: &str) -> &str {
    match unit {
        "sec" | "secs" | "second" | "seconds" => "s",
        "min" | "mins" | "minute" | "minutes" => "m",
        "hr" | "hrs" | "hour" | "hours" => "h",
        "day" | "days" => "d",
        "week" | "weeks" => "w",
        symbol => symbol,
    }
}
