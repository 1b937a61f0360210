//! Keeps the machines that belong to one cluster from running as several separate clusters.
//!
//! A machine that has run alone, or was restored without `--initial-cluster`, is a cluster of one, and has no
//! peer that could refuse it. So members probe the addresses in their flags, and [`super::decide`] evaluates
//! the responses.

use std::time::Duration;

use clock::Backoff;
use futures_util::future::join_all;

use super::controller::{Conflict, evaluate, origin};
use super::{Evidence, IdentityDecision, IdentityHost, ProcessStatus, outdated};
use crate::Signing;
use crate::calls::members::{Description, query};
use crate::joining::ClusterInfo;
use crate::waits::{self, Work};

/// The interval at which a member checks whether it has applied its log. There is no backoff, since a longer
/// interval would delay every start.
const RETRY: Duration = Duration::from_millis(10);

/// The addresses to probe: those of `--join`, or else those of `--initial-cluster` if the member has begun
/// without the others.
fn addresses(host: &impl IdentityHost) -> Vec<String> {
    let settings = host.settings();
    let cluster = host.cluster();
    // A cluster that has shrunk to one member, by removals or by a forced start, has not begun alone. Its
    // `--initial-cluster` may still list the removed members, whose machines are not probed.
    let began_alone = cluster.members.keys().eq([&host.id()]) && cluster.removed.is_empty();
    if cluster.lineage.successor().is_some() {
        // A promoted replica has replaced this cluster, and may rightly run on one of these machines.
        Vec::new()
    } else if settings.join.is_empty() && settings.initial_cluster.len() > 1 && began_alone {
        settings.initial_cluster.values().flatten().cloned().collect()
    } else {
        settings.join.clone()
    }
}

/// This member, as it responds to probes.
pub(crate) fn describe(host: &impl IdentityHost) -> Description {
    let shared = host.shared_identity();
    let members = host.cluster().members.values().cloned().collect();
    let status = ProcessStatus {
        id: host.id(),
        revision: host.store().current_revision(),
        // "Recovered" means that the member has applied its own log since its start.
        is_recovered: shared.recovered.is_set(),
        serves_for: shared.serves_since.get().map(|since| host.now().saturating_sub(*since)),
    };
    Description {
        cluster_info: ClusterInfo { cluster_id: host.engine().cluster_id(), members },
        origin: origin(host),
        process: Some(crate::repair::condition(host).process),
        machines: Some(addresses(host)),
        status: Some(status),
    }
}

/// If this member is the only voter and has addresses to probe, waits until it has applied its log. After a
/// crash the database may lag behind the log, and so may not show yet that the member has served clients or
/// that its cluster has grown.
pub(super) async fn wait_until_recovered(host: &impl IdentityHost) {
    let attempt = || async {
        if addresses(host).is_empty() || host.cluster().voters().len() > 1 {
            return Ok(());
        }
        if host.raft().leader() == 0 {
            return Err(engine::Error::NoLeader);
        }
        host.linearize().await
    };
    waits::retry(host, Work::Start, Backoff::new(RETRY, RETRY), attempt).await;
}

