//! [`Backend`], the handle to the store, with its locks and their order. The *young* generation is the one
//! that receives new rows, and *rotating* freezes it and begins another. The *overlay* holds the table
//! changes that are sealed and not yet flushed. *Repacking* moves long values out of blocks whose other
//! values were mostly removed. An *installation* replaces the store by one that was received from another
//! member.
//!
//! | lock | guards | held by |
//! |---|---|---|
//! | `copying` | the right to replace the store's file | a defragmentation or an installation, from beginning to end |
//! | `writer` | redb's write side, the count of live bytes | a flush; a step of repacking; a defragmentation at its beginning and end; an installation at its end |
//! | `queue` | writes to the young generation, sealed batches | the applying thread per row; a flush, briefly |
//! | `overlay` | table changes that are not flushed | the applying thread per seal; readers of tables |
//! | `snapshot` | what readers see | readers to clone an `Arc`; writers to replace it |
//!
//! They must be locked in this order. The disk is not accessed under `queue` or `snapshot`, so the applying
//! thread never waits for the disk.

use crate::advice::RandomReads;
use crate::buffer::{Generation, Item, Overlay, Queue};
use crate::error::{Error, failed};
use crate::flush::{self, Live, Packing};
use crate::health::{Closing, Health};
use crate::medium::Medium;
use crate::open::{self, Opened};
use crate::pace::{Clients, Disk, GivingWay, Pace};
use crate::tables::{Consistent, Row, RowKey, Seal, Table, TableOp, row_bytes};
use crate::tombstones::Tombstones;
use crate::view::{Durable, Snapshot, View};
use crate::written::{Cause, Written};
use crate::{Flushed, Options, Storage, StoreFile};
use bytes::Bytes;
use parking_lot::{Condvar, Mutex, RwLock};
use redb::{Database, ReadableTable};
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

/// For how long a commit gives way to clients before it continues at full speed. On a disk with slow syncs, a
/// longer commit would look like a disk that hangs.
const COMMIT_PATIENCE: Duration = Duration::from_secs(1);

/// A handle to the store, which clones share. Dropping the last one does not flush.
#[derive(Clone)]
pub struct Backend {
    pub(crate) shared: Arc<Shared>,
}

pub(crate) struct Shared {
    pub(crate) options: Options,
    pub(crate) path: Option<PathBuf>,
    /// Creates replacement media if the store is not a file, and so has no `path`.
    pub(crate) siblings: Option<Box<dyn crate::Siblings>>,
    /// A handle to the store's file, until [`Backend::expect_random_reads`] takes it. The handle must not
    /// stay open, because the file system could then not free the file's space after the file is replaced.
    opened: Mutex<Option<File>>,
    pub(crate) copying: Mutex<()>,
    /// Number of snapshots received from other members, which is used in the names of their files.
    pub(crate) received: AtomicUsize,
    /// Number of installations that wait for `copying`. A running copy stops for them.
    pub(crate) installs: AtomicUsize,
    pub(crate) writer: Mutex<Writer>,
    pub(crate) queue: Mutex<Queue>,
    pub(crate) overlay: Mutex<Overlay>,
    pub(crate) snapshot: RwLock<Arc<Snapshot>>,
    pub(crate) consistent: Mutex<Consistent>,
    /// Memory that is freed by a flush, in bytes.
    pub(crate) buffered: Arc<AtomicUsize>,
    /// Bytes of the rows that were removed since removals last caused a flush.
    pub(crate) removed_bytes: AtomicUsize,
    /// The live bytes of the buffered rows, which flushes will add to `live`.
    pub(crate) buffered_live: AtomicU64,
    /// Live bytes in redb.
    pub(crate) live: AtomicU64,
    /// The part of `live` that compression saves.
    pub(crate) saved: AtomicU64,
    /// File bytes per live byte after compression, as the bits of an `f64`.
    pub(crate) density: AtomicU64,
    /// How long flushes waited for the last defragmentation, in nanoseconds.
    pub(crate) defragment_blocked: AtomicU64,
    /// Counts the starts and the ends of the commits of flushes, so it is odd during one.
    commit_steps: AtomicU64,
    /// Bytes written to the disk, by cause.
    pub(crate) disk: Written,
    /// The recent activity of clients, to which background work gives way.
    clients: Clients,
    /// Whether the last process ended during a defragmentation.
    pub(crate) was_copying: bool,
    pub(crate) flush_signal: FlushSignal,
    /// The store's first failure, if any. Views and exports share this value. It must be the last field here
    /// and in those types, so that it is dropped after the database: see [`Closing`].
    pub(crate) health: Arc<Health>,
}

