//! The steps of a start that create a replica's data directory, or change its role between replica and
//! member.
//!
//! A replica's *record* in the data directory has its ID and its stage: fetched, following, promoting or
//! promoted. A *greeting* is an empty request, to which a source responds with its identity.
//!
//! Every change can be interrupted, and the next start repeats it.

use std::fs;
use std::path::Path;
use std::time::Duration;

use api::cairnpb::Replica;
use api::etcdserverpb::Metadata;
use apply::{Machine, Shared};
use backend::Backend;
use backup::{Origin, Parent};
use controllers::startup::StoredMember;
use datadir::{DataDir, Replacement, ReplicaRecord as Record, ReplicaStage as Stage};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use prost::Message as _;
use raft::HardState;
use replica::wire::{Call, Position, Reason, Reports, Request, Response, Source};
use replica::{Error, Link as _};
use wal::Wal;

use super::fetch::fetch;
use super::{link, random_id};
use crate::bootstrap::{self, StartError};
use crate::config::Config;

/// The timeout of a greeting.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two attempts to reach the sources.
const RETRY: Duration = Duration::from_millis(250);
/// A persistent failure is logged again after this many attempts.
const LOG_EVERY: u64 = 100;

/// Replaces the replica's record, and keeps the rest of the directory's state.
fn write_record(dir: &DataDir, record: Record) -> Result<(), StartError> {
    Ok(dir.update(|state| state.role.replica = Some(record))?)
}

/// Gives a replica whose store is complete a new WAL.
pub(crate) fn begin_following(config: &Config, record: Record) -> Result<(), StartError> {
    let dir = config.dir();
    let _lock = dir.lock()?;
    dir.replace_state(|state| state.into_replica(record.clone()))?;
    begin_log(config, (record.id, record.cluster_id), &open_store(config, &dir)?)?;
    // `claim` is the new incarnation that a replica has proposed for a handover. This replica has proposed
    // none yet.
    write_record(&dir, Record { stage: Stage::Following { claim: None }, ..record })
}

/// Records the current value of `--replica-of` as outdated, so that later starts ignore the flag while it has
/// this value.
pub(crate) fn keep_former_sources(config: &Config) -> Result<(), datadir::Error> {
    if config.replica_of.is_empty() {
        return Ok(());
    }
    config.dir().create()?;
    config.dir().update(|state| state.role.former_sources.clone_from(&config.replica_of))
}

/// Applies and flushes all entries of the WAL. Returns the cluster ID, the position of the last entry, and
/// the lineage.
fn apply_and_flush(config: &Config) -> Result<(u64, Position, apply::Lineage), StartError> {
    let backend = open_store(config, &config.dir())?;
    let mut stored = bootstrap::read_stored(config, &backend)?;
    bootstrap::replay(config, &backend, &mut stored)?;
    let StoredMember { cluster_id, machine, shared, .. } = stored;
    backend.flush_all().map_err(StartError::Backend)?;
    let (index, term) = machine.applied();
    Ok((
        cluster_id,
        Position { index: index.0, term: term.0, checksum: None },
        shared.cluster.get().lineage.clone(),
    ))
}

/// Turns a member whose cluster has handed over into a replica. Entries after the handover change no data, so
/// it does not matter whether they are committed.
pub(crate) fn retire(config: &Config) -> Result<(), StartError> {
    let dir = config.dir();
    let differs_from = dir.state()?.role.handed_over;
    let _lock = dir.lock()?;
    let former = |cluster_id| Record::of_former_member(random_id(), cluster_id, config.replica_of.clone());
    let record = match dir.has_wal().then(|| apply_and_flush(config)) {
        Some(Ok((cluster_id, ..))) => former(cluster_id),
        Some(Err(error)) if !error.is_damage() => return Err(error),
        // The WAL is damaged, or missing because an earlier release was interrupted at this step. The replica
        // then fetches all data from the promoted cluster: setting `differs_from` marks its data as different
        // from that cluster's.
        _ => Record { differs_from, ..former(0) },
    };
    write_record(&dir, record)
}

