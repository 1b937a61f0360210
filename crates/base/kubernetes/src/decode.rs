//! Converts an object from protobuf to the JSON tree that the API server would return.
//!
//! A field that the schema lacks, or that does not have the expected type, appears under its number with a
//! guessed type.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use chrono::{DateTime, SecondsFormat};
use serde_json::{Map, Value};

use crate::schema::{self, Field, Shape, Type};
use crate::wire::{self, Wire};

/// The prefix of an object in protobuf. The envelope `runtime.Unknown` follows.
pub(crate) const MAGIC: &[u8] = b"k8s\0";

/// Messages that are nested deeper are shown in base64, which bounds the stack.
const MAX_DEPTH: usize = 32;

/// The API version, the kind and the encoded object in an envelope. None if it is damaged or names no kind.
pub(crate) fn envelope(bytes: &[u8]) -> Option<(&str, &str, &[u8])> {
    // Field 1 is the `TypeMeta`, with the API version and the kind in its fields 1 and 2. Field 2 is the
    // object.
    let envelope = wire::fields(bytes)?;
    let type_meta = wire::fields(wire::bytes(&envelope, 1))?;
    let api_version = str::from_utf8(wire::bytes(&type_meta, 1)).ok()?;
    let kind = str::from_utf8(wire::bytes(&type_meta, 2)).ok().filter(|kind| !kind.is_empty())?;
    Some((api_version, kind, wire::bytes(&envelope, 2)))
}

/// The object in an [`envelope`].
pub(crate) fn object(bytes: &[u8]) -> Option<Map<String, Value>> {
    let (api_version, kind, content) = envelope(bytes)?;
    let fields = schema::message(api_version, kind).unwrap_or(schema::UNKNOWN_KIND);
    let mut object = message(content, fields, 0)
        .unwrap_or_else(|| Map::from_iter([("undecodable".to_owned(), base64(content))]));
    object.insert("apiVersion".to_owned(), api_version.into());
    object.insert("kind".to_owned(), kind.into());
    Some(object)
}

/// Decodes a message with the fields in `schema`. `None` if it is malformed or nested too deeply.
fn message(bytes: &[u8], schema: &[Field], depth: usize) -> Option<Map<String, Value>> {
    if depth > MAX_DEPTH {
        return None;
    }
    let mut by_number: BTreeMap<u32, Vec<Wire<'_>>> = BTreeMap::new();
    for (number, value) in wire::fields(bytes)? {
        by_number.entry(number).or_default().push(value);
    }
    let mut object = Map::new();
    for (number, values) in by_number {
        let field = schema.iter().find(|field| field.number == number);
        match field.and_then(|field| Some((field, decode_field(field, &values, depth + 1)?))) {
            // A field without a name is inlined: its fields become those of the parent.
            Some((field, Value::Object(inlined))) if field.name.is_empty() => {
                for (name, value) in inlined {
                    // Numbers of unknown fields could collide with those of the parent.
                    let is_number = name.starts_with(|first: char| first.is_ascii_digit());
                    object.insert(if is_number { format!("{number}.{name}") } else { name }, value);
                }
            }
            Some((field, value)) if field.omit_zero && is_zero(&value) => {}
            Some((field, value)) => _ = object.insert(field.name.to_owned(), value),
            None => {
                let value = match values[..] {
                    [one] => guess_value(one, depth + 1),
                    _ => values.iter().map(|value| guess_value(*value, depth + 1)).collect(),
                };
                object.insert(number.to_string(), value);
            }
        }
    }
    Some(object)
}

/// The value of a field of the schema; None if the encoding does not match.
fn decode_field(field: &Field, values: &[Wire<'_>], depth: usize) -> Option<Value> {
    match (field.shape, values) {
        (Shape::One, &[one]) => decode_value(field.kind, one, depth),
        (Shape::One, _) => None,
        (Shape::List, _) => values.iter().map(|value| decode_value(field.kind, *value, depth)).collect(),
        (Shape::Map, _) => {
            let entry = |value: &Wire<'_>| {
                let Wire::Bytes(entry) = value else { return None };
                let entry = wire::fields(entry)?;
                let key = str::from_utf8(wire::bytes(&entry, 1)).ok()?.to_owned();
                Some((key, decode_value(field.kind, Wire::Bytes(wire::bytes(&entry, 2)), depth)?))
            };
            values.iter().map(entry).collect::<Option<Map<_, _>>>().map(Value::Object)
        }
    }
}

/// Converts one encoded value of a known type. `None` if the encoding does not match the type.
fn decode_value(kind: Type, value: Wire<'_>, depth: usize) -> Option<Value> {
    let text = |bytes: &[u8]| str::from_utf8(bytes).ok().map(Value::from);
    let bytes = match (kind, value) {
        (Type::Int, Wire::Number(number)) => return Some(number.cast_signed().into()),
        (Type::Bool, Wire::Number(number)) => return Some((number != 0).into()),
        (_, Wire::Number(_)) => return None,
        (_, Wire::Bytes(bytes)) => bytes,
    };
    match kind {
        Type::Int | Type::Bool => None,
        Type::String => text(bytes),
        Type::Bytes => Some(base64(bytes)),
        Type::Time => time(bytes, SecondsFormat::Secs),
        Type::MicroTime => time(bytes, SecondsFormat::Micros),
        Type::Quantity => text(wire::bytes(&wire::fields(bytes)?, 1)),
        // Field 1 selects the type, field 2 is the number, and field 3 the string.
        Type::IntOrString => {
            let fields = wire::fields(bytes)?;
            let is_string = wire::number(&fields, 1) == 1;
            if is_string { text(wire::bytes(&fields, 3)) } else { Some(wire::number(&fields, 2).into()) }
        }
        Type::Json => match wire::bytes(&wire::fields(bytes)?, 1) {
            [] => Some(Value::Null),
            json => Some(serde_json::from_slice(json).unwrap_or_else(|_| base64(json))),
        },
        Type::Strings => wire::fields(bytes)?
            .into_iter()
            .map(|(_, item)| decode_value(Type::String, item, depth))
            .collect(),
        Type::Message((section, name)) => {
            message(bytes, schema::message(section, name)?, depth).map(Value::Object)
        }
    }
}

/// A timestamp. Go encodes the zero time as an empty message.
fn time(bytes: &[u8], precision: SecondsFormat) -> Option<Value> {
    if bytes.is_empty() {
        return Some(Value::Null);
    }
    let fields = wire::fields(bytes)?;
    let time = DateTime::from_timestamp(wire::number(&fields, 1), wire::number(&fields, 2).try_into().ok()?)?;
    Some(time.to_rfc3339_opts(precision, true).into())
}

/// Converts a value of unknown type. A number stays a number. Bytes become text, a message or base64,
/// whichever fits first.
fn guess_value(value: Wire<'_>, depth: usize) -> Value {
    let bytes = match value {
        Wire::Number(number) => return number.cast_signed().into(),
        Wire::Bytes(bytes) => bytes,
    };
    let is_printable = |text: &&str| text.chars().all(|char| !char.is_control() || "\n\r\t".contains(char));
    let text = str::from_utf8(bytes).ok().filter(is_printable);
    // A leading line break suggests a nested message, because 0x0a is also the tag of a string in field 1.
    let is_text = text.is_some_and(|text| !text.starts_with('\n'));
    let nested = if is_text { None } else { message(bytes, &[], depth) };
    nested.map(Value::Object).or(text.map(Value::from)).unwrap_or_else(|| base64(bytes))
}

fn base64(bytes: &[u8]) -> Value {
    BASE64_STANDARD.encode(bytes).into()
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}
