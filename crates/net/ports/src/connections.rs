//! Connections: accepted on one thread, served on all, closed when the process stops.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::{Request, Response, StatusCode, Version};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use hyper_util::server::graceful::GracefulShutdown;
use tls::{Listener, Stream};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::watch;
use tonic::body::Body;

use crate::authority::CorrectedAuthority;
use crate::coalesce::Coalesced;
use crate::drain_body;
use crate::head_timeout::{self, HeadTimeout, InFlight};
use crate::http_limits::{Builders, Http2};
use crate::keepalive_limits::PingLimited;
use crate::traffic::{Counted, TrafficCounters};

/// How long open connections may take to end once the process stops.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// etcd's words for a failed handshake.
const REJECTED: &str = "rejected connection on client endpoint";

/// Answers the requests of a port.
pub trait RequestHandler: Clone + Send + Sync + 'static {
    /// Answers a gRPC call. Boxed, since hyper and tokio would move the large future several times.
    fn call(&self, client: &Client, request: Request<Incoming>) -> BoxFuture<'static, Response<Body>>;

    /// Answers any other request. Takes the body if the path needs it.
    fn page(
        &self,
        client: &Client,
        request: &mut Request<()>,
        body: &mut Option<Incoming>,
    ) -> impl Future<Output = Response<Body>> + Send;
}

/// The client of a connection.
#[derive(Clone, Debug)]
pub struct Client {
    /// Its address; none on a Unix socket.
    pub remote: Option<SocketAddr>,
    /// Whether the connection has TLS.
    pub is_secure: bool,
    /// The common name in its certificate, empty if it has none. None without a certificate.
    pub common_name: Option<String>,
    /// Its account in a memory budget.
    pub connection: admission::Connection,
}

/// The requests that a port serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocols {
    /// All, over HTTP/1.1 and HTTP/2.
    All,
    /// gRPC alone.
    Grpc,
    /// HTTP without gRPC. As in etcd, HTTP/2 takes TLS there.
    Http,
}

/// A port that does not listen yet.
pub struct Port<A> {
    /// The listening socket.
    pub listener: Listener,
    /// The requests that it serves.
    pub protocols: Protocols,
    /// Answers them.
    pub answer: A,
}

/// A connection on its way to the thread that serves it.
struct Accepted<A> {
    connection: tls::Incoming,
    protocols: Protocols,
    answer: A,
}

/// The accepted connections of a thread.
pub struct Queue<A>(UnboundedReceiver<Accepted<A>>);

/// Deals accepted connections to threads in turn. The queues end when its last clone is dropped.
#[derive(Clone)]
pub struct Dealer<A>(Arc<[UnboundedSender<Accepted<A>>]>);

/// Queues for so many threads.
pub fn queues<A>(threads: usize) -> (Dealer<A>, Vec<Queue<A>>) {
    let pairs = (0..threads).map(|_| {
        let (sender, receiver) = unbounded_channel();
        (sender, Queue(receiver))
    });
    let (senders, queues): (Vec<_>, _) = pairs.unzip();
    (Dealer(senders.into()), queues)
}

impl<A: RequestHandler> Dealer<A> {
    /// Accepts the connections of a port until `stopping`.
    pub async fn accept(self, port: Port<A>, stopping: impl Future<Output = ()>) {
        let Port { listener, protocols, answer } = port;
        let listener = match listener.listen() {
            Ok(listener) => listener,
            Err(error) => return tracing::error!(%error, "cannot accept connections"),
        };
        let mut threads = self.0.iter().cycle();
        let deal = |connection| {
            if let Some(thread) = threads.next() {
                // The thread is gone if the process stops.
                let _ = thread.send(Accepted { connection, protocols, answer: answer.clone() });
            }
        };
        listener.accept_each(stopping, deal).await;
    }
}

/// Serves connections on the current runtime.
pub struct Connections {
    http2: Http2,
    builders: Builders,
    counters: TrafficCounters,
    open: GracefulShutdown,
    /// Ends when the connections are to be closed.
    closing: (watch::Sender<()>, watch::Receiver<()>),
}

impl Connections {
    /// `counters` count the bytes of all connections.
    pub fn new(http2: Http2, counters: TrafficCounters) -> Connections {
        Connections {
            builders: Builders::new(&http2),
            http2,
            counters,
            open: GracefulShutdown::new(),
            closing: watch::channel(()),
        }
    }

    /// Serves the connections of a queue until it ends, and then until they have ended.
    pub async fn serve<A: RequestHandler>(self, mut queue: Queue<A>) {
        let (sender, mut secured) = unbounded_channel();
        loop {
            tokio::select! {
                accepted = queue.0.recv() => {
                    let Some(Accepted { connection, protocols, answer }) = accepted else { break };
                    match connection.into_tokio() {
                        Ok((socket, acceptor)) if acceptor.is_plain_only() => {
                            self.connect(Stream::Plain(socket), protocols, answer);
                        }
                        Ok((socket, acceptor)) => {
                            let sender = sender.clone();
                            acceptor.accept_apart(socket, REJECTED, move |stream| {
                                // The receiver is gone if the process stops.
                                let _ = sender.send((stream, protocols, answer));
                            });
                        }
                        Err(error) => tracing::warn!(%error, "failed to take in a connection"),
                    }
                }
                Some((stream, protocols, answer)) = secured.recv() => self.connect(stream, protocols, answer),
            }
        }
        drop(self.closing);
        tokio::select! {
            () = self.open.shutdown() => {}
            () = tokio::time::sleep(CLOSE_TIMEOUT) => {}
        }
    }

