//! Reads the log while it is being written, for followers that need entries older than those in memory.
//!
//! A later entry with the same index overwrites an earlier one, so only the last version counts. The reader
//! scans the durable part of the log once, and divides it into *runs* of about [`STRIDE`] bytes, whose
//! offsets it keeps. An entry that overwrites another begins a new run and removes the runs from its index
//! on. So the remaining runs, in order, are the current log.
//!
//! ```text
//!   written:   1 2 3 4 5 │ 4' 5' 6' │ 7' …          runs: 1 at ▲, 4 at △
//!              ▲           △                         read 1 2 3 from ▲, then 4' 5' 6' 7' from △
//! ```

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raft::{Entry, Index, Term};

use crate::disk::{Disk, DiskFile};
use crate::error::WalError;
use crate::record::{self, Kind};
use crate::recovery::first_needed;
use crate::replay::Replay;
use crate::segment::{Reader, SegmentName, Step};

/// Maximum length of a run, in bytes: what a read may have to skip before its first entry.
const STRIDE: u64 = 64 << 10;

/// The durable part of the log, which readers may read. The writer advances it after each sync.
pub(crate) struct Frontier {
    pub(crate) segments: Vec<SegmentName>,
    /// The file of the last segment. Readers share the writer's handle, because closing a second handle to
    /// the file would release the file lock that keeps etcd out.
    tail: Arc<dyn DiskFile>,
    /// Where the durable part of the last segment ends.
    pub(crate) end: u64,
    /// The bytes of the batches that were synced since the log was opened.
    pub(crate) written: u64,
}

impl Frontier {
    pub(crate) fn new(segments: Vec<SegmentName>, tail: Arc<dyn DiskFile>, end: u64) -> Arc<Mutex<Frontier>> {
        Arc::new(Mutex::new(Frontier { segments, tail, end, written: 0 }))
    }

    pub(crate) fn lock(shared: &Mutex<Frontier>) -> MutexGuard<'_, Frontier> {
        // Each change is one assignment or one call, so a panic leaves it consistent.
        shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that the writer has begun a new last segment (a *cut*, in etcd's terms), which readers may
    /// read up to `end`.
    pub(crate) fn cut(&mut self, name: SegmentName, tail: Arc<dyn DiskFile>, end: u64) {
        self.segments.push(name);
        (self.tail, self.end) = (tail, end);
    }
}

/// Reads the durable part of a [`crate::Wal`] while it is being written. Clones share one map of the log and
/// read one at a time.
#[derive(Clone)]
pub struct LogReader {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
    frontier: Arc<Mutex<Frontier>>,
    map: Arc<Mutex<Map>>,
}

impl std::fmt::Debug for LogReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogReader").field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// The positions of entries in the log.
#[derive(Default)]
struct Map {
    runs: VecDeque<Run>,
    /// The index and term right before the first run, if known.
    base: Option<(Index, Term)>,
    /// The scan that found the runs.
    walk: Option<Walk>,
}

/// Consecutive entries, from `first` up to the first of the next run.
#[derive(Clone, Copy)]
struct Run {
    first: Index,
    /// The number of the segment that has the run. `offset` is where the run's first record begins in it.
    seq: u64,
    offset: u64,
    /// The checksum chain before the first record.
    crc: Option<u32>,
}

/// The progress of the scan that divides the log into runs.
struct Walk {
    /// The number of the segment in which the scan began.
    began: u64,
    /// The number of the segment in which the scan continues. `offset` is the position in that segment, and
    /// `crc` the checksum chain there.
    seq: u64,
    offset: u64,
    crc: Option<u32>,
    /// The state of the log at that position.
    replay: Replay,
}

/// The durable part of the log when a read began.
pub(crate) struct View {
    pub(crate) segments: Vec<SegmentName>,
    pub(crate) tail: Arc<dyn DiskFile>,
    pub(crate) end: u64,
}

impl LogReader {
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: PathBuf, frontier: Arc<Mutex<Frontier>>) -> LogReader {
        LogReader { disk, dir, frontier, map: Arc::default() }
    }

    /// The bytes by which the log has grown since it was opened.
    pub fn written(&self) -> u64 {
        Frontier::lock(&self.frontier).written
    }

