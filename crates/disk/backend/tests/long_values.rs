//! Direct reads of long values. A failed one is repeated through redb, so only the calls to the disk show
//! that they work.

use crate::common::{MemoryDisk, record};
use backend::{Backend, Options, Row, RowKey, Seal, Storage, View, row_key};

const ROWS: i64 = 600;

fn open(disk: &MemoryDisk) -> Backend {
    Backend::open(Storage::Custom(disk.boxed()), Options { cache_bytes: 1 << 20, ..Options::default() })
        .unwrap()
}

fn record_at(main: i64) -> Vec<u8> {
    record(main as u8, 20_000 + main as usize, true)
}

fn keys(mains: &[i64]) -> Vec<RowKey> {
    mains.iter().map(|main| row_key(*main, 0)).collect()
}

fn write(store: &Backend, mains: std::ops::RangeInclusive<i64>) {
    let index = *mains.end() as u64;
    for main in mains {
        store.insert_row(row_key(main, 0), Row { tombstone: false, record: record_at(main).into() });
    }
    store.seal(Seal { index, term: 1, ..Seal::default() });
    store.flush_all().unwrap();
}

/// Checks the records, and returns the calls for each. redb needs at least 2.4.
fn calls_per_value(disk: &MemoryDisk, view: &View, mains: &[i64], others: usize) -> f64 {
    let before = disk.calls();
    let found = view.read_each(&keys(mains), others, |at, found| {
        let mut record = vec![0; found.length()];
        found.read_into(&mut record)?;
        assert!(record == record_at(mains[at]));
        Ok(())
    });
    assert_eq!(found, Ok(mains.len()));
    (disk.calls() - before) as f64 / mains.len() as f64
}

#[test]
fn neighbouring_blocks_are_read_together_and_skipped_ones_not_at_all() {
    let disk = MemoryDisk::default();
    let store = open(&disk);
    write(&store, 1..=ROWS);
    let restarted = disk.after_restart();
    for (store, disk) in [(store, disk), (open(&restarted), restarted)] {
        let view = store.view().unwrap();
        for (mains, others, most) in [
            ((1..=ROWS).collect::<Vec<_>>(), usize::MAX, 0.6),
            ((1..=ROWS).step_by(10).collect(), usize::MAX, 1.5),
            ((1..=ROWS).step_by(10).collect(), 100, 1.5),
            ((1..=ROWS).rev().collect(), 0, 1.5),
        ] {
            let calls = calls_per_value(&disk, &view, &mains, others);
            assert!(calls < most, "{calls} calls for each of {:?}…", &mains[..2]);
        }
        assert_eq!(view.read_each(&keys(&[1, 2, ROWS + 1]), usize::MAX, |_, _| Ok(())), Ok(2));
    }
}

#[test]
fn old_and_new_views_find_their_values_while_pages_are_reused() {
    let disk = MemoryDisk::default();
    let store = open(&disk);
    write(&store, 1..=200);
    for first in (1..1_200).step_by(200) {
        let old = store.view().unwrap();
        let mains = (first..first + 200).collect::<Vec<_>>();
        store.delete_rows(keys(&mains));
        store.flush_all().unwrap();
        write(&store, first + 200..=first + 399);
        let calls = calls_per_value(&disk, &old, &mains, usize::MAX);
        assert!(calls < 1.0, "{calls} calls for each from {first} on");
    }
}
