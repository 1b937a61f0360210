//! Lets `cairn log` and `cairn undo` observe each revision while backups are replayed.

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

/// Receives the revisions of a replay. An error from any method aborts the replay.
#[allow(clippy::missing_errors_doc)]
pub trait Observer {
    /// Called first, with the state of the full backup.
    fn begin(&mut self, state: &Shared) -> Result<(), Error>;

    /// Called for each revision, once the store has it.
    fn written(&mut self, store: &Store, written: Written<'_>) -> Result<(), Error>;

    /// Called before an entry that may compact the store, while the earlier revisions can still be read.
    fn before_compaction(&mut self, _store: &Store) -> Result<(), Error> {
        Ok(())
    }
}

/// A revision that an entry has created.
pub struct Written<'a> {
    /// The revision's number.
    pub revision: i64,
    /// The revision's puts and deletions.
    pub events: &'a Events,
    /// When the leader first saw the revision, in seconds since 1970.
    pub time: i64,
    entry: &'a Entry,
    /// Whether a client has requested the entry. False for the expiry of a lease.
    is_requested: bool,
}

impl<'a> Written<'a> {
    /// Returns the revision that `entry` has created, or `None` if it has changed no key. `moments` are the
    /// time samples of the increment `part`.
    pub(crate) fn of(
        entry: &'a Entry,
        applied: &'a Applied,
        moments: &[Moment],
        part: &Part,
    ) -> Option<Self> {
        let (revision, events) = applied.events.as_ref()?;
        // The first sample at or after this entry.
        let seen = moments.get(moments.partition_point(|moment| moment.index < entry.index.0));
        let time = seen.map_or(part.time, |moment| moment.time);
        // `applied.id` is the ID of the client's request, or 0 if no client waits for the entry.
        Some(Written { revision: *revision, events, time, entry, is_requested: applied.id != 0 })
    }

    /// The revision's metadata that the store does not keep: its time, its user, and the lease, if any, whose
    /// revocation or expiry has caused the revision.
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

/// Whether an entry may be a compaction. This errs on the safe side: it is true for all entries except puts,
/// deletions and transactions.
pub(crate) fn may_compact(entry: &Entry) -> bool {
    let writes =
        |one: InternalRaftRequest| one.put.is_some() || one.delete_range.is_some() || one.txn.is_some();
    // `is_simple_write` recognizes the most common writes from their bytes, which saves decoding them.
    !raft_request::is_simple_write(&entry.data) && !writes(request(entry))
}

/// Decodes the request of an entry without copying its values.
fn request(entry: &Entry) -> InternalRaftRequest {
    raft_request::decode(Bytes::from_owner(entry.data.clone())).unwrap_or_default()
}
