//! Compares the store with its simple model on random histories: puts, range deletions, transactions that
//! read their own writes, stepwise compactions, restarts, crashes between any two flushes, and reads of every
//! kind.

use crate::common::model::{Model, Refusal};
use crate::common::{Disk, seal};
use api::mvccpb::KeyValue;
use backend::{Backend, LongValues, Options};
use bytes::{Buf as _, BufMut as _, Bytes};
use mvcc::{
    CompactError, Event, HashKv, KeyRange, Progress, ProgressState, RangeQuery, RangeResult, ReadError,
    Record, SortOrder, SortTarget, Store, WriteTxn, Writer,
};
use testkit::Random;

struct World {
    rng: Random,
    disk: Disk,
    backend: Backend,
    store: Store,
    writer: Writer,
    model: Model,
    /// The model at each sealed batch, to which a crash may return.
    sealed: Vec<Model>,
    /// The hashes of the latest compactions since the start, by etcd's rules.
    begun_from: Vec<HashKv>,
    letters: u64,
    /// The keys that some transactions put at once, so that deleting them makes packed rows.
    bulk: usize,
}

fn small_flushes() -> Options {
    Options { flush_rows: 3, apart_bytes: 4, ..Options::default() }
}

impl World {
    fn new(seed: u64) -> World {
        let mut rng = Random::new(seed);
        let disk = Disk::default();
        let backend = disk.open_with(small_flushes());
        let (store, writer, _) = Store::open(backend.clone()).unwrap();
        store.set_record_cache(1 << 20);
        let letters = rng.pick(&[2, 5, 12]);
        let model = Model::new();
        let sealed = vec![Model::new()];
        World { rng, disk, backend, store, writer, model, sealed, begun_from: Vec::new(), letters, bulk: 0 }
    }

    fn seal(&mut self, ops: Vec<backend::TableOp>) {
        seal(&self.backend, self.sealed.len() as u64, ops);
        self.sealed.push(self.model.clone());
    }

    fn step(&mut self) {
        match self.rng.below(20) {
            0..=9 => self.transaction(),
            10 => self.compact(),
            11 | 12 => self.compact_step(),
            13 => _ = self.backend.flush().unwrap(),
            14 => self.reopen(),
            _ => {}
        }
        self.read_everything();
    }

    fn transaction(&mut self) {
        let mut model = self.model.clone();
        let mut txn = self.writer.begin();
        assert_eq!(txn.base_revision(), model.current);
        if self.bulk > 0 && self.rng.one_in(3) {
            for key in (0..self.bulk).map(|number| Bytes::from(format!("a{number:04}"))) {
                txn.put(key.clone(), Bytes::new(), 0);
                model.put(&key, &Bytes::new(), 0);
            }
        }
        if self.bulk > 0 && self.rng.one_in(2) {
            let range = KeyRange::prefix(&"a".into());
            assert_eq!(txn.delete_range(&range, |_, _| ()), model.delete_range(&range).len());
        }
        let many = if self.bulk == 0 && self.rng.one_in(30) { self.rng.pick(&[40, 400]) } else { 4 };
        for _ in 0..=self.rng.below(many) {
            let key = random_key(&mut self.rng, self.letters);
            match self.rng.below(8) {
                0..=3 => {
                    let value = random_value(&mut self.rng);
                    let lease = self.rng.pick(&[0, 0, 7, -3]);
                    let before = model.visible(&key, i64::MAX).map(|v| (v.at, v.version, v.create, v.lease));
                    let output = txn.put(key.clone(), value.clone(), lease);
                    let output = output.map(|info| {
                        let at = (info.mod_revision.main, info.mod_revision.sub);
                        (at, info.version, info.create_revision, info.lease)
                    });
                    assert_eq!(output, before);
                    model.put(&key, &value, lease);
                }
                4 => {
                    let range = random_range(&mut self.rng, self.letters);
                    assert_eq!(
                        txn.delete_range(&range, |_, _| ()),
                        model.delete_range(&range).len(),
                        "{range:?}"
                    );
                }
                5 => {
                    let found = txn.value(&key).unwrap().map(|record| record.decode().value.to_vec());
                    let expected = model.visible(&key, i64::MAX).and_then(|v| v.value.clone());
                    assert_eq!(found, expected);
                    assert_eq!(txn.lookup(&key).is_some(), expected.is_some());
                }
                _ => compare_reads(&mut self.rng, self.letters, &model, |query| in_txn(&txn, query)),
            }
            assert_eq!(txn.revision(), model.revision());
        }
        if self.rng.one_in(10) {
            return;
        }
        let committed = txn.commit();
        let revision = model.current + 1;
        assert_eq!(committed.is_some(), model.commit());
        if let Some(committed) = committed {
            assert_eq!(committed.revision, revision);
            let output: Vec<_> = committed.events.iter().map(|event| flat(&event)).collect();
            assert_eq!(output, model.events(revision, revision));
        }
        self.model = model;
        if !self.rng.one_in(4) {
            self.seal(Vec::new());
        }
    }

