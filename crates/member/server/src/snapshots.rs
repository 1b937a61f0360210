//! The files of received snapshots, and the threads that stream snapshots to members, replicas and clients.
//! [`controllers::snapshots`] has the design.

mod pieces;
pub(crate) mod save;
pub(crate) mod transfer;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use apply::snapshot;
use backend::pace::Pace;
use datadir::DataDir;
use raft::Index;

use crate::background;
use crate::member::Member;

/// The suffix of the snapshot files that earlier releases of Cairn wrote before they sent them to other
/// members.
const OUTGOING: &str = ".out.db";

/// The path of the received snapshot at `index`.
pub(crate) fn incoming_path(dir: &Path, index: Index) -> PathBuf {
    dir.join(snapshot::file_name(index))
}

/// The member list that came in the Raft message of the snapshot at `index`. It is empty if the message had
/// none.
pub(crate) fn incoming_members(dir: &Path, index: Index) -> io::Result<Vec<u8>> {
    match fs::read(dir.join(snapshot::members_file_name(index))) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read,
    }
}

/// Saves the member list from a snapshot's Raft message, so that a start can finish an install that a crash
/// has interrupted. The snapshot file itself is already durable.
pub(crate) fn keep_members(dir: &DataDir, index: Index, members: &[u8]) -> io::Result<()> {
    if members.is_empty() {
        return Ok(());
    }
    Ok(dir.write_beside_snapshots(&snapshot::members_file_name(index), members)?)
}

/// Removes the file of a snapshot, and frees its space in the background.
fn remove(pace: Pace, path: &Path) {
    let file = File::options().write(true).open(path);
    let _ = fs::remove_file(path);
    if let Ok(file) = file {
        background::free(pace, vec![Box::new(file)]);
    }
}

/// Removes the files of a received snapshot that was installed or is useless.
pub(crate) fn remove_incoming(member: &Member, index: Index) {
    let dir = member.config().snapshot_dir();
    remove(member.backend().pace(), &incoming_path(&dir, index));
    let _ = fs::remove_file(dir.join(snapshot::members_file_name(index)));
    // The backend may still have the database file that it has built from this snapshot.
    let _ = member.backend().remove_kept(Some(index.0));
}

/// Starts a thread that reads the database into the page cache, to speed up the thread that exports it.
/// Errors are ignored, because the exporting thread reports them.
fn read_ahead(member: &Member) {
    let backend = member.backend().clone();
    let _ = crate::spawn::thread("read-ahead", move || {
        let _giving_way = backend.give_way();
        let _ = backend.file().read_ahead();
    });
}

/// Removes the snapshot files that are left over from before the restart, both received and outgoing ones.
pub(crate) fn clean(dir: &DataDir) -> io::Result<()> {
    let endings = [OUTGOING, ".snap.db", ".snap.members", ".snap.new"];
    for name in dir.list(&dir.snapshots())? {
        if endings.iter().any(|ending| name.ends_with(ending)) || name.starts_with("tmp") {
            dir.disk().remove(&dir.snapshots().join(name))?;
        }
    }
    Ok(())
}
