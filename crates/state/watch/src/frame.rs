//! Encoded `WatchResponse`s: a short prefix, and events that are shared with other responses.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use prost::encoding::{encode_varint, encoded_len_varint};

use api::etcdserverpb::WatchResponse;

use crate::Event;
use crate::event_keys::EventKeys;
use crate::history::HistoryError;
use crate::long::LongEvents;

/// The fields of every response's header, except for the revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// The cluster's id.
    pub cluster_id: u64,
    /// This member's id.
    pub member_id: u64,
    /// The current raft term.
    pub raft_term: u64,
    /// The leader's id, 0 if unknown.
    pub leader_id: u64,
}

/// An encoded `WatchResponse`, in pieces.
///
/// [`Frame::write_to`] writes the pieces to a send buffer. Only a few dozen bytes differ between the watchers
/// of an event; the events are shared.
#[derive(Clone, Debug)]
pub struct Frame {
    prefix: Prefix,
    body: Body,
    /// Long events that follow the body and are encoded while the frame is sent, with the length of their
    /// encoding.
    long: Option<Box<(LongEvents, usize)>>,
    watch_id: i64,
    events: usize,
}

impl Frame {
    pub(crate) fn new(prefix: Prefix, watch_id: i64, events: usize, body: Body) -> Frame {
        Frame { prefix, body, long: None, watch_id, events }
    }

    pub(crate) fn long(prefix: Prefix, watch_id: i64, long: LongEvents) -> Frame {
        let length = long.encoded_len();
        Frame {
            prefix,
            body: Body::Empty,
            watch_id,
            events: long.events(),
            long: Some(Box::new((long, length))),
        }
    }

    /// The size of the encoded message in bytes.
    pub fn encoded_len(&self) -> usize {
        self.prefix.as_ref().len() + self.body.len() + self.long.as_ref().map_or(0, |long| long.1)
    }

    /// Whether encoding the frame reads previous pairs, which may wait for the disk.
    pub fn reads_history(&self) -> bool {
        self.long.as_ref().is_some_and(|long| long.0.previous.is_some())
    }

    /// Appends the encoded message to `out`.
    ///
    /// # Errors
    /// When previous pairs cannot be read.
    pub fn write_to(&self, out: &mut impl BufMut) -> Result<(), HistoryError> {
        out.put_slice(self.prefix.as_ref());
        for piece in self.body.pieces() {
            out.put_slice(piece);
        }
        if let Some(long) = &self.long {
            for piece in long.0.clone() {
                out.put_slice(&piece?);
            }
        }
        Ok(())
    }

    /// The encoded message in pieces, for one that is too long to be copied as a whole.
    pub fn into_pieces(self) -> Pieces {
        let mut encoded = vec![Bytes::copy_from_slice(self.prefix.as_ref())];
        encoded.extend_from_slice(self.body.pieces());
        Pieces { encoded: encoded.into_iter(), long: self.long.map(|long| Box::new(long.0)) }
    }

    /// The encoded message in one piece.
    ///
    /// # Panics
    /// When previous pairs cannot be read.
    pub fn to_bytes(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.encoded_len());
        self.write_to(&mut out).expect("previous pairs can be read");
        out.freeze()
    }

    /// Decodes the frame. Only tests and the services for locks and elections call this. Their watchers
    /// request no previous pairs, so reading a previous pair cannot fail here.
    pub fn to_message(&self) -> WatchResponse {
        WatchResponse::decode(self.to_bytes()).expect("a frame is the encoding of a response")
    }

    /// The id of the response's watcher; -1 if the response is for the whole stream, or belongs to no
    /// watcher.
    pub fn watch_id(&self) -> i64 {
        self.watch_id
    }

    /// Whether the response reports that a watcher was created or canceled.
    pub fn is_control(&self) -> bool {
        self.prefix.control
    }

    /// Whether the response continues in the next frame.
    pub(crate) fn is_fragment(&self) -> bool {
        self.prefix.fragment
    }

    /// The number of events in the response.
    pub fn events(&self) -> usize {
        self.events
    }

    /// The keys of the events in the response.
    pub fn keys(&self) -> EventKeys<'_> {
        match &self.long {
            Some(long) => EventKeys::long(&long.0),
            None => EventKeys::encoded(self.body.pieces(), self.events),
        }
    }
}

/// The pieces of an encoded response, in order. Long previous pairs are read piece by piece.
#[derive(Debug)]
pub struct Pieces {
    encoded: std::vec::IntoIter<Bytes>,
    long: Option<Box<LongEvents>>,
}

