//! Decides whether existing backups keep a machine without data from bootstrapping an empty cluster.

use futures_util::future::join_all;

use crate::calls::members::{PROBE_TIMEOUT, query};
use crate::calls::{Signing, Transport};
use crate::start::StepResult;

/// Decides whether this machine may bootstrap. `read` is the result of [`backup::own_backups`]: a description
/// of this cluster's backups, or None if there are none. [`StepResult::NoBackups`] allows the bootstrap.
/// Backups that cannot be read may have data, so they prevent the bootstrap too. The exception is a machine
/// that starts late, when its cluster already serves. `peer_urls` are those of the other initial members of
/// `cluster_id`.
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
    // A peer that has not served may only have overlooked the backups, and a restored peer has another log.
    let is_late = peers.iter().flatten().any(|peer| {
        peer.cluster_info.cluster_id == cluster_id
            && (peer.cluster_info.has_served() || planted::is("any-founder-is-followed"))
            && peer.origin.state.is_none()
    });
    if is_late && !planted::is("late-founder-waits") { StepResult::NoBackups } else { blocking_result }
}
