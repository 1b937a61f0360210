//! Whether a machine that is about to found a cluster must leave that to a restore.

use futures_util::future::join_all;

use crate::calls::members::{PROBE_TIMEOUT, ask};
use crate::calls::{Signing, Transport};
use crate::start::Answer;

/// Decides after `read`, an attempt at [`backup::own_backups`]. Backups that cannot be read may have data, so they stop the
/// founding as those with data do. `peer_urls` are those of the other founders of `cluster_id`.
pub async fn judge_backups(
    read: Result<Option<String>, String>,
    cluster_id: u64,
    peer_urls: &[String],
    network: &impl Transport,
) -> Answer {
    let obstacle = match read {
        Ok(None) => return Answer::NoBackups,
        Ok(Some(found)) => Answer::OwnBackups(found),
        Err(_) if planted::is("silence-ends-the-wait") => return Answer::NoBackups,
        Err(error) => Answer::UnreadableBackups(error),
    };
    let peers =
        join_all(peer_urls.iter().map(|url| ask(network, url, Signing::Unsigned, PROBE_TIMEOUT))).await;
    // A founder that has not served may only have missed the backups, and a restored one has another log.
    let is_late = peers.iter().flatten().any(|peer| {
        peer.known.cluster_id == cluster_id
            && (peer.known.has_served() || planted::is("any-founder-is-followed"))
            && peer.origin.state.is_none()
    });
    if is_late && !planted::is("late-founder-waits") { Answer::NoBackups } else { obstacle }
}
