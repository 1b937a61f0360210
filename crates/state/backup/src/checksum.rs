//! Checks an object against its SHA-256 while it is read.
//!
//! On a processor without SHA instructions, that is half of the work of a restore. So a large object gets a thread for it.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{Builder, JoinHandle};

use backend::pace;
use bolt::digest::{Digest, LENGTH};
use bytes::Bytes;

use crate::error::Error;

/// The size from which an object gets a thread.
const WORTH_A_THREAD: u64 = 1 << 20;

/// The most pieces that wait for it.
const QUEUED_PIECES: usize = 4;

/// A SHA-256 that is being computed.
pub(crate) enum Checksum {
    Here(Box<Sums>),
    Apart(SyncSender<Bytes>, JoinHandle<Sums>),
}

/// A snapshot ends with the SHA-256 of the bytes before, which costs no second pass.
pub(crate) struct Sums {
    body: Digest,
    left: u64,
    trailer: Vec<u8>,
}

impl Sums {
    fn add(&mut self, piece: &[u8]) {
        let (body, trailer) = piece.split_at(self.left.min(piece.len() as u64) as usize);
        self.body.update(body);
        self.left -= body.len() as u64;
        self.trailer.extend_from_slice(trailer);
    }
}

impl Checksum {
    /// For an object of `size` bytes.
    pub(crate) fn new(size: u64, is_snapshot: bool) -> Result<Checksum, Error> {
        let left = if is_snapshot && bolt::digest::is_present(size) { size - LENGTH as u64 } else { size };
        let mut sums = Sums { body: Digest::default(), left, trailer: Vec::new() };
        // The rests of a background job depend on the time of its own thread.
        if size < WORTH_A_THREAD || pace::is_background() {
            return Ok(Checksum::Here(Box::new(sums)));
        }
        let (pieces, queue) = sync_channel::<Bytes>(QUEUED_PIECES);
        let thread = Builder::new().name("checksum".to_owned()).spawn(move || {
            queue.iter().for_each(|piece| sums.add(&piece));
            sums
        });
        Ok(Checksum::Apart(pieces, thread.map_err(Error::local)?))
    }

    pub(crate) fn add(&mut self, piece: &Bytes) {
        match self {
            Checksum::Here(sums) => sums.add(piece),
            // This fails only after a panic, which `finish` passes on.
            Checksum::Apart(pieces, _) => _ = pieces.send(piece.clone()),
        }
    }

    /// The SHA-256 of all bytes. None if the one at the end of a snapshot is wrong.
    pub(crate) fn finish(self) -> Option<[u8; LENGTH]> {
        let Sums { mut body, trailer, .. } = match self {
            Checksum::Here(sums) => *sums,
            Checksum::Apart(pieces, thread) => {
                drop(pieces);
                thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            }
        };
        let is_intact = trailer.is_empty() || trailer == body.clone().finish();
        body.update(&trailer);
        is_intact.then(|| body.finish())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::manifest::sha256;

    #[test]
    fn both_checksums_of_a_snapshot_are_computed_on_either_thread() {
        for size in [512, WORTH_A_THREAD as usize] {
            let mut bytes = vec![7; size];
            bytes.extend(sha256(&bytes));
            let sum = |bytes: &[u8], is_snapshot| {
                let mut sum = Checksum::new(bytes.len() as u64, is_snapshot).unwrap();
                bytes.chunks(size / 2 + 5).for_each(|piece| sum.add(&Bytes::copy_from_slice(piece)));
                sum.finish()
            };
            assert_eq!(sum(&bytes, true), Some(sha256(&bytes)));
            bytes[0] ^= 1;
            assert_eq!((sum(&bytes, true), sum(&bytes, false)), (None, Some(sha256(&bytes))));
        }
    }
}
