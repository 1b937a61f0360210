//! A segment's name, and a reader that checks each record.

use std::path::{Path, PathBuf};

use crate::disk::{DiskFile, is_lost};
use crate::error::WalError;
use crate::record::{self, FRAME, Header, Kind, MAX_HEADER};

/// The unit that a disk writes atomically, in bytes.
pub(crate) const SECTOR: u64 = 512;

// Records begin at offsets that are multiples of `FRAME` bytes, so no frame spans two sectors.
const _: () = assert!(SECTOR.is_multiple_of(FRAME as u64));

/// The two parts of a segment's file name: its number, and the index after the log's last entry at the time
/// when the segment was created. Ordered by number, which is the order of writing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentName {
    pub(crate) seq: u64,
    pub(crate) first: u64,
}

impl SegmentName {
    /// Reads `0000000000000003-00000000000000a0.wal`; `None` for anything else.
    pub(crate) fn parse(name: &str) -> Option<SegmentName> {
        let (seq, first) = name.strip_suffix(".wal")?.split_once('-')?;
        Some(SegmentName { seq: hex(seq)?, first: hex(first)? })
    }

    /// The segment with this number.
    pub(crate) fn find(segments: &[SegmentName], seq: u64) -> Option<SegmentName> {
        segments.iter().copied().find(|name| name.seq == seq)
    }

    pub(crate) fn file_name(self) -> String {
        format!("{:016x}-{:016x}.wal", self.seq, self.first)
    }

    pub(crate) fn path(self, dir: &Path) -> PathBuf {
        dir.join(self.file_name())
    }
}

fn hex(digits: &str) -> Option<u64> {
    let plain = digits.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
    if digits.len() == 16 && plain { u64::from_str_radix(digits, 16).ok() } else { None }
}

/// Bytes that are read at a time.
const WINDOW: usize = 1 << 20;

/// The result of reading at the current position.
pub(crate) enum Step {
    /// A complete record with a valid checksum. Its data is in [`Reader::data`].
    Record { header: Header, at: u64 },
    /// Zeros from here to the end of the file, or no more bytes.
    End,
    /// A bad record, and the reason.
    Bad(String),
}

