//! Converts a YAML value to the value of a flag.
//!
//! etcd's reader requires numbers as numbers, durations as nanoseconds, some lists as lists and others as
//! text with commas. All of that is accepted, and also other forms with a clear meaning: `"100"` for 100,
//! `30s`, `7d`, `8GiB`, one word for a list, a list for text with commas, a mapping for feature gates.

use std::rc::Rc;

use go_compat::size;
use serde_json::Map;

use super::tree::{Data, Node};
use crate::flags::{Flag, Kind, Value, number};

/// Parses a value for a flag; None if the flag keeps its value.
///
/// # Errors
/// What is wrong, and which form is expected.
pub(super) fn read(flag: &Flag, node: &Node) -> Result<Option<Value>, String> {
    let value = match flag.kind {
        // The only such flag is `v2-deprecation`. etcd accepts any value for it in a file, so an invalid
        // value is ignored here too.
        Kind::Choices(_) => word(node).and_then(|word| flag.kind.parse(word).ok()),
        Kind::Bool => Some(Value::Bool(switch(node).ok_or_else(|| wrong(flag, node))?)),
        Kind::Unsigned | Kind::Unsigned32 | Kind::Signed | Kind::Millis | Kind::Seconds => {
            let number =
                word(node).and_then(|word| number_for(flag, word)).ok_or_else(|| wrong(flag, node))?;
            Some(Value::Number(number))
        }
        Kind::Duration => {
            let nanos = word(node).and_then(duration).ok_or_else(|| wrong(flag, node))?;
            Some(Value::Nanos(nanos))
        }
        // `host-whitelist` is read as text with commas below, as in etcd.
        Kind::Set | Kind::List if flag.name != "host-whitelist" => {
            Some(Value::Words(words(node).ok_or_else(|| wrong(flag, node))?))
        }
        _ => {
            let text = text(flag, node).ok_or_else(|| wrong(flag, node))?;
            if matches!(flag.kind, Kind::Urls) && text.is_empty() {
                return Ok(None);
            }
            Some(flag.kind.parse(&text).map_err(|message| match flag.kind {
                Kind::Choice(valid) => format!("{text:?} is neither {}", valid.join(" nor ")),
                _ => message,
            })?)
        }
    };
    Ok(value)
}

