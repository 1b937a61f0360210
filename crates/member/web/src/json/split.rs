//! Splits bytes that arrive in pieces into JSON values.

use bytes::{Buf as _, Bytes, BytesMut};
use tonic::Status;

/// The byte-order mark of UTF-8, which some editors write at the start of a file. No value begins with any of
/// these bytes.
const BYTE_ORDER_MARK: [u8; 3] = [0xef, 0xbb, 0xbf];

/// The memory that parsing needs for a nested object or array, with its first field or element.
const OBJECT_BYTES: usize = 768;
/// The memory that parsing needs for each further field or element.
const ITEM_BYTES: usize = 128;

/// The text of a JSON value.
pub(super) struct Text {
    pub(super) bytes: Bytes,
    /// An estimate of the memory of the parsed value, without its strings. It can be hundreds of times the
    /// length of the text.
    pub(super) parsed: usize,
}

/// Finds the ends of values, without checking them. Every byte is read once, whatever the size of the pieces.
pub(super) struct Splitter {
    buffer: BytesMut,
    /// How many bytes of `buffer` were scanned.
    scanned: usize,
    /// The number of open objects and arrays.
    depth: usize,
    /// [`Text::parsed`] of the bytes that were scanned.
    parsed: usize,
    state: State,
    limit: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// Between two values.
    Outside,
    /// In an object or an array.
    Inside,
    /// In a string inside an object or an array.
    String,
    /// After a backslash in such a string.
    Escape,
    /// In a top-level value that is neither an object nor an array. White space ends it.
    Bare,
}

impl Splitter {
    /// A splitter for values of up to `limit` bytes.
    pub(super) fn new(limit: usize) -> Self {
        Self { buffer: BytesMut::new(), scanned: 0, depth: 0, parsed: 0, state: State::Outside, limit }
    }

    /// Adds the next bytes.
    pub(super) fn push(&mut self, piece: &[u8]) {
        self.buffer.extend_from_slice(piece);
    }

    /// The length so far of the incomplete value, in bytes. Valid after [`Splitter::next`] has returned
    /// `None`.
    pub(super) fn incomplete(&self) -> usize {
        self.scanned
    }

    /// The next complete value.
    ///
    /// # Errors
    /// `ResourceExhausted` if the value is longer than the limit.
    pub(super) fn next(&mut self) -> Result<Option<Text>, Status> {
        while let Some(&byte) = self.buffer.get(self.scanned) {
            match self.state {
                State::Outside if byte.is_ascii_whitespace() || BYTE_ORDER_MARK.contains(&byte) => {
                    self.buffer.advance(1);
                    continue;
                }
                State::Outside if matches!(byte, b'{' | b'[') => {
                    self.state = State::Inside;
                    self.depth = 1;
                }
                State::Outside => self.state = State::Bare,
                State::Inside => match byte {
                    b'{' | b'[' => (self.depth, self.parsed) = (self.depth + 1, self.parsed + OBJECT_BYTES),
                    b',' => self.parsed += ITEM_BYTES,
                    b'}' | b']' => {
                        self.depth -= 1;
                        if self.depth == 0 {
                            self.scanned += 1;
                            return Ok(Some(self.take()));
                        }
                    }
                    b'"' => self.state = State::String,
                    _ => {}
                },
                State::String => match byte {
                    b'"' => self.state = State::Inside,
                    b'\\' => self.state = State::Escape,
                    _ => {
                        let rest = &self.buffer[self.scanned..];
                        self.scanned +=
                            rest.iter().position(|byte| matches!(byte, b'"' | b'\\')).unwrap_or(rest.len());
                        continue;
                    }
                },
                State::Escape => self.state = State::String,
                State::Bare if byte.is_ascii_whitespace() => return Ok(Some(self.take())),
                State::Bare => {}
            }
            self.scanned += 1;
        }
        if self.buffer.len() > self.limit {
            let found = self.buffer.len();
            let limit = self.limit;
            let words = format!("grpc: received message larger than max ({found} vs. {limit})");
            return Err(Status::resource_exhausted(words));
        }
        Ok(None)
    }

    /// The last value, after all bytes were added.
    ///
    /// # Errors
    /// `InvalidArgument` if the last value is incomplete.
    pub(super) fn finish(&mut self) -> Result<Option<Text>, Status> {
        match self.state {
            State::Outside => Ok(None),
            State::Bare => Ok(Some(self.take())),
            State::Inside | State::String | State::Escape => Err(Status::invalid_argument("unexpected EOF")),
        }
    }

    fn take(&mut self) -> Text {
        let bytes = self.buffer.split_to(self.scanned).freeze();
        self.scanned = 0;
        self.state = State::Outside;
        Text { bytes, parsed: std::mem::take(&mut self.parsed) }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// The values of `text`, which comes in pieces of `size` bytes.
    fn split(text: &str, size: usize) -> Result<Vec<String>, Status> {
        let mut splitter = Splitter::new(40);
        let mut found = Vec::new();
        for piece in text.as_bytes().chunks(size) {
            splitter.push(piece);
            while let Some(value) = splitter.next()? {
                found.push(String::from_utf8(value.bytes.to_vec()).unwrap());
            }
        }
        if let Some(value) = splitter.finish()? {
            found.push(String::from_utf8(value.bytes.to_vec()).unwrap());
        }
        Ok(found)
    }

    #[test]
    fn values_are_split_whatever_the_pieces() {
        for (text, values) in [
            ("", vec![]),
            (" \r\n\t", vec![]),
            ("{}", vec!["{}"]),
            ("{}{} [1]\n", vec!["{}", "{}", "[1]"]),
            ("\u{feff}{}", vec!["{}"]),
            (r#"{"a":"}\"{\\"}{"b":[{}]}"#, vec![r#"{"a":"}\"{\\"}"#, r#"{"b":[{}]}"#]),
            ("null {}", vec!["null", "{}"]),
            ("null", vec!["null"]),
        ] {
            for size in 1..=text.len().max(1) {
                assert_eq!(split(text, size).unwrap(), values, "{text} by {size}");
            }
        }
    }

    #[test]
    fn a_value_that_does_not_end_is_an_error() {
        for text in ["{", r#"{"a""#, r#"{"a\"#, "[[]", r#"{}{"a":1"#] {
            assert_eq!(split(text, 1).unwrap_err().message(), "unexpected EOF", "{text}");
        }
    }

    #[test]
    fn a_value_is_bounded_and_their_number_is_not() {
        let long = format!("{{{}", " ".repeat(40));
        let refused = split(&long, 1).unwrap_err();
        assert_eq!(refused.message(), "grpc: received message larger than max (41 vs. 40)");
        assert_eq!(split(&r#"{"a":1}"#.repeat(100), 7).unwrap().len(), 100);
        assert_eq!(split(&" ".repeat(1000), 1000).unwrap().len(), 0);
    }
}
