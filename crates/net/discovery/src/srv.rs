//! Finds the members of a cluster in SRV records, and which record is this member's.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use dns::Resolver;

/// An advertised peer URL of this member.
#[derive(Clone, Debug)]
pub struct Advertised {
    /// `http` or `https`.
    pub scheme: &'static str,
    /// A name, or an address without brackets.
    pub host: String,
    /// The port.
    pub port: u16,
    /// The whole URL.
    pub url: String,
}

/// The members from a domain's records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SrvMembers {
    /// `name=url` for each record. This member appears under its configured name. The others get numbers as
    /// placeholder names, until they publish their real names in the cluster.
    pub members: Vec<String>,
    /// The error of each SRV service without usable records, in etcd's words. Most domains have records for
    /// only one of the two services (with and without TLS), so an error here is no failure by itself.
    pub errors: Vec<String>,
}

/// Looks up the members of `domain` in the services `_etcd-server-ssl._tcp` and `_etcd-server._tcp`. A suffix
/// (`--discovery-srv-name`) is added to the name of the service as `-suffix`. A record is this member's if it
/// leads to an address of `advertised`.
pub async fn by_srv(
    resolver: &Resolver,
    domain: &str,
    suffix: &str,
    name: &str,
    advertised: &[Advertised],
) -> SrvMembers {
    let suffix = if suffix.is_empty() { String::new() } else { format!("-{suffix}") };
    let urls: Vec<String> = advertised.iter().map(|one| one.url.clone()).collect();
    let mut found = SrvMembers::default();
    for (scheme, base) in [("https", "etcd-server-ssl"), ("http", "etcd-server")] {
        let service = format!("{base}{suffix}");
        let (members, error) = match cluster(resolver, scheme, &service, domain, name, advertised).await {
            Ok(members) => (members, String::new()),
            Err(message) => (Vec::new(), message),
        };
        tracing::info!(
            "service-scheme" = scheme,
            "service-name" = service,
            "server-name" = name,
            "discovery-srv" = domain,
            "advertise-peer-urls" = ?urls,
            "found-cluster" = ?members,
            error,
            "get cluster for {base} SRV"
        );
        found.members.extend(members);
        if !error.is_empty() {
            found.errors.push(error);
        }
    }
    found
}

/// The members of one service.
async fn cluster(
    resolver: &Resolver,
    scheme: &str,
    service: &str,
    domain: &str,
    name: &str,
    advertised: &[Advertised],
) -> Result<Vec<String>, String> {
    let mut own: BTreeMap<SocketAddr, &Advertised> = BTreeMap::new();
    for one in advertised {
        own.insert(resolve(&one.host, one.port).await?, one);
    }
    let querying = |message| format!("error querying DNS SRV records for _{service} {message}");
    let full = format!("_{service}._tcp.{domain}");
    let records = resolver.srv(&full).await.map_err(|failure| querying(failure.to_string()))?;
    let mut members = Vec::new();
    // The number of members that were given a number as their name.
    let mut numbered = 0;
    // The last error of a record. It is returned only if no record is usable.
    let mut last_error = None;
    for record in records {
        let target = &record.target;
        let port = record.port;
        let address = match resolve(&record.host(), port).await {
            Ok(address) => address,
            Err(message) => {
                last_error = Some(message);
                continue;
            }
        };
        let own = own.get(&address);
        // If this member has no name, it gets a number like the others.
        let member_name = match own {
            Some(_) if !name.is_empty() => name.to_owned(),
            _ => {
                numbered += 1;
                (numbered - 1).to_string()
            }
        };
        let url = format!("{scheme}://{}", with_port(target, port));
        match own {
            Some(own) if own.scheme != scheme => {
                last_error = Some(format!(
                    "bootstrap at {url} from DNS for {service} has scheme mismatch with expected peer {}",
                    own.url
                ));
            }
            _ => members.push(format!("{member_name}={url}")),
        }
    }
    match last_error {
        Some(message) if members.is_empty() => Err(querying(message)),
        _ => Ok(members),
    }
}

/// The address of a host, preferring IPv4.
async fn resolve(host: &str, port: u16) -> Result<SocketAddr, String> {
    let found = dns::lookup(host, port).await.map_err(|error| format!("lookup {host}: {error}"))?;
    let best = found.iter().find(|address| address.is_ipv4()).or(found.first());
    best.copied().ok_or_else(|| format!("lookup {host}: no such host"))
}

fn with_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
