//! `cairn backup` and `cairn restore`: read what the leader has written to `--backup-url`.
//!
//! These commands work on the folder or bucket alone, since the cluster may be gone.

mod get;
mod list;

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::pin::Pin;

use api::human_size;
use api::limits::TXN_STACK_BYTES;
use backup::{
    Archive, Choice, Id, Keys, Moment, Objects, Removed, RestorePoint, Retention, Route, Store, Surplus,
    Until, Wanted, described, time_text, unix_time,
};
use ctl::{Call, Command, Failure, Run};
use go_compat::flags::{Flag, Kind, flag, switch, text};

use self::get::get;
use self::list::list;
use super::commands::{COMPRESSION, NEW_MEMBER};
use super::confirm::{DRY_RUN, YES, confirm};
use super::progress::Line;
use super::restore;
use crate::offline::{self, RestoreScratch, temporary};

/// The flags that locate and decrypt the backups. All subcommands of `backup` have them.
pub(super) static STORE: [Flag; 4] = [URL, KEY_FILE, CLUSTER, TIMELINE];

const URL: Flag =
    text("backup-url", "URL of the backups, unless it is an argument (default: $ETCD_BACKUP_URL)");
const KEY_FILE: Flag =
    text("key-file", "files with the encryption keys, separated by commas (default: $ETCD_BACKUP_KEY_FILE)");
const CLUSTER: Flag = text("cluster", "cluster ID, if the URL has backups of several clusters");
const TIMELINE: Flag =
    text("timeline", "timeline ID, if several timelines contain the point in time; see `cairn backup list`");
const AT: Flag = text(
    "at",
    "a revision, or a time such as 10m, 14:05 or \"2026-12-20 14:05 UTC\" (default: the newest state)",
);

const INDEX: Flag = flag(
    "index",
    Kind::Uint,
    "0",
    "Raft index, to select one of several states with the revision in --at; a restore prints the choices \
     (default: the last one)",
);

/// The subcommands of `backup`.
pub(super) static COMMANDS: [Command; 8] = [
    ctl::BACKUP_NOW,
    Command::leaf(
        "list [<url>]",
        "Lists full backups and the time ranges that can be restored",
        Run::Files(list),
    ),
    Command {
        usage: "verify [<url>]",
        short: "Restores backups to a temporary directory and compares their hashes",
        flags: &[switch("all", "verify all full backups, not only the newest two")],
        run: Some(Run::Files(verify)),
        ..Command::NONE
    },
    Command {
        usage: "save <file> [<url>]",
        short: "Saves the state at a point in time as an etcd snapshot file",
        flags: &[AT, INDEX],
        run: Some(Run::Files(save)),
        ..Command::NONE
    },
    Command {
        usage: "get <key> [<url>]",
        short: "Prints a key at a point in time, without restoring",
        flags: &[
            AT,
            switch("prefix", "get all keys with this prefix"),
            switch("keys-only", "print only the keys"),
            switch("print-value-only", "print only the values"),
            switch("raw", "print exactly the value of one key, without a newline"),
            switch("yaml", "show Kubernetes objects as YAML in a pipe too, as on a terminal"),
            switch("show-secrets", "do not mask the data of Kubernetes Secrets in YAML"),
        ],
        run: Some(Run::Files(get)),
        ..Command::NONE
    },
    Command {
        usage: "prune [<url>]",
        short: "Deletes the backups that a retention policy does not keep",
        flags: &[
            text(
                "keep",
                "number of backups to keep, or a policy such as all=2d,daily=7 (default: $ETCD_BACKUP_RETENTION)",
            ),
            DRY_RUN,
            YES,
        ],
        run: Some(Run::Files(prune)),
        ..Command::NONE
    },
    Command {
        usage: "delete <name> [<url>]",
        short: "Deletes a full backup with its incremental backups",
        flags: &[
            switch("force", "delete the backup even if restores need it because another backup is damaged"),
            DRY_RUN,
            YES,
        ],
        run: Some(Run::Files(delete)),
        ..Command::NONE
    },
    Command::leaf(
        "retire <timeline> [<url>]",
        "Marks the timeline of a stopped cluster as retired, so that restores and new clusters ignore it",
        Run::Files(retire),
    ),
];

