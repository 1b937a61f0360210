//! Runs `cairn replica promote` on a replica: the checks (`checks.rs`), the fence of a planned promotion
//! ([`replica::fence`]), and a record of the decision on disk. The process then restarts, and that start
//! converts the data directory (`directory.rs`), because Raft cannot be added to a running pipeline.
//!
//! A replica's *claim* is the incarnation that it has proposed in a handover. The claim is stored before it
//! is proposed, so that a restarted replica can recognize that the cluster has handed over to it.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use api::cairnpb::promote_replica_request::{Action, Intent};
use api::cairnpb::promotion_check::Verdict;
use api::cairnpb::{PromoteReplicaResponse, Promotion, PromotionCheck};
use apply::{ChangeFence, FenceAction, Lineage};
use backup::Failover;
use controllers::{AutoCompaction, IdentityHost as _};
use datadir::{CatchUp, CompetingReplica, ReplicaStage as Stage};
use futures_util::future::join_all;
use replica::fence::{self, Claim, FenceError, FenceHost};
use replica::wire::{Call, Reason, Refusal, Request};
use replica::{Host as _, Link as _};
use service::AuthToken;
use tokio::time::timeout;

use super::catch_up;
use super::checks::{self, Plan, SEARCH};
use super::follower::{self, Follower};
use super::{change_record, random_id};
use crate::config::Config;
use crate::member::Member;
use crate::spawn;

/// Why a step of a promotion has failed.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)]
pub enum PromotionError {
    #[error("this is a member, not a replica; set --endpoints to the client URL of the replica to promote")]
    NotReplica,
    #[error(
        "this member was already promoted without --planned, so it may lack the last writes of its former \
         cluster, which was not told to stop accepting writes"
    )]
    WasUnplanned,
    #[error(
        "this member's promotion is complete, and cannot be reverted; to move the cluster back, start a \
         replica of this member and promote that replica"
    )]
    IsPromoted,
    #[error("nothing was changed: {0}")]
    Refused(String),
    #[error("{}", api::error::INTENT_NEEDED)]
    IntentNeeded,
    #[error(transparent)]
    Fence(#[from] FenceError),
}

/// The operator's options for an unplanned promotion.
#[derive(Clone, Copy)]
pub struct PromotionChoices {
    /// Promotes even if another cluster may accept writes, or newer writes cannot be fetched.
    pub force: bool,
    /// Does not fetch the newer writes that have survived elsewhere.
    pub drop_writes: bool,
    /// Whether the promotion goes on if the backups cannot be read.
    pub ignore_unreadable_backups: bool,
    /// Whether the promoted replica replaces the source cluster, or becomes an independent copy.
    pub intent: Intent,
}

/// Runs a step of a promotion, to its end even if the caller disconnects. [`Action::Get`] changes nothing,
/// and runs the checks of the step `dry_run`.
///
/// # Errors
/// The message names the state that the cluster is in.
pub async fn promote(
    member: &Arc<Member>,
    action: Action,
    dry_run: Action,
    choices: PromotionChoices,
) -> Result<PromoteReplicaResponse, PromotionError> {
    let step = spawn_step(Arc::clone(member), action, dry_run, choices);
    let (has_changed, checks) = step.await.map_err(|error| FenceError::Unknown(error.to_string()))??;
    let promotion = member.replication.promotion.clone().filter(|_| member.phases.published.is_set());
    let header = Some(member.header(0));
    let name = member.config().duties.name.clone();
    Ok(PromoteReplicaResponse { header, name, promotion, has_changed, checks })
}

/// This function is not `async`, so that the steps are compiled only here, and not again in the crate that
/// awaits them.
fn spawn_step(
    member: Arc<Member>,
    action: Action,
    dry_run: Action,
    choices: PromotionChoices,
) -> tokio::task::JoinHandle<Result<(bool, Vec<PromotionCheck>), PromotionError>> {
    tokio::spawn(async move {
        match action {
            Action::Get => report(&member, dry_run, choices).await.map(|checks| (false, checks)),
            _ => take_step(&member, action, choices).await,
        }
    })
}

