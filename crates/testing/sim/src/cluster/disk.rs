//! The simulated disk of one machine in a cluster.
//!
//! Unlike [`crate::disk`] it keeps no record of calls: beside the data it has the old contents of each sector that was
//! written since the last sync, so a long run takes no more memory than its files.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::Random;
use crate::file::{self, File};

const SECTOR: u64 = 512;

/// What long values of simulated clients end with.
const PADDING: &[u8] = b"................";

type Inode = u64;

/// A machine's disk as one process sees it. Clones are the same disk and the same process.
#[derive(Clone)]
pub(crate) struct Disk {
    state: Arc<Mutex<State>>,
    process: u64,
}

/// The next failure of a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum DiskFailure {
    #[default]
    None,
    /// The sync after so many fails.
    Sync(u64),
    /// The write after so many fails half-way.
    Write(u64),
    /// The process is killed in the middle of the sync after so many.
    Kill(u64),
    /// No file can grow.
    Full,
}

#[derive(Clone, Default)]
struct State {
    names: BTreeMap<PathBuf, Inode>,
    durable_names: BTreeMap<PathBuf, Inode>,
    /// Changes of names that no sync of their directory has covered.
    unsynced_names: Vec<NameChange>,
    files: BTreeMap<Inode, Contents>,
    next_inode: Inode,
    locked: Vec<PathBuf>,
    next_failure: DiskFailure,
    /// A call has failed since the last start.
    failed: bool,
    /// A sync of the store failed: what it should have written may be lost although later syncs succeed.
    cache_is_stale: bool,
    /// Bytes were turned over since a process used it last.
    is_damaged: bool,
    process: u64,
}

#[derive(Clone, Debug)]
enum NameChange {
    Set(PathBuf, Inode),
    Rename(PathBuf, PathBuf, Inode),
    Remove(PathBuf),
}

#[derive(Clone, Default)]
struct Contents {
    data: Vec<u8>,
    /// The old contents of sectors that were written since the last sync.
    unsynced: BTreeMap<u64, OldSector>,
    durable_len: u64,
}

#[derive(Clone)]
struct OldSector {
    bytes: Box<[u8; SECTOR as usize]>,
    /// A sync of this sector failed. The page cache takes it for clean, and no later sync writes it.
    sync_failed: bool,
}

impl Contents {
    fn save_old(&mut self, from: u64, to: u64) {
        for sector in from / SECTOR..to.div_ceil(SECTOR) {
            let data = &self.data;
            let saved = self.unsynced.entry(sector).or_insert_with(|| {
                let mut old = Box::new([0; SECTOR as usize]);
                let start = (sector * SECTOR) as usize;
                if let Some(bytes) = data.get(start..) {
                    let len = bytes.len().min(SECTOR as usize);
                    old[..len].copy_from_slice(&bytes[..len]);
                }
                OldSector { bytes: old, sync_failed: false }
            });
            saved.sync_failed = false;
        }
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) {
        let end = offset + bytes.len() as u64;
        self.save_old(offset, end);
        if self.data.len() < end as usize {
            self.data.resize(end as usize, 0);
        }
        self.data[offset as usize..end as usize].copy_from_slice(bytes);
    }

    fn set_len(&mut self, len: u64) {
        let old = self.data.len() as u64;
        if len < old {
            // Bytes that are cut off read as zeros if the file grows again. A crash before the next sync restores them.
            self.save_old(len, old);
        }
        self.data.resize(len as usize, 0);
    }

    fn sync(&mut self) {
        self.unsynced.retain(|_, old| old.sync_failed);
        self.durable_len = self.data.len() as u64;
    }

    /// Loses power: each unsynced sector is in its old or new state.
    fn crash(&mut self, survival: Survival, random: &mut Random) {
        let unsynced = std::mem::take(&mut self.unsynced);
        if !survival.keeps(random) {
            self.data.resize(self.durable_len as usize, 0);
        }
        for (sector, OldSector { bytes: old, .. }) in unsynced {
            if !survival.keeps(random) {
                let start = (sector * SECTOR) as usize;
                if let Some(bytes) = self.data.get_mut(start..) {
                    let len = bytes.len().min(SECTOR as usize);
                    bytes[..len].copy_from_slice(&old[..len]);
                }
            }
        }
        self.durable_len = self.data.len() as u64;
    }
}

