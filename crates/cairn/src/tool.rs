//! Runs the commands of `cairn`, and defines those that need no cluster: etcdutl's, backups, shell completion
//! and the man page.
//!
//! `offline` does the work on files. This module parses arguments and prints results.

mod backup;
mod commands;
mod completion;
mod confirm;
mod dev;
mod files;
pub(crate) mod invocation;
mod line;
mod man_page;
mod migration;
mod print;
mod progress;
mod restore;
mod retry;

use std::path::PathBuf;

use api::ETCD_VERSION;
use ctl::{Call, Failure};
use settings::config::directories::Directories;
use settings::line::{Line, Program};

use crate::offline;
pub(crate) use commands::paths;
use commands::{CAIRN, ETCDCTL_FILES, OWN, connection_flags};
use line::{meant, unknown_word};

/// Runs a command of a tree. Returns what is left to print.
pub(crate) fn run(root: &'static ctl::Command, line: &[String]) -> Result<String, Failure> {
    // The tree `ETCDCTL_FILES` has `snapshot status` and `snapshot restore` under the name `etcdctl`, as in
    // etcd 3.5.
    if std::ptr::eq(root, &*ETCDCTL_FILES) {
        let call = ctl::parse(root, line)?;
        eprintln!("Deprecated: Use `etcdutl {}` instead.", call.full_name());
        for flag in connection_flags().filter(|flag| call.flags.is_given(flag.name)) {
            eprintln!("--{} has no effect, since this command works on a file.", flag.name);
        }
    }
    // etcdutl and etcdctl each have a `defrag`, and `cairn defrag` is etcdutl's. Without --data-dir, the
    // operator probably meant etcdctl's.
    let is_online =
        root.name() == "cairn" && line[0] == "defrag" && !line.iter().any(|word| word.starts_with("--data"));
    let hint = if is_online { "\nTo defragment a running member, use `cairn ctl defrag`." } else { "" };
    ctl::perform(root, line)
        .map_err(|Failure { message, code }| Failure { message: message.map(|why| why + hint), code })
}

/// Explains why the server has refused its arguments. If they look like a mistyped command, and the binary is
/// not called as `etcd`, this reports an unknown command. Otherwise it calls `as_server`, which prints the
/// server's own reason. In both cases it then suggests a similar command, if there is one.
pub(crate) fn explain_refusal(line: &Line, as_server: impl FnOnce()) {
    let is_etcd = line.program == Program::Etcd;
    let line = line.arguments();
    let Some(word) = unknown_word(line) else { return as_server() };
    // The command to suggest. Under the name `etcd`, the binary has only Cairn's own commands.
    let meant = meant(if is_etcd { &OWN } else { &CAIRN }, word);
    let is_command = meant.is_some() || word == line[0] && word.starts_with(char::is_alphabetic);
    if is_command && !is_etcd {
        Failure::from(format!("unknown command {word:?}; `cairn --help` lists the commands")).print();
    } else {
        as_server();
    }
    if let Some(meant) = meant {
        eprintln!("Did you mean {meant}?");
    }
}

impl From<offline::Error> for Failure {
    fn from(error: offline::Error) -> Failure {
        Failure::from(error.to_string())
    }
}

/// The only argument that is not a flag.
fn single_file(call: &Call) -> Result<PathBuf, Failure> {
    match &call.args[..] {
        [file] => Ok(PathBuf::from(file)),
        _ => Err(Failure::args(format!("{} requires exactly one argument", call.full_name()))),
    }
}

/// The files of the member at `--data-dir`, which is required. `wal` is the WAL directory, or empty for the
/// default one.
fn member_files(call: &Call, wal: &str) -> Result<datadir::DataDir, Failure> {
    required(call, &["data-dir"])?;
    let data = Some(call.flags.text("data-dir")).filter(|dir| !dir.is_empty());
    Ok(Directories::of_command(data.unwrap_or("."), wal, "").map_err(|error| error.to_string())?.files())
}

/// Checks that all flags in `names` are given.
///
/// # Errors
/// A flag is missing. The message is that of etcdutl.
fn required(call: &Call, names: &[&str]) -> Result<(), Failure> {
    let missing: Vec<String> =
        names.iter().filter(|name| !call.flags.is_given(name)).map(|name| format!("{name:?}")).collect();
    match missing.is_empty() {
        true => Ok(()),
        false => Err(Failure::from(format!("required flag(s) {} not set", missing.join(", ")))),
    }
}

