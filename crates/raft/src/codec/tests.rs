#![allow(clippy::unwrap_used)]

use super::message::CONTEXT_BYTES;
use super::*;
use crate::membership::{ConfChange, ConfChangeV2};
use crate::message::{Body, Message, Rejection, VoteReply, VoteRequest};
use crate::types::{
    ConfState, Entry, EntryKind, HardState, Index, NUMBER_LIMIT, NodeId, Snapshot, SnapshotMeta, Term,
};
use std::sync::Arc;

fn entry(term: u64, index: u64, kind: EntryKind, data: &[u8]) -> Entry {
    Entry { term: Term(term), index: Index(index), kind, data: data.into() }
}

fn message(term: u64, body: Body) -> Message {
    Message { to: NodeId(2), from: NodeId(1), term: Term(term), body }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(" ")
}

fn unhex(text: &str) -> Vec<u8> {
    text.split_whitespace().map(|byte| u8::from_str_radix(byte, 16).unwrap()).collect()
}

/// Every kind of message and the bytes that it is on the wire.
fn table() -> Vec<(Message, &'static str)> {
    let context: Arc<[u8]> = b"ctx".as_slice().into();
    let request = VoteRequest { last_index: Index(9), last_term: Term(4), transfer: true };
    let reply = VoteReply { reject: true, commit: Index(7), commit_term: Term(4) };
    let conf_state = ConfState {
        voters: vec![NodeId(1), NodeId(2)],
        learners: vec![NodeId(3)],
        voters_outgoing: vec![NodeId(1)],
        learners_next: vec![NodeId(4)],
        auto_leave: true,
    };
    let meta = SnapshotMeta { conf_state, index: Index(6), term: Term(3) };
    let entries = [
        entry(4, 8, EntryKind::Normal, b"put"),
        entry(5, 9, EntryKind::Normal, b""),
        entry(5, 300, EntryKind::ConfChange, b"cc"),
    ];
    vec![
        (
            message(0, Body::Propose { entries: vec![entry(0, 0, EntryKind::ConfChangeV2, b"x")] }),
            "08 02 10 02 18 01 20 00 3a 09 08 02 10 00 18 00 22 01 78",
        ),
        (
            message(0, Body::Propose { entries: vec![entry(0, 0, EntryKind::Unknown(127), b"x")] }),
            "08 02 10 02 18 01 20 00 3a 09 08 7f 10 00 18 00 22 01 78",
        ),
        (
            message(
                5,
                Body::Append {
                    prev_index: Index(7),
                    prev_term: Term(4),
                    entries: entries[..2].to_vec(),
                    commit: Index(6),
                },
            ),
            "08 03 10 02 18 01 20 05 28 04 30 07 3a 0b 08 00 10 04 18 08 22 03 70 75 74 \
             3a 06 08 00 10 05 18 09 40 06",
        ),
        (
            message(5, Body::AppendResponse { index: Index(200), reject: None }),
            "08 04 10 02 18 01 20 05 30 c8 01",
        ),
        (
            message(
                5,
                Body::AppendResponse {
                    index: Index(9),
                    reject: Some(Rejection { hint: Index(6), hint_term: Term(3) }),
                },
            ),
            "08 04 10 02 18 01 20 05 28 03 30 09 50 01 58 06",
        ),
        (
            message(5, Body::Vote(request)),
            "08 05 10 02 18 01 20 05 28 04 30 09 62 10 43 61 6d 70 61 69 67 6e 54 72 61 6e 73 66 65 72",
        ),
        (message(5, Body::VoteResponse(reply)), "08 06 10 02 18 01 20 05 28 04 30 07 50 01"),
        (
            message(5, Body::Snapshot(Snapshot { meta, data: b"m".as_slice().into() })),
            "08 07 10 02 18 01 20 05 4a 17 0a 01 6d 12 12 0a 0c 08 01 08 02 10 03 18 01 20 04 28 01 \
             10 06 18 03",
        ),
        (
            message(5, Body::Heartbeat { commit: Index(6), context: Arc::clone(&context) }),
            "08 08 10 02 18 01 20 05 40 06 62 03 63 74 78",
        ),
        (
            message(5, Body::HeartbeatResponse { context: Arc::clone(&context) }),
            "08 09 10 02 18 01 20 05 62 03 63 74 78",
        ),
        (message(5, Body::TransferLeader), "08 0d 10 02 18 01 20 05"),
        (message(5, Body::TimeoutNow), "08 0e 10 02 18 01 20 05"),
        (
            message(0, Body::ReadIndex { context: Arc::clone(&context) }),
            "08 0f 10 02 18 01 20 00 3a 05 22 03 63 74 78",
        ),
        (
            message(5, Body::ReadIndexResponse { index: Index(6), context }),
            "08 10 10 02 18 01 20 05 30 06 3a 05 22 03 63 74 78",
        ),
        (
            message(5, Body::PreVote(VoteRequest { transfer: false, ..request })),
            "08 11 10 02 18 01 20 05 28 04 30 09",
        ),
        (message(5, Body::PreVoteResponse(VoteReply::default())), "08 12 10 02 18 01 20 05"),
    ]
}

