//! Compaction. Old revisions become unreadable at once, and the *physical compaction* then removes them from
//! the index and the disk in bounded steps.
//!
//! A row is *dead* if no read at or after the compacted revision can see it. The physical compaction handles
//! the dead rows in *windows* of bounded size, oldest first. Two *markers* in the table `meta` store the
//! scheduled and the finished revision, so that the work resumes after a restart.

use std::fmt;
use std::sync::Arc;

use backend::{RowKey, Table, TableOp};
use bytes::Bytes;
use parking_lot::{RwLockReadGuard, RwLockUpgradableReadGuard, RwLockWriteGuard};

use crate::error::ReadError;
use crate::history::KeyHistory;
use crate::revision::Revision;
use crate::store::{Shared, Store, Writer};

pub(crate) const SCHEDULED: &[u8] = b"scheduledCompactRev";
pub(crate) const FINISHED: &[u8] = b"finishedCompactRev";

/// Why a compaction is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactError {
    /// The revision is at or below the compacted one.
    Compacted {
        /// The compacted revision.
        compact_revision: i64,
    },
    /// The revision does not exist yet.
    Future {
        /// The newest revision that can be compacted to.
        current_revision: i64,
    },
}

impl fmt::Display for CompactError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CompactError::Compacted { compact_revision } => {
                write!(f, "required revision has been compacted (up to {compact_revision})")
            }
            CompactError::Future { current_revision } => {
                write!(f, "required revision is a future revision (current is {current_revision})")
            }
        }
    }
}

impl std::error::Error for CompactError {}

/// The result of one step of the physical compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Whether the compaction is over.
    pub state: ProgressState,
    /// Rows that the step removed.
    pub rows: usize,
}

/// Whether a compaction is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProgressState {
    /// Everything that was scheduled is compacted.
    Done,
    /// More steps are needed. A step may remove no rows, for example while the backend has not yet sealed
    /// (closed for flushing) the write batch that scheduled the compaction.
    More,
}

/// The state of the physical compaction.
pub(crate) struct Sweep {
    /// The last revision up to which all rows were removed; -1 for none.
    finished: i64,
    running: Option<RunningCompaction>,
    /// Whether a compaction above `finished` began before a restart. If so, some rows may be gone, so the
    /// hash of the history that precedes that compaction can no longer be computed.
    interrupted: bool,
}

/// A physical compaction in progress. It removes rows in revision order, which is their order on disk, so
/// whole pages are freed at once. Removal in key order would rewrite a page for every few rows.
struct RunningCompaction {
    /// The revision that is compacted to.
    target: i64,
    window: Window,
    phase: Phase,
}

/// The phases that each window goes through, in order. The first two phases walk the index, and hold the key
/// at which the walk continues.
enum Phase {
    Find(Vec<u8>),
    RemoveFromIndex(Vec<u8>),
    RemoveRows,
}

/// The oldest dead rows that are not removed yet: at most twice [`WINDOW`] of them.
struct Window {
    rows: Vec<Revision>,
    /// The exclusive end of the window: `rows` has every dead row before this revision.
    before: Revision,
    /// How many of `rows` are removed already.
    removed: usize,
}

/// The number of rows that a window keeps when it overflows. They occupy 16 MiB, and up to twice as many are
/// collected before the window is truncated.
const WINDOW: usize = 1 << 20;

/// Maximum number of index leaves visited in one step: some hundred thousand keys.
const LEAVES_PER_STEP: usize = 16_384;

/// The approximate size of an index leaf. Each visited leaf counts as this much work for the pacing of
/// background jobs.
const LEAF_BYTES: usize = 2 << 10;

impl Sweep {
    pub(crate) fn new(finished: i64) -> Sweep {
        Sweep { finished, running: None, interrupted: false }
    }

    /// The state of a store that is opened with a compaction up to `scheduled`.
    pub(crate) fn resumed(finished: i64, scheduled: i64) -> Sweep {
        Sweep { interrupted: scheduled > finished, ..Sweep::new(finished) }
    }

    /// Returns the revision of the last finished compaction, if the compaction to `target` is still pending
    /// and has removed no row yet.
    pub(crate) fn finished_before(&self, target: i64) -> Option<i64> {
        (self.running.is_none() && !self.interrupted && target > self.finished).then_some(self.finished)
    }
}

