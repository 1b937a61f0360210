//! Stores backup objects as files in a directory.
//!
//! The folder is often on the same disk as the Raft log. If a backup were synced as a whole, the log's syncs
//! would wait until the backup is written. So files are written and read at the pace of the calling thread:
//! see [`backend::pace`].

use std::ffi::OsString;
use std::fs::{DirBuilder, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use backend::pace::{self, Disk, Pace, STEP, SteppedFile};
use bytes::Bytes;

/// Increments must keep up with the clients' writes, even on a disk with slow syncs. So the write of a file
/// of up to [`SMALL_FILE`] bytes stops pausing for other disk users after [`SMALL_FILE_PATIENCE`].
const SMALL_FILE: u64 = 16 << 20;
const SMALL_FILE_PATIENCE: Duration = Duration::from_millis(150);

/// The name prefix of the temporary folder into which a large file is moved while it is removed in steps.
const REMOVING: &str = ".removing";

/// Creates a folder and its parents. Only the owner may read them, since backups contain all data.
///
/// `marker` is the path of the location marker. A missing folder above that path is not created: the location
/// has disappeared since it was checked, and a new empty folder would look as if the backups had been
/// deleted.
fn create(dir: &Path, marker: Option<&Path>) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    if marker.is_some_and(|marker| marker.starts_with(dir)) {
        return Err(ErrorKind::NotFound.into());
    }
    let above = dir.parent().ok_or(ErrorKind::NotFound)?;
    create(above, marker)?;
    match DirBuilder::new().mode(0o700).create(dir) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => sync(above),
    }
}

/// Writes a file, which gets its name only once all of it is on the disk. The data is complete after `size`
/// bytes, or at an empty piece.
pub(crate) fn write(
    path: &Path,
    marker: Option<&Path>,
    size: u64,
    pieces: impl IntoIterator<Item = Result<Bytes, String>>,
) -> Result<(), String> {
    let to_error = |error: io::Error| format!("cannot write {}: {error}", path.display());
    let dir = path.parent().unwrap_or(path);
    create(dir, marker).map_err(to_error)?;
    let (unfinished, file) = dir.metadata().and_then(|dir| create_beside(path, &dir)).map_err(to_error)?;
    // The lock shows `remove_unfinished` that this process still runs. On a file system without locks, that
    // function uses the file's age.
    let _ = file.try_lock();
    let publish = || std::fs::rename(&unfinished, path).and_then(|()| sync(dir)).map_err(to_error);
    let written = fill(&file, size, pieces, to_error).and_then(|()| publish());
    if written.is_err() {
        let _ = std::fs::remove_file(&unfinished);
    }
    written
}

/// Creates the temporary file `PATH#NUMBER`. [`remove_unfinished`] recognizes it by the `#`, and listings
/// omit it.
fn create_beside(path: &Path, dir: &Metadata) -> io::Result<(PathBuf, File)> {
    let mut number = 1;
    loop {
        let mut name = OsString::from(path);
        name.push(format!("#{number}"));
        match create_as_private_as(Path::new(&name), dir) {
            // The file belongs to a leader that has died, or that does not know yet that it was replaced.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
            file => return Ok((name.into(), file?)),
        }
    }
}

/// Creates a file that is readable by the same users as its folder, whose metadata is `dir`. The file may get
/// another group than the folder, and the members of the folder's group then count as "others" for it. So if
/// that group may read the folder, the file is created readable by others.
fn create_as_private_as(path: &Path, dir: &Metadata) -> io::Result<File> {
    // The folder's read and write permissions, and always those of the owner.
    let allowed = dir.mode() & 0o666 | 0o600;
    let for_others = (allowed & 0o040) >> 3;
    let file = File::options().write(true).create_new(true).mode(allowed | for_others).open(path)?;
    // If the file has the folder's group after all, remove the extra permission for others.
    if for_others & !allowed != 0
        && let Ok(own) = file.metadata()
        && own.gid() == dir.gid()
    {
        // A failure is ignored: some shares have fixed modes, and the folder's mode keeps other users out
        // anyway.
        let _ = file.set_permissions(Permissions::from_mode(own.mode() & allowed));
    }
    Ok(file)
}