/// Why a text is not a value of a flag.
#[derive(Debug, thiserror::Error)]
pub enum ValueError {
    /// The flag has no additional forms, and the parser of the command line has refused the text with this
    /// message.
    #[error("{0}")]
    Refused(String),
    /// The text, which is the second field, has none of the forms that the first field describes.
    #[error("expected {0}, found {1:?}")]
    NoForm(&'static str, String),
}

/// Rewrites a value in one of the additional forms, such as `7d` or `8GiB`, into the form that the command
/// line accepts. A value that already has that form is returned unchanged.
///
/// # Errors
/// The value is invalid in all forms.
pub fn spelled(flag: &Flag, text: &str) -> Result<String, ValueError> {
    // This calls `Kind::parse`, because `Flag::parse` also accepts sizes such as `8GiB`, which would then be
    // returned unchanged. A size must become a number, since releases before 0.7.0 refuse sizes.
    let Err(why) = flag.kind.parse(text) else { return Ok(text.to_owned()) };
    let word = text.trim();
    let (spelled, expected) = match flag.kind {
        Kind::Bool => (boolean(word).map(|value| value.to_string()), "true or false"),
        Kind::Duration => (with_days(word).map(go_compat::duration::show), "a duration such as 30s or 8h"),
        Kind::Unsigned | Kind::Unsigned32 | Kind::Signed | Kind::Millis | Kind::Seconds => {
            let expected = if size::counts_bytes(flag.name) {
                "a number of bytes, or a size such as 8GiB"
            } else {
                "a whole number"
            };
            (number_for(flag, word).map(|number| number.to_string()), expected)
        }
        _ => return Err(ValueError::Refused(why)),
    };
    spelled.ok_or_else(|| ValueError::NoForm(expected, text.to_owned()))
}

/// True for a duration in nanoseconds that is so short that another unit was probably intended.
pub(super) fn is_tiny(flag: &Flag, node: &Node) -> bool {
    let nanos = word(node).and_then(integer);
    matches!(flag.kind, Kind::Duration) && nanos.is_some_and(|nanos| (1..1_000_000).contains(&nanos))
}

/// The value as a boolean.
pub(super) fn switch(node: &Node) -> Option<bool> {
    word(node).and_then(boolean)
}

/// The trimmed text of a scalar.
fn word(node: &Node) -> Option<&str> {
    match &node.data {
        Data::Scalar(word) => Some(word.trim()),
        _ => None,
    }
}

/// A boolean of YAML 1.1 or of the command line.
fn boolean(word: &str) -> Option<bool> {
    match word.to_ascii_lowercase().as_str() {
        "y" | "yes" | "on" | "true" => Some(true),
        "n" | "no" | "off" | "false" => Some(false),
        _ => number::boolean(word).ok(),
    }
}

/// A whole number of YAML 1.1: `8_589`, `0x10`, `010` for 8, and `8.5e+03`, which templates write for large
/// numbers.
fn integer(word: &str) -> Option<i128> {
    let plain = word.replace('_', "");
    if let Ok(number) = number::integer(&plain, i128::from(i64::MIN), i128::from(u64::MAX)) {
        return Some(number);
    }
    let is_decimal = plain.bytes().all(|byte| byte.is_ascii_digit() || b"+-.eE".contains(&byte));
    let number: f64 = plain.parse().ok().filter(|_| is_decimal)?;
    // Rust prints floats without an exponent, and whole ones without a point. So the printed text parses as
    // an integer exactly if the number is whole.
    if number.abs() < 1e21 { number.to_string().parse().ok() } else { None }
}

/// A number for a flag, if it is in the flag's range. A flag for time also accepts a duration, and one for
/// bytes a size.
fn number_for(flag: &Flag, word: &str) -> Option<i128> {
    let of_duration = || {
        let unit = match flag.kind {
            Kind::Millis => 1_000_000,
            Kind::Seconds => 1_000_000_000,
            _ => return None,
        };
        let nanos = with_days(word)?;
        (nanos % unit == 0).then_some(i128::from(nanos / unit))
    };
    let of_size = || size::of_flag(flag.name, word).map(i128::from);
    let number = integer(word).or_else(of_duration).or_else(of_size)?;
    flag.kind.range().contains(&number).then_some(number)
}

/// A duration as on the command line, in nanoseconds. It may also have blanks, days and weeks: `7d`,
/// `1d 12h`, `2w`.
fn with_days(word: &str) -> Option<i64> {
    go_compat::duration::parse_with_days(&word.replace(' ', ""))?.try_into().ok()
}

/// Nanoseconds, or a duration as on the command line.
fn duration(word: &str) -> Option<i64> {
    match integer(word) {
        Some(nanos) => i64::try_from(nanos).ok(),
        None => with_days(word),
    }
}

/// The items of a list, or of text with commas.
fn words(node: &Node) -> Option<Vec<String>> {
    match &node.data {
        Data::List(items) => items.iter().map(|item| word(item).map(str::to_owned)).collect(),
        Data::Scalar(text) if text.trim().is_empty() => Some(Vec::new()),
        Data::Scalar(text) => Some(text.split(',').map(|word| word.trim().to_owned()).collect()),
        _ => None,
    }
}

/// The text for a flag. A flag for a comma-separated list also accepts a YAML list, and a flag for pairs or
/// JSON also accepts a mapping.
fn text(flag: &Flag, node: &Node) -> Option<String> {
    let is_pairs = matches!(flag.kind, Kind::Gates) || flag.name == "initial-cluster";
    let is_list = is_pairs || matches!(flag.kind, Kind::Urls | Kind::Origins | Kind::Set);
    match &node.data {
        Data::Scalar(text) if flag.name == "auto-compaction-retention" && text.contains(['d', 'w']) => {
            Some(with_days(text).map_or_else(|| text.clone(), go_compat::duration::show))
        }
        // A template may have written a large number with an exponent.
        Data::Scalar(text) if flag.name == "auto-compaction-retention" && text.contains(['e', '_', '.']) => {
            Some(integer(text).map_or_else(|| text.clone(), |number| number.to_string()))
        }
        Data::Scalar(text) => Some(text.clone()),
        Data::List(_) if is_list => Some(words(node)?.join(",")),
        Data::Map(entries) if is_pairs => {
            let mut pairs = Vec::new();
            for entry in entries {
                // The names of gates and members are case-sensitive, so this uses `entry.name`, the key as
                // written, and not the lower-case `entry.key`.
                for value in words(&entry.value)? {
                    pairs.push(format!("{}={value}", entry.name));
                }
            }
            Some(pairs.join(","))
        }
        Data::Map(_) if flag.name.ends_with("-json") => Some(json(node)?.to_string()),
        _ => None,
    }
}

/// Converts a node to JSON. Scalars become numbers or booleans where they can.
fn json(node: &Node) -> Option<serde_json::Value> {
    Some(match &node.data {
        Data::Null => serde_json::Value::Null,
        Data::Scalar(word) => match (integer(word), boolean(word)) {
            (Some(number), _) => i64::try_from(number).ok()?.into(),
            (None, Some(value)) => value.into(),
            (None, None) => word.as_str().into(),
        },
        Data::List(items) => items.iter().map(Rc::as_ref).map(json).collect::<Option<Vec<_>>>()?.into(),
        Data::Map(entries) => {
            let entries = entries.iter().map(|entry| Some((entry.key.clone(), json(&entry.value)?)));
            entries.collect::<Option<Map<String, serde_json::Value>>>()?.into()
        }
    })
}

/// An error with the value found and the form expected.
fn wrong(flag: &Flag, node: &Node) -> String {
    let found = match &node.data {
        Data::Null => "nothing".to_owned(),
        Data::Scalar(text) => format!("{text:?}"),
        Data::List(_) => "a list".to_owned(),
        Data::Map(_) => "a section".to_owned(),
    };
    let wanted = match flag.kind {
        Kind::Bool => "true or false",
        Kind::Unsigned | Kind::Signed if size::counts_bytes(flag.name) => {
            "a number of bytes such as 1000, or a size such as 8GiB"
        }
        Kind::Unsigned | Kind::Millis | Kind::Seconds => "a whole number such as 1000, without sign or unit",
        Kind::Unsigned32 => "a whole number up to 4294967295, without sign or unit",
        Kind::Signed => "a whole number such as 1000, without a unit",
        Kind::Duration => "a duration such as 30s or 1h30m",
        Kind::Set | Kind::List => "a list of words such as [a, b]",
        Kind::Gates => "feature gates such as CompactHashCheck=true",
        _ => "a string",
    };
    format!("expected {wanted}, found {found}")
}
