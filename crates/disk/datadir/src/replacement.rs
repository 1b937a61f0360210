//! Replaces `member` with a directory that was built beside it, and keeps the old files.
//!
//! The table shows where the old and the new directory are after each step. `.NAME` stands for
//! [`Replacement::building`].
//!
//! | step | `DATA/member` | `DATA/.NAME` | `DATA/.NAME.aside` | after a crash, [`DataDir::recover`] |
//! |---|---|---|---|---|
//! | build and sync | old | new | | removes the new one |
//! | rename: the commit | | new | old | continues |
//! | rename | new | | old | continues |
//! | change the WAL, if it is elsewhere | new | | old | continues |
//! | give the old one its final name | new | | | has nothing to do |
//!
//! etcd cannot recover from a crash that leaves no `member`. So a conversion exchanges the two names
//! atomically where the file system can, and the database in `member` shows whether the conversion has
//! committed. overlayfs cannot rename a directory of a lower layer, such as one that is part of an image: the
//! old directory is copied then, and removed once the copy is complete.
//!
//! A WAL outside of `member` may be a volume, which cannot be renamed. Such a WAL is called *separate*. Its
//! files are moved instead, through a subdirectory of it, the *staging directory*.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use wal::Guard;

use crate::state::files::StateFile;
use crate::{DataDir, Error, Kind, restore};

/// The suffix of the old directory from the commit until all is done.
const ASIDE: &str = ".aside";

/// The suffix of an incomplete copy of the old directory, on overlayfs.
const COPYING: &str = ".copying";

/// Why `member` is replaced, which decides where the old files are kept.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Replacement {
    /// The conversion of a member of etcd: `member/etcd-before-cairn`.
    ToCairn,
    /// The conversion for etcd: `member/cairn-before-etcd`.
    ToEtcd,
    /// The repair that began at this time: `member-damaged-TIME`.
    Repair(String),
    /// The removal of the member with this ID, whose machine joins again: `member-removed-ID`.
    Removal(u64),
    /// A new replica, or an exported copy. `member` is missing or empty, so nothing is kept.
    Create,
}

impl Replacement {
    /// The name of the directory under construction.
    pub fn building(&self) -> String {
        match self {
            Self::ToCairn => ".cairn-taking-over".to_owned(),
            Self::ToEtcd => ".cairn-exporting".to_owned(),
            Self::Create => "member.fetching".to_owned(),
            Self::Repair(_) | Self::Removal(_) => format!(".{}", self.kept()),
        }
    }

    /// The name of the directory under construction within the directory of a separate WAL. It differs from
    /// the name of the new `member`, since the WAL's directory may be the data directory.
    fn building_wal(&self) -> String {
        if self.is_conversion() { self.building() } else { format!(".{}", self.kept_wal()) }
    }

    /// The final name of the old directory.
    pub(crate) fn kept(&self) -> String {
        match self {
            Self::Repair(_) | Self::Removal(_) => format!("member-{}", self.kept_wal()),
            Self::ToCairn | Self::ToEtcd | Self::Create => self.kept_wal(),
        }
    }

    /// The final name of the subdirectory that keeps the old files of a separate WAL.
    fn kept_wal(&self) -> String {
        match self {
            Self::ToCairn => "etcd-before-cairn".to_owned(),
            Self::ToEtcd => "cairn-before-etcd".to_owned(),
            Self::Repair(time) => format!("damaged-{time}"),
            Self::Removal(id) => format!("removed-{id:x}"),
            Self::Create => "before-creation".to_owned(),
        }
    }

    fn is_conversion(&self) -> bool {
        matches!(self, Self::ToCairn | Self::ToEtcd)
    }

    /// The replacement that has kept old files under this name beside `member`.
    fn of_kept(name: &str) -> Option<Replacement> {
        match name.strip_prefix("member-")?.split_once('-')? {
            ("damaged", time) => Some(Self::Repair(time.to_owned())),
            ("removed", id) => u64::from_str_radix(id, 16).ok().map(Self::Removal),
            _ => None,
        }
    }

