//! The format of an increment: the entries that were committed since the previous increment, and the times of
//! their states.
//!
//! The object is a protobuf message. Its fields never change their meaning; a reader refuses a `format` that
//! it does not know. The message is written in pieces, each encoded as a message of its own. That works
//! because protobuf reads concatenated messages as one.

use bytes::Bytes;
use prost::Message;
use raft::{Entry, Index, Term};
use time_index::{Moment, Span};

/// The version of the message.
const FORMAT: u32 = 1;

#[derive(Clone, PartialEq, Message)]
struct Encoded {
    #[prost(uint32, tag = "1")]
    format: u32,
    #[prost(uint64, tag = "2")]
    cluster_id: u64,
    /// The term of the entry before the first one.
    #[prost(uint64, tag = "3")]
    term_before: u64,
    /// Each is a `raftpb.Entry`.
    #[prost(bytes = "bytes", repeated, tag = "4")]
    entries: Vec<Bytes>,
    /// Samples of the time index, in order. Each has the state after one of these entries, and the time at
    /// which the leader first saw that state. Not every entry has a sample.
    #[prost(message, repeated, tag = "5")]
    moments: Vec<Moment>,
    /// When each state was current. Absent in the increments of the first release: see `legacy`.
    #[prost(message, repeated, tag = "6")]
    spans: Vec<Span>,
}

/// Consecutive committed entries of a cluster's log.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Increment {
    /// The ID of the cluster.
    pub cluster_id: u64,
    /// The term of the entry before the first one.
    pub term_before: Term,
    /// The entries. There is at least one, and their indexes are consecutive.
    pub entries: Vec<Entry>,
    /// For some of these entries, the state after the entry and the time at which the leader first saw that
    /// state.
    pub moments: Vec<Moment>,
    /// When each state was current: the state before the first entry, and the states that the entries
    /// produce.
    pub spans: Vec<Span>,
}

/// All that is known about an increment before its entries are uploaded.
pub(crate) struct Outline {
    /// The index and the term of the entry before the first one.
    pub(crate) before: (u64, Term),
    /// The state after the last entry.
    pub(crate) end: Moment,
    /// The term of the last entry.
    pub(crate) term: u64,
    /// The fingerprint of the log up to the last entry.
    pub(crate) entry: String,
    /// The encoded size of the entries.
    pub(crate) size: u64,
    /// See [`Increment::moments`].
    pub(crate) moments: Vec<Moment>,
    /// See [`Increment::spans`].
    pub(crate) spans: Vec<Span>,
}

impl Increment {
    /// The first and last index.
    pub(crate) fn range(&self) -> (Index, Index) {
        let ends = self.entries.first().zip(self.entries.last());
        ends.map_or_else(Default::default, |(first, last)| (first.index, last.index))
    }

    /// Encodes the fields that precede the entries.
    pub(crate) fn encode_head(cluster_id: u64, Term(term_before): Term) -> Bytes {
        Encoded { format: FORMAT, cluster_id, term_before, ..Encoded::default() }.encode_to_vec().into()
    }

    /// Encodes a batch of entries.
    pub(crate) fn encode_entries(entries: Vec<Entry>) -> Bytes {
        let entries = entries.into_iter().map(|entry| entry.encode().into()).collect();
        Encoded { entries, ..Encoded::default() }.encode_to_vec().into()
    }

    /// The size of one entry in the output of [`Increment::encode_entries`]: a tag, a length and the message.
    pub(crate) fn encoded_size(entry: &Entry) -> u64 {
        let length = entry.encode().len();
        (1 + prost::length_delimiter_len(length) + length) as u64
    }

    /// Encodes the fields that follow the entries.
    pub(crate) fn encode_tail(moments: Vec<Moment>, spans: Vec<Span>) -> Bytes {
        Encoded { moments, spans, ..Encoded::default() }.encode_to_vec().into()
    }

    /// Decodes an increment, and checks the order of its entries.
    ///
    /// # Errors
    /// The increment is malformed, or has an unknown format.
    pub(crate) fn decode(bytes: Bytes) -> Result<Increment, String> {
        let encoded = Encoded::decode(bytes).map_err(|error| error.to_string())?;
        if encoded.format != FORMAT {
            return Err(format!(
                "the incremental backup has format {}, which this version of Cairn cannot read",
                encoded.format
            ));
        }
        let entries: Result<Vec<Entry>, _> =
            encoded.entries.iter().map(|entry| Entry::decode(entry)).collect();
        let entries = entries.map_err(|error| {
            format!("a Raft entry in the incremental backup cannot be decoded: {error:?}")
        })?;
        if entries.is_empty() {
            return Err("the incremental backup contains no Raft entries".to_owned());
        }
        if entries.windows(2).any(|pair| pair[1].index != pair[0].index.next() || pair[1].term < pair[0].term)
        {
            return Err(
                "the Raft entries in the incremental backup do not follow each other in order".to_owned()
            );
        }
        let term_before = Term(encoded.term_before);
        let Encoded { cluster_id, moments, spans, .. } = encoded;
        Ok(Increment { cluster_id, term_before, entries, moments, spans })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use raft::EntryKind;

    use super::*;

    fn entry(index: u64, term: u64) -> Entry {
        Entry { term: Term(term), index: Index(index), kind: EntryKind::Normal, data: vec![7; 3].into() }
    }

    fn encode(increment: Increment) -> Bytes {
        let mut pieces = vec![Increment::encode_head(increment.cluster_id, increment.term_before)];
        pieces.extend(increment.entries.into_iter().map(|entry| Increment::encode_entries(vec![entry])));
        pieces.push(Increment::encode_tail(increment.moments, increment.spans));
        pieces.concat().into()
    }

    #[test]
    fn increments_round_trip_and_malformed_ones_are_refused() {
        let moments = vec![Moment { time: 5, index: 4, revision: 2 }];
        let made = |entries| Increment {
            cluster_id: 9,
            term_before: Term(1),
            entries,
            moments: moments.clone(),
            spans: Vec::new(),
        };
        let good = made(vec![entry(3, 1), entry(4, 2)]);
        assert_eq!(Increment::decode(encode(good.clone())).unwrap(), good);
        assert_eq!(good.range(), (Index(3), Index(4)));
        for (entries, why) in [
            (vec![], "no Raft entries"),
            (vec![entry(3, 1), entry(5, 1)], "follow"),
            (vec![entry(3, 2), entry(4, 1)], "follow"),
        ] {
            assert!(Increment::decode(encode(made(entries))).unwrap_err().contains(why));
        }
        let later = Encoded { format: 2, ..Encoded::default() };
        assert!(
            Increment::decode(later.encode_to_vec().into())
                .unwrap_err()
                .contains("this version of Cairn cannot read")
        );
        assert!(Increment::decode("nonsense".into()).is_err());
    }
}
