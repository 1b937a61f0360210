//! The problems that replicas cannot see themselves: whether clients reach a standby, and whether others reject more certificates.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::cairnpb::Replica;
use api::problems::Kind;
use futures_util::future::join_all;
use tokio::time::timeout;

use super::problems::{answers, lacks_revocations, most_revoked};
use super::replicas::Tree;
use crate::base::client::Settings;
use crate::base::sheet;
use crate::connection::survey::census::Row;

/// How long a standby can delay a command.
const LIMIT: Duration = Duration::from_secs(1);
/// The most standbys that are tried.
const MOST: usize = 32;

/// Adds these problems to the replicas' reports in `rows`. Returns a note on the standbys that were too slow to tell: distance or
/// a firewall between regions is no problem.
pub(super) async fn examine(settings: &Settings, rows: &mut [Row]) -> Option<String> {
    // Through a tunnel, no advertised address leads anywhere.
    let is_inside = rows.iter().any(is_at_advertised_address);
    let tree = Tree::new(answers(rows));
    let tried =
        Vec::from_iter(tree.reports().filter(|one| is_inside && one.is_standby && one.is_current).take(MOST));
    let urls = BTreeSet::from_iter(tried.iter().flat_map(|one| &one.client_urls));
    // A handshake is enough, so no password or token is sent.
    let settings = &Settings { dial_timeout: 2 * LIMIT, ..settings.clone() };
    let attempts =
        urls.into_iter().map(async |url| (url, timeout(LIMIT, client::explain(settings, url)).await));
    let results = BTreeMap::from_iter(join_all(attempts).await);

    let (mut unusable, mut silent) = (BTreeMap::new(), Vec::new());
    for Replica { id, name, client_urls, .. } in tried {
        let own = Vec::from_iter(client_urls.iter().map(|url| &results[url]));
        if own.contains(&&Ok(None)) {
            continue;
        } else if own.iter().any(|result| result.is_err()) {
            silent.push(sheet::name(name));
        } else if let Some(Ok(Some(why))) = own.first() {
            let text = format!(
                "This standby cannot be reached from the machine that runs this command ({}). If it still \
                 runs, check its --listen-client-urls, --advertise-client-urls and certificate.",
                sheet::name(why)
            );
            unusable.insert((*id, name.clone()), Kind::StandbyUnusable.with(text));
        }
    }
    let most = most_revoked(rows);
    for own in rows.iter_mut().filter_map(|row| row.said.as_mut().ok()) {
        own.problems
            .extend(unusable.get(&(own.header.unwrap_or_default().member_id, own.name.clone())).cloned());
        for one in &mut own.replicas {
            one.problems.extend(unusable.get(&(one.id, one.name.clone())).cloned());
            one.problems.extend(lacks_revocations(one.revoked, most));
        }
    }
    (!silent.is_empty()).then(|| {
        format!("because they did not respond to this machine within {LIMIT:?}: {}", silent.join(", "))
    })
}

fn is_at_advertised_address(row: &Row) -> bool {
    let is_it = |url: &String| url.rsplit("://").next() == row.endpoint.rsplit("://").next();
    row.absence.is_none() && row.listed.client_ur_ls.iter().any(is_it)
}
