//! The log open for writing: appends batches, begins and removes segments, and refuses every call after a
//! failure.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use raft::{Entry, HardState, Index, Persist, SnapshotMeta};

use crate::disk::{Disk, DiskFile, Guard, is_temporary};
use crate::error::WalError;
use crate::reader::{Frontier, LogReader};
use crate::record::Encoder;
use crate::recovery::{self, Recovered};
use crate::segment::SegmentName;
use crate::torn;
use crate::zeros::ZerosAhead;

/// Options of a log.
#[derive(Clone, Debug)]
pub struct Options {
    /// Bytes reserved for a segment. The next one begins once this size is reached. A batch is never split,
    /// so a segment may be longer by one batch.
    pub segment_bytes: u64,
}

impl Default for Options {
    /// etcd's segments: 64,000,000 bytes.
    fn default() -> Options {
        Options { segment_bytes: 64_000_000 }
    }
}

/// The name under which the next segment is prepared. etcd ignores names with this ending.
const NEXT: &str = "next.tmp";

/// After a batch is written, the encoder's buffer is shrunk to at most this capacity.
const MAX_IDLE_BUFFER_BYTES: usize = 4 << 20;

/// An open log, with one owner; see the crate's documentation.
pub struct Wal {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: Options,
    /// The number of segments that are retained even if the database does not need them: see [`Wal::keep`].
    kept: usize,
    metadata: Vec<u8>,
    /// The last hard state. Every segment begins with it, so that reading can start at any of them.
    state: HardState,
    /// All segments, oldest first. The last one is being written.
    segments: Vec<SegmentName>,
    /// The file of the last segment.
    tail: Arc<dyn DiskFile>,
    /// The durable part of the log, which readers may read. It is updated after every sync.
    frontier: Arc<Mutex<Frontier>>,
    /// The offset of the next batch. Everything before it is durable.
    offset: u64,
    /// The zeros written behind `offset`.
    zeros: ZerosAhead,
    /// The end of the mark in the segment's head. A batch that begins there needs no mark of its own.
    marked_at: u64,
    /// Whether the last batch needs a mark behind it, because damage to it could look like a torn write.
    needs_mark: bool,
    /// The length of the last segment's file, if that segment has no reservation because an earlier release
    /// created it. The next batch then writes a reservation with this length.
    unrecorded: Option<u64>,
    /// The index of the entry appended last.
    last: Index,
    encoder: Encoder,
    /// The file for the next segment, if it was prepared.
    next: Option<Box<dyn DiskFile>>,
    /// The text of the first failure, after which every call fails.
    poison: Option<String>,
    /// The lock on the directory.
    guard: Box<dyn Guard>,
}

impl std::fmt::Debug for Wal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Wal")
            .field("dir", &self.dir)
            .field("segments", &self.segments.len())
            .field("offset", &self.offset)
            .field("last", &self.last)
            .field("poison", &self.poison)
            .finish_non_exhaustive()
    }
}

impl Wal {
    /// Whether `dir` exists and holds a log.
    pub fn exists(disk: &dyn Disk, dir: &Path) -> Result<bool, WalError> {
        Ok(!recovery::list_segments(disk, dir)?.is_empty())
    }

    /// Creates a log in `dir`, whose parent must exist. It is durable when this returns.
    pub fn create(disk: Arc<dyn Disk>, dir: &Path, metadata: &[u8]) -> Result<Wal, WalError> {
        Wal::create_with(disk, dir, metadata, Options::default())
    }

    /// [`Wal::create`] with options.
    pub fn create_with(
        disk: Arc<dyn Disk>,
        dir: &Path,
        metadata: &[u8],
        options: Options,
    ) -> Result<Wal, WalError> {
        Wal::bootstrap(disk, dir, metadata, options, None, &[])
    }

