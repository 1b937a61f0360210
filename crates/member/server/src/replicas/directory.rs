//! Decides at a start whether a data directory is a member's or a replica's, and makes the changes between the two.
//!
//! | directory | without `--replica-of` | with `--replica-of` |
//! |---|---|---|
//! | empty | a new member | fetches a snapshot |
//! | a replica's | refused | follows |
//! | a member's | a member | refused, since the source may lack its writes |
//! | a promoted replica's | a member | a member if the flag is unchanged, else refused |
//! | a member's that has handed over | a fenced member | is set aside once the successor's snapshot is here |
//!
//! Every change can be interrupted, and the next start repeats it.

use std::fs;
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::cairnpb::Promotion;
use api::etcdserverpb::Metadata;
use apply::{Machine, Shared};
use backend::{Backend, Storage, Target};
use backup::Origin;
use datadir::{DataDir, Replacement, StateFile};
use futures_util::future::join_all;
use prost::Message as _;
use raft::{HardState, SnapshotMeta};
use replica::wire::{Reason, Request, Source};
use replica::{Error, Link as _};
use wal::Wal;

use super::record::{Record, Stage, UNREADABLE};
use super::{follower, link, random_id};
use crate::bootstrap::{self, StartError};
use crate::config::Config;

/// The time limit of a greeting, and the pause between two attempts to fetch the first snapshot.
const GREETING: Duration = Duration::from_secs(5);
const RETRY: Duration = Duration::from_millis(250);
/// A failure that lasts is logged again after so many attempts.
const LOG_EVERY: u64 = 100;

/// The role of a data directory.
#[derive(Clone, Debug, PartialEq)]
pub enum Role {
    /// A member, with the promotion that has made it one.
    Member(Option<Promotion>),
    /// A replica.
    Replica,
}

fn io_error(path: &Path) -> impl Fn(io::Error) -> StartError {
    move |error| StartError::Io(path.to_owned(), error)
}

/// Brings the data directory into the role that it has with these settings. A new replica waits here for a source.
///
/// # Errors
/// The directory does not fit the settings, all sources refuse, or the disk has failed.
pub async fn prepare_role(config: &Config) -> Result<Role, StartError> {
    let refusal = |what: &str| Err(StartError::NotOurs(config.data_dir.clone(), what.to_owned()));
    let (dir, has_flag) = (config.dir(), !config.replica_of.is_empty());
    let unreadable = |error| match error {
        datadir::Error::Damaged(path) => StartError::Damaged(path, UNREADABLE.to_owned()),
        error => error.into(),
    };
    bootstrap::takeover::recover(&dir)?;
    loop {
        let found: Option<Record> = dir.read(StateFile::Replica).map_err(unreadable)?;
        let successor = match has_flag {
            true => dir.read(StateFile::HandedOver).map_err(unreadable)?,
            false => None,
        };
        let Some(found) = found.filter(|_| successor.is_none()) else {
            if !has_flag {
                return Ok(Role::Member(None));
            }
            if successor.is_none() && (has_files(dir.member()) || config.holds_member()) {
                return refusal(MEMBERS_DIRECTORY);
            }
            create(config, successor).await?;
            continue;
        };
        match found.stage.clone() {
            Stage::Fetched | Stage::Following { .. } if !has_flag || config.force_new_cluster => {
                return refusal(
                    "this is the data directory of a replica. Start it with --replica-of and without --force-new-cluster; \
                     `cairn replica promote` then turns it into a cluster, also while its sources are down",
                );
            }
            Stage::Following { .. } => return Ok(Role::Replica),
            Stage::Fetched => {
                let _lock = dir.lock()?;
                begin_log(config, &found, &open_store(config, &dir)?)?;
                Record { stage: Stage::Following { claim: None }, ..found }.write(&dir)?;
            }
            Stage::Promoting { life, age } => promote(config, found, life, age)?,
            Stage::Promoted { sources, .. } if !config.replica_of.iter().all(|url| sources.contains(url)) => {
                return refusal(MEMBERS_DIRECTORY);
            }
            Stage::Promoted { is_planned, last_revision, first_revision, age, .. } => {
                let peer_urls = config.peer_urls.clone();
                return Ok(Role::Member(Some(Promotion {
                    is_planned,
                    last_revision,
                    age,
                    first_revision,
                    peer_urls,
                })));
            }
        }
    }
}

/// Whether the member in the data directory has been a replica, or is about to stop being one.
pub fn is_promoted(config: &Config) -> bool {
    let found = config.dir().read::<Record>(StateFile::Replica).ok().flatten();
    found.is_some_and(|found| matches!(found.stage, Stage::Promoting { .. } | Stage::Promoted { .. }))
}