/// Waits until a process at `--join` confirms that its log continues the data of this replica. Raft would not
/// notice another history.
pub(crate) async fn check_join(config: &Config, record: &Record) -> Result<(), StartError> {
    let (cluster_id, position, lineage) = config.dir().lock().map(|_lock| apply_and_flush(config))??;
    let link = link::of(config);
    let incarnation = lineage.incarnation;
    let call = Some(Call::Feed(Reports::default()));
    let request =
        Request { cluster_id, incarnation, replica: record.id, position, call, ..Request::default() };
    // A replica always requires its peers to prove the cluster secret.
    config.duties.secret.demand();
    for attempt in 0.. {
        let request_from =
            async |url: &String| (url.clone(), link.send(url, request.clone(), GREETING_TIMEOUT).await);
        let (mut responses, mut problems): (FuturesUnordered<_>, Vec<String>) =
            (config.duties.join.iter().map(request_from).collect(), Vec::new());
        while let Some((url, response)) = responses.next().await {
            let refused = |why: &str| {
                Err(StartError::Cluster(format!(
                    "--join: this replica cannot become a member with its existing data: {url} {why}"
                )))
            };
            match response.map(|Response { source, refusal, .. }| (source, refusal)) {
                Ok((_, None)) => return Ok(()),
                Ok((source, Some(refusal))) => match refusal.reason() {
                    // The member has the same history, and has only dropped these entries from its log.
                    Reason::NeedsSnapshot if source.incarnation == incarnation => return Ok(()),
                    // That process has not yet learned of the planned promotion that this replica has already
                    // followed.
                    _ if lineage.is_continuous && source.incarnation == lineage.predecessor => {
                        problems
                            .push(format!("{url} still belongs to the cluster from before the promotion"));
                    }
                    Reason::NeedsSnapshot => {
                        return refused(
                            "belongs to a newly promoted cluster. First start this replica with --replica-of \
                             set to that URL, and use --join once it has caught up",
                        );
                    }
                    Reason::Diverged | Reason::Incompatible => return refused(&refusal.text),
                    _ => problems.push(format!("{url} {}", refusal.text)),
                },
                Err(error) => problems.push(format!("{url} {error}")),
            }
        }
        if attempt % LOG_EVERY == 0 {
            tracing::warn!(
                error = problems.join("; "),
                "waiting for a member in --join whose data matches this replica's"
            );
        }
        tokio::time::sleep(RETRY).await;
    }
    Ok(())
}

/// Turns a replica into a member, after the cluster in `initial_cluster` has admitted it.
pub(crate) fn join_with_data(config: &Config, record: &Record) -> Result<(), StartError> {
    let dir = config.dir();
    let _lock = dir.lock()?;
    // The stage goes back to `Fetched`, so that after a crash the next start creates a replica's WAL again.
    dir.replace_state(|state| state.into_replica(Record { stage: Stage::Fetched, ..record.clone() }))?;
    let first = bootstrap::prepare_join(config)?;
    if first.cluster_id != record.cluster_id {
        return Err(StartError::Cluster(
            "--join: this replica's data belongs to a different cluster. Correct --join, or start with an \
             empty data directory"
                .to_owned(),
        ));
    }
    begin_log(config, (first.id, first.cluster_id), &open_store(config, &dir)?)?;
    // Remove the file with the time at which the replica was last current.
    dir.write_current_at(None)?;
    dir.replace_state(|state| state.into_joined(config.replica_of.clone()))?;
    tracing::info!(
        "local-member-id" = format!("{:x}", first.id),
        "this replica is joining its cluster as a member, and keeps its existing data"
    );
    Ok(())
}

fn open_store(config: &Config, dir: &DataDir) -> Result<Backend, StartError> {
    dir.open_database(bootstrap::backend_options(config)).map_err(StartError::Backend)
}

fn open_machine(backend: &Backend) -> Result<(Machine, Shared), StartError> {
    Machine::open(backend.clone(), apply::Options::default()).map_err(StartError::Machine)
}

/// Replaces the WAL by one that begins after the state of the store.
fn begin_log(config: &Config, (id, cluster_id): (u64, u64), backend: &Backend) -> Result<(), StartError> {
    let dir = config.dir();
    let meta = apply::snapshot::take(backend).map_err(StartError::Machine)?.meta().clone();
    dir.remove_wal()?;
    dir.create_wal_parent()?;
    let metadata = Metadata { node_id: Some(id), cluster_id: Some(cluster_id) }.encode_to_vec();
    let options = crate::test_settings::wal_options(&dir);
    let mut wal =
        Wal::bootstrap(dir.disk(), dir.wal(), &metadata, options, None, &[]).map_err(StartError::Wal)?;
    let state = HardState { term: meta.term, vote: None, commit: meta.index };
    wal.append_install(&meta, &state).and_then(|()| wal.sync()).map_err(StartError::Wal)
}