impl Writer {
    /// Makes every revision below `revision` unreadable at once. [`Store::compact_step`] removes the rows
    /// later, once the caller has written the returned marker and the backend has sealed (closed for
    /// flushing) the write batch with that marker. If rows were removed earlier, a crash could lose the
    /// marker but keep the removals.
    ///
    /// # Errors
    /// When `revision` is not above the last compacted one, or is above the current one.
    pub fn schedule_compaction(&mut self, revision: i64) -> Result<TableOp, CompactError> {
        let mut state = self.shared.state.write();
        if revision <= state.compact {
            return Err(CompactError::Compacted { compact_revision: state.compact });
        }
        if revision > state.current {
            return Err(CompactError::Future { current_revision: state.current });
        }
        // Responses that are still being sent may need rows that this compaction removes, so a view of the
        // present rows is saved for them.
        let record_cache = Arc::clone(state.row_handles.record_cache());
        state.row_handles.retain_view(record_cache);
        state.compact = revision;
        Ok(marker(SCHEDULED, revision))
    }
}

impl Store {
    /// Removes up to `max_rows` rows of the physical compaction, in the order of revisions. Meant for a
    /// background thread; it holds index locks for microseconds at a time. It removes fewer rows if they are
    /// large, and may flush.
    ///
    /// # Errors
    /// When the backend fails.
    pub fn compact_step(&self, max_rows: usize) -> Result<Progress, ReadError> {
        let shared = &*self.shared;
        let mut sweep = shared.sweep.lock();
        failpoints::hit("compactAfterAcquiredBatchTxLock");
        let target = shared.state.read().compact;
        if sweep.running.is_none() {
            if target <= sweep.finished {
                return Ok(Progress { state: ProgressState::Done, rows: 0 });
            }
            // The table shows only sealed write batches. No row may be removed until the marker is in one.
            let sealed = read_marker(|name| shared.backend.table_get(Table::Meta, name), SCHEDULED)?;
            if sealed.is_none_or(|sealed| sealed < target) {
                return Ok(Progress { state: ProgressState::More, rows: 0 });
            }
            sweep.running = Some(RunningCompaction::new(target));
        }
        let running = sweep.running.as_mut().expect("set above");
        running.visit_index(shared);
        // Rows are removed oldest first, so a tombstone never goes before the versions that it deletes:
        // a crash in between must not restore them.
        let rows = running.next_rows(max_rows);
        let mut count = 0;
        if !rows.is_empty() {
            failpoints::hit("compactBeforeCommitBatch");
            count = shared.backend.remove_first(&rows)?;
            failpoints::hit("compactAfterCommitBatch");
        }
        running.advance(count);
        let mut state = ProgressState::More;
        if running.is_finished() {
            let finished = running.target;
            failpoints::hit("compactBeforeSetFinishedCompact");
            shared.backend.write_ops(vec![marker(FINISHED, finished)]);
            failpoints::hit("compactAfterSetFinishedCompact");
            *sweep = Sweep::new(finished);
            if finished == target {
                state = ProgressState::Done;
            }
        }
        Ok(Progress { state, rows: count })
    }
}

impl RunningCompaction {
    fn new(target: i64) -> RunningCompaction {
        RunningCompaction { target, window: Window::new(), phase: Phase::Find(Vec::new()) }
    }

    /// Advances the two phases that walk the index, finding the window's rows and then removing their
    /// versions, by at most [`LEAVES_PER_STEP`] leaves.
    fn visit_index(&mut self, shared: &Shared) {
        for _ in 0..LEAVES_PER_STEP {
            backend::pace::worked(LEAF_BYTES);
            match &self.phase {
                Phase::Find(from) => {
                    let state = shared.state.read();
                    let visit = |history: &KeyHistory| self.window.add(history.dead(self.target));
                    let next = state.index.visit_leaf(from, visit);
                    // A fair unlock lets the applying thread in, which this loop would otherwise starve.
                    RwLockReadGuard::unlock_fair(state);
                    self.phase = next.map_or_else(
                        || {
                            self.window.close();
                            Phase::RemoveFromIndex(Vec::new())
                        },
                        Phase::Find,
                    );
                }
                Phase::RemoveFromIndex(from) => {
                    let next = remove_from_index(shared, from, self.target, self.window.before);
                    self.phase = next.map_or(Phase::RemoveRows, Phase::RemoveFromIndex);
                }
                Phase::RemoveRows => return,
            }
        }
    }

