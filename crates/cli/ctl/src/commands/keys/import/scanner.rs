//! Walks the outer lists of a JSON file of any length, in UTF-8 or UTF-16, and counts its lines. `serde_json`
//! parses the items.

use std::io::{self, Read};

use encoding_rs::{Decoder, DecoderResult};
use serde_json::Value;

/// The bytes that are read at once.
const CHUNK: u64 = 64 << 10;
/// The most bytes in one item. A longer item is assumed to lack its closing bracket.
const MAX_ITEM_BYTES: usize = 64 << 20;

const ZERO_BYTE: &str =
    "the file has a zero byte, as UTF-16 without a byte-order mark does; save the file as UTF-8";

/// What is wrong with a file, and where.
#[derive(Debug)]
pub(super) struct ParseError {
    pub(super) line: u64,
    pub(super) why: String,
}

/// Reads a JSON file token by token, in chunks.
pub(super) struct Scanner<'a> {
    input: &'a mut dyn Read,
    /// The decoder for the input. It is `None` after the end of the input, or after the first invalid byte.
    decoder: Option<Decoder>,
    /// The current chunk, in UTF-8.
    text: Vec<u8>,
    /// The position of the next byte in `text`.
    at: usize,
    /// The buffer for the text of one item, which is reused for the next one.
    item: Vec<u8>,
    pub(super) line: u64,
}