/// The flags of `restore`.
pub(super) static RESTORE: [Flag; 15] = [
    NEW_MEMBER[0],
    NEW_MEMBER[1],
    NEW_MEMBER[2],
    NEW_MEMBER[3],
    NEW_MEMBER[4],
    NEW_MEMBER[5],
    COMPRESSION,
    URL,
    KEY_FILE,
    CLUSTER,
    TIMELINE,
    AT,
    INDEX,
    flag(
        "bump-revision",
        Kind::Uint,
        "1000000000",
        "amount to add to the revision, so that no revision is reused; the default is raised as needed",
    ),
    switch("dry-run", "only print what would be restored"),
];

/// `cairn restore`: creates a data directory from the backups.
pub(super) fn restore(call: &Call) -> Result<String, Failure> {
    let is_file =
        |word: &&String| !word.contains("://") && (word.ends_with(".db") || Path::new(word).is_file());
    if let Some(file) = call.args.first().filter(is_file) {
        let why = "restore needs the URL of scheduled backups, such as file:///srv/backups";
        let meant = format!("{} snapshot restore {}", call.program(), tty::shell::quoted(file));
        return Err(Failure::from(format!("{why}\nDid you mean {meant}?")));
    }
    let mut options = restore::new_member(call)?;
    let wanted = wanted_exactly(call)?;
    let is_dry_run = call.flags.is_set("dry-run");
    if !is_dry_run {
        // Sets aside what a failed first start has left, and fails if anything else is at the new member's
        // paths.
        offline::make_room(&options)?;
    }
    let store = store(call)?;
    if is_dry_run {
        return block_on(async || {
            let choice = store.choose(wanted).await?;
            let found = choice.report_caveats(backup::preview(&choice.archive, wanted).await?);
            let state = described(found.moment);
            let cluster = choice.archive.cluster;
            let from = objects(&found.route);
            Ok(format!("would restore {state}, of cluster {cluster:x} from {from}\n"))
        });
    }
    // From here on, SIGINT and SIGTERM remove the unfinished files.
    ctl::cleanup::on_signals()?;
    let scratch = RestoreScratch::new(&options)?;
    let (source, found) = block_on(async || {
        let choice = store.choose(wanted).await?;
        let found = options.rebuild(&choice.archive, wanted, &scratch, &mut progress()).await?;
        let found = choice.report_caveats(found);
        eprintln!("restoring cluster {:x} from {}", choice.archive.cluster, objects(&found.route));
        Ok((choice.archive.cluster, found))
    })?;
    // The cluster token determines the new cluster's ID. By default it includes `source`, the backed-up
    // cluster's ID.
    options.token = restore::token(call, &options, source);
    let Moment { index, revision: reached, .. } = found.moment;
    let bump = bump(call, &found);
    // The new member's revisions and terms must exceed those that clients have seen.
    options.continue_from(&found, bump);
    restore::make(&options)?;
    let state =
        format!("--timeline {} --at {reached} --index {index} --bump-revision {bump}", found.timeline);
    eprint!("{}", restore::next_steps(call, &options, &state));
    Ok(format!("{} has {}\n", options.data_dir.display(), described(found.moment)))
}

/// How much a restore raises revisions.
fn bump(call: &Call, found: &RestorePoint) -> u64 {
    let revision = found.moment.revision;
    let highest = found.highest_revision;
    if !call.flags.is_given("bump-revision") {
        return backup::default_bump(revision, highest);
    }
    let bump = call.flags.uint("bump-revision");
    if revision.saturating_add_unsigned(bump) < highest {
        eprintln!(
            "warning: with --bump-revision {bump}, revisions up to {highest} are used a second time, and \
             clients may have seen them with other data; omit the flag to avoid that"
        );
    }
    bump
}

