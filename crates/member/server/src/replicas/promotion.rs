//! The steps of `cairn replica promote`. [`apply::Lineage`] explains why at most one side accepts writes.
//!
//! A planned promotion raises the fence, notes a new life on disk, and has the cluster hand over to that life. Both entries come
//! back through the feed, after all writes that the cluster has accepted. The last step of every promotion is a record on disk:
//! the next start converts the directory (`directory.rs`), since a running pipeline cannot get a Raft.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use api::cairnpb::promote_replica_request::Action;
use api::cairnpb::{PromoteReplicaResponse, Promotion};
use apply::{ChangeFence, Fence, FenceAction};
use duties::scrub::Scrubber;
use futures_util::future::join_all;
use replica::wire::{Call, Reason, Refusal, Request};
use replica::{Host as _, Link as _};
use tokio::time::timeout;

use super::follower::{self, Follower};
use super::random_id;
use super::record::{self, Record, Rival, Stage};
use crate::member::Member;
use crate::spawn;

/// The free space that the conversion may need for a new WAL.
const SPARE: u64 = 64 << 20;
/// How long an unplanned promotion looks for a side that accepts writes. A new connection takes several round trips.
const SEARCH: Duration = Duration::from_secs(8);
/// How long a question about the state waits for the replica to catch up.
const CATCH_UP: Duration = Duration::from_secs(1);

/// Why a step was not taken.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)]
pub enum PromotionError {
    #[error("this is a member, and not a replica: name the replica's client URL in --endpoints")]
    NotReplica,
    #[error(
        "this member was promoted without --planned: it may lack writes of its source, which was not fenced"
    )]
    WasUnplanned,
    #[error("this member has been promoted, which cannot be reverted; to go back, promote a replica of it")]
    IsPromoted,
    #[error("nothing was changed: this replica cannot become a member, because {0}")]
    Unfit(String),
    #[error("nothing was changed: {0}. If the source is lost for good, promote without --planned")]
    NoSource(String),
    #[error("nothing was changed: the source {0}")]
    Members(replica::Error),
    #[error(
        "the cluster is fenced for the promotion of replica {0}. Finish that there, or run `cairn replica promote --revert`"
    )]
    FencedForOther(String),
    #[error(
        "the cluster has handed over to replica {0}, which cannot be reverted. Finish with `cairn replica promote --planned` there. \
         A replica of that name with a new or an older data directory does not count. Only if that replica is lost for good, \
         promote another one with --force, or restore a snapshot of this cluster"
    )]
    HandedOver(String),
    #[error(
        "the cluster is not fenced: the promotion was reverted, or the members have changed. Run the command again"
    )]
    Overtaken,
    #[error(
        "the cluster may be fenced, because it has not responded ({0}). Run the command again, or \
         `cairn replica promote --revert`"
    )]
    Unknown(String),
    #[error(
        "the cluster is fenced, and this replica cannot write to its disk ({0}). Correct that and run the command again; \
         `cairn status` shows whether the fence can be reverted"
    )]
    Disk(io::Error),
    #[error(
        "nothing was changed: {0}, so two clusters would accept writes. Use --planned to move without loss, or --force to make an \
         independent cluster"
    )]
    SourceIsAlive(String),
    #[error(
        "nothing was changed: a source is running, and may accept writes. {0}. Correct that, or use --force"
    )]
    SourceRefuses(String),
    #[error(
        "nothing was changed: {0} accepts writes in another life of the cluster, so it was restored or has lost its data. To go on \
         with the data of this replica, stop that cluster and run the command again"
    )]
    OtherLife(String),
}

/// Takes a step of a promotion. It runs to its end even if the caller goes away.
///
/// # Errors
/// The message names the state that the cluster is in.
pub async fn promote(
    member: &Arc<Member>,
    action: Action,
    force: bool,
) -> Result<PromoteReplicaResponse, PromotionError> {
    let on = Arc::clone(member);
    let step = tokio::spawn(async move { take_step(&on, action, force).await });
    let has_changed = step.await.map_err(|error| PromotionError::Unknown(error.to_string()))??;
    let promotion = member.replication.promotion.clone().filter(|_| member.phases.published.is_set());
    Ok(PromoteReplicaResponse {
        header: Some(member.header(0)),
        name: member.config().name.clone(),
        promotion,
        has_changed,
    })
}

