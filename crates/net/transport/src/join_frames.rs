//! Joins small DATA frames before h2 reads them.
//!
//! Clients send each message in a frame of its own, so a client that keeps 20,000 leases alive sends 20,000
//! frames at once. h2 buffers each frame separately until its stream is read, and counts each small one as
//! 256 bytes. If the counted bytes reach half of the connection's window, h2 closes the connection with all
//! its calls and watches. Raising that limit, h2's `data_frame_budget`, would let such frames occupy many
//! times the window.
//!
//! The borders of frames have no meaning for a stream (RFC 9113, section 6.1), and messages of gRPC have
//! lengths of their own. So frames of a stream that arrive together become one here. Memory stays bounded by
//! the windows of h2.

use std::ops::Range;

use crate::frames::{DATA, END_STREAM, HEAD_LENGTH, Head, MAX_FRAME_SIZE};

/// h2 counts a frame as small if its payload has fewer bytes than this.
const SMALL_PAYLOAD_BYTES: usize = 256;

/// The most consecutive empty frames that are dropped. Empty frames are dropped because h2 closes a
/// connection once it has received a hundred of them in total, however old the connection is.
const MAX_EMPTY: usize = 100;

/// A small frame that has arrived as a whole.
#[derive(Clone, Debug)]
pub(crate) struct Small {
    stream: u32,
    /// Whether the frame has the flag END_STREAM.
    is_last: bool,
    /// The position of the payload in the bytes of the current read.
    payload: Range<usize>,
}

impl Small {
    /// The position of the frame's header in the bytes of the current read.
    fn start(&self) -> usize {
        self.payload.start - HEAD_LENGTH
    }
}

/// Joins the frames of a connection.
#[derive(Debug, Default)]
pub(crate) struct Joiner {
    /// The number of empty DATA frames since the last non-empty one.
    empty: usize,
}

impl Joiner {
    /// Returns the frame if it can be joined with others: a small DATA frame without padding, whose header
    /// and payload arrived in the same read.
    pub(crate) fn find(&mut self, head: Head, payload: &Range<usize>) -> Option<Small> {
        if head.kind != DATA {
            return None;
        }
        let is_small = head.flags & !END_STREAM == 0 && head.length < SMALL_PAYLOAD_BYTES;
        let is_whole = payload.start >= HEAD_LENGTH && payload.len() == head.length;
        if !is_small || !is_whole {
            self.empty = 0;
            return None;
        }
        let is_last = head.flags & END_STREAM != 0;
        Some(Small { stream: head.stream, is_last, payload: payload.clone() })
    }

    /// Joins small frames in place. `frames` must be sorted by their position in `bytes`. Returns the new
    /// length of the data in `bytes`.
    pub(crate) fn join(&mut self, bytes: &mut [u8], frames: &mut [Small]) -> usize {
        // The buffer is compacted in place: `from` is the read position, and `to` is the write position.
        let mut from = 0;
        let mut to = 0;
        for run in frames.chunk_by_mut(|one, next| one.payload.end == next.start()) {
            let start = run[0].start();
            let end = run[run.len() - 1].payload.end;
            // A single frame with data has nothing to be joined with, and stays as it is.
            if run.len() == 1 && !run[0].payload.is_empty() {
                self.empty = 0;
                continue;
            }
            let joined = self.joined(bytes, run);
            bytes.copy_within(from..start, to);
            to += start - from;
            bytes[to..to + joined.len()].copy_from_slice(&joined);
            to += joined.len();
            from = end;
        }
        bytes.copy_within(from.., to);
        to + bytes.len() - from
    }

