//! The frames in which Kubernetes 1.38 stores compressed objects (KEP-6264). If the API server also encrypts
//! objects, it encrypts the whole frame.
//!
//! | bytes | content |
//! |---|---|
//! | 4 | [`MAGIC`] |
//! | 1 | [`STORED`] or [`DEFLATE`] |
//! | 4 | the CRC-32C of all other bytes, little-endian |
//! | rest | for [`STORED`], the object as it is; for [`DEFLATE`], the object's length as a varint, and then a raw DEFLATE stream |

use flate2::{Decompress, FlushDecompress, Status};

pub(crate) const MAGIC: &[u8] = b"\0k8s";

const STORED: u8 = 0;
const DEFLATE: u8 = 1;

/// The API server neither compresses nor inflates a longer object.
const MAX_LENGTH: u64 = 1472 << 10;

/// The object in a frame. None if the API server would refuse the frame.
pub(crate) fn unpack(frame: &[u8]) -> Option<Vec<u8>> {
    let (head, rest) = frame.split_first_chunk::<5>()?;
    let (checksum, body) = rest.split_first_chunk::<4>()?;
    if crc32c::crc32c_append(crc32c::crc32c(head), body) != u32::from_le_bytes(*checksum) {
        return None;
    }
    match head[MAGIC.len()] {
        STORED => Some(body.to_vec()),
        DEFLATE => inflate(body),
        _ => None,
    }
}

fn inflate(mut body: &[u8]) -> Option<Vec<u8>> {
    let length =
        prost::encoding::decode_varint(&mut body).ok().filter(|length| *length <= MAX_LENGTH)? as usize;
    // The inflater stops at the capacity. The spare byte reveals a stream that is too long.
    let mut object = Vec::with_capacity(length + 1);
    let status = Decompress::new(false).decompress_vec(body, &mut object, FlushDecompress::Finish).ok()?;
    (status == Status::StreamEnd && object.len() == length).then_some(object)
}
