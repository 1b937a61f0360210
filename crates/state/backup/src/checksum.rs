//! Checks an object against its SHA-256 while it is read.
//!
//! On a processor without SHA instructions, hashing is half of the work of a restore. A large object is
//! therefore hashed on a separate thread.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{Builder, JoinHandle};

use backend::pace;
use bolt::digest::{Digest, LENGTH};
use bytes::Bytes;

use crate::error::Error;

/// The size from which an object is hashed on a separate thread.
const THREAD_THRESHOLD: u64 = 1 << 20;

/// The most pieces that are queued for the hashing thread.
const QUEUED_PIECES: usize = 4;

/// A SHA-256 that is being computed.
pub(crate) enum Checksum {
    Inline(Box<HashState>),
    OnThread(SyncSender<Bytes>, JoinHandle<HashState>),
}

/// The state of the hash. An etcd snapshot ends with a trailer, which is the SHA-256 of the body before it.
/// The trailer is kept apart, so that one pass verifies it and also hashes the whole object.
pub(crate) struct HashState {
    body: Digest,
    /// The bytes of the body that have not arrived yet.
    left: u64,
    trailer: Vec<u8>,
}

impl HashState {
    fn add(&mut self, piece: &[u8]) {
        let (body, trailer) = piece.split_at(self.left.min(piece.len() as u64) as usize);
        self.body.update(body);
        self.left -= body.len() as u64;
        self.trailer.extend_from_slice(trailer);
    }
}

impl Checksum {
    /// Begins the checksum of an object of `size` bytes.
    pub(crate) fn new(size: u64, is_snapshot: bool) -> Result<Checksum, Error> {
        // `is_present` determines from a snapshot's size whether it ends with a trailer.
        let left = if is_snapshot && bolt::digest::is_present(size) { size - LENGTH as u64 } else { size };
        let mut state = HashState { body: Digest::default(), left, trailer: Vec::new() };
        // A background job pauses in proportion to the work that its own thread does. Hashing on a separate
        // thread would escape that limit, so such a job hashes inline.
        if size < THREAD_THRESHOLD || pace::is_background() {
            return Ok(Checksum::Inline(Box::new(state)));
        }
        let (pieces, queue) = sync_channel::<Bytes>(QUEUED_PIECES);
        let thread = Builder::new().name("checksum".to_owned()).spawn(move || {
            queue.iter().for_each(|piece| state.add(&piece));
            state
        });
        Ok(Checksum::OnThread(pieces, thread.map_err(Error::local)?))
    }

    pub(crate) fn add(&mut self, piece: &Bytes) {
        match self {
            Checksum::Inline(state) => state.add(piece),
            // Sending fails only if the hashing thread has panicked, and `finish` passes that panic on.
            Checksum::OnThread(pieces, _) => _ = pieces.send(piece.clone()),
        }
    }

    /// Returns the SHA-256 of all bytes, or `None` if a snapshot's trailer does not match its body.
    pub(crate) fn finish(self) -> Option<[u8; LENGTH]> {
        let HashState { mut body, trailer, .. } = match self {
            Checksum::Inline(state) => *state,
            Checksum::OnThread(pieces, thread) => {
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
        for size in [512, THREAD_THRESHOLD as usize] {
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
