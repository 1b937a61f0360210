//! `cairn backup` and `cairn restore`: what the leader has written to `--backup-url`, and the way back.
//!
//! These work on the store of backups alone, so they need no member: the cluster may be gone.

use std::collections::BTreeSet;
use std::path::Path;

use api::human_size;
use backup::{Archive, Chain, Full, Key, Manifest, Moment, Objects, Retention, Until, time_text, unix_time};
use ctl::{table, when};
use go::flags::{Flag, Kind, flag, switch, text};
use serde_json::json;
use tempfile::TempDir;

use super::commands::{Call, Command, NEW_MEMBER};
use super::failure::Failure;
use super::print::Format;
use super::progress::{Line, show_progress};
use super::{restore, single_file};
use crate::offline::{self, HashKv};

/// Where the backups are.
pub(super) static STORE: [Flag; 3] = [URL, KEY_FILE, CLUSTER];

const URL: Flag = text("url", "URL of the backups (default: $ETCD_BACKUP_URL)");
const KEY_FILE: Flag =
    text("key-file", "file with the encryption key of the backups (default: $ETCD_BACKUP_KEY_FILE)");
const CLUSTER: Flag = text("cluster", "cluster ID, if the URL has backups of several clusters");
const TIME: Flag = text("time", "point in time, such as 14:05 (local time) or 2026-12-20T14:05:00Z");
const REVISION: Flag = flag("revision", Kind::Int, "0", "revision to use instead of a time");

/// The subcommands of `backup`.
pub(super) static COMMANDS: [Command; 6] = [
    Command::leaf("list", "Lists full backups and the time ranges that can be restored", list),
    Command {
        usage: "verify",
        short: "Restores backups to a temporary directory and compares their hashes",
        flags: &[switch("all", "verify all full backups, not only the newest two")],
        run: Some(verify),
        ..Command::NONE
    },
    Command {
        usage: "save <file>",
        short: "Saves the state at a point in time as an etcd snapshot file",
        flags: &[TIME, REVISION],
        run: Some(save),
        ..Command::NONE
    },
    Command {
        usage: "get <key>",
        short: "Prints a key at a point in time, without restoring",
        flags: &[
            TIME,
            REVISION,
            switch("prefix", "get all keys with this prefix"),
            switch("keys-only", "print only the keys"),
            switch("print-value-only", "print only the values"),
        ],
        run: Some(get),
        ..Command::NONE
    },
    Command {
        usage: "prune",
        short: "Deletes old backups",
        flags: &[
            flag(
                "keep",
                Kind::Text,
                "5",
                "number of backups to keep, or a policy such as all=2d,daily=7,weekly=4",
            ),
            switch("dry-run", "only print what would be deleted"),
        ],
        run: Some(prune),
        ..Command::NONE
    },
    Command::leaf("delete <name>", "Deletes a full backup and the files that only it needs", delete),
];

/// The flags of `restore`.
pub(super) static RESTORE: [Flag; 12] = [
    NEW_MEMBER[0],
    NEW_MEMBER[1],
    NEW_MEMBER[2],
    NEW_MEMBER[3],
    NEW_MEMBER[4],
    NEW_MEMBER[5],
    KEY_FILE,
    CLUSTER,
    TIME,
    REVISION,
    flag("bump-revision", Kind::Uint, "1000000000", "amount to add to the revision, so that none is reused"),
    switch("dry-run", "only print what would be restored"),
];

/// `restore`.
pub(super) fn restore(call: &Call) -> Result<String, Failure> {
    let mut options = restore::new_member(call)?;
    options.bump = Some(call.flags.uint("bump-revision")).filter(|bump| *bump > 0);
    let until = until(call)?;
    let is_tried = call.flags.is_set("dry-run");
    if !is_tried && !offline::is_free(&options.data_dir) {
        return Err(offline::Error::DataDir(options.data_dir).into());
    }
    let url = match &call.args[..] {
        [] => "",
        [url] => url,
        _ => return Err(Failure::args("restore takes one URL")),
    };
    block_on(async {
        let archive = Store::open(call, url)?.one(call).await?;
        let manifests = archive.manifests().await?;
        let chain = backup::find(&manifests, until, &BTreeSet::new())?;
        if let Some(note) = earlier_history(&manifests, until) {
            eprintln!("{note}");
        }
        let (cluster, from) = (archive.cluster, format!("{}{}", chain.full.name, and_log(&chain)));
        if is_tried {
            let state = described(backup::reached(&archive, &chain, until).await?);
            return Ok(format!("would restore {state}, of cluster {cluster:x} from {from}\n"));
        }
        eprintln!("restoring cluster {cluster:x} from {from}");
        let scratch = beside(&options.data_dir)?;
        options.snapshot = scratch.path().join("snapshot.db");
        let reached = bring_back(&archive, until, &scratch, &options.snapshot).await?;
        restore::make(&options)?;
        Ok(format!("{} has {}\n", options.data_dir.display(), described(reached)))
    })
}

