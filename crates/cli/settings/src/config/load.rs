//! Turns the command line, the environment and the file into a configuration, or into a message and an exit
//! code.

use std::io;
use std::net::IpAddr;
use std::path::Path;

use api::secrets;
use datadir::{Contents, DataDir, Listing};
use server::{PasswordSetup, RootPassword};

use super::directories::Directories;
use super::reading::{Reading, Refusal, home};
use super::{Config, UNSET_ADVERTISE, cleaned, gates, no_effect, paths, secret};
use crate::flags::{self, Given, retired::deprecation};
use crate::invalid::Invalid;
use crate::line::Line;
use crate::note::{Level, Note};

/// The exit code for an invalid setting. Any other failed start has the same code.
pub const WRONG_SETTING: u8 = 1;

/// Access to the system, replaced in tests.
pub struct System<'a> {
    /// Reads a file.
    pub read: &'a dyn Fn(&Path) -> io::Result<Vec<u8>>,
    /// True if there is a file or a directory of this name.
    pub exists: &'a dyn Fn(&Path) -> bool,
    /// Lists a data directory.
    pub listing: &'a dyn Fn(&DataDir) -> Result<Listing, datadir::Error>,
    /// The address of this machine as other machines see it, if it has one. The argument lists the hosts of
    /// the cluster's members.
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
        listing: &|_| Ok(Listing::default()),
        default_host: &|_| None,
        is_own_host: &|_| false,
        commit: "none",
    };

    /// This machine's files, and no addresses.
    pub const FILES: System<'static> = System {
        read: &|path| std::fs::read(path),
        exists: &Path::exists,
        listing: &server::listing,
        ..System::EMPTY
    };

    /// What a place contains. If its `member` directory exists but cannot be read, the place counts as having
    /// a member that is being replaced, so it is not vacant. Unless another place has a member, a start
    /// therefore chooses the unreadable place, and reports the read error.
    pub(super) fn contents(&self, place: &Directories) -> Contents {
        let dir = place.files();
        let unreadable =
            |_| Contents { is_being_replaced: (self.exists)(dir.member()), ..Contents::default() };
        (self.listing)(&dir).map_or_else(unreadable, |listing| listing.contents())
    }
}

/// The result of loading.
#[derive(Debug)]
pub struct Loaded {
    /// Messages for the log.
    pub notes: Vec<Note>,
    /// What the process does next.
    pub outcome: LoadOutcome,
}

/// What the process does after its settings were read.
#[derive(Debug)]
pub enum LoadOutcome {
    /// Run a member.
    Serve(Box<Config>),
    /// Print the help.
    Help,
    /// Print the version.
    Version,
    /// Log the refusal of a setting, and exit with [`WRONG_SETTING`].
    Refuse(Invalid),
    /// Print an error, and exit.
    Stop {
        /// The text to print to standard error.
        stderr: String,
        /// The exit code.
        code: u8,
    },
}

/// Reads the command line, the environment and, if one is named, the file.
pub fn load(line: &Line, env: &[(String, String)], system: &System) -> Loaded {
    let mut loaded = read(line, env, system);
    if let LoadOutcome::Refuse(Invalid { message, .. }) | LoadOutcome::Stop { stderr: message, .. } =
        &mut loaded.outcome
    {
        *message = secrets::in_message(message);
    }
    loaded
}

fn read(line: &Line, env: &[(String, String)], system: &System) -> Loaded {
    // The cleaned command line, for the log. The warnings from cleaning are dropped here, since
    // `Reading::checked`, which parses all settings, produces them again.
    let args = &cleaned::arguments(&line.words, system, &mut Vec::new());
    let mut notes = Vec::new();
    let configured = Reading::checked(line, env, system, &mut notes).and_then(|mut reading| {
        configure(&mut reading, env, system, &mut notes).map_err(|Invalid { flags, mut message }| {
            if let Some(line) = flags.iter().find_map(|flag| reading.given.line(flag)) {
                message = format!("{}, line {line}: {message}", reading.file);
            }
            Refusal::Flags(Invalid { flags, message })
        })
    });
    let (last, outcome) = match configured {
        Ok((config, starting)) => (vec![running(args), starting], LoadOutcome::Serve(Box::new(config))),
        Err(Refusal::Stop(outcome)) => return Loaded { notes: Vec::new(), outcome },
        Err(Refusal::Flags(invalid)) => (vec![running(args)], LoadOutcome::Refuse(invalid)),
        Err(Refusal::Stray(message)) => (vec![running(args)], LoadOutcome::Refuse(Invalid::new([], message))),
        Err(Refusal::Shadowed(variable)) => {
            let message = "conflicting environment variable is shadowed by corresponding command-line flag \
                           (either unset environment variable or disable flag))";
            let note = Note::new(Level::Fatal, message).text("environment-variable", &variable);
            (vec![note], LoadOutcome::Stop { stderr: String::new(), code: WRONG_SETTING })
        }
    };
    notes.extend(last);
    Loaded { notes, outcome }
}

