//! Defragmentation: frees space by copying the live data to a new file, which then replaces the old one.
//!
//! redb truncates only free space at the end of its file, and compacts in place only without readers. So the
//! store is copied in chunks while flushes continue. Each chunk is read from the newest commit, because a
//! long read of one commit would keep the old file from reusing freed pages. The keys that flushes change
//! meanwhile are recorded and copied again, in rounds that get shorter. Flushes wait only for the last round,
//! the rename and the switch. Readers continue in the old file. If anything fails before the rename, only the
//! copy is lost.
//!
//! The same copy converts a store of the previous format, and is then compared with the original.
//!
//! The *density* of a store is the number of file bytes per live byte.

use crate::Backend;
use crate::advice::read_ahead;
use crate::backend::{Touched, Writer};
use crate::error::{Error, failed, io_failed};
use crate::flush::{Commit, Live, Packing};
use crate::hash::hash_of;
use crate::log_position::LAST_REQUEST;
use crate::medium::Medium;
use crate::open::{self, COPYING, Opened};
use crate::pace::{self, timed};
use crate::tables::{Row, RowKey, Table, TableOp};
use crate::view::Durable;
use crate::written::Cause;
use bytes::Bytes;
use platform::SpaceGuard;
use redb::{Database, ReadableTable, ReadableTableMetadata as _};
use std::fs::File;
use std::ops::Bound;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Maximum number of rows or entries per transaction of a copy.
const CHUNK: usize = 16_384;
/// After a round with at most this many changed keys, the last round follows, during which flushes wait.
const FINAL_ROUND_KEYS: usize = 2_048;
/// Maximum number of rounds before flushes have to wait for the last one.
const ROUNDS: usize = 16;

/// [`StoreFile::is_sparse`] tolerates this much free space, in addition to half of what the live data needs.
const MIN_FREE_BYTES: u64 = 4 << 20;

/// redb compacts a copy only if it has at most this many live bytes. Compacting reads all pages several
/// times, which costs as much as the copy. It frees only a few pages, since the unused end of a file occupies
/// no blocks anyway.
const MAX_BYTES_TO_COMPACT: u64 = 8 << 20;

/// [`StoreFile::has_free_space`] ignores this much free space, in addition to 2% of the file.
const MIN_GAIN: u64 = 1 << 20;

/// Minimum live bytes for a meaningful density; smaller stores consist mostly of redb's own pages.
const MIN_DENSITY_SAMPLE: u64 = 1 << 20;

/// The memory that zstd needs to train a dictionary.
const TRAINING_BYTES: usize = 12 << 20;

/// Receives the number of copied rows and of all rows.
type Progress<'a> = &'a mut dyn FnMut(u64, u64);

/// File size of an empty store.
const EMPTY_FILE_BYTES: u64 = 28 << 10;

/// The maintenance of a store's file: its free space, its format and the scrub.
#[derive(Clone, Copy)]
pub struct StoreFile<'a>(pub(crate) &'a Backend);

