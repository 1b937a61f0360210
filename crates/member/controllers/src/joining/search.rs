//! What a machine without data does until it has a cluster, and how a damaged member asks for its repair.

use std::time::Duration;

use apply::Member;
use clock::Clock;
use futures_util::future::join_all;
use http::StatusCode;
use peer::client::{self, ClientError};

use super::bootstrap::{Applicant, ClusterInfo, Decision, Probe, decide};
use super::leader::{JoinRequest, JoinRequestError};
use super::repair::{Grant, RepairError, RepairRequest};
use crate::calls::members::PROBE_TIMEOUT;
use crate::calls::{self, Signing, Transport, members};

/// The interval at which the addresses are probed.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// Probes what runs at an address.
pub async fn probe(network: &impl Transport, url: &str) -> Probe {
    match network.send(url, client::get(members::MEMBERS), Signing::Unsigned, PROBE_TIMEOUT).await {
        Ok(response) if response.status() == StatusCode::SERVICE_UNAVAILABLE => {
            // With status 503, a machine without data describes itself in the body, and a former member sends
            // a header with the peer URLs to which its cluster has moved.
            let former = members::moved_to(&response).map(Probe::FormerMember);
            apply::from_json(response.body()).map(Probe::Applicant).or(former).unwrap_or(Probe::Unreachable)
        }
        Ok(response) => members::decode(&response).map_or(Probe::Unreachable, Probe::Member),
        Err(ClientError::Io(_)) => network.diagnose(url).await,
        Err(_) => Probe::Unreachable,
    }
}

/// The cluster of a machine that had no data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterToJoin {
    /// No cluster exists yet, and the machine bootstraps it together with the others. The value has the names
    /// of all initial members, in the order of their addresses.
    Bootstrap(Vec<String>),
    /// The cluster exists, and has added this machine as a learner.
    Joined {
        /// The machine's peer URLs.
        peer_urls: Vec<String>,
        /// All members.
        members: Vec<Member>,
    },
    /// The cluster has moved from these machines to the members at these peer URLs.
    Moved(Vec<String>),
}

/// Probes the addresses of `--join` until the cluster is found or can be bootstrapped. `cluster_id` is the ID
/// of the cluster that the initial members would bootstrap. `peer_urls` are used if this machine is at none
/// of the addresses.
pub async fn find_cluster(
    applicant: &Applicant,
    cluster_id: u64,
    peer_urls: &[String],
    network: &(impl Transport + Clock),
) -> ClusterToJoin {
    let mut logged = String::new();
    loop {
        let probes = join_all(applicant.addresses.iter().map(|url| probe(network, url))).await;
        let reason = match decide(applicant, cluster_id, &probes) {
            Decision::Bootstrap(names) => return ClusterToJoin::Bootstrap(names),
            Decision::Join => {
                let own = probes.iter().position(|probe| probe.is_from(applicant.process));
                let peer_urls =
                    own.map_or_else(|| peer_urls.to_vec(), |at| vec![applicant.addresses[at].clone()]);
                match join(applicant, &peer_urls, &probes, network).await {
                    Ok(members) => return ClusterToJoin::Joined { peer_urls, members },
                    Err(reason) => reason,
                }
            }
            // A former member has reported that the cluster now runs at `urls`.
            Decision::Follow(urls) => {
                let members = join_all(urls.iter().map(|url| probe(network, url))).await;
                if members.iter().any(|probe| probe.member().is_some()) {
                    return ClusterToJoin::Moved(urls);
                }
                format!("the cluster has moved to {}, where no member responds", urls.join(", "))
            }
            Decision::Wait(reason) => reason,
        };
        if reason != logged {
            tracing::info!(name = applicant.name, reason, "waiting to create or join a cluster");
            logged = reason;
        }
        network.sleep(PROBE_INTERVAL).await;
    }
}

/// Requests a repair once from the leader of the cluster `cluster_id`. `addresses` are peer URLs of members,
/// whose member lists lead to the other members.
///
/// # Errors
/// The repair is not granted. Without a leader that is [`RepairError::Blocked`].
pub async fn request_repair(
    cluster_id: u64,
    addresses: &[String],
    request: &RepairRequest,
    network: &(impl Transport + Clock),
) -> Result<Grant, RepairError> {
    let mut probed = Vec::new();
    let mut members = Vec::new();
    let mut next = addresses.to_vec();
    // The first pass probes the given addresses. The second probes the further addresses in the member lists
    // that the first pass has received.
    for _ in 0..2 {
        let probes = join_all(next.iter().map(|url| probe(network, url))).await;
        let mut named = Vec::new();
        for (url, probe) in next.iter().zip(&probes) {
            // Another cluster may have the address by now.
            if let Some(cluster_info) =
                probe.member().filter(|cluster_info| cluster_info.cluster_id == cluster_id)
            {
                members.push(url.clone());
                named.extend(cluster_info.members.iter().flat_map(|member| member.peer_urls.iter().cloned()));
            }
        }
        probed.append(&mut next);
        named.sort_unstable();
        named.dedup();
        next = named.into_iter().filter(|url| !probed.contains(url)).collect();
    }
    let mut reason = "no member can be reached".to_owned();
    let mut refusal = None;
    for url in &members {
        match calls::repair::request(network, url, request).await {
            None => {}
            Some(Err(RepairError::NotLeader)) => "the cluster has no leader now".clone_into(&mut reason),
            Some(Err(RepairError::Blocked(refusal_text))) => refusal = Some(refusal_text),
            Some(decided) => return decided,
        }
    }
    Err(RepairError::Blocked(refusal.unwrap_or(reason)))
}

/// Requests admission from one member after the other, until the leader grants it. Returns the member list.
async fn join(
    applicant: &Applicant,
    peer_urls: &[String],
    probes: &[Probe],
    network: &(impl Transport + Clock),
) -> Result<Vec<Member>, String> {
    let request = JoinRequest {
        name: applicant.name.clone(),
        peer_urls: peer_urls.to_vec(),
        process: applicant.process,
    };
    let mut urls: Vec<&String> = Vec::new();
    for (address, ClusterInfo { members, .. }) in
        applicant.addresses.iter().zip(probes).filter_map(|(address, probe)| Some((address, probe.member()?)))
    {
        // The probed address is tried too, since the member list of a restored member may not contain that
        // address yet.
        urls.push(address);
        urls.extend(members.iter().flat_map(|member| &member.peer_urls));
    }
    urls.sort_unstable();
    urls.dedup();
    let mut reason = None;
    for url in urls.into_iter().filter(|url| !peer_urls.contains(url)) {
        match calls::join::request(network, url, &request).await {
            None => {}
            Some(Ok(members)) => return Ok(members),
            // "No leader" is only the fallback reason, because a refusal from the leader is more informative.
            Some(Err(JoinRequestError::NotLeader)) => {
                reason.get_or_insert_with(|| "the cluster has no leader now".to_owned());
            }
            Some(Err(JoinRequestError::Refused(refusal_text))) => reason = Some(refusal_text),
        }
    }
    Err(reason.unwrap_or_else(|| "no member can be reached".to_owned()))
}
