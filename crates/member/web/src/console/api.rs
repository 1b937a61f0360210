//! The console's entrance to the JSON API, below `/console/api/`. It differs from `/v3/` in four ways:
//!
//! - It serves only the methods that the console uses, and no writes without `--enable-console-writes`. A
//!   proxy can therefore publish `/console/` alone.
//! - It ignores the header `Authorization`, which a proxy with basic authentication uses. The token is in
//!   `Grpc-Metadata-Token`.
//! - The browser's certificate identifies the user.
//! - The entries of the change log (the `Log` RPC) include their [undo commands](super::undo).
//!
//! A browser also presents its certificate for requests that a page of another site makes. So each request
//! must have the header `Cairn-Console`, which other origins cannot send: their preflight request is refused.

use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::{Method, Request, Response, StatusCode, Version};
use serde_json::json;
use server::Member;

use crate::access::has_proxy_header;
use crate::endpoints::{error, not_allowed, reply};
use crate::json::{self, CertificateIsUser};

/// The prefix of the paths.
pub(crate) const PREFIX: &str = api::access::Route::ConsoleApi.path();

const CONSOLE_HEADER: &str = "cairn-console";

/// The paths that change data. Edits are transactions that compare the key's revision. A new key with a TTL
/// also needs a lease, and a lock is released by revoking its lease.
const WRITE_PATHS: [&str; 3] = ["kv/txn", "lease/grant", "lease/revoke"];

/// The facts about the member and the connection that [`translate`] needs.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    /// `--enable-console-writes`.
    pub(crate) writes: bool,
    /// The common name of the connection's certificate, if certificates identify users on this member.
    pub(crate) common_name: Option<&'a str>,
    /// Whether the client has offered HTTP/2, although the connection uses HTTP/1.1.
    pub(crate) is_downgraded: bool,
    /// `--advertise-client-urls`, for the commands that the console prints behind a proxy.
    pub(crate) client_urls: &'a [String],
    /// Whether this process is a replica.
    pub(crate) is_replica: bool,
    /// The seconds to which the member raises a shorter TTL.
    pub(crate) min_ttl: i64,
    /// See [`outage`].
    pub(crate) outage: Option<&'a [String]>,
}

/// While a member has no leader, returns the IDs of the members that are not connected to it. They explain
/// why signing in fails, so they are sent without a login. That reveals nothing new, because `/metrics` has
/// these IDs too. Names and URLs are not sent.
pub(crate) fn outage(member: &Member) -> Option<Vec<String>> {
    // A replica has no connections to members, so it reports none as missing. `active_since` is `None` for a
    // peer that is not connected.
    let is_missing =
        |id: u64| id != member.id() && !member.replication.is_replica() && member.active_since(id).is_none();
    // The leader's ID is 0 while there is none.
    (member.raft().leader() == 0).then(|| {
        member.cluster().members.keys().filter(|id| is_missing(**id)).map(|id| format!("{id:x}")).collect()
    })
}

/// Turns a request below [`PREFIX`] into one for the JSON gateway. Returns the response instead if the
/// gateway is not needed.
pub(crate) fn translate(request: &mut Request<()>, context: Context<'_>) -> Option<Response<Bytes>> {
    if request.method() != Method::POST {
        return Some(not_allowed(&Method::POST));
    }
    if !request.headers().contains_key(CONSOLE_HEADER) {
        return Some(error(StatusCode::FORBIDDEN, "the header Cairn-Console is missing"));
    }
    let user = context.common_name.filter(|name| !name.is_empty() && is_direct(request, context));
    let path = request.uri().path().strip_prefix(PREFIX).unwrap_or_default();
    // `session` is no RPC. It returns the facts that the page needs when it starts.
    if path == "session" {
        let session = json!({
            "writes": context.writes,
            "certificate": user.unwrap_or_default(),
            "proxied": has_proxy_header(request) || request.headers().contains_key(AUTHORIZATION),
            "client_urls": context.client_urls,
            "is_replica": context.is_replica,
            "min_ttl": context.min_ttl,
            "outage": context.outage,
        });
        return Some(reply(StatusCode::OK, "application/json", session.to_string()));
    }
    let is_write = WRITE_PATHS.contains(&path);
    if is_write && !context.writes {
        return Some(error(
            StatusCode::FORBIDDEN,
            "the console is read-only; to allow changes, start the member with --enable-console-writes",
        ));
    }
    let is_served = is_write
        || api::Method::ALL
            .iter()
            .any(|one| one.is_console_read() && one.json_paths().first() == Some(&path));
    let Some(target) = format!("{}{path}", json::PREFIX).parse().ok().filter(|_| is_served) else {
        return Some(error(StatusCode::NOT_FOUND, "Not Found"));
    };
    *request.uri_mut() = target;
    request.headers_mut().remove(AUTHORIZATION);
    if user.is_some() {
        // This marker makes the gateway authenticate the request by the connection's certificate.
        request.extensions_mut().insert(CertificateIsUser);
    }
    None
}

