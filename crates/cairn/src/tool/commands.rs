//! The table of subcommands, with their flags. `cairn` and `etcdutl` share it.

use go::flags::{Flag, Flags, Kind, flag, switch, text};

use super::confirm::{DRY_RUN, YES};
use super::{Failure, backup, cert, completion, dev, files, man_page, migration, restore, version};

/// A subcommand, or a family of them.
pub(super) type Command = go::command::Command<Run>;

/// Runs a subcommand and returns what it prints to standard output.
pub(super) type Run = fn(&Call) -> Result<String, Failure>;

/// A parsed command line.
pub(super) struct Call {
    /// The command, behind those above it.
    pub(super) path: Vec<&'static Command>,
    pub(super) flags: Flags,
    /// The arguments that are not flags.
    pub(super) args: Vec<String>,
}

impl Call {
    pub(super) fn command(&self) -> &'static Command {
        self.path.last().copied().unwrap_or(&CAIRN)
    }

    /// `cairn` or `etcdutl`.
    pub(super) fn program(&self) -> &'static str {
        self.path.first().map_or("", |root| root.name())
    }

    /// The name of the command, such as `snapshot restore`.
    pub(super) fn name(&self) -> String {
        self.path.iter().skip(1).map(|command| command.name()).collect::<Vec<_>>().join(" ")
    }
}

pub(super) static CAIRN: Command = Command {
    usage: "cairn",
    short: "Works on backups and on the data of stopped members",
    shared: &[WRITE_OUT, flag("timeout", Kind::Duration, "0s", TIMEOUT)],
    below: &COMMANDS,
    ..Command::NONE
};

pub(super) static ETCDUTL: Command = Command {
    usage: "etcdutl",
    shared: &[WRITE_OUT, flag("timeout", Kind::Duration, "10s", TIMEOUT)],
    ..CAIRN
};

const WRITE_OUT: Flag =
    flag("write-out", Kind::Text, "simple", "set the output format (fields, json, simple, table)")
        .with_letter('w');
const TIMEOUT: &str = "time to wait for a running member to exit";

const DATA_DIR: Flag = text("data-dir", "data directory of the member");
const WAL_DIR: Flag = text("wal-dir", "WAL directory of the member, if it is not in the data directory");

static COMMANDS: [Command; 11] = [
    Command {
        usage: "snapshot",
        short: "Restores or inspects a snapshot file",
        below: &[
            Command {
                usage: "restore <file>",
                short: "Restores a snapshot file to a new data directory",
                flags: &RESTORE,
                run: Some(restore::restore),
                ..Command::NONE
            },
            Command::leaf(
                "status <file>",
                "Prints the hash, revision, key count, size and version of a snapshot file",
                files::status,
            ),
        ],
        ..Command::NONE
    },
    Command {
        usage: "backup",
        short: "Lists, verifies and reads the backups at a cluster's --backup-url",
        shared: &backup::STORE,
        below: &backup::COMMANDS,
        ..Command::NONE
    },
    Command {
        usage: "restore [<url>]",
        short: "Restores a data directory to a point in time from the backups at --backup-url",
        flags: &backup::RESTORE,
        run: Some(backup::restore),
        ..Command::NONE
    },
    Command {
        usage: "defrag",
        short: "Defragments the database of a stopped member",
        flags: &[DATA_DIR],
        run: Some(files::defragment),
        ..Command::NONE
    },
    Command {
        usage: "hashkv <file>",
        short: "Prints the KV history hash of a snapshot file or of a stopped member's cairn.redb",
        flags: &[flag("rev", Kind::Int, "0", "highest revision to hash (default: the latest)")],
        run: Some(files::hash),
        ..Command::NONE
    },
    Command {
        usage: "migrate",
        short: "Migrates between etcd and Cairn, or checks a target storage version",
        flags: &[
            DATA_DIR,
            text("target-version", "target storage version, such as 3.6"),
            switch("force", "has no effect; accepted for compatibility with etcdutl"),
        ],
        below: &MIGRATE,
        run: Some(migration::check_version),
        ..Command::NONE
    },
    Command {
        usage: "cert",
        short: "Generates a CA and certificates for testing TLS",
        below: &cert::KINDS,
        ..Command::NONE
    },
    dev::DEV,
    Command { usage: "version", short: "Prints the version", run: Some(version), ..Command::NONE },
    Command::leaf(
        "completion <bash|zsh|fish|powershell>",
        "Prints a shell completion script",
        completion::print,
    ),
    Command::leaf("man", "Prints the man page in roff format", |_| Ok(man_page::page())),
];

/// What etcdutl does not have. `cluster` and `finish` are clients of a running cluster, which `main` handles.
static MIGRATE: [Command; 4] = [
    Command::leaf(
        "cluster",
        "Migrates a running cluster from etcd to Cairn or back, one member at a time",
        |_| Err(Failure::args("call it as `cairn migrate cluster`, with all flags behind that")),
    ),
    Command {
        usage: "export",
        short: "Converts a stopped member's data for etcd 3.5 or later",
        flags: &[
            DATA_DIR,
            WAL_DIR,
            text("to", "data directory to create for etcd; must be empty or not exist"),
            switch("in-place", "convert the member's own data directory"),
        ],
        run: Some(migration::export),
        ..Command::NONE
    },
    Command {
        usage: "clean",
        short: "Deletes the previous server's files that a migration has kept",
        flags: &[DATA_DIR, WAL_DIR, DRY_RUN, YES],
        run: Some(migration::clean),
        ..Command::NONE
    },
    Command::leaf("finish", "Finishes a migration from etcd by raising the cluster version", |_| {
        Err(Failure::args("call it as `cairn migrate finish`, with all flags behind that"))
    }),
];

/// Where a member that is made from a backup is to be, and which members its cluster has.
pub(super) const NEW_MEMBER: [Flag; 6] = [
    text("data-dir", "data directory to create (default: <name>.etcd)"),
    text("wal-dir", "WAL directory to create (default: in the data directory)"),
    flag("name", Kind::Text, "default", "name of the member"),
    flag("initial-cluster", Kind::Text, "default=http://localhost:2380", "members and their peer URLs"),
    flag("initial-cluster-token", Kind::Text, "etcd-cluster", "token of the restored cluster"),
    flag("initial-advertise-peer-urls", Kind::Text, "http://localhost:2380", "peer URLs of the member"),
];

static RESTORE: [Flag; 11] = [
    NEW_MEMBER[0],
    NEW_MEMBER[1],
    text("etcd-wal-dir", "if the file is a stopped etcd's database: that etcd's --wal-dir"),
    NEW_MEMBER[2],
    NEW_MEMBER[3],
    NEW_MEMBER[4],
    NEW_MEMBER[5],
    switch("skip-hash-check", "accept a file without a SHA-256, such as a copy from a data directory"),
    flag("bump-revision", Kind::Uint, "0", "amount to add to the revision, so that none is reused"),
    switch("mark-compacted", "mark earlier revisions as compacted; required with --bump-revision"),
    flag("initial-memory-map-size", Kind::Uint, "0", "has no effect: Cairn does not use mmap"),
];