    /// True if this is the name that the old `member` has from the commit of a replacement until its last
    /// step.
    pub(crate) fn is_aside(name: &str) -> bool {
        name.ends_with(ASIDE) && Self::of_unfinished(name).is_some()
    }

    /// The unfinished replacement to which this name belongs.
    fn of_unfinished(name: &str) -> Option<Replacement> {
        let name = name.trim_end_matches(ASIDE).trim_end_matches(COPYING);
        let fixed =
            [Self::ToCairn, Self::ToEtcd, Self::Create].into_iter().find(|one| one.building() == name);
        fixed.or_else(|| Self::of_kept(name.strip_prefix('.')?))
    }
}

/// Where the files of a replaced member are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kept {
    /// The old directory `member`.
    pub member: PathBuf,
    /// The files of its WAL, if that was not within `member`.
    pub wal: Option<PathBuf>,
}

/// A member under construction. It is removed when dropped before its commit.
pub struct Staged {
    steps: Steps,
    new: DataDir,
    /// The lock on the new directory. It moves with the directory, and so excludes other processes from the
    /// new member until the last step.
    _lock: Box<dyn Guard>,
}

impl Staged {
    /// The directory of the new member. The caller must sync the files that it creates there.
    pub fn dir(&self) -> &DataDir {
        &self.new
    }

    /// Puts the new member in place, durably. If this fails, [`DataDir::recover`] leaves the old member or
    /// the new one.
    pub fn commit(self) -> Result<Kept, Error> {
        let Steps { dir, why, building, .. } = &self.steps;
        // The new files get the same owner as the directory `model`.
        let model = if dir.exists(&dir.member)? { &dir.member } else { &dir.root };
        for new in self.steps.wal_staging()?.iter().chain([building]) {
            dir.own_as(model, new)?;
            dir.sync_tree(new)?;
            dir.sync_parent(new)?;
        }
        if *why == Replacement::Create {
            // This fails unless `member` is missing or empty.
            dir.rename(building, &dir.member)?;
        } else {
            self.steps.swap()?;
        }
        self.steps.finish()
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        if matches!(self.steps.is_committed(), Ok(false)) {
            // The next start removes what is left.
            let _ = self.steps.discard();
        }
    }
}

impl DataDir {
    /// Begins to build a member that is to replace this one, which the caller has recovered and locked.
    ///
    /// Two things belong to the machine and not to the data, and are carried over: a symbolic link
    /// `member/wal`, and, except in a conversion, the deployment settings in the state files
    /// ([`crate::MemberState::into_empty`]).
    pub fn stage(&self, why: Replacement) -> Result<Staged, Error> {
        // A WAL disk that is mounted inside `member` is refused. The mount would move away with the old
        // `member`, and the next boot would mount the old WAL over the new one.
        if self.separate_wal()?.is_none() && self.fs.are_mounted_apart(&self.wal, &self.member) {
            let why = "the WAL's disk is mounted inside this directory. Mount that disk elsewhere, and pass \
                       its path as --wal-dir";
            return Err(Error::Io("replace", self.member.clone(), std::io::Error::other(why)));
        }
        if self.kind(&self.member)? == Some(Kind::Directory)
            && self.fs.are_mounted_apart(&self.member, &self.root)
        {
            let why = "this directory is a mount point, which cannot be renamed. Mount that disk at the \
                       data directory instead";
            return Err(Error::Io("replace", self.member.clone(), std::io::Error::other(why)));
        }
        if why == Replacement::ToCairn {
            let database = self.resolve(&self.etcd_database())?;
            if database.parent().is_some_and(|dir| self.fs.are_mounted_apart(dir, &self.root)) {
                let why = format!(
                    "etcd's database {} is on another disk than the data directory, where Cairn would \
                     create its own database. Move the whole `member` directory into a directory on one \
                     disk, and pass that directory as --data-dir",
                    database.display()
                );
                return Err(Error::Io("replace", self.member.clone(), std::io::Error::other(why)));
            }
        }
        let steps = Steps::new(self, why);
        self.fs.create_dir_all(&self.root).map_err(Error::io("create", &self.root))?;
        self.create_dir(&steps.building)?;
        let _lock = self.lock_dir(&steps.building)?;
        let mut staged = Staged { new: self.with_member(steps.building.clone()), steps, _lock };
        let why = &staged.steps.why;
        let new = &mut staged.new;
        if let Some(Kind::Link(target)) = self.kind(&self.member.join("wal"))? {
            self.fs.link(&target, &new.wal).map_err(Error::io("create", &new.wal))?;
        }
        if !why.is_conversion() {
            let deployment = self.state()?.into_empty().deployment;
            new.update(|state| state.deployment = deployment)?;
        }
        match self.separate_wal()? {
            Some(wal) if *why != Replacement::Create && self.exists(&wal)? => {
                // After a crash, `recover` finds the WAL's staging directory through the name of the
                // directory under construction, so that name must be durable first.
                self.sync(&self.root)?;
                let staging = wal.join(why.building_wal());
                new.wal = staging.join("wal");
                self.create_dir(&staging)?;
                self.create_dir(&new.wal)?;
            }
            _ => {
                let wal = self.resolve(&self.wal)?;
                let member = self.resolve(&self.member)?;
                new.wal = new.member.join(wal.strip_prefix(member).unwrap_or(Path::new("wal")));
            }
        }
        Ok(staged)
    }

