//! Opens a log: finds the segments, reads them, and cuts a torn tail.
//!
//! Opening needs no free disk space: no file is created, and a repair overwrites existing bytes with zeros.
//!
//! The last batch may exist only in the page cache: a process that was killed had not synced it yet, or its
//! sync failed and left the pages marked as clean, so that no later sync would write them. So the last batch
//! is written once more, unchanged, and synced.

use std::io;
use std::path::{Path, PathBuf};

use raft::{Entry, HardState, History, Index, SnapshotMeta};

use crate::disk::{Disk, DiskFile};
use crate::error::WalError;
use crate::record::{self, FRAME, Kind};
use crate::replay::Replay;
use crate::segment::{Reader, SegmentName, Step};
use crate::torn::{self, BadRecord};

/// The contents of the log. The *requested index* is the database's index, after which the caller needs the
/// entries.
#[derive(Clone, Debug, PartialEq)]
pub struct Recovered {
    /// The bytes given to [`Wal::create`](crate::Wal::create).
    pub metadata: Vec<u8>,
    /// The last hard state; the default if none was ever written.
    pub hard_state: HardState,
    /// The last snapshot marker in the segments that were read; index 0 if there was none.
    pub snapshot: SnapshotMeta,
    /// A snapshot from another member that has replaced the log and is ahead of the requested index. The
    /// snapshot's data are durable, but the process stopped before it installed them as the database. The
    /// caller must install them first.
    pub install: Option<SnapshotMeta>,
    /// The index before the first of `entries`: that of `install`, if there is one, else the requested index.
    pub begins_after: Index,
    /// The log after `begins_after`: contiguous, with terms that never decrease.
    pub entries: Vec<Entry>,
    /// The last normal entry with data up to the requested index, if the segments that were read contain one.
    /// The caller compares it with the database, to check that both belong to the same log.
    pub last_request: Option<Entry>,
    /// The terms of all entries in the segments that were read, for [`raft::Raft::compare_logs`].
    pub history: History,
    /// The torn tail that was cut, if there was one.
    pub repaired: Option<Repair>,
}

/// A torn tail that was cut: the rest of a batch whose sync never returned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repair {
    /// The last segment.
    pub file: PathBuf,
    /// The new end of the log.
    pub offset: u64,
    /// The reason why the record there is bad.
    pub reason: String,
}

/// The end of the log, where writing continues.
pub(crate) struct Tail {
    pub(crate) file: Box<dyn DiskFile>,
    pub(crate) offset: u64,
    pub(crate) crc: u32,
    /// The index of the last entry.
    pub(crate) last: Index,
    /// The length of the file, if the segment has no reservation record yet.
    pub(crate) unrecorded: Option<u64>,
}

/// The segments in `dir`, oldest first. Other files are ignored.
pub(crate) fn list_segments(disk: &dyn Disk, dir: &Path) -> Result<Vec<SegmentName>, WalError> {
    let names = match disk.list(dir) {
        Ok(names) => names,
        Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(source) => return Err(WalError::Io { doing: "list", path: dir.into(), source }),
    };
    let mut segments: Vec<_> = names.iter().filter_map(|name| SegmentName::parse(name)).collect();
    segments.sort();
    Ok(segments)
}

/// The position in `segments` at which reading must begin to get all entries after `from`: the last segment
/// that begins at or before `from`.
pub(crate) fn first_needed(segments: &[SegmentName], from: Index) -> Option<usize> {
    segments.iter().rposition(|name| name.first <= from.0)
}

/// Reads everything behind `from` and repairs a torn tail.
pub(crate) fn recover(
    disk: &dyn Disk,
    dir: &Path,
    segments: &[SegmentName],
    from: Index,
) -> Result<(Recovered, Tail), WalError> {
    let gap = |reason| WalError::Gap { dir: dir.into(), reason };
    let Some(first) = first_needed(segments, from) else {
        let begin = segments.iter().map(|name| name.first).min().unwrap_or(0);
        return Err(gap(format!("the database is at entry {from}, but the WAL begins at entry {begin}")));
    };
    let needed = &segments[first..];
    if let Some(pair) = needed.windows(2).find(|pair| pair[1].seq != pair[0].seq + 1) {
        return Err(gap(format!(
            "the WAL files between {} and {} are missing",
            pair[0].file_name(),
            pair[1].file_name()
        )));
    }

    let mut replay = Replay::new(from, Index(needed[0].first.saturating_sub(1)));
    // Only the first segment ever written begins with a known checksum.
    let mut crc = (needed[0].seq == 0).then_some(0);
    let (&last, before) = needed.split_last().ok_or_else(|| WalError::Missing(dir.into()))?;
    for &name in before {
        let path = name.path(dir);
        let file =
            disk.open(&path).map_err(|source| WalError::Io { doing: "open", path: path.clone(), source })?;
        let mut reader = Reader::new(&*file, &path, crc)?;
        let damaged = |offset, reason| WalError::Damaged { file: path.clone(), offset, reason };
        if let Some(reason) = read_segment(&mut reader, name.seq, &mut replay, &damaged)?.bad {
            return Err(damaged(reader.at, reason));
        }
        crc = reader.crc;
    }
    recover_last(disk, dir, last, crc, replay)
}

