//! Turns the command line, the environment and the file into a configuration, or into a message and an exit code.
//!
//! The sources have etcd's precedence. With `--config-file` (or `ETCD_CONFIG_FILE`) only the file counts. Otherwise
//! flags override `ETCD_*` variables, and a variable whose flag is also given is an error.

use std::io;
use std::net::IpAddr;
use std::path::Path;

use super::image::Container;
use super::{
    Config, Source, UNSET_ADVERTISE, cleaned, gates, idle, paths, secret, strays, supervisors, yaml,
};
use crate::flags::{self, Given, parse, retired::deprecation};
use crate::note::{Level, Note};

/// The exit code for a flag that does not exist or does not parse. Service managers do not restart the member then.
const WRONG_FLAG: u8 = 2;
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

/// Reads the arguments, which begin with the program's name, the environment and, if one is named, the file.
pub fn load(args: &[String], env: &[(String, String)], system: &System) -> Loaded {
    let stop = |verdict| Loaded { notes: Vec::new(), verdict };
    let mut notes = Vec::new();
    let args = &cleaned::arguments(args, system, &mut notes);
    let container = Container::of(args, env, system);
    let mut env = env.to_vec();
    env.retain(|(name, _)| container.is_none() || !Container::reads(name));
    let env = &cleaned::environment(&env, system, &mut notes);
    let (given, stray) = match parse::arguments(args.get(1..).unwrap_or_default(), &mut notes) {
        Ok(parse::Parsed::Help) => {
            return stop(Verdict::Help);
        }
        Ok(parse::Parsed::Flags { given, stray }) => (given, stray),
        Err(message) => return stop(Verdict::Stop { stderr: message + "\n", code: WRONG_FLAG }),
    };
    if stray.is_none() && given.bool("version") {
        return stop(Verdict::Version);
    }

    let result = match stray {
        Some(stray) => Err(Refusal::Flags(stray_words(&stray))),
        None => from_sources(given, env, container, system, &mut notes),
    };
    match result {
        Ok((config, starting)) => {
            notes.extend([running(args), starting]);
            Loaded { notes, verdict: Verdict::Serve(Box::new(config)) }
        }
        Err(refusal) => {
            match refusal {
                Refusal::Flags(message) => {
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

enum Refusal {
    Flags(String),
    Shadowed(String),
}

fn stray_words(stray: &str) -> String {
    match stray {
        "gateway" | "grpc-proxy" => format!("{stray} has to come before all flags"),
        _ => format!("{stray:?} is not a valid flag"),
    }
}

fn from_sources(
    mut given: Given,
    env: &[(String, String)],
    container: Option<Container>,
    system: &System,
    notes: &mut Vec<Note>,
) -> Result<(Config, Note), Refusal> {
    let mut file = given.text("config-file");
    if file.is_empty() {
        let variable = flags::variable("config-file");
        file = env
            .iter()
            .find(|(name, _)| *name == variable)
            .map(|(_, value)| value.clone())
            .unwrap_or_default();
    }
    let source = if file.is_empty() {
        let env = strays::without_variables(&of_flags(env, notes), &given, notes);
        parse::environment(&mut given, &env, notes).map_err(|error| match error {
            parse::EnvError::Shadowed(variable) => Refusal::Shadowed(variable),
            parse::EnvError::Invalid(message) => Refusal::Flags(message),
        })?;
        Source::CommandLine
    } else {
        let bytes = (system.read)(Path::new(&file))
            .map_err(|error| Refusal::Flags(format!("open {file}: {}", go::system_words(&error))))?;
        passed_over(&given, env, notes);
        given = yaml::read(&file, &bytes, notes).map_err(Refusal::Flags)?;
        strays::remove_keys(&mut given, notes);
        notes.push(
            Note::new(
                Level::Info,
                "loaded server configuration, other configuration command line flags and environment variables \
                 will be ignored if provided",
            )
            .text("path", &file),
        );
        Source::File
    };
    paths::resolve(&mut given, env, system, notes).map_err(Refusal::Flags)?;
    let root_password = match &container {
        Some(container) => container.complete(&mut given, source, notes).map_err(Refusal::Flags)?,
        None => None,
    };
    let (mut config, starting) = Config::new(&given, source, system, notes).map_err(|message| {
        Refusal::Flags(match given.line_of(&message) {
            Some(line) => format!("{file}, line {line}: {message}"),
            None => message,
        })
    })?;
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
    notes
}

/// Warns of flags and variables beside a configuration file, which counts alone.
fn passed_over(given: &Given, env: &[(String, String)], notes: &mut Vec<Note>) {
    let flags = given.names().filter(|name| *name != "config-file").map(|name| format!("--{name}"));
    let is_set = |variable: &String| env.iter().any(|(name, value)| name == variable && !value.is_empty());
    let others = flags::FLAGS.iter().filter(|flag| flag.name != "config-file");
    let names: Vec<String> = flags.chain(others.map(flags::Flag::variable).filter(is_set)).collect();
    if !names.is_empty() {
        let message = "flags and variables beside a configuration file have no effect";
        notes.push(Note::new(Level::Warn, message).with("passed-over", names));
    }
}

/// Removes `ETCD_VERSION`, which some images set for their own use and which would be taken for the flag `--version`, and
/// the secret, which has no flag.
fn of_flags(env: &[(String, String)], notes: &mut Vec<Note>) -> Vec<(String, String)> {
    let is_version = |(name, value): &&(String, String)| name == "ETCD_VERSION" && !value.is_empty();
    if let Some((name, value)) = env.iter().find(is_version) {
        notes.push(
            Note::new(Level::Warn, "cannot set special environment variable")
                .text("key", name)
                .text("value", value),
        );
    }
    env.iter().filter(|pair| !is_version(pair) && pair.0 != secret::VARIABLE).cloned().collect()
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
