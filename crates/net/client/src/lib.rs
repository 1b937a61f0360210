//! A client of a cluster. It uses any endpoint that answers, and repeats requests if that is safe.
//!
//! `etcdctl` sends its own requests ([`Client::ask`], [`Client::open`]), a proxy forwards those of its clients
//! ([`Client::forward`], [`Client::forward_stream`]). [`Method::is_repeatable`] decides whether a request is repeated.
//!
//! Only encoding and decoding are generic. The calls work on bytes and return boxed futures, because the body of an `async fn` is
//! compiled again in every crate that awaits it.
//!
//! | module | contents |
//! |---|---|
//! | `settings` | endpoints, TLS, user, limits |
//! | `endpoint`, `greeting`, `pool` | connections to all endpoints, which are used in turn |
//! | `forward` | calls of other clients |
//! | `watch`, `lease` | watches and leases that outlive their connections |
//! | `web` | requests over HTTP/1 |
//! | `explain` | what is wrong with an endpoint, for people |
#![forbid(unsafe_code)]

mod endpoint;
mod explain;
mod forward;
mod greeting;
pub mod lease;
mod pool;
mod raw;
mod settings;
pub mod watch;
pub mod web;

use std::fmt;
use std::marker::PhantomData;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use api::etcdserverpb::{AuthenticateRequest, MemberListRequest};
use api::{Method, UnaryRequest};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt as _};
use http::uri::PathAndQuery;
use prost::Message;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::client::Grpc;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

use endpoint::Endpoint;
pub use explain::{explain, is_listening};
use pool::{Picked, Pool};
pub use raw::Raw;
pub use settings::{FailedAttempt, Settings};

/// The most attempts for a request.
const ATTEMPTS: usize = 100;
/// The pause after a quorum of the endpoints was tried.
const BACKOFF: Duration = Duration::from_millis(25);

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
    /// Whether it is this error of etcd.
    pub fn is(&self, error: api::Error) -> bool {
        matches!(self, Error::Refused(status) if status.message() == error.message())
    }

    /// Whether the server gave no result, so that another one might.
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
            Error::Refused(status) => f.write_str(&rpc_words(status)),
            Error::Settings(words) => f.write_str(words),
        }
    }
}

/// Whether etcd has an error with this text.
pub fn is_known(text: &str) -> bool {
    api::Error::ALL.iter().any(|error| error.message() == text)
}

