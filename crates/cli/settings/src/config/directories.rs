//! Finds the data directory and the WAL directory that the settings mean, for the server and for the commands
//! that work on its files.
//!
//! etcd reads quotes and `~` literally, and Cairn does not, so the same text can mean several places. The
//! files on disk decide: the place that has a member is used, and two such places are an error. A start uses
//! an empty directory only if no place has a member.
//!
//! A first start *marks* a member that it creates in the place that its settings name. A *reading* is one way
//! to interpret the settings as paths. A later start uses a marked member only if this release's reading
//! leads to it. If only etcd's reading leads there, the start ignores that member, which was created for
//! other settings.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf, absolute};

use datadir::{DataDir, Presence};

use super::image::places::{self, Mounts};
use super::load::System;
use super::misread::{self, Misreading};
use super::paths;
use crate::flags::Given;

/// `--data-dir` and `--wal-dir`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Directories {
    /// The data directory.
    pub data: PathBuf,
    /// The directory of the WAL, if it is named.
    pub wal: Option<PathBuf>,
}

/// Why the directories of a member cannot be determined. The texts name the paths and the remedy.
#[derive(Debug, thiserror::Error)]
pub enum DirectoriesError {
    /// The settings lead to no single place.
    #[error("{0}")]
    Unresolved(String),
    /// The member is in a place that an early release has chosen by mistake.
    #[error("{0}")]
    Misplaced(String),
}

impl Directories {
    /// The directories exactly as the flags spell them. Empty values select the defaults. Bytes that are not
    /// UTF-8 are encoded as in [`go_compat::text`].
    pub(super) fn written(data: &str, wal: &str, name: &str) -> Self {
        let path = |text: &str| PathBuf::from(OsStr::from_bytes(&go_compat::text::bytes(text)));
        Directories {
            data: if data.is_empty() { path(&format!("{name}.etcd")) } else { path(data) },
            wal: (!wal.is_empty()).then(|| path(wal)),
        }
    }

    /// The directories exactly as a server's flags spell them.
    pub(super) fn given(given: &Given) -> Self {
        let data = if given.has("data-dir") { given.text("data-dir") } else { String::new() };
        Self::written(&data, &given.text("wal-dir"), &given.text("name"))
    }

    /// The directories that a server with these values of `--data-dir`, `--wal-dir` and `--name` would use on
    /// this machine.
    ///
    /// # Errors
    /// Two places have a member, the member is in a place that an early release has chosen by mistake, or a
    /// path begins with `~` and `HOME` is not set.
    pub fn of_command(data: &str, wal: &str, name: &str) -> Result<Self, DirectoriesError> {
        let home = std::env::var("HOME").ok();
        let image = places::has_default_home().then_some(data.is_empty());
        let found = resolve(&[Self::written(data, wal, name)], None, home.as_deref(), image, &System::FILES)
            .map_err(DirectoriesError::Unresolved)?;
        misread::check(Some(&found.chosen), found.misread, &System::FILES)
            .map_err(DirectoriesError::Misplaced)?;
        Ok(found.chosen)
    }

    /// The member's files in these directories.
    pub fn files(&self) -> DataDir {
        DataDir::new(&self.data, self.wal.as_deref())
    }

    /// The advice for a member whose files are in these directories, although its settings name another
    /// place.
    fn advice(&self) -> String {
        format!(
            "This member has its data in {} and its WAL in {}, because etcd or an earlier start interpreted \
             the configured paths differently. Stop the member, and either move the files to the configured \
             directories, or set --data-dir and --wal-dir to these paths. Any other change of these two \
             settings can make the member start empty.",
            shown(&self.data),
            shown(self.files().wal())
        )
    }

    /// A warning if this place is empty, but there is a member in `NAME.etcd`, either inside the data
    /// directory or in the working directory. An operator may have just corrected settings that an early
    /// release misread. It is not an error, since that member may be unrelated.
    pub(super) fn nearby_member_warning(&self, name: &str, system: &System) -> Option<String> {
        let default = Self::written("", "", name);
        let near = [default.map(|path| self.data.join(path)), default];
        let found = near.iter().find(|dirs| system.contents(dirs).presence() == Presence::Member)?;
        let own = shown(&self.data);
        let found = shown(&found.data);
        (system.contents(self).presence() == Presence::None).then(|| {
            format!(
                "{own} has no member data, but {found} has; to use that data, set --data-dir to that \
                 directory"
            )
        })
    }

    /// Applies `spell` to both paths.
    pub(super) fn map(&self, spell: impl Fn(&Path) -> PathBuf) -> Self {
        Directories { data: spell(&self.data), wal: self.wal.as_deref().map(spell) }
    }
}

/// The result of [`resolve`].
pub(super) struct Places {
    pub chosen: Directories,
    /// The warning to log if `chosen` is not the place that the settings name.
    pub advice: Option<String>,
    /// The places that early releases would have used by mistake. [`misread::check`] refuses the start if one
    /// has the member.
    pub misread: Vec<(Directories, Misreading)>,
}