impl StoreFile<'_> {
    /// Rewrites the store without free space. Reads and writes continue; flushes wait for a moment at the
    /// end. Does nothing if the store's medium is not a file.
    ///
    /// # Errors
    /// [`Error::Busy`] if another defragmentation is running or a received snapshot is being installed.
    /// [`Error::Storage`] if the copy fails, for example because the disk is full; the old file then stays in
    /// use. A failure to read the old file, or one after the rename, closes the store.
    pub fn defragment(&self) -> Result<(), Error> {
        // Clients keep writing during the copy, so it leaves a part of the free space for them.
        let free =
            self.0.shared.path.as_deref().map(open::parent_of).and_then(platform::free_bytes).unwrap_or(0);
        self.rewrite(Some((free / 5).clamp(SpaceGuard::RESERVE, 8 * SpaceGuard::RESERVE)), None)
    }

    /// Whether the store has the previous format, in which long values are in their rows.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn is_of_earlier_format(&self) -> Result<bool, Error> {
        let durable = self.0.shared.durable();
        Ok(self.0.shared.path.is_some()
            && self.0.shared.health.guard(|| open::has_old_format_rows(durable.transaction()))?)
    }

    /// As [`defragment`](StoreFile::defragment), but reports its progress. Both methods convert a store of
    /// the previous format, and in that case compare the hashes of copy and original before the rename.
    /// `progress` receives the number of copied rows and of all rows. After a crash the original still
    /// exists, and the next call starts again. The copy is given up when only `reserve` bytes of the disk are
    /// free.
    ///
    /// # Errors
    /// As [`defragment`](StoreFile::defragment), and [`Error::Corrupt`] if the hashes differ; the original
    /// then stays in use.
    pub fn defragment_with_progress(
        &self,
        reserve: Option<u64>,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<(), Error> {
        self.rewrite(reserve, Some(&mut progress))
    }

    fn rewrite(&self, reserve: Option<u64>, progress: Option<Progress<'_>>) -> Result<(), Error> {
        let Some(path) = self.0.shared.path.clone() else { return Ok(()) };
        let _only_copy = self.0.shared.copying.try_lock().ok_or(Error::Busy)?;
        self.0.shared.health.check()?;
        let temporary = open::sibling(&path, COPYING);
        let done = self.copy_and_switch(&path, &temporary, reserve, progress);
        self.0.shared.writer.lock().touched = None;
        if done.is_err() && self.0.shared.health.check().is_ok() {
            // If this fails, the next attempt or the next start removes it.
            let _ = open::remove_stale(&temporary);
        }
        done
    }

    /// Whether the free space in the file exceeds half of what the live data needs. Repacking, which moves
    /// the remaining long values together after a compaction, leaves less free space than that.
    pub fn is_sparse(&self) -> bool {
        let needed = self.needed_bytes();
        self.0.shared.path.is_some() && self.disk_bytes().saturating_sub(needed) > needed / 2 + MIN_FREE_BYTES
    }

    /// Whether a copy would be noticeably smaller than the store's file.
    pub fn has_free_space(&self) -> bool {
        let size = self.disk_bytes();
        size.saturating_sub(self.needed_bytes()) > size / 50 + MIN_GAIN
    }

    /// Whether the previous process exited during a defragmentation of this store.
    pub fn was_defragmenting(&self) -> bool {
        self.0.shared.was_copying
    }

    /// The memory that a defragmentation needs, in bytes: the copy's page cache, one chunk of rows, the dirty
    /// pages of two chunks, dictionary training, and the copy's page checksums.
    pub fn defragment_memory(&self) -> usize {
        let options = self.0.shared.options;
        let training = if options.compresses { 2 * options.sample_bytes + TRAINING_BYTES } else { 0 };
        options.cache_bytes + 3 * options.flush_bytes + training + (self.copy_bytes() / 256) as usize
    }

    /// The disk space of unfinished copies and received states beside the store.
    pub fn temporary_bytes(&self) -> u64 {
        let files = self.0.shared.path.as_deref().and_then(|path| open::temporary_files(path).ok());
        files.iter().flatten().map(|file| allocated(file)).sum()
    }

    /// How long flushes had to wait for the last defragmentation.
    pub fn defragment_blocked(&self) -> Duration {
        Duration::from_nanos(self.0.shared.defragment_blocked.load(Ordering::Relaxed))
    }

    /// The part of [`Backend::size`] that is in use. The rest is free for new data, or for the file system
    /// after a defragmentation.
    pub fn bytes_in_use(&self) -> u64 {
        (self.needed_bytes() + self.saved_bytes()).min(self.0.size())
    }

    /// Declares that a crash discards this store, so that its commits need no syncs until
    /// [`StoreFile::keep`].
    pub fn make_scratch(&self) {
        self.0.shared.durable().blocks.medium.is_scratch.store(true, Ordering::Relaxed);
    }

    /// Ends [`StoreFile::make_scratch`]: syncs all commits so far, and makes later ones durable again.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn keep(&self) -> Result<(), Error> {
        let medium = self.0.shared.durable().blocks.medium.clone();
        medium.is_scratch.store(false, Ordering::Relaxed);
        self.0.shared.health.guard(|| redb::StorageBackend::sync_data(&medium).map_err(failed))
    }

    /// The bytes that compression saves.
    pub fn saved_bytes(&self) -> u64 {
        self.0.shared.saved.load(Ordering::Relaxed)
    }

    /// [`Backend::size`] after compression.
    pub fn disk_bytes(&self) -> u64 {
        self.0.size().saturating_sub(self.saved_bytes())
    }

    /// The live bytes that a copy is expected to store.
    pub fn copy_bytes(&self) -> u64 {
        self.footprint().copy_bytes(self.0.shared.options.compresses)
    }

    /// Whether the store has the format for compressed values.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn is_compressed(&self) -> Result<bool, Error> {
        self.0.shared.health.guard(|| open::is_compressed(self.0.shared.durable().transaction()))
    }

    /// The live bytes after compression.
    pub fn stored_bytes(&self) -> u64 {
        self.0.size_in_use().saturating_sub(self.saved_bytes())
    }

    /// The expected file size without free space: the stored bytes times the density, plus the size of an
    /// empty file.
    fn needed_bytes(&self) -> u64 {
        (self.stored_bytes() as f64 * self.0.shared.density()) as u64 + EMPTY_FILE_BYTES
    }

    /// Reads the store's file into the page cache, sequentially, before it is read in key order. This delays
    /// the log's syncs less than random reads. Does nothing for a file that may not fit into the page cache.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn read_ahead(&self) -> Result<(), Error> {
        let Some(path) = &self.0.shared.path else { return Ok(()) };
        if allocated(path) > admission::Machine::detect().read_ahead_bytes() {
            return Ok(());
        }
        let read = File::open(path).and_then(read_ahead);
        read.map_err(|error| io_failed("cannot read", path, &error))
    }

    fn copy_and_switch(
        &self,
        path: &Path,
        temporary: &Path,
        reserve: Option<u64>,
        mut progress: Option<Progress<'_>>,
    ) -> Result<(), Error> {
        open::remove_stale(temporary)?;
        failpoints::failure("defragOpenFileError").map_or(Ok(()), |error| Err(Error::Storage(error)))?;
        failpoints::failure("defragdbFail").map_or(Ok(()), |error| Err(Error::Storage(error)))?;
        failpoints::hit("defragBeforeCopy");
        let live = self.0.shared.live.load(Ordering::Relaxed);
        self.check_room_with(|dir| SpaceGuard::leaving(dir, reserve.unwrap_or(0)), live)?;
        self.read_ahead()?;
        let source = self.start_recording_changes()?;
        // A conversion is compared with its original, so it must read everything from one commit.
        let original = open::has_old_format_rows(source.transaction())?.then_some(Arc::new(source));
        let source = || original.clone().unwrap_or_else(|| self.0.shared.durable());
        let mut copy = Copy::create(temporary, self.0, reserve)?;
        // Until this guard is dropped, the copy's writes are counted in the metric of written bytes.
        let _counted = self.0.shared.disk.count(Cause::Defragment, copy.medium.written.clone());
        copy.copy_rows(&source, &mut progress)?;
        copy.copy_tables(&source())?;
        copy.compact(temporary)?;
        copy.check_installs()?;
        if let Some(original) = original {
            copy.compare(&original)?;
        }
        for _ in 0..ROUNDS {
            let touched = self.0.shared.writer.lock().touched.replace(Touched::default()).unwrap_or_default();
            let is_final = touched.len() <= FINAL_ROUND_KEYS;
            copy.copy_again(&touched)?;
            if is_final {
                break;
            }
        }
        let mut writer = self.0.shared.writer.lock();
        let (old, took) = timed(|| self.catch_up_and_switch(&mut writer, copy, path, temporary));
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.0.shared.defragment_blocked.store(nanos, Ordering::Relaxed);
        let old = old?;
        // `writer.closed` holds the replaced databases that readers still use.
        let has_no_readers = writer.closed.is_empty();
        drop(writer);
        // If no reader uses the old file, its space is freed here in small steps. Otherwise it is freed all
        // at once, when a later flush closes the file.
        if let Some(old) = old.ok().filter(|_| has_no_readers) {
            // If this fails, the space is freed when the file is closed.
            let _ = pace::free_space(&old);
        }
        Ok(())
    }

    /// Copies the last changed keys and replaces the old file, which is returned so that its space can be
    /// freed. Flushes wait meanwhile.
    fn catch_up_and_switch(
        &self,
        writer: &mut Writer,
        mut copy: Copy<'_>,
        path: &Path,
        temporary: &Path,
    ) -> Result<std::io::Result<File>, Error> {
        self.0.shared.health.check()?;
        let touched = writer.touched.take().unwrap_or_default();
        // This thread blocks flushes now, so the guard limits how long it still gives way to clients.
        let _limited_rests = self.0.shared.hurry_for_flushes();
        copy.copy_again(&touched)?;
        copy.finish()?;
        let old = File::options().write(true).open(path);
        self.switch(writer, copy, path, temporary)?;
        Ok(old)
    }

    /// Makes flushes record the keys that they change from now on, and returns the last commit.
    fn start_recording_changes(&self) -> Result<Durable, Error> {
        let mut writer = self.0.shared.writer.lock();
        writer.touched = Some(Touched::default());
        Durable::of(&writer.database, &writer.medium)
    }

    /// Replaces the old file by the finished copy, which is already durable.
    fn switch(
        &self,
        writer: &mut Writer,
        copy: Copy<'_>,
        path: &Path,
        temporary: &Path,
    ) -> Result<(), Error> {
        let Copy { database, medium, live, packing, density, .. } = copy;
        assert!(!medium.is_draft.load(Ordering::Relaxed), "a finished copy is durable");
        // The guard that fails writes before the disk is full applies only while the copy can be abandoned.
        *medium.space.lock() = None;
        assert_eq!(live.bytes, writer.live.bytes, "live bytes of the copy, and as counted by the store");
        let durable = Durable::of(&database, &medium)?;
        failpoints::hit("defragBeforeRename");
        // Renames the copy over the store, and moves the hard link `snap/db` to it.
        crate::db_hard_link::replace(path, temporary)?;
        // After a crash the path may lead to either file, so the directory must be synced before anything is
        // written to the new one.
        self.0.shared.health.guard(|| open::sync_parent(path))?;
        self.0.shared.density.store(density.to_bits(), Ordering::Relaxed);
        writer.inode = crate::scrub::inode(path);
        writer.live = live;
        writer.packing = packing;
        self.0.shared.publish_live(live);
        writer.counted = medium.written.load(Ordering::Relaxed);
        writer.medium = medium;
        let old = std::mem::replace(&mut writer.database, database);
        writer.closed.push(old);
        // The argument 0 means that no batch was flushed, so all generations stay.
        self.0.shared.publish(writer, durable, 0);
        Ok(())
    }
}

