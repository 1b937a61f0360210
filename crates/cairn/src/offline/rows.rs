//! The rows in the bucket `key` of a bbolt database: one for each change, in the order of their revisions.
//!
//! A row's *name* is its key in the bucket: the encoded revision, followed by `t` for a tombstone. Its
//! *record* is its value there: an encoded `mvccpb.KeyValue`.

use std::collections::HashMap;

use mvcc::Revision;
use prost::Message;

use super::error::Error;

/// The name of the bucket with the rows.
pub(super) const BUCKET: &[u8] = b"key";

/// The revision in the name of a row, and whether the row is a tombstone.
pub(super) fn revision(name: &[u8]) -> Result<(Revision, bool), Error> {
    match name.split_first_chunk() {
        Some((at, mark @ ([] | b"t"))) => Ok((Revision::from_row_key(at), !mark.is_empty())),
        _ => Err(invalid(name, "parse revision key")),
    }
}

fn invalid(name: &[u8], what: &str) -> Error {
    Error::Row(format!("cannot {what}, key: {:?}", name.escape_ascii().to_string()))
}

/// `mvccpb.KeyValue` with only its key, so that decoding does not copy the value.
#[derive(Message)]
struct Key {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
}

/// The client's key in the record of a row. The key is empty in the row that a restore adds to raise the
/// revision.
pub(super) fn key(name: &[u8], record: &[u8]) -> Result<Vec<u8>, Error> {
    Ok(Key::decode(record).map_err(|_| invalid(name, "unmarshal value"))?.key)
}

/// The keys that exist after the rows that were added so far, each with the revision of its last row.
#[derive(Default)]
pub(super) struct LiveKeys(pub(super) HashMap<Vec<u8>, Revision>);

impl LiveKeys {
    /// Applies the next row, and returns its revision.
    pub(super) fn add(&mut self, name: &[u8], record: &[u8]) -> Result<Revision, Error> {
        let (at, is_tombstone) = revision(name)?;
        let key = key(name, record)?;
        if is_tombstone {
            self.0.remove(&key);
        } else {
            self.0.insert(key, at);
        }
        Ok(at)
    }
}