/// The write side of redb.
pub(crate) struct Writer {
    /// The device and the inode of the store's file, if it has one.
    pub(crate) inode: Option<(u64, u64)>,
    pub(crate) database: Arc<Database>,
    pub(crate) medium: Medium,
    /// The medium's count of written bytes at the last call of [`Writer::take_written`].
    pub(crate) counted: u64,
    pub(crate) live: Live,
    /// The way in which this file stores and compresses long values.
    pub(crate) packing: Packing,
    /// While a defragmentation copies the store: the keys that flushes have changed since its last pass.
    pub(crate) touched: Option<Touched>,
    /// Replaced generations that a reader still uses. They are dropped here later, so that no reader has to
    /// free ten thousand rows.
    retired: Vec<Arc<Generation>>,
    /// Replaced databases that a reader still uses.
    pub(crate) closed: Vec<Arc<Database>>,
}

/// Keys that a copy has to read again.
#[derive(Default)]
pub(crate) struct Touched {
    pub(crate) rows: Vec<RowKey>,
    pub(crate) entries: Vec<(Table, Bytes)>,
}

/// Wakes the flushing thread, and the writer that waits for buffer space.
#[derive(Default)]
pub(crate) struct FlushSignal {
    is_requested: Mutex<bool>,
    /// The flushing thread waits here for work.
    work: Condvar,
    /// The applying thread waits here for room in the buffer.
    room: Condvar,
}

impl Backend {
    /// Opens or creates the store.
    ///
    /// # Errors
    /// [`Error::NotOurs`] and [`Error::InUse`], which change nothing; [`Error::Corrupt`] if the store is
    /// damaged; [`Error::Storage`] if the disk fails.
    pub fn open(storage: Storage, options: Options) -> Result<Backend, Error> {
        let was_copying =
            matches!(&storage, Storage::File(path) if open::sibling(path, open::COPYING).exists());
        let cache = options.cache_bytes;
        let (opened, path, siblings) = match storage {
            Storage::File(path) => (open::open_file(&path, cache), Some(path), None),
            Storage::Custom(disk) => (open::open_custom(disk, cache), None, None),
            Storage::Replaceable(disk, siblings) => (open::open_custom(disk, cache), None, Some(siblings)),
        };
        let health = Arc::new(Health::new(path.clone()));
        let Opened { database, medium, file, .. } = health.guard(|| opened)?;
        let (consistent, live) = health.guard(|| open::read_position(&database))?;
        let database = Arc::new(database);
        let young = Arc::new(Generation::new());
        let snapshot = Snapshot {
            generations: vec![young.clone()],
            durable: Arc::new(health.guard(|| Durable::of(&database, &medium))?),
        };
        let queue = Queue::new(young, consistent.index);
        let writer = Writer {
            inode: path.as_deref().and_then(crate::scrub::inode),
            database,
            counted: medium.written.load(Ordering::Relaxed),
            medium,
            live,
            packing: Packing::new(&options),
            touched: None,
            retired: Vec::new(),
            closed: Vec::new(),
        };
        let shared = Shared {
            options,
            path,
            siblings,
            opened: Mutex::new(file),
            health,
            copying: Mutex::default(),
            installs: AtomicUsize::new(0),
            received: AtomicUsize::new(0),
            writer: Mutex::new(writer),
            queue: Mutex::new(queue),
            overlay: Mutex::default(),
            snapshot: RwLock::new(Arc::new(snapshot)),
            consistent: Mutex::new(consistent),
            buffered: Arc::default(),
            removed_bytes: AtomicUsize::new(0),
            buffered_live: AtomicU64::new(0),
            live: AtomicU64::new(live.bytes),
            saved: AtomicU64::new(live.saved),
            density: crate::copy::unknown_density(),
            defragment_blocked: AtomicU64::new(0),
            commit_steps: AtomicU64::new(0),
            disk: Written::default(),
            clients: Clients::default(),
            was_copying,
            flush_signal: FlushSignal::default(),
        };
        Ok(Backend { shared: Arc::new(shared) })
    }

