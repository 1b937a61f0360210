//! Reads the records of a long response while it is sent, so that a list of 200 MB occupies no more memory
//! than a list of 2 MB.

use std::time::{Duration, Instant};

use admission::{CALL_BYTES, OpenList, Permit, Resource, SMALL};
use bytes::Bytes;
use futures_util::{Stream, stream};
use mvcc::RecordList;
use service::flow::{Flow, PART};
use service::{Sending, TimedWait};
use tonic::Status;
use tonic::body::Body;

use crate::messages::framed;
use crate::outgoing::{self, PIECE};
use crate::sections::Sections;
use crate::status;

/// The size of a part while the budget has no memory to spare. A part may exceed its size by one record. If
/// that record is short, the part still fits into the connection's allowance.
const SMALL_PART: usize = SMALL / 2;

/// The size of a part that is read from the disk. Many such reads are in flight at once, and the allocator
/// would keep their buffers if they were larger.
const DISK_PART: usize = 48 << 10;

/// A response with more records than this, or more bytes than `MANY_BYTES`, reads its first part on another
/// thread.
const MANY_RECORDS: usize = 1_001;
const MANY_BYTES: usize = 1 << 20;

/// If a part was read faster than this, the next part is read on the connection's thread, so that the bytes
/// are in the cache of the core that sends them.
const QUICK_PART: Duration = Duration::from_millis(1);

/// The longest response that is read in one go, if that is faster and the budget has room.
const MAX_AT_ONCE: usize = 64 << 20;

/// Reading this many bytes costs about as much as visiting one key.
const BYTES_PER_KEY: usize = 100;

/// A microsecond of reading costs about as much as visiting this many keys.
const KEYS_PER_MICROSECOND: usize = 20;

/// Reading a record costs about as much as visiting this many keys.
const KEYS_PER_RECORD: usize = 20;

/// The memory that a list needs in addition to its records, including its section of the response. A
/// transaction may have many lists.
const LIST_BYTES: usize = 512;

/// Encodes a long message on another thread, and returns the body that sends it. `permit` covers the message
/// and its encoding.
pub(crate) async fn encoded(
    flow: Flow,
    message: impl prost::Message + 'static,
    permit: Permit,
    keys: usize,
) -> Result<Body, Status> {
    let encode = move || framed(&message).map(|framed| (framed, permit));
    let (framed, permit) = flow.started().read(keys, encode).await.map_err(status::of)??;
    Ok(outgoing::whole(framed, permit))
}

/// A callback that gets the time spent reading a response, without the time spent waiting.
pub(crate) type OnRead = Box<dyn FnOnce(Duration) + Send>;

/// A response that is being sent. The memory of its lists is reserved, and each part reserves its own memory
/// before it is read.
pub(crate) struct LongResponse {
    /// The unread rest of the message, as encoded bytes and lists of records.
    sections: Sections,
    flow: Flow,
    /// The permit for the memory of the record lists, and a guard that counts this response as open on its
    /// connection.
    _lists: (Permit, OpenList),
    /// The memory for the whole message, if that is read as a single part.
    whole: Option<Permit>,
    /// A message that fits into one part, with its memory. It is read before the response begins.
    short: Option<(Bytes, Permit)>,
    /// The length of the longest record, in bytes. A part may exceed its nominal size by this much.
    record: usize,
    /// Whether the response is small enough to be read on the connection's thread.
    is_read_here: bool,
    /// Whether the message is completed with padding if a read fails midway.
    pads: bool,
    pub(crate) on_read: Option<OnRead>,
    /// The time spent reading all parts so far.
    took: Duration,
    /// The time spent reading the last part.
    last_part: Duration,
    /// The bytes of the last part that are not sent yet.
    read: Bytes,
    /// Measures the wait for the client, from handing over a piece until the next piece is requested.
    unread: Option<TimedWait>,
}

impl LongResponse {
    /// Waits for the memory to send a message. `permit` is memory for the message's record lists, if the
    /// caller has reserved some before it built them.
    pub(crate) async fn admit(
        message: Sections,
        flow: Flow,
        permit: Option<Permit>,
    ) -> Result<LongResponse, Status> {
        let mut sections = message.framed()?;
        let length = sections.length();
        // The memory that the response occupies before any record is read.
        let held =
            sections.encoded_bytes() + sections.lists().map(|list| LIST_BYTES + list.memory()).sum::<usize>();
        let records = sections.lists().map(RecordList::len).sum::<usize>();
        let is_read_here = length <= MANY_BYTES && records <= MANY_RECORDS;
        let mut lists = Permit::default();
        let mut short = None;
        let mut whole = None;
        let mut record = 0;
        if is_read_here && length <= PART {
            drop(permit);
            short = Some(flow.reserve(Resource::Parts, length, held).await?);
        } else {
            lists = match permit {
                Some(permit) => permit,
                None => flow.reserve(Resource::Responses, CALL_BYTES + held, held).await?,
            };
            lists.settle(CALL_BYTES + held);
            record = sections.lists().flat_map(RecordList::lengths).max().unwrap_or(0);
            if flow.wants_previews {
                sections = sections.with_preview();
            } else if (MANY_BYTES..=MAX_AT_ONCE).contains(&length)
                && sections.lists().any(|list| list.is_faster_at_once(PART))
            {
                whole = flow.try_spare(Resource::Parts, length);
            }
        }
        if is_read_here {
            flow.pace(records * KEYS_PER_RECORD + length / BYTES_PER_KEY).await;
        }
        let short = match short {
            Some(permit) => {
                let read = flow.read_rows(length, sections, move |sections| sections.read(length));
                let bytes;
                (bytes, sections) = read.await.map_err(status::of)?;
                Some((bytes.map_err(status::store)?, permit))
            }
            None => None,
        };
        let _lists = (lists, flow.connection().open_list());
        let flow = flow.started();
        let took = Duration::ZERO;
        let read = Bytes::new();
        Ok(LongResponse {
            sections,
            flow,
            _lists,
            whole,
            short,
            record,
            is_read_here,
            pads: false,
            on_read: None,
            took,
            last_part: Duration::MAX,
            read,
            unread: None,
        })
    }

