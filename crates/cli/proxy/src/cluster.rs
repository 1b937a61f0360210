//! `MemberList`: returns the proxies in place of the members, so that clients stay with them.

use api::Method;
use api::etcdserverpb::{Member, MemberListRequest, MemberListResponse};
use bytes::Bytes;
use prost::Message as _;
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::namespace::decode;
use crate::register::{self, Registry};
use crate::upstream::Upstream;

/// Serves `MemberList`.
pub(crate) struct Members {
    pub(crate) upstream: Upstream,
    /// This proxy's `--advertise-client-url`. If it is empty, clients get the cluster's real member list.
    pub(crate) advertised: String,
    /// The proxies that have registered under `--resolver-prefix`. `None` without that flag.
    pub(crate) registry: Option<Registry>,
}

impl Members {
    /// Lists the proxies as members. The request is forwarded in any case, since the cluster checks the
    /// client's permission.
    pub(crate) async fn list(&self, metadata: &MetadataMap, request: Bytes) -> Result<Bytes, Status> {
        // The request is decoded only to reject a malformed one.
        decode::<MemberListRequest>(request.clone())?;
        let response = self.upstream.pass(Method::MemberList, metadata, request).await?;
        if self.advertised.is_empty() {
            return Ok(response);
        }
        let header = decode::<MemberListResponse>(response)?.header;
        let registered = match &self.registry {
            Some(registry) => registry.proxies(metadata).await,
            None => Vec::new(),
        };
        // If no proxy is registered, this proxy lists only itself.
        let own = || vec![(register::hostname(), self.advertised.clone())];
        let proxies = if registered.is_empty() { own() } else { registered };
        let members = proxies.into_iter().map(|(name, url)| Member {
            name,
            client_ur_ls: vec![url],
            ..Member::default()
        });
        let list = MemberListResponse { header, members: members.collect() };
        Ok(list.encode_to_vec().into())
    }
}
