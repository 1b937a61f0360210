//! Replaces a member's directory in one step.
//!
//! The new directory is built beside `member`. Then the two names are exchanged atomically, and the old directory is
//! moved into the new one. Some file systems cannot exchange names. They need two renames, and there is no `member`
//! between them. overlayfs cannot rename a directory of a lower layer at all, such as one that is part of an image: the
//! old directory is copied, and removed once the copy is complete.
//!
//! With `--wal-dir` the log may be on another file system, so it is replaced after that step. The new log waits in a
//! directory beside the old files until these have been moved away. [`finish_interrupted`] completes this after a
//! crash.
//!
//! ```text
//! DATA/member                  etcd's          Cairn's               Cairn's
//! DATA/.cairn-taking-over      Cairn's   ──▶   etcd's     ──▶        -
//! DATA/member/etcd-before-cairn                                      etcd's
//! ```

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use crate::dirs::{self, MemberDirs};
use crate::error::Error;
use crate::files::{change, copy_dir, exchange_names, lock, make_dir, own_as, remove, rename, sync};

/// The direction of a conversion.
pub(crate) struct Direction {
    /// The name of the directory under construction.
    pub(crate) building: &'static str,
    /// The name of the old directory within the new one.
    pub(crate) keep: &'static str,
    /// True if a directory has a member of the new kind.
    is_new: fn(&Path) -> bool,
}

/// From etcd to Cairn.
pub(crate) const TO_CAIRN: Direction =
    Direction { building: ".cairn-taking-over", keep: "etcd-before-cairn", is_new: dirs::is_cairn };

/// From Cairn to etcd.
pub(crate) const TO_ETCD: Direction =
    Direction { building: ".cairn-exporting", keep: "cairn-before-etcd", is_new: dirs::is_etcd };

/// The suffix of the old directory between the two renames.
const ASIDE: &str = ".aside";

/// The suffix of its copy while that is incomplete.
const COPYING: &str = ".copying";

/// A new member under construction. It is removed when dropped before it has replaced the old one.
pub(crate) struct StagedMember<'a> {
    dirs: &'a MemberDirs,
    direction: &'a Direction,
    /// The new directory.
    pub(crate) member: PathBuf,
    /// The new log.
    pub(crate) log: PathBuf,
    separate_log: Option<PathBuf>,
    keep: bool,
}

impl<'a> StagedMember<'a> {
    /// Creates the directories. Removes the remains of an earlier attempt.
    pub(crate) fn begin(dirs: &'a MemberDirs, direction: &'a Direction) -> Result<StagedMember<'a>, Error> {
        let member = dirs.data_dir.join(direction.building);
        let separate_log = dirs.separate_log();
        let log = match &separate_log {
            Some(dir) => dir.join(direction.building),
            None => member.clone(),
        };
        for dir in [&member, &log] {
            remove(dir)?;
        }
        let building =
            StagedMember { dirs, direction, log: log.join("wal"), member, separate_log, keep: false };
        for dir in [&building.member, &log] {
            make_dir(dir)?;
        }
        // If `member/wal` was a link, it stays one.
        let link = dirs.member().join("wal");
        if let (Some(_), Ok(to)) = (&building.separate_log, fs::read_link(&link)) {
            let new = building.member.join("wal");
            change();
            std::os::unix::fs::symlink(to, &new).map_err(Error::io("link", &new))?;
        }
        Ok(building)
    }

    /// Replaces the old member and syncs. Returns the new path of the old one.
    pub(crate) fn replace_old(mut self) -> Result<PathBuf, Error> {
        let (data_dir, member) = (&self.dirs.data_dir, self.dirs.member());
        for dir in [&self.log, &self.member] {
            own_as(&member, dir)?;
        }
        for dir in [&self.log, &self.member, data_dir] {
            sync(dir)?;
        }
        if let Some(dir) = self.log.parent() {
            sync(dir)?;
        }
        exchange(&self.member, &member)?;
        self.keep = true;
        sync(data_dir)?;
        finish(self.dirs, self.direction)?;
        Ok(member.join(self.direction.keep))
    }
}

impl Drop for StagedMember<'_> {
    fn drop(&mut self) {
        if self.keep {
            return;
        }
        // The next attempt removes what is left.
        let _ = remove(&self.member);
        if let (Some(_), Some(dir)) = (&self.separate_log, self.log.parent()) {
            let _ = remove(dir);
        }
    }
}