/// Reads the last segment and repairs a torn tail. `replay` has the state after the earlier segments, and
/// `crc` their checksum chain.
fn recover_last(
    disk: &dyn Disk,
    dir: &Path,
    name: SegmentName,
    crc: Option<u32>,
    mut replay: Replay,
) -> Result<(Recovered, Tail), WalError> {
    let path = name.path(dir);
    let io = |doing| {
        let path = path.clone();
        move |source| WalError::Io { doing, path, source }
    };
    let damaged = |offset, reason| WalError::Damaged { file: path.clone(), offset, reason };
    let file = disk.open(&path).map_err(io("open"))?;
    file.claim().map_err(|source| match source.kind() {
        io::ErrorKind::WouldBlock => WalError::Locked(path.clone()),
        _ => WalError::Io { doing: "lock", path: path.clone(), source },
    })?;
    let mut reader = Reader::new(&*file, &path, crc)?;
    let End { bad, last_mark, reserved } = read_segment(&mut reader, name.seq, &mut replay, &damaged)?;

    let offset = reader.at;
    let size = reader.size;
    // A crash does not shorten a file, so one that is shorter than its reservation was truncated. That is
    // harmless only if a zero frame still follows the last record, which proves that only unused space was
    // lost.
    if size < reserved && (bad.is_some() || size - offset < FRAME as u64) {
        let reason = format!(
            "the file was truncated: it has {size} of the {reserved} bytes that were reserved for it"
        );
        return Err(damaged(offset, reason));
    }
    let mut repaired = None;
    if let Some(reason) = bad {
        if let BadRecord::Damaged(reason) = torn::classify(&mut reader, name.seq, last_mark.is_some())? {
            return Err(damaged(offset, reason));
        }
        // A tail that looks torn is not cut below the database's index or the commit index.
        replay.check_end().map_err(|why| damaged(offset, format!("{reason}; {why}")))?;
        erase(&mut reader, &*file).map_err(io("erase the incomplete last write of"))?;
        repaired = Some(Repair { file: path.clone(), offset, reason });
    }
    replay.check_end().map_err(|reason| damaged(offset, reason))?;
    rewrite(&mut reader, &*file, last_mark.unwrap_or(0), offset).map_err(io("rewrite the last batch of"))?;
    if size < reserved {
        file.set_len(reserved).map_err(io("restore the length of"))?;
    }
    file.sync_data().map_err(io("sync"))?;
    file.expect_small_writes();
    disk.sync_dir(dir).map_err(|source| WalError::Io { doing: "sync", path: dir.into(), source })?;

    let unrecorded = (reserved == 0).then_some(size);
    let tail = Tail { crc: reader.crc.unwrap_or(0), file, offset, last: replay.last, unrecorded };
    let recovered = Recovered {
        hard_state: replay.final_state(),
        metadata: replay.metadata.unwrap_or_default(),
        snapshot: replay.snapshot,
        install: replay.installed.filter(|meta| meta.index > replay.from),
        begins_after: replay.base,
        entries: replay.entries,
        last_request: replay.last_request,
        history: replay.history,
        repaired,
    };
    Ok((recovered, tail))
}

/// What reading a segment to its end has found.
#[derive(Default)]
struct End {
    /// If the segment ends with a bad record, the reason why that record is bad.
    bad: Option<String>,
    /// The offset of the segment's last mark.
    last_mark: Option<u64>,
    /// The file length in the segment's last reservation record, or zero.
    reserved: u64,
}

fn read_segment(
    reader: &mut Reader<'_>,
    seq: u64,
    replay: &mut Replay,
    damaged: &dyn Fn(u64, String) -> WalError,
) -> Result<End, WalError> {
    let mut end = End::default();
    // A crash cannot tear the head, which was synced before the segment got its name.
    for expected in [Kind::Crc, Kind::Metadata] {
        match reader.step()? {
            Step::Record { header, at } if header.kind == expected => {
                end.reserved = record::decode_reservation(header.kind, reader.data()).unwrap_or(end.reserved);
                replay.apply(header.kind, reader.data()).map_err(|reason| damaged(at, reason))?;
            }
            Step::Record { at, .. } => {
                return Err(damaged(
                    at,
                    "the WAL file does not begin with the expected header records".into(),
                ));
            }
            Step::End => return Err(damaged(reader.at, "the WAL file ends within its header".into())),
            Step::Bad(reason) if expected == Kind::Crc => {
                let reason = format!("{reason}; the end of the previous WAL file may be missing");
                return Err(damaged(reader.at, reason));
            }
            Step::Bad(reason) => return Err(damaged(reader.at, reason)),
        }
    }
    loop {
        match reader.step()? {
            Step::Record { header, at } => {
                if header.kind == Kind::Crc && reader.data() == record::mark_proof(header.crc, seq, at) {
                    end.last_mark = Some(at);
                } else if let Some(reserved) = record::decode_reservation(header.kind, reader.data()) {
                    end.reserved = reserved;
                }
                replay.apply(header.kind, reader.data()).map_err(|reason| damaged(at, reason))?;
            }
            Step::End => return Ok(end),
            Step::Bad(reason) => return Ok(End { bad: Some(reason), ..end }),
        }
    }
}

/// Writes the bytes `from..to` once more.
fn rewrite(reader: &mut Reader<'_>, file: &dyn DiskFile, from: u64, to: u64) -> io::Result<()> {
    let mut at = from;
    while at < to {
        let take = (to - at).min(1 << 20);
        let bytes = reader.bytes(at, take).map_err(io::Error::other)?;
        file.write_at(bytes, at)?;
        at += take;
    }
    Ok(())
}

/// Writes zeros over all nonzero bytes from the reader's position on.
fn erase(reader: &mut Reader<'_>, file: &dyn DiskFile) -> io::Result<()> {
    const PIECE: u64 = 64 << 10;
    let zeros = vec![0; PIECE as usize];
    let mut at = reader.at;
    while let Some(offset) = reader.next_nonzero(at).map_err(io::Error::other)? {
        // Pieces begin at sector borders, except for the first.
        at = at.max(offset / PIECE * PIECE);
        let end = ((at / PIECE + 1) * PIECE).min(reader.size);
        file.write_at(&zeros[..(end - at) as usize], at)?;
        at = end;
    }
    Ok(())
}
