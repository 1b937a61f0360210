//! The output of `--help` and `--version`. This module's tests also generate the documentation's table of
//! flags.

use std::fmt::Write;

use api::ETCD_VERSION;
use settings::flags::{FLAGS, Kind, Status};
use settings::line::{Line, Program};

/// The commit of the sources, or `none` if it is unknown.
pub(crate) const COMMIT: &str = env!("CAIRN_COMMIT");

/// The first part of `--help`.
const USAGE: &str = "Usage:

  cairn [flags]
    Start the server.

  cairn --version | -v
    Print the version and the commit that it was built from.

  cairn --help
    Print all commands and flags. In a terminal, -h and help print a summary.

  cairn --config-file file
    Start the server with the settings in a YAML file. Other flags and their
    environment variables are ignored. ETCD_CLUSTER_SECRET still applies.

  cairn command
    Run one of these commands. Add --help for its flags.
";

/// The maximum width of `--help`.
const WIDTH: usize = 80;

/// The last part of the short help ([`summary`]).
const MORE_HELP: &str = "
More help:
  cairn COMMAND --help   The subcommands and flags of a command
  cairn --help | less    All commands, and all flags of the server
";

/// The help for a command line. `cairn -h` and `cairn help` on a terminal get the short [`summary`].
/// `--help`, and any help that goes to a pipe, lists all flags, because programs search that output for
/// flags.
pub(crate) fn of(line: &Line, is_terminal: bool) -> String {
    let wants_all = line.arguments().iter().any(|word| word.contains("-help"));
    if line.program == Program::Cairn && is_terminal && !wants_all { summary() } else { full(line.program) }
}

/// The short help, which lists the commands by group. The first groups have a description of each command,
/// and the others only the names.
fn summary() -> String {
    const DESCRIBED_GROUPS: usize = 3;
    let mut text = "Usage:
  cairn [flags]          Start the server, with etcd's flags and variables
  cairn COMMAND [flags]  Run a command, with etcdctl's flags and variables
"
    .to_owned();
    let paths = crate::tool::paths(Program::Cairn);
    for (number, group) in ctl::group::ALL.into_iter().enumerate() {
        // A path is the chain of commands from the root to one runnable command, so `path[1]` is a top-level
        // command.
        let mut commands = Vec::from_iter(paths.iter().map(|path| path[1]).filter(|one| one.group == group));
        commands.dedup_by_key(|command| command.name());
        let _ = writeln!(text, "\n{group}:");
        if number >= DESCRIBED_GROUPS {
            let names = Vec::from_iter(commands.iter().map(|command| command.name())).join(", ");
            text.extend(wrap(&names, WIDTH - 2).iter().map(|line| format!("  {line}\n")));
            continue;
        }
        for command in commands {
            let mut name = command.name();
            for line in wrap(command.short, WIDTH - 10) {
                // The name is printed only on the first line of its description.
                let _ = writeln!(text, "  {:<7} {line}", std::mem::take(&mut name));
            }
        }
    }
    text + MORE_HELP
}

/// The full help, which `--help` prints: all commands, and all flags of the server.
pub(crate) fn full(program: Program) -> String {
    let mut text = USAGE.to_owned();
    let paths = crate::tool::paths(program);
    for group in ctl::group::ALL {
        let _ = writeln!(text, "\n{group}:");
        for path in paths.iter().filter(|path| path[1].group == group) {
            let mut name = ctl::names(&path[1..]);
            for line in wrap(path[path.len() - 1].short, WIDTH - 27) {
                let _ = writeln!(text, "    {:<22} {line}", std::mem::take(&mut name));
            }
        }
    }
    let connection: Vec<String> = ctl::ETCDCTL.shared.iter().map(|flag| format!("--{}", flag.name)).collect();
    let connection = format!(
        "A command that connects to a cluster accepts etcdctl's flags before or after its name, and its ETCDCTL_* variables: {}.",
        connection.join(", ")
    );
    text.extend(["\n".to_owned(), wrap(&connection, WIDTH).join("\n"), "\n".to_owned()]);
    text += "\nThe server's flags follow. Each has an environment variable, such as\n\
             ETCD_DATA_DIR for --data-dir. Flags marked with * are accepted but have no\n\
             effect. Flags marked with - have been removed, as in etcd.\n";
    let mut section = "";
    for flag in FLAGS.iter().filter(|flag| !flag.section.is_empty()) {
        if flag.section != section {
            section = flag.section;
            let _ = writeln!(text, "\n{section}:");
        }
        let mark = match flag.status {
            Status::Active => "",
            Status::Accepted(_) => " *",
            Status::Gone => " -",
        };
        let line = format!("  --{} '{}'{mark}", flag.name, flag.default);
        if line.len() <= WIDTH {
            let _ = writeln!(text, "{line}");
        } else {
            let _ = writeln!(text, "  --{}{mark}", flag.name);
            for line in wrap(&format!("'{}'", flag.default), WIDTH - 4) {
                let _ = writeln!(text, "    {line}");
            }
        }
        for line in wrap(flag.help, WIDTH - 4) {
            let _ = writeln!(text, "    {line}");
        }
    }
    text
}

/// The output of `--version`. etcd's lines come first, for programs that parse them.
pub(crate) fn version() -> String {
    format!(
        "etcd Version: {ETCD_VERSION}\nGit SHA: {COMMIT}\nGo Version: none\nGo OS/Arch: {}/{}\n\
         Cairn Version: {}\n",
        std::env::consts::OS,
        go_arch(),
        env!("CARGO_PKG_VERSION"),
    )
}

