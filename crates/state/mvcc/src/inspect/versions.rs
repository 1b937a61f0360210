//! Lists the past versions of one key, newest first and in pages.

use crate::error::{ReadError, missing_row};
use crate::history::KeyInfo;
use crate::record::Record;
use crate::store::Store;

/// A query for the versions of a key.
#[derive(Clone, Copy, Debug)]
pub struct VersionsQuery<'a> {
    /// The key.
    pub key: &'a [u8],
    /// Only versions before this revision; 0 for all.
    pub before: i64,
    /// The size of a page, in versions. It is exceeded where a page would otherwise end within a transaction.
    pub limit: usize,
    /// The approximate limit for the records of a page, in bytes. With `None`, no records are read, and the
    /// result comes from the index alone.
    pub records: Option<usize>,
}

/// One page of the result of a [`VersionsQuery`].
#[derive(Clone, Debug)]
pub struct Versions {
    /// The current revision.
    pub revision: i64,
    /// The oldest readable revision; -1 if nothing was compacted.
    pub compact_revision: i64,
    /// The versions, the newest first.
    pub versions: Vec<PastVersion>,
    /// Whether older versions follow this page.
    pub more: bool,
}

/// One version of a key.
#[derive(Clone, Debug)]
pub struct PastVersion {
    /// The version's metadata. For a deletion, all fields but `mod_revision` are zero.
    pub info: KeyInfo,
    /// Whether the key was deleted.
    pub tombstone: bool,
    /// The length of the stored record, in bytes.
    pub length: usize,
    /// The record, if the query requested records and this version is not a deletion.
    pub record: Option<Record>,
}

impl Store {
    /// The versions of a key that no compaction has made unreadable.
    ///
    /// # Errors
    /// When the backend fails.
    pub fn versions(&self, query: &VersionsQuery<'_>) -> Result<Versions, ReadError> {
        // The key's history and the view are taken under one lock, so the view has a row for every version in
        // that history, even if a compaction follows.
        let (current, compact, history, view) = {
            let state = self.shared.state.read();
            (state.current, state.compact, state.index.get(query.key).cloned(), self.shared.backend.view()?)
        };
        let mut page =
            Versions { revision: current, compact_revision: compact, versions: Vec::new(), more: false };
        let Some(history) = history else { return Ok(page) };
        let mut bytes = 0;
        let is_in_query = |main: i64| main <= current && (query.before <= 0 || main < query.before);
        // The index may still have versions that the last compaction has made unreadable; `kept` omits them.
        for version in history.kept(compact).rev().filter(|version| is_in_query(version.main)) {
            let is_full =
                page.versions.len() >= query.limit || query.records.is_some_and(|most| bytes >= most);
            let last = page.versions.last().map(|last: &PastVersion| last.info.mod_revision.main);
            // A page never ends within a transaction, because the next page is addressed by a main revision.
            if is_full && last != Some(version.main) {
                page.more = true;
                break;
            }
            let at = version.revision();
            let record = match query.records.is_some() && !version.is_tombstone() {
                true => Some(Record(view.get(&at.to_row_key())?.ok_or_else(|| missing_row(at))?)),
                false => None,
            };
            bytes += version.length as usize;
            page.versions.push(PastVersion {
                info: version.info(),
                tombstone: version.is_tombstone(),
                length: version.length as usize,
                record,
            });
        }
        Ok(page)
    }
}
