//! Closes connections whose requests do not arrive in time.
//!
//! Two waits need a time limit: that for the first bytes of a connection, which show its version of HTTP, and
//! that for the head of each HTTP/1.1 request. hyper's own limit for a head includes the idle time between
//! two requests, so a client with one request a minute would have to reconnect each time. So this layer times
//! both waits: a client has [`HEAD_TIMEOUT`] for its first bytes, and again for each head, counted from the
//! first byte of that head. As in etcd, a connection may be idle between requests for any time. TCP's
//! keep-alive finds machines that have vanished (`tls/listener.rs`).
//!
//! Some clients, such as `nc` and the probes of load balancers, close their side of the connection right
//! after the request. hyper then drops the request, since that looks the same as a client that has
//! disconnected. So this layer hides the close from hyper for [`HALF_CLOSE_GRACE`]. A request that must not
//! complete after its client has left, such as a request for a lock, opts out with
//! [`OpenRequest::cancel_on_close`].

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::body::{Frame, SizeHint};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};
use tonic::body::Body;

/// The time for the first bytes, and for the head of each request over HTTP/1.1.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// The time to respond to a request after the client has closed its side.
const HALF_CLOSE_GRACE: Duration = Duration::from_secs(1);

/// The requests of a connection that are being served. The HTTP service updates the count, and
/// [`HeadTimeout`] reads it.
#[derive(Clone, Debug, Default)]
pub(crate) struct InFlight(Arc<Requests>);

#[derive(Debug, Default)]
struct Requests {
    count: AtomicUsize,
    /// Whether the current request gets no [`HALF_CLOSE_GRACE`].
    cancels_on_close: AtomicBool,
}

/// A guard that counts a request as being served until it is dropped.
#[derive(Debug)]
pub struct OpenRequest(InFlight);

impl InFlight {
    /// Counts a request until the returned value is dropped.
    pub(crate) fn begin(&self) -> OpenRequest {
        self.0.count.fetch_add(1, Ordering::Relaxed);
        self.0.cancels_on_close.store(false, Ordering::Relaxed);
        OpenRequest(self.clone())
    }

    /// Like [`InFlight::begin`], and stores the guard in the request's extensions, where its handler can find
    /// it.
    pub(crate) fn begin_request<B>(&self, request: &mut http::Request<B>) -> Arc<OpenRequest> {
        let in_flight = Arc::new(self.begin());
        request.extensions_mut().insert(Arc::clone(&in_flight));
        in_flight
    }

    /// Whether no request is being served.
    fn is_none(&self) -> bool {
        self.0.count.load(Ordering::Relaxed) == 0
    }
}

impl OpenRequest {
    /// Cancels the request as soon as its client closes its side of the connection.
    pub fn cancel_on_close(&self) {
        self.0.0.cancels_on_close.store(true, Ordering::Relaxed);
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.0.0.count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Counts a request until the body of its response is sent.
pub(crate) fn hold(response: http::Response<Body>, request: Arc<OpenRequest>) -> http::Response<Body> {
    response.map(|body| Body::new(ResponseBody { body, request }))
}

/// The body of a response, with its request.
struct ResponseBody<B> {
    body: B,
    #[expect(dead_code, reason = "it counts until it is dropped")]
    request: Arc<OpenRequest>,
}

impl<B: hyper::body::Body + Unpin> hyper::body::Body for ResponseBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A connection that fails if the head of a request does not arrive in time.
pub(crate) struct HeadTimeout<T> {
    inner: T,
    in_flight: InFlight,
    /// Runs while a head is expected.
    timer: Option<Pin<Box<Sleep>>>,
    /// Runs once the client has closed its side.
    grace: Option<Pin<Box<Sleep>>>,
}

impl<T> HeadTimeout<T> {
    pub(crate) fn new(inner: T, in_flight: InFlight) -> Self {
        Self { inner, in_flight, timer: Some(Box::pin(sleep(HEAD_TIMEOUT))), grace: None }
    }

    /// Returns the wrapped connection, without the timeouts. This is for HTTP/2, which has its own
    /// keep-alive.
    pub(crate) fn into_inner(self) -> T {
        self.inner
    }

    /// Starts the timer if `bytes` begin a new request, that is, if they arrive while the connection is idle.
    fn received(&mut self, bytes: &[u8]) {
        if self.timer.is_none() && !bytes.is_empty() && self.in_flight.is_none() {
            self.timer = Some(Box::pin(sleep(HEAD_TIMEOUT)));
        }
    }

    /// Stops the timer after a write: a write is a response, so the head of its request has arrived.
    fn sent(&mut self, written: &Poll<io::Result<usize>>) {
        if matches!(written, Poll::Ready(Ok(_))) {
            self.timer = None;
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for HeadTimeout<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.inner).poll_read(context, buffer);
        if !self.in_flight.is_none() {
            self.timer = None;
            // An empty read into a buffer with room means that the client has closed its side. That is
            // reported only after the grace period.
            let is_end = matches!(read, Poll::Ready(Ok(()))) && buffer.filled().len() == before;
            if is_end && buffer.remaining() > 0 && !self.in_flight.0.cancels_on_close.load(Ordering::Relaxed)
            {
                let grace = self.grace.get_or_insert_with(|| Box::pin(sleep(HALF_CLOSE_GRACE)));
                return grace.as_mut().poll(context).map(Ok);
            }
        }
        self.received(&buffer.filled()[before..]);
        if read.is_pending()
            && let Some(timer) = &mut self.timer
            && timer.as_mut().poll(context).is_ready()
        {
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "timed out waiting for the client's request headers",
            )));
        }
        read
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for HeadTimeout<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write(context, bytes);
        self.sent(&written);
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write_vectored(context, pieces);
        self.sent(&written);
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
    use tokio::time::{Instant, timeout};

