//! `cairn man`: the man page, generated from the table of flags and the subcommands.

use std::fmt::Write;

use ctl::Command;
use settings::flags::{FLAGS, Flag, Kind, Status};

use super::commands::{CAIRN, paths};
use crate::help::describe_kind;

/// The sections before the flags.
const HEAD: &str = r#".SH NAME
cairn \- etcd\-compatible key\-value server
.SH SYNOPSIS
.B cairn
.RI [ flag ...]
.br
.B cairn
.I command
.RI [ flag ...]
.RI [ file ]
.br
.B cairn ctl
.I command
.RI [ flag ...]
.br
.B cairn util
.I command
.RI [ flag ...]
.SH DESCRIPTION
.B cairn
is a key\-value server with etcd's API, including watches and leases. It runs alone or in a cluster. It works with
etcd's clients.
.B cairn ctl
is such a client, with the commands, flags and output of
.BR etcdctl ,
and
.B cairn util
has those of
.BR etcdutl .
When it is invoked through a link with one of these names, the binary behaves like that program.
.PP
A flag is written \-\-flag value, \-\-flag=value, or with one dash; a boolean flag is written \-\-flag or
\-\-flag=false. If a flag is repeated, the last value is used. Flags that are not on the command line are read from the
environment; with \-\-config\-file, only the YAML file is used.
"#;

/// The sections after the commands.
const TAIL: &str = r#".SH ENVIRONMENT
.TP
.B ETCD_*
Each flag has a variable, such as ETCD_DATA_DIR for \-\-data\-dir. Setting both is an error.
.TP
.B NOTIFY_SOCKET
The socket of a service manager, which is notified when the member is ready and when it stops, as required by
systemd's Type=notify.
.SH FILES
.TP
.IB name .etcd
The data directory, unless \-\-data\-dir names another one.
.SH SIGNALS
.TP
.BR SIGTERM ", " SIGINT
Shut down gracefully, within ten seconds.
.SH EXIT STATUS
.TP
.B 0
The member was stopped by a signal, or removed from the cluster.
.TP
.B 1
The member could not start or continue. The last line of the server log gives the reason, such as an invalid setting.
.TP
.B 2
A flag is unknown, or its value cannot be parsed.
.SH SEE ALSO
.BR etcdctl (1)
"#;

/// The page, in roff.
pub(super) fn page() -> String {
    let mut page = format!(".TH CAIRN 1 \"\" \"Cairn {}\"\n{HEAD}.SH FLAGS\n", env!("CARGO_PKG_VERSION"));
    let mut section = "";
    for flag in FLAGS {
        if flag.section != section {
            section = flag.section;
            let _ = writeln!(page, ".SS \"{}\"", roff(section));
        }
        describe(&mut page, flag);
    }
    page += ".SH COMMANDS\n";
    paths(settings::line::Program::Cairn).iter().for_each(|path| command(&mut page, path));
    page += ".SS \"flags of all commands that connect to a cluster\"\n";
    page += "The commands that come from etcdctl do not accept a cluster ID.\n";
    arguments(&mut page, &ctl::CONNECTION);
    page += ".SS \"flags of all commands that work on files\"\n";
    arguments(&mut page, CAIRN.shared);
    page + TAIL
}

/// Appends the entry of a server flag.
fn describe(page: &mut String, flag: &Flag) {
    let value = match flag.kind {
        Kind::Bool => String::new(),
        kind => format!(" \\fI{}\\fP", roff(&describe_kind(kind))),
    };
    let _ = writeln!(page, ".TP\n\\fB\\-\\-{}\\fP{value}\n{}", roff(flag.name), roff(flag.help));
    if !flag.default.is_empty() {
        let _ = writeln!(page, "Default: {}.", roff(flag.default));
    }
    match flag.status {
        Status::Active => {}
        Status::Accepted(reason) => {
            let _ = writeln!(page, "Has no effect: {}.", roff(reason));
        }
        Status::Gone => {
            let _ = writeln!(page, "Removed, as in etcd 3.7.");
        }
    }
}

/// Appends the section of the command at the end of `path`.
fn command(page: &mut String, path: &[&'static Command]) {
    // `path` leads from `cairn` to the command. `inherited` adjusts the `shared` flags of the ancestors to
    // those that this command accepts.
    let path = ctl::inherited(path);
    let Some((command, above)) = path.split_last() else { return };
    let _ = writeln!(page, ".SS \"{} {}\"", roff(&ctl::names(above)), roff(command.usage));
    let _ = writeln!(page, "{}.", roff(command.short));
    arguments(page, command.flags);
    // The root is skipped, because its shared flags have sections of their own at the end of the commands.
    above.iter().skip(1).for_each(|family| arguments(page, family.shared));
}

/// Appends the entries of a command's flags.
fn arguments(page: &mut String, flags: &[go_compat::flags::Flag]) {
    for flag in flags.iter().filter(|flag| !flag.is_hidden) {
        let help = roff(flag.help.trim_end_matches('.'));
        let _ = writeln!(page, ".TP\n\\fB\\-\\-{}\\fP\n{help}.", roff(flag.name));
    }
}

/// Escapes text for roff.
fn roff(text: &str) -> String {
    let text = text.replace('\\', "\\e").replace('-', "\\-").replace('"', "\\(dq");
    let ascii = |letter: char| match letter.is_ascii() {
        true => letter.to_string(),
        false => format!("\\[u{:04X}]", u32::from(letter)),
    };
    let text: String = text.chars().map(ascii).collect();
    // roff reads a line that begins with a dot or an apostrophe as a formatting request.
    if text.starts_with(['.', '\'']) { format!("\\&{text}") } else { text }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn the_man_page_has_every_flag_and_subcommand() {
        let page = page();
        for flag in FLAGS {
            let name = format!("\n\\fB\\-\\-{}\\fP", roff(flag.name));
            assert!(page.contains(&name), "--{} is missing", flag.name);
        }
        for name in [
            "snapshot restore",
            "snapshot status",
            "defrag",
            "hashkv",
            "version",
            "completion",
            "man",
            "gateway start",
            "undo",
            "member list",
        ] {
            assert!(page.contains(&format!("\n.SS \"cairn {name}")), "{name} is missing");
        }
        assert!(page.contains("\n\\fB\\-\\-bump\\-revision\\fP\n"));
    }

    #[test]
    fn the_man_page_escapes_text() {
        assert_eq!(roff(".x -\\ \"y\"…"), "\\&.x \\-\\e \\(dqy\\(dq\\[u2026]");
        let requests = ["TH", "SH", "SS", "TP", "PP", "B", "I", "BR", "RI", "IB", "br"];
        for line in page().lines() {
            let request = line.strip_prefix('.').map(|line| line.split(' ').next().unwrap());
            assert!(request.is_none_or(|request| requests.contains(&request)), "{line}");
            assert!(!line.starts_with('\'') && !line.is_empty(), "{line:?}");
        }
    }
}