/// Whether these settings start a replica.
pub fn is_replica(config: &Config) -> bool {
    !config.replica_of.is_empty() && !is_promoted(config)
}

const MEMBERS_DIRECTORY: &str = "this is the data directory of a member, and it may have writes that the sources in --replica-of \
    lack. Nothing was changed. To run the member, remove --replica-of. To run a replica, move the directory away, or name another \
    --data-dir (and --wal-dir, if it is set)";

fn has_files(dir: &Path) -> bool {
    fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some())
}

fn open_store(config: &Config, dir: &DataDir) -> Result<Backend, StartError> {
    Backend::open(Storage::File(dir.database()), bootstrap::backend_options(config))
        .map_err(StartError::Backend)
}

fn open_machine(backend: &Backend) -> Result<(Machine, Shared), StartError> {
    Machine::open(backend.clone(), apply::Options::default()).map_err(StartError::Machine)
}

/// The files of the WAL.
fn segments(config: &Config) -> impl Iterator<Item = PathBuf> {
    let files = fs::read_dir(config.wal_dir()).into_iter().flatten().flatten().map(|entry| entry.path());
    files.filter(|path| path.extension().is_some_and(|extension| extension == "wal"))
}

/// Replaces the WAL by one that begins after the state of the store.
fn begin_log(config: &Config, record: &Record, backend: &Backend) -> Result<(), StartError> {
    let (dir, meta) =
        (config.wal_dir(), apply::snapshot::take(backend).map_err(StartError::Machine)?.meta().clone());
    segments(config).try_for_each(fs::remove_file).map_err(io_error(&dir))?;
    dir.parent().map_or(Ok(()), fs::create_dir_all).map_err(io_error(&dir))?;
    let metadata = Metadata { node_id: Some(record.id), cluster_id: Some(record.cluster_id) }.encode_to_vec();
    let mut wal =
        Wal::bootstrap(config.dir().disk(), &dir, &metadata, crate::test_settings::wal_options(), None, &[])
            .map_err(StartError::Wal)?;
    let state = HardState { term: meta.term, vote: None, commit: meta.index };
    wal.append_install(&meta, &state).and_then(|()| wal.sync()).map_err(StartError::Wal)
}

/// Creates a replica from a snapshot. With `successor`, it replaces a member that has handed over to that life.
async fn create(config: &Config, successor: Option<u64>) -> Result<(), StartError> {
    config.secret.demand();
    let (id, mut last_problems) = (random_id(), Vec::new());
    let mut attempt = 0;
    loop {
        let mut problems = Vec::new();
        for (url, greeting) in greet(config, successor).await? {
            let error = match greeting {
                Ok(source) => match create_from(config, id, (url, &source), successor).await? {
                    Ok(()) => return Ok(()),
                    Err(error) => error,
                },
                Err(error) => error,
            };
            problems.push((error.reason() == Some(Reason::Incompatible), format!("{url} {error}")));
        }
        let text = problems.iter().map(|(_, problem)| problem.as_str()).collect::<Vec<_>>().join("; ");
        if problems.iter().all(|(is_lasting, _)| *is_lasting) {
            return Err(StartError::Cluster(format!("--replica-of: {text}")));
        }
        if problems != last_problems || attempt % LOG_EVERY == 0 {
            tracing::warn!(error = text, "waiting for a source of --replica-of that has data");
        }
        (last_problems, attempt) = (problems, attempt + 1);
        tokio::time::sleep(RETRY).await;
    }
}

/// Asks all sources who they are. Those of a life that another source has replaced count as failed.
async fn greet(
    config: &Config,
    successor: Option<u64>,
) -> Result<Vec<(&str, Result<Source, Error>)>, StartError> {
    let link = link::of(config);
    let mut greetings = Vec::new();
    for url in &config.replica_of {
        greetings.push(link.send(url, Request::default(), GREETING));
    }
    let sources =
        join_all(greetings).await.into_iter().map(|response| response.map(|response| response.source));
    let mut found: Vec<(&str, Result<Source, Error>)> =
        config.replica_of.iter().map(String::as_str).zip(sources).collect();
    let continued: Vec<u64> = found
        .iter()
        .flat_map(|(_, source)| source)
        .filter(|source| source.is_continuous)
        .map(|source| source.predecessor)
        .collect();
    for (_, greeting) in &mut found {
        let Ok(source) = greeting else { continue };
        if successor.is_some_and(|life| source.life != life && !source.continues(life)) {
            let why = "it is not the promoted replica to which this member's cluster has handed over, nor one of its followers. \
                Finish `cairn replica promote --planned`, or start with an empty data directory";
            *greeting = Err(Error::Failed(why.to_owned()));
        } else if continued.contains(&source.life) {
            *greeting = Err(Error::Failed("it has handed over".to_owned()));
        }
    }
    let sources: Vec<(&str, &Source)> =
        found.iter().filter_map(|(url, source)| Some((*url, source.as_ref().ok()?))).collect();
    for (url, one) in &sources {
        // A member that is behind may not know of a life that has just begun.
        let differs = |other: &Source| {
            one.cluster_id != other.cluster_id || one.life != other.life && one.life.min(other.life) != 0
        };
        if let Some((other, _)) = sources.iter().find(|(_, other)| differs(other)) {
            let text = format!(
                "--replica-of: {url} and {other} belong to different clusters, or different lives of one; name one"
            );
            return Err(StartError::Cluster(text));
        }
    }
    Ok(found)
}

