//! Two files of timestamps: the journal that maps times to revisions, and the time at which a replica was
//! last up to date. They are rewritten often and decide nothing about a member, so they are not part of its
//! [`crate::MemberState`].

use std::path::PathBuf;

use super::files::StateFile;
use crate::{DataDir, Error};

impl DataDir {
    /// The path of the journal that maps times to revisions. The server's index of revision times appends to
    /// this file itself, without using this crate.
    pub fn revision_times(&self) -> PathBuf {
        self.path(StateFile::RevisionTimes)
    }

    /// Reads the journal of revision times. Returns `None` if it does not exist.
    pub fn read_revision_times(&self) -> Result<Option<Vec<u8>>, Error> {
        self.read(StateFile::RevisionTimes)
    }

    /// Replaces the journal of revision times atomically and durably.
    pub fn replace_revision_times(&self, bytes: &[u8]) -> Result<(), Error> {
        self.replace_file(&self.revision_times(), bytes, true)
    }

    /// When this replica was last up to date with its cluster, in seconds since 1970.
    pub fn read_current_at(&self) -> Result<Option<i64>, Error> {
        let file = StateFile::ReplicaCurrentAt;
        let decode = |bytes: Vec<u8>| file.decode(&bytes).ok_or_else(|| Error::Damaged(self.path(file)));
        self.read(file)?.map(decode).transpose()
    }

    /// Stores the time at which this replica was last up to date, without a sync. `None` removes the file.
    pub fn write_current_at(&self, time: Option<i64>) -> Result<(), Error> {
        let file = StateFile::ReplicaCurrentAt;
        match time {
            Some(time) => self.replace_file(&self.path(file), &file.encode(&time), false),
            None => self.remove_file(&self.path(file)),
        }
    }
}
