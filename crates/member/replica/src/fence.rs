//! The steps of a planned promotion of a replica. [`apply::Lineage`] explains why the old and the new cluster
//! never both accept writes.
//!
//! The replica raises the fence, so that the cluster refuses writes. It then stores a new incarnation on
//! disk, its *claim*, and makes the cluster *hand over* to that incarnation. The fence and the handover are
//! log entries. Both reach the replica through the feed, after all writes that the cluster has accepted. Each
//! step can be interrupted and repeated.

use std::io;

use apply::{ChangeFence, Fence, FenceAction, Lineage};

/// The number of a fence, and the incarnation to which a replica has asked the fenced cluster to hand over.
/// `None` if the replica has made no claim.
pub type Claim = Option<(u64, u64)>;

/// The reason why a step of a promotion has failed.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)]
pub enum FenceError {
    #[error(
        "the cluster refuses writes, because it is fenced for the promotion of replica {0}. Finish the \
         promotion on that replica, or cancel it with `cairn replica promote --revert`"
    )]
    FencedForOther(String),
    #[error(
        "the cluster has already handed over to replica {0} in a planned promotion, which cannot be \
         reverted. Start that replica with the data directory that it had at the handover (not a new or \
         older one), and it finishes the promotion. Only if that replica is permanently lost, promote \
         another replica with --force"
    )]
    HandedOver(String),
    #[error(
        "replica {0} has replaced the cluster in a failover. To follow the new cluster, start this replica \
         with an empty data directory"
    )]
    Replaced(String),
    #[error(
        "the planned promotion did not complete: it was reverted, or the cluster's members changed \
         meanwhile. Run the command again, unless `cairn status` shows that another replica was promoted"
    )]
    Overtaken,
    #[error(
        "the cluster did not respond during the promotion ({0}), and may now be fenced (refusing writes). \
         Run the command again, or cancel the promotion with `cairn replica promote --revert`"
    )]
    Unknown(String),
    #[error(
        "the cluster is fenced (refuses writes) for this promotion, but this replica cannot write to its \
         disk ({0}). Fix the disk, and run the command again. `cairn status` shows whether the promotion can \
         still be reverted"
    )]
    Disk(io::Error),
}

/// A member or replica that changes the fence. Only a replica raises the fence or requests the handover.
pub trait FenceHost {
    /// The ID, the name and the peer URLs of this process.
    fn identity(&self) -> (u64, String, Vec<String>);

    /// The lineage, as it is applied here.
    fn applied_lineage(&self) -> Lineage;

    /// Waits until all entries that were committed before are applied here.
    fn catch_up(&self) -> impl Future<Output = Result<(), FenceError>>;

    /// Proposes a change, and waits until it is applied here. After an error it may still enter the log.
    fn change_fence(&self, change: ChangeFence) -> impl Future<Output = Result<(), FenceError>>;

    /// Stores a claim durably.
    fn store_claim(&self, claim: Claim) -> impl Future<Output = io::Result<()>>;

    /// A random number that is not 0.
    fn draw_incarnation(&self) -> u64;
}

/// The incarnation that this replica must begin, if the cluster has handed over to its claim.
pub fn granted(lineage: &Lineage, claim: Claim) -> Option<u64> {
    lineage.successor().filter(|incarnation| claim == Some((lineage.fence_number, *incarnation)))
}

/// The number of the fence, if it is raised for this replica.
///
/// # Errors
/// The fence is raised for another replica, or the cluster has been replaced.
pub fn own_fence(host: &impl FenceHost, claim: Claim) -> Result<Option<u64>, FenceError> {
    let lineage = host.applied_lineage();
    let is_granted = granted(&lineage, claim).is_some();
    match lineage.fence {
        None => Ok(None),
        Some(Fence { successor: Some(_), name, .. }) if !is_granted => Err(FenceError::HandedOver(name)),
        Some(Fence { name, is_failover: true, successor: None, .. }) => Err(FenceError::Replaced(name)),
        Some(Fence { replica, name, .. }) if replica != host.identity().0 => {
            Err(FenceError::FencedForOther(name))
        }
        Some(_) => Ok(Some(lineage.fence_number)),
    }
}

/// Raises the fence with this `number` for this replica, provided that the cluster's members are still
/// `members`.
///
/// # Errors
/// The fence is not raised for this replica, or that is unknown.
pub async fn raise(host: &impl FenceHost, number: u64, members: Vec<u64>) -> Result<(), FenceError> {
    let (replica, name, _) = host.identity();
    let action = FenceAction::Raise.into();
    let change = ChangeFence { action, number, replica, name, members, ..ChangeFence::default() };
    host.change_fence(change).await?;
    own_fence(host, None)?.map(drop).ok_or(FenceError::Overtaken)
}

/// Makes the fenced cluster hand over, and returns the new incarnation. The incarnation is drawn only now, so
/// that a copy of this data directory draws another one, and at most one of the two is promoted.
///
/// # Errors
/// The cluster has not handed over to this replica, or that is unknown.
pub async fn hand_over(host: &impl FenceHost, claim: Claim) -> Result<u64, FenceError> {
    let number = own_fence(host, claim)?.ok_or(FenceError::Overtaken)?;
    let (_, successor) =
        claim.filter(|(claimed, _)| *claimed == number).unwrap_or((number, host.draw_incarnation()));
    let claim = Some((number, successor));
    // Planted: claim-stored-late.
    if !planted::is("claim-stored-late") {
        host.store_claim(claim).await.map_err(FenceError::Disk)?;
    }
    let (replica, _, peer_urls) = host.identity();
    let action = FenceAction::HandOver.into();
    let change = ChangeFence { action, number, replica, successor, peer_urls, ..ChangeFence::default() };
    let changed = host.change_fence(change).await;
    if let Some(incarnation) = granted(&host.applied_lineage(), claim) {
        return Ok(incarnation);
    }
    // The cluster has not handed over to this claim. The most specific error is returned.
    changed?;
    own_fence(host, claim)?;
    Err(FenceError::Overtaken)
}

/// Lifts the fence, and returns whether the cluster was fenced.
///
/// The lift is proposed even without a fence: it increments the fence number, and so invalidates a fence that
/// a promotion is about to raise. The exception is an unfenced cluster in which some member does not support
/// fences, which `knows_fences` checks. No promotion can raise a fence there, and the lift's log entry would
/// stop that member.
///
/// # Errors
/// The cluster is still fenced, or that is unknown.
pub async fn revert(
    host: &impl FenceHost,
    knows_fences: impl Future<Output = Result<bool, FenceError>>,
) -> Result<bool, FenceError> {
    // The name of the replica for which the fence is raised, if any. After a handover it fails, since that
    // cannot be reverted.
    let fenced_for = || match host.applied_lineage().fence {
        Some(Fence { name, successor: Some(_), .. }) => Err(FenceError::HandedOver(name)),
        fence => Ok(fence.map(|fence| fence.name)),
    };
    fenced_for()?;
    host.catch_up().await?;
    let number = host.applied_lineage().fence_number;
    let was_fenced = fenced_for()?.is_some();
    // Planted: revert-needs-a-fence.
    if !was_fenced && (!knows_fences.await? || planted::is("revert-needs-a-fence")) && fenced_for()?.is_none()
    {
        return Ok(false);
    }
    let change = ChangeFence { action: FenceAction::Lift.into(), number, ..ChangeFence::default() };
    host.change_fence(change).await?;
    // A replica may have raised the next fence at once.
    fenced_for()?.map_or(Ok(was_fenced), |name| Err(FenceError::FencedForOther(name)))
}