    /// Encodes a run of adjacent small frames anew, with as few frames as possible for each stream. The
    /// frames are sorted by stream, which is allowed because the order among different streams has no
    /// meaning.
    fn joined(&mut self, bytes: &[u8], run: &mut [Small]) -> Vec<u8> {
        let mut joined = Vec::with_capacity(run[run.len() - 1].payload.end - run[0].start());
        run.sort_by_key(|frame| frame.stream);
        for stream in run.chunk_by(|one, next| one.stream == next.stream) {
            // Do not join across END_STREAM: a frame after it is an error, which h2 must see and report.
            for frames in stream.split_inclusive(|frame| frame.is_last) {
                let is_last = frames.last().is_some_and(|frame| frame.is_last);
                let mut payload = Vec::new();
                for frame in frames {
                    if payload.len() + frame.payload.len() > MAX_FRAME_SIZE {
                        write_data_frame(&mut joined, frame.stream, false, &std::mem::take(&mut payload));
                    }
                    payload.extend_from_slice(&bytes[frame.payload.clone()]);
                }
                if payload.is_empty() && !is_last {
                    self.empty += frames.len();
                    // Empty frames are dropped. Beyond the limit they are passed on, so that h2 closes the
                    // connection of a client that sends nothing else.
                    if self.empty <= MAX_EMPTY {
                        continue;
                    }
                } else {
                    self.empty = 0;
                }
                write_data_frame(&mut joined, frames[0].stream, is_last, &payload);
            }
        }
        joined
    }
}

fn write_data_frame(to: &mut Vec<u8>, stream: u32, is_last: bool, payload: &[u8]) {
    let [_, length @ ..] = (payload.len() as u32).to_be_bytes();
    to.extend_from_slice(&length);
    to.extend_from_slice(&[DATA, if is_last { END_STREAM } else { 0 }]);
    to.extend_from_slice(&stream.to_be_bytes());
    to.extend_from_slice(payload);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frames::{Frames, PING};

    fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream], payload].concat()
    }

    fn data(stream: u8, payload: &[u8]) -> Vec<u8> {
        frame(DATA, 0, stream, payload)
    }

    fn join(joiner: &mut Joiner, frames: &[Vec<u8>]) -> Vec<u8> {
        let mut bytes = frames.concat();
        let mut small = Vec::new();
        Frames::default().scan(&bytes, |head, payload| small.extend(joiner.find(head, &payload)));
        let length = joiner.join(&mut bytes, &mut small);
        bytes.truncate(length);
        bytes
    }

    #[test]
    fn frames_of_a_stream_become_one_and_keep_their_place_among_others() {
        let ping = frame(PING, 0, 0, &[7; 8]);
        let joined = join(
            &mut Joiner::default(),
            &[
                ping.clone(),
                data(3, b"a"),
                data(1, b"x"),
                data(3, b"b"),
                data(1, b""),
                frame(DATA, END_STREAM, 3, b"c"),
                data(3, b"late"),
                ping.clone(),
                data(1, b"y"),
                ping.clone(),
                data(1, &[9; SMALL_PAYLOAD_BYTES - 1]),
                data(1, b"z"),
                b"\0\0\x05".to_vec(),
            ],
        );
        let last = frame(DATA, END_STREAM, 3, b"abc");
        let long = [&[0, 1, 0, DATA, 0, 0, 0, 0, 1][..], &[9; SMALL_PAYLOAD_BYTES - 1], b"z"].concat();
        let expected =
            [ping.clone(), data(1, b"x"), last, data(3, b"late"), ping.clone(), data(1, b"y"), ping, long];
        assert_eq!(joined, [expected.concat(), b"\0\0\x05".to_vec()].concat());
    }

    #[test]
    fn a_joined_frame_respects_the_maximum_frame_size() {
        let joined = join(&mut Joiner::default(), &vec![data(1, &[5; 200]); 100]);
        let mut lengths = Vec::new();
        Frames::default().scan(&joined, |head, _| lengths.push(head.length));
        assert_eq!(lengths, [MAX_FRAME_SIZE / 200 * 200, 20_000 - MAX_FRAME_SIZE / 200 * 200]);
    }

    #[test]
    fn empty_frames_are_dropped_up_to_a_limit() {
        let mut joiner = Joiner::default();
        for _ in 0..10 * MAX_EMPTY {
            assert_eq!(join(&mut joiner, &[data(1, b"")]), b"");
            assert_eq!(join(&mut joiner, &[data(1, b"x")]), data(1, b"x"));
        }
        for _ in 0..MAX_EMPTY {
            assert_eq!(join(&mut joiner, &[data(1, b"")]), b"");
        }
        assert_eq!(join(&mut joiner, &[data(1, b"")]), data(1, b""));
    }
}