/// Writes `pieces` to `file`, and syncs it. Fails unless the pieces have exactly `size` bytes, or the last
/// one is empty, which marks the end of the data.
fn fill(
    file: &File,
    size: u64,
    pieces: impl IntoIterator<Item = Result<Bytes, String>>,
    to_error: impl Fn(io::Error) -> String,
) -> Result<(), String> {
    // While this guard lives, the pauses for other disk users end after `SMALL_FILE_PATIENCE`.
    let _pause_limit = (size <= SMALL_FILE).then(|| Pace::current().hurry_after(SMALL_FILE_PATIENCE).enter());
    // This writer flushes the file in small steps, with the pauses of the thread's pace in between.
    let mut stepped = SteppedFile::new(file);
    let mut written = 0;
    let mut has_ended = false;
    for piece in pieces {
        let piece = piece?;
        has_ended = piece.is_empty();
        stepped.write_all(&piece).map_err(&to_error)?;
        written += piece.len() as u64;
    }
    if written != size && !has_ended {
        // The producer of the pieces has stopped.
        return Err(to_error(io::Error::other(format!("the data ended after {written} of {size} bytes"))));
    }
    file.sync_all().map_err(to_error)
}

/// The finished files and the folders in `dir` whose names sort at or after `from`.
///
/// # Errors
/// A system call fails, other than for an entry that was removed meanwhile. A partial listing would be
/// dangerous, since pruning deletes the objects of a manifest that is not listed.
pub(crate) fn entries(dir: &Path, from: &str) -> io::Result<Vec<(String, Metadata)>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.as_str() >= from && !name.contains('#') {
            match entry.path().metadata() {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                metadata => found.push((name, metadata?)),
            }
        }
    }
    found.sort_by(|(one, _), (other, _)| one.cmp(other));
    Ok(found)
}

/// Reads the next [`STEP`] bytes of a file. The result is empty at the end of the file.
pub(crate) fn read_step(file: &File, disk: &Disk) -> io::Result<Bytes> {
    let mut step = Vec::with_capacity(STEP);
    disk.read(STEP, || file.take(STEP as u64).read_to_end(&mut step))?;
    Ok(step.into())
}

