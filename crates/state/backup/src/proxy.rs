//! Selects the HTTP proxy for a request to a bucket. `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY` are
//! interpreted as in Go, so that an environment that was set up for etcd works unchanged.

use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderValue, Uri};
use percent_encoding::percent_decode_str;

/// An HTTP proxy.
#[derive(Clone, Debug)]
pub(crate) struct Proxy {
    /// The proxy's URL, without user and password.
    pub(crate) uri: Uri,
    /// The value of the header `Proxy-Authorization`, if the URL has a user.
    pub(crate) credentials: Option<HeaderValue>,
}

impl Proxy {
    /// Parses `[http://][user[:password]@]host[:port]`. An error names the setting, and never repeats its
    /// value.
    pub(crate) fn parse(setting: &str, url: &str) -> Result<Proxy, String> {
        let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
        if !scheme.eq_ignore_ascii_case("http") {
            return Err(format!(
                "{setting}: only http:// proxies are supported; use an http:// proxy, or add the bucket's \
                 host to NO_PROXY"
            ));
        }
        let (user, address) =
            rest.rsplit_once('@').map_or((None, rest), |(user, address)| (Some(user), address));
        // `Uri` parses a URL with an invalid port, but `port()` then returns `None`. So if `port()` is
        // `None`, the authority must consist of the host alone.
        let has_valid_port =
            |uri: &Uri| uri.port().is_some() || uri.authority().map(|all| all.as_str()) == uri.host();
        let uri = format!("http://{address}").parse().ok().filter(has_valid_port);
        let uri =
            uri.ok_or_else(|| format!("{setting} is not a valid proxy URL; use the form http://proxy:3128"))?;
        let credentials = user.and_then(|user| {
            let colon = if user.contains(':') { "" } else { ":" };
            let encoded = STANDARD.encode(Vec::from_iter(percent_decode_str(&format!("{user}{colon}"))));
            let mut value = HeaderValue::from_str(&format!("Basic {encoded}")).ok()?;
            value.set_sensitive(true);
            Some(value)
        });
        Ok(Proxy { uri, credentials })
    }
}

/// The proxy settings. An invalid one fails only the requests that would use it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Proxies {
    pub(crate) http: Option<Result<Proxy, String>>,
    pub(crate) https: Option<Result<Proxy, String>>,
    /// The hosts that are reached directly, in the format of `NO_PROXY`.
    pub(crate) excludes: String,
}

impl Proxies {
    /// The proxy for a URL, or `None` for a direct connection. This machine and the cloud's metadata service
    /// are always contacted directly, since a proxy cannot reach them.
    pub(crate) fn of(&self, to: &Uri) -> Result<Option<Proxy>, String> {
        let (proxy, port) =
            if to.scheme_str() == Some("https") { (&self.https, 443) } else { (&self.http, 80) };
        let host = host(to).to_ascii_lowercase();
        let port = to.port_u16().unwrap_or(port);
        let is_local = match host.parse() {
            Ok(IpAddr::V4(address)) => address.is_loopback() || address.is_link_local(),
            // EC2 has its metadata service in fd00:ec2::/32.
            Ok(IpAddr::V6(address)) => address.is_loopback() || address.segments()[..2] == [0xfd00, 0xec2],
            Err(_) => matches!(host.as_str(), "localhost" | "metadata.google.internal"),
        };
        let is_excluded =
            self.excludes.split(',').any(|entry| covers(&entry.trim().to_ascii_lowercase(), &host, port));
        proxy.clone().filter(|_| !is_local && !is_excluded).transpose()
    }
}

