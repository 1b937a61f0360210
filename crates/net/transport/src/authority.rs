//! Replaces `:authority` headers that h2 would refuse.
//!
//! gRPC services do not use the header `:authority`, and Go's servers accept any value. Clients of etcd up to
//! 3.5.0 send a list of endpoints (`#initially=[…]`) or a whole URL, and all clients on a Unix socket send
//! the socket's path. h2 refuses a request whose authority is no host name, and has no setting for that. So
//! the head of each request is scanned before h2 reads it, and such an authority is overwritten with another
//! of the same length.
//!
//! The replacement has the same length on the wire, so that no other byte moves. It also has the same length
//! after decoding: both sides evict from HPACK's dynamic table by the sizes of its fields (RFC 7541, section
//! 4), and their tables would differ otherwise.
//!
//! An option in h2 would make this module and `huffman` unnecessary. `h2-authority.patch`, beside `src`, adds
//! one to h2 0.4.20 in 35 lines: `server::Builder` gets `ignore_invalid_authority`, which leaves such an
//! authority out of the request.

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use http::uri::Authority;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::coop;

use crate::frames::{ClientFrames, HEADERS, Head, MAX_FRAME_SIZE};
use crate::huffman;
use crate::join_frames::{Joiner, Small};

/// Flags of HEADERS: the head ends with this frame, there is padding, and there is a priority.
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

/// The index of `:authority` in HPACK's static table, and the name of that header.
const AUTHORITY_INDEX: usize = 1;
const AUTHORITY_NAME: &[u8] = b":authority";

/// The one-byte encoding of an empty `via` header from HPACK's static table. It serves as harmless filler.
const EMPTY_VIA: u8 = 0x80 | 60;

/// A connection on which every request has an authority that h2 accepts, and small frames are joined.
pub(crate) struct CorrectedAuthority<T> {
    inner: T,
    /// The scanner that finds the boundaries of frames in the received bytes.
    frames: ClientFrames,
    /// Merges small DATA frames of one stream in place, because h2 closes a connection that has too many of
    /// them.
    joiner: Joiner,
    held: PartialHeaders,
}

/// The payload of a HEADERS frame that arrives in pieces. It is buffered, and passed on to h2 once it is
/// complete.
#[derive(Default)]
struct PartialHeaders {
    bytes: Vec<u8>,
    /// Bytes that are still to come.
    missing: usize,
    flags: u8,
    /// Bytes that were passed on.
    passed: usize,
}

impl<T> CorrectedAuthority<T> {
    pub(crate) fn new(inner: T) -> Self {
        Self {
            inner,
            frames: ClientFrames::default(),
            joiner: Joiner::default(),
            held: PartialHeaders::default(),
        }
    }

    /// Corrects the requests in new bytes. Returns how many bytes may be passed on; the rest is held.
    ///
    /// Each request consumes a unit of tokio's cooperative budget, so that the task yields after some hundred
    /// requests. By itself tokio counts only reads, and one read may contain hundreds of requests.
    fn received(&mut self, context: &mut Context<'_>, bytes: &mut [u8]) -> usize {
        let mut requests: Vec<(Head, Range<usize>)> = Vec::new();
        // The DATA frames in `bytes` that are small enough to be merged.
        let mut small: Vec<Small> = Vec::new();
        let joiner = &mut self.joiner;
        self.frames.scan(bytes, |head, payload| {
            small.extend(joiner.find(head, &payload));
            // h2 refuses longer frames by their length.
            if head.kind == HEADERS && head.length <= MAX_FRAME_SIZE {
                requests.push((head, payload));
            }
        });
        for (head, payload) in requests {
            if let Poll::Ready(work) = coop::poll_proceed(context) {
                work.made_progress();
            }
            // If this read ends inside the frame, its payload is held back, and only the bytes before it are
            // passed on.
            let missing = head.length - payload.len();
            if missing > 0 {
                let payload_start = payload.start;
                self.held = PartialHeaders {
                    bytes: bytes[payload_start..].to_vec(),
                    missing,
                    flags: head.flags,
                    passed: 0,
                };
                return self.joiner.join(&mut bytes[..payload_start], &mut small);
            }
            correct(head.flags, &mut bytes[payload]);
        }
        self.joiner.join(bytes, &mut small)
    }
}

