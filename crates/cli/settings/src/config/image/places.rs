//! Chooses where a container has its data.
//!
//! A relative data directory means a different place in each image that Cairn's image can replace, since
//! their working directories differ. Starts and restores choose among those places by this table.
//!
//! | Of these places | The choice |
//! |---|---|
//! | several have a member | none: an error |
//! | one has a member | that one |
//! | some are on volumes | one that exists, or else the first; Cairn's is last, since Docker always gives it a volume |
//! | none is on a volume | Cairn's |

use std::io;
use std::path::{Path, PathBuf};

use datadir::Presence;

use super::MARKER;
use crate::config::directories::{Directories, occupied};
use crate::config::load::System;

/// The working directory of Cairn's image. The next three constants are those of etcd's image, of older etcd
/// images, and of Bitnami's image.
pub(super) const CAIRN: &str = "/var/lib/cairn";
const ETCD: &str = "/var/lib/etcd";
const OLD_ETCD: &str = "/";
const BITNAMI: &str = "/opt/bitnami/etcd";
/// Bitnami's script overwrites `ETCD_DATA_DIR` with this.
pub(super) const BITNAMI_DATA: &str = "/bitnami/etcd/data";

/// The text of the mount table; `None` if there is no `/proc`.
pub(crate) struct Mounts(Option<String>);

impl Mounts {
    pub(crate) fn read(read: &dyn Fn(&Path) -> io::Result<Vec<u8>>) -> Self {
        Self(read(Path::new("/proc/self/mounts")).ok().map(|bytes| String::from_utf8_lossy(&bytes).into()))
    }

    /// Whether an absolute path, which need not exist, is on a writable mount other than the root. `None` if
    /// there is no mount table, or the path cannot be resolved.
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

/// Changes the working directory to that of etcd's image if that directory has files or is on a volume, and
/// the working directory of Cairn's image is empty. All commands then resolve relative paths as they did in
/// etcd's image.
pub fn enter_working_dir() {
    let has_files = |dir: &str| std::fs::read_dir(dir).is_ok_and(|mut all| all.next().is_some());
    let is_volume = |dir: &str| Mounts::read(&|path| std::fs::read(path)).is_on_volume(dir.as_ref());
    if has_default_home() && !has_files(CAIRN) && (has_files(ETCD) || is_volume(ETCD) == Some(true)) {
        let _ = std::env::set_current_dir(ETCD);
    }
}

/// The directory against which Cairn's image resolves relative paths. `docker run --workdir` can change it.
/// A change to [`ETCD`], as by [`enter_working_dir`], is ignored.
fn home() -> PathBuf {
    std::env::current_dir().ok().filter(|dir| dir != Path::new(ETCD)).unwrap_or_else(|| CAIRN.into())
}

/// Whether the process runs in Cairn's image, with the default working directory.
pub(crate) fn has_default_home() -> bool {
    // `MARKER` is an environment variable that Cairn's image sets.
    std::env::var_os(MARKER).is_some() && home() == Path::new(CAIRN)
}

/// Chooses the place for `dirs` by the table in the module's header. `with_bitnami` adds [`BITNAMI_DATA`] to
/// the places. It is true if Bitnami's image would use that directory instead of the data directory of
/// `dirs`.
pub(crate) fn choose(
    dirs: &Directories,
    with_bitnami: bool,
    mounts: &Mounts,
    system: &System,
) -> Result<Directories, String> {
    let below = |base: &Path| dirs.map(|path| base.join(path));
    let is_absolute = dirs.data.is_absolute();
    let own = below(&if is_absolute { std::env::current_dir().unwrap_or_default() } else { home() });
    // `own` is the place in Cairn's image. If the data directory is absolute and has a member, even one that
    // a repair or a conversion has moved aside, no choice is needed.
    if is_absolute && system.contents(&own).presence() >= Presence::BeingReplaced {
        return Ok(own);
    }
    let mut places = Vec::from([ETCD, OLD_ETCD, BITNAMI].map(|base| below(base.as_ref())));
    places.extend(with_bitnami.then(|| Directories { data: BITNAMI_DATA.into(), ..below(BITNAMI.as_ref()) }));
    places.retain(|place| place.data != own.data);
    places.insert(if is_absolute { 0 } else { places.len() }, own.clone());
    let on_volumes = places.iter().filter(|place| mounts.is_on_volume(&place.data) == Some(true));
    // The positions of the places that have the strongest evidence of a member.
    match occupied(&places, system)[..] {
        [first, second, ..] => Err(format!(
            "there is data in both {} and {}; choose one with --data-dir and its absolute path",
            places[first].data.display(),
            places[second].data.display()
        )),
        [only] => Ok(places.swap_remove(only)),
        [] => Ok(on_volumes.min_by_key(|place| !(system.exists)(&place.data)).cloned().unwrap_or(own)),
    }
}
