//! One type for all connections: a [`Socket`] is TCP or a Unix socket, and a [`Stream`] is a socket with or
//! without TLS.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use rustix::net::RecvFlags;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsStream;

use crate::certificate::Certificate;
use crate::connection_limit::Permit;
use crate::gate::Gated;
use crate::revocation::{Half, Revocation, RevocationList};

/// A connection without TLS. Its [`Permit`] counts it against the limit of open connections until it is
/// dropped.
#[derive(Debug)]
pub enum Socket {
    /// A TCP connection. The remote address is stored, because the system forgets it once the connection is
    /// reset.
    Tcp(TcpStream, Option<SocketAddr>, Permit),
    /// A connection over a Unix socket.
    Unix(UnixStream, Permit),
    /// Another socket behind a [`crate::Gate`].
    Gated(Box<Gated>),
}

impl From<TcpStream> for Socket {
    fn from(stream: TcpStream) -> Socket {
        let remote = stream.peer_addr().ok();
        Socket::Tcp(stream, remote, Permit::default())
    }
}

impl From<UnixStream> for Socket {
    fn from(stream: UnixStream) -> Socket {
        Socket::Unix(stream, Permit::default())
    }
}

impl Socket {
    /// The address of the other side, if it has one.
    pub fn remote(&self) -> Option<SocketAddr> {
        match self {
            // On a listener for both address families IPv4 addresses are mapped to IPv6.
            Socket::Tcp(_, remote, _) => remote.map(|at| (at.ip().to_canonical(), at.port()).into()),
            Socket::Unix(..) => None,
            Socket::Gated(gated) => gated.socket.remote(),
        }
    }

    /// A second handle of the connection, without its permit and its gate.
    pub(crate) fn share(&self) -> io::Result<Socket> {
        Ok(match self {
            Socket::Tcp(stream, remote, _) => Socket::Tcp(
                TcpStream::from_std(duplicate_descriptor(stream.as_fd())?)?,
                *remote,
                Permit::default(),
            ),
            Socket::Unix(stream, _) => UnixStream::from_std(duplicate_descriptor(stream.as_fd())?)?.into(),
            Socket::Gated(gated) => gated.socket.share()?,
        })
    }

    /// Registers the socket with the current runtime, by replacing it with a duplicate of its file
    /// descriptor.
    fn reregister(&mut self) -> io::Result<()> {
        match self {
            Socket::Tcp(stream, ..) => *stream = TcpStream::from_std(duplicate_descriptor(stream.as_fd())?)?,
            Socket::Unix(stream, _) => *stream = UnixStream::from_std(duplicate_descriptor(stream.as_fd())?)?,
            Socket::Gated(gated) => gated.socket.reregister()?,
        }
        Ok(())
    }

    fn acknowledge_late(&self) {
        if let Socket::Tcp(stream, ..) = self {
            platform::delay_acknowledgments(stream.as_fd());
        }
    }

    /// The next byte, which stays unread; none at the end of the connection.
    pub(crate) async fn peek(&self) -> io::Result<Option<u8>> {
        let mut byte = [0];
        let length = self.peek_into(&mut byte).await?;
        Ok((length > 0).then_some(byte[0]))
    }

    /// Copies the next bytes, which stay unread, and returns their number.
    pub(crate) async fn peek_into(&self, bytes: &mut [u8]) -> io::Result<usize> {
        match self {
            Socket::Tcp(stream, ..) => {
                stream.async_io(Interest::READABLE, || peek_socket(stream.as_fd(), bytes)).await
            }
            Socket::Unix(stream, _) => {
                stream.async_io(Interest::READABLE, || peek_socket(stream.as_fd(), bytes)).await
            }
            Socket::Gated(gated) => Box::pin(gated.socket.peek_into(bytes)).await,
        }
    }
}

fn duplicate_descriptor<T: From<OwnedFd>>(socket: BorrowedFd<'_>) -> io::Result<T> {
    socket.try_clone_to_owned().map(T::from)
}

fn peek_socket(socket: BorrowedFd<'_>, bytes: &mut [u8]) -> io::Result<usize> {
    let (_, length) = rustix::net::recv(socket, bytes, RecvFlags::PEEK)?;
    Ok(length)
}

/// A connection, with or without TLS.
#[derive(Debug)]
pub enum Stream {
    /// Without TLS.
    Plain(Socket),
    /// With TLS. If the connection has a `Revocation`, reads and writes fail once the revocation list names a
    /// certificate of the other side.
    Tls(Box<TlsStream<Socket>>, Option<Arc<Revocation>>),
}

impl Stream {
    /// Wraps a TLS connection after its handshake. With a `list`, the connection is watched for the
    /// revocation of the other side's certificate.
    pub(crate) fn secure(stream: TlsStream<Socket>, list: Option<&RevocationList>) -> Stream {
        let revocation = list.map(|list| list.watch(&stream));
        Stream::Tls(Box::new(stream), revocation)
    }

