//! Protobuf's wire format, as much of it as `raftpb` uses.

use super::DecodeError;
use std::ops::Deref;

/// The bytes of a [`Head`]. Seven fields fit, each with a key of one byte and a varint of up to ten.
const CAPACITY: usize = 80;

/// The encoding of a message's first fields, in a fixed buffer that needs no allocation. Field numbers must
/// be below 16, so that a field's key is one byte.
#[derive(Clone, Copy, Debug)]
pub struct Head {
    bytes: [u8; CAPACITY],
    len: usize,
}

impl Default for Head {
    fn default() -> Head {
        Head { bytes: [0; CAPACITY], len: 0 }
    }
}

impl Deref for Head {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

impl Head {
    fn push(&mut self, byte: u8) {
        self.bytes[self.len] = byte;
        self.len += 1;
    }

    fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.push(value as u8);
    }

    /// Adds a field that is a number.
    ///
    /// # Panics
    /// If the buffer is full, which cannot happen with up to seven fields.
    pub fn number(&mut self, field: u8, value: u64) {
        self.push(field << 3);
        self.varint(value);
    }

    /// Adds the key and the length of a field that is `bytes` long. The caller writes its contents
    /// afterwards.
    ///
    /// # Panics
    /// As [`Head::number`].
    pub fn length(&mut self, field: u8, bytes: usize) {
        self.push(field << 3 | 2);
        self.varint(bytes as u64);
    }

    /// Adds a number unless it is zero.
    pub(crate) fn some(&mut self, field: u8, value: u64) {
        if value != 0 {
            self.number(field, value);
        }
    }

    /// Adds the fields of another head.
    pub(crate) fn append(&mut self, other: &Head) {
        let end = self.len + other.len;
        self.bytes[self.len..end].copy_from_slice(other);
        self.len = end;
    }
}

pub(crate) fn put_number(out: &mut Vec<u8>, field: u8, value: u64) {
    let mut head = Head::default();
    head.number(field, value);
    out.extend_from_slice(&head);
}

pub(crate) fn put_bytes(out: &mut Vec<u8>, field: u8, bytes: &[u8]) {
    let mut head = Head::default();
    head.length(field, bytes.len());
    out.extend_from_slice(&head);
    out.extend_from_slice(bytes);
}

/// The value of a field. No message here has fixed-width numbers, so fields of those wire types are returned
/// as bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// An iterator over the fields of a message: their numbers and values.
pub(crate) struct Fields<'a>(pub(crate) &'a [u8]);

impl<'a> Fields<'a> {
    pub(crate) fn varint(&mut self) -> Result<u64, DecodeError> {
        let mut value = 0;
        for (at, &byte) in self.0.iter().enumerate().take(10) {
            // The tenth byte holds one bit.
            if at == 9 && byte > 1 {
                break;
            }
            value |= u64::from(byte & 0x7f) << (7 * at);
            if byte < 0x80 {
                self.0 = &self.0[at + 1..];
                return Ok(value);
            }
        }
        Err(DecodeError::Malformed)
    }

    fn take(&mut self, len: u64) -> Result<&'a [u8], DecodeError> {
        let len = usize::try_from(len).map_err(|_| DecodeError::Malformed)?;
        let (taken, rest) = self.0.split_at_checked(len).ok_or(DecodeError::Malformed)?;
        self.0 = rest;
        Ok(taken)
    }

    fn field(&mut self) -> Result<(u64, Value<'a>), DecodeError> {
        let key = self.varint()?;
        let value = match key & 7 {
            0 => Value::Number(self.varint()?),
            1 => Value::Bytes(self.take(8)?),
            2 => {
                let len = self.varint()?;
                Value::Bytes(self.take(len)?)
            }
            5 => Value::Bytes(self.take(4)?),
            _ => return Err(DecodeError::Malformed),
        };
        Ok((key >> 3, value))
    }
}

impl<'a> Iterator for Fields<'a> {
    type Item = Result<(u64, Value<'a>), DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let field = self.field();
        if field.is_err() {
            self.0 = &[];
        }
        Some(field)
    }
}
