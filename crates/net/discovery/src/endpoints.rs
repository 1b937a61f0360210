//! Finds the client URLs of a cluster in SRV records.

use dns::Service;

use crate::Resolver;

/// An endpoint from an SRV record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientEndpoint {
    /// Its URL.
    pub url: String,
    /// Its record.
    pub record: Service,
}

/// Both SRV lookups for the clients of a domain have failed. The message is that of etcd's client.
#[derive(Debug, thiserror::Error)]
#[error("dns lookup errors: {https} and {http}")]
pub struct LookupError {
    https: dns::Failure,
    http: dns::Failure,
}

/// The client URLs of `domain`, from the services `_etcd-client-ssl._tcp` and `_etcd-client._tcp`. A nonempty
/// `suffix` is appended to each service name after a hyphen, as in `_etcd-client-SUFFIX._tcp`.
///
/// # Errors
/// Neither service has records.
pub async fn client_endpoints(
    resolver: &Resolver,
    domain: &str,
    suffix: &str,
) -> Result<Vec<ClientEndpoint>, LookupError> {
    let suffix = if suffix.is_empty() { String::new() } else { format!("-{suffix}") };
    let mut found = Vec::new();
    let mut errors = Vec::new();
    for (scheme, service) in [("https", "etcd-client-ssl"), ("http", "etcd-client")] {
        match resolver.srv(&format!("_{service}{suffix}._tcp.{domain}")).await {
            Ok(records) => found.extend(records.into_iter().map(|record| {
                let host = record.host();
                let host = if host.contains(':') { format!("[{host}]") } else { host };
                ClientEndpoint { url: format!("{scheme}://{host}:{}", record.port), record }
            })),
            Err(failure) => errors.push(failure),
        }
    }
    match <[_; 2]>::try_from(errors) {
        Ok([https, http]) => Err(LookupError { https, http }),
        _ => Ok(found),
    }
}