/// Runs the checks of the step `dry_run`, without changing anything.
async fn report(
    member: &Member,
    dry_run: Action,
    choices: PromotionChoices,
) -> Result<Vec<PromotionCheck>, PromotionError> {
    let Some(follower) = &member.replication.follower else {
        return if dry_run == Action::Planned { Err(PromotionError::NotReplica) } else { Ok(Vec::new()) };
    };
    // A promotion usually follows this request. A revert (`--revert`) lifts the fence, and cancels every
    // promotion that began before this replica applied the revert. The read round makes this replica apply
    // all earlier reverts now, so that they do not cancel the coming promotion.
    if follower.upstream.is_current(member.now()) {
        let _ = timeout(member.config().duties.peer_timeout(), member.linearize()).await;
    }
    Ok(match dry_run {
        Action::Planned => {
            // Fails if the cluster is fenced for another replica, or has been replaced.
            fence::own_fence(member, None)?;
            checks::run(member, follower, Plan::Planned).await.0
        }
        Action::Unplanned => check_unplanned(member, follower, choices).await.0,
        _ => Vec::new(),
    })
}

/// Runs the checks of an unplanned promotion. Also returns where to fetch the writes that this replica lacks,
/// unless the promotion makes a copy.
async fn check_unplanned(
    member: &Member,
    follower: &Follower,
    choices: PromotionChoices,
) -> (Vec<PromotionCheck>, Option<CatchUp>) {
    if choices.intent == Intent::Copy {
        return (checks::run(member, follower, Plan::Forced).await.0, None);
    }
    let plan = if choices.force { Plan::Forced } else { Plan::Unplanned };
    let ((mut checks, _), (writes, catch_up)) =
        tokio::join!(checks::run(member, follower, plan), catch_up::check(member, choices));
    checks.push(writes);
    (checks, Some(catch_up))
}

