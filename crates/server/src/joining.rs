//! `--join`: the connections of a machine without data, which [`joining`] needs to find or bootstrap its cluster.
//!
//! The member does not serve yet, so the other machines get an answer from here, on the port for peers.

pub(crate) mod admission;

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use apply::Member as Other;
use http::StatusCode;
use joining::{
    AdmissionError, Applicant, Found, Grant, JoinRequest, Network, Probe, RepairError, RepairRequest,
};
use peer::client::{ClientError, Credentials};
use tls::Listener;

use crate::bootstrap::first_start::founders;
use crate::bootstrap::identity::cluster_id;
use crate::calls::{join, members, repair};
use crate::config::ClusterState;
use crate::member::Member;

/// How often the addresses are probed.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// How long each of them has for its answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// How a machine without data finds its cluster.
#[derive(Clone, Debug)]
pub struct JoinConfig {
    /// The member's name.
    pub name: String,
    /// Peer URLs of members, the founders' first.
    pub addresses: Vec<String>,
    /// How many of them bootstrap the cluster.
    pub founders: usize,
    /// `--initial-cluster-token`.
    pub token: String,
    /// Where other members reach this one, if it is at none of the addresses.
    pub peer_urls: Vec<String>,
    /// How to connect to other members.
    pub tls: tls::Client,
    /// The secret that the members share.
    pub secret: peer::Secret,
}

/// What `--initial-cluster` and `--initial-cluster-state` would say.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialCluster {
    /// Whether the machine bootstraps the cluster or joins it.
    pub state: ClusterState,
    /// The peer URLs of all members by name, this one's too.
    pub members: BTreeMap<String, Vec<String>>,
}

/// Waits until this machine can bootstrap a cluster or has joined one, for as long as that takes. Meanwhile it answers the
/// other machines on `listeners`.
///
/// # Errors
/// Two founders have the same address, or there is no random number.
pub async fn find_cluster(config: &JoinConfig, listeners: Vec<Listener>) -> Result<InitialCluster, String> {
    let bootstrapping = &config.addresses[..config.founders];
    let by_address = bootstrapping.iter().map(|url| (url.clone(), vec![url.clone()])).collect();
    let ids: Vec<u64> = founders(&by_address, &config.token)?.into_keys().collect();
    let applicant = Applicant {
        process: getrandom::u64().map_err(|error| format!("no random number: {error}"))?,
        name: config.name.clone(),
        addresses: config.addresses.clone(),
        founders: config.founders,
        token: config.token.clone(),
    };
    let answer = apply::to_json(&applicant);
    for listener in listeners {
        tokio::spawn(peer::answer_all(listener, answer.clone()));
    }
    let network = Sockets(Credentials { tls: &config.tls, secret: Some(&config.secret) });
    Ok(match joining::find_cluster(&applicant, cluster_id(&ids), &config.peer_urls, &network).await {
        Found::Bootstrap(names) => InitialCluster {
            state: ClusterState::New,
            members: names.into_iter().zip(bootstrapping.iter().map(|url| vec![url.clone()])).collect(),
        },
        Found::Joined { peer_urls, members } => InitialCluster {
            state: ClusterState::Existing,
            members: by_name(&config.name, &peer_urls, &members),
        },
    })
}

/// The members as `--initial-cluster` would name them. Some have no name yet.
pub(crate) fn by_name(own: &str, peer_urls: &[String], members: &[Other]) -> BTreeMap<String, Vec<String>> {
    let name = |member: &Other| match member.peer_urls == peer_urls {
        true => own.to_owned(),
        false => format!("{} ({:x})", member.name, member.id),
    };
    members.iter().map(|member| (name(member), member.peer_urls.clone())).collect()
}

pub(crate) struct Sockets<'a>(pub(crate) Credentials<'a>);

impl Network for Sockets<'_> {
    async fn probe(&self, url: &str) -> Probe {
        match members::ask(self.0.tls, url, PROBE_TIMEOUT).await {
            Ok(response) if response.status() == StatusCode::SERVICE_UNAVAILABLE => {
                apply::from_json(response.body()).map_or(Probe::Unreachable, Probe::Applicant)
            }
            Ok(response) => members::read(&response).map_or(Probe::Unreachable, Probe::Member),
            Err(ClientError::Io(_)) => fault(url).await,
            Err(_) => Probe::Unreachable,
        }
    }

    async fn request_admission(
        &self,
        url: &str,
        request: &JoinRequest,
    ) -> Option<Result<Vec<Other>, AdmissionError>> {
        join::ask(self.0, url, request).await
    }

    async fn request_repair(&self, url: &str, request: &RepairRequest) -> Option<Result<Grant, RepairError>> {
        repair::ask(self.0, url, request).await
    }

    async fn pause(&self) {
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

/// What is wrong with an address where nobody answers, if that can be told from here.
async fn fault(url: &str) -> Probe {
    let Some((host, port)) = host_and_port(url) else { return Probe::Unreachable };
    match dns::lookup(host, port).await {
        Err(_) => Probe::Misaddressed("the name cannot be resolved".to_owned()),
        Ok(addresses) => {
            // Only addresses of this machine can be bound.
            let is_here = |at: SocketAddr| UdpSocket::bind((at.ip(), 0)).is_ok();
            match addresses.into_iter().any(is_here) {
                true => Probe::Misaddressed("on this machine, where nothing listens at that port".to_owned()),
                false => Probe::Unreachable,
            }
        }
    }
}

/// Of a peer URL over TCP, which always has a port.
fn host_and_port(url: &str) -> Option<(&str, u16)> {
    let (_, rest) = url.split_once("://").filter(|(scheme, _)| scheme.starts_with("http"))?;
    let (host, port) = rest.split('/').next()?.rsplit_once(':')?;
    Some((host.trim_start_matches('[').trim_end_matches(']'), port.parse().ok()?))
}

/// `cairn snapshot restore` gives a lone member the default address, unless it is told another one. Machines that join could
/// not reach it there, so the member tells the cluster where it is.
pub(crate) async fn tell_address(member: &Arc<Member>) {
    const RESTORED: &str = "http://localhost:2380";
    let (cluster, urls) = (member.cluster(), &member.config().peer_urls);
    let is_restored = |own: &Other| own.peer_urls == [RESTORED] && own.peer_urls != *urls;
    if !member.config().auto_replace
        || cluster.members.len() != 1
        || !cluster.members.get(&member.id()).is_some_and(is_restored)
    {
        return;
    }
    match member.update_member(member.id(), urls).await {
        Ok(_) => {
            tracing::info!("peer-urls" = urls.join(","), "a restored member has told the cluster its address")
        }
        Err(error) => tracing::warn!(%error, "a restored member cannot tell the cluster its address"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_have_a_host_and_a_port() {
        assert_eq!(host_and_port("http://a.example:2380"), Some(("a.example", 2380)));
        assert_eq!(host_and_port("https://[::1]:1/"), Some(("::1", 1)));
        assert_eq!(host_and_port("unix:///a:1"), None);
    }
}
