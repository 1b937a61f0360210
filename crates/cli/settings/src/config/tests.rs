//! Runs the scripts in `tests/golden/config*.txt`.
//!
//! A line `cairn …` is the command line, split at blanks, with `''` for an empty argument. Lines `NAME=value`
//! before it are environment variables, and the lines after it are the file `c.yml`. The output is what was
//! printed and logged (`level message fields`), then the exit code, or each setting that differs from its
//! default.
#![allow(clippy::unwrap_used)]

use std::io;
use std::path::Path;

use super::load::{LoadOutcome, Loaded, System, WRONG_SETTING, load, refusal_notes};
use crate::invalid::Invalid;
use crate::line::Line;
use crate::note::Note;

fn loaded(case: &str) -> Loaded {
    let mut env = Vec::new();
    let mut args = None;
    let mut file = String::new();
    for line in case.lines() {
        match (&args, line.split_once('=')) {
            (Some(_), _) => file = file + line + "\n",
            (None, _) if line == "cairn" || line.starts_with("cairn ") => {
                let words = line.split(' ').map(|word| if word == "''" { "" } else { word });
                args = Some(words.map(str::to_owned).collect::<Vec<String>>());
            }
            (None, Some((name, value))) => env.push((name.to_owned(), value.to_owned())),
            (None, None) => panic!("not a case: {line}"),
        }
    }
    let read = |path: &Path| match path.to_str() {
        Some("c.yml") => Ok(file.clone().into_bytes()),
        _ => Err(io::Error::from_raw_os_error(2)),
    };
    let system = System {
        read: &read,
        exists: &|path| path == Path::new("\"there\""),
        default_host: &|_| Some([10, 0, 0, 7].into()),
        is_own_host: &|host| host.starts_with("own"),
        ..System::EMPTY
    };
    load(&Line::read(&args.unwrap(), |_| false), &env, &system)
}

fn run(case: &str) -> String {
    let Loaded { notes, outcome } = loaded(case);
    let mut out: String = notes.iter().filter(|note| !is_always_there(note)).map(show).collect();
    match outcome {
        LoadOutcome::Help | LoadOutcome::Version => out += &format!("{outcome:?}\n"),
        LoadOutcome::Refuse(invalid) => {
            out.extend(refusal_notes(&invalid.message).iter().map(show));
            out += &format!("exit {WRONG_SETTING}\n");
        }
        LoadOutcome::Stop { stderr, code } => {
            out += &stderr.lines().take(2).map(|line| format!("stderr: {line}\n")).collect::<String>();
            out += &format!("exit {code}\n");
        }
        LoadOutcome::Serve(config) => {
            let default = format!("{:#?}", defaults());
            let config_text = format!("{config:#?}");
            out += &difference(&default, &config_text);
            // Only settings that need no network.
            let is_named = config.discovery.srv.is_empty()
                && config.discovery.service.endpoints.is_empty()
                && !config.join.is_on();
            if let (true, Err(message)) = (is_named, config.initial_members(&config.initial_cluster)) {
                out += &format!("a new cluster: {message}\n");
            }
        }
    }
    out
}

/// True for the lines with the command line and with all settings.
fn is_always_there(note: &Note) -> bool {
    ["Running: ", "starting an etcd server"].contains(&note.message.as_str())
}

fn defaults() -> super::Config {
    let system = System::EMPTY;
    match load(&Line::read(&[], |_| false), &[], &system).outcome {
        LoadOutcome::Serve(config) => *config,
        _ => panic!("without flags there is a configuration"),
    }
}

fn show(note: &Note) -> String {
    let fields: String = note.fields.iter().map(|(name, value)| format!(" {name}={value}")).collect();
    format!("{} {}{fields}\n", note.level.name(), note.message)
}

