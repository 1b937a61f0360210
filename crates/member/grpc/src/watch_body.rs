//! Encodes the frames of a watch stream in pieces, within the memory budget.
//!
//! Short frames are gathered into one piece, and a long one is split. New events are in memory already, so only each piece
//! is reserved. A step through history reads more, so a stream needs a window before it takes one. If the budget has no room
//! for a full window, the stream takes short steps within the allowance of its connection. A revision that is too long for a
//! step gets a window of its own size, and is read on another thread. A stream that waits for memory loses no event: its
//! watchers fall behind, and read history later.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use admission::{Permit, Resource, SMALL};
use bytes::{BufMut as _, Bytes};
use server::Member;
use service::flow::{Flow, LONG_READ_KEYS};
use tonic::Status;
use tonic::body::Body;
use watch::{Frame, HistoryError, LongRevision, Measurement, Pieces};

use crate::outgoing::{self, PIECE, Window, Windows};
use crate::watch::{Next, WatchFrames};

/// The memory of a step through history: its events, their encoding or previous values, and the pieces that wait.
const HISTORY_WINDOW: usize = 3 << 20;

/// The part of a window that the events of a step may occupy.
const STEP_SHARE: usize = 2;

/// The bytes that wait in HTTP/2's buffer at most.
const UNSENT: usize = 512 << 10;

/// After so many bytes a stream returns a full window, so that streams which wait get their turn.
const BYTES_PER_WINDOW: usize = 16 << 20;

/// The longest piece while requests wait for memory. It fits into the allowance, and a stream that waits holds no more.
const SHORT_PIECE: usize = 8 << 10;

/// After so many bytes the other tasks of the thread run.
const BYTES_PER_TURN: usize = 256 << 10;

/// The work of a busy stream between two pauses, in keys visited.
const KEYS_PER_TURN: usize = 10_000;

/// The body of a watch stream.
pub(crate) fn body(member: &Arc<Member>, frames: WatchFrames) -> Body {
    let flow = frames.flow();
    outgoing::watched(member, flow.connection().clone(), |windows| {
        let encoder = Encoder {
            store: member.store().clone(),
            flow,
            frames,
            windows,
            window: None,
            long: None,
            previewed: None,
            rest: Bytes::new(),
            reserved: None,
            pause: None,
            since_yield: 0,
        };
        outgoing::body(futures_util::stream::try_unfold(encoder, |mut encoder| async {
            Ok(Some((encoder.next().await?, encoder)))
        }))
    })
}

struct Encoder {
    store: mvcc::Store,
    frames: WatchFrames,
    /// For reservations that need no waiting. One that waits also needs the user, who is known later.
    flow: Flow,
    windows: Windows,
    window: Option<HistoryWindow>,
    /// What is left of a long frame, and of its last piece.
    long: Option<Pieces>,
    rest: Bytes,
    /// The frame whose preview is being sent.
    previewed: Option<Box<Frame>>,
    /// What is left of a piece of it that has a window of its own.
    reserved: Option<(Bytes, Window)>,
    /// What has to happen before the next piece.
    pause: Option<Pause>,
    since_yield: usize,
}

/// The memory for events from history. A window of at least [`HISTORY_WINDOW`] bytes also covers their pieces.
struct HistoryWindow {
    window: Window,
    size: usize,
    /// The bytes that may be sent within it before the next step needs a new one.
    left: usize,
}

enum Pause {
    Yield,
    ForWindow,
    ForRevision(LongRevision),
    ForMeasurement(Measurement),
    /// The next piece of a long frame allocates so many bytes.
    ForPiece(usize),
    End(Status),
}

fn unreadable(error: HistoryError) -> Status {
    tracing::error!(%error, "a watch stream ends, because history cannot be read");
    Status::unavailable(error.to_string())
}

impl Encoder {
    async fn next(&mut self) -> Result<Bytes, Status> {
        loop {
            match self.pause.take() {
                Some(Pause::Yield) => {
                    tokio::task::yield_now().await;
                    self.flow.pace(KEYS_PER_TURN).await;
                }
                Some(Pause::ForWindow) => {
                    self.window = None;
                    let (permit, size) = Box::pin(self.frames.flow().reserve_or_small(HISTORY_WINDOW)).await;
                    self.open_window(
                        permit,
                        size,
                        if size == HISTORY_WINDOW { BYTES_PER_WINDOW } else { size / 4 },
                    );
                }
                Some(Pause::ForRevision(long)) => Box::pin(self.read_revision(long)).await?,
                Some(Pause::ForMeasurement(long)) => {
                    let flow = self.frames.flow();
                    Box::pin(flow.read(long.events(), move || long.run()))
                        .await
                        .map_err(crate::status::of)?;
                }
                Some(Pause::ForPiece(bytes)) => Box::pin(self.read_piece(bytes)).await?,
                Some(Pause::End(status)) => return Err(status),
                None => {}
            }
            self.reserved.take_if(|(rest, _)| rest.is_empty());
            if let Some((rest, _)) = &mut self.reserved {
                let piece = rest.split_to(PIECE.min(rest.len()));
                self.count(piece.len());
                return Ok(piece);
            }
            let piece = std::future::poll_fn(|context| self.poll_piece(context)).await;
            if piece.is_empty() {
                continue;
            }
            self.count(piece.len());
            if let Some(HistoryWindow { window, size, left }) = &mut self.window {
                *left = left.saturating_sub(piece.len());
                if *size >= HISTORY_WINDOW {
                    return Ok(window.charge(piece.into()));
                }
            }
            let permit = match self.flow.try_reserve(piece.capacity()) {
                Some(permit) => permit,
                None => {
                    Box::pin(self.frames.flow().reserve(Resource::Responses, piece.capacity(), 0)).await?
                }
            };
            return Ok(self.windows.charge(piece.into(), permit));
        }
    }

