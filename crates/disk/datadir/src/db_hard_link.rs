//! The hard link `member/snap/db`, which makes Cairn's database appear at the path of etcd's.
//!
//! Start scripts for etcd treat a member without that file as empty, and backup scripts copy the file. It is
//! a hard link because a copy of an empty file or of a symbolic link would have no data. If etcd itself is
//! started, it cannot parse the file, and exits before it writes.

use std::path::{Path, PathBuf};

use crate::{DATABASE, DataDir, Error, Kind, MemberState, Replacement, found};

/// The length of the prefix of a database file that contains redb's header, which every commit changes.
const HEADER_BYTES: usize = 512;

/// The suffix of a hard link that is about to get its final name.
const LINKING: &str = "linking";

/// What is at the path `member/snap/db`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DbHardLink {
    /// No file is there.
    Missing,
    /// A hard link to the member's database.
    Linked,
    /// Something that has no data of its own. It is an empty file, a symbolic link, an identical copy of the
    /// database (`cp -r` turns the hard link into one), or a link to the file that was about to replace the
    /// database at a crash.
    StandIn,
    /// Another database of Cairn, or another state of this one.
    OtherDatabase,
    /// Anything else, such as etcd's database.
    Foreign,
}

impl DataDir {
    /// Classifies the file at `member/snap/db`. Call this before the database is opened: opening changes the
    /// header, so that a copy would count as another database.
    pub fn db_hard_link(&self) -> Result<DbHardLink, Error> {
        let name = self.etcd_database();
        let Some(kind) = self.kind(&name)? else { return Ok(DbHardLink::Missing) };
        let is_file = matches!(kind, Kind::File(_));
        if is_file && self.fs.is_same_file(&name, &self.database()) {
            return Ok(DbHardLink::Linked);
        }
        let header =
            |path: &Path| found(self.fs.read_start(path, HEADER_BYTES)).map_err(Error::io("read", path));
        let start = if kind == Kind::Directory { None } else { header(&name)? };
        Ok(match start {
            Some(bytes) if bytes.is_empty() => DbHardLink::StandIn,
            Some(bytes) if bytes.starts_with(b"redb") => {
                // A new database file, such as the copy that a defragmentation writes, gets the hard link
                // just before it replaces the old file. After a crash in between, the link points to that new
                // file.
                let is_linked_new_file = |other: &String| {
                    other.starts_with(DATABASE) && self.fs.is_same_file(&name, &self.member.join(other))
                };
                let is_copy = header(&self.database())? == Some(bytes);
                match !is_file || is_copy || self.list(&self.member)?.iter().any(is_linked_new_file) {
                    true => DbHardLink::StandIn,
                    false => DbHardLink::OtherDatabase,
                }
            }
            _ => DbHardLink::Foreign,
        })
    }

    /// Makes `member/snap/db` a hard link to the database, replacing any file there. Records in the state
    /// whether a file exists at that path afterwards, even if the link could not be created.
    ///
    /// # Errors
    /// The disk has failed, or the file system has no hard links.
    pub fn create_db_hard_link(&self) -> Result<(), Error> {
        let name = self.etcd_database();
        let linked =
            self.create_dir(&self.snapshots()).and_then(|()| self.hard_link(&self.database(), &name));
        let has_name = linked.is_ok() || self.exists(&name)?;
        self.update(|state| state.deployment.has_db_hard_link = has_name)?;
        linked
    }

    /// Tests whether a hard link to the database can be created in `member/snap`. The state does not prove
    /// that, since release 0.8.0 records the link even if it could not be created.
    pub fn can_create_db_hard_link(&self) -> bool {
        let trial = self.snapshots().join(LINKING);
        let link = || {
            self.create_dir(&self.snapshots())?;
            self.hard_link(&self.database(), &trial)?;
            self.remove_file(&trial)
        };
        link().is_ok()
    }

    /// Renames `member/snap/db` to the database, which must be missing. The next start creates the hard link
    /// again.
    pub fn adopt_db_hard_link(&self) -> Result<(), Error> {
        self.update(|state| state.deployment.has_db_hard_link = true)?;
        self.rename(&self.etcd_database(), &self.database())
    }

    /// Renames `member/snap/db` to `snap/db.found-TIME`, and returns that path.
    pub fn set_db_hard_link_aside(&self, time: &str) -> Result<PathBuf, Error> {
        let name = self.etcd_database();
        self.keep(&name, &name.with_extension(format!("found-{time}")))
    }

    /// Makes room for [a copy](MemberState::into_copy) of a database that is to replace the member's own.
    /// Moves the member's database to `member-damaged-TIME`, copies the state files there, and returns that
    /// directory. The database moves last, so after a crash the next start still finds it, and repeats these
    /// steps.
    pub fn set_database_aside(&self, time: &str) -> Result<PathBuf, Error> {
        // `kept` returns the paths to which a repair moves the old files, and `free_name` appends a number if
        // the name is taken.
        let aside = self.free_name(&self.kept(&Replacement::Repair(time.to_owned())).member)?;
        self.create_dir(&aside)?;
        // The new directory gets the same owner as `member`.
        self.own_as(&self.member, &aside)?;
        self.sync(&self.root)?;
        let state = self.state()?;
        DataDir { root: aside.clone(), ..self.with_member(aside.clone()) }.replace_state(|_| state)?;
        self.replace_state(MemberState::into_copy)?;
        if planted::is("replaced-database-deleted") {
            return self.remove_file(&self.database()).map(|()| aside);
        }
        self.rename(&self.database(), &aside.join(DATABASE))?;
        Ok(aside)
    }

    /// Makes the moves of [`DataDir::set_database_aside`] durable. A process that was killed may have left
    /// one unsynced. If another database then took the old name, a power cut could lose the moved one.
    pub fn sync_databases_aside(&self) -> Result<(), Error> {
        let prefix = Replacement::Repair(String::new()).kept();
        let names = self.list(&self.root)?.into_iter().filter(|name| name.starts_with(&prefix));
        // An operator's archive or unreadable copy may have such a name too.
        let has_database =
            |aside: &PathBuf| self.list(aside).is_ok_and(|names| names.iter().any(|name| name == DATABASE));
        names.map(|name| self.root.join(name)).filter(has_database).try_for_each(|aside| self.sync(&aside))
    }

    /// Creates the hard link `name` to `file` atomically and durably, replacing any file of that name.
    fn hard_link(&self, file: &Path, name: &Path) -> Result<(), Error> {
        let new = self.member.join(format!("{DATABASE}.{LINKING}"));
        let remove_new = || found(self.fs.remove(&new)).map_err(Error::io("remove", &new));
        remove_new()?;
        let linked = self.fs.hard_link(&self.resolve(file)?, &new).and_then(|()| self.fs.rename(&new, name));
        // If `name` was already a link to the same file, the rename succeeds without removing `new`.
        remove_new()?;
        linked.map_err(Error::io("create the hard link", name))?;
        self.sync_parent(name)
    }
}
