//! Buffered reads at any position of a file, mostly forward.

use std::io::{self, BufReader, Read, Seek, SeekFrom};

/// A file with a buffer that is kept over small seeks.
#[derive(Debug)]
pub(crate) struct Source<F> {
    file: BufReader<F>,
    /// The current position. `None` before the first read, and after a failed one.
    at: Option<u64>,
    length: u64,
}

impl<F: Read + Seek> Source<F> {
    pub(crate) fn new(mut file: F) -> io::Result<Source<F>> {
        let length = file.seek(SeekFrom::End(0))?;
        Ok(Source { file: BufReader::with_capacity(64 * 1024, file), at: None, length })
    }

    /// The length of the file when it was opened, in bytes.
    pub(crate) fn length(&self) -> u64 {
        self.length
    }

    /// Fills `bytes` from offset `at`.
    pub(crate) fn read_at(&mut self, at: u64, bytes: &mut [u8]) -> io::Result<()> {
        match self.at.take() {
            Some(now) => self.file.seek_relative(at.wrapping_sub(now).cast_signed())?,
            None => drop(self.file.seek(SeekFrom::Start(at))?),
        }
        self.file.read_exact(bytes)?;
        self.at = Some(at + bytes.len() as u64);
        Ok(())
    }

    /// Replaces the contents of `bytes` with the `length` bytes at offset `at`, which must be inside the
    /// file.
    pub(crate) fn read_to(&mut self, at: u64, length: usize, bytes: &mut Vec<u8>) -> io::Result<()> {
        assert!(length as u64 <= self.length, "{length} bytes from a file of {}", self.length);
        bytes.resize(length, 0);
        self.read_at(at, bytes)
    }

    pub(crate) fn into_inner(self) -> F {
        self.file.into_inner()
    }
}
