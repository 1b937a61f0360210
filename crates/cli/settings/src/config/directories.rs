//! The data directory and the WAL directory that settings name, for the server and for the commands that work on its files.
//!
//! etcd, earlier releases and this one can take the same text for different places. The files decide: the place that has a member
//! is used, and two such places are an error. Only if there is none does a start find an empty directory.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf, absolute};

use datadir::DataDir;

use super::image::places::{self, Mounts};
use super::load::System;
use super::paths;

/// `--data-dir` and `--wal-dir`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Directories {
    /// The data directory.
    pub data: PathBuf,
    /// The directory of the WAL, if it is named.
    pub wal: Option<PathBuf>,
}

impl Directories {
    /// The values of the flags, which may be empty, with their bytes as in [`go::text`].
    pub(super) fn written(data: &str, wal: &str, name: &str) -> Self {
        let path = |text: &str| PathBuf::from(OsStr::from_bytes(&go::text::bytes(text)));
        Directories {
            data: if data.is_empty() { path(&format!("{name}.etcd")) } else { path(data) },
            wal: (!wal.is_empty()).then(|| path(wal)),
        }
    }

    /// Those that a server with these values of `--data-dir`, `--wal-dir` and `--name` would use on this machine.
    ///
    /// # Errors
    /// Two places have a member, or `~` has no meaning.
    pub fn of_command(data: &str, wal: &str, name: &str) -> Result<Self, String> {
        let system = System { read: &|path| std::fs::read(path), exists: &Path::exists, ..System::EMPTY };
        let (home, image) =
            (std::env::var("HOME").ok(), places::has_default_home().then_some(data.is_empty()));
        Ok(resolve(&[Self::written(data, wal, name)], home.as_deref(), image, &system)?.0)
    }

    /// The files in them.
    pub fn files(&self) -> DataDir {
        DataDir::new(&self.data, self.wal.as_deref())
    }

    /// The advice for a member that is here for the reason `why`, although its settings name another place.
    pub(super) fn advice(&self, why: &str) -> String {
        format!(
            "This member has its data in {} and its WAL in {}, because {why}. Stop it, and either move the files to where its \
             settings say, or name these paths there. Any other change of these settings can make it start empty.",
            shown(&self.data),
            shown(self.files().wal())
        )
    }

    /// The warning for an empty directory beside or above a member of the same name, as after an edit of a misread line. No release
    /// would use that member with these settings, so it may be unrelated.
    pub(super) fn overlooked(&self, name: &str, system: &System) -> Option<String> {
        let default = Self::written("", "", name);
        let near = [default.map(|path| self.data.join(path)), default];
        let found = near.iter().find(|dirs| (system.exists)(&dirs.data) && dirs.files().has_member())?;
        let (own, found) = (shown(&self.data), shown(&found.data));
        (!self.files().has_member()).then(|| {
            format!("{own} has no member, but {found} has one; if you mean that, name it in --data-dir")
        })
    }

    fn map(&self, spell: impl Fn(&Path) -> PathBuf) -> Self {
        Directories { data: spell(&self.data), wal: self.wal.as_deref().map(spell) }
    }
}

/// Chooses among all meanings of `written`, whose first is today's. Also returns advice if the choice is another one.
///
/// `image` is set in a container, and true if Bitnami's image would ignore the data directory.
pub(super) fn resolve(
    written: &[Directories],
    home: Option<&str>,
    image: Option<bool>,
    system: &System,
) -> Result<(Directories, Option<String>), String> {
    let mut meanings = Vec::new();
    for literal in written {
        let expanded = literal.map(|path| paths::expand(path, home).unwrap_or_else(|_| path.to_owned()));
        let lossy = expanded.map(|path| path.to_string_lossy().into_owned().into());
        meanings.extend([
            expanded.map(without_parents),
            lossy,
            literal.map(without_parents),
            literal.clone(),
        ]);
    }
    meanings.dedup();
    if let Some(with_bitnami) = image {
        let mounts = Mounts::read(system.read);
        for dirs in &mut meanings {
            let place = places::choose(&dirs.data, with_bitnami, &mounts, system.exists)?;
            *dirs =
                Directories { data: place.data_dir, wal: dirs.wal.as_ref().map(|wal| place.base.join(wal)) };
        }
    }
    let found = find_member(&meanings, system)?;
    for path in std::iter::once(&written[0].data).chain(&written[0].wal) {
        if found.is_none() && !(system.exists)(path) {
            paths::expand(path, home)?;
        }
    }
    let chosen = meanings.swap_remove(found.unwrap_or(0));
    let advice =
        (found > Some(0)).then(|| chosen.advice("etcd or an earlier release has read its settings that way"));
    Ok((chosen, advice))
}

/// The position of the first place that has the member, preferably with its WAL.
///
/// # Errors
/// The places have two members, or two WALs for one.
pub(super) fn find_member(places: &[Directories], system: &System) -> Result<Option<usize>, String> {
    let all = places.iter().map(Directories::files).enumerate();
    let mut found = Vec::from_iter(all.filter(|(_, dir)| (system.exists)(dir.root()) && dir.has_member()));
    found.sort_by_key(|(_, dir)| !dir.has_wal());
    let Some((at, first)) = found.first() else { return Ok(None) };
    let identity = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    let both = |what: &str, one: &Path, other: &Path| {
        let (one, other) = (shown(one), shown(other));
        format!(
            "these settings can mean {one} or {other}, and both have {what}; move away the one that you do not want"
        )
    };
    for (_, other) in &found {
        if identity(first.member()) != identity(other.member()) {
            return Err(both("a member", first.member(), other.member()));
        }
        if other.has_wal() && identity(first.wal()) != identity(other.wal()) {
            return Err(both("a WAL", first.wal(), other.wal()));
        }
    }
    Ok(Some(*at))
}

/// Removes `name/..` from the text, as Go does. The kernel would follow a link first.
fn without_parents(path: &Path) -> PathBuf {
    let mut clean = PathBuf::new();
    for component in path.components() {
        match component {
            Component::ParentDir if clean.file_name().is_some() => _ = clean.pop(),
            _ => clean.push(component),
        }
    }
    // Equal paths can differ in their slashes, which messages keep.
    if clean == path { path.to_owned() } else { Path::new(".").join(clean) }
}

pub(super) fn shown(path: &Path) -> String {
    absolute(path).as_deref().unwrap_or(path).display().to_string()
}