/// Completes a replacement that a crash has interrupted after the exchange, and removes members under construction.
///
/// # Errors
/// A system call failed.
pub fn finish_interrupted(dirs: &MemberDirs) -> Result<(), Error> {
    let member = dirs.member();
    // A directory without permission would look like a missing one.
    if let Err(error) = fs::read_dir(&member)
        && error.kind() == io::ErrorKind::PermissionDenied
    {
        return Err(Error::Io("open", member, error));
    }
    for direction in [&TO_CAIRN, &TO_ETCD] {
        let (new, old) = (dirs.data_dir.join(direction.building), aside(dirs, direction));
        let member = dirs.member();
        if old.exists() && (direction.is_new)(&new) {
            // What is left of a directory that was copied.
            remove(&member)?;
            rename(&new, &member)?;
        } else if old.exists() && !(direction.is_new)(&member) {
            put_back(&old, &member)?;
        }
        if (direction.is_new)(&member) {
            finish(dirs, direction)?;
        }
    }
    // A member under construction is locked.
    let Ok(_alone) = lock(&member) else { return Ok(()) };
    for dir in std::iter::once(dirs.data_dir.clone()).chain(dirs.separate_log()) {
        for direction in [&TO_CAIRN, &TO_ETCD] {
            let building = dir.join(direction.building);
            remove(&with_suffix(&building, COPYING))?;
            remove(&building)?;
        }
    }
    Ok(())
}

/// Removes the old members that conversions have kept. Returns their paths.
///
/// # Errors
/// A system call failed.
pub fn clean(dirs: &MemberDirs) -> Result<Vec<PathBuf>, Error> {
    finish_interrupted(dirs)?;
    let mut removed = Vec::new();
    for dir in [dirs.member(), dirs.wal_dir.clone()] {
        let entries = match fs::read_dir(&dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries.map_err(Error::io("read", &dir))?,
        };
        for entry in entries {
            let entry = entry.map_err(Error::io("read", &dir))?;
            let name = entry.file_name();
            let kept =
                [TO_CAIRN.keep, TO_ETCD.keep].iter().any(|keep| name.to_string_lossy().starts_with(keep));
            if kept {
                fs::remove_dir_all(entry.path()).map_err(Error::io("remove", &entry.path()))?;
                removed.push(entry.path());
            }
        }
    }
    Ok(removed)
}

fn aside(dirs: &MemberDirs, direction: &Direction) -> PathBuf {
    dirs.data_dir.join(format!("{}{ASIDE}", direction.building))
}

/// Exchanges two directories.
fn exchange(new: &Path, old: &Path) -> Result<(), Error> {
    match exchange_names(new, old) {
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
            let aside = with_suffix(new, ASIDE);
            rename(old, &aside)?;
            rename(new, old).inspect_err(|_| _ = rename(&aside, old))
        }
        Err(Errno::XDEV) => copy_aside(new, old),
        exchanged => exchanged.map_err(|error| Error::Io("replace", old.to_owned(), error.into())),
    }
}

/// Replaces a directory that cannot be renamed. The old one keeps its name until its copy is complete and has the name
/// that [`finish_interrupted`] looks for.
fn copy_aside(new: &Path, old: &Path) -> Result<(), Error> {
    let aside = with_suffix(new, ASIDE);
    let copy = with_suffix(new, COPYING);
    remove(&copy)?;
    copy_dir(old, &copy).and_then(|()| rename(&copy, &aside)).inspect_err(|_| _ = remove(&copy))?;
    if let Some(parent) = new.parent() {
        sync(parent)?;
    }
    remove(old).and_then(|()| rename(new, old)).inspect_err(|_| _ = put_back(&aside, old))
}

