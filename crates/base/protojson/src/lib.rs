//! Writes encoded messages as JSON, for the JSON gateway and for `--write-out=json`.
//!
//! **Problem.** A list has many small messages. Decoding each one by reflection costs several times as much
//! as writing its text.
//!
//! **Idea.** The encoding and the JSON have the same fields in the same order. So one pass copies each field
//! from the one to the other, and allocates nothing. A table made from `proto/` has the names and types
//! (`schema`). An [`Object`] accepts its fields in pieces, so a long message need not be in memory as a
//! whole.
//!
//! Fields are written in the order in which they arrive. As all of Cairn's encoders do, the caller must pass
//! them in the order of their numbers, and repeat only the fields of lists. Unknown fields and default values
//! are left out.
//!
//! A test compares the text with that of `prost-reflect`, for generated messages of every type. That library
//! also reads JSON.
#![forbid(unsafe_code)]

mod schema;
#[cfg(test)]
mod tests;

use std::io::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost::encoding::decode_varint;

pub use schema::Kind;
use schema::{Field, Type};

/// How values are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// By protobuf's mapping, as in the gateway: 64-bit numbers are strings, and enums are names.
    Protobuf,
    /// As by Go's `encoding/json`, as in etcdctl: 64-bit numbers and enums are both written as JSON numbers.
    Go,
    /// Like `Go`, with the IDs of clusters and members as hexadecimal strings.
    GoWithHexIds,
}

/// The bytes are not an encoded message of the given type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed;

/// Appends the JSON of an encoded message.
///
/// # Errors
/// The message is malformed.
pub fn write(kind: Kind, style: Style, message: &[u8], out: &mut Vec<u8>) -> Result<(), Malformed> {
    let mut object = Object::begin(kind, style, out);
    object.write_fields(message, out)?;
    object.end(out);
    Ok(())
}

/// Appends bytes in base64, without quotes.
pub fn write_base64(bytes: &[u8], out: &mut Vec<u8>) {
    let start = out.len();
    out.resize(start + bytes.len().div_ceil(3) * 4, 0);
    STANDARD.encode_slice(bytes, &mut out[start..]).expect("three bytes need four letters");
}

/// A message whose JSON has begun.
#[derive(Debug)]
pub struct Object {
    fields: &'static [Field],
    style: Style,
    /// The last field that was written. If it is a list, its bracket is open.
    last: Option<&'static Field>,
}

/// The content of a field that may be too long to be written at once.
#[derive(Clone, Copy, Debug)]
pub enum Content {
    /// Bytes.
    Bytes,
    /// A message of this type.
    Message(Kind),
}

/// An encoded value.
#[derive(Clone, Copy)]
enum Wire<'a> {
    Number(u64),
    Delimited(&'a [u8]),
}

impl Object {
    /// Writes the opening brace.
    pub fn begin(kind: Kind, style: Style, out: &mut Vec<u8>) -> Object {
        out.push(b'{');
        Object { fields: kind.fields(), style, last: None }
    }

    /// Writes the next fields, which must be complete.
    ///
    /// # Errors
    /// The encoded fields are malformed.
    pub fn write_fields(&mut self, mut encoded: &[u8], out: &mut Vec<u8>) -> Result<(), Malformed> {
        while !encoded.is_empty() {
            let tag = varint(&mut encoded)?;
            let value = take(tag & 7, &mut encoded)?;
            let Some(field) = self.field(tag >> 3) else { continue };
            match (value, field.kind.packed_wire_type()) {
                (Wire::Delimited(mut packed), Some(wire_type)) if field.is_list => {
                    while !packed.is_empty() {
                        self.write_field(field, take(wire_type, &mut packed)?, out)?;
                    }
                }
                // A default value is left out, unless it is an element of a list or its field tracks
                // presence.
                (Wire::Number(0) | Wire::Delimited([]), _) if !field.keeps_default => {}
                _ => self.write_field(field, value, out)?,
            }
        }
        Ok(())
    }

    /// If the field with this number holds bytes or a message, writes what precedes its value. The caller
    /// then writes the value.
    pub fn begin_field(&mut self, number: u32, out: &mut Vec<u8>) -> Option<Content> {
        let field = self.field(number.into())?;
        let content = match field.kind {
            Type::Bytes => Content::Bytes,
            Type::Message(kind) => Content::Message(kind),
            _ => return None,
        };
        self.write_name(field, out);
        Some(content)
    }