/// Whether a request that [`translate`] has rewritten is for the `Log` RPC.
pub(crate) fn is_for_log(request: &Request<()>) -> bool {
    request.uri().path().strip_prefix(json::PREFIX) == api::Method::Log.json_paths().first().copied()
}

/// Whether the connection appears to come directly from the browser. Only then does its certificate identify
/// the user, because a proxy's certificate must not sign in all of the proxy's clients. Browsers offer HTTP/2
/// over TLS. A proxy that offers HTTP/2 too, and adds no header, is mistaken for a browser. That opens no new
/// access: such a proxy could also forward gRPC calls, which are authenticated by its certificate anyway.
fn is_direct(request: &Request<()>, context: Context<'_>) -> bool {
    (request.version() == Version::HTTP_2 || context.is_downgraded) && !has_proxy_header(request)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    const READ_ONLY: Context<'_> = Context {
        writes: false,
        common_name: Some("ann"),
        is_downgraded: false,
        client_urls: &[],
        is_replica: false,
        min_ttl: 2,
        outage: None,
    };

    fn post(path: &str) -> http::request::Builder {
        Request::post(format!("{PREFIX}{path}")).version(Version::HTTP_2).header(CONSOLE_HEADER, "1")
    }

    fn status(request: http::request::Builder, context: Context<'_>) -> Option<u16> {
        translate(&mut request.body(()).unwrap(), context).map(|response| response.status().as_u16())
    }

    #[test]
    fn only_reads_pass_unless_writes_are_enabled() {
        let writable = Context { writes: true, ..READ_ONLY };
        assert_eq!(status(post("inspect/usage"), READ_ONLY), None);
        assert_eq!(status(post("inspect/overview"), READ_ONLY), None);
        for path in ["kv/txn", "lease/grant", "lease/revoke"] {
            assert_eq!(status(post(path), READ_ONLY), Some(403));
            assert_eq!(status(post(path), writable), None);
        }
        for path in ["kv/put", "inspect/backup", "auth/disable", "cluster/member/remove", "kv/range/", ""] {
            assert_eq!(status(post(path), writable), Some(404), "{path}");
        }
        assert_eq!(status(Request::post("/console/api/kv/range"), writable), Some(403));
        assert_eq!(status(post("kv/range").method(Method::OPTIONS), writable), Some(405));
    }

    #[test]
    fn a_certificate_counts_only_on_a_direct_connection() {
        let counts = |request: http::request::Builder| {
            let mut request = request.header(AUTHORIZATION, "Basic YTpi").body(()).unwrap();
            assert!(translate(&mut request, READ_ONLY).is_none());
            assert!(request.uri() == "/v3/kv/range" && !request.headers().contains_key(AUTHORIZATION));
            request.extensions().get::<CertificateIsUser>().is_some()
        };
        assert!(counts(post("kv/range")));
        assert!(!counts(post("kv/range").version(Version::HTTP_11)));
        assert!(!counts(post("kv/range").header("x-forwarded-for", "10.0.0.7")));
    }
}
