//! `--unsafe-no-fsync`: the real disk without syncs.

use std::io;
use std::path::Path;

use wal::{Disk, DiskFile, Guard, RealDisk};

/// A disk that loses its last data if the machine crashes.
pub(crate) struct NoSync;

struct NoSyncFile(Box<dyn DiskFile>);

/// Locks the directory, without syncing it.
struct NoSyncGuard(#[expect(dead_code, reason = "kept for as long as the claim lasts")] Box<dyn Guard>);

impl Guard for NoSyncGuard {}

impl Disk for NoSync {
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(dir)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        RealDisk.create_dir(dir)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(NoSyncFile(RealDisk.create(path)?)))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(NoSyncFile(RealDisk.open(path)?)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove(path)
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn lock(&self, dir: &Path) -> io::Result<Box<dyn Guard>> {
        Ok(Box::new(NoSyncGuard(RealDisk.lock(dir)?)))
    }
}

impl DiskFile for NoSyncFile {
    fn size(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_at(buf, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        self.0.allocate(size)
    }

    fn set_len(&self, size: u64) -> io::Result<()> {
        self.0.set_len(size)
    }

    fn claim(&self) -> io::Result<()> {
        self.0.claim()
    }

    fn expect_small_writes(&self) {
        self.0.expect_small_writes();
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        self.0.is_at(path)
    }
}