/// The new store that a defragmentation writes.
struct Copy<'a> {
    /// The store that is being copied.
    of: &'a Backend,
    database: Arc<Database>,
    medium: Medium,
    live: Live,
    packing: Packing,
    /// File bytes per live byte.
    density: f64,
}

impl<'a> Copy<'a> {
    fn create(path: &Path, of: &'a Backend, reserve: Option<u64>) -> Result<Copy<'a>, Error> {
        let guard = |file| reserve.map(|reserve| SpaceGuard::leaving(file, reserve));
        let Opened { database, medium, .. } = open::create_draft(path, of.shared.options.cache_bytes, guard)?;
        let database = Arc::new(database);
        let packing = Packing::new(&of.shared.options);
        Ok(Copy { of, database, medium, live: Live::default(), packing, density: 1.0 })
    }

    /// Fails if a received snapshot waits to be installed.
    fn check_installs(&self) -> Result<(), Error> {
        if self.of.shared.installs.load(Ordering::Relaxed) > 0 { Err(Error::Busy) } else { Ok(()) }
    }

    fn commit(
        &mut self,
        fill: impl FnOnce(&mut Commit, &mut Packing) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.check_installs()?;
        let mut commit = Commit::begin_draft(&self.database, self.live)?;
        fill(&mut commit, &mut self.packing)?;
        self.live = commit.finish()?;
        Ok(())
    }

    fn copy_rows(
        &mut self,
        source: &dyn Fn() -> Arc<Durable>,
        progress: &mut Option<Progress<'_>>,
    ) -> Result<(), Error> {
        let all = self.of.shared.health.guard(|| source().rows.len().map_err(failed))?;
        let mut copied = 0;
        for_each_chunk(self.of, source, &mut |chunk| {
            copied += chunk.len() as u64;
            self.commit(|commit, packing| commit.put_rows(chunk.into_iter(), packing))?;
            if let Some(progress) = progress {
                progress(copied, all);
            }
            Ok(())
        })
    }

    fn copy_tables(&mut self, source: &Durable) -> Result<(), Error> {
        let health = &self.of.shared.health;
        for table in Table::ALL {
            let entries = health.guard(|| source.table(table))?;
            let mut entries = health.guard(|| entries.iter().map_err(failed))?.peekable();
            while entries.peek().is_some() {
                let mut ops = Vec::new();
                for entry in entries.by_ref().take(CHUNK) {
                    let (key, value) = health.guard(|| entry.map_err(failed))?;
                    ops.push(TableOp::put(table, key.value().to_vec(), value.value().to_vec()));
                }
                self.commit(|commit, _| commit.change_tables(&ops))?;
            }
        }
        Ok(())
    }

    /// Truncates the copy, whose file was doubled as it grew, makes it durable, and measures its density.
    fn compact(&mut self, path: &Path) -> Result<(), Error> {
        if self.live.stored() <= MAX_BYTES_TO_COMPACT {
            let database = Arc::get_mut(&mut self.database);
            let database = database.ok_or_else(|| {
                Error::Storage("cannot shrink the defragmented copy while it is being read".into())
            })?;
            database.compact().map_err(failed)?;
        }
        self.medium.is_draft.store(false, Ordering::Relaxed);
        self.commit(|_, _| Ok(()))?;
        if self.live.stored() >= MIN_DENSITY_SAMPLE {
            self.density = allocated(path) as f64 / self.live.stored() as f64;
        }
        Ok(())
    }

    /// Compares the hashes of copy and original.
    fn compare(&self, source: &Durable) -> Result<(), Error> {
        let original = self.of.shared.health.guard(|| hash_of(source))?;
        let copy = hash_of(&Durable::of(&self.database, &self.medium)?)?;
        if original == copy {
            return Ok(());
        }
        Err(Error::Corrupt(format!(
            "the defragmented copy of the database has hash {copy:08x}, but the original has hash \
             {original:08x}"
        )))
    }

    /// Copies the ID of the last applied request, which identifies the store's log. This commit also writes
    /// the allocator's state, without which a start after a crash would read the whole file.
    fn finish(&mut self) -> Result<(), Error> {
        self.check_installs()?;
        let source = self.of.shared.durable();
        let record = self.of.shared.health.guard(|| open::own(source.transaction(), LAST_REQUEST))?;
        let mut commit = Commit::begin(&self.database, self.live)?;
        if let Some(record) = record {
            commit.put_metadata(LAST_REQUEST, &record)?;
        }
        self.live = commit.finish()?;
        Ok(())
    }

    /// Copies these keys again, as they are now.
    fn copy_again(&mut self, touched: &Touched) -> Result<(), Error> {
        let health = &self.of.shared.health;
        let mut keys = touched.rows.clone();
        keys.sort_unstable();
        keys.dedup();
        let mut keys = keys.into_iter().peekable();
        while keys.peek().is_some() {
            let source = self.of.shared.durable();
            let mut present = Vec::new();
            let mut gone = Vec::new();
            let mut bytes = 0;
            while present.len() + gone.len() < CHUNK && bytes < self.of.shared.options.flush_bytes {
                let Some(key) = keys.next() else { break };
                match health.guard(|| source.rows.get(&key).map_err(failed))? {
                    Some(value) => {
                        let row = health.guard(|| source.reader().row(&key, value.value()))?;
                        bytes += row.record.len();
                        present.push((key, row));
                    }
                    None => gone.push(key),
                }
            }
            self.commit(|commit, packing| {
                commit.put_rows(present.into_iter(), packing)?;
                commit.remove_rows(&gone)
            })?;
        }
        let mut entries = touched.entries.clone();
        entries.sort_unstable();
        entries.dedup();
        for entries in entries.chunks(CHUNK) {
            let source = self.of.shared.durable();
            let mut ops = Vec::new();
            for (table, key) in entries {
                let value = health.guard(|| {
                    let value = source.table(*table)?.get(key.as_ref()).map_err(failed)?;
                    Ok(value.map(|value| Bytes::copy_from_slice(value.value())))
                })?;
                ops.push(TableOp { table: *table, key: key.clone(), value });
            }
            self.commit(|commit, _| commit.change_tables(&ops))?;
        }
        Ok(())
    }
}

type Chunk = Vec<(RowKey, Row)>;

/// Visits the rows in chunks, up to the row that is last at the time of the call. `source` returns the commit
/// from which the next chunk is read.
fn for_each_chunk(
    of: &Backend,
    source: &dyn Fn() -> Arc<Durable>,
    visit: &mut dyn FnMut(Chunk) -> Result<(), Error>,
) -> Result<(), Error> {
    let health = &of.shared.health;
    let last = health.guard(|| Ok(source().rows.last().map_err(failed)?.map(|(key, _)| *key.value())))?;
    let Some(last) = last else { return Ok(()) };
    let mut from = Bound::Unbounded;
    loop {
        let range = (from.as_ref(), Bound::Included(&last));
        let chunk = health.guard(|| read_chunk(&source(), range, of.shared.options.draft_bytes()))?;
        let Some((end, _)) = chunk.last() else { return Ok(()) };
        from = Bound::Excluded(*end);
        visit(chunk)?;
    }
}

/// Reads the first rows of a range, until their records have `max_bytes` in total, or there are [`CHUNK`]
/// rows.
fn read_chunk(
    source: &Durable,
    range: (Bound<&RowKey>, Bound<&RowKey>),
    max_bytes: usize,
) -> Result<Chunk, Error> {
    let mut chunk = Vec::new();
    let mut reader = source.reader();
    let mut bytes = 0;
    for entry in source.rows.range::<&RowKey>(range).map_err(failed)?.take(CHUNK) {
        let (key, value) = entry.map_err(failed)?;
        let row = reader.row(key.value(), value.value())?;
        bytes += row.record.len();
        chunk.push((*key.value(), row));
        if bytes >= max_bytes {
            break;
        }
    }
    Ok(chunk)
}

/// The disk space of a file; 0 if it is gone.
fn allocated(path: &Path) -> u64 {
    path.metadata().map_or(0, |file| file.blocks() * 512)
}

impl Touched {
    fn len(&self) -> usize {
        self.rows.len() + self.entries.len()
    }
}

/// The initial value of a store's density, until a copy measures it: the bits of the `f64` 1.
pub(crate) fn unknown_density() -> AtomicU64 {
    AtomicU64::new(1f64.to_bits())
}

impl crate::backend::Shared {
    /// Resets the density after another store was installed.
    pub(crate) fn forget_density(&self) {
        self.density.store(1f64.to_bits(), Ordering::Relaxed);
    }