    /// Completes a replacement or a restore that was interrupted after its commit, and removes replacements
    /// under construction.
    pub fn recover(&self) -> Result<(), Error> {
        // If this user may not read `member`, report that before any other error.
        self.list(&self.member)?;
        let mut names = self.list(&self.root)?;
        // Earlier releases change the WAL last, so only the WAL's directory may show an unfinished
        // replacement.
        names.extend(self.list(&self.wal)?);
        let unfinished: BTreeSet<_> =
            names.iter().filter_map(|name| Replacement::of_unfinished(name)).collect();
        unfinished.into_iter().try_for_each(|why| Steps::new(self, why).resume())?;
        self.recover_restore()
    }

    /// Renames `member` to `member-damaged-TIME`, as a repair does, without creating a new one. Returns the
    /// new path.
    pub fn set_aside(&self, time: String) -> Result<PathBuf, Error> {
        self.keep(&self.member, &self.kept(&Replacement::Repair(time)).member)
    }

    /// Where this replacement keeps the old files.
    pub fn kept(&self, why: &Replacement) -> Kept {
        let above = if why.is_conversion() { &self.member } else { &self.root };
        let is_separate = self.separate_wal().is_ok_and(|wal| wal.is_some());
        Kept { member: above.join(why.kept()), wal: is_separate.then(|| self.wal.join(why.kept_wal())) }
    }

    /// True if this replacement has moved any of the old files. The member must then not start with the old
    /// files that remain.
    pub fn has_committed(&self, why: &Replacement) -> Result<bool, Error> {
        let Kept { member, wal } = self.kept(why);
        // Earlier releases move the WAL of a repair first.
        let has_wal = wal.map_or(Ok(false), |wal| self.exists(&wal))?;
        Ok(has_wal || self.exists(&member)? || self.exists(&Steps::new(self, why.clone()).aside)?)
    }

    /// The directories in which conversions have kept the old files.
    pub fn converted(&self) -> Result<Vec<PathBuf>, Error> {
        let kept = [Replacement::ToCairn.kept(), Replacement::ToEtcd.kept()];
        // Matches the names from `keep`, with an optional number. An operator's copy or archive has another
        // suffix.
        let is_kept = |name: &String| {
            let (stem, number) = name.split_once('.').unwrap_or((name, "1"));
            kept.iter().any(|kept| kept == stem) && number.parse::<u16>().is_ok()
        };
        let mut found = Vec::new();
        for dir in [&self.member, &self.wal] {
            found.extend(self.list(dir)?.into_iter().filter(is_kept).map(|name| dir.join(name)));
        }
        Ok(found)
    }

    /// Removes the [converted](DataDir::converted) directories. Returns their paths.
    pub fn remove_converted(&self) -> Result<Vec<PathBuf>, Error> {
        let converted = self.converted()?;
        converted.iter().try_for_each(|dir| self.remove_all(dir))?;
        Ok(converted)
    }

