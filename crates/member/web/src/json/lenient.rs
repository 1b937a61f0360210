//! Accepts two forms of JSON that some languages write: base64 with line breaks, and whole numbers in strings
//! with a decimal point or an exponent.
//!
//! `prost-reflect`, which parses requests, accepts neither. If it refuses a request, such values are
//! rewritten in the form that it accepts, and the request is parsed again.

use prost_reflect::{Kind, MessageDescriptor};
use serde_json::{Map, Value};

/// Rewrites all such values in a message of the type `kind`. Returns true if there was one.
pub(super) fn rewrite(kind: &MessageDescriptor, message: &mut Value) -> bool {
    message.as_object_mut().is_some_and(|fields| rewrite_fields(kind, fields))
}

fn rewrite_fields(kind: &MessageDescriptor, fields: &mut Map<String, Value>) -> bool {
    let mut has_changed = false;
    for (name, value) in fields {
        let field = kind.get_field_by_json_name(name).or_else(|| kind.get_field_by_name(name));
        let Some(field) = field.filter(|field| !field.is_map()) else { continue };
        match value {
            Value::Array(items) => {
                for item in items {
                    has_changed |= rewrite_value(&field.kind(), item);
                }
            }
            value => has_changed |= rewrite_value(&field.kind(), value),
        }
    }
    has_changed
}

fn rewrite_value(kind: &Kind, value: &mut Value) -> bool {
    let text = match (kind, &mut *value) {
        (Kind::Message(kind), value) => return rewrite(kind, value),
        (Kind::Bytes, Value::String(text)) if text.contains(|letter: char| letter.is_ascii_whitespace()) => {
            Some(text.chars().filter(|letter| !letter.is_ascii_whitespace()).collect())
        }
        (Kind::Int32 | Kind::Int64 | Kind::Uint32 | Kind::Uint64, Value::String(text))
            if text.contains(['.', 'e', 'E']) =>
        {
            whole_number_digits(text)
        }
        _ => None,
    };
    let has_changed = text.is_some();
    if let Some(text) = text {
        *value = Value::String(text);
    }
    has_changed
}

/// The digits of a decimal number, if it is a whole one: 1200 for `1.2e3`.
fn whole_number_digits(text: &str) -> Option<String> {
    let (sign, text) = text.strip_prefix('-').map_or(("", text), |text| ("-", text));
    let (number, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (integer_part, fraction) = number.split_once('.').unwrap_or((number, ""));
    let is_number = !integer_part.is_empty()
        && integer_part.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit());
    // The exponent is limited, because a 64-bit number has at most twenty digits.
    let exponent: i32 =
        exponent.parse().ok().filter(|exponent| is_number && (-20..=20).contains(exponent))?;
    let mut digits = format!("{integer_part}{fraction}");
    // The number of zeros to append. If it is negative, that many digits lie after the decimal point.
    let mut zeros = exponent - i32::try_from(fraction.len()).ok()?;
    while zeros < 0 {
        // Digits after the point must be zeros.
        if digits.pop().is_some_and(|digit| digit != '0') {
            return None;
        }
        zeros += 1;
    }
    digits.extend(std::iter::repeat_n('0', usize::try_from(zeros).ok()?));
    Some(format!("{sign}{}", if digits.is_empty() { "0" } else { &digits }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_numbers_are_recognised_exactly() {
        for (text, digits) in [
            ("1e0", Some("1")),
            ("1.0", Some("1")),
            ("-1.20e1", Some("-12")),
            ("1.2E+3", Some("1200")),
            ("1200e-2", Some("12")),
            ("0.0", Some("0")),
            ("0e5", Some("000000")),
            ("9223372036854775807.0", Some("9223372036854775807")),
            ("1.5", None),
            ("15e-1", None),
            ("1e-1", None),
            ("1e99999999", None),
            ("e1", None),
            (".5e1", None),
            ("1.x", None),
            ("1e", None),
        ] {
            assert_eq!(whole_number_digits(text).as_deref(), digits, "{text}");
        }
    }
}
