//! Numbers, booleans and durations on the command line, in Go's spelling and with etcd's error messages.

/// etcd's message for text that is not a number, boolean or duration.
const SYNTAX: &str = "parse error";
/// etcd's message for a number that is too large or too small.
const RANGE: &str = "value out of range";

/// Parses an integer. A sign is allowed only if `min` is negative. The digits are decimal, unless they follow
/// the prefix `0x` (hexadecimal), `0o` or `0` (octal), or `0b` (binary). Digits may be separated by
/// underscores.
///
/// # Errors
/// etcd's message if `text` is not an integer or not in `min..=max`.
pub(crate) fn integer(text: &str, min: i128, max: i128) -> Result<i128, &'static str> {
    let (negative, digits) = match text.as_bytes().first() {
        Some(b'-') if min < 0 => (true, &text[1..]),
        Some(b'+') if min < 0 => (false, &text[1..]),
        _ => (false, text),
    };
    let lower = digits.to_ascii_lowercase();
    let (radix, body) = match lower.as_bytes() {
        [b'0', b'x', ..] => (16, &lower[2..]),
        [b'0', b'o', ..] => (8, &lower[2..]),
        [b'0', b'b', ..] => (2, &lower[2..]),
        [b'0', _, ..] => (8, &lower[1..]),
        _ => (10, lower.as_str()),
    };
    if lower.starts_with('_') {
        return Err(SYNTAX);
    }
    let body = without_underscores(body)?;
    if body.is_empty() || !body.chars().all(|digit| digit.is_digit(radix)) {
        return Err(SYNTAX);
    }
    let size = i128::from_str_radix(&body, radix).map_err(|_| RANGE)?;
    let value = if negative { -size } else { size };
    if (min..=max).contains(&value) { Ok(value) } else { Err(RANGE) }
}

/// Removes the underscores from the digits that follow a prefix such as `0x`. Fails for two underscores in a
/// row, and for one at the end.
fn without_underscores(body: &str) -> Result<String, &'static str> {
    if body.contains("__") || body.ends_with('_') {
        return Err(SYNTAX);
    }
    Ok(body.replace('_', ""))
}

/// Parses a boolean in any of Go's spellings.
///
/// # Errors
/// etcd's message.
pub(crate) fn boolean(text: &str) -> Result<bool, &'static str> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(SYNTAX),
    }
}

/// Parses a duration such as `300ms`, in nanoseconds.
///
/// # Errors
/// etcd's message.
pub(crate) fn duration(text: &str) -> Result<i64, &'static str> {
    go_compat::duration::parse(text).map_err(|_| SYNTAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_in_every_spelling() {
        let unsigned = |text| integer(text, 0, i128::from(u64::MAX));
        let cases = [
            ("0", Ok(0)),
            ("1000", Ok(1000)),
            ("1_000", Ok(1000)),
            ("_1", Err(SYNTAX)),
            ("0x10", Ok(16)),
            ("0X1_0", Ok(16)),
            ("0b101", Ok(5)),
            ("0o17", Ok(15)),
            ("017", Ok(15)),
            ("18446744073709551615", Ok(i128::from(u64::MAX))),
            ("18446744073709551616", Err(RANGE)),
            ("-1", Err(SYNTAX)),
            ("+1", Err(SYNTAX)),
            ("", Err(SYNTAX)),
            ("0x", Err(SYNTAX)),
            ("08", Err(SYNTAX)),
            ("1e3", Err(SYNTAX)),
            (" 1", Err(SYNTAX)),
        ];
        for (text, expected) in cases {
            assert_eq!(unsigned(text), expected, "{text:?}");
        }
        assert_eq!(integer("-5", i128::from(i64::MIN), i128::from(i64::MAX)), Ok(-5));
        assert_eq!(integer("+5", i128::from(i64::MIN), i128::from(i64::MAX)), Ok(5));
    }
}