#[test]
fn every_message_has_these_bytes_and_is_decoded_from_them() {
    for (message, wanted) in table() {
        let bytes = message.encode();
        assert_eq!(hex(&bytes), hex(&unhex(wanted)), "{}", message.body.name());
        assert_eq!(Message::decode(&bytes), Ok(message));
    }
}

/// etcd 3.5 writes every field of a message but bytes that are nil, and a snapshot even if there is none.
#[test]
fn messages_of_all_etcd_versions_are_decoded() {
    let none = "4a 0a 12 08 0a 02 28 00 10 00 18 00 50 00 58 00";
    let read = |text: String| Message::decode(&unhex(&text));
    let idle = read(format!("08 08 10 00 18 00 20 00 28 00 30 00 40 00 {none}"));
    assert_eq!(idle, Err(DecodeError::Idle));
    let heartbeat = read(format!("08 08 10 02 18 01 20 05 28 00 30 00 40 06 {none} 62 00"));
    let context = Arc::from([]);
    assert_eq!(heartbeat, Ok(message(5, Body::Heartbeat { commit: Index(6), context })));
    let append =
        read(format!("08 03 10 02 18 01 20 05 28 05 30 07 3a 09 08 00 10 05 18 08 22 01 78 40 06 {none}"));
    let entries = vec![entry(5, 8, EntryKind::Normal, b"x")];
    let prev_index = Index(7);
    let prev_term = Term(5);
    let commit = Index(6);
    assert_eq!(append, Ok(message(5, Body::Append { prev_index, prev_term, entries, commit })));
    // 3.6 and later have fields of their own for writes to their log.
    let grant = read(format!("08 12 10 02 18 01 20 05 28 00 30 00 40 00 {none} 68 00 72 00"));
    assert_eq!(grant, Ok(message(5, Body::PreVoteResponse(VoteReply::default()))));
}

/// Records of etcd's log, as decoded by `protoc`.
#[test]
fn every_record_has_these_bytes_and_is_decoded_from_them() {
    let put = entry(2, 300, EntryKind::Normal, b"put");
    assert_eq!(hex(&put.encode()), "08 00 10 02 18 ac 02 22 03 70 75 74");
    assert_eq!(Entry::decode(&put.encode()), Ok(put.clone()));
    assert_eq!(entry_place(&put.encode()), Ok((Term(2), Index(300))));
    // Empty bytes that are not nil.
    assert_eq!(Entry::decode(&unhex("08 00 10 02 18 05 22 00")), Ok(entry(2, 5, EntryKind::Normal, b"")));
    let state = HardState { term: Term(2), vote: Some(NodeId(1)), commit: Index(7) };
    assert_eq!(hex(&state.encode()), "08 02 10 01 18 07");
    assert_eq!(HardState::decode(&state.encode()), Ok(state));
    let undecided = HardState { vote: None, ..state };
    assert_eq!(HardState::decode(&undecided.encode()), Ok(undecided));
    let learners = vec![NodeId(300)];
    let conf_state = ConfState { learners, auto_leave: false, ..ConfState::of([1, 2].map(NodeId)) };
    let meta = SnapshotMeta { conf_state, index: Index(6), term: Term(3) };
    assert_eq!(hex(&meta.encode()), "0a 09 08 01 08 02 10 ac 02 28 00 10 06 18 03");
    assert_eq!(SnapshotMeta::decode(&meta.encode()), Ok(meta.clone()));
    let packed = ConfState::decode(&unhex("0a 02 01 02 12 02 ac 02"));
    assert_eq!(packed, Ok(meta.conf_state.clone()));
    let snapshot = Snapshot { meta, data: b"m".as_slice().into() };
    assert_eq!(hex(&snapshot.encode()), "0a 01 6d 12 0f 0a 09 08 01 08 02 10 ac 02 28 00 10 06 18 03");
    assert_eq!(Snapshot::decode(&snapshot.encode()), Ok(snapshot));
}

