//! Encodes the frames of a watch stream in pieces, within the memory budget. A *frame* here is one
//! `WatchResponse`, unless it is called an HTTP/2 frame. A watcher that is behind catches up in *steps*, each
//! of which reads some history.
//!
//! Short frames are gathered into one piece, and a long frame is split. Each response in a piece begins a new
//! HTTP/2 frame, because some clients read only one response from each. Responses share HTTP/2 frames only on
//! a stream that is behind or [crowded](CROWDED).
//!
//! New events are already in memory, so only their pieces are reserved. A step also loads events from the
//! store, so the stream first reserves memory for the step: much if the budget has memory to spare, and
//! otherwise little. A step that would wait for the disk runs on another thread. A single revision that does
//! not fit into a step's memory is also read on another thread, with a reservation of its own size. A stream
//! that waits for memory loses no event: its watchers fall behind, and read history later.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};

use admission::{Permit, Resource, SMALL};
use bytes::{BufMut as _, Bytes};
use server::Member;
use service::flow::{Flow, LONG_READ_KEYS};
use tonic::Status;
use tonic::body::Body;
use transport::Lag;
use watch::{DeferredStep, Frame, HistoryError, Measurement, Pieces};

use crate::outgoing::{self, PIECE};
use crate::watch::{Next, WatchFrames};

/// The reservation for a step while the budget has memory to spare. It covers the step's events, and their
/// encoding or previous values.
const LONG_STEP: usize = 3 << 20;

/// The events of a step may occupy its reserved memory divided by this number.
const STEP_SHARE: usize = 2;

/// The capacity of [`Encoder::starts`] that an idle stream keeps.
const MAX_IDLE_STARTS: usize = 16;

/// A stream is *crowded* if its watchers and waiting responses together exceed this number. Rust's h2 client
/// closes a connection with about ten thousand unread short HTTP/2 frames, and one burst on a crowded stream
/// can make that many.
const CROWDED: usize = 1_024;

/// On a crowded stream, responses share HTTP/2 frames if at least this many wait to be sent.
const BURST: usize = 32;

/// The size at which a piece fills an HTTP/2 frame. It then gets no further response, since growing it would
/// copy it.
const FULL_PIECE: usize = 16 << 10;

/// The longest piece while memory is short. It fits into the connection's allowance, so a stream that waits
/// holds no more than that.
const SHORT_PIECE: usize = 8 << 10;

/// After sending this many bytes, a stream yields to the other tasks of its thread.
const BYTES_PER_TURN: usize = 256 << 10;

/// The work of a busy stream between two pauses, in keys visited.
const KEYS_PER_TURN: usize = 10_000;

/// The body of a watch stream.
pub(crate) fn body(member: &Arc<Member>, frames: WatchFrames) -> Body {
    let encoder = Encoder {
        store: member.store().clone(),
        flow: frames.flow(),
        frames,
        step: None,
        long: None,
        previewed: None,
        rest: Bytes::new(),
        ready: Bytes::new(),
        starts: VecDeque::new(),
        taken: 0,
        lag: Lag::default(),
        pause: None,
        since_yield: 0,
    };
    outgoing::body(futures_util::stream::try_unfold(encoder, |mut encoder| async {
        Ok(Some((encoder.next().await?, encoder)))
    }))
}

struct Encoder {
    store: mvcc::Store,
    frames: WatchFrames,
    /// The flow for reservations that need no waiting. It is created before the stream's user is identified.
    /// A reservation that waits needs the user, so it gets a new flow from `frames`.
    flow: Flow,
    /// The reservation for the current step through history.
    step: Option<Step>,
    /// The unread remainder of a long frame.
    long: Option<Pieces>,
    /// The bytes that were read from `long`, and are not in an outgoing piece yet.
    rest: Bytes,
    /// The frame whose preview is being sent.
    previewed: Option<Box<Frame>>,
    /// The unsent bytes of the last reserved piece. `starts` has the offsets at which its further HTTP/2
    /// frames begin, and `taken` counts its bytes that were sent.
    ready: Bytes,
    starts: VecDeque<usize>,
    taken: usize,
    /// Detects that the client reads more slowly than events arrive. The stream is then *behind*, and gets
    /// its events in batches.
    lag: Lag,
    /// What has to happen before the next piece.
    pause: Option<Pause>,
    /// The bytes that were sent since the stream last yielded.
    since_yield: usize,
}