    /// Whether the connection uses TLS.
    pub fn is_secure(&self) -> bool {
        matches!(self, Stream::Tls(..))
    }

    /// The address of the other side, if it has one.
    pub fn remote(&self) -> Option<SocketAddr> {
        match self {
            Stream::Plain(socket) => socket.remote(),
            Stream::Tls(stream, _) => stream.get_ref().0.remote(),
        }
    }

    /// Makes the current runtime poll the socket. A pending read or write is not woken, and must be polled
    /// again.
    ///
    /// # Errors
    /// No file descriptor is free. The socket then stays with its runtime, and still works.
    pub fn reregister(&mut self) -> io::Result<()> {
        match self {
            Stream::Plain(socket) => socket.reregister(),
            Stream::Tls(stream, _) => stream.get_mut().0.reregister(),
        }
    }

    /// Delays TCP's acknowledgements by up to some 40 ms, so that they leave with the next data. Linux
    /// returns to its default soon, so call this repeatedly. Other systems are not changed.
    pub fn acknowledge_late(&self) {
        match self {
            Stream::Plain(socket) => socket.acknowledge_late(),
            Stream::Tls(stream, _) => stream.get_ref().0.acknowledge_late(),
        }
    }

    fn check_revocation(&self, half: Half, context: &Context<'_>) -> io::Result<()> {
        match self {
            Stream::Tls(_, Some(revocation)) => revocation.check(half, context.waker()),
            _ => Ok(()),
        }
    }

    /// The common name in the certificate of the other side, or an empty string if the certificate has none.
    /// Returns `None` if the other side has presented no certificate.
    pub fn common_name(&self) -> Option<String> {
        let Stream::Tls(stream, _) = self else { return None };
        let (_, session) = stream.get_ref();
        let presented = session.peer_certificates()?.first()?;
        Some(Certificate::read(presented).map(|certificate| certificate.common_name).unwrap_or_default())
    }

    /// The last second in which the other side's certificate is valid, as a Unix time.
    pub fn certificate_end(&self) -> Option<i64> {
        let Stream::Tls(stream, _) = self else { return None };
        let (_, session) = stream.get_ref();
        Certificate::read(session.peer_certificates()?.first()?).ok().map(|certificate| certificate.not_after)
    }
}

/// Evaluates the same expression for whichever variant an enum has.
macro_rules! each {
    ($kind:ident { $($case:ident),+ }, $self:expr, $stream:ident => $call:expr) => {
        match $self {
            $($kind::$case($stream, ..) => $call,)+
        }
    };
}

/// Implements `AsyncRead` and `AsyncWrite` for an enum by delegating to its variants, after an optional
/// check.
macro_rules! forward {
    ($kind:ident { $($case:ident),+ } $(, $check:ident)?) => {
        impl AsyncRead for $kind {
            fn poll_read(
                self: Pin<&mut Self>,
                context: &mut Context<'_>,
                buffer: &mut ReadBuf<'_>,
            ) -> Poll<io::Result<()>> {
                $(self.$check(Half::Read, context)?;)?
                each!($kind { $($case),+ }, self.get_mut(), s => Pin::new(s).poll_read(context, buffer))
            }
        }

        impl AsyncWrite for $kind {
            fn poll_write(
                self: Pin<&mut Self>,
                context: &mut Context<'_>,
                bytes: &[u8],
            ) -> Poll<io::Result<usize>> {
                $(self.$check(Half::Write, context)?;)?
                each!($kind { $($case),+ }, self.get_mut(), s => Pin::new(s).poll_write(context, bytes))
            }

            fn poll_write_vectored(
                self: Pin<&mut Self>,
                context: &mut Context<'_>,
                pieces: &[IoSlice<'_>],
            ) -> Poll<io::Result<usize>> {
                $(self.$check(Half::Write, context)?;)?
                each!($kind { $($case),+ }, self.get_mut(), s => Pin::new(s).poll_write_vectored(context, pieces))
            }

            fn is_write_vectored(&self) -> bool {
                each!($kind { $($case),+ }, self, s => s.is_write_vectored())
            }

            fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
                $(self.$check(Half::Write, context)?;)?
                each!($kind { $($case),+ }, self.get_mut(), s => Pin::new(s).poll_flush(context))
            }

            fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
                $(self.$check(Half::Write, context)?;)?
                each!($kind { $($case),+ }, self.get_mut(), s => Pin::new(s).poll_shutdown(context))
            }
        }
    };
}

forward!(Socket { Tcp, Unix, Gated });
forward!(Stream { Plain, Tls }, check_revocation);
