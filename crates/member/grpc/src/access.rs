//! The credentials of a call, from its metadata and its connection.

use std::net::SocketAddr;

use http::header::AUTHORIZATION;
use http::{Extensions, HeaderMap, HeaderName};
use service::Credentials;

/// The name in a client's certificate, which the handshake has verified. The crate `web` puts it among the
/// extensions of the client's requests. It identifies a user only with `--client-cert-auth`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientCertificate {
    /// The subject's common name; empty if it has none.
    pub common_name: String,
}

/// The client's address. The crate `web` puts it among the extensions of the client's requests, except on a
/// Unix socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientAddress(pub SocketAddr);

/// The headers that hold a token: the Go client's, and the JSON gateway's.
const TOKENS: [HeaderName; 2] = [HeaderName::from_static("token"), AUTHORIZATION];

/// Marks a call that came through a JSON gateway: its certificate is the gateway's, not the client's.
const GATEWAY: HeaderName = HeaderName::from_static("grpcgateway-accept");

/// Extracts the token and the certificate's common name of a call.
pub(crate) fn credentials(headers: &HeaderMap, extensions: &Extensions) -> Credentials {
    let token = TOKENS.iter().find_map(|name| headers.get(name)).map(|value| {
        // A value that is not valid text counts as an invalid token, not as a missing one.
        let token = value.to_str().unwrap_or_default();
        token.strip_prefix("Bearer ").unwrap_or(token).to_owned()
    });
    let certificate = extensions.get::<ClientCertificate>().filter(|_| !headers.contains_key(GATEWAY));
    Credentials { token, common_name: certificate.map(|certificate| certificate.common_name.clone()) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(name, value)| (name.parse::<HeaderName>().unwrap(), value.parse().unwrap()))
            .collect()
    }

    #[test]
    fn a_token_is_found_in_both_headers() {
        let token = |pairs| credentials(&headers(pairs), &Extensions::new()).token;
        assert_eq!(token(&[("token", "a.1")]).as_deref(), Some("a.1"));
        assert_eq!(token(&[("authorization", "a.1")]).as_deref(), Some("a.1"));
        assert_eq!(token(&[("authorization", "Bearer a.1")]).as_deref(), Some("a.1"));
        assert_eq!(token(&[("authorization", "b.2"), ("token", "a.1")]).as_deref(), Some("a.1"));
        assert_eq!(token(&[("token", "")]).as_deref(), Some(""), "an empty token is invalid, not missing");
        assert_eq!(token(&[]), None);
    }

    #[test]
    fn the_gateways_certificate_is_not_its_clients() {
        let mut extensions = Extensions::new();
        extensions.insert(ClientCertificate { common_name: "ann".into() });
        let name = |pairs| credentials(&headers(pairs), &extensions).common_name;
        assert_eq!(name(&[]).as_deref(), Some("ann"));
        assert_eq!(name(&[("grpcgateway-accept", "*/*")]), None);
    }
}
