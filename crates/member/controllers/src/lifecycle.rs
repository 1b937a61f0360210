//! The order in which a running member starts its controllers.

use std::pin::pin;

use api::membershippb::{Attributes, ClusterMemberAttrSetRequest};

use crate::compaction::{auto_compaction, kept_history, quota};
use crate::corruption::{self, InitialCheckError};
use crate::leadership::lost_entries::RecoveryFailure;
use crate::leadership::placement;
use crate::local::commit_until_applied;
use crate::membership::{self, joiners, versions};
use crate::waits::{self, QUORUM_BACKOFF, Work};
use crate::{CompactionHost, IdentityHost, MembershipHost, identity, optional, repair};

/// The peer URL of a member that was started or restored without one.
const DEFAULT_URL: &str = "http://localhost:2380";

/// The reason why a controller ends the process.
#[derive(Debug, thiserror::Error)]
pub enum ControllerFailure {
    /// The member must not serve clients with its data.
    #[error("{0}")]
    InitialCheck(InitialCheckError),
    /// The member cannot recover entries that it has lost.
    #[error("{0}")]
    Recovery(RecoveryFailure),
    /// The cluster has shown that this member's data is outdated or belongs to another cluster. The text
    /// explains how.
    #[error("{0}")]
    Untrusted(String),
    /// Another cluster runs on the same machines, or has replaced this cluster. That is no damage, so no
    /// repair follows.
    #[error("{0}")]
    OtherCluster(String),
    /// The cluster has removed the member because of the damage that the text describes. The repair continues
    /// after the restart.
    #[error("{0}")]
    RemovedForRepair(String),
}

/// Prepares the controllers of a member that has just opened its data, before it serves anything.
pub fn resume(host: &impl IdentityHost, is_first_start: bool) {
    corruption::consistency_status::resume(host, &host.shared_identity().at_start);
    let has_rejoined = repair::resume(host);
    // The initial corruption check is skipped at a first start and if it is disabled, but never for a member
    // that has rejoined in a repair.
    if !has_rejoined && (is_first_start || !host.settings().initial_corrupt_check) {
        host.phases().checked.set();
    }
}

/// Runs all asynchronous controllers until the member stops. The process must end after a call of `fail`.
pub async fn run(host: &(impl IdentityHost + CompactionHost), fail: impl Fn(ControllerFailure)) {
    let serve = async {
        if let Err(failure) = identity::check_start(host).await {
            return fail(failure);
        }
        if !host.phases().checked.is_set() {
            // A member that has rejoined in a repair must first receive the data that is to be compared.
            repair::catch_up(host).await;
            if let Err(error) = corruption::initial(host).await {
                tracing::error!(%error, "checkInitialHashKV failed");
                return fail(ControllerFailure::InitialCheck(error));
            }
            host.phases().checked.set();
        }
        wait_until_current(host).await;
        if let Err(failure) = identity::check_caught_up(host).await {
            return fail(failure);
        }
        // From now on, the time index may sample this member's revision.
        host.note_caught_up();
        // `settle` stores `--rejoin-token`. It also deletes the data that earlier members, which the cluster
        // has removed, have left in this directory.
        crate::joining::removed::settle(host).await;
        publish(host).await;
        // `optional` runs a controller without which the member can still serve, and restarts it after a
        // panic.
        tokio::join!(
            optional(host, "cluster version", || versions::monitor(host)),
            optional(host, "corruption check", || corruption::monitor(host)),
            optional(host, "automatic compaction", || auto_compaction::run(host)),
            optional(host, "expiry of kept history", || kept_history::monitor_time(host)),
            optional(host, "space of kept history", || kept_history::monitor_space(host)),
            optional(host, "quota", || quota::monitor(host)),
            optional(host, "quotas of tenants", || quota::monitor_tenants(host)),
            optional(host, "promotion of learners", || joiners::promote_learners(host)),
            optional(host, "leader placement", || placement::run(host)),
        );
    };
    // The following tasks start before the member is ready, since a damaged member may never become ready.
    // `recover` waits until the member fails to recover lost entries or fails an identity check. It then
    // records what a repair needs, and reports the failure.
    let recover = async {
        let lost = async { ControllerFailure::Recovery(host.leadership().recovery_failure().await) };
        let failure = clock::race(lost, identity::run(host)).await;
        if matches!(failure, ControllerFailure::OtherCluster(_)) {
            return fail(failure);
        }
        if matches!(failure, ControllerFailure::Recovery(RecoveryFailure::Diverged)) {
            // The leader's log conflicts with this member's, so this data may exist nowhere else. No repair
            // may discard it.
            repair::keep_only_copy(host);
        }
        repair::record_members(host).await;
        host.repairs().note_damage(failure.to_string());
        fail(failure);
    };
    let be_repaired = optional(host, "repair", || async {
        fail(ControllerFailure::RemovedForRepair(repair::monitor(host).await))
    });
    let repair_others = optional(host, "repair of other members", || repair::leader::continue_repairs(host));
    tokio::select! {
        biased;
        () = host.phases().stopping.wait() => {}
        () = serve => {}
        _ = async { tokio::join!(recover, be_repaired, repair_others) } => {}
    }
}

