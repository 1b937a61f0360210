//! The commands that operate a cluster. Most are implemented in a module with the command's name. The
//! commands `du` and `find` are in the module `usage`. The modules `agreement`, `budget`, `problems`,
//! `replicas` and `standbys` are no commands, but helpers of the commands `status`, `top` and
//! `check cluster`.

mod agreement;
mod budget;
mod check;
mod clients;
pub(crate) mod linearizability;
mod locks;
mod problems;
mod promote;
mod replicas;
mod settings;
mod slow;
mod standbys;
mod status;
mod tenant;
mod top;
mod usage;

use go_compat::flags::Kind;

use crate::base::command::{Command, Run, group};
use crate::base::flags::{flag, switch, text};

const STATUS: &str = r#"Shows all members of the cluster: the leader, how far the others are behind, the
database sizes, the memory budgets, and problems, the worst first.

One endpoint is enough, because every member knows the others and the replicas.
To check former members too, add them to --endpoints.

Exit codes:
  0  the cluster serves reads and writes, even if problems are listed
  1  the cluster cannot serve reads and writes, the endpoints belong to several
     clusters, or a request failed
  2  no endpoint accepts a connection or the login, as when no member runs"#;

const TOP: &str = r#"Shows who reads, writes, lists and watches most, summed over all members and
replicas. With a prefix, only its keys count, and a range counts by its first
key. The page is refreshed every second until you press q.

Rates cover the last 5 to 10 seconds. EVENTS counts the events sent to watchers,
and BYTES the bytes of keys and values. ERRORS, and the mean and the longest
time of a request, count once for each of its operations. With more than 2,000
different names, a row can be too low, by at most the number under MISSING.

Above the rows is the memory budget, with the clients that wait for it or were
refused in the last ten minutes."#;

const DU: &str = r#"Shows the number of keys and bytes under each prefix.

SIZE is what exists now: keys, values and about ten bytes of metadata per key.
OLD is what a compaction can free: overwritten versions and deletions. SHARE is
the row's percentage of the total of SIZE and OLD.

A second table lists the tenants at or below the prefix. A ! marks a tenant
that has used 80% of its quota."#;

const FIND: &str = r#"Lists the keys whose name contains a text, ignoring case. With a prefix, only
the part of each name after that prefix is searched."#;

const PROMOTE: &str = r#"Turns the replica at --endpoints into a new cluster of one member, which other machines can --join.

With --planned, the source cluster is first fenced: it permanently refuses writes. No write is lost, revisions
continue, and the old members become replicas. If the command is interrupted, at most one of the two clusters
accepts writes: run the command again, or use --revert.

With --failover, the source cluster must be down or cut off, and is fenced as soon as it reaches the new cluster.
The replica first takes any newer writes from its --backup-url, and from the members and replicas that run.
With --copy, as for a drill, the source cluster is not affected. In both cases, the last writes may be missing, the
revision is raised, earlier revisions are marked as compacted, and clients lose their locks.
Without any of the three flags, the command asks on a terminal."#;

const PROMOTE_EXAMPLE: &str = r#"  cairn replica promote --planned --dry-run --endpoints http://standby:2379
  cairn replica promote --planned --endpoints http://standby:2379
  cairn replica promote --failover --endpoints http://standby:2379"#;

const CHECK_CLUSTER: &str = r#"Tests a running cluster, and prints what to do about each failure:

  - all members respond, and reads through each of them see the newest write
  - all members have the same data
  - a lease expires on time
  - WAL syncs are fast, clocks agree, and certificates do not expire soon

The test lasts a few seconds. It writes two keys below cairn-check/, whose
leases delete them even if the test is interrupted. To compare the data, each
member reads its whole database once. The exit code is 1 if a check fails, and
2 if no member is reachable."#;

pub(crate) static COMMANDS: &[Command] = &[
    Command {
        usage: "status",
        group: group::CLUSTER,
        short: "Shows the members and their problems",
        long: STATUS,
        run: Some(Run::Client(|call| Box::pin(status::status(call)))),
        ..Command::NONE
    },
    Command { group: group::CLUSTER, ..tenant::COMMAND },
    slow::COMMAND,
    clients::COMMAND,
    Command {
        usage: "top [prefix]",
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
    locks::COMMAND,
    settings::COMMAND,
    Command {
        usage: "du [prefix]",
        group: group::CLUSTER,
        short: "Shows the number and size of the keys under each prefix",
        long: DU,
        flags: &[
            flag("depth", Kind::Uint32, "2", "number of levels to show below the prefix"),
            text("separator", "separator between levels, instead of a slash"),
            switch("all", "also show individual keys"),
            switch("largest", "list the biggest keys instead of prefixes"),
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
                run: Some(Run::Client(|call| Box::pin(check::cluster(call)))),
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
                switch(
                    "planned",
                    "first stop all writes on the source cluster (fence it), so that no write is lost",
                ),
                switch(
                    "fence-only",
                    "with --planned: only fence the source cluster; --revert can still lift the fence",
                ),
                switch("failover", "replace a source cluster that is lost or cut off"),
                switch(
                    "drop-writes",
                    "with --failover: take no newer writes, and continue from the replica's own data",
                ),
                switch(
                    "ignore-unreadable-backups",
                    "with --failover: go on if the backups cannot be read, with the newer writes of members and \
                     replicas alone",
                ),
                switch("copy", "create an independent cluster, and leave the source cluster as it is"),
                switch(
                    "revert",
                    "lift the fence of a failover or of an unfinished planned promotion; a member's endpoint \
                     works too",
                ),
                switch("dry-run", "only print the checks and the last revision that the replica has"),
                switch(
                    "force",
                    "without --planned: promote even though another cluster accepts writes, or newer writes cannot be taken",
                ),
            ],
            run: Some(Run::Client(|call| Box::pin(promote::promote(call)))),
            ..Command::NONE
        }],
        ..Command::NONE
    },
];
