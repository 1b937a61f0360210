//! URLs in etcd's flags: a scheme, a host and a port, without a path.
//!
//! A general URL library would drop default ports and add a path, while etcd compares and advertises URLs as
//! written.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::Deserialize;

/// The protocol of a [`Url`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    /// Plain TCP.
    Http,
    /// TLS over TCP.
    Https,
    /// A Unix socket.
    Unix,
    /// TLS over a Unix socket.
    Unixs,
}

/// One address of a member.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Url {
    /// The protocol.
    pub scheme: Scheme,
    /// A host name, or an address without brackets; the path of a Unix socket.
    pub host: String,
    /// The port; 0 for any free port, and for Unix sockets.
    pub port: u16,
    /// The URL as written, with the scheme in lower case.
    text: String,
}

/// Why a text is not a valid URL. Each variant has the whole text, and etcd's message.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    /// The text begins with a colon.
    #[error("parse {0:?}: missing protocol scheme")]
    NoScheme(String),
    /// The part before the first colon cannot be a scheme, as in `127.0.0.1:2379`.
    #[error("parse {0:?}: first path segment in URL cannot contain colon")]
    ColonInPath(String),
    /// The scheme is not a [`Scheme`].
    #[error("URL scheme must be http, https, unix, or unixs: {0}")]
    UnknownScheme(String),
    /// The address has no port, or too many colons.
    #[error("URL address does not have the form \"host:port\": {0}")]
    NoPort(String),
    /// A path, a query or a fragment follows the port.
    #[error("URL must not contain a path: {0}")]
    HasPath(String),
    /// The port, which is the second field, is not a number up to 65535.
    #[error("parse {0:?}: invalid port \":{1}\" after host")]
    InvalidPort(String, String),
}

impl Url {
    /// Parses a URL. Surrounding blanks are ignored.
    ///
    /// # Errors
    /// etcd's message for what is wrong.
    pub fn parse(text: &str) -> Result<Url, UrlError> {
        let text = text.trim();
        let (scheme, rest) = split_scheme(text)?;
        let (scheme, name) = match scheme.to_ascii_lowercase().as_str() {
            "http" => (Scheme::Http, "http"),
            "https" => (Scheme::Https, "https"),
            "unix" => (Scheme::Unix, "unix"),
            "unixs" => (Scheme::Unixs, "unixs"),
            _ => return Err(UrlError::UnknownScheme(text.to_owned())),
        };
        let rest = rest.strip_prefix("//").unwrap_or("");
        let shown = format!("{name}://{rest}");
        if matches!(scheme, Scheme::Unix | Scheme::Unixs) {
            return Ok(Url { scheme, host: rest.to_owned(), port: 0, text: shown });
        }
        let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let no_port = || UrlError::NoPort(text.to_owned());
        let (host, port) = split_host_port(authority).ok_or_else(no_port)?;
        if !path.is_empty() {
            return Err(UrlError::HasPath(text.to_owned()));
        }
        let number = if port.is_empty() { Some(0) } else { port.parse().ok() };
        let port = match number {
            Some(number) if port.bytes().all(|digit| digit.is_ascii_digit()) => number,
            _ => return Err(UrlError::InvalidPort(text.to_owned(), port.to_owned())),
        };
        Ok(Url { scheme, host: host.to_owned(), port, text: shown })
    }

    /// Parses a comma-separated list and sorts it, as etcd does.
    ///
    /// # Errors
    /// etcd's message for the first invalid URL.
    pub fn parse_list(text: &str) -> Result<Vec<Url>, UrlError> {
        let mut urls = text.split(',').map(Url::parse).collect::<Result<Vec<Url>, UrlError>>()?;
        urls.sort_by(|a, b| a.text.cmp(&b.text));
        urls.dedup();
        Ok(urls)
    }

    /// `http://host:port`, with brackets for IPv6.
    pub fn http(host: IpAddr, port: u16) -> Url {
        let text = format!("http://{}", SocketAddr::new(host, port));
        Url { scheme: Scheme::Http, host: host.to_string(), port, text }
    }

