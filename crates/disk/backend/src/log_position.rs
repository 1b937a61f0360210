//! The position of a store in its log, and the request that identifies that log.
//!
//! An index and a term do not identify a log: all clusters with the same flags begin with the same indexes
//! and terms. A request, however, has a random ID. So each flush records the ID of the last applied request,
//! and a start compares that ID with the WAL. In this file, *the record* is that stored ID, not the record of
//! a row.
//!
//! The record includes the index of its flush. A release that does not write the record advances only the
//! store's index. The two indexes then differ, and the record is ignored.

use std::io;

use redb::{ReadTransaction, TableHandle as _};

use crate::error::Error;
use crate::open::{number, own};
use crate::scrub::read_entry;
use crate::tables::{CONSISTENT_INDEX, OWN, Table};

/// The key of the record in `OWN`, the table of the store's metadata. Its value is the index and the
/// request's ID, both big endian, or is empty if the ID is unknown.
pub(crate) const LAST_REQUEST: &str = "last_request";

/// How far the durable state of a store has applied its log, and which log that is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogPosition {
    /// The index of the last applied entry.
    pub index: u64,
    /// The ID of the last request up to that entry. After a snapshot, a conversion or an upgrade, the ID is
    /// unknown until the next request is applied.
    pub last_request: Option<u64>,
}

impl LogPosition {
    /// Reads the position from the bytes of a store's file, without a lock or a change.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if the bytes are no intact store, [`Error::Storage`] if the disk fails.
    pub fn of_file(read_at: &dyn Fn(&mut [u8], u64) -> io::Result<()>) -> Result<LogPosition, Error> {
        let index = read_entry(read_at, Table::Meta.name(), CONSISTENT_INDEX)?;
        let index = number("consistent_index", index.as_deref())?;
        let record = match read_entry(read_at, OWN.name(), LAST_REQUEST.as_bytes()) {
            // The record is optional, so a damaged one counts as unknown.
            Err(Error::Corrupt(_)) => None,
            read => read?,
        };
        Ok(LogPosition { index, last_request: decode(index, record) })
    }

    pub(crate) fn of_transaction(reads: &ReadTransaction) -> Result<LogPosition, Error> {
        let index = crate::open::position(reads)?.index;
        Ok(LogPosition { index, last_request: decode(index, own(reads, LAST_REQUEST)?) })
    }
}

pub(crate) fn encode(index: u64, request: Option<u64>) -> Vec<u8> {
    request.map_or_else(Vec::new, |id| [index.to_be_bytes(), id.to_be_bytes()].concat())
}

/// The ID in a record, if that was written at `index`.
fn decode(index: u64, record: Option<Vec<u8>>) -> Option<u64> {
    let id = record?.strip_prefix(&index.to_be_bytes())?.try_into().ok()?;
    Some(u64::from_be_bytes(id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_void_once_another_release_has_moved_the_index() {
        assert_eq!(decode(7, Some(encode(7, Some(42)))), Some(42));
        assert_eq!(decode(8, Some(encode(7, Some(42)))), None);
        assert_eq!(decode(7, Some(encode(7, None))), None);
    }
}