/// `version`. `cairn` keeps etcdutl's lines, for programs that parse them.
fn version(call: &Call) -> Result<String, Failure> {
    let api = ETCD_VERSION.rsplit_once('.').map_or(ETCD_VERSION, |(api, _)| api);
    let lines = format!("etcdutl version: {ETCD_VERSION}\nAPI version: {api}\n");
    Ok(match call.program() {
        "etcdutl" => lines,
        _ => format!("Cairn Version: {}\n{lines}", env!("CARGO_PKG_VERSION")),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::path::Path;

    use super::commands::ETCDUTL;
    use super::*;

    fn failure(line: &str) -> Failure {
        let line: Vec<String> = line.split(' ').map(str::to_owned).collect();
        ctl::perform(&CAIRN, &line).unwrap_err()
    }

    #[test]
    fn help_is_found_where_cobra_has_it() {
        let help = |root: &'static ctl::Command, line: &str| {
            let line: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            ctl::perform(root, &line).unwrap()
        };
        let restore = help(&ETCDUTL, "snapshot restore --help");
        assert!(restore.contains("\n  etcdutl snapshot restore <file> [flags]\n"), "{restore}");
        assert!(restore.contains("(default \"simple\")\n"), "{restore}");
        for line in ["help snapshot restore", "snapshot help restore", "-h snapshot restore"] {
            assert_eq!(help(&ETCDUTL, line), restore, "{line}");
        }
        assert_eq!(help(&ETCDUTL, ""), help(&ETCDUTL, "--help"));
    }

    #[test]
    fn invalid_restores_are_refused_with_etcds_message_before_files_are_created() {
        let cases = [
            ("snapshot restore", 128, "snapshot restore requires exactly one argument"),
            ("snapshot restore a b", 128, "snapshot restore requires exactly one argument"),
            ("snapshot status", 128, "snapshot status requires exactly one argument"),
            ("snapshot restore f --bump-revision 5", 128, "--mark-compacted required if --revision-bump > 0"),
            ("snapshot restore f --mark-compacted", 128, "--mark-compacted required if --revision-bump > 0"),
            (
                "snapshot restore f --name x",
                1,
                "couldn't find local name \"x\" in the initial cluster configuration",
            ),
            (
                "snapshot restore f --initial-advertise-peer-urls foo",
                1,
                "URL scheme must be http, https, unix, or unixs: foo",
            ),
            (
                "snapshot restore f --initial-cluster default=http://127.0.0.1",
                1,
                "URL address does not have the form \"host:port\": http://127.0.0.1",
            ),
            (
                "snapshot restore f --initial-cluster default=http://localhost:1",
                1,
                "--initial-cluster has default=http://localhost:1 but missing from \
                 --initial-advertise-peer-urls=http://localhost:2380",
            ),
            (
                "snapshot restore f --initial-cluster default=http://localhost:2380,b=http://localhost:2380",
                1,
                "initial cluster b=http://localhost:2380,default=http://localhost:2380 has duplicate url",
            ),
            ("snapshot restore nosuch --data-dir nosuch.etcd", 1, "open nosuch: no such file or directory"),
            ("snapshot status nosuch", 1, "stat nosuch: no such file or directory"),
            ("hashkv nosuch -w yaml", 4, "unsupported output format"),
            ("snapshot status nosuch -w protobuf", 4, "protobuf not supported as output format"),
            ("snapshot", 1, "a command is missing\nRun 'cairn snapshot --help' for usage."),
            (
                "snapshot nosuch x",
                1,
                "unknown command \"nosuch\" for \"cairn snapshot\"\nRun 'cairn snapshot --help' for usage.",
            ),
            ("defrag", 1, "required flag(s) \"data-dir\" not set"),
            ("man --nosuch", 1, "unknown flag: --nosuch\nRun 'cairn man --help' for usage."),
            (
                "defrag --data-dir nosuch",
                1,
                "Failed to defragment etcd data[nosuch] (stat nosuch/member/cairn.redb: no such file or directory)",
            ),
        ];
        for (line, code, message) in cases {
            assert_eq!(failure(line), Failure { message: Some(message.to_owned()), code }, "{line}");
        }
        assert!(!Path::new("nosuch.etcd").exists());
    }
}