    /// The URL as written.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// True if both have the same address or path, whatever their schemes.
    pub fn is_at(&self, other: &Url) -> bool {
        self.port == other.port && self.host == other.host
    }

    /// True for TLS.
    pub fn is_secure(&self) -> bool {
        matches!(self.scheme, Scheme::Https | Scheme::Unixs)
    }

    /// False if the port is 0, which selects any free port.
    pub fn is_fixed(&self) -> bool {
        self.port != 0 || matches!(self.scheme, Scheme::Unix | Scheme::Unixs)
    }

    /// The address to listen at. `localhost` is 127.0.0.1. None for other host names, whose addresses may
    /// change, and for Unix sockets.
    pub fn socket_addr(&self) -> Option<SocketAddr> {
        if matches!(self.scheme, Scheme::Unix | Scheme::Unixs) {
            return None;
        }
        let host = if self.host == "localhost" { "127.0.0.1" } else { &self.host };
        host.parse().ok().map(|host: IpAddr| SocketAddr::new(host, self.port))
    }

    /// Checks that the URL can be a listen URL.
    ///
    /// # Errors
    /// etcd's message if the host of a TCP URL is neither an IP address nor `localhost`.
    pub fn check_bind(&self) -> Result<(), String> {
        match self.scheme {
            Scheme::Unix | Scheme::Unixs => Ok(()),
            _ if self.socket_addr().is_some() => Ok(()),
            _ => Err(format!("expected IP in URL for binding ({self})")),
        }
    }

    /// Checks that the URL can be advertised.
    ///
    /// # Errors
    /// etcd's message if the URL has no host, so that it cannot be advertised.
    pub fn check_host(&self) -> Result<(), String> {
        match self.scheme {
            Scheme::Http | Scheme::Https if self.host.is_empty() => {
                Err(format!("unexpected empty host ({self})"))
            }
            _ => Ok(()),
        }
    }
}

impl TryFrom<String> for Url {
    type Error = UrlError;

    fn try_from(text: String) -> Result<Url, UrlError> {
        Url::parse(&text)
    }
}

impl fmt::Debug for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Parses an entry of `--cors`: a [`Url`], or an origin as a browser sends it, which has any scheme and may
/// lack the port. Browsers send `null` for pages without an origin of their own, and sometimes `file://` for
/// a page from a local file.
///
/// # Errors
/// The text is not an origin that a browser could send.
pub fn parse_origin(text: &str) -> Result<String, String> {
    let text = text.trim();
    if let Ok(url) = Url::parse(text) {
        return Ok(url.text);
    }
    if matches!(text, "null" | "file://") {
        return Ok(text.to_owned());
    }
    let (scheme, rest) = split_scheme(text).map_err(|error| error.to_string())?;
    let authority = rest.strip_prefix("//").unwrap_or_default();
    let (host, port) = split_host_port(authority).unwrap_or((authority, "0"));
    let is_host = !host.is_empty() && !host.contains(['/', '?', '#', '@', '*', ' ']);
    if scheme.is_empty() || !is_host || port.parse::<u16>().is_err() {
        return Err(format!(
            "{text:?} is not an origin; write a scheme and a host without a path or a wildcard, such as \
             https://app.example"
        ));
    }
    Ok(format!("{}://{authority}", scheme.to_ascii_lowercase()))
}

/// The URLs as one comma-separated list.
pub fn join(urls: &[Url]) -> String {
    strings(urls).join(",")
}

/// The URLs as strings.
pub fn strings(urls: &[Url]) -> Vec<String> {
    urls.iter().map(Url::to_string).collect()
}

/// Splits a URL at the first colon. The scheme is empty if the text before the colon is not a valid scheme.
fn split_scheme(text: &str) -> Result<(&str, &str), UrlError> {
    let Some((scheme, rest)) = text.split_once(':') else { return Ok(("", text)) };
    let mut letters = scheme.bytes();
    match letters.next() {
        None => Err(UrlError::NoScheme(text.to_owned())),
        Some(first) if first.is_ascii_alphabetic() => {
            let legal = letters.all(|c| c.is_ascii_alphanumeric() || b"+-.".contains(&c));
            Ok(if legal { (scheme, rest) } else { ("", text) })
        }
        Some(_) if scheme.contains('/') => Ok(("", text)),
        Some(_) => Err(UrlError::ColonInPath(text.to_owned())),
    }
}

