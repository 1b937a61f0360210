//! Reports why a process does not serve yet, on a port that is bound already.
//!
//! Clients that connect early must notice nothing: a refusal would fail their requests, and a
//! handshake would make them prefer this process to one that serves. So the lobby only peeks at the
//! first bytes. It responds to a connection that has [`INQUIRY`] there, and hands all others,
//! unread, to the listener once that listens.

use std::io;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{Incoming, Listener, Listening, StdStream};
use crate::server::HANDSHAKE_RECORD;
use crate::{Acceptor, Socket};

/// Marks the request for the reason. It is the path of an HTTP/1 `GET`, and with TLS also among the
/// offered ALPN protocols. The body of the response is this word, a space, and the reason.
pub const INQUIRY: &str = "/cairn-waiting";

/// How long the lobby leaves the port alone. Most processes serve sooner.
const DELAY: Duration = Duration::from_millis(500);

/// How often a connection is checked for more bytes, and for its end.
const POLL: Duration = Duration::from_millis(100);

/// The time limit of an inquiry.
const INQUIRY_TIME: Duration = Duration::from_secs(5);

/// The most connections in the lobby. Further ones stay in the system's backlog.
const CAPACITY: usize = 1024;

/// The most bytes of a request or a ClientHello that are looked at.
const HEAD: usize = 4096;

/// The thread that attends to a port.
pub(super) struct Lobby {
    /// Dropped to end the thread.
    open: Option<watch::Sender<()>>,
    thread: Option<JoinHandle<io::Result<Vec<Incoming>>>>,
}

impl Lobby {
    pub(super) fn open(listener: Listener, reason: fn() -> String) -> io::Result<Lobby> {
        let (open, closed) = watch::channel(());
        let thread = thread::Builder::new().name("lobby".to_owned()).spawn(move || {
            thread::park_timeout(DELAY);
            if closed.has_changed().is_err() {
                return Ok(Vec::new());
            }
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(async { Ok(attend(listener.listen()?, reason, closed).await) })
        })?;
        Ok(Lobby { open: Some(open), thread: Some(thread) })
    }

    /// Ends the thread, and returns the connections that wait.
    pub(super) fn close(&mut self) -> Vec<Incoming> {
        self.open = None;
        let Some(thread) = self.thread.take() else { return Vec::new() };
        thread.thread().unpark();
        // A thread that could not start its work has accepted nothing.
        thread.join().ok().and_then(Result::ok).unwrap_or_default()
    }
}

/// The port can be bound again as soon as its listener is dropped.
impl Drop for Lobby {
    fn drop(&mut self) {
        self.close();
    }
}

async fn attend(port: Listening, reason: fn() -> String, mut closed: watch::Receiver<()>) -> Vec<Incoming> {
    let mut held = JoinSet::new();
    let mut waiting = Vec::new();
    loop {
        tokio::select! {
            biased;
            _ = closed.changed() => break,
            Some(ended) = held.join_next() => waiting.extend(ended.ok().flatten()),
            accepted = port.accept(), if held.len() < CAPACITY => match accepted {
                Ok(incoming) => drop(held.spawn(hold(incoming, reason, closed.clone()))),
                // Most likely there are no file descriptors left.
                Err(_) => sleep(POLL).await,
            },
        }
    }
    waiting.extend(held.join_all().await.into_iter().flatten());
    waiting
}

/// Returns the connection when the lobby closes, unless it was an inquiry or its client has left.
async fn hold(
    incoming: Incoming,
    reason: fn() -> String,
    mut closed: watch::Receiver<()>,
) -> Option<Incoming> {
    let (socket, acceptor) = incoming.into_tokio().ok()?;
    tokio::select! {
        biased;
        _ = closed.changed() => {}
        inquired = inquiry(&socket) => {
            inquired.ok()?;
            tokio::spawn(timeout(INQUIRY_TIME, respond(socket, acceptor, reason())));
            return None;
        }
    }
    let (stream, permit) = match socket {
        Socket::Tcp(stream, remote, permit) => (StdStream::Tcp(stream.into_std().ok()?, remote?), permit),
        Socket::Unix(stream, permit) => (StdStream::Unix(stream.into_std().ok()?), permit),
        Socket::Gated(_) => unreachable!("the lobby's listener has no gate"),
    };
    Some(Incoming { stream, acceptor, permit, gate: None })
}

/// Completes if the connection is an inquiry, and fails when the client closes it.
async fn inquiry(socket: &Socket) -> io::Result<()> {
    let mut head = vec![0; HEAD];
    loop {
        let length = socket.peek_into(&mut head).await?;
        if is_inquiry(&head[..length]) {
            return Ok(());
        }
        let ready = match socket {
            Socket::Tcp(stream, ..) => stream.ready(Interest::READABLE).await?,
            Socket::Unix(stream, _) => stream.ready(Interest::READABLE).await?,
            Socket::Gated(_) => unreachable!("the lobby's listener has no gate"),
        };
        if length == 0 || ready.is_read_closed() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        sleep(POLL).await;
    }
}

fn is_inquiry(head: &[u8]) -> bool {
    let mark = INQUIRY.as_bytes();
    match head {
        [HANDSHAKE_RECORD, hello @ ..] => hello.windows(mark.len()).any(|bytes| bytes == mark),
        _ => head.strip_prefix(b"GET ").is_some_and(|path| path.starts_with(mark)),
    }
}

/// The handshake is the port's own, so a port that requires a certificate requires it here too.
async fn respond(socket: Socket, acceptor: Acceptor, reason: String) -> io::Result<()> {
    let Ok(mut stream) = acceptor.accept(socket).await else { return Ok(()) };
    stream.write_all(format!("HTTP/1.0 200 OK\r\n\r\n{INQUIRY} {reason}").as_bytes()).await?;
    stream.shutdown().await?;
    // Closing a socket with unread bytes would reset the connection.
    stream.take(HEAD as u64).read_to_end(&mut Vec::new()).await.map(drop)
}