    fn compact(&mut self) {
        let low = self.model.compact - 1;
        let high = self.model.current + 2;
        let at = low + self.rng.below((high - low) as u64) as i64;
        let expected = if at <= self.model.compact {
            Err(CompactError::Compacted { compact_revision: self.model.compact })
        } else if at > self.model.current {
            Err(CompactError::Future { current_revision: self.model.current })
        } else {
            Ok(())
        };
        let idle = self.store.compact_step(1).unwrap().state == ProgressState::Done;
        let before = (idle && at > 0 && expected.is_ok())
            .then(|| self.model.hash_of_compaction(at, self.model.compact));
        let output = self.writer.schedule_compaction(at);
        assert_eq!(output.as_ref().map(|_| &()), expected.as_ref());
        if let Ok(op) = output {
            // A hash before the first removed row covers the state before the compaction.
            if before.is_some() && self.rng.one_in(2) {
                let begun_from = self.store.hash_before_compaction().unwrap();
                assert_eq!(begun_from, before, "what compaction {at} begins from");
                assert_eq!(self.store.compacted_hashes().last(), before.as_ref());
                assert_eq!(self.store.hash_before_compaction().unwrap(), None, "once is enough");
            }
            let early = self.store.compact_step(1).unwrap();
            assert!(!idle || early.rows == 0, "no row goes before the order is sealed");
            assert_eq!(early.state, ProgressState::More);
            self.model.compact = at;
            self.seal(vec![op]);
            self.begun_from.extend(before);
        }
    }

    fn compact_step(&mut self) {
        let most = 1 + self.rng.below(6) as usize;
        for _ in 0..=self.rng.below(4) {
            let Progress { state, rows } = self.store.compact_step(most).unwrap();
            assert!(rows <= most);
            if state == ProgressState::Done {
                assert_eq!(self.store.compact_step(most).unwrap().rows, 0);
            }
        }
    }

    /// Reopens the store after a clean stop or a crash, which leaves one of the sealed batches.
    fn reopen(&mut self) {
        if self.rng.one_in(2) {
            self.seal(Vec::new());
            self.backend.flush_all().unwrap();
        }
        self.disk = self.disk.image();
        let backend = self.disk.open_with(small_flushes());
        let (store, writer, opened) = Store::open(backend.clone()).unwrap();
        let index = backend.consistent().index as usize;
        self.model = self.sealed[index].clone();
        self.sealed.truncate(index + 1);
        (self.backend, self.store, self.writer) = (backend, store, writer);
        self.begun_from.clear();
        let leases: Vec<_> = opened.leases.iter().map(|(key, lease)| (key.to_vec(), *lease)).collect();
        assert_eq!(leases, self.model.leases());
        assert_eq!(opened.keys as u64, self.store.live_keys());
    }

    fn read_everything(&mut self) {
        assert_eq!(self.store.current_revision(), self.model.current);
        assert_eq!(self.store.compact_revision(), self.model.compact);
        assert_eq!(self.writer.current_revision(), self.model.current);
        compare_reads(&mut self.rng, self.letters, &self.model, |query| self.store.range(query));
        let bytes = 1 << self.rng.below(10);
        compare_reads(&mut self.rng, self.letters, &self.model, |query| in_parts(&self.store, query, bytes));
        self.compare_history();
        for at in edges(&mut self.rng, &self.model) {
            self.compare_hash(at);
        }
        // This must not depend on the progress of the compaction.
        for before in self.begun_from.iter().rev().take(3) {
            assert_eq!(self.store.hash_kv(before.revision).as_ref(), Ok(before));
        }
    }

