//! Classifies the contents of a data directory by the names of its files. The server, the offline commands
//! and `cairn apply` all use this classification. So does the choice of a directory when the settings are
//! ambiguous, because etcd and earlier releases derive different paths from them.

use std::path::Path;

use crate::state::files::StateFile;
use crate::{DataDir, Error, Replacement};

/// The facts about a data directory that decide its [`Contents`]. A directory that does not exist has no
/// names.
#[derive(Clone, Debug, Default)]
pub struct Listing {
    /// The names in the data directory.
    pub root: Vec<String>,
    /// The names in `member`. The database's name is left out if it is a dangling symbolic link.
    pub member: Vec<String>,
    /// The names in `member/snap`. The name `db` is left out if that file is empty or is a database of Cairn.
    pub snapshots: Vec<String>,
    /// The names in `member/wal`.
    pub default_wal: Vec<String>,
    /// The names in the directory of the WAL, which is `member/wal` unless `--wal-dir` names another.
    pub wal: Vec<String>,
    /// A restore has a working directory in or beside the data directory.
    pub has_restore: bool,
    /// The database has applied entries. Only a starting server opens the database to check this, and only if
    /// the names do not show whether a member has run. [`DataDir::listing`] assumes it if only the hard link
    /// `snap/db` is left.
    pub has_applied: bool,
}

/// The state of the database and the WAL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Data {
    /// There are no files.
    #[default]
    None,
    /// There are files, but no member has run with them, as after a failed first start.
    Unused,
    /// There is only a separate WAL, which may belong to another directory.
    OnlyWal,
    /// Cairn's database and a WAL both exist.
    Complete,
    /// A member has run here, and its WAL is missing.
    LostWal,
    /// A member has run here, and its database is missing.
    LostDatabase,
    /// The database is etcd's.
    Etcd,
}

/// What a data directory holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    /// The database and the WAL.
    pub data: Data,
    /// A member has run here or was restored here. If this is false, a WAL in a separate `--wal-dir` may
    /// belong to another data directory.
    pub was_used: bool,
    /// A repair or a conversion has begun, and may have moved the member's files aside.
    pub is_being_replaced: bool,
    /// A restore is running or was interrupted.
    pub is_restoring: bool,
    /// The member's settings named this directory at its first start: see
    /// [`crate::Deployment::is_named_by_settings`].
    pub is_marked: bool,
    /// A restore has created the member in this directory: see [`crate::Deployment::is_named_by_restore`].
    pub is_named_by_restore: bool,
    /// A restore has written the member, which has not started yet.
    pub is_restored: bool,
}

/// How certain it is that a directory belongs to a member. If the settings can mean several directories, the
/// one with the highest value is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Presence {
    /// Nothing there belongs to a member.
    None,
    /// A database without entries is there, and a separate WAL that may belong to another data directory.
    Possible,
    /// A restore has yet to put a member there.
    Restoring,
    /// A repair or a conversion has moved the member aside.
    BeingReplaced,
    /// A member or a replica has run there, or was restored there.
    Member,
}

impl Listing {
    /// True if this state file is there.
    pub(crate) fn has(&self, file: StateFile) -> bool {
        contains(if file.is_beside_member() { &self.root } else { &self.member }, file.name())
    }

    /// Decides what the directory holds.
    pub fn contents(&self) -> Contents {
        // At its first start, a member writes the state file `DirectoryIds`, and a replica the state file
        // `Replica`. A restore writes the state file `LogId` before any start.
        let has_record = self.has(StateFile::DirectoryIds) || self.has(StateFile::Replica);
        let has_run = has_record || self.has_applied || has_segments(&self.default_wal);
        let is_restored = self.has(StateFile::LogId) && !has_record;
        let data = match (contains(&self.member, crate::DATABASE), has_segments(&self.wal)) {
            (false, _) if contains(&self.snapshots, crate::ETCD_DATABASE) => Data::Etcd,
            (true, true) => Data::Complete,
            // With a separate WAL, etcd has only `snap` in `member`. So `snap` without a database shows that
            // the database is lost.
            (false, true) if has_run || contains(&self.member, "snap") => Data::LostDatabase,
            (false, true) => Data::OnlyWal,
            (_, false) if has_run => Data::LostWal,
            (_, false) if self.member.is_empty() => Data::None,
            (_, false) => Data::Unused,
        };
        Contents {
            data,
            was_used: has_run || is_restored,
            is_being_replaced: self.has(StateFile::RepairInProgress)
                || self.root.iter().any(|name| Replacement::is_aside(name)),
            is_restoring: self.has_restore,
            is_marked: self.has(StateFile::NamedBySettings),
            is_named_by_restore: self.has(StateFile::NamedByRestore),
            is_restored: data == Data::Complete && is_restored,
        }
    }
}

impl Contents {
    /// How certainly this is the directory of a member.
    pub fn presence(self) -> Presence {
        match self.data {
            Data::Complete if self.was_used => Presence::Member,
            Data::LostWal | Data::LostDatabase | Data::Etcd => Presence::Member,
            _ if self.is_being_replaced => Presence::BeingReplaced,
            _ if self.is_restoring => Presence::Restoring,
            Data::Complete => Presence::Possible,
            Data::None | Data::Unused | Data::OnlyWal => Presence::None,
        }
    }

    /// True if a member may be here, or was moved aside by a replacement that its next start continues.
    pub fn has_member(self) -> bool {
        self.presence() >= Presence::BeingReplaced || self.data == Data::Complete
    }

