//! Messages that are compressed with gzip, the only compression that Go's gRPC library has by default.

use std::io::Read as _;

use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use tonic::Status;

/// The uncompressed length in the gzip trailer of a message. If the message concatenates several gzip members
/// (RFC 1952), which is rare, this covers only the last one.
pub fn announced_length(compressed: &[u8]) -> usize {
    compressed.last_chunk().map_or(0, |length| u32::from_le_bytes(*length) as usize)
}

/// Inflates all gzip members of a message. None if they have more than `limit` bytes.
///
/// # Errors
/// `Internal` if the message is malformed.
pub fn inflate(compressed: &[u8], limit: usize) -> Result<Option<Bytes>, Status> {
    let mut message = Vec::with_capacity(announced_length(compressed).min(limit));
    MultiGzDecoder::new(compressed)
        .take((limit as u64).saturating_add(1))
        .read_to_end(&mut message)
        .map_err(|error| Status::internal(format!("Error decompressing: {error}, while sending request")))?;
    Ok((message.len() <= limit).then(|| message.into_boxed_slice().into()))
}
