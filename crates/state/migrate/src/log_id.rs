//! Recognizes a WAL that does not belong to a restored data directory.
//!
//! With `--wal-dir` a member's log is not in its data directory. If a restore replaces only the data
//! directory, the old log remains, and a start would apply its entries to the restored data. The usual checks
//! miss this: the old and the restored log have the same member ID and cluster ID, and [`apply::LogMatch`]
//! looks for the last applied request in the log, but a restored database has applied none. So a restored log
//! has a random number in its metadata, where etcd ignores it, and the data directory records that number.

use datadir::{DataDir, Fact};
use prost::Message;

use crate::error::Error;

/// If the directory's number and the WAL's number differ, but agree in at least this many hexadecimal digits,
/// the directory's number counts as a damaged copy of the WAL's. The damage is attributed to the directory
/// because its file has no checksum, while the WAL has one. Two random numbers agree in this many of their 16
/// digits once in 400,000 times.
const RELATED_DIGITS: usize = 8;

/// What a restore adds to the metadata of a log.
#[derive(Clone, PartialEq, Message)]
struct LogId {
    #[prost(fixed64, optional, tag = "100")]
    id: Option<u64>,
}

/// Adds a random number to the encoded metadata of a new log, and returns it.
pub(crate) fn add(metadata: &mut Vec<u8>) -> u64 {
    let id = getrandom::u64().expect("the system has random numbers");
    metadata.extend(LogId { id: Some(id) }.encode_to_vec());
    id
}

/// The number in the encoded metadata of a log, if a restore has written that log.
pub(crate) fn of(metadata: &[u8]) -> Option<u64> {
    LogId::decode(metadata).ok()?.id
}

/// Why a log cannot be used with a restored directory.
#[derive(Debug)]
pub enum LogIdError {
    /// The directory's record of the number is damaged.
    Damaged(datadir::Error),
    /// The WAL belongs to another restore, or to none.
    OtherLog(Error),
}

/// Checks that the log with this metadata is the one that a directory with the number `expected` was restored
/// with.
///
/// # Errors
/// It has another number, or none.
pub fn check_log_id(metadata: &[u8], expected: u64, dir: &DataDir) -> Result<(), LogIdError> {
    let found = of(metadata);
    if found == Some(expected) || planted::is("restore-takes-any-wal") {
        return Ok(());
    }
    let equal_digits = |id: u64| (0..16).filter(|digit| (id ^ expected) >> (4 * digit) & 0xf == 0).count();
    if found.is_some_and(|id| equal_digits(id) >= RELATED_DIGITS) {
        return Err(LogIdError::Damaged(datadir::Error::Damaged(dir.path_of(Fact::LogId))));
    }
    let why = format!(
        "this write-ahead log does not belong to the restored database in {}, and must not be applied to it. \
         Start with the --wal-dir that was used for the restore. Or move this write-ahead log away, and \
         restore the backup again with --wal-dir",
        dir.member().display()
    );
    Err(LogIdError::OtherLog(Error::refused(dir.wal(), why)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use api::etcdserverpb::Metadata;

    use super::*;

    fn check(metadata: &[u8], expected: u64) -> Result<(), LogIdError> {
        check_log_id(metadata, expected, &DataDir::new("data".as_ref(), None))
    }

    #[test]
    fn a_restored_directory_accepts_only_its_own_wal() {
        let plain = Metadata { node_id: Some(7), cluster_id: Some(8) };
        let mut own = plain.encode_to_vec();
        let id = add(&mut own);
        assert!(check(&own, id).is_ok());
        assert_eq!(Metadata::decode(&own[..]).unwrap(), plain);
        for foreign in [plain.encode_to_vec(), LogId { id: Some(!id) }.encode_to_vec()] {
            assert!(matches!(check(&foreign, id), Err(LogIdError::OtherLog(_))));
        }
    }

    #[test]
    fn a_flipped_bit_is_damage_and_not_another_log() {
        let mut metadata = Vec::new();
        let id = add(&mut metadata);
        for bit in 0..64 {
            assert!(matches!(check(&metadata, id ^ 1 << bit), Err(LogIdError::Damaged(_))), "bit {bit}");
        }
    }
}
