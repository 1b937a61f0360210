//! A read that must not wait fails at any page, and leaves the store as it was.

use std::ops::ControlFlow;

use backend::{
    Backend, Caches, Error, Miss, Options, Row, Seal, Storage, if_cached, row_key, without_waiting,
};
use testkit::Random;

use crate::common::{MemoryDisk, record};

const ROWS: i64 = 3_000;

#[test]
fn a_miss_reads_nothing_and_a_later_read_finds_the_row() {
    let row = |main: i64| record(main as u8, [30, 700, 9_000][main as usize % 3], false);
    for compresses in [false, true] {
        let disk = MemoryDisk::default();
        let mut random = Random::new(1);
        let options =
            Options { cache_bytes: 64 << 10, compresses, sample_bytes: 64 << 10, ..Options::default() };
        let store = Backend::open(Storage::Custom(disk.boxed()), options).unwrap();
        let mut misses = 0;
        let mut hits = 0;
        for main in 1..=ROWS {
            store.insert_row(row_key(main, 0), Row { tombstone: false, record: row(main).into() });
            if main % 100 == 0 {
                store.seal(Seal { index: main as u64, term: 1, ..Seal::default() });
                store.flush_all().unwrap();
            }
            let view = store.view().unwrap();
            let wanted = 1 + random.below(main);
            let is_scan = random.one_in(2);
            let read = || {
                if !is_scan {
                    return view.get(&row_key(wanted, 0)).map(|found| found.unwrap().to_vec());
                }
                let mut last = Vec::new();
                let keep = |_: &_, _, record: &[u8]| {
                    last = record.to_vec();
                    ControlFlow::Continue(())
                };
                view.for_each_row(row_key((wanted - 3).max(0), 0), row_key(wanted + 1, 0), keep)
                    .map(|()| last)
            };
            let calls = disk.calls();
            match if_cached(Caches::Own, read) {
                Ok(found) => hits += usize::from(found.unwrap() == row(wanted)),
                Err(Miss) => {
                    assert_eq!(without_waiting(Caches::Own, read), Err(Error::Uncached));
                    misses += 1;
                }
            }
            assert_eq!(disk.calls(), calls);
            assert_eq!(read().unwrap(), row(wanted));
        }
        assert!(hits + misses == ROWS as usize && hits > 100 && misses > 100, "{hits} hits, {misses} misses");
        assert_eq!(store.damage(), None);
    }
}
