//! Writes a stream from this member to a peer. The stream is the body of a response that lasts as long as the
//! connection.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use http_body::{Body, Frame};
use raft::Message;
use tokio::time::{Instant, Interval};

use crate::channel::Take;
use crate::framing::{Encoder, Kind};
use crate::hub::Hub;
use crate::link::{Link, count};

/// The limit on the bytes of messages that are joined into one *piece*, which is one frame of the response
/// body.
const PIECE: usize = 1 << 20;

/// The response body of a stream. Each poll encodes the messages that wait for the peer as one piece.
pub(crate) struct StreamBody {
    hub: Arc<Hub>,
    link: Arc<Link>,
    kind: Kind,
    /// Identifies this stream as the consumer of the link's queue, until another stream replaces it.
    generation: u64,
    encoder: Encoder,
    /// The messages that were taken from the queue, and are about to be encoded.
    taken: VecDeque<Message>,
    buffer: BytesMut,
    /// The timer for the heartbeats of an idle stream.
    beat: Interval,
    /// When something was last sent.
    sent: Instant,
}

impl StreamBody {
    /// Opens a stream, which replaces any other stream of this kind to this peer. Returns `None` if the peer
    /// is being removed.
    pub(crate) fn attach(hub: Arc<Hub>, link: Arc<Link>, kind: Kind) -> Option<StreamBody> {
        let replaces = link.channel(kind).is_attached();
        let generation = link.channel(kind).attach()?;
        if replaces {
            // The last messages of the replaced stream may never arrive, so they are reported as lost.
            hub.lost(&link);
        }
        // `false` marks a stream from this member to the peer.
        link.opened(false);
        let id = format!("{:x}", link.id);
        tracing::info!(
            "stream-writer-type" = kind.name(),
            "remote-peer-id" = id,
            "established TCP streaming connection with remote peer"
        );
        let beat = hub.beats();
        let sent = Instant::now();
        let (taken, buffer) = Default::default();
        Some(StreamBody {
            hub,
            link,
            kind,
            generation,
            encoder: Encoder::new(kind),
            taken,
            buffer,
            beat,
            sent,
        })
    }
}

impl Body for StreamBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let this = &mut *self;
        let channel = this.link.channel(this.kind);
        // `Over` means that another stream has replaced this one, or that the link is closed.
        if channel.take(this.generation, PIECE, &mut this.taken, context) == Take::Over {
            return Poll::Ready(None);
        }
        for message in this.taken.drain(..) {
            this.encoder.put(&mut this.buffer, &message);
        }
        while this.buffer.is_empty() {
            ready!(this.beat.poll_tick(context));
            // No heartbeat is needed if messages were sent recently.
            if this.sent.elapsed() >= this.beat.period() / 2 {
                this.encoder.put_heartbeat(&mut this.buffer);
            }
        }
        this.sent = Instant::now();
        count(&this.link.counters.sent_bytes, this.buffer.len());
        Poll::Ready(Some(Ok(Frame::data(this.buffer.split().freeze()))))
    }
}

impl Drop for StreamBody {
    fn drop(&mut self) {
        if self.link.channel(self.kind).detach(self.generation) {
            let id = format!("{:x}", self.link.id);
            tracing::warn!(
                "stream-writer-type" = self.kind.name(),
                "remote-peer-id" = id,
                "lost TCP streaming connection with remote peer"
            );
            // The last messages may not have arrived, so they are reported as lost.
            self.hub.lost(&self.link);
        }
    }
}
