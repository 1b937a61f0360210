//! Encodes the frames of a watch stream in pieces, within the memory budget.
//!
//! Short frames are gathered into one piece, and a long one is split. New events are in memory already, so only each piece
//! is reserved. A step through history reads more, so a stream needs a window before it takes one. A stream that waits for
//! memory loses no event: its watchers fall behind, and read history later.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use admission::Resource;
use bytes::{BufMut as _, Bytes};
use server::Member;
use tonic::Status;
use tonic::body::Body;
use watch::{Frame, HistoryError, Pieces};

use crate::flow::Flow;
use crate::outgoing::{self, PIECE, Window, Windows};
use crate::watch::{Next, WatchFrames};

/// The memory of a step through history: its events, their encoding or previous values, and the pieces that wait.
const HISTORY_WINDOW: usize = 3 << 20;

/// After so many bytes a stream returns its window, so that streams which wait get their turn.
const BYTES_PER_WINDOW: usize = 1 << 20;

/// After so many bytes the other tasks of the thread run.
const BYTES_PER_TURN: usize = 256 << 10;

/// The body of a watch stream.
pub(crate) fn body(member: &Arc<Member>, frames: WatchFrames) -> Body {
    outgoing::watched(member, |windows| {
        let encoder = Encoder {
            flow: frames.flow(),
            frames,
            windows,
            window: None,
            long: None,
            rest: Bytes::new(),
            pause: None,
            since_yield: 0,
        };
        outgoing::body(futures_util::stream::try_unfold(encoder, |mut encoder| async {
            Ok(Some((encoder.next().await?, encoder)))
        }))
    })
}

struct Encoder {
    frames: WatchFrames,
    /// For reservations that need no waiting. One that waits also needs the user, who is known later.
    flow: Flow,
    windows: Windows,
    /// The window for history, and the bytes that were sent within it.
    window: Option<(Window, usize)>,
    /// What is left of a long frame, and of its last piece.
    long: Option<Pieces>,
    rest: Bytes,
    /// What has to happen before the next piece.
    pause: Option<Pause>,
    since_yield: usize,
}

enum Pause {
    Yield,
    ForWindow,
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
                Some(Pause::Yield) => tokio::task::yield_now().await,
                Some(Pause::ForWindow) => {
                    self.window = None;
                    let permit =
                        Box::pin(self.frames.flow().reserve(Resource::Responses, HISTORY_WINDOW, 0)).await?;
                    self.window = Some((self.windows.open(permit, Duration::MAX), 0));
                }
                Some(Pause::End(status)) => return Err(status),
                None => {}
            }
            let piece = std::future::poll_fn(|context| self.poll_piece(context)).await;
            if piece.is_empty() {
                continue;
            }
            self.since_yield += piece.len();
            if self.since_yield >= BYTES_PER_TURN {
                self.since_yield = 0;
                self.pause.get_or_insert(Pause::Yield);
            }
            if let Some((window, sent)) = &mut self.window {
                *sent += piece.len();
                return Ok(window.charge(piece.into()));
            }
            let permit = match self.flow.try_reserve(piece.capacity()) {
                Some(permit) => permit,
                None => {
                    Box::pin(self.frames.flow().reserve(Resource::Responses, piece.capacity(), 0)).await?
                }
            };
            return Ok(outgoing::charged(piece.into(), permit));
        }
    }

    /// The next piece, which is empty only before a pause.
    fn poll_piece(&mut self, context: &mut Context<'_>) -> Poll<Vec<u8>> {
        let mut piece = Vec::new();
        while piece.len() < PIECE / 2 && self.pause.is_none() {
            match self.poll_append(context, &mut piece) {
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
    fn poll_append(&mut self, context: &mut Context<'_>, piece: &mut Vec<u8>) -> Poll<Result<(), Status>> {
        if !self.rest.is_empty() {
            piece.extend_from_slice(&self.rest.split_to(self.rest.len().min(PIECE - piece.len())));
        } else if let Some(long) = &mut self.long {
            match long.next() {
                Some(next) => self.rest = next.map_err(unreadable)?,
                None => (self.long, self.rest) = (None, Bytes::new()),
            }
        } else {
            let may_read_history = self.window.as_ref().is_some_and(|(_, sent)| *sent < BYTES_PER_WINDOW);
            match std::task::ready!(self.frames.poll_next(context, may_read_history))? {
                Next::Frame(frame) => self.begin(frame, piece)?,
                Next::NeedsHistory => self.pause = Some(Pause::ForWindow),
                Next::Yield => self.pause = Some(Pause::Yield),
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Appends a short frame, or the length of a long one.
    fn begin(&mut self, frame: Frame, piece: &mut Vec<u8>) -> Result<(), Status> {
        let length = frame.encoded_len();
        let prefix = crate::segments::prefix(length)?;
        piece.reserve(prefix.len() + length.min(PIECE));
        piece.put_slice(&prefix);
        match length <= PIECE / 2 {
            true => frame.write_to(piece).map_err(unreadable)?,
            false => self.long = Some(frame.into_pieces()),
        }
        Ok(())
    }
}
