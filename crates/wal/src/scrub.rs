//! Checks the durable part of the log in steps, to find damage before a restart or a follower needs those records.

use raft::Index;

use crate::error::WalError;
use crate::reader::LogReader;
use crate::replay::Replay;
use crate::segment::{Reader, SegmentName, Step};

/// One pass over the segments that a log has when the pass begins.
pub struct LogScrub {
    log: LogReader,
    /// The segments that are not begun yet, the oldest last.
    waiting: Vec<SegmentName>,
    current: Option<Position>,
}

/// The next record of a segment, with the checksum chain and the state of the log before it.
struct Position {
    seq: u64,
    offset: u64,
    crc: Option<u32>,
    replay: Replay,
}

impl LogReader {
    /// Begins a pass over the log.
    pub fn scrub(&self) -> LogScrub {
        let waiting = self.view().segments.into_iter().rev().collect();
        LogScrub { log: self.clone(), waiting, current: None }
    }
}

impl LogScrub {
    /// Checks about `bytes` of records, and at least one. Returns whether more are left.
    ///
    /// # Errors
    /// [`WalError::Damaged`], or a segment cannot be opened.
    pub fn step(&mut self, bytes: u64) -> Result<bool, WalError> {
        let next = || {
            let name = self.waiting.pop()?;
            let replay = Replay::without_entries(Index(name.first.saturating_sub(1)));
            Some(Position { seq: name.seq, offset: 0, crc: None, replay })
        };
        let Some(position) = self.current.take().or_else(next) else { return Ok(false) };
        self.current = match self.check(position, bytes) {
            // The writer has removed the segment meanwhile.
            Err(WalError::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => None,
            checked => checked?,
        };
        Ok(self.current.is_some() || !self.waiting.is_empty())
    }

    /// Returns where to continue, or `None` at the end of the segment.
    fn check(&self, mut from: Position, bytes: u64) -> Result<Option<Position>, WalError> {
        let (file, path, size) = self.log.open(&self.log.view(), from.seq)?;
        let damaged = |offset, reason| WalError::Damaged { file: path.clone(), offset, reason };
        if size < from.offset {
            return Err(damaged(size, "the segment has become shorter".into()));
        }
        let mut reader = Reader::resume(&*file, &path, size, (from.offset, from.crc));
        loop {
            match reader.step()? {
                Step::Record { header, at } => {
                    from.replay.apply(header.kind, reader.data()).map_err(|reason| damaged(at, reason))?;
                }
                Step::End => return Ok(None),
                Step::Bad(reason) => return Err(damaged(reader.at, reason)),
            }
            if reader.at - from.offset >= bytes {
                return Ok(Some(Position { offset: reader.at, crc: reader.crc, ..from }));
            }
        }
    }
}
