//! Connections: accepted on one thread, served on all, closed when the process stops.

use std::io;
use std::sync::Arc;
use std::time::Duration;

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
use crate::http2;
use crate::keepalive_limits::PingLimited;
use crate::traffic::{Counted, TrafficCounters};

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
    counters: TrafficCounters,
    /// Becomes true when the connections are to be closed. Each has a receiver until it has ended.
    closing: watch::Sender<bool>,
}

impl Connections {
    /// `counters` count the bytes of all connections.
    pub fn new(http2: Http2, counters: TrafficCounters) -> Connections {
        Connections { http2, counters, closing: watch::Sender::new(false) }
    }

    /// Serves the connections of a queue until it ends, and then until they have ended.
    pub async fn serve<A: RequestHandler>(&self, mut queue: Queue<A>) {
        let (sender, mut secured) = unbounded_channel();
        loop {
            tokio::select! {
                accepted = queue.0.recv() => {
                    let Some(Accepted { connection, protocols, answer }) = accepted else { break };
                    connection.limit_unsent(UNSENT_BYTES);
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
        self.close();
        // Connections that remain are dropped with the runtime.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.closing.closed()).await;
    }

    /// Asks all clients to send no more requests. Over HTTP/2, that GOAWAY precedes whatever their streams send from now on.
    pub fn close(&self) {
        self.closing.send_replace(true);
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
        let mut settings = self.http2.clone();
        // As in etcd, where another server of Go has the connections with TLS and does not limit pings.
        if client.is_secure && protocols != Protocols::Grpc {
            settings.keepalive_min_time = Duration::ZERO;
        }
        let (revoked, closing) = (stream.revoked(), self.closing.subscribe());
        let socket = Counted::new(stream, self.counters.clone(), client.connection.clone(), answer.budget());
        tokio::spawn(async move {
            tokio::select! {
                biased;
                ended = serve(socket, settings, answer, Arc::clone(&client), protocols, closing) => if let Err(error) = ended {
                    tracing::debug!(%error, "connection ended");
                },
                () = revoked => {
                    let remote = client.remote.map_or_else(|| "@".to_owned(), |remote| remote.to_string());
                    tracing::warn!("remote-addr" = remote, "closed a connection whose certificate was revoked");
                }
            }
        });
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
    let first = tokio::select! {
        biased;
        first = read_preface(&mut socket) => first?,
        () = &mut closing => return Ok(()),
    };
    if first == PREFACE && (client.is_secure || protocols != Protocols::Http) {
        let socket = CorrectedAuthority::new(Resumed::new(first, socket.into_inner()));
        let socket = PingLimited::new(Coalesced::new(socket), settings.keepalive_min_time);
        Box::pin(http2::serve(socket, settings, answer, client, protocols, closing)).await
    } else if protocols == Protocols::Grpc {
        Err(io::Error::new(io::ErrorKind::InvalidData, "the client does not speak HTTP/2"))
    } else {
        Box::pin(http1::serve(Resumed::new(first, socket), in_flight, answer, client, closing)).await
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
