#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use api::raftpb;
use prost::Message as _;
use raft::{Body, Entry, EntryKind, Index, NodeId, Rejection, Term, VoteReply, VoteRequest};

use super::*;

fn append(term: u64, prev: (u64, u64), terms: &[u64], data: &[u8], commit: u64) -> Message {
    let (prev_term, prev_index) = prev;
    let entries = terms.iter().zip(prev_index + 1..).map(|(&term, index)| Entry {
        term: Term(term),
        index: Index(index),
        kind: EntryKind::Normal,
        data: data.into(),
    });
    let body = Body::Append {
        prev_index: Index(prev_index),
        prev_term: Term(prev_term),
        entries: entries.collect(),
        commit: Index(commit),
    };
    Message { to: NodeId(2), from: NodeId(1), term: Term(term), body }
}

fn heartbeat() -> Message {
    let body = Body::Heartbeat { commit: Index(3), context: Arc::from([]) };
    Message { to: NodeId(2), from: NodeId(1), term: Term(5), body }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(" ")
}

fn number(number: u8) -> String {
    format!("00 00 00 00 00 00 00 {number:02x}")
}

/// A typical sequence: a probe, appends, a commit index without entries, an election, and a probe again.
fn messages() -> Vec<Message> {
    vec![
        append(5, (4, 7), &[4, 5], b"a", 6),
        append(5, (5, 9), &[5, 5, 5], b"bc", 7),
        append(5, (5, 12), &[], b"", 12),
        append(5, (5, 12), &[5], &[9; 3000], 12),
        append(6, (5, 13), &[6], b"d", 13),
        append(6, (6, 14), &[6], b"", 14),
        append(6, (6, 11), &[6], b"again", 14),
    ]
}

fn written(kind: Kind, messages: &[Message]) -> Vec<u8> {
    let mut encoder = Encoder::new(kind);
    let mut out = BytesMut::new();
    encoder.put_heartbeat(&mut out);
    for message in messages {
        encoder.put(&mut out, message);
    }
    encoder.put_heartbeat(&mut out);
    out.to_vec()
}

fn read(kind: Kind, pieces: impl IntoIterator<Item = Bytes>) -> (Vec<Received>, Option<Broken>) {
    let mut input = Input::new(Decoder::new(kind, 2, 1));
    let mut all = Vec::new();
    for piece in pieces {
        if let Err(broken) = input.feed(piece, |received| all.push(received)) {
            return (all, Some(broken));
        }
    }
    (all, None)
}

fn with_heartbeats(messages: Vec<Message>) -> Vec<Received> {
    let received = messages.into_iter().map(Received::Message);
    std::iter::once(Received::Heartbeat).chain(received).chain([Received::Heartbeat]).collect()
}

#[test]
fn frames_of_a_message_stream_are_these_bytes() {
    let bytes = hex(&written(Kind::Message, &[heartbeat()]));
    let idle = format!("{} 08 08", number(2));
    assert_eq!(bytes, format!("{idle} {} 08 08 10 02 18 01 20 05 40 03 {idle}", number(10)));
}

#[test]
fn frames_of_an_append_stream_are_these_bytes() {
    let messages = [
        // The position,
        append(5, (4, 7), &[5], b"a", 6),
        // the next entries,
        append(5, (5, 8), &[5, 5], b"", 8),
        // a commit index,
        append(5, (5, 10), &[], b"", 10),
        // and the position again.
        append(6, (5, 10), &[], b"", 10),
    ];
    let bytes = hex(&written(Kind::Append, &messages));
    let message = "08 03 10 02 18 01 20 05 28 04 30 07 3a 09 08 00 10 05 18 08 22 01 61 40 06";
    let again = "08 03 10 02 18 01 20 06 28 05 30 0a 40 0a";
    let entry = |index: u8| format!("{} 08 00 10 05 18 {index:02x}", number(6));
    let wanted = [
        "00".to_owned(),
        format!("02 {} {message}", number(25)),
        format!("01 {} {} {} {}", number(2), entry(9), entry(10), number(8)),
        format!("01 {} {}", number(0), number(10)),
        format!("02 {} {again}", number(14)),
        "00".to_owned(),
    ];
    assert_eq!(bytes, wanted.join(" "));
}

