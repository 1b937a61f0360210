//! The format of snapshots between Cairn's members: the key-value pairs of etcd's buckets, sorted by bucket
//! and key.
//!
//! A bbolt file can be read only once it is complete, so its receiver writes all data twice. This format is
//! converted while it arrives. It is never stored. Compressed rows stay compressed (`compressed_row.rs`).
//! Numbers are big endian.
//!
//! | part | bytes |
//! |---|---|
//! | start | [`PAIRS_MAGIC`] |
//! | each pair | the lengths of bucket name, key and value (u32 each), and then these three |
//! | end | three lengths of zero, and the CRC-32C of all bytes before it (u32) |

use crate::error::Error;
use crate::export::Sink;
use std::io::{self, Read, Write};

/// The first bytes of a snapshot in Cairn's format. A bbolt file begins with zeros.
pub const PAIRS_MAGIC: &[u8] = b"cairn pairs 1\n";

/// The three zero lengths that follow the last pair. `END.len()` is also the size of the three lengths with
/// which every pair begins.
const END: [u8; 12] = [0; 12];

/// Counts the bytes that a [`Writer`] would write.
pub(crate) struct Size(pub(crate) u64);

impl Size {
    pub(crate) const EMPTY: Size = Size((PAIRS_MAGIC.len() + END.len() + size_of::<u32>()) as u64);
}

impl Sink for Size {
    fn put(&mut self, bucket: &[u8], key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.0 += (END.len() + bucket.len() + key.len() + value.len()) as u64;
        Ok(())
    }
}

pub(crate) struct Writer<F> {
    sink: F,
    checksum: u32,
    /// A reused buffer for the bytes before a pair's value: the three lengths, the bucket name and the key.
    head: Vec<u8>,
}

impl<F: Write> Writer<F> {
    pub(crate) fn begin(mut sink: F) -> Result<Writer<F>, Error> {
        sink.write_all(PAIRS_MAGIC).map_err(unwritable)?;
        Ok(Writer { sink, checksum: crc32c::crc32c(PAIRS_MAGIC), head: Vec::new() })
    }

    pub(crate) fn end(mut self) -> Result<F, Error> {
        // An empty pair is encoded as `END`.
        self.put(&[], &[], &[])?;
        self.sink.write_all(&self.checksum.to_be_bytes()).map_err(unwritable)?;
        Ok(self.sink)
    }
}

impl<F: Write> Sink for Writer<F> {
    fn put(&mut self, bucket: &[u8], key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.head.clear();
        for part in [bucket, key, value] {
            self.head.extend_from_slice(&crate::values::length_of(part)?.to_be_bytes());
        }
        self.head.extend_from_slice(bucket);
        self.head.extend_from_slice(key);
        for bytes in [&self.head[..], value] {
            self.checksum = crc32c::crc32c_append(self.checksum, bytes);
            self.sink.write_all(bytes).map_err(unwritable)?;
        }
        Ok(())
    }
}

/// Reads `body` to its end, and passes all pairs to `sink`. The checksum comes last, so the pairs are valid
/// only if this succeeds.
pub(crate) fn read(body: &mut dyn Read, sink: &mut dyn Sink) -> Result<(), Error> {
    let invalid = |what: &str| Err(Error::Body(what.to_owned()));
    let mut source = Source { body, bytes: Vec::new(), checksum: 0 };
    if source.next(PAIRS_MAGIC.len())? != PAIRS_MAGIC {
        return invalid("the snapshot has an unknown format");
    }
    let mut last = (Vec::new(), Vec::new());
    loop {
        let head = source.next(END.len())?;
        if head == END {
            break;
        }
        let (lengths, _) = head.as_chunks::<4>();
        let [bucket, key, value] = [0, 1, 2].map(|at| u32::from_be_bytes(lengths[at]) as usize);
        if bucket.max(key) > bolt::MAX_KEY || key == 0 || value > bolt::MAX_VALUE {
            return invalid("a key or value in the snapshot has an invalid length");
        }
        let (bucket, rest) = source.next(bucket + key + value)?.split_at(bucket);
        let (key, value) = rest.split_at(key);
        if (bucket, key) <= (&last.0[..], &last.1[..]) {
            return invalid("the snapshot's keys are out of order");
        }
        bucket.clone_into(&mut last.0);
        key.clone_into(&mut last.1);
        sink.put(bucket, key, value)?;
    }
    let expected = source.checksum.to_be_bytes();
    if source.next(expected.len())? != expected {
        return invalid("the snapshot fails its checksum");
    }
    match source.body.read(&mut [0]).map_err(unreadable)? {
        0 => Ok(()),
        _ => invalid("the snapshot has extra data after its checksum"),
    }
}

struct Source<'a> {
    body: &'a mut dyn Read,
    bytes: Vec<u8>,
    checksum: u32,
}

impl Source<'_> {
    /// Reads the next `length` bytes. A damaged length must not allocate much, so the buffer grows as the
    /// bytes arrive.
    fn next(&mut self, length: usize) -> Result<&[u8], Error> {
        const STEP: usize = 1 << 20;
        for from in (0..length).step_by(STEP) {
            let to = length.min(from + STEP);
            self.bytes.resize(self.bytes.len().max(to), 0);
            self.body.read_exact(&mut self.bytes[from..to]).map_err(unreadable)?;
        }
        self.checksum = crc32c::crc32c_append(self.checksum, &self.bytes[..length]);
        Ok(&self.bytes[..length])
    }
}

fn unwritable(error: io::Error) -> Error {
    Error::Sink(error.to_string())
}

fn unreadable(error: io::Error) -> Error {
    Error::Body(format!("the snapshot is incomplete: {error}"))
}
