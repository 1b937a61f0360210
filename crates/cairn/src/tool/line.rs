//! Distinguishes the command line of a command from that of the server, and suggests a command for a line
//! that is neither.

use ctl::{Command, Run};
use go_compat::command::find;
use settings::flags;
use settings::flags::nearest::nearest;

use super::commands::{CAIRN, paths_from};

/// Moves the words that name a command and its subcommands, such as `member add`, in front of the flags.
/// Returns `None` unless the first word that is not a flag names a command.
pub(super) fn names_first(root: &'static Command, line: &[String]) -> Option<Vec<String>> {
    let mut rest = line.to_vec();
    let mut at = next_word(root, &rest, 0)?;
    // A top-level command cannot be abbreviated, since `cairn st` may become another command one day. The
    // exception is `compact` for `compaction`, which etcd's manual uses.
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

/// The subcommand of `family` with this name or abbreviation. If `find` selects none, as for an abbreviation
/// that matches several subcommands, the result is the only match among Cairn's own subcommands, which are
/// those that do not come from etcdctl.
fn subcommand(family: &'static Command, word: &str) -> Option<&'static Command> {
    let mut own =
        family.below.iter().filter(|below| below.name().starts_with(word) && !ctl::is_etcdctl_alias(below));
    let own = own.next().filter(|_| own.next().is_none() && !word.is_empty());
    // `find` returns the path of commands that the words select, beginning with `family`.
    find(family, &[word.to_owned()]).0.get(1).copied().or(own)
}

/// Turns `help member add` into `member add --help`.
pub(super) fn with_help_flag(line: &[String]) -> Vec<String> {
    let Some(at) = next_word(&CAIRN, line, 0).filter(|at| line[*at] == "help") else { return line.to_vec() };
    let names = line[at + 1..].iter().take_while(|word| !word.starts_with('-'));
    names.cloned().chain(["--help".to_owned()]).collect()
}

/// Whether the command passes the rest of the line to another program, as `ctl` and `util` do.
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
        // The flags of `ctl`, `util` and the commands from etcdctl are not collected. So, as in etcdctl,
        // their boolean flags, such as `--cluster`, work only after the command's names.
        commands
            .extend(command.below.iter().filter(|below| !is_program(below) && !ctl::is_etcdctl_alias(below)));
    }
    known.retain(|flag| flag.name == name || flag.short.is_some_and(|letter| name.chars().eq([letter])));
    match known.is_empty() {
        // An unknown short flag is assumed to have its value attached, as in `-wjson`. An unknown long flag
        // is assumed to be followed by its value. If that flag is a typo, the command reports it later.
        true => word.starts_with("--"),
        false => !known.iter().any(|flag| flag.is_switch()),
    }
}

/// The names that other programs use for a command, each with Cairn's equivalent.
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
    // After a flag of the server, the word is more likely a stray value than a command.
    let name = |word: &String| word.trim_start_matches('-').split('=').next().and_then(flags::find);
    if line[..at].iter().any(|word| word.starts_with('-') && name(word).is_some()) {
        return None;
    }
    Some(&line[at])
}

/// Suggests a command for an unknown word. It tries, in order: a synonym, an etcdctl command with that name,
/// a subcommand with that name, and a top-level command with a similar name.
pub(super) fn meant(root: &'static Command, word: &str) -> Option<String> {
    if let Some((_, meant)) = SYNONYMS.iter().find(|(words, _)| words.contains(&word)) {
        return Some((*meant).to_owned());
    }
    if ctl::ETCDCTL.below.iter().any(|command| command.name() == word) {
        return Some(format!("cairn ctl {word}"));
    }
    let mut all = paths_from(root);
    // The subcommands of `dev` are not suggested, since they do not work on a real cluster.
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
    fn flags_may_come_before_and_between_command_names() {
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
            assert_eq!(names_first(&CAIRN, &with_help_flag(&words(line))), Some(words(expected)));
        }
    }

    #[test]
    fn a_server_flags_value_is_not_read_as_a_command() {
        for flag in flags::FLAGS.iter().filter(|flag| !matches!(flag.kind, flags::Kind::Bool)) {
            for dashes in ["-", "--"] {
                let line = format!("{dashes}{} export", flag.name);
                assert_eq!(names_first(&CAIRN, &words(&line)), None, "{line}");
            }
        }
        for line in ["x snapshot", "stat", "-- status"] {
            assert_eq!(names_first(&CAIRN, &words(line)), None, "{line}");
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
