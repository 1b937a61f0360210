//! The commands of `cairn` for operators, such as `status`, `log` and `undo`. They have etcdctl's flags and environment, but they are
//! not commands of etcdctl, whose set of commands stays as it is.
//!
//! | module | what it does |
//! |---|---|
//! | `cluster` | connects to the named cluster, checks its identity, and knows whether answers are current |
//! | `survey` | finds all members by their IDs, and whatever else the endpoints lead to |
//! | `landmark` | recognizes the cluster's history on a new connection |
//! | `twins` | tells apart clusters that have the same IDs |
//! | `moment` | revisions and times in flags |
//! | `scope`, `roots` | the keys that a prefix and the selecting flags name; an API server's `--etcd-prefix` |
//! | `sheet`, `shell` | prints tables, keys and sizes; prints commands for pasting |
//! | `plan`, `quota`, `consent`, `write`, `revisions` | plans changes to keys, checks their size, asks, writes them, and records when |
//! | `keys` | `put`, `del`, `watch`, `ls`, `export` and `import` |
//! | `overview` | `status`: all members on one screen |
//! | `replicas`, `promote` | the tree of replicas in `status`; `replica promote` |
//! | `backup_now` | `backup now`: a full backup by the leader |
//! | `top` | `top`: the busiest keys, clients and methods |
//! | `budget` | the memory budgets, for `status` and `top` |
//! | `usage` | `du` and `find`: keys by size and by name |
//! | `log` | `log`: who changed what |
//! | `versions` | `history` and `get` |
//! | `differences` | `diff` |
//! | `undo` | `undo`: puts keys back |
//! | `tenant` | `tenant`: prefixes with a quota |
//! | `trial` | `check cluster`: tests a running cluster |
//! | `linearizability` | `check linearizability`: a Jepsen-style test |

pub(crate) mod backup_now;
mod budget;
mod cluster;
mod consent;
mod differences;
pub(crate) mod keys;
mod landmark;
pub(crate) mod linearizability;
mod log;
mod moment;
mod overview;
mod plan;
mod promote;
mod quota;
mod replicas;
mod revisions;
mod roots;
mod scope;
pub(crate) mod sheet;
mod shell;
pub(crate) mod survey;
mod tenant;
mod top;
mod trial;
mod twins;
mod undo;
mod usage;
mod versions;
mod write;

pub(crate) use self::cluster::{Link, require_named};
pub(crate) use self::tenant::is_switched_on;
use go::flags::{Flag, Flags, Kind};

use crate::command::{Command, Run, group};
use crate::global_flags::{GLOBAL, flag, int, short, switch, text};
use crate::kv;

/// The flags of all commands of `cairn` that connect to a cluster.
pub static CONNECTION: [Flag; GLOBAL.len() + 2] = prepended(
    text("cluster", "refuse to work on any cluster but the one with this ID"),
    &prepended::<{ GLOBAL.len() + 1 }>(text("cluster-id", "").hidden(), &GLOBAL),
);

static GET_FLAGS: [Flag; kv::GET_FLAGS.len() + 4] = {
    let mut flags = [RAW; kv::GET_FLAGS.len() + 4];
    (flags[0], flags[1]) = (text("at", AT), SHOW_SECRETS);
    flags[2] = switch("yaml", "show Kubernetes objects as YAML in a pipe too, as on a terminal");
    let mut at = 0;
    while at < kv::GET_FLAGS.len() {
        let flag = kv::GET_FLAGS[at];
        flags[at + 4] = if matches!(flag.name.as_bytes(), b"rev") { flag.hidden() } else { flag };
        at += 1;
    }
    flags
};

/// Flags with their earlier spellings, which still work.
const RENAMED: [(&str, &str); 3] = [("cluster", "cluster-id"), ("backup-url", "url"), ("timeline", "life")];