    // For the applying thread.

    /// Adds a row to the open batch. Readers see it at once. A key may be inserted only once.
    pub fn insert_row(&self, key: RowKey, row: Row) {
        let (memory, disk) = self.shared.queue.lock().insert(key, row);
        self.shared.buffered.fetch_add(memory, Ordering::Relaxed);
        self.shared.buffered_live.fetch_add(disk, Ordering::Relaxed);
    }

    /// Like [`Backend::insert_row`], for all tombstones of a deletion of many keys.
    pub fn insert_tombstones(&self, rows: Arc<dyn Tombstones>) {
        let disk = (0..rows.count()).map(|at| row_bytes(rows.record_len(at))).sum();
        let (memory, disk) = self.shared.queue.lock().insert_packed(rows, disk);
        self.shared.buffered.fetch_add(memory, Ordering::Relaxed);
        self.shared.buffered_live.fetch_add(disk, Ordering::Relaxed);
    }

    /// Ends the open batch. A later flush writes its rows, these table changes and this index atomically.
    /// Readers of tables see the changes at once.
    ///
    /// # Panics
    /// If `index` is lower than that of the previous seal.
    pub fn seal(&self, seal: Seal) {
        self.shared.clients.record_write();
        {
            let mut queue = self.shared.queue.lock();
            let memory = queue.seal(seal, &mut self.shared.overlay.lock());
            self.shared.buffered.fetch_add(memory, Ordering::Relaxed);
            // A generation is freed only when all its rows are flushed. So generations are limited to half a
            // flush, which lets a flush free most of the rows that it writes.
            if queue.young_weight() >= self.shared.options.flush_rows / 2 {
                self.shared.rotate(&mut queue);
            }
        }
        self.request_flush_if_due();
    }

    /// Changes tables independently of the log, for data of this member alone such as the progress of its
    /// compaction. The changes do not become durable before anything that was queued earlier. If a batch is
    /// open, readers see them when it is sealed.
    pub fn write_ops(&self, ops: Vec<TableOp>) {
        self.push(Item::Ops(ops));
    }

    /// Removes existing rows in a later flush, but not before anything that was queued earlier becomes
    /// durable. Until then, and in every older [`View`], they can still be read. A row that was flushed while
    /// a later batch was open may be visible until that batch is flushed.
    pub fn delete_rows(&self, keys: Vec<RowKey>) {
        self.push(Item::Removals(keys));
    }

    fn push(&self, item: Item) {
        let memory = self.shared.queue.lock().push(item, &mut self.shared.overlay.lock());
        self.shared.buffered.fetch_add(memory, Ordering::Relaxed);
        self.request_flush_if_due();
    }

    /// Whether [`Backend::wait_for_room`] would return at once.
    pub fn has_room(&self) -> bool {
        self.buffered_bytes() <= self.shared.options.buffer_bytes
    }

    /// Whether more than half of [`Options::buffer_bytes`] is buffered.
    pub fn is_half_full(&self) -> bool {
        self.buffered_bytes() > self.shared.options.buffer_bytes / 2
    }

    /// Waits while more than [`Options::buffer_bytes`] are buffered and a flush could reduce that. The
    /// applying thread must call it between batches, so that a slow disk delays writers instead of filling
    /// the memory.
    ///
    /// # Errors
    /// If the store has failed.
    pub fn wait_for_room(&self) -> Result<(), Error> {
        let mut is_requested = self.shared.flush_signal.is_requested.lock();
        loop {
            self.shared.health.check()?;
            if self.has_room() {
                return Ok(());
            }
            // Nothing is queued or being flushed, so waiting would free no memory.
            if self.shared.queue.lock().is_drained() {
                return Ok(());
            }
            *is_requested = true;
            self.shared.flush_signal.work.notify_all();
            self.shared.flush_signal.room.wait(&mut is_requested);
        }
    }