    /// Writes the closing brackets.
    pub fn end(&self, out: &mut Vec<u8>) {
        if self.last.is_some_and(|last| last.is_list) {
            out.push(b']');
        }
        out.push(b'}');
    }

    fn field(&self, number: u64) -> Option<&'static Field> {
        self.fields.iter().find(|field| field.number == number)
    }

    /// Writes what precedes a value of `field`: a comma within a list, or else the end of the previous field
    /// and this field's name.
    fn write_name(&mut self, field: &'static Field, out: &mut Vec<u8>) {
        match self.last.replace(field) {
            Some(last) if last.is_list && last.number == field.number => return out.push(b','),
            Some(last) if last.is_list => out.extend_from_slice(b"],"),
            Some(_) => out.push(b','),
            None => {}
        }
        out.extend_from_slice(field.opening.as_bytes());
    }

    fn write_field(
        &mut self,
        field: &'static Field,
        value: Wire<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), Malformed> {
        self.write_name(field, out);
        let is_go = self.style != Style::Protobuf;
        // Writes to a vector cannot fail.
        match (&field.kind, value) {
            (Type::Message(kind), Wire::Delimited(message)) => write(*kind, self.style, message, out)?,
            (Type::Bytes, Wire::Delimited(bytes)) => {
                out.push(b'"');
                write_base64(bytes, out);
                out.push(b'"');
            }
            (Type::Text, Wire::Delimited(bytes)) => match str::from_utf8(bytes).map_err(|_| Malformed)? {
                text if is_go => out.extend_from_slice(go_compat::json_string(text).as_bytes()),
                text => drop(serde_json::to_writer(out, text)),
            },
            (Type::Uint64 | Type::Fixed64, Wire::Number(id))
                if field.is_id && self.style == Style::GoWithHexIds =>
            {
                let _ = write!(out, "\"{id:x}\"");
            }
            (Type::Uint64 | Type::Fixed64, Wire::Number(number)) => integer(number, !is_go, out),
            (Type::Int64, Wire::Number(number)) => integer(number.cast_signed(), !is_go, out),
            (Type::Uint32, Wire::Number(number)) => integer(number as u32, false, out),
            (Type::Int32, Wire::Number(number)) => integer(number as i32, false, out),
            (Type::Bool, Wire::Number(0)) => out.extend_from_slice(b"false"),
            (Type::Bool, Wire::Number(_)) => out.extend_from_slice(b"true"),
            (Type::Enum(names), Wire::Number(number)) => match names.get(&(number as i32)) {
                Some(name) if !is_go => out.extend_from_slice(name.as_bytes()),
                _ => integer(number as i32, false, out),
            },
            (Type::Double, Wire::Number(bits)) => match f64::from_bits(bits) {
                number if is_go => drop(write!(out, "{number}")),
                f64::INFINITY => out.extend_from_slice(b"\"Infinity\""),
                f64::NEG_INFINITY => out.extend_from_slice(b"\"-Infinity\""),
                number if number.is_nan() => out.extend_from_slice(b"\"NaN\""),
                number => drop(serde_json::to_writer(out, &number)),
            },
            _ => return Err(Malformed),
        }
        Ok(())
    }
}

fn integer(number: impl itoa::Integer, is_quoted: bool, out: &mut Vec<u8>) {
    out.extend(is_quoted.then_some(b'"'));
    out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
    out.extend(is_quoted.then_some(b'"'));
}

fn varint(encoded: &mut &[u8]) -> Result<u64, Malformed> {
    decode_varint(encoded).map_err(|_| Malformed)
}

/// Removes a value from the start of `encoded`. The messages in `proto/` use only the wire types 0 (varint),
/// 1 (64 bits) and 2 (length-delimited).
fn take<'a>(wire_type: u64, encoded: &mut &'a [u8]) -> Result<Wire<'a>, Malformed> {
    match wire_type {
        0 => varint(encoded).map(Wire::Number),
        1 => {
            let (bytes, rest) = encoded.split_first_chunk().ok_or(Malformed)?;
            *encoded = rest;
            Ok(Wire::Number(u64::from_le_bytes(*bytes)))
        }
        2 => {
            let length = usize::try_from(varint(encoded)?).map_err(|_| Malformed)?;
            encoded.split_off(..length).map(Wire::Delimited).ok_or(Malformed)
        }
        _ => Err(Malformed),
    }
}
