//! Large buffers (chunks) that the records of one response share.

use bytes::{Bytes, BytesMut};

use crate::record::{self, Header};

/// Copies records into shared buffers, which saves an allocation for each.
///
/// A record keeps its whole chunk alive, so chunks begin small and grow with the response.
#[derive(Default)]
pub(crate) struct Chunks {
    /// The unused rest of the current chunk.
    open: BytesMut,
    /// The current chunk size, in bytes. It doubles with each allocation, up to [`LARGEST_CHUNK`].
    chunk_bytes: usize,
}

const SMALLEST_CHUNK: usize = 4 << 10;
const LARGEST_CHUNK: usize = 1 << 20;

impl Chunks {
    /// Copies these bytes to the end of the open chunk.
    pub(crate) fn copy(&mut self, bytes: &[u8]) -> Bytes {
        self.reserve(bytes.len());
        self.open.extend_from_slice(bytes);
        self.open.split().freeze()
    }

    /// Encodes a record without its value at the end of the open chunk.
    pub(crate) fn encode(&mut self, header: &Header<'_>) -> Bytes {
        self.reserve(record::encoded_len(header, &[]));
        record::encode_into(&mut self.open, header);
        self.open.split().freeze()
    }

    fn reserve(&mut self, len: usize) {
        if self.open.capacity() < len {
            self.chunk_bytes = (self.chunk_bytes * 2).clamp(SMALLEST_CHUNK, LARGEST_CHUNK);
            // A record that fills more than half of a chunk gets a buffer of its own size.
            let size = if len > self.chunk_bytes / 2 { len } else { self.chunk_bytes };
            self.open = BytesMut::with_capacity(size);
        }
    }
}