#[test]
fn a_stream_is_decoded_in_pieces_of_any_size() {
    for kind in Kind::ALL {
        let bytes = Bytes::from(written(kind, &messages()));
        for size in [1, 2, 3, 7, 8, 9, 64, 1000, bytes.len()] {
            let pieces = (0..bytes.len()).step_by(size).map(|at| bytes.slice(at..bytes.len().min(at + size)));
            assert_eq!(read(kind, pieces), (with_heartbeats(messages()), None), "{kind:?} by {size}");
        }
        // In two, anywhere.
        for at in 0..bytes.len() {
            let pieces = [bytes.slice(..at), bytes.slice(at..)];
            assert_eq!(read(kind, pieces), (with_heartbeats(messages()), None), "{kind:?} at {at}");
        }
    }
}

#[test]
fn an_incomplete_frame_gives_no_message() {
    for kind in Kind::ALL {
        let bytes = Bytes::from(written(kind, &messages()));
        for end in 0..bytes.len() {
            let (received, broken) = read(kind, [bytes.slice(..end)]);
            assert_eq!(broken, None);
            assert_eq!(
                received,
                with_heartbeats(messages())[..received.len()],
                "a beginning of it, up to byte {end}"
            );
        }
    }
}

/// A copy of a stream in which one byte is corrupted.
struct Corrupted {
    bytes: Bytes,
    /// The offset of the corrupted byte in the stream.
    at: usize,
    /// The number of frames before the corrupted frame.
    frame: usize,
    /// The offset of the corrupted byte in its frame.
    at_in_frame: usize,
}

/// Corrupts each byte of the stream of [`messages`] in three ways.
fn corrupted_streams(kind: Kind) -> impl Iterator<Item = Corrupted> {
    let intact = written(kind, &messages());
    // The frame boundaries come from the encoder, so they do not depend on the decoder under test.
    let heartbeat_len = written(kind, &[]).len() / 2;
    let ends: Vec<_> = (0..=messages().len())
        .map(|count| written(kind, &messages()[..count]).len() - heartbeat_len)
        .collect();
    (0..intact.len()).flat_map(|at| [1, 0x40, 0xff].map(|flip| (at, flip))).map(move |(at, flip)| {
        let mut bytes = intact.clone();
        bytes[at] ^= flip;
        let frame = ends.partition_point(|&end| end <= at);
        let start = ends[..frame].last().copied().unwrap_or(0);
        Corrupted { bytes: bytes.into(), at, frame, at_in_frame: at - start }
    })
}

/// Frames have no checksum, so the corrupted frame itself may decode to a different message.
#[test]
fn frames_before_a_corrupted_byte_are_delivered_intact() {
    let sent = with_heartbeats(messages());
    for kind in Kind::ALL {
        for Corrupted { bytes, at, frame, .. } in corrupted_streams(kind) {
            let (decoded, _) = read(kind, [bytes]);
            assert_eq!(decoded.get(..frame), Some(&sent[..frame]), "{kind:?}, byte {at}");
        }
    }
}

/// An append stream has no such property, because each of its frames continues from the previous frame.
#[test]
fn a_corrupted_message_breaks_the_stream_or_spares_later_frames() {
    let sent = with_heartbeats(messages());
    // A corrupted length, in the first eight bytes, moves the boundaries of all later frames.
    let streams = corrupted_streams(Kind::Message).filter(|stream| stream.at_in_frame >= 8);
    let mut broken_streams = 0;
    for Corrupted { bytes, at, frame, .. } in streams {
        let (decoded, broken) = read(Kind::Message, [bytes]);
        if let Some(broken) = broken {
            assert_eq!(broken, Broken::Frame(DecodeError::Malformed), "byte {at}");
            assert_eq!(decoded, sent[..frame], "byte {at}");
            broken_streams += 1;
        } else {
            assert_eq!(decoded.get(frame + 1..), Some(&sent[frame + 1..]), "byte {at}");
        }
    }
    assert!(broken_streams > 0, "no corrupted message broke the stream");
}

