//! Draws settings and commands, and writes each in all equivalent ways.
//!
//! These released differences are left out:
//!
//! - A file needs no `advertise-client-urls`, accepts `discovery-fallback: proxy`, and prefixes an error with
//!   its line.
//! - As in etcd, `discovery-srv-name` clears the default of `initial-cluster`, except in a file.
//! - Values in a file are quoted here, since YAML has its own rules for bare words.
//! - A variable or key of a feature that is off is ignored with a warning, but its flag is refused or
//!   reported.
//! - Commands need two dashes. etcdctl's own flags follow the names of the command, and `etcd` lacks
//!   etcdctl's commands.
//! - `--prefix` is a switch of some commands and has a value in others, so before a command that value needs
//!   `=`.
#![allow(clippy::unwrap_used)]

use go_compat::command::known;
use go_compat::flags::Kind as CommandKind;
use settings::config::load::{LoadOutcome, System, load};
use settings::flags::{FLAGS, Flag, IGNORED, Kind};
use testkit::{Random, seeds};

use super::*;
use crate::tool::commands::paths_from;

const TEXTS: &str = "/var/lib/etcd /var/lib/cairn /var/lib/etcd/ /usr/bin/etcdctl a/etcdutl unix:///run/etcd etcd cairn etcdctl \
                     help dev ctl util snapshot status restore start gateway get compact version a=b ../x";
const SERVERS: [&str; 6] =
    ["cairn", "/usr/bin/etcd", "etcd-3.7", "./cairn", "cairn etcd", "cairn /usr/local/bin/etcd"];

fn words(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}

fn value(flag: &Flag, random: &mut Random) -> String {
    let choices = match flag.kind {
        _ if flag.name == "discovery-fallback" => "exit",
        Kind::Bool => "true false",
        Kind::Text | Kind::Set | Kind::List => TEXTS,
        Kind::Choice(all) | Kind::Choices(all) => random.pick(all),
        Kind::Unsigned | Kind::Unsigned32 | Kind::Signed | Kind::Millis | Kind::Seconds => "1 10 5000",
        Kind::Duration => "7s 1h30m",
        Kind::Urls => "http://127.0.0.1:7 unix:///run/etcd http://0.0.0.0:8,http://[::1]:9",
        Kind::Origins => "* http://a:1",
        Kind::Gates => "InitialCorruptCheck=true",
    };
    random.pick(&words(choices))
}

/// A flag with its value, with `=` or apart.
fn spelled(flag: String, value: &str, is_switch: bool, is_joined: bool) -> Vec<String> {
    match (is_joined, is_switch) {
        (false, true) if value == "true" => vec![flag],
        (false, false) => vec![flag, value.to_owned()],
        _ => vec![format!("{flag}={value}")],
    }
}

/// The configuration or the error. None if a setting is ignored because its feature is off.
fn served(words: &[String], env: &[(String, String)], file: &str) -> Option<Result<String, String>> {
    let Invocation { line, action: Action::Serve } = Invocation::read(words, |_| false) else {
        panic!("{words:?} is taken for a command");
    };
    let read = |path: &Path| if path == "/etc/etcd" { Ok(file.into()) } else { (System::EMPTY.read)(path) };
    let loaded = load(&line, env, &System { read: &read, ..System::EMPTY });
    if loaded.notes.iter().any(|note| note.message == "ignoring a setting that has no effect") {
        return None;
    }
    Some(match loaded.outcome {
        // That field is set later, and its default differs each time.
        LoadOutcome::Serve(config) => {
            Ok(format!("{config:?}").replace(&format!("{:?}", config.member.peer_tls), ""))
        }
        outcome => {
            let error = match outcome {
                LoadOutcome::Refuse(invalid) => invalid.message,
                other => format!("{other:?}"),
            };
            let in_file = error.strip_prefix("/etc/etcd, line ").and_then(|rest| rest.split_once(": "));
            Err(in_file.map_or(&*error, |(_, error)| error).to_owned())
        }
    })
}

