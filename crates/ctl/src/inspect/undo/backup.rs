//! `undo --from-backup`: reads the wanted state from scheduled backups instead of the cluster's history.
//!
//! `cairn backup save` reconstructs the moment as a snapshot file, so the rules for choosing and verifying backups stay in one place.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;
use std::process::Stdio;

use api::KeyRange;
use api::cairnpb::Difference;
use api::etcdserverpb::RangeRequest;
use api::mvccpb::KeyValue;
use bytes::Bytes;
use go::text;
use prost::Message as _;

use crate::command::Call;
use crate::failure::{ERROR, Failure, INTERRUPTED};
use crate::inspect::cluster::Cluster;
use crate::inspect::moment::{self, Moment, Typed};
use crate::inspect::shell;
use crate::signals::Signals;

/// The live keys in one response.
const PAGE: i64 = 500;

/// A range of keys as a backup has it.
pub(super) struct Backup {
    pub(super) revision: i64,
    pub(super) pairs: BTreeMap<Bytes, KeyValue>,
    /// The flags that lead a printed command to the same backups.
    pub(super) flags: Vec<String>,
}

impl Backup {
    /// Reads `range` at the moment that `to` names.
    pub(super) async fn read(
        call: &Call,
        cluster: &Cluster,
        to: Typed<'_>,
        range: &KeyRange,
    ) -> Result<Backup, Failure> {
        let setting = |flag: &str, variable: &str| match call.flags.text(flag) {
            "" => std::env::var(variable).unwrap_or_default(),
            given => given.to_owned(),
        };
        let (url, key_file) =
            (setting("url", "ETCD_BACKUP_URL"), setting("key-file", "ETCD_BACKUP_KEY_FILE"));
        if url.is_empty() {
            return Err(Failure::args(
                "--from-backup needs the backups' location in --url or ETCD_BACKUP_URL",
            ));
        }
        // The backups of another cluster are only used if it is named.
        let named = call.flags.text("backup-cluster");
        let id = if named.is_empty() { format!("{:x}", cluster.id) } else { named.to_owned() };
        let moment = to.parse(cluster).await?;
        let mut arguments =
            vec![format!("--url={url}"), format!("--key-file={key_file}"), format!("--cluster={id}")];
        arguments.push(match moment {
            Moment::Revision(revision) => format!("--revision={revision}"),
            Moment::Time(time) => format!("--time={time}"),
        });
        eprintln!("Reading the backups of cluster {id} at {url}");
        let (revision, pairs) = reconstruct(&arguments, range).await?;
        match moment {
            Moment::Time(time) => to.echo(time, &format!("revision {revision}")),
            Moment::Revision(wanted) if wanted == revision => {}
            Moment::Revision(wanted) => {
                let message =
                    format!("nothing was done: the backups gave revision {revision} instead of {wanted}");
                return Err(Failure::new(ERROR, message));
            }
        }
        let given = [("url", url.as_str()), ("key-file", &key_file), ("backup-cluster", named)];
        let given = given.into_iter().filter(|(_, value)| !value.is_empty());
        let given = given.map(|(flag, value)| format!("--{flag} {}", shell::word(&text::bytes(value))));
        Ok(Backup {
            revision,
            pairs,
            flags: std::iter::once("--from-backup".to_owned()).chain(given).collect(),
        })
    }

    /// The differences from the live keys that `request` reads to those of the backup, in the order of keys.
    pub(super) async fn differences(
        &self,
        cluster: &Cluster,
        request: RangeRequest,
    ) -> Result<Vec<Difference>, Failure> {
        let mut request = RangeRequest { limit: PAGE, ..request };
        let (mut wanted, mut found) = (self.pairs.values().peekable(), Vec::new());
        let deleted = |pair: &KeyValue| Difference { before: None, after: Some(pair.clone()) };
        loop {
            let page = match cluster.ask(request.clone()).await {
                Ok(page) => page,
                Err(error) => return Err(moment::out_of_range(cluster, error).await),
            };
            request.key =
                page.kvs.last().map(|last| [&last.key[..], b"\0"].concat().into()).unwrap_or_default();
            for live in page.kvs {
                found.extend(std::iter::from_fn(|| wanted.next_if(|pair| pair.key < live.key)).map(deleted));
                let after = wanted.next_if(|pair| pair.key == live.key);
                if after != Some(&live) {
                    found.push(Difference { before: Some(live), after: after.cloned() });
                }
            }
            if !page.more {
                found.extend(wanted.map(deleted));
                return Ok(found);
            }
        }
    }
}

/// Runs `cairn backup save` into a temporary folder, and reads the file.
async fn reconstruct(
    arguments: &[String],
    range: &KeyRange,
) -> Result<(i64, BTreeMap<Bytes, KeyValue>), Failure> {
    // A signal must not leave a copy of all data behind.
    let mut signals = Signals::catch()?;
    let scratch = tempfile::Builder::new().prefix("cairn-undo-").tempdir().map_err(|error| {
        Failure::new(
            ERROR,
            format!("{}: {error}; set TMPDIR to another folder", std::env::temp_dir().display()),
        )
    })?;
    let file = scratch.path().join("snapshot.db");
    let mut command = tokio::process::Command::new(std::env::current_exe()?);
    command.args(["backup", "save"]).arg(&file).args(arguments).stdin(Stdio::null()).stdout(Stdio::null());
    let mut child = command.spawn()?;
    let status = tokio::select! {
        status = child.wait() => status?,
        () = signals.come() => {
            child.kill().await?;
            return Err(Failure::new(INTERRUPTED, "interrupted; nothing was done"));
        }
    };
    if !status.success() {
        return Err(Failure::new(ERROR, "nothing was done: that moment cannot be read from the backups"));
    }
    let state = read_snapshot(&file, range);
    drop(scratch);
    crate::default_signals::restore();
    state.map_err(|error| {
        Failure::new(ERROR, format!("nothing was done: the reconstructed snapshot is invalid: {error}"))
    })
}

/// The revision of a snapshot file, and the keys of `range` that exist at it.
fn read_snapshot(
    path: &Path,
    range: &KeyRange,
) -> Result<(i64, BTreeMap<Bytes, KeyValue>), Box<dyn std::error::Error>> {
    // A row's key is its main revision, `_`, its sub revision and, for a deletion, `t`.
    let revision_of = |row: &[u8]| {
        row.first_chunk()
            .map(|main| i64::from_be_bytes(*main))
            .ok_or(io::ErrorKind::InvalidData)
            .map_err(io::Error::from)
    };
    const TOMBSTONE_LENGTH: usize = 18;
    let mut reader = bolt::Reader::open(File::open(path)?)?;
    let (mut revision, mut pairs) = (1, BTreeMap::new());
    reader.for_each::<Box<dyn std::error::Error>>(b"key", |row, record| {
        revision = revision_of(row)?;
        let pair = KeyValue::decode(record)?;
        if row.len() == TOMBSTONE_LENGTH {
            pairs.remove(&pair.key);
        } else if !pair.key.is_empty() && range.contains(&pair.key) {
            pairs.insert(pair.key.clone(), pair);
        }
        Ok(())
    })?;
    // A compaction can have removed the rows of the last revision.
    reader.for_each::<Box<dyn std::error::Error>>(b"meta", |name, value| {
        if name == b"finishedCompactRev" || name == b"scheduledCompactRev" {
            revision = revision.max(revision_of(value)?);
        }
        Ok(())
    })?;
    Ok((revision, pairs))
}
