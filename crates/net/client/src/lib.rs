//! A gRPC client of a cluster. It uses any endpoint that responds, and retries requests if that is safe.
//!
//! `etcdctl` sends its own requests ([`Client::call`], [`Client::open`]), a proxy forwards those of its
//! clients ([`Client::forward`], [`Client::forward_stream`]). For all of them, `attempts` chooses the
//! endpoint and decides whether to retry. Error messages copy those of etcd's Go client, since scripts parse
//! them.
//!
//! A connection is *greeted* once the server's first HTTP/2 frame has arrived, and only then gets requests. A
//! connection that has failed is *retired*: it gets no new requests, and the pool replaces it.
//!
//! Only encoding and decoding are generic. The calls work on bytes and return boxed futures, because the body
//! of an `async fn` is compiled again in every crate that awaits it.
//!
//! | module | contents |
//! |---|---|
//! | `settings` | endpoints, TLS, user, limits |
//! | `endpoint`, `connection`, `pool` | connections to all endpoints, which are used in turn |
//! | `attempts` | which endpoint gets a call or a stream, and whether it is retried |
//! | `forward` | calls that a proxy forwards for its clients |
//! | `watch`, `lease` | watches and leases that outlive their connections |
//! | `web` | requests over HTTP/1 |
//! | `explain` | a human-readable diagnosis of an endpoint |
#![forbid(unsafe_code)]

mod attempts;
mod connection;
mod endpoint;
mod explain;
mod forward;
pub mod lease;
mod pool;
mod raw;
mod settings;
pub mod watch;
pub mod web;

use std::fmt;
use std::marker::PhantomData;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use api::etcdserverpb::{AuthenticateRequest, AuthenticateResponse, MemberListRequest};
use api::{Method, UnaryRequest};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _};
use http::uri::PathAndQuery;
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::client::Grpc;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

use attempts::{ATTEMPTS, Attempts, Repeat};
use connection::Connection;
use endpoint::Endpoint;
pub use explain::{explain, is_listening};
use pool::Pool;
pub use raw::Raw;
pub use settings::{FailedAttempt, Settings};

/// Why a request failed.
#[derive(Clone, Debug)]
pub enum Error {
    /// The deadline has passed.
    Late,
    /// The request was refused, or the connection failed.
    Refused(Status),
    /// The settings are invalid.
    Settings(String),
}

impl Error {
    /// Whether the server has returned this error of etcd.
    pub fn is(&self, error: api::Error) -> bool {
        matches!(self, Error::Refused(status) if status.message() == error.message())
    }

    /// Whether the server was unavailable or too slow, so that another server might succeed.
    pub fn is_unavailable(&self) -> bool {
        match self {
            Error::Late => true,
            Error::Refused(status) => status.code() == Code::Unavailable,
            Error::Settings(_) => false,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Late => f.write_str("context deadline exceeded"),
            Error::Refused(status) if is_known(status.message()) => f.write_str(status.message()),
            Error::Refused(status) => f.write_str(&rpc_message(status)),
            Error::Settings(message) => f.write_str(message),
        }
    }
}

/// Whether `text` is the message of one of etcd's own errors. Go's client prints those without the gRPC code.
pub fn is_known(text: &str) -> bool {
    api::Error::ALL.iter().any(|error| error.message() == text)
}

/// The text of a status in Go's gRPC.
fn rpc_message(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}

/// A client. Clones share their connections.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

struct Inner {
    settings: Settings,
    /// Replaced when the endpoints change.
    pool: RwLock<Arc<Pool>>,
    token: Mutex<Option<MetadataValue<Ascii>>>,
}

impl Client {
    /// Begins to connect to all endpoints, and logs in if there is a user.
    ///
    /// # Errors
    /// The settings are invalid, or the login fails.
    pub async fn connect(settings: &Settings) -> Result<Client, Error> {
        let token = (!settings.token.is_empty()).then(|| settings.token.parse()).transpose();
        let pool = RwLock::new(Arc::new(Pool::start(settings)?));
        let token = token.map_err(|_| {
            Error::Settings(
                "the auth token contains characters that are not allowed in a gRPC header".to_owned(),
            )
        })?;
        let inner = Inner { settings: settings.clone(), pool, token: Mutex::new(token) };
        let client = Client { inner: Arc::new(inner) };
        client.log_in(Some(Instant::now() + settings.dial_timeout)).await?;
        Ok(client)
    }

