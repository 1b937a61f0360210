//! Tells the line of a command from that of the server, and suggests a command for a line that is neither.

use ctl::{Command, Run};
use go_compat::command::find;
use settings::flags;
use settings::flags::nearest::nearest;

use super::commands::{CAIRN, paths_from};

/// Moves the names of a command in front of the flags. None unless the first word that is no flag names a command.
pub(super) fn arranged(root: &'static Command, line: &[String]) -> Option<Vec<String>> {
    let mut rest = line.to_vec();
    let mut at = next_word(root, &rest, 0)?;
    // Only whole names: `cairn st` may become another command one day. etcd's manual abbreviates this one.
    if rest[at] == "compact" {
        rest[at] += "ion";
    }
    let mut command = root.below.iter().find(|command| command.name() == rest[at])?;
    let mut names = vec![rest.remove(at)];
    while !is_program(command)
        && let Some(next) = next_word(command, &rest, at)
        && let Some(below) = subcommand(command, &rest[next])
    {
        rest.remove(next);
        names.push(below.name().to_owned());
        command = below;
        at = next;
    }
    Some([names, rest].concat())
}

/// The command with this name or abbreviation. etcdctl's commands make no abbreviation of Cairn's own ambiguous.
fn subcommand(family: &'static Command, word: &str) -> Option<&'static Command> {
    let mut own =
        family.below.iter().filter(|below| below.name().starts_with(word) && !ctl::is_borrowed(below));
    let own = own.next().filter(|_| own.next().is_none() && !word.is_empty());
    find(family, &[word.to_owned()]).0.get(1).copied().or(own)
}

/// Turns `help member add` into `member add --help`.
pub(super) fn with_help_flag(line: &[String]) -> Vec<String> {
    let Some(at) = next_word(&CAIRN, line, 0).filter(|at| line[*at] == "help") else { return line.to_vec() };
    let names = line[at + 1..].iter().take_while(|word| !word.starts_with('-'));
    names.cloned().chain(["--help".to_owned()]).collect()
}

fn is_program(command: &Command) -> bool {
    matches!(command.run, Some(Run::Program))
}

/// The position of the first word from `at` on that is neither a flag nor its value.
fn next_word(family: &'static Command, line: &[String], mut at: usize) -> Option<usize> {
    loop {
        let word = line.get(at).filter(|word| *word != "--" && *word != "-")?;
        if !word.starts_with('-') {
            return Some(at);
        }
        at += if needs_value(family, word) { 2 } else { 1 };
    }
}

/// Whether a flag of the server, or of a command in the family, is followed by its value.
fn needs_value(family: &'static Command, word: &str) -> bool {
    let name = word.trim_start_matches('-');
    if name.contains('=') {
        return false;
    }
    if let Some(needs_value) = flags::parse::needs_value(name) {
        return needs_value;
    }
    let mut commands = vec![family];
    let mut known = Vec::from_iter(&ctl::CONNECTION);
    while let Some(command) = commands.pop() {
        known.extend(command.flags.iter().chain(command.shared));
        // As in etcdctl, the switches of its commands follow their names. Its `--cluster` is one.
        commands.extend(command.below.iter().filter(|below| !is_program(below) && !ctl::is_borrowed(below)));
    }
    known.retain(|flag| flag.name == name || flag.short.is_some_and(|letter| name.chars().eq([letter])));
    match known.is_empty() {
        // `-wjson`, or a typo that the command will report.
        true => word.starts_with("--"),
        false => !known.iter().any(|flag| flag.is_switch()),
    }
}

/// What other programs call a command.
const SYNONYMS: [(&[&str], &str); 6] = [
    (&["serve", "server", "start", "run"], "cairn without a command, which starts the server"),
    (&["set"], "cairn put"),
    (&["delete", "remove", "rm"], "cairn del"),
    (&["list"], "cairn ls"),
    (&["dump"], "cairn export"),
    (&["load"], "cairn import"),
];

/// The word in the place of a command, in a line that the server has refused.
pub(super) fn unknown_word(line: &[String]) -> Option<&str> {
    let at = next_word(&CAIRN, line, 0)?;
    // After a flag of the server, the word is rather a stray value.
    let name = |word: &String| word.trim_start_matches('-').split('=').next().and_then(flags::find);
    if line[..at].iter().any(|word| word.starts_with('-') && name(word).is_some()) {
        return None;
    }
    Some(&line[at])
}

/// What an unknown command probably meant: a synonym, a command of a family, or one with a similar name.
pub(super) fn meant(root: &'static Command, word: &str) -> Option<String> {
    if let Some((_, meant)) = SYNONYMS.iter().find(|(words, _)| words.contains(&word)) {
        return Some((*meant).to_owned());
    }
    if ctl::ETCDCTL.below.iter().any(|command| command.name() == word) {
        return Some(format!("cairn ctl {word}"));
    }
    let mut all = paths_from(root);
    // The controls of `dev` are of no use for a real cluster.
    all.retain(|path| path[1].name() != "dev" && path[path.len() - 1].name() == word);
    if let Some(path) = all.first() {
        return Some(ctl::names(path));
    }
    let names = root.below.iter().map(Command::name).chain(["help"]);
    nearest(word, names).map(|name| format!("cairn {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn flags_may_stand_before_and_between_the_names() {
        for (line, expected) in [
            ("--data-dir x snapshot restore f", "snapshot restore --data-dir x f"),
            ("--skip-hash-check snapshot rest f --name a", "snapshot restore --skip-hash-check f --name a"),
            ("-w json hashkv -- f", "hashkv -w json -- f"),
            ("-wjson --yes --to=5 undo /a --exact", "undo -wjson --yes --to=5 /a --exact"),
            ("--user status -w json ctl get k", "ctl --user status -w json get k"),
            ("--endpoint x check cluster", "check cluster --endpoint x"),
            ("-wjson backup --endpoints x --debug now", "backup now -wjson --endpoints x --debug"),
            ("migrate --cacert c cluster", "migrate cluster --cacert c"),
            ("--cluster 1 tenant --prefix list set a", "tenant set --cluster 1 --prefix list a"),
            ("--prefix watch a -- ls -l", "watch --prefix a -- ls -l"),
            ("-w table endpoint --cluster status", "endpoint status -w table --cluster"),
            ("--endpoints x snapshot save f", "snapshot save --endpoints x f"),
            ("snapshot s f", "snapshot status f"),
            ("snapshot sa f", "snapshot save f"),
            ("--endpoints x help member add", "member add --help"),
            ("help lock a -- ls", "lock a --help"),
            ("put help me", "put help me"),
            ("compact 5", "compaction 5"),
            ("backup get now", "backup get now"),
        ] {
            assert_eq!(arranged(&CAIRN, &with_help_flag(&words(line))), Some(words(expected)));
        }
    }

    #[test]
    fn the_value_of_a_servers_flag_is_no_command() {
        for flag in flags::FLAGS.iter().filter(|flag| !matches!(flag.kind, flags::Kind::Bool)) {
            for dashes in ["-", "--"] {
                let line = format!("{dashes}{} export", flag.name);
                assert_eq!(arranged(&CAIRN, &words(&line)), None, "{line}");
            }
        }
        for line in ["x snapshot", "stat", "-- status"] {
            assert_eq!(arranged(&CAIRN, &words(line)), None, "{line}");
        }
    }

    #[test]
    fn an_unknown_command_suggests_another() {
        for (line, expected) in [
            ("membr list", Some("cairn member")),
            ("health", Some("cairn endpoint health")),
            ("--endpoints x rm", Some("cairn del")),
            ("verify", Some("cairn backup verify")),
            ("snapsot", Some("cairn snapshot")),
            ("grpcproxy", Some("cairn grpc-proxy")),
            ("--name a verify", None),
            ("nonsense", None),
        ] {
            let meant = unknown_word(&words(line)).and_then(|word| meant(&CAIRN, word));
            assert_eq!(meant.as_deref(), expected, "{line}");
        }
    }
}
