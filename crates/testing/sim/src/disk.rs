//! The simulated disk of one machine, which fails on demand.
//!
//! It behaves as a page cache does: written data can be read at once. [`crate::crash`] decides what of it is
//! durable.
//!
//! | made by | keeps | a crash is |
//! |---|---|---|
//! | [`Disk::new`] | a record of every call | any image of any [`crate::CrashPoint`] of the record |
//! | `Disk::without_record` | only the unsynced changes, so that a long run needs little memory | `Disk::lose_power`, at random |

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use parking_lot::{Mutex, MutexGuard};

use crate::Random;
use crate::crash::{Change, Medium, Op};
use crate::file::File;
use crate::image::{Image, Inode, PAGE, Pages, SECTOR};

/// What long values of simulated clients end with.
const PADDING: &[u8] = b"................";

/// The next failure of a disk. A number counts the calls of that kind that succeed before it.
///
/// Later calls succeed again, as on real disks, but the caller must not rely on them. A write that fails, or
/// in which the process is killed, has written the whole sectors of its first half.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskFailure {
    /// Every call succeeds.
    #[default]
    None,
    /// A call of any kind fails.
    Call(u64),
    /// A call fails that is not one to a file from [`Disk::storage`].
    LogCall(u64),
    /// A write fails.
    Write(u64),
    /// A sync of a file or directory fails.
    Sync(u64),
    /// The process is killed in a call of any kind.
    KillInCall(u64),
    /// The process is killed in a sync.
    KillInSync(u64),
    /// No file can grow until another failure is set. A write that needs space writes nothing.
    Full,
    /// As `Full`, but such a write fails half-way.
    FullInWrite,
}

/// The kind of a call. Calls that may need space have the file and the size that it needs.
#[derive(Clone, Copy)]
pub(crate) enum Call {
    Write(Inode, u64),
    Resize(Inode, u64),
    Sync,
    Other,
}

/// The disk, as one process sees it. Clones are the same disk and the same process.
#[derive(Clone)]
pub struct Disk {
    state: Arc<Mutex<State>>,
    process: u64,
}

#[derive(Clone, Default)]
pub(crate) struct State {
    pub(crate) cache: Image,
    /// What is durable, and what is unsynced, before the calls of `record`.
    pub(crate) medium: Medium,
    pub(crate) record: Option<Vec<Op>>,
    next_inode: Inode,
    locked: BTreeSet<PathBuf>,
    calls: u64,
    pub(crate) next_failure: DiskFailure,
    /// A call has failed since the last start.
    pub(crate) failed: bool,
    /// A sync of the store has failed since the last loss of power.
    pub(crate) cache_is_stale: bool,
    is_damaged: bool,
    /// The share of reads that miss the page cache, in permille, and the chance that picks them.
    pub(crate) misses: Option<(u64, Random)>,
    /// The running process. Calls of earlier ones fail.
    process: u64,
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Disk").field("process", &self.process).finish_non_exhaustive()
    }
}

impl Disk {
    /// A disk with the contents of an image, which records every call.
    pub fn new(image: &Image) -> Disk {
        let state = State {
            cache: image.clone(),
            medium: Medium::new(image.clone()),
            record: Some(Vec::new()),
            next_inode: image.files.keys().next_back().map_or(0, |last| last + 1),
            ..State::default()
        };
        Disk { state: Arc::new(Mutex::new(state)), process: 0 }
    }

    /// An empty disk that records no calls.
    pub(crate) fn without_record() -> Disk {
        Disk { state: Arc::default(), process: 0 }
    }

    /// An independent copy, with the page cache, as in a snapshot of a virtual machine.
    pub(crate) fn copy(&self) -> Disk {
        Disk { state: Arc::new(Mutex::new(self.state().clone())), process: self.process }
    }

    /// The page cache: what the next process finds if this one is killed.
    pub fn image(&self) -> Image {
        let mut image = self.state().cache.clone();
        image.drop_unnamed();
        image
    }

    /// Opens a file of the store. Creates it if it does not exist; its name is durable at once.
    pub fn storage(&self, path: &Path) -> File {
        let mut state = self.state();
        let inode = state.cache.names.get(path).copied().unwrap_or_else(|| {
            let inode = state.create(path);
            state.note(Op::SyncName { path: path.into() });
            inode
        });
        File { disk: self.clone(), inode, is_log: false }
    }

    /// The contents of a file, if it exists.
    pub(crate) fn read(&self, path: &Path) -> Option<Vec<u8>> {
        let cache = &self.state().cache;
        cache.files.get(cache.names.get(path)?).map(Pages::to_vec)
    }

    /// The number and the length of a file, if it exists.
    pub(crate) fn stat(&self, path: &Path) -> Option<(Inode, u64)> {
        let cache = &self.state().cache;
        let inode = *cache.names.get(path)?;
        Some((inode, cache.files.get(&inode)?.len))
    }

