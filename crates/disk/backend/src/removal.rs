//! Removes rows in bounded steps, and repacks the values that they leave behind.
//!
//! redb reads a block of values in order to remove it, and nothing else is flushed meanwhile. So the thread
//! that removes rows reads their blocks first, without a lock, and limits the rows that one commit removes to
//! about [`REMOVAL_BYTES`].
//!
//! A block of values is freed only when all its bytes are *dead*, which means that their rows are removed.
//! Under random updates, a few surviving values would keep several times their size allocated. So while the
//! dead bytes exceed a third of the live ones, *repacking* moves the values that pin the most dead bytes to
//! the end of the stream. A row and its value move in one transaction, and read the same afterwards.

use crate::error::{Error, failed};
use crate::flush::{Commit, is_close};
use crate::tables::{Row, RowKey, decode_row};
use crate::values::{self, DEAD_VALUES};
use crate::view::Durable;
use crate::written::Cause;
use crate::{Backend, pace};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Queued removals are flushed once their rows total this many bytes.
const REMOVAL_BYTES: usize = 8 << 20;

/// A removed row counts as at least this long, which bounds their number in the write buffer.
const MIN_ROW_BYTES: usize = 64;

/// One dead byte is tolerated for this many live bytes.
const LIVE_PER_DEAD: u64 = 3;

/// The rows that one step of repacking examines.
const ROWS_PER_STEP: usize = 16_384;

/// The progress of repacking. It cycles through the rows, so that each row is examined as late as possible,
/// when most of its neighbours are gone.
#[derive(Debug, Default)]
pub struct Repacking {
    /// The cursor: the last row that was examined.
    after: Option<RowKey>,
    /// The dead bytes that are still to be freed.
    surplus: u64,
    /// How many more times the cursor may reach the end of the rows and wrap around.
    laps: u8,
}

impl Backend {
    /// Queues the removal of rows with [`Backend::delete_rows`], for as many of the first `keys` as one
    /// commit can remove. Returns their number, which is 0 only without keys. It may flush.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn remove_first(&self, keys: &[RowKey]) -> Result<usize, Error> {
        let removed = &self.shared.removed_bytes;
        let room = REMOVAL_BYTES.saturating_sub(removed.load(Ordering::Relaxed));
        let (count, bytes) = self.shared.health.guard(|| prefetch(&self.shared.durable(), keys, room))?;
        self.delete_rows(keys[..count].to_vec());
        removed.fetch_add(bytes, Ordering::Relaxed);
        if bytes >= room {
            self.flush_all()?;
            removed.store(0, Ordering::Relaxed);
        }
        Ok(count)
    }

    /// Measures how much has to be repacked. Call it after rows were removed.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn plan_repacking(&self, repacking: &mut Repacking) -> Result<(), Error> {
        let dead = self.shared.health.guard(|| values::dead_bytes(self.shared.durable().transaction()))?;
        let allowed =
            (self.file().stored_bytes() / LIVE_PER_DEAD).max(self.shared.options.flush_bytes as u64);
        repacking.surplus = dead.saturating_sub(allowed);
        // The cursor may be in the middle of the rows, so two arrivals at the end cover every row.
        repacking.laps = 2;
        Ok(())
    }

    /// Performs one step of repacking, which moves at most as many bytes as a flush writes. Returns false if
    /// nothing was left to do.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn repack_step(&self, repacking: &mut Repacking) -> Result<bool, Error> {
        // A running defragmentation packs all values anyway.
        if repacking.surplus == 0 || repacking.laps == 0 || self.shared.copying.is_locked() {
            return Ok(false);
        }
        self.shared.health.guard(|| {
            let source = self.shared.durable();
            let rows = repacking.select(&source, self.shared.options.flush_bytes)?;
            if rows.is_empty() { Ok(()) } else { self.rewrite_rows(rows, source) }
        })?;
        Ok(true)
    }

    /// Writes the rows that were read from `source` again, which moves their values to the end of the stream.
    /// Rows that were removed meanwhile are skipped.
    fn rewrite_rows(&self, rows: Vec<(RowKey, Row)>, source: Arc<Durable>) -> Result<(), Error> {
        let shared = &*self.shared;
        let mut writer = shared.writer.lock();
        shared.health.check()?;
        // A snapshot or a defragmentation has replaced the database since the rows were read.
        if !source.is_of(&writer.database) {
            return Ok(());
        }
        drop(source);
        // Holding `writer` blocks flushes, so this guard limits how long the thread gives way.
        let _hurry = shared.hurry_for_flushes();
        let current = shared.durable();
        let mut existing = Vec::with_capacity(rows.len());
        for (key, row) in rows {
            if current.rows.get(&key).map_err(failed)?.is_some() {
                existing.push((key, row));
            }
        }
        let mut commit = Commit::begin(&writer.database, writer.live)?;
        // A failure must close the store before `writer` is unlocked. Otherwise the next flush could use a
        // compression dictionary that this commit has trained and never stored.
        shared.health.guard(|| commit.put_rows(existing.into_iter(), &mut writer.packing))?;
        assert_eq!(commit.live.bytes, writer.live.bytes, "live bytes after and before values were moved");
        writer.live = shared.finish(commit)?;
        shared.publish_live(writer.live);
        shared.disk.add(Cause::Compaction, writer.take_written());
        let durable = Durable::of(&writer.database, &writer.medium)?;
        // The argument 0 means that no batch was flushed, so all generations stay.
        shared.publish(&mut writer, durable, 0);
        Ok(())
    }
}

