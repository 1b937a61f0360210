//! Decides whether the cluster requires that requests on the peer port are signed with the cluster secret. To
//! *demand* the secret is to turn that requirement on in this process.
//!
//! A secret is introduced member by member, and until the last member has it, unsigned requests must be
//! accepted. Once all other members have proved to one member that they know the secret, that member turns
//! the requirement on. From then on the requirement holds for the whole cluster:
//!
//! - Every member stores the requirement in its data directory, so it holds after a restart, even if no other
//!   member runs.
//! - Every member announces the requirement, signed, when a peer connects, and that peer adopts it.
//! - A new member queries the requirement before it writes its first WAL entry or opens its peer port
//!   ([`inherit`]).
//!
//! The requirement is not stored in the Raft log, because a new member needs it before it can trust any
//! sender of that log. etcd has no cluster secret, so the requirement is never turned on while a member runs
//! etcd. An operator turns the requirement off by adding the word `unsigned` to `ETCD_CLUSTER_SECRET`
//! (`takes_unsigned`).

use std::time::{Duration, Instant};

use apply::Member as Other;
use futures_util::future::join_all;
use peer::client::{self, Credentials};

use crate::background::with_files;
use crate::calls::members;
use crate::config::Config;
use crate::member::Member;

/// How often a member checks whether all others have proved the secret.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How long a new member waits for the response of each other member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The time after the start at which a warning is logged if some members still lack the secret.
const WARNING_DELAY: Duration = Duration::from_secs(60);

/// Stores whether the cluster requires signatures.
fn record(config: &Config, is_required: bool) -> Result<(), datadir::Error> {
    config.dir().update(|state| state.deployment.requires_signatures = is_required)
}

fn was_required_at_start(member: &Member) -> bool {
    member.identity.at_start.deployment.requires_signatures
}

/// Adopts the requirement of the cluster that a new member joins. `others` are its members.
///
/// # Errors
/// No member responds, or the requirement cannot be stored.
pub(crate) fn inherit(config: &Config, others: &[Other]) -> Result<(), String> {
    if !config.duties.secret.is_set() || config.duties.secret.takes_unsigned() || others.is_empty() {
        return Ok(());
    }
    let credentials = Credentials { tls: &config.peer_tls, secret: Some(&config.duties.secret), id: None };
    let urls = others.iter().flat_map(|other| &other.peer_urls);
    let requests: Vec<_> =
        urls.map(|url| client::requires_signatures(credentials, url, REQUEST_TIMEOUT)).collect();
    // `members::wait` blocks until the requests have ended. Failed requests are dropped from the list.
    let responses: Vec<bool> = members::wait(join_all(requests)).into_iter().flatten().flatten().collect();
    if responses.is_empty() {
        return Err("cannot join the cluster: no member responded when asked whether peer requests must be \
            signed with the cluster secret. Check that the members are running and reachable at their peer \
            URLs"
            .to_owned());
    }
    match responses.contains(&true) {
        true => record(config, true).map_err(|error| error.to_string()),
        false => Ok(()),
    }
}

/// Requires signatures if they were required before the restart. Call it before the member connects to its
/// peers.
pub(crate) fn resume(member: &Member) {
    let config = member.config();
    let secret = &config.duties.secret;
    if secret.is_set() && !secret.takes_unsigned() {
        if was_required_at_start(member) {
            secret.demand();
        }
        return;
    }
    // The secret is absent or is being removed. The record is cleared, so that a later secret is again
    // introduced member by member.
    if let Err(error) = record(config, false) {
        tracing::warn!(%error, "cannot remove the file which records that the cluster secret is required");
    }
    if secret.is_set() {
        tracing::warn!(
            "the peer port accepts unsigned requests, because ETCD_CLUSTER_SECRET contains the word \
             `unsigned`; remove that word to require the secret"
        );
    }
}

/// Requires signatures as soon as all members have proved the secret, or a peer has announced the
/// requirement. Stores the requirement in the data directory.
pub(crate) async fn demand_once_shared(member: &Member) {
    let config = member.config();
    if !config.duties.secret.is_set()
        || config.duties.secret.takes_unsigned()
        || was_required_at_start(member)
    {
        return;
    }
    let started = Instant::now();
    let mut has_warned = false;
    loop {
        let cluster = member.cluster();
        let others = cluster.members.values().filter(|other| other.id != member.id());
        let without_secret: Vec<&str> = others
            .filter(|other| !member.peers().shares_secret(other.id))
            .map(|other| other.name.as_str())
            .collect();
        if config.duties.secret.is_demanded()
            || without_secret.is_empty() && cluster.members.contains_key(&member.id())
        {
            let record_requirement = |member: &Member| record(member.config(), true);
            // `with_files` runs the closure on a thread that may block.
            if let Err(error) = with_files(member, record_requirement).await {
                tracing::warn!(
                    %error,
                    "cannot record in the data directory that all members have the cluster secret; after a \
                     restart, this member checks them again"
                );
            }
            config.duties.secret.demand();
            tracing::info!(
                "local-member-id" = format!("{:x}", member.id()),
                "all members share a secret; the peer port now rejects requests that are not signed with it"
            );
            return;
        }
        if !has_warned && started.elapsed() > WARNING_DELAY {
            has_warned = true;
            tracing::warn!(
                members = without_secret.join(","),
                "the peer port still accepts unsigned requests, because the listed members are down, run \
                 etcd or lack the cluster secret; run Cairn there, with the same ETCD_CLUSTER_SECRET"
            );
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
