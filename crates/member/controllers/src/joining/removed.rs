//! `--rejoin-token`: how the data directory of a removed member joins again, as when a StatefulSet shrinks
//! and grows.
//!
//! The token names one deployment of a directory, such as a pod. A removal holds for the deployment that was
//! the member, however often its process restarts. A later deployment joins as a new member, and a machine
//! without a token stays removed.
//!
//! | when | what |
//! |---|---|
//! | the member is admitted, and whenever it becomes ready | it stores its token |
//! | it learns of its removal, which may be long afterwards | it stores its ID, and exits |
//! | a start has another token, and a running cluster does not list that ID | it asks for admission, like an empty machine |
//! | it is admitted | it sets the old data aside |
//! | it has caught up, and its cluster has removed that ID | it deletes the old data |
//!
//! A start that does not meet the conditions of the third row runs the old member. So the directory never
//! bootstraps a cluster, and a member that only believed itself removed continues. If the new member's
//! cluster has not removed the old ID, the old data belongs to another cluster, such as one whose other disks
//! were all lost. That data may be the last copy, and is kept.

use datadir::{DataDir, Error, MemberState};
use futures_util::future::join_all;

use super::{Probe, probe};
use crate::identity::IdentityHost;
use crate::{ControllerSettings, Transport};

/// Records that the cluster has this deployment as a member.
pub fn record_membership(dir: &DataDir, token: &str) {
    if !token.is_empty() {
        log_failure(dir.update(|state| {
            state.deployment.rejoin_token = Some(token.to_owned());
            state.distrust.removed = None;
        }));
    }
}

/// Records that the member `id`, which has this directory, was removed.
pub fn record_removal(dir: &DataDir, token: &str, id: u64) {
    if !token.is_empty() {
        log_failure(dir.update(|state| state.distrust.removed = Some(id)));
    }
}

/// The ID of the removed member that has this state, if a start with `token` may join in its place.
pub fn predecessor(state: &MemberState, token: &str) -> Option<u64> {
    let is_new =
        state.deployment.rejoin_token.as_deref() != Some(token) || planted::is("restart-undoes-removal");
    state.distrust.removed.filter(|_| !token.is_empty() && is_new)
}

/// True if the removal of the member `id` is confirmed: at the other addresses of `--join`, at least one
/// member of a cluster that has served clients responds, and no such member lists `id`.
pub async fn is_confirmed(network: &impl Transport, settings: &ControllerSettings, id: u64) -> bool {
    let mut probes = Vec::new();
    for url in &settings.join {
        if !settings.peer_urls.contains(url) {
            probes.push(probe(network, url));
        }
    }
    let probes = join_all(probes).await;
    let serving = || probes.iter().filter_map(Probe::member).filter(|cluster_info| cluster_info.has_served());
    serving().next().is_some()
        && serving().flat_map(|cluster_info| &cluster_info.members).all(|member| member.id != id)
}

/// Records the token of a member that has caught up, and deletes the data of its predecessors in this
/// cluster.
pub(crate) async fn settle(host: &impl IdentityHost) {
    let token = host.settings().rejoin_token.clone();
    if token.is_empty() {
        return;
    }
    let dir = host.shared_identity().dir.clone();
    let cluster = host.cluster();
    let work = host.with_files(move |_, _| {
        record_membership(&dir, &token);
        log_failure(dir.delete_removed(|id| cluster.removed.contains(&id)));
    });
    // `with_files` fails only when the member stops.
    let _ = work.await;
}

fn log_failure(result: Result<(), Error>) {
    if let Err(error) = result {
        tracing::warn!(%error, "cannot update the data directory for --rejoin-token; check the disk");
    }
}