/// Splits `host:port` or `[v6]:port`; None without a port, or with too many colons.
fn split_host_port(authority: &str) -> Option<(&str, &str)> {
    if let Some(rest) = authority.strip_prefix('[') {
        let (host, port) = rest.split_once("]:")?;
        return Some((host, port));
    }
    let (host, port) = authority.rsplit_once(':')?;
    (!host.contains([':', '[', ']'])).then_some((host, port))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn every_origin_that_a_browser_sends_can_be_named() {
        for scheme in ["http", "https", "chrome-extension", "safari-web-extension", "tauri", "ms-appx-web"] {
            for host in ["localhost", "app.example", "10.0.0.1", "[::1]", "0F1E-2D3C", "."] {
                for port in ["", ":443", ":3000"] {
                    let origin = format!("{scheme}://{host}{port}");
                    assert_eq!(parse_origin(&format!(" {origin}")).unwrap(), origin);
                    assert!(parse_origin(&format!("{origin}/")).is_err(), "{origin}");
                }
            }
        }
        for origin in ["null", "file://", "unix:///etcd/accepts/this"] {
            assert_eq!(parse_origin(origin).unwrap(), origin);
        }
        for text in ["", "*", "app.example", "localhost:3000", "https://", "https://*.example", "tauri://a:b"]
        {
            assert!(parse_origin(text).unwrap_err().contains("is not an origin"), "{text}");
        }
    }

    #[test]
    fn good_urls_keep_their_spelling() {
        let cases = [
            ("http://localhost:2379", "http://localhost:2379", Some("127.0.0.1:2379")),
            (" HTTP://127.0.0.1:80 ", "http://127.0.0.1:80", Some("127.0.0.1:80")),
            ("https://10.0.0.1:443", "https://10.0.0.1:443", Some("10.0.0.1:443")),
            ("http://[::1]:2379", "http://[::1]:2379", Some("[::1]:2379")),
            ("http://127.0.0.1:", "http://127.0.0.1:", Some("127.0.0.1:0")),
            ("http://example.com:2379", "http://example.com:2379", None),
            ("unix://run/cairn.sock:2379", "unix://run/cairn.sock:2379", None),
        ];
        for (text, shown, address) in cases {
            let url = Url::parse(text).unwrap();
            assert_eq!(url.to_string(), shown);
            assert_eq!(url.socket_addr().map(|address| address.to_string()).as_deref(), address, "{text}");
        }
        assert_eq!(Url::http("::1".parse().unwrap(), 5).to_string(), "http://[::1]:5");
    }

    #[test]
    fn a_list_is_sorted_and_holds_each_url_once() {
        let urls = Url::parse_list("http://b:1,http://a:1, http://b:1").unwrap();
        assert_eq!(join(&urls), "http://a:1,http://b:1");
    }

    #[test]
    fn bad_urls_are_refused_in_etcds_words() {
        let cases = [
            ("foo", "URL scheme must be http, https, unix, or unixs: foo"),
            ("", "URL scheme must be http, https, unix, or unixs: "),
            ("localhost:2379", "URL scheme must be http, https, unix, or unixs: localhost:2379"),
            ("127.0.0.1:80", "parse \"127.0.0.1:80\": first path segment in URL cannot contain colon"),
            (":80", "parse \":80\": missing protocol scheme"),
            ("http://127.0.0.1", "URL address does not have the form \"host:port\": http://127.0.0.1"),
            ("http://::1:80", "URL address does not have the form \"host:port\": http://::1:80"),
            ("http://127.0.0.1:1/", "URL must not contain a path: http://127.0.0.1:1/"),
            ("http://h:http", "parse \"http://h:http\": invalid port \":http\" after host"),
        ];
        for (text, message) in cases {
            assert_eq!(Url::parse(text).unwrap_err().to_string(), message);
        }
    }
}
