//! Response bodies whose memory is reserved until it is written to the socket.
//!
//! tonic encodes a whole message before it sends the first byte, and knows no budget. So a long response is a stream of
//! encoded pieces. Each piece owns a part of a
//! reservation, which HTTP/2 releases by dropping the piece.
//!
//! A body is not polled while its client does not read. So a task watches each [`Window`], and frees the memory of a
//! client that has stopped reading, with as little harm as possible:
//!
//! 1. If the socket itself is blocked, nothing on the connection works any more, and it is closed.
//! 2. Otherwise the body is dropped. The client gets an error if it reads again.
//! 3. If other requests still wait for the pieces in HTTP/2's buffer, the stream is reset.
//! 4. A response that is in that buffer as a whole has no stream to reset. Its connection is closed at last.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use admission::{Connection, Permit, Resource};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use http::HeaderMap;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use parking_lot::Mutex;
use ports::StreamHandle;
use server::Member;
use service::flow::Flow;
use tokio::task::AbortHandle;
use tonic::Status;
use tonic::body::Body;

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

pub(crate) fn trailers(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}

/// Bytes that keep a reservation as long as any part of them exists.
struct Charged<R>(Bytes, R);

impl<R> AsRef<[u8]> for Charged<R> {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// A body that can be dropped while it is not polled.
struct Slot {
    /// None once it was dropped.
    body: Option<Body>,
    /// The number of pieces that it has returned.
    pieces: usize,
    /// Whether it was not polled since it returned the last one.
    is_offered: bool,
    has_ended: bool,
}

struct Watched(Arc<Mutex<Slot>>);

/// Opens the windows of one body.
#[derive(Clone)]
pub(crate) struct Windows {
    slot: Weak<Mutex<Slot>>,
    member: Arc<Member>,
    connection: Connection,
}

/// A body that holds windows, and loses them if its client stops reading.
pub(crate) fn watched(
    member: &Arc<Member>,
    connection: Connection,
    body: impl FnOnce(Windows) -> Body,
) -> Body {
    Body::new(Watched(Arc::new_cyclic(|slot| {
        let body = body(Windows { slot: Weak::clone(slot), member: Arc::clone(member), connection });
        Mutex::new(Slot { body: Some(body), pieces: 0, is_offered: false, has_ended: false })
    })))
}

/// Sends `body` within one window. Its client loses it if it stops reading while other requests wait for `resource`.
pub(crate) fn within(
    member: &Arc<Member>,
    flow: &Flow,
    resource: Resource,
    permit: Permit,
    body: Body,
) -> Body {
    watched(member, flow.connection().clone(), |windows| {
        let window = windows.open_for(resource, permit, Duration::MAX);
        Body::new(body.map_frame(move |frame| frame.map_data(|data| window.charge(data))))
    })
}

/// A body of one piece.
pub(crate) fn whole(member: &Arc<Member>, connection: &Connection, piece: Bytes, permit: Permit) -> Body {
    let windows = Windows { slot: Weak::new(), member: Arc::clone(member), connection: connection.clone() };
    body(futures_util::stream::iter([Ok(windows.charge(piece, permit))]))
}

impl http_body::Body for Watched {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let slot = &mut *self.0.lock();
        slot.is_offered = false;
        let Some(body) = &mut slot.body else {
            let status = Status::unavailable("the response was canceled because the client did not read it");
            return Poll::Ready((!std::mem::replace(&mut slot.has_ended, true)).then(|| trailers(&status)));
        };
        let frame = ready!(Pin::new(body).poll_frame(context));
        (slot.pieces, slot.is_offered) = (slot.pieces + 1, true);
        Poll::Ready(frame)
    }
}

impl Windows {
    /// A window of the permit's size. The call ends if its client reads nothing for `timeout`, or for
    /// [`CONTENDED_TIMEOUT`] while other requests wait.
    pub(crate) fn open(&self, permit: Permit, timeout: Duration) -> Window {
        self.open_for(Resource::Responses, permit, timeout)
    }

    fn open_for(&self, resource: Resource, permit: Permit, timeout: Duration) -> Window {
        Window(Arc::new_cyclic(|meter| {
            let watchdog = Watchdog {
                windows: self.clone(),
                resource,
                meter: Weak::clone(meter),
                stream: ports::current_stream(),
            };
            Meter {
                permit: Mutex::new(permit),
                unsent: AtomicUsize::new(0),
                is_open: AtomicBool::new(true),
                watchdog: tokio::spawn(watchdog.run(timeout)).abort_handle(),
            }
        }))
    }