/// Removes a data directory when it is dropped, if that is still empty.
struct NewDataDir<'a>(&'a Path);

impl Drop for NewDataDir<'_> {
    fn drop(&mut self) {
        let _ = fs::remove_dir(self.0);
    }
}

/// One attempt at one source. The outer error is this machine's, and the inner one the source's.
async fn create_from(
    config: &Config,
    id: u64,
    (url, source): (&str, &Source),
    successor: Option<u64>,
) -> Result<Result<(), Error>, StartError> {
    let dir = config.dir();
    let _new = (!dir.root().exists()).then(|| NewDataDir(dir.root()));
    let _lock = successor.map(|_| dir.lock()).transpose()?;
    let staged = dir.stage(successor.map_or(Replacement::Create, Replacement::Handover))?;

    let file = staged.dir().member().join("fetched");
    let request = Request { replica: id, ..Request::default() };
    let meta: SnapshotMeta = match follower::fetch(&link::of(config), url, (request, 0), &file).await {
        Ok(meta) => meta,
        Err(error @ Error::Disk(_)) => return Err(StartError::Cluster(format!("{url} {error}"))),
        Err(error) => return Ok(Err(error)),
    };
    let life = {
        let (backend, body) =
            (open_store(config, staged.dir())?, fs::File::open(&file).map_err(io_error(&file))?);
        apply::snapshot::finish(&backend, BufReader::new(body), &meta, Target::Beside)
            .map_err(StartError::Machine)?;
        open_machine(&backend)?.1.cluster.get().lineage.life
    };
    if life == 0 || source.life != 0 && source.life != life {
        return Ok(Err(Error::Failed("it has changed during the transfer".to_owned())));
    }
    fs::remove_file(&file).map_err(io_error(&file))?;
    Record { id, cluster_id: source.cluster_id, stage: Stage::Fetched }.write(staged.dir())?;
    let kept = staged.commit()?.member;
    if successor.is_some() {
        tracing::warn!(path = %kept.display(), "moved the member's files aside; the source has all of their data, so they can be deleted");
    }
    tracing::info!(source = url, "snapshot-index" = meta.index.0, "created a replica from a snapshot");
    Ok(Ok(()))
}

/// By how much a promotion without a handover raises the revisions of a replica that was current `age` seconds ago. Clients may have
/// seen those of a restore, which adds a billion, or of a replica that was promoted earlier.
fn bump(age: i64) -> u64 {
    10_000_000_000 + 1_000_000 * age.clamp(0, 1_000_000_000).unsigned_abs()
}

/// Makes a member of the replica: first its store, in one transaction, then its WAL, and the record last.
fn promote(config: &Config, record: Record, life: u64, age: i64) -> Result<(), StartError> {
    let dir = config.dir();
    let _lock = dir.lock()?;
    let backend = open_store(config, &dir)?;
    if open_machine(&backend)?.1.cluster.get().lineage.life != life {
        let (name, peer_urls, client_urls) =
            (config.name.clone(), config.peer_urls.clone(), config.client_urls.clone());
        let member = apply::Member { id: record.id, name, peer_urls, client_urls, is_learner: false };
        bootstrap::replay(config, &backend)?
            .promote(&member, life, bump(age))
            .map_err(StartError::Machine)?;
    }
    let (_, shared) = open_machine(&backend)?;
    begin_log(config, &record, &backend)?;
    let (is_planned, first_revision) =
        (shared.cluster.get().lineage.is_continuous, shared.store.current_revision());
    let last_revision =
        if is_planned { first_revision } else { first_revision.saturating_sub_unsigned(bump(age)) };
    let origin =
        Origin { state: Some(format!("{life:016x}")), revision: first_revision, ..Origin::default() };
    origin.write(&dir)?;
    let stage = Stage::Promoted {
        sources: config.replica_of.clone(),
        is_planned,
        last_revision,
        first_revision,
        age,
    };
    Record { stage, ..record }.write(&dir)?;
    tracing::warn!(
        planned = is_planned,
        "last-revision" = last_revision,
        "first-revision" = first_revision,
        "promoted the replica"
    );
    Ok(())
}