/// Reads the records of one segment.
pub(crate) struct Reader<'a> {
    file: &'a dyn DiskFile,
    path: &'a Path,
    pub(crate) size: u64,
    /// The bytes that were read last, from offset `start` on.
    window: Vec<u8>,
    start: u64,
    /// The offset of the next record.
    pub(crate) at: u64,
    /// The value of the checksum chain at offset `at`. `None` until the first record of the first segment has
    /// been read.
    pub(crate) crc: Option<u32>,
    /// The place of the last record's data in `window`.
    data: std::ops::Range<usize>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(
        file: &'a dyn DiskFile,
        path: &'a Path,
        crc: Option<u32>,
    ) -> Result<Reader<'a>, WalError> {
        let size = file.size().map_err(|source| WalError::Io {
            doing: "read the size of",
            path: path.into(),
            source,
        })?;
        Ok(Reader { file, path, size, window: Vec::new(), start: 0, at: 0, crc, data: 0..0 })
    }

    /// Continues at offset `at` with checksum chain `crc`, in a file that may be read up to `size`.
    pub(crate) fn resume(
        file: &'a dyn DiskFile,
        path: &'a Path,
        size: u64,
        (at, crc): (u64, Option<u32>),
    ) -> Reader<'a> {
        Reader { file, path, size, window: Vec::new(), start: 0, at, crc, data: 0..0 }
    }

    /// The data of the record that [`Reader::step`] returned last.
    pub(crate) fn data(&self) -> &[u8] {
        &self.window[self.data.clone()]
    }

    /// Reads the record at `at` and moves behind it. On `End` and `Bad` the position stays.
    pub(crate) fn step(&mut self) -> Result<Step, WalError> {
        let Some(left) = self.size.checked_sub(self.at) else {
            return Ok(Step::Bad("the file was truncated".into()));
        };
        if left < FRAME as u64 {
            let rest = self.bytes(self.at, left)?;
            let zero = rest.iter().all(|&b| b == 0);
            return Ok(if zero {
                Step::End
            } else {
                Step::Bad("the file ends inside a record's length field".into())
            });
        }
        let frame = self.bytes(self.at, FRAME as u64)?.first_chunk().map_or(0, |b| u64::from_le_bytes(*b));
        if frame == 0 {
            return Ok(match self.next_nonzero(self.at)? {
                None => Step::End,
                Some(offset) => Step::Bad(format!(
                    "the record's length field is zero, but more data follows at byte {offset}"
                )),
            });
        }
        let Some((len, pad)) = record::decode_frame(frame) else {
            return Ok(Step::Bad("the record's length field is malformed".into()));
        };
        if len.checked_add(pad).is_none_or(|whole| whole > left - FRAME as u64) {
            return Ok(Step::Bad(format!(
                "the record's length, {len} bytes, extends past the end of the file"
            )));
        }
        // The header is checked before the body is read, so that a damaged length is not trusted.
        let body = self.at + FRAME as u64;
        let front = self.bytes(body, len.min(MAX_HEADER as u64))?;
        let header = match record::decode_header(front, len) {
            Ok(header) => header,
            Err(reason) => return Ok(Step::Bad(reason.into())),
        };
        let window = self.ensure(body, len)?;
        let data = window.start + header.data_at..window.end;
        let chain = match header.kind {
            // A crc record does not advance the chain. If the chain's value is still unknown, the record
            // supplies it.
            Kind::Crc => self.crc.unwrap_or(header.crc),
            _ => crc32c::crc32c_append(self.crc.unwrap_or(0), &self.window[data.clone()]),
        };
        if chain != header.crc {
            let stored = header.crc;
            let computed = chain;
            return Ok(Step::Bad(format!(
                "the record's checksum is {computed:08x}, but {stored:08x} was stored"
            )));
        }
        let at = self.at;
        self.crc = Some(chain);
        self.data = data;
        self.at = body + len + pad;
        Ok(Step::Record { header, at })
    }

    /// The first byte at or after `from` that is not zero.
    pub(crate) fn next_nonzero(&mut self, from: u64) -> Result<Option<u64>, WalError> {
        let mut at = from;
        while at < self.size {
            let take = (self.size - at).min(WINDOW as u64);
            let bytes = self.bytes(at, take)?;
            if let Some(i) = first_nonzero(bytes) {
                return Ok(Some(at + i as u64));
            }
            at += take;
        }
        Ok(None)
    }

    /// `len` bytes at `at`, which must lie inside the file.
    pub(crate) fn bytes(&mut self, at: u64, len: u64) -> Result<&[u8], WalError> {
        let range = self.ensure(at, len)?;
        Ok(&self.window[range])
    }

    /// Reads these bytes into the window, if they are not there, and returns their position in it.
    fn ensure(&mut self, at: u64, len: u64) -> Result<std::ops::Range<usize>, WalError> {
        debug_assert!(at + len <= self.size);
        let len = len as usize;
        let inside = at >= self.start && at + len as u64 <= self.start + self.window.len() as u64;
        if !inside {
            let take = (self.size - at).min(len.max(WINDOW) as u64) as usize;
            self.window.resize(take, 0);
            self.start = at;
            let read = self.file.read_at(&mut self.window, at);
            read.map_err(|source| match is_lost(&source) {
                true => {
                    let reason =
                        format!("the disk cannot read a sector within the next {take} bytes: {source}");
                    WalError::Damaged { file: self.path.into(), offset: at, reason }
                }
                false if source.kind() == std::io::ErrorKind::UnexpectedEof => WalError::Damaged {
                    file: self.path.into(),
                    offset: at,
                    reason: "the file was truncated".into(),
                },
                false => WalError::Io { doing: "read", path: self.path.into(), source },
            })?;
        }
        let from = (at - self.start) as usize;
        Ok(from..from + len)
    }
}

/// The position of the first byte that is not zero. Compares whole pages at once, since new segments are
/// mostly zeros.
fn first_nonzero(bytes: &[u8]) -> Option<usize> {
    const ZEROS: [u8; 4096] = [0; 4096];
    let pages = bytes.chunks(ZEROS.len());
    let zero = pages.take_while(|page| *page == &ZEROS[..page.len()]).count();
    let skip = bytes.len().min(zero * ZEROS.len());
    bytes[skip..].iter().position(|&b| b != 0).map(|i| skip + i)
}
