//! Where a container has its data.
//!
//! A relative data directory means another place in each image that Cairn's can replace. Members and restores choose by this table.
//!
//! | Of these places | The choice |
//! |---|---|
//! | several have a member | none: an error |
//! | one has a member | that one |
//! | some are on volumes | one that exists, or else the first; Cairn's is last, since Docker always gives it a volume |
//! | none is on a volume | Cairn's |

use std::io;
use std::path::{Path, PathBuf};

use super::MARKER;

/// The working directories of the images.
pub(super) const CAIRN: &str = "/var/lib/cairn";
const ETCD: &str = "/var/lib/etcd";
const OLD_ETCD: &str = "/";
const BITNAMI: &str = "/opt/bitnami/etcd";
/// Bitnami's script overwrites `ETCD_DATA_DIR` with this.
pub(super) const BITNAMI_DATA: &str = "/bitnami/etcd/data";

/// A data directory, and the working directory of its image, where a relative WAL directory begins.
#[derive(Clone)]
pub(crate) struct Place {
    /// The data directory.
    pub data_dir: PathBuf,
    /// The working directory.
    pub base: PathBuf,
}

impl Place {
    fn new(base: impl AsRef<Path>, dir: impl AsRef<Path>) -> Self {
        Self { data_dir: base.as_ref().join(dir), base: base.as_ref().into() }
    }
}

/// The mount table, unless there is no `/proc`.
pub(crate) struct Mounts(Option<String>);

impl Mounts {
    pub(crate) fn read(read: &dyn Fn(&Path) -> io::Result<Vec<u8>>) -> Self {
        Self(read(Path::new("/proc/self/mounts")).ok().map(|bytes| String::from_utf8_lossy(&bytes).into()))
    }

    /// Whether an absolute path, which need not exist, is on a writable mount other than the root.
    pub(super) fn is_on_volume(&self, path: &Path) -> Option<bool> {
        let resolve = |above: &Path| Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?));
        let path = path.ancestors().find_map(resolve)?;
        Some(self.0.as_ref()?.lines().any(|line| match line.split(' ').collect::<Vec<_>>()[..] {
            [_, point, _, options, ..] => {
                point != "/" && path.starts_with(point.replace("\\040", " ")) && options.starts_with("rw")
            }
            _ => false,
        }))
    }
}

/// With a volume or files in the working directory of etcd's image and nothing in Cairn's, all commands work in the former.
pub fn enter_working_dir() {
    let has_files = |dir: &str| std::fs::read_dir(dir).is_ok_and(|mut all| all.next().is_some());
    let is_volume = |dir: &str| Mounts::read(&|path| std::fs::read(path)).is_on_volume(dir.as_ref());
    if has_default_home() && !has_files(CAIRN) && (has_files(ETCD) || is_volume(ETCD) == Some(true)) {
        let _ = std::env::set_current_dir(ETCD);
    }
}

/// Cairn's place for relative paths, which `docker run --workdir` can change.
fn home() -> PathBuf {
    std::env::current_dir().ok().filter(|dir| dir != Path::new(ETCD)).unwrap_or_else(|| CAIRN.into())
}

pub(crate) fn has_default_home() -> bool {
    std::env::var_os(MARKER).is_some() && home() == Path::new(CAIRN)
}

/// Applies the table. `with_bitnami` is true if Bitnami's image would ignore `dir`.
pub(crate) fn choose(
    dir: &Path,
    with_bitnami: bool,
    mounts: &Mounts,
    exists: &dyn Fn(&Path) -> bool,
) -> Result<Place, String> {
    let has_member = |place: &&Place| exists(&place.data_dir.join("member"));
    let is_absolute = dir.is_absolute();
    let own = Place::new(if is_absolute { std::env::current_dir().unwrap_or_default() } else { home() }, dir);
    if is_absolute && has_member(&&own) {
        return Ok(own);
    }
    let mut places = Vec::from([ETCD, OLD_ETCD, BITNAMI].map(|base| Place::new(base, dir)));
    places.extend(with_bitnami.then(|| Place::new(BITNAMI, BITNAMI_DATA)));
    places.retain(|place| place.data_dir != own.data_dir);
    places.insert(if is_absolute { 0 } else { places.len() }, own.clone());
    let on_volumes = places.iter().filter(|place| mounts.is_on_volume(&place.data_dir) == Some(true));
    match places.iter().filter(has_member).collect::<Vec<_>>()[..] {
        [first, second, ..] => Err(format!(
            "there is data in both {} and {}; choose one with --data-dir and its absolute path",
            first.data_dir.display(),
            second.data_dir.display()
        )),
        [only] => Ok(only.clone()),
        [] => Ok(on_volumes.min_by_key(|place| !exists(&place.data_dir)).cloned().unwrap_or(own)),
    }
}