    // For the flushing thread.

    /// Whether [`Options::flush_bytes`] are buffered, and a flush has something to write.
    pub fn is_flush_due(&self) -> bool {
        self.buffered_bytes() >= self.shared.options.flush_bytes && !self.shared.queue.lock().is_empty()
    }

    /// Waits until a flush is due or was requested, or `timeout` has passed.
    /// Returns whether there is anything to flush.
    pub fn wait_for_work(&self, timeout: Duration) -> bool {
        let mut is_requested = self.shared.flush_signal.is_requested.lock();
        if !*is_requested && !self.is_flush_due() {
            self.shared.flush_signal.work.wait_for(&mut is_requested, timeout);
        }
        *is_requested = false;
        !self.shared.queue.lock().is_empty()
    }

    /// Requests a flush: makes `wait_for_work` return.
    pub fn ask_for_flush(&self) {
        *self.shared.flush_signal.is_requested.lock() = true;
        self.shared.flush_signal.work.notify_all();
    }

    /// Returns a [`Closing`], which can wait until all clones of this handle, and all views, are dropped.
    pub fn closing(&self) -> Closing {
        self.shared.health.closing()
    }

    /// Memory that is freed by a flush, in bytes.
    pub fn buffered_bytes(&self) -> usize {
        self.shared.buffered.load(Ordering::Relaxed)
    }

    /// Writes the oldest sealed batches and their consistent index in one transaction, and removes them from
    /// the buffer. Stops after the batch that reaches [`Options::flush_rows`]; [`Flushed::more`] is set if
    /// there are others.
    ///
    /// # Errors
    /// If the disk fails. It is then unknown whether the batches are durable, so every later call fails too.
    pub fn flush(&self) -> Result<Flushed, Error> {
        let mut writer = self.shared.writer.lock();
        self.flush_under(&mut writer)
    }

    /// Flushes everything that is sealed at the time of the call.
    ///
    /// # Errors
    /// As [`flush`](Backend::flush).
    pub fn flush_all(&self) -> Result<Flushed, Error> {
        // The number of items that were ever queued. The loop ends when flushes have taken as many.
        let (target, _) = self.shared.queue.lock().progress();
        let mut total = Flushed::default();
        loop {
            let mut writer = self.shared.writer.lock();
            let flushed = self.flush_under(&mut writer)?;
            total.rows += flushed.rows;
            total.bytes += flushed.bytes;
            // While `writer` is locked, everything taken from the queue is durable.
            let (_, taken) = self.shared.queue.lock().progress();
            if taken >= target {
                return Ok(Flushed { rows: total.rows, bytes: total.bytes, ..flushed });
            }
        }
    }

    /// A number that identifies the commit for which a flush is waiting, if there is one. If the number does
    /// not change over time, the disk hangs.
    pub fn commit_in_progress(&self) -> Option<u64> {
        Some(self.shared.commit_steps.load(Ordering::Relaxed)).filter(|steps| steps % 2 == 1)
    }