/// Returns whether anything has changed.
async fn take_step(member: &Member, action: Action, force: bool) -> Result<bool, PromotionError> {
    let replication = &member.replication;
    let follower = match (action, &replication.follower, &replication.promotion) {
        (Action::Get, follower, _) => {
            // A promotion follows, which must not be overtaken by a revert that has ended before it.
            if follower.as_ref().is_some_and(|follower| follower.upstream.is_current(member.now())) {
                let _ = timeout(CATCH_UP, member.linearize()).await;
            }
            return Ok(false);
        }
        (Action::Revert, _, Some(_)) if fence(member).is_none() => return Err(PromotionError::IsPromoted),
        (Action::Revert, ..) => return revert(member).await,
        (_, Some(follower), _) => follower,
        (Action::Planned, None, Some(Promotion { is_planned: false, .. })) => {
            return Err(PromotionError::WasUnplanned);
        }
        (Action::Planned | Action::Unplanned, None, Some(_)) if fence(member).is_none() => return Ok(false),
        _ => return Err(PromotionError::NotReplica),
    };
    // Before any wait, so that every revert from now on voids this promotion.
    let number = member.cluster().lineage.fence_number;
    let _promoting = follower.promoting.lock().await;
    let unfit = |error: io::Error| PromotionError::Unfit(error.to_string());
    let record =
        member.config().dir().read(datadir::StateFile::Replica).map_err(|error| unfit(error.into()))?;
    let record: Record =
        record.ok_or_else(|| unfit(io::Error::other("the file member/replica is missing")))?;
    let Stage::Following { claim } = record.stage else {
        // An earlier request has taken the last step.
        replication.promoted.set();
        return Ok(false);
    };
    let stage = match claim.filter(|(_, life)| member.cluster().lineage.successor() == Some(*life)) {
        Some(_) if action == Action::Fence => return Ok(false),
        Some((_, life)) => Stage::Promoting { life, age: 0 },
        None => {
            check_fitness(member, follower)?;
            store(member, &record, record.stage.clone()).await.map_err(unfit)?;
            if action == Action::Unplanned {
                if !force {
                    check_alone(member, follower).await?;
                }
                let (life, name) = (member.cluster().lineage.life, member.config().name.clone());
                let notice =
                    Request { life, replica: member.id(), promoted: Some(name), ..Request::default() };
                if let Some(objection) = announce(member, &notice).await.filter(|_| !force) {
                    return Err(PromotionError::SourceIsAlive(objection));
                }
                Stage::Promoting { life: random_id(), age: age(member, follower) }
            } else {
                if fence(member).is_none() {
                    check_files(member).await?;
                }
                let has_changed = raise_fence(member, follower, number, claim).await?;
                if action == Action::Fence {
                    return Ok(has_changed);
                }
                Stage::Promoting { life: hand_over(member, &record, claim).await?, age: 0 }
            }
        }
    };
    let stored = store(member, &record, stage).await;
    stored.map_err(
        |error| if action == Action::Unplanned { unfit(error) } else { PromotionError::Disk(error) },
    )?;
    replication.promoted.set();
    Ok(true)
}

fn fence(member: &Member) -> Option<Fence> {
    member.cluster().lineage.fence.clone()
}

async fn store(member: &Member, record: &Record, stage: Stage) -> io::Result<()> {
    let (record, dir) = (Record { stage, ..record.clone() }, member.config().dir());
    Ok(spawn::blocking(move || record.write(&dir)).await??)
}

fn check_fitness(member: &Member, follower: &Follower) -> Result<(), PromotionError> {
    if let Some(damage) = member.damage() {
        return Err(PromotionError::Unfit(format!("its data are damaged: {damage}")));
    }
    let used = member.backend().size_in_use();
    if let Some(quota) = follower.quota.limit().filter(|quota| used >= *quota) {
        let (used, quota) = (api::binary_size(used), api::binary_size(quota));
        return Err(PromotionError::Unfit(format!(
            "it has {used} of data and a quota of {quota}. Restart it with a higher --quota-backend-bytes"
        )));
    }
    match crate::disk_free(member).filter(|free| *free < SPARE) {
        Some(free) => {
            let (free, needed) = (api::binary_size(free), api::binary_size(SPARE));
            Err(PromotionError::Unfit(format!("its disk has {free} left, and it needs {needed}")))
        }
        None => Ok(()),
    }
}

/// Reads the store and the WAL before writes are stopped, since the cluster must not hand over to a replica that cannot start.
async fn check_files(member: &Member) -> Result<(), PromotionError> {
    let log = member.replication.log.lock().clone();
    let (member, log) =
        member.this().zip(log).ok_or_else(|| PromotionError::Unfit("it is stopping".to_owned()))?;
    let checked = spawn::blocking(move || Scrubber::new(log, Duration::MAX).check_all(&*member)).await;
    let checked = checked.map_err(|error| PromotionError::Unfit(error.to_string()))?;
    checked.map_err(|error| PromotionError::Unfit(format!("the check of its files has failed: {error}")))
}

