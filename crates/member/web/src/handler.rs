//! Routes the requests of a member's client ports to gRPC, to the JSON gateway or to a page, after checking
//! their host and origin.

use std::any::Any;
use std::collections::BTreeSet;
use std::sync::Arc;

use admission::Budget;
use bytes::Bytes;
use go_compat::page;
use grpc::{ClientAddress, ClientCertificate, Services};
use http::{Extensions, Method, Request, Response, StatusCode};
use http_body_util::Full;
use server::{GateCause, Member, OpenConnection, REQUEST_OVERHEAD};
use tonic::body::Body;
use transport::{Client, GrpcRequest, OpenRequest, Reply, RequestBody, RequestHandler};

use crate::access::{self, Access};
use crate::console;
use crate::endpoints;
use crate::json::socket::{self, WebSocket};
use crate::json::{self, Json};
use crate::member_ports::Settings;
use crate::origins::{self, Origins};
use crate::probes::ProbeMetrics;

/// The request handler of a member. Cloning is cheap, and every connection has a clone.
#[derive(Clone)]
pub(crate) struct MemberHandler(Arc<Inner>, Pages);

struct Inner {
    member: Arc<Member>,
    services: Services,
    probe_metrics: ProbeMetrics,
    access: Access,
    origins: Origins,
    /// The JSON gateway, or None if it is disabled.
    json: Option<Json>,
    has_console: bool,
    console_writes: bool,
    json_cert_users: Vec<String>,
}

/// The pages of a port.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pages {
    All,
    /// Metrics and health, without checks of host and origin.
    Monitoring,
}

impl MemberHandler {
    /// Creates the handler for the client ports, whose numbers are `ports`.
    pub(crate) fn new(member: &Arc<Member>, settings: &Settings, ports: BTreeSet<u16>) -> Self {
        let limit = member.config().max_request_bytes.saturating_add(REQUEST_OVERHEAD);
        let inner = Inner {
            member: Arc::clone(member),
            services: Services::new(Arc::clone(member)),
            probe_metrics: ProbeMetrics::new(member.metrics().registry()),
            access: settings.access.clone(),
            origins: Origins::new(&settings.access, &member.config().duties.client_urls, ports),
            json: settings.json.then(|| Json::new(limit, member.memory().budget().clone())),
            has_console: settings.json && settings.console,
            console_writes: settings.console_writes,
            json_cert_users: settings.json_cert_users.clone(),
        };
        Self(Arc::new(inner), Pages::All)
    }

    /// A handler for a port that serves only metrics and health.
    pub(crate) fn for_monitoring(&self) -> Self {
        Self(Arc::clone(&self.0), Pages::Monitoring)
    }

    /// The gRPC services.
    pub(crate) fn services(&self) -> &Services {
        &self.0.services
    }