    /// The next rows to remove.
    fn next_rows(&self, max_rows: usize) -> Vec<RowKey> {
        if !matches!(self.phase, Phase::RemoveRows) {
            return Vec::new();
        }
        let rows = self.window.rows[self.window.removed..].iter().take(max_rows);
        rows.map(|revision| revision.to_row_key()).collect()
    }

    /// Records that `removed` more rows are gone. If that completes the window and dead rows remain, begins
    /// the next window.
    fn advance(&mut self, removed: usize) {
        self.window.removed += removed;
        if self.is_finished() && !self.window.is_last() {
            *self = RunningCompaction::new(self.target);
        }
    }

    fn is_finished(&self) -> bool {
        matches!(self.phase, Phase::RemoveRows) && self.window.is_empty()
    }
}

/// Removes the dead versions below `before` from the index leaf at the key `from`, for a compaction to
/// `target`. Returns the key at which the walk continues, or `None` after the last leaf.
fn remove_from_index(shared: &Shared, from: &[u8], target: i64, before: Revision) -> Option<Vec<u8>> {
    let state = shared.state.upgradable_read();
    let mut has_dead = false;
    let next = state.index.visit_leaf(from, |history| has_dead |= history.is_compactable(target, before));
    if !has_dead {
        RwLockUpgradableReadGuard::unlock_fair(state);
        return next;
    }
    let mut removed = Vec::new();
    let mut state = RwLockUpgradableReadGuard::upgrade(state);
    state.index.sweep_leaf(from, |history| {
        // `left` is whether the key has versions left; `sweep_leaf` removes a key that has none.
        let (left, versions) = history.compact(target, before);
        removed.push(versions);
        left
    });
    // The lock is released before `removed` is dropped, since freeing many versions is slow.
    RwLockWriteGuard::unlock_fair(state);
    next
}

impl Window {
    fn new() -> Window {
        Window { rows: Vec::new(), before: Revision::MAX, removed: 0 }
    }

    /// Adds the dead rows of one key, which `dead` yields in ascending order. If the window overflows, its
    /// newest rows are left to the next window.
    fn add(&mut self, dead: impl Iterator<Item = Revision>) {
        for revision in dead {
            if revision >= self.before {
                return;
            }
            self.rows.push(revision);
            if self.rows.len() == 2 * WINDOW {
                self.before = *self.rows.select_nth_unstable(WINDOW).1;
                self.rows.truncate(WINDOW);
            }
        }
    }

    /// Sorts the rows once all are found, and removes duplicates: a leaf that was split during the walk may
    /// have been visited twice.
    fn close(&mut self) {
        self.rows.sort_unstable();
        self.rows.dedup();
    }

    fn is_empty(&self) -> bool {
        self.removed == self.rows.len()
    }

    /// Whether this window has all remaining dead rows.
    fn is_last(&self) -> bool {
        self.before == Revision::MAX
    }
}

fn marker(name: &'static [u8], revision: i64) -> TableOp {
    let value = Revision::new(revision, 0).to_row_key();
    TableOp::put(Table::Meta, Bytes::from_static(name), Bytes::copy_from_slice(&value))
}

/// Returns the marker that makes a store compacted up to `revision` when it is next opened. If `revision` is
/// above the newest row, it also becomes the current revision.
pub fn compacted_to(revision: i64) -> TableOp {
    marker(SCHEDULED, revision)
}

/// Reads the compacted revision from the markers; -1 if there are none. `get` looks up a key in the table
/// `meta`.
///
/// # Errors
/// When the store fails or a marker is damaged.
pub fn compact_revision(
    get: impl Fn(&[u8]) -> Result<Option<Bytes>, backend::Error>,
) -> Result<i64, ReadError> {
    let scheduled = read_marker(&get, SCHEDULED)?;
    Ok(scheduled.max(read_marker(&get, FINISHED)?).unwrap_or(-1))
}

/// Reads the revision in the marker `name`. `get` looks up a key in the table `meta`.
pub(crate) fn read_marker(
    get: impl Fn(&[u8]) -> Result<Option<Bytes>, backend::Error>,
    name: &[u8],
) -> Result<Option<i64>, ReadError> {
    let Some(value) = get(name)? else { return Ok(None) };
    match RowKey::try_from(&value[..]) {
        Ok(key) if Revision::from_row_key(&key).main >= 0 => Ok(Some(Revision::from_row_key(&key).main)),
        _ => Err(ReadError::Storage(backend::Error::Corrupt(format!(
            "the compaction marker {} is not a valid revision",
            String::from_utf8_lossy(name)
        )))),
    }
}
