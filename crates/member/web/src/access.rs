//! The allowed origins and hosts of HTTP requests.
//!
//! Any web page can make a browser send requests to this port. The header `Origin` names the page, and `Host` the name by
//! which the browser reached the server: that one reveals a page whose own name was pointed to this address (DNS rebinding,
//! CVE-2018-5702).

use std::collections::BTreeSet;

use bytes::Bytes;
use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, HOST, ORIGIN,
};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use serde::Deserialize;

use crate::endpoints;

/// The allowed names: all, or those of a list.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(from = "Vec<String>")]
pub struct Names(Option<BTreeSet<String>>);

impl Names {
    /// The names of a list. If it is empty or has `*`, all are allowed.
    pub fn new(names: impl IntoIterator<Item = String>) -> Self {
        let names: BTreeSet<String> = names.into_iter().collect();
        let all = names.is_empty() || names.contains("*");
        Self((!all).then_some(names))
    }

    fn allow(&self, name: &str) -> bool {
        self.0.as_ref().is_none_or(|names| names.contains(name))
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
    /// `--cors`: the origins of pages that may read answers.
    #[serde(rename = "cors")]
    pub origins: Names,
    /// `--host-whitelist`: the allowed names of the server.
    #[serde(rename = "host-whitelist")]
    pub hosts: Names,
}

impl Access {
    /// The refusal of a request with another host.
    pub(crate) fn refuse<B>(&self, request: &Request<B>) -> Option<Response<Bytes>> {
        let host = match request.headers().get(HOST) {
            Some(host) => host.to_str().unwrap_or_default(),
            // In HTTP/2 it is part of the URI.
            None => request.uri().authority().map_or("", http::uri::Authority::as_str),
        };
        let host = host_name(host);
        if self.hosts.allow(host) {
            return None;
        }
        tracing::warn!(host, "rejecting HTTP request to prevent DNS rebinding attacks");
        Some(endpoints::error(StatusCode::MISDIRECTED_REQUEST, &unknown_host(host)))
    }

    /// Whether a page of this origin may read answers. True for requests without an origin.
    pub(crate) fn may_read(&self, origin: Option<&HeaderValue>) -> bool {
        origin.is_none_or(|origin| origin.to_str().is_ok_and(|origin| self.origins.allow(origin)))
    }

    /// Sets the headers by which a browser decides whether the page may read the answer.
    pub(crate) fn set_headers(&self, origin: Option<&HeaderValue>, headers: &mut HeaderMap) {
        let origin = match (&self.origins.0, origin) {
            (None, _) => HeaderValue::from_static("*"),
            (Some(origins), Some(origin)) if origin.to_str().is_ok_and(|origin| origins.contains(origin)) => {
                origin.clone()
            }
            (Some(_), _) => return,
        };
        let methods = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, methods);
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        let asked = HeaderValue::from_static("accept, content-type, authorization");
        headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, asked);
    }
}

/// Whether a browser has sent a request. Pages can neither set nor remove these headers.
pub(crate) fn is_from_browser(request: &Request<()>) -> bool {
    request.headers().contains_key(ORIGIN) || request.headers().contains_key("sec-fetch-site")
}

/// Whether a header shows that the certificate of the connection belongs to a proxy. Not every proxy adds one.
pub(crate) fn has_proxy_header(request: &Request<()>) -> bool {
    let mut names = request.headers().keys().map(http::HeaderName::as_str);
    names.any(|name| matches!(name, "forwarded" | "via" | "x-real-ip") || name.starts_with("x-forwarded-"))
}

/// The origin of the page that sent a request.
pub(crate) fn origin<B>(request: &Request<B>) -> Option<HeaderValue> {
    request.headers().get(ORIGIN).cloned()
}

/// The name in `name:port` or `[address]:port`. Any other text is returned unchanged.
fn host_name(host: &str) -> &str {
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

/// etcd's text, which scripts look for, and which says what to do.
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
    fn only_known_hosts_are_answered() {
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

    #[test]
    fn only_allowed_origins_may_read_answers() {
        let allowed = |origins: Names, origin: Option<&str>| {
            let mut headers = HeaderMap::new();
            let origin = origin.map(|origin| origin.parse().unwrap());
            Access { origins, ..Access::default() }.set_headers(origin.as_ref(), &mut headers);
            let origin =
                headers.get(ACCESS_CONTROL_ALLOW_ORIGIN).map(|value| value.to_str().unwrap().to_owned());
            assert_eq!(headers.len(), if origin.is_some() { 3 } else { 0 });
            origin
        };
        let page = "http://good";
        assert_eq!(allowed(names(&[]), None).as_deref(), Some("*"));
        assert_eq!(allowed(names(&["*"]), Some(page)).as_deref(), Some("*"));
        assert_eq!(allowed(names(&[page]), Some(page)).as_deref(), Some(page));
        assert_eq!(allowed(names(&[page]), Some("http://bad")), None);
        assert_eq!(allowed(names(&[page]), None), None);
    }
}
