//! `--resolver-prefix`: registers the proxy for clients that use etcd's resolver for gRPC.
//!
//! An entry is a key `<prefix>/<address>` with a value for etcd's package `naming/endpoints`. Its lease is
//! renewed as long as the proxy runs, and revoked when the proxy stops.

use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::{LeaseRevokeRequest, PutRequest, RangeRequest, RangeResponse};
use api::key_range::prefix_end;
use bytes::Bytes;
use client::lease::Session;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tonic::metadata::MetadataMap;

use crate::upstream::Upstream;

/// The time between two attempts to register, as in etcd.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The timeout of a single call.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for removing the entry when the proxy stops. If that fails, the entry expires with its lease.
const UNREGISTER_TIMEOUT: Duration = Duration::from_secs(2);

/// The value of an entry.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    /// The operation in etcd's format, in which 0 adds the endpoint.
    #[serde(default)]
    op: u8,
    #[serde(default)]
    addr: String,
    /// A proxy stores [`About`] here, as JSON inside a string. Other programs may store any value.
    #[serde(default)]
    metadata: serde_json::Value,
}

/// What a proxy publishes about itself: the name of its machine.
#[derive(Default, Serialize, Deserialize)]
struct About {
    #[serde(default)]
    name: String,
}

/// The entries of all proxies.
#[derive(Clone)]
pub(crate) struct Registry {
    pub(crate) upstream: Upstream,
    pub(crate) prefix: String,
    /// This proxy's address.
    pub(crate) address: String,
    /// `--resolver-ttl`, in seconds.
    pub(crate) ttl: i64,
}

/// The name of this machine.
pub(crate) fn hostname() -> String {
    let name = platform::hostname();
    if name.is_empty() { std::env::var("HOSTNAME").unwrap_or_default() } else { name }
}

fn entry(address: &str, name: String) -> String {
    let about = serde_json::to_string(&About { name }).unwrap_or_default();
    let entry = Entry { op: 0, addr: address.to_owned(), metadata: about.into() };
    serde_json::to_string(&entry).unwrap_or_default()
}

/// The name and the address in an entry.
fn read(value: &[u8]) -> Option<(String, String)> {
    let entry: Entry = serde_json::from_slice(value).ok()?;
    let about: About =
        entry.metadata.as_str().and_then(|about| serde_json::from_str(about).ok()).unwrap_or_default();
    Some((about.name, entry.addr))
}

impl Registry {
    fn entries_prefix(&self) -> Bytes {
        format!("{}/", self.prefix).into()
    }

    /// The names and addresses of all registered proxies. They are read with a client's gRPC `metadata`,
    /// which has its credentials. Empty if that read fails.
    pub(crate) async fn proxies(&self, metadata: &MetadataMap) -> Vec<(String, String)> {
        let key = self.entries_prefix();
        let range_end = prefix_end(&key);
        let request = RangeRequest { key, range_end, serializable: true, ..RangeRequest::default() };
        let encoded_request = request.encode_to_vec().into();
        let response = self.upstream.forward_with_keys::<RangeRequest>(metadata, encoded_request).await;
        let found =
            response.ok().and_then(|response| RangeResponse::decode(response).ok()).unwrap_or_default();
        found.kvs.iter().filter_map(|pair| read(&pair.value)).collect()
    }

    /// Keeps the proxy registered until `stopping` completes. Registers it again whenever its lease has
    /// expired.
    pub(crate) async fn keep(self: Arc<Registry>, stopping: impl Future<Output = ()>) {
        let mut stopping = std::pin::pin!(stopping);
        loop {
            let registered = tokio::select! {
                registered = self.register() => registered,
                () = &mut stopping => return,
            };
            match registered {
                Ok(mut session) => {
                    tracing::info!(
                        addr = self.address,
                        "lease-ttl" = self.ttl,
                        "registered session with lease"
                    );
                    tokio::select! {
                        () = session.ended() => {
                            tracing::warn!("session expired; possible network partition or server restart");
                        }
                        () = &mut stopping => return self.leave(session.lease).await,
                    }
                }
                Err(error) => {
                    tracing::warn!(error, "failed to create a session");
                    tokio::select! {
                        () = sleep(RETRY_INTERVAL) => {}
                        () = &mut stopping => return,
                    }
                }
            }
        }
    }

    async fn register(&self) -> Result<Session, String> {
        let client = &self.upstream.client;
        // A session is a lease that is renewed in the background.
        let session = Session::start(client, self.ttl).await.map_err(|error| error.to_string())?;
        let mut key = Bytes::from(format!("{}/{}", self.prefix, self.address));
        self.upstream.namespace.add_prefix(&mut key);
        let value = entry(&self.address, hostname()).into();
        let put = PutRequest { key, value, lease: session.lease, ..PutRequest::default() };
        match client.call(put, Some(Instant::now() + CALL_TIMEOUT)).await {
            Ok(_) => Ok(session),
            Err(error) => {
                self.leave(session.lease).await;
                Err(error.to_string())
            }
        }
    }

    /// Revokes the lease, which deletes the entry.
    async fn leave(&self, lease: i64) {
        let revoke = LeaseRevokeRequest { id: lease };
        if let Err(error) = self.upstream.client.call(revoke, Some(Instant::now() + UNREGISTER_TIMEOUT)).await
        {
            tracing::warn!(%error, "failed to deregister the proxy; its registration remains until its lease expires");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_those_of_etcds_resolver() {
        let text = entry("127.0.0.1:23790", "host".to_owned());
        assert_eq!(text, r#"{"Op":0,"Addr":"127.0.0.1:23790","Metadata":"{\"name\":\"host\"}"}"#);
        assert_eq!(read(text.as_bytes()), Some(("host".to_owned(), "127.0.0.1:23790".to_owned())));
        let bare = br#"{"Op":0,"Addr":"a:1","Metadata":null}"#;
        assert_eq!(read(bare), Some((String::new(), "a:1".to_owned())));
        assert_eq!(read(b"x"), None);
    }
}