    /// Returns the term of the entry `after` and the entries behind it up to `upto`: as many as fit into
    /// `bytes`, counted by [`Entry::size`], but at least one if there is one. Returns `None` if the log no
    /// longer has the entry `after`.
    ///
    /// Reads durable entries only, and the last version of each.
    ///
    /// # Errors
    /// If the disk fails or the log is damaged. The member must stop.
    pub fn read(
        &self,
        after: Index,
        upto: Index,
        bytes: usize,
    ) -> Result<Option<(Term, Vec<Entry>)>, WalError> {
        let mut map = self.map.lock().unwrap_or_else(PoisonError::into_inner);
        // A read that fails or panics may leave the map inconsistent with its scan. The map is taken out, so
        // that it is dropped in that case.
        let mut known = std::mem::take(&mut *map);
        let result = loop {
            let view = self.view();
            let result = self.look_up(&mut known, &view, after, upto, bytes);
            // If the writer has released (removed) an old segment during the read, the result may be wrong,
            // and the read is repeated.
            if self.keeps(view.segments[0].seq) {
                break result;
            }
            known = Map::default();
        };
        match result {
            // Another process has deleted the segment. Reporting that is left to `LogScrub`.
            Err(WalError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(None),
            Ok(found) => {
                *map = known;
                Ok(found)
            }
            Err(error) => Err(error),
        }
    }

    /// Whether this segment is still part of the log. A released one may be truncated while it is read, so
    /// the result of a read counts only if this holds afterwards.
    pub(crate) fn keeps(&self, seq: u64) -> bool {
        Frontier::lock(&self.frontier).segments[0].seq <= seq
    }

    pub(crate) fn view(&self) -> View {
        let frontier = Frontier::lock(&self.frontier);
        View { segments: frontier.segments.clone(), tail: Arc::clone(&frontier.tail), end: frontier.end }
    }

    fn look_up(
        &self,
        map: &mut Map,
        view: &View,
        after: Index,
        upto: Index,
        bytes: usize,
    ) -> Result<Option<(Term, Vec<Entry>)>, WalError> {
        let Some(at) = first_needed(&view.segments, after) else { return Ok(None) };
        let needed = &view.segments[at..];
        // A segment in between is missing.
        if needed.windows(2).any(|pair| pair[1].seq != pair[0].seq + 1) {
            return Ok(None);
        }
        let oldest = view.segments[0].seq;
        map.forget_before(oldest);
        // The scan must start over if it began after the needed segment, or stopped in one that was removed.
        let useless = |walk: &Walk| walk.began > needed[0].seq || walk.seq < oldest;
        if map.walk.as_ref().is_none_or(useless) {
            *map = Map::beginning_at(needed[0]);
        }
        self.walk(map, view)?;
        self.collect(map, view, after, upto, bytes)
    }

    /// Continues the scan to the end of the durable part.
    fn walk(&self, map: &mut Map, view: &View) -> Result<(), WalError> {
        let Map { runs, base, walk: Some(walk) } = map else { return Ok(()) };
        let begin = walk.seq;
        for name in view.segments.iter().skip_while(|name| name.seq < begin) {
            if name.seq > walk.seq {
                (walk.seq, walk.offset) = (name.seq, 0);
            }
            let (file, path, size) = self.open(view, name.seq)?;
            let mut reader = Reader::resume(&*file, &path, size, (walk.offset, walk.crc));
            loop {
                let crc = reader.crc;
                let (header, at) = match reader.step()? {
                    Step::Record { header, at } => (header, at),
                    Step::End => break,
                    Step::Bad(reason) => {
                        return Err(WalError::Damaged { file: path.clone(), offset: reader.at, reason });
                    }
                };
                // A record that installs a received snapshot changes `replay.installed`. The snapshot
                // replaces the log, so all earlier runs are then obsolete.
                let installed_before = walk.replay.installed.as_ref().map(|meta| meta.index);
                let applied = walk.replay.apply(header.kind, reader.data());
                applied.map_err(|reason| WalError::Damaged { file: path.clone(), offset: at, reason })?;
                let installed = walk.replay.installed.as_ref();
                if let Some(meta) = installed.filter(|meta| Some(meta.index) != installed_before) {
                    runs.clear();
                    *base = Some((meta.index, meta.term));
                }
                if header.kind != Kind::Entry {
                    continue;
                }
                // This record is an entry, and `replay.last` is now its index.
                let first = walk.replay.last;
                while runs.back().is_some_and(|run| run.first >= first) {
                    runs.pop_back();
                }
                let near = |run: &Run| run.seq == name.seq && at - run.offset < STRIDE;
                if walk.replay.overwrote || !runs.back().is_some_and(near) {
                    runs.push_back(Run { first, seq: name.seq, offset: at, crc });
                }
            }
            (walk.offset, walk.crc) = (reader.at, reader.crc);
        }
        Ok(())
    }

    /// Reads the requested entries from the runs in `map`.
    fn collect(
        &self,
        map: &Map,
        view: &View,
        after: Index,
        upto: Index,
        bytes: usize,
    ) -> Result<Option<(Term, Vec<Entry>)>, WalError> {
        let mut term = map.base.filter(|base| base.0 == after).map(|base| base.1);
        let mut at = match term {
            Some(_) => 0,
            None => match map.runs.iter().rposition(|run| run.first <= after) {
                Some(at) => at,
                None => return Ok(None),
            },
        };
        let mut entries: Vec<Entry> = Vec::new();
        let mut taken = 0;
        while let Some(run) = map.runs.get(at) {
            at += 1;
            let end = map.runs.get(at).map_or(Index(u64::MAX), |next| next.first);
            let (file, path, size) = self.open(view, run.seq)?;
            // The read is limited to this run, since the reader would otherwise read ahead many times the
            // run's length.
            let size = map
                .runs
                .get(at)
                .filter(|next| next.seq == run.seq)
                .map_or(size, |next| next.offset.min(size));
            let mut reader = Reader::resume(&*file, &path, size, (run.offset, run.crc));
            loop {
                let (header, offset) = match reader.step()? {
                    Step::Record { header, at } => (header, at),
                    Step::End => break,
                    Step::Bad(reason) => {
                        return Err(WalError::Damaged { file: path.clone(), offset: reader.at, reason });
                    }
                };
                if header.kind != Kind::Entry {
                    continue;
                }
                let damaged =
                    |reason: &str| WalError::Damaged { file: path.clone(), offset, reason: reason.into() };
                // The entry's term and index.
                let place = record::entry_place(reader.data()).map_err(damaged)?;
                if place.1 >= end {
                    break;
                }
                if place.1 > upto {
                    return Ok(term.map(|term| (term, entries)));
                }
                if place.1 == after {
                    term = Some(place.0);
                }
                if place.1 > after {
                    let entry = record::decode_entry(reader.data()).map_err(damaged)?;
                    taken += entry.size();
                    if taken > bytes && !entries.is_empty() {
                        return Ok(term.map(|term| (term, entries)));
                    }
                    entries.push(entry);
                }
            }
        }
        Ok(term.map(|term| (term, entries)))
    }

    /// Opens a segment. Returns its file, its path, and the length that may be read.
    pub(crate) fn open(&self, view: &View, seq: u64) -> Result<(Arc<dyn DiskFile>, PathBuf, u64), WalError> {
        let Some(name) = SegmentName::find(&view.segments, seq) else {
            let source = io::ErrorKind::NotFound.into();
            return Err(WalError::Io { doing: "open", path: self.dir.clone(), source });
        };
        let path = name.path(&self.dir);
        if view.segments.last() == Some(&name) {
            return Ok((Arc::clone(&view.tail), path, view.end));
        }
        let failed = |doing| {
            let path = path.clone();
            move |source| WalError::Io { doing, path, source }
        };
        let file = self.disk.open(&path).map_err(failed("open"))?;
        let size = file.size().map_err(failed("read the size of"))?;
        Ok((file.into(), path, size))
    }
}

impl Map {
    fn beginning_at(name: SegmentName) -> Map {
        // Only the first segment ever written begins with a known checksum.
        let first = name.seq == 0;
        let last = Index(name.first.saturating_sub(1));
        let walk = Walk {
            began: name.seq,
            seq: name.seq,
            offset: 0,
            crc: first.then_some(0),
            replay: Replay::without_entries(last),
        };
        Map { runs: VecDeque::new(), base: first.then_some((Index(0), Term(0))), walk: Some(walk) }
    }

    /// Removes the runs in segments before `seq`, which were deleted.
    fn forget_before(&mut self, seq: u64) {
        while self.runs.front().is_some_and(|run| run.seq < seq) {
            self.runs.pop_front();
            self.base = None;
        }
    }
}
