//! Decides which web pages may use the API.
//!
//! Any page can make its visitor's browser send a POST request to this port, or open a WebSocket. The browser
//! asks no permission for either, and presents its client certificate, so the member itself has to refuse
//! such requests: see [`Origins::admit`].
//!
//! A page can also point its own host name to this machine (DNS rebinding). Its requests then count as
//! same-origin, and only the unknown host name reveals them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use http::header::{
    ACCEPT_LANGUAGE, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ORIGIN, USER_AGENT,
};
use http::{HeaderMap, HeaderValue, Request};
use parking_lot::Mutex;
use transport::Client;

use crate::access::{self, Access, FETCH_SITE, Names, host_name};
use crate::console;

/// The log names each origin once in this time, and at most [`MAX_LOGGED`] origins, because any page can
/// cause refusals.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
const MAX_LOGGED: usize = 10;

/// The most bytes of a header that are logged. A host name has up to 253.
const MAX_LOGGED_BYTES: usize = 300;

/// The settings that distinguish the member's own pages and the admitted pages from all others.
pub(crate) struct Origins {
    /// `--cors`.
    cors_origins: Names,
    /// `--host-whitelist`.
    hosts: Names,
    /// The host names in `--advertise-client-urls`.
    advertised: BTreeSet<String>,
    /// The ports that serve clients.
    ports: BTreeSet<u16>,
    logged: Mutex<LoggedOrigins>,
}

/// The refused origins that were logged within the last [`LOG_INTERVAL`], each with its time.
#[derive(Default)]
struct LoggedOrigins(Vec<(String, Instant)>);

impl LoggedOrigins {
    /// Returns whether `origin` should be logged now, and records it if so.
    fn add(&mut self, origin: &str, now: Instant) -> bool {
        self.0.retain(|(_, at)| now.saturating_duration_since(*at) < LOG_INTERVAL);
        let should_log = self.0.len() < MAX_LOGGED && self.0.iter().all(|(logged, _)| logged != origin);
        if should_log {
            self.0.push((origin.to_owned(), now));
        }
        should_log
    }
}

/// Why a page may not use the API.
#[derive(Clone, Copy)]
pub(crate) enum Refusal {
    /// The page belongs to another origin, which `--cors` does not list.
    OtherOrigin,
    /// The origin is `null`, which does not identify a site.
    NullOrigin,
    /// `Host` equals the origin without its port. Either a proxy has dropped the port, or the page belongs to
    /// another port of the same host.
    PortMissing,
    /// The member does not know the host name by which the browser has reached it, which could be DNS
    /// rebinding.
    UnknownName,
}

impl Refusal {
    pub(crate) fn message(self) -> &'static str {
        match self {
            Self::OtherOrigin => {
                "this request comes from a web page of another origin; to admit that page, add its origin to --cors"
            }
            Self::NullOrigin => {
                "this request comes from a file or a sandboxed page, whose origin is null; serve the page from a web \
                 server and add its origin to --cors, or add null, which any web site can also send"
            }
            Self::PortMissing => {
                "the origin of this web page has a port that the Host header lacks; make the proxy pass Host on with \
                 its port (in nginx, $http_host instead of $host), or add the page's origin to --cors"
            }
            Self::UnknownName => {
                "this member does not know the host name in the browser's address, which could be DNS rebinding; use \
                 the member's IP address, or start it with --host-whitelist='*,NAME'"
            }
        }
    }
}

impl Origins {
    pub(crate) fn new(access: &Access, client_urls: &[String], ports: BTreeSet<u16>) -> Self {
        let hosts = client_urls.iter().filter_map(|url| Some(url.split_once("://")?.1));
        let advertised = hosts.map(|host| host_name(host).to_ascii_lowercase()).collect();
        Self {
            cors_origins: access.origins.clone(),
            hosts: access.hosts.clone(),
            advertised,
            ports,
            logged: Mutex::default(),
        }
    }

