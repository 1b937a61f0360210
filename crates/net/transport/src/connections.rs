//! Accepts connections on one thread, serves each in a task on a pool of threads, and closes them when the
//! process stops.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use executor_pool::Threads;
use tls::{Listener, Stream};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::watch;

use crate::authority::CorrectedAuthority;
use crate::coalesce::Coalesced;
use crate::frames::PREFACE;
use crate::handler::{Client, Protocols, RequestHandler};
use crate::head_timeout::{HeadTimeout, InFlight};
use crate::http_limits::Http2;
use crate::http1::{self, Resumed};
use crate::keepalive_limits::PingLimited;
use crate::traffic::{Counted, TrafficCounters};
use crate::{early, http2};

/// How long the calls of open connections have to complete once the process stops.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The most unsent bytes that the kernel buffers for a client. With the kernel's default of megabytes, a slow
/// reader would need so long to free room for the next write that it would seem to have stalled.
const UNSENT_BYTES: u32 = 128 << 10;

/// etcd's log message for a failed handshake.
const REJECTED: &str = "rejected connection on client endpoint";

/// A port whose connections are not being accepted yet.
pub struct Port<A> {
    /// The listening socket.
    pub listener: Listener,
    /// The kinds of requests that the port serves.
    pub protocols: Protocols,
    /// The handler of the port's requests.
    pub handler: A,
}

/// A connection on its way to the thread that serves it.
struct Accepted<A> {
    connection: tls::Incoming,
    protocols: Protocols,
    handler: A,
}

/// The accepted connections.
pub struct Queue<A>(UnboundedReceiver<Accepted<A>>);

/// Accepts connections, and sends them to a [`Queue`]. The queue closes when the last clone is dropped.
#[derive(Clone)]
pub struct QueueSender<A>(UnboundedSender<Accepted<A>>);

/// An empty queue.
pub fn queue<A>() -> (QueueSender<A>, Queue<A>) {
    let (sender, receiver) = unbounded_channel();
    (QueueSender(sender), Queue(receiver))
}

impl<A: RequestHandler> QueueSender<A> {
    /// Accepts the connections of a port until `stopping`.
    pub async fn accept(self, port: Port<A>, stopping: impl Future<Output = ()>) {
        self.accept_if(port, stopping, |_| true).await;
    }

    /// Like [`QueueSender::accept`], but closes each connection for which `is_allowed` returns false.
    pub async fn accept_if(
        self,
        port: Port<A>,
        stopping: impl Future<Output = ()>,
        is_allowed: impl Fn(&tls::Incoming) -> bool,
    ) {
        let Port { listener, protocols, handler } = port;
        let listener = match listener.listen() {
            Ok(listener) => listener,
            Err(error) => return tracing::error!(%error, "cannot accept connections"),
        };
        // A failed send is ignored: it means that the queue is gone because the process is stopping.
        let enqueue = |connection| {
            if is_allowed(&connection) {
                drop(self.0.send(Accepted { connection, protocols, handler: handler.clone() }));
            }
        };
        listener.accept_each(stopping, enqueue).await;
    }
}

/// Serves connections.
pub struct Connections {
    threads: Arc<Threads>,
    http2: Http2,
    counters: TrafficCounters,
    /// Becomes true when the connections are to be closed. Each connection holds a receiver until it has
    /// closed.
    closing: watch::Sender<bool>,
}

impl Connections {
    /// Creates a server that runs connections on the current runtime. `counters` count the bytes of all
    /// connections.
    pub fn new(http2: Http2, counters: TrafficCounters) -> Connections {
        Connections { threads: Threads::new(1), http2, counters, closing: watch::Sender::new(false) }
    }

    /// Runs the connections on `threads` instead of the current runtime.
    pub fn on(self, threads: Arc<Threads>) -> Connections {
        Connections { threads, ..self }
    }

    /// Serves the connections of a queue until the queue closes. Then asks their clients to disconnect, and
    /// waits at most [`CLOSE_TIMEOUT`] until all connections have closed.
    pub async fn serve<A: RequestHandler>(&self, mut queue: Queue<A>) {
        // `key` numbers the connections. The pool spreads consecutive numbers evenly over its threads.
        for key in 0.. {
            let Some(accepted) = queue.0.recv().await else { break };
            let task = connect(accepted, self.http2.clone(), self.counters.clone(), self.closing.subscribe());
            Arc::clone(&self.threads).spawn(key, Box::pin(task));
        }
        self.close();
        // Connections that remain are dropped with the runtime.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.closing.closed()).await;
    }

    /// Asks all clients to send no more requests. Over HTTP/2 this sends a GOAWAY frame, which the client
    /// receives before any response that is sent after this call.
    pub fn close(&self) {
        self.closing.send_replace(true);
    }
}