impl<T: AsyncRead + Unpin> CorrectedAuthority<T> {
    /// Reads more of the buffered frame's payload. Returns false at the end of the connection.
    fn poll_rest(&mut self, context: &mut Context<'_>) -> Poll<io::Result<bool>> {
        let PartialHeaders { bytes, missing, flags, .. } = &mut self.held;
        let at = bytes.len();
        bytes.resize(at + *missing, 0);
        let mut rest = ReadBuf::new(&mut bytes[at..]);
        let read = Pin::new(&mut self.inner).poll_read(context, &mut rest);
        let received = rest.filled().len();
        bytes.truncate(at + received);
        ready!(read)?;
        // The scanner must see every byte, so that it finds the start of the next frame.
        self.frames.scan(&bytes[at..], |_, _| {});
        *missing -= received;
        if *missing == 0 {
            correct(*flags, bytes);
        }
        Poll::Ready(Ok(received > 0))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for CorrectedAuthority<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            if self.held.missing > 0 {
                if !ready!(self.poll_rest(context))? {
                    return Poll::Ready(Ok(()));
                }
                continue;
            }
            if !self.held.bytes.is_empty() {
                let held = &mut self.held;
                let next = &held.bytes[held.passed..];
                let next = &next[..next.len().min(buffer.remaining())];
                buffer.put_slice(next);
                held.passed += next.len();
                if held.passed == held.bytes.len() {
                    self.held = PartialHeaders::default();
                }
                return Poll::Ready(Ok(()));
            }
            let before = buffer.filled().len();
            ready!(Pin::new(&mut self.inner).poll_read(context, buffer))?;
            let received = buffer.filled().len() - before;
            let passed = self.received(context, &mut buffer.filled_mut()[before..]);
            buffer.set_filled(before + passed);
            // An empty read would mean the end of the connection.
            if passed > 0 || received == 0 {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for CorrectedAuthority<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(context, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

/// Corrects the authority in the payload of a HEADERS frame. A malformed frame is left to h2, which refuses
/// it.
fn correct(flags: u8, payload: &mut [u8]) {
    // The header block follows the padding length (1 byte) and the priority (5 bytes), if the flags announce
    // them.
    let padding =
        if flags & PADDED == 0 { 0 } else { payload.first().map_or(0, |length| usize::from(*length)) };
    let start = usize::from(flags & PADDED != 0) + if flags & PRIORITY == 0 { 0 } else { 5 };
    let Some(end) = payload.len().checked_sub(padding) else { return };
    let Some(fields) = payload.get_mut(start..end) else { return };
    match (Fields { block: fields, at: 0 }).authority() {
        Some(AuthorityField::Text { value, is_huffman }) => {
            if let Some(substitute) = replacement(&fields[value.clone()], is_huffman) {
                fields[value].copy_from_slice(&substitute);
            }
        }
        // Java's clients send an empty authority, as a one-byte reference to the static table. It is replaced
        // by [`EMPTY_VIA`], which moves to the end of the block, because regular headers must follow the
        // pseudo-headers.
        Some(AuthorityField::Empty { at }) if flags & END_HEADERS != 0 => {
            fields[at..].rotate_left(1);
            fields[at..].last_mut().into_iter().for_each(|last| *last = EMPTY_VIA);
        }
        Some(AuthorityField::Empty { .. }) | None => {}
    }
}

/// The replacement for an authority. `None` if the authority is valid, or if no valid one has the same
/// encoded and decoded lengths.
fn replacement(value: &[u8], is_huffman: bool) -> Option<Vec<u8>> {
    if !is_huffman {
        return Authority::try_from(value).is_err().then(|| vec![b'X'; value.len()]);
    }
    let text = huffman::decode(value)?;
    if Authority::try_from(text.as_slice()).is_ok() {
        return None;
    }
    // Build a text with as many characters, and as many encoded bytes. `BY_LENGTH` has valid characters from
    // the longest Huffman code to the shortest. `spare_bits` is the bits that would be left over if every
    // character had the shortest code. Each position gets the longest code that the remaining spare bits
    // allow.
    const BY_LENGTH: &[u8] = b"~+!Xkba";
    const SHORTEST_CODE_BITS: usize = huffman::length(b'a');
    let mut spare_bits = (8 * value.len()).checked_sub(SHORTEST_CODE_BITS * text.len())?;
    let text = text.iter().filter_map(|_| {
        let letter =
            *BY_LENGTH.iter().find(|letter| huffman::length(**letter) - SHORTEST_CODE_BITS <= spare_bits)?;
        spare_bits -= huffman::length(letter) - SHORTEST_CODE_BITS;
        Some(letter)
    });
    let substitute = huffman::encode(&text.collect::<Vec<u8>>());
    (substitute.len() == value.len()).then_some(substitute)
}

/// The authority in the fields of a request.
enum AuthorityField {
    /// A text, perhaps in the Huffman code.
    Text { value: Range<usize>, is_huffman: bool },
    /// A reference to the empty authority in HPACK's static table, at this offset.
    Empty { at: usize },
}

/// Parses the fields of a request (RFC 7541, section 6).
struct Fields<'a> {
    block: &'a [u8],
    at: usize,
}

impl Fields<'_> {
    /// Finds the authority, unless it is a reference to one that was sent before.
    fn authority(&mut self) -> Option<AuthorityField> {
        loop {
            let at = self.at;
            // The first bits select the representation: indexed, literal with indexing, table size update, or
            // other literal.
            let (bits, is_literal) = match *self.block.get(self.at)? {
                0x80.. => (7, false),
                0x40.. => (6, true),
                0x20.. => (5, false),
                _ => (4, true),
            };
            let index = self.number(bits)?;
            if !is_literal {
                if bits == 7 && index == AUTHORITY_INDEX {
                    return Some(AuthorityField::Empty { at });
                }
                continue;
            }
            let is_authority = if index == 0 {
                let (name, is_huffman) = self.text()?;
                let name = &self.block[name];
                if is_huffman { huffman::decode(name)? == AUTHORITY_NAME } else { name == AUTHORITY_NAME }
            } else {
                index == AUTHORITY_INDEX
            };
            let (value, is_huffman) = self.text()?;
            if is_authority {
                return Some(AuthorityField::Text { value, is_huffman });
            }
        }
    }

    /// Reads an HPACK integer that begins in the lowest `bits` of a byte (section 5.1).
    fn number(&mut self, bits: u32) -> Option<usize> {
        let most = (1 << bits) - 1;
        let mut number = usize::from(*self.block.get(self.at)?) & most;
        self.at += 1;
        if number < most {
            return Some(number);
        }
        // No length within a frame needs more than three continuation bytes.
        for shift in [0, 7, 14] {
            let byte = *self.block.get(self.at)?;
            self.at += 1;
            number += usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }

    /// The range of a text, and whether it is in the Huffman code (section 5.2).
    fn text(&mut self) -> Option<(Range<usize>, bool)> {
        let is_huffman = *self.block.get(self.at)? >= 0x80;
        let length = self.number(7)?;
        let text = self.at..self.at.checked_add(length).filter(|end| *end <= self.block.len())?;
        self.at = text.end;
        Some((text, is_huffman))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::frames::{DATA, PREFACE};

    const ODD: [&str; 12] = [
        "#initially=[127.0.0.1:2379]",
        "#initially=[http://127.0.0.1:2379;http://10.0.0.7:2379]",
        "http://127.0.0.1:2379",
        "/run/etcd.sock",
        "%2Frun%2Fetcd.sock",
        "a b",
        "a:b:c",
        "[::1",
        "/",
        "#",
        "@",
        "[]{}",
    ];
    const PLAIN: [&str; 5] = ["localhost", "127.0.0.1:2379", "[::1]:2379", "www.example.com", "user@host:1"];

    #[test]
    fn an_invalid_authority_becomes_a_valid_one_of_the_same_size() {
        for odd in ODD {
            let raw = replacement(odd.as_bytes(), false).unwrap();
            assert_eq!(raw.len(), odd.len());
            Authority::try_from(raw.as_slice()).unwrap();
            let encoded = huffman::encode(odd.as_bytes());
            let substitute = replacement(&encoded, true).unwrap();
            assert_eq!(substitute.len(), encoded.len(), "{odd}");
            let text = huffman::decode(&substitute).unwrap();
            assert_eq!(text.len(), odd.len(), "{odd}");
            Authority::try_from(text.as_slice()).unwrap();
        }
        for plain in PLAIN {
            assert_eq!(replacement(plain.as_bytes(), false), None);
            assert_eq!(replacement(&huffman::encode(plain.as_bytes()), true), None);
        }
    }

    /// POST, http, a path, an authority written in one of several ways, and a field behind it.
    fn request(name: &[u8], authority: &[u8], is_huffman: bool) -> Vec<u8> {
        let length = authority.len() as u8 | if is_huffman { 0x80 } else { 0 };
        [&b"\x83\x86\x44\x03/kv"[..], name, &[length], authority, b"\x40\x01a\x01/"].concat()
    }

    #[test]
    fn the_authority_is_found_in_every_encoding() {
        let by_huffman = [&b"\x40\x88"[..], &huffman::encode(AUTHORITY_NAME)].concat();
        for name in [&b"\x41"[..], b"\x01", b"\x11", b"\x40\x0a:authority", &by_huffman] {
            let mut fields = request(name, b"/run", false);
            correct(0, &mut fields);
            assert_eq!(fields, request(name, b"XXXX", false), "{name:?}");
            let mut fields = request(name, &huffman::encode(b"/run"), true);
            let before = fields.clone();
            correct(0, &mut fields);
            assert!(fields != before && fields.len() == before.len(), "{name:?}");
            let mut fields = request(name, b"name", false);
            correct(0, &mut fields);
            assert_eq!(fields, request(name, b"name", false));
        }
        let mut empty = b"\x81\x44\x03/kv\x83\x86\x40\x01a\x01/".to_vec();
        correct(END_HEADERS, &mut empty);
        assert_eq!(empty, b"\x44\x03/kv\x83\x86\x40\x01a\x01/\xbc");
        // With a priority and padding, as curl and proxies write it.
        let fields =
            |authority| [&b"\x02\0\0\0\0\x07"[..], &request(b"\x41", authority, false), b"/\0"].concat();
        let mut padded = fields(b"/run");
        correct(PADDED | PRIORITY, &mut padded);
        assert_eq!(padded, fields(b"XXXX"));
    }

    #[test]
    fn any_bytes_are_parsed_without_a_panic() {
        let mut random = testkit::Random::new(1);
        for _ in 0..100_000 {
            let mut fields = random.bytes(24);
            let flags = fields[0];
            correct(flags, &mut fields[1..]);
        }
    }

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        [&[0, 0, payload.len() as u8, kind, 4, 0, 0, 0, 1], payload].concat()
    }

    /// The bytes that are passed on if they arrive in pieces of `size` and are read in pieces of `room`.
    async fn passed(sent: &[u8], size: usize, room: usize) -> Vec<u8> {
        let (mut far, near) = tokio::io::duplex(size);
        let sent = sent.to_vec();
        let sending = tokio::spawn(async move { far.write_all(&sent).await });
        let mut near = CorrectedAuthority::new(near);
        let mut all = Vec::new();
        let mut piece = vec![0; room];
        loop {
            match near.read(&mut piece).await.unwrap() {
                0 => break,
                length => all.extend(&piece[..length]),
            }
        }
        sending.await.unwrap().unwrap();
        all
    }

    #[tokio::test]
    async fn every_authority_is_replaced_in_pieces_of_any_size() {
        let connection = |authority: &[u8]| {
            let head = frame(HEADERS, &request(b"\x41", authority, false));
            let data = frame(DATA, b"\x41\x04/run");
            [PREFACE, &frame(4, b""), &head, &data, &head, &head, &data].concat()
        };
        let sent = connection(b"/run");
        let expected = connection(b"XXXX");
        for size in (1..60).chain([sent.len()]) {
            for room in [1, 7, 4096] {
                assert_eq!(passed(&sent, size, room).await, expected, "{size} {room}");
            }
        }
        // A connection that ends within a head, and one that speaks HTTP/1.1.
        let short = &sent[..PREFACE.len() + 9 + 12];
        assert_eq!(passed(short, 64, 64).await, short[..PREFACE.len() + 9 + 9]);
        let substitute =
            [&b"PUT / HTTP/1.1\r\n"[..], &frame(HEADERS, &request(b"\x41", b"/run", false))].concat();
        assert_eq!(passed(&substitute, 64, 64).await, substitute);
    }
}