#[test]
fn too_large_lengths_break_the_stream() {
    let huge = u64::MAX.to_be_bytes();
    let too_long = |kind, bytes: Vec<u8>| matches!(read(kind, [bytes.into()]), (_, Some(Broken::TooLong(_))));
    assert!(too_long(Kind::Message, huge.to_vec()));
    assert!(too_long(Kind::Message, (MAX_FRAME + 1).to_be_bytes().to_vec()));
    assert!(too_long(Kind::Append, [&[2], &huge[..]].concat()));
    assert!(too_long(Kind::Append, [&[1], &huge[..]].concat()), "entries");
    let one_entry = [&[1], &1u64.to_be_bytes()[..], &huge[..]].concat();
    assert!(too_long(Kind::Append, one_entry), "an entry");
    assert_eq!(read(Kind::Append, [Bytes::from_static(b"\x03")]).1, Some(Broken::Type(3)));
}

#[test]
fn too_large_indexes_break_the_stream() {
    let at = |index: u64, commit: u64| {
        let mut encoder = AppendEncoder::default();
        let mut out = BytesMut::new();
        encoder.put(&mut out, &append(5, (5, index), &[], b"", 0));
        encoder.put(&mut out, &append(5, (5, index), &[5], b"", commit));
        read(Kind::Append, [out.freeze()])
    };
    assert_eq!(at(7, 7).1, None);
    let without_bound = Broken::Frame(DecodeError::Senseless("an index or term is out of range"));
    assert_eq!(at(7, 1 << 63).1, Some(without_bound));
    assert!(at(u64::MAX - 2, 7).1.is_some());
}

#[test]
fn entries_without_a_predecessor_break_the_stream() {
    let mut encoder = AppendEncoder::default();
    let mut out = BytesMut::new();
    for message in messages() {
        encoder.put(&mut out, &message);
    }
    let first = out.split_to(9 + out[8] as usize).freeze();
    assert_eq!(read(Kind::Append, [first.clone()]).0.len(), 1);
    let lost = |bytes: Bytes| matches!(read(Kind::Append, [bytes]), (received, Some(Broken::Frame(_))) if received.is_empty());
    assert!(lost(out.clone().freeze()), "its begin was never seen");
    // The entry is known, but a frame is missing.
    let second = 1 + 8 + 3 * 16 + 8 + 8;
    let gap = [first, out.split_off(second).freeze()].concat();
    assert!(read(Kind::Append, [gap.into()]).1.is_some());
}

#[test]
fn a_message_of_unknown_type_does_not_break_the_stream() {
    let mut bytes = Vec::new();
    // An unknown type between two heartbeats.
    for message in [&[8, 8][..], &[8, 99, 16, 2, 24, 1, 32, 5], &[8, 8]] {
        bytes.extend_from_slice(&(message.len() as u64).to_be_bytes());
        bytes.extend_from_slice(message);
    }
    let wanted =
        vec![Received::Heartbeat, Received::Refused(DecodeError::MessageType(99)), Received::Heartbeat];
    assert_eq!(read(Kind::Message, [Bytes::from(bytes)]), (wanted, None));
}

/// `raft::codec` beside the reader that prost makes of etcd's `raft.proto`.
#[test]
fn both_decoders_of_raftpb_agree() {
    let vote = VoteRequest { last_index: Index(9), last_term: Term(4), transfer: true };
    let rejection = Some(Rejection { hint: Index(6), hint_term: Term(3) });
    let bodies = [
        Body::Vote(vote),
        Body::VoteResponse(VoteReply { reject: true, commit: Index(7), commit_term: Term(4) }),
        Body::AppendResponse { index: Index(300), reject: rejection },
        Body::ReadIndexResponse { index: Index(6), context: b"context".as_slice().into() },
    ];
    let others = bodies.map(|body| Message { to: NodeId(2), from: NodeId(1), term: Term(5), body });
    for message in messages().into_iter().chain([heartbeat()]).chain(others) {
        let theirs = raftpb::Message::decode(&message.encode()[..]).unwrap();
        assert_eq!((theirs.to(), theirs.from(), theirs.term()), (2, 1, message.term.0));
        assert_eq!(theirs.r#type().as_str_name(), message.body.name());
        assert_eq!(Message::decode(&theirs.encode_to_vec()), Ok(message));
    }
}