impl Pieces {
    /// The bytes that producing the next piece allocates. `None` if that piece is encoded already, or no
    /// piece is left.
    pub fn next_allocation(&self) -> Option<usize> {
        let long = self.long.as_ref().filter(|_| self.encoded.len() == 0)?;
        Some(long.next_len()).filter(|&length| length > 0)
    }
}

impl Iterator for Pieces {
    type Item = Result<Bytes, HistoryError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.encoded.next().map(Ok).or_else(|| self.long.as_mut()?.next())
    }
}

/// Field numbers of `WatchResponse` and `ResponseHeader` as tag bytes.
mod tag {
    pub(super) const HEADER: u8 = 0x0a;
    pub(super) const CLUSTER_ID: u8 = 0x08;
    pub(super) const MEMBER_ID: u8 = 0x10;
    pub(super) const REVISION: u8 = 0x18;
    pub(super) const RAFT_TERM: u8 = 0x20;
    pub(super) const LEADER_ID: u8 = 0x28;
    pub(super) const WATCH_ID: u8 = 0x10;
    pub(super) const CREATED: u8 = 0x18;
    pub(super) const CANCELED: u8 = 0x20;
    pub(super) const COMPACT_REVISION: u8 = 0x28;
    pub(super) const CANCEL_REASON: u8 = 0x32;
    pub(super) const FRAGMENT: u8 = 0x38;
}

/// The header, the watch ID, the compact revision and the flags of a response, encoded into an array so that
/// they need no allocation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prefix {
    bytes: [u8; Prefix::MAX],
    len: u8,
    /// Whether the response reports that a watcher was created or canceled.
    control: bool,
    /// Whether the response continues in the next frame.
    fragment: bool,
}

impl Prefix {
    /// The maximum encoded length: a header with five numbers, a watch ID, a compact revision, and three
    /// flags.
    const MAX: usize = 2 + 5 * 11 + 11 + 11 + 2 * 2 + 2;

    pub(crate) fn new(identity: Identity, revision: i64, watch_id: i64) -> Prefix {
        let mut prefix = Prefix { bytes: [0; Prefix::MAX], len: 2, control: false, fragment: false };
        prefix.number(tag::CLUSTER_ID, identity.cluster_id);
        prefix.number(tag::MEMBER_ID, identity.member_id);
        prefix.number(tag::REVISION, revision as u64);
        prefix.number(tag::RAFT_TERM, identity.raft_term);
        prefix.number(tag::LEADER_ID, identity.leader_id);
        // The first two bytes were left free for the header's tag and length, which is known only now.
        prefix.bytes[0] = tag::HEADER;
        prefix.bytes[1] = prefix.len - 2;
        prefix.number(tag::WATCH_ID, watch_id as u64);
        prefix
    }

    pub(crate) fn created(mut self) -> Prefix {
        self.number(tag::CREATED, 1);
        self.control = true;
        self
    }

    pub(crate) fn canceled(mut self) -> Prefix {
        self.number(tag::CANCELED, 1);
        self.control = true;
        self
    }

    pub(crate) fn compacted(mut self, revision: i64) -> Prefix {
        self.number(tag::COMPACT_REVISION, revision as u64);
        self
    }

    pub(crate) fn fragment(mut self) -> Prefix {
        self.number(tag::FRAGMENT, 1);
        self.fragment = true;
        self
    }

    /// Appends a field, unless it has the default value.
    fn number(&mut self, tag: u8, value: u64) {
        if value == 0 {
            return;
        }
        let at = self.len as usize;
        self.bytes[at] = tag;
        let mut rest = &mut self.bytes[at + 1..];
        let room = rest.len();
        encode_varint(value, &mut rest);
        self.len += 1 + (room - rest.len()) as u8;
    }
}

impl AsRef<[u8]> for Prefix {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[..self.len as usize]
    }
}

/// Encoded fields that frames share, in several pieces so that large values are not copied.
#[derive(Clone, Debug, Default)]
pub(crate) enum Body {
    #[default]
    Empty,
    One(Bytes),
    Many(Vec<Bytes>),
}

impl Body {
    /// Encodes `events`. If `previous` is given, it has each event's previous pair at the event's index.
    pub(crate) fn of_events(events: &[Event], previous: Option<&[Option<Bytes>]>) -> Body {
        let pair = |at: usize| previous.and_then(|pairs| pairs[at].as_ref());
        let records =
            events.iter().enumerate().flat_map(|(at, event)| [Some(&event.record), pair(at)]).flatten();
        // The buffer needs room for the records that are copied and not shared, and 16 bytes for the tags and
        // lengths around each record.
        let copied =
            records.map(|record| 16 + if record.len() < BodyWriter::OWN_PIECE { record.len() } else { 0 });
        let mut writer = BodyWriter::with_capacity(copied.sum());
        events.iter().enumerate().for_each(|(at, event)| writer.event(event, pair(at)));
        writer.finish()
    }

