//! Reloads the member's certificates, and reports on them. The reports describe the certificates that
//! handshakes use. After a failed reload, the certificates in use differ from those in the files.

use std::collections::{BTreeMap, BTreeSet};

use api::access::Certificate;
use api::cairnpb::{CertificateExpiry, Certificates};

use crate::member::Member;
use crate::{AuthToken, Config};

/// Loads the TLS files that have changed, as a handshake would.
pub(crate) async fn reload(member: &Member) {
    for (port, server) in &member.config().certificates {
        server.reload().await;
        if *port == "peer" {
            member.config().peer_tls.reload().await;
        }
    }
}

/// The error of a revocation list that the member has never been able to read. The member is not ready while
/// there is such an error, so that a rollout stops at this member.
///
/// A list that breaks later does not count: that can happen to all members at once, and their open
/// connections still work.
pub async fn unread_revocation_list(member: &Member) -> Option<String> {
    for (port, server) in &member.config().certificates {
        if let Some(why) = server.unread_list().await {
            return Some(format!("cannot read --{port}-crl-file: {why}"));
        }
    }
    None
}

/// A warning, with its remedy, for each private key in use that an attacker could recover from the signatures
/// that the key makes.
pub fn unsafe_keys(config: &Config) -> BTreeSet<String> {
    let of_tokens = match &config.auth_token {
        AuthToken::Jwt(jwt) => jwt.weakness().map(|why| format!("the key of --auth-token: {why}")),
        _ => None,
    };
    let of_ports = config.certificates.iter().filter_map(|(_, server)| server.weakness());
    of_ports.chain(config.peer_tls.weakness()).chain(of_tokens).collect()
}

/// How the member's own peer port would classify the member's certificate: as a peer's, as a client's, or as
/// no proof at all.
pub(crate) fn own(member: &Member) -> Certificate {
    let config = member.config();
    let cluster = member.cluster();
    let is_secure = |url: &String| url.starts_with("https:") || url.starts_with("unixs:");
    // The member presents its certificate to all peers only if all peer URLs use TLS.
    let is_presented = cluster.members.values().flat_map(|one| &one.peer_urls).all(is_secure);
    let port = config.certificates.iter().find(|(port, _)| is_presented && *port == "peer");
    match port.and_then(|(_, port)| port.would_prove_peer(&config.peer_tls, config.client_tls.as_ref())) {
        None => Certificate::None,
        Some(false) => Certificate::Client,
        Some(true) => Certificate::Peer,
    }
}

/// Reports the expiry times and the failures of the certificates, as of the last reload.
pub fn certificates(member: &Member) -> Certificates {
    let config = member.config();
    let now = backup::unix_time();
    let mut times = BTreeMap::new();
    let mut failures = BTreeSet::new();
    for (port, server) in &config.certificates {
        // The peer port also has a client certificate, with which this member connects to its peers.
        let client = (*port == "peer").then_some(&config.peer_tls);
        failures.extend(server.failures().into_iter().chain(client.and_then(tls::Client::failure)));
        for one in
            server.expiries(now).into_iter().chain(client.iter().flat_map(|client| client.expiries(now)))
        {
            let time = times.entry(format!("{port} {one}")).or_insert(one.time);
            *time = one.time.min(*time);
        }
    }
    let expiries = times.into_iter().map(|(description, time)| CertificateExpiry { description, time });
    let revoked = config
        .certificates
        .iter()
        .find(|(port, _)| *port == "client")
        .map(|(_, server)| server.revoked() as u64);
    Certificates { revoked, expiries: expiries.collect(), failures: failures.into_iter().collect() }
}
