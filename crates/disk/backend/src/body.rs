//! Writes the body of a snapshot into an empty store. The calling thread reads and checks the body, and a
//! second thread commits it in chunks.
//!
//! A body consists of *pairs*: the keys and values of etcd's buckets. Its *position* is the index and term of
//! its last applied entry.

use crate::Options;
use crate::compressed_row::{COMPRESSED_MARK, DICTIONARY_BUCKET, Verifier};
use crate::error::{Error, failed};
use crate::export::{ROW_BUCKET, Sink, TOMBSTONE_MARK};
use crate::flush::{Commit, Live, NewRow, Packing};
use crate::medium::Medium;
use crate::open;
use crate::pace::{self, Pace};
use crate::tables::{
    CONF_STATE, CONSISTENT_INDEX, Consistent, ROWS, Row, RowKey, STORAGE_VERSION, TERM, Table, TableOp,
    position, row_bytes,
};
use bytes::Bytes;
use redb::{Database, ReadableDatabase as _, ReadableTableMetadata as _};
use std::io::{Read, Seek};
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

/// The most rows and table entries in one chunk, which is written in one transaction.
const MAX_CHUNK_PAIRS: usize = 16_384;

/// The thread that commits chunks. Dropping this waits for it, so that nothing writes to an abandoned store.
struct Committer(Option<(mpsc::SyncSender<Chunk>, Thread)>);

type Thread = JoinHandle<Result<Live, Error>>;

impl Committer {
    fn start(database: Arc<Database>, live: Live, options: Options) -> Committer {
        let (chunks, read) = mpsc::sync_channel::<Chunk>(0);
        let pace = Pace::current();
        let thread = std::thread::spawn(move || {
            let _giving_way = pace.enter();
            let mut packing = Packing::new(&options);
            read.into_iter().try_fold(live, |live, chunk| chunk.write(&database, live, &mut packing))
        });
        Committer(Some((chunks, thread)))
    }

    fn send(&mut self, chunk: Chunk) -> Result<(), Error> {
        // The thread ends early only with an error.
        let is_sent = self.0.as_ref().is_some_and(|(chunks, _)| chunks.send(chunk).is_ok());
        if is_sent { Ok(()) } else { self.finish().map(drop) }
    }

