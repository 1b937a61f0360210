//! Messages as bytes. A field that is zero is omitted, except for the type, the receiver, the sender and the
//! term. etcd reads a zero field whether it is written or omitted, and its versions differ in which they do.
//! The literals in this file are the field numbers of `raftpb.Message`, which [`RawMessage::read`] lists by
//! name, and the values of `raftpb.MessageType`, which [`type_number`] lists.
//!
//! A [`Head`] is a small buffer of encoded fields. Its method `number` always adds a field, `some` adds a
//! field unless the value is zero, and `length` adds only the tag and the length of a field of bytes.

use super::state::bounded;
use super::{DecodeError, Fields, Head, Value, entry_head};
use crate::message::{Body, Context, Message, Rejection, VoteReply, VoteRequest};
use crate::types::{Entry, Index, NodeId, Snapshot, Term};

/// The context of a vote request in a transfer of leadership.
const CAMPAIGN_TRANSFER: &[u8] = b"CampaignTransfer";

/// The longest context of a read or a heartbeat, in bytes. It is limited because each context is kept until
/// its response is sent.
pub(super) const CONTEXT_BYTES: usize = 1024;

/// The number of `MsgHeartbeat`.
const HEARTBEAT: u64 = 8;

impl Message {
    /// Encodes the message as `raftpb.Message`.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        write_message(self, |piece| out.extend_from_slice(piece));
        out
    }

    /// Decodes a `raftpb.Message`.
    ///
    /// # Errors
    /// If the bytes are not a message, or if no correct member sends such a message.
    pub fn decode(bytes: &[u8]) -> Result<Message, DecodeError> {
        RawMessage::read(bytes)?.into_message()
    }
}

/// Passes the bytes of a message to `put`, piece by piece and in order. The payload of each entry is a piece
/// of its own.
pub fn write_message(message: &Message, mut put: impl FnMut(&[u8])) {
    let mut head = Head::default();
    head.number(1, type_number(&message.body));
    head.number(2, message.to.0);
    head.number(3, message.from.0);
    head.number(4, message.term.0);
    match &message.body {
        Body::Propose { entries } => {
            put(&head);
            put_entries(&mut put, entries);
        }
        Body::Append { prev_index, prev_term, entries, commit } => {
            head.some(5, prev_term.0);
            head.some(6, prev_index.0);
            put(&head);
            put_entries(&mut put, entries);
            let mut end = Head::default();
            end.some(8, commit.0);
            put(&end);
        }
        Body::AppendResponse { index, reject } => {
            head.some(5, reject.map_or(0, |rejection| rejection.hint_term.0));
            head.some(6, index.0);
            if let Some(rejection) = reject {
                head.number(10, 1);
                head.some(11, rejection.hint.0);
            }
            put(&head);
        }
        Body::Vote(request) | Body::PreVote(request) => {
            head.some(5, request.last_term.0);
            head.some(6, request.last_index.0);
            put(&head);
            put_unless_empty(&mut put, 12, if request.transfer { CAMPAIGN_TRANSFER } else { &[] });
        }
        Body::VoteResponse(reply) | Body::PreVoteResponse(reply) => {
            head.some(5, reply.commit_term.0);
            head.some(6, reply.commit.0);
            head.some(10, u64::from(reply.reject));
            put(&head);
        }
        Body::Snapshot(snapshot) => {
            put(&head);
            put_unless_empty(&mut put, 9, &snapshot.encode());
        }
        Body::Heartbeat { commit, context } => {
            head.some(8, commit.0);
            put(&head);
            put_unless_empty(&mut put, 12, context);
        }
        Body::HeartbeatResponse { context } => {
            put(&head);
            put_unless_empty(&mut put, 12, context);
        }
        Body::TransferLeader | Body::TimeoutNow => put(&head),
        Body::ReadIndex { context } => {
            put(&head);
            put_context_entry(&mut put, context);
        }
        Body::ReadIndexResponse { index, context } => {
            head.some(6, index.0);
            put(&head);
            put_context_entry(&mut put, context);
        }
    }
}