    /// Creates a log that begins with a hard state and entries, for a member that bootstraps a cluster. A
    /// crash leaves all of it or no log.
    pub fn bootstrap(
        disk: Arc<dyn Disk>,
        dir: &Path,
        metadata: &[u8],
        options: Options,
        hard_state: Option<&HardState>,
        entries: &[Entry],
    ) -> Result<Wal, WalError> {
        disk.create_dir(dir).map_err(io_error("create", dir))?;
        let guard = lock(&*disk, dir)?;
        if Wal::exists(&*disk, dir)? {
            return Err(WalError::Exists(dir.into()));
        }
        remove_stale(&*disk, dir)?;
        let file = make_next(&*disk, dir, options.segment_bytes)?;
        let name = SegmentName { seq: 0, first: 0 };
        let mut encoder = Encoder::default();
        encoder.reservation(file.size().map_err(io_error("read the size of", &dir.join(NEXT)))?);
        encoder.metadata(metadata);
        // etcd's reader requires the snapshot marker that it starts from, even one of index 0.
        encoder.snapshot(&SnapshotMeta::default());
        entries.iter().for_each(|entry| encoder.entry(entry));
        let state = hard_state.copied().unwrap_or_default();
        if state.term.0 > 0 {
            encoder.state(&state);
        }
        let offset = publish(&*disk, dir, &*guard, &*file, name, &mut encoder)?;
        if let Some(parent) = dir.parent() {
            disk.sync_dir(parent).map_err(io_error("sync", parent))?;
        }
        let tail: Arc<dyn DiskFile> = file.into();
        Ok(Wal {
            disk,
            dir: dir.into(),
            options,
            kept: 0,
            metadata: metadata.into(),
            state,
            segments: vec![name],
            frontier: Frontier::new(vec![name], Arc::clone(&tail), offset),
            tail,
            offset,
            zeros: ZerosAhead::default(),
            marked_at: offset,
            needs_mark: false,
            unrecorded: None,
            last: entries.last().map_or(Index(0), |entry| entry.index),
            encoder,
            next: None,
            poison: None,
            guard,
        })
    }