    /// Counts bytes that are sent, and lets the other tasks run after many.
    fn count(&mut self, bytes: usize) {
        self.since_yield += bytes;
        if self.since_yield >= BYTES_PER_TURN {
            self.since_yield = 0;
            self.pause.get_or_insert(Pause::Yield);
        }
    }

    /// Waits for the memory of the next piece of a long frame, such as an event with a large previous value, and reads it.
    async fn read_piece(&mut self, bytes: usize) -> Result<(), Status> {
        // No stream waits for memory while it holds some.
        self.window = None;
        let permit = self.frames.flow().reserve(Resource::Responses, bytes, 0).await?;
        if let Some(piece) = self.long.as_mut().and_then(Pieces::next) {
            let window = self.windows.open(permit, Duration::MAX);
            self.reserved = Some((window.charge(piece.map_err(unreadable)?), window));
        }
        Ok(())
    }

    fn open_window(&mut self, permit: Permit, size: usize, left: usize) {
        self.frames.hub(|hub, stream| hub.limit_steps(stream, size.min(HISTORY_WINDOW) / STEP_SHARE));
        self.window = Some(HistoryWindow { window: self.windows.open(permit, Duration::MAX), size, left });
    }

    /// Measures a long revision, waits for its memory, and reads it.
    async fn read_revision(&mut self, long: LongRevision) -> Result<(), Status> {
        self.window.take_if(|open| open.size != HISTORY_WINDOW);
        let (flow, store) = (self.frames.flow(), self.store.clone());
        let (cost, long, store) = flow
            .read(LONG_READ_KEYS, move || (long.measure(&store), long, store))
            .await
            .map_err(crate::status::of)?;
        let cost = cost.map_err(unreadable)?;
        let (size, left) = match cost.memory {
            memory if memory < HISTORY_WINDOW / 4 => (memory, 0),
            // A full window lasts for the next revisions too.
            memory if memory + UNSENT <= HISTORY_WINDOW => (HISTORY_WINDOW, BYTES_PER_WINDOW),
            memory => (memory + UNSENT, 0),
        };
        if self.window.as_ref().is_none_or(|open| open.size < size) {
            self.window = None;
            let permit = flow.reserve(Resource::Responses, size, 0).await?;
            self.open_window(permit, size, left);
        }
        // The first pass is paid for here too, since its cost was not known.
        let (chunk, long) =
            flow.read(2 * cost.keys, move || (long.read(&store), long)).await.map_err(crate::status::of)?;
        if let Some(chunk) = chunk.map_err(unreadable)? {
            self.frames.hub(|hub, stream| hub.supply(stream, &long, &chunk));
        }
        Ok(())
    }

    /// The next piece, which is empty only before a pause.
    fn poll_piece(&mut self, context: &mut Context<'_>) -> Poll<Vec<u8>> {
        let has_room = self.window.as_ref().is_some_and(|open| open.size >= HISTORY_WINDOW)
            || !self.flow.is_contended(Resource::Responses);
        let (mut piece, limit) = (Vec::new(), if has_room { PIECE } else { SHORT_PIECE });
        while piece.len() < limit / 2 && self.pause.is_none() {
            match self.poll_append(context, &mut piece, limit) {
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(status)) => self.pause = Some(Pause::End(status)),
                Poll::Pending if !piece.is_empty() => break,
                Poll::Pending => {
                    self.window.take_if(|_| !self.frames.has_more());
                    self.since_yield = 0;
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
            let has_window = self.window.as_ref().is_some_and(|open| open.size > SMALL);
            if let Some(bytes) = (!has_window).then(|| long.next_allocation()).flatten() {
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
            let may_read_history = self.window.as_ref().is_some_and(|open| open.left > 0);
            match std::task::ready!(self.frames.poll_next(context, may_read_history))? {
                Next::Frame(frame) => {
                    if self.flow.wants_previews && frame.encoded_len() > limit / 2 {
                        piece.put_slice(&crate::PREVIEW);
                        self.previewed = Some(Box::new(frame.clone()));
                    }
                    self.begin(frame, piece, limit)?;
                }
                Next::NeedsHistory => self.pause = Some(Pause::ForWindow),
                Next::NeedsRevision(long) => self.pause = Some(Pause::ForRevision(long)),
                Next::NeedsMeasurement(long) => self.pause = Some(Pause::ForMeasurement(long)),
                Next::Yield => self.pause = Some(Pause::Yield),
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Appends a short frame, or the length of a long one.
    fn begin(&mut self, frame: Frame, piece: &mut Vec<u8>, limit: usize) -> Result<(), Status> {
        let length = frame.encoded_len();
        let prefix = crate::segments::prefix(length)?;
        piece.reserve(prefix.len() + length.min(limit));
        piece.put_slice(&prefix);
        match length <= limit / 2 {
            true => frame.write_to(piece).map_err(unreadable)?,
            false => self.long = Some(frame.into_pieces()),
        }
        Ok(())
    }
}