    fn pool(&self) -> Arc<Pool> {
        Arc::clone(&self.inner.pool.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// The current endpoints.
    pub fn endpoints(&self) -> Vec<String> {
        self.pool().names().to_vec()
    }

    /// When the certificate of the first endpoint expires, in seconds since 1970; `None` without TLS or if
    /// the endpoint cannot be reached.
    pub async fn certificate_end(&self) -> Option<i64> {
        Endpoint::parse(self.endpoints().first()?).certificate_end(&self.inner.settings).await
    }

    /// Replaces the endpoints by the client URLs of the cluster's members, without learners. Calls under way
    /// are not affected.
    ///
    /// # Errors
    /// The cluster does not respond.
    pub async fn sync_endpoints(&self, until: Option<Instant>) -> Result<(), Error> {
        let list = self.call(MemberListRequest { linearizable: true }, until).await?;
        // A member has no name until it has started.
        let started = list.members.into_iter().filter(|member| !member.name.is_empty() && !member.is_learner);
        let endpoints: Vec<String> = started.flat_map(|member| member.client_ur_ls).collect();
        if endpoints.is_empty() || endpoints == self.endpoints() {
            return Ok(());
        }
        let pool = Pool::start(&Settings { endpoints, ..self.inner.settings.clone() })?;
        *self.inner.pool.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(pool);
        Ok(())
    }

    /// Whether the client gets its tokens by logging in.
    fn has_password(&self) -> bool {
        let settings = &self.inner.settings;
        settings.token.is_empty() && !settings.user.is_empty() && !settings.password.is_empty()
    }

    /// Gets a token for the user, from any endpoint.
    fn log_in(&self, until: Option<Instant>) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            if !self.has_password() {
                return Ok(());
            }
            let mut attempts = Attempts::new(self, Method::Authenticate, Repeat::OncePerEndpoint, until);
            attempts.run(|connection| self.log_in_at(connection, until)).await
        })
    }

    async fn log_in_at(&self, connection: Connection, until: Option<Instant>) -> Result<(), Status> {
        let settings = &self.inner.settings;
        let message =
            AuthenticateRequest { name: settings.user.clone(), password: settings.password.clone() };
        let result =
            self.call_at(connection, Method::Authenticate, message.encode_to_vec().into(), until).await;
        let response: AuthenticateResponse = match result {
            Err(status) if status.message() == api::Error::AuthNotEnabled.message() => return Ok(()),
            response => decode(response?.into_inner())?,
        };
        let token = response.token.parse().map_err(|_| {
            Status::unknown("the auth token contains characters that are not allowed in a gRPC header")
        })?;
        *self.inner.token.lock().unwrap_or_else(PoisonError::into_inner) = Some(token);
        Ok(())
    }

    /// Sends a request to any endpoint. `until` is the deadline. Without a deadline, the call waits until
    /// some endpoint is connected.
    ///
    /// # Errors
    /// The deadline has passed, or the cluster refuses the request.
    pub async fn call<Q: UnaryRequest>(
        &self,
        message: Q,
        until: Option<Instant>,
    ) -> Result<Q::Response, Error> {
        self.call_bytes(Q::METHOD, message.encode_to_vec().into(), until).await
    }

    /// Sends a request that is already encoded, and is otherwise like [`Client::call`].
    ///
    /// # Errors
    /// The same as for [`Client::call`].
    pub async fn call_bytes<A: Message + Default>(
        &self,
        method: Method,
        message: Bytes,
        until: Option<Instant>,
    ) -> Result<A, Error> {
        let response = self.call_encoded(method, message, Repeat::of(method), until).await?;
        decode(response.into_inner()).map_err(Error::Refused)
    }

    /// Sends a write that does no harm if it is executed twice, even much later. It has no deadline, and is
    /// retried if its outcome is unknown.
    ///
    /// # Errors
    /// The same as for [`Client::call`].
    pub async fn call_idempotent<Q: UnaryRequest>(&self, message: Q) -> Result<Q::Response, Error> {
        let response = self
            .call_encoded(Q::METHOD, message.encode_to_vec().into(), Repeat::OncePerEndpoint, None)
            .await?;
        decode(response.into_inner()).map_err(Error::Refused)
    }

    /// Sends a request like [`Client::call`], and returns the response with its gRPC metadata.
    ///
    /// # Errors
    /// The same as for [`Client::call`].
    pub async fn call_with_metadata<Q: UnaryRequest>(
        &self,
        message: Q,
        until: Option<Instant>,
    ) -> Result<Response<Q::Response>, Error> {
        let (metadata, response, extensions) = self
            .call_encoded(Q::METHOD, message.encode_to_vec().into(), Repeat::of(Q::METHOD), until)
            .await?
            .into_parts();
        let response = decode(response).map_err(Error::Refused)?;
        Ok(Response::from_parts(metadata, response, extensions))
    }

    fn call_encoded(
        &self,
        method: Method,
        message: Bytes,
        repeat: Repeat,
        until: Option<Instant>,
    ) -> BoxFuture<'_, Result<Response<Bytes>, Error>> {
        const NEED_LOGIN: [api::Error; 2] = [api::Error::InvalidAuthToken, api::Error::UserEmpty];
        Box::pin(async move {
            let mut attempts = Attempts::new(self, method, repeat, until);
            // This range only counts the retries that are left.
            let mut retries = 1..ATTEMPTS;
            // Two kinds of auth error are retried. `AuthOldRevision` means that users or roles changed after
            // the request was authenticated, which also happens to clients with a certificate. An invalid or
            // missing token is retried if a new login can replace it. Neither is retried with a token from
            // the settings, which cannot be renewed.
            let is_stale = |error: &Error| {
                self.inner.settings.token.is_empty() && error.is(api::Error::AuthOldRevision)
                    || self.has_password() && NEED_LOGIN.iter().any(|known| error.is(*known))
            };
            loop {
                let result =
                    attempts.run(|connection| self.call_at(connection, method, message.clone(), until)).await;
                if !result.as_ref().is_err_and(is_stale) || retries.next().is_none() {
                    return result;
                }
                if self.has_password() {
                    self.log_in(until).await?;
                }
            }
        })
    }

    async fn call_at(
        &self,
        connection: Connection,
        method: Method,
        message: Bytes,
        until: Option<Instant>,
    ) -> Result<Response<Bytes>, Status> {
        let mut request = self.request(message);
        if method == Method::Status && self.inner.settings.confirms_status {
            request.metadata_mut().insert(api::confirmation::HEADER, MetadataValue::from_static("true"));
        }
        if let Some(until) = until {
            request.set_timeout(until.saturating_duration_since(Instant::now()));
        }
        self.grpc(&connection).await?.unary(request, path(method), Raw).await
    }

    /// Opens a stream of requests and responses.
    ///
    /// # Errors
    /// The same as for [`Client::call`]. A stream that breaks later is not opened again.
    pub async fn open<Q: Message, A: Message + Default>(
        &self,
        method: Method,
        requests: impl Stream<Item = Q> + Send + 'static,
        needs_leader: bool,
    ) -> Result<Responses<A>, Error> {
        let requests = requests.map(|message| Bytes::from(message.encode_to_vec())).boxed();
        let (connection, responses) = self.open_encoded(method, requests, needs_leader).await?;
        Ok(Responses { connection, responses, kind: PhantomData })
    }

    fn open_encoded(
        &self,
        method: Method,
        requests: BoxStream<'static, Bytes>,
        needs_leader: bool,
    ) -> BoxFuture<'_, Result<(Connection, Streaming<Bytes>), Error>> {
        let attempt = move |connection: Connection, requests| async move {
            let responses = self.open_at(connection.clone(), method, requests, needs_leader).await?;
            Ok((connection, responses))
        };
        // Opening a stream changes no data, so it is safe to retry.
        let mut attempts = Attempts::new(self, method, Repeat::OncePerEndpoint, None);
        Box::pin(async move { attempts.open(requests, attempt).await })
    }

    /// Opens a stream on one connection, and sends its first request. Further requests are sent through the
    /// returned sender.
    async fn open_with_sender<Q: Message + 'static, A>(
        &self,
        connection: Connection,
        method: Method,
        first: Q,
        needs_leader: bool,
    ) -> Result<(mpsc::UnboundedSender<Q>, Responses<A>), Status> {
        let (requests, mut receiver) = mpsc::unbounded_channel();
        let _ = requests.send(first);
        let outgoing = stream::poll_fn(move |context| receiver.poll_recv(context));
        let outgoing = outgoing.map(|message: Q| Bytes::from(message.encode_to_vec())).boxed();
        let responses = self.open_at(connection.clone(), method, outgoing, needs_leader).await?;
        Ok((requests, Responses { connection, responses, kind: PhantomData }))
    }

    /// Opens a stream on one connection. A stream cannot replace its token later, so this first logs in at
    /// the member that will check the token.
    fn open_at(
        &self,
        connection: Connection,
        method: Method,
        requests: BoxStream<'static, Bytes>,
        needs_leader: bool,
    ) -> BoxFuture<'_, Result<Streaming<Bytes>, Status>> {
        Box::pin(async move {
            if self.has_password() {
                self.log_in_at(connection.clone(), None).await?;
            }
            let mut request = self.request(requests);
            if needs_leader {
                request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
            }
            self.stream_at(connection, method, request).await
        })
    }

    fn stream_at(
        &self,
        connection: Connection,
        method: Method,
        request: Request<BoxStream<'static, Bytes>>,
    ) -> BoxFuture<'_, Result<Streaming<Bytes>, Status>> {
        Box::pin(async move {
            Ok(self.grpc(&connection).await?.streaming(request, path(method), Raw).await?.into_inner())
        })
    }

    async fn grpc(&self, connection: &Connection) -> Result<Grpc<Channel>, Status> {
        let settings = &self.inner.settings;
        let mut grpc = Grpc::new(connection.channel.clone())
            .max_encoding_message_size(settings.max_request_bytes)
            .max_decoding_message_size(settings.max_recv_bytes);
        grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
        Ok(grpc)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        metadata.insert("client-api-version", MetadataValue::from_static(VERSION));
        if self.inner.settings.accepts_differing_data {
            metadata.insert(api::DIFFERING_DATA_HEADER, MetadataValue::from_static("true"));
        }
        if self.inner.settings.reads_kept_history {
            metadata.insert(api::tenants::KEPT_HISTORY_HEADER, MetadataValue::from_static("true"));
        }
        if let Some(token) = &*self.inner.token.lock().unwrap_or_else(PoisonError::into_inner) {
            metadata.insert("token", token.clone());
        }
        request
    }
}

fn path(method: Method) -> PathAndQuery {
    PathAndQuery::from_static(method.path())
}

/// The version of etcd's API that this client announces in its requests.
pub const VERSION: &str = "3.7";

/// The responses of a stream.
pub struct Responses<A> {
    connection: Connection,
    responses: Streaming<Bytes>,
    kind: PhantomData<A>,
}

impl<A: Message + Default> Responses<A> {
    /// The next response; `None` after the last.
    ///
    /// # Errors
    /// The stream broke, or was refused.
    pub async fn message(&mut self) -> Result<Option<A>, Status> {
        self.responses.message().await?.map(decode).transpose()
    }

    /// The next response of a stream that the server should never end. Its end is an error.
    async fn expect(&mut self) -> Result<A, Status> {
        self.message().await?.ok_or_else(|| Status::unavailable("EOF"))
    }
}

fn decode<A: Message + Default>(bytes: Bytes) -> Result<A, Status> {
    A::decode(bytes)
        .map_err(|error| Status::internal(format!("grpc: failed to unmarshal the received message: {error}")))
}