/// A member that ignored an unknown field would store another entry than the others.
#[test]
fn entries_with_unknown_fields_are_refused() {
    let with = |mut bytes: Vec<u8>| {
        put_number(&mut bytes, 15, 1);
        bytes
    };
    assert_eq!(
        Entry::decode(&with(entry(1, 1, EntryKind::Normal, b"").encode())),
        Err(DecodeError::Malformed)
    );
    assert_eq!(HardState::decode(&with(HardState::default().encode().to_vec())), Err(DecodeError::Malformed));
    assert_eq!(SnapshotMeta::decode(&with(SnapshotMeta::default().encode())), Err(DecodeError::Malformed));
    assert_eq!(ConfState::decode(&with(ConfState::default().encode())), Err(DecodeError::Malformed));
    let senseless = Err(DecodeError::Senseless("an index or term is out of range"));
    assert_eq!(Entry::decode(&entry(NUMBER_LIMIT, 1, EntryKind::Normal, b"").encode()), senseless);
    // Of a later version; it goes through the log like any other.
    assert!(Entry::decode(&entry(1, 1, EntryKind::Unknown(127), b"").encode()).is_ok());
}

/// A message whose fields are given one by one.
struct Raw(Vec<u8>);

impl Raw {
    fn new(kind: u64) -> Raw {
        Raw(Vec::new()).number(1, kind).number(2, 2).number(3, 1).number(4, 5)
    }

    /// The last one counts.
    fn number(mut self, field: u8, value: u64) -> Raw {
        put_number(&mut self.0, field, value);
        self
    }

    fn bytes(mut self, field: u8, bytes: &[u8]) -> Raw {
        put_bytes(&mut self.0, field, bytes);
        self
    }

    fn entry(self, term: u64, index: u64) -> Raw {
        self.bytes(7, &entry(term, index, EntryKind::Normal, b"").encode())
    }

    fn read(&self) -> Result<Message, DecodeError> {
        Message::decode(&self.0)
    }
}

#[test]
fn contradictory_messages_are_refused() {
    const APPEND: u64 = 3;
    let append = || Raw::new(APPEND).number(6, 7).number(5, 4);
    assert!(append().entry(4, 8).entry(5, 9).read().is_ok());
    let snapshot = |index, voters: &[u64]| {
        let conf_state = ConfState::of(voters.iter().copied().map(NodeId));
        let meta = SnapshotMeta { conf_state, index: Index(index), term: Term(1) };
        Raw::new(7).bytes(9, &Snapshot { meta, data: Arc::default() }.encode())
    };
    assert!(snapshot(1, &[1]).read().is_ok());
    let mut no_kind = Vec::new();
    put_number(&mut no_kind, 1, 128);
    let senseless = [
        ("nobody to have it", append().number(2, 0)),
        ("nobody who sent it", append().number(3, 0)),
        ("no term", append().number(4, 0)),
        ("a term without bound", append().number(4, u64::MAX)),
        ("a commit index without bound", append().number(8, NUMBER_LIMIT)),
        ("a hint without bound", Raw::new(4).number(11, u64::MAX)),
        ("a context without bound", Raw::new(8).bytes(12, &[0; CONTEXT_BYTES + 1])),
        ("a gap before the entries", append().entry(4, 9)),
        ("a gap between them", append().entry(4, 8).entry(4, 10)),
        ("terms that go back", append().entry(5, 8).entry(4, 9)),
        ("a term below the one before", append().entry(3, 8)),
        ("a term to come", append().entry(6, 8)),
        ("an entry without a term", append().entry(0, 8)),
        ("an entry of no kind", append().bytes(7, &no_kind)),
        ("a proposal of nothing", Raw::new(2)),
        ("a read without a context", Raw::new(15)),
        ("a snapshot without one", Raw::new(7)),
        ("a snapshot of nothing", snapshot(0, &[1])),
        ("a snapshot without members", snapshot(1, &[])),
        ("a snapshot at an index without bound", snapshot(u64::MAX, &[1])),
    ];
    for (what, raw) in senseless {
        assert!(matches!(raw.read(), Err(DecodeError::Senseless(_))), "{what}: {:?}", raw.read());
    }
    for kind in [0, 1, 10, 11, 12, 19, 20, 21, 22, 23, 24, u64::MAX] {
        assert_eq!(Raw::new(kind).read(), Err(DecodeError::MessageType(kind)));
    }
}

