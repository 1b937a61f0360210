//! IPv6 addresses with a zone, which names the interface of a link-local address. A URL escapes the percent
//! sign: `http://[fe80::1%25eth0]:2380`.

use std::borrow::Cow;
use std::net::Ipv6Addr;

/// The address and the zone, if a host has one.
fn split(host: &str) -> Option<(&str, &str)> {
    let (address, zone) = host.split_once('%')?;
    address.parse::<Ipv6Addr>().ok()?;
    // A bare `%25` is not an escape, but the interface with the number 25.
    Some((address, zone.strip_prefix("25").filter(|zone| !zone.is_empty()).unwrap_or(zone)))
}

/// The host of a URL as the C library expects it.
pub(crate) fn unescaped(host: &str) -> Cow<'_, str> {
    split(host).map_or(host.into(), |(address, zone)| format!("{address}%{zone}").into())
}

/// The host without its zone, as it appears in certificates.
pub fn without_zone(host: &str) -> &str {
    split(host).map_or(host, |(address, _)| address)
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;

    #[test]
    fn a_zone_is_accepted_with_and_without_its_escape() {
        for (host, plain, bare) in [
            ("fe80::1%25eth0", "fe80::1%eth0", "fe80::1"),
            ("fe80::1%eth0", "fe80::1%eth0", "fe80::1"),
            ("fe80::1%25", "fe80::1%25", "fe80::1"),
            ("fe80::1%2525", "fe80::1%25", "fe80::1"),
            ("name%25x", "name%25x", "name%25x"),
            ("::1", "::1", "::1"),
        ] {
            assert_eq!((&*unescaped(host), without_zone(host)), (plain, bare));
        }
        let found = crate::addresses("fe80::1%251", 7).expect("an address needs no name server");
        assert!(matches!(found[..], [SocketAddr::V6(address)] if address.scope_id() == 1), "{found:?}");
    }
}