    /// True if there is no data, so that a start would create a new member.
    pub fn is_vacant(self) -> bool {
        matches!(self.data, Data::None | Data::Unused) && !self.is_being_replaced
    }

    /// True if Cairn has started with this member. False for a member of etcd or a restored one that Cairn
    /// has not yet run.
    pub fn has_started(self) -> bool {
        self.has_member() && !self.is_restored && self.data != Data::Etcd
    }
}

impl DataDir {
    /// Lists the directories.
    pub fn listing(&self) -> Result<Listing, Error> {
        let without = |dir: &Path, name: &str, is_missing: bool| {
            self.list(dir)
                .map(|names| names.into_iter().filter(|other| !is_missing || other != name).collect())
        };
        Ok(Listing {
            member: without(&self.member, crate::DATABASE, self.size(&self.database())?.is_none())?,
            snapshots: without(&self.snapshots(), crate::ETCD_DATABASE, !self.has_etcd_database())?,
            root: self.list(&self.root)?,
            default_wal: self.list(&self.member.join("wal"))?,
            wal: self.list(&self.wal)?,
            has_restore: self.unfinished_restore().is_some(),
            // If only the hard link `snap/db` is left, it may be the last copy of the data, so a new member
            // must not start here.
            has_applied: !self.has_database() && self.has_db_hard_link(),
        })
    }

    /// Classifies the directory by the names of its files.
    pub fn contents(&self) -> Result<Contents, Error> {
        Ok(self.listing()?.contents())
    }
}

fn contains(names: &[String], wanted: &str) -> bool {
    names.iter().any(|name| name == wanted)
}

pub(crate) fn has_segments(names: &[String]) -> bool {
    names.iter().any(|name| name.ends_with(".wal"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::fs;

    use super::*;

    /// `data` has these files, and `log` is the separate WAL if a path names it. A path that ends in `/` is
    /// an empty directory.
    fn contents(paths: &str) -> Contents {
        let temporary = tempfile::tempdir().unwrap();
        let at = |path: &str| temporary.path().join("data").join(path);
        for path in paths.split_whitespace() {
            let file = temporary.path().join(path.strip_prefix("../").map_or(at(path), Into::into));
            fs::create_dir_all(if path.ends_with('/') { &file } else { file.parent().unwrap() }).unwrap();
            match path.split_once("->") {
                Some((link, target)) => std::os::unix::fs::symlink(target, at(link)).unwrap(),
                None if path.ends_with('/') => {}
                None => fs::write(file, "x").unwrap(),
            }
        }
        let log = temporary.path().join("log");
        DataDir::new(&at(""), paths.contains("../log").then_some(&log)).contents().unwrap()
    }

    #[test]
    fn each_layout_has_its_contents() {
        use Presence::{BeingReplaced, Member, Possible, Restoring};
        for (paths, data, presence, has_started) in [
            ("", Data::None, Presence::None, false),
            ("lost+found/ member/", Data::None, Presence::None, false),
            ("member-damaged-t/cairn.redb member.fetching/cairn.redb", Data::None, Presence::None, false),
            ("member/cairn.redb member/origin member/wal/", Data::Unused, Presence::None, false),
            ("../log/0.wal", Data::OnlyWal, Presence::None, false),
            ("member/cairn.redb member/wal/0.wal", Data::Complete, Member, true),
            ("member/cairn.redb ../log/0.wal", Data::Complete, Possible, true),
            ("member/cairn.redb member/log-id ../log/0.wal", Data::Complete, Member, false),
            (
                "member/cairn.redb member/log-id member/directory-ids ../log/0.wal",
                Data::Complete,
                Member,
                true,
            ),
            ("member/cairn.redb member/directory-ids", Data::LostWal, Member, true),
            ("member/cairn.redb member/replica", Data::LostWal, Member, true),
            ("member/cairn.redb member/wal/0.wal ../log/", Data::LostWal, Member, true),
            ("member/wal/0.wal", Data::LostDatabase, Member, true),
            ("member/cairn.redb->gone member/wal/0.wal", Data::LostDatabase, Member, true),
            ("member/directory-ids ../log/0.wal", Data::LostDatabase, Member, true),
            ("member/snap/ ../log/0.wal", Data::LostDatabase, Member, true),
            ("member/snap/db", Data::Etcd, Member, false),
            ("member/snap/db member/wal/0.wal .cairn-taking-over/cairn.redb", Data::Etcd, Member, false),
            (
                ".cairn-taking-over.aside/snap/db .cairn-taking-over/cairn.redb",
                Data::None,
                BeingReplaced,
                true,
            ),
            ("repair.json member/", Data::None, BeingReplaced, true),
            (".restoring/", Data::None, Restoring, false),
            ("../data.downloading/", Data::None, Restoring, false),
            ("../data.restoring-cairn/.cairn-workspace", Data::None, Restoring, false),
            ("../data.restoring/snapshot.db", Data::None, Presence::None, false),
            ("../data.restoring/member/cairn.redb ../log/0.wal", Data::OnlyWal, Restoring, false),
        ] {
            let found = contents(paths);
            assert_eq!(
                (found.data, found.presence(), found.has_started()),
                (data, presence, has_started),
                "{paths}"
            );
        }
    }

    #[test]
    fn a_lone_database_is_a_member_only_if_it_has_applied_entries() {
        for (has_applied, data) in [(false, Data::Unused), (true, Data::LostWal)] {
            let listing =
                Listing { member: vec![crate::DATABASE.to_owned()], has_applied, ..Listing::default() };
            assert_eq!(listing.contents().data, data);
        }
    }
}