/// The memory for events from history.
struct Step {
    _permit: Permit,
    /// The bytes that may still be sent under this reservation, before the next step needs a new one.
    left: usize,
}

enum Pause {
    Yield,
    /// The stream is behind, but has sent all its frames. It waits briefly, to gather more events.
    ForEvents,
    /// The next step needs a reservation.
    ForStep,
    /// The next step must be read on another thread.
    ForDeferredStep(DeferredStep),
    /// Another thread must compute the length of a frame with many events.
    ForMeasurement(Measurement),
    /// The next piece of a long frame needs this many bytes.
    ForPiece(usize),
    /// A short frame whose previous values may be on the disk.
    ForFrame(Box<Frame>),
    End(Status),
}

/// Whether a frame is short enough to be sent within one piece, if a piece has at most `limit` bytes.
fn is_short(frame: &Frame, limit: usize) -> bool {
    frame.encoded_len() <= limit / 2
}

fn unreadable(error: HistoryError) -> Status {
    tracing::error!(%error, "closing a watch stream, because past revisions cannot be read from the database");
    Status::unavailable(error.to_string())
}

impl Encoder {
    async fn next(&mut self) -> Result<Bytes, Status> {
        self.lag.polled();
        if self.ready.is_empty() {
            if self.lag.falls_behind(|| self.frames.hub(|hub, stream| hub.waiting(stream))) {
                self.frames.hub(|hub, stream| hub.set_behind(stream, true));
            }
            self.fill().await?;
            if !self.starts.is_empty() && self.shares_frames() {
                self.starts.clear();
            }
            self.taken = 0;
            self.lag.responded();
        }
        Ok(self.take_ready())
    }

    /// Whether several responses may share one HTTP/2 frame. `waiting` is the number of queued responses.
    fn shares_frames(&self) -> bool {
        let (watchers, waiting) = self.frames.hub(|hub, stream| (hub.watchers(stream), hub.waiting(stream)));
        self.lag.is_behind() || watchers + waiting > CROWDED && self.starts.len() + waiting >= BURST
    }

    /// Makes the next piece, and reserves its memory.
    async fn fill(&mut self) -> Result<(), Status> {
        loop {
            match self.pause.take() {
                Some(Pause::ForEvents) => {
                    Box::pin(Lag::gather()).await;
                    self.lag.gathered(self.frames.hub(|hub, stream| hub.waiting(stream)));
                    self.frames.hub(|hub, stream| hub.set_behind(stream, self.lag.is_behind()));
                }
                Some(Pause::Yield) => {
                    tokio::task::yield_now().await;
                    self.flow.pace(KEYS_PER_TURN).await;
                }
                Some(Pause::ForStep) => _ = Box::pin(self.reserve_step()).await?,
                Some(Pause::ForDeferredStep(step)) => Box::pin(self.read_step(step)).await?,
                Some(Pause::ForMeasurement(long)) => {
                    let flow = self.frames.flow();
                    Box::pin(flow.read(long.events(), move || long.run()))
                        .await
                        .map_err(crate::status::of)?;
                }
                Some(Pause::ForPiece(bytes)) => Box::pin(self.read_piece(bytes)).await?,
                Some(Pause::ForFrame(frame)) => Box::pin(self.read_frame(frame)).await?,
                Some(Pause::End(status)) => return Err(status),
                None => {}
            }
            if self.ready.is_empty() {
                let piece = std::future::poll_fn(|context| self.poll_piece(context)).await;
                if piece.is_empty() {
                    continue;
                }
                let permit = match self.flow.try_reserve(Resource::Parts, piece.len()) {
                    Some(permit) => permit,
                    None => Box::pin(self.frames.flow().reserve(Resource::Parts, piece.len(), 0)).await?,
                };
                self.ready = outgoing::charge(piece.into(), permit);
            }
            return Ok(());
        }
    }

