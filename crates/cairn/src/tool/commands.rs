//! The command trees of `cairn` and `etcdutl`, and the table of the commands that both have.

use std::sync::LazyLock;

use ctl::{Command, Run, group};
use go_compat::flags::{Flag, Kind, flag, switch, text};
use settings::line::Program;

use super::confirm::{DRY_RUN, YES};
use super::{backup, completion, dev, files, man_page, migration, restore, version};
use crate::proxies;

/// All commands of `cairn`.
pub(super) static CAIRN: LazyLock<Command> = LazyLock::new(|| ctl::with_etcdctl(&OWN));

/// Cairn's own commands, without etcdctl's. The binary also offers them when it is called as `etcd`. The
/// flags in `shared` are inherited only by the commands that work on files. The commands that connect to a
/// cluster inherit the connection flags instead; see [`ctl::inherited`].
pub(super) static OWN: LazyLock<Command> = LazyLock::new(|| {
    static SHARED: [Flag; 2] = [WRITE_OUT, flag("timeout", Kind::Duration, "0s", TIMEOUT)];
    // The commands that connect to a cluster, followed by those that work on files.
    let tables = ctl::CLIENTS
        .into_iter()
        .flatten()
        .chain([&deploy::INIT, &deploy::APPLY])
        .chain(&COMMANDS)
        .chain(&PROGRAMS);
    let below = tables.map(|command| Command { ..*command }).chain(proxies::commands());
    Command {
        usage: "cairn",
        short: "An etcd-compatible key-value server",
        shared: &SHARED,
        below: Vec::from_iter(below).leak(),
        ..Command::NONE
    }
});

pub(super) static ETCDUTL: LazyLock<Command> = LazyLock::new(|| {
    static SHARED: [Flag; 2] = [WRITE_OUT, flag("timeout", Kind::Duration, "10s", TIMEOUT)];
    let below = COMMANDS.iter().map(|command| Command { group: "", ..*command });
    Command {
        usage: "etcdutl",
        short: "Works on backups and on the data of stopped members",
        shared: &SHARED,
        below: Vec::from_iter(below).leak(),
        ..Command::NONE
    }
});

/// `snapshot status` and `snapshot restore` under the name `etcdctl`, as in etcd 3.5. They accept and ignore
/// the connection flags, which runbooks often pass.
pub(super) static ETCDCTL_FILES: LazyLock<Command> = LazyLock::new(|| {
    let shared = ETCDUTL
        .shared
        .iter()
        .copied()
        .chain(connection_flags().map(|flag| Flag { is_hidden: true, ..*flag }));
    // The first command of etcdutl is `snapshot`.
    Command { shared: Vec::from_iter(shared).leak(), below: &ETCDUTL.below[..1], ..*ETCDUTL }
});

/// The global flags of etcdctl that etcdutl lacks.
pub(super) fn connection_flags() -> impl Iterator<Item = &'static Flag> {
    ctl::ETCDCTL.shared.iter().filter(|flag| flag.name != WRITE_OUT.name)
}

/// The path from the root to each command that `program` can run. The subcommands of `ctl` are omitted, since
/// `ctl` has its own help.
pub(crate) fn paths(program: Program) -> Vec<Vec<&'static Command>> {
    paths_from(if program == Program::Etcd { &OWN } else { &CAIRN })
}

