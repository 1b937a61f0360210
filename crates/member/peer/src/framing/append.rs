//! The frames of etcd's `msgappv2` streams. In steady replication, each append begins where the previous one
//! has ended, in the same term, so its frame omits the term and the previous index.
//!
//! | frame | bytes |
//! |---|---|
//! | heartbeat | `00` |
//! | an append that continues the previous one | `01`, count, for each its length and a `raftpb.Entry`, commit index |
//! | any append | `02`, length, a `raftpb.Message` |
//!
//! Numbers are eight bytes, big-endian. Both sides keep the position (term, index) where the last append
//! ended. A frame `02` sets the position, and a frame `01` advances it.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use raft::codec::{DecodeError, entry_head};
use raft::{Body, Entry, Index, Message, NUMBER_LIMIT, NodeId, Term};

use super::{Broken, MAX_FRAME, Received, Scan, number_at};

const HEARTBEAT: u8 = 0;
const ENTRIES: u8 = 1;
const APPEND: u8 = 2;

/// The most entries for which memory is allocated before they are decoded.
const MAX_PREALLOCATED_ENTRIES: usize = 4096;

pub(super) fn put_heartbeat(out: &mut BytesMut) {
    out.put_u8(HEARTBEAT);
}

/// The sender's side.
#[derive(Default)]
pub(crate) struct AppendEncoder {
    term: Term,
    index: Index,
}

impl AppendEncoder {
    /// Encodes an append: as a `01` frame if it continues the previous one, and otherwise as a `02` frame.
    /// Other messages do not belong on this stream, but would get a `02` frame too.
    pub(crate) fn put(&mut self, out: &mut BytesMut, message: &Message) {
        match &message.body {
            Body::Append { prev_index, prev_term, entries, commit }
                if *prev_index == self.index && *prev_term == self.term && self.term == message.term =>
            {
                out.put_u8(ENTRIES);
                out.put_u64(entries.len() as u64);
                for entry in entries {
                    // The encoded fields of the entry, up to its data.
                    let head = entry_head(entry);
                    out.put_u64((head.len() + entry.data.len()) as u64);
                    out.put_slice(&head);
                    out.put_slice(&entry.data);
                }
                out.put_u64(commit.0);
                self.index = Index(self.index.0 + entries.len() as u64);
            }
            _ => {
                out.put_u8(APPEND);
                super::put_framed(out, message);
                (self.term, self.index) = end(message);
            }
        }
    }
}

/// The term and index where an append ends.
fn end(message: &Message) -> (Term, Index) {
    let index = match &message.body {
        Body::Append { prev_index, entries, .. } => entries.last().map_or(*prev_index, |last| last.index),
        _ => Index(0),
    };
    (message.term, index)
}

/// The receiver's side.
pub(crate) struct AppendDecoder {
    local: NodeId,
    remote: NodeId,
    term: Term,
    index: Index,
    /// Where the scan of an incomplete `01` frame resumes: the number of entries left, and the offset of the
    /// next one.
    scan_position: Option<(u64, usize)>,
}

impl AppendDecoder {
    pub(crate) fn new(local: u64, remote: u64) -> AppendDecoder {
        AppendDecoder {
            local: NodeId(local),
            remote: NodeId(remote),
            term: Term(0),
            index: Index(0),
            scan_position: None,
        }
    }

    /// Finds the length of the first frame in `bytes`, or how many bytes are needed to continue. A frame's
    /// type and its first number occupy 9 bytes.
    pub(crate) fn scan(&mut self, bytes: &[u8]) -> Result<Scan, Broken> {
        let Some(&kind) = bytes.first() else { return Ok(Scan::Need(1)) };
        let end = match kind {
            HEARTBEAT => 1,
            ENTRIES => return self.scan_entries(bytes),
            APPEND => {
                let Some(length) = number_at(bytes, 1) else { return Ok(Scan::Need(9)) };
                if length > MAX_FRAME {
                    return Err(Broken::TooLong(length));
                }
                9 + length as usize
            }
            other => return Err(Broken::Type(other)),
        };
        Ok(if bytes.len() >= end { Scan::Whole(end) } else { Scan::Need(end) })
    }

    /// As [`Self::scan`], for a `01` frame, whose length is known only after the lengths of all its entries.
    fn scan_entries(&mut self, bytes: &[u8]) -> Result<Scan, Broken> {
        let (mut left, mut at) = match self.scan_position.take() {
            Some(scan_position) => scan_position,
            None => {
                let Some(count) = number_at(bytes, 1) else { return Ok(Scan::Need(9)) };
                // Each entry occupies at least eight bytes, for its length.
                if count > MAX_FRAME / 8 {
                    return Err(Broken::TooLong(count.saturating_mul(8)));
                }
                (count, 9)
            }
        };
        while left > 0 {
            let Some(length) = number_at(bytes, at) else {
                self.scan_position = Some((left, at));
                return Ok(Scan::Need(at + 8));
            };
            let end = (at as u64 + 8).saturating_add(length);
            if end > MAX_FRAME {
                return Err(Broken::TooLong(end));
            }
            at = end as usize;
            left -= 1;
        }
        let end = at + 8;
        if bytes.len() < end {
            self.scan_position = Some((0, at));
            return Ok(Scan::Need(end));
        }
        Ok(Scan::Whole(end))
    }

    /// Decodes a frame that [`Self::scan`] has found complete.
    pub(crate) fn read(&mut self, mut frame: Bytes) -> Result<Received, Broken> {
        match frame.get_u8() {
            HEARTBEAT => Ok(Received::Heartbeat),
            ENTRIES => self.read_entries(frame),
            _ => {
                frame.advance(8);
                // An invalid message breaks the stream, since the next entries continue from it.
                let message = Message::decode(&frame).map_err(Broken::Frame)?;
                (self.term, self.index) = end(&message);
                Ok(Received::Message(message))
            }
        }
    }

    fn read_entries(&mut self, mut frame: Bytes) -> Result<Received, Broken> {
        let count = frame.get_u64() as usize;
        let term = self.term;
        let prev_index = self.index;
        if term.0 == 0 {
            return Err(senseless("entries arrived before the stream's first full append message"));
        }
        let mut entries = Vec::with_capacity(count.min(MAX_PREALLOCATED_ENTRIES));
        for _ in 0..count {
            let length = frame.get_u64() as usize;
            let entry = Entry::decode(&frame.split_to(length)).map_err(Broken::Frame)?;
            self.index = self.index.next();
            // Both sides advance the position by one for each entry. An entry with another index or term
            // shows that their positions no longer agree.
            if entry.index != self.index || entry.term != term {
                return Err(senseless("an entry has an unexpected index or term"));
            }
            entries.push(entry);
        }
        let commit = Index(frame.get_u64());
        if commit.0 >= NUMBER_LIMIT {
            return Err(senseless("an index or term is out of range"));
        }
        Ok(Received::Message(Message {
            to: self.local,
            from: self.remote,
            term,
            body: Body::Append { prev_index, prev_term: term, entries, commit },
        }))
    }
}

/// The error for a frame that can be parsed, but has impossible contents.
fn senseless(what: &'static str) -> Broken {
    Broken::Frame(DecodeError::Senseless(what))
}
