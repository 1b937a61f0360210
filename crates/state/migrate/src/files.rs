//! Changes to directories. Tests can interrupt the process before each of them.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::Path;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use wal::{Disk as _, RealDisk};

use crate::error::Error;

/// Called before each change.
pub(crate) fn change() {
    #[cfg(test)]
    crate::crash_tests::before_a_change();
}

/// Gives a file or a directory another name.
pub(crate) fn rename(from: &Path, to: &Path) -> Result<(), Error> {
    change();
    fs::rename(from, to).map_err(Error::io("rename", from))
}

/// Exchanges the names of two directories.
pub(crate) fn exchange_names(one: &Path, other: &Path) -> Result<(), Errno> {
    change();
    #[cfg(test)]
    if crate::crash_tests::cannot_rename() {
        return Err(Errno::XDEV);
    }
    renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE)
}

/// Creates a directory that only its owner can read.
pub(crate) fn make_dir(dir: &Path) -> Result<(), Error> {
    use std::os::unix::fs::DirBuilderExt as _;
    change();
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(Error::io("create", dir))
}

/// Gives a new directory and everything in it the owner of an old one, since root may convert the member of a service
/// that runs as another user.
///
/// # Errors
/// An owner cannot be read or changed.
pub fn own_as(old: &Path, new: &Path) -> Result<(), Error> {
    let of = |path: &Path| {
        let metadata = fs::symlink_metadata(path).map_err(Error::io("look at", path))?;
        Ok::<_, Error>((metadata.uid(), metadata.gid()))
    };
    let owner = of(old)?;
    if !rustix::process::geteuid().is_root() || of(new)? == owner {
        return Ok(());
    }
    let mut all = vec![new.to_owned()];
    while let Some(path) = all.pop() {
        change();
        lchown(&path, Some(owner.0), Some(owner.1)).map_err(Error::io("change the owner of", &path))?;
        if fs::symlink_metadata(&path).is_ok_and(|metadata| metadata.is_dir()) {
            for entry in fs::read_dir(&path).map_err(Error::io("read", &path))? {
                all.push(entry.map_err(Error::io("read", &path))?.path());
            }
        }
    }
    Ok(())
}

/// Copies a directory with owners, modes and links, and syncs the copy.
pub(crate) fn copy_dir(from: &Path, to: &Path) -> Result<(), Error> {
    make_dir(to)?;
    for entry in fs::read_dir(from).map_err(Error::io("read", from))? {
        let entry = entry.map_err(Error::io("read", from))?;
        let (path, copy) = (entry.path(), to.join(entry.file_name()));
        let kind = entry.file_type().map_err(Error::io("look at", &path))?;
        if kind.is_dir() {
            copy_dir(&path, &copy)?;
            continue;
        }
        change();
        if kind.is_symlink() {
            let target = fs::read_link(&path).map_err(Error::io("read", &path))?;
            std::os::unix::fs::symlink(target, &copy).map_err(Error::io("link", &copy))?;
        } else {
            let copied = fs::copy(&path, &copy).and_then(|_| File::open(&copy)?.sync_all());
            copied.map_err(Error::io("copy", &path))?;
        }
        keep_owner(&path, &copy)?;
    }
    let mode = fs::metadata(from).map_err(Error::io("look at", from))?.permissions();
    fs::set_permissions(to, mode).map_err(Error::io("change the mode of", to))?;
    keep_owner(from, to)?;
    sync(to)
}

fn keep_owner(from: &Path, to: &Path) -> Result<(), Error> {
    let owner = fs::symlink_metadata(from).map_err(Error::io("look at", from))?;
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    lchown(to, Some(owner.uid()), Some(owner.gid())).map_err(Error::io("change the owner of", to))
}

pub(crate) fn sync(dir: &Path) -> Result<(), Error> {
    change();
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(Error::io("sync", dir))
}

/// Removes a directory with its contents, if it exists.
pub(crate) fn remove(dir: &Path) -> Result<(), Error> {
    change();
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Error::Io("remove", dir.to_owned(), error))
        }
        _ => Ok(()),
    }
}

/// Locks a member against other processes of Cairn.
pub(crate) fn lock(member: &Path) -> Result<impl Sized + use<>, Error> {
    RealDisk.lock(member).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => Error::InUse(member.to_owned()),
        _ => Error::Io("lock", member.to_owned(), error),
    })
}