    /// Decides whether a request may use the JSON API, directly or as the console. `is_auth_enabled` is true
    /// if authentication is enabled. DNS rebinding is then not checked, because an attacker's page has no
    /// auth token.
    pub(crate) fn admit(
        &self,
        request: &Request<()>,
        client: &Client,
        is_auth_enabled: bool,
    ) -> Result<(), Refusal> {
        let headers = request.headers();
        let admit_if = |is_own: bool| if is_own { Ok(()) } else { Err(Refusal::OtherOrigin) };
        // Only browsers send this header, and only to HTTPS and loopback addresses.
        let site = headers.get(FETCH_SITE);
        // Without `Origin`, the request comes from a program, from the member's own page, or from the address
        // bar (`none`).
        let Some(origin) = headers.get(ORIGIN) else {
            return admit_if(site.is_none_or(|site| site == "same-origin" || site == "none"));
        };
        if self.allowed_origin(request, client).is_some() {
            return Ok(());
        }
        let (scheme, page_host) = origin.to_str().unwrap_or_default().split_once("://").unwrap_or_default();
        let host = access::host(request);
        let is_same = !host.is_empty() && page_host.eq_ignore_ascii_case(host);
        let is_console = request.uri().path().starts_with(console::api::PREFIX);
        if !is_browser(headers) {
            // Programs that open WebSockets invent an origin: the host with any scheme or without its port,
            // `localhost`, or a URL with a path.
            let is_portless = page_host == "localhost"
                || !page_host.is_empty() && page_host.eq_ignore_ascii_case(without_port(host));
            // A proxy may drop the port from the host, or replace the host and add a header that reveals the
            // proxy.
            let is_proxied =
                without_port(page_host).eq_ignore_ascii_case(host) || access::has_proxy_header(request);
            return admit_if(
                is_console
                    || is_same
                    || is_portless
                    || is_proxied
                    || page_host.len() > 1 && page_host.ends_with('/'),
            );
        }
        if is_same && scheme == "http" && !is_auth_enabled && self.may_be_rebound(host) {
            return Err(Refusal::UnknownName);
        }
        let is_own = match site {
            Some(site) => site == "same-origin",
            // Without `Sec-Fetch-Site`, the origin must match `Host`, and an HTTP page does not match a TLS
            // connection. But a proxy may have replaced `Host`, so the console's API is admitted anyway: it
            // requires a header that only a page of its own origin can send.
            None => is_console || is_same && (scheme == "https" || !client.is_secure),
        };
        if is_own {
            Ok(())
        } else if origin == "null" {
            Err(Refusal::NullOrigin)
        } else if site.is_none() && !is_same && without_port(page_host).eq_ignore_ascii_case(host) {
            Err(Refusal::PortMissing)
        } else {
            Err(Refusal::OtherOrigin)
        }
    }

    /// Logs the origin of a refused request, at a limited rate. A browser hides the response from the page,
    /// so only the log can show the remedy.
    pub(crate) fn log(&self, request: &Request<()>, refusal: Refusal) {
        let Some(origin) = request.headers().get(ORIGIN) else { return };
        let shortened =
            |bytes: &[u8]| String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_LOGGED_BYTES)]).into_owned();
        let origin = shortened(origin.as_bytes());
        if self.logged.lock().add(&origin, Instant::now()) {
            let host = shortened(access::host(request).as_bytes());
            tracing::warn!(origin, host, reason = refusal.message(), "refused a web page");
        }
    }

    /// Whether a browser has reached a port of this member under a name that an attacker may own. An attacker
    /// cannot own an IP address or a name without a dot. The member's ports are its client ports, and the
    /// ports that equal one of those modulo 10,000, such as 12379, which are taken to be forwarded. Any other
    /// port is taken to be a proxy's, and the name is then not checked.
    fn may_be_rebound(&self, host: &str) -> bool {
        let name = host_name(host).to_ascii_lowercase();
        let port = host.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or(80);
        (self.ports.contains(&port) || self.ports.contains(&(port % 10_000)))
            && name.contains('.')
            && name.parse::<IpAddr>().is_err()
            && !name.ends_with(".localhost")
            && !self.advertised.contains(&name)
            && !self.hosts.has(&name)
    }

    /// The value of `Access-Control-Allow-Origin`, if `--cors` admits the page. The entries `*` and `null`
    /// would let any site use the browser's client certificate, so they do not apply to a browser that
    /// presents one.
    fn allowed_origin(&self, request: &Request<()>, client: &Client) -> Option<HeaderValue> {
        let has_certificate = || client.common_name.is_some() && !access::has_proxy_header(request);
        if self.cors_origins.has("*") {
            return (!has_certificate()).then(|| HeaderValue::from_static("*"));
        }
        let origin =
            request.headers().get(ORIGIN).filter(|origin| *origin != "null" || !has_certificate())?;
        let text = origin.to_str().ok()?;
        // Browsers leave out the scheme's default port, whereas etcd's form of `--cors` includes it.
        let port = if text.starts_with("https:") { 443 } else { 80 };
        (self.cors_origins.has(text) || self.cors_origins.has(&format!("{text}:{port}")))
            .then(|| origin.clone())
    }

    /// Sets the headers by which a browser decides whether the page may read the response.
    pub(crate) fn set_headers(&self, request: &Request<()>, client: &Client, headers: &mut HeaderMap) {
        let Some(origin) = self.allowed_origin(request, client) else { return };
        let methods = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, methods);
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        let allowed = HeaderValue::from_static("accept, content-type, authorization");
        headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, allowed);
    }
}

/// Whether a request with an origin comes from a browser. A page may change `User-Agent`, but cannot remove
/// `Sec-Fetch-Site` or `Accept-Language`.
pub(crate) fn is_browser(headers: &HeaderMap) -> bool {
    headers.contains_key(FETCH_SITE)
        || headers.contains_key(ACCEPT_LANGUAGE)
        || headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"))
}

/// `name` or `[address]`, without `:port`.
fn without_port(host: &str) -> &str {
    host.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).map_or(host, |(name, _)| name)
}

#[cfg(test)]
mod tests;
