//! Refuses a start if the member's data are in a place that Cairn 0.5.0 and earlier chose by misreading the
//! settings.
//!
//! This release never starts a member from such a place. Without the refusal, the same settings would start
//! an empty member, or the outdated one that etcd has left.

use std::cmp::Reverse;
use std::path::{Path, PathBuf, absolute};

use super::directories::{Directories, find_member, shown};
use super::load::System;

/// How Cairn 0.5.0 and earlier arrived at other directories.
#[derive(Clone, Debug)]
pub(super) enum Misreading {
    /// In a path such as `link/../data`, those releases followed the symbolic link before they applied `..`.
    /// They also replaced a path's bytes that are not UTF-8.
    Path,
    /// Those releases mistook a first argument that ends in `/etcd` or `/cairn` for the name of the program,
    /// and dropped it.
    FirstArgument {
        /// The dropped argument has the form `--flag=value`, and this is the part without the value.
        name: String,
        /// Whether the misreading made a container's command look like `etcd`, so that `ETCD_ROOT_PASSWORD`
        /// had no effect.
        has_hidden_password: bool,
    },
}

/// Checks that no `misread` place has the member. `named` is the place that the settings really name, or
/// `None` if they are invalid.
///
/// # Errors
/// A `misread` place has the only member, or has a second member besides the one in `named`. The message has
/// the flags that open the misread place.
pub(super) fn check(
    named: Option<&Directories>,
    mut misread: Vec<(Directories, Misreading)>,
    system: &System,
) -> Result<(), String> {
    // A place is no result of a misreading if the settings name it, or if a first start or a restore has
    // created its member there on purpose.
    misread.retain(|(place, _)| {
        let found = system.contents(place);
        Some(place) != named && !found.is_marked && !found.is_named_by_restore
    });
    // Check the place with the strongest evidence of a member first.
    misread.sort_by_key(|(place, _)| Reverse((system.contents(place).presence(), place.files().has_wal())));
    for (place, how) in &misread {
        let places = Vec::from_iter(named.into_iter().chain([place]).cloned());
        let fact = match find_member(&places, system) {
            // The two places have different members, or two WALs for one member.
            Err(conflict) => conflict,
            // The member is in the misread place, which is the last one in the list.
            Ok(Some(at)) if at == places.len() - 1 => format!(
                "these settings do not open the member that has its data in {} and its WAL in {}",
                shown(&place.data),
                shown(place.files().wal())
            ),
            Ok(_) => continue,
        };
        return Err(format!("{fact}. {}", how.advice(place)));
    }
    Ok(())
}

impl Misreading {
    fn advice(&self, place: &Directories) -> String {
        let data = shown(&place.data);
        let flags = flags(place);
        match self {
            Misreading::Path => format!(
                "Cairn 0.5.0 and earlier took the configured path for {data}. To open the member there, \
                 remove the settings of its directories, and pass `{flags}`."
            ),
            Misreading::FirstArgument { name, has_hidden_password } => {
                let password = if *has_hidden_password {
                    " ETCD_ROOT_PASSWORD can then take effect, so first give clients the password, or remove \
                     the variable."
                } else {
                    ""
                };
                format!(
                    "Cairn 0.5.0 and earlier ignored the first argument, {name}, and so used {data}. To open \
                     the member there, remove that argument and any other setting of its directories, and \
                     pass `{flags}`.{password} If that member is unrelated, write the first argument with a \
                     space instead of `=`."
                )
            }
        }
    }
}

/// The flags for a place, in a form that every release reads alike: with a space instead of `=` before each
/// value, and with links and `..` resolved.
fn flags(place: &Directories) -> String {
    let Directories { data, wal } = place.map(real_path);
    let wal = wal.map(|wal| format!(" --wal-dir {}", tty::shell::path(&wal)));
    format!("--data-dir {}{}", tty::shell::path(&data), wal.unwrap_or_default())
}

/// Resolves the links and `..` in the part of a path that exists.
fn real_path(path: &Path) -> PathBuf {
    let path = absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolve = |above: &Path| {
        Some(above.canonicalize().ok()?.iter().chain(path.strip_prefix(above).ok()?).collect::<PathBuf>())
    };
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.clone())
}