    /// Opens the log in `dir` and reads the entries behind `from`, the database's durable index. Cuts a torn
    /// tail; returns an error for any other damage and leaves it unchanged.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, from: Index) -> Result<(Wal, Recovered), WalError> {
        Wal::open_with(disk, dir, from, Options::default())
    }

    /// [`Wal::open`] with options.
    pub fn open_with(
        disk: Arc<dyn Disk>,
        dir: &Path,
        from: Index,
        options: Options,
    ) -> Result<(Wal, Recovered), WalError> {
        if !Wal::exists(&*disk, dir)? {
            return Err(WalError::Missing(dir.into()));
        }
        let guard = lock(&*disk, dir)?;
        let segments = recovery::list_segments(&*disk, dir)?;
        let (recovered, tail) = recovery::recover(&*disk, dir, &segments, from)?;
        remove_stale(&*disk, dir)?;
        let file: Arc<dyn DiskFile> = tail.file.into();
        let wal = Wal {
            disk,
            dir: dir.into(),
            // Only a file that was preallocated in full gets a reservation.
            unrecorded: tail.unrecorded.filter(|length| *length >= options.segment_bytes),
            options,
            kept: 0,
            metadata: recovered.metadata.clone(),
            state: recovered.hard_state,
            frontier: Frontier::new(segments.clone(), Arc::clone(&file), tail.offset),
            segments,
            tail: file,
            offset: tail.offset,
            zeros: ZerosAhead::default(),
            marked_at: 0,
            needs_mark: false,
            last: tail.last,
            encoder: Encoder { buf: Vec::new(), crc: tail.crc },
            next: None,
            poison: None,
            guard,
        };
        Ok((wal, recovered))
    }

    /// Adds entries and then the hard state to the batch that the next [`Wal::sync`] writes. An entry at or
    /// below the last index replaces the entry there and all behind it.
    ///
    /// If the last segment is full, the next one begins here.
    pub fn append(&mut self, hard_state: Option<&HardState>, entries: &[Entry]) -> Result<(), WalError> {
        if hard_state.is_none() && entries.is_empty() {
            return Ok(());
        }
        self.begin()?;
        for entry in entries {
            assert!(
                entry.index <= self.last.next(),
                "entry {} behind {} leaves a gap",
                entry.index,
                self.last
            );
            self.encoder.entry(entry);
            self.last = entry.index;
        }
        // A hard state of term 0 is not written: etcd's readers treat it as damage.
        if let Some(&state) = hard_state.filter(|state| state.term.0 > 0) {
            self.encoder.state(&state);
            self.state = state;
        }
        Ok(())
    }

    /// Adds everything that raft has to persist to the batch that the next [`Wal::sync`] writes: first the
    /// snapshot that replaces the log, if there is one, whose data must be durable already, then the rest as
    /// [`Wal::append`] does.
    pub fn append_persist(&mut self, persist: &Persist) -> Result<(), WalError> {
        if let Some(snapshot) = &persist.snapshot {
            let state = persist.hard_state.unwrap_or(self.state);
            self.append_install(&snapshot.meta, &state)?;
        }
        self.append(persist.hard_state.as_ref(), &persist.entries)
    }

    /// Replaces the log by a snapshot of another member. `state` is the hard state that comes with the
    /// snapshot. It is written with the snapshot's index as its commit index; a later [`Wal::append`] writes
    /// any higher commit index.
    ///
    /// After a torn batch, only the snapshot marker may be on the disk. So the marker takes effect only if a
    /// hard state follows whose commit index reaches the snapshot's index. That hard state is written right
    /// behind the marker, because an entry between the two would seem to continue the old log.
    pub fn append_install(&mut self, meta: &SnapshotMeta, state: &HardState) -> Result<(), WalError> {
        self.begin()?;
        self.encoder.snapshot(meta);
        self.last = meta.index;
        self.state = HardState { commit: meta.index, ..*state };
        self.encoder.state(&self.state);
        Ok(())
    }

    /// Records that the database holds everything up to `meta.index` durably.
    pub fn append_snapshot(&mut self, meta: &SnapshotMeta) -> Result<(), WalError> {
        self.begin()?;
        self.encoder.snapshot(meta);
        self.last = self.last.max(meta.index);
        Ok(())
    }

    /// Records that the last segment may become shorter, for a log that etcd continues: etcd repairs a torn
    /// tail by truncating the file. After the next [`Wal::open`], the segment gets a reservation again, so
    /// that a truncation is detected.
    pub fn allow_truncation(&mut self) -> Result<(), WalError> {
        self.begin()?;
        self.encoder.reservation(0);
        Ok(())
    }

    /// Writes the batch with one write and makes it durable. Does nothing if the batch is empty.
    pub fn sync(&mut self) -> Result<(), WalError> {
        self.check()?;
        if self.encoder.buf.is_empty() {
            return Ok(());
        }
        let result = write_and_sync(&*self.tail, &self.encoder.buf, self.offset);
        if let Err((doing, source)) = result {
            let path = self.tail_name().path(&self.dir);
            return self.poisoned(WalError::Io { doing, path, source });
        }
        self.needs_mark = torn::could_look_torn(&self.encoder.buf, self.offset);
        let length = self.encoder.buf.len() as u64;
        self.zeros.record_batch(length);
        self.offset += length;
        self.encoder.buf.clear();
        self.encoder.buf.shrink_to(MAX_IDLE_BUFFER_BYTES);
        let mut frontier = Frontier::lock(&self.frontier);
        frontier.end = self.offset;
        frontier.written += length;
        Ok(())
    }

    /// Does work that later batches would otherwise wait for: creates the next segment once this one is half
    /// full, begins it once this one is full, writes zeros ahead of small batches, and writes a mark behind
    /// the last batch if damage to that batch could look like a torn write. Call it after a sync, when no
    /// request waits. If no file can be created, the current segment grows until one can.
    pub fn prepare(&mut self) -> Result<(), WalError> {
        self.check()?;
        if self.offset >= self.options.segment_bytes && self.encoder.buf.is_empty() {
            self.cut()?;
        }
        if self.next.is_none() && self.offset >= self.options.segment_bytes / 2 {
            match make_next(&*self.disk, &self.dir, self.options.segment_bytes) {
                Ok(file) => self.next = Some(file),
                Err(e) if e.is_temporary() => {}
                Err(e) => return self.poisoned(e),
            }
        }
        let zeros = self.zeros.write(&*self.tail, self.offset);
        let marked = self.write_mark_ahead();
        match zeros.and(marked) {
            Err(source) if !is_temporary(&source) => {
                let path = self.tail_name().path(&self.dir);
                self.poisoned(WalError::Io { doing: "write ahead of the end of", path, source })
            }
            _ => Ok(()),
        }
    }

    /// Writes the mark that the next batch will begin with, without a sync. The mark proves that the last
    /// batch was synced. A full segment needs none, since the existence of the next segment proves the same.
    fn write_mark_ahead(&mut self) -> io::Result<()> {
        let is_due = std::mem::take(&mut self.needs_mark) && self.encoder.buf.is_empty();
        if !is_due || self.marked_at == self.offset || self.offset >= self.options.segment_bytes {
            return Ok(());
        }
        let mut mark = Encoder { buf: Vec::new(), crc: self.encoder.crc };
        mark.mark(self.tail_name().seq, self.offset);
        self.tail.write_at(&mark.buf, self.offset)
    }

    /// Retains at least this many bytes of the log for backups, even if the database no longer needs them.
    pub fn keep(&mut self, bytes: u64) {
        self.kept = usize::try_from(bytes.div_ceil(self.options.segment_bytes)).unwrap_or(usize::MAX);
    }

    /// Removes the segments without entries behind `index`, which a durable snapshot must cover, unless they
    /// are [kept](Wal::keep). The last segment always stays. Returns open handles to the removed files:
    /// truncating or dropping them frees their space, which takes long and can be done on another thread.
    pub fn release_to(&mut self, index: Index) -> Result<Vec<Box<dyn DiskFile>>, WalError> {
        self.check()?;
        let first_needed = recovery::first_needed(&self.segments, index).unwrap_or(0);
        let remove_count = first_needed.min(self.segments.len().saturating_sub(self.kept));
        if remove_count == 0 {
            return Ok(Vec::new());
        }
        assert!(
            self.segments[remove_count..].iter().any(|name| name.first <= index.0),
            "the segments after the first {remove_count} lack entries after {index}"
        );
        let mut removed = Vec::with_capacity(remove_count);
        Frontier::lock(&self.frontier).segments.drain(..remove_count);
        // Oldest first, so that after a crash the newest segments are still contiguous.
        for name in self.segments.drain(..remove_count).collect::<Vec<_>>() {
            let path = name.path(&self.dir);
            let file = match self.disk.open(&path) {
                Ok(file) => Some(file),
                // Without an open handle, the removal frees the space at once, on this thread.
                Err(source) if is_temporary(&source) => None,
                Err(source) => return self.poisoned(WalError::Io { doing: "open", path, source }),
            };
            match self.disk.remove(&path) {
                Ok(()) => removed.extend(file),
                Err(source) => return self.poisoned(WalError::Io { doing: "remove", path, source }),
            }
        }
        match sync_names(&*self.disk, &*self.guard, &self.dir) {
            Ok(()) => Ok(removed),
            Err(e) => self.poisoned(e),
        }
    }

    /// The bytes given to [`Wal::create`].
    pub fn metadata(&self) -> &[u8] {
        &self.metadata
    }

    /// A reader of the durable part of the log, for any thread.
    pub fn reader(&self) -> LogReader {
        LogReader::new(Arc::clone(&self.disk), self.dir.clone(), Arc::clone(&self.frontier))
    }

    /// The last index appended.
    pub fn last_index(&self) -> Index {
        self.last
    }

    /// Bytes of the current batch.
    pub fn buffered_bytes(&self) -> usize {
        self.encoder.buf.len()
    }

    /// The size of all segments, in bytes.
    pub fn size(&self) -> u64 {
        self.segments.len() as u64 * self.options.segment_bytes
    }

    /// The size of the segments that the entries after `index` need, in bytes.
    pub fn size_after(&self, index: Index) -> u64 {
        let older = recovery::first_needed(&self.segments, index).unwrap_or(0);
        self.size() - older as u64 * self.options.segment_bytes
    }

    /// The index to [release](Wal::release_to) so that the log has at most `bytes`, but at least two
    /// segments. `None` if the log is within that limit.
    pub fn excess(&self, bytes: u64) -> Option<Index> {
        let allowed = usize::try_from(bytes / self.options.segment_bytes).unwrap_or(usize::MAX).max(2);
        let surplus = self.segments.len().saturating_sub(allowed.max(self.kept));
        (surplus > 0).then(|| Index(self.segments[surplus].first))
    }

    /// The number of segments.
    pub fn segment_count(&self) -> usize {
        self.segments.len()
    }

    /// Begins a batch, unless one is open.
    fn begin(&mut self) -> Result<(), WalError> {
        self.check()?;
        if !self.encoder.buf.is_empty() {
            return Ok(());
        }
        if self.offset >= self.options.segment_bytes {
            self.cut()?;
        }
        if self.marked_at != self.offset {
            self.encoder.mark(self.tail_name().seq, self.offset);
        }
        if let Some(length) = self.unrecorded.take() {
            self.encoder.reservation(length);
        }
        Ok(())
    }

    /// Begins the next segment, if a file can be created for it. Everything in the current segment must be
    /// durable. The name is etcd's; this is not the cut of a torn tail.
    fn cut(&mut self) -> Result<(), WalError> {
        assert!(self.encoder.buf.is_empty(), "a batch of {} bytes is open", self.encoder.buf.len());
        let result = self.try_cut();
        match result {
            Ok(()) => Ok(()),
            Err(e) => self.poisoned(e),
        }
    }

    fn try_cut(&mut self) -> Result<(), WalError> {
        let old = self.tail_name();
        let file = match self.next.take() {
            Some(file) => file,
            None => match make_next(&*self.disk, &self.dir, self.options.segment_bytes) {
                Err(e) if e.is_temporary() => return Ok(()),
                made => made?,
            },
        };
        let name = SegmentName { seq: old.seq + 1, first: self.last.0 + 1 };
        self.encoder.reservation(file.size().map_err(io_error("read the size of", &self.dir.join(NEXT)))?);
        self.encoder.metadata(&self.metadata);
        if self.state.term.0 > 0 {
            self.encoder.state(&self.state);
        }
        let offset = publish(&*self.disk, &self.dir, &*self.guard, &*file, name, &mut self.encoder)?;
        // Frees the space that was reserved and not used. If a crash undoes this, zeros follow the last
        // record.
        match self.tail.set_len(self.offset) {
            Err(source) if !is_temporary(&source) => {
                return Err(io_error("trim", &old.path(&self.dir))(source));
            }
            _ => {}
        }
        self.segments.push(name);
        self.tail = file.into();
        self.offset = offset;
        self.zeros = ZerosAhead::default();
        Frontier::lock(&self.frontier).cut(name, Arc::clone(&self.tail), offset);
        self.marked_at = offset;
        self.unrecorded = None;
        Ok(())
    }

    fn tail_name(&self) -> SegmentName {
        self.segments[self.segments.len() - 1]
    }

    fn check(&self) -> Result<(), WalError> {
        match &self.poison {
            Some(earlier) => Err(WalError::Poisoned(earlier.clone())),
            None => Ok(()),
        }
    }

    fn poisoned<T>(&mut self, error: WalError) -> Result<T, WalError> {
        self.poison = Some(error.to_string());
        Err(error)
    }
}

