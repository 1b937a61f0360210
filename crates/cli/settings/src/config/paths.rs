//! Paths that would create files with surprising names: `~/data`, which no shell has expanded, and `access-log: true`.
//!
//! If such a file exists, an earlier start has created it, and it stays in use.

use std::path::Path;

use super::load::System;
use crate::flags::{Given, Value};
use crate::note::{Level, Note};

/// Replaces such paths by what they mean.
///
/// # Errors
/// A path begins with `~`, and `HOME` is not set.
pub(super) fn resolve(
    given: &mut Given,
    env: &[(String, String)],
    system: &System,
    notes: &mut Vec<Note>,
) -> Result<(), String> {
    let home = env.iter().find(|(name, value)| name == "HOME" && !value.is_empty()).map(|(_, home)| home);
    let names: Vec<&str> = given.names().filter(|name| is_path(name)).collect();
    for name in names {
        let mut resolve = |path: &str| {
            let (literal, meant) = match (path.strip_prefix('~'), path.to_ascii_lowercase().as_str()) {
                (Some(rest), _) if rest.is_empty() || rest.starts_with('/') => {
                    ("~", home.map(|home| format!("{home}{rest}")))
                }
                (_, "true" | "yes" | "on") if name == "access-log" => (path, Some("stderr".to_owned())),
                (_, "false" | "no" | "off") if name == "access-log" => (path, Some(String::new())),
                _ => return Ok(path.to_owned()),
            };
            if (system.exists)(Path::new(literal)) {
                let message =
                    format!("{literal:?} exists in the working directory, so the path is used as written");
                notes.push(
                    Note::new(Level::Warn, &message).text("flag", &format!("--{name}")).text("path", path),
                );
                return Ok(path.to_owned());
            }
            meant.ok_or_else(|| {
                format!("--{name}={path} begins with ~, but HOME is not set; use an absolute path")
            })
        };
        let value = match given.value(Given::flag(name)) {
            // It accepts a list.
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

fn is_path(flag: &str) -> bool {
    let others = ["access-log", "log-outputs", "discovery-cert", "discovery-key", "discovery-cacert"];
    flag.ends_with("-dir") || flag.ends_with("-file") || others.contains(&flag)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_mean_what_was_intended_unless_an_earlier_start_has_used_them() {
        let home = [("HOME".to_owned(), "/home/a".to_owned())];
        for (name, path, existing, env, expected) in [
            ("data-dir", "~/data", "", &home[..], Some("/home/a/data")),
            ("data-dir", "~", "", &home, Some("/home/a")),
            ("data-dir", "~/data", "~", &home, Some("~/data")),
            ("data-dir", "~/data", "~", &[], Some("~/data")),
            ("data-dir", "~/data", "", &[], None),
            ("data-dir", "~data", "", &home, Some("~data")),
            ("data-dir", "true", "", &home, Some("true")),
            ("log-outputs", "/b.log,~/a.log", "", &home, Some("/b.log,/home/a/a.log")),
            ("peer-key-file", "~/a.key", "", &home, Some("/home/a/a.key")),
            ("name", "~", "", &home, Some("~")),
            ("access-log", "true", "", &[], Some("stderr")),
            ("access-log", "Off", "", &[], Some("")),
            ("access-log", "true", "true", &[], Some("true")),
        ] {
            let system = System { exists: &|path| path == Path::new(existing), ..System::EMPTY };
            let (flag, mut given, mut notes) = (Given::flag(name), Given::default(), Vec::new());
            let value = |text| flag.kind.parse(text).expect("a valid value");
            given.set(flag, value(path));
            let found = resolve(&mut given, env, &system, &mut notes).ok().map(|()| given.value(flag));
            assert_eq!(found, expected.map(value), "{name}={path}");
            assert_eq!(notes.len(), usize::from(!existing.is_empty()), "{name}={path}");
        }
    }
}