/// Waits until there is a leader, and the member has applied all writes that it acknowledged before its
/// restart.
async fn wait_until_current(host: &impl MembershipHost) {
    host.leadership().wait_for_leader().await;
    waits::retry(host, Work::Start, QUORUM_BACKOFF, || host.linearize()).await;
}

/// Proposes the member's flags for backups, and then its name and client URLs.
async fn publish(host: &(impl MembershipHost + CompactionHost)) {
    publish_peer_urls(host).await;
    if let Some(flags) = crate::backups::own_flags(host) {
        commit_until_applied(host, Work::Start, flags).await;
    }
    let cluster = host.cluster();
    let settings = host.settings();
    let own = cluster.members.get(&host.id());
    let name = &settings.name;
    let listed = own.and_then(|own| listed_client_url(settings, own));
    let client_urls = listed.map_or_else(|| settings.client_urls.clone(), |url| vec![url]);
    if own.is_none_or(|own| own.name != *name || own.client_urls != client_urls) {
        let attributes = Attributes { name: name.clone(), client_urls };
        let request =
            ClusterMemberAttrSetRequest { member_id: host.id(), member_attributes: Some(attributes) };
        commit_until_applied(host, Work::Start, request).await;
    }
    if cluster.version.is_none() && cluster.members.len() == 1 {
        // A cluster of one can have its version before any client sees it.
        versions::update(host).await;
    }
    if cluster.tenancy.keep_history() < host.settings().keep_history {
        // The retention is set before clients are served. Otherwise a client's first compaction could delete
        // history that is to be kept.
        // `attempt` catches a panic, which must not prevent the start.
        let _ = host.attempt("expiry of kept history", pin!(kept_history::follow_flags(host))).await;
    }
    tracing::info!(
        "local-member-id" = format!("{:x}", host.id()),
        "cluster-id" = format!("{:x}", host.engine().cluster_id()),
        "published local member to cluster through raft"
    );
    host.phases().published.set();
}

/// The client URL to publish in place of the one in `settings`, or `None` if the settings apply.
///
/// If no flag names the host of the client URL, the member detects it at each start. A machine that starts
/// before its VPN or its second interface is up detects the address of its default route, which clients may
/// not reach. So a detected address that differs from the published one is replaced by the address under
/// which `--join` lists this member.
fn listed_client_url(settings: &crate::ControllerSettings, own: &apply::Member) -> Option<String> {
    if !settings.is_client_host_detected || own.client_urls == settings.client_urls {
        return None;
    }
    if settings.peer_urls == [DEFAULT_URL] {
        // No address was detected, so the member keeps the one that the cluster has.
        let known = own.client_urls.first().or(own.peer_urls.first())?;
        let (host, _) = known.split_once("://")?.1.rsplit_once(':')?;
        return Some(settings.client_urls.first()?.replace("localhost", host));
    }
    let address =
        |url: &str| url.split_once("://")?.1.parse::<std::net::SocketAddrV4>().ok().map(|at| *at.ip());
    let entry = own.peer_urls.iter().find(|url| settings.join.contains(url))?;
    let listed = address(entry).filter(|ip| !ip.is_loopback())?;
    let url = settings.client_urls.first()?;
    Some(url.replace(&address(url)?.to_string(), &listed.to_string()))
}

/// Updates the peer URLs of a cluster's only member, so that joining machines can reach it. The member list
/// may still have the URL of its first start or restore.
async fn publish_peer_urls(host: &impl MembershipHost) {
    let settings = host.settings();
    let urls = &settings.peer_urls;
    let cluster = host.cluster();
    let Some(own) = cluster.members.get(&host.id()).filter(|_| cluster.members.len() == 1) else { return };
    // Whether `--join` lists one of the URLs of this start.
    let is_named = urls.iter().any(|url| settings.join.contains(url));
    let is_outdated = own.peer_urls == [DEFAULT_URL] || is_named;
    if !settings.auto_replace || !is_outdated || own.peer_urls == *urls {
        return;
    }
    match membership::update(host, host.id(), urls).await {
        Ok(_) => {
            tracing::info!(
                "peer-urls" = urls.join(","),
                "updated the peer URLs of the only member in the member list"
            )
        }
        Err(error) => {
            tracing::warn!(%error, "failed to update the peer URLs of the only member in the member list")
        }
    }
}