/// Runs a step. Returns whether anything has changed, and the checks that have run.
async fn take_step(
    member: &Member,
    action: Action,
    mut choices: PromotionChoices,
) -> Result<(bool, Vec<PromotionCheck>), PromotionError> {
    let replication = &member.replication;
    let lineage = member.applied_lineage();
    let follower = match (action, &replication.follower, &replication.promotion) {
        (Action::Revert, _, Some(_)) if lineage.fence.is_none() => return Err(PromotionError::IsPromoted),
        (Action::Revert, ..) => return Ok((fence::revert(member, can_be_fenced(member)).await?, Vec::new())),
        (_, Some(follower), _) => follower,
        (Action::Planned, None, Some(Promotion { is_planned: false, .. })) => {
            return Err(PromotionError::WasUnplanned);
        }
        (Action::Planned | Action::Unplanned, None, Some(_)) if lineage.fence.is_none() => {
            return Ok((false, Vec::new()));
        }
        _ => return Err(PromotionError::NotReplica),
    };
    let _promoting = follower.promoting.lock().await;
    let unwritable = |error: io::Error| {
        PromotionError::Refused(format!("this replica cannot update its data directory: {error}"))
    };
    let Some(claim) = claim(member).map_err(unwritable)? else {
        // An earlier request has already decided the promotion, that is, recorded it with `commit_promotion`.
        return Ok((false, Vec::new()));
    };
    if finish(member, claim).await.map_err(FenceError::Disk)? {
        return Ok((true, Vec::new()));
    }
    // Rewrites this replica's record on disk unchanged, to find an unwritable disk before anything else is
    // changed.
    change_record(member, |_| {}).await.map_err(unwritable)?;
    if action == Action::Unplanned {
        let limit = 2 * member.config().duties.peer_timeout();
        // If the source cluster still has a quorum, a forced promotion can only be meant as a copy.
        if choices.intent == Intent::Unstated
            && choices.force
            && matches!(timeout(limit, follower.upstream.read_index()).await, Ok(Some(_)))
        {
            choices.intent = Intent::Copy;
        }
        let (checks, catch_up) = refuse_if_failed(check_unplanned(member, follower, choices).await)?;
        // If the source has no quorum, only the operator knows whether this is a disaster or an exercise.
        if choices.intent == Intent::Unstated {
            return Err(PromotionError::IntentNeeded);
        }
        let is_failover = choices.intent == Intent::Failover;
        let incarnation = member.cluster().lineage.incarnation;
        let promoted = Some(member.config().duties.name.clone());
        let announcement = Request { incarnation, replica: member.id(), promoted, ..Request::default() };
        // Only a failover is announced, because a copy must not keep other replicas from a failover.
        if is_failover
            && let Some(objection) =
                announce(member, follower, &announcement).await.filter(|_| !choices.force)
        {
            return Err(PromotionError::Refused(checks::two_sides(&objection)));
        }
        let successor = random_id();
        let failover =
            Failover { predecessor: incarnation, at: member.unix_millis(), successor: Some(successor) };
        commit_promotion(
            member,
            successor,
            checks::age(member, follower),
            is_failover.then_some(failover),
            catch_up,
        )
        .await
        .map_err(unwritable)?;
        return Ok((true, checks));
    }
    // Fails if the cluster is fenced for another replica, or has been replaced.
    fence::own_fence(member, claim)?;
    // Completes if the cluster hands over while this step is still raising the fence.
    let overtaken = async {
        follower.handover().await;
        // A hash check has found different data, and is restarting this replica. This step must not finish
        // first.
        if member.replication.closing.is_set() {
            std::future::pending::<()>().await;
        }
        fence::own_fence(member, claim)?;
        // The handover may be this replica's own, if the request of an earlier attempt has arrived only now.
        fence::granted(&member.applied_lineage(), claim).ok_or(FenceError::Overtaken)?;
        Ok::<_, PromotionError>((true, Vec::new()))
    };
    let (was_fenced, checks) = clock::race(overtaken, raise_fence(member, follower, &lineage, claim)).await?;
    if action == Action::Planned {
        commit_promotion(member, fence::hand_over(member, claim).await?, 0, None, None)
            .await
            .map_err(FenceError::Disk)?;
    }
    Ok((!was_fenced || action == Action::Planned, checks))
}

/// Runs the checks and fences the cluster. Returns whether the fence was raised already, and the checks that
/// have run. `lineage` must have been read before any wait, so that every revert since then voids this
/// promotion.
async fn raise_fence(
    member: &Member,
    follower: &Follower,
    lineage: &Lineage,
    claim: Claim,
) -> Result<(bool, Vec<PromotionCheck>), PromotionError> {
    checks::catch_up(member).await.map_err(PromotionError::Refused)?;
    if fence::own_fence(member, claim)?.is_some() {
        return Ok((true, Vec::new()));
    }
    let (checks, members) = refuse_if_failed(checks::run(member, follower, Plan::Planned).await)?;
    if member.cluster().lineage.incarnation != lineage.incarnation {
        return Err(FenceError::Overtaken.into());
    }
    fence::raise(member, lineage.fence_number, members).await?;
    Ok((false, checks))
}

fn refuse_if_failed<T>(
    (checks, found): (Vec<PromotionCheck>, T),
) -> Result<(Vec<PromotionCheck>, T), PromotionError> {
    let failed = checks.iter().filter(|check| check.verdict() == Verdict::Failed);
    match failed.map(|check| check.text.as_str()).collect::<Vec<_>>().join(". Also, ") {
        text if text.is_empty() => Ok((checks, found)),
        text => Err(PromotionError::Refused(text)),
    }
}

/// Reads this replica's claim from disk. Returns `Some(None)` if it has made no claim, and `None` if its
/// promotion is already decided.
fn claim(member: &Member) -> io::Result<Option<Claim>> {
    Ok(match super::read_record(member)?.stage {
        Stage::Fetched => Some(None),
        Stage::Following { claim } => Some(claim),
        Stage::Promoting { .. } | Stage::Promoted { .. } => None,
    })
}