    fn density(&self) -> f64 {
        f64::from_bits(self.density.load(Ordering::Relaxed)).max(1.0)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::{Options, Row, Seal, Storage, Target, row_key};
    use std::io::Cursor;

    fn fill(store: &Backend, rows: i64) {
        for main in 1..=rows {
            let record = Bytes::from(vec![1; 1_000]);
            store.insert_row(row_key(main, 0), Row { tombstone: false, record });
        }
        store.seal(Seal { index: rows as u64, term: 1, ..Seal::default() });
        store.flush_all().unwrap();
    }

    /// A snapshot is installed while a store of the previous format is converted. An earlier conversion has
    /// left an incomplete copy.
    #[test]
    fn installing_a_snapshot_cancels_a_running_conversion() {
        let directory = tempfile::tempdir().unwrap();
        let open = |name: &str| {
            Backend::open(Storage::File(directory.path().join(name)), Options::default()).unwrap()
        };
        let leader = open("leader");
        fill(&leader, 50);
        let export = leader.export().unwrap();
        let body = export.write_to(Cursor::new(Vec::new())).unwrap().into_inner();
        let store = open("store");
        fill(&store, 20);
        {
            let mut writer = store.shared.writer.lock();
            let mut commit = Commit::begin(&writer.database, writer.live).unwrap();
            commit.put_metadata(crate::tables::OLD_FORMAT_ROWS, b"").unwrap();
            writer.live = commit.finish().unwrap();
        }
        drop(store);
        std::fs::write(directory.path().join("store.defragmenting"), "half a copy").unwrap();
        let store = open("store");
        assert!(store.file().is_of_earlier_format().unwrap());
        let install = || {
            let at = export.consistent().clone();
            let incoming = store.receive(Cursor::new(&body), at, Target::Beside).unwrap();
            store.install(incoming).unwrap().publish();
        };
        std::thread::scope(|scope| {
            let mut installing = None;
            let migrated = store.file().defragment_with_progress(None, |_, _| {
                installing.get_or_insert_with(|| scope.spawn(install));
                while store.shared.installs.load(Ordering::Relaxed) == 0 {
                    std::thread::yield_now();
                }
            });
            assert_eq!(migrated, Err(Error::Busy));
        });
        let check = |store: Backend| {
            assert!(!store.file().is_of_earlier_format().unwrap());
            assert_eq!(store.hash_tables(), leader.hash_tables());
        };
        check(store);
        check(open("store"));
    }
}