fn write_and_sync(file: &dyn DiskFile, bytes: &[u8], offset: u64) -> Result<(), (&'static str, io::Error)> {
    file.write_at(bytes, offset).map_err(|e| ("write", e))?;
    // Planted: skip-fsync.
    if planted::is("skip-fsync") {
        return Ok(());
    }
    file.sync_data().map_err(|e| ("sync", e))
}

/// Creates the file for the next segment and reserves its space. On a nearly full disk the segment grows as
/// it is written.
fn make_next(disk: &dyn Disk, dir: &Path, size: u64) -> Result<Box<dyn DiskFile>, WalError> {
    let path = dir.join(NEXT);
    let created = match disk.create(&path) {
        // An earlier attempt has left the file.
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
            disk.remove(&path).map_err(io_error("remove", &path))?;
            disk.create(&path)
        }
        created => created,
    };
    let file = created.map_err(io_error("create", &path))?;
    file.claim().map_err(io_error("lock", &path))?;
    file.expect_small_writes();
    match file.allocate(size) {
        Err(e) if !is_temporary(&e) && e.kind() != io::ErrorKind::Unsupported => {
            Err(io_error("reserve space for", &path)(e))
        }
        _ => Ok(file),
    }
}

/// Completes the head in `encoder`, writes it to the file made by [`make_next`], and gives that file its
/// name. Returns the length of the head.
fn publish(
    disk: &dyn Disk,
    dir: &Path,
    guard: &dyn Guard,
    file: &dyn DiskFile,
    name: SegmentName,
    encoder: &mut Encoder,
) -> Result<u64, WalError> {
    let temporary = dir.join(NEXT);
    let path = name.path(dir);
    encoder.mark(name.seq, encoder.buf.len() as u64);
    write_and_sync(file, &encoder.buf, 0).map_err(|(doing, e)| io_error(doing, &temporary)(e))?;
    disk.rename(&temporary, &path).map_err(io_error("rename", &temporary))?;
    // Planted: skip-directory-sync.
    if !planted::is("skip-directory-sync") {
        sync_names(disk, guard, dir)?;
    }
    let head = encoder.buf.len() as u64;
    encoder.buf.clear();
    Ok(head)
}