/// The fields of the configuration that differ from the defaults, a line each, those of the member included.
fn difference(default: &str, config: &str) -> String {
    let fields = |text: &str| -> Vec<String> {
        let mut fields: Vec<String> = Vec::new();
        let (_, rest) =
            text.split_once("\n    member: Config {\n        duties: ControllerSettings {\n").unwrap();
        let (duties, rest) = rest.split_once("\n        },\n").unwrap();
        let duties = duties.lines().map(|line| line.strip_prefix("        ").unwrap());
        let (member, rest) = rest.split_once("\n    },\n").unwrap();
        let member = member.lines().map(|line| line.strip_prefix("    ").unwrap());
        for line in duties.chain(member).chain(rest.lines()).filter(|line| *line != "}") {
            let inner = line.strip_prefix("    ").unwrap();
            match fields.last_mut() {
                Some(last) if inner.starts_with([' ', ']', '}', ')']) => {
                    let inner = inner.trim();
                    let blank =
                        if last.ends_with(['[', '(']) || inner.starts_with([']', ')']) { "" } else { " " };
                    *last = format!("{last}{blank}{inner}");
                }
                _ => fields.push(inner.to_owned()),
            }
        }
        fields
    };
    let default = fields(default);
    fields(config)
        .iter()
        .filter(|field| !default.contains(field) && !field.starts_with("peer_tls: "))
        .map(|field| field.trim_end_matches(',').to_owned() + "\n")
        .collect()
}

#[test]
fn the_command_line() {
    testkit::golden::script("tests/golden/command_line.txt", run);
}

#[test]
fn the_environment() {
    testkit::golden::script("tests/golden/environment.txt", run);
}

#[test]
fn the_file() {
    testkit::golden::script("tests/golden/file.txt", run);
}

#[test]
fn one_command_line_for_all_machines() {
    testkit::golden::script("tests/golden/join.txt", run);
}

#[test]
fn invalid_command_lines() {
    testkit::golden::script("tests/golden/validation.txt", run);
}

/// Tests of other crates start members with `server::Config::new`.
#[test]
fn a_member_without_flags_has_the_defaults_of_its_crate() {
    let member = defaults().member;
    let expected = server::Config {
        features: member.features.clone(),
        peer_tls: member.peer_tls.clone(),
        ..server::Config::new("default.etcd".into())
    };
    assert_eq!(format!("{member:#?}"), format!("{expected:#?}"));
}

/// The lines around the refused one have its value too.
#[test]
fn the_refusal_of_a_key_names_its_line() {
    let values = ["prod", "0", "-5", "-5s", "70000", "true", "http://example.com:1", "~/file", "a,a"];
    let mut refused = std::collections::BTreeSet::new();
    for flag in crate::flags::FLAGS
        .iter()
        .filter(|flag| !["discovery-server-name", "initial-cluster-token"].contains(&flag.name))
    {
        for value in values {
            let file = format!(
                "initial-cluster-token: '{value}'\n{}: {value}\ndiscovery-server-name: '{value}'",
                flag.name
            );
            let read = |path: &Path| {
                if path == "c.yml" { Ok(file.clone().into()) } else { (System::EMPTY.read)(path) }
            };
            let system = System { read: &read, is_own_host: &|_| true, ..System::EMPTY };
            let line = Line::read(&["cairn", "--config-file=c.yml"].map(str::to_owned), |_| false);
            // The directories are chosen among several readings of the settings, before the checks.
            if let LoadOutcome::Refuse(invalid) = load(&line, &[], &system).outcome
                && !(["data-dir", "wal-dir", "name"].contains(&flag.name) && value.starts_with('~'))
            {
                assert!(invalid.message.starts_with("c.yml, line 2"), "{file}\n{invalid:?}");
                refused.extend(invalid.flags);
            }
        }
    }
    assert!(refused.len() > 50, "{refused:?}");
}

/// etcd's help lists these flags, but etcd does not accept them.
#[test]
fn removed_flags_are_unknown() {
    use crate::flags::FLAGS;
    let gone: Vec<&str> = FLAGS.iter().filter(|flag| flag.is_gone()).map(|flag| flag.name).collect();
    assert_eq!(gone, ["discovery", "discovery-proxy"]);
    for name in gone {
        let refused = run(&format!("cairn --{name}=''"));
        assert!(
            refused.starts_with(&format!("stderr: flag provided but not defined: -{name}\n")),
            "{refused}"
        );
        assert!(refused.ends_with("exit 2\n"), "{refused}");
        let variable = crate::flags::variable(name);
        let ignore_later_document = run(&format!("{variable}=http://h:1\ncairn --data-dir=x"));
        let message = format!("warn unrecognized environment variable environment-variable={variable:?}\n");
        assert!(ignore_later_document.contains(&message), "{ignore_later_document}");
    }
}

