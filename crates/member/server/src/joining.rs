//! `--join`: the network side of [`controllers::joining`], by which a machine without data finds or
//! bootstraps its cluster. Such a machine is an *applicant*.
//!
//! No member runs on the machine yet, so this module responds on the peer port to the probes of the other
//! machines.

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use apply::Member as Other;
use controllers::joining::{Applicant, ClusterToJoin, Probe};
use controllers::membership::ids::cluster_id;
use tls::Listener;
use tokio::sync::watch;

use crate::bootstrap::first_start::{MemberIdError, initial_members};
use crate::config::ClusterState;
use crate::controller_host::PeerClient;

/// The interval at which an applicant checks whether the backup location has backups.
const BACKUPS_INTERVAL: Duration = Duration::from_secs(5);

/// How a machine without data finds its cluster.
#[derive(Clone, Debug)]
pub struct JoinConfig {
    /// The member's name.
    pub name: String,
    /// The peer URLs from `--join`. Those of the initial members come first.
    pub addresses: Vec<String>,
    /// The addresses whose port is uncertain: `--join` gives none, and this machine does not use the default
    /// port.
    pub guessed: Vec<String>,
    /// How many of the `addresses` belong to initial members, which bootstrap the cluster.
    pub initial_member_count: usize,
    /// `--initial-cluster-token`.
    pub token: String,
    /// The location of the backups, if `--restore-if-empty` is set.
    pub restores_from: Option<backup::Store>,
    /// The URLs at which other members reach this one, if it is not among the `addresses`.
    pub peer_urls: Vec<String>,
    /// How to connect to other members.
    pub tls: tls::Client,
    /// The secret that the members share.
    pub secret: peer::Secret,
}

/// The values that `--join` has found in place of `--initial-cluster` and `--initial-cluster-state`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialCluster {
    /// Whether the machine bootstraps the cluster or joins it.
    pub state: ClusterState,
    /// The peer URLs of all members by name, this one's too.
    pub members: BTreeMap<String, Vec<String>>,
}

/// The result of [`find_cluster`].
pub enum Joined {
    /// The machine is a member of this cluster.
    Cluster(InitialCluster),
    /// The cluster no longer runs on the machines of `--join`. The field has the peer URLs of its present
    /// members.
    Moved(Vec<String>),
}

/// Why a machine cannot begin to search for its cluster.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The addresses of the initial members give no valid IDs.
    #[error(transparent)]
    MemberId(#[from] MemberIdError),
    /// The process cannot draw the number that identifies it in probes.
    #[error("cannot get a random number from the operating system: {0}")]
    Random(getrandom::Error),
}

/// Waits, without a timeout, until this machine can bootstrap a cluster or has joined one. Responds to the
/// other machines on `listeners` meanwhile.
///
/// # Errors
/// Two initial members have the same address, or the system's random number generator has failed.
pub async fn find_cluster(config: &JoinConfig, listeners: Vec<Listener>) -> Result<Joined, JoinError> {
    let bootstrapping = &config.addresses[..config.initial_member_count];
    // The names of the other initial members are not known yet. IDs depend only on URLs and the token, so the
    // URLs serve as names.
    let by_address = bootstrapping.iter().map(|url| (url.clone(), vec![url.clone()])).collect();
    let ids: Vec<u64> = initial_members(&by_address, &config.token)?.into_keys().collect();
    let applicant = respond_to_probes(config, listeners)?;
    let peers = PeerClient::new(&config.tls, &config.secret);
    let found =
        controllers::joining::find_cluster(&applicant, cluster_id(&ids), &config.peer_urls, &peers).await;
    Ok(Joined::Cluster(match found {
        ClusterToJoin::Moved(urls) => return Ok(Joined::Moved(urls)),
        ClusterToJoin::Bootstrap(names) => InitialCluster {
            state: ClusterState::New,
            members: names.into_iter().zip(bootstrapping.iter().map(|url| vec![url.clone()])).collect(),
        },
        ClusterToJoin::Joined { peer_urls, members } => InitialCluster {
            state: ClusterState::Existing,
            members: by_name(&config.name, &peer_urls, &members),
        },
    }))
}