/// Fetches a snapshot, for a new replica or for an existing one (`existing`) whose data differ from the
/// cluster's. If this machine was a member of a cluster that now runs on other machines, `moved_to` has the
/// peer URLs of the members there.
pub(crate) async fn fetch_data(
    config: &Config,
    existing: Option<&Record>,
    moved_to: &[String],
) -> Result<(), StartError> {
    config.duties.secret.demand();
    let record = match existing {
        Some(existing) => existing.clone(),
        None if moved_to.is_empty() => Record::new(random_id(), 0),
        None => Record::of_former_member(random_id(), 0, moved_to.to_vec()),
    };
    let mut last_problems = Vec::new();
    let learned = record.learned.members.iter().filter(|url| !config.replica_of.contains(url));
    let urls: Vec<&str> = config.replica_of.iter().chain(learned).map(String::as_str).collect();
    let mut attempt = 0;
    loop {
        let mut problems = Vec::new();
        for (url, greeting) in greet(config, &urls, record.differs_from).await? {
            let error = match greeting {
                Ok(source) => match create_from(config, &record, (url, &source)).await? {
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
            tracing::warn!(error = text, "waiting for a source of --replica-of that can send its data");
        }
        (last_problems, attempt) = (problems, attempt + 1);
        tokio::time::sleep(RETRY).await;
    }
}

/// Greets all sources. A source counts as failed if its cluster has handed over to the cluster of another
/// source. If `incarnation` is given, a source also fails unless it has that incarnation, or has received a
/// handover from it.
async fn greet<'a>(
    config: &Config,
    urls: &[&'a str],
    incarnation: Option<u64>,
) -> Result<Vec<(&'a str, Result<Source, Error>)>, StartError> {
    let link = link::of(config);
    let mut greetings = Vec::new();
    for url in urls {
        greetings.push(link.send(url, Request::default(), GREETING_TIMEOUT));
    }
    let sources =
        join_all(greetings).await.into_iter().map(|response| response.map(|response| response.source));
    let mut found: Vec<(&str, Result<Source, Error>)> = urls.iter().copied().zip(sources).collect();
    // The incarnations that have handed over to one of the sources.
    let continued: Vec<u64> = found
        .iter()
        .flat_map(|(_, source)| source)
        .filter(|source| source.is_continuous)
        .map(|source| source.predecessor)
        .collect();
    for (_, greeting) in &mut found {
        let Ok(source) = greeting else { continue };
        if incarnation
            .is_some_and(|incarnation| source.incarnation != incarnation && !source.continues(incarnation))
        {
            let why = "its cluster was restored, recreated or promoted after this replica copied it. To \
                follow it, start this replica with an empty data directory";
            *greeting = Err(Error::Failed(why.to_owned()));
        } else if continued.contains(&source.incarnation) {
            *greeting = Err(Error::Failed("its cluster has been replaced by a promoted replica".to_owned()));
        }
    }
    let sources: Vec<(&str, &Source)> =
        found.iter().filter_map(|(url, source)| Some((*url, source.as_ref().ok()?))).collect();
    for (url, one) in &sources {
        // Incarnation 0 matches any other, because a lagging member may not know that the first incarnation
        // has begun.
        let differs = |other: &Source| {
            one.cluster_id != other.cluster_id
                || one.incarnation != other.incarnation && one.incarnation.min(other.incarnation) != 0
        };
        if let Some((other, _)) = sources.iter().find(|(_, other)| differs(other)) {
            let text = format!(
                "--replica-of: {url} and {other} belong to different clusters, or one of them was restored \
                 or promoted and the other was not; list the sources of one cluster only"
            );
            return Err(StartError::Cluster(text));
        }
    }
    Ok(found)
}

/// A guard for a newly created data directory. Dropping the guard removes the directory if it is still empty.
struct NewDataDir<'a>(&'a Path);

impl Drop for NewDataDir<'_> {
    fn drop(&mut self) {
        let _ = fs::remove_dir(self.0);
    }
}