/// The log shows the command line without secrets.
#[test]
fn passwords_are_not_logged() {
    for flags in [
        "--discovery-password=hunter2",
        "-discovery-password hunter2",
        "--discovery-user=ann:hunter2",
        "--discovery-user ann:hunter2",
        "--discovery-user=ann:hunter2 --discovery-password=hunter2",
        "--discovery-token=t --discovery-endpoints=http://ann:hunter2@h:1",
    ] {
        let args: Vec<String> = format!("cairn --data-dir=x {flags}").split(' ').map(str::to_owned).collect();
        let system = System::EMPTY;
        let Loaded { notes, outcome } = load(&Line::read(&args, |_| false), &[], &system);
        assert!(matches!(outcome, LoadOutcome::Serve(_)), "{flags}");
        let log: String = notes.iter().map(show).collect();
        assert!(log.contains("***") && !log.contains("hunter2"), "{log}");
    }
}

#[test]
fn no_address_is_logged_or_refused_with_its_password() {
    let is_address = |name: &&str| {
        name.ends_with("-urls")
            || ["join", "replica-of", "initial-cluster", "discovery-endpoints"].contains(name)
    };
    for name in crate::flags::FLAGS.iter().map(|flag| flag.name).filter(is_address) {
        for url in
            ["http://ann:hunter2@h:1", "http://ann:hunter2@h", "ftp://ann:hunter2@h:1/x", "ann:hunter2@h:1"]
        {
            let value = if name == "initial-cluster" { format!("default={url}") } else { url.to_owned() };
            for case in [
                format!("cairn --{name}={value}"),
                format!("cairn --{name}= {value}"),
                format!("{}={value}\ncairn", crate::flags::variable(name)),
                format!("cairn --config-file=c.yml\n{name}: {value}"),
            ] {
                let Loaded { notes, outcome } = loaded(&case);
                let error = if matches!(outcome, LoadOutcome::Serve(_)) {
                    String::new()
                } else {
                    format!("{outcome:?}")
                };
                let log: String = notes.iter().map(show).chain([error]).collect();
                assert!(!log.contains("hunter2"), "{case}: {log}");
            }
        }
    }
}

#[test]
fn a_near_miss_of_the_backup_key_is_noticed_in_each_source() {
    for case in [
        "ETCD_BACKUP_KEYFILE=/key\ncairn --backup-url=file:///backups",
        "cairn --config-file=c.yml\nbackup-url: file:///backups\nbackup-keyfile: /key",
        "ETCD_BACKUP_KEYFILE=/key\ncairn --config-file=c.yml\nbackup-url: file:///backups",
    ] {
        let LoadOutcome::Serve(config) = loaded(case).outcome else { panic!("{case}") };
        assert!(config.member.backup.unwrap().flags().key.wants_encryption(), "{case}");
    }
}

/// A key may be given by mistake in place of its path, quoted or not.
#[test]
fn a_key_in_the_place_of_its_path_is_not_logged() {
    const KEY: &str = "-----BEGIN PRIVATE KEY-----\nhunter2\n-----END PRIVATE KEY-----\n";
    let words = ["--key-file"].into_iter().chain(KEY.split_whitespace()).map(str::to_owned).collect();
    let variable = ("ETCD_KEY_FILE".to_owned(), KEY.to_owned());
    let system = System::EMPTY;
    for (args, env) in [
        (vec!["--key-file".to_owned(), KEY.to_owned()], vec![]),
        (vec![format!("--key-file={KEY}")], vec![]),
        (words, vec![]),
        (vec![], vec![variable]),
    ] {
        let args: Vec<String> = ["cairn".to_owned()].into_iter().chain(args).collect();
        let Loaded { notes, outcome } = load(&Line::read(&args, |_| false), &env, &system);
        let (LoadOutcome::Stop { stderr, .. } | LoadOutcome::Refuse(Invalid { message: stderr, .. })) =
            outcome
        else {
            panic!("{args:?}")
        };
        let log: String = notes.iter().map(show).chain([stderr]).collect();
        assert!(log.contains("***") && !log.contains("hunter2"), "{log}");
    }
}