    fn compare_hash(&self, at: i64) {
        let output = self.store.hash_kv(at).map_err(refusal);
        let expected = match self.store.compacted_hashes().iter().find(|kept| kept.revision == at) {
            Some(kept) => Ok(self.model.hash_of_compaction(at, kept.compact_revision)),
            None => self.model.hash(at),
        };
        assert_eq!(output, expected, "hash at {at}");
        let output = self.store.hash_kv_with(at, LongValues::Unread).map_err(refusal);
        assert_eq!(output, expected, "hash of the checksums at {at}");
    }

    fn compare_history(&mut self) {
        let from = an_edge(&mut self.rng, &self.model);
        let to = from + self.rng.below(20) as i64 - 2;
        let max_bytes = 1 << self.rng.below(8);
        let only = random_key(&mut self.rng, self.letters);
        let wanted = |key: &[u8]| key >= &only[..];
        if from < self.model.compact {
            let output = self.store.history(from, to, max_bytes, &mut |key| wanted(key));
            assert_eq!(output.map(|_| ()).map_err(refusal), Err(Refusal::Compacted(self.model.compact)));
            return;
        }
        // Events of the compacted revision itself may be missing if the same transaction changed the
        // key again.
        let compact = self.model.compact;
        let last_of_its_key = |all: &[(At, bool, KeyValue)], i: usize| {
            let (at, _, kv) = &all[i];
            at.0 != compact || !all[i + 1..].iter().any(|(later, _, k)| later.0 == compact && k.key == kv.key)
        };
        let settled = |all: Vec<(At, bool, KeyValue)>| -> Vec<_> {
            (0..all.len()).filter(|&i| last_of_its_key(&all, i)).map(|i| all[i].clone()).collect()
        };
        let mut output = Vec::new();
        let mut next = from;
        while next <= to.min(self.model.current) {
            let piece = self.store.history(next, to, max_bytes, &mut |key| wanted(key)).unwrap();
            assert!(piece.next > next, "every call gets on");
            assert!(piece.events.iter().all(|e| (next..piece.next).contains(&e.revision.main)));
            let all_but_last: usize = piece
                .events
                .iter()
                .filter(|e| e.revision.main < piece.events.revision(piece.events.len() - 1).main)
                .map(|e| e.record.len())
                .sum();
            assert!(all_but_last < max_bytes, "at most one revision passes the bound");
            output.extend(piece.events.iter().map(|event| flat(&event)));
            next = piece.next;
        }
        let mut expected = self.model.events(from.max(0), to.min(self.model.current));
        expected.retain(|(_, _, kv)| wanted(&kv.key));
        assert_eq!(settled(output), settled(expected), "history {from}..={to}");
    }
}

type At = (i64, i64);

fn flat(event: &Event) -> (At, bool, KeyValue) {
    let kv = mvcc::Record(event.record.clone()).decode();
    assert_eq!(kv.key, event.key);
    assert_eq!(
        (kv.version, kv.create_revision, kv.lease),
        (event.version, event.create_revision, event.lease)
    );
    ((event.revision.main, event.revision.sub), event.tombstone, kv)
}

fn in_parts(store: &Store, query: &RangeQuery, bytes: usize) -> Result<RangeResult, ReadError> {
    let mvcc::Selected { revision, records: list, count, more } = store.select(query)?;
    let mut result = RangeResult { revision, records: Vec::new(), count, more };
    while result.records.len() < list.len() {
        let next = list.part(result.records.len(), bytes);
        let mut lengths = Vec::new();
        let mut part = bytes::BytesMut::new();
        list.write(next.clone(), &mut part, |length, before| {
            lengths.push(length);
            before.put_u8(b'#');
        })?;
        let mut part = part.freeze();
        assert!(lengths.len() == 1 || lengths.iter().sum::<usize>() <= bytes, "{lengths:?} in {bytes}");
        assert_eq!(lengths, next.map(|at| list.length(at)).collect::<Vec<_>>(), "known beforehand");
        for length in lengths {
            assert_eq!(part.get_u8(), b'#');
            result.records.push(Record(part.split_to(length)));
        }
        assert!(part.is_empty());
    }
    assert!(list.part(list.len(), bytes).is_empty());
    Ok(result)
}

fn in_txn(txn: &WriteTxn<'_>, query: &RangeQuery) -> Result<RangeResult, ReadError> {
    txn.range(query)
}

fn refusal(error: ReadError) -> Refusal {
    match error {
        ReadError::Compacted { compact_revision } => Refusal::Compacted(compact_revision),
        ReadError::Future { current_revision } => Refusal::Future(current_revision),
        ReadError::Storage(error) => panic!("{error}"),
    }
}

