//! Collects the values of flags from their sources, and finds the directories that they name.
//!
//! The sources have etcd's precedence. With `--config-file` (or `ETCD_CONFIG_FILE`) only the file and
//! [`PROTECTIONS`] count. Otherwise flags override `ETCD_*` variables, and a variable whose flag is also
//! given is an error.

use std::path::Path;

use datadir::Data;

use super::directories::{self, Directories, Places};
use super::image::Container;
use super::load::{LoadOutcome, System};
use super::misread::{self, Misreading};
use super::{Source, backups, cleaned, secret, strays, yaml};
use crate::flags::{self, Given, Value, parse};
use crate::invalid::Invalid;
use crate::line::Line;
use crate::note::{Level, Note};

/// The exit code for a flag that does not exist or does not parse. Service managers do not restart the member
/// then.
const WRONG_FLAG: u8 = 2;

/// Cairn's flags that still apply when a configuration file is used. Ignoring one would upload unencrypted
/// backups, leave the peer port unprotected, or convert etcd's data.
const PROTECTIONS: [&str; 3] = ["backup-key-file", secret::FILE, "no-takeover"];

/// The settings of a start, before they are checked.
pub(super) struct Reading<'a> {
    pub given: Given,
    pub source: Source,
    /// The path of the configuration file, or empty.
    pub file: String,
    /// The cleaned environment.
    pub env: Vec<(String, String)>,
    /// Set if the member runs in the container image, which can be a replacement for Bitnami's etcd image.
    pub container: Option<Container<'a>>,
    pub directories: Directories,
    /// The warning to log if `directories` are not the ones that the settings name.
    pub advice: Option<String>,
    /// Where earlier releases would have put the member instead.
    misread: Vec<(Directories, Misreading)>,
}

/// Why no member starts.
pub(super) enum Refusal {
    /// The command line requests the help or the version, or has a flag that does not parse.
    Stop(LoadOutcome),
    /// An argument is not a flag. Has the message.
    Stray(String),
    /// An invalid setting.
    Flags(Invalid),
    /// A variable whose flag is also given.
    Shadowed(String),
}

/// Converts a message that concerns no single flag, or that already names its line in the file.
impl From<String> for Refusal {
    fn from(message: String) -> Self {
        Refusal::Flags(Invalid::new([], message))
    }
}

impl<'a> Reading<'a> {
    /// Reads a command line and the environment. Refuses them if an earlier release interpreted them
    /// differently, and has left a member in another place.
    pub(super) fn checked(
        line: &Line,
        env: &'a [(String, String)],
        system: &'a System<'a>,
        notes: &mut Vec<Note>,
    ) -> Result<Self, Refusal> {
        let reading = Self::of(line, env, system, notes);
        let (named, mut places) = match &reading {
            Ok(reading) => (Some(&reading.directories), reading.misread.clone()),
            // These errors can come from a first argument that early releases dropped. `misread::check` still
            // runs, because an operator who only corrected the error could start an empty member.
            Err(Refusal::Stray(_) | Refusal::Shadowed(_)) => (None, Vec::new()),
            Err(Refusal::Stop(_) | Refusal::Flags(_)) => return reading,
        };
        // Releases up to 0.5.0 dropped a first argument that ends like a program's name. Read the line as
        // they did, to find the places that they would have used.
        if let Some(Ok(earlier)) = line.misread().map(|line| Self::of(&line, env, system, &mut Vec::new())) {
            let how = Misreading::FirstArgument {
                name: line.words[1].split('=').next().unwrap_or_default().to_owned(),
                has_hidden_password: earlier.container.as_ref().is_some_and(Container::ignores_password),
            };
            let all = earlier.misread.into_iter().map(|(place, _)| place);
            // Places that still hold etcd's data are skipped. An earlier release would have converted that
            // data, so no such release has run there.
            let all = [earlier.directories]
                .into_iter()
                .chain(all)
                .filter(|place| system.contents(place).data != Data::Etcd);
            places.extend(all.map(|place| (place, how.clone())));
        }
        misread::check(named, places, system)?;
        reading
    }

    fn of(
        line: &Line,
        env: &'a [(String, String)],
        system: &'a System<'a>,
        notes: &mut Vec<Note>,
    ) -> Result<Self, Refusal> {
        let container = Container::of(line, env, system);
        let mut env = env.to_vec();
        env.retain(|(name, _)| container.is_none() || !Container::reads(name));
        let clean = |system: &System, notes: &mut Vec<Note>| {
            (cleaned::arguments(&line.words, system, notes), cleaned::environment(&env, system, notes))
        };
        // The cleaned arguments and the cleaned environment.
        let current = clean(system, notes);
        let (mut given, source, file) = from_sources(&current.0, &current.1, system, notes)?;
        let mut all = vec![Directories::given(&given)];
        // The directories under another version of the arguments and the environment, if that version differs
        // and is valid.
        let read = |other: (Vec<String>, Vec<(String, String)>)| {
            let sources =
                (other != current).then(|| from_sources(&other.0, &other.1, system, &mut Vec::new()));
            Some(Directories::given(&sources?.ok()?.0))
        };
        // Two other readings can lead to other directories. First, a value is left uncleaned if a file with
        // that exact name exists, and the file may not have existed at an earlier start. `System::EMPTY`,
        // which has no files, reproduces that start. Second, etcd cleans nothing.
        all.extend(read(clean(&System::EMPTY, &mut Vec::new())));
        let uncleaned = read((line.words.clone(), env));
        // In a container: whether Bitnami's image would use its own data directory instead of the one in the
        // settings.
        let image = container.as_ref().map(|container| container.may_use_bitnamis_directory(&given, source));
        let Places { chosen: directories, advice, misread } =
            directories::resolve(&all, uncleaned, home(&current.1), image, system)?;
        notes.extend(
            directories
                .nearby_member_warning(&given.text("name"), system)
                .map(|text| Note::new(Level::Warn, &text)),
        );
        if directories != all[0] {
            let text = |path: &Path| Value::Text(path.display().to_string());
            given.put("data-dir", text(&directories.data));
            given.put("wal-dir", text(directories.wal.as_deref().unwrap_or(Path::new(""))));
        }
        Ok(Reading { given, source, file, env: current.1, container, directories, advice, misread })
    }
}