/// The lines that etcd logs for a refused setting.
pub fn refusal_notes(message: &str) -> Vec<Note> {
    let advertise = (message == UNSET_ADVERTISE).then_some("advertise client URLs are not set");
    let titles = ["failed to verify flags"].into_iter().chain(advertise);
    titles.map(|title| Note::new(Level::Warn, title).text("error", message)).collect()
}

/// Builds the configuration from the values that were read. Also returns the line that etcd logs at the
/// start.
fn configure(
    reading: &mut Reading,
    raw_env: &[(String, String)],
    system: &System,
    notes: &mut Vec<Note>,
) -> Result<(Config, Note), Invalid> {
    let Reading { given, source, env, container, directories, advice, .. } = reading;
    let found = system.contents(directories);
    paths::resolve(given, home(env), system, notes)?;
    // If Cairn runs in place of a container image of etcd, add the settings that this image would have
    // supplied, and get the root password that it would have set.
    let image_password =
        container.as_ref().map(|image| image.complete(given, *source, (&directories.data, found), notes));
    let root_password = image_password.transpose().map_err(|message| Invalid::new([], message))?.flatten();
    let (mut config, starting) = Config::new(given, *source, system, notes)?;
    // The directories are set from the paths and not from the flags' text, since they need not be UTF-8.
    (config.member.data_dir, config.member.wal_dir) = (directories.data.clone(), directories.wal.clone());
    // `advice` is the warning that the member's data are in another place than its settings name.
    notes.extend(advice.iter().map(|advice| Note::new(Level::Warn, advice)));
    config.member.directory_warning = advice.take();
    config.member.root_password = required_password(raw_env)?.or(root_password);
    config.is_vacant = found.is_vacant();
    config.member.volume_warning = container.as_ref().and_then(|image| image.volume_warning(&config.member));
    notes.extend(config.member.volume_warning.iter().map(|warning| Note::new(Level::Warn, warning)));
    config.member.duties.secret = secret::read(given, env, system, notes)?;
    secret::review(&config.member.duties.secret, notes);
    notes.extend(secret::warnings(&config));
    if gates::is_on(&given.text("feature-gates"), "SetMemberLocalAddr") {
        let message = "the feature gate SetMemberLocalAddr has no effect; the operating system chooses the \
            source address of peer connections";
        notes.push(Note::new(Level::Warn, message));
    }
    notes.extend(given.names().filter_map(deprecation).map(|message| Note::new(Level::Warn, message)));
    notes.extend(without_effect(given));
    // A warning if a program that manages etcd appears to supervise this data directory.
    let supervised = server::supervisor_warning(&config.member.data_dir);
    notes.extend(
        supervised
            .map(|warning| Note::new(Level::Warn, &warning).text("manual", "docs/migrate-from-etcd.md")),
    );
    Ok((config, starting))
}

/// Reads `CAIRN_ROOT_PASSWORD`, which must be in effect before any client is served. The value is not
/// cleaned, so that it matches what a client with the same variable sends.
fn required_password(env: &[(String, String)]) -> Result<Option<RootPassword>, Invalid> {
    const VARIABLE: &str = "CAIRN_ROOT_PASSWORD";
    let setup = PasswordSetup { is_required: true, ..PasswordSetup::default() };
    let password =
        env.iter().find(|(name, _)| name == VARIABLE).map(|(_, text)| RootPassword::new(text, setup));
    password.transpose().map_err(|why| Invalid::new([], format!("{VARIABLE}: {why}")))
}

/// Returns a log message for each flag that has no effect, with the reason, and a warning for each list of
/// allowed names that is given but empty.
fn without_effect(given: &Given) -> Vec<Note> {
    let mut notes = Vec::new();
    for flag in given.changed() {
        let reason = match flag.status {
            flags::Status::Accepted(reason) => Some(reason),
            _ => no_effect::reason(flag.name, given),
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

/// The log message with the command line, without secrets.
fn running(args: &[String]) -> Note {
    Note::new(Level::Info, "Running: ").with("args", secrets::in_command_line(args.iter().cloned()))
}
