//! The progress of a long operation.

use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use datadir::{DataDir, ReadSeek};

use crate::error::Error;

/// The phase of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Computing the SHA-256 of the file.
    Checking,
    /// Reading the file.
    Reading,
    /// Opening the result, as a start would.
    Opening,
}

/// Called with the phase, the bytes done, and the total.
pub type Progress<'a> = &'a mut dyn FnMut(Phase, u64, u64);

/// A file that reports how much of it has been read.
pub struct ProgressReader<'a, 't, F> {
    file: F,
    phase: Phase,
    total: u64,
    /// The current offset in the file.
    at: u64,
    /// The highest offset that was reported, so that the progress never falls after a seek.
    furthest: u64,
    progress: &'a mut Progress<'t>,
}

impl<'a, 't, F: Read + Seek> ProgressReader<'a, 't, F> {
    /// Reads `file` from its beginning.
    pub fn new(mut file: F, phase: Phase, progress: &'a mut Progress<'t>) -> io::Result<Self> {
        let total = file.seek(SeekFrom::End(0))?;
        file.rewind()?;
        progress(phase, 0, total);
        Ok(ProgressReader { file, phase, total, at: 0, furthest: 0, progress })
    }
}

impl<'a, 't> ProgressReader<'a, 't, Box<dyn ReadSeek>> {
    /// Opens a file on the file system of `dir`.
    pub(crate) fn open(
        dir: &DataDir,
        path: &Path,
        phase: Phase,
        progress: &'a mut Progress<'t>,
    ) -> Result<Self, Error> {
        let file = dir.file_system().open_to_read(path).map_err(Error::io("open", path))?;
        ProgressReader::new(file, phase, progress).map_err(Error::io("read", path))
    }
}

impl<F: Read> Read for ProgressReader<'_, '_, F> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(bytes)?;
        self.at += count as u64;
        if self.at > self.furthest {
            self.furthest = self.at;
            (self.progress)(self.phase, self.at, self.total);
        }
        Ok(count)
    }
}

impl<F: Seek> Seek for ProgressReader<'_, '_, F> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.at = self.file.seek(to)?;
        Ok(self.at)
    }
}
