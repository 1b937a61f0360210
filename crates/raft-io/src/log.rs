//! A file to which all writes of a member are appended.

use raft::{Persist, Snapshot, Stored};
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};

/// The durable state of a member, in the file `log` of its directory.
///
/// After an error the process must exit: the write may or may not be on the disk, and a second attempt may
/// report success without having written anything. So all calls after an error fail, too.
#[derive(Debug)]
pub struct Log {
    path: PathBuf,
    file: File,
    entries: usize,
    failed: bool,
    /// Keeps a second process out.
    _lock: File,
}

impl Log {
    /// Opens the log in `directory`, and creates both if they do not exist. Also returns the stored state,
    /// which the caller passes to [`raft::Raft::start`].
    ///
    /// # Errors
    /// If another process uses the directory, or if the file is damaged before its last write.
    pub fn open(directory: impl AsRef<Path>) -> io::Result<(Log, Stored)> {
        let directory = directory.as_ref();
        fs::create_dir_all(directory)?;
        let lock = File::create(directory.join("lock"))?;
        lock.try_lock().map_err(|error| {
            let error = io::Error::from(error);
            io::Error::new(error.kind(), format!("{} is in use: {error}", directory.display()))
        })?;
        let path = directory.join("log");
        let mut file = File::options().read(true).append(true).create(true).open(&path)?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        let damaged =
            |error| io::Error::new(io::ErrorKind::InvalidData, format!("{}: {error}", path.display()));
        let (stored, whole) = Stored::decode(&bytes).map_err(damaged)?;
        // `whole` is the length of the complete writes. A crash may have left an incomplete write after them,
        // which is removed.
        file.set_len(whole as u64)?;
        file.sync_all()?;
        sync_directory(directory)?;
        let entries = stored.entries.len();
        Ok((Log { path, file, entries, failed: false, _lock: lock }, stored))
    }

    /// Appends a [`Persist`] to the file, and syncs the file if its `must_sync` is set.
    ///
    /// # Errors
    /// If the disk fails, or an earlier call has failed.
    pub fn write(&mut self, persist: &Persist) -> io::Result<()> {
        self.attempt(|log| {
            log.file.write_all(&persist.encode())?;
            log.entries += persist.entries.len();
            if persist.must_sync { log.file.sync_data() } else { Ok(()) }
        })
    }

    /// The number of entries in the file. When there are many, save the state of the state machine with
    /// [`Log::compact`].
    pub fn entries(&self) -> usize {
        self.entries
    }

    /// Stores a snapshot from [`raft::Raft::snapshot`] in place of the entries that it covers. After a crash
    /// there is either the old file or the new one.
    ///
    /// # Errors
    /// As [`Log::write`].
    pub fn compact(&mut self, snapshot: Snapshot) -> io::Result<()> {
        self.attempt(|log| {
            let (mut stored, _) = Stored::decode(&fs::read(&log.path)?).map_err(io::Error::other)?;
            stored.compact(snapshot);
            let new = log.path.with_extension("new");
            let mut file = File::create(&new)?;
            file.write_all(&stored.encode())?;
            file.sync_all()?;
            fs::rename(&new, &log.path)?;
            sync_directory(log.path.parent().unwrap_or(Path::new(".")))?;
            (log.file, log.entries) = (file, stored.entries.len());
            Ok(())
        })
    }

    fn attempt(&mut self, act: impl FnOnce(&mut Log) -> io::Result<()>) -> io::Result<()> {
        if self.failed {
            return Err(io::Error::other("an earlier write failed: this process must exit"));
        }
        let result = act(self);
        self.failed = result.is_err();
        result
    }
}

/// Makes new and renamed files durable. Windows does that by itself, and does not open directories.
fn sync_directory(directory: &Path) -> io::Result<()> {
    if cfg!(windows) { Ok(()) } else { File::open(directory)?.sync_all() }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use raft::{Config, NodeId, Proposal, Raft};

    /// Runs the only member of a cluster until it has applied `commands` more.
    fn run(log: &mut Log, stored: Stored, commands: usize) -> Vec<String> {
        let mut raft = Raft::start(Config::member(NodeId(1)), &[NodeId(1)], stored).unwrap();
        let mut texts = Vec::new();
        let mut proposed = false;
        while !proposed || raft.status().applied < raft.status().last {
            raft.tick();
            if raft.takes_proposals() && !proposed {
                proposed = true;
                raft.propose((0..commands).map(|_| Proposal::command(0, "x")).collect());
            }
            while let Some(ready) = raft.ready() {
                if let Some(persist) = ready.persist {
                    log.write(&persist).unwrap();
                    raft.persisted(persist.id);
                }
                if let Some(snapshot) = ready.install {
                    texts = snapshot.data.iter().map(|_| "x".to_owned()).collect();
                    raft.applied(snapshot.meta.index);
                }
                raft.apply(ready.committed, |entry| {
                    texts.push(String::from_utf8(entry.data.to_vec()).unwrap());
                });
            }
        }
        if log.entries() > 20 {
            log.compact(raft.snapshot("x".repeat(texts.len()))).unwrap();
            assert_eq!(log.entries(), 0);
        }
        texts
    }

    #[test]
    fn all_commands_survive_each_restart() {
        let directory = tempfile::tempdir().unwrap();
        for lives in 1..20 {
            let (mut log, stored) = Log::open(directory.path()).unwrap();
            assert_eq!(run(&mut log, stored, 3).len(), 3 * lives);
        }
    }

    #[test]
    fn a_second_process_is_kept_out() {
        let directory = tempfile::tempdir().unwrap();
        let _log = Log::open(directory.path()).unwrap();
        let error = Log::open(directory.path()).unwrap_err();
        assert!(error.to_string().contains("is in use"), "{error}");
    }
}
