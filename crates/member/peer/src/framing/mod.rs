//! Encodes and decodes the frames in which a stream carries Raft messages.

mod append;
mod input;
mod message;

use std::fmt;

use bytes::{Bytes, BytesMut};
use raft::Message;
use raft::codec::{DecodeError, write_message};

pub(crate) use append::{AppendDecoder, AppendEncoder};
pub(crate) use input::Input;
pub(crate) use message::{MessageDecoder, put_framed};

/// The longest valid frame, etcd's limit. Memory is allocated as bytes arrive, not as they are announced.
pub(crate) const MAX_FRAME: u64 = 512 * 1024 * 1024;

/// The kind of a stream. Each peer has one stream of each kind in each direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The stream for any message.
    Message,
    /// The stream for appends only, in a more compact encoding.
    Append,
}

impl Kind {
    pub(crate) const ALL: [Kind; 2] = [Kind::Message, Kind::Append];

    /// The path below `/raft/stream/`.
    pub(crate) fn path(self) -> &'static str {
        match self {
            Kind::Message => "message",
            Kind::Append => "msgapp",
        }
    }

    /// etcd's name for this kind of stream in the server log.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Kind::Message => "stream Message",
            Kind::Append => "stream MsgApp v2",
        }
    }
}

/// The result of looking for a frame at the start of a buffer.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Scan {
    /// A frame of this many bytes.
    Whole(usize),
    /// The frame is incomplete. Scan again when the buffer has this many bytes.
    Need(usize),
}

/// An error after which the rest of the stream cannot be read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Broken {
    /// A frame announces this length, which exceeds [`MAX_FRAME`].
    TooLong(u64),
    /// A frame has this unknown type.
    Type(u8),
    /// The content of a frame is invalid.
    Frame(DecodeError),
}

impl fmt::Display for Broken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Broken::TooLong(bytes) => {
                write!(f, "the peer sent a frame of {bytes} bytes, which exceeds the limit")
            }
            Broken::Type(number) => write!(f, "the peer sent a frame of unknown type {number}"),
            Broken::Frame(error) => write!(f, "{error}"),
        }
    }
}

/// The content of a frame.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Received {
    /// A message for raft.
    Message(Message),
    /// A heartbeat of an idle stream.
    Heartbeat,
    /// A well-formed message that Raft's codec does not accept, with the reason. The frames after it are
    /// still valid.
    Refused(DecodeError),
}

/// Appends a `raftpb.Message`.
pub(crate) fn put_message(out: &mut BytesMut, message: &Message) {
    write_message(message, |piece| out.extend_from_slice(piece));
}

/// Writes frames.
pub(crate) enum Encoder {
    /// The encoder of a `message` stream.
    Message,
    /// The encoder of a `msgappv2` stream.
    Append(AppendEncoder),
}

impl Encoder {
    pub(crate) fn new(kind: Kind) -> Encoder {
        match kind {
            Kind::Message => Encoder::Message,
            Kind::Append => Encoder::Append(AppendEncoder::default()),
        }
    }

    pub(crate) fn put(&mut self, out: &mut BytesMut, message: &Message) {
        match self {
            Encoder::Message => put_framed(out, message),
            Encoder::Append(encoder) => encoder.put(out, message),
        }
    }

    pub(crate) fn put_heartbeat(&mut self, out: &mut BytesMut) {
        match self {
            Encoder::Message => message::put_heartbeat(out),
            Encoder::Append(_) => append::put_heartbeat(out),
        }
    }
}

/// Reads frames.
pub(crate) enum Decoder {
    /// The decoder of a `message` stream.
    Message(MessageDecoder),
    /// The decoder of a `msgappv2` stream.
    Append(AppendDecoder),
}

impl Decoder {
    /// A decoder of frames from `remote` to `local`.
    pub(crate) fn new(kind: Kind, local: u64, remote: u64) -> Decoder {
        match kind {
            Kind::Message => Decoder::Message(MessageDecoder),
            Kind::Append => Decoder::Append(AppendDecoder::new(local, remote)),
        }
    }

    /// Looks for the end of the first frame. Called again with more bytes until it is found.
    pub(crate) fn scan(&mut self, bytes: &[u8]) -> Result<Scan, Broken> {
        match self {
            Decoder::Message(decoder) => decoder.scan(bytes),
            Decoder::Append(decoder) => decoder.scan(bytes),
        }
    }

    /// Decodes a frame that [`Decoder::scan`] has found complete.
    pub(crate) fn read(&mut self, frame: Bytes) -> Result<Received, Broken> {
        match self {
            Decoder::Message(decoder) => decoder.read(frame),
            Decoder::Append(decoder) => decoder.read(frame),
        }
    }
}

/// The big-endian number at `at`, if it is there.
fn number_at(bytes: &[u8], at: usize) -> Option<u64> {
    let end = at.checked_add(8)?;
    Some(u64::from_be_bytes(bytes.get(at..end)?.try_into().ok()?))
}

#[cfg(test)]
mod tests;
