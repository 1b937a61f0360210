//! Parses the command line and the environment as etcd does, with the rules of Go's package `flag`.
//!
//! | written                 | means                                                             |
//! | ----------------------- | ----------------------------------------------------------------- |
//! | `-x v`, `--x v`         | `x` is `v`, even if `v` looks like a flag                         |
//! | `-x=v`, `--x=v`         | `x` is `v`                                                        |
//! | `--b`                   | true, for a boolean flag, which never consumes the next argument  |
//! | `--x=1 --x=2`           | 2                                                                 |
//! | `--` or a bare word     | the end of the flags; whatever follows is refused                 |
//! | `-h`, `-help`, `--help` | help, at once, even if something wrong follows                    |
//!
//! Cairn also accepts `help` for help, and `-v` and `-V` for `--version`. etcd ignores `-v` and starts.

use super::nearest::nearest;
use super::retired::Retired;
use super::{FLAGS, Flag, Given, IGNORED, Kind, find, variable};
use crate::invalid::Invalid;
use crate::note::{Ignored, Level, Note};

/// The content of a command line.
#[derive(Debug)]
pub(crate) enum Parsed {
    /// A request for help. The arguments after it are not parsed.
    Help,
    /// The flags, and the first argument that is not a flag.
    Flags { given: Given, stray: Option<String> },
}

/// Parses the arguments, without the program's name. Adds warnings about flags that etcd has renamed or
/// removed to `notes`.
///
/// # Errors
/// etcd's message for invalid flags.
pub(crate) fn arguments(args: &[String], notes: &mut Vec<Note>) -> Result<Parsed, String> {
    let mut given = Given::default();
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        if arg == "help" {
            return Ok(Parsed::Help);
        }
        if arg.len() < 2 || !arg.starts_with('-') {
            return Ok(Parsed::Flags { given, stray: Some(arg.clone()) });
        }
        if arg == "--" {
            return Ok(Parsed::Flags { given, stray: args.next().cloned() });
        }
        let body = arg.strip_prefix("--").unwrap_or(&arg[1..]);
        if body.is_empty() || body.starts_with(['-', '=']) {
            return Err(format!("bad flag syntax: {arg}"));
        }
        let (name, value) = match body.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (body, None),
        };
        if matches!(name, "h" | "help") {
            return Ok(Parsed::Help);
        }
        let name = if matches!(arg.as_str(), "-v" | "-V") { "version" } else { name };
        // These are flags of etcd's first versions, which etcd accepts and ignores.
        if IGNORED.contains(&name) {
            let hint = if name == "config" { "; did you mean --config-file?" } else { "" };
            notes.push(Note::new(Level::Warn, &format!("--{name} has no effect, as in etcd{hint}")));
            continue;
        }
        // `is_gone` is true for a flag that is in the table of flags although etcd rejects it.
        let flag = find(name).filter(|flag| !flag.is_gone());
        // A retired flag is one of etcd 3.4 to 3.6 that 3.7 has renamed or removed.
        let retired = if flag.is_some() { None } else { Retired::find(name) };
        let Some(kind) = flag.map(|flag| flag.kind).or(retired.map(Retired::kind)) else {
            return Err(unknown(name));
        };
        let value = match (value, kind) {
            (Some(value), _) => value,
            (None, Kind::Bool) => "true",
            (None, _) => args.next().ok_or_else(|| format!("flag needs an argument: -{name}"))?,
        };
        let set = match (flag, retired) {
            (Some(flag), _) => flag.parse(value).map(|value| given.set(flag, value)),
            (_, Some(retired)) if retired.requests_removed_feature(value) => {
                let hint = match name {
                    "proxy" => "The v2 proxy is not supported. Use `cairn grpc-proxy start`.".to_owned(),
                    _ => format!("The v2 API is not supported. Remove --{name}."),
                };
                return Err(undefined(name, &hint));
            }
            (_, Some(retired)) => {
                notes.push(retired.note(&format!("--{name}")));
                retired.set(&mut given, value)
            }
            _ => Ok(()),
        };
        set.map_err(|message| match kind {
            Kind::Bool => format!("invalid boolean value {value:?} for -{name}: {message}"),
            _ => format!("invalid value {value:?} for flag -{name}: {message}"),
        })?;
    }
    Ok(Parsed::Flags { given, stray: None })
}

