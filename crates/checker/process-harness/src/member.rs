//! The command line of a member, which is the same for Cairn and etcd.

use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::{Launch, Port};

/// The name, ports and directory of a member, which stay the same across its restarts.
#[derive(Debug)]
pub struct Member {
    /// The value of `--name`.
    pub name: String,
    /// The value of `--data-dir`.
    pub directory: PathBuf,
    /// The port for clients without TLS.
    pub client: Port,
    /// A second port for clients, with TLS.
    pub secure: Option<Port>,
    /// The port for peers.
    pub peer: Port,
    /// The port of a proxy, which the member advertises to its peers instead of `peer`.
    pub front: Option<Port>,
    /// True if peers connect with TLS.
    pub peer_tls: bool,
    /// The value of `--initial-cluster`.
    pub initial_cluster: String,
    /// The value of `--initial-cluster-state`; empty for the default.
    pub state: &'static str,
    /// The value of `--replica-of`: the URLs of the servers to copy from. Empty unless this server is a
    /// replica, which copies a cluster without being a member.
    pub sources: String,
    /// The file for the server's standard error: see [`Launch::log`].
    pub log: Option<PathBuf>,
}

impl Member {
    /// Creates the settings of a single-member cluster, on free ports.
    ///
    /// # Errors
    /// Fails if no port is free.
    pub fn new(name: &str, directory: &Path) -> Result<Self> {
        Ok(Self::on_ports(name, directory, Port::reserve()?, Port::reserve()?))
    }

    /// As [`Member::new`], on these ports.
    pub fn on_ports(name: &str, directory: &Path, client: Port, peer: Port) -> Self {
        Self {
            name: name.to_owned(),
            directory: directory.to_owned(),
            initial_cluster: format!("{name}={}", peer.url()),
            client,
            secure: None,
            peer,
            front: None,
            peer_tls: false,
            state: "",
            sources: String::new(),
            log: None,
        }
    }

    /// Makes these members the initial members of one cluster, by giving all the same `--initial-cluster`.
    pub fn form_cluster<'a>(members: impl IntoIterator<Item = &'a mut Member>) {
        let members: Vec<&mut Member> = members.into_iter().collect();
        let initial_cluster = members.iter().map(|member| format!("{}={}", member.name, member.advertised()));
        let initial_cluster = initial_cluster.collect::<Vec<_>>().join(",");
        members.into_iter().for_each(|member| member.initial_cluster.clone_from(&initial_cluster));
    }

    /// The peer URL that the member advertises.
    pub fn advertised(&self) -> String {
        self.peer_url(self.front.as_ref().unwrap_or(&self.peer))
    }

    fn peer_url(&self, port: &Port) -> String {
        if self.peer_tls { port.secure_url() } else { port.url() }
    }

    /// The member's command line for `program`. `flags` come last, so they override the member's own flags.
    pub fn launch(&self, program: &Path, flags: &[String]) -> Launch {
        let client = self.client.url();
        let peer = self.peer_url(&self.peer);
        let secure = self.secure.as_ref().map(|port| format!(",{}", port.secure_url())).unwrap_or_default();
        let listened = format!("{client}{secure}");
        let advertised = self.advertised();
        let optional = [("initial-cluster-state", self.state), ("replica-of", &self.sources)];
        let optional = optional.iter().filter(|(_, value)| !value.is_empty());
        let mut arguments = usual_flags(
            &self.name,
            &self.directory,
            [&listened, &client],
            [&peer, &advertised],
            &self.initial_cluster,
        );
        arguments.extend(optional.map(|(flag, value)| format!("--{flag}={value}")));
        arguments.extend_from_slice(flags);
        Launch { program: program.to_owned(), arguments, environment: Vec::new(), log: self.log.clone() }
    }
}

/// The flags of a member whose URLs the caller chooses. `initial_cluster` has `name=URL` for each initial
/// member.
pub fn member_flags(name: &str, data: &Path, client: &str, peer: &str, initial_cluster: &str) -> Vec<String> {
    usual_flags(name, data, [client; 2], [peer; 2], initial_cluster)
}

/// `clients` and `peers` each have the URLs to listen on, and those to advertise.
fn usual_flags(
    name: &str,
    data: &Path,
    clients: [&str; 2],
    peers: [&str; 2],
    initial_cluster: &str,
) -> Vec<String> {
    let data = data.display().to_string();
    let flags = [
        ("name", name),
        ("data-dir", data.as_str()),
        ("listen-client-urls", clients[0]),
        ("advertise-client-urls", clients[1]),
        ("listen-peer-urls", peers[0]),
        ("initial-advertise-peer-urls", peers[1]),
        ("initial-cluster", initial_cluster),
    ];
    flags.iter().map(|(flag, value)| format!("--{flag}={value}")).collect()
}

/// Returns the index of the leader in `statuses`, if all members report the same leader and term. Each status
/// is a member's id, the id of its leader, and its term.
pub fn agreed_leader(statuses: &[(u64, u64, u64)]) -> Option<usize> {
    let &(_, leader, term) = statuses.first()?;
    let agree = statuses.iter().all(|&(_, its_leader, its_term)| (its_leader, its_term) == (leader, term));
    statuses.iter().position(|&(id, _, _)| agree && id == leader)
}
