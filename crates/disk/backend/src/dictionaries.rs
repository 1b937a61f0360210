//! The stored zstd dictionaries, and decompression with them.
//!
//! A dictionary never changes. It is in the same database as the rows that use it, so every commit contains
//! the dictionaries of its rows, and their pages have checksums like all others. A dictionary is removed with
//! its last row, unless it is the newest dictionary. A store that was never compressed has neither of the
//! tables `DICTIONARIES` and `USES`.

use crate::error::{Error, failed};
use crate::tables::{COMPRESSED_FORMAT, FORMAT, OWN};
use parking_lot::RwLock;
use redb::{ReadTransaction, ReadableTable as _, Table, TableDefinition, WriteTransaction};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use zstd::zstd_safe::{DCtx, DDict};

/// The dictionaries by number, the newest last.
pub(crate) const DICTIONARIES: TableDefinition<'static, u64, &'static [u8]> =
    TableDefinition::new("dictionaries");

/// The number of rows of each dictionary.
const USES: TableDefinition<'static, u64, u64> = TableDefinition::new("dictionary_uses");

/// The dictionary number of a row that was compressed without a dictionary, before the first one was trained.
pub(crate) const NO_DICTIONARY: u64 = 0;

/// The most dictionaries in a store, since readers may hold all of them in memory.
pub(crate) const MAX_DICTIONARIES: u64 = 32;

/// Opens the dictionaries for writing, and marks the store as compressed.
pub(crate) fn open(transaction: &WriteTransaction) -> Result<Table<'_, u64, &'static [u8]>, Error> {
    // `OWN` is the table of the store's metadata, and `FORMAT.0` is the key of its format version.
    transaction.open_table(OWN).map_err(failed)?.insert(FORMAT.0, COMPRESSED_FORMAT).map_err(failed)?;
    transaction.open_table(DICTIONARIES).map_err(failed)
}

/// The rows that each dictionary gains or loses in one commit.
#[derive(Default)]
pub(crate) struct Uses(BTreeMap<u64, i64>);

impl Uses {
    pub(crate) fn change(&mut self, dictionary: u64, rows: i64) {
        *self.0.entry(dictionary).or_default() += rows;
    }

    /// Updates the stored counts, and removes unused dictionaries.
    pub(crate) fn write(self, transaction: &WriteTransaction) -> Result<(), Error> {
        if self.0.is_empty() {
            return Ok(());
        }
        let mut uses = transaction.open_table(USES).map_err(failed)?;
        for (number, change) in self.0 {
            let before = uses.get(number).map_err(failed)?.map_or(0, |rows| rows.value());
            let rows = before.checked_add_signed(change).ok_or_else(|| damaged(number))?;
            uses.insert(number, rows).map_err(failed)?;
        }
        let mut unused = Vec::new();
        // The last dictionary is the newest, which stays even without rows.
        for entry in uses.iter().map_err(failed)?.rev().skip(1) {
            let (number, rows) = entry.map_err(failed)?;
            if rows.value() == 0 {
                unused.push(number.value());
            }
        }
        let mut dictionaries = open(transaction)?;
        for number in unused {
            uses.remove(number).map_err(failed)?;
            dictionaries.remove(number).map_err(failed)?;
        }
        Ok(())
    }
}

thread_local! {
    static CONTEXT: RefCell<DCtx<'static>> = RefCell::default();
}

/// Decompresses the zstd `frame` into `value`. Returns false if that fails, or does not fill `value` exactly.
pub(crate) fn decompress(dictionary: Option<&DDict<'_>>, frame: &[u8], value: &mut [u8]) -> bool {
    // Counts the work, and rests if this thread gives way to clients.
    crate::pace::worked(value.len());
    let length = CONTEXT.with_borrow_mut(|context| match dictionary {
        Some(dictionary) => context.decompress_using_ddict(value, frame, dictionary),
        None => context.decompress(value, frame),
    });
    length == Ok(value.len())
}

/// Decompresses the values of one commit. It keeps the dictionaries that it has read.
#[derive(Default)]
pub(crate) struct Decompressor(RwLock<BTreeMap<u64, Arc<DDict<'static>>>>);

impl Decompressor {
    /// As [`decompress`], with the dictionary of this number.
    pub(crate) fn decompress(
        &self,
        commit: &ReadTransaction,
        dictionary: u64,
        frame: &[u8],
        value: &mut [u8],
    ) -> Result<bool, Error> {
        let dictionary = (dictionary != NO_DICTIONARY).then(|| self.load(commit, dictionary)).transpose()?;
        Ok(decompress(dictionary.as_deref(), frame, value))
    }

    fn load(&self, commit: &ReadTransaction, number: u64) -> Result<Arc<DDict<'static>>, Error> {
        if let Some(known) = self.0.read().get(&number) {
            return Ok(known.clone());
        }
        let stored = commit.open_table(DICTIONARIES).map_err(failed)?.get(number).map_err(failed)?;
        let dictionary = stored.and_then(|stored| DDict::try_create(stored.value()));
        let dictionary = Arc::new(dictionary.ok_or_else(|| damaged(number))?);
        self.0.write().insert(number, dictionary.clone());
        Ok(dictionary)
    }
}

pub(crate) fn damaged(number: u64) -> Error {
    Error::Corrupt(format!("compression dictionary {number} is missing or invalid"))
}