    /// Makes one piece the owner of a permit.
    pub(crate) fn charge(&self, piece: Bytes, permit: Permit) -> Bytes {
        match permit.is_shared() {
            true => self.open(permit, Duration::MAX).charge(piece),
            false => Bytes::from_owner(Charged(piece, permit)),
        }
    }
}

/// Frees the memory of a meter whose client has stopped reading. It is aborted when the meter is dropped.
struct Watchdog {
    windows: Windows,
    /// What other requests may wait for.
    resource: Resource,
    meter: Weak<Meter>,
    stream: Option<StreamHandle>,
}

impl Watchdog {
    async fn run(self, timeout: Duration) {
        let Windows { slot, member, connection } = &self.windows;
        let is_blocked = self.stall(CONTENDED_TIMEOUT, timeout).await;
        // A stream may have several meters, and counts once.
        let body = slot.upgrade().map(|slot| slot.lock().body.take());
        if !matches!(body, Some(None)) {
            member.memory().count_stalled_reader();
        }
        if !is_blocked {
            drop(body);
            self.stall(CHECK_INTERVAL, Duration::MAX).await;
            self.stream.iter().for_each(StreamHandle::abort);
            self.stall(CONTENDED_TIMEOUT, Duration::MAX).await;
        }
        connection.close();
    }

    /// Waits until the client has read nothing for `timeout`, or for `contended` while other requests wait. Returns whether
    /// its socket was blocked all that time. Checks are counted, so that a pause of this process is not held against it.
    async fn stall(&self, contended: Duration, timeout: Duration) -> bool {
        let Windows { member, connection, .. } = &self.windows;
        let is_contended = || member.memory().budget().is_contended(self.resource);
        let (mut last, mut stalled, mut writes) = (self.position(), Duration::ZERO, connection.writes());
        while stalled < timeout && (stalled < contended || !is_contended()) {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let position = self.position();
            if position.is_some() && position == last {
                stalled += CHECK_INTERVAL;
            } else {
                (last, stalled, writes) = (position, Duration::ZERO, connection.writes());
            }
        }
        connection.is_blocked() && connection.writes() == writes
    }

    /// A value that changes when the client reads. None while the response does not wait for the client.
    fn position(&self) -> Option<(usize, usize)> {
        let meter = self.meter.upgrade()?;
        let unsent = meter.unsent.load(Ordering::Relaxed);
        let slot = self.windows.slot.upgrade().filter(|_| meter.is_open.load(Ordering::Relaxed));
        let (pieces, is_offered) = slot.map_or((0, false), |slot| {
            let slot = slot.lock();
            (slot.pieces, slot.is_offered)
        });
        (is_offered || unsent > 0).then_some((pieces, unsent))
    }
}

/// A reservation for all that a body holds at a time. When it is dropped, only the unsent pieces stay reserved.
pub(crate) struct Window(Arc<Meter>);

struct Meter {
    permit: Mutex<Permit>,
    unsent: AtomicUsize,
    /// Whether its window exists.
    is_open: AtomicBool,
    watchdog: AbortHandle,
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.watchdog.abort();
    }
}

/// So many bytes of a meter.
struct Unsent(Arc<Meter>, usize);

impl Window {
    /// Makes `bytes` the owner of a permit of their own. The window only watches them.
    pub(crate) fn charge_beside(&self, bytes: Bytes, permit: Permit) -> Bytes {
        // One byte is enough for the watchdog.
        self.0.unsent.fetch_add(1, Ordering::Relaxed);
        Bytes::from_owner(Charged(bytes, (permit, Unsent(Arc::clone(&self.0), 1))))
    }

    /// Makes `bytes` a part of the window.
    pub(crate) fn charge(&self, bytes: Bytes) -> Bytes {
        self.0.unsent.fetch_add(bytes.len(), Ordering::Relaxed);
        let unsent = Unsent(Arc::clone(&self.0), bytes.len());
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
        self.0.is_open.store(false, Ordering::Relaxed);
        self.0.permit.lock().resize(self.0.unsent.load(Ordering::Relaxed));
    }
}
