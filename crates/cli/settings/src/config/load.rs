//! Turns the command line, the environment and the file into a configuration, or into a message and an exit code.

use std::io;
use std::net::IpAddr;
use std::path::Path;

use super::reading::{Reading, Refusal, home};
use super::{Config, UNSET_ADVERTISE, cleaned, gates, idle, paths, secret, supervisors};
use crate::flags::{self, Given, retired::deprecation};
use crate::line::Line;
use crate::note::{Level, Note};

/// The exit code for a setting that makes no sense, as for any other reason not to start.
const WRONG_SETTING: u8 = 1;

/// Access to the system, replaced in tests.
pub struct System<'a> {
    /// Reads a file.
    pub read: &'a dyn Fn(&Path) -> io::Result<Vec<u8>>,
    /// True if there is a file or a directory of this name.
    pub exists: &'a dyn Fn(&Path) -> bool,
    /// The address of this machine as others see it, if it has one. The hosts are those of the cluster's members.
    pub default_host: &'a dyn Fn(&[&str]) -> Option<IpAddr>,
    /// True if this host name or address is one of this machine.
    pub is_own_host: &'a dyn Fn(&str) -> bool,
    /// The commit of the binary, for the log.
    pub commit: &'a str,
}

impl System<'_> {
    /// A machine without files and addresses.
    pub const EMPTY: System<'static> = System {
        read: &|_| Err(io::Error::from_raw_os_error(2)),
        exists: &|_| false,
        default_host: &|_| None,
        is_own_host: &|_| false,
        commit: "none",
    };
}

/// The result of loading.
#[derive(Debug)]
pub struct Loaded {
    /// Messages for the log.
    pub notes: Vec<Note>,
    /// What to do.
    pub verdict: Verdict,
}

/// What to do.
#[derive(Debug)]
pub enum Verdict {
    /// Run a member.
    Serve(Box<Config>),
    /// Print the help.
    Help,
    /// Print the version.
    Version,
    /// Print an error, and exit.
    Stop {
        /// For standard error.
        stderr: String,
        /// The exit code.
        code: u8,
    },
}

/// Reads the command line, the environment and, if one is named, the file.
pub fn load(line: &Line, env: &[(String, String)], system: &System) -> Loaded {
    let (args, mut notes) = (&cleaned::arguments(&line.words, system, &mut Vec::new()), Vec::new());
    match Reading::choose(line, env, system, &mut notes)
        .and_then(|reading| configure(reading, system, &mut notes))
    {
        Ok((config, starting)) => {
            notes.extend([running(args), starting]);
            Loaded { notes, verdict: Verdict::Serve(Box::new(config)) }
        }
        Err(refusal) => {
            match refusal {
                Refusal::Stop(verdict) => return Loaded { notes: Vec::new(), verdict },
                Refusal::Flags(message) | Refusal::Stray(message) => {
                    notes.push(running(args));
                    notes.push(Note::new(Level::Warn, "failed to verify flags").text("error", &message));
                    if message == UNSET_ADVERTISE {
                        notes.push(
                            Note::new(Level::Warn, "advertise client URLs are not set")
                                .text("error", &message),
                        );
                    }
                }
                Refusal::Shadowed(variable) => notes.push(
                    Note::new(
                        Level::Fatal,
                        "conflicting environment variable is shadowed by corresponding command-line flag \
                         (either unset environment variable or disable flag))",
                    )
                    .text("environment-variable", &variable),
                ),
            }
            let verdict = Verdict::Stop { stderr: String::new(), code: WRONG_SETTING };
            Loaded { notes, verdict }
        }
    }
}

fn configure(reading: Reading, system: &System, notes: &mut Vec<Note>) -> Result<(Config, Note), Refusal> {
    let Reading { mut given, source, file, ref env, container, directories, advice } = reading;
    paths::resolve(&mut given, home(env), system, notes).map_err(Refusal::Flags)?;
    let root_password = match &container {
        Some(container) => {
            container.complete(&mut given, source, &directories.data, notes).map_err(Refusal::Flags)?
        }
        None => None,
    };
    let (mut config, starting) = Config::new(&given, source, system, notes).map_err(|message| {
        Refusal::Flags(match given.line_of(&message) {
            Some(line) => format!("{file}, line {line}: {message}"),
            None => message,
        })
    })?;
    // They need not be UTF-8.
    (config.member.data_dir, config.member.wal_dir) = (directories.data, directories.wal);
    notes.extend(advice.iter().map(|advice| Note::new(Level::Warn, advice)));
    config.member.directory_warning = advice;
    config.member.root_password = root_password;
    config.member.volume_warning = container.and_then(|container| container.volume_warning(&config.member));
    notes.extend(config.member.volume_warning.iter().map(|warning| Note::new(Level::Warn, warning)));
    config.member.duties.secret = secret::read(&given, env, system, notes).map_err(Refusal::Flags)?;
    secret::review(&config, system, notes).map_err(Refusal::Flags)?;
    notes.extend(secret::warnings(&config));
    if gates::is_on(&given.text("feature-gates"), "SetMemberLocalAddr") {
        let message = "the feature gate SetMemberLocalAddr has no effect; the system chooses the address that other \
                     members are reached from";
        notes.push(Note::new(Level::Warn, message));
    }
    notes.extend(given.names().filter_map(deprecation).map(|message| Note::new(Level::Warn, message)));
    notes.extend(without_effect(&given));
    notes.extend(supervisors::warning(&config.member.data_dir));
    Ok((config, starting))
}

/// Names the flags that change nothing, with the reason.
fn without_effect(given: &Given) -> Vec<Note> {
    let mut notes = Vec::new();
    for flag in given.changed() {
        let reason = match flag.status {
            flags::Status::Accepted(reason) => Some(reason),
            _ => idle::reason(flag.name, given),
        };
        if let Some(reason) = reason {
            notes.push(
                Note::new(Level::Info, "flag has no effect")
                    .text("flag", &format!("--{}", flag.name))
                    .text("reason", reason),
            );
        }
    }
    for name in given.names().filter(|name| name.contains("-allowed-") || *name == "host-whitelist") {
        if given.words(name).concat().is_empty() {
            notes.push(Note::new(Level::Warn, &format!("--{name} is empty, so it restricts nothing")));
        }
    }
    notes
}

/// Logs the command line, without secrets.
fn running(args: &[String]) -> Note {
    let mut before = "";
    // A key that is not quoted is split into several arguments.
    let key = args.iter().position(|arg| flags::is_pem(arg)).map_or(args.len(), |first| first + 1);
    let hidden = args[key..].iter().map(|_| "***".to_owned());
    let shown: Vec<String> = args[..key]
        .iter()
        .map(|arg| {
            let flag = arg.trim_start_matches('-');
            let shown = match flag.split_once('=') {
                _ if flags::is_secret(before, arg) => "***".to_owned(),
                Some((name, value)) if flags::is_secret(name, value) => format!("--{name}=***"),
                _ => arg.clone(),
            };
            before = flag;
            shown
        })
        .chain(hidden)
        .collect();
    Note::new(Level::Info, "Running: ").with("args", shown)
}
