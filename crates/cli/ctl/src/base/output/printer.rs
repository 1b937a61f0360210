//! Buffers standard output, so that it is written in large blocks.

use std::io::Write as _;

use crate::base::failure::Failure;

/// The buffer is written once it has this many bytes. A larger buffer would not fit into the processor's
/// cache.
const FLUSH_BYTES: usize = 128 << 10;

/// Collects records, such as lines, and writes them when the buffer is full. A record is never split between
/// writes. On a terminal, each write is scanned separately to escape control characters, so a multi-byte
/// character that spanned two writes would be garbled.
#[must_use]
pub(crate) struct Printer {
    /// What is not written yet.
    pub(crate) buffer: Vec<u8>,
    /// The result of the last write. After a failure, nothing more is written.
    result: Result<(), Failure>,
}

impl Printer {
    pub(crate) fn new() -> Printer {
        Printer { buffer: Vec::with_capacity(1 << 10), result: Ok(()) }
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> &mut Printer {
        self.buffer.extend_from_slice(bytes);
        self
    }

    pub(crate) fn text(&mut self, text: &str) -> &mut Printer {
        self.bytes(text.as_bytes())
    }

    pub(crate) fn number(&mut self, number: i64) -> &mut Printer {
        self.text(itoa::Buffer::new().format(number))
    }

    /// Adds bytes in base64, between quotes.
    pub(crate) fn base64(&mut self, bytes: &[u8]) -> &mut Printer {
        protojson::write_base64(bytes, &mut self.text("\"").buffer);
        self.text("\"")
    }

    /// Lets `write!` append to the buffer.
    pub(crate) fn write_fmt(&mut self, text: std::fmt::Arguments<'_>) {
        // Writing to a `Vec` cannot fail.
        let _ = self.buffer.write_fmt(text);
    }

    /// Ends a record with a line feed.
    pub(crate) fn end_line(&mut self) {
        self.text("\n").end_record();
    }

    /// Ends a record, and writes the buffer if it is full.
    pub(crate) fn end_record(&mut self) {
        if self.buffer.len() >= FLUSH_BYTES {
            self.write();
        }
    }

    /// Writes what is left in the buffer.
    ///
    /// # Errors
    /// This write or an earlier one to standard output ([`super::bytes`]) has failed.
    pub(crate) fn flush(&mut self) -> Result<(), Failure> {
        self.write();
        self.result.clone()
    }

    fn write(&mut self) {
        if self.result.is_ok() && !self.buffer.is_empty() {
            self.result = super::bytes(&self.buffer);
        }
        self.buffer.clear();
    }
}