    /// Serves a connection in a task of its own.
    fn connect<A: RequestHandler>(&self, stream: Stream, protocols: Protocols, answer: A) {
        let client = Arc::new(Client {
            remote: stream.remote(),
            is_secure: stream.is_secure(),
            common_name: stream.common_name(),
            connection: admission::Connection::new(
                stream.remote().map(|remote| remote.to_string()).unwrap_or_default(),
            ),
        });
        let is_secure = client.is_secure;
        let (in_flight, peer, revoked) = (InFlight::default(), Arc::clone(&client), stream.revoked());
        let stream = self.layered(stream, protocols, in_flight.clone(), client.connection.clone());
        let service = hyper::service::service_fn(move |mut request: Request<Incoming>| {
            let in_flight = in_flight.begin_http1(&mut request);
            let response = respond(&answer, &client, protocols, request);
            async move { Ok::<_, Infallible>(head_timeout::hold(response.await, in_flight)) }
        });
        match protocols {
            Protocols::Grpc => {
                let connection = self.builders.http2.serve_connection(stream, service);
                serve_to_the_end(self.open.watch(connection.into_owned()), peer, revoked);
            }
            Protocols::Http if !is_secure => {
                let connection = self.builders.http1.serve_connection(stream, service).with_upgrades();
                // hyper-util cannot shut these connections down. It waits until `_watched` is dropped.
                let (mut closing, watched) = (self.closing.1.clone(), self.open.watcher());
                let connection = async move {
                    let _watched = watched;
                    let mut connection = std::pin::pin!(connection);
                    tokio::select! {
                        end = connection.as_mut() => return end,
                        // An error means that the sender was dropped.
                        _ = closing.changed() => connection.as_mut().graceful_shutdown(),
                    }
                    connection.await
                };
                serve_to_the_end(connection, peer, revoked);
            }
            Protocols::All | Protocols::Http => {
                let connection = self.builders.either.serve_connection_with_upgrades(stream, service);
                serve_to_the_end(self.open.watch(connection.into_owned()), peer, revoked);
            }
        }
    }

    /// Puts all layers on a connection.
    fn layered(
        &self,
        stream: Stream,
        protocols: Protocols,
        in_flight: InFlight,
        account: admission::Connection,
    ) -> Layered {
        // As in etcd, where another server of Go has the connections with TLS and does not limit pings.
        let has_ping_limit = !stream.is_secure() || protocols == Protocols::Grpc;
        let ping_interval = if has_ping_limit { self.http2.keepalive_min_time } else { Duration::ZERO };
        let inner = HeadTimeout::new(CorrectedAuthority::new(stream), in_flight);
        let counted = Counted::new(inner, self.counters.clone(), account);
        TokioIo::new(PingLimited::new(Coalesced::new(counted), ping_interval))
    }
}

/// A connection with all layers, for hyper.
type Layered = TokioIo<PingLimited<Coalesced<Counted<HeadTimeout<CorrectedAuthority<Stream>>>>>>;

/// Serves a connection until it ends, its certificate is revoked, or the memory budget closes it.
fn serve_to_the_end<E: std::fmt::Display>(
    connection: impl Future<Output = Result<(), E>> + Send + 'static,
    client: Arc<Client>,
    revoked: impl Future<Output = ()> + Send + 'static,
) {
    tokio::spawn(async move {
        tokio::select! {
            biased;
            ended = connection => if let Err(error) = ended {
                tracing::debug!(%error, "connection ended");
            },
            () = client.connection.closed() => {}
            () = revoked => {
                let remote = client.remote.map_or_else(|| "@".to_owned(), |remote| remote.to_string());
                tracing::warn!("remote-addr" = remote, "closed a connection whose certificate was revoked");
            }
        }
    });
}

/// Answers a request. All requests of all ports pass here.
fn respond<A: RequestHandler>(
    answer: &A,
    client: &Arc<Client>,
    protocols: Protocols,
    request: Request<Incoming>,
) -> BoxFuture<'static, Response<Body>> {
    let kind = request.headers().get(http::header::CONTENT_TYPE);
    let is_grpc = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
    if is_grpc && request.version() == Version::HTTP_2 && protocols != Protocols::Http {
        return answer.call(client, request);
    }
    let (answer, client) = (answer.clone(), Arc::clone(client));
    Box::pin(async move {
        let (mut request, mut body) = drain_body::split(request);
        let response = if protocols == Protocols::Grpc && !is_grpc {
            not_grpc(&request)
        } else {
            answer.page(&client, &mut request, &mut body).await
        };
        drain_body::drain(&request, body).await;
        response
    })
}

/// The answer of a port for gRPC alone to other requests.
fn not_grpc<B>(request: &Request<B>) -> Response<Body> {
    let kind = request.headers().get(http::header::CONTENT_TYPE).map(http::HeaderValue::as_bytes);
    let kind = String::from_utf8_lossy(kind.unwrap_or_default());
    let status = tonic::Status::invalid_argument(format!("invalid gRPC request content-type {kind:?}"));
    let mut response = status.into_http();
    *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
    response
}
