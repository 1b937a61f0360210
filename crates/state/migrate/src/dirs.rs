//! The directories and files of a member.

use std::fs;
use std::path::{Path, PathBuf};

/// The directories of a member.
#[derive(Clone, Debug)]
pub struct MemberDirs {
    /// `--data-dir`.
    pub data_dir: PathBuf,
    /// `--wal-dir`; by default `member/wal` in the data directory.
    pub wal_dir: PathBuf,
}

impl MemberDirs {
    /// The directories for these flags. An empty path counts as not given.
    pub fn new(data_dir: &Path, wal_dir: Option<&Path>) -> MemberDirs {
        let within = data_dir.join("member").join("wal");
        let wal_dir = wal_dir.filter(|dir| !dir.as_os_str().is_empty()).map_or(within, Path::to_owned);
        MemberDirs { data_dir: data_dir.to_owned(), wal_dir }
    }

    pub(crate) fn member(&self) -> PathBuf {
        self.data_dir.join("member")
    }

    /// True if there is a member of etcd, and none of Cairn.
    pub fn is_etcd(&self) -> bool {
        is_etcd(&self.member())
    }

    /// The log's directory, if it is not `member/wal`.
    pub(crate) fn separate_log(&self) -> Option<PathBuf> {
        let wal_dir = real(&self.wal_dir);
        (wal_dir != real(&self.member()).join("wal")).then_some(wal_dir)
    }
}

/// Resolves links, as far as the path exists.
fn real(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) if !parent.as_os_str().is_empty() => real(parent).join(name),
        (Some(_), Some(name)) => real(Path::new(".")).join(name),
        _ => path.to_owned(),
    })
}

/// The path of etcd's database in a member's directory.
pub(crate) fn database(member: &Path) -> PathBuf {
    member.join("snap").join("db")
}

/// The path of Cairn's store in a member's directory.
pub(crate) fn store(member: &Path) -> PathBuf {
    member.join("cairn.redb")
}

/// True if a member's directory has a database of etcd. An empty file is none: it is a marker for tools such as k0s.
pub fn has_database(member: &Path) -> bool {
    database(member).metadata().is_ok_and(|file| file.len() > 0)
}

pub(crate) fn is_etcd(member: &Path) -> bool {
    has_database(member) && !store(member).exists()
}

pub(crate) fn is_cairn(member: &Path) -> bool {
    store(member).exists()
}

/// True if a directory has segments of a log.
pub(crate) fn has_log(dir: &Path) -> bool {
    fs::read_dir(dir).is_ok_and(|entries| {
        entries.flatten().any(|entry| entry.path().extension().is_some_and(|extension| extension == "wal"))
    })
}