/// How much of the unsynced data survives a loss of power.
#[derive(Clone, Copy)]
enum Survival {
    Nothing,
    Everything,
    Some(u64),
}

impl Survival {
    fn keeps(self, random: &mut Random) -> bool {
        match self {
            Survival::Nothing => false,
            Survival::Everything => true,
            Survival::Some(permille) => random.below(1000) < permille,
        }
    }
}

impl Disk {
    pub(crate) fn new() -> Disk {
        Disk { state: Arc::default(), process: 0 }
    }

    pub(crate) fn set_failure(&self, failure: DiskFailure) {
        self.state.lock().next_failure = failure;
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.state.lock().failed
    }

    /// True if a sync of the store has failed: only a loss of power makes the page cache equal to the disk again.
    pub(crate) fn is_cache_stale(&self) -> bool {
        self.state.lock().cache_is_stale
    }

    /// Kills the process. What it wrote stays in the page cache; its later calls fail.
    pub(crate) fn kill(&self) {
        let mut state = self.state.lock();
        state.process += 1;
        state.locked.clear();
    }

    /// Cuts the power. A random part of the unsynced data survives.
    pub(crate) fn lose_power(&self, random: &mut Random) {
        self.kill();
        let state = &mut *self.state.lock();
        let survival = match random.below(4) {
            0 => Survival::Nothing,
            1 => Survival::Everything,
            _ => Survival::Some(random.below(1000)),
        };
        for change in std::mem::take(&mut state.unsynced_names) {
            if !survival.keeps(random) {
                continue;
            }
            match change {
                NameChange::Set(path, inode) => drop(state.durable_names.insert(path, inode)),
                NameChange::Rename(from, to, inode) => {
                    if state.durable_names.get(&from) == Some(&inode) {
                        state.durable_names.remove(&from);
                    }
                    state.durable_names.insert(to, inode);
                }
                NameChange::Remove(path) => drop(state.durable_names.remove(&path)),
            }
        }
        state.names = state.durable_names.clone();
        for contents in state.files.values_mut() {
            contents.crash(survival, random);
        }
        state.cache_is_stale = false;
    }

    /// Turns bytes over in the log, or in a row of the store, while no process runs. Zeros are space that is not in use.
    pub(crate) fn damage(&self, random: &mut Random) {
        let state = &mut *self.state.lock();
        state.is_damaged = true;
        let is_log = |path: &Path| path.extension().is_some_and(|kind| kind == "wal");
        let (mut rows, mut entries) = (Vec::new(), Vec::new());
        for (path, inode) in &state.names {
            let Some(data) = state.files.get(inode).map(|file| &file.data) else { continue };
            let found = if is_log(path) { &mut entries } else { &mut rows };
            let is_hit = |at: &usize| match is_log(path) {
                true => data[*at] != 0,
                false => data[*at..].starts_with(PADDING),
            };
            found.extend((0..data.len()).filter(is_hit).map(|at| (*inode, at)));
        }
        let places = if rows.is_empty() || random.one_in(2) { entries } else { rows };
        for _ in 0..1 + random.below(4) {
            let Some((inode, at)) = places.get(random.below(places.len().max(1) as u64) as usize) else {
                return;
            };
            if let Some(file) = state.files.get_mut(inode) {
                file.data[*at] ^= 1 << random.below(8);
            }
        }
    }

    /// Flips a bit in each copy of `bytes` in the WAL, or else in the store. Returns false if there is none.
    pub(crate) fn corrupt(&self, bytes: &[u8], in_wal: bool) -> bool {
        let State { names, files, is_damaged, .. } = &mut *self.state.lock();
        let is_wal = |path: &Path| path.extension().is_some_and(|kind| kind == "wal");
        for (_, inode) in names.iter().filter(|(path, _)| is_wal(path) == in_wal) {
            let Some(Contents { data, .. }) = files.get_mut(inode) else { continue };
            for at in 0..data.len() {
                if data[at..].starts_with(bytes) {
                    data[at] ^= 1;
                    *is_damaged = true;
                }
            }
        }
        *is_damaged
    }

