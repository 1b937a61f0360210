//! Checks the durable part of the log in steps, to find damage before a restart or a follower needs those
//! records.

use raft::Index;

use crate::error::WalError;
use crate::reader::LogReader;
use crate::recovery::list_segments;
use crate::replay::Replay;
use crate::segment::{Reader, SegmentName, Step};

/// One pass over the segments that a log has when the pass begins.
pub struct LogScrub {
    log: LogReader,
    /// The segments that this pass has not begun yet, newest first, so that `pop` returns the oldest.
    waiting: Vec<SegmentName>,
    current: Option<Position>,
    /// The number of the segment after the last one that was checked, and the checksum with which it must
    /// begin.
    chain: Option<(u64, u32)>,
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
        LogScrub { log: self.clone(), waiting, current: None, chain: None }
    }

    /// Checks that a restart would find the files that are in use. It reads none of them.
    ///
    /// # Errors
    /// [`WalError::Damaged`] if a segment was deleted, or the last one was replaced or truncated. Others if
    /// the disk fails.
    pub fn check_files(&self) -> Result<(), WalError> {
        let damaged = |name: SegmentName, offset, what: &str| {
            Err(WalError::Damaged {
                file: name.path(&self.dir),
                offset,
                reason: format!("the file was {what}"),
            })
        };
        // A *view* has the log's durable segments at one moment, with the open file of the last one (`tail`)
        // and its synced length (`end`). The writer creates a segment's file before it adds the segment to
        // the log, and deletes the file after removing the segment. So a segment that is in the view both
        // before and after the directory is listed must have a file in that listing.
        let view = self.view();
        let listed = list_segments(&*self.disk, &self.dir)?;
        let kept = self.view().segments;
        let is_kept = |name: &&SegmentName| kept.contains(name);
        if let Some(name) = view.segments.iter().filter(is_kept).find(|name| !listed.contains(name)) {
            return damaged(*name, 0, "deleted");
        }
        let Some(&name) = view.segments.last().filter(is_kept) else { return Ok(()) };
        let path = name.path(&self.dir);
        let failed = |source| WalError::Io { doing: "examine", path: path.clone(), source };
        if !view.tail.is_at(&path).map_err(failed)? {
            return damaged(name, 0, "replaced");
        }
        match view.tail.size().map_err(failed)? {
            size if size < view.end => damaged(name, size, "truncated"),
            _ => Ok(()),
        }
    }
}

impl LogScrub {
    /// Checks about `bytes` of records, and at least one. Returns whether more are left.
    ///
    /// # Errors
    /// [`WalError::Damaged`] if the log is damaged, or another error if a segment cannot be opened.
    pub fn step(&mut self, bytes: u64) -> Result<bool, WalError> {
        let next = || {
            let name = self.waiting.pop()?;
            let replay = Replay::without_entries(Index(name.first.saturating_sub(1)));
            let crc = self.chain.filter(|(seq, _)| *seq == name.seq).map(|(_, crc)| crc);
            Some(Position { seq: name.seq, offset: 0, crc, replay })
        };
        let Some(position) = self.current.take().or_else(next) else { return Ok(false) };
        let seq = position.seq;
        self.current = match self.check(position, bytes) {
            // The log has dropped the segment during the check, so the result is ignored.
            _ if !self.log.keeps(seq) => {
                self.chain = None;
                None
            }
            Err(WalError::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
                self.log.check_files().map(|()| None)?
            }
            checked => checked?,
        };
        Ok(self.current.is_some() || !self.waiting.is_empty())
    }

    /// Returns where to continue, or `None` at the end of the segment.
    fn check(&mut self, mut from: Position, bytes: u64) -> Result<Option<Position>, WalError> {
        // The view lists the segments that are durable now.
        let view = self.log.view();
        let is_last = view.segments.last().is_some_and(|last| last.seq == from.seq);
        let (file, path, size) = self.log.open(&view, from.seq)?;
        let damaged = |offset, reason| WalError::Damaged { file: path.clone(), offset, reason };
        if size < from.offset {
            return Err(damaged(size, "the WAL file has become shorter".into()));
        }
        let mut reader = Reader::resume(&*file, &path, size, (from.offset, from.crc));
        loop {
            match reader.step()? {
                Step::Record { header, at } => {
                    from.replay.apply(header.kind, reader.data()).map_err(|reason| damaged(at, reason))?;
                }
                // A segment always has a head, and the last one has records up to its synced length, `size`.
                Step::End if reader.at == 0 || is_last && reader.at < size => {
                    return Err(damaged(reader.at, "records that were synced are missing".into()));
                }
                Step::End => {
                    self.chain = reader.crc.filter(|_| !is_last).map(|crc| (from.seq + 1, crc));
                    return Ok(None);
                }
                Step::Bad(reason) if reader.at == 0 && from.crc.is_some() => {
                    return Err(damaged(
                        0,
                        format!("{reason}; the end of the previous WAL file may be missing"),
                    ));
                }
                Step::Bad(reason) => return Err(damaged(reader.at, reason)),
            }
            if reader.at - from.offset >= bytes {
                return Ok(Some(Position { offset: reader.at, crc: reader.crc, ..from }));
            }
        }
    }
}