/// Makes the file names in the log's directory, which `guard` locks, durable.
fn sync_names(disk: &dyn Disk, guard: &dyn Guard, dir: &Path) -> Result<(), WalError> {
    guard.sync_dir().unwrap_or_else(|| disk.sync_dir(dir)).map_err(io_error("sync", dir))
}

/// Removes a segment that an earlier run of Cairn or etcd had prepared and not used.
fn remove_stale(disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
    for name in disk.list(dir).map_err(io_error("list", dir))? {
        // etcd prepares its segments as `0.tmp` and `1.tmp`.
        let is_etcd_temporary = name.strip_suffix(".tmp").is_some_and(|n| matches!(n, "0" | "1"));
        if name == NEXT || is_etcd_temporary {
            let path = dir.join(&name);
            disk.remove(&path).map_err(io_error("remove", &path))?;
        }
    }
    Ok(())
}

fn lock(disk: &dyn Disk, dir: &Path) -> Result<Box<dyn Guard>, WalError> {
    disk.lock(dir).map_err(|source| match source.kind() {
        io::ErrorKind::WouldBlock => WalError::Locked(dir.into()),
        _ => WalError::Io { doing: "lock", path: dir.into(), source },
    })
}

fn io_error(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> WalError {
    let path = path.to_path_buf();
    move |source| WalError::Io { doing, path, source }
}