/// The seconds since the replica was last known to be current, or -1.
fn age(member: &Member, follower: &Follower) -> i64 {
    let running = follower
        .upstream
        .current_at()
        .and_then(|at| i64::try_from(member.now().saturating_sub(at).as_secs()).ok());
    running.or_else(|| record::read_age(member.config())).unwrap_or(-1)
}

/// Refuses an unplanned promotion while another side is known to accept writes, or to be about to.
async fn check_alone(member: &Member, follower: &Follower) -> Result<(), PromotionError> {
    let alive = |what: String| Err(PromotionError::SourceIsAlive(what));
    let mut greetings = Vec::new();
    for url in &member.config().replica_of {
        greetings.push(member.send(url, Request::default(), SEARCH));
    }
    let (read_index, greetings) =
        tokio::join!(timeout(SEARCH, follower.upstream.read_index()), join_all(greetings));
    match fence(member) {
        Some(Fence { name, successor: Some(_), .. }) => return Err(PromotionError::HandedOver(name)),
        Some(Fence { name, replica, .. }) if replica != member.id() => {
            return alive(format!("the cluster is fenced for the promotion of replica {name}"));
        }
        _ => {}
    }
    if let Ok(Some(_)) = read_index {
        return alive("the source's cluster has a quorum".to_owned());
    }
    let life = member.cluster().lineage.life;
    if let Some(rival) = Rival::read(member.config(), life) {
        return alive(format!("replica {} has announced its promotion", rival.name));
    }
    for (url, source) in member.config().replica_of.iter().zip(greetings) {
        let source = match source {
            Ok(response) => response.source,
            Err(error @ replica::Error::Refused(_)) => {
                return Err(PromotionError::SourceRefuses(format!("{url} {error}")));
            }
            Err(_) => continue,
        };
        if source.predecessor == life {
            return alive(format!("{url} belongs to a cluster that has been promoted from this one"));
        }
        if source.cluster_id != member.cluster_id() || source.leader == 0 {
            continue;
        }
        if source.life != life {
            return Err(PromotionError::OtherLife(url.clone()));
        }
        // A replica still names the leader for a while after it has been cut off.
        if source.path.is_empty() {
            return alive(format!("{url} has a leader"));
        }
    }
    Ok(())
}

/// Tells the sources of an unplanned promotion, since they do not know the URLs of their followers. Returns an objection, if any.
async fn announce(member: &Member, notice: &Request) -> Option<String> {
    let (urls, mut sent) = (&member.config().replica_of, Vec::new());
    for url in urls {
        sent.push(member.send(url, notice.clone(), SEARCH));
    }
    let refusals = urls.iter().zip(join_all(sent).await);
    refusals.into_iter().find_map(|(url, response)| Some(format!("{url} {}", response.ok()?.refusal?.text)))
}

/// Notes the announcement of another replica, if `request` is one, and passes it on. A replica agrees to one in each life.
pub(super) async fn note_rival(member: &Arc<Member>, request: &Request) -> Result<(), Refusal> {
    let (Some(name), Some(follower)) = (&request.promoted, &member.replication.follower) else {
        return Ok(());
    };
    if request.life != member.cluster().lineage.life || request.replica == member.id() {
        return Ok(());
    }
    let objection = |text: String| Refusal::new(Reason::Incompatible, text);
    let promoting = follower.promoting.try_lock().ok().filter(|_| !member.replication.promoted.is_set());
    let _promoting = promoting.ok_or_else(|| objection("is busy with a promotion".to_owned()))?;
    match Rival::read(member.config(), request.life) {
        Some(rival) if rival.id == request.replica => return Ok(()),
        Some(rival) => {
            return Err(objection(format!("knows that replica {} has announced its promotion", rival.name)));
        }
        None => {}
    }
    let (on, rival) =
        (Arc::clone(member), Rival { life: request.life, id: request.replica, name: name.clone() });
    // A full disk here must not stand in the way of the promotion.
    if let Ok(Err(error)) = spawn::blocking(move || follower::of(&on).note_rival(&on, &rival)).await {
        tracing::warn!(%error, replica = name, "cannot note the promotion of another replica; do not promote this one");
    }
    let (on, notice) = (Arc::clone(member), request.clone());
    tokio::spawn(async move { announce(&on, &notice).await });
    Ok(())
}