/// Go's name for the processor architecture.
fn go_arch() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// A short description of a kind of value.
pub(crate) fn describe_kind(kind: Kind) -> String {
    match kind {
        Kind::Bool => "true or false".to_owned(),
        Kind::Text => "text".to_owned(),
        Kind::Choice(words) => words.join(" or "),
        Kind::Choices(words) => words.join(", "),
        Kind::Unsigned | Kind::Unsigned32 | Kind::Signed | Kind::Millis | Kind::Seconds => {
            "number".to_owned()
        }
        Kind::Duration => "duration".to_owned(),
        Kind::Urls => "URLs".to_owned(),
        Kind::Origins => "origins or *".to_owned(),
        Kind::Gates => "name=true,…".to_owned(),
        Kind::Set | Kind::List => "list".to_owned(),
    }
}

/// Breaks text into lines of at most `width` characters.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.len() + 1 + word.len() <= width => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn reference_page_of_flags_is_current() {
        testkit::golden::file("../../docs/reference/flags.md", &markdown());
    }

    #[test]
    fn help_names_every_flag_and_fits_the_screen() {
        let help = full(Program::Cairn);
        for flag in FLAGS.iter().filter(|flag| !flag.section.is_empty()) {
            let name = format!("  --{}", flag.name);
            let found = help.lines().find(|line| line.split(" '").next() == Some(&name)).unwrap();
            assert_eq!(found.ends_with('-'), flag.is_gone(), "{found}");
        }
        assert_eq!(help.lines().find(|line| line.chars().count() > 80), None);
    }

    #[test]
    fn each_section_appears_once() {
        let mut sections =
            Vec::from_iter(FLAGS.iter().map(|flag| flag.section).filter(|name| !name.is_empty()));
        sections.dedup();
        assert_eq!(std::collections::BTreeSet::from_iter(&sections).len(), sections.len(), "{sections:?}");
    }

    #[test]
    fn help_lists_every_command_and_the_daily_ones_first() {
        let help = full(Program::Cairn);
        let position = |name: &str| help.find(&format!("\n    {name} ")).expect(name);
        assert!(
            ["get", "undo", "replica promote", "backup now", "dev", "gateway start"]
                .map(position)
                .is_sorted()
        );
        for path in crate::tool::paths(Program::Cairn) {
            position(&ctl::names(&path[1..]));
        }
        assert!(["--endpoints", "--cacert", "--user"].iter().all(|flag| help.contains(flag)));
        assert!(help.contains("    member add ") && !full(Program::Etcd).contains("    member add "));
    }

    #[test]
    fn only_a_terminal_gets_the_summary_and_not_for_the_long_flag() {
        let help = |line: &str, is_terminal| {
            of(&Line::read(&Vec::from_iter(line.split(' ').map(str::to_owned)), |_| false), is_terminal)
        };
        let summary = help("cairn -h", true);
        assert_eq!(help("cairn help", true), summary);
        assert!(summary.lines().count() <= 60 && summary.contains("cairn --help"), "{summary}");
        assert_eq!(summary.lines().find(|line| line.chars().count() > 80), None);
        for path in crate::tool::paths(Program::Cairn) {
            assert!(summary.contains(&format!(" {}", path[1].name())), "{}", path[1].name());
        }
        for (line, is_terminal) in [("cairn --help", true), ("cairn -h", false), ("etcd -h", true)] {
            assert!(help(line, is_terminal).contains("\n  --data-dir "), "{line}");
        }
    }

    #[test]
    fn the_first_lines_of_version_are_etcds() {
        let version = version();
        let names: Vec<&str> = version.lines().map(|line| line.split(": ").next().unwrap()).collect();
        assert_eq!(names, ["etcd Version", "Git SHA", "Go Version", "Go OS/Arch", "Cairn Version"]);
        assert!(version.starts_with("etcd Version: 3.7.5\n"));
    }

    const INTRODUCTION: &str = "# Flags

<!-- Generated. To update it: UPDATE_GOLDEN=1 cargo test --workspace --lib --test manual reference_page -->

These are the flags of the server, each with its default or `<the kind of its value>`. They can also be set
[as variables or in a file](configuration.md).
";

    /// The reference page: one Markdown table for each section of `--help`.
    fn markdown() -> String {
        let mut text = INTRODUCTION.to_owned();
        let mut section = None;
        for flag in FLAGS {
            if section.replace(flag.section) != Some(flag.section) {
                let title = if flag.section.is_empty() { "General" } else { flag.section };
                let _ = writeln!(text, "\n## {title}\n\n| Flag | Description |\n|---|---|");
            }
            let status = match flag.status {
                Status::Active => String::new(),
                Status::Accepted(reason) => format!(" **Has no effect:** {reason}."),
                Status::Gone => " **Removed,** as in etcd 3.7.".to_owned(),
            };
            let kind = describe_kind(flag.kind);
            let value = if flag.default.is_empty() { format!("<{kind}>") } else { flag.default.to_owned() };
            let choices = match flag.kind {
                Kind::Choice(words) | Kind::Choices(words) => format!(" Values: {}.", words.join(", ")),
                _ => String::new(),
            };
            let help = flag.help.replace('|', "\\|").replace('<', "&lt;");
            let _ = writeln!(text, "| `--{}={value}` | {help}{choices}{status} |", flag.name);
        }
        text
    }
}
