//! What a replay shows of each revision.

use api::cairnpb::{Author, LogEntry};
use api::etcdserverpb::InternalRaftRequest;
use api::raft_request;
use apply::{Applied, Shared};
use bytes::Bytes;
use mvcc::{Events, Store};
use raft::Entry;
use time_index::Moment;

use crate::error::Error;
use crate::manifest::Part;

/// Follows a replay. An error of any function ends it.
#[allow(clippy::missing_errors_doc)]
pub trait Observer {
    /// Gets the state of the full backup.
    fn begin(&mut self, state: &Shared) -> Result<(), Error>;

    /// Gets each revision, once the store has it.
    fn written(&mut self, store: &Store, written: Written<'_>) -> Result<(), Error>;

    /// Gets the last chance to read the revisions so far.
    fn before_compaction(&mut self, _store: &Store) -> Result<(), Error> {
        Ok(())
    }
}

/// A revision that an entry has created.
pub struct Written<'a> {
    /// Its number.
    pub revision: i64,
    /// Its puts and deletions.
    pub events: &'a Events,
    /// When the leader first saw it, in seconds since 1970.
    pub time: i64,
    entry: &'a Entry,
    /// False for the expiry of a lease.
    is_requested: bool,
}

impl<'a> Written<'a> {
    /// None if the entry has changed no key. `moments` are those of the increment `part`.
    pub(crate) fn of(
        entry: &'a Entry,
        applied: &'a Applied,
        moments: &[Moment],
        part: &Part,
    ) -> Option<Self> {
        let (revision, events) = applied.events.as_ref()?;
        let seen = moments.get(moments.partition_point(|moment| moment.index < entry.index.0));
        let time = seen.map_or(part.time, |moment| moment.time);
        Some(Written { revision: *revision, events, time, entry, is_requested: applied.id != 0 })
    }

    /// What no store knows about it: its time, its user, and the lease whose end it is.
    pub fn circumstances(&self) -> LogEntry {
        let request = request(self.entry);
        let user = request.header.map(|header| header.username).filter(|user| !user.is_empty());
        LogEntry {
            revision: self.revision,
            time: self.time,
            author: user.map(|user| Author { user, ..Author::default() }),
            lease: request.lease_revoke.map_or(0, |revoke| revoke.id),
            lease_expired: request.lease_revoke.is_some() && !self.is_requested,
            ..LogEntry::default()
        }
    }
}

/// False for the entries that write keys.
pub(crate) fn may_compact(entry: &Entry) -> bool {
    let writes =
        |one: InternalRaftRequest| one.put.is_some() || one.delete_range.is_some() || one.txn.is_some();
    !raft_request::is_simple_write(&entry.data) && !writes(request(entry))
}

/// Copies no values.
fn request(entry: &Entry) -> InternalRaftRequest {
    raft_request::decode(Bytes::from_owner(entry.data.clone())).unwrap_or_default()
}