/// The spelling in which a flag was given, or else its present one.
fn spelled(flags: &Flags, name: &'static str) -> &'static str {
    let earlier = RENAMED.into_iter().find(|(now, earlier)| *now == name && flags.is_given(earlier));
    earlier.filter(|_| !flags.is_given(name)).map_or(name, |(_, earlier)| earlier)
}

const TENANT: Flag = text("tenant", "only the keys of this tenant; no prefix is needed then");
const NAMESPACE: Flag = text("namespace", "only this Kubernetes namespace and the objects in it");
const KIND: Flag = flag(
    "kind",
    Kind::Words,
    "",
    "only Kubernetes objects of these kinds, such as secrets, pvc or widgets.example.com",
);
const EXACT: Flag = switch("exact", "only the key with this name, not all keys with this prefix");
const EXCLUDE: Flag = text("exclude", "leave out the keys with this prefix; can be repeated");

const AT: &str = "a revision, or a time such as 10m, 14:05 or \"2026-12-20 14:05 UTC\"";

const RAW: Flag = switch("raw", "show the bytes of Kubernetes objects instead of YAML");
const SHOW_SECRETS: Flag = switch("show-secrets", "do not mask the data of Kubernetes Secrets");

const STATUS: &str = r#"Shows all members of the cluster: the leader, how far the others are behind, the
sizes of the stores, the memory budgets, and problems, the worst first.

One endpoint is enough, because every member knows the others. Name standbys and
former members too, to have them checked. The exit code is 1 if the cluster
cannot serve reads and writes, or if the endpoints lead to several clusters."#;

const TOP: &str = r#"Shows who reads, writes, lists and watches most, summed over all members. The
page is refreshed every second until you press q.

Rates cover the last 5 to 10 seconds. EVENTS are those sent to watchers. BYTES
are those of keys and values. With more than 2,000 different names a row can be
too low, by at most the number under MISSING.

Above the rows is the memory budget, with the clients that wait for it or were
refused in the last ten minutes."#;

const DU: &str = r#"Shows the number of keys and bytes in each folder.

SIZE is what exists now: keys, values and about ten bytes of metadata per key.
OLD is what a compaction can free: overwritten versions and deletions. SHARE is
that of both together.

The tenants at or below the prefix follow. A ! marks one that has used 80% of
its quota."#;

const FIND: &str = r#"Lists the keys whose name contains a text, ignoring case. With a prefix, only
the part of each name after that prefix is searched."#;

const LOG: &str = r#"Lists the revisions that changed keys with a prefix, the newest first, each with
its author and the command that undoes it.

A member remembers the authors of the last 100,000 writes that it served, until
it restarts. Compacted revisions cannot be listed, unless the members keep them
with --keep-history."#;

const LOG_EXAMPLE: &str = r#"  cairn log /shop/ --since "10 minutes ago"
  cairn log --namespace shop --deletions
  cairn log --follow --exclude /registry/leases/"#;

const HISTORY: &str = r#"Shows the versions of a key that have not been compacted, newest first."#;

const GET: &str = r#"Gets keys like etcdctl get, optionally at an earlier revision or time.

A time without a zone is in the zone of this machine. It means the last revision
before that second began, and needs the role root. On a terminal, control
characters are escaped, Kubernetes objects are printed as YAML, and Secrets are
masked."#;

const DIFF: &str = r#"Shows the keys under a prefix that differ between two revisions or times:

  +  it exists only at the later one
  -  it exists only at the earlier one
  ~  its value or its lease differs"#;

const UNDO: &str = r#"Restores all keys under a prefix to their state at a revision or time.

With --namespace, --crd or --kind, the prefix is Kubernetes' --etcd-prefix,
/registry/ by default. Without --to, --namespace and --crd undo that deletion.
Deleted objects come back as they were before their deletion began. If it is
still under way, the command waits until Kubernetes has deleted nothing for 10
seconds, and also puts back what was deleted meanwhile.

If Kubernetes may be unable to use an object, the plan says why, and nothing is
written without --force.

On a terminal it shows the plan and asks. Otherwise it needs --yes; without it,
it prints the plan and the command that writes it. An interrupted undo prints
the command that resumes it, and a finished one the command that reverses it.
Paste these commands unchanged: --seen, --plan, --only and --written tie them
to the plan that was shown.

These keys are not written:
  - compact_rev_key, with which Kubernetes' API servers agree on compactions
  - keys of locks and elections, unless --overwrite or --exact names them
  - Kubernetes' Leases and Events, unless --kind or the prefix names them
  - objects that were being deleted, if no earlier version is left
  - keys that have or would get a live lease, without --include-leased
  - keys whose lease is gone, without --without-lease
  - keys that were written after the plan was made, without --overwrite
  - keys that are too large for a transaction, without --overwrite
The exit code is 1 if a key of the last five kinds was left.

Each key changes atomically. 128 keys or more need several transactions, so
clients can see some of them before the rest."#;

const UNDO_EXAMPLE: &str = r#"  cairn undo --namespace shop
  cairn undo --tenant blue --crd widgets.example.com
  cairn undo --namespace shop --kind secrets --to "2 minutes ago"
  cairn undo /shop/ --to 1234 --yes
  cairn undo /shop/ --to yesterday --backup-url s3://bucket/path"#;

const PROMOTE: &str = r#"Turns the replica at --endpoints into a new cluster of one member, which other machines can --join.

With --planned, the source is first fenced against writes, for good. Nothing is lost, revisions stay, and the old
members become replicas. If the command is interrupted, at most one side accepts writes: run it again, or use --revert.

Without --planned, the source must be lost. Writes that had not reached the replica are gone, revisions are raised
and marked as compacted, and locks do not survive."#;

const PROMOTE_EXAMPLE: &str = r#"  cairn replica promote --planned --dry-run --endpoints http://standby:2379
  cairn replica promote --planned --endpoints http://standby:2379
  cairn replica promote --endpoints http://standby:2379"#;

const CHECK_CLUSTER: &str = r#"Tests a running cluster, and says what to do about each failure:

  - all members respond, and reads through each of them see the newest write
  - all members have the same data
  - a lease expires on time
  - WAL syncs are fast, clocks agree, and certificates do not expire soon

It lasts a few seconds. It writes two keys below cairn-check/, whose leases
delete them even if it is interrupted. To compare the data, each member reads
its whole store once. The exit code is 1 if a check fails."#;

/// The commands of `cairn` that connect to a cluster, apart from those in `backup` and `migrate`.
pub static CLIENTS: &[Command] = &[
    Command {
        usage: "status",
        group: group::CLUSTER,
        short: "Shows the members and their problems",
        long: STATUS,
        run: Some(Run::Client(|call| Box::pin(overview::status(call)))),
        ..Command::NONE
    },
    Command { group: group::CLUSTER, ..tenant::COMMAND },
    Command {
        usage: "top",
        group: group::CLUSTER,
        short: "Shows the load on the cluster by prefix, key, client, user or method",
        long: TOP,
        flags: &[
            flag("by", Kind::Text, "prefix", "group requests by prefix, key, client, user or method"),
            flag("limit", Kind::Uint32, "20", "maximum number of rows"),
            switch("once", "print one page and exit"),
        ],
        run: Some(Run::Client(|call| Box::pin(top::top(call)))),
        ..Command::NONE
    },
    Command {
        usage: "du [prefix]",
        group: group::CLUSTER,
        short: "Shows the number and size of the keys under each prefix",
        long: DU,
        flags: &[
            flag("depth", Kind::Uint32, "2", "number of levels to show below the prefix"),
            text("separator", "separator between levels, instead of a slash"),
            switch("all", "also show individual keys"),
            switch("largest", "list the biggest keys instead of folders"),
            flag(
                "limit",
                Kind::Uint32,
                "0",
                "show only this many of the biggest rows, or all for 0 (20 with --largest)",
            ),
        ],
        run: Some(Run::Client(|call| Box::pin(usage::du(call)))),
        ..Command::NONE
    },
    Command {
        usage: "find <text> [prefix]",
        group: group::CLUSTER,
        short: "Lists the keys whose name contains a text, ignoring case",
        long: FIND,
        flags: &[flag("limit", Kind::Uint32, "100", "maximum number of keys, or 0 for all")],
        run: Some(Run::Client(|call| Box::pin(usage::find(call)))),
        ..Command::NONE
    },
    Command {
        usage: "check",
        group: group::CLUSTER,
        short: "Tests a cluster",
        below: &[
            Command {
                usage: "cluster",
                short: "Tests reads, data, leases, disks, clocks and certificates",
                long: CHECK_CLUSTER,
                run: Some(Run::Client(|call| Box::pin(trial::cluster(call)))),
                ..Command::NONE
            },
            linearizability::COMMAND,
        ],
        ..Command::NONE
    },
    Command {
        usage: "replica",
        group: group::CLUSTER,
        short: "Promotes a replica",
        below: &[Command {
            usage: "promote",
            short: "Turns a replica into a new cluster of one member",
            long: PROMOTE,
            example: PROMOTE_EXAMPLE,
            flags: &[
                switch("planned", "fence the source first, so that nothing is lost"),
                switch("fence-only", "with --planned: stop after the fence, which can still be reverted"),
                switch(
                    "revert",
                    "lift the fence of an unfinished planned promotion; a member's endpoint works too",
                ),
                switch("dry-run", "only print the checks and the last revision that the replica has"),
                switch("force", "without --planned: promote even though another side accepts writes"),
            ],
            run: Some(Run::Client(|call| Box::pin(promote::promote(call)))),
            ..Command::NONE
        }],
        ..Command::NONE
    },
    Command {
        usage: "log [prefix]",
        group: group::CHANGES,
        short: "Shows who changed what, with the commands that undo it",
        long: LOG,
        example: LOG_EXAMPLE,
        flags: &[
            text("since", "only changes after this revision or time"),
            text("until", "only changes up to this revision or time"),
            short(
                'n',
                flag(
                    "limit",
                    Kind::Uint32,
                    "0",
                    "maximum number of entries, or 0 for all (10 on a terminal without --since)",
                ),
            ),
            short('f', switch("follow", "print the oldest first, and wait for new changes")),
            switch("deletions", "only revisions that deleted a key"),
            TENANT,
            NAMESPACE,
            KIND,
            EXCLUDE,
            switch("keys", "list the first ten keys of each entry"),
            EXACT,
        ],
        run: Some(Run::Client(|call| Box::pin(log::log(call)))),
        ..Command::NONE
    },
    Command {
        usage: "history <key>",
        group: group::CHANGES,
        short: "Shows when a key was created, changed and deleted",
        long: HISTORY,
        flags: &[
            int("limit", "maximum number of versions, or 0 for all"),
            switch("values", "show the values, too"),
            SHOW_SECRETS,
            RAW,
        ],
        run: Some(Run::Client(|call| Box::pin(versions::history(call)))),
        ..Command::NONE
    },
    Command {
        usage: "get [options] <key> [range_end]",
        group: group::KEYS,
        short: "Gets keys like etcdctl get, optionally at an earlier revision or time",
        long: GET,
        flags: &GET_FLAGS,
        run: Some(Run::Client(|call| Box::pin(versions::get(call)))),
        ..Command::NONE
    },
    keys::PUT,
    keys::DEL,
    keys::LS,
    keys::WATCH,
    keys::EXPORT,
    keys::IMPORT,
    Command {
        usage: "diff [prefix]",
        group: group::CHANGES,
        short: "Shows which keys differ between two revisions or times",
        long: DIFF,
        flags: &[
            text("from", AT),
            text("to", "the later revision or time (default: now)"),
            TENANT,
            NAMESPACE,
            KIND,
            EXCLUDE,
            EXACT,
            switch("values", "show the values, too"),
            SHOW_SECRETS,
            RAW,
        ],
        run: Some(Run::Client(|call| Box::pin(differences::diff(call)))),
        ..Command::NONE
    },
    Command {
        usage: "undo [prefix]",
        group: group::CHANGES,
        short: "Restores keys to their state at a revision or time",
        long: UNDO,
        example: UNDO_EXAMPLE,
        flags: &[
            text("to", AT),
            TENANT,
            NAMESPACE,
            text("crd", "only this CustomResourceDefinition and its objects"),
            KIND,
            EXCLUDE,
            EXACT,
            switch("yes", "write without asking"),
            switch("force", "also write objects that Kubernetes may be unable to use"),
            switch("dry-run", "only print the plan, also on a terminal"),
            text("seen", "the revision or time at which the plan was made; later writes stay").hidden(),
            text("plan", "the checksum of the plan in a printed command; refuses another history").hidden(),
            text("only", "only undo these revisions, such as 5-9,12; keys that the others changed stay")
                .hidden(),
            text("written", "the revisions that earlier runs wrote, in a command that resumes an undo")
                .hidden(),
            text("overwrite", "a key to put back even if it was written later or is a lock; can be repeated"),
            switch(
                "without-lease",
                "put back keys whose lease is gone; they may be locks, and will not expire",
            ),
            switch(
                "include-leased",
                "also write keys that have or would get a live lease; they may be locks",
            ),
            text("backup-url", "read the keys from the scheduled backups at this URL"),
            switch("from-backup", "read the keys from the scheduled backups at $ETCD_BACKUP_URL"),
            text("url", "").hidden(),
            text("key-file", "encryption key of the backups (default $ETCD_BACKUP_KEY_FILE)"),
            text("backup-cluster", "use the backups of the cluster with this ID instead of this cluster's"),
            text("timeline", "ID of the timeline in the backups, if several contain the time or revision"),
            text("life", "").hidden(),
            flag(
                "max-txn-ops",
                Kind::Uint32,
                "128",
                "maximum number of operations in a transaction; lowered if the members refuse it",
            ),
        ],
        run: Some(Run::Client(|call| Box::pin(undo::undo(call)))),
        ..Command::NONE
    },
];

/// Rewrites `--from-backup URL` and `--from-backup=URL` as `--from-backup --url URL`. A flag cannot have an optional value.
pub(crate) fn with_backup_url(line: Vec<String>) -> Vec<String> {
    const FLAG: &str = "--from-backup";
    let mut rewritten: Vec<String> = Vec::new();
    for word in line {
        match word.strip_prefix(FLAG).and_then(|rest| rest.strip_prefix('=')) {
            _ if !word.contains("://") => rewritten.push(word),
            Some(url) => rewritten.extend([FLAG.to_owned(), format!("--url={url}")]),
            None if !word.starts_with('-') && rewritten.last().is_some_and(|last| last == FLAG) => {
                rewritten.push(format!("--url={word}"));
            }
            None => rewritten.push(word),
        }
    }
    rewritten
}

/// `first`, then `rest`, which must be one shorter than the result.
const fn prepended<const N: usize>(first: Flag, rest: &[Flag]) -> [Flag; N] {
    let mut flags = [first; N];
    let mut at = 1;
    while at < N {
        flags[at] = rest[at - 1];
        at += 1;
    }
    flags
}