    /// Performs one flush, while the caller holds the lock `writer`.
    fn flush_under(&self, writer: &mut Writer) -> Result<Flushed, Error> {
        let shared = &*self.shared;
        shared.health.check()?;
        let (work, mut generations) = {
            let mut queue = shared.queue.lock();
            if !queue.is_empty() {
                self.shared.rotate(&mut queue);
            }
            let work = queue.take(shared.options.flush_rows);
            (work, shared.snapshot.read().generations.clone())
        };
        writer.release();
        if work.is_empty() {
            return Ok(Flushed::at(&shared.consistent.lock()));
        }
        // The work is no longer in the queue. If it does not become durable, even because of a panic, later
        // flushes must fail.
        let unfinished = Unfinished(self);
        let _limit_on_giving_way = shared.hurry_for_flushes();
        generations.reverse();
        // Planted: the index becomes durable before its effects.
        if planted::is("index-apart-from-rows")
            && let Some(consistent) = &work.consistent
        {
            let mut early = flush::Commit::begin(&writer.database, writer.live)?;
            early.change_tables(&crate::tables::position(consistent).collect::<Vec<_>>())?;
            writer.live = early.finish()?;
        }
        let commit = shared.health.guard(|| {
            flush::write(&writer.database, &generations, &work, writer.live, &mut writer.packing)
        })?;
        let rows = commit.rows;
        let bytes = commit.bytes;
        failpoints::hit("beforeCommit");
        writer.live = shared.finish(commit)?;
        let cause = if work.removals.is_empty() { Cause::Flush } else { Cause::Compaction };
        shared.disk.add(cause, writer.take_written());
        failpoints::hit("afterCommit");
        if let Some(touched) = &mut writer.touched {
            touched.add(&generations, &work);
        }
        let durable = shared.health.guard(|| Durable::of(&writer.database, &writer.medium))?;
        // `work.through` is the last batch that was flushed, and `work.stamp` numbers the last table change.
        self.shared.publish(writer, durable, work.through);
        shared.overlay.lock().forget(&work.ops, work.stamp);
        let flushed = {
            let mut consistent = shared.consistent.lock();
            if let Some(reached) = work.consistent {
                let before = consistent.index;
                assert!(reached.index >= before, "index {} flushed after {before}", reached.index);
                consistent.index = reached.index;
                consistent.term = reached.term;
                consistent.conf_state = reached.conf_state.or(consistent.conf_state.take());
            }
            Flushed { rows, bytes, more: work.more, ..Flushed::at(&consistent) }
        };
        shared.publish_live(writer.live);
        shared.buffered_live.fetch_sub(work.disk, Ordering::Relaxed);
        shared.buffered.fetch_sub(work.memory, Ordering::Relaxed);
        shared.queue.lock().finished();
        std::mem::forget(unfinished);
        shared.flush_signal.notify_writer();
        Ok(flushed)
    }

    fn request_flush_if_due(&self) {
        if self.is_flush_due() {
            self.ask_for_flush();
        }
    }

    // For readers.