    /// Whether it was damaged since the last call.
    pub(crate) fn take_damage(&self) -> bool {
        std::mem::take(&mut self.state.lock().is_damaged)
    }

    /// An independent copy, with the page cache, as in a snapshot of a virtual machine.
    pub(crate) fn image(&self) -> Disk {
        Disk { state: Arc::new(Mutex::new(self.state.lock().clone())), process: self.process }
    }

    /// The same disk, for the process that is started next.
    pub(crate) fn restart(&self) -> Disk {
        let state = &mut *self.state.lock();
        state.process += 1;
        state.locked.clear();
        state.next_failure = DiskFailure::None;
        state.failed = false;
        let named: std::collections::BTreeSet<Inode> = state.names.values().copied().collect();
        state.files.retain(|inode, _| named.contains(inode));
        Disk { state: self.state.clone(), process: state.process }
    }

    /// Opens a file of the store. Creates it if it does not exist; its name is durable at once.
    pub(crate) fn storage(&self, path: &Path) -> File<Handle> {
        let mut state = self.state.lock();
        let inode = match state.names.get(path) {
            Some(&inode) => inode,
            None => {
                let inode = state.create(path);
                state.unsynced_names.retain(|change| !matches!(change, NameChange::Set(at, _) if at == path));
                state.durable_names.insert(path.into(), inode);
                inode
            }
        };
        File(Handle { disk: self.clone(), inode, is_log: false })
    }

    /// The contents of a file, if it exists.
    pub(crate) fn read(&self, path: &Path) -> Option<Vec<u8>> {
        let state = self.state.lock();
        let inode = state.names.get(path)?;
        state.files.get(inode).map(|contents| contents.data.clone())
    }

    /// Writes a file, which is durable when this returns.
    pub(crate) fn write_whole(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        use wal::Disk as _;
        if self.state.lock().names.contains_key(path) {
            self.remove(path)?;
        }
        let file = self.create(path)?;
        file.write_at(bytes, 0)?;
        file.sync_data()?;
        self.sync_dir(path.parent().unwrap_or(Path::new("/")))
    }
}

impl State {
    fn check_process(&self, process: u64) -> io::Result<()> {
        if process == self.process { Ok(()) } else { Err(io::Error::other("the process was killed")) }
    }

    fn fail(&mut self) -> io::Error {
        self.next_failure = DiskFailure::None;
        self.failed = true;
        io::Error::other("the disk failed")
    }

    fn create(&mut self, path: &Path) -> Inode {
        let inode = self.next_inode;
        self.next_inode += 1;
        self.files.insert(inode, Contents::default());
        self.names.insert(path.into(), inode);
        self.unsynced_names.push(NameChange::Set(path.into(), inode));
        inode
    }

