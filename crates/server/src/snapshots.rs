//! Snapshots that are sent to other members, and the files of those that are received.
//!
//! A snapshot for another member is read from a view of the store while it is sent: a file would be as large as the
//! state, and compete with the log for the disk. The view holds disk space that flushes have freed, so a receiver that has
//! stopped reading is disconnected.
//!
//! A received snapshot is durable when this member learns of it. A complete state is made of it before raft gets it,
//! since raft's log then continues after it. Next comes its record in the WAL, and then its installation, which only has
//! to exchange the states.
//!
//! Raft keeps the end of the log in memory, bounded by count and bytes. Older entries are read back from the WAL for a follower
//! that is behind, and one that needs still older ones gets a snapshot. The order on the receiver is: database on disk and
//! synced; a complete redb file of it beside the present one, with its index in memory; a record in the WAL that the log
//! continues behind it; the new file renamed into place. Only the last step is done by the thread that applies, in milliseconds.
//! A crash at any point leaves the old state with its log, or the new one, and an interrupted install is finished at the next
//! start. Readers continue in the old state until the rename, and watchers continue from their own next revision.

pub(crate) mod backup;
pub(crate) mod outgoing;
mod pieces;
pub(crate) mod scheduled;
pub(crate) mod transfer;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use apply::snapshot::{self, Prepared};
use parking_lot::Mutex;
use raft::Index;

use crate::background;
use crate::snapshots::outgoing::Outgoing;

/// The suffix of files that earlier releases made for other members.
const OUTGOING: &str = ".out.db";

/// The snapshots that are being sent or received.
pub(crate) struct Snapshots {
    dir: PathBuf,
    pub(crate) outgoing: Mutex<Outgoing<transfer::State>>,
    /// The states of received snapshots that raft has got; `None` once one is being installed. Raft may ignore them.
    pub(crate) accepted: Mutex<BTreeMap<Index, Option<Prepared<'static>>>>,
    /// The comparison before a snapshot has found a difference, for which no alarm may be raised yet.
    pub(crate) has_found_difference: AtomicBool,
}

/// The directory of these files.
pub(crate) fn directory(member_dir: &Path) -> PathBuf {
    member_dir.join("snap")
}

/// The path of the received snapshot at `index`.
pub(crate) fn incoming_path(dir: &Path, index: Index) -> PathBuf {
    dir.join(snapshot::file_name(index))
}

/// The data in the message of that snapshot; empty if there was none.
pub(crate) fn incoming_members(dir: &Path, index: Index) -> io::Result<Vec<u8>> {
    match fs::read(dir.join(snapshot::members_file_name(index))) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read,
    }
}

/// Saves the data in the message of a snapshot, for an install that a crash interrupts. The file itself is durable
/// already.
pub(crate) fn keep_members(dir: &Path, index: Index, members: &[u8]) -> io::Result<()> {
    if members.is_empty() {
        return Ok(());
    }
    let name = snapshot::members_file_name(index);
    let temporary = dir.join(format!("tmp.{name}"));
    let mut file = File::create(&temporary)?;
    file.write_all(members)?;
    file.sync_all()?;
    fs::rename(temporary, dir.join(name))?;
    File::open(dir)?.sync_all()
}

/// A removed file, whose space is freed in steps when this is dropped: it is as large as the state.
struct Removed(File);

impl Drop for Removed {
    fn drop(&mut self) {
        // If this fails, the space is freed when the file is closed.
        let _ = backend::free_space(&self.0);
    }
}

/// Removes the file of a snapshot, and frees its space in the background.
fn remove(path: &Path) {
    let file = File::options().write(true).open(path);
    let _ = fs::remove_file(path);
    background::free(file.into_iter().map(Removed).collect());
}

/// Removes the files of a received snapshot that was installed or is useless.
pub(crate) fn remove_incoming(dir: &Path, index: Index) {
    remove(&incoming_path(dir, index));
    let _ = fs::remove_file(dir.join(snapshot::members_file_name(index)));
}

/// Removes the files of an earlier process: received ones that the log does not need, and those for other members.
pub(crate) fn clean(dir: &Path, needed: Option<Index>) -> io::Result<()> {
    let keep = needed.map(snapshot::file_name);
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        let endings = [OUTGOING, ".snap.db", ".snap.members"];
        let ours = endings.iter().any(|ending| name.ends_with(ending)) || name.starts_with("tmp");
        if ours && Some(name.as_ref()) != keep.as_deref() {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

impl Snapshots {
    pub(crate) fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            outgoing: Mutex::default(),
            accepted: Mutex::default(),
            has_found_difference: AtomicBool::new(false),
        }
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Removes snapshots that raft has not sent, and received ones that were installed or that the log has overtaken.
    pub(crate) fn remove_stale(&self, applied: Index) {
        self.outgoing.lock().remove_stale(Instant::now());
        let mut accepted = self.accepted.lock();
        let later = accepted.split_off(&applied.next());
        let past = std::mem::replace(&mut *accepted, later);
        drop(accepted);
        for index in past.into_keys() {
            remove_incoming(&self.dir, index);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn snapshot_files_that_the_log_does_not_need_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = Snapshots::new(dir.path().to_owned());
        let paths = [7, 8, 9].map(|index| incoming_path(dir.path(), Index(index)));
        for (path, index) in paths.iter().zip(7..) {
            fs::write(path, b"body").unwrap();
            snapshots.accepted.lock().insert(Index(index), None);
        }
        let left = || paths.each_ref().map(|path| path.exists());
        snapshots.remove_stale(Index(6));
        assert_eq!(left(), [true, true, true]);
        snapshots.remove_stale(Index(8));
        assert_eq!(left(), [false, false, true], "the last one is still to be taken in");
        snapshots.remove_stale(Index(9));
        assert_eq!(left(), [false, false, false]);
    }
}
