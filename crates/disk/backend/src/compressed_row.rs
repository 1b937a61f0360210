//! A compressed row in a snapshot of Cairn's own format (`pairs.rs`).
//!
//! The row is sent as it is stored: the length of its zstd frame (u32), the frame, and the encoded row. The
//! receiver decompresses it, so that damage is not copied. If the receiver uses compression too, it stores
//! the same frame, and the sender's dictionaries with it.

use crate::dictionaries::{MAX_DICTIONARIES, NO_DICTIONARY, decompress};
use crate::error::Error;
use crate::tables::{Field, RowKey, Stored, decode_row};
use std::collections::BTreeMap;
use zstd::zstd_safe::DDict;

/// The snapshot's bucket of zstd dictionaries, in which each key is a dictionary's number (u64). The bucket's
/// name sorts before `key`, the bucket of the rows.
pub(crate) const DICTIONARY_BUCKET: &[u8] = b"dictionaries";

/// In a snapshot, the key of a compressed row is its revision followed by this byte.
pub(crate) const COMPRESSED_MARK: u8 = b'z';

/// A received row whose value has the right checksum.
pub(crate) struct CompressedRow {
    pub(crate) frame: Vec<u8>,
    /// The encoded row. Like `field`, it still has the position of the frame in the sender's store.
    pub(crate) encoded: Vec<u8>,
    /// Describes the record's value field, which is stored apart from the row: its span, its uncompressed
    /// length and its dictionary.
    pub(crate) field: Field,
    pub(crate) record_len: usize,
}

/// Decompresses the rows of one snapshot.
#[derive(Default)]
pub(crate) struct Verifier {
    dictionaries: BTreeMap<u64, DDict<'static>>,
    record: Vec<u8>,
}

impl Verifier {
    /// Adds a received dictionary, and returns its number.
    pub(crate) fn add_dictionary(&mut self, key: &[u8], bytes: &[u8]) -> Result<u64, Error> {
        let invalid = || Error::Body("a compression dictionary is invalid".to_owned());
        let number = key.try_into().map(u64::from_be_bytes).map_err(|_| invalid())?;
        let has_room = (self.dictionaries.len() as u64) < MAX_DICTIONARIES;
        // Dictionaries that this store creates later are numbered upwards from the received ones, so a
        // received number must be far below `u64::MAX`.
        if !has_room || !(NO_DICTIONARY + 1..u64::MAX / 2).contains(&number) {
            return Err(invalid());
        }
        self.dictionaries.insert(number, DDict::try_create(bytes).ok_or_else(invalid)?);
        Ok(number)
    }

    /// Returns the row and its whole record, unless it is damaged.
    pub(crate) fn verify(&mut self, key: &RowKey, bytes: &[u8]) -> Option<(CompressedRow, &[u8])> {
        let (length, bytes) = bytes.split_first_chunk()?;
        let (frame, encoded) = bytes.split_at_checked(u32::from_be_bytes(*length) as usize)?;
        // `rest` is the record without its value field, `at` is the offset of that field in the record, and
        // `checksum` is that of the uncompressed field.
        let Stored::Apart { rest, field, checksum, at } = decode_row(key, encoded).ok()? else { return None };
        let dictionary = match field.dictionary? {
            NO_DICTIONARY => None,
            number => Some(self.dictionaries.get(&number)?),
        };
        let record_len = rest.len() + field.length as usize;
        // `field.length` is the uncompressed length, and `field.span.length` that of the stored frame.
        if record_len > bolt::MAX_VALUE || frame.len() != field.span.length as usize {
            return None;
        }
        self.record.resize(record_len.max(self.record.len()), 0);
        let record = &mut self.record[..record_len];
        let (head, tail) = record.split_at_mut(at);
        let (value, tail) = tail.split_at_mut(field.length as usize);
        if !decompress(dictionary, frame, value) || crc32c::crc32c(value) != checksum {
            return None;
        }
        head.copy_from_slice(&rest[..at]);
        tail.copy_from_slice(&rest[at..]);
        Some((CompressedRow { frame: frame.to_vec(), encoded: encoded.to_vec(), field, record_len }, record))
    }
}
