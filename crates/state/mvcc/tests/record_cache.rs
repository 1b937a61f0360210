//! The cache of records never returns a value of another history.

use std::io::Cursor;

use backend::{Backend, Target};
use mvcc::{KeyRange, Prepared, RangeQuery, Store, Writer};

use crate::common::{Disk, seal};

fn query() -> RangeQuery {
    RangeQuery::new(KeyRange::Key("key".into()))
}

/// A store whose only key has this value at revision 2, after a dropped transaction has read another one
/// there.
fn store_with(value: &'static str) -> (Backend, Store, Writer) {
    let backend = Disk::default().open();
    let (store, mut writer, _) = Store::open(backend.clone()).unwrap();
    store.set_record_cache(1 << 20);
    for (value, is_committed) in [("dropped", false), (value, true)] {
        let mut txn = writer.begin();
        txn.put("key".into(), value.into(), 0);
        assert_eq!(txn.range(&query()).unwrap().records[0].decode().value, value);
        if is_committed {
            txn.commit();
        }
    }
    seal(&backend, 1, Vec::new());
    (backend, store, writer)
}

#[test]
fn a_snapshot_replaces_cached_records_of_the_same_revision() {
    let (backend, store, mut writer) = store_with("diverged");
    let (other, ..) = store_with("repaired");
    let value = || store.range(&query()).unwrap().records[0].decode().value;
    assert_eq!([value(), value()], ["diverged"; 2]);
    let begun = store.select(&query()).unwrap();

    let export = other.export().unwrap();
    let body = export.write_to(Cursor::new(Vec::new())).unwrap();
    let target = Target::Custom { medium: Box::new(Disk::default()), install: Box::new(|| Ok(())) };
    let incoming = backend.receive(body, export.consistent().clone(), target).unwrap();
    writer.install(Prepared::new(incoming).unwrap()).unwrap();
    assert_eq!(begun.records.read(0..1).unwrap()[0].decode().value, "diverged");
    assert_eq!([value(), value()], ["repaired"; 2]);
}
