//! Standard output in large writes.

use std::io::Write as _;

use crate::base::failure::Failure;

/// The bytes from which the buffer is written. More would leave the processor's cache.
const FULL: usize = 128 << 10;

/// Collects records, and writes them when there are enough. A terminal escapes each write by itself, so no record is split.
#[must_use]
pub(crate) struct Printer {
    /// What is not written yet.
    pub(crate) buffer: Vec<u8>,
    /// After a failure, nothing more is written.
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

    /// For `write!`.
    pub(crate) fn write_fmt(&mut self, text: std::fmt::Arguments<'_>) {
        // A vector accepts all bytes.
        let _ = self.buffer.write_fmt(text);
    }

    /// Ends a record with a line feed.
    pub(crate) fn end_line(&mut self) {
        self.text("\n").end_record();
    }

    /// Marks a place at which the output may be divided.
    pub(crate) fn end_record(&mut self) {
        if self.buffer.len() >= FULL {
            self.write();
        }
    }

    /// Writes the rest.
    ///
    /// # Errors
    /// Those of [`super::bytes`], also from an earlier write.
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