    use super::*;

    fn connected() -> (DuplexStream, HeadTimeout<DuplexStream>, InFlight) {
        let (far, near) = tokio::io::duplex(64);
        let in_flight = InFlight::default();
        (far, HeadTimeout::new(near, in_flight.clone()), in_flight)
    }

    /// Reads from a client that sends `drops` bytes, one a second; after how many seconds that has failed.
    async fn seconds_until_timeout(drops: usize) -> Option<u64> {
        let (mut far, mut near, _) = connected();
        let began = Instant::now();
        let sending = tokio::spawn(async move {
            for _ in 0..drops {
                sleep(Duration::from_secs(1)).await;
                let _ = far.write_all(b"P").await;
            }
            sleep(Duration::from_secs(60)).await;
        });
        let read = near.read_to_end(&mut Vec::new()).await;
        sending.abort();
        read.is_err().then(|| began.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn slow_heads_time_out() {
        assert_eq!(seconds_until_timeout(0).await, Some(10));
        assert_eq!(seconds_until_timeout(3).await, Some(10));
        assert_eq!(seconds_until_timeout(100).await, Some(10));
    }

    #[tokio::test(start_paused = true)]
    async fn only_heads_have_a_timeout() {
        let (mut far, mut near, in_flight) = connected();
        for is_long in [false, true, false] {
            far.write_all(b"GET").await.unwrap();
            near.read_exact(&mut [0; 3]).await.unwrap();
            let request = in_flight.begin();
            if is_long {
                timeout(6 * HEAD_TIMEOUT, near.read_u8()).await.unwrap_err();
                // More of the body, and then nothing for long.
                far.write_all(b"x").await.unwrap();
                near.read_u8().await.unwrap();
                timeout(6 * HEAD_TIMEOUT, near.read_u8()).await.unwrap_err();
            }
            near.write_all(b"answer").await.unwrap();
            drop(request);
            timeout(6 * HEAD_TIMEOUT, near.read_u8()).await.unwrap_err();
        }
        // The next head has to be finished in time again.
        far.write_all(b"G").await.unwrap();
        near.read_u8().await.unwrap();
        assert_eq!(near.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn a_half_closed_connection_gets_its_response_before_closing() {
        let (mut far, mut near, in_flight) = connected();
        far.write_all(b"GET").await.unwrap();
        far.shutdown().await.unwrap();
        near.read_exact(&mut [0; 3]).await.unwrap();
        let request = in_flight.begin();
        let began = Instant::now();
        assert_eq!(near.read(&mut [0]).await.unwrap(), 0);
        assert_eq!(began.elapsed(), HALF_CLOSE_GRACE);
        drop(request);
        assert_eq!(near.read(&mut [0]).await.unwrap(), 0);
        assert_eq!(began.elapsed(), HALF_CLOSE_GRACE, "an idle connection has ended");
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_cancels_on_close_gets_no_grace() {
        let (far, mut near, in_flight) = connected();
        let request = in_flight.begin();
        request.cancel_on_close();
        drop(far);
        let began = Instant::now();
        assert_eq!(near.read(&mut [0]).await.unwrap(), 0);
        assert_eq!(began.elapsed(), Duration::ZERO);
    }
}
