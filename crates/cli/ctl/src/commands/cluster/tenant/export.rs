//! `tenant export`: the keys of a tenant as an etcd snapshot.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use api::cairnpb::OverviewRequest;
use api::etcdserverpb::{LeaseTimeToLiveRequest, RangeRequest};
use api::key_range::prefix_end;
use api::leasepb::Lease;
use api::mvccpb::KeyValue;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use go_compat::{json_string, system_words};
use prost::Message as _;

use super::{connect, refusal};
use crate::base::cleanup::{self, Unfinished};
use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::base::{human, output};
use crate::connection::cluster::Cluster;
use crate::connection::link::failure;

/// The number of keys in one response.
const PAGE: i64 = 500;

/// The number of leases that are requested concurrently.
const CONCURRENT: usize = 16;

/// The encoded keys, in an unnamed temporary file. They arrive in key order but are saved in revision order,
/// and may not fit into memory.
struct Spool {
    file: File,
    length: u64,
    /// For each key: its `mod_revision`, and the offset and the length of its record in `file`.
    rows: Vec<(i64, u64, usize)>,
    leases: BTreeSet<u64>,
}

impl Spool {
    fn append(&mut self, pairs: &[KeyValue]) -> io::Result<()> {
        let mut file = io::BufWriter::new(&self.file);
        for pair in pairs {
            let record = pair.encode_to_vec();
            file.write_all(&record)?;
            self.rows.push((pair.mod_revision, self.length, record.len()));
            self.length += record.len() as u64;
            self.leases.extend(Some(pair.lease.cast_unsigned()).filter(|id| *id != 0));
        }
        file.flush()
    }
}

pub(super) async fn export(mut call: Call) -> Result<(), Failure> {
    let [name, path] = &call.args.clone()[..] else {
        return Err(Failure::args("tenant export needs a name and a file"));
    };
    if fs::symlink_metadata(path).is_ok() {
        return Err(Failure::args(format!("{path} exists; export to a new file")));
    }
    let cluster = connect(&mut call).await?;
    let is_json = cluster.output.is_json("tenant export")?;
    let tenants = cluster.send(OverviewRequest {}).await.map_err(refusal)?.tenants;
    let tenant = tenants.iter().find(|tenant| tenant.name == *name);
    let tenant =
        tenant.ok_or_else(|| Failure::new(ERROR, format!("there is no tenant {}", human::one_line(name))))?;
    // Takes a fingerprint of the exported revision, so that a reconnection during the export cannot continue
    // on a twin.
    cluster.remember_revision(cluster.revision).await;
    let pairs = pairs(&cluster, &tenant.prefix, path).await?;
    let leases = leases(&cluster, pairs.leases.clone()).await?;
    let revision = cluster.revision;
    let key_count = pairs.rows.len();
    let lease_count = leases.len();
    save(Path::new(path), revision, pairs, &leases).map_err(|error| cannot_write(path, error))?;
    output::line(&if is_json {
        let file = json_string(path);
        format!(r#"{{"file":{file},"revision":{revision},"keys":{key_count},"leases":{lease_count}}}"#)
    } else {
        let keys = human::count(key_count, "key", "keys");
        let leases = human::count(lease_count, "lease", "leases");
        format!("Exported tenant {name} at revision {revision} to {path}: {keys}, {leases}")
    })
}

fn cannot_write(path: &str, error: impl Into<bolt::Error>) -> Failure {
    let error = error.into();
    let why = if let bolt::Error::Io(error) = &error { system_words(error) } else { error.to_string() };
    Failure::new(ERROR, format!("cannot write {path}: {why}"))
}

fn directory(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Reads the keys with a prefix, at the revision at which the command began, into a temporary file beside
/// `path`.
async fn pairs(cluster: &Cluster, prefix: &Bytes, path: &str) -> Result<Spool, Failure> {
    let range_end = prefix_end(prefix);
    let revision = cluster.revision;
    let mut request =
        RangeRequest { key: prefix.clone(), range_end, revision, limit: PAGE, ..Default::default() };
    let file =
        tempfile::tempfile_in(directory(Path::new(path))).map_err(|error| cannot_write(path, error))?;
    let mut pairs = Spool { file, length: 0, rows: Vec::new(), leases: BTreeSet::new() };
    loop {
        let page =
            cluster.send(request.clone()).await.map_err(|error| match error.is(api::Error::Compacted) {
                true => Failure::new(
                    ERROR,
                    format!(
                        "revision {revision} was compacted during the export; retry, or start the members \
                         with --keep-history"
                    ),
                ),
                false => failure(error),
            })?;
        pairs.append(&page.kvs).map_err(|error| cannot_write(path, error))?;
        match page.kvs.last().filter(|_| page.more) {
            Some(last) => request.key = [&last.key, &b"\0"[..]].concat().into(),
            None => return Ok(pairs),
        }
    }
}

/// Reads these leases, in the order in which the snapshot stores them. A lease that has expired meanwhile
/// gets a TTL of one second, so that its keys expire too.
async fn leases(cluster: &Cluster, ids: BTreeSet<u64>) -> Result<Vec<Lease>, Failure> {
    let lookups = ids.into_iter().map(u64::cast_signed).map(|id| async move {
        let found = cluster.send(LeaseTimeToLiveRequest { id, keys: false }).await.map_err(failure)?;
        Ok(Lease { id, ttl: found.granted_ttl.max(1), remaining_ttl: found.ttl.max(1) })
    });
    stream::iter(lookups).buffered(CONCURRENT).try_collect().await
}

/// Writes the snapshot beside `path`, syncs it, and renames it.
fn save(path: &Path, revision: i64, mut pairs: Spool, leases: &[Lease]) -> Result<(), bolt::Error> {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{}.part", std::process::id()));
    cleanup::on_signals()?;
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&name)?;
    let part = Unfinished::new(name.into());
    let mut writer = bolt::Writer::create(file)?;
    // Creates etcd's buckets up to `key`, in the order of their names. Of these, only `key` is filled.
    for bucket in ["alarm", "auth", "authRoles", "authUsers", "cluster", "key"] {
        writer.bucket(bucket.as_bytes())?;
    }
    pairs.rows.sort_unstable();
    let mut record = Vec::new();
    for written_together in pairs.rows.chunk_by(|one, other| one.0 == other.0) {
        for (sub, &(main, offset, length)) in (0..).zip(written_together) {
            record.resize(length, 0);
            pairs.file.read_exact_at(&mut record, offset)?;
            writer.put(b"key", &row_key(main, sub), &record)?;
        }
    }
    writer.bucket(b"lease")?;
    for lease in leases {
        writer.put(b"lease", &lease.id.to_be_bytes(), &lease.encode_to_vec())?;
    }
    writer.bucket(b"members")?;
    writer.bucket(b"members_removed")?;
    // The exported revision is stored as the compacted revision. A restored member starts at that revision,
    // even if all exported keys were last written at earlier revisions.
    for mark in ["finishedCompactRev", "scheduledCompactRev"] {
        writer.put(b"meta", mark.as_bytes(), &row_key(revision, 0))?;
    }
    let mut file = writer.finish()?;
    // A snapshot ends with the SHA-256 of the database.
    bolt::digest::append(&mut file)?;
    file.sync_all()?;
    fs::rename(part.path(), path)?;
    Ok(File::open(directory(path))?.sync_all()?)
}

/// A revision as etcd stores it.
fn row_key(main: i64, sub: i64) -> Vec<u8> {
    [&main.to_be_bytes()[..], b"_", &sub.to_be_bytes()].concat()
}
