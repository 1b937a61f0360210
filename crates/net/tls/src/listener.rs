//! Listening TCP and Unix sockets.
//!
//! A [`Listener`] is bound, but belongs to no runtime. [`Listener::listen`] turns it into a [`Listening`],
//! which accepts [`Incoming`] connections.

mod not_ready_handler;

use std::fs;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clock::Backoff;
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};

pub use self::not_ready_handler::INQUIRY;
use self::not_ready_handler::NotReadyHandler;
use crate::connection_limit::Permit;
use crate::{Acceptor, ConnectionLimit, Gate, Socket};

/// The idle time before TCP's first keep-alive probe, and the time between two probes (etcd's figures). So a
/// connection to a machine that has vanished is closed after some minutes.
const KEEP_ALIVE: Duration = Duration::from_secs(30);

/// The delays after a failed accept, as in Go.
const ACCEPT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_secs(1));

/// A listening socket, and how its connections are accepted. Its [`Acceptor`] does their TLS handshake, if
/// the port uses TLS.
pub struct Listener {
    bound: Bound,
    acceptor: Acceptor,
    limit: Option<ConnectionLimit>,
    gate: Option<Gate>,
    /// A thread that responds to health probes on this port until [`Listener::listen`] is called.
    not_ready_handler: Option<NotReadyHandler>,
}

enum Bound {
    Tcp(TcpListener),
    Unix(UnixListener, Option<SocketFile>),
}

/// The file of a listening socket, which is removed with it.
struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // If the removal fails, the next listener at this path removes the file.
        let _ = fs::remove_file(&self.0);
    }
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Listener {
        Listener::tcp(listener, Acceptor::plain())
    }
}

impl Listener {
    /// Listens on a bound socket.
    pub fn tcp(listener: TcpListener, acceptor: Acceptor) -> Listener {
        Listener { bound: Bound::Tcp(listener), acceptor, limit: None, gate: None, not_ready_handler: None }
    }

    /// Listens at a path. A socket file that a crashed process has left there is removed first. The new
    /// socket file is removed when the listener is dropped. The file has the permissions of any new file, and
    /// they decide who may connect.
    ///
    /// # Errors
    /// Another process listens there, another file is there, or the socket cannot be created.
    pub fn unix(path: &Path, acceptor: Acceptor) -> io::Result<Listener> {
        let is_socket = fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
        if is_socket
            && UnixStream::connect(path).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
        {
            fs::remove_file(path)?;
        }
        let listener = UnixListener::bind(path)?;
        Ok(Listener {
            bound: Bound::Unix(listener, Some(SocketFile(path.to_owned()))),
            acceptor,
            limit: None,
            gate: None,
            not_ready_handler: None,
        })
    }

    /// Limits the open connections.
    #[must_use]
    pub fn limited(self, limit: ConnectionLimit) -> Listener {
        Listener { limit: Some(limit), ..self }
    }

    /// Puts the accepted connections behind a gate.
    #[must_use]
    pub fn gated(self, gate: Gate) -> Listener {
        Listener { gate: Some(gate), ..self }
    }

    /// Starts a thread that serves the port until [`Listener::listen`] is called. It responds to health
    /// probes, and to the request with which Cairn's commands query why the process does not serve yet
    /// ([`INQUIRY`]). `reason` returns the text for these responses. The connections of other clients wait.
    ///
    /// # Errors
    /// There are too many open files or threads.
    pub fn with_not_ready_handler(self, reason: fn() -> String) -> io::Result<Listener> {
        let bound = match &self.bound {
            Bound::Tcp(listener) => Bound::Tcp(listener.try_clone()?),
            Bound::Unix(listener, _) => Bound::Unix(listener.try_clone()?, None),
        };
        let handler_listener = Listener {
            bound,
            acceptor: self.acceptor.clone(),
            limit: self.limit.clone(),
            gate: None,
            not_ready_handler: None,
        };
        Ok(Listener { not_ready_handler: Some(NotReadyHandler::open(handler_listener, reason)?), ..self })
    }

    /// A second handle of the socket, with which another server can use the port until this listener starts.
    /// `None` for a Unix socket.
    ///
    /// # Errors
    /// There are too many open files.
    pub fn share(&self) -> io::Result<Option<Listener>> {
        match &self.bound {
            Bound::Tcp(listener) => Ok(Some(Listener::tcp(listener.try_clone()?, self.acceptor.clone()))),
            Bound::Unix(..) => Ok(None),
        }
    }

    /// The local address; `None` for a Unix socket.
    pub fn address(&self) -> Option<SocketAddr> {
        match &self.bound {
            Bound::Tcp(listener) => listener.local_addr().ok(),
            Bound::Unix(..) => None,
        }
    }

    /// Moves the socket to the current runtime.
    ///
    /// # Errors
    /// The runtime cannot register it.
    pub fn listen(self) -> io::Result<Listening> {
        // Stopping the handler returns the connections that it has accepted but not served.
        let early = Mutex::new(
            self.not_ready_handler.map(|mut not_ready_handler| not_ready_handler.close()).unwrap_or_default(),
        );
        let bound = match self.bound {
            Bound::Tcp(listener) => {
                listener.set_nonblocking(true)?;
                AsyncBound::Tcp(tokio::net::TcpListener::from_std(listener)?)
            }
            Bound::Unix(listener, file) => {
                listener.set_nonblocking(true)?;
                AsyncBound::Unix(tokio::net::UnixListener::from_std(listener)?, file)
            }
        };
        Ok(Listening { bound, acceptor: self.acceptor, limit: self.limit, gate: self.gate, early })
    }
}