fn type_number(body: &Body) -> u64 {
    match body {
        Body::Propose { .. } => 2,
        Body::Append { .. } => 3,
        Body::AppendResponse { .. } => 4,
        Body::Vote(_) => 5,
        Body::VoteResponse(_) => 6,
        Body::Snapshot(_) => 7,
        Body::Heartbeat { .. } => HEARTBEAT,
        Body::HeartbeatResponse { .. } => 9,
        Body::TransferLeader => 13,
        Body::TimeoutNow => 14,
        Body::ReadIndex { .. } => 15,
        Body::ReadIndexResponse { .. } => 16,
        Body::PreVote(_) => 17,
        Body::PreVoteResponse(_) => 18,
    }
}

fn put_entries(put: &mut impl FnMut(&[u8]), entries: &[Entry]) {
    for entry in entries {
        put_entry_field(put, &entry_head(entry), &entry.data);
    }
}

/// Writes the context of a read request or its response, which travels as the data (field 4 of
/// `raftpb.Entry`) of the message's only entry.
fn put_context_entry(put: &mut impl FnMut(&[u8]), context: &[u8]) {
    let mut entry = Head::default();
    entry.length(4, context.len());
    put_entry_field(put, &entry, context);
}

/// Writes an entry, given as its head and its payload.
fn put_entry_field(put: &mut impl FnMut(&[u8]), head: &Head, payload: &[u8]) {
    let mut all = Head::default();
    all.length(7, head.len() + payload.len());
    all.append(head);
    put(&all);
    put(payload);
}

fn put_unless_empty(put: &mut impl FnMut(&[u8]), field: u8, bytes: &[u8]) {
    if !bytes.is_empty() {
        let mut head = Head::default();
        head.length(field, bytes.len());
        put(&head);
        put(bytes);
    }
}

/// The fields of a message as they were received.
#[derive(Default)]
struct RawMessage<'a> {
    kind: u64,
    to: u64,
    from: u64,
    term: u64,
    log_term: u64,
    index: u64,
    entries: Vec<Entry>,
    commit: u64,
    /// Only read for `MsgSnap`: etcd 3.5 writes an empty one into every message.
    snapshot: Option<&'a [u8]>,
    reject: bool,
    reject_hint: u64,
    context: &'a [u8],
}

