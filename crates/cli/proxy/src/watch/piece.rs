//! Watch events, encoded once and shared by all watchers. A [`Piece`] has the events of one response from the
//! cluster, and a [`Part`] has those that one watcher is sent next.

use api::etcdserverpb::{ResponseHeader, WatchResponse};
use api::mvccpb::Event;
use bytes::{BufMut as _, Bytes, BytesMut};
use prost::Message as _;

/// The protobuf field number of `events` in a `WatchResponse`.
const EVENTS: u32 = 11;

/// For a watcher that accepts fragments, a response is split at this size: etcd's default request limit plus
/// its allowance for gRPC's overhead.
const FRAGMENT: usize = (1536 << 10) + (512 << 10);

/// The most bytes of a response that is joined from several pieces.
const BATCH_BYTES: usize = 128 << 10;

/// All events of some consecutive revisions.
#[derive(Debug)]
pub(super) struct Piece {
    /// The events, each encoded as a field `events` of a `WatchResponse`.
    encoded: Bytes,
    /// For each event: its revision, and the offset in `encoded` at which it ends.
    ends: Vec<(i64, usize)>,
}

/// Consecutive events for one watcher: a slice of one piece, or several such slices joined.
#[derive(Clone, Debug)]
pub(super) struct Part {
    encoded: Bytes,
    /// The offset in `encoded` at which each event ends.
    ends: Vec<usize>,
    /// The revision of the last event.
    pub(super) last: i64,
}

pub(super) fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |pair| pair.mod_revision)
}

impl Piece {
    /// Encodes events; `None` if there are none.
    pub(super) fn new(events: &[Event]) -> Option<Piece> {
        let mut encoded = BytesMut::new();
        let mut ends = Vec::with_capacity(events.len());
        for event in events {
            prost::encoding::message::encode(EVENTS, event, &mut encoded);
            ends.push((revision_of(event), encoded.len()));
        }
        (!ends.is_empty()).then(|| Piece { encoded: encoded.freeze(), ends })
    }

    /// The revision of the last event.
    pub(super) fn last(&self) -> i64 {
        self.ends.last().map_or(0, |(revision, _)| *revision)
    }

    /// The approximate memory of the piece, in bytes.
    pub(super) fn weight(&self) -> usize {
        self.encoded.len() + 16 * self.ends.len() + 128
    }

    /// The revisions of its events from `from` on, with one item for each event.
    pub(super) fn revisions(&self, from: i64) -> impl Iterator<Item = i64> {
        self.ends[self.ends.partition_point(|(revision, _)| *revision < from)..]
            .iter()
            .map(|(revision, _)| *revision)
    }

    /// The events of the revisions `from..=to`.
    pub(super) fn part(&self, from: i64, to: i64) -> Option<Part> {
        let first = self.ends.partition_point(|(revision, _)| *revision < from);
        let after_last = self.ends.partition_point(|(revision, _)| *revision <= to);
        let chosen = self.ends.get(first..after_last).filter(|chosen| !chosen.is_empty())?;
        let begin = first.checked_sub(1).map_or(0, |before| self.ends[before].1);
        let (last, end) = chosen[chosen.len() - 1];
        let ends = chosen.iter().map(|(_, end)| end - begin).collect();
        Some(Part { encoded: self.encoded.slice(begin..end), ends, last })
    }
}

/// Encodes a response, and appends `events`, which are already encoded as its fields.
pub(super) fn frame(response: &WatchResponse, events: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(response.encoded_len() + events.len());
    // Cannot fail, since the buffer grows.
    let _ = response.encode(&mut frame);
    frame.put_slice(events);
    frame.freeze()
}