/// Returns an old directory to its place, from which it was removed at least in part.
fn put_back(aside: &Path, old: &Path) -> Result<(), Error> {
    remove(old)?;
    rename(aside, old)
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Moves the old member into the new one, and replaces a log with a directory of its own.
fn finish(dirs: &MemberDirs, direction: &Direction) -> Result<(), Error> {
    let member = dirs.member();
    for old in [aside(dirs, direction), dirs.data_dir.join(direction.building)] {
        if old.exists() {
            let kept = free_name(&member, direction.keep);
            rename(&old, &kept)?;
            sync(&member)?;
            sync(&dirs.data_dir)?;
        }
    }
    match dirs.separate_log() {
        Some(dir) if dir.join(direction.building).exists() => change_logs(&dir, direction),
        _ => Ok(()),
    }
}

/// Moves the old log away, and then the new one to its place.
fn change_logs(dir: &Path, direction: &Direction) -> Result<(), Error> {
    let building = dir.join(direction.building);
    let (new, old) = (building.join("wal"), building.join("old"));
    // While the new log waits, all files in the directory are the old one's.
    if dirs::has_log(&new) {
        make_dir(&old)?;
        move_files(dir, &old)?;
        sync(&old)?;
        sync(dir)?;
        move_files(&new, dir)?;
        sync(dir)?;
    }
    if old.exists() {
        let kept = free_name(dir, direction.keep);
        rename(&old, &kept)?;
    }
    remove(&building)?;
    sync(dir)
}

/// Moves the files of a directory, but no subdirectories. A new log has a single file, so it is moved completely or
/// not at all.
fn move_files(from: &Path, to: &Path) -> Result<(), Error> {
    for entry in fs::read_dir(from).map_err(Error::io("read", from))? {
        let entry = entry.map_err(Error::io("read", from))?;
        if entry.file_type().is_ok_and(|kind| kind.is_file()) {
            rename(&entry.path(), &to.join(entry.file_name()))?;
        }
    }
    Ok(())
}

/// `name` in `dir`, with a number if it exists.
fn free_name(dir: &Path, name: &str) -> PathBuf {
    let plain = dir.join(name);
    let numbered = (2_u32..).map(|number| dir.join(format!("{name}.{number}")));
    std::iter::once(plain).chain(numbered).find(|path| !path.exists()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    const SEGMENT: &str = "0000000000000000-0000000000000000.wal";

    fn write(path: PathBuf, text: &str) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn read(path: PathBuf) -> Option<String> {
        fs::read_to_string(path).ok()
    }

    /// A member of etcd, with a member of Cairn under construction.
    fn built(dir: &Path, wal_dir: Option<&Path>) -> MemberDirs {
        let dirs = MemberDirs::new(&dir.join("data"), wal_dir);
        write(dirs::database(&dirs.member()), "etcd's");
        write(dirs.wal_dir.join(SEGMENT), "etcd's");
        write(dirs.wal_dir.join("0.tmp"), "etcd's");
        let building = StagedMember::begin(&dirs, &TO_CAIRN).unwrap();
        write(dirs::store(&building.member), "ours");
        write(building.log.join(SEGMENT), "ours");
        std::mem::forget(building);
        dirs
    }

    fn is_taken_over(dirs: &MemberDirs, log_kept: &Path) {
        let member = dirs.member();
        assert_eq!(read(dirs::store(&member)).unwrap(), "ours");
        assert_eq!(read(dirs.wal_dir.join(SEGMENT)).unwrap(), "ours");
        assert_eq!(read(dirs::database(&member.join(TO_CAIRN.keep))).unwrap(), "etcd's");
        assert_eq!(read(log_kept.join(SEGMENT)).unwrap(), "etcd's");
        assert_eq!(read(log_kept.join("0.tmp")).unwrap(), "etcd's");
        for dir in [&dirs.data_dir, &dirs.wal_dir] {
            let names = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
            let left: Vec<_> = names.filter(|name| name.to_string_lossy().starts_with('.')).collect();
            assert!(left.is_empty(), "{left:?}");
        }
    }

    /// The same member under construction, as in a process that did not crash.
    fn resumed(dirs: &MemberDirs) -> StagedMember<'_> {
        let separate_log = dirs.separate_log();
        let member = dirs.data_dir.join(TO_CAIRN.building);
        let log = separate_log.as_ref().map_or(member.clone(), |dir| dir.join(TO_CAIRN.building)).join("wal");
        StagedMember { dirs, direction: &TO_CAIRN, member, log, separate_log, keep: false }
    }

    #[test]
    fn a_crash_at_any_point_leaves_the_old_member_or_the_new_one() {
        for apart in [false, true] {
            let at = |crash: usize| {
                let dir = tempfile::tempdir().unwrap();
                let wal_dir = apart.then(|| dir.path().join("log"));
                let dirs = built(dir.path(), wal_dir.as_deref());
                let (member, new) = (dirs.member(), dirs.data_dir.join(TO_CAIRN.building));
                let log_kept = match &wal_dir {
                    Some(dir) => dir.join(TO_CAIRN.keep),
                    None => member.join(TO_CAIRN.keep).join("wal"),
                };
                match crash {
                    // During the construction: the next attempt starts again.
                    0 => {
                        finish_interrupted(&dirs).unwrap();
                        assert!(dirs.is_etcd());
                        assert_eq!(read(dirs.wal_dir.join(SEGMENT)).unwrap(), "etcd's");
                        let building = StagedMember::begin(&dirs, &TO_CAIRN).unwrap();
                        assert!(!dirs::store(&building.member).exists());
                        write(dirs::store(&building.member), "ours");
                        write(building.log.join(SEGMENT), "ours");
                        assert_eq!(building.replace_old().unwrap(), member.join(TO_CAIRN.keep));
                    }
                    // After the exchange.
                    1 => {
                        exchange(&new, &member).unwrap();
                        finish_interrupted(&dirs).unwrap();
                    }
                    // Between the two renames.
                    2 => {
                        fs::rename(&member, aside(&dirs, &TO_CAIRN)).unwrap();
                        finish_interrupted(&dirs).unwrap();
                    }
                    3 => {
                        fs::rename(&member, aside(&dirs, &TO_CAIRN)).unwrap();
                        fs::rename(&new, &member).unwrap();
                        finish_interrupted(&dirs).unwrap();
                    }
                    // While the old log is being moved away.
                    4 if apart => {
                        exchange(&new, &member).unwrap();
                        let building = dirs.wal_dir.join(TO_CAIRN.building);
                        fs::create_dir(building.join("old")).unwrap();
                        fs::rename(dirs.wal_dir.join("0.tmp"), building.join("old/0.tmp")).unwrap();
                        finish_interrupted(&dirs).unwrap();
                    }
                    // After both logs were moved, before the old one was renamed.
                    5 if apart => {
                        exchange(&new, &member).unwrap();
                        let building = dirs.wal_dir.join(TO_CAIRN.building);
                        fs::create_dir(building.join("old")).unwrap();
                        move_files(&dirs.wal_dir, &building.join("old")).unwrap();
                        move_files(&building.join("wal"), &dirs.wal_dir).unwrap();
                        finish_interrupted(&dirs).unwrap();
                    }
                    _ => drop(resumed(&dirs).replace_old().unwrap()),
                }
                is_taken_over(&dirs, &log_kept);
                finish_interrupted(&dirs).unwrap();
                is_taken_over(&dirs, &log_kept);
            };
            (0..=6).for_each(at);
        }
    }

    #[test]
    fn a_canceled_conversion_leaves_no_files() {
        for apart in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let wal_dir = apart.then(|| dir.path().join("log"));
            let dirs = built(dir.path(), wal_dir.as_deref());
            drop(resumed(&dirs));
            assert!(dirs.is_etcd());
            assert!(!dirs.data_dir.join(TO_CAIRN.building).exists());
            assert!(!dirs.wal_dir.join(TO_CAIRN.building).exists());
        }
    }

    #[test]
    fn a_linked_log_directory_stays_where_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let (member, fast) = (dir.path().join("data/member"), dir.path().join("fast"));
        for dir in [&member, &fast] {
            fs::create_dir_all(dir).unwrap();
        }
        std::os::unix::fs::symlink(&fast, member.join("wal")).unwrap();
        let dirs = built(dir.path(), None);
        assert!(dirs.separate_log().is_some());
        resumed(&dirs).replace_old().unwrap();
        is_taken_over(&dirs, &fast.join(TO_CAIRN.keep));
        assert_eq!(read(fast.join(SEGMENT)).unwrap(), "ours");
    }

    #[test]
    fn a_second_conversion_keeps_both_old_directories() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = built(dir.path(), Some(&dir.path().join("log")));
        fs::create_dir(dirs.wal_dir.join(TO_CAIRN.keep)).unwrap();
        resumed(&dirs).replace_old().unwrap();
        is_taken_over(&dirs, &dirs.wal_dir.join(format!("{}.2", TO_CAIRN.keep)));
        assert_eq!(clean(&dirs).unwrap().len(), 3);
        assert_eq!(clean(&dirs).unwrap(), [] as [PathBuf; 0]);
        assert_eq!(read(dirs::store(&dirs.member())).unwrap(), "ours");
    }
}