    /// Responds to a request that is not gRPC, if the client may send it. Moves the body out of `body` if the
    /// path needs it.
    async fn respond_to_http(
        &self,
        request: &mut Request<()>,
        body: &mut Option<RequestBody>,
        client: &Client,
    ) -> Response<Body> {
        let access = &self.0.access;
        // Rewrites the old prefix `/v3beta/` to `/v3/`.
        json::rename(request);
        // Without TLS, `Host` is checked against `--host-whitelist`. With TLS, the client's certificate is
        // checked instead.
        let refusal = if !client.is_secure {
            access.refuse(request)
        } else if self.is_certificate_login(request, client) {
            request.extensions_mut().insert(json::CertificateIsUser);
            None
        } else {
            self.refuse_common_name(request, client)
        };
        if let Some(refusal) = refusal.or_else(|| self.refuse_foreign_origin(request, client)) {
            return refusal.map(|text| Body::new(Full::new(text)));
        }
        if let Some(json) = &self.0.json
            && self.0.has_console
            && request.uri().path().starts_with(console::api::PREFIX)
        {
            let config = self.0.member.config();
            // `outage` has the IDs of the disconnected members while there is no leader.
            let outage = console::api::outage(&self.0.member);
            let context = console::api::Context {
                writes: self.0.console_writes,
                common_name: client.common_name.as_deref().filter(|_| config.client_cert_auth),
                is_downgraded: client.is_downgraded,
                client_urls: &config.duties.client_urls,
                is_replica: self.0.member.replication.is_replica(),
                min_ttl: config.min_lease_ttl(),
                outage: outage.as_deref(),
            };
            // These responses get no CORS headers, because no other origin may call the console's API.
            // `translate` either responds itself, or rewrites the request for the gateway. If the console has
            // requested the list of recent changes, `with_commands` adds to each change the command that
            // undoes it.
            return match console::api::translate(request, context) {
                Some(response) => response.map(|text| Body::new(Full::new(text))),
                None if console::api::is_for_log(request) => {
                    console::undo::with_commands(json.respond(&self.0.services, request, body).await).await
                }
                None => json.respond(&self.0.services, request, body).await,
            };
        }
        let json = self.0.json.as_ref().filter(|_| request.uri().path().starts_with(json::PREFIX));
        if json.is_some()
            && let Err(error) = self.wait_for_cluster().await
        {
            let refusal = page::error(StatusCode::SERVICE_UNAVAILABLE, error.message());
            return refusal.map(|text| Body::new(Full::new(text)));
        }
        // `to_clean_path` returns a redirect if the path has empty, `.` or `..` segments.
        let mut response = match (page::to_clean_path(request), json) {
            // A browser's preflight request.
            _ if request.method() == Method::OPTIONS => Response::new(Body::empty()),
            (Some(redirect), _) => redirect.map(|text| Body::new(Full::new(text))),
            (None, Some(_)) if socket::is_requested(request.headers()) => self.open_socket(request),
            (None, Some(json)) => json.respond(&self.0.services, request, body).await,
            (None, None) => match self.0.has_console.then(|| console::respond(request)).flatten() {
                Some(file) => file.map(|text| Body::new(Full::new(text))),
                None => endpoints::respond(&self.0.member, &self.0.probe_metrics, request).await,
            },
        };
        // gRPC paths get no CORS headers. After a successful preflight request, any page could send gRPC as
        // the user of the browser's certificate.
        let is_grpc_path = api::Method::from_path(request.uri().path()).is_some();
        if response.status() != StatusCode::SWITCHING_PROTOCOLS && !is_grpc_path {
            self.0.origins.set_headers(request, client, response.headers_mut());
        }
        response
    }

    /// Waits until the member accepts clients, but at most for the request timeout. While the body is unread,
    /// the member cannot notice that the client has disconnected. Without the timeout, an abandoned write
    /// would run whenever the cluster returns.
    async fn wait_for_cluster(&self) -> Result<(), api::Error> {
        let member = &self.0.member;
        tokio::select! {
            biased;
            () = member.takes_clients() => Ok(()),
            () = member.stopping() => Err(api::Error::Stopped),
            () = tokio::time::sleep(member.config().request_timeout()) => Err(api::Error::Timeout),
        }
    }

    /// Refuses an API request from a web page that is not admitted, and logs the page's origin. For preflight
    /// requests and for paths outside the API, the origin is logged but the request is served, since it
    /// changes nothing. The browser then hides the response from the page.
    fn refuse_foreign_origin(&self, request: &Request<()>, client: &Client) -> Option<Response<Bytes>> {
        let path = request.uri().path();
        let is_api = path.starts_with(json::PREFIX) || path.starts_with(console::api::PREFIX);
        if !is_api && !origins::is_browser(request.headers()) {
            return None;
        }
        let refusal = self.0.origins.admit(request, client, self.0.member.auth().is_enabled()).err()?;
        self.0.origins.log(request, refusal);
        (is_api && request.method() != Method::OPTIONS)
            .then(|| page::error(StatusCode::FORBIDDEN, refusal.message()))
    }

    /// Waits until the member's data differ from the majority's if `differs` is true, and otherwise until
    /// they do not.
    async fn wait_for_divergence(&self, differs: bool) {
        let mut reasons = self.0.member.gate().subscribe();
        // The wait cannot fail, because the gate lives as long as the member.
        let _ = reasons.wait_for(|reasons| reasons.contains_key(&GateCause::Differs) == differs).await;
    }

    /// Accepts a WebSocket, which is served by a task of its own.
    fn open_socket(&self, request: &mut Request<()>) -> Response<Body> {
        let in_flight = request.extensions_mut().remove::<Arc<OpenRequest>>();
        let (response, socket) = WebSocket::open(request);
        if let Some(socket) = socket {
            let handler = self.clone();
            tokio::spawn(async move {
                // Counts as a request until the socket is closed.
                let _in_flight = in_flight;
                let Some(json) = &handler.0.json else { return };
                tokio::select! {
                    () = socket.serve(json, &handler.0.services) => {}
                    () = handler.0.member.stopping() => {}
                }
            });
        }
        response
    }