impl<'a> RawMessage<'a> {
    fn read(bytes: &'a [u8]) -> Result<RawMessage<'a>, DecodeError> {
        let mut raw = RawMessage::default();
        for field in Fields(bytes) {
            match field? {
                (1, Value::Number(number)) => raw.kind = number,
                (2, Value::Number(number)) => raw.to = number,
                (3, Value::Number(number)) => raw.from = number,
                (4, Value::Number(number)) => raw.term = number,
                (5, Value::Number(number)) => raw.log_term = number,
                (6, Value::Number(number)) => raw.index = number,
                (7, Value::Bytes(bytes)) => raw.entries.push(Entry::decode(bytes)?),
                (8, Value::Number(number)) => raw.commit = number,
                (9, Value::Bytes(bytes)) => raw.snapshot = Some(bytes),
                (10, Value::Number(number)) => raw.reject = number != 0,
                (11, Value::Number(number)) => raw.reject_hint = number,
                (12, Value::Bytes(bytes)) => raw.context = bytes,
                (1..=12, _) => return Err(DecodeError::Malformed),
                // Fields of later versions, and fields that etcd only uses within one member.
                _ => {}
            }
        }
        Ok(raw)
    }

    /// Validates the fields, and converts them to a [`Message`].
    fn into_message(self) -> Result<Message, DecodeError> {
        // etcd sends such a heartbeat to keep an idle stream open.
        if (self.kind, self.to, self.from) == (HEARTBEAT, 0, 0) {
            return Err(DecodeError::Idle);
        }
        // `bounded` refuses an index or a term that is implausibly large.
        for number in [self.term, self.log_term, self.index, self.commit, self.reject_hint] {
            bounded(number)?;
        }
        if self.to == 0 || self.from == 0 {
            return Err(DecodeError::Senseless("the sender or receiver ID is 0"));
        }
        if self.context.len() > CONTEXT_BYTES {
            return Err(DecodeError::Senseless("the context is too long"));
        }
        let to = NodeId(self.to);
        let from = NodeId(self.from);
        let term = Term(self.term);
        let body = self.body()?;
        // Proposals and read requests are valid in any term.
        let is_valid_in_any_term = matches!(body, Body::Propose { .. } | Body::ReadIndex { .. });
        if !is_valid_in_any_term && term == Term(0) {
            return Err(DecodeError::Senseless("the term is missing"));
        }
        Ok(Message { to, from, term: if is_valid_in_any_term { Term(0) } else { term }, body })
    }

    fn body(self) -> Result<Body, DecodeError> {
        let index = Index(self.index);
        let log_term = Term(self.log_term);
        let commit = Index(self.commit);
        let transfer = self.context == CAMPAIGN_TRANSFER;
        let request = VoteRequest { last_index: index, last_term: log_term, transfer };
        let reply = VoteReply { reject: self.reject, commit: index, commit_term: log_term };
        let rejection = Rejection { hint: Index(self.reject_hint), hint_term: log_term };
        Ok(match self.kind {
            2 if self.entries.is_empty() => return Err(DecodeError::Senseless("a proposal has no entries")),
            2 => Body::Propose { entries: self.entries },
            3 => {
                check_append(Term(self.term), (index, log_term), &self.entries)?;
                Body::Append { prev_index: index, prev_term: log_term, entries: self.entries, commit }
            }
            4 => Body::AppendResponse { index, reject: self.reject.then_some(rejection) },
            5 => Body::Vote(request),
            6 => Body::VoteResponse(reply),
            7 => Body::Snapshot(read_snapshot(self.snapshot)?),
            HEARTBEAT => Body::Heartbeat { commit, context: self.context.into() },
            9 => Body::HeartbeatResponse { context: self.context.into() },
            13 => Body::TransferLeader,
            14 => Body::TimeoutNow,
            15 => Body::ReadIndex { context: context_of(self.entries)? },
            16 => Body::ReadIndexResponse { index, context: context_of(self.entries)? },
            17 => Body::PreVote(request),
            18 => Body::PreVoteResponse(reply),
            other => return Err(DecodeError::MessageType(other)),
        })
    }
}

/// Entries must follow each other without gaps, and their terms must not go back nor pass the leader's.
fn check_append(term: Term, before: (Index, Term), entries: &[Entry]) -> Result<(), DecodeError> {
    let (mut last_index, mut last_term) = before;
    for entry in entries {
        last_index = last_index.next();
        if entry.index != last_index {
            return Err(DecodeError::Senseless("the entries are not consecutive"));
        }
        if entry.term < last_term || entry.term == Term(0) {
            return Err(DecodeError::Senseless("the terms of the entries decrease"));
        }
        last_term = entry.term;
    }
    if last_term > term {
        return Err(DecodeError::Senseless("an entry has a higher term than the message"));
    }
    Ok(())
}

fn context_of(entries: Vec<Entry>) -> Result<Context, DecodeError> {
    match <[Entry; 1]>::try_from(entries) {
        Ok([entry]) if entry.data.len() <= CONTEXT_BYTES => Ok(entry.data),
        _ => Err(DecodeError::Senseless("a read request lacks a single valid context")),
    }
}

fn read_snapshot(bytes: Option<&[u8]>) -> Result<Snapshot, DecodeError> {
    let snapshot =
        Snapshot::decode(bytes.ok_or(DecodeError::Senseless("a snapshot message has no snapshot"))?)?;
    let meta = &snapshot.meta;
    if meta.index == Index(0) || meta.term == Term(0) {
        return Err(DecodeError::Senseless("a snapshot has index 0 or term 0"));
    }
    if meta.conf_state.voters.is_empty() {
        return Err(DecodeError::Senseless("a snapshot has no voters"));
    }
    Ok(snapshot)
}
