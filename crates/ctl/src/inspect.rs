//! The commands of `cairn` that ask a running cluster what etcdctl cannot ask: `cairn status`, `top`, `du`, `history`, `diff`, `undo`,
//! `check cluster`, and `get` with `--at`.
//!
//! They have etcdctl's flags and environment, and are not commands of etcdctl: what scripts call by that name stays as it is.
//!
//! | module | what it does |
//! |---|---|
//! | `overview` | `status`: all members on one screen |
//! | `top` | `top`: who keeps the members busy |
//! | `usage` | `du`: what takes the space |
//! | `versions` | `history`, and `get --at` |
//! | `differences` | `diff` |
//! | `undo` | `undo`: writes what was there |
//! | `moment` | revisions by their time |
//! | `trial` | `check cluster`: tries what a cluster promises |
//! | `sheet` | columns, and how keys, sizes and times are written |

mod differences;
mod moment;
mod overview;
mod sheet;
mod top;
mod trial;
mod undo;
mod usage;
mod versions;

use client::FailedAttempt;
use futures_util::future::join_all;
use go::flags::Kind;
use tokio::time::Instant;

use crate::client::Settings;
use crate::command::{Call, Command};
use crate::connected::{self, Connected};
use crate::failure::{BAD_CONNECTION, Failure};
use crate::global_flags::{GLOBAL, flag, int, switch, text};
use crate::kv;
use crate::output::Output;

/// `cairn` as a client. The server and its tools have command lines of their own.
pub(crate) static ROOT: Command =
    Command { usage: "cairn", shared: &GLOBAL, below: &COMMANDS, ..Command::NONE };

const AT: &str =
    "a revision, or a time: 14:05, \"yesterday 14:05\", 2026-12-20T14:05:00Z, or 10m for ten minutes ago";

const STATUS: &str = r#"Shows all members of the cluster: the leader, each member's lag in entries, database sizes, and problems that need
attention.

Connect to any member; the others are found in its member list. An unreachable member is shown as a row, and is not an error."#;

const TOP: &str = r#"Shows the busiest prefixes, clients, users or methods across all members, and refreshes once a second.

EVENTS counts events sent to watchers. BYTES counts keys and values. Rates cover the last 5 to 10 seconds. With 2,000 or more
different names, a row can be too low, by at most the number under MISSING. A name with more than 0.1% of all requests always
has a row."#;

const DU: &str = r#"Shows the number and size of the keys under each prefix.

Keys are grouped like directories, by their prefix up to a slash. SIZE is the current data: keys, values and about ten bytes
of metadata per key. OLD is what a compaction can free: overwritten versions and tombstones. SHARE is the prefix's share of
SIZE plus OLD."#;

const HISTORY: &str = r#"Shows the versions of a key that have not been compacted, newest first."#;

const GET: &str = r#"Gets keys like etcdctl get, optionally at an earlier revision or time.

A time selects the last revision at or before it, by the member's clock. A time without a zone is in the time zone of the
machine that runs this command."#;

const DIFF: &str = r#"Shows the keys under a prefix that differ between two revisions or times:

  +  the key was created
  -  the key was deleted
  ~  its value or lease was changed"#;

const UNDO: &str = r#"Restores all keys under a prefix to their state at a revision or time.

Without --yes this is a dry run: it shows which keys it would restore, change and delete, and prints the command that does it.
That command has --seen, which protects keys that change after the dry run: they are skipped unless --overwrite names them.
Every key created between --to and the dry run is deleted, regardless of which client wrote it.

A key whose lease no longer exists is skipped, because it would never expire. --without-lease restores it without a lease.

Each key is changed atomically. A large undo uses several transactions, so other clients may see it partly applied."#;

const UNDO_EXAMPLE: &str = r#"  cairn undo /registry/configmaps/ --to "yesterday 14:05"
  cairn undo /registry/configmaps/ --to 1234 --seen 5678 --yes"#;

const CHECK_CLUSTER: &str = r#"Tests a running cluster, and suggests a fix for each problem. It checks that:

  - all members respond, and a read through each of them sees the latest write
  - all members have the same data
  - a lease expires on time
  - WAL syncs are fast, clocks agree, and no certificate expires soon

The check runs for a few seconds. It writes a few keys under cairn-check/ and deletes them afterwards; if it is interrupted,
their lease expires. To compare the data, each member reads its whole database once. The exit code is 1 if a check fails."#;