    /// Whether `--json-cert-users` makes the client certificate the user of a request. That excludes
    /// browsers, which present their certificate for any page, and proxies, which present theirs for any
    /// client. If the request has a token, only the token counts, even an invalid one.
    fn is_certificate_login(&self, request: &Request<()>, client: &Client) -> bool {
        client
            .common_name
            .as_ref()
            .is_some_and(|name| !name.is_empty() && self.0.json_cert_users.contains(name))
            && request.uri().path().starts_with(json::PREFIX)
            && !access::is_from_browser(request)
            && !access::has_proxy_header(request)
            && !json::has_token(request.headers())
    }

    /// Refuses a JSON request that has no token, but a certificate that names a user. The gateway would
    /// ignore that name, because a request needs a token unless `is_certificate_login` accepts it.
    fn refuse_common_name(&self, request: &Request<()>, client: &Client) -> Option<Response<Bytes>> {
        let has_name = client.common_name.as_ref().is_some_and(|name| !name.is_empty());
        let path = request.uri().path();
        let is_name_ignored = self.0.json.is_some()
            && self.0.member.config().client_cert_auth
            && path.starts_with(json::PREFIX)
            && path != json::AUTHENTICATE
            && !json::has_token(request.headers())
            && self.0.member.auth().is_enabled();
        (has_name && is_name_ignored).then(|| {
            page::error(
                StatusCode::BAD_REQUEST,
                "CommonName of client sending a request against gateway will be ignored and not used as expected",
            )
        })
    }
}

impl RequestHandler for MemberHandler {
    fn call(
        &self,
        client: &Client,
        request: GrpcRequest,
    ) -> impl Future<Output = Reply> + Send + 'static + use<> {
        self.0.services.call_grpc(request, &|| client_extensions(client))
    }

    /// Lists the connection for `cairn clients`.
    fn connected(
        &self,
        client: &Client,
        certificate_expiry: Option<i64>,
    ) -> Option<Arc<dyn Any + Send + Sync>> {
        let member = &self.0.member;
        let certificate = client.common_name.as_deref().zip(certificate_expiry);
        (self.1 == Pages::All).then(|| {
            member.clients.add(client.connection.id(), client.remote, certificate, member.now()) as _
        })
    }

    fn budget(&self) -> Option<Budget> {
        Some(self.0.member.memory().budget().clone())
    }

    async fn takes_clients(&self) {
        self.0.member.takes_clients().await;
        self.wait_for_divergence(false).await;
    }

    /// Completes when the member's data differ from the majority's, so that its clients are disconnected. An
    /// error alone would not move a gRPC client to a member with the right data. Clients are not disconnected
    /// if the gate is closed because another cluster has replaced this one in a failover. No member could
    /// serve them then, and only an error message can show them the cause.
    async fn dismisses_clients(&self) {
        self.wait_for_divergence(true).await;
    }

    async fn page(
        &self,
        client: &Client,
        request: &mut Request<()>,
        body: &mut Option<RequestBody>,
    ) -> Response<Body> {
        request.extensions_mut().extend(client_extensions(client));
        match self.1 {
            Pages::All => self.respond_to_http(request, body, client).await,
            Pages::Monitoring => match page::to_clean_path(request) {
                Some(redirect) => redirect.map(|text| Body::new(Full::new(text))),
                None => {
                    endpoints::respond_to_monitoring(&self.0.member, &self.0.probe_metrics, request).await
                }
            },
        }
    }
}

/// Describes the client to the gRPC services: its connection, address and certificate. The certificate of a
/// JSON request is only logged, unless the request has [`json::CertificateIsUser`].
fn client_extensions(client: &Client) -> Extensions {
    let mut extensions = Extensions::new();
    extensions.insert(client.connection.clone());
    // `context` holds the connection's entry in the list for `cairn clients`, which `connected` has created.
    if let Some(Ok(open_connection)) = client.context.clone().map(Arc::downcast::<OpenConnection>) {
        extensions.insert(open_connection);
    }
    if let Some(remote) = client.remote {
        extensions.insert(ClientAddress(remote));
    }
    if let Some(common_name) = client.common_name.clone() {
        extensions.insert(ClientCertificate { common_name });
    }
    extensions
}