/// The path from `root` to each runnable command below it. A path is a list of commands, each a subcommand of
/// the previous one.
pub(super) fn paths_from(root: &'static Command) -> Vec<Vec<&'static Command>> {
    fn add(path: &[&'static Command], all: &mut Vec<Vec<&'static Command>>) {
        for command in path[path.len() - 1].below {
            let path = [path, &[command]].concat();
            let is_proxy = proxy::COMMANDS.iter().any(|proxy| proxy.name == command.name());
            // List the commands that do something themselves. A proxy runs only through its subcommand
            // `start`.
            if command.below.is_empty() || command.run.is_some() && !is_proxy {
                all.push(path.clone());
            }
            // Do not descend into the tree of another program, such as `ctl`. Only the root of such a tree
            // has `groups`, the sections of its help.
            if command.groups.is_empty() {
                add(&path, all);
            }
        }
    }
    let mut all = Vec::new();
    add(&[root], &mut all);
    all
}

/// The commands that pass the rest of the command line to etcdctl's or etcdutl's tree.
static PROGRAMS: [Command; 2] = [
    Command {
        usage: "ctl",
        group: group::ETCD,
        short: "Runs an etcdctl command, such as cairn ctl defrag",
        run: Some(Run::Program),
        ..ctl::ETCDCTL
    },
    Command {
        usage: "util",
        group: group::ETCD,
        short: "Runs an etcdutl command",
        run: Some(Run::Program),
        ..Command::NONE
    },
];

const WRITE_OUT: Flag =
    flag("write-out", Kind::Text, "simple", "set the output format (fields, json, simple, table)")
        .with_letter('w');
const TIMEOUT: &str = "time to wait for a running member to exit";

const DATA_DIR: Flag = text("data-dir", "data directory of the member");
const WAL_DIR: Flag = text("wal-dir", "WAL directory of the member, if it is not in the data directory");

/// The commands that both `cairn` and `etcdutl` have.
static COMMANDS: [Command; 11] = [
    Command {
        usage: "snapshot",
        group: group::DATA,
        short: "Restores or inspects a snapshot file",
        below: &[
            Command {
                usage: "restore <file>",
                short: "Restores a snapshot file to a new data directory",
                flags: &RESTORE,
                run: Some(Run::Files(restore::restore)),
                ..Command::NONE
            },
            Command::leaf(
                "status <file>",
                "Prints the hash, revision, key count, size and version of a snapshot file",
                Run::Files(files::status),
            ),
        ],
        ..Command::NONE
    },
    Command {
        usage: "backup",
        group: group::DATA,
        short: "Lists, verifies and reads the backups at a cluster's --backup-url",
        shared: &backup::STORE,
        below: &backup::COMMANDS,
        ..Command::NONE
    },
    Command {
        usage: "restore [<url>]",
        group: group::DATA,
        short: "Restores a data directory to a point in time from the backups at --backup-url",
        flags: &backup::RESTORE,
        run: Some(Run::Files(backup::restore)),
        ..Command::NONE
    },
    Command {
        usage: "defrag",
        group: group::DATA,
        short: "Defragments the database of a stopped member",
        flags: &[DATA_DIR, COMPRESSION],
        run: Some(Run::Files(files::defragment)),
        ..Command::NONE
    },
    Command {
        usage: "hashkv <file>",
        group: group::DATA,
        short: "Prints the KV history hash of a snapshot file or of a stopped member's cairn.redb",
        flags: &[flag("rev", Kind::Int, "0", "highest revision to hash (default: the latest)")],
        run: Some(Run::Files(files::hash)),
        ..Command::NONE
    },
    Command {
        usage: "migrate",
        group: group::DATA,
        short: "Migrates between etcd and Cairn, or checks a target storage version",
        flags: &[
            DATA_DIR,
            text("target-version", "target storage version, such as 3.6"),
            switch("force", "has no effect; accepted for compatibility with etcdutl"),
        ],
        below: &MIGRATE,
        run: Some(Run::Files(migration::check_version)),
        ..Command::NONE
    },
    Command {
        usage: "cert",
        group: group::CLUSTER,
        short: "Generates, lists and revokes certificates for TLS",
        below: &deploy::CERT,
        ..Command::NONE
    },
    dev::DEV,
    Command {
        usage: "version",
        group: group::ABOUT,
        short: "Prints the version",
        run: Some(Run::Files(version)),
        ..Command::NONE
    },
    Command {
        usage: "completion <bash|zsh|fish|powershell>",
        group: group::ABOUT,
        short: "Prints a shell completion script",
        run: Some(Run::Files(completion::print)),
        ..Command::NONE
    },
    Command {
        usage: "man",
        group: group::ABOUT,
        short: "Prints the man page in roff format",
        run: Some(Run::Files(|_| Ok(man_page::page()))),
        ..Command::NONE
    },
];

/// The subcommands of `migrate`, which etcd's etcdutl does not have.
static MIGRATE: [Command; 4] = [
    ctl::MIGRATE_CLUSTER,
    Command {
        usage: "export",
        short: "Converts a stopped member's data for etcd 3.5 or later",
        flags: &[
            DATA_DIR,
            WAL_DIR,
            text("to", "data directory to create for etcd; must be empty or not exist"),
            switch("in-place", "convert the member's own data directory"),
            switch(
                "compact",
                "without a quorum: compact kept history; all members must be stopped and exported",
            ),
            switch("lift-fence", "without a quorum: export a fenced member, which then accepts writes"),
        ],
        run: Some(Run::Files(migration::export)),
        ..Command::NONE
    },
    Command {
        usage: "clean",
        short: "Deletes the old files that were kept when a data directory was converted from or to etcd",
        flags: &[DATA_DIR, WAL_DIR, DRY_RUN, YES],
        run: Some(Run::Files(migration::clean)),
        ..Command::NONE
    },
    ctl::MIGRATE_FINISH,
];

pub(super) const COMPRESSION: Flag =
    text("compression", "compression of the database: none or zstd (default: $ETCD_COMPRESSION)");

/// The flags that both restore commands share: the directories of the new member, and the members of its
/// cluster.
pub(super) const NEW_MEMBER: [Flag; 6] = [
    text("data-dir", "data directory to create (default: <name>.etcd)"),
    text("wal-dir", "WAL directory, absent or empty (default: in the data directory)"),
    flag("name", Kind::Text, "default", "name of the member"),
    flag("initial-cluster", Kind::Text, "default=http://localhost:2380", "members and their peer URLs"),
    flag("initial-cluster-token", Kind::Text, "etcd-cluster", "token of the restored cluster"),
    flag("initial-advertise-peer-urls", Kind::Text, "http://localhost:2380", "peer URLs of the member"),
];

static RESTORE: [Flag; 12] = [
    NEW_MEMBER[0],
    NEW_MEMBER[1],
    text("etcd-wal-dir", "WAL directory of the stopped etcd member whose database file is being restored"),
    NEW_MEMBER[2],
    NEW_MEMBER[3],
    NEW_MEMBER[4],
    NEW_MEMBER[5],
    COMPRESSION,
    switch("skip-hash-check", "accept a file without a SHA-256, such as a copy from a data directory"),
    flag("bump-revision", Kind::Uint, "0", "amount to add to the revision, so that no revision is reused"),
    switch("mark-compacted", "mark earlier revisions as compacted; required with --bump-revision"),
    flag("initial-memory-map-size", Kind::Uint, "0", "has no effect: Cairn does not use mmap"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_of_etcdctl_and_etcdutl_has_a_benchmark_or_a_reason() {
        let table = include_str!("../../../../benches/src/interfaces/commands.txt");
        let lines = table.lines().filter(|line| !line.starts_with('#'));
        let lines: Vec<&str> = lines.filter_map(|line| Some(line.split_once(": ")?.1)).collect();
        let mut missing = Vec::new();
        for (program, root) in [("ctl", &ctl::ETCDCTL), ("utl", &*ETCDUTL)] {
            let paths = paths_from(root);
            assert!(paths.len() > 10, "{program} has only {} commands", paths.len());
            for path in paths {
                let names = path[1..].iter().map(|command| format!("{} ", command.name()));
                let command = format!("{program} {}", names.collect::<String>());
                let covers = |line: &&str| match line.split_once("| reason ") {
                    Some((family, _)) => command.starts_with(family),
                    None => format!("{line} ").starts_with(&command),
                };
                if !lines.iter().any(covers) {
                    missing.push(command);
                }
            }
        }
        assert!(missing.is_empty(), "benches/src/interfaces/commands.txt lacks {missing:?}");
    }
}
