//! One connection to a server. It is first dialled, then *greeted* by the server's first HTTP/2 frame, and
//! finally *retired*, after which it gets no new requests.
//!
//! A successful TCP connect proves little: the kernel accepts connections for a frozen process, a load
//! balancer accepts them for a dead one, and hyper's handshake only writes. So only the server's first frame
//! shows that a request can be sent.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tls::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tonic::transport::Channel;

/// The offset of the type byte in the header of an HTTP/2 frame.
const TYPE_AT: usize = 3;
/// The type of the frame that a server sends first.
const SETTINGS: u8 = 4;

/// What has happened to a connection.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ConnectionState {
    is_greeted: bool,
    is_retired: bool,
}

/// An HTTP/2 connection. Unlike an ordinary tonic channel, it does not reconnect after it breaks. Clones
/// share it.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) channel: Channel,
    state: watch::Sender<ConnectionState>,
}

impl Connection {
    /// Waits until the socket that reports to `state` has received the greeting, or is retired.
    pub(crate) async fn after_greeting(
        channel: Channel,
        state: watch::Sender<ConnectionState>,
    ) -> Connection {
        let _ = state.subscribe().wait_for(|state| state.is_greeted || state.is_retired).await;
        Connection { channel, state }
    }

    pub(crate) fn is_greeted(&self) -> bool {
        self.state.borrow().is_greeted
    }

    /// Makes the pool replace the connection. Calls in progress continue.
    pub(crate) fn retire(&self) {
        self.state.send_modify(|state| state.is_retired = true);
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.state.borrow().is_retired
    }

    /// Waits until the connection is retired.
    pub(crate) async fn retired(&self) {
        let _ = self.state.subscribe().wait_for(|state| state.is_retired).await;
    }
}

/// A socket that reports the server's greeting, and retires its connection when hyper closes it, as after an
/// unanswered ping.
pub(crate) struct Observed {
    stream: Stream,
    state: watch::Sender<ConnectionState>,
    /// The number of bytes read so far. The counting stops once the type of the first frame is known.
    read: usize,
}

impl Observed {
    pub(crate) fn new(stream: Stream, state: watch::Sender<ConnectionState>) -> Observed {
        Observed { stream, state, read: 0 }
    }
}

impl Drop for Observed {
    fn drop(&mut self) {
        self.state.send_modify(|state| state.is_retired = true);
    }
}

impl AsyncRead for Observed {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        if self.read <= TYPE_AT {
            let bytes = &buffer.filled()[filled..];
            match bytes.get(TYPE_AT - self.read) {
                Some(&SETTINGS) => self.state.send_modify(|state| state.is_greeted = true),
                // The server does not speak HTTP/2, which always begins with SETTINGS.
                Some(_) => self.state.send_modify(|state| state.is_retired = true),
                None => {}
            }
            self.read += bytes.len();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Observed {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