fn save(call: &Call) -> Result<String, Failure> {
    let to = single_file(call)?;
    if to.exists() {
        return Err(Failure::from(format!("{} exists", to.display())));
    }
    block_on(async {
        let archive = Store::open(call, "")?.one(call).await?;
        let reached = bring_back(&archive, until(call)?, &beside(&to)?, &to).await?;
        Ok(format!("{} has {}\n", to.display(), described(reached)))
    })
}

fn delete(call: &Call) -> Result<String, Failure> {
    let [name] = &call.args[..] else {
        return Err(Failure::args("backup delete requires exactly one argument"));
    };
    block_on(async { Ok(removed(Store::open(call, "")?.one(call).await?.delete(name, unix_time()).await?)) })
}

/// A cluster that lost everything may have begun anew, and have written backups of that. Whoever asks for the newest state then
/// hardly means it.
fn earlier_history(manifests: &[Manifest], until: Until) -> Option<String> {
    let newest = manifests.last().filter(|_| until == Until::Newest)?;
    let end = manifests.iter().rfind(|one| one.history != newest.history)?.end();
    let (state, time) = (described(end), time_text(end.time));
    Some(format!("this cluster began anew after {state}; --time {time} brings that back instead"))
}

fn and_log(chain: &Chain) -> String {
    let bytes = chain.log.iter().map(|part| part.size).sum();
    match chain.log.len() {
        0 => String::new(),
        1 => format!(" and an increment ({})", human_size(bytes)),
        count => format!(" and {count} increments ({})", human_size(bytes)),
    }
}

/// A moment, in words.
fn described(at: Moment) -> String {
    format!("the state of {}, revision {}", time_text(at.time), at.revision)
}

/// Where the backups are.
struct Store {
    root: Objects,
    key: Option<Key>,
}

impl Store {
    /// `url` is empty if the flags or the environment have it.
    fn open(call: &Call, url: &str) -> Result<Store, Failure> {
        let given = |value: &str, variable: &str| match value {
            "" => std::env::var(variable).ok().filter(|text| !text.is_empty()),
            value => Some(value.to_owned()),
        };
        let url = if url.is_empty() && call.name() != "restore" { call.flags.text("url") } else { url };
        let url = given(url, "ETCD_BACKUP_URL").ok_or_else(|| {
            Failure::args("say where the backups are, as file:///srv/backups or s3://bucket/path, or set ETCD_BACKUP_URL")
        })?;
        let key = given(call.flags.text("key-file"), "ETCD_BACKUP_KEY_FILE")
            .map(|file| Key::read(Path::new(&file)))
            .transpose()?;
        Ok(Store { root: Objects::open(&url, &tls::Client::default())?, key })
    }

    /// The backups of one cluster.
    async fn one(&self, call: &Call) -> Result<Archive, Failure> {
        let wanted = call.flags.text("cluster");
        let mut all = Archive::all(&self.root, self.key.as_ref()).await?;
        if !wanted.is_empty() {
            let id = u64::from_str_radix(wanted, 16);
            let id = id.map_err(|_| Failure::args(format!("{wanted:?} is no id of a cluster")))?;
            all.retain(|archive| archive.cluster == id);
        }
        match all.len() {
            1 => Ok(all.remove(0)),
            0 => Err(Failure::from("there are no backups".to_owned())),
            _ => {
                let mut which = String::new();
                for archive in &all {
                    for (from, to) in backup::spans(&archive.manifests().await?) {
                        let (from, to) = (time_text(from.time), time_text(to.time));
                        which += &format!("\n{:x} from {from} to {to}", archive.cluster);
                    }
                }
                let why = "there are backups of several clusters: say --cluster with one of these ids";
                Err(Failure::from(format!("{why}{which}")))
            }
        }
    }
}