/// Probes the other machines once, and returns the conflict with another cluster, if any. `limit` is the
/// timeout of each probe. A serving member skips the probes if it has a leader and its cluster has at least
/// as many running members as there are addresses.
pub(super) async fn check(host: &impl IdentityHost, limit: Duration) -> Option<Conflict> {
    let addresses = addresses(host);
    // True once the check at the start has passed, so that the client ports may be open.
    let is_open = host.phases().identified.is_set();
    let cluster = host.cluster();
    let runs = |id: &&u64| **id == host.id() || host.connected_for(**id).is_some();
    let is_complete = cluster.members.keys().filter(runs).count() >= addresses.len();
    if is_complete && host.raft().leader() != 0 && is_open {
        return None;
    }
    let responses = join_all(addresses.iter().map(|url| query(host, url, Signing::Unsigned, limit))).await;
    let own = &describe(host);
    let mut own_addresses = host.settings().peer_urls.clone();
    let mut urls = Vec::new();
    let mut responding: Vec<Description> = Vec::new();
    for (url, response) in addresses.iter().zip(responses) {
        let Some(response) = response else { continue };
        if response.process == own.process {
            own_addresses.push(url.clone());
        }
        // Several addresses may lead to one process.
        let is_known = responding.iter().chain([own]).any(|other| other.process == response.process);
        if response.process.is_none() || !is_known {
            urls.push(url);
            responding.push(response);
        }
    }
    let has_join = !host.settings().join.is_empty();
    let mut conflict = None;
    for (url, theirs) in urls.into_iter().zip(&responding) {
        let machine = super::Machine {
            url,
            theirs,
            own,
            responding: &responding,
            own_addresses: &own_addresses,
            has_join,
            is_open,
        };
        let reason = || advice(host, url, own, theirs);
        match evaluate(host, Evidence::Machine(machine)) {
            IdentityDecision::Admit | IdentityDecision::Refuse(_) => {}
            IdentityDecision::Wait => {
                let reason = format!(
                    "{url} runs another cluster, which will stop by itself once it can reach a majority of \
                     this cluster's members"
                );
                conflict = Some(Conflict::Undecided(reason));
            }
            IdentityDecision::Exit => {
                let reason = format!(
                    "{url} serves another cluster, and this member's cluster has no quorum. Start all \
                     members of this member's cluster"
                );
                return Some(Conflict::Lost(reason));
            }
            // This member was restored, and the other machine runs a cluster with another origin.
            // `Conflict::Lost` stops this member. Its directory is not marked as outdated, since the operator
            // may stop the other cluster and then start this member again.
            IdentityDecision::RefuseRestore if theirs.origin.state != own.origin.state && has_join => {
                return Some(Conflict::Lost(reason()));
            }
            // `refuse_starts` marks the data directory, so that later starts fail too.
            IdentityDecision::RefuseRestore | IdentityDecision::Stop(_) => {
                return Some(Conflict::Lost(outdated::refuse_starts(host, &reason())));
            }
        }
    }
    conflict
}

/// The advice to the operator of a member that stops because of another cluster.
fn advice(host: &impl IdentityHost, url: &str, own: &Description, theirs: &Description) -> String {
    let dir = host.shared_identity().dir.root().display();
    // Whether this member was restored and has not served clients since.
    let is_new = own.origin.state.is_some() && !own.cluster_info.has_served();
    // `origin.state` is the digest of the restored state, and None for a cluster that was not restored.
    match (&own.origin.state, &theirs.origin.state) {
        (None, _) | (_, None) if host.settings().join.is_empty() => {
            advice_after_running_alone(host, url, theirs)
        }
        (None, None) => advice_after_running_alone(host, url, theirs),
        _ if host.settings().join.is_empty() => format!(
            "this member was restored as a cluster of one, and so was {url}. Stop all members, move their data directories away, \
             and restore each with its --name, --initial-cluster and --initial-advertise-peer-urls"
        ),
        (ours, other) if ours == other => format!(
            "this member was restored, and so was {url}. With --join, only one machine is restored: keep \
             the data directory of one machine, move the other data directories away, and start all \
             machines. The emptied machines then join the restored one"
        ),
        (_, Some(_)) if !is_new => format!(
            "{url} runs a cluster that was restored from a backup, but this machine still has its data \
             from before the restore. Move {dir} away and restart this machine, so that it joins the \
             restored cluster"
        ),
        _ => format!(
            "this member was restored, but {url} still runs cluster {:x}. To use the restored data, stop \
             all other machines in --join and move their data directories away. To keep that cluster, move \
             this machine's data directory away",
            theirs.cluster_info.cluster_id
        ),
    }
}

/// The advice for a machine that has run as a separate cluster. It shows both revisions, since only the
/// operator knows which data matters.
fn advice_after_running_alone(host: &impl IdentityHost, url: &str, theirs: &Description) -> String {
    let dir = host.shared_identity().dir.root().display();
    let revision = host.store().current_revision();
    let other = theirs
        .status
        .as_ref()
        .map(|other| format!(", and the other cluster has revision {}", other.revision));
    let (flag, then) = match host.settings().join.is_empty() {
        true => ("--initial-cluster", "start all machines with --join in place of --initial-cluster"),
        false => ("--join", "restart this machine, so that it joins the other cluster"),
    };
    let loss = if revision > 1 { ". The other cluster may lack this machine's writes" } else { "" };
    format!(
        "this machine and {url} have run as separate clusters, and {flag} names both. This machine has \
         revision {revision}{}{loss}. To give up this machine's data, move {dir} away, and {then}",
        other.unwrap_or_default()
    )
}
