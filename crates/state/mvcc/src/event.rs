//! The change of one key at one revision, as watchers receive it.

use bytes::Bytes;

use crate::history::Version;
use crate::record::{self, Header};
use crate::revision::Revision;

/// One change. Its bytes are encoded once and shared from then on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// True for a deletion, false for a put.
    pub tombstone: bool,
    /// The revision of the change.
    pub revision: Revision,
    /// The key, a slice of `record`.
    pub key: Bytes,
    /// The number of puts since the key was created, this one included; 0 for a deletion.
    pub version: i64,
    /// The revision that created the key; 0 for a deletion.
    pub create_revision: i64,
    /// The lease that the key is attached to; 0 for none.
    pub lease: i64,
    /// The encoded `mvccpb.KeyValue` that watchers receive: for a put the stored row, for a deletion the key
    /// and the revision.
    pub record: Bytes,
}

impl Event {
    pub(crate) fn put(at: Revision, header: &Header<'_>, value: &[u8]) -> Event {
        let record = record::encode(header, value);
        Event::of(&Version::put(at, header, record.len()), header.key.len(), record)
    }

    pub(crate) fn tombstone(key: &[u8], at: Revision) -> Event {
        let header = Header { key, mod_revision: at.main, ..Header::default() };
        let length = record::key_field_len(key.len());
        Event::of(&Version::tombstone(at, length), key.len(), record::encode(&header, &[]))
    }

    /// The event of a version. `record` must begin with the protobuf field that holds the key, and the key is
    /// `key_len` bytes long.
    pub(crate) fn of(version: &Version, key_len: usize, record: Bytes) -> Event {
        let end = record::key_field_len(key_len);
        Event {
            tombstone: version.is_tombstone(),
            revision: version.revision(),
            key: record.slice(end - key_len..end),
            version: version.version,
            create_revision: version.create,
            lease: version.lease,
            record,
        }
    }

    /// The length of key and value, in bytes.
    pub fn size(&self) -> usize {
        self.key.len() + record::value_of(&self.record).map_or(0, <[u8]>::len)
    }

    /// The index's entry for this event.
    pub(crate) fn version(&self) -> Version {
        if self.tombstone {
            Version::tombstone(self.revision, record::key_field_len(self.key.len()))
        } else {
            let Event { create_revision, version, lease, .. } = *self;
            let header = Header { create_revision, version, lease, ..Header::default() };
            Version::put(self.revision, &header, self.record.len())
        }
    }

    /// The row to store. A tombstone's row holds only the user's key, since the row is stored under its
    /// revision.
    pub(crate) fn row(&self) -> backend::Row {
        let record = if self.tombstone {
            self.record.slice(..record::key_field_len(self.key.len()))
        } else {
            self.record.clone()
        };
        backend::Row { tombstone: self.tombstone, record }
    }
}
