//! The first start of a member: the members of its cluster, from `--initial-cluster`, `--join`, SRV records
//! or a discovery service. A member with data skips all of this.

use std::io;

use discovery::{Advertised, Resolver, SrvMembers};
use server::{ClusterState, InitialCluster, JoinConfig, Joined};
use settings::config::Config;
use settings::config::cluster::{self, Members};
use settings::config::url::{self, Scheme, Url};
use settings::note::{Level, Note};
use tls::Listener;
use tokio::signal::unix::{SignalKind, signal};

use crate::logging;

/// The cluster that a member without data bootstraps or joins.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Bootstrap {
    /// The members, this one included.
    pub(crate) members: Members,
    /// Whether the cluster is new.
    pub(crate) state: ClusterState,
    /// The members in the form of `--initial-cluster`.
    pub(crate) initial_cluster: String,
    /// The cluster token. The IDs of the cluster and its members are derived from it, and from the names and
    /// URLs.
    pub(crate) token: String,
    /// The host name that every peer's certificate must contain. `None` if each certificate must contain the
    /// host name of its own peer instead.
    pub(crate) server_name: Option<String>,
}

/// The result of [`find`].
pub(crate) enum Found {
    Cluster(Bootstrap),
    /// The cluster has moved from the machines of `--join` to the members at these peer URLs.
    Moved(Vec<String>),
}

/// Finds the members of the cluster. With `--join` or a discovery service it waits for other members.
///
/// `name` is this member's name. `ports` and `peer_tls` are for `--join`, which talks to the other machines.
///
/// # Errors
/// The members cannot be determined. The message is etcd's.
pub(crate) fn find(
    config: &Config,
    name: &str,
    ports: &[Listener],
    peer_tls: tls::Client,
) -> Result<Found, String> {
    if config.join.is_on() {
        join(config, name, ports, peer_tls)
    } else if !config.discovery.service.endpoints.is_empty() {
        from_service(config, ports).map(Found::Cluster)
    } else if !config.discovery.srv.is_empty() {
        from_srv(config, &Resolver::system()).map(Found::Cluster)
    } else {
        let members = config.initial_members(&config.initial_cluster).map_err(|error| error.to_string())?;
        // With `--restore-if-empty`, a single member begins a new cluster, since it has no other member to
        // join.
        let restores = config.member.restore_if_empty && members.len() == 1;
        Ok(Found::Cluster(Bootstrap {
            members,
            state: if restores { ClusterState::New } else { config.member.cluster_state },
            initial_cluster: config.initial_cluster.clone(),
            token: config.member.cluster_token.clone(),
            server_name: None,
        }))
    }
}

/// Logs that a member with data ignores the discovery flags.
pub(crate) fn warn_ignored_discovery(config: &Config, wal_dir: &str) {
    if !config.discovery.service.endpoints.is_empty() {
        let message = "discovery token is ignored since cluster already initialized; valid logs are found";
        logging::note(&Note::new(Level::Warn, message).text("wal-dir", wal_dir));
    }
}

/// `--join`: bootstraps a cluster with the other machines, or joins theirs.
fn join(config: &Config, name: &str, ports: &[Listener], peer_tls: tls::Client) -> Result<Found, String> {
    let (join_config, shared) = join_settings(config, name, ports, peer_tls)?;
    match wait(server::find_cluster(&join_config, shared))?.map_err(|error| error.to_string())? {
        Joined::Cluster(cluster) => of_cluster(config, cluster).map(Found::Cluster),
        Joined::Moved(urls) => Ok(Found::Moved(urls)),
    }
}

/// Returns the `--join` settings, and copies of the peer listeners. A machine without data uses these
/// listeners to respond to the other machines.
pub(crate) fn join_settings(
    config: &Config,
    name: &str,
    ports: &[Listener],
    peer_tls: tls::Client,
) -> Result<(JoinConfig, Vec<Listener>), String> {
    let shared: io::Result<Vec<Listener>> =
        ports.iter().filter_map(|port| port.share().transpose()).collect();
    let shared = shared.map_err(|error| format!("cannot accept peer connections: {error}"))?;
    let join_config = JoinConfig {
        name: name.to_owned(),
        addresses: url::strings(&config.join.addresses),
        // The addresses whose port is only a guess: they were written without a port, and this machine does
        // not use the default port.
        guessed: url::strings(config.join.guessed(&config.listen_peer_urls, &config.advertise_peer_urls)),
        initial_member_count: config.join.cluster_size,
        token: config.member.cluster_token.clone(),
        restores_from: config
            .member
            .backup
            .as_ref()
            .filter(|_| config.member.restore_if_empty)
            .map(server::Backups::store),
        peer_urls: url::strings(&config.advertise_peer_urls),
        tls: peer_tls,
        secret: config.member.duties.secret.clone(),
    };
    Ok((join_config, shared))
}

