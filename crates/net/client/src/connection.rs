//! One connection to a server, and its life: dialled, greeted by the server, and retired.
//!
//! The kernel accepts connections for a frozen process too, a load balancer for one that is gone, and hyper's handshake only writes.
//! So only the server's first frame shows that a request can be sent.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tls::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tonic::transport::Channel;

/// The position of the type in an HTTP/2 frame, and the type of a server's first frame.
const TYPE_AT: usize = 3;
const SETTINGS: u8 = 4;

/// What has happened to a connection.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Life {
    is_greeted: bool,
    is_retired: bool,
}

/// A connection that never dials again. Clones share it.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) channel: Channel,
    life: watch::Sender<Life>,
}

impl Connection {
    /// Waits until the socket that reports to `life` has received the greeting, or never will.
    pub(crate) async fn after_greeting(channel: Channel, life: watch::Sender<Life>) -> Connection {
        let _ = life.subscribe().wait_for(|life| life.is_greeted || life.is_retired).await;
        Connection { channel, life }
    }

    pub(crate) fn is_greeted(&self) -> bool {
        self.life.borrow().is_greeted
    }

    /// Makes the pool replace it. Calls under way continue.
    pub(crate) fn retire(&self) {
        self.life.send_modify(|life| life.is_retired = true);
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.life.borrow().is_retired
    }

    pub(crate) async fn retired(&self) {
        let _ = self.life.subscribe().wait_for(|life| life.is_retired).await;
    }
}

/// A socket that reports the server's greeting, and retires its connection when hyper closes it, as after an unanswered ping.
pub(crate) struct Observed {
    stream: Stream,
    life: watch::Sender<Life>,
    /// The bytes that were read, counted until the type of the first frame is known.
    read: usize,
}

impl Observed {
    pub(crate) fn new(stream: Stream, life: watch::Sender<Life>) -> Observed {
        Observed { stream, life, read: 0 }
    }
}

impl Drop for Observed {
    fn drop(&mut self) {
        self.life.send_modify(|life| life.is_retired = true);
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
                Some(&SETTINGS) => self.life.send_modify(|life| life.is_greeted = true),
                Some(_) => self.life.send_modify(|life| life.is_retired = true),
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