    /// Deletes the files that were [kept](Replacement::Removal) of the removed members that `is_obsolete`
    /// selects by their IDs.
    pub fn delete_removed(&self, is_obsolete: impl Fn(u64) -> bool) -> Result<(), Error> {
        for why in self.list(&self.root)?.iter().filter_map(|name| Replacement::of_kept(name)) {
            if matches!(why, Replacement::Removal(id) if is_obsolete(id)) {
                let Kept { member, wal } = self.kept(&why);
                wal.iter().chain([&member]).try_for_each(|dir| self.remove_all(dir))?;
            }
        }
        Ok(())
    }

    /// True if Cairn leaves files of this name beside `member`, and a start would not mistake them for a
    /// member.
    pub fn is_leftover(name: &str) -> bool {
        // The state file that records a repair in progress.
        let record = Path::new(StateFile::RepairInProgress.name());
        Replacement::of_kept(name).is_some()
            || name == Replacement::Create.building()
            || restore::is_working_name(name)
            // Earlier releases keep the files of a member there when it becomes a replica.
            || name.starts_with("member.handed-over-")
            || name.starts_with(StateFile::RestoreHeld.name())
            || [record, &record.with_extension("new")].contains(&Path::new(name))
    }

    fn copy_tree(&self, from: &Path, to: &Path) -> Result<(), Error> {
        self.fs.copy(from, to).map_err(Error::io("copy", from))?;
        if self.kind(from)? != Some(Kind::Directory) {
            return Ok(());
        }
        self.list(from)?.iter().try_for_each(|name| self.copy_tree(&from.join(name), &to.join(name)))?;
        self.sync(to)
    }

    /// Moves the files of a WAL, but no subdirectories.
    fn move_files(&self, from: &Path, to: &Path) -> Result<(), Error> {
        for name in self.list(from)?.iter().filter(|name| !Self::is_leftover(name)) {
            let path = from.join(name);
            if matches!(self.kind(&path)?, Some(Kind::File(_))) {
                self.fs.rename(&path, &to.join(name)).map_err(Error::io("rename", &path))?;
            }
        }
        self.sync(to)?;
        self.sync(from)
    }

    /// Renames `old` to `kept`, or to `kept.2`, `kept.3` and so on if that name is taken. Returns the new
    /// path.
    pub(crate) fn keep(&self, old: &Path, kept: &Path) -> Result<PathBuf, Error> {
        let free = self.free_name(kept)?;
        self.rename(old, &free).map(|()| free)
    }

    /// Returns the first of `wanted`, `wanted.2`, `wanted.3` and so on that does not exist.
    pub(crate) fn free_name(&self, wanted: &Path) -> Result<PathBuf, Error> {
        let mut free = wanted.to_owned();
        let mut number = 1;
        while self.exists(&free)? {
            number += 1;
            free = with_suffix(wanted, &format!(".{number}"));
        }
        Ok(free)
    }
}

/// The steps of one replacement. Each can be repeated.
/// `building` is the new directory, and `aside` is the name of the old one after the commit.
struct Steps {
    dir: DataDir,
    why: Replacement,
    building: PathBuf,
    aside: PathBuf,
}

impl Steps {
    fn new(dir: &DataDir, why: Replacement) -> Steps {
        let building = dir.root.join(why.building());
        Steps { dir: dir.clone(), why, aside: with_suffix(&building, ASIDE), building }
    }

    /// The subdirectory of a separate WAL through which its files are changed, if it exists.
    fn wal_staging(&self) -> Result<Option<PathBuf>, Error> {
        let Some(wal) = self.dir.separate_wal()? else { return Ok(None) };
        let staging = wal.join(self.why.building_wal());
        Ok((self.dir.exists(&staging)? && staging != self.dir.resolve(&self.building)?).then_some(staging))
    }

    fn is_committed(&self) -> Result<bool, Error> {
        let dir = &self.dir;
        let cairn = dir.size(&dir.database())?;
        let etcd = dir.size(&dir.etcd_database())?;
        // An atomic exchange leaves no `.aside` directory. The kind of database in `member` then shows
        // whether it has happened.
        let is_exchanged = match self.why {
            Replacement::ToCairn => cairn.is_some(),
            Replacement::ToEtcd => cairn.is_none() && etcd > Some(0),
            _ => false,
        };
        Ok(is_exchanged || dir.exists(&self.aside)?)
    }