/// Tries once to create the replica's data from one source. The outer error is a failure of this machine, and
/// the inner error one of the source.
async fn create_from(
    config: &Config,
    record: &Record,
    (url, source): (&str, &Source),
) -> Result<Result<(), Error>, StartError> {
    let dir = config.dir();
    let _new = (!dir.root().exists()).then(|| NewDataDir(dir.root()));
    let repair = || Replacement::Repair(bootstrap::file_time(backup::unix_time()));
    // `differs_from` is set if the replica has data that differ from the cluster's. Those are moved aside, as
    // in a repair.
    let has_data = record.differs_from.is_some();
    let _lock = has_data.then(|| dir.lock()).transpose()?;
    // The new files are built in a temporary directory, which `commit` puts in place.
    let staged = dir.stage(if has_data { repair() } else { Replacement::Create })?;

    let report = Replica {
        id: record.id,
        name: config.duties.name.clone(),
        client_urls: config.duties.client_urls.clone(),
        peer_urls: config.duties.peer_urls.clone(),
        cairn_version: env!("CARGO_PKG_VERSION").to_owned(),
        ..Replica::default()
    };
    let request = Request { replica: record.id, report: Some(report), ..Request::default() };
    let backend = open_store(config, staged.dir())?;
    // The 0 is the replica's current revision, since the new store is empty.
    let (meta, incoming) = match fetch(config, url, (request, 0), &backend).await {
        Ok(fetched) => fetched,
        Err(error @ Error::Disk(_)) => return Err(StartError::Cluster(format!("{url} {error}"))),
        Err(error) => return Ok(Err(error)),
    };
    backend.install(incoming).map_err(StartError::Backend)?.publish();
    let incarnation = open_machine(&backend)?.1.cluster.get().lineage.incarnation;
    drop(backend);
    if incarnation == 0 || source.incarnation != 0 && source.incarnation != incarnation {
        return Ok(Err(Error::Failed(
            "its cluster was restored, recreated or promoted during the snapshot transfer".to_owned(),
        )));
    }
    let fetched =
        Record { cluster_id: source.cluster_id, stage: Stage::Fetched, differs_from: None, ..record.clone() };
    write_record(staged.dir(), fetched)?;
    let kept = staged.commit()?;
    if has_data {
        tracing::warn!(
            path = %kept.member.display(),
            "moved this replica's previous data aside; you can delete it"
        );
    }
    tracing::info!(source = url, "snapshot-index" = meta.index.0, "created a replica from a snapshot");
    Ok(Ok(()))
}

/// The amount by which an unplanned promotion raises the revision of a replica that was current `age` seconds
/// ago. The result must exceed every revision that clients may have seen: those of a restore, which adds a
/// billion, and those of a replica that was promoted earlier.
fn revision_bump(age: i64) -> u64 {
    // Ten billion, and a million for each second in which the old cluster may have accepted writes.
    10_000_000_000 + 1_000_000 * age.clamp(0, 1_000_000_000).unsigned_abs()
}

/// Turns the replica into the only member of a new cluster. It changes the store first, in one transaction,
/// then the WAL, and the record last.
pub(crate) fn promote(config: &Config, record: Record) -> Result<(), StartError> {
    let Stage::Promoting { incarnation, age, failover, catch_up } = record.stage.clone() else {
        unreachable!("a promotion in the stage {:?}", record.stage)
    };
    let dir = config.dir();
    let _lock = dir.lock()?;
    let backend = open_store(config, &dir)?;
    // After an interrupted promotion, the store may already have the new incarnation.
    if open_machine(&backend)?.1.cluster.get().lineage.incarnation != incarnation {
        let name = config.duties.name.clone();
        let peer_urls = config.duties.peer_urls.clone();
        let client_urls = config.duties.client_urls.clone();
        let member = apply::Member { id: record.id, name, peer_urls, client_urls, is_learner: false };
        let mut stored = bootstrap::read_stored(config, &backend)?;
        // `catch_up` is set if the replica has compared its log with the logs that have survived elsewhere.
        if let Some(catch_up) = &catch_up {
            super::catch_up::take(config, &backend, &mut stored, catch_up)?;
        }
        bootstrap::replay(config, &backend, &mut stored)?;
        let is_planned = stored.shared.cluster.get().lineage.successor() == Some(incarnation);
        // After a handover or a failover, the new cluster replaces the old one. Otherwise it is a copy,
        // beside which the old cluster may keep running.
        let promoted = match is_planned || failover.is_some() {
            true => stored.machine.promote(&member, incarnation, revision_bump(age)),
            false => stored.machine.promote_copy(&member, incarnation, revision_bump(age)),
        };
        promoted.map_err(StartError::Machine)?;
    }
    let (_, shared) = open_machine(&backend)?;
    begin_log(config, (record.id, record.cluster_id), &backend)?;
    let is_planned = shared.cluster.get().lineage.is_continuous;
    // `first_revision` is the new cluster's first revision, and `last_revision` is the last one that it has
    // from the old cluster.
    let first_revision = shared.store.current_revision();
    let last_revision =
        if is_planned { first_revision } else { first_revision.saturating_sub_unsigned(revision_bump(age)) };
    let parent = catch_up.and_then(|found| found.parent);
    let origin = Origin {
        parent: parent.map(|parent| Parent { revision: parent.revision.min(last_revision), ..parent }),
        state: Some(format!("{incarnation:016x}")),
        revision: first_revision,
        failover,
        ..Origin::default()
    };
    let stage = Stage::Promoted {
        sources: config.replica_of.clone(),
        is_planned,
        last_revision,
        first_revision,
        age,
    };
    dir.replace_state(|state| state.into_promoted(Record { stage, ..record }, origin))?;
    tracing::warn!(
        planned = is_planned,
        "last-revision" = last_revision,
        "first-revision" = first_revision,
        "promoted the replica"
    );
    Ok(())
}
