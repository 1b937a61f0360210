//! Recognizes the log of another life beside a restored data directory.
//!
//! With `--wal-dir` a member's log is not in its data directory. A restore that replaces only that directory would be
//! followed by the old log, whose entries a start would apply to the restored data. Member and cluster have the same ids
//! in both, and so may the entries. So a restored log has a random number in its metadata, where etcd passes over it, and
//! the data directory notes that number. Other directories have neither.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use prost::Message;

use crate::bootstrap::StartError;

/// The file in the member's directory.
const FILE: &str = "log-id";

/// What a restore adds to the metadata of a log.
#[derive(Clone, PartialEq, Message)]
struct LogId {
    #[prost(fixed64, optional, tag = "100")]
    id: Option<u64>,
}

/// Binds a new log, by its encoded metadata, to the directory of a new member.
///
/// # Errors
/// The file in that directory cannot be written.
pub fn bind_log(metadata: &mut Vec<u8>, member_dir: &Path) -> io::Result<()> {
    let id = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
    metadata.extend(LogId { id: Some(id) }.encode_to_vec());
    let mut file = File::create_new(member_dir.join(FILE))?;
    file.write_all(name(id).as_bytes())?;
    file.sync_all()
}

/// Refuses a log to which the member's directory is not bound.
pub(crate) fn check(metadata: &[u8], member_dir: &Path, wal_dir: &Path) -> Result<(), StartError> {
    let path = member_dir.join(FILE);
    let expected = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => read.map_err(|error| StartError::Io(path, error))?,
    };
    let id = LogId::decode(metadata).ok().and_then(|log| log.id);
    if id.is_some_and(|id| name(id) == expected.trim()) {
        return Ok(());
    }
    let what = format!(
        "this write-ahead log is of another life than the restored data in {}, and would be applied on top of them. Move \
         it away, and restore the backup again with --wal-dir; or start with the --wal-dir of the restore",
        member_dir.display()
    );
    Err(StartError::NotOurs(wal_dir.to_owned(), what))
}

/// The random number of a restored directory.
pub(crate) fn restored(member_dir: &Path) -> Option<u64> {
    u64::from_str_radix(fs::read_to_string(member_dir.join(FILE)).ok()?.trim(), 16).ok()
}

fn name(id: u64) -> String {
    format!("{id:016x}")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use api::etcdserverpb::Metadata;

    use super::*;

    #[test]
    fn a_restored_directory_takes_its_own_log_only() {
        let directory = tempfile::tempdir().unwrap();
        let plain = Metadata { node_id: Some(7), cluster_id: Some(8) };
        let is_taken = |metadata: &[u8]| check(metadata, directory.path(), Path::new("wal")).is_ok();
        assert!(is_taken(&plain.encode_to_vec()), "this directory was not restored");
        let mut own = plain.encode_to_vec();
        bind_log(&mut own, directory.path()).unwrap();
        assert!(is_taken(&own));
        assert_eq!(Metadata::decode(&own[..]).unwrap(), plain);
        assert!(!is_taken(&plain.encode_to_vec()));
        let mut other = plain.encode_to_vec();
        bind_log(&mut other, tempfile::tempdir().unwrap().path()).unwrap();
        assert!(!is_taken(&other));
    }
}
