//! The frames of `message` streams: a big-endian length of 8 bytes, followed by a `raftpb.Message`. The body
//! of a snapshot request begins with such a frame too.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use raft::Message;
use raft::codec::DecodeError;

use super::{Broken, MAX_FRAME, Received, Scan, number_at, put_message};

/// Appends a frame to `out`: the message's length, and then the message.
pub(crate) fn put_framed(out: &mut BytesMut, message: &Message) {
    let at = out.len();
    out.put_u64(0);
    put_message(out, message);
    let length = (out.len() - at - 8) as u64;
    out[at..at + 8].copy_from_slice(&length.to_be_bytes());
}

/// Appends the heartbeat of an idle stream: a `MsgHeartbeat` without a sender or a receiver.
pub(super) fn put_heartbeat(out: &mut BytesMut) {
    out.put_u64(2);
    // Protobuf field 1, the message type, with the value 8 for `MsgHeartbeat`.
    out.put_slice(&[1 << 3, 8]);
}

/// Decodes a `message` stream. It has no state, since the frames do not depend on each other.
pub(crate) struct MessageDecoder;

impl MessageDecoder {
    pub(crate) fn scan(&mut self, bytes: &[u8]) -> Result<Scan, Broken> {
        let Some(length) = number_at(bytes, 0) else { return Ok(Scan::Need(8)) };
        if length > MAX_FRAME {
            return Err(Broken::TooLong(length));
        }
        let end = 8 + length as usize;
        Ok(if bytes.len() >= end { Scan::Whole(end) } else { Scan::Need(end) })
    }

    pub(crate) fn read(&mut self, mut frame: Bytes) -> Result<Received, Broken> {
        frame.advance(8);
        match Message::decode(&frame) {
            Ok(message) => Ok(Received::Message(message)),
            // The codec reports the heartbeat of an idle stream as this error.
            Err(DecodeError::Idle) => Ok(Received::Heartbeat),
            Err(error @ DecodeError::Malformed) => Err(Broken::Frame(error)),
            Err(refused) => Ok(Received::Refused(refused)),
        }
    }
}