/// A [`Listener`] on a runtime.
pub struct Listening {
    bound: AsyncBound,
    acceptor: Acceptor,
    limit: Option<ConnectionLimit>,
    gate: Option<Gate>,
    /// The connections that were accepted before the process was ready, and still wait.
    early: Mutex<Vec<Incoming>>,
}

enum AsyncBound {
    Tcp(tokio::net::TcpListener),
    Unix(
        tokio::net::UnixListener,
        #[expect(dead_code, reason = "it is there to be dropped")] Option<SocketFile>,
    ),
}

impl Listening {
    /// Accepts connections until `stopping` completes, and passes each to `on_connection`. Failures are
    /// logged and retried with backoff.
    pub async fn accept_each(
        self,
        stopping: impl Future<Output = ()>,
        mut on_connection: impl FnMut(Incoming),
    ) {
        let mut stopping = std::pin::pin!(stopping);
        let mut backoff = ACCEPT_BACKOFF;
        loop {
            tokio::select! {
                accepted = self.accept() => match accepted {
                    Ok(incoming) => {
                        backoff.reset();
                        on_connection(incoming);
                    }
                    Err(error) => {
                        // Most likely there are no file descriptors left.
                        let delay = backoff.next_delay();
                        tracing::warn!(%error, "retry-in" = ?delay, "failed to accept a connection");
                        tokio::time::sleep(delay).await;
                    }
                },
                () = &mut stopping => return,
            }
        }
    }

    /// Accepts the next connection, once the limit allows it.
    ///
    /// # Errors
    /// As accept(2). The next call may succeed.
    pub async fn accept(&self) -> io::Result<Incoming> {
        if let Some(early) = self.early.lock().pop() {
            return Ok(Incoming { gate: self.gate.clone(), ..early });
        }
        let permit = match &self.limit {
            Some(limit) => limit.admit().await,
            None => Permit::default(),
        };
        let stream = match &self.bound {
            AsyncBound::Tcp(listener) => {
                let (stream, remote) = listener.accept().await?;
                StdStream::Tcp(stream.into_std()?, remote)
            }
            AsyncBound::Unix(listener, _) => StdStream::Unix(listener.accept().await?.0.into_std()?),
        };
        Ok(Incoming { stream, acceptor: self.acceptor.clone(), permit, gate: self.gate.clone() })
    }
}

/// An accepted connection that belongs to no runtime yet, so that it can move to the thread that will serve
/// it.
pub struct Incoming {
    stream: StdStream,
    acceptor: Acceptor,
    permit: Permit,
    gate: Option<Gate>,
}

enum StdStream {
    Tcp(std::net::TcpStream, SocketAddr),
    Unix(UnixStream),
}

impl Incoming {
    /// Whether the connection comes over loopback or a Unix socket.
    pub fn is_local(&self) -> bool {
        !matches!(&self.stream, StdStream::Tcp(_, remote) if !remote.ip().to_canonical().is_loopback())
    }

    /// Makes writes wait while the kernel holds at least `bytes` unsent bytes of this connection. Has an
    /// effect only for TCP on Linux.
    pub fn limit_unsent(&self, bytes: u32) {
        #[cfg(target_os = "linux")]
        if let StdStream::Tcp(stream, _) = &self.stream {
            let _ = SockRef::from(stream).set_tcp_notsent_lowat(bytes);
        }
        let _ = bytes;
    }

    /// Moves the connection to the current runtime. Also returns the acceptor for its handshake.
    ///
    /// # Errors
    /// The runtime cannot register it.
    pub fn into_tokio(self) -> io::Result<(Socket, Acceptor)> {
        let socket = match self.stream {
            StdStream::Tcp(stream, remote) => {
                // Higher layers already gather small writes, so Nagle's algorithm would only delay them.
                let _ = stream.set_nodelay(true);
                // If setting the keep-alive fails, the system's defaults apply.
                let keepalive = TcpKeepalive::new().with_time(KEEP_ALIVE).with_interval(KEEP_ALIVE);
                let _ = SockRef::from(&stream).set_tcp_keepalive(&keepalive);
                Socket::Tcp(tokio::net::TcpStream::from_std(stream)?, Some(remote), self.permit)
            }
            StdStream::Unix(stream) => Socket::Unix(tokio::net::UnixStream::from_std(stream)?, self.permit),
        };
        Ok((Gate::wrap(self.gate.as_ref(), socket), self.acceptor))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn only_a_stale_socket_file_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let bind = || Listener::unix(&path, Acceptor::plain());
        let first = bind().unwrap();
        let refused = bind().err().unwrap();
        assert_eq!(refused.kind(), io::ErrorKind::AddrInUse, "somebody listens there");
        UnixStream::connect(&path).unwrap();
        drop(first);
        assert!(!path.exists());
        // A process that was killed removes nothing.
        drop(UnixListener::bind(&path).unwrap());
        assert!(path.exists());
        drop(bind().unwrap());
        fs::write(&path, "precious").unwrap();
        assert_eq!(bind().err().unwrap().kind(), io::ErrorKind::AddrInUse);
        assert_eq!(fs::read(&path).unwrap(), b"precious");
    }
}