/// Removes a file below `dir`. A large file is freed in steps, since freeing it at once would stall the disk.
/// A process that is copying the file still reads all of it.
pub(crate) fn remove(dir: &Path, disk: &Disk, path: &Path) -> io::Result<()> {
    let size = path.symlink_metadata()?.len();
    if size > SMALL_FILE
        && let Ok(scratch) = tempfile::TempDir::with_prefix_in(REMOVING, dir)
        && pace::remove_shared(path, scratch.path()).is_ok()
    {
        return Ok(());
    }
    disk.write(size.min(SMALL_FILE) as usize, || std::fs::remove_file(path))
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Removes the temporary files whose writer has exited, in all subfolders of `dir`. Files that were last
/// written before the time `before` are removed even if they are locked.
pub(crate) fn remove_unfinished(dir: &Path, before: i64) -> io::Result<()> {
    for folder in std::fs::read_dir(dir)? {
        let folder = folder?;
        if !folder.file_type()?.is_dir() {
            continue;
        }
        if folder.file_name().to_string_lossy().starts_with(REMOVING) {
            // Another process may be removing the same folder, so a failure is ignored.
            let _ = std::fs::remove_dir_all(folder.path());
            continue;
        }
        for file in std::fs::read_dir(folder.path())? {
            let file = file?;
            if file.file_name().to_string_lossy().contains('#') && is_abandoned(&file.path(), before) {
                // A failure is ignored: another leader may have removed the file, and the removal is retried
                // after the next full backup.
                let _ = std::fs::remove_file(file.path());
            }
        }
    }
    Ok(())
}

/// Whether a temporary file has no writer any longer. A writer locks its file before the first byte, so an
/// empty file without a lock may still be in use.
fn is_abandoned(path: &Path, before: i64) -> bool {
    // NFS locks only files that are open for writing.
    let Ok(file) = File::options().write(true).open(path) else { return false };
    file.metadata().is_ok_and(|found| found.mtime() < before || found.len() > 0 && file.try_lock().is_ok())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn names(dir: &Path) -> Vec<OsString> {
        let mut names: Vec<_> =
            std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        names
    }

    #[test]
    fn a_file_appears_whole_or_not_at_all() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("full/one.db");
        let pieces = || (0..9_u8).map(|byte| Ok(Bytes::from(vec![byte; STEP / 3 + 1])));
        let size = 9 * (STEP as u64 / 3 + 1);
        let failed = pieces().take(3).chain([Err("the store is away".to_owned())]);
        assert_eq!(write(&path, None, size, failed).unwrap_err(), "the store is away");
        let cut = write(&path, None, size, pieces().take(8)).unwrap_err();
        assert!(cut.contains("the data ended after"), "{cut}");
        assert!(names(&dir.path().join("full")).is_empty());
        // Another leader writes the same, or has died while it did.
        std::fs::write(dir.path().join("full/one.db#1"), "y").unwrap();
        write(&path, None, size, pieces()).unwrap();
        let whole: Vec<u8> = pieces().flat_map(Result::unwrap).collect();
        assert!(std::fs::read(&path).unwrap() == whole);
        assert_eq!(names(&dir.path().join("full")), ["one.db", "one.db#1"]);
        remove_unfinished(dir.path(), 0).unwrap();
        assert_eq!(names(&dir.path().join("full")), ["one.db"]);
    }

    #[test]
    fn a_cleanup_never_removes_a_file_being_written() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log/one.log");
        let pieces = (0..4).map(|_| {
            remove_unfinished(dir.path(), 0).unwrap();
            Ok(Bytes::from(vec![1; STEP]))
        });
        write(&path, None, 4 * STEP as u64, pieces).unwrap();
        // A writer that has just created its file has not locked it yet.
        File::create(dir.path().join("log/two.log#1")).unwrap();
        remove_unfinished(dir.path(), 0).unwrap();
        assert_eq!(names(&dir.path().join("log")), ["one.log", "two.log#1"]);
        remove_unfinished(dir.path(), i64::MAX).unwrap();
        assert_eq!(names(&dir.path().join("log")), ["one.log"]);
    }

    #[test]
    fn a_write_does_not_recreate_a_missing_location() {
        for (existing, is_written) in [("", false), ("backups", false), ("backups/cluster", true)] {
            let root = tempfile::tempdir().unwrap();
            std::fs::create_dir_all(root.path().join(existing)).unwrap();
            let cluster = root.path().join("backups/cluster");
            let written = write(&cluster.join("job/one"), Some(&cluster.join("location/marker")), 0, []);
            assert_eq!(written.is_ok(), is_written, "{existing}");
            assert_eq!(names(&root.path().join(existing)).is_empty(), !is_written, "{existing}");
        }
    }

    #[test]
    fn a_file_has_the_readers_of_its_folder() {
        let root = tempfile::tempdir().unwrap();
        let written = |name: &str| {
            let path = root.path().join(name);
            write(&path, None, 1, [Ok(Bytes::from("x"))]).unwrap();
            path.metadata().unwrap().mode() & 0o777
        };
        assert_eq!(written("new/file"), 0o600);
        let unmasked = File::create(root.path().join("plain")).unwrap().metadata().unwrap().mode();
        for (dir, file) in [(0o700, 0o600), (0o750, 0o640), (0o2770, 0o660), (0o755, 0o644)] {
            std::fs::set_permissions(root.path(), Permissions::from_mode(dir)).unwrap();
            assert_eq!(written("file"), file & unmasked, "{dir:o}");
        }
        // Only root may choose any group.
        if std::os::unix::fs::chown(root.path(), None, Some(54321)).is_ok() {
            for (dir, file) in [(0o750, 0o644), (0o2750, 0o640)] {
                std::fs::set_permissions(root.path(), Permissions::from_mode(dir)).unwrap();
                assert_eq!(written("file"), file & unmasked, "{dir:o}");
            }
        }
    }

    #[tokio::test]
    async fn a_listing_omits_only_what_is_gone_or_unfinished() {
        let dir = tempfile::tempdir().unwrap();
        let root = crate::Objects::open(&format!("file://{}", dir.path().display()), &tls::Client::default())
            .unwrap();
        assert!(root.list("log").await.unwrap().is_empty());
        for name in ["log/a", "log/c", "log/d#1"] {
            root.put(name, vec![1]).await.unwrap();
        }
        let link =
            |to: &str, name| std::os::unix::fs::symlink(to, dir.path().join("log").join(name)).unwrap();
        link("gone", "e");
        let listed = root.list_after("log", "b").await.unwrap();
        assert_eq!(Vec::from_iter(listed.iter().map(|one| (&*one.name, one.size))), [("log/c", 1)]);
        link("a/unreadable", "f");
        assert!(root.list("log").await.unwrap_err().to_string().contains("Not a directory"));
    }

    #[test]
    fn a_removed_file_stays_whole_for_a_reader_and_under_another_name() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name| dir.path().join(name);
        let files = ["unused", "read", "linked"].map(at);
        files.iter().for_each(|path| File::create(path).unwrap().set_len(2 * SMALL_FILE).unwrap());
        let reader = File::open(at("read")).unwrap();
        std::fs::hard_link(at("linked"), at("link")).unwrap();
        files.iter().for_each(|path| remove(dir.path(), &Disk::default(), path).unwrap());
        assert_eq!(
            [reader.metadata(), at("link").metadata()].map(|of| of.unwrap().len()),
            [2 * SMALL_FILE; 2]
        );
        assert_eq!(names(dir.path()), ["link"]);
        // A leader has died during a removal.
        std::fs::create_dir_all(at(REMOVING).join("watched")).unwrap();
        remove_unfinished(dir.path(), 0).unwrap();
        assert_eq!(names(dir.path()), ["link"]);
    }
}
