//! The settings for HTTP requests, the check of their `Host`, and the headers that reveal a browser or a
//! proxy.

use std::collections::BTreeSet;

use bytes::Bytes;
use http::header::{HOST, ORIGIN};
use http::{Request, Response, StatusCode};
use serde::Deserialize;

use crate::endpoints;

/// The header in which a browser states how the page's origin is related to the server's.
pub(crate) const FETCH_SITE: &str = "sec-fetch-site";

/// The origins in `--cors`, or the host names in `--host-whitelist`. Either list may include the wildcard
/// `*`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(from = "Vec<String>")]
pub struct Names(BTreeSet<String>);

impl Names {
    /// Collects the origins or host names that a flag lists.
    pub fn new(names: impl IntoIterator<Item = String>) -> Self {
        Self(names.into_iter().collect())
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.contains(name)
    }
}

impl From<Vec<String>> for Names {
    fn from(names: Vec<String>) -> Self {
        Self::new(names)
    }
}

/// The rules for HTTP requests that are not gRPC.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Access {
    /// `--cors`: the other origins whose pages may use the API.
    #[serde(rename = "cors")]
    pub origins: Names,
    /// `--host-whitelist`: the allowed names of the server. An empty list allows all.
    #[serde(rename = "host-whitelist")]
    pub hosts: Names,
}

impl Access {
    /// Returns the refusal for a request whose `Host` is not allowed, or None if it is.
    pub(crate) fn refuse<B>(&self, request: &Request<B>) -> Option<Response<Bytes>> {
        let host = host_name(host(request));
        if self.hosts.0.is_empty() || self.hosts.has("*") || self.hosts.has(host) {
            return None;
        }
        tracing::warn!(host, "rejecting HTTP request to prevent DNS rebinding attacks");
        Some(endpoints::error(StatusCode::MISDIRECTED_REQUEST, &unknown_host(host)))
    }
}

/// Whether a browser has sent a request. Pages can neither set nor remove these headers.
pub(crate) fn is_from_browser(request: &Request<()>) -> bool {
    request.headers().contains_key(ORIGIN) || request.headers().contains_key(FETCH_SITE)
}

/// Whether the request has a header that proxies add. The connection's client certificate then belongs to the
/// proxy, and not to the user. Not every proxy adds such a header.
pub(crate) fn has_proxy_header(request: &Request<()>) -> bool {
    let mut names = request.headers().keys().map(http::HeaderName::as_str);
    names.any(|name| matches!(name, "forwarded" | "via" | "x-real-ip") || name.starts_with("x-forwarded-"))
}

/// The name and port by which the client has reached the server.
pub(crate) fn host<B>(request: &Request<B>) -> &str {
    match request.headers().get(HOST) {
        Some(host) => host.to_str().unwrap_or_default(),
        // In HTTP/2 the host is part of the URI.
        None => request.uri().authority().map_or("", http::uri::Authority::as_str),
    }
}

/// The name in `name:port` or `[address]:port`. Any other text is returned unchanged.
pub(crate) fn host_name(host: &str) -> &str {
    let Some((name, _port)) = host.rsplit_once(':') else { return host };
    match name.strip_prefix('[') {
        Some(address) => match address.strip_suffix(']') {
            Some(address) if !address.contains(['[', ']']) => address,
            _ => host,
        },
        None if name.contains([':', '[', ']']) => host,
        None => name,
    }
}

/// etcd's message for an unknown host, which scripts search for.
fn unknown_host(host: &str) -> String {
    format!(
        "\netcd received your request, but the Host header was unrecognized.\n\n\
         To fix this, choose one of the following options:\n\
         - Enable TLS, then any HTTPS request will be allowed.\n\
         - Add the hostname you want to use to the whitelist in settings.\n\
         \x20 - e.g. etcd --host-whitelist {host:?}\n\n\
         This requirement has been added to help prevent \"DNS Rebinding\" attacks (CVE-2018-5702).\n"
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn names(list: &[&str]) -> Names {
        Names::new(list.iter().map(|name| (*name).to_owned()))
    }

    #[test]
    fn the_host_name_is_the_part_before_the_port() {
        for (host, name) in [
            ("localhost:2379", "localhost"),
            ("localhost", "localhost"),
            ("10.0.0.1:1", "10.0.0.1"),
            ("[::1]:2379", "::1"),
            ("[::1]", "[::1]"),
            ("::1", "::1"),
            ("localhost:::", "localhost:::"),
            (":2379", ""),
            ("", ""),
        ] {
            assert_eq!(host_name(host), name, "{host}");
        }
    }

    #[test]
    fn only_allowed_hosts_are_served() {
        let ask = |access: &Access, host: &str| {
            let request = Request::get("/health").header(HOST, host).body(()).unwrap();
            access.refuse(&request).map(|response| response.status().as_u16())
        };
        let some = Access { hosts: names(&["good", "::1"]), ..Access::default() };
        assert_eq!(ask(&some, "good:1"), None);
        assert_eq!(ask(&some, "[::1]:1"), None);
        assert_eq!(ask(&some, "bad:1"), Some(421));
        assert_eq!(some.refuse(&Request::get("/").body(()).unwrap()).unwrap().status(), 421);
        let of_target = Request::get("http://good:1/").body(()).unwrap();
        assert!(some.refuse(&of_target).is_none(), "HTTP/2 names it in the target");
        for all in [names(&[]), names(&["*", "good"])] {
            assert_eq!(ask(&Access { hosts: all, ..Access::default() }, "bad"), None);
        }
    }
}
