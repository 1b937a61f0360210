//! Connections: accepted on one thread, served on all, closed when the process stops.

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

/// How long the calls of open connections may take to end once the process stops.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The unsent bytes that the system buffers for a client. With its default of megabytes, a slow reader would seem to have stalled.
const UNSENT_BYTES: u32 = 128 << 10;

/// etcd's words for a failed handshake.
const REJECTED: &str = "rejected connection on client endpoint";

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

/// The accepted connections.
pub struct Queue<A>(UnboundedReceiver<Accepted<A>>);

/// Accepts connections for a queue, which ends when the last clone is dropped.
#[derive(Clone)]
pub struct Dealer<A>(UnboundedSender<Accepted<A>>);

/// An empty queue.
pub fn queue<A>() -> (Dealer<A>, Queue<A>) {
    let (sender, receiver) = unbounded_channel();
    (Dealer(sender), Queue(receiver))
}

impl<A: RequestHandler> Dealer<A> {
    /// Accepts the connections of a port until `stopping`.
    pub async fn accept(self, port: Port<A>, stopping: impl Future<Output = ()>) {
        self.accept_if(port, stopping, |_| true).await;
    }

    /// The same, but closes the connections that are not `wanted`.
    pub async fn accept_if(
        self,
        port: Port<A>,
        stopping: impl Future<Output = ()>,
        wanted: impl Fn(&tls::Incoming) -> bool,
    ) {
        let Port { listener, protocols, answer } = port;
        let listener = match listener.listen() {
            Ok(listener) => listener,
            Err(error) => return tracing::error!(%error, "cannot accept connections"),
        };
        // The queue is gone if the process stops.
        let deal = |connection| {
            if wanted(&connection) {
                drop(self.0.send(Accepted { connection, protocols, answer: answer.clone() }));
            }
        };
        listener.accept_each(stopping, deal).await;
    }
}

/// Serves connections.
pub struct Connections {
    threads: Arc<Threads>,
    http2: Http2,
    counters: TrafficCounters,
    /// Becomes true when the connections are to be closed. Each has a receiver until it has ended.
    closing: watch::Sender<bool>,
}

impl Connections {
    /// On the current runtime. `counters` count the bytes of all connections.
    pub fn new(http2: Http2, counters: TrafficCounters) -> Connections {
        Connections { threads: Threads::new(1), http2, counters, closing: watch::Sender::new(false) }
    }

    /// On these threads instead.
    pub fn on(self, threads: Arc<Threads>) -> Connections {
        Connections { threads, ..self }
    }

    /// Serves the connections of a queue until it ends, and then until they have ended.
    pub async fn serve<A: RequestHandler>(&self, mut queue: Queue<A>) {
        for key in 0.. {
            let Some(accepted) = queue.0.recv().await else { break };
            let task = connect(accepted, self.http2.clone(), self.counters.clone(), self.closing.subscribe());
            Arc::clone(&self.threads).spawn(key, Box::pin(task));
        }
        self.close();
        // Connections that remain are dropped with the runtime.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.closing.closed()).await;
    }

    /// Asks all clients to send no more requests. Over HTTP/2, that GOAWAY precedes whatever their streams send from now on.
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
    let Accepted { connection, protocols, answer } = accepted;
    connection.limit_unsent(UNSENT_BYTES);
    let thread = executor_pool::current();
    // Boxed, so that its memory is freed afterwards.
    let handshake = Box::pin(async {
        let failed = |error| tracing::warn!(%error, "failed to set up an accepted connection");
        let (socket, acceptor) = connection.into_tokio().map_err(failed).ok()?;
        let accept = async {
            let early = tokio::select! {
                biased;
                ended = early::end(&answer, protocols) => ended.ok().map(|()| None)?,
                early = acceptor.for_early_client(&socket) => Some(early.ok()?),
            };
            early.unwrap_or(acceptor).accept(socket).await.map_err(|rejection| rejection.log(REJECTED)).ok()
        };
        tokio::select! {
            biased;
            stream = accept => stream,
            _ = closing.wait_for(|is_closing| *is_closing) => None,
        }
    });
    let Some(stream) = handshake.await else { return };
    let mut client = Client {
        remote: stream.remote(),
        is_secure: stream.is_secure(),
        common_name: stream.common_name(),
        connection: admission::Connection::new(
            stream.remote().map(|remote| remote.to_string()).unwrap_or_default(),
        ),
        context: None,
    };
    client.context = answer.connected(&client, stream.certificate_end());
    let client = Arc::new(client);
    // As in etcd, where another server of Go has the connections with TLS and does not limit pings.
    if client.is_secure && protocols != Protocols::Grpc {
        settings.keepalive_min_time = Duration::ZERO;
    }
    let socket = Counted::new(stream, counters, client.connection.clone(), answer.budget())
        .following(thread, Stream::reregister);
    if let Err(error) = serve(socket, settings, answer, client, protocols, closing).await {
        tracing::debug!(%error, "connection ended");
    }
}

/// Serves a connection with the version of HTTP that its first bytes show.
async fn serve(
    socket: Counted<Stream>,
    settings: Http2,
    answer: impl RequestHandler,
    client: Arc<Client>,
    protocols: Protocols,
    mut closing: watch::Receiver<bool>,
) -> io::Result<()> {
    // An error means that the thread serves no more connections either.
    let mut closing = std::pin::pin!(async { _ = closing.wait_for(|is_closing| *is_closing).await });
    let in_flight = InFlight::default();
    let mut socket = HeadTimeout::new(socket, in_flight.clone());
    let mut first = tokio::select! {
        biased;
        first = read_preface(&mut socket) => first?,
        () = &mut closing => return Ok(()),
    };
    if first == PREFACE && (client.is_secure || protocols != Protocols::Http) {
        let mut socket = socket.into_inner();
        let is_client = tokio::select! {
            biased;
            ended = Box::pin(early::end(&answer, protocols)) => ended.map(|()| protocols != Protocols::Http)?,
            command = early::wait_for_command(&mut socket, &mut first) => command.map(|()| false)?,
            () = &mut closing => return Ok(()),
        };
        let server = answer.clone();
        let closing = async {
            tokio::select! {
                biased;
                () = closing => {}
                () = server.dismisses_clients(), if is_client => {}
            }
        };
        let socket = CorrectedAuthority::new(Resumed::http2(first, socket));
        let socket = PingLimited::new(Coalesced::new(socket), settings.keepalive_min_time);
        Box::pin(http2::serve(socket, settings, answer, client, protocols, closing)).await
    } else if protocols == Protocols::Grpc {
        Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the client does not use HTTP/2, which this gRPC port requires",
        ))
    } else {
        Box::pin(http1::serve(first, socket, in_flight, answer, client, closing)).await
    }
}

/// Reads HTTP/2's preface, or until the bytes differ from it.
async fn read_preface(socket: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let (mut first, mut length) = ([0; PREFACE.len()], 0);
    while length < first.len() && PREFACE.starts_with(&first[..length]) {
        match socket.read(&mut first[length..]).await? {
            0 => break,
            read => length += read,
        }
    }
    Ok(first[..length].to_vec())
}