    /// Writes a file, which is durable when this returns.
    pub(crate) fn write_whole(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        use wal::Disk as _;
        if self.state().cache.names.contains_key(path) {
            self.remove(path)?;
        }
        let file = self.create(path)?;
        file.write_at(bytes, 0)?;
        file.sync_data()?;
        self.sync_dir(path.parent().unwrap_or(Path::new("/")))
    }

    // ---- the record ----

    /// Records that an entry was acknowledged to a client, unless the process was killed.
    pub fn acknowledge(&self, index: u64) {
        if let Ok(mut state) = self.state_if_running() {
            state.note(Op::Acknowledged { index });
        }
    }

    /// The last acknowledged index, 0 if there is none.
    pub fn acknowledged(&self) -> u64 {
        let index = |op: &Op| if let Op::Acknowledged { index } = op { Some(*index) } else { None };
        self.state().record.iter().flatten().rev().find_map(index).unwrap_or(0)
    }

    /// The length of the record; see [`crate::CrashPoint::position`].
    pub fn position(&self) -> usize {
        self.state().record.as_ref().map_or(0, Vec::len)
    }

    /// The number of calls that could have failed.
    pub fn calls(&self) -> u64 {
        self.state().calls
    }

    // ---- faults ----

    /// Replaces the next failure.
    pub fn set_failure(&self, failure: DiskFailure) {
        self.state().next_failure = failure;
    }

    /// True if a call has failed since the last start, other than by the end of its process.
    pub fn has_failed(&self) -> bool {
        self.state().failed
    }

    /// True if a sync of the store has failed: only a loss of power makes the page cache equal to the disk
    /// again.
    pub(crate) fn is_cache_stale(&self) -> bool {
        self.state().cache_is_stale
    }

    /// Kills the process. What it wrote stays in the page cache; its later calls fail.
    pub(crate) fn kill(&self) {
        self.state().kill();
    }

    /// The same disk and page cache, for the process that is started next.
    pub fn restart(&self) -> Disk {
        let state = &mut *self.state();
        state.kill();
        (state.next_failure, state.failed) = (DiskFailure::None, false);
        state.cache.drop_unnamed();
        if state.record.is_none() {
            state.medium.retain_files(&state.cache);
        }
        Disk { state: self.state.clone(), process: state.process }
    }

    /// Cuts the power. A random part of the unsynced changes survives.
    pub(crate) fn lose_power(&self, random: &mut Random) {
        let state = &mut *self.state();
        assert!(state.record.is_none(), "the crashes of a disk with a record come from a CrashPoint");
        state.kill();
        state.medium.lose_power(&mut state.cache, random);
        state.cache_is_stale = false;
    }

    /// Flips a few bits in the WAL, or in rows of the store. Zeros are space that is not in use.
    pub(crate) fn damage(&self, random: &mut Random) {
        let mut state = self.state();
        state.is_damaged = true;
        let rows = state.find(PADDING, false);
        let places = if rows.is_empty() || random.one_in(2) { state.find(b"", true) } else { rows };
        for _ in 0..1 + random.below(4) {
            let Some(&place) = places.get(random.below(places.len().max(1) as u64) as usize) else { return };
            state.flip(place, 1 << random.below(8));
        }
    }

    /// Flips a bit in each copy of `bytes` in the WAL, or else in the store. Returns false if there is none.
    pub(crate) fn corrupt(&self, bytes: &[u8], in_wal: bool) -> bool {
        let mut state = self.state();
        for place in state.find(bytes, in_wal) {
            state.flip(place, 1);
            state.is_damaged = true;
        }
        state.is_damaged
    }

    /// Whether it was damaged since the last call.
    pub(crate) fn take_damage(&self) -> bool {
        std::mem::take(&mut self.state().is_damaged)
    }

    // ---- calls ----

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// The state, unless this process was killed.
    pub(crate) fn state_if_running(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.state();
        if state.process == self.process { Ok(state) } else { Err(killed()) }
    }

    /// Counts a call, and returns the state unless the call fails.
    pub(crate) fn call(&self, call: Call, is_log: bool) -> io::Result<MutexGuard<'_, State>> {
        let mut state = self.state_if_running()?;
        state.count(call, is_log)?;
        Ok(state)
    }
}

fn killed() -> io::Error {
    io::Error::other("the process was killed")
}

