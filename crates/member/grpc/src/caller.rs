//! The facts about a call that follow from its metadata and its connection. They are computed once, and
//! shared by all calls with the same metadata on one connection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use admission::Connection;
use api::Method;
use http::header::USER_AGENT;
use http::{Extensions, HeaderMap, HeaderName, HeaderValue};
use server::OpenConnection;
use service::Credentials;
use transport::calls::{self, CallCounters};

use crate::access::{self, ClientAddress, ClientCertificate};
use crate::leader;
use crate::messages::WantsPreviews;
use crate::services::Handlers;

/// The header in which a proxy names its client.
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

pub(crate) struct Caller {
    pub(crate) handlers: Arc<Handlers>,
    pub(crate) method: Method,
    pub(crate) counters: CallCounters,
    pub(crate) credentials: Credentials,
    pub(crate) requires_leader: bool,
    /// Whether the header `client-api-version` is absent or valid text.
    pub(crate) has_valid_version: bool,
    /// `grpc-encoding`.
    pub(crate) encoding: Option<HeaderValue>,
    /// Whether the client both compresses its requests with gzip and accepts responses in gzip.
    pub(crate) wants_gzip: bool,
    pub(crate) wants_previews: bool,
    /// Whether a long response whose read fails midway is completed with padding. etcd's Go client needs
    /// that: it ignores the status after an incomplete message, but discards a complete message if its unary
    /// call fails. Other clients get no padding, since they may deliver a message before they read the
    /// status.
    pub(crate) wants_padding: bool,
    /// Whether the client asks to read kept history, below its floor.
    pub(crate) wants_kept_history: bool,
    /// Whether a Status call asks the member to prove with a read round that it reaches a quorum.
    pub(crate) wants_confirmation: bool,
    /// Whether a Snapshot call accepts the data of a member that has diverged from the majority.
    pub(crate) accepts_differing_data: bool,
    /// Whether the method belongs to the Inspect service.
    pub(crate) is_inspection: bool,
    /// The connection's account in the budget.
    pub(crate) connection: Connection,
    /// The connection as `cairn clients` lists it.
    pub(crate) listed: Option<Arc<OpenConnection>>,
    /// Whether [`Caller::identify`] has already recorded this caller's user in `listed`.
    is_identified: AtomicBool,
    pub(crate) remote: Option<SocketAddr>,
    pub(crate) common_name: Option<String>,
    pub(crate) user_agent: Option<HeaderValue>,
    pub(crate) forwarded_for: Option<HeaderValue>,
}

impl Caller {
    /// Parses the metadata in `headers`. `extensions` describe the client's connection.
    pub(crate) fn new(
        handlers: &Arc<Handlers>,
        method: Method,
        headers: &HeaderMap,
        extensions: &Extensions,
    ) -> Caller {
        let remote = extensions.get::<ClientAddress>().map(|client| client.0);
        let mut counters = handlers.metrics.of(method.path(), headers);
        (counters.remote, counters.slow) = (remote, handlers.member.config().warning_request);
        let names_gzip = |value: &HeaderValue| {
            value.as_bytes().split(|&byte| byte == b',').any(|one| one.trim_ascii() == b"gzip")
        };
        let wants_gzip = ["grpc-encoding", "grpc-accept-encoding"]
            .iter()
            .all(|&name| headers.get_all(name).iter().any(names_gzip));
        let is_go = |agent: &HeaderValue| agent.to_str().is_ok_and(|agent| agent.contains("grpc-go/"));
        let listed = extensions.get::<Arc<OpenConnection>>().cloned();
        if let Some(listed) = &listed {
            // Only the user agent is known yet. The user follows after authentication.
            listed.identify("", headers.get(USER_AGENT).map_or(&[], HeaderValue::as_bytes));
        }
        Caller {
            listed,
            is_identified: AtomicBool::new(false),
            // `Slow` is one of the methods of the Inspect service.
            is_inspection: method.service() == Method::Slow.service(),
            // The user agent alone does not prove etcd's Go client: a proxy written in Go has it too, and the
            // JSON gateway passes on any user agent.
            wants_padding: headers.get(USER_AGENT).is_some_and(is_go)
                && headers.contains_key("client-api-version")
                && !headers.contains_key("grpcgateway-accept"),
            wants_gzip,
            handlers: Arc::clone(handlers),
            method,
            counters,
            credentials: access::credentials(headers, extensions),
            requires_leader: leader::is_required(headers),
            has_valid_version: calls::version_is_text(headers),
            encoding: headers.get("grpc-encoding").cloned(),
            wants_previews: wants_gzip || extensions.get::<WantsPreviews>().is_some(),
            wants_kept_history: headers.contains_key(api::tenants::KEPT_HISTORY_HEADER),
            wants_confirmation: method == Method::Status && headers.contains_key(api::confirmation::HEADER),
            accepts_differing_data: method == Method::Snapshot
                && headers.contains_key(api::DIFFERING_DATA_HEADER),
            connection: extensions.get().cloned().unwrap_or_else(|| Connection::new(String::new())),
            remote,
            common_name: extensions.get().map(|client: &ClientCertificate| client.common_name.clone()),
            user_agent: headers.get(USER_AGENT).cloned(),
            forwarded_for: headers.get(FORWARDED_FOR).cloned(),
        }
    }

    /// Shows `user` for this connection in `cairn clients`, unless `user` is empty. The credentials always
    /// mean the same user, so this is done only once.
    pub(crate) fn identify(&self, user: &str) {
        if !user.is_empty()
            && !self.is_identified.swap(true, Ordering::Relaxed)
            && let Some(listed) = &self.listed
        {
            listed.identify(user, self.user_agent.as_ref().map_or(&[], HeaderValue::as_bytes));
        }
    }
}