/// The text of a status in Go's gRPC.
fn rpc_words(status: &Status) -> String {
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
        let pool = RwLock::new(Arc::new(Pool::start(settings)?));
        let inner = Inner { settings: settings.clone(), pool, token: Mutex::new(None) };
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

    /// The last second of the validity of the first server's certificate, since 1970; none without TLS.
    pub async fn certificate_end(&self) -> Option<i64> {
        Endpoint::parse(self.endpoints().first()?).certificate_end(&self.inner.settings).await
    }

    /// Replaces the endpoints by the client URLs of the cluster's members, without learners. Calls under way are not affected.
    ///
    /// # Errors
    /// The cluster does not answer.
    pub async fn sync_endpoints(&self, until: Option<Instant>) -> Result<(), Error> {
        let list = self.ask(MemberListRequest { linearizable: true }, until).await?;
        let started = list.members.into_iter().filter(|member| !member.name.is_empty() && !member.is_learner);
        let endpoints: Vec<String> = started.flat_map(|member| member.client_ur_ls).collect();
        if endpoints.is_empty() || endpoints == self.endpoints() {
            return Ok(());
        }
        let pool = Pool::start(&Settings { endpoints, ..self.inner.settings.clone() })?;
        *self.inner.pool.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(pool);
        Ok(())
    }

    /// Gets a token for the user.
    async fn log_in(&self, until: Option<Instant>) -> Result<(), Error> {
        let settings = &self.inner.settings;
        let token = if settings.token.is_empty() {
            if settings.user.is_empty() || settings.password.is_empty() {
                return Ok(());
            }
            let question =
                AuthenticateRequest { name: settings.user.clone(), password: settings.password.clone() };
            match self.ask(question, until).await {
                Ok(answer) => answer.token,
                Err(error) if error.is(api::Error::AuthNotEnabled) => return Ok(()),
                Err(error) => return Err(error),
            }
        } else {
            settings.token.clone()
        };
        let token = token.parse().map_err(|_| Error::Settings("the token is no text".to_owned()))?;
        *self.inner.token.lock().unwrap_or_else(PoisonError::into_inner) = Some(token);
        Ok(())
    }

    /// Sends a request to any endpoint. Without a deadline it waits until one is connected.
    ///
    /// # Errors
    /// The deadline has passed, or the cluster refuses the request.
    pub async fn ask<Q: UnaryRequest>(
        &self,
        question: Q,
        until: Option<Instant>,
    ) -> Result<Q::Response, Error> {
        let answer = self.ask_encoded(Q::METHOD, question.encode_to_vec(), until).await?;
        decode(answer.into_inner()).map_err(Error::Refused)
    }

    /// As [`Client::ask`], with the metadata of the answer.
    ///
    /// # Errors
    /// As those of [`Client::ask`].
    pub async fn ask_whole<Q: UnaryRequest>(
        &self,
        question: Q,
        until: Option<Instant>,
    ) -> Result<Response<Q::Response>, Error> {
        let (metadata, answer, extensions) =
            self.ask_encoded(Q::METHOD, question.encode_to_vec(), until).await?.into_parts();
        let answer = decode(answer).map_err(Error::Refused)?;
        Ok(Response::from_parts(metadata, answer, extensions))
    }

    fn ask_encoded(
        &self,
        method: Method,
        question: Vec<u8>,
        until: Option<Instant>,
    ) -> BoxFuture<'_, Result<Response<Bytes>, Error>> {
        Box::pin(self.ask_any(method, question.into(), until))
    }

    async fn ask_any(
        &self,
        method: Method,
        question: Bytes,
        until: Option<Instant>,
    ) -> Result<Response<Bytes>, Error> {
        let pool = self.pool();
        let endpoints = pool.names().len();
        let mut last = Error::Late;
        for attempt in 0..ATTEMPTS {
            if attempt > 0 && attempt % (endpoints / 2 + 1) == 0 {
                sleep(BACKOFF).await;
            }
            let Some(picked) = before(until, pool.pick()).await else {
                let words = pool.trouble();
                self.note(method, attempt, &format!("rpc error: code = DeadlineExceeded desc = {words}"));
                return Err(Error::Late);
            };
            let asked = before(until, self.ask_one(&picked, method, question.clone(), until)).await;
            let status = match asked {
                Some(Ok(answer)) => return Ok(answer),
                Some(Err(status)) => status,
                None => Status::deadline_exceeded("context deadline exceeded"),
            };
            let broken = cause(&status);
            if broken.is_some()
                && let Some(Some(words)) = before(until, pool.lacks_tls(&picked)).await
            {
                return Err(Error::Settings(words));
            }
            let status = match &broken {
                Some(cause) => Status::unavailable(format!("error reading from server: {cause}")),
                None => status,
            };
            self.note(method, attempt, &rpc_words(&status));
            let is_closed = broken.is_some() && self.inner.settings.single_connection;
            if let Some(cause) = broken {
                pool.lost(&picked, cause);
            }
            if until.is_some_and(|until| until <= Instant::now()) {
                return Err(Error::Late);
            }
            last = Error::Refused(status.clone());
            let is_stale =
                [api::Error::InvalidAuthToken, api::Error::AuthOldRevision].iter().any(|e| last.is(*e));
            let has_user = !self.inner.settings.user.is_empty() && !self.inner.settings.password.is_empty();
            if has_user && method != Method::Authenticate && (is_stale || last.is(api::Error::UserEmpty)) {
                self.log_in(until).await?;
                continue;
            }
            let elsewhere = endpoints > 1 && last.is(api::Error::NotSupportedForLearner);
            let again = method.is_repeatable() && status.code() == Code::Unavailable && !is_closed;
            if !elsewhere && !again {
                return Err(last);
            }
        }
        Err(last)
    }

    async fn ask_one(
        &self,
        picked: &Picked,
        method: Method,
        question: Bytes,
        until: Option<Instant>,
    ) -> Result<Response<Bytes>, Status> {
        let mut request = self.request(question);
        if let Some(until) = until {
            request.set_timeout(until.saturating_duration_since(Instant::now()));
        }
        let mut grpc = self.grpc(picked).await?;
        grpc.unary(request, path(method), Raw).await
    }

    /// Opens a stream of requests and answers.
    ///
    /// # Errors
    /// As [`Client::ask`]. It is not repeated.
    pub async fn open<Q: Message, A: Message + Default>(
        &self,
        method: Method,
        questions: impl Stream<Item = Q> + Send + 'static,
        needs_leader: bool,
    ) -> Result<Answers<A>, Error> {
        let questions = questions.map(|question| Bytes::from(question.encode_to_vec())).boxed();
        let answers = self.open_encoded(method, questions, needs_leader).await?;
        Ok(Answers { answers, kind: PhantomData })
    }

    fn open_encoded(
        &self,
        method: Method,
        questions: BoxStream<'static, Bytes>,
        needs_leader: bool,
    ) -> BoxFuture<'_, Result<Streaming<Bytes>, Error>> {
        Box::pin(self.open_any(method, questions, needs_leader))
    }

    async fn open_any(
        &self,
        method: Method,
        questions: BoxStream<'static, Bytes>,
        needs_leader: bool,
    ) -> Result<Streaming<Bytes>, Error> {
        self.log_in(None).await?;
        let pool = self.pool();
        let picked = pool.pick().await;
        let mut request = self.request(questions);
        if needs_leader {
            request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        }
        let opened = async {
            let mut grpc = self.grpc(&picked).await?;
            grpc.streaming(request, path(method), Raw).await
        };
        match opened.await {
            Ok(answers) => Ok(answers.into_inner()),
            Err(status) => {
                if let Some(cause) = cause(&status) {
                    pool.lost(&picked, cause);
                    if let Some(words) = pool.lacks_tls(&picked).await {
                        return Err(Error::Settings(words));
                    }
                }
                Err(Error::Refused(status))
            }
        }
    }

    async fn grpc(&self, picked: &Picked) -> Result<Grpc<Channel>, Status> {
        let settings = &self.inner.settings;
        let mut grpc = Grpc::new(picked.channel.clone())
            .max_encoding_message_size(settings.max_request_bytes)
            .max_decoding_message_size(settings.max_recv_bytes);
        grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
        Ok(grpc)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        metadata.insert("client-api-version", MetadataValue::from_static(VERSION));
        if self.inner.settings.reads_kept_history {
            metadata.insert(api::tenants::KEPT_HISTORY_HEADER, MetadataValue::from_static("true"));
        }
        if let Some(token) = &*self.inner.token.lock().unwrap_or_else(PoisonError::into_inner) {
            metadata.insert("token", token.clone());
        }
        request
    }

    /// Reports a failed attempt.
    fn note(&self, method: Method, attempt: usize, error: &str) {
        let settings = &self.inner.settings;
        let endpoint = settings.endpoints.first().map_or("", String::as_str);
        (settings.report)(&FailedAttempt { endpoint, method: method.path(), attempt, error });
    }
}

