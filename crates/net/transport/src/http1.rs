//! Serves HTTP/1.1 with hyper.
//!
//! hyper never shrinks the buffers of a connection, and a client may keep thousands of idle connections. So
//! the buffers are not allowed to grow: each read is short, responses are written from their own memory, and
//! a connection ends after a request with a long head.

use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use http::header::CONNECTION;
use http::{HeaderValue, Request, StatusCode, Version};
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::handler::{self, Client, Protocols, RequestHandler};
use crate::head_timeout::{self, InFlight};
use crate::http_limits::{HEAD, HEADERS};
use crate::http2::{RequestBody, head_bytes};
use crate::long_chunk::LongChunk;

/// The most bytes of one read. hyper doubles its buffer after a read that fills the buffer, so reading one
/// byte less keeps the buffer at 16 KiB.
const MAX_READ: usize = (16 << 10) - 1;

/// Serves a connection until it ends, or until `closing` is ready and its current request has ended. `first`
/// has the bytes that were already read from the socket.
pub(crate) async fn serve(
    first: Vec<u8>,
    socket: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    in_flight: InFlight,
    handler: impl RequestHandler,
    client: Arc<Client>,
    closing: impl Future<Output = ()>,
) -> io::Result<()> {
    // `LongChunk` lets a response body send several of its frames as one HTTP chunk. `filter` takes those
    // frames away from hyper, and the socket writes them when it is flushed.
    let chunk = LongChunk::default();
    let socket = Resumed { first, socket, protocol: HttpVersion::Http1(chunk.clone()) };
    let service = hyper::service::service_fn(move |mut request: Request<Incoming>| {
        let chunk = chunk.clone();
        if request.version() == Version::HTTP_11 {
            request.extensions_mut().insert(chunk.clone());
        }
        // This guard counts the request as being served, which stops the head timeout. `hold` keeps the guard
        // until the response body is sent.
        let open = in_flight.begin_request(&mut request);
        let has_long_head = head_bytes(request.uri(), request.headers()) > MAX_READ;
        let page = handler::page(
            handler.clone(),
            Arc::clone(&client),
            Protocols::Http,
            request.map(RequestBody::http1),
        );
        Box::pin(async move {
            let mut response = page.await.map(|body| chunk.filter(body));
            if has_long_head && response.status() != StatusCode::SWITCHING_PROTOCOLS {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(head_timeout::hold(response, open))
        })
    });
    let mut builder = Builder::new();
    // The caller's socket enforces the timeout for heads. `HEADERS` is the most headers of a request, and
    // `HEAD` the most bytes of its head.
    builder.header_read_timeout(None).max_headers(HEADERS).max_buf_size(HEAD).writev(true);
    // Some clients know the names of headers only as Go spells them.
    builder.title_case_headers(true);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(socket), service).with_upgrades());
    tokio::select! {
        biased;
        end = connection.as_mut() => return end.map_err(io::Error::other),
        () = closing => connection.as_mut().graceful_shutdown(),
    }
    connection.await.map_err(io::Error::other)
}

/// If `piece` is the response head that accepts a WebSocket, returns it with `Sec-WebSocket-` spelled as in
/// etcd and RFC 6455. hyper cannot write that spelling. The length stays the same.
fn respelled_upgrade(piece: &[u8]) -> Option<String> {
    let head = str::from_utf8(piece.starts_with(b"HTTP/1.1 101 ").then_some(piece)?).ok()?;
    Some(head.replace("\r\nSec-Websocket-", "\r\nSec-WebSocket-"))
}

/// A connection whose first bytes were read already, to find its version of HTTP.
pub(crate) struct Resumed<S> {
    first: Vec<u8>,
    socket: S,
    protocol: HttpVersion,
}

enum HttpVersion {
    /// A read returns at most [`MAX_READ`] bytes. HTTP/2 has no such limit, because limiting a read costs the
    /// time to zero the buffer first. A flush also writes the bytes that wait in the [`LongChunk`].
    Http1(LongChunk),
    /// Reads and writes pass through.
    Http2,
}

impl<S> Resumed<S> {
    pub(crate) fn http2(first: Vec<u8>, socket: S) -> Self {
        Resumed { first, socket, protocol: HttpVersion::Http2 }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Resumed<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.first.is_empty() {
            let length = self.first.len().min(buffer.remaining());
            buffer.put_slice(self.first.drain(..length).as_slice());
            return Poll::Ready(Ok(()));
        }
        if let HttpVersion::Http2 = self.protocol {
            return Pin::new(&mut self.socket).poll_read(context, buffer);
        }
        let mut part = ReadBuf::new(buffer.initialize_unfilled_to(buffer.remaining().min(MAX_READ)));
        ready!(Pin::new(&mut self.socket).poll_read(context, &mut part))?;
        let length = part.filled().len();
        buffer.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Resumed<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let HttpVersion::Http1(_) = self.protocol
            && let Some(head) = pieces.first().and_then(|piece| respelled_upgrade(piece))
        {
            return Pin::new(&mut self.socket).poll_write(context, head.as_bytes());
        }
        Pin::new(&mut self.socket).poll_write_vectored(context, pieces)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Resumed { socket, protocol, .. } = &mut *self;
        if let HttpVersion::Http1(chunk) = protocol {
            ready!(chunk.poll_write(Pin::new(&mut *socket) as Pin<&mut dyn AsyncWrite>, context))?;
        }
        Pin::new(socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