/// The moment that the flags name.
fn until(call: &Call) -> Result<Until, Failure> {
    let (time, revision) = (call.flags.text("time"), call.flags.int("revision"));
    match (revision, time) {
        (0, "") => Ok(Until::Newest),
        (0, time) => when(time, unix_time()).map(Until::Time).map_err(Failure::args),
        (revision, "") => Ok(Until::Revision(revision)),
        _ => Err(Failure::args("--time and --revision name two moments; leave out one of them")),
    }
}

/// Writes the state at a moment to `file`. A damaged object is told, and passed over if others lead there too.
async fn bring_back(
    archive: &Archive,
    until: Until,
    scratch: &TempDir,
    file: &Path,
) -> Result<Moment, Failure> {
    let manifests = archive.manifests().await?;
    let mut unusable = BTreeSet::new();
    let wanted = backup::find(&manifests, until, &unusable)?.end();
    loop {
        let chain = backup::find(&manifests, until, &unusable)?;
        if chain.end().index < wanted.index {
            let why = "without what is damaged or missing, no backup reaches this moment; the newest before it is that of";
            return Err(Failure::from(format!("{why} {}", time_text(chain.end().time))));
        }
        match reconstruct(archive, &chain, until, scratch, file).await {
            Ok(reached) => return Ok(reached),
            Err(error) => match error.object() {
                Some(name) if unusable.insert(name.to_owned()) => {
                    eprintln!("{error}; looking for another way")
                }
                _ => return Err(error.into()),
            },
        }
    }
}