    /// The body of a call with this one message. If `pads` is true and a read fails midway, the message is
    /// completed with padding before the error is sent.
    pub(crate) fn into_body(mut self, pads: bool) -> Body {
        // With a preview no padding is needed, because a failed read is found before the client gets a byte.
        self.pads = pads && !self.flow.wants_previews;
        match self.short.take() {
            Some((bytes, permit)) => outgoing::whole(bytes, permit),
            None => {
                self.flow.record(|details| details.sending = Sending::Begun);
                outgoing::body(self.into_pieces())
            }
        }
    }

    /// The pieces of the message, for a body with several messages.
    pub(crate) fn into_pieces(self) -> impl Stream<Item = Result<Bytes, Status>> + Send + use<> {
        stream::try_unfold(self, |mut this| async {
            this.unread = None;
            let piece = this.next().await.inspect_err(|_| this.record_end(Sending::Failed))?;
            // The completion is recorded now, because the JSON gateway does not poll again after the last
            // piece.
            if this.read.is_empty() && this.sections.length() == 0 && this.sections.failure.is_none() {
                this.record_end(Sending::Complete);
            }
            this.unread = piece.as_ref().and_then(|_| this.flow.wait_for_client());
            Ok(piece.map(|piece| (piece, this)))
        })
    }

    /// Records how the response has ended, if it is the whole body of its call.
    fn record_end(&self, end: Sending) {
        self.flow.record(|details| {
            if details.sending == Sending::Begun {
                details.sending = end;
            }
        });
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if let Some((bytes, permit)) = self.short.take() {
            tokio::task::yield_now().await;
            return Ok(Some(outgoing::charge(bytes, permit)));
        }
        if self.read.is_empty() {
            let left = self.sections.length();
            if left == 0 {
                return self.sections.failure.take().map_or(Ok(None), Err);
            }
            let most = left.min(PART + self.record);
            let least = left.min(SMALL_PART + self.record);
            // Reads the whole message if its memory is reserved, else a normal part if memory is spare, else
            // a small part after waiting.
            let (permit, part) = if let Some(permit) = self.whole.take() {
                (permit, left)
            } else if let Some(permit) = self.flow.try_spare(Resource::Parts, most) {
                (permit, PART)
            } else {
                (Box::pin(self.flow.reserve(Resource::Parts, least, 0)).await?, SMALL_PART)
            };
            self.read = outgoing::charge(self.read_part(part).await?, permit);
            self.sections.pads = self.pads;
            // A small message that is read as one part is sent as one piece, so that its consumer learns its
            // length without a preview.
            if self.is_read_here && part == left {
                return Ok(Some(std::mem::take(&mut self.read)));
            }
        }
        // The last piece is moved out and not split off, because an empty rest would keep the part's memory
        // reserved.
        Ok(Some(if self.read.len() <= PIECE {
            std::mem::take(&mut self.read)
        } else {
            self.read.split_to(PIECE)
        }))
    }

    async fn read_part(&mut self, bytes: usize) -> Result<Bytes, Status> {
        let sections = std::mem::take(&mut self.sections);
        let read = |sections: &mut Sections, bytes| {
            let began = Instant::now();
            (sections.read(bytes), began.elapsed())
        };
        let is_quick = self.last_part < QUICK_PART && bytes == PART;
        if self.is_read_here {
            tokio::task::yield_now().await;
        } else if is_quick {
            self.flow.pace(self.last_part.as_micros() as usize * KEYS_PER_MICROSECOND).await;
        }
        let reads = self.flow.reads();
        let flow = self.flow.clone();
        // The part is first read without waiting for the disk. If a record is not in the caches,
        // `reads.choose` calls `repeat`, which continues on a thread for disk reads.
        let repeat = move |mut sections: Sections| {
            let bytes = if bytes == PART { DISK_PART } else { bytes };
            sections.shrink();
            flow.read_disk(bytes, sections, move |sections| read(sections, bytes))
        };
        let attempt = move || reads.choose(sections, |sections| read(sections, bytes), repeat);
        let chosen = if self.is_read_here || is_quick {
            attempt()
        } else {
            self.flow
                .read_on(Resource::PartReads, bytes / BYTES_PER_KEY, attempt)
                .await
                .map_err(status::of)?
        };
        let ((part, took), sections) = chosen.await.map_err(status::of)?;
        self.last_part = took;
        self.sections = sections;
        self.took += took;
        if let Some(on_read) = self.on_read.take_if(|_| self.sections.length() == 0) {
            on_read(self.took);
        }
        part.map_err(status::store)
    }
}
