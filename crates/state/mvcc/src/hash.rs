//! `HashKV`: a checksum of the history, by which members detect that they have diverged. It equals etcd's, so
//! members of Cairn and of etcd can be compared.

use std::ops::ControlFlow;

use api::key_range::KeyRange;
use backend::{LongValues, View};

use crate::error::ReadError;
use crate::index::Index;
use crate::revision::Revision;
use crate::select::Source;
use crate::store::Store;

/// The number of compaction hashes that are kept, as in etcd.
const MAX_COMPACTED_HASHES: usize = 10;

/// The checksum of the history up to a revision. [`HashKv::contradicts`] decides whether two stores have
/// diverged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    /// CRC-32C, as etcd computes it.
    pub hash: u32,
    /// The compacted revision at which the hash begins; -1 if there was none.
    pub compact_revision: i64,
    /// The last revision that was hashed.
    pub revision: i64,
    /// Whether a store with the same history can return a different hash for the same `compact_revision` and
    /// `revision`.
    ///
    /// A hash is ambiguous if the store was compacted, and no key exists at `revision`. etcd then hashes
    /// whichever old rows are on its disk. So the hash changes when a compaction to `revision` is scheduled,
    /// and in etcd also while rows are removed.
    pub is_ambiguous: bool,
}

impl HashKv {
    /// Whether the two hashes prove that their stores have different histories. Every consistency check of a
    /// member, a replica or a backup calls this function. It suffices that one hash is unambiguous: that
    /// store has keys or was never compacted, and the same would hold for a store with an equal history.
    pub fn contradicts(&self, other: &HashKv) -> bool {
        self.has_span_of(other) && self.hash != other.hash && !(self.is_ambiguous && other.is_ambiguous)
    }

    /// Whether the two hashes show that their stores have the same history.
    pub fn confirms(&self, other: &HashKv) -> bool {
        self.has_span_of(other) && self.hash == other.hash
    }

    /// Whether both hashes cover the same revisions.
    fn has_span_of(&self, other: &HashKv) -> bool {
        (self.compact_revision, self.revision) == (other.compact_revision, other.revision)
    }
}

impl Store {
    /// Hashes the readable history up to `revision`; 0 means the current revision. A negative revision hashes
    /// no rows.
    ///
    /// The hash covers all rows above the compacted revision, and of the rows at or below it those that are
    /// visible at `revision`. It does not cover a tombstone at exactly the compacted revision, which etcd
    /// removes up to 3.5.15 and keeps in later versions. So the hash does not depend on the progress of the
    /// physical compaction.
    ///
    /// If `revision` was the target of a compaction, the result is the hash that was saved just before that
    /// compaction removed rows, as in etcd. Later compactions do not change it. Only the ten latest such
    /// hashes since the process started are saved. Also as in etcd, a saved hash can differ from the hash of
    /// the same revision before the compaction was scheduled: see [`HashKv::is_ambiguous`].
    ///
    /// # Errors
    /// [`ReadError::Future`], [`ReadError::Compacted`] or [`ReadError::Storage`].
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, ReadError> {
        self.hash_kv_with(revision, LongValues::Read)
    }

    /// Like [`Store::hash_kv`], but `long_values` chooses whether the long values, which the backend stores
    /// apart from their rows, are read. If they are not, the time depends only on the number of rows.
    ///
    /// # Errors
    /// Those of [`Store::hash_kv`].
    pub fn hash_kv_with(&self, revision: i64, long_values: LongValues) -> Result<HashKv, ReadError> {
        if revision > 0 {
            if revision == self.compact_revision() {
                self.hash_before_compaction()?;
            }
            if let Some(kept) = self.compacted_hashes().into_iter().find(|kept| kept.revision == revision) {
                return Ok(kept);
            }
        }
        let snapshot = self.snapshot()?;
        let current = snapshot.current;
        let compact = snapshot.compact;
        if revision > current {
            return Err(ReadError::Future { current_revision: current });
        }
        if revision > 0 && revision < compact {
            return Err(ReadError::Compacted { compact_revision: compact });
        }
        let at = if revision == 0 { current } else { revision };
        snapshot.hash(at, compact, false, long_values)
    }

    /// Hashes everything up to the revision of the scheduled compaction and keeps the result for
    /// [`Store::compacted_hashes`]. Call it before [`Store::compact_step`] removes the first row. Members
    /// that execute the same compactions get the same hashes, whatever their current revision. It reads no
    /// long values.
    ///
    /// Returns `None` if no compaction is scheduled, or if the scheduled one is hashed already, has begun to
    /// remove rows, or was interrupted by a restart. A compaction to revision 0 has no hash, since in a
    /// request for a hash 0 means the current revision.
    ///
    /// # Errors
    /// When the store fails.
    pub fn hash_before_compaction(&self) -> Result<Option<HashKv>, ReadError> {
        let (snapshot, finished) = {
            // Compaction steps also hold this lock, so the view is opened before any step removes a row.
            let sweep = self.shared.sweep.lock();
            let target = self.compact_revision();
            // `finished` is the revision of the previous compaction. It is `None` once the compaction to
            // `target` has begun to remove rows.
            let Some(finished) = sweep.finished_before(target).filter(|_| target > 0) else {
                return Ok(None);
            };
            (Snapshot { compact: target, ..self.snapshot()? }, finished)
        };
        if self.shared.compacted_hashes.lock().last().is_some_and(|last| last.revision >= snapshot.compact) {
            return Ok(None);
        }
        let revision = snapshot.compact;
        let has_tombstone = snapshot.has_tombstone_at(revision)?;
        let hash = snapshot.hash(revision, finished, has_tombstone, LongValues::Unread)?;
        let mut kept = self.shared.compacted_hashes.lock();
        // Another caller may have hashed the same revision meanwhile.
        if kept.last().is_some_and(|last| last.revision >= revision) {
            return Ok(None);
        }
        if kept.len() == MAX_COMPACTED_HASHES {
            kept.remove(0);
        }
        kept.push(hash);
        Ok(Some(hash))
    }

