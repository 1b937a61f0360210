//! Finds two problems that a replica cannot detect itself: that clients cannot reach a standby, and that
//! other servers know more revoked certificates than the replica.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::cairnpb::Replica;
use api::problems::Kind;
use futures_util::future::join_all;
use tokio::time::timeout;

use super::problems::{lacks_revocations, most_revoked, overviews};
use super::replicas::Tree;
use crate::base::client::Settings;
use crate::base::human;
use crate::connection::scan::topology::ServerRow;

/// The timeout for connecting to a standby, which limits how long it can delay the command.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of standbys to which this command tries to connect.
const MAX_STANDBYS: usize = 32;

/// Adds both kinds of problems to the replicas' reports in `rows`. Returns a note about the standbys that did
/// not respond in time. A timeout does not count as a problem, because distance or a firewall between regions
/// can cause it.
pub(super) async fn examine(settings: &Settings, rows: &mut [ServerRow]) -> Option<String> {
    // If this command reaches the cluster through a tunnel, no advertised address is reachable, and every
    // standby would look unusable. So standbys are tried only if a member was reached at its advertised
    // address.
    let reaches_advertised_urls = rows.iter().any(is_at_advertised_address);
    // The tree has the reports of all replicas. A replica is current if its lag is within its
    // `--replica-max-lag`.
    let tree = Tree::new(overviews(rows));
    let tried = Vec::from_iter(
        tree.reports()
            .filter(|one| reaches_advertised_urls && one.is_standby && one.is_current)
            .take(MAX_STANDBYS),
    );
    let urls = BTreeSet::from_iter(tried.iter().flat_map(|one| &one.client_urls));
    // `client::explain` only does a handshake, and sends no password or token. Its dial timeout is longer
    // than `CONNECT_TIMEOUT`, so that a silent standby counts as unresponsive and not as unusable.
    let settings = &Settings { dial_timeout: 2 * CONNECT_TIMEOUT, ..settings.clone() };
    let attempts = urls
        .into_iter()
        .map(async |url| (url, timeout(CONNECT_TIMEOUT, client::explain(settings, url)).await));
    let results = BTreeMap::from_iter(join_all(attempts).await);

    let mut unusable = BTreeMap::new();
    let mut unresponsive = Vec::new();
    for Replica { id, name, client_urls, .. } in tried {
        let url_results = Vec::from_iter(client_urls.iter().map(|url| &results[url]));
        // For each URL, `Ok(None)` means usable, `Ok(Some(why))` unusable, and `Err` a timeout. One usable
        // URL is enough.
        if url_results.contains(&&Ok(None)) {
            continue;
        } else if url_results.iter().any(|result| result.is_err()) {
            unresponsive.push(human::one_line(name));
        } else if let Some(Ok(Some(why))) = url_results.first() {
            let text = format!(
                "This standby cannot be reached from the machine that runs this command ({}). If it still \
                 runs, check its --listen-client-urls, --advertise-client-urls and certificate.",
                human::one_line(why)
            );
            unusable.insert((*id, name.clone()), Kind::StandbyUnusable.with(text));
        }
    }
    let max_revoked = most_revoked(rows);
    // A standby can have an overview of its own, and can be listed in the overviews of other servers.
    for overview in rows.iter_mut().filter_map(|row| row.overview.as_mut().ok()) {
        overview.problems.extend(
            unusable.get(&(overview.header.unwrap_or_default().member_id, overview.name.clone())).cloned(),
        );
        for one in &mut overview.replicas {
            one.problems.extend(unusable.get(&(one.id, one.name.clone())).cloned());
            // `revoked` is the number of revoked certificates that the replica knows.
            one.problems.extend(lacks_revocations(one.revoked, max_revoked));
        }
    }
    (!unresponsive.is_empty()).then(|| {
        format!(
            "because they did not respond to this machine within {CONNECT_TIMEOUT:?}: {}",
            unresponsive.join(", ")
        )
    })
}

/// Whether the server has responded at one of the client URLs in its entry of the member list.
fn is_at_advertised_address(row: &ServerRow) -> bool {
    let is_endpoint = |url: &String| url.rsplit("://").next() == row.endpoint.rsplit("://").next();
    row.absence.is_none() && row.listed.client_ur_ls.iter().any(is_endpoint)
}