impl State {
    /// Counts a call. Returns an error if it is the one that is to fail.
    pub(crate) fn count(&mut self, call: Call, is_log: bool) -> io::Result<()> {
        use DiskFailure as Failure;
        self.calls += 1;
        let (left, kills) = match (&mut self.next_failure, call) {
            (Failure::Full | Failure::FullInWrite, Call::Write(inode, len) | Call::Resize(inode, len)) => {
                let grows = self.cache.files.get(&inode).is_some_and(|file| len > file.len);
                self.failed |= grows;
                return if grows { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) };
            }
            (Failure::LogCall(left), _) if is_log => (left, false),
            (Failure::Call(left), _)
            | (Failure::Write(left), Call::Write(..))
            | (Failure::Sync(left), Call::Sync) => (left, false),
            (Failure::KillInCall(left), _) | (Failure::KillInSync(left), Call::Sync) => (left, true),
            _ => return Ok(()),
        };
        if *left > 0 {
            *left -= 1;
            return Ok(());
        }
        self.next_failure = Failure::None;
        if kills {
            self.kill();
            return Err(killed());
        }
        self.failed = true;
        Err(io::Error::other("the disk failed"))
    }

    /// Passes the effect of a call on to the record, or else to the medium.
    pub(crate) fn note(&mut self, op: Op) {
        match &mut self.record {
            Some(record) => record.push(op),
            None => self.medium.apply(&op),
        }
    }

    /// Makes a change in the page cache.
    pub(crate) fn change(&mut self, change: Change) {
        change.apply(&mut self.cache);
        self.note(Op::Change(change));
    }

    /// Writes to the page cache. The sector in which a write begins is unsynced even if no byte of it was
    /// written.
    pub(crate) fn write(&mut self, inode: Inode, offset: u64, data: &[u8]) {
        let Some(file) = self.cache.files.get_mut(&inode) else { return };
        let before = file.len;
        let end = offset + data.len() as u64;
        file.write(offset, data);
        let pages = (offset / PAGE..end.div_ceil(PAGE)).map(|page| file.page(page)).collect();
        if end > before {
            self.note(Op::Change(Change::Len { inode, len: end }));
        }
        self.note(Op::Write { inode, sectors: offset / SECTOR..end.div_ceil(SECTOR), pages });
    }

    fn create(&mut self, path: &Path) -> Inode {
        let inode = self.next_inode;
        self.next_inode += 1;
        self.cache.files.insert(inode, Pages::default());
        self.change(Change::Create { path: path.into(), inode });
        inode
    }

    pub(crate) fn inode(&self, path: &Path) -> io::Result<Inode> {
        self.cache.names.get(path).copied().ok_or(io::ErrorKind::NotFound.into())
    }

    fn kill(&mut self) {
        self.process += 1;
        self.locked.clear();
    }

    /// The places of `pattern` in the WAL, or else in the other files.
    fn find(&self, pattern: &[u8], in_wal: bool) -> Vec<(Inode, u64)> {
        let mut places = Vec::new();
        for (path, &inode) in &self.cache.names {
            let is_wal = path.extension().is_some_and(|kind| kind == "wal");
            if let Some(file) = self.cache.files.get(&inode).filter(|_| is_wal == in_wal) {
                places.extend(file.find(pattern).into_iter().map(|offset| (inode, offset)));
            }
        }
        places
    }

    fn flip(&mut self, (inode, offset): (Inode, u64), mask: u8) {
        for image in [&mut self.cache, &mut self.medium.durable] {
            image.files.entry(inode).and_modify(|file| file.flip(offset, mask));
        }
    }
}

/// Unlocks a directory when dropped.
struct DirLock {
    disk: Disk,
    dir: PathBuf,
}

impl wal::Guard for DirLock {}

impl Drop for DirLock {
    fn drop(&mut self) {
        // The locks of a killed process are released already, and the next process may have this one.
        if let Ok(mut state) = self.disk.state_if_running() {
            state.locked.remove(&self.dir);
        }
    }
}

impl wal::Disk for Disk {
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.call(Call::Other, true)?;
        let inside = state.cache.names.keys().filter(|path| path.parent() == Some(dir));
        Ok(inside.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect())
    }

    /// Does nothing: a directory exists as soon as a file is in it.
    fn create_dir(&self, _: &Path) -> io::Result<()> {
        self.call(Call::Other, true).map(drop)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn wal::DiskFile>> {
        let mut state = self.call(Call::Other, true)?;
        if state.cache.names.contains_key(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        Ok(Box::new(File { disk: self.clone(), inode: state.create(path), is_log: true }))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn wal::DiskFile>> {
        let inode = self.call(Call::Other, true)?.inode(path)?;
        Ok(Box::new(File { disk: self.clone(), inode, is_log: true }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.call(Call::Other, true)?;
        let inode = state.inode(from)?;
        state.change(Change::Rename { from: from.into(), to: to.into(), inode });
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.call(Call::Other, true)?;
        state.inode(path)?;
        state.change(Change::Remove { path: path.into() });
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.call(Call::Sync, true)?.note(Op::SyncDir { dir: dir.into() });
        Ok(())
    }

    fn lock(&self, dir: &Path) -> io::Result<Box<dyn wal::Guard>> {
        match self.call(Call::Other, true)?.locked.insert(dir.into()) {
            true => Ok(Box::new(DirLock { disk: self.clone(), dir: dir.into() })),
            false => Err(io::ErrorKind::WouldBlock.into()),
        }
    }
}