    fn check_space(&mut self, inode: Inode, len: u64) -> io::Result<()> {
        let grows = self.files.get(&inode).is_some_and(|file| len > file.data.len() as u64);
        if self.next_failure == DiskFailure::Full && grows {
            self.failed = true;
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    /// Called before every sync, which may fail or kill the process.
    fn before_sync(&mut self) -> io::Result<()> {
        match &mut self.next_failure {
            DiskFailure::Sync(0) => Err(self.fail()),
            DiskFailure::Kill(0) => {
                self.process += 1;
                self.next_failure = DiskFailure::None;
                Err(io::Error::other("the process was killed"))
            }
            DiskFailure::Sync(left) | DiskFailure::Kill(left) => {
                *left -= 1;
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

/// An open file.
#[derive(Clone)]
pub(crate) struct Handle {
    disk: Disk,
    inode: Inode,
    is_log: bool,
}

impl fmt::Debug for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handle").field("inode", &self.inode).finish_non_exhaustive()
    }
}

impl file::Handle for Handle {
    fn size(&self) -> io::Result<u64> {
        let state = self.disk.state.lock();
        state.check_process(self.disk.process)?;
        Ok(state.files.get(&self.inode).map_or(0, |file| file.data.len() as u64))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let state = self.disk.state.lock();
        state.check_process(self.disk.process)?;
        let file = state.files.get(&self.inode).ok_or(io::ErrorKind::NotFound)?;
        let bytes = file.data.get(offset as usize..offset as usize + out.len());
        out.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let state = &mut *self.disk.state.lock();
        state.check_process(self.disk.process)?;
        state.check_space(self.inode, offset + bytes.len() as u64)?;
        let mut done = bytes;
        let mut result = Ok(());
        match &mut state.next_failure {
            DiskFailure::Write(0) => {
                // Whole sectors of the first half are written.
                let half = (offset + bytes.len() as u64 / 2) / SECTOR * SECTOR;
                done = &bytes[..half.saturating_sub(offset) as usize];
                result = Err(state.fail());
            }
            DiskFailure::Write(left) => *left -= 1,
            _ => {}
        }
        if let Some(file) = state.files.get_mut(&self.inode) {
            file.write(offset, done);
        }
        result
    }

    fn set_size(&self, len: u64) -> io::Result<()> {
        let state = &mut *self.disk.state.lock();
        state.check_process(self.disk.process)?;
        state.check_space(self.inode, len)?;
        if let Some(file) = state.files.get_mut(&self.inode) {
            file.set_len(len);
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let state = &mut *self.disk.state.lock();
        state.check_process(self.disk.process)?;
        let result = state.before_sync();
        let Some(file) = state.files.get_mut(&self.inode) else { return result };
        if result.is_ok() {
            file.sync();
        } else if state.failed {
            file.unsynced.values_mut().for_each(|old| old.sync_failed = true);
            state.cache_is_stale |= !self.is_log;
        }
        result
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
        let mut state = self.disk.state.lock();
        // The locks of a killed process are gone already.
        if state.check_process(self.disk.process).is_ok() {
            state.locked.retain(|dir| *dir != self.dir);
        }
    }
}

impl wal::Disk for Disk {
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.state.lock();
        state.check_process(self.process)?;
        let inside = state.names.keys().filter(|path| path.parent() == Some(dir));
        Ok(inside.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect())
    }

    fn create_dir(&self, _: &Path) -> io::Result<()> {
        self.state.lock().check_process(self.process)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn wal::DiskFile>> {
        let mut state = self.state.lock();
        state.check_process(self.process)?;
        if state.names.contains_key(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let inode = state.create(path);
        Ok(Box::new(File(Handle { disk: self.clone(), inode, is_log: true })))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn wal::DiskFile>> {
        let state = self.state.lock();
        state.check_process(self.process)?;
        let inode = *state.names.get(path).ok_or(io::ErrorKind::NotFound)?;
        Ok(Box::new(File(Handle { disk: self.clone(), inode, is_log: true })))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.check_process(self.process)?;
        let inode = state.names.remove(from).ok_or(io::ErrorKind::NotFound)?;
        state.names.insert(to.into(), inode);
        state.unsynced_names.push(NameChange::Rename(from.into(), to.into(), inode));
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.check_process(self.process)?;
        state.names.remove(path).ok_or(io::ErrorKind::NotFound)?;
        state.unsynced_names.push(NameChange::Remove(path.into()));
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let state = &mut *self.state.lock();
        state.check_process(self.process)?;
        state.before_sync()?;
        let inside = |path: &PathBuf| path.parent() == Some(dir);
        let (durable, rest): (Vec<NameChange>, Vec<NameChange>) =
            std::mem::take(&mut state.unsynced_names).into_iter().partition(|change| {
                matches!(change, NameChange::Set(path, _) | NameChange::Rename(_, path, _) | NameChange::Remove(path)
                if inside(path))
            });
        state.unsynced_names = rest;
        for change in durable {
            match change {
                NameChange::Set(path, inode) => drop(state.durable_names.insert(path, inode)),
                NameChange::Rename(from, to, inode) => {
                    state.durable_names.remove(&from);
                    state.durable_names.insert(to, inode);
                }
                NameChange::Remove(path) => drop(state.durable_names.remove(&path)),
            }
        }
        Ok(())
    }

    fn lock(&self, dir: &Path) -> io::Result<Box<dyn wal::Guard>> {
        let mut state = self.state.lock();
        state.check_process(self.process)?;
        if state.locked.iter().any(|locked| locked == dir) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        state.locked.push(dir.into());
        Ok(Box::new(DirLock { disk: self.clone(), dir: dir.into() }))
    }
}