/// Serves a connection from its handshake to its end.
async fn connect<A: RequestHandler>(
    accepted: Accepted<A>,
    mut settings: Http2,
    counters: TrafficCounters,
    mut closing: watch::Receiver<bool>,
) {
    let Accepted { connection, protocols, handler } = accepted;
    connection.limit_unsent(UNSENT_BYTES);
    let thread = executor_pool::current();
    // The handshake's future is boxed, so that its memory is freed while the connection lives on.
    let handshake = Box::pin(async {
        let failed = |error| tracing::warn!(%error, "failed to set up an accepted connection");
        let (socket, acceptor) = connection.into_tokio().map_err(failed).ok()?;
        let accept = async {
            // An ordinary gRPC client gets its TLS handshake only once the server is ready, because it would
            // otherwise send its calls to a server that cannot serve them yet. Probes, browsers and Cairn's
            // own commands are *early clients*: they get a special acceptor at once. `early` is `None` if the
            // server became ready first.
            let early = tokio::select! {
                biased;
                ended = early::wait_until_ready(&handler, protocols) => ended.ok().map(|()| None)?,
                early = acceptor.for_early_client(&socket) => Some(early.ok()?),
            };
            let (acceptor, is_downgraded) = early.unwrap_or((acceptor, false));
            let stream = acceptor.accept(socket).await.map_err(|rejection| rejection.log(REJECTED)).ok()?;
            Some((stream, is_downgraded))
        };
        tokio::select! {
            biased;
            stream = accept => stream,
            _ = closing.wait_for(|is_closing| *is_closing) => None,
        }
    });
    let Some((stream, is_downgraded)) = handshake.await else { return };
    let mut client = Client {
        remote: stream.remote(),
        is_secure: stream.is_secure(),
        is_downgraded,
        common_name: stream.common_name(),
        connection: admission::Connection::new(
            stream.remote().map(|remote| remote.to_string()).unwrap_or_default(),
        ),
        context: None,
    };
    client.context = handler.connected(&client, stream.certificate_end());
    let client = Arc::new(client);
    // On a port that serves plain HTTP requests too, etcd serves TLS connections with Go's `net/http`, which
    // does not limit pings. So there is no limit here either.
    if client.is_secure && protocols != Protocols::Grpc {
        settings.keepalive_min_time = Duration::ZERO;
    }
    // The socket counts its bytes, and follows this task when the pool moves the task to another thread.
    let socket = Counted::new(stream, counters, client.connection.clone(), handler.budget())
        .following(thread, Stream::reregister);
    if let Err(error) = serve(socket, settings, handler, client, protocols, closing).await {
        tracing::debug!(%error, "connection ended");
    }
}

/// Serves a connection with the version of HTTP that its first bytes show.
async fn serve(
    socket: Counted<Stream>,
    settings: Http2,
    handler: impl RequestHandler,
    client: Arc<Client>,
    protocols: Protocols,
    mut closing: watch::Receiver<bool>,
) -> io::Result<()> {
    // `wait_for` fails only if `Connections` was dropped, which also means that the connection must close.
    let mut closing = std::pin::pin!(async { _ = closing.wait_for(|is_closing| *is_closing).await });
    // `HeadTimeout` fails a read if a request's head arrives too slowly. `in_flight` counts the requests that
    // are being served, during which that timer is stopped.
    let in_flight = InFlight::default();
    let mut socket = HeadTimeout::new(socket, in_flight.clone());
    let mut first_bytes = tokio::select! {
        biased;
        first_bytes = read_preface(&mut socket) => first_bytes?,
        () = &mut closing => return Ok(()),
    };
    if first_bytes == PREFACE && (client.is_secure || protocols != Protocols::Http) {
        let mut socket = socket.into_inner();
        // Wait until the server is ready, or until the client turns out to be one of Cairn's commands, which
        // are served at once. Later the server may dismiss (disconnect) its gRPC clients. That affects
        // neither such a command nor a port without gRPC.
        let is_dismissible = tokio::select! {
            biased;
            ended = Box::pin(early::wait_until_ready(&handler, protocols)) => ended.map(|()| protocols != Protocols::Http)?,
            command = early::wait_for_command(&mut socket, &mut first_bytes) => command.map(|()| false)?,
            () = &mut closing => return Ok(()),
        };
        let server = handler.clone();
        let closing = async {
            tokio::select! {
                biased;
                () = closing => {}
                () = server.dismisses_clients(), if is_dismissible => {}
            }
        };
        // The layers below h2: replay the bytes that were read already, correct `:authority` headers, gather
        // small writes, and limit pings.
        let socket = CorrectedAuthority::new(Resumed::http2(first_bytes, socket));
        let socket = PingLimited::new(Coalesced::new(socket), settings.keepalive_min_time);
        Box::pin(http2::serve(socket, settings, handler, client, protocols, closing)).await
    } else if protocols == Protocols::Grpc {
        Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the client does not use HTTP/2, which this gRPC port requires",
        ))
    } else {
        Box::pin(http1::serve(first_bytes, socket, in_flight, handler, client, closing)).await
    }
}

/// Reads until the bytes are HTTP/2's whole preface, differ from it, or end. Returns the bytes that were
/// read.
async fn read_preface(socket: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut first_bytes = [0; PREFACE.len()];
    let mut length = 0;
    while length < first_bytes.len() && PREFACE.starts_with(&first_bytes[..length]) {
        match socket.read(&mut first_bytes[length..]).await? {
            0 => break,
            read => length += read,
        }
    }
    Ok(first_bytes[..length].to_vec())
}
