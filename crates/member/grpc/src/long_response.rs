//! Reads the records of a long response while it is sent, so that a list of 200 MB occupies no more than one of 2 MB.

use std::sync::Arc;
use std::time::{Duration, Instant};

use admission::{Permit, Resource, SMALL};
use bytes::Bytes;
use futures_util::{Stream, stream};
use mvcc::RecordList;
use server::Member;
use service::flow::{Flow, PART, window};
use tonic::Status;
use tonic::body::Body;

use crate::outgoing::{self, LIST_TIMEOUT, PIECE, Window, Windows};
use crate::segments::{self, Segments};
use crate::status;

/// If the budget has no room for its window, a modest list is sent within the allowance of its connection, in parts of this
/// size. So it does not wait for slow readers. Its list occupies as much at most, and no record is longer than a piece.
const SMALL_PART: usize = SMALL / 2;

/// A response with more records or more bytes is read on other threads.
const MANY_RECORDS: usize = 1_001;
const MANY_BYTES: usize = 1 << 20;

/// The longest response that is read in one go, if that is faster and the budget has room.
const MAX_AT_ONCE: usize = 64 << 20;

/// Reading so many bytes takes about as long as visiting one key.
const BYTES_PER_KEY: usize = 100;

/// Reading a record takes about as long as visiting so many keys.
const KEYS_PER_RECORD: usize = 20;

/// The memory of a list beside its records, with its part of the response. A transaction may have many.
const LIST_BYTES: usize = 512;

/// Encodes a long message on another thread, and returns the body that sends it. `permit` has the memory for both.
pub(crate) async fn encoded(
    member: &Arc<Member>,
    flow: Flow,
    message: impl prost::Message + 'static,
    mut permit: Permit,
    keys: usize,
) -> Result<Body, Status> {
    let encode = move || {
        let length = message.encoded_len();
        let mut framed = Vec::with_capacity(segments::PREFIX + length);
        framed.extend(segments::prefix(length)?);
        message.encode_raw(&mut framed);
        drop(message);
        permit.resize(framed.len());
        Ok::<_, Status>((Bytes::from(framed), permit))
    };
    let flow = flow.started();
    let (framed, permit) = flow.read(keys, encode).await.map_err(status::of)??;
    Ok(outgoing::watched(member, flow.connection().clone(), |windows| {
        let window = windows.open(permit, LIST_TIMEOUT);
        let framed = window.charge(framed);
        let preview = flow.wants_previews.then(|| [Bytes::from_static(&crate::PREVIEW), framed.clone()]);
        let pieces = preview.into_iter().flatten().chain([framed]).flat_map(|mut rest| {
            std::iter::from_fn(move || (!rest.is_empty()).then(|| rest.split_to(PIECE.min(rest.len()))))
        });
        outgoing::body(stream::unfold((pieces, window), |(mut pieces, window)| async move {
            pieces.next().map(|piece| (Ok(piece), (pieces, window)))
        }))
    }))
}

/// Gets the time that reading a response on other threads took, without the time that it waited.
pub(crate) type OnRead = Box<dyn FnOnce(Duration) + Send>;

/// A message that has its memory, and is ready to be sent.
pub(crate) struct LongResponse {
    segments: Segments,
    flow: Flow,
    permit: Permit,
    /// The bytes that are read at a time.
    part: usize,
    is_read_here: bool,
    pub(crate) on_read: Option<OnRead>,
}