/// Responds to probes on `listeners` as a machine without data, until the caller's runtime shuts down.
///
/// # Errors
/// The system's random number generator has failed.
pub fn respond_to_probes(config: &JoinConfig, listeners: Vec<Listener>) -> Result<Applicant, JoinError> {
    let applicant = Applicant {
        process: getrandom::u64().map_err(JoinError::Random)?,
        name: config.name.clone(),
        addresses: config.addresses.clone(),
        guessed: config.guessed.clone(),
        // The number of initial members.
        founders: config.initial_member_count,
        token: config.token.clone(),
        restore_if_empty: config.restores_from.is_some(),
        objection: config.restores_from.as_ref().map(|_| "has not read the backups yet".to_owned()),
    };
    let (update, current) = watch::channel(applicant.clone());
    for listener in listeners {
        let current = current.clone();
        tokio::spawn(peer::respond_to_all(listener, move || apply::to_json(&*current.borrow())));
    }
    if let Some(store) = config.restores_from.clone().filter(|_| config.addresses.len() > 1) {
        tokio::spawn(watch_backups(store, update));
    }
    Ok(applicant)
}

/// Keeps [`Applicant::objection`] current: a machine that sees backups objects to the start of an empty
/// cluster. The backups are read on another thread, so that a bucket that hangs delays nothing else.
async fn watch_backups(store: backup::Store, applicant: watch::Sender<Applicant>) {
    loop {
        let store = store.clone();
        let objection = match backup::on_thread(async move || store.has_backups().await).await {
            Ok(has_backups) => has_backups.then_some("sees backups"),
            // The response to a probe is not authenticated, so it omits the details of the error.
            Err(_) => Some("cannot read the backups"),
        };
        applicant.send_modify(|applicant| applicant.objection = objection.map(str::to_owned));
        tokio::time::sleep(BACKUPS_INTERVAL).await;
    }
}

/// Converts a member list to the form of `--initial-cluster`. The member with `peer_urls` is this one, and
/// gets the name `own`. The other members get their IDs appended to their names, which keeps the names
/// distinct: a member that has never started has an empty name.
pub(crate) fn by_name(own: &str, peer_urls: &[String], members: &[Other]) -> BTreeMap<String, Vec<String>> {
    let name = |member: &Other| match member.peer_urls == peer_urls {
        true => own.to_owned(),
        false => format!("{} ({:x})", member.name, member.id),
    };
    members.iter().map(|member| (name(member), member.peer_urls.clone())).collect()
}

/// Finds out why a connection to `url` fails, as far as this machine can determine that.
pub(crate) async fn diagnose(url: &str) -> Probe {
    let Some((host, port)) = host_and_port(url) else { return Probe::Unreachable };
    match dns::lookup(host, port).await {
        Err(_) => Probe::Misaddressed("the host name cannot be resolved".to_owned()),
        Ok(addresses) => {
            // Only addresses of this machine can be bound.
            let is_here = |at: SocketAddr| UdpSocket::bind((at.ip(), 0)).is_ok();
            match addresses.into_iter().any(is_here) {
                true => Probe::Misaddressed(
                    "an address of this machine, but nothing listens on that port".to_owned(),
                ),
                false => Probe::Unreachable,
            }
        }
    }
}

/// Splits an `http` or `https` peer URL, which always has a port. Returns None for a Unix socket.
fn host_and_port(url: &str) -> Option<(&str, u16)> {
    let (_, rest) = url.split_once("://").filter(|(scheme, _)| scheme.starts_with("http"))?;
    let (host, port) = rest.split('/').next()?.rsplit_once(':')?;
    Some((host.trim_start_matches('[').trim_end_matches(']'), port.parse().ok()?))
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
