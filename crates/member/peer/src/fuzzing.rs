//! Decodes arbitrary bytes as messages of other members, for the fuzz targets and for the tests that replay
//! their corpus.

use std::convert::Infallible;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::stream;
use http_body::Frame;
use http_body_util::StreamBody;
use raft::{Body as RaftBody, Message};

use crate::framing::{Broken, Decoder, Encoder, Input, Kind, Received};
use crate::identity;
use crate::snapshot;

/// The IDs of the members at the two ends of a stream.
const LOCAL: u64 = 2;
const REMOTE: u64 = 1;

/// Reads `input` as a stream or as a request, by its first byte.
///
/// # Panics
/// If the result depends on how the bytes are split into pieces, or if encoding and decoding it again changes
/// it.
pub fn decode_input(input: &[u8]) {
    match input.split_first() {
        Some((way, rest)) if way % 2 == 0 => stream(rest),
        Some((_, rest)) => post(rest),
        None => {}
    }
}

/// Decodes a stream. The first byte selects its kind, and the size of the pieces in which it arrives.
fn stream(input: &[u8]) {
    let Some((&how, bytes)) = input.split_first() else { return };
    let kind = Kind::ALL[usize::from(how % 2)];
    let bytes = Bytes::copy_from_slice(bytes);
    let (whole, end) = read(kind, [bytes.clone()]);
    let size = usize::from(how / 2) + 1;
    let pieces = (0..bytes.len()).step_by(size).map(|at| bytes.slice(at..bytes.len().min(at + size)));
    let by_pieces = read(kind, pieces);
    assert_eq!((&by_pieces.0, &by_pieces.1), (&whole, &end), "by {size}");

    let messages: Vec<Message> = whole
        .into_iter()
        .filter_map(|received| match received {
            Received::Message(message) => Some(message),
            Received::Heartbeat | Received::Refused(_) => None,
        })
        // An append stream can decode any message, but only appends between its two members are written to
        // it.
        .filter(|message| {
            let is_append = matches!(message.body, RaftBody::Append { .. });
            kind == Kind::Message || is_append && (message.to.0, message.from.0) == (LOCAL, REMOTE)
        })
        .collect();
    let mut encoder = Encoder::new(kind);
    let mut again = BytesMut::new();
    for message in &messages {
        encoder.put(&mut again, message);
    }
    let (again, end) = read(kind, [again.freeze()]);
    assert_eq!(end, None);
    assert_eq!(again, messages.into_iter().map(Received::Message).collect::<Vec<_>>());
}

/// Decodes a stream. Returns its frames, and the error that has ended it, if any.
fn read(kind: Kind, pieces: impl IntoIterator<Item = Bytes>) -> (Vec<Received>, Option<Broken>) {
    let mut input = Input::new(Decoder::new(kind, LOCAL, REMOTE));
    let mut all = Vec::new();
    for piece in pieces {
        if let Err(broken) = input.feed(piece, |received| all.push(received)) {
            return (all, Some(broken));
        }
    }
    (all, None)
}

/// Reads `input` as the body of `POST /raft`, as the head of `POST /raft/snapshot` in pieces, and as a few
/// headers.
fn post(input: &[u8]) {
    let bytes = Bytes::copy_from_slice(input);
    let _ = Message::decode(input);
    let whole = head([bytes.clone()]);
    assert_eq!(head(bytes.chunks(7).map(Bytes::copy_from_slice)), whole);
    if let Ok(text) = std::str::from_utf8(input) {
        let _ = (identity::parse_id(text), identity::major_minor(text));
    }
}

/// Decodes the Raft message at the start of a snapshot request that arrives in these pieces.
fn head(pieces: impl IntoIterator<Item = Bytes>) -> Result<Message, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
    let pieces = pieces.into_iter().filter(|piece| !piece.is_empty());
    let body = StreamBody::new(stream::iter(pieces.map(|piece| Ok::<_, Infallible>(Frame::data(piece)))));
    runtime.block_on(snapshot::head(body, Duration::from_secs(60)))
}

#[cfg(test)]
mod tests {
    /// Replays the fuzzer's corpus, see tests/simulation/fuzz.
    #[test]
    fn messages_of_the_corpus_are_read_or_refused() {
        testkit::corpus("peer", super::decode_input);
    }
}
