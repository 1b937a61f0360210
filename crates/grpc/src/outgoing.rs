//! Response bodies whose memory is reserved until it is written to the socket.
//!
//! tonic encodes a whole message before it sends the first byte, and knows no budget. So a long response is a stream of
//! encoded pieces, which replaces the body that tonic makes ([`replace`], [`attach`]). Each piece owns a part of a
//! reservation, which HTTP/2 releases by dropping the piece.
//!
//! hyper does not poll a body while its client does not read. So a task watches each [`Window`], and drops the body of a
//! client that has stopped reading. The client gets an error if it reads again.

use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use admission::{Permit, Resource};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use http::HeaderMap;
use http_body::Frame;
use http_body_util::StreamBody;
use parking_lot::Mutex;
use server::Member;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{Response, Status};

/// The bytes of a piece: few enough to be in the processor's caches when the system copies them.
pub(crate) const PIECE: usize = 64 << 10;

/// How long a client may read nothing while other requests wait for memory.
const CONTENDED_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the client of a list may read nothing in any case. After a compaction the list keeps old pages of the database.
pub(crate) const LIST_TIMEOUT: Duration = Duration::from_secs(300);

/// The interval at which these times are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A body of encoded gRPC messages. An error is its status.
pub(crate) fn body(pieces: impl Stream<Item = Result<Bytes, Status>> + Send + 'static) -> Body {
    let frames = futures_util::stream::unfold(Some(Box::pin(pieces)), |pieces| async {
        let mut pieces = pieces?;
        Some(match pieces.next().await {
            Some(Ok(piece)) => (Ok(Frame::data(piece)), Some(pieces)),
            Some(Err(status)) => (trailers(&status), None),
            None => (trailers(&Status::ok("")), None),
        })
    });
    Body::new(StreamBody::new(frames.fuse()))
}

fn trailers(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}

/// The body that is to replace the one that tonic makes of a response.
#[derive(Clone)]
struct Replacement(Arc<Mutex<Body>>);

/// Makes `body` the body of a response, in place of its message, once it passes [`attach`].
pub(crate) fn replace<M>(message: M, body: Body) -> Response<M> {
    let mut response = Response::new(message);
    response.extensions_mut().insert(Replacement(Arc::new(Mutex::new(body))));
    response
}

/// Carries out [`replace`].
pub(crate) fn attach(mut response: http::Response<Body>) -> http::Response<Body> {
    match response.extensions_mut().remove::<Replacement>() {
        Some(Replacement(body)) => response.map(|_| std::mem::take(&mut *body.lock())),
        None => response,
    }
}

/// Bytes that keep a reservation as long as any part of them exists.
struct Charged<R>(Bytes, R);

impl<R> AsRef<[u8]> for Charged<R> {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Makes `bytes` the owner of a permit.
pub(crate) fn charged(bytes: Bytes, permit: Permit) -> Bytes {
    Bytes::from_owner(Charged(bytes, permit))
}

/// A body that can be dropped while hyper does not poll it.
struct Slot {
    /// None once it was dropped.
    body: Option<Body>,
    /// When it returned a piece, if it was not polled since.
    offered: Option<Instant>,
    has_ended: bool,
}

struct Watched(Arc<Mutex<Slot>>);

/// Opens the windows of one body.
#[derive(Clone)]
pub(crate) struct Windows {
    slot: Weak<Mutex<Slot>>,
    member: Arc<Member>,
}

/// A body that holds windows, and loses them if its client stops reading.
pub(crate) fn watched(member: &Arc<Member>, body: impl FnOnce(Windows) -> Body) -> Body {
    Body::new(Watched(Arc::new_cyclic(|slot| {
        let body = body(Windows { slot: Weak::clone(slot), member: Arc::clone(member) });
        Mutex::new(Slot { body: Some(body), offered: None, has_ended: false })
    })))
}

impl http_body::Body for Watched {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let slot = &mut *self.0.lock();
        slot.offered = None;
        let Some(body) = &mut slot.body else {
            let status = Status::unavailable("the response was canceled because the client did not read it");
            return Poll::Ready((!std::mem::replace(&mut slot.has_ended, true)).then(|| trailers(&status)));
        };
        let frame = ready!(Pin::new(body).poll_frame(context));
        slot.offered = Some(Instant::now());
        Poll::Ready(frame)
    }
}

impl Windows {
    /// A window of the permit's size. The body is dropped if its client reads nothing for `timeout`, or for
    /// [`CONTENDED_TIMEOUT`] while other requests wait.
    pub(crate) fn open(&self, permit: Permit, timeout: Duration) -> Window {
        let watchdog = tokio::spawn(self.clone().watch(timeout)).abort_handle();
        Window {
            meter: Arc::new(Meter { permit: Mutex::new(permit), unsent: AtomicUsize::new(0) }),
            watchdog,
        }
    }

    async fn watch(self, timeout: Duration) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let Some(slot) = self.slot.upgrade() else { return };
            let stalled = slot.lock().offered.map_or(Duration::ZERO, |offered| offered.elapsed());
            let memory = self.member.memory();
            let is_contended = || memory.budget().usage(Resource::Responses).waiting > 0;
            if stalled >= timeout || stalled >= CONTENDED_TIMEOUT && is_contended() {
                memory.count_stalled_reader();
                let body = slot.lock().body.take();
                return drop(body);
            }
        }
    }
}

/// A reservation for all that a body holds at a time. When it is dropped, only the unsent pieces stay reserved.
pub(crate) struct Window {
    meter: Arc<Meter>,
    watchdog: AbortHandle,
}

struct Meter {
    permit: Mutex<Permit>,
    unsent: AtomicUsize,
}

/// So many bytes of a meter.
struct Unsent(Arc<Meter>, usize);

impl Window {
    /// Makes `bytes` a part of the window.
    pub(crate) fn charge(&self, bytes: Bytes) -> Bytes {
        self.meter.unsent.fetch_add(bytes.len(), Ordering::Relaxed);
        let unsent = Unsent(Arc::clone(&self.meter), bytes.len());
        Bytes::from_owner(Charged(bytes, unsent))
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        self.0.unsent.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        self.watchdog.abort();
        self.meter.permit.lock().resize(self.meter.unsent.load(Ordering::Relaxed));
    }
}
