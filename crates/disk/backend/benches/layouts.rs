//! Compares layouts for long values: `cargo bench -p backend --bench layouts -- [MIB]`.
//!
//! Writes this many mebibytes of values (64 by default) of each size in transactions of 4 MiB, and prints the
//! bytes written and the size of the files per byte of a value.
//!
//! With 64 MiB of each size, in bytes for each byte of a value:
//!
//! | bytes of a value | in the row: written, on disk | blocks of 8 KiB in redb | blocks of 64 KiB in redb | a file beside redb |
//! |---|---|---|---|---|
//! | 100 | 1.89, 1.88 | 1.88, 1.87 | 1.88, 1.86 | 1.87, 1.86 |
//! | 1,000 | 1.39, 1.38 | 1.11, 1.09 | 1.10, 1.09 | 1.10, 1.09 |
//! | 2,000 | 2.08, 2.07 | 1.06, 1.05 | 1.06, 1.05 | 1.05, 1.04 |
//! | 10,000 | 1.66, 1.64 | 1.03, 1.02 | 1.04, 1.01 | 1.02, 1.01 |
//! | 1,000,000 | 1.31, 1.07 | 1.02, 1.01 | 1.01, 1.00 | 1.01, 1.00 |
//!
//! Blocks inside redb come within a hundredth of a file of their own, and need neither its syncs nor its
//! recovery: rows and values become durable in one transaction, and a reader's snapshot covers both. A small
//! block means that reading one value of 2,000 bytes reads 8 KiB and not 64. redb offers no larger pages.
//! Values of up to 511 bytes stay in their rows, where a page holds many.

#![allow(clippy::unwrap_used)]

use redb::backends::FileBackend;
use redb::{BackendError, Builder, Durability, StorageBackend, TableDefinition};
use std::fs::File;
use std::io::{self, Write as _};
use std::ops::Bound;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

const ROWS: TableDefinition<'static, u64, &'static [u8]> = TableDefinition::new("rows");
const BLOCKS: TableDefinition<'static, u64, &'static [u8]> = TableDefinition::new("blocks");

/// Bytes of a row without its value: revision, checksum, a key of 35 bytes, and numbers.
const HEAD: usize = 73;
const TRANSACTION: usize = 4 << 20;

#[derive(Clone, Copy)]
enum Way {
    InTheRow,
    /// In blocks of this many KiB, in a table of their own.
    Blocks(usize),
    FileBeside,
}

fn main() {
    let mebibytes: usize = std::env::args().skip(1).find_map(|argument| argument.parse().ok()).unwrap_or(64);
    println!("| value | where | written | on disk |\n|---|---|---|---|");
    for size in [100, 1_000, 2_000, 10_000, 1_000_000] {
        let ways = [Way::InTheRow, Way::Blocks(4), Way::Blocks(8), Way::Blocks(16), Way::Blocks(64)];
        for way in ways.into_iter().chain([Way::FileBeside]) {
            let count = (mebibytes << 20) / size;
            let (written, on_disk) = measure(way, size, count);
            let name = match way {
                Way::InTheRow => "in the row".to_owned(),
                Way::Blocks(kib) => format!("blocks of {kib} KiB"),
                Way::FileBeside => "a file beside".to_owned(),
            };
            let share = |bytes: u64| bytes as f64 / (count * size) as f64;
            println!("| {size} | {name} | {:.2} | {:.2} |", share(written), share(on_disk));
        }
    }
}

fn measure(way: Way, size: usize, count: usize) -> (u64, u64) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    let beside = directory.path().join("values");
    let file = File::options().read(true).write(true).create_new(true).open(&path).unwrap();
    let written = Arc::new(AtomicU64::new(0));
    let counting = Counting { file: FileBackend::new(file).unwrap(), written: Arc::clone(&written) };
    let database = Builder::new().set_cache_size(64 << 20).create_with_backend(counting).unwrap();
    let mut values = File::create_new(&beside).unwrap();
    let mut row = 0;
    let mut block = 0;
    while row < count {
        let mut transaction = database.begin_write().unwrap();
        transaction.set_durability(Durability::Immediate).unwrap();
        transaction.set_quick_repair(true);
        {
            let mut rows = transaction.open_table(ROWS).unwrap();
            let mut blocks = transaction.open_table(BLOCKS).unwrap();
            let mut rows = rows.upper_bound_mut(Bound::<u64>::Unbounded).unwrap();
            let mut blocks = blocks.upper_bound_mut(Bound::<u64>::Unbounded).unwrap();
            let now = (TRANSACTION / size).clamp(1, count - row);
            let stored = vec![7; HEAD + if matches!(way, Way::InTheRow) { size } else { 0 }];
            for _ in 0..now {
                rows.insert_before(row as u64, stored.as_slice()).unwrap();
                row += 1;
            }
            match way {
                Way::InTheRow => {}
                Way::Blocks(kib) => {
                    for bytes in vec![7; now * size].chunks(kib * 1024 - 16) {
                        blocks.insert_before(block, bytes).unwrap();
                        block += 1;
                    }
                }
                Way::FileBeside => {
                    values.write_all(&vec![7; now * size]).unwrap();
                    written.fetch_add((now * size) as u64, Ordering::Relaxed);
                }
            }
            rows.close().unwrap();
            blocks.close().unwrap();
        }
        transaction.commit().unwrap();
    }
    let on_disk = |path| std::fs::metadata(path).unwrap().blocks() * 512;
    (written.load(Ordering::Relaxed), on_disk(&path) + on_disk(&beside))
}

/// A file that counts written bytes and does not sync.
#[derive(Debug)]
struct Counting {
    file: FileBackend,
    written: Arc<AtomicU64>,
}

impl StorageBackend for Counting {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.written.fetch_add(data.len() as u64, Ordering::Relaxed);
        self.file.write(offset, data)
    }

    fn close(&self) -> io::Result<()> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
}
