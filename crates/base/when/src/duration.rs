//! Times that are given by how long ago they are.

const SECOND: i128 = 1_000_000_000;

/// The seconds that `text`, in lower case, lies in the past. None if it is not a duration.
pub(crate) fn ago(text: &str) -> Option<i64> {
    if text == "now" {
        return Some(0);
    }
    let text = text.strip_suffix("ago").or_else(|| text.strip_prefix(['-', '+'])).unwrap_or(text).trim();
    let article = text.strip_prefix("an ").or_else(|| text.strip_prefix("a "));
    let text = article.map_or_else(|| text.to_owned(), |unit| format!("1 {unit}"));
    let (mut rest, mut nanos) = (text.as_str(), 0_i128);
    while !rest.is_empty() {
        let (number, after) = split_while(rest, |letter| letter.is_ascii_digit() || letter == '.');
        let (unit, after) = split_while(after.trim_start(), char::is_alphabetic);
        let (unit, factor) = go_unit(unit)?;
        nanos += i128::from(go::duration::parse(&format!("{number}{unit}")).ok()?) * factor;
        rest = after.trim_start();
    }
    i64::try_from(nanos / SECOND).ok().filter(|seconds| *seconds > 0)
}

fn split_while(text: &str, belongs: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|letter| !belongs(letter)).unwrap_or(text.len()))
}

/// A unit as a multiple of one that Go has.
fn go_unit(unit: &str) -> Option<(&str, i128)> {
    Some(match unit {
        "ns" | "us" | "µs" | "μs" | "ms" => (unit, 1),
        "s" | "sec" | "secs" | "second" | "seconds" => ("s", 1),
        "m" | "min" | "mins" | "minute" | "minutes" => ("m", 1),
        "h" | "hr" | "hrs" | "hour" | "hours" => ("h", 1),
        "d" | "day" | "days" => ("h", 24),
        "w" | "week" | "weeks" => ("h", 7 * 24),
        _ => return None,
    })
}
