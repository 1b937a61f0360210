//! Rebuilds the index from the stored rows.
//!
//! Rows are stored by revision and the index is ordered by key, so opening a store is a sort. Several threads
//! read the rows in pieces and sort them in batches, which are merged (`runs`) into a tree that is built
//! bottom up. Inserting rows one by one would access memory at random.
//!
//! Long values are stored apart from the rows and not read. So time, memory and disk reads depend on the
//! number of keys.

use std::ops::{ControlFlow, Range};
use std::sync::atomic::{AtomicUsize, Ordering};

use admission::Machine;
use backend::{RowKey, View};
use bytes::Bytes;

use crate::compaction::{self, Sweep};
use crate::error::{ReadError, malformed_row};
use crate::history::{KeyHistory, Version};
use crate::index::{Builder, Index};
use crate::record::{Header, Malformed, is_bump};
use crate::revision::Revision;
use crate::rows::RowHandles;
use crate::runs::{self, Batch, Run};
use crate::store::State;

/// A summary of what was found when a store was opened.
#[derive(Clone, Debug, Default)]
pub struct Opened {
    /// Each key that is attached to a lease, with the lease's ID, in key order.
    pub leases: Vec<(Bytes, i64)>,
    /// The number of keys that exist.
    pub keys: usize,
    /// The number of rows that were read.
    pub rows: usize,
}

/// The fewest rows for which several threads are used. Smaller stores, such as the simulator's, are read by
/// the calling thread alone, and so in a deterministic order.
const MIN_ROWS_FOR_THREADS: u64 = 20_000;

/// Each thread gets several pieces to balance the load: pieces span equally many revisions, but differ in
/// their number of rows.
const PIECES_PER_THREAD: usize = 8;

/// Rebuilds the state from the rows in `view` and the compaction markers, which `meta` reads from the table
/// of that name. The markers are the revisions of the last scheduled and the last finished compaction. The
/// returned [`Sweep`] tracks the removal of compacted rows from the disk.
pub(crate) fn rebuild(
    view: &View,
    meta: impl Fn(&[u8]) -> Result<Option<Bytes>, backend::Error>,
) -> Result<(Rebuilt, Sweep, Opened), ReadError> {
    // `Machine` describes the host, and derives the number of threads from its resources.
    let threads =
        if view.approximate_rows()? < MIN_ROWS_FOR_THREADS { 1 } else { Machine::detect().startup_threads() };
    let pieces = view.split(if threads == 1 { 1 } else { threads * PIECES_PER_THREAD })?;
    let mut pieces = in_parallel(threads, pieces, |range| Piece::read(view, range));
    // Corruption that one thread finds makes the other threads fail too. The corruption error is sorted to
    // the front, so that it is the one that is returned.
    pieces.sort_by_key(|piece| !matches!(piece, Err(ReadError::Storage(backend::Error::Corrupt(_)))));
    let pieces = pieces.into_iter().collect::<Result<Vec<Piece>, ReadError>>()?;

    let newest = pieces.iter().filter_map(|piece| piece.newest).max();
    let bump = pieces.iter().filter_map(|piece| piece.bump).max();
    let rows = pieces.iter().map(|piece| piece.rows).sum();
    let (index, leases) = build(pieces.into_iter().flat_map(|piece| piece.runs).collect());
    let opened = Opened { leases, keys: index.live() as usize, rows };
    let (rebuilt, sweep) = resume(IndexedRows { index, newest: newest.unwrap_or(1), bump }, meta)?;
    Ok((rebuilt, sweep, opened))
}

/// The index of a store, detached so that the store can be reopened without reading its rows again.
#[derive(Clone)]
pub struct IndexedRows {
    pub(crate) index: Index,
    /// The last main revision that the index covers.
    pub(crate) newest: i64,
    pub(crate) bump: Option<Revision>,
}

impl std::fmt::Debug for IndexedRows {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the rows up to revision {}", self.newest)
    }
}

/// The part of a store's [`State`] that follows from its rows and its compaction markers.
pub(crate) struct Rebuilt {
    index: Index,
    pub(crate) current: i64,
    compact: i64,
    bump: Option<Revision>,
}

impl Rebuilt {
    pub(crate) fn into_state(self, row_handles: RowHandles) -> State {
        let Rebuilt { index, current, compact, bump } = self;
        State {
            index,
            current,
            is_committing: false,
            compact,
            bump,
            row_handles,
            page_counts: Default::default(),
        }
    }
}

