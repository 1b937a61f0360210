//! Reads any bytes as the heads of HTTP/2 requests, for the fuzz target and for the test that replays its
//! corpus.
//!
//! The checks compare this crate's HPACK parsing and its correction of `:authority` with h2's decoder.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use futures_util::FutureExt as _;
use http::request::Parts;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};

use crate::authority::CorrectedAuthority;
use crate::frames::{END_STREAM, HEADERS, PREFACE, SETTINGS};
use crate::huffman;

const END_HEADERS: u8 = 4;
const CONTINUATION: u8 = 9;

/// Runs one fuzz input. Its first byte selects the size of reads. Each frame follows as its flags, one byte
/// of length, and its payload.
///
/// # Panics
/// If the correction changes a request that h2 accepts anyway, or leaves an authority that h2 refuses.
pub fn hpack(input: &[u8]) {
    let Some((read_size, mut rest)) = input.split_first() else { return };
    let read_size = usize::from(*read_size) + 1;
    check_text(&rest[..rest.len().min(126)], read_size);
    let mut frames = Vec::new();
    let mut stream = 1;
    let mut kind = HEADERS;
    while let [flags, length, after @ ..] = rest {
        let payload;
        (payload, rest) = after.split_at(after.len().min(usize::from(*length)));
        frames.push(frame(kind, *flags, stream, payload));
        // A header block without END_HEADERS continues in the next frame. Otherwise the next frame opens a
        // new stream.
        (stream, kind) =
            if flags & END_HEADERS == 0 { (stream, CONTINUATION) } else { (stream + 2, HEADERS) };
    }
    let ours = corrected(&frames, read_size);
    assert_eq!(ours, corrected(&frames, 1 << 14), "the size of reads matters");
    for (plain, ours) in requests(&frames).into_iter().zip(requests(&ours)) {
        if plain.is_some() {
            assert_eq!(format!("{ours:?}"), format!("{plain:?}"));
        }
    }
}

/// Uses `text` as a Huffman code, as a value and as an authority.
fn check_text(text: &[u8], read_size: usize) {
    // POST, http and the path `/`, and one more field.
    let head = |stream, field: &[&[u8]]| {
        frame(HEADERS, END_HEADERS | END_STREAM, stream, &[b"\x83\x86\x84", &field.concat()[..]].concat())
    };
    // A literal header `a`, whose value is `text` marked as Huffman-coded (0x80).
    let theirs = requests(&[head(1, &[b"\0\x01a", &[0x80 | text.len() as u8], text])]).remove(0);
    let ours = huffman::decode(text).and_then(|value| http::HeaderValue::from_bytes(&value).ok());
    assert_eq!(ours.as_ref(), theirs.as_ref().map(|head| &head.headers["a"]));

    let encoded = huffman::encode(text);
    assert_eq!(huffman::decode(&encoded).as_deref(), Some(text));
    // Test only what real clients send: Huffman coding only where it is not longer than the text, and no
    // literal empty authority.
    for (flag, value) in [(0, text), (0x80, &encoded)] {
        if (1..=text.len()).contains(&value.len()) {
            // The first request adds its `:authority` to HPACK's dynamic table (0x41). The second refers to
            // that entry, which has the index 62.
            let frames = [head(1, &[&[0x41, flag | value.len() as u8], value]), head(3, &[&[0x80 | 62]])];
            for request in requests(&corrected(&frames, read_size)) {
                let uri = request.expect("any authority is accepted").uri;
                assert_eq!(uri.authority().map(|authority| authority.as_str().len()), Some(text.len()));
            }
        }
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&[0, 0, payload.len() as u8, kind, flags][..], &stream.to_be_bytes(), payload].concat()
}

/// The frames after the correction, if they arrive in reads of `read_size`.
fn corrected(frames: &[Vec<u8>], read_size: usize) -> Vec<Vec<u8>> {
    let sent = [PREFACE, &frames.concat()].concat();
    let passed = read_all(CorrectedAuthority::new(&sent[..]), read_size);
    assert_eq!(passed.len(), sent.len());
    let mut bytes = passed.into_iter().skip(PREFACE.len());
    frames.iter().map(|frame| bytes.by_ref().take(frame.len()).collect()).collect()
}

fn read_all(mut reader: impl AsyncRead + Unpin, read_size: usize) -> Vec<u8> {
    let mut all = Vec::new();
    let mut piece = vec![0; read_size];
    while let Some(Ok(length @ 1..)) = reader.read(&mut piece).now_or_never() {
        all.extend(&piece[..length]);
    }
    all
}

/// The request that h2 accepts after each frame.
fn requests(frames: &[Vec<u8>]) -> Vec<Option<Parts>> {
    let (mut client, server) = tokio::io::duplex(1 << 20);
    let mut send = |bytes: &[u8]| drop(client.write_all(bytes).now_or_never());
    send(&[PREFACE, &frame(SETTINGS, 0, 0, &[])].concat());
    let mut context = Context::from_waker(Waker::noop());
    let Poll::Ready(Ok(mut server)) = pin!(h2::server::handshake(server)).poll(&mut context) else {
        panic!("no handshake");
    };
    let accept = |frame: &Vec<u8>| {
        send(frame);
        let Poll::Ready(Some(Ok((request, _)))) = server.poll_accept(&mut context) else { return None };
        Some(request.into_parts().0)
    };
    frames.iter().map(accept).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_corpus_is_read_as_by_h2() {
        testkit::corpus("hpack", super::hpack);
    }
}