#[test]
fn invalid_bytes_are_refused_without_a_panic() {
    for (message, _) in table() {
        let bytes = message.encode();
        for at in 0..bytes.len() {
            let _ = Message::decode(&bytes[..at]);
            for flip in [1, 0x80, 0xff] {
                let mut damaged = bytes.clone();
                damaged[at] ^= flip;
                let _ = (Message::decode(&damaged), Entry::decode(&damaged), Snapshot::decode(&damaged));
                let _ = (HardState::decode(&damaged), ConfChange::decode(&damaged));
                let _ = ConfChangeV2::decode(EntryKind::ConfChangeV2, &damaged);
            }
        }
    }
    assert_eq!(Message::decode(b"\xff"), Err(DecodeError::Malformed));
    assert_eq!(Fields(&[0xff; 10]).varint(), Err(DecodeError::Malformed));
}

/// Numbers of all lengths, from a seed.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }

    /// Small and large numbers are equally likely.
    fn number(&mut self) -> u64 {
        let high = self.below(1 << 31);
        let low = self.below(1 << 31);
        (high << 31 | low) >> self.below(62)
    }

    fn bytes(&mut self) -> Arc<[u8]> {
        let length = [0, 1, 3, 127, 128, 300][self.below(6) as usize];
        (0..length).map(|_| self.below(256) as u8).collect()
    }

    fn body(&mut self, term: u64) -> Body {
        let request = VoteRequest {
            last_index: Index(self.number()),
            last_term: Term(self.number()),
            transfer: self.below(2) == 0,
        };
        let reply = VoteReply {
            reject: self.below(2) == 0,
            commit: Index(self.number()),
            commit_term: Term(self.number()),
        };
        match self.below(13) {
            0 => Body::Vote(request),
            1 => Body::PreVote(request),
            2 => Body::VoteResponse(reply),
            3 => Body::PreVoteResponse(reply),
            4 => Body::AppendResponse {
                index: Index(self.number()),
                reject: (self.below(2) == 0)
                    .then(|| Rejection { hint: Index(self.number()), hint_term: Term(self.number()) }),
            },
            5 => Body::Heartbeat { commit: Index(self.number()), context: self.bytes() },
            6 => Body::HeartbeatResponse { context: self.bytes() },
            7 => Body::TransferLeader,
            8 => Body::TimeoutNow,
            9 => Body::ReadIndex { context: self.bytes() },
            10 => Body::ReadIndexResponse { index: Index(self.number()), context: self.bytes() },
            11 => {
                let entries = (0..=self.below(5)).map(|_| {
                    let kind = [EntryKind::Normal, EntryKind::ConfChange, EntryKind::ConfChangeV2];
                    Entry {
                        kind: kind[self.below(3) as usize],
                        ..entry(0, 0, EntryKind::Normal, &self.bytes())
                    }
                });
                Body::Propose { entries: entries.collect() }
            }
            _ => {
                let prev_index = self.number();
                let prev_term = self.below(term);
                let mut last = prev_term.max(1);
                let entries = (1..=self.below(5)).map(|at| {
                    last += self.below(term - last + 1);
                    entry(last, prev_index + at, EntryKind::Normal, &self.bytes())
                });
                Body::Append {
                    entries: entries.collect(),
                    prev_index: Index(prev_index),
                    prev_term: Term(prev_term),
                    commit: Index(self.number()),
                }
            }
        }
    }
}

#[test]
fn random_messages_are_decoded_as_encoded() {
    let mut rng = Rng(1);
    for _ in 0..20_000 {
        let term = rng.number().max(1);
        let body = rng.body(term);
        let outside_terms = matches!(body, Body::Propose { .. } | Body::ReadIndex { .. });
        let to = NodeId(rng.number().max(1));
        let from = NodeId(u64::MAX - rng.number());
        let message = Message { to, from, term: Term(if outside_terms { 0 } else { term }), body };
        assert_eq!(Message::decode(&message.encode()), Ok(message));
    }
}