/// Chooses among all meanings of the settings.
///
/// `written` has this release's readings of the settings, the preferred one first. `uncleaned` is etcd's
/// reading, which keeps quotes and spaces. `image` is `Some` in Cairn's container image, which can replace
/// several images of etcd, among them Bitnami's. Its value is true if Bitnami's image would use its own fixed
/// directory instead of the configured data directory.
pub(super) fn resolve(
    written: &[Directories],
    uncleaned: Option<Directories>,
    home: Option<&str>,
    image: Option<bool>,
    system: &System,
) -> Result<Places, String> {
    let mounts = image.map(|with_bitnami| (Mounts::read(system.read), with_bitnami));
    // In a container, a relative path may lie below the working directory of any of those images. `locate`
    // chooses among these places.
    let locate = |dirs: Directories| match &mounts {
        Some((mounts, with_bitnami)) => places::choose(&dirs, *with_bitnami, mounts, system),
        None => Ok(dirs),
    };
    let mut meanings = Vec::new();
    let mut misread = Vec::new();
    for (at, literal) in written.iter().chain(&uncleaned).enumerate() {
        let expanded = literal.map(|path| paths::expand(path, home).unwrap_or_else(|_| path.to_owned()));
        // This release's meaning, with `~` expanded, and etcd's, without. Both remove `..` as Go does.
        let spellings = [expanded.map(without_parents), literal.map(without_parents)];
        // Early releases replaced bytes that are not UTF-8, and left `..` to the kernel.
        let lossy = expanded.map(|path| path.to_string_lossy().into_owned().into());
        for dirs in [lossy, literal.clone()].into_iter().filter(|dirs| !spellings.contains(dirs)) {
            misread.push((locate(dirs)?, Misreading::Path));
        }
        // A place with a marked member counts only if it is this release's meaning (`spellings[0]`) of an
        // item of `written`.
        for (dirs, is_own) in spellings.into_iter().zip([at < written.len(), false]) {
            let dirs = locate(dirs)?;
            if !meanings.contains(&dirs) && (is_own || !system.contents(&dirs).is_marked) {
                meanings.push(dirs);
            }
        }
    }
    let found = find_member(&meanings, system)?;
    // A new member must not be created in a directory named `~`. `expand` fails for such a path if `HOME` is
    // not set.
    for path in std::iter::once(&written[0].data).chain(&written[0].wal) {
        if found.is_none() && !(system.exists)(path) {
            paths::expand(path, home)?;
        }
    }
    let chosen = meanings.swap_remove(found.unwrap_or(0));
    Ok(Places { advice: (found > Some(0)).then(|| chosen.advice()), chosen, misread })
}

/// The index in `places` of the first place that has the member. A place that also has the WAL is preferred.
///
/// # Errors
/// The places have two different members, or two different WALs for one member.
pub(super) fn find_member(places: &[Directories], system: &System) -> Result<Option<usize>, String> {
    let mut found = Vec::from_iter(occupied(places, system).into_iter().map(|at| (at, places[at].files())));
    found.sort_by_key(|(_, dir)| !dir.has_wal());
    let Some((at, first)) = found.first() else { return Ok(None) };
    // Two paths may lead to the same directory, so compare the device and the inode.
    let identity = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    let both = |what: &str, one: &Path, other: &Path| {
        let one = shown(one);
        let other = shown(other);
        format!(
            "the configured path can refer to {one} or {other}, and both have {what}; move away the \
             directory that you do not want to use"
        )
    };
    for (_, other) in &found {
        if identity(first.member()) != identity(other.member()) {
            return Err(both("member data", first.member(), other.member()));
        }
        if other.has_wal() && identity(first.wal()) != identity(other.wal()) {
            return Err(both("a WAL", first.wal(), other.wal()));
        }
    }
    Ok(Some(*at))
}

/// The positions of the places with the strongest evidence of a member. The result is empty if no place has
/// any.
pub(super) fn occupied(places: &[Directories], system: &System) -> Vec<usize> {
    let all = Vec::from_iter(places.iter().map(|place| system.contents(place).presence()));
    let highest = all.iter().copied().max().unwrap_or(Presence::None);
    Vec::from_iter((0..all.len()).filter(|at| all[*at] == highest && highest != Presence::None))
}

/// Removes `name/..` from the text of a path, as Go does. The kernel would instead follow `name` first if it
/// is a symbolic link.
fn without_parents(path: &Path) -> PathBuf {
    let mut clean = PathBuf::new();
    for component in path.components() {
        match component {
            Component::ParentDir if clean.file_name().is_some() => _ = clean.pop(),
            _ => clean.push(component),
        }
    }
    // An unchanged path is returned as it was written, so that messages keep its slashes.
    if clean == path { path.to_owned() } else { Path::new(".").join(clean) }
}

/// The absolute form of a path, for a message.
pub(super) fn shown(path: &Path) -> String {
    absolute(path).as_deref().unwrap_or(path).display().to_string()
}