/// Records on disk that this replica is being promoted, and requests the restart that converts it. This is
/// the point of no return. `age` is the seconds since the replica was last known to be current, or -1 if that
/// is unknown.
async fn commit_promotion(
    member: &Member,
    incarnation: u64,
    age: i64,
    failover: Option<Failover>,
    catch_up: Option<CatchUp>,
) -> io::Result<()> {
    change_record(member, move |record| {
        record.stage = Stage::Promoting { incarnation, age, failover, catch_up }
    })
    .await?;
    member.replication.restart.set();
    Ok(())
}

/// Decides the promotion if the cluster has handed over to this replica. Returns whether it has.
async fn finish(member: &Member, claim: Claim) -> io::Result<bool> {
    let Some(incarnation) = fence::granted(&member.cluster().lineage, claim) else { return Ok(false) };
    commit_promotion(member, incarnation, 0, None, None).await.map(|()| true)
}

/// Finishes a promotion that was interrupted after the handover, because neither the old nor the new cluster
/// serves until then.
pub(super) async fn resume(member: &Member, follower: &Follower) -> io::Result<()> {
    if member.cluster().lineage.successor().is_some()
        && let Ok(_promoting) = follower.promoting.try_lock()
        && let Some(claim) = claim(member)?
    {
        finish(member, claim).await?;
    }
    Ok(())
}

/// The settings that clients or operators would notice if a promotion changed them, by flag.
pub(crate) fn settings(config: &Config) -> BTreeMap<String, String> {
    let tokens = match config.auth_token {
        AuthToken::Simple => "simple",
        AuthToken::Jwt(_) => "jwt",
        AuthToken::None => "empty",
    };
    let retention = match config.duties.auto_compaction {
        AutoCompaction::Off => "0".to_owned(),
        AutoCompaction::Periodic(time) => format!("{time:?}"),
        AutoCompaction::Revision(revisions) => format!("{revisions} revisions"),
    };
    let settings = [
        ("auth-token", tokens.to_owned()),
        ("auto-compaction-retention", retention),
        ("auto-repair", config.duties.auto_repair.to_string()),
        ("backup-url", if config.backup.is_some() { "set" } else { "not set" }.to_owned()),
        ("client-cert-auth", config.client_cert_auth.to_string()),
        ("election-timeout", config.duties.election_timeout.as_millis().to_string()),
        ("keep-history", go_compat::show_duration(config.duties.keep_history)),
        ("max-request-bytes", config.max_request_bytes.to_string()),
        ("max-txn-ops", config.max_txn_ops.to_string()),
        ("quota-backend-bytes", config.quota_bytes.to_string()),
    ];
    settings.map(|(flag, value)| (flag.to_owned(), value)).into()
}

impl FenceHost for Member {
    fn identity(&self) -> (u64, String, Vec<String>) {
        (self.id(), self.config().duties.name.clone(), self.config().duties.peer_urls.clone())
    }

    fn applied_lineage(&self) -> Lineage {
        self.cluster().lineage.clone()
    }

    async fn catch_up(&self) -> Result<(), FenceError> {
        self.linearize().await.map_err(|error| FenceError::Unknown(error.to_string()))
    }

    async fn change_fence(&self, change: ChangeFence) -> Result<(), FenceError> {
        let hands_over = change.action == i32::from(FenceAction::HandOver);
        // Any handover completes the wait: only the first one counts, and the entry of a later one may never
        // reach this replica.
        let decided = async {
            match &self.replication.follower {
                Some(follower) if hands_over => follower.handover().await,
                _ => std::future::pending().await,
            }
            Ok::<(), String>(())
        };
        let applied = async {
            let outcome = self.propose(change).await.map_err(|error| error.to_string())?;
            outcome.map(drop).map_err(|rejection| rejection.to_string())
        };
        clock::race(decided, applied).await.map_err(FenceError::Unknown)
    }