/// Converts a member list that was received over the network into a [`Bootstrap`].
pub(crate) fn of_cluster(config: &Config, found: InitialCluster) -> Result<Bootstrap, String> {
    let InitialCluster { state, members } = found;
    let listed = members.iter().flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
    let initial_cluster = listed.collect::<Vec<String>>().join(",");
    let members: Result<Members, url::UrlError> =
        members.into_iter().map(|(name, urls)| Ok((name, Url::parse_list(&urls.join(","))?))).collect();
    Ok(Bootstrap {
        members: members.map_err(|error| error.to_string())?,
        state,
        initial_cluster,
        token: config.member.cluster_token.clone(),
        server_name: None,
    })
}

/// `--discovery-srv`: reads the members from SRV records.
fn from_srv(config: &Config, resolver: &Resolver) -> Result<Bootstrap, String> {
    let domain = &config.discovery.srv;
    let suffix = &config.discovery.srv_name;
    let advertised: Vec<Advertised> = config.advertise_peer_urls.iter().map(advertised).collect();
    let lookup = discovery::by_srv(resolver, domain, suffix, &config.member.duties.name, &advertised);
    let SrvMembers { members, errors } = wait(lookup)?;
    let errors = errors.join("\n");
    if !errors.is_empty() {
        logging::note(
            &Note::new(Level::Warn, "failed to resolve during SRV discovery").text("error", &errors),
        );
        if members.is_empty() {
            return Err(format!("error setting up initial cluster: {errors}"));
        }
    }
    for node in &members {
        logging::note(&Note::new(Level::Info, "got bootstrap from DNS for etcd-server").text("node", node));
    }
    let is_secure = members.iter().any(|member| member.contains("https://"));
    let initial_cluster = members.join(",");
    let own = format!("{}=", config.member.duties.name);
    if !members.iter().any(|member| member.starts_with(&own)) {
        return Err(format!(
            "error setting up initial cluster: cannot find local etcd member {:?} in SRV records",
            config.member.duties.name
        ));
    }
    Ok(Bootstrap {
        members: config.initial_members(&initial_cluster).map_err(|error| error.to_string())?,
        state: config.member.cluster_state,
        initial_cluster,
        token: config.member.cluster_token.clone(),
        // As in etcd: without a trusted CA file for peers, each peer's certificate must name the SRV domain.
        server_name: (is_secure && config.security.peer.trusted_ca_file.is_none()).then(|| domain.clone()),
    })
}

fn advertised(url: &Url) -> Advertised {
    let scheme = match url.scheme {
        Scheme::Http => "http",
        Scheme::Https => "https",
        Scheme::Unix => "unix",
        Scheme::Unixs => "unixs",
    };
    Advertised { scheme, host: url.host.clone(), port: url.port, url: url.to_string() }
}

/// `--discovery-endpoints`: registers at a discovery service and waits there for the other members.
fn from_service(config: &Config, ports: &[Listener]) -> Result<Bootstrap, String> {
    let service = &config.discovery.service;
    let token = service.token.clone();
    let own: Vec<String> =
        config.advertise_peer_urls.iter().map(|url| format!("{}={url}", config.member.duties.name)).collect();
    let own = own.join(",");
    let members = config.initial_members(&own).map_err(|error| error.to_string())?;
    if config.member.cluster_state == ClusterState::Existing {
        return Err("discovery URL should not be set when joining existing initial cluster".to_owned());
    }
    let urls = members.iter().map(|(name, urls)| (name.clone(), url::strings(urls))).collect();
    let by_id = server::initial_members(&urls, &token).map_err(|error| error.to_string())?;
    // `members` has only this member, so this is its own ID.
    let id = by_id.keys().next().copied().unwrap_or_default();
    logging::note(&Note::new(Level::Info, "Bootstrapping cluster using v3 discovery."));
    let joining = discovery::join(service, id, &own, |found| cluster::parse(found).is_ok());
    // The peer ports respond to probes while this member waits for the others.
    let initial_cluster = wait(server::responding(ports, joining))?.map_err(|error| {
        let message = format!("failed to join discovery cluster ({error})");
        logging::note(
            &Note::new(Level::Warn, "failed to bootstrap; discovery token was already used")
                .text("discovery-token", &token)
                .with("discovery-endpoints", service.shown_endpoints())
                .text("error", &message),
        );
        let advice = "do not reuse discovery token; generate a new one to bootstrap a cluster";
        logging::note(&Note::new(Level::Warn, advice));
        message
    })?;
    let found = cluster::parse(&initial_cluster).map_err(|error| error.to_string())?;
    cluster::check_unique(&found, "discovery").map_err(|error| error.to_string())?;
    // Two members with one name would be parsed as one member with the URLs of both.
    if found.get(&config.member.duties.name) != members.get(&config.member.duties.name) {
        return Err(format!(
            "discovery cluster {} has another member named {:?}; give each member a unique --name",
            cluster::show(&found),
            config.member.duties.name
        ));
    }
    let state = config.member.cluster_state;
    Ok(Bootstrap { members: found, state, initial_cluster, token, server_name: None })
}