/// Reads the first of these rows and their values into the caches, until they have `room` bytes. Returns
/// their number and their bytes.
fn prefetch(durable: &Durable, keys: &[RowKey], room: usize) -> Result<(usize, usize), Error> {
    let mut count = 0;
    let mut bytes = 0;
    // Values are not prefetched in a scratch store, which is a temporary one that a crash discards. Such a
    // store serves no clients, and its cache is too small to keep the values.
    let reads_values = !durable.blocks.medium.is_scratch.load(Ordering::Relaxed);
    for run in keys.chunk_by(is_close) {
        let mut rows = durable.rows.range::<&RowKey>(&run[0]..=&run[run.len() - 1]).map_err(failed)?;
        let mut next = rows.next().transpose().map_err(failed)?;
        for key in run {
            while next.as_ref().is_some_and(|(stored, _)| stored.value() < key) {
                next = rows.next().transpose().map_err(failed)?;
            }
            // A row that is still in the write buffer needs no read.
            let mut length = 0;
            if let Some((_, value)) = next.as_ref().filter(|(stored, _)| stored.value() == key) {
                let row = decode_row(key, value.value())?;
                row.span().filter(|_| reads_values).map_or(Ok(()), |span| span.prefetch(&durable.values))?;
                length = row.record_len();
            }
            count += 1;
            bytes += length.max(MIN_ROW_BYTES);
            if bytes >= room {
                return Ok((count, bytes));
            }
        }
    }
    Ok((count, bytes))
}

impl Repacking {
    /// Reads the next rows whose values keep too many dead bytes allocated, until their records total `room`
    /// bytes.
    fn select(&mut self, source: &Durable, room: usize) -> Result<Vec<(RowKey, Row)>, Error> {
        let dead = source.transaction().open_table(DEAD_VALUES).map_err(failed)?;
        let after = self.after;
        let from = after.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut rows = source.rows.range::<&RowKey>((from, Bound::Unbounded)).map_err(failed)?;
        let mut selected = Vec::new();
        let mut bytes = 0;
        for _ in 0..ROWS_PER_STEP {
            let Some((key, value)) = rows.next().transpose().map_err(failed)? else {
                self.after = None;
                self.laps -= 1;
                break;
            };
            let key = *key.value();
            self.after = Some(key);
            pace::worked(value.value().len());
            let Some(span) = decode_row(&key, value.value())?.span() else { continue };
            // The dead bytes that this value keeps allocated, as its share of those in its blocks.
            let held = span.dead_share(&dead)?;
            if held * LIVE_PER_DEAD > u64::from(span.length) {
                let row = source.reader().row(&key, value.value())?;
                bytes += row.record.len();
                selected.push((key, row));
                self.surplus = self.surplus.saturating_sub(held);
                if bytes >= room || self.surplus == 0 {
                    break;
                }
            }
        }
        Ok(selected)
    }
}