/// Proposes a change of the fence, and waits until it is applied here. The lineage shows whether it had an effect.
async fn change_fence(
    member: &Member,
    action: FenceAction,
    change: ChangeFence,
) -> Result<(), PromotionError> {
    let outcome = member.propose(ChangeFence { action: action.into(), ..change }).await;
    let outcome = outcome.map_err(|error| PromotionError::Unknown(error.to_string()))?;
    outcome.map(drop).map_err(|rejection| PromotionError::Unknown(rejection.to_string()))
}

/// The number of the fence, if it is raised for this replica.
fn own_fence(member: &Member, claim: Option<(u64, u64)>) -> Result<Option<u64>, PromotionError> {
    let lineage = member.cluster().lineage.clone();
    match lineage.fence {
        None => Ok(None),
        Some(Fence { successor: Some(life), name, .. }) if claim != Some((lineage.fence_number, life)) => {
            Err(PromotionError::HandedOver(name))
        }
        Some(Fence { replica, name, .. }) if replica != member.id() => {
            Err(PromotionError::FencedForOther(name))
        }
        Some(_) => Ok(Some(lineage.fence_number)),
    }
}

/// Raises the fence `number` for this replica. Returns false if it was fenced already.
async fn raise_fence(
    member: &Member,
    follower: &Follower,
    number: u64,
    claim: Option<(u64, u64)>,
) -> Result<bool, PromotionError> {
    own_fence(member, claim)?;
    member.linearize().await.map_err(|error| {
        PromotionError::NoSource(
            super::replica_obstacle(member).unwrap_or_else(|| format!("the source has no quorum ({error})")),
        )
    })?;
    if own_fence(member, claim)?.is_some() {
        return Ok(false);
    }
    let name = member.config().name.clone();
    let checked = replica::call(member, &follower.upstream, Call::CheckMembers(())).await;
    let members = checked.map_err(PromotionError::Members)?.members;
    let change = ChangeFence { number, replica: member.id(), name, members, ..ChangeFence::default() };
    change_fence(member, FenceAction::Raise, change).await?;
    own_fence(member, claim)?.map(|_| true).ok_or(PromotionError::Overtaken)
}

/// Has the fenced cluster hand over, and returns the new life. That is drawn only now, so that a copy of this data directory
/// draws another one, and at most one of the two is promoted.
async fn hand_over(
    member: &Member,
    record: &Record,
    claim: Option<(u64, u64)>,
) -> Result<u64, PromotionError> {
    let number = own_fence(member, claim)?.ok_or(PromotionError::Overtaken)?;
    let (_, life) = claim.filter(|(claimed, _)| *claimed == number).unwrap_or((number, random_id()));
    let claim = Some((number, life));
    store(member, record, Stage::Following { claim }).await.map_err(PromotionError::Disk)?;
    let change = ChangeFence { number, replica: member.id(), successor: life, ..ChangeFence::default() };
    let changed = change_fence(member, FenceAction::HandOver, change).await;
    if member.cluster().lineage.successor() == Some(life) {
        return Ok(life);
    }
    changed?;
    own_fence(member, claim)?;
    Err(PromotionError::Overtaken)
}

/// Lifts the fence, or voids it if a promotion has yet to raise it. Returns false if there was none.
async fn revert(member: &Member) -> Result<bool, PromotionError> {
    let is_fenced = || match fence(member) {
        Some(Fence { name, successor: Some(_), .. }) => Err(PromotionError::HandedOver(name)),
        fence => Ok(fence.is_some()),
    };
    is_fenced()?;
    member.linearize().await.map_err(|error| PromotionError::Unknown(error.to_string()))?;
    let number = member.cluster().lineage.fence_number;
    let was_fenced = is_fenced()?;
    if !was_fenced && !can_be_fenced(member).await? && !is_fenced()? {
        return Ok(false);
    }
    change_fence(member, FenceAction::Lift, ChangeFence { number, ..ChangeFence::default() }).await?;
    // A replica may have raised the next one at once.
    match is_fenced()? {
        true => {
            Err(PromotionError::FencedForOther(fence(member).map(|fence| fence.name).unwrap_or_default()))
        }
        false => Ok(was_fenced),
    }
}

/// Whether all members have shown that they know fences. Without that, no promotion raises one, and a change would stop them.
async fn can_be_fenced(member: &Member) -> Result<bool, PromotionError> {
    if member.cluster().lineage.life == 0 {
        return Ok(false);
    }
    let checked = match member.replication.upstream() {
        Some(upstream) => replica::call(member, upstream, Call::CheckMembers(())).await,
        None => member.serve_as_member(Call::CheckMembers(())).await.map_err(replica::Error::Refused),
    };
    match checked {
        Ok(_) => Ok(true),
        Err(replica::Error::Refused(_)) => Ok(false),
        Err(error) => Err(PromotionError::Unknown(error.to_string())),
    }
}
