//! Corrects path settings that would create files with surprising names: `~/etcd.log`, which no shell has
//! expanded, and `access-log: true`, which would create a file named `true`.
//!
//! If a file with such a literal name already exists, an earlier start has created it, so the setting is left
//! unchanged. The data and WAL directories are handled in `directories.rs`.

use std::path::{Path, PathBuf};

use super::load::System;
use crate::flags::{Given, Value};
use crate::invalid::Invalid;
use crate::note::{Level, Note};

/// Expands a leading `~` in all path flags, and turns a boolean `--access-log` into `stderr` or no log.
///
/// # Errors
/// A path begins with `~`, and `HOME` is not set.
pub(super) fn resolve(
    given: &mut Given,
    home: Option<&str>,
    system: &System,
    notes: &mut Vec<Note>,
) -> Result<(), Invalid> {
    let names: Vec<&'static str> = given.names().filter(|name| is_path(name)).collect();
    for name in names {
        let mut resolve = |path: &str| {
            let meant = match path.to_ascii_lowercase().as_str() {
                _ if Path::new(path).starts_with("~") => expand(Path::new(path), home),
                "true" | "yes" | "on" if name == "access-log" => Ok("stderr".into()),
                "false" | "no" | "off" if name == "access-log" => Ok(PathBuf::new()),
                _ => return Ok(path.to_owned()),
            };
            if (system.exists)(Path::new(path)) {
                let message = format!(
                    "{path:?} exists in the working directory, so the value is used as a literal relative \
                     path"
                );
                notes.push(
                    Note::new(Level::Warn, &message).text("flag", &format!("--{name}")).text("path", path),
                );
                return Ok(path.to_owned());
            }
            meant
                .map(|path| path.display().to_string())
                .map_err(|why| Invalid::new([name], format!("--{name}={why}")))
        };
        let value = match given.value(Given::flag(name)) {
            // This flag is a comma-separated list of paths.
            Value::Text(paths) if name == "backup-key-file" => {
                Value::Text(paths.split(',').map(&mut resolve).collect::<Result<Vec<_>, _>>()?.join(","))
            }
            Value::Text(path) => Value::Text(resolve(&path)?),
            Value::Words(paths) => {
                Value::Words(paths.iter().map(|path| resolve(path)).collect::<Result<_, _>>()?)
            }
            other => other,
        };
        given.put(name, value);
    }
    Ok(())
}

/// Replaces a leading `~`.
pub(super) fn expand(path: &Path, home: Option<&str>) -> Result<PathBuf, String> {
    match (path.strip_prefix("~"), home.filter(|home| !home.is_empty())) {
        (Err(_), _) => Ok(path.to_owned()),
        (Ok(rest), Some(home)) => Ok(Path::new(home).iter().chain(rest).collect()),
        (Ok(_), None) => {
            Err(format!("{} begins with ~, but HOME is not set; use an absolute path", path.display()))
        }
    }
}

fn is_path(flag: &str) -> bool {
    let others = ["access-log", "log-outputs", "discovery-cert", "discovery-key", "discovery-cacert"];
    flag.ends_with("-file") || others.contains(&flag)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_corrected_unless_the_literal_file_exists() {
        let home = Some("/home/a");
        for (name, path, existing, home, expected) in [
            ("key-file", "~/data", "", home, Some("/home/a/data")),
            ("key-file", "~", "", home, Some("/home/a")),
            ("key-file", "~/data", "~/data", home, Some("~/data")),
            ("key-file", "~/data", "~/data", None, Some("~/data")),
            ("key-file", "~/data", "", None, None),
            ("key-file", "~data", "", home, Some("~data")),
            ("key-file", "true", "", home, Some("true")),
            ("log-outputs", "/b.log,~/a.log", "", home, Some("/b.log,/home/a/a.log")),
            ("peer-key-file", "~/a.key", "", home, Some("/home/a/a.key")),
            ("name", "~", "", home, Some("~")),
            ("access-log", "true", "", None, Some("stderr")),
            ("access-log", "Off", "", None, Some("")),
            ("access-log", "true", "true", None, Some("true")),
        ] {
            let system = System { exists: &|path| path == Path::new(existing), ..System::EMPTY };
            let flag = Given::flag(name);
            let mut given = Given::default();
            let mut notes = Vec::new();
            let value = |text| flag.kind.parse(text).expect("a valid value");
            given.set(flag, value(path));
            let found = resolve(&mut given, home, &system, &mut notes).ok().map(|()| given.value(flag));
            assert_eq!(found, expected.map(value), "{name}={path}");
            assert_eq!(notes.len(), usize::from(!existing.is_empty()), "{name}={path}");
        }
    }
}
