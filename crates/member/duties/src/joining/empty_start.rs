//! Whether a machine that is about to found a cluster must leave that to a restore.

use futures_util::future::join_all;

use crate::calls::members::{PROBE_TIMEOUT, ask};
use crate::calls::{Signing, Transport};
use crate::start::Answer;

/// What a process has learned about the backups of the cluster that it would found.
#[derive(Debug, Default)]
pub struct EmptyStart {
    /// The result of the last read that has succeeded. So silence neither begins a wait nor ends one.
    found: Option<String>,
}

impl EmptyStart {
    /// Decides after `read`, an attempt at [`backup::own_backups`]. `peer_urls` are those of the other founders of `cluster_id`.
    pub async fn answer<E>(
        &mut self,
        read: Result<Option<String>, E>,
        cluster_id: u64,
        peer_urls: &[String],
        network: &impl Transport,
    ) -> Answer {
        match read {
            Ok(found) => self.found = found,
            Err(_) if planted::is("silence-ends-the-wait") => self.found = None,
            Err(_) => {}
        }
        let Some(found) = &self.found else { return Answer::NoBackups };
        let peers =
            join_all(peer_urls.iter().map(|url| ask(network, url, Signing::Unsigned, PROBE_TIMEOUT))).await;
        // A founder that has not served may only have missed the backups, and a restored one has another log.
        let is_late = peers.iter().flatten().any(|peer| {
            peer.known.cluster_id == cluster_id
                && (peer.known.has_served() || planted::is("any-founder-is-followed"))
                && peer.origin.state.is_none()
        });
        if is_late && !planted::is("late-founder-waits") {
            Answer::NoBackups
        } else {
            Answer::OwnBackups(found.clone())
        }
    }
}