/// Runs a future that may wait for other members for days. SIGINT and SIGTERM cancel it with an error. These
/// signals need handlers, because the first process of a container ignores signals that have none.
pub(crate) fn wait<T>(future: impl Future<Output = T>) -> Result<T, String> {
    let to_message = |error| format!("cannot listen for signals: {error}");
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| format!("cannot start a runtime: {error}"))?;
    runtime.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt()).map_err(to_message)?;
        let mut terminate = signal(SignalKind::terminate()).map_err(to_message)?;
        ctl::default_signals::suspend();
        let result = tokio::select! {
            output = future => Ok(output),
            _ = interrupt.recv() => Err("received signal interrupt while waiting for other members".to_owned()),
            _ = terminate.recv() => Err("received signal terminated while waiting for other members".to_owned()),
        };
        ctl::default_signals::restore();
        result
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::net::UdpSocket;

    use simple_dns::rdata::{RData, SRV};
    use simple_dns::{CLASS, Name, Packet, RCODE, ResourceRecord};

    use super::*;
    use settings::config::load::{LoadOutcome, System, load};

    fn config(flags: &str) -> Config {
        let args: Vec<String> = format!("cairn --data-dir=x {flags}").split(' ').map(str::to_owned).collect();
        let system = System::EMPTY;
        match load(&settings::line::Line::read(&args, |_| false), &[], &system).outcome {
            LoadOutcome::Serve(config) => *config,
            _ => panic!("{flags}"),
        }
    }

    /// Starts a name server with one name and its SRV records. It runs until the test ends.
    fn serve(known: &'static str, records: &'static [(&'static str, u16)]) -> Resolver {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let at = socket.local_addr().unwrap();
        std::thread::spawn(move || {
            let mut buffer = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut buffer) {
                let question = Packet::parse(&buffer[..length]).unwrap();
                let mut reply = Packet::new_reply(question.id());
                let asked = question.questions[0].clone();
                if asked.qname.to_string() == known {
                    for &(host, port) in records {
                        let target = Name::new_unchecked(host);
                        let data = RData::SRV(SRV { priority: 0, weight: 0, port, target });
                        reply.answers.push(ResourceRecord::new(asked.qname.clone(), CLASS::IN, 60, data));
                    }
                } else {
                    *reply.rcode_mut() = RCODE::NameError;
                }
                reply.questions.push(asked);
                socket.send_to(&reply.build_bytes_vec_compressed().unwrap(), from).unwrap();
            }
        });
        Resolver::at(vec![at])
    }

    const SECURE: &str = "_etcd-server-ssl-blue._tcp.example.com";
    const FLAGS: &str = "--name=m --discovery-srv=example.com --discovery-srv-name=blue \
                         --initial-cluster-token=t --initial-advertise-peer-urls=";

    #[test]
    fn members_are_found_by_srv_records() {
        let records = &[("127.0.0.1", 3), ("127.0.0.1", 2)];
        let config = config(&format!("{FLAGS}https://127.0.0.1:2"));
        let found = from_srv(&config, &serve(SECURE, records)).unwrap();
        assert_eq!(found.initial_cluster, "m=https://127.0.0.1:2,0=https://127.0.0.1:3");
        assert_eq!(found.members.keys().collect::<Vec<_>>(), ["0", "m"]);
        assert_eq!((found.token.as_str(), found.server_name.as_deref()), ("t", Some("example.com")));
    }

    #[test]
    fn with_a_trusted_ca_file_certificates_need_host_names() {
        let config = config(&format!("{FLAGS}https://127.0.0.1:2 --peer-trusted-ca-file=ca"));
        let found = from_srv(&config, &serve(SECURE, &[("127.0.0.1", 2)])).unwrap();
        assert_eq!(found.server_name, None);
    }

    #[test]
    fn a_member_without_an_srv_record_cannot_bootstrap() {
        let words = |flags: &str, records| {
            from_srv(&config(&format!("{FLAGS}{flags}")), &serve(SECURE, records)).unwrap_err()
        };
        assert_eq!(
            words("https://127.0.0.1:9", &[("127.0.0.1", 2)]),
            "error setting up initial cluster: cannot find local etcd member \"m\" in SRV records"
        );
        let absent =
            from_srv(&config(&format!("{FLAGS}http://127.0.0.1:2")), &serve("other", &[])).unwrap_err();
        let first = "error setting up initial cluster: error querying DNS SRV records for _etcd-server-ssl-blue \
                     lookup _etcd-server-ssl-blue._tcp.example.com on ";
        assert!(absent.starts_with(first), "{absent}");
        assert!(
            absent.contains(": no such host\nerror querying DNS SRV records for _etcd-server-blue "),
            "{absent}"
        );
        // One of the advertised URLs has no record.
        let missing = words("https://127.0.0.1:2,https://127.0.0.1:4", &[("127.0.0.1", 2)]);
        assert!(missing.contains("but missing from --initial-cluster"), "{missing}");
    }
}