    /// The hashes taken before the latest compactions, at most ten, ascending by revision.
    pub fn compacted_hashes(&self) -> Vec<HashKv> {
        self.shared.compacted_hashes.lock().clone()
    }

    fn snapshot(&self) -> Result<Snapshot, ReadError> {
        // Waits for a long commit to end, so that the index has no part of an unpublished revision.
        let _complete = self.shared.long_commit.lock();
        let state = self.shared.state.read();
        Ok(Snapshot {
            index: state.index.clone(),
            view: self.shared.backend.view()?,
            current: state.current,
            compact: state.compact,
            bump: state.bump,
        })
    }
}

/// A snapshot of the store.
struct Snapshot {
    index: Index,
    view: View,
    current: i64,
    compact: i64,
    /// The revision of the last bump row.
    bump: Option<Revision>,
}

impl Snapshot {
    /// Hashes up to revision `at`, as if `compact` were the last compacted revision. `leaves_rows` is true if
    /// a compaction to `at` keeps some row (a tombstone) even though no key exists at `at`.
    fn hash(
        self,
        at: i64,
        compact: i64,
        leaves_rows: bool,
        long_values: LongValues,
    ) -> Result<HashKv, ReadError> {
        // etcd treats the bump row as the latest version of the empty key, so no compaction removes it.
        let bump = self.bump.filter(|bump| bump.main <= at);
        let (has_keys, mut kept) =
            covered_old_rows(&self.index, self.current, at, compact, leaves_rows || bump.is_some());
        if let Some(bump) = bump.filter(|bump| bump.main <= compact) {
            let place = kept.partition_point(|kept| *kept < bump);
            kept.insert(place, bump);
        }
        drop(self.index);
        let hash = hash_rows(&self.view, &kept, at, compact, long_values)?;
        // Planted: empty-store-is-compared.
        let is_ambiguous =
            compact > 0 && !has_keys && bump.is_none() && !planted::is("empty-store-is-compared");
        Ok(HashKv { hash, compact_revision: compact, revision: at, is_ambiguous })
    }

    /// Whether a key was deleted at exactly this revision. A compaction to it keeps the tombstone.
    fn has_tombstone_at(&self, main: i64) -> Result<bool, ReadError> {
        let mut found = false;
        let from = Revision::new(main, 0).to_row_key();
        let to = Revision::new(main + 1, 0).to_row_key();
        self.view.for_each_head(from, to, |_, tombstone, _, _| {
            found = tombstone;
            if found { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(found)
    }
}

/// Hashes the rows above `compact` up to `at`, and of the older rows those in `kept`, which must ascend.
fn hash_rows(
    view: &View,
    kept: &[Revision],
    at: i64,
    compact: i64,
    long_values: LongValues,
) -> Result<u32, ReadError> {
    let mut kept = kept.iter().peekable();
    let from = Revision::default().to_row_key();
    let to = Revision::new(at.max(-1) + 1, 0).to_row_key();
    let hash = view.hash_rows(from, to, long_values, |key| {
        let revision = Revision::from_row_key(key);
        while kept.next_if(|&&kept| kept < revision).is_some() {}
        revision.main > compact || kept.peek() == Some(&&revision)
    })?;
    Ok(hash)
}

/// Returns whether any key exists at `at`, and the rows at or below `compact` that the hash covers, in
/// ascending order. A store that was never compacted has no such rows; its keys are not visited, and the flag
/// is false.
///
/// The covered rows are those visible at `at`. If no key exists at `at` and `leaves_rows` is false, etcd
/// instead hashes all rows that its last compaction kept, which are those visible at `compact`.
fn covered_old_rows(
    index: &Index,
    current: i64,
    at: i64,
    compact: i64,
    leaves_rows: bool,
) -> (bool, Vec<Revision>) {
    if compact < 0 {
        return (false, Vec::new());
    }
    let visible = |at: i64| {
        let mut any = false;
        // The extra slot is for the bump row. Growing the vector for it would double its memory.
        let mut revisions = Vec::with_capacity(index.live() as usize + 1);
        Source::new(index, current, at, None).visit(&KeyRange::all(), |_, version| {
            any = true;
            if version.main <= compact {
                revisions.push(version.revision());
            }
            ControlFlow::Continue(())
        });
        (any, revisions)
    };
    let (any, mut revisions) = visible(at);
    if !any && !leaves_rows {
        revisions = visible(compact).1;
    }
    revisions.sort_unstable();
    (any, revisions)
}
