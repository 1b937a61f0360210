//! A `--force-new-cluster` that is left over from a recovery.
//!
//! To force again would remove the members that have joined since, with the writes that only they have. So a directory whose last
//! start had the flag too, at the same addresses, first asks its members. A response shows that there is nothing to recover from.
//!
//! It waits up to a minute, or five seconds as one of two voters. It does not wait if the operator has deleted `member/forced`, or if the
//! only other member has never started.

use std::time::Duration;

use bytes::Bytes;
use datadir::StateFile;
use duties::calls::members::{MEMBERS, decode};
use duties::recovery::Members;
use futures_util::future::select_all;
use peer::client;
use serde::{Deserialize, Serialize};
use tls::Listener;
use tokio::time::{sleep, timeout};

use super::{Closing, StartError, open_backend, or_warn, read_stored};
use crate::config::Config;

/// After a power cut, the other machines may still be booting.
const WAIT: Duration = Duration::from_secs(60);
/// One of at most two voters is part of every quorum, so its log has every acknowledged write.
const SHORT_WAIT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(200);

/// The contents of [`StateFile::Forced`].
#[derive(Serialize, Deserialize)]
struct Addresses {
    urls: Vec<String>,
    ports: Vec<u16>,
}

impl Addresses {
    fn of(config: &Config) -> Self {
        Addresses { urls: config.duties.peer_urls.clone(), ports: config.peer_ports.clone() }
    }
}

/// Records whether this start has the flag. A recovery on a full disk must not fail here.
pub(super) fn record(config: &Config) {
    let recorded = match config.duties.has_force_flag() {
        true => config.dir().write(StateFile::Forced, &Addresses::of(config)),
        false => config.dir().remove(StateFile::Forced),
    };
    or_warn(recorded.map(Some));
}

/// Clears the flag if another member responds in time.
pub(crate) async fn check(config: &mut Config, ports: Vec<Listener>) -> Result<(), StartError> {
    let _lock = config.dir().lock()?;
    let (cluster_id, Members { own, others, is_in_every_quorum }) = {
        let mut closing = Closing(None);
        let stored = read_stored(config, closing.0.insert(open_backend(config, false)?))?;
        (stored.cluster_id, Members::of(&stored))
    };
    let is_other = |url: &String| !config.duties.peer_urls.contains(url);
    let others = Vec::from_iter(others.into_values().flatten().filter(is_other));
    let forced = or_warn(config.dir().read(StateFile::Forced));
    if others.is_empty() {
        return Ok(());
    }
    if forced.is_some_and(|forced| is_copy(config, &forced, &own)) {
        tracing::warn!(
            "the peer addresses have changed since the last start with --force-new-cluster, so this data \
             directory is treated as a copy; forcing a new cluster without waiting for the other members"
        );
        return Ok(());
    }
    let path = config.dir().path(StateFile::Forced);
    let hint = format!(
        "remove --force-new-cluster; to force a new cluster anyway, stop this member, delete {}, and start \
         it again",
        path.display()
    );
    let (wait, time) = if is_in_every_quorum { (SHORT_WAIT, "five seconds") } else { (WAIT, "a minute") };
    let reason = format!(
        "--force-new-cluster is still set, and removes all other members from the cluster unless one of them \
         responds within {time}"
    );
    tracing::warn!(
        reason,
        hint,
        "waiting for the members that were added since --force-new-cluster was first used"
    );
    // Machines that share their settings may all be waiting here.
    let waiting = Bytes::from(format!(r#"{{"awaits-members-of":"{cluster_id:x}"}}"#));
    for port in ports {
        let waiting = waiting.clone();
        tokio::spawn(peer::answer_all(port, move || waiting.clone()));
    }
    let requests =
        others.iter().map(|url| Box::pin(await_response(&config.peer_tls, url, cluster_id, &waiting)));
    let responder = timeout(wait, select_all(requests)).await.map(|((), at, _)| &others[at]);
    if let Ok(url) = responder {
        tracing::warn!(
            url,
            hint,
            "ignoring --force-new-cluster, because another member of the cluster is running"
        );
        (config.duties.force_new_cluster, config.duties.is_force_ignored) = (false, true);
    } else {
        tracing::warn!(
            "no other member has responded within {time}, so --force-new-cluster removes them all from the \
             cluster; keep their data directories, which may hold newer writes"
        );
    }
    Ok(())
}

/// Whether the directory runs at other addresses than `forced`, unless the cluster knows it there as `own`.
fn is_copy(config: &Config, forced: &Addresses, own: &[String]) -> bool {
    let Addresses { urls, ports } = Addresses::of(config);
    // With --join, a machine that boots before its network cannot detect its address.
    let is_unknown = !config.duties.join.is_empty() && urls == duties::DutySettings::default().peer_urls;
    if urls == forced.urls || is_unknown {
        // A member may begin to listen at a further address.
        !ports.is_empty() && !ports.iter().any(|port| forced.ports.contains(port))
    } else {
        !urls.iter().any(|url| own.contains(url))
    }
}

async fn await_response(tls: &tls::Client, url: &str, cluster_id: u64, waiting: &Bytes) {
    loop {
        if let Ok(response) = client::send(tls, url, client::get(MEMBERS), REQUEST_TIMEOUT).await
            && (response.body() == waiting
                || decode(&response).is_ok_and(|known| known.cluster_id == cluster_id))
        {
            return;
        }
        sleep(RETRY).await;
    }
}