    /// The ready bytes up to the start of the next response.
    fn take_ready(&mut self) -> Bytes {
        let length = self.starts.pop_front().map_or(self.ready.len(), |start| start - self.taken);
        self.taken += length;
        self.count(length);
        // The last bytes are moved out and not split off, because an empty rest would keep the piece's memory
        // reserved.
        if length == self.ready.len() { std::mem::take(&mut self.ready) } else { self.ready.split_to(length) }
    }

    /// Counts bytes that are sent, and lets the other tasks run after many.
    fn count(&mut self, bytes: usize) {
        self.step.iter_mut().for_each(|step| step.left = step.left.saturating_sub(bytes));
        self.since_yield += bytes;
        if self.since_yield >= BYTES_PER_TURN {
            self.since_yield = 0;
            self.pause.get_or_insert(Pause::Yield);
        }
    }

    /// Waits for the memory of the next piece of a long frame, such as an event with a large previous value,
    /// and reads it.
    async fn read_piece(&mut self, bytes: usize) -> Result<(), Status> {
        let flow = self.frames.flow();
        let permit = flow.reserve(Resource::Parts, bytes, 0).await?;
        let read = flow.read_rows(bytes, self.long.take(), |long| long.as_mut().and_then(Pieces::next));
        let piece;
        (piece, self.long) = read.await.map_err(crate::status::of)?;
        if let Some(piece) = piece {
            self.ready = outgoing::charge(piece.map_err(unreadable)?, permit);
        }
        Ok(())
    }

    /// Reads the previous values of a short frame, and encodes the frame as one piece. A short frame has no
    /// preview, and [`crate::WantsPreviews`] promises that a response without a preview is not split.
    async fn read_frame(&mut self, frame: Box<Frame>) -> Result<(), Status> {
        let flow = self.frames.flow();
        let length = frame.encoded_len();
        let prefix = crate::sections::prefix(length)?;
        let permit = flow.reserve(Resource::Parts, prefix.len() + length, 0).await?;
        let read = flow.read_rows(length, frame, move |frame| {
            let mut piece = Vec::with_capacity(prefix.len() + length);
            piece.put_slice(&prefix);
            frame.write_to(&mut piece).map(|()| piece)
        });
        let (piece, _) = read.await.map_err(crate::status::of)?;
        self.ready = outgoing::charge(piece.map_err(unreadable)?.into(), permit);
        Ok(())
    }

    /// Reserves the memory for a step, and returns how much of it the events may occupy.
    async fn reserve_step(&mut self) -> Result<usize, Status> {
        self.step = None;
        let (mut permit, size) = match self.flow.try_spare(Resource::Responses, LONG_STEP) {
            Some(permit) => (permit, LONG_STEP),
            None => (self.frames.flow().reserve(Resource::Responses, SMALL, 0).await?, SMALL),
        };
        permit.settle(size);
        self.frames.hub(|hub, stream| hub.limit_steps(stream, size / STEP_SHARE));
        // After a quarter of the size has been sent, the next step needs a new reservation.
        self.step = Some(Step { _permit: permit, left: size / 4 });
        Ok(size / STEP_SHARE)
    }

    /// Reads a step on another thread.
    async fn read_step(&mut self, mut step: DeferredStep) -> Result<(), Status> {
        // `is_long` means that the next revision alone does not fit into a step's memory.
        if !step.is_long() {
            let memory = self.reserve_step().await?;
            let store = self.store.clone();
            let read =
                self.frames.flow().read_disk(memory, step, move |step| step.read_short(&store, memory));
            let chunk;
            (chunk, step) = read.await.map_err(crate::status::of)?;
            if let Some(chunk) = chunk.map_err(unreadable)? {
                // Hands the events that were read to the stream's watchers.
                self.frames.hub(|hub, stream| hub.supply(stream, &step, &chunk));
                return Ok(());
            }
        }
        self.read_revision(step).await
    }