static COMMANDS: [Command; 8] = [
    Command {
        usage: "check",
        short: "Tests a running cluster",
        below: &[Command {
            usage: "cluster",
            short: "Checks reads, data consistency, leases, disks, clocks and certificates",
            long: CHECK_CLUSTER,
            run: Some(|call| Box::pin(trial::cluster(call))),
            ..Command::NONE
        }],
        ..Command::NONE
    },
    Command {
        usage: "status",
        short: "Shows the state of all members, and problems that need attention",
        long: STATUS,
        run: Some(|call| Box::pin(overview::status(call))),
        ..Command::NONE
    },
    Command {
        usage: "top",
        short: "Shows the load on the cluster by prefix, client, user or method",
        long: TOP,
        flags: &[
            flag("by", Kind::Text, "prefix", "group requests by prefix, client, user or method"),
            flag("limit", Kind::Uint32, "20", "maximum number of rows"),
            switch("once", "print one page and exit"),
        ],
        run: Some(|call| Box::pin(top::top(call))),
        ..Command::NONE
    },
    Command {
        usage: "du [prefix]",
        short: "Shows the number and size of the keys under each prefix",
        long: DU,
        flags: &[
            flag("depth", Kind::Uint32, "2", "number of levels to show below the prefix"),
            text("separator", "separator between levels, instead of a slash"),
            switch("all", "also show individual keys"),
        ],
        run: Some(|call| Box::pin(usage::du(call))),
        ..Command::NONE
    },
    Command {
        usage: "history <key>",
        short: "Shows when a key was created, changed and deleted",
        long: HISTORY,
        flags: &[
            int("limit", "maximum number of versions (0 for all)"),
            switch("values", "also show the values"),
        ],
        run: Some(|call| Box::pin(versions::history(call))),
        ..Command::NONE
    },
    Command {
        usage: "get [options] <key> [range_end]",
        short: "Gets keys like etcdctl get, optionally at an earlier revision or time",
        long: GET,
        flags: &GET_FLAGS,
        run: Some(|call| Box::pin(versions::get(call))),
        ..Command::NONE
    },
    Command {
        usage: "diff <prefix>",
        short: "Shows which keys differ between two revisions or times",
        long: DIFF,
        flags: &[
            text("from", AT),
            text("to", "a revision or a time, like --from (default: now)"),
            switch("exact", "treat the argument as a single key, not as a prefix"),
            switch("values", "also show the values"),
        ],
        run: Some(|call| Box::pin(differences::diff(call))),
        ..Command::NONE
    },
    Command {
        usage: "undo <prefix>",
        short: "Restores keys to their state at a revision or time",
        long: UNDO,
        example: UNDO_EXAMPLE,
        flags: &[
            text("to", AT),
            switch("exact", "treat the argument as a single key, not as a prefix"),
            switch("yes", "apply the changes; without this flag, do a dry run"),
            int("seen", "revision of the dry run; keys that were changed after it are skipped"),
            flag("overwrite", Kind::Words, "", "keys to restore even if they were changed after --seen"),
            switch("without-lease", "restore keys whose lease no longer exists, without a lease"),
            flag("max-txn-ops", Kind::Uint32, "128", "--max-txn-ops of the members"),
        ],
        run: Some(|call| Box::pin(undo::undo(call))),
        ..Command::NONE
    },
];

/// The settings of the caller. Failed attempts are no news: what comes of them is said once, at the end. If nobody can be reached, that
/// is said at once, with what to do, where a command of etcdctl would wait for its deadline.
async fn settings(call: &mut Call) -> Result<(Settings, Output), Failure> {
    let (settings, output) = call.settings().await?;
    let report = if call.flags.is_set("debug") { settings.report } else { |_: &FailedAttempt<'_>| {} };
    let looks = settings.endpoints.iter().map(|endpoint| client::explain(&settings, endpoint));
    match join_all(looks).await.into_iter().collect::<Option<Vec<String>>>() {
        Some(troubles) if !troubles.is_empty() => Err(Failure::new(BAD_CONNECTION, troubles.join("; "))),
        _ => Ok((Settings { report, ..settings }, output)),
    }
}

async fn connect(call: &mut Call) -> Result<Connected, Failure> {
    let (settings, output) = settings(call).await?;
    let until = Some(Instant::now() + call.timeout());
    let client = connected::connect(&settings).await?;
    Ok(Connected { client, output, settings, until })
}

/// Those of `etcdctl get`, and one more.
static GET_FLAGS: [go::flags::Flag; kv::GET_FLAGS.len() + 1] = {
    let mut flags = [text("at", AT); kv::GET_FLAGS.len() + 1];
    let mut at = 0;
    while at < kv::GET_FLAGS.len() {
        flags[at + 1] = kv::GET_FLAGS[at];
        at += 1;
    }
    flags
};