    async fn store_claim(&self, claim: Claim) -> io::Result<()> {
        change_record(self, move |record| record.stage = Stage::Following { claim }).await
    }

    fn draw_incarnation(&self) -> u64 {
        random_id()
    }
}

/// Announces an unplanned promotion to the sources and to the other replicas, which may not know this
/// replica. Returns the first objection, if there is one.
async fn announce(member: &Member, follower: &Follower, announcement: &Request) -> Option<String> {
    let sources = &member.config().replica_of;
    let other_replicas = follower.upstream.other_replicas();
    let mut sent = Vec::new();
    for url in sources.iter().chain(&other_replicas) {
        sent.push(member.send(
            url,
            Request { hops: u32::from(other_replicas.contains(url)), ..announcement.clone() },
            SEARCH,
        ));
    }
    let responses = join_all(sent).await;
    let mut refusals = sources.iter().chain(&other_replicas).zip(responses);
    refusals.find_map(|(url, response)| Some(format!("{url} {}", response.ok()?.refusal?.text)))
}

/// If `request` announces another replica's promotion, records it and passes it on. A replica agrees to only
/// one promotion in each incarnation.
pub(super) async fn record_announcement(member: &Arc<Member>, request: &Request) -> Result<(), Refusal> {
    let (Some(name), Some(follower)) = (&request.promoted, &member.replication.follower) else {
        return Ok(());
    };
    if request.incarnation != member.cluster().lineage.incarnation || request.replica == member.id() {
        return Ok(());
    }
    let objection = |text: String| Refusal::new(Reason::Incompatible, text);
    let _turn = follower.announcements.lock().await;
    let promoting = follower.promoting.try_lock().ok().filter(|_| !member.replication.restart.is_set());
    let _promoting =
        promoting.ok_or_else(|| objection("is a replica that is being promoted too".to_owned()))?;
    let stored = member.config().dir().state().ok().and_then(|state| state.peers.competing_replica);
    match stored.filter(|rival| rival.incarnation == request.incarnation) {
        Some(rival) if rival.id == request.replica => return Ok(()),
        Some(rival) => {
            return Err(objection(format!(
                "reports that replica {} has announced its promotion",
                rival.name
            )));
        }
        None => {}
    }
    let shared = Arc::clone(member);
    let rival =
        CompetingReplica { incarnation: request.incarnation, id: request.replica, name: name.clone() };
    // A failed write is only logged, because a full disk here must not block the other replica's promotion.
    if let Ok(Err(error)) =
        spawn::blocking(move || follower::of(&shared).record_announcement(&shared, &rival)).await
    {
        tracing::warn!(
            %error,
            replica = name,
            "cannot record on disk that another replica is being promoted; do not promote this replica, or \
             two clusters would accept writes"
        );
    }
    // `hops` is 0 if the sender has addressed this replica as its source. Only then is the announcement
    // passed on, or it could circle forever.
    if request.hops == 0 {
        let shared = Arc::clone(member);
        let announcement = request.clone();
        tokio::spawn(async move { announce(&shared, follower::of(&shared), &announcement).await });
    }
    Ok(())
}

/// Whether all members have confirmed that they understand fences. Otherwise no promotion can have raised
/// one, and an entry that changes the fence would stop those members.
async fn can_be_fenced(member: &Member) -> Result<bool, FenceError> {
    if member.cluster().lineage.incarnation == 0 {
        return Ok(false);
    }
    let checked = match member.replication.upstream() {
        Some(upstream) => replica::call(member, upstream, Call::CheckMembers(())).await,
        None => member.serve_as_member(Call::CheckMembers(())).await.map_err(replica::Error::Refused),
    };
    match checked {
        Ok(_) => Ok(true),
        Err(replica::Error::Refused(_)) => Ok(false),
        Err(error) => Err(FenceError::Unknown(error.to_string())),
    }
}