/// Whether the next argument is the value of this flag. None unless the server accepts the flag.
pub fn needs_value(name: &str) -> Option<bool> {
    let kind = find(name).map(|flag| flag.kind).or_else(|| Retired::find(name).map(Retired::kind));
    kind.map(|kind| !matches!(kind, Kind::Bool)).or(IGNORED.contains(&name).then_some(false))
}

/// etcd's message for an unknown flag, with a suggestion.
fn unknown(name: &str) -> String {
    if name == "cluster-secret" {
        return "there is no flag --cluster-secret, because all users of the machine can read the command \
            line; set ETCD_CLUSTER_SECRET or --cluster-secret-file"
            .to_owned();
    }
    let known = FLAGS.iter().filter(|flag| !flag.is_gone()).map(|flag| flag.name);
    match nearest(name, known) {
        Some(meant) => undefined(name, &format!("Did you mean --{meant}?")),
        None => undefined(name, "cairn --help lists all flags."),
    }
}

fn undefined(name: &str, hint: &str) -> String {
    format!("flag provided but not defined: -{name}\n{hint}")
}

/// Sets flags that are not on the command line from `ETCD_*` variables, and logs which variables are used or
/// unknown.
///
/// # Errors
/// A variable is invalid, or its flag is also given.
pub(crate) fn environment(
    given: &mut Given,
    env: &[(String, String)],
    notes: &mut Vec<Note>,
) -> Result<(), EnvError> {
    let mut by_name: Vec<&'static Flag> = FLAGS.iter().filter(|flag| !flag.is_gone()).collect();
    by_name.sort_by_key(|flag| flag.name);
    let (from_command_line, unset_flags): (Vec<&Flag>, Vec<&Flag>) =
        by_name.into_iter().partition(|flag| given.has(flag.name));
    // The last invalid value. As in etcd, it is reported only after all variables were processed.
    let mut wrong = None;
    let mut used = Vec::new();
    for flag in unset_flags {
        let variable = flag.variable();
        let Some((_, value)) = env.iter().find(|(name, value)| *name == variable && !value.is_empty()) else {
            continue;
        };
        match flag.parse(value) {
            Ok(parsed) => {
                given.set(flag, parsed);
                let shown = api::secrets::shown(flag.name, value);
                notes.push(
                    Note::new(Level::Info, "recognized and used environment variable")
                        .text("variable-name", &variable)
                        .text("variable-value", shown),
                );
            }
            Err(message) => {
                wrong = Some(Invalid::new(
                    [flag.name],
                    format!("invalid value {value:?} for {variable}: {message}"),
                ))
            }
        }
        used.push(variable);
    }
    for (name, value) in env.iter().filter(|(_, value)| !value.is_empty()) {
        let Some(retired) =
            retired_by_variable(name).filter(|retired| !retired.requests_removed_feature(value))
        else {
            continue;
        };
        // If the flag that replaces the retired one is set too, its value takes precedence.
        let set = if retired.is_given(given) { Ok(()) } else { retired.set(given, value) };
        if set.is_err() {
            // The variable is reported as unrecognized below, as etcd does.
            continue;
        }
        notes.push(retired.note(name));
        used.push(name.clone());
    }
    used.extend(IGNORED.map(variable));
    for (name, _) in env.iter().filter(|(name, _)| name.starts_with("ETCD_") && !used.contains(name)) {
        if from_command_line.iter().any(|flag| flag.variable() == *name) {
            return Err(EnvError::Shadowed(name.clone()));
        }
        notes.push(unrecognized(name));
    }
    wrong.map_or(Ok(()), |invalid| Err(EnvError::Invalid(invalid)))
}

/// The warning about a variable that sets no flag. Unlike etcd, this omits the value, which may be a secret
/// of a wrapper script.
pub(crate) fn unrecognized(variable: &str) -> Note {
    let note =
        Note::new(Level::Warn, "unrecognized environment variable").text("environment-variable", variable);
    Note { ignored: Some(Ignored { setting: variable.to_owned(), reason: None }), ..note }
}

/// The replacement of a removed flag, by its variable.
fn retired_by_variable(variable: &str) -> Option<Retired> {
    Retired::find(&variable.strip_prefix("ETCD_")?.to_ascii_lowercase().replace('_', "-"))
}

/// Why the environment is invalid.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum EnvError {
    /// The variable and its flag are both given.
    Shadowed(String),
    /// etcd's message for an invalid value.
    Invalid(Invalid),
}