/// Whether an entry of `NO_PROXY` applies: `*`, a network, or an address or a domain with an optional port. A
/// domain includes its subdomains; with `.` or `*.` in front it matches only the subdomains.
fn covers(entry: &str, host: &str, port: u16) -> bool {
    let address = host.parse::<IpAddr>().ok();
    if let Some((network, bits)) = entry.split_once('/') {
        let (difference, width) = match (network.parse(), address) {
            (Ok(IpAddr::V4(one)), Some(IpAddr::V4(other))) => {
                (u128::from(one.to_bits() ^ other.to_bits()), 32)
            }
            (Ok(IpAddr::V6(one)), Some(IpAddr::V6(other))) => (one.to_bits() ^ other.to_bits(), 128),
            _ => return false,
        };
        // The address is in the network if their first `bits` bits are equal.
        return bits.parse::<u32>().is_ok_and(|bits| bits <= difference.leading_zeros() - (128 - width));
    }
    let name = match entry.rsplit_once(':').filter(|_| entry.parse::<IpAddr>().is_err()) {
        Some((name, only)) if only.parse() == Ok(port) => name.trim_matches(['[', ']']),
        Some(_) => return false,
        None => entry,
    };
    match (address, name.strip_prefix("*.").or_else(|| name.strip_prefix('.'))) {
        _ if entry == "*" => true,
        (Some(address), _) => name.parse() == Ok(address),
        (None, Some(domain)) => host.ends_with(&format!(".{domain}")),
        (None, None) => !name.is_empty() && (host == name || host.ends_with(&format!(".{name}"))),
    }
}

/// The host of a URL, without the brackets of an IPv6 address.
pub(crate) fn host(uri: &Uri) -> &str {
    uri.host().unwrap_or_default().trim_matches(['[', ']'])
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn hosts_are_excluded_as_in_go() {
        for (excludes, host, is_proxied) in [
            ("", "s3.example", true),
            ("", "localhost:9000", false),
            ("", "127.0.0.1", false),
            ("", "[::1]", false),
            ("", "169.254.0.1", false),
            ("*", "192.0.2.1", false),
            ("other, Example", "s3.example", false),
            ("s3.example", "s3.example", false),
            ("3.example", "s3.example", true),
            (".example", "s3.example", false),
            ("*.example", "s3.example", false),
            ("*.s3.example", "s3.example", true),
            ("s3.example:9000", "s3.example:9000", false),
            ("s3.example:9000", "s3.example", true),
            ("example:80", "s3.example", false),
            ("10.0.0.0/8", "10.1.2.3:9000", false),
            ("10.0.0.0/8", "11.1.2.3", true),
            ("10.1.2.3/32", "10.1.2.3", false),
            ("2.3", "10.1.2.3", true),
            ("2001:db8::/32", "[2001:db8::1]", false),
            ("2001:db8::1", "[2001:db8::1]:9000", false),
            ("[2001:db8::1]:9000", "[2001:db8::1]:9000", false),
        ] {
            let http = Some(Proxy::parse("HTTP_PROXY", "proxy.example:3128"));
            let proxies = Proxies { http, https: None, excludes: excludes.to_owned() };
            let proxy = proxies.of(&format!("http://{host}/").parse().unwrap()).unwrap();
            assert_eq!(proxy.is_some(), is_proxied, "{host} with {excludes}");
        }
    }

    #[test]
    fn a_proxy_is_used_or_named_without_its_password() {
        for (url, credentials) in [("http://ann:a^b@c@p:1/", "ann:a^b@c"), ("ann:p%40+%@p:1", "ann:p@+%")] {
            let proxy = Proxy::parse("HTTP_PROXY", url).unwrap();
            assert_eq!(proxy.uri, "http://p:1/");
            assert_eq!(proxy.credentials.unwrap(), format!("Basic {}", STANDARD.encode(credentials)));
        }
        for url in ["socks5://ann:hidden@p", "http://ann:hidden@p q", "http://ann:hidden", "http://"] {
            let proxies = Proxies { http: Some(Proxy::parse("HTTP_PROXY", url)), ..Proxies::default() };
            let error = proxies.of(&Uri::from_static("http://s3.example")).unwrap_err();
            assert!(error.contains("HTTP_PROXY") && !error.contains("hidden"), "{error}");
            assert!(proxies.of(&Uri::from_static("https://s3.example")).unwrap().is_none());
        }
    }
}
