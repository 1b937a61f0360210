//! The commands that review and undo changes.

mod diff;
mod history;
mod log;
mod undo;

use go_compat::flags::{Flag, Kind};

use crate::base::command::{Command, Run, group};
use crate::base::flags::{AT, RAW, SHOW_SECRETS, flag, int, short, switch, text};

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
const BACKUP_URL: Flag = text("backup-url", "read the scheduled backups at this URL");
const FROM_BACKUP: Flag = switch("from-backup", "read the scheduled backups at $ETCD_BACKUP_URL");
const KEY_FILE: Flag = text("key-file", "encryption key of the backups (default $ETCD_BACKUP_KEY_FILE)");
const BACKUP_CLUSTER: Flag = text("backup-cluster", "read the backups of the cluster with this ID");
const TIMELINE: Flag = text("timeline", "ID of the timeline in the backups, if the cluster has several");

const LOG: &str = r#"Lists the revisions that changed keys with a prefix, the newest first, each with
its author and the command that undoes it.

Each member and replica remembers the authors of the last 100,000 writes that it
served, until it restarts. Backups have the users, but no addresses. A member
cannot list compacted revisions, unless it keeps them with --keep-history.

With --backup-url, the command lists the changes in the backups, and needs no
running cluster. It names each period whose changes the backups lack. It needs
room for a copy of the database in $TMPDIR, and leaves no file there."#;

const LOG_EXAMPLE: &str = r#"  cairn log /shop/ --since "10 minutes ago"
  cairn log --namespace shop --deletions
  cairn log --author ann --since 1h
  cairn log /shop/ --since yesterday --backup-url s3://bucket/path
  cairn log --follow --exclude /registry/leases/"#;

const HISTORY: &str = r#"Shows the versions of a key that have not been compacted, newest first."#;

const DIFF: &str = r#"Shows the keys under a prefix that differ between two revisions or times:

  +  the key exists only at the later revision
  -  the key exists only at the earlier revision
  ~  the key's value or lease differs"#;

const UNDO: &str = r#"Restores all keys under a prefix to their state at a revision or time.

With --namespace, --crd or --kind, the prefix is Kubernetes' --etcd-prefix,
/registry/ by default. If you leave out --to, --namespace and --crd undo the
last deletion of that namespace or definition, and keep what was written since;
with --backup-url, also a deletion that is compacted. Deleted objects are
restored as they were before their deletion began. If the deletion is still
under way, the command waits until Kubernetes has deleted nothing for 10
seconds, and also puts back what was deleted meanwhile.

If Kubernetes may be unable to use an object, the plan says why, and nothing is
written without --force.

On a terminal it shows the plan and asks. Otherwise it needs --yes; without it,
it prints the plan and the command that writes it, and exits with 1. --dry-run
prints the same, and exits with 0. An interrupted undo prints the command that
resumes it, and a finished one the command that reverses it.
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
The exit code is 1 if a key of the last five kinds was skipped.

Each key changes atomically. 128 keys or more need several transactions, so
clients can see some of them before the rest."#;

const UNDO_EXAMPLE: &str = r#"  cairn undo --namespace shop
  cairn undo --namespace shop --backup-url s3://bucket/path
  cairn undo --tenant blue --crd widgets.example.com
  cairn undo --namespace shop --kind secrets --to "2 minutes ago"
  cairn undo /shop/ --to 1234 --yes
  cairn undo /shop/ --to yesterday --backup-url s3://bucket/path"#;

pub(crate) static COMMANDS: &[Command] = &[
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
            text("author", "only changes by this user, or from this IP address"),
            TENANT,
            NAMESPACE,
            KIND,
            EXCLUDE,
            switch("keys", "list the first ten keys of each entry"),
            EXACT,
            BACKUP_URL,
            FROM_BACKUP,
            KEY_FILE,
            BACKUP_CLUSTER,
            TIMELINE,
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
        run: Some(Run::Client(|call| Box::pin(history::history(call)))),
        ..Command::NONE
    },
    Command {
        usage: "diff [prefix]",
        group: group::CHANGES,
        short: "Shows which keys differ between two revisions or times",
        long: DIFF,
        flags: &[
            // `AT` is the help text of a flag that names a revision or a time.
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
        run: Some(Run::Client(|call| Box::pin(diff::diff(call)))),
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
            switch(
                "only-deleted",
                "only put back keys that are deleted, or marked for deletion by Kubernetes",
            ),
            switch("yes", "write without asking"),
            switch("force", "write the plan in spite of unusable Kubernetes objects or a gap in the backups"),
            switch("dry-run", "only print the plan, also on a terminal"),
            text("seen", "the revision or time at which the plan was made; keys written later are skipped")
                .hidden(),
            text("plan", "the checksum of the plan in a printed command; the undo fails if its plan differs")
                .hidden(),
            text(
                "only",
                "only undo these revisions, such as 5-9,12; keys that other revisions changed are skipped",
            )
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
            BACKUP_URL,
            FROM_BACKUP,
            KEY_FILE,
            BACKUP_CLUSTER,
            TIMELINE,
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