    pub(crate) fn cancel_reason(reason: &str) -> Body {
        let mut out = Vec::with_capacity(reason.len() + 6);
        out.push(tag::CANCEL_REASON);
        encode_varint(reason.len() as u64, &mut out);
        out.extend_from_slice(reason.as_bytes());
        Body::One(out.into())
    }

    pub(crate) fn pieces(&self) -> &[Bytes] {
        match self {
            Body::Empty => &[],
            Body::One(piece) => std::slice::from_ref(piece),
            Body::Many(pieces) => pieces,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.pieces().iter().map(Bytes::len).sum()
    }

    pub(crate) fn append(&mut self, more: &Body) {
        let mut pieces = match std::mem::take(self) {
            Body::Empty => {
                *self = more.clone();
                return;
            }
            Body::One(piece) => vec![piece],
            Body::Many(pieces) => pieces,
        };
        pieces.extend_from_slice(more.pieces());
        *self = Body::Many(pieces);
    }
}

/// Builds a [`Body`] from events.
///
/// Small records are copied into one piece; records of at least [`BodyWriter::OWN_PIECE`] bytes are shared.
#[derive(Debug, Default)]
pub(crate) struct BodyWriter {
    pieces: Vec<Bytes>,
    /// The piece that is being filled.
    open: BytesMut,
}

impl BodyWriter {
    /// The size in bytes from which a record becomes a piece of its own, instead of being copied.
    const OWN_PIECE: usize = 4 << 10;
    /// The tag of `WatchResponse.events`. The next three constants encode the fields of `mvccpb.Event`.
    const EVENTS: u8 = 0x5a;
    pub(crate) const TYPE_DELETE: [u8; 2] = [0x08, 0x01];
    const KV: u8 = 0x12;
    const PREV_KV: u8 = 0x1a;

    pub(crate) fn with_capacity(bytes: usize) -> BodyWriter {
        BodyWriter { pieces: Vec::new(), open: BytesMut::with_capacity(bytes) }
    }

    /// Appends one element of the `events` field.
    pub(crate) fn event(&mut self, event: &Event, prev: Option<&Bytes>) {
        self.open.put_u8(Self::EVENTS);
        encode_varint(
            event_len(event.tombstone, event.record.len(), prev.map(Bytes::len)) as u64,
            &mut self.open,
        );
        if event.tombstone {
            self.open.put_slice(&Self::TYPE_DELETE);
        }
        self.record(Self::KV, &event.record);
        if let Some(prev) = prev {
            self.record(Self::PREV_KV, prev);
        }
    }

    fn record(&mut self, tag: u8, record: &Bytes) {
        self.open.put_u8(tag);
        encode_varint(record.len() as u64, &mut self.open);
        if record.len() < Self::OWN_PIECE {
            self.open.put_slice(record);
        } else {
            self.pieces.push(self.open.split().freeze());
            self.pieces.push(record.clone());
        }
    }

    pub(crate) fn finish(mut self) -> Body {
        if !self.open.is_empty() {
            self.pieces.push(self.open.freeze());
        }
        match self.pieces.len() {
            0 => Body::Empty,
            1 => Body::One(self.pieces.remove(0)),
            _ => Body::Many(self.pieces),
        }
    }
}

/// The size of a length-delimited field with a one-byte tag.
fn field_len(len: usize) -> usize {
    1 + encoded_len_varint(len as u64) + len
}

/// The size of an encoded `mvccpb.Event` whose record and previous pair have these lengths.
fn event_len(tombstone: bool, record: usize, prev: Option<usize>) -> usize {
    let kind = if tombstone { BodyWriter::TYPE_DELETE.len() } else { 0 };
    kind + field_len(record) + prev.map_or(0, field_len)
}

/// The size of an event as an element of a response's `events` field.
pub(crate) fn element_len(event: &Event, prev: Option<usize>) -> usize {
    element_len_of(event.tombstone, event.record.len(), prev)
}

/// Like [`element_len`], from the kind of the event and the length of its record.
pub(crate) fn element_len_of(tombstone: bool, record: usize, prev: Option<usize>) -> usize {
    field_len(event_len(tombstone, record, prev))
}