impl<'a> Scanner<'a> {
    pub(super) fn new(input: &'a mut dyn Read) -> Scanner<'a> {
        // This decoder switches to UTF-16 if the file begins with a byte-order mark.
        let decoder = Some(encoding_rs::UTF_8.new_decoder());
        Scanner { input, decoder, text: Vec::new(), at: 0, item: Vec::new(), line: 1 }
    }

    pub(super) fn parse_error(&self, why: impl Into<String>) -> ParseError {
        ParseError { line: self.line, why: why.into() }
    }

    fn read(&mut self, limit: u64) -> Result<Vec<u8>, ParseError> {
        let mut bytes = Vec::with_capacity(limit as usize);
        let result: io::Result<usize> = Read::take(&mut *self.input, limit).read_to_end(&mut bytes);
        result.map(|_| bytes).map_err(|error| self.parse_error(go_compat::system_words(&error)))
    }

    /// Reads the next chunk if the current one is used up. Returns false at the end of the file.
    fn fill(&mut self) -> Result<bool, ParseError> {
        while self.at == self.text.len()
            && let Some(mut decoder) = self.decoder.take()
        {
            let bytes = self.read(CHUNK)?;
            let room = decoder.max_utf8_buffer_length_without_replacement(bytes.len());
            self.text.resize(room.expect("a chunk is short"), 0);
            let (result, _, length) =
                decoder.decode_to_utf8_without_replacement(&bytes, &mut self.text, bytes.is_empty());
            self.text.truncate(length);
            self.at = 0;
            match result {
                DecoderResult::InputEmpty => self.decoder = (!bytes.is_empty()).then_some(decoder),
                // The input is invalid here. A byte that is not UTF-8 is appended, so that the parser reports
                // the error with its line.
                DecoderResult::Malformed(..) => self.text.push(0xff),
                DecoderResult::OutputFull => unreachable!("the text has room for the whole chunk"),
            }
        }
        Ok(self.at < self.text.len())
    }

    /// Skips white space, and returns the byte after it.
    pub(super) fn peek(&mut self) -> Result<Option<u8>, ParseError> {
        while self.fill()? {
            match self.text[self.at] {
                b'\n' => self.line += 1,
                b' ' | b'\t' | b'\r' => {}
                b'/' | b'#' => return Err(self.parse_error("JSON allows no comments; remove the comment")),
                0 => return Err(self.parse_error(ZERO_BYTE)),
                byte => return Ok(Some(byte)),
            }
            self.at += 1;
        }
        Ok(None)
    }

    /// Consumes `byte` if it comes next, and returns whether it did.
    fn accept(&mut self, byte: u8) -> Result<bool, ParseError> {
        let is_next = self.peek()? == Some(byte);
        self.at += usize::from(is_next);
        Ok(is_next)
    }

    pub(super) fn require(&mut self, byte: u8) -> Result<(), ParseError> {
        if self.accept(byte)? {
            return Ok(());
        }
        Err(match self.peek()? {
            Some(_) => self.parse_error(format!(
                "invalid JSON: `{}` is missing before the text on this line",
                char::from(byte)
            )),
            None => self.parse_error("the file ends too early"),
        })
    }

    /// Calls `item` at each item between two brackets. A comma may follow the last one, as happens when a
    /// user deletes the last entry's line from an export.
    pub(super) fn list(
        &mut self,
        [open, close]: [u8; 2],
        mut item: impl FnMut(&mut Self) -> Result<(), ParseError>,
    ) -> Result<(), ParseError> {
        self.require(open)?;
        while !self.accept(close)? {
            item(self)?;
            if self.peek()? != Some(close) {
                self.require(b',')?;
            }
        }
        Ok(())
    }

    /// Parses the next value.
    pub(super) fn value(&mut self) -> Result<Value, ParseError> {
        self.peek()?;
        let mut extent = Extent::default();
        let mut bytes = std::mem::take(&mut self.item);
        bytes.clear();
        while !extent.is_complete && bytes.len() < MAX_ITEM_BYTES && self.fill()? {
            let rest = &self.text[self.at..];
            let length = extent.measure(rest);
            bytes.extend_from_slice(&rest[..length]);
            self.at += length;
        }
        let text = std::str::from_utf8(&bytes).map_err(|error| {
            let lines = bytes[..error.valid_up_to()].split(|byte| *byte == b'\n').count();
            ParseError {
                line: self.line + lines as u64 - 1,
                why: "the text is neither UTF-8 nor UTF-16; convert the file to UTF-8".to_owned(),
            }
        })?;
        let value = text.parse::<Value>().map_err(|error| {
            let message = error.to_string();
            let why = match error.is_eof() {
                true if !extent.is_complete => "the file ends too early",
                true if extent.is_in_string => "a string does not end on its line",
                true => "a value is missing",
                false => message.split(" at line ").next().unwrap_or_default(),
            };
            ParseError { line: self.line + error.line().saturating_sub(1) as u64, why: why.to_owned() }
        })?;
        // `serde_json` silently keeps only the last of two fields with the same name.
        if value.as_object().is_some_and(|fields| fields.len() < extent.fields) {
            return Err(self.parse_error("this entry has the same field twice"));
        }
        (self.line, self.item) = (self.line + extent.lines, bytes);
        Ok(value)
    }
}

/// Finds how far a JSON value extends. It holds the state of that search between two chunks.
#[derive(Default)]
struct Extent {
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
    is_complete: bool,
    /// The number of fields in the outermost object.
    fields: usize,
    lines: u64,
}

impl Extent {
    /// Continues the search with the next `bytes` of the file, and returns how many of them belong to the
    /// value.
    fn measure(&mut self, bytes: &[u8]) -> usize {
        let mut length = 0;
        while length < bytes.len() && !self.is_complete {
            if self.is_in_string && !self.is_escaped {
                let is_special = |byte: &u8| matches!(byte, b'"' | b'\\' | b'\n' | b'\r');
                let Some(plain) = bytes[length..].iter().position(is_special) else { return bytes.len() };
                length += plain;
            }
            let byte = bytes[length];
            self.is_complete = match self.is_in_string {
                true => byte == b'\n' || byte == b'\r',
                false => self.depth == 0 && matches!(byte, b',' | b':' | b'}' | b']' | b'\n'),
            };
            match byte {
                _ if self.is_complete => break,
                _ if self.is_escaped => self.is_escaped = false,
                b'"' => self.is_in_string = !self.is_in_string,
                _ if self.is_in_string => self.is_escaped = byte == b'\\',
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' => {
                    self.depth -= 1;
                    self.is_complete = self.depth == 0;
                }
                b':' if self.depth == 1 => self.fields += 1,
                b'\n' => self.lines += 1,
                _ => {}
            }
            length += 1;
        }
        length
    }
}