    fn finish(&mut self) -> Result<Live, Error> {
        let (chunks, thread) =
            self.0.take().ok_or_else(|| Error::Storage("an earlier write has failed".into()))?;
        drop(chunks);
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Drop for Committer {
    fn drop(&mut self) {
        if let Some((chunks, thread)) = self.0.take() {
            drop(chunks);
            let _ = thread.join();
        }
    }
}

/// Collects the pairs of a body in chunks, and sends each full chunk to the [`Committer`].
pub(crate) struct Filling {
    options: Options,
    committer: Committer,
    chunk: Chunk,
    position: Position,
    /// Decompresses received rows to check them.
    verifier: Verifier,
    /// The numbers of the received compression dictionaries. The store drops a dictionary that no row uses,
    /// so each is held by an extra reference until all rows are written.
    held_dictionaries: Vec<u64>,
    /// The key of the last row that was added.
    newest: Option<RowKey>,
}

impl Filling {
    pub(crate) fn begin(database: &Arc<Database>, options: Options) -> Result<Filling, Error> {
        let (found, live) = open::read_position(database)?;
        let rows = database.begin_read().map_err(failed)?.open_table(ROWS).map_err(failed)?.len();
        if found != Consistent::default() || rows.map_err(failed)? > 0 {
            return Err(Error::Storage(
                "the new database that should receive the snapshot is not empty".into(),
            ));
        }
        let committer = Committer::start(Arc::clone(database), live, options);
        let (chunk, position, verifier, held_dictionaries, newest) = Default::default();
        Ok(Filling { options, committer, chunk, position, verifier, held_dictionaries, newest })
    }

    fn add_row(&mut self, name: &[u8], value: &[u8]) -> Result<(), Error> {
        let plain = |tombstone, record: &[u8]| {
            (NewRow::Plain(Row { tombstone, record: Bytes::copy_from_slice(record) }), record.len())
        };
        let invalid =
            || refused(format!("the snapshot has an invalid revision key, {}", name.escape_ascii()));
        // A row's name is its revision key, optionally followed by a byte that marks a tombstone or a
        // compressed row.
        let (key, mark) = name.split_first_chunk().ok_or_else(invalid)?;
        let (row, bytes) = match mark {
            [] => plain(false, value),
            [TOMBSTONE_MARK] => plain(true, value),
            [COMPRESSED_MARK] => match self.verifier.verify(key, value) {
                Some((row, _)) if self.options.compresses => (NewRow::Compressed(row), value.len()),
                Some((_, record)) => plain(false, record),
                None => {
                    return Err(refused(format!(
                        "the compressed value at revision key {} is damaged",
                        key.escape_ascii()
                    )));
                }
            },
            _ => return Err(invalid()),
        };
        self.newest = Some(*key);
        self.chunk.rows.push((*key, row));
        self.chunk.bytes += bytes;
        Ok(())
    }

    fn add_dictionary(&mut self, key: &[u8], bytes: &[u8]) -> Result<(), Error> {
        let number = self.verifier.add_dictionary(key, bytes)?;
        if self.options.compresses {
            self.held_dictionaries.push(number);
            self.chunk.dictionaries.push((number, bytes.to_vec()));
        }
        Ok(())
    }

    /// Writes the last chunk and makes the store durable. `at`, if given, is the position that the body must
    /// have. `to` is the position that the new store gets. Only the last chunk stores that position, so an
    /// incomplete store has none. Returns the live bytes and the key of the last row.
    pub(crate) fn finish(
        &mut self,
        (database, medium): (&Database, &Medium),
        at: Option<&Consistent>,
        to: &Consistent,
    ) -> Result<(Live, Option<RowKey>), Error> {
        at.map_or(Ok(()), |at| self.position.check(at))?;
        self.chunk.ops.extend(position(to));
        self.send()?;
        let live = self.committer.finish()?;
        // The store is complete, so the last commit is synced, and makes all earlier ones durable.
        medium.is_draft.store(false, Ordering::Relaxed);
        let mut commit = Commit::begin(database, live)?;
        self.held_dictionaries.iter().for_each(|number| commit.release_dictionary(*number));
        Ok((commit.finish()?, self.newest))
    }

    fn send(&mut self) -> Result<(), Error> {
        self.committer.send(std::mem::take(&mut self.chunk))
    }
}

impl Sink for Filling {
    fn bucket(&mut self, name: &[u8]) -> Result<(), Error> {
        table_of(name).map(drop)
    }

    fn put(&mut self, bucket: &[u8], key: &[u8], value: &[u8]) -> Result<(), Error> {
        // Counts the work, and rests if this thread gives way to clients.
        pace::worked(key.len() + value.len());
        if bucket == DICTIONARY_BUCKET {
            return self.add_dictionary(key, value);
        }
        match table_of(bucket)? {
            None => self.add_row(key, value)?,
            Some(Table::Meta) if self.position.take(key, value)? => {}
            Some(table) => {
                self.chunk.ops.push(TableOp::put(table, key.to_vec(), value.to_vec()));
                self.chunk.bytes += key.len() + value.len();
            }
        }
        if self.chunk.is_full(self.options.draft_bytes()) { self.send() } else { Ok(()) }
    }
}

/// Counts the bytes that the rows of a body occupy in a store.
pub(crate) struct RowBytes(pub(crate) u64);

impl Sink for RowBytes {
    fn put(&mut self, bucket: &[u8], _: &[u8], value: &[u8]) -> Result<(), Error> {
        pace::worked(value.len());
        self.0 += if bucket == ROW_BUCKET.as_bytes() { row_bytes(value.len()) } else { 0 };
        Ok(())
    }
}

pub(crate) fn read_bolt(body: impl Read + Seek, sink: &mut dyn Sink) -> Result<(), Error> {
    let mut reader = bolt::Reader::open(body)?;
    let buckets: Vec<Vec<u8>> = reader.buckets().map(<[u8]>::to_vec).collect();
    for bucket in buckets {
        sink.bucket(&bucket)?;
        let mut pairs = reader.pairs(&bucket)?;
        while let Some((key, value)) = pairs.next()? {
            sink.put(&bucket, key, value)?;
        }
    }
    Ok(())
}

/// The table for a bucket of etcd, or `None` for the bucket of the rows.
fn table_of(bucket: &[u8]) -> Result<Option<Table>, Error> {
    if bucket == ROW_BUCKET.as_bytes() {
        return Ok(None);
    }
    let table = Table::ALL.into_iter().find(|table| table.name().as_bytes() == bucket);
    table.map(Some).ok_or_else(|| refused(format!("unknown bucket {}", bucket.escape_ascii())))
}

/// The position in a body.
#[derive(Default)]
struct Position {
    index: Option<u64>,
    term: Option<u64>,
}

impl Position {
    /// Consumes an entry of the bucket `meta` that must not be copied into the store, and returns true. The
    /// index and the term are recorded, while the Raft configuration and the storage version are dropped.
    /// Returns false for any other entry, which the caller then stores.
    fn take(&mut self, key: &[u8], value: &[u8]) -> Result<bool, Error> {
        let number = |name| match open::number(name, Some(value)) {
            Err(error) => Err(refused(error.to_string())),
            number => number,
        };
        match key {
            CONSISTENT_INDEX => self.index = Some(number("consistent_index")?),
            TERM => self.term = Some(number("term")?),
            CONF_STATE | STORAGE_VERSION => {}
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Checks that the body is at the position `at`. Otherwise entries would be skipped or applied twice.
    /// A missing term is accepted, because etcd before 3.5 stored none.
    fn check(&self, at: &Consistent) -> Result<(), Error> {
        let index = self.index.unwrap_or(0);
        let term = self.term.unwrap_or(at.term);
        if (index, term) == (at.index, at.term) {
            return Ok(());
        }
        let found = format!("the snapshot is at index {index}, term {term}");
        Err(refused(format!("{found}, but index {}, term {} was expected", at.index, at.term)))
    }
}

/// A part of a body that is written in one transaction.
#[derive(Default)]
struct Chunk {
    dictionaries: Vec<(u64, Vec<u8>)>,
    rows: Vec<(RowKey, NewRow)>,
    ops: Vec<TableOp>,
    bytes: usize,
}

impl Chunk {
    fn is_full(&self, bytes: usize) -> bool {
        self.rows.len() + self.ops.len() >= MAX_CHUNK_PAIRS || self.bytes >= bytes
    }

    fn write(self, database: &Database, live: Live, packing: &mut Packing) -> Result<Live, Error> {
        let mut commit = Commit::begin_draft(database, live)?;
        for (number, bytes) in &self.dictionaries {
            commit.hold_dictionary(*number, bytes)?;
        }
        commit.put_rows(self.rows.into_iter(), packing)?;
        commit.change_tables(&self.ops)?;
        commit.finish()
    }
}

fn refused(what: String) -> Error {
    Error::Body(what)
}

/// A bbolt error can only come from reading a snapshot's body.
impl From<bolt::Error> for Error {
    fn from(error: bolt::Error) -> Error {
        Error::Body(error.to_string())
    }
}