    /// Measures a long revision, waits for its memory, and reads it.
    async fn read_revision(&mut self, long: DeferredStep) -> Result<(), Status> {
        self.step = None;
        let flow = self.frames.flow();
        let store = self.store.clone();
        let (cost, long, store) = flow
            .read(LONG_READ_KEYS, move || (long.measure(&store), long, store))
            .await
            .map_err(crate::status::of)?;
        let cost = cost.map_err(unreadable)?;
        let mut permit = flow.reserve(Resource::Responses, cost.memory, 0).await?;
        // The cost is doubled to cover the measuring pass too, whose cost was not known when it ran.
        let (chunk, long) =
            flow.read(2 * cost.keys, move || (long.read(&store), long)).await.map_err(crate::status::of)?;
        permit.settle(cost.memory);
        self.step = Some(Step { _permit: permit, left: 0 });
        if let Some(chunk) = chunk.map_err(unreadable)? {
            self.frames.hub(|hub, stream| hub.supply(stream, &long, &chunk));
        }
        Ok(())
    }

    /// The next piece, which is empty only before a pause.
    fn poll_piece(&mut self, context: &mut Context<'_>) -> Poll<Vec<u8>> {
        let mut piece = Vec::new();
        // The budget is tight while memory is short.
        let limit = if self.flow.is_tight() { SHORT_PIECE } else { PIECE };
        while piece.len() < FULL_PIECE.min(limit / 2) && self.pause.is_none() {
            match self.poll_append(context, &mut piece, limit) {
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(status)) => self.pause = Some(Pause::End(status)),
                Poll::Pending if self.lag.is_behind() && !self.frames.has_more() => {
                    self.pause = Some(Pause::ForEvents);
                }
                Poll::Pending if !piece.is_empty() => break,
                Poll::Pending => {
                    self.step.take_if(|_| !self.frames.has_more());
                    self.since_yield = 0;
                    self.starts.shrink_to(MAX_IDLE_STARTS);
                    return Poll::Pending;
                }
            }
        }
        Poll::Ready(piece)
    }

    /// Appends more of a long frame or the next frame, or sets a pause.
    fn poll_append(
        &mut self,
        context: &mut Context<'_>,
        piece: &mut Vec<u8>,
        limit: usize,
    ) -> Poll<Result<(), Status>> {
        if !self.rest.is_empty() {
            piece.extend_from_slice(&self.rest.split_to(self.rest.len().min(limit - piece.len())));
        } else if let Some(long) = &mut self.long {
            // A piece that allocates memory of its own needs a reservation first.
            if let Some(bytes) = long.next_allocation() {
                self.pause = Some(Pause::ForPiece(bytes));
                return Poll::Ready(Ok(()));
            }
            match long.next() {
                Some(next) => self.rest = next.map_err(unreadable)?,
                None => (self.long, self.rest) = (None, Bytes::new()),
            }
        } else if let Some(frame) = self.previewed.take() {
            self.begin(*frame, piece, limit)?;
        } else {
            let may_read_history = self.step.as_ref().is_some_and(|step| step.left > 0);
            let next = || self.frames.poll_next(context, may_read_history);
            match std::task::ready!(self.flow.reads().without_waiting(next))? {
                Next::Frame(frame) if frame.reads_history() && is_short(&frame, limit) => {
                    self.pause = Some(Pause::ForFrame(Box::new(frame)));
                }
                Next::Frame(frame) => {
                    if !piece.is_empty() {
                        self.starts.push_back(piece.len());
                    }
                    if self.flow.wants_previews && !is_short(&frame, limit) {
                        piece.put_slice(&crate::PREVIEW);
                        self.previewed = Some(Box::new(frame.clone()));
                    }
                    self.begin(frame, piece, limit)?;
                }
                Next::NeedsHistory => self.pause = Some(Pause::ForStep),
                Next::NeedsStep(step) => self.pause = Some(Pause::ForDeferredStep(step)),
                Next::NeedsMeasurement(long) => self.pause = Some(Pause::ForMeasurement(long)),
                Next::Yield => self.pause = Some(Pause::Yield),
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Appends the length prefix of a frame. A short frame that is in memory is appended too, and any other
    /// is stored in `long`.
    fn begin(&mut self, frame: Frame, piece: &mut Vec<u8>, limit: usize) -> Result<(), Status> {
        let length = frame.encoded_len();
        let prefix = crate::sections::prefix(length)?;
        piece.reserve(prefix.len() + length.min(limit));
        piece.put_slice(&prefix);
        match is_short(&frame, limit) && !frame.reads_history() {
            true => frame.write_to(piece).map_err(unreadable)?,
            false => self.long = Some(frame.into_pieces()),
        }
        Ok(())
    }
}
