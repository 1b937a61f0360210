//! The versions of one key.

use crate::error::{ReadError, missing_row};
use crate::history::KeyInfo;
use crate::record::Record;
use crate::store::Store;

/// A question for the versions of a key.
#[derive(Clone, Copy, Debug)]
pub struct VersionsQuery<'a> {
    /// The key.
    pub key: &'a [u8],
    /// Only versions before this revision; 0 for all.
    pub before: i64,
    /// About how many are wanted. Those of one transaction come together.
    pub limit: usize,
    /// The bytes of records that are read, and at least one; none if only the index is asked.
    pub records: Option<usize>,
}

/// The answer to a [`VersionsQuery`].
#[derive(Clone, Debug)]
pub struct Versions {
    /// The current revision.
    pub revision: i64,
    /// The oldest readable revision; -1 if nothing was compacted.
    pub compact_revision: i64,
    /// The versions, the newest first.
    pub versions: Vec<PastVersion>,
    /// Whether there are older ones.
    pub more: bool,
}

/// One version of a key.
#[derive(Clone, Debug)]
pub struct PastVersion {
    /// Its numbers. Those of a deletion are zero, but for the revision.
    pub info: KeyInfo,
    /// Whether the key was deleted.
    pub tombstone: bool,
    /// The bytes of its record.
    pub length: usize,
    /// The record, if it was asked for and this is no deletion.
    pub record: Option<Record>,
}

impl Store {
    /// The versions of a key that no compaction has made unreadable.
    ///
    /// # Errors
    /// When the backend fails.
    pub fn versions(&self, query: &VersionsQuery<'_>) -> Result<Versions, ReadError> {
        // Under one lock, so that a later compaction removes nothing from the view.
        let (current, compact, history, view) = {
            let state = self.shared.state.read();
            (state.current, state.compact, state.index.get(query.key).cloned(), self.shared.backend.view()?)
        };
        let mut answer =
            Versions { revision: current, compact_revision: compact, versions: Vec::new(), more: false };
        let Some(history) = history else { return Ok(answer) };
        let mut bytes = 0;
        let wanted = |main: i64| main <= current && (query.before <= 0 || main < query.before);
        for version in history.kept(compact).rev().filter(|version| wanted(version.main)) {
            let is_full =
                answer.versions.len() >= query.limit || query.records.is_some_and(|most| bytes >= most);
            let last = answer.versions.last().map(|last: &PastVersion| last.info.mod_revision.main);
            if is_full && last != Some(version.main) {
                answer.more = true;
                break;
            }
            let at = version.revision();
            let record = match query.records.is_some() && !version.is_tombstone() {
                true => Some(Record(view.get(&at.to_row_key())?.ok_or_else(|| missing_row(at))?)),
                false => None,
            };
            bytes += version.length as usize;
            answer.versions.push(PastVersion {
                info: version.info(),
                tombstone: version.is_tombstone(),
                length: version.length as usize,
                record,
            });
        }
        Ok(answer)
    }
}