#[test]
fn all_spellings_of_settings_give_one_configuration() {
    let named = |name| settings::flags::find(name).unwrap();
    let table = Vec::from_iter(FLAGS.iter().filter(|flag| !flag.is_gone() && !flag.section.is_empty()));
    let mut valid = 0;
    let sample = seeds::each(0..10 * table.len() as u64, |seed| {
        let random = &mut Random::new(seed);
        let usual = named(random.pick(&["data-dir", "wal-dir", "name"]));
        let mut flags = vec![
            table[seed as usize % table.len()],
            random.pick(&table),
            usual,
            named("advertise-client-urls"),
        ];
        if flags.iter().any(|flag| flag.name == "discovery-srv-name") {
            flags.push(named("initial-cluster"));
        }
        flags.sort_by_key(|flag| flag.name);
        flags.dedup_by_key(|flag| flag.name);
        let mut drawn = Vec::from_iter(flags.into_iter().map(|flag| (flag, value(flag, random))));
        let mut ways = Vec::new();
        for _ in 0..drawn.len() {
            drawn.rotate_left(1);
            for (dashes, is_joined) in [("--", false), ("--", true), ("-", false), ("-", true)] {
                let flags = drawn.iter().flat_map(|(flag, value)| {
                    spelled(
                        format!("{dashes}{}", flag.name),
                        value,
                        matches!(flag.kind, Kind::Bool),
                        is_joined,
                    )
                });
                ways.push((words(random.pick(&SERVERS)).into_iter().chain(flags).collect(), Vec::new()));
            }
        }
        ways.push((
            words("cairn"),
            drawn.iter().map(|(flag, value)| (flag.variable(), value.clone())).collect(),
        ));
        ways.push((words("cairn --config-file=/etc/etcd"), Vec::new()));
        ways.push((words("etcd"), vec![("ETCD_CONFIG_FILE".to_owned(), "/etc/etcd".to_owned())]));
        let file = String::from_iter(drawn.iter().map(|(flag, value)| format!("{}: {value:?}\n", flag.name)));
        let expected = served(&ways[0].0, &[], "").unwrap();
        valid += u64::from(expected.is_ok());
        for (line, env) in &ways {
            if let Some(found) = served(line, env, &file) {
                assert_eq!(found, expected, "{line:?} {env:?}\n{file}");
            }
        }
    });
    sample.reached("valid settings", valid, 500);
}

#[test]
fn all_spellings_of_a_command_give_one_call() {
    let trees: [(&Command, &[&str]); 5] = [
        (&CAIRN, &["cairn", "/opt/cairn-1", "etcd cairn"]),
        (&OWN, &["cairn", "etcd", "cairn /bin/etcd"]),
        (&ETCDUTL, &["etcdutl", "etcdutl-3.7", "cairn util", "etcd /bin/etcdutl"]),
        (&ETCDCTL, &["etcdctl", "/bin/etcdctl-3.7", "cairn ctl", "cairn etcdctl"]),
        (&ETCDCTL_FILES, &["etcdctl", "etcdctl3", "cairn ctl"]),
    ];
    seeds::each(0..40, |seed| {
        let random = &mut Random::new(seed);
        for (root, programs) in trees {
            let is_ordinary = |top: &Command| {
                !matches!(top.run, Some(ctl::Run::Program)) && !["completion", "help"].contains(&top.name())
            };
            for path in paths_from(root).iter().filter(|path| is_ordinary(path[1])) {
                check_command(path, programs, random);
            }
        }
    });
}

fn check_command(path: &[&'static Command], programs: &[&str], random: &mut Random) {
    let command = path[path.len() - 1];
    let names = words(&ctl::names(&path[1..]));
    let path = ctl::inherited(path);
    let all = known(&path);
    let name = random.pick(&all[..all.len() - 1]).name;
    let flag = all.iter().find(|flag| flag.name == name).unwrap();
    let value = random.pick(&words(match flag.kind {
        CommandKind::Bool => "true false",
        CommandKind::Text | CommandKind::Words => TEXTS,
        CommandKind::Duration => "7s",
        CommandKind::Int | CommandKind::Uint | CommandKind::Uint32 => "7",
    }));
    let args = Vec::from_iter(
        (command.usage.contains('<') && command.below.is_empty()).then(|| random.pick(&words(TEXTS))),
    );
    let is_etcdctls = path[0].name() == "etcdctl" || ctl::is_etcdctl_alias(command);
    let is_global = path[0].shared.iter().any(|global| global.name == name);
    let bare = [&names[..], &args].concat();
    for at in if is_etcdctls && !is_global { names.len() } else { 0 }..=bare.len() {
        for is_joined in [name == "prefix" && !flag.is_switch() && at < names.len(), true] {
            let flag = spelled(format!("--{name}"), &value, flag.is_switch(), is_joined);
            let line = [&words(random.pick(programs))[..], &bare[..at], &flag, &bare[at..]].concat();
            let Action::Command(root, words) = Invocation::read(&line, |_| false).action else {
                panic!("{line:?} is taken for a server");
            };
            let call = ctl::parse(root, &words).unwrap_or_else(|failure| panic!("{line:?}: {failure:?}"));
            assert_eq!((call.full_name(), &call.args), (names.join(" "), &args), "{line:?}");
            assert_eq!(call.flags.each(name), [&value], "{line:?}");
        }
    }
}

#[test]
fn a_switch_of_an_older_etcd_has_no_value() {
    for switch in IGNORED.into_iter().chain(["experimental-initial-corrupt-check", "debug"]) {
        let config = served(&words(&format!("etcd --{switch} --name dev")), &[], "").unwrap().unwrap();
        assert!(config.contains("dev.etcd"), "{switch}");
    }
}

#[test]
fn etcdctl_keeps_its_abbreviations() {
    let Action::Command(root, line) = etcdctl(&words("snapshot s file")) else { panic!("no command") };
    assert_eq!(ctl::parse(root, &line).unwrap().name, "save");
}