fn random_key(rng: &mut Random, letters: u64) -> Bytes {
    let letter = |rng: &mut Random| b'a' + rng.below(letters) as u8;
    let mut key = vec![letter(rng)];
    if rng.one_in(3) {
        key.push(letter(rng));
    }
    key.into()
}

fn random_value(rng: &mut Random) -> Bytes {
    // Sorting by value needs several passes for long values that differ late.
    let runs = if rng.one_in(3) { 4 } else { 1 };
    let run =
        |_| vec![rng.below(3) as u8; rng.pick(&[0, 1, 2, if runs > 1 { 23 } else { 3 }, 23 * (runs - 1)])];
    (0..runs).flat_map(run).collect()
}

fn random_range(rng: &mut Random, letters: u64) -> KeyRange {
    let a = random_key(rng, letters);
    let b = random_key(rng, letters);
    match rng.below(8) {
        0 | 1 => KeyRange::Key(a),
        2 => KeyRange::From(a),
        3 => KeyRange::all(),
        4 => KeyRange::prefix(&a),
        _ => KeyRange::range(a, b),
    }
}

/// Special revisions, with one on either side.
fn edges(rng: &mut Random, model: &Model) -> Vec<i64> {
    let any = rng.below(model.current as u64 + 2) as i64;
    let mut edges = vec![0, any];
    edges.extend((-1..=1).map(|d| model.compact + d));
    edges.extend((-1..=2).map(|d| model.current + d));
    edges
}

fn an_edge(rng: &mut Random, model: &Model) -> i64 {
    let edges = edges(rng, model);
    rng.pick(&edges)
}

fn random_query(rng: &mut Random, letters: u64, model: &Model) -> RangeQuery {
    let mut query = RangeQuery::new(random_range(rng, letters));
    query.revision = if rng.one_in(2) { 0 } else { an_edge(rng, model) };
    query.limit = rng.pick(&[0, 0, 1, 2, 3, -1, i64::MAX, 100]);
    if rng.one_in(2) {
        let targets =
            [SortTarget::Key, SortTarget::Version, SortTarget::Create, SortTarget::Mod, SortTarget::Value];
        let orders = [SortOrder::None, SortOrder::Ascend, SortOrder::Descend];
        query.sort = Some((rng.pick(&targets), rng.pick(&orders)));
    }
    if rng.one_in(3) {
        let mut some = || if rng.one_in(2) { 0 } else { rng.below(model.current as u64 + 3) as i64 - 1 };
        (query.min_mod_revision, query.max_mod_revision) = (some(), some());
        (query.min_create_revision, query.max_create_revision) = (some(), some());
    }
    query.keys_only = rng.one_in(4);
    query.count_only = rng.one_in(8);
    query
}

fn compare_reads(
    rng: &mut Random,
    letters: u64,
    model: &Model,
    read: impl Fn(&RangeQuery) -> Result<RangeResult, ReadError>,
) {
    for _ in 0..4 {
        let query = random_query(rng, letters, model);
        match (read(&query), model.range(&query)) {
            (Ok(output), Ok(expected)) => {
                let kvs: Vec<KeyValue> = output.records.iter().map(mvcc::Record::decode).collect();
                assert_eq!(kvs, expected.kvs, "{query:?}");
                assert_eq!((output.count, output.more), (expected.count, expected.more), "{query:?}");
                assert_eq!(output.revision, model.revision(), "{query:?}");
            }
            (Err(output), Err(expected)) => assert_eq!(refusal(output), expected, "{query:?}"),
            (output, expected) => {
                panic!("{query:?}: told {:?}, expected {:?}", output.map(|_| ()), expected.map(|_| ()))
            }
        }
    }
}

#[test]
fn the_store_agrees_with_the_model() {
    testkit::seeds::each(0..60, |seed| {
        let mut world = World::new(seed);
        (0..150).for_each(|_| world.step());
    });
}

#[test]
fn packed_deletions_agree_with_the_model() {
    let mut packed = 0;
    let sample = testkit::seeds::each(0..4, |seed| {
        let mut world = World { bulk: 1_030, letters: 2, ..World::new(seed) };
        for _ in 0..25 {
            world.step();
            let last = world.store.history(world.model.current, i64::MAX, 1, &mut |_| true);
            packed += u64::from(last.unwrap().events.has_packed());
        }
    });
    sample.reached("steps with packed deletions", packed, 5);
}