    /// The record at a revision, which may be a tombstone.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn get(&self, key: &RowKey) -> Result<Option<Bytes>, Error> {
        let snapshot = self.shared.snapshot();
        self.shared.health.guard(|| snapshot.get(key))
    }

    /// The number of redb read transactions, including the newest one, which is always open.
    pub fn open_reads(&self) -> usize {
        self.shared.snapshot().durable.open()
    }

    /// Turns read-ahead off while the rows of a store that was just opened are read without their long
    /// values. May be called once.
    pub fn expect_random_reads(&self) -> RandomReads {
        RandomReads::begin(self.shared.opened.lock().take())
    }

    /// A consistent snapshot for many reads.
    ///
    /// # Errors
    /// If the store has failed.
    pub fn view(&self) -> Result<View, Error> {
        self.begin_read()?;
        Ok(View::new(self.shared.snapshot(), self.shared.health.clone()))
    }

    /// Records a client's read, so that background work slows down. A caller that serves the read from its
    /// own cache calls this instead of [`Backend::view`].
    ///
    /// # Errors
    /// If the store has failed.
    pub fn begin_read(&self) -> Result<(), Error> {
        self.shared.clients.record_read();
        self.shared.health.check()
    }

    /// Calls `visit` with the key and value of every entry of a table in key order, including sealed changes.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn scan_table(&self, table: Table, mut visit: impl FnMut(&[u8], &[u8])) -> Result<(), Error> {
        // The snapshot is taken while `overlay` is locked. Otherwise a flush could move a change from the
        // overlay to a newer snapshot in between, and the scan would miss it.
        let (changes, snapshot) = {
            let overlay = self.shared.overlay.lock();
            (overlay.of(table), self.shared.snapshot())
        };
        self.shared.health.guard(|| {
            let mut changes = changes.iter().peekable();
            for entry in snapshot.durable.table(table)?.iter().map_err(failed)? {
                let (key, value) = entry.map_err(failed)?;
                let mut changed = false;
                while let Some((at, new)) = changes.next_if(|(at, _)| at <= key.value()) {
                    changed = at == key.value();
                    if let Some(new) = new {
                        visit(at, new);
                    }
                }
                if !changed {
                    visit(key.value(), value.value());
                }
            }
            for (at, new) in changes {
                if let Some(new) = new {
                    visit(at, new);
                }
            }
            Ok(())
        })
    }

    /// An entry of a table, including sealed changes.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn table_get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let (changed, snapshot) = {
            let overlay = self.shared.overlay.lock();
            (overlay.get(table, key), self.shared.snapshot())
        };
        if let Some(value) = changed {
            self.shared.health.check()?;
            return Ok(value);
        }
        self.shared.health.guard(|| {
            let stored = snapshot.durable.table(table)?.get(key).map_err(failed)?;
            Ok(stored.map(|value| Bytes::copy_from_slice(value.value())))
        })
    }

    /// Describes the damage that was found in the store, if any.
    pub fn damage(&self) -> Option<String> {
        self.shared.health.damage()
    }

    /// The log position of the durable state.
    pub fn consistent(&self) -> Consistent {
        self.shared.consistent.lock().clone()
    }

    /// The index of the durable state, and the ID of the last request up to that index. The ID shows which
    /// log the state belongs to.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn log_position(&self) -> Result<crate::LogPosition, Error> {
        self.shared.health.guard(|| self.shared.snapshot().durable.log_position())
    }

    /// The store's size on disk, or [`size_in_use`](Backend::size_in_use) if that is greater because of the
    /// buffer. Operators compare it with the quota, so it includes the [saved bytes](StoreFile::saved_bytes).
    ///
    /// The size of a file is that of its allocated blocks, since redb doubles its length without writing to
    /// the new half.
    pub fn size(&self) -> u64 {
        let allocated = self.shared.path.as_deref().and_then(|path| std::fs::metadata(path).ok());
        let size = match allocated {
            Some(metadata) => metadata.blocks() * 512,
            None => self.shared.snapshot.read().durable.blocks.medium.length(),
        };
        (size + self.file().saved_bytes()).max(self.size_in_use())
    }

    /// Bytes of live data with its overhead in pages, including buffered rows. A quota should count these,
    /// since space that a compaction has freed is not included.
    pub fn size_in_use(&self) -> u64 {
        self.shared.live.load(Ordering::Relaxed) + self.shared.buffered_live.load(Ordering::Relaxed)
    }

    /// Bytes written to the disk since the store was opened, with the name of their cause.
    pub fn written_by_cause(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.shared.disk.by_cause()
    }

    /// A handle for maintenance of the store's file, such as a defragmentation or a scrub.
    pub fn file(&self) -> StoreFile<'_> {
        StoreFile(self)
    }

    /// The [pace](crate::pace) of work that gives way to the clients of this store.
    pub fn pace(&self) -> Pace {
        self.shared.clients.pace()
    }

    /// Sets the disk of the WAL; later calls are ignored. Until then, background work assumes that every disk
    /// is the WAL's.
    pub fn set_wal_disk(&self, disk: Disk) {
        self.shared.clients.set_wal(disk);
    }

    /// Makes the calling thread give way to the clients of this store until the result is dropped.
    pub fn give_way(&self) -> GivingWay {
        self.pace().enter()
    }

    /// The number of bytes that a row with a record of this length adds to
    /// [`size_in_use`](Backend::size_in_use).
    pub fn row_cost(record: usize) -> u64 {
        row_bytes(record)
    }
}

impl Shared {
    /// Limits how long a thread that holds `writer` gives way, since it blocks flushes. The thread runs at
    /// full speed after [`COMMIT_PATIENCE`], or once the buffer holds enough for two flushes.
    pub(crate) fn hurry_for_flushes(&self) -> GivingWay {
        let two_flushes = self.options.flush_bytes.saturating_mul(2);
        Pace::current().hurry_after(COMMIT_PATIENCE).hurry_at(&self.buffered, two_flushes).enter()
    }

    /// Finishes a commit to the store's file, and lets [`Backend::commit_in_progress`] report it meanwhile.
    pub(crate) fn finish(&self, commit: flush::Commit) -> Result<Live, Error> {
        self.commit_steps.fetch_add(1, Ordering::Relaxed);
        let finished = self.health.guard(|| commit.finish());
        self.commit_steps.fetch_add(1, Ordering::Relaxed);
        finished
    }

