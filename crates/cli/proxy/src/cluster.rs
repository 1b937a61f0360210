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

/// Answers `MemberList`.
pub(crate) struct Members {
    pub(crate) upstream: Upstream,
    /// `--advertise-client-url`; if it is empty, clients get the members.
    pub(crate) advertised: String,
    /// The registered proxies, with `--resolver-prefix`.
    pub(crate) registry: Option<Registry>,
}

impl Members {
    /// Asks the cluster in any case, since it checks the client's permission.
    pub(crate) async fn list(&self, metadata: &MetadataMap, question: Bytes) -> Result<Bytes, Status> {
        decode::<MemberListRequest>(question.clone())?;
        let answer = self.upstream.pass(Method::MemberList, metadata, question).await?;
        if self.advertised.is_empty() {
            return Ok(answer);
        }
        let header = decode::<MemberListResponse>(answer)?.header;
        let registered = match &self.registry {
            Some(registry) => registry.proxies(metadata).await,
            None => Vec::new(),
        };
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