impl LongResponse {
    /// Waits for the memory to send a message, unless `permit` was reserved for it before it was selected.
    pub(crate) async fn admit(
        message: Segments,
        flow: Flow,
        permit: Option<Permit>,
    ) -> Result<LongResponse, Status> {
        let segments = message.framed()?;
        let length = segments.length();
        let lists: usize = segments.lists().map(RecordList::memory).sum();
        let record = segments.lists().flat_map(RecordList::lengths).max().unwrap_or(0);
        let bytes = lists + LIST_BYTES * segments.lists().skip(1).count() + window(length, record);
        let resized = |mut permit: Permit| {
            permit.resize(bytes);
            permit
        };
        let mut permit = match permit.map(resized).or_else(|| flow.try_reserve(bytes)) {
            Some(permit) => permit,
            None => {
                let is_modest = lists <= SMALL_PART && record <= PIECE && length > SMALL;
                if let Some(mut permit) =
                    is_modest.then(|| Permit::try_small(flow.connection(), SMALL)).flatten()
                {
                    permit.resize(lists);
                    let (flow, part) = (flow.started(), SMALL_PART);
                    return Ok(LongResponse {
                        segments,
                        flow,
                        permit,
                        part,
                        is_read_here: true,
                        on_read: None,
                    });
                }
                let held = lists + LIST_BYTES * segments.lists().count();
                flow.reserve(Resource::Responses, bytes, held).await?
            }
        };
        let records = segments.lists().map(RecordList::len).sum::<usize>();
        let is_read_here = length <= MANY_BYTES && records <= MANY_RECORDS;
        if is_read_here {
            flow.pace(records * KEYS_PER_RECORD + length / BYTES_PER_KEY).await;
        }
        let is_at_once = (MANY_BYTES..=MAX_AT_ONCE).contains(&length)
            && segments.lists().any(|list| list.is_faster_at_once(PART))
            && permit.try_grow(length);
        let part = if is_at_once { length } else { PART };
        Ok(LongResponse { segments, flow: flow.started(), permit, part, is_read_here, on_read: None })
    }

    /// The body of a call that has this one message.
    pub(crate) fn into_body(mut self, member: &Arc<Member>) -> Result<Body, Status> {
        if self.is_read_here && self.segments.length() <= self.part.min(PART) {
            let whole = self.segments.read(PART).map_err(status::store)?;
            return Ok(outgoing::whole(member, self.flow.connection(), whole, self.permit));
        }
        let connection = self.flow.connection().clone();
        Ok(outgoing::watched(member, connection, |windows| outgoing::body(self.into_pieces(&windows))))
    }

    /// The pieces of the message, for a body with several.
    pub(crate) fn into_pieces(
        self,
        windows: &Windows,
    ) -> impl Stream<Item = Result<Bytes, Status>> + Send + use<> {
        let LongResponse { segments, flow, permit, part, is_read_here, on_read } = self;
        let window = windows.open(permit, LIST_TIMEOUT);
        let sender = Sender {
            segments: if flow.wants_previews { segments.with_preview() } else { segments },
            flow,
            window,
            part,
            is_read_here,
            on_read,
            took: Duration::ZERO,
            read: Bytes::new(),
        };
        stream::try_unfold(sender, |mut sender| async {
            Ok(sender.next().await?.map(|piece| (piece, sender)))
        })
    }
}

struct Sender {
    segments: Segments,
    flow: Flow,
    window: Window,
    part: usize,
    is_read_here: bool,
    on_read: Option<OnRead>,
    took: Duration,
    /// What is left of the last part.
    read: Bytes,
}

impl Sender {
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if self.read.is_empty() {
            // An empty slice still owns its part.
            self.read = Bytes::new();
            if self.segments.length() == 0 {
                return Ok(None);
            }
            self.read = match self.part {
                SMALL_PART => {
                    let mut permit = Permit::small(self.flow.connection(), SMALL_PART).await;
                    self.flow.pace(SMALL_PART / BYTES_PER_KEY * KEYS_PER_RECORD).await;
                    let part = self.read_part().await?;
                    permit.resize(part.len());
                    self.window.charge_beside(part, permit)
                }
                _ => {
                    let part = self.read_part().await?;
                    self.window.charge(part)
                }
            };
        }
        Ok(Some(self.read.split_to(PIECE.min(self.read.len()))))
    }

    async fn read_part(&mut self) -> Result<Bytes, Status> {
        if self.is_read_here {
            tokio::task::yield_now().await;
            return self.segments.read(self.part).map_err(status::store);
        }
        let (mut segments, bytes) = (std::mem::take(&mut self.segments), self.part);
        let read = move || {
            let began = Instant::now();
            let part = segments.read(bytes);
            (segments, part, began.elapsed())
        };
        let (segments, part, took) = self.flow.read(bytes / BYTES_PER_KEY, read).await.map_err(status::of)?;
        self.segments = segments;
        self.took += took;
        if let Some(on_read) = self.on_read.take_if(|_| self.segments.length() == 0) {
            on_read(self.took);
        }
        part.map_err(status::store)
    }
}