/// Combines an index with the compaction markers in the table `meta`.
pub(crate) fn resume(
    IndexedRows { index, newest, bump }: IndexedRows,
    meta: impl Fn(&[u8]) -> Result<Option<Bytes>, backend::Error>,
) -> Result<(Rebuilt, Sweep), ReadError> {
    let scheduled = compaction::read_marker(&meta, compaction::SCHEDULED)?.unwrap_or(-1);
    let finished = compaction::read_marker(&meta, compaction::FINISHED)?.unwrap_or(-1);
    let compact = scheduled.max(finished);
    // The current revision is at least the compacted one, even if no row of it is left. A new store begins
    // at 1.
    let current = newest.max(bump.map_or(1, |bump| bump.main)).max(compact).max(1);
    Ok((Rebuilt { index, current, compact, bump }, Sweep::resumed(finished, scheduled)))
}

/// The rows of a range of revisions.
#[derive(Default)]
struct Piece {
    rows: usize,
    /// The rows in sorted batches.
    runs: Vec<Run>,
    /// The last main revision.
    newest: Option<i64>,
    /// The revision of the last bump row.
    bump: Option<Revision>,
}

impl Piece {
    fn read(view: &View, range: Range<RowKey>) -> Result<Piece, ReadError> {
        let mut piece = Piece::default();
        let mut batch = Batch::default();
        let mut damaged = None;
        view.for_each_head(range.start, range.end, |key, tombstone, head, length| {
            let at = Revision::from_row_key(key);
            if piece.add(&mut batch, at, tombstone, head, length).is_ok() {
                return ControlFlow::Continue(());
            }
            damaged = Some(at);
            ControlFlow::Break(())
        })?;
        if let Some(at) = damaged {
            return Err(malformed_row(at));
        }
        piece.runs.push(batch.sort());
        Ok(piece)
    }

    /// Adds a row. `head` is its record without the value, `length` the length of the whole record.
    fn add(
        &mut self,
        batch: &mut Batch,
        at: Revision,
        tombstone: bool,
        head: &[u8],
        length: usize,
    ) -> Result<(), Malformed> {
        if is_bump(tombstone, head) {
            self.bump = Some(at);
            return Ok(());
        }
        let header = Header::parse(head)?;
        let version = match tombstone {
            true if header.key.is_empty() => return Err(Malformed),
            true => Version::tombstone(at, length),
            false => Version::from_row(at, &header, length)?,
        };
        batch.push(header.key, version);
        self.rows += 1;
        self.newest = Some(at.main);
        if batch.is_full() {
            self.runs.push(batch.sort());
        }
        Ok(())
    }
}

/// Builds the tree, and collects the keys that are attached to a lease.
fn build(runs: Vec<Run>) -> (Index, Vec<(Bytes, i64)>) {
    let mut builder = Builder::new();
    let mut leases = Vec::new();
    let mut finish_key = |key: &[u8], history: KeyHistory| {
        if history.is_live() && history.latest().lease != 0 {
            leases.push((Bytes::copy_from_slice(key), history.latest().lease));
        }
        builder.push(key, history);
    };
    let mut key: Vec<u8> = Vec::new();
    let mut history: Option<KeyHistory> = None;
    runs::merge(runs, |next_key, version| {
        if let Some(history) = &mut history
            && key == next_key
        {
            history.push(version);
            return;
        }
        if let Some(history) = history.replace(KeyHistory::new(version)) {
            finish_key(&key, history);
        }
        key.clear();
        key.extend_from_slice(next_key);
    });
    if let Some(history) = history {
        finish_key(&key, history);
    }
    (builder.finish(), leases)
}

/// Applies `work` to every item on several threads, and returns the results in the order of the items.
fn in_parallel<T: Send + Sync + Clone, R: Send>(
    threads: usize,
    items: Vec<T>,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    if threads == 1 {
        return items.into_iter().map(work).collect();
    }
    let next = AtomicUsize::new(0);
    let worker = || {
        let mut done = Vec::new();
        loop {
            let at = next.fetch_add(1, Ordering::Relaxed);
            let Some(item) = items.get(at) else { return done };
            done.push((at, work(item.clone())));
        }
    };
    let mut done: Vec<(usize, R)> = std::thread::scope(|scope| {
        // If a thread cannot be spawned, the other threads do its work.
        let start = |_| std::thread::Builder::new().spawn_scoped(scope, worker).ok();
        let workers: Vec<_> = (1..threads).map_while(start).collect();
        let mut done = worker();
        for other in workers {
            match other.join() {
                Ok(results) => done.extend(results),
                Err(panic) => std::panic::resume_unwind(panic),
            }
        }
        done
    });
    done.sort_by_key(|(at, _)| *at);
    done.into_iter().map(|(_, result)| result).collect()
}