/// A directory for the work on the file system of `target`, which has the room.
fn beside(target: &Path) -> Result<TempDir, Failure> {
    let above = target.parent().filter(|above| !above.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let made = tempfile::Builder::new().prefix(".cairn-backup-").tempdir_in(above);
    made.map_err(|error| Failure::from(format!("{}: {error}", above.display())))
}

fn temporary() -> Result<TempDir, Failure> {
    beside(&std::env::temp_dir().join("x"))
}

async fn reconstruct(
    archive: &Archive,
    chain: &Chain,
    until: Until,
    scratch: &TempDir,
    file: &Path,
) -> Result<Moment, backup::Error> {
    let mut line = Line::new();
    let mut progress = |what: &str, done, total| line.draw(what, done, total);
    // An attempt that failed leaves nothing for the next.
    let work = tempfile::tempdir_in(scratch).map_err(|error| backup::Error::Local(error.to_string()))?;
    backup::reconstruct(archive, chain, until, work.path(), file, &mut progress).await
}

fn list(call: &Call) -> Result<String, Failure> {
    let format = Format::parse(call.flags.text("write-out"))?;
    block_on(async { listed(&Store::open(call, "")?, format).await })
}

async fn listed(store: &Store, format: Format) -> Result<String, Failure> {
    let mut rows = Vec::new();
    let mut clusters = Vec::new();
    let mut spans = String::new();
    for archive in Archive::all(&store.root, store.key.as_ref()).await? {
        let manifests = archive.manifests().await?;
        let cluster = format!("{:x}", archive.cluster);
        rows.extend(manifests.iter().map(|manifest| row(&cluster, manifest)));
        for (from, to) in backup::spans(&manifests) {
            spans += &format!(
                "cluster {cluster}: every moment from {} to {}, revisions {} to {}\n",
                time_text(from.time),
                time_text(to.time),
                from.revision,
                to.revision
            );
        }
        clusters.push(json!({ "cluster": cluster, "backups": manifests }));
    }
    Ok(match format {
        Format::Json => format!("{}\n", json!(clusters)),
        _ if rows.is_empty() => "there are no backups\n".to_owned(),
        Format::Simple => rows.iter().map(|row| format!("{}\n", row.join(", "))).collect::<String>() + &spans,
        Format::Table | Format::Fields => {
            format!(
                "{}{spans}",
                table(&["cluster", "name", "made at", "revision", "size", "increments"], &rows)
            )
        }
    })
}

fn row(cluster: &str, manifest: &Manifest) -> Vec<String> {
    let Full { name, size, revision, time, .. } = &manifest.full;
    let name = name.rsplit('/').next().unwrap_or(name).to_owned();
    let increments = manifest.log.len().to_string();
    vec![cluster.to_owned(), name, time_text(*time), revision.to_string(), human_size(*size), increments]
}

/// Brings the state of each full backup back from the one before and the log between them, and compares both.
fn verify(call: &Call) -> Result<String, Failure> {
    block_on(async { verified(&Store::open(call, "")?.one(call).await?, call.flags.is_set("all")).await })
}

async fn verified(archive: &Archive, all: bool) -> Result<String, Failure> {
    let manifests = archive.manifests().await?;
    let Some(newest) = manifests.last() else { return Err(Failure::from("there are no backups".to_owned())) };
    let from = if all { 0 } else { manifests.len().saturating_sub(2) };
    let mut report = String::new();
    for pair in manifests[from..].windows(2) {
        let [before, after] = pair else { continue };
        if before.history != after.history || before.end().index < after.full.index {
            let (end, begin) = (time_text(before.end().time), time_text(after.full.time));
            report += &format!("no moment between {end} and {begin} can be restored\n");
            continue;
        }
        let log = before.log.clone();
        let replayed =
            hash_of(archive, &Chain { full: before.full.clone(), log }, Until::Entry(after.full.index))
                .await?;
        let stored =
            hash_of(archive, &Chain { full: after.full.clone(), log: Vec::new() }, Until::Newest).await?;
        if replayed != stored {
            let (one, other) = (&before.full.name, &after.full.name);
            return Err(Failure::from(format!(
                "{one} and the log after it lead to another state than {other} has"
            )));
        }
        report +=
            &format!("{} and its log lead to {}: hash {}\n", before.full.name, after.full.name, stored.hash);
    }
    let chain = backup::find(&manifests, Until::Newest, &BTreeSet::new())?;
    let hash = hash_of(archive, &chain, Until::Newest).await?;
    let (end, name) = (described(chain.end()), &newest.full.name);
    Ok(format!("{report}{name} can be restored up to {end}: hash {}\n", hash.hash))
}

async fn hash_of(archive: &Archive, chain: &Chain, until: Until) -> Result<HashKv, Failure> {
    let scratch = temporary()?;
    let file = scratch.path().join("snapshot.db");
    reconstruct(archive, chain, until, &scratch, &file).await?;
    Ok(show_progress(|progress| offline::hash_kv(&file, 0, progress))?)
}

fn get(call: &Call) -> Result<String, Failure> {
    let [key] = &call.args[..] else { return Err(Failure::args("backup get requires exactly one argument")) };
    let (scratch, is_prefix) = (temporary()?, call.flags.is_set("prefix"));
    let file = scratch.path().join("snapshot.db");
    let reached = block_on(async {
        let archive = Store::open(call, "")?.one(call).await?;
        bring_back(&archive, until(call)?, &scratch, &file).await
    })?;
    eprintln!("{}", described(reached));
    let pairs = offline::read_keys(&file, key.clone().into(), is_prefix)?;
    if pairs.is_empty() {
        return Err(Failure::from(format!("there was no key {key:?}")));
    }
    let (keys, values) = (!call.flags.is_set("print-value-only"), !call.flags.is_set("keys-only"));
    let mut text = String::new();
    for pair in pairs {
        for part in
            [Some(pair.key).filter(|_| keys), Some(pair.value).filter(|_| values)].into_iter().flatten()
        {
            text += &String::from_utf8_lossy(&part);
            text.push('\n');
        }
    }
    Ok(text)
}

fn prune(call: &Call) -> Result<String, Failure> {
    let retention: Retention = call.flags.text("keep").parse()?;
    block_on(async {
        let archive = Store::open(call, "")?.one(call).await?;
        let now = unix_time();
        if call.flags.is_set("dry-run") {
            return Ok(each("would remove", &retention.of(&archive.manifests().await?, now)));
        }
        Ok(removed(archive.prune(retention, now).await?))
    })
}

/// What was removed. A store may keep its objects for a time, which is no failure.
fn removed((names, refused): (Vec<String>, Option<backup::Error>)) -> String {
    match refused {
        None => each("removed", &names),
        Some(error) => {
            eprintln!("the store keeps what is no longer needed: {error}");
            names.iter().map(|name| format!("removed {name}\n")).collect()
        }
    }
}

fn each(what: &str, names: &[String]) -> String {
    if names.is_empty() {
        return "there is nothing to remove\n".to_owned();
    }
    names.iter().map(|name| format!("{what} {name}\n")).collect()
}

fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| Failure::from(error.to_string()))?.block_on(work)
}

impl From<backup::Error> for Failure {
    fn from(error: backup::Error) -> Failure {
        Failure::from(error.to_string())
    }
}
