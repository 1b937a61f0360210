//! Deletions with more keys than a transaction copies.

use backend::Options;
use bytes::Bytes;
use mvcc::{Events, KeyRange, ProgressState, RangeQuery, Store};

use crate::common::{Disk, seal};

/// 12 MB of keys.
const KEYS: usize = 12_000;

fn key(number: usize) -> Bytes {
    format!("k{number:05}{}", "x".repeat(900 + number % 200)).into()
}

fn keys_of(events: &Events) -> Vec<Bytes> {
    events.iter().map(|event| event.key.clone()).collect()
}

#[test]
fn a_long_deletion_copies_few_keys_and_has_all_of_them_after_a_compaction() {
    for is_revocation in [false, true] {
        let disk = Disk::default();
        let backend = disk.open_with(Options::default());
        let (store, mut writer, _) = Store::open(backend.clone()).unwrap();
        let mut txn = writer.begin();
        (0..KEYS).for_each(|number| _ = txn.put(key(number), Bytes::new(), i64::from(number % 5 > 0)));
        txn.commit();
        let mut txn = writer.begin();
        txn.delete_keys((0..KEYS).step_by(7).map(key));
        txn.commit();
        seal(&backend, 1, Vec::new());
        backend.flush_all().unwrap();

        // One key is deleted before the others, so that its block differs from the index. Another one is put
        // again.
        let first = 9_001;
        let again = 10_001;
        let is_deleted =
            |&number: &usize| number % 7 > 0 && number != first && (!is_revocation || number % 5 > 0);
        let deleted: Vec<usize> = (0..KEYS).filter(is_deleted).collect();
        let mut txn = writer.begin();
        txn.delete_range(&KeyRange::Key(key(first)), |_, _| ());
        match is_revocation {
            true => txn.delete_keys((0..KEYS).filter(|number| number % 5 > 0).map(key)),
            false => assert_eq!(txn.delete_range(&KeyRange::prefix(&"k".into()), |_, _| ()), deleted.len()),
        }
        assert!(deleted.iter().step_by(97).all(|&number| txn.lookup(&key(number)).is_none()));
        txn.put(key(again), Bytes::new(), 0);
        let committed = txn.commit().unwrap();
        assert!(backend.buffered_bytes() < 5 << 20, "{} bytes", backend.buffered_bytes());

        let expected: Vec<Bytes> = [&[first][..], &deleted, &[again]].concat().into_iter().map(key).collect();
        let history = |store: &Store| keys_of(&store.history(4, 4, 1, &mut |_| true).unwrap().events);
        assert!(history(&store) == expected, "from the write buffer");
        seal(&backend, 2, Vec::new());
        backend.flush_all().unwrap();
        assert!(history(&Store::open(backend.clone()).unwrap().0) == expected, "from the disk");
        let left =
            store.range(&RangeQuery { count_only: true, ..RangeQuery::new(KeyRange::prefix(&"k".into())) });
        assert_eq!(left.unwrap().count as usize, KEYS - KEYS.div_ceil(7) - deleted.len());

        let previous = store.previous(&committed.events);
        let mut txn = writer.begin();
        txn.put(key(11_000), Bytes::new(), 1);
        txn.commit();
        let scheduled = writer.schedule_compaction(5).unwrap();
        seal(&backend, 3, vec![scheduled]);
        while store.compact_step(10_000).unwrap().state != ProgressState::Done {
            backend.flush_all().unwrap();
        }
        assert!(keys_of(&committed.events) == expected, "for a watcher that is behind");
        let records = previous.read(0..expected.len() - 1).unwrap();
        assert!(
            records
                .iter()
                .map(|record| record.as_ref().unwrap().key())
                .eq(expected[..expected.len() - 1].iter().cloned())
        );
        assert!(
            (0..)
                .zip(&records)
                .all(|(at, record)| previous.length(at) == record.as_ref().map(|one| one.0.len()))
        );
        let packed = committed.events.packed().next().unwrap();
        for (start, end) in [(0, 3), (8_000, 8_001), (8_999, 11_500), (11_999, 99_999)] {
            let position = |bound| deleted.partition_point(|&number| number < bound);
            assert_eq!(
                packed.positions(&KeyRange::range(key(start), key(end))),
                position(start)..position(end)
            );
        }
    }
}