impl Part {
    /// The first of consecutive parts, joined with as many further ones as fit into [`BATCH_BYTES`].
    pub(super) fn joined(mut parts: impl Iterator<Item = Part>) -> Option<Part> {
        let mut all = parts.next()?;
        let mut encoded = Vec::new();
        for part in parts {
            let length = all.ends.last().copied().unwrap_or(0);
            if length + part.encoded.len() > BATCH_BYTES {
                break;
            }
            // The first part is copied only when a second one is joined to it. In later iterations
            // `all.encoded` is empty.
            encoded.extend_from_slice(&std::mem::take(&mut all.encoded));
            encoded.extend_from_slice(&part.encoded);
            all.ends.extend(part.ends.iter().map(|end| length + end));
            all.last = part.last;
        }
        Some(if encoded.is_empty() { all } else { Part { encoded: encoded.into(), ..all } })
    }

    /// The responses for a watcher: one, unless it accepts fragments and the events are large.
    pub(super) fn frames(&self, header: ResponseHeader, watch_id: i64, may_split: bool) -> Vec<Bytes> {
        self.frames_of(header, watch_id, if may_split { FRAGMENT } else { usize::MAX })
    }

    fn frames_of(&self, header: ResponseHeader, watch_id: i64, limit: usize) -> Vec<Bytes> {
        let header = ResponseHeader { revision: self.last, ..header };
        let response =
            |fragment| WatchResponse { header: Some(header), watch_id, fragment, ..WatchResponse::default() };
        let most = limit.saturating_sub(response(true).encoded_len());
        let mut frames = Vec::new();
        let mut begin = 0;
        // `pair` has the ends of two adjacent events, which are the start and the end of the second one. A
        // fragment is closed before the event that would exceed the limit, so each has at least one event.
        for pair in self.ends.windows(2) {
            if pair[1] - begin >= most {
                frames.push(frame(&response(true), &self.encoded[begin..pair[0]]));
                begin = pair[0];
            }
        }
        frames.push(frame(&response(false), &self.encoded[begin..]));
        frames
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use api::mvccpb::KeyValue;

    use super::*;

    fn event(revision: i64) -> Event {
        let pair = KeyValue { key: "key".into(), mod_revision: revision, ..KeyValue::default() };
        Event { kv: Some(pair), ..Event::default() }
    }

    fn revisions(frames: &[Bytes]) -> Vec<Vec<i64>> {
        let read = |frame: &Bytes| WatchResponse::decode(frame.clone()).unwrap();
        frames.iter().map(|frame| read(frame).events.iter().map(revision_of).collect()).collect()
    }

    #[test]
    fn a_response_has_whole_revisions() {
        let piece = Piece::new(&[3, 5, 5, 8].map(event)).unwrap();
        let part = |from, to| {
            let part = piece.part(from, to)?;
            Some((part.last, revisions(&part.frames(ResponseHeader::default(), 7, false)).concat()))
        };
        assert_eq!(piece.last(), 8);
        assert_eq!(part(0, 100), Some((8, vec![3, 5, 5, 8])));
        assert_eq!(part(4, 7), Some((5, vec![5, 5])));
        assert_eq!(part(5, 5), Some((5, vec![5, 5])));
        assert_eq!(part(8, 8), Some((8, vec![8])));
        assert_eq!((part(6, 7), part(9, 100), part(0, 2)), (None, None, None));
        assert!(Piece::new(&[]).is_none());
    }

    #[test]
    fn all_fragments_but_the_last_are_marked() {
        let part = Piece::new(&[3, 5, 5, 8].map(event)).unwrap().part(0, 9).unwrap();
        let header = ResponseHeader { member_id: 1, revision: 99, ..ResponseHeader::default() };
        for limit in 0..200 {
            let frames = part.frames_of(header, 7, limit);
            assert_eq!(revisions(&frames).concat(), [3, 5, 5, 8]);
            for (at, frame) in frames.iter().enumerate() {
                let response = WatchResponse::decode(frame.clone()).unwrap();
                assert_eq!(response.fragment, at + 1 < frames.len());
                assert_eq!((response.watch_id, response.header.unwrap().revision), (7, 8));
                assert!(response.events.len() == 1 || frame.len() < limit, "{limit}");
            }
        }
        assert_eq!(part.frames_of(header, 7, 0).len(), 4);
        assert_eq!(part.frames(header, 7, true).len(), 1);
    }
}