/// The value of `HOME`.
pub(super) fn home(env: &[(String, String)]) -> Option<&str> {
    env.iter().find(|(name, _)| name == "HOME").map(|(_, home)| home.as_str())
}

/// Returns the values, their source, and the path of the file. `words` begin with the program's name.
fn from_sources(
    words: &[String],
    env: &[(String, String)],
    system: &System,
    notes: &mut Vec<Note>,
) -> Result<(Given, Source, String), Refusal> {
    let mut given = match parse::arguments(words.get(1..).unwrap_or_default(), notes) {
        Err(message) => Err(Refusal::Stop(LoadOutcome::Stop { stderr: message + "\n", code: WRONG_FLAG })),
        Ok(parse::Parsed::Help) => Err(Refusal::Stop(LoadOutcome::Help)),
        Ok(parse::Parsed::Flags { stray: Some(stray), .. }) => Err(Refusal::Stray(stray_message(&stray))),
        Ok(parse::Parsed::Flags { given, .. }) if given.bool("version") => {
            Err(Refusal::Stop(LoadOutcome::Version))
        }
        Ok(parse::Parsed::Flags { given, .. }) => Ok(given),
    }?;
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
        // Drop the variables of start scripts that have the name of one of Cairn's flags only by coincidence.
        let env = strays::without_variables(&flag_variables(env, notes), &given, notes);
        parse::environment(&mut given, &env, notes).map_err(|error| match error {
            parse::EnvError::Shadowed(variable) => Refusal::Shadowed(variable),
            parse::EnvError::Invalid(invalid) => Refusal::Flags(invalid),
        })?;
        Source::CommandLine
    } else {
        let bytes = (system.read)(Path::new(&file))
            .map_err(|error| format!("open {file}: {}", go_compat::system_words(&error)))?;
        let of_file = yaml::read(&file, &bytes, notes)?;
        given = with_protections(of_file, &given, env, notes);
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
    Ok((given, source, file))
}

fn stray_message(stray: &str) -> String {
    match stray {
        "gateway" | "grpc-proxy" => format!("{stray} has to come before all flags"),
        _ => format!("{stray:?} is not a valid flag"),
    }
}

/// Takes the [`PROTECTIONS`] that the configuration file lacks from the command line or the environment.
/// Warns that all other flags and variables are ignored.
fn with_protections(mut file: Given, line: &Given, env: &[(String, String)], notes: &mut Vec<Note>) -> Given {
    let value_of = |variable: &str| env.iter().find(|(name, value)| name == variable && !value.is_empty());
    let mut used = vec!["config-file"];
    for flag in PROTECTIONS.map(Given::flag) {
        let is_set = file.changed().any(|set| set.name == flag.name)
            || flag.name == secret::FILE && value_of(secret::VARIABLE).is_some();
        let of_line = line.has(flag.name).then(|| line.value(flag));
        let value = of_line.or_else(|| flag.parse(&value_of(&flag.variable())?.1).ok());
        if let Some(value) = value.filter(|_| !is_set) {
            file.set(flag, value);
            used.push(flag.name);
        }
    }
    // `ETCD_BACKUP_KEY_FILE` applies even with a configuration file, so a misspelling of it must be detected
    // here too.
    let key_variable = flags::variable("backup-key-file");
    let is_near_miss = |name: &str| name != key_variable && backups::is_meant_as_key_file(name);
    let variables = env.iter().map(|(name, _)| name).filter(|name| name.starts_with("ETCD_"));
    notes.extend(variables.filter(|name| is_near_miss(name)).map(|name| parse::unrecognized(name)));
    let flags = line.names().filter(|name| !used.contains(name)).map(|name| format!("--{name}"));
    let others = flags::FLAGS.iter().filter(|flag| !used.contains(&flag.name)).map(flags::Flag::variable);
    let names: Vec<String> = flags.chain(others.filter(|variable| value_of(variable).is_some())).collect();
    if !names.is_empty() {
        let message = "ignoring flags and environment variables because a configuration file is used; move \
            these settings into the file";
        notes.push(Note::new(Level::Warn, message).with("passed-over", names));
    }
    file
}

/// The environment without two variables that set no flag: the cluster secret, and `ETCD_VERSION`. Some
/// images set the latter for their own use, and it would be mistaken for `--version`.
fn flag_variables(env: &[(String, String)], notes: &mut Vec<Note>) -> Vec<(String, String)> {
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