    pub(crate) fn publish_live(&self, live: Live) {
        self.live.store(live.bytes, Ordering::Relaxed);
        self.saved.store(live.saved, Ordering::Relaxed);
    }

    /// The last commit.
    pub(crate) fn durable(&self) -> Arc<Durable> {
        self.snapshot.read().durable.clone()
    }

    /// Publishes a new snapshot with the redb transaction `durable`, which has all batches up to `through`.
    /// The snapshot omits the generations whose rows are all in those batches.
    pub(crate) fn publish(&self, writer: &mut Writer, durable: Durable, through: u64) {
        let mut snapshot = self.snapshot.write();
        let (covered, generations) =
            snapshot.generations.iter().cloned().partition(|generation| generation.is_covered(through));
        let old =
            std::mem::replace(&mut *snapshot, Arc::new(Snapshot { generations, durable: Arc::new(durable) }));
        drop(snapshot);
        writer.retired.extend::<Vec<_>>(covered);
        drop(old);
        writer.release();
    }

    /// Freezes the young generation if possible, and shows the new one to readers.
    fn rotate(&self, queue: &mut Queue) {
        if let Some(_frozen) = queue.rotate() {
            let mut snapshot = self.snapshot.write();
            let mut generations = vec![queue.young.clone()];
            generations.extend(snapshot.generations.iter().cloned());
            *snapshot = Arc::new(Snapshot { generations, durable: snapshot.durable.clone() });
        }
    }

    fn snapshot(&self) -> Arc<Snapshot> {
        self.snapshot.read().clone()
    }
}

impl Flushed {
    fn at(consistent: &Consistent) -> Flushed {
        let Consistent { index, term, conf_state } = consistent.clone();
        Flushed { index, term, conf_state, ..Flushed::default() }
    }
}

impl FlushSignal {
    /// Wakes the writer that waits for buffer space.
    pub(crate) fn notify_writer(&self) {
        // Taking the lock ensures that a writer which has just found no room is already waiting.
        drop(self.is_requested.lock());
        self.room.notify_all();
    }
}

impl Writer {
    /// Replaces the database. The old one is closed after its last reader.
    pub(crate) fn replace_database(
        &mut self,
        database: Arc<Database>,
        medium: Medium,
        live: Live,
        retired: impl Iterator<Item = Arc<Generation>>,
    ) {
        self.closed.push(std::mem::replace(&mut self.database, database));
        (self.medium, self.live) = (medium, live);
        self.counted = 0;
        self.retired.extend(retired);
        self.release();
    }

    /// The number of bytes written to the database since the last call.
    pub(crate) fn take_written(&mut self) -> u64 {
        let written = self.medium.written.load(Ordering::Relaxed);
        written - std::mem::replace(&mut self.counted, written)
    }

    /// Frees the replaced generations and databases that no reader uses any more.
    fn release(&mut self) {
        self.retired.retain(|generation| Arc::strong_count(generation) > 1);
        self.closed.retain(|database| Arc::strong_count(database) > 1);
    }
}

impl Touched {
    fn add(&mut self, generations: &[Arc<Generation>], work: &crate::buffer::Work) {
        self.rows
            .extend(generations.iter().flat_map(|generation| generation.rows_of(work)).map(|(key, _)| key));
        self.rows.extend_from_slice(&work.removals);
        self.entries.extend(work.ops.iter().map(|op| (op.table, op.key.clone())));
        if work.consistent.is_some() {
            use crate::tables::{CONF_STATE, CONSISTENT_INDEX, TERM};
            for key in [CONSISTENT_INDEX, TERM, CONF_STATE] {
                self.entries.push((Table::Meta, Bytes::from_static(key)));
            }
        }
    }
}

/// A guard that marks the store as failed when the guard is dropped. A flush that completes forgets the
/// guard, so only an error or a panic drops it.
struct Unfinished<'a>(&'a Backend);

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        self.0.shared.health.fail(Error::Storage(
            "a write to the database was interrupted before it was synced to disk".into(),
        ));
        let flush_signal = &self.0.shared.flush_signal;
        drop(flush_signal.is_requested.lock());
        flush_signal.work.notify_all();
        flush_signal.room.notify_all();
    }
}
