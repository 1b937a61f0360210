//! Detects a `--force-new-cluster` that is left over from an earlier recovery.
//!
//! Forcing a new cluster again would remove the members that have joined since, and lose the writes that only
//! they have. So if the last start also had the flag, at the same addresses, the member ignores the flag
//! until the operator deletes the record of that start.
//!
//! The exception is a cluster of two voters. There, cluster managers restart the surviving voter with the
//! flag after every failure. That loses nothing, because each of two voters has every acknowledged write. So
//! the member waits five seconds for the other voter, and forces a new cluster if there is no response. If
//! the other voter has never started, the member does not wait.

use std::time::Duration;

use bytes::Bytes;
use controllers::calls::members::{MEMBERS, decode};
use controllers::recovery::Members;
use controllers::{Signing, Transport as _};
use datadir::{Addresses, Fact};
use futures_util::future::select_all;
use peer::client;
use tls::Listener;
use tokio::time::{sleep, timeout};

use super::{StartError, or_warn};
use crate::config::Config;
use crate::controller_host::PeerClient;

/// How long one of two voters waits for the other one.
const WAIT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(200);

fn addresses(config: &Config) -> Addresses {
    Addresses { urls: config.duties.peer_urls.clone(), ports: config.peer_ports.clone() }
}

/// Records whether this start has the flag. An error is only logged, so that a recovery works on a full disk.
pub(super) fn record(config: &Config) {
    let forced_at = config.duties.has_force_flag().then(|| addresses(config));
    or_warn(config.dir().update(|state| state.operations.forced_at = forced_at).map(Some));
}

/// Clears the flag in `config` if it is left over. `forced_at` are the addresses of the last start, which had
/// the flag too. `ports` are this member's peer ports.
pub(crate) async fn check(
    config: &mut Config,
    forced_at: Addresses,
    ports: Vec<Listener>,
) -> Result<(), StartError> {
    let (cluster_id, Members { own, others, is_in_every_quorum }) =
        super::with_stored(config, |_, stored| Ok((stored.cluster_id, Members::of(stored))))?;
    let is_other = |url: &String| !config.duties.peer_urls.contains(url);
    let others = Vec::from_iter(others.into_values().flatten().filter(is_other));
    if others.is_empty() {
        return Ok(());
    }
    if is_copy(config, &forced_at, &own) {
        tracing::warn!(
            "the peer addresses have changed since the last start with --force-new-cluster, so this data \
             directory is treated as a copy; forcing a new cluster without waiting for the other members"
        );
        return Ok(());
    }
    let path = config.dir().path_of(Fact::Forced);
    let hint = format!(
        "remove --force-new-cluster; to force a new cluster anyway, stop this member, delete {}, and start \
         it again",
        path.display()
    );
    // A member is in every quorum if it is one of at most two voters. Any other member ignores the flag.
    if !is_in_every_quorum && !planted::is("used-flag-forces-again") {
        tracing::warn!(
            hint,
            "ignoring --force-new-cluster, because the last start had it too, and the cluster has other voters again"
        );
        ignore_flag(config);
        return Ok(());
    }
    let reason = "--force-new-cluster is still set, and removes all other members from the cluster unless one of \
        them responds within five seconds";
    tracing::warn!(
        reason,
        hint,
        "waiting for the members that were added since --force-new-cluster was first used"
    );
    // If the machines share their settings, the other voter has the flag too, and may be waiting here as
    // well. So this member responds to requests while it waits.
    let waiting = Bytes::from(format!(r#"{{"awaits-members-of":"{cluster_id:x}"}}"#));
    for port in ports {
        let waiting = waiting.clone();
        tokio::spawn(peer::respond_to_all(port, move || waiting.clone()));
    }
    let peers = PeerClient::of(config);
    let requests = others.iter().map(|url| Box::pin(await_response(&peers, url, cluster_id, &waiting)));
    let responder = timeout(WAIT, select_all(requests)).await.map(|((), at, _)| &others[at]);
    if let Ok(url) = responder {
        tracing::warn!(
            url,
            hint,
            "ignoring --force-new-cluster, because another member of the cluster is running"
        );
        ignore_flag(config);
    } else {
        tracing::warn!(
            "no other member has responded within five seconds, so --force-new-cluster removes them all from the \
             cluster; keep their data directories, which may hold newer writes"
        );
    }
    Ok(())
}

fn ignore_flag(config: &mut Config) {
    config.duties.force_new_cluster = false;
    config.duties.is_force_ignored = true;
}

/// Whether the data directory is a copy: it runs at other addresses than at the last forced start (`forced`).
/// A member that has moved to the peer URLs that the cluster has stored for it (`own`) is not a copy.
fn is_copy(config: &Config, forced: &Addresses, own: &[String]) -> bool {
    // Without recorded addresses there is nothing to compare.
    if *forced == Addresses::default() {
        return false;
    }
    let Addresses { urls, ports } = addresses(config);
    // With --join, a machine that boots before its network cannot detect its address, and has the default
    // peer URLs.
    let is_address_unknown =
        !config.duties.join.is_empty() && urls == controllers::ControllerSettings::default().peer_urls;
    if urls == forced.urls || is_address_unknown {
        // A member may have gained a further port, so only a process with none of the former ports is a copy.
        !ports.is_empty() && !ports.iter().any(|port| forced.ports.contains(port))
    } else {
        !urls.iter().any(|url| own.contains(url))
    }
}

/// Polls `url` until a member of this cluster responds there, or a process that sends the same `waiting`
/// response as this one.
async fn await_response(peers: &PeerClient<'_>, url: &str, cluster_id: u64, waiting: &Bytes) {
    loop {
        if let Ok(response) = peers.send(url, client::get(MEMBERS), Signing::Unsigned, REQUEST_TIMEOUT).await
            && (response.body() == waiting
                || decode(&response).is_ok_and(|known| known.cluster_id == cluster_id))
        {
            return;
        }
        sleep(RETRY).await;
    }
}
