//! The trait through which transactions read: [`Reader`]. A transaction in the log reads its own
//! [`WriteTxn`], and a read-only transaction reads the store at a [`Pinned`] revision.

use std::cell::Cell;

use api::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use api::mvccpb::KeyValue;
use bytes::Bytes;
use mvcc::{
    KeyInfo, KeyRange, RangeQuery, RangeResult, ReadError, Record, Selected, SortOrder, SortTarget, Store,
    WriteTxn,
};

use crate::lists::Lists;
use crate::rejection::{Failure, ReadFailure, Rejection};

/// Reads at one revision.
pub(crate) trait Reader {
    /// The revision that this reader sees as the current one.
    fn revision(&self) -> i64;

    /// Finds the records of a range, and reads none of them.
    fn select(&self, query: &RangeQuery) -> Result<Selected, ReadFailure>;

    /// Reads a range.
    fn range(&self, query: &RangeQuery) -> Result<RangeResult, ReadFailure>;

    /// Whether `holds` is true for every key in a range, by the index alone.
    fn all_keys(&self, range: &KeyRange, holds: impl FnMut(KeyInfo) -> bool) -> Result<bool, ReadFailure>;

    /// Reads one key, if it exists. `stored` is true if the caller needs the whole stored record. Otherwise
    /// only the metadata in the index is needed, and the result may lack the key and the value.
    fn read_key(&self, key: &Bytes, stored: bool) -> Result<Option<KeyValue>, ReadFailure>;
}

impl Reader for WriteTxn<'_> {
    fn revision(&self) -> i64 {
        WriteTxn::revision(self)
    }

    fn select(&self, query: &RangeQuery) -> Result<Selected, ReadFailure> {
        Ok(WriteTxn::select(self, query)?)
    }

    fn range(&self, query: &RangeQuery) -> Result<RangeResult, ReadFailure> {
        Ok(WriteTxn::range(self, query)?)
    }

    fn all_keys(&self, range: &KeyRange, holds: impl FnMut(KeyInfo) -> bool) -> Result<bool, ReadFailure> {
        Ok(WriteTxn::all_keys(self, range, holds))
    }

    fn read_key(&self, key: &Bytes, stored: bool) -> Result<Option<KeyValue>, ReadFailure> {
        if stored {
            return Ok(self.value(key)?.map(|record| record.decode()));
        }
        Ok(self.lookup(key).map(metadata))
    }
}

/// A `KeyValue` that has only the metadata, without key and value.
fn metadata(info: KeyInfo) -> KeyValue {
    KeyValue {
        create_revision: info.create_revision,
        mod_revision: info.mod_revision.main,
        version: info.version,
        lease: info.lease,
        ..KeyValue::default()
    }
}

/// A reader that keeps seeing the revision that was current when it was created, while writes continue.
pub(crate) struct Pinned<'a> {
    store: &'a Store,
    revision: i64,
    /// Set when a read has failed because `revision` itself was compacted.
    is_compacted: Cell<bool>,
}

impl<'a> Pinned<'a> {
    /// The store at its current revision.
    pub(crate) fn new(store: &'a Store) -> Self {
        Pinned { store, revision: store.current_revision(), is_compacted: Cell::new(false) }
    }

    /// The oldest readable revision.
    pub(crate) fn compact_revision(&self) -> i64 {
        self.store.compact_revision()
    }

    /// Whether a read failed because the pinned revision itself was compacted.
    pub(crate) fn was_compacted(&self) -> bool {
        self.is_compacted.get()
    }

    /// Calls `read` with the revision `requested`, or with the pinned revision if `requested` is 0 or less.
    fn at<T>(
        &self,
        requested: i64,
        read: impl FnOnce(i64) -> Result<T, ReadError>,
    ) -> Result<T, ReadFailure> {
        if requested > self.revision {
            return Err(Rejection::FutureRevision.into());
        }
        let now = requested <= 0;
        let result = read(if now { self.revision } else { requested });
        if now && matches!(result, Err(ReadError::Compacted { .. })) {
            self.is_compacted.set(true);
        }
        Ok(result?)
    }
}

impl Reader for Pinned<'_> {
    fn revision(&self) -> i64 {
        self.revision
    }

    fn select(&self, query: &RangeQuery) -> Result<Selected, ReadFailure> {
        self.at(query.revision, |revision| self.store.select(&RangeQuery { revision, ..query.clone() }))
    }

    fn range(&self, query: &RangeQuery) -> Result<RangeResult, ReadFailure> {
        self.at(query.revision, |revision| self.store.range(&RangeQuery { revision, ..query.clone() }))
    }

    fn all_keys(&self, range: &KeyRange, holds: impl FnMut(KeyInfo) -> bool) -> Result<bool, ReadFailure> {
        self.at(0, |revision| self.store.all_keys(range, revision, holds))
    }

    fn read_key(&self, key: &Bytes, _stored: bool) -> Result<Option<KeyValue>, ReadFailure> {
        let result = self.range(&RangeQuery::new(KeyRange::Key(key.clone())))?;
        Ok(result.records.first().map(Record::decode))
    }
}

/// The query for a request.
pub fn query(request: &RangeRequest) -> RangeQuery {
    let target = request.sort_target();
    let order = request.sort_order();
    let by_key = target == SortTarget::Key && order != SortOrder::Descend;
    RangeQuery {
        range: KeyRange::from_request(&request.key, &request.range_end),
        revision: request.revision,
        limit: request.limit,
        sort: (!by_key).then_some((target, order)),
        min_mod_revision: request.min_mod_revision,
        max_mod_revision: request.max_mod_revision,
        min_create_revision: request.min_create_revision,
        max_create_revision: request.max_create_revision,
        keys_only: request.keys_only,
        count_only: request.count_only,
    }
}

/// Executes a range. The response's header has only the revision, and its `kvs` stay empty: the matching
/// records are added to `lists`, which collects the records of the whole response.
pub(crate) fn range(
    reader: &impl Reader,
    request: &RangeRequest,
    lists: &mut Lists,
) -> Result<RangeResponse, ReadFailure> {
    let (count, more) = lists.select(reader, &query(request))?;
    Ok(RangeResponse { header: header(reader.revision()), kvs: Vec::new(), more, count })
}

/// The header of a response that is nested in a transaction's response.
#[allow(clippy::unnecessary_wraps)]
pub(crate) fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}

impl From<ReadError> for ReadFailure {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Compacted { .. } => Rejection::Compacted.into(),
            ReadError::Future { .. } => Rejection::FutureRevision.into(),
            error @ ReadError::Storage(_) => Failure::Store(error).into(),
        }
    }
}

impl From<ReadError> for Failure {
    /// For reads at the current revision, which cannot be rejected.
    fn from(error: ReadError) -> Self {
        Failure::Store(error)
    }
}
