//! Reports why a process does not serve yet, on a port that is bound already.
//!
//! Ordinary clients that connect before the process serves must simply wait: a refusal would fail their
//! requests, and a handshake would make them prefer this process to one that serves. So this handler peeks at
//! the first bytes of a connection, and responds only to the requests in the table. When the port's real
//! listener starts, the handler passes it all other connections, unread.
//!
//! | first bytes | gets a response |
//! |---|---|
//! | [`INQUIRY`], or a request for `/livez` or `/readyz` | at once |
//! | a request for `/health` or `/metrics` | once the process has needed longer than [`PATIENCE`] |
//! | a ClientHello, unless it offers only HTTP/2 as gRPC does | after [`PATIENCE`] too, if its handshake reveals one of these requests |
//! | anything else | from the listener |
//!
//! Only the inquiry and `/livez` succeed. The other probes get the status 503 with the reason.

use std::io;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::{Incoming, Listener, Listening, StdStream};
use crate::early::{HEAD, Hello, POLL, pause};
use crate::{Socket, Stream};

/// Marks the request with which Cairn's commands query why a process does not serve. It is the path of an
/// HTTP/1 `GET`, and with TLS also among the offered ALPN protocols. The body of the response is this word, a
/// space, and the reason.
pub const INQUIRY: &str = "/cairn-waiting";

/// How long the handler waits before it accepts connections. Most processes serve sooner, and never need it.
const START_DELAY: Duration = Duration::from_millis(500);

/// For how long after [`START_DELAY`] a request for `/health` or `/metrics` still waits for the process, as
/// it does while etcd elects its first leader.
const PATIENCE: Duration = Duration::from_secs(2);

/// The time limit of a request and its response.
const RESPONSE_TIME: Duration = Duration::from_secs(5);

/// The time limit of a handshake. Starting the listener waits for handshakes that have begun.
const HANDSHAKE_TIME: Duration = Duration::from_secs(3);

/// The most connections that the handler holds. Further ones stay in the system's backlog.
const CAPACITY: usize = 1024;

/// The thread that responds on a port until its listener starts.
pub(super) struct NotReadyHandler {
    /// Dropping this sender stops the thread.
    open: Option<watch::Sender<()>>,
    /// The thread, which is named "lobby". It returns the connections that still wait.
    thread: Option<JoinHandle<io::Result<Vec<Incoming>>>>,
}

impl NotReadyHandler {
    pub(super) fn open(listener: Listener, reason: fn() -> String) -> io::Result<NotReadyHandler> {
        let (open, closed) = watch::channel(());
        let thread = thread::Builder::new().name("lobby".to_owned()).spawn(move || {
            // `close` unparks the thread, so this delay never holds up the listener.
            thread::park_timeout(START_DELAY);
            if closed.has_changed().is_err() {
                return Ok(Vec::new());
            }
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(async { Ok(accept_until_closed(listener.listen()?, reason, closed).await) })
        })?;
        Ok(NotReadyHandler { open: Some(open), thread: Some(thread) })
    }

    /// Stops the thread, and returns the connections that still wait.
    pub(super) fn close(&mut self) -> Vec<Incoming> {
        self.open = None;
        let Some(thread) = self.thread.take() else { return Vec::new() };
        thread.thread().unpark();
        // A thread that could not start its work has accepted nothing.
        thread.join().ok().and_then(Result::ok).unwrap_or_default()
    }
}

/// Joins the thread, so that the port can be bound again as soon as its listener is dropped.
impl Drop for NotReadyHandler {
    fn drop(&mut self) {
        self.close();
    }
}

/// Accepts connections until the handler is closed, and returns those that still wait.
async fn accept_until_closed(
    port: Listening,
    reason: fn() -> String,
    mut closed: watch::Receiver<()>,
) -> Vec<Incoming> {
    let patient_until = Instant::now() + PATIENCE;
    let mut held = JoinSet::new();
    let mut waiting = Vec::new();
    loop {
        tokio::select! {
            biased;
            _ = closed.changed() => break,
            Some(ended) = held.join_next() => waiting.extend(ended.ok().flatten()),
            accepted = port.accept(), if held.len() < CAPACITY => match accepted {
                Ok(incoming) => drop(held.spawn(hold(incoming, reason, patient_until, closed.clone()))),
                // Most likely there are no file descriptors left.
                Err(_) => sleep(POLL).await,
            },
        }
    }
    waiting.extend(held.join_all().await.into_iter().flatten());
    waiting
}

