//! Reads the log of the old member and writes that of the new one.

use std::io;
use std::path::Path;
use std::sync::Arc;

use api::etcdserverpb::Metadata;
use datadir::DataDir;
use prost::Message as _;
use raft::{Entry, HardState, Index, SnapshotMeta};
use wal::{Disk, DiskFile, Guard, Recovered, Wal, WalError};

use crate::error::Error;

/// The bytes of entries that are appended between two syncs. The WAL buffers entries until a sync, so this
/// bounds its memory.
const BATCH: usize = 8 << 20;

/// Reads the log of a member after the entry `from`, without changing a file: a torn tail is skipped, not
/// removed. The log is locked until the returned value is dropped.
pub(crate) fn read(member: &DataDir, from: Index) -> Result<(Wal, Recovered), WalError> {
    Wal::open(Arc::new(ReadOnlyDisk(member.disk())), member.wal(), from)
}

/// The ids of the member and its cluster, from the log's metadata.
pub(crate) fn ids(dir: &Path, metadata: &[u8]) -> Result<(u64, u64), Error> {
    let metadata = Metadata::decode(metadata)
        .map_err(|error| Error::refused(dir, format!("the WAL's metadata cannot be decoded: {error}")))?;
    Ok((metadata.node_id(), metadata.cluster_id()))
}

/// Writes a log that begins after the state `meta`, with the following entries and the hard state. It fails
/// unless a reserve of disk space stays free for the next writes of the member.
pub(crate) fn write<'a>(
    new: &DataDir,
    metadata: &[u8],
    meta: &SnapshotMeta,
    hard_state: &HardState,
    entries: impl Iterator<Item = &'a Entry>,
) -> Result<(), Error> {
    let fs = new.file_system();
    let dir = new.wal();
    let mut wal = Wal::bootstrap(new.disk(), dir, metadata, fs.wal_options(), None, &[])?;
    // A batch is smaller than the reserve, so one check for each batch keeps the disk from filling up.
    let check_room = || fs.check_reserve(dir).map_err(Error::io("write", dir));
    check_room()?;
    // The old log's commit index may be lower than the index of the state, so it is raised to that index.
    let hard_state = HardState { commit: hard_state.commit.max(meta.index), ..*hard_state };
    if meta.index > Index(0) {
        // The record that the log continues after a snapshot of this state.
        wal.append_install(meta, &hard_state)?;
    }
    let mut bytes = 0;
    for entry in entries {
        wal.append(None, std::slice::from_ref(entry))?;
        bytes += entry.size();
        if bytes >= BATCH {
            wal.sync()?;
            check_room()?;
            bytes = 0;
        }
    }
    wal.append(Some(&hard_state), &[])?;
    // etcd may continue this log, and repairs a torn tail by truncating the file. This records that a shorter
    // last segment is allowed.
    wal.allow_truncation()?;
    if !planted::is("converted-wal-unsynced") {
        wal.sync()?;
    }
    check_room()
}

/// A disk that discards writes. `Wal::open` writes to repair a damaged WAL, but never reads those writes
/// back, so it still works on this disk.
struct ReadOnlyDisk(Arc<dyn Disk>);

impl Disk for ReadOnlyDisk {
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.0.list(dir)
    }

    fn create_dir(&self, _: &Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn create(&self, _: &Path) -> io::Result<Box<dyn DiskFile>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(ReadOnlyFile(self.0.open(path)?)))
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn lock(&self, dir: &Path) -> io::Result<Box<dyn Guard>> {
        self.0.lock(dir)
    }
}

/// A file that ignores writes.
struct ReadOnlyFile(Box<dyn DiskFile>);

impl DiskFile for ReadOnlyFile {
    fn size(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_at(buf, offset)
    }

    fn write_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        Ok(())
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        Ok(())
    }

    fn claim(&self) -> io::Result<()> {
        self.0.claim()
    }
}