/// `cairn backup save`: writes a state to a snapshot file, or to standard output for `-`.
fn save(call: &Call) -> Result<String, Failure> {
    let (scratch, to) = match argument(call)? {
        "-" => {
            // Refuse to write binary data to a terminal.
            ctl::require_redirection()?;
            let scratch = temporary::directory()?;
            let file = scratch.path().join("snapshot.db");
            (scratch, file)
        }
        to if Path::new(to).exists() => {
            return Err(Failure::from(format!("{to} already exists; choose another file name")));
        }
        to => {
            let dir =
                Path::new(to).parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
            let scratch =
                ctl::scratch::Scratch::within(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
            (scratch, PathBuf::from(to))
        }
    };
    let wanted = wanted_exactly(call)?;
    let store = store(call)?;
    let found = block_on(async || save_to(&store.choose(wanted).await?, scratch.path(), &to).await)?;
    if argument(call)? == "-" {
        io::copy(&mut File::open(&to)?, &mut tty::stdout()).and_then(|_| tty::stdout().flush())?;
        eprintln!("the snapshot has {}", described(found.moment));
        return Ok(String::new());
    }
    Ok(format!("{} has {}\n", to.display(), described(found.moment)))
}

async fn save_to(choice: &Choice, scratch: &Path, file: &Path) -> Result<RestorePoint, Failure> {
    let found = backup::save(&choice.archive, choice.wanted, scratch, file, &mut progress()).await?;
    Ok(choice.report_caveats(found))
}

/// Returns a callback that shows the progress of a replay. The progress line is erased when the callback is
/// dropped.
fn progress() -> impl FnMut(&str, u64, u64) {
    let mut line = Line::new();
    move |what, done, total| {
        if (what, done) == (backup::DECOMPRESSING, 0) {
            eprintln!("decompressing the full backup to {}", api::human_size(total));
        }
        line.draw(what, done, total);
    }
}

fn verify(call: &Call) -> Result<String, Failure> {
    let scope = (timeline(call)?, call.flags.is_set("all"));
    let store = store(call)?;
    let scratch = temporary::directory()?;
    let verified = block_on(async || {
        let archive = archive(&store, call).await?;
        let mut line = Line::new();
        Ok(backup::verify(&archive, scope, scratch.path(), &mut |what, done, total| {
            line.draw(what, done, total)
        })
        .await?)
    })?;
    let report: String = verified.lines.iter().map(|line| format!("{line}\n")).collect();
    if verified.problems.is_empty() {
        return Ok(report);
    }
    crate::output::print(&report);
    Err(Failure::from(verified.problems.join("\n")))
}

fn prune(call: &Call) -> Result<String, Failure> {
    // There is no default retention here, since the members may be configured to keep more than the default.
    let keep = or_variable(call.flags.text("keep"), "ETCD_BACKUP_RETENTION");
    if keep.is_empty() {
        let why = "nothing was deleted: pass --keep, or set ETCD_BACKUP_RETENTION to the members' --backup-retention";
        return Err(Failure::args(why));
    }
    let retention: Retention = keep.parse()?;
    let timeline = timeline(call)?;
    let store = store(call)?;
    block_on(async || {
        let archive = archive(&store, call).await?;
        let surplus = Surplus::of(&archive, timeline, retention).await?;
        for damage in &surplus.damage {
            eprintln!("{damage}; the damaged backup does not count towards the retention policy");
        }
        remove(call, &archive, surplus).await
    })
}

fn delete(call: &Call) -> Result<String, Failure> {
    let name = argument(call)?;
    let store = store(call)?;
    block_on(async || {
        let archive = archive(&store, call).await?;
        let surplus = Surplus::named(&archive, name).await?;
        let lost = lost(&surplus);
        let damage = surplus.damage.join("; ");
        if !lost.is_empty() && !damage.is_empty() && !call.flags.is_set("force") {
            return Err(Failure::from(format!(
                "nothing was deleted: {damage}, and without {name} nothing could be restored {lost}. `cairn \
                 backup prune` deletes that backup once the retention policy no longer needs it; --force \
                 deletes it now"
            )));
        }
        remove(call, &archive, surplus).await
    })
}

/// Deletes `surplus`, the backups that were selected for deletion. First shows which backups and points in
/// time will be lost.
async fn remove(call: &Call, archive: &Archive, surplus: Surplus) -> Result<String, Failure> {
    let lost = lost(&surplus);
    if !lost.is_empty() {
        eprintln!("after this deletion, nothing can be restored {lost}");
    }
    if call.flags.is_set("dry-run") {
        return Ok(removal_lines("would remove", &surplus.fulls));
    }
    confirm(call, &surplus.fulls)?;
    let Removed { names, refused, .. } = surplus.delete(archive).await?;
    let Some(error) = refused else { return Ok(removal_lines("removed", &names)) };
    if !names.is_empty() {
        crate::output::print(&removal_lines("removed", &names));
    }
    Err(Failure::from(format!("the bucket refused to delete objects that are no longer needed: {error}")))
}

/// Describes the ranges that can no longer be restored after a deletion; empty if there are none.
fn lost(surplus: &Surplus) -> String {
    surplus.lost.iter().map(|gap| between(*gap)).collect::<Vec<_>>().join(", and ")
}

fn retire(call: &Call) -> Result<String, Failure> {
    let (timeline, store): (Id, _) = (argument(call)?.parse().map_err(Failure::args)?, store(call)?);
    let wanted = Wanted { timeline: Some(timeline), until: Until::Newest };
    let explain = |seconds: i64| {
        eprintln!("waiting {seconds} s to see whether the cluster of this timeline is running")
    };
    block_on(async || Ok(backup::retire(&store.archive(wanted).await?, timeline, explain).await?))?;
    Ok(format!("retired timeline {timeline}; its backups can still be restored with --timeline {timeline}\n"))
}

/// Describes the backup files of a route.
fn objects(route: &Route) -> String {
    let name = &route.full.name;
    let bytes = human_size(route.log.iter().map(|part| part.size).sum());
    match route.log.len() {
        0 => name.clone(),
        1 => format!("{name} and 1 incremental backup ({bytes})"),
        count => format!("{name} and {count} incremental backups ({bytes})"),
    }
}

/// Describes a range that cannot be restored. `gap` has the last state before it and the first state after
/// it; `None` stands for the beginning or the end of the timeline.
fn between(gap: (Option<Moment>, Option<Moment>)) -> String {
    let state = |at: Moment| format!("revision {} ({})", at.revision, time_text(at.time));
    match (gap.0.map(state), gap.1.map(state)) {
        (Some(end), Some(begin)) => format!("between {end} and {begin}"),
        (Some(end), None) => format!("after {end}"),
        (None, Some(begin)) => format!("before {begin}"),
        (None, None) => "from this timeline".to_owned(),
    }
}

/// Returns the line `ACTION NAME` for each name.
fn removal_lines(action: &str, names: &[String]) -> String {
    if names.is_empty() {
        return "there is nothing to remove\n".to_owned();
    }
    names.iter().map(|name| format!("{action} {name}\n")).collect()
}

/// Opens the directory or bucket of the backups, with the encryption keys and the cluster that the flags
/// name.
fn store(call: &Call) -> Result<Store, Failure> {
    let url = match (arguments(call)?.1, call.flags.text("backup-url")) {
        (Some(url), "") | (None, url) => or_variable(url, "ETCD_BACKUP_URL"),
        _ => return Err(Failure::args(format!("{} accepts one URL", call.full_name()))),
    };
    if url.is_empty() {
        let why = "pass the URL of the backups, such as file:///srv/backups or s3://bucket/path, or set ETCD_BACKUP_URL";
        return Err(Failure::args(why));
    }
    let keys = Keys::read(&or_variable(call.flags.text("key-file"), "ETCD_BACKUP_KEY_FILE"))?;
    let root = Objects::open(&url, &tls::Client::default())?;
    root.warnings().iter().for_each(|warning| eprintln!("{warning}"));
    let id = |named| {
        u64::from_str_radix(named, 16).map_err(|_| Failure::args(format!("{named:?} is not a cluster ID")))
    };
    let cluster = Some(call.flags.text("cluster")).filter(|named| !named.is_empty()).map(id).transpose()?;
    Ok(Store { root, keys, cluster, report: |text| eprintln!("{text}") })
}

/// The backups of the one cluster that the flags select.
async fn archive(store: &Store, call: &Call) -> Result<Archive, Failure> {
    Ok(store.archive(Wanted { timeline: timeline(call)?, until: Until::Newest }).await?)
}

/// Returns the command's own argument, if its usage has one, and the URL, which may come before or after it.
fn arguments(call: &Call) -> Result<(&str, Option<&str>), Failure> {
    let is_url = |word: &str| word.contains("://");
    // In a usage text, ` <` begins a required argument, while the optional URL is written `[<url>]`.
    match (call.command().usage.contains(" <"), &call.args[..]) {
        (false, []) => Ok(("", None)),
        (false, [url]) => Ok(("", Some(url))),
        (false, _) => Err(Failure::args(format!("{} accepts one URL", call.full_name()))),
        (true, [own]) => Ok((own, None)),
        (true, [own, url] | [url, own]) if is_url(url) && !is_url(own) => Ok((own, Some(url))),
        (true, _) => Err(Failure::args(format!("{} requires exactly one argument", call.full_name()))),
    }
}

/// The command's own argument, which is not the URL.
fn argument(call: &Call) -> Result<&str, Failure> {
    Ok(arguments(call)?.0)
}

/// Returns `value`, or the environment variable `variable` if `value` is empty.
pub(super) fn or_variable(value: &str, variable: &str) -> String {
    match value {
        "" => std::env::var(variable).unwrap_or_default(),
        value => value.to_owned(),
    }
}

fn timeline(call: &Call) -> Result<Option<Id>, Failure> {
    let timeline = Some(call.flags.text("timeline")).filter(|timeline| !timeline.is_empty());
    timeline.map(str::parse).transpose().map_err(Failure::args)
}

/// The state that `--at` and `--timeline` select.
fn wanted(call: &Call) -> Result<Wanted, Failure> {
    let at = call.flags.text("at");
    let until = match at.parse() {
        _ if at.is_empty() => Until::Newest,
        Ok(revision) => Until::Revision(revision),
        Err(_) => Until::Time(
            timespec::parse(at, unix_time()).map_err(|error| Failure::args(error.to_string()))?.seconds,
        ),
    };
    Ok(Wanted { timeline: timeline(call)?, until })
}

/// The state that `--at`, `--timeline` and `--index` select, for a command that has `--index`.
fn wanted_exactly(call: &Call) -> Result<Wanted, Failure> {
    let wanted = wanted(call)?;
    match (call.flags.uint("index"), wanted.until) {
        (0, _) => Ok(wanted),
        (index, Until::Revision(revision)) => {
            Ok(Wanted { until: Until::Within { revision, index }, ..wanted })
        }
        _ => Err(Failure::args(
            "--index requires a revision in --at; pass the revision that was printed with the index",
        )),
    }
}

/// Runs `work` on a thread with the stack that deeply nested transactions need.
fn block_on<T: Send>(work: impl AsyncFnOnce() -> Result<T, Failure> + Send) -> Result<T, Failure> {
    let mut result = None;
    let slot = &mut result;
    let ran = run_on_thread(Box::new(move || Box::pin(async move { *slot = Some(work().await) })));
    ran.map_err(|error| Failure::from(error.to_string()))?;
    result.expect("the work has ended")
}

type Task<'a> = Pin<Box<dyn Future<Output = ()> + 'a>>;

/// The non-generic part of [`block_on`], which is separate so that it is compiled only once.
fn run_on_thread<'a>(task: Box<dyn FnOnce() -> Task<'a> + Send + 'a>) -> io::Result<()> {
    let run = || {
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(task());
        Ok(())
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(TXN_STACK_BYTES).spawn_scoped(scope, run)?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
