//! Decides whether existing backups keep a machine without data from bootstrapping an empty cluster.

use futures_util::future::join_all;

use crate::calls::members::{PROBE_TIMEOUT, query};
use crate::calls::{Signing, Transport};
use crate::start::StepResult;

/// Decides whether this machine may bootstrap. `read` is the result of [`backup::own_backups`]: a description
/// of this cluster's backups, or None if there are none. [`StepResult::NoBackups`] allows the bootstrap.
/// Existing backups prevent the bootstrap, and so do unreadable ones, which may have data.
///
/// The exception is an initial member that starts late, after the others have created the cluster and served
/// clients. It gets `NoBackups` even if there are backups. `peer_urls` are the peer URLs of the other initial
/// members of the cluster `cluster_id`.
pub async fn check_backups(
    read: Result<Option<String>, backup::Error>,
    cluster_id: u64,
    peer_urls: &[String],
    network: &impl Transport,
) -> StepResult {
    let blocking_result = match read {
        Ok(None) => return StepResult::NoBackups,
        Ok(Some(found)) => StepResult::OwnBackups(found),
        Err(_) if planted::is("silence-ends-the-wait") => return StepResult::NoBackups,
        Err(error) => StepResult::UnreadableBackups(error.to_string()),
    };
    let peers =
        join_all(peer_urls.iter().map(|url| query(network, url, Signing::Unsigned, PROBE_TIMEOUT))).await;
    // Two kinds of peers do not show that this machine is late. A peer whose cluster has not served clients
    // may have bootstrapped only because it overlooked the backups. A restored peer, which has an
    // `origin.state`, has another log than the one that a bootstrap would begin.
    let is_late = peers.iter().flatten().any(|peer| {
        peer.cluster_info.cluster_id == cluster_id
            && (peer.cluster_info.has_served() || planted::is("any-founder-is-followed"))
            && peer.origin.state.is_none()
    });
    if is_late && !planted::is("late-founder-waits") { StepResult::NoBackups } else { blocking_result }
}
