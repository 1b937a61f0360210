//! What a compaction writes to the disk.

use backend::Options;
use bytes::Bytes;
use mvcc::{ProgressState, Store};

use crate::common::{Disk, seal};

/// The keys take turns, so the old versions of one key are all over the file.
#[test]
fn a_compaction_writes_less_than_it_removes() {
    // As if a hundred times as much were removed by transactions of the usual size.
    let backend = Disk::default().open_with(Options { flush_rows: 500, ..Options::default() });
    let (store, mut writer, _) = Store::open(backend.clone()).unwrap();
    for round in 1..=200 {
        let mut txn = writer.begin();
        for key in 0..100 {
            txn.put(Bytes::from(format!("key {key}")), Bytes::from(vec![round as u8; 256]), 0);
        }
        txn.commit();
        seal(&backend, round, Vec::new());
    }
    backend.flush_all().unwrap();
    let before = backend.size_in_use();
    let scheduled = writer.schedule_compaction(store.current_revision()).unwrap();
    seal(&backend, 201, vec![scheduled]);
    let mut removed = 0;
    loop {
        let step = store.compact_step(300).unwrap();
        removed += step.rows;
        if step.state == ProgressState::Done {
            break;
        }
    }
    backend.flush_all().unwrap();
    assert_eq!(removed, 199 * 100);
    let gone = before - backend.size_in_use();
    let (_, written) = backend.written_by_cause().find(|(cause, _)| *cause == "compaction").unwrap();
    assert!(written < gone, "{written} bytes were written to remove {gone}");
}