fn path(method: Method) -> PathAndQuery {
    PathAndQuery::from_static(method.path())
}

/// Why the connection broke; none if the status is the server's.
pub fn cause(status: &Status) -> Option<String> {
    let mut cause = std::error::Error::source(status)?;
    while let Some(deeper) = cause.source() {
        cause = deeper;
    }
    Some(cause.to_string())
}

/// The version of the API.
pub const VERSION: &str = "3.7";

/// The answers of a stream.
pub struct Answers<A> {
    answers: Streaming<Bytes>,
    kind: PhantomData<A>,
}

impl<A: Message + Default> Answers<A> {
    /// The next answer; none after the last.
    ///
    /// # Errors
    /// The stream broke, or was refused.
    pub async fn message(&mut self) -> Result<Option<A>, Status> {
        self.answers.message().await?.map(decode).transpose()
    }
}

fn decode<A: Message + Default>(bytes: Bytes) -> Result<A, Status> {
    A::decode(bytes)
        .map_err(|error| Status::internal(format!("grpc: failed to unmarshal the received message: {error}")))
}

/// The result of `work`; none if the deadline passes before.
async fn before<T>(until: Option<Instant>, work: impl Future<Output = T>) -> Option<T> {
    match until {
        Some(until) => timeout_at(until, work).await.ok(),
        None => Some(work.await),
    }
}
