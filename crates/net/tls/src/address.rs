//! Checks that a peer connects from an address that its certificate names.

use std::fs;
use std::net::IpAddr;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::names::Names;

/// The time limit of one DNS lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The hosts file, which is consulted before name servers.
const HOSTS: &str = "/etc/hosts";

/// Looks up names and addresses. Tests substitute their own implementation.
pub(crate) trait Resolver {
    /// All names of an address.
    fn names(&self, address: IpAddr) -> impl Future<Output = Vec<String>> + Send;
    /// The addresses of a name.
    fn addresses(&self, name: &str) -> impl Future<Output = Vec<IpAddr>> + Send;
}

/// The system's resolver.
pub(crate) struct System;

impl Resolver for System {
    async fn names(&self, address: IpAddr) -> Vec<String> {
        let reading =
            spawn_blocking(move || names_in(&fs::read_to_string(HOSTS).unwrap_or_default(), address));
        let from_hosts_file = reading.await.unwrap_or_default();
        if !from_hosts_file.is_empty() {
            return from_hosts_file;
        }
        // Two lookups are combined. The C library's resolver knows sources besides DNS, but returns only one
        // name. A direct query to the name servers returns all names.
        let system = spawn_blocking(move || dns_lookup::lookup_addr(&address).ok());
        let servers = dns::Resolver::system();
        let (system, servers) =
            tokio::join!(timeout(LOOKUP_TIMEOUT, system), timeout(LOOKUP_TIMEOUT, servers.names(address)));
        let system = system.ok().and_then(Result::ok).flatten();
        // If the address has no name, the C library returns the address itself.
        let system = system.filter(|name| name.parse::<IpAddr>().is_err());
        system.into_iter().chain(servers.unwrap_or_default()).collect()
    }

    async fn addresses(&self, name: &str) -> Vec<IpAddr> {
        match timeout(LOOKUP_TIMEOUT, dns::lookup(name, 0)).await {
            Ok(Ok(found)) => found.iter().map(|address| address.ip().to_canonical()).collect(),
            _ => Vec::new(),
        }
    }
}

/// All names of an address in the text of a hosts file.
fn names_in(file: &str, address: IpAddr) -> Vec<String> {
    let lines = file.lines().map(|line| line.split('#').next().unwrap_or_default().split_whitespace());
    let mut names = Vec::new();
    for mut words in lines {
        let first = words.next().and_then(|word| word.parse::<IpAddr>().ok());
        if first.is_some_and(|first| first.to_canonical() == address) {
            names.extend(words.map(str::to_owned));
        }
    }
    names
}

/// Checks that a certificate's `names` cover the address `remote`: directly, by a reverse lookup of the
/// address, or by a forward lookup of a name. A certificate with neither host names nor addresses is valid
/// for any address.
///
/// # Errors
/// No name or address in the certificate matches.
pub(crate) async fn check(names: &Names, remote: IpAddr, resolver: &impl Resolver) -> Result<(), String> {
    let remote = remote.to_canonical();
    if names.hosts.is_empty() && names.addresses.is_empty() {
        return Ok(());
    }
    if names.addresses.iter().any(|address| address.to_canonical() == remote) {
        return Ok(());
    }
    if names.hosts.is_empty() {
        let valid: Vec<String> = names.addresses.iter().map(IpAddr::to_string).collect();
        return Err(format!("x509: certificate is valid for {}, not {remote}", valid.join(", ")));
    }
    let (wildcards, exact_names): (Vec<&String>, Vec<&String>) =
        names.hosts.iter().partition(|name| name.starts_with("*."));
    for remote_name in resolver.names(remote).await {
        let remote_name = remote_name.strip_suffix('.').unwrap_or(&remote_name).to_ascii_lowercase();
        if wildcards.iter().any(|ending| remote_name.ends_with(&ending[1..].to_ascii_lowercase()))
            || exact_names.iter().any(|name| name.eq_ignore_ascii_case(&remote_name))
        {
            return Ok(());
        }
    }
    for name in exact_names {
        if resolver.addresses(name).await.contains(&remote) {
            return Ok(());
        }
    }
    Err(format!("tls: {:?} does not match any of DNSNames {:?}", remote.to_string(), names.hosts))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// Knows one host, by two names.
    struct One([&'static str; 2], IpAddr);

    impl Resolver for One {
        async fn names(&self, address: IpAddr) -> Vec<String> {
            if address == self.1 { self.0.map(|name| format!("{name}.")).to_vec() } else { Vec::new() }
        }

        async fn addresses(&self, name: &str) -> Vec<IpAddr> {
            if name == self.0[0] { vec![self.1] } else { Vec::new() }
        }
    }

    #[test]
    fn a_file_may_have_several_names_for_an_address() {
        let file =
            "127.0.0.1 localhost\n10.0.0.1\ta a.example.org # b\n# 10.0.0.1 c\n\n10.0.0.1 d\n::1 e\nx y\n";
        assert_eq!(names_in(file, [10, 0, 0, 1].into()), ["a", "a.example.org", "d"]);
        assert!(names_in(file, [10, 0, 0, 2].into()).is_empty());
    }

    #[tokio::test]
    async fn a_certificate_is_for_the_addresses_and_names_in_it() {
        let remote_name = One(["a.example.org", "a.Other.example"], [10, 0, 0, 1].into());
        let cases: [(&[&str], &[&str], &str, bool); 15] = [
            (&[], &[], "10.0.0.9", true),
            (&[], &["10.0.0.1", "10.0.0.2"], "10.0.0.2", true),
            (&[], &["10.0.0.1"], "::ffff:10.0.0.1", true),
            (&[], &["10.0.0.1"], "10.0.0.2", false),
            (&[], &["::1"], "::1", true),
            (&["a.example.org"], &[], "10.0.0.1", true),
            (&["b.example.org"], &[], "10.0.0.1", false),
            (&["a.example.org"], &["10.0.0.7"], "10.0.0.1", true),
            (&["a.example.org"], &[], "10.0.0.2", false),
            (&["*.example.org"], &[], "10.0.0.1", true),
            (&["*.example.com"], &[], "10.0.0.1", false),
            (&["*.example.com", "a.example.org"], &[], "10.0.0.1", true),
            (&["*.other.example"], &[], "10.0.0.1", true),
            (&["a.other.example"], &[], "10.0.0.1", true),
            (&["b.other.example"], &[], "10.0.0.1", false),
        ];
        for (hosts, addresses, remote, good) in cases {
            let names = Names {
                hosts: hosts.iter().map(|host| (*host).to_owned()).collect(),
                addresses: addresses.iter().map(|address| address.parse().unwrap()).collect(),
                ..Names::default()
            };
            let result = check(&names, remote.parse().unwrap(), &remote_name).await;
            assert_eq!(result.is_ok(), good, "{names:?} from {remote}: {result:?}");
        }
    }
}
