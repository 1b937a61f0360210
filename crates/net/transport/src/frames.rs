//! Finds HTTP/2 frames in the bytes of a connection, for layers that only observe them.

use std::ops::Range;

/// The first bytes of an HTTP/2 client.
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;
pub(crate) const PING: u8 = 6;
pub(crate) const GOAWAY: u8 = 7;
pub(crate) const WINDOW_UPDATE: u8 = 8;

/// The flag of the last frame of a stream.
pub(crate) const END_STREAM: u8 = 1;

/// The bytes of a frame before its payload.
pub(crate) const HEAD_LENGTH: usize = 9;

/// The longest payload that this server accepts, in bytes: HTTP/2's default, which clients may use before
/// they have read the settings.
pub(crate) const MAX_FRAME_SIZE: usize = 16 << 10;

/// The nine-byte header of an HTTP/2 frame. It is unrelated to the head of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Head {
    pub(crate) kind: u8,
    pub(crate) flags: u8,
    pub(crate) stream: u32,
    /// Bytes of the payload.
    pub(crate) length: usize,
}

/// Finds the frames in the bytes of one direction.
#[derive(Debug, Default)]
pub(crate) struct Frames {
    head: [u8; HEAD_LENGTH],
    /// Bytes of `head` that have arrived.
    head_arrived: usize,
    /// Bytes of the payload that are still to come.
    rest: usize,
}

impl Frames {
    /// Scans the next bytes. Calls `each` for every frame header that ends in `bytes`, with the range of
    /// `bytes` that holds the frame's payload. If the payload continues after `bytes`, the range covers only
    /// its beginning.
    pub(crate) fn scan(&mut self, bytes: &[u8], mut each: impl FnMut(Head, Range<usize>)) {
        let mut at = 0;
        while at < bytes.len() {
            if self.rest > 0 {
                let skipped = self.rest.min(bytes.len() - at);
                self.rest -= skipped;
                at += skipped;
                continue;
            }
            let taken = (self.head.len() - self.head_arrived).min(bytes.len() - at);
            self.head[self.head_arrived..self.head_arrived + taken].copy_from_slice(&bytes[at..at + taken]);
            self.head_arrived += taken;
            at += taken;
            if self.head_arrived == self.head.len() {
                let [a, b, c, kind, flags, s0, s1, s2, s3] = self.head;
                self.rest = u32::from_be_bytes([0, a, b, c]) as usize;
                self.head_arrived = 0;
                let stream = u32::from_be_bytes([s0, s1, s2, s3]) & (u32::MAX >> 1);
                each(Head { kind, flags, stream, length: self.rest }, at..bytes.len().min(at + self.rest));
            }
        }
    }

    /// Whether the scan is between two frames: the last frame is complete, and the next has not begun.
    pub(crate) fn is_between(&self) -> bool {
        self.head_arrived == 0 && self.rest == 0
    }
}

/// Finds the frames of a client, which begin after the preface. A client without preface speaks HTTP/1.1 and
/// has no frames.
#[derive(Debug, Default)]
pub(crate) struct ClientFrames {
    /// The number of bytes of the preface that have arrived.
    preface_bytes: usize,
    is_http1: bool,
    frames: Frames,
}

impl ClientFrames {
    /// As [`Frames::scan`].
    pub(crate) fn scan(&mut self, bytes: &[u8], mut each: impl FnMut(Head, Range<usize>)) {
        if self.is_http1 {
            return;
        }
        let expected = &PREFACE[self.preface_bytes..];
        let common = expected.len().min(bytes.len());
        if bytes[..common] != expected[..common] {
            self.is_http1 = true;
            return;
        }
        self.preface_bytes += common;
        self.frames.scan(&bytes[common..], |head, payload| {
            each(head, payload.start + common..payload.end + common);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heads_are_found_in_pieces_of_any_size() {
        let mut bytes = Vec::new();
        for (kind, length) in [(HEADERS, 4), (DATA, 0), (PING, 8), (DATA, 200)] {
            bytes.extend([0, 0, length, kind, 0, 0x80, 0, 0, 1]);
            bytes.extend(vec![kind; length.into()]);
        }
        for size in 1..bytes.len() {
            let mut frames = Frames::default();
            let mut kinds = Vec::new();
            for piece in bytes.chunks(size) {
                frames.scan(piece, |head, payload| {
                    assert!(piece[payload].iter().all(|byte| *byte == head.kind));
                    assert_eq!(head.stream, 1, "the first bit is reserved");
                    kinds.push(head.kind);
                });
            }
            assert_eq!(kinds, [HEADERS, DATA, PING, DATA]);
            assert!(frames.is_between());
        }
    }
}