/// Holds one connection. Returns it when the handler is closed, unless it has received a response or its
/// client has left.
async fn hold(
    incoming: Incoming,
    reason: fn() -> String,
    patient_until: Instant,
    mut closed: watch::Receiver<()>,
) -> Option<Incoming> {
    let (socket, mut acceptor) = incoming.into_tokio().ok()?;
    if let Some(waited) = while_open(&mut closed, wait_until_handled(&socket, patient_until)).await {
        waited.ok()?;
        // The handshake uses the port's own TLS settings, so a port that requires a client certificate
        // requires it here too. On a port without TLS, `accept` does no handshake.
        let http1 = acceptor.for_http1();
        // The handshake gets a duplicate of the socket, so that the original can still be handed to the
        // listener.
        let handle = socket.share().ok()?;
        let mut stream = timeout(HANDSHAKE_TIME, http1.accept(handle)).await.ok()?.ok()?;
        if let Some(waited) = while_open(&mut closed, wait_until_handled_in_tls(&mut stream, &socket)).await {
            waited.ok()?;
            tokio::spawn(async move {
                // The original socket holds the connection's permit under the connection limit, until the
                // response is sent.
                let _permitted = socket;
                timeout(RESPONSE_TIME, respond(stream, reason())).await
            });
            return None;
        }
        // The handler was closed after the handshake, so the listener must continue this TLS session instead
        // of starting one.
        acceptor = acceptor.continuing(stream);
    }
    let (stream, permit) = match socket {
        Socket::Tcp(stream, remote, permit) => (StdStream::Tcp(stream.into_std().ok()?, remote?), permit),
        Socket::Unix(stream, permit) => (StdStream::Unix(stream.into_std().ok()?), permit),
        Socket::Gated(_) => unreachable!("the lobby's listener has no gate"),
    };
    Some(Incoming { stream, acceptor, permit, gate: None })
}

/// The result of `work`, unless the handler is closed first.
async fn while_open<T>(closed: &mut watch::Receiver<()>, work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        _ = closed.changed() => None,
        result = work => Some(result),
    }
}

/// Completes when the connection is to get a response or a handshake, and fails when the client closes it.
async fn wait_until_handled(socket: &Socket, patient_until: Instant) -> io::Result<()> {
    // `HEAD` is the most bytes that are peeked at. `pause` sleeps briefly, and fails if the client has closed
    // the connection.
    let mut head = vec![0; HEAD];
    loop {
        let length = socket.peek_into(&mut head).await?;
        if length == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        } else if should_handle_now(&head[..length], Instant::now() < patient_until) {
            return Ok(());
        }
        pause(socket).await?;
    }
}

/// Like [`wait_until_handled`], for the request inside a TLS connection whose handshake is done. The request
/// stays unread.
async fn wait_until_handled_in_tls(stream: &mut Stream, socket: &Socket) -> io::Result<()> {
    if let Stream::Tls(stream, _) = stream {
        while !should_handle_now(stream.fill_buf().await?, false) {
            pause(socket).await?;
        }
    }
    Ok(())
}

/// Whether a connection that begins with these bytes is handled now, by the table in the module's
/// documentation. `is_patient` is true until [`PATIENCE`] has passed.
fn should_handle_now(head: &[u8], is_patient: bool) -> bool {
    if let Some(hello) = Hello::of(head) {
        return hello.offers(INQUIRY) || hello.is_whole && !hello.is_grpc() && !is_patient;
    }
    match first_path_segment(head) {
        Some(INQUIRY | "/livez" | "/readyz") => true,
        Some("/health" | "/metrics") => !is_patient,
        _ => false,
    }
}

/// The first segment of the path of a `GET` or `HEAD`, with its leading slash.
fn first_path_segment(request: &[u8]) -> Option<&str> {
    let target = request.strip_prefix(b"GET ").or_else(|| request.strip_prefix(b"HEAD "))?;
    let end = target.iter().skip(1).position(|byte| b"/? ".contains(byte))?;
    str::from_utf8(&target[..=end]).ok()
}

/// The response to a request that begins with this line. The bodies have the forms of a member's own.
fn response(request: &[u8], reason: &str) -> String {
    const UNAVAILABLE: &str = "503 Service Unavailable";
    let quoted = serde_json::Value::from(reason);
    let (status, body) = match first_path_segment(request) {
        Some(INQUIRY) => ("200 OK", format!("{INQUIRY} {reason}")),
        Some("/livez") => ("200 OK", "ok\n".to_owned()),
        Some("/readyz") => (UNAVAILABLE, format!("[-]started failed: {reason}\n")),
        Some("/health") => (UNAVAILABLE, format!(r#"{{"health":"false","reason":{quoted}}}"#)),
        _ => (UNAVAILABLE, format!(r#"{{"code":14,"message":{quoted}}}"#)),
    };
    let kind = if body.starts_with('{') { "application/json" } else { "text/plain; charset=utf-8" };
    let length = body.len();
    let body = if request.starts_with(b"HEAD ") { "" } else { &body };
    format!(
        "HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    )
}

async fn respond(mut stream: Stream, reason: String) -> io::Result<()> {
    let mut request = Vec::new();
    BufReader::new((&mut stream).take(HEAD as u64)).read_until(b'\n', &mut request).await?;
    stream.write_all(response(&request, &reason).as_bytes()).await?;
    stream.shutdown().await?;
    // Closing a socket with unread bytes would reset the connection.
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
}
