//! Resolves host names with the C library, which uses whatever sources the machine is configured for.

use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};

/// The file with the names of hosts. It is searched before any name server is queried.
const HOSTS: &str = "/etc/hosts";

/// The addresses of a host at a port. A name with a final dot is fully qualified, so no search domain is
/// appended. `/etc/hosts` lists names without that dot, so the C library does not find a fully qualified name
/// there. For such a name, this function searches that file itself.
///
/// # Errors
/// The host is unknown, or no name server responds.
pub fn addresses(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Some(name) = host.strip_suffix('.') {
        let written = addresses_in(&fs::read_to_string(HOSTS).unwrap_or_default(), name);
        if !written.is_empty() {
            return Ok(written.into_iter().map(|address| (address, port).into()).collect());
        }
    }
    // A URL escapes the `%` before the zone of an IPv6 address, but the C library expects it plain.
    Ok((&*crate::zone::unescaped(host), port).to_socket_addrs()?.collect())
}

/// [`addresses`], without blocking the thread.
///
/// # Errors
/// The same as for [`addresses`].
pub async fn lookup(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(vec![(address, port).into()]);
    }
    let host = host.to_owned();
    tokio::task::spawn_blocking(move || addresses(&host, port)).await.map_err(io::Error::other)?
}

/// The addresses of a name in the text of a hosts file, from all its lines.
fn addresses_in(file: &str, name: &str) -> Vec<IpAddr> {
    let lines = file.lines().map(|line| line.split('#').next().unwrap_or_default().split_whitespace());
    let found = lines.filter_map(|mut words| {
        let address = words.next()?.parse().ok()?;
        words.any(|word| word.eq_ignore_ascii_case(name)).then_some(address)
    });
    found.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_come_from_all_lines_of_the_hosts_file() {
        let file = "127.0.0.1 localhost A.peer # b.peer\n#::1 a.peer\n::1 x a.peer\nnonsense a.peer\n";
        let written = |name| addresses_in(file, name).iter().map(IpAddr::to_string).collect::<Vec<_>>();
        assert_eq!(written("a.peer"), ["127.0.0.1", "::1"]);
        assert!(written("b.peer").is_empty() && written("peer").is_empty());
    }

    #[test]
    fn a_full_name_is_found_in_the_file_of_this_machine() {
        // Every machine has `localhost` there, but for those that have no such file.
        if !addresses_in(&fs::read_to_string(HOSTS).unwrap_or_default(), "localhost").is_empty() {
            let found = addresses("localhost.", 7).expect("it is written there");
            assert!(
                found.iter().all(|address| address.ip().is_loopback() && address.port() == 7),
                "{found:?}"
            );
        }
    }
}