    /// After a crash, finishes the replacement if it has committed, and otherwise discards it.
    fn resume(&self) -> Result<(), Error> {
        let dir = &self.dir;
        let mut locks = Vec::new();
        for path in [&dir.member, &self.building, &self.aside] {
            if dir.exists(path)? {
                locks.push(dir.lock_dir(path)?);
            }
        }
        // A process that was killed may have left its last rename unsynced.
        dir.sync(&dir.root)?;
        if dir.exists(&self.aside)? && dir.exists(&self.building)? {
            self.move_in()?;
        }
        if self.is_committed()? { self.finish().map(drop) } else { self.discard() }
    }

    /// Commits, and gives the new directory the name `member`.
    fn swap(&self) -> Result<(), Error> {
        let dir = &self.dir;
        let member = &self.dir.member;
        if self.why.is_conversion() {
            match dir.fs.exchange(&self.building, member) {
                Ok(()) => return dir.sync(&dir.root),
                Err(error) if matches!(error.kind(), ErrorKind::Unsupported | ErrorKind::CrossesDevices) => {}
                Err(error) => return Err(Error::Io("replace", member.clone(), error)),
            }
        }
        // A damaged member may have lost its directory, and the rename below needs one.
        dir.create_dir(member)?;
        match dir.rename(member, &self.aside) {
            Err(Error::Io(_, _, error)) if error.kind() == ErrorKind::CrossesDevices => {
                let copy = with_suffix(&self.building, COPYING);
                dir.copy_tree(member, &copy)?;
                dir.rename(&copy, &self.aside)?;
            }
            renamed => renamed?,
        }
        self.move_in()
    }

    fn move_in(&self) -> Result<(), Error> {
        // The old `member` still exists if it was copied instead of renamed.
        self.dir.remove_all(&self.dir.member)?;
        self.dir.rename(&self.building, &self.dir.member)
    }

    /// Changes a separate WAL, and gives the old files their final names.
    fn finish(&self) -> Result<Kept, Error> {
        let dir = &self.dir;
        let mut kept = self.dir.kept(&self.why);
        if let Some(staging) = self.wal_staging()? {
            // The new WAL was built in `wal`. The old files move to `old`, then `wal` is renamed to `ready`,
            // and its files move into place.
            let [new, old, ready] = ["wal", "old", "ready"].map(|name| staging.join(name));
            dir.sync(&staging)?;
            // As long as `new` exists, all files in the WAL's directory belong to the old WAL. The exception
            // is a conversion by an earlier release, which moves the new files out of `new` without renaming
            // it. So in a conversion, `new` counts only while it has segments.
            if dir.exists(&new)? && (!self.why.is_conversion() || dir.has_segments(&new)?) {
                dir.create_dir(&old)?;
                dir.sync(&staging)?;
                dir.move_files(&dir.wal, &old)?;
                dir.rename(&new, &ready)?;
            }
            if dir.exists(&ready)? {
                dir.move_files(&ready, &dir.wal)?;
            }
            if dir.exists(&old)? {
                kept.wal = Some(dir.keep(&old, &dir.wal.join(self.why.kept_wal()))?);
            }
            dir.remove_all(&staging)?;
        }
        if dir.exists(&dir.wal)? {
            // A process that was killed may have left the removal of the staging directory unsynced.
            dir.sync(&dir.wal)?;
        }
        // After an atomic exchange, the old member has the name of the directory under construction.
        for old in [&self.aside, &self.building] {
            if dir.exists(old)? {
                kept.member = dir.keep(old, &kept.member)?;
            }
        }
        Ok(kept)
    }

    fn discard(&self) -> Result<(), Error> {
        let others = [with_suffix(&self.building, COPYING), self.building.clone()];
        self.wal_staging()?.iter().chain(&others).try_for_each(|dir| self.dir.remove_all(dir))
    }
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}
