//! The order in which a running member takes up its duties.

use std::time::Duration;

use api::membershippb::{Attributes, ClusterMemberAttrSetRequest};
use engine::Error;

use crate::compaction::{auto_compaction, kept_history, quota};
use crate::corruption::{self, InitialCheckError};
use crate::leadership::lost_entries::RecoveryFailure;
use crate::membership::{self, admission, versions};
use crate::{CompactionHost, MembershipHost, ProposalError, RepairHost, repair};

/// The delay before the read or the proposal that publishes a member is retried.
const RETRY: Duration = Duration::from_millis(10);

/// The peer URL that `cairn snapshot restore` gives a lone member by default.
const RESTORED_URL: &str = "http://localhost:2380";

/// The reason why a duty ends the process.
#[derive(Debug, thiserror::Error)]
pub enum DutyFailure {
    /// The member must not serve clients with its data.
    #[error("{0}")]
    InitialCheck(InitialCheckError),
    /// The member cannot recover entries that it has lost.
    #[error("{0}")]
    Recovery(RecoveryFailure),
    /// The cluster has shown that the data are not this member's current ones, as the text explains.
    #[error("{0}")]
    Untrusted(String),
    /// The cluster has removed the member for this damage. The next process continues the repair.
    #[error("{0}")]
    RemovedForRepair(String),
}

/// Prepares the duties of a member that has just opened its data, before it serves anything.
pub fn resume(host: &impl RepairHost, is_first_start: bool) {
    let has_rejoined = repair::resume(host);
    if !has_rejoined && (is_first_start || !host.settings().initial_corrupt_check) {
        host.phases().checked.set();
    }
}

/// The checks of the host, which [`run`] awaits at fixed points.
pub struct Hooks<A, B, C> {
    /// Comes first. If it returns false, the member does not serve, and the process must end.
    pub may_serve: A,
    /// Comes once the member has applied all that an earlier process has acknowledged, and before it serves.
    pub caught_up: B,
    /// Runs all the time, and completes with the reason if the member's data cannot be trusted.
    pub untrusted: C,
}

/// Runs all asynchronous duties until the member stops. The process must end after a call of `fail`.
pub async fn run(
    host: &(impl RepairHost + CompactionHost),
    hooks: Hooks<impl Future<Output = bool>, impl Future<Output = ()>, impl Future<Output = String>>,
    fail: impl Fn(DutyFailure),
) {
    let Hooks { may_serve, caught_up, untrusted } = hooks;
    let serve = async {
        if !may_serve.await {
            return;
        }
        if !host.phases().checked.is_set() {
            repair::catch_up(host).await;
            if let Err(error) = corruption::initial(host).await {
                tracing::error!(%error, "checkInitialHashKV failed");
                return fail(DutyFailure::InitialCheck(error));
            }
            host.phases().checked.set();
        }
        publish(host, caught_up).await;
        tokio::join!(
            versions::monitor(host),
            corruption::monitor(host),
            auto_compaction::run(host),
            kept_history::monitor_time(host),
            kept_history::monitor_space(host),
            quota::monitor(host),
            quota::monitor_tenants(host),
            admission::promote_learners(host),
        );
    };
    // These begin before the member is ready, which a damaged one may never be.
    let recover = async {
        let lost = async { DutyFailure::Recovery(host.leadership().recovery_failure().await) };
        let failure = clock::race(lost, async { DutyFailure::Untrusted(untrusted.await) }).await;
        if matches!(failure, DutyFailure::Recovery(RecoveryFailure::Diverged)) {
            repair::keep_only_copy(host);
        }
        repair::record_members(host).await;
        host.repairs().note_damage(failure.to_string());
        fail(failure);
    };
    let be_repaired = async {
        let damage = repair::monitor(host).await;
        fail(DutyFailure::RemovedForRepair(damage));
    };
    tokio::select! {
        biased;
        () = host.phases().stopping.wait() => {}
        () = serve => {}
        _ = async { tokio::join!(recover, be_repaired, repair::leader::continue_repairs(host)) } => {}
    }
}

/// Waits until there is a leader, and the member has applied all that an earlier process has acknowledged.
pub async fn wait_until_current(host: &impl MembershipHost) {
    host.leadership().wait_for_leader().await;
    while host.linearize().await.is_err() {
        host.sleep(RETRY).await;
    }
}

/// Proposes the member's name and client URLs, once clients can read no outdated state.
async fn publish(host: &(impl MembershipHost + CompactionHost), caught_up: impl Future<Output = ()>) {
    wait_until_current(host).await;
    caught_up.await;
    publish_restored_address(host).await;
    let (cluster, name, client_urls) = (host.cluster(), &host.settings().name, &host.settings().client_urls);
    if cluster.members.get(&host.id()).is_none_or(|own| own.name != *name || own.client_urls != *client_urls)
    {
        let attributes = Attributes { name: name.clone(), client_urls: client_urls.clone() };
        let request =
            ClusterMemberAttrSetRequest { member_id: host.id(), member_attributes: Some(attributes) };
        // It does no harm if it is applied more than once.
        while let Err(ProposalError::Failed(error)) = host.commit(request.clone(), None).await
            && error != Error::Stopped
        {
            host.sleep(RETRY).await;
        }
    }
    if cluster.version.is_none() && cluster.members.len() == 1 {
        // A cluster of one can have its version before any client sees it.
        versions::update(host).await;
    }
    if cluster.tenancy.keep_history() < host.settings().keep_history {
        // Otherwise the first compaction of a client could be a real one.
        kept_history::follow_flags(host).await;
    }
    tracing::info!(
        "local-member-id" = format!("{:x}", host.id()),
        "cluster-id" = format!("{:x}", host.engine().cluster_id()),
        "published local member to cluster through raft"
    );
    host.phases().published.set();
}

/// Replaces the default address of a restored lone member with its real one, so that machines that join can reach it.
async fn publish_restored_address(host: &impl MembershipHost) {
    let (cluster, urls) = (host.cluster(), &host.settings().peer_urls);
    let is_restored = |own: &apply::Member| own.peer_urls == [RESTORED_URL] && own.peer_urls != *urls;
    if !host.settings().auto_replace
        || cluster.members.len() != 1
        || !cluster.members.get(&host.id()).is_some_and(is_restored)
    {
        return;
    }
    match membership::update(host, host.id(), urls).await {
        Ok(_) => {
            tracing::info!("peer-urls" = urls.join(","), "a restored member has told the cluster its address")
        }
        Err(error) => tracing::warn!(%error, "a restored member cannot tell the cluster its address"),
    }
}
