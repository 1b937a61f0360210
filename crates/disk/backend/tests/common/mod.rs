//! Shared parts of the tests: a seeded random number generator, a disk in memory with failures and power
//! losses, and a model of the store with maps.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used)]

use backend::{Backend, Row, RowKey, Seal, StorageBackend, Table, TableOp, View, row_key};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex};
use testkit::Random;

/// An encoded `KeyValue` with a key, a value of the given length, and a lease if `leased`.
pub fn record(byte: u8, value: usize, leased: bool) -> Vec<u8> {
    let mut record = vec![0x0a, 1, byte, 0x10, 2, 0x18, 2, 0x20, 1, 0x2a];
    let mut length = value;
    while length >= 0x80 {
        record.push(length as u8 | 0x80);
        length >>= 7;
    }
    record.push(length as u8);
    record.extend(vec![byte; value]);
    if leased {
        record.extend([0x30, 9]);
    }
    record
}

const SECTOR: usize = 512;

/// A disk that distinguishes synced data from written data.
#[derive(Debug, Default)]
pub struct DiskState {
    synced: Vec<u8>,
    written: Vec<u8>,
    /// The sectors that changed since the last sync.
    dirty: std::collections::BTreeSet<usize>,
    /// The most bytes that one sync has written.
    pub largest_sync: usize,
    pub calls: u64,
    pub fail_at: Option<u64>,
    /// Whether every call after the failing one fails too, as in a power loss.
    pub power_cut: bool,
}

#[derive(Clone, Debug, Default)]
pub struct MemoryDisk(pub Arc<Mutex<DiskState>>);

impl MemoryDisk {
    pub fn boxed(&self) -> Box<dyn StorageBackend> {
        Box::new(self.clone())
    }

    pub fn calls(&self) -> u64 {
        self.0.lock().unwrap().calls
    }

    /// Makes the `call`-th call from now fail, and all later ones if `power_cut` is set.
    pub fn fail(&self, call: u64, power_cut: bool) {
        let mut state = self.0.lock().unwrap();
        state.fail_at = Some(state.calls + call);
        state.power_cut = power_cut;
    }

    /// A working disk with the contents after a restart of the process.
    pub fn after_restart(&self) -> MemoryDisk {
        MemoryDisk::with(self.0.lock().unwrap().written.clone())
    }

    /// A working disk with these contents.
    pub fn with(written: Vec<u8>) -> MemoryDisk {
        let fresh = DiskState { synced: written.clone(), written, ..DiskState::default() };
        MemoryDisk(Arc::new(Mutex::new(fresh)))
    }

    /// A working disk with possible contents after a power loss: all synced data, and any subset of the
    /// sectors written since.
    pub fn after_power_loss(&self, rng: &mut Random) -> MemoryDisk {
        let state = self.0.lock().unwrap();
        let mut image = state.synced.clone();
        // The length may be the old or the new one until a sync.
        if state.written.len() != image.len() && rng.one_in(2) {
            image.resize(state.written.len(), 0);
        }
        let kept = rng.below(4);
        for sector in &state.dirty {
            let from = sector * SECTOR;
            let to = ((sector + 1) * SECTOR).min(state.written.len());
            let keep = match kept {
                0 => false,
                1 => true,
                _ => rng.one_in(2),
            };
            if keep && from < to && to <= image.len() {
                image[from..to].copy_from_slice(&state.written[from..to]);
            }
        }
        MemoryDisk::with(image)
    }

    fn call(&self) -> io::Result<std::sync::MutexGuard<'_, DiskState>> {
        let mut state = self.0.lock().unwrap();
        state.calls += 1;
        match state.fail_at {
            Some(at) if state.calls == at || (state.power_cut && state.calls > at) => {
                Err(io::Error::other("the disk said no"))
            }
            _ => Ok(state),
        }
    }
}

impl StorageBackend for MemoryDisk {
    fn len(&self) -> io::Result<u64> {
        Ok(self.call()?.written.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let state = self.call()?;
        let from = offset as usize;
        let bytes = state.written.get(from..from + out.len());
        out.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut state = self.call()?;
        let len = len as usize;
        if len < state.written.len() {
            // Truncated bytes are zeros when the file grows again.
            let old = state.written.len();
            state.dirty.extend(len / SECTOR..old.div_ceil(SECTOR));
        }
        state.written.resize(len, 0);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.call()?;
        state.largest_sync = state.largest_sync.max(state.dirty.len() * SECTOR);
        let DiskState { synced, written, dirty, .. } = &mut *state;
        synced.resize(written.len(), 0);
        for sector in std::mem::take(dirty) {
            let from = sector * SECTOR;
            let to = ((sector + 1) * SECTOR).min(written.len());
            if from < to {
                synced[from..to].copy_from_slice(&written[from..to]);
            }
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut state = self.call()?;
        let from = offset as usize;
        let to = from + data.len();
        state.written[from..to].copy_from_slice(data);
        state.dirty.extend(from / SECTOR..to.div_ceil(SECTOR));
        Ok(())
    }
}

/// The contents of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    pub index: u64,
    pub rows: BTreeMap<RowKey, (bool, Vec<u8>)>,
    pub entries: BTreeMap<(Table, Vec<u8>), Vec<u8>>,
}

pub fn rows_of(
    view: &View,
    from: RowKey,
    to: RowKey,
) -> Result<BTreeMap<RowKey, (bool, Vec<u8>)>, backend::Error> {
    let mut rows = BTreeMap::new();
    let mut last = None;
    view.for_each_row(from, to, |key, tombstone, record| {
        assert!(last < Some(*key), "rows out of order: {last:?} before {key:?}");
        last = Some(*key);
        rows.insert(*key, (tombstone, record.to_vec()));
        ControlFlow::Continue(())
    })?;
    Ok(rows)
}

pub fn all_rows(view: &View) -> BTreeMap<RowKey, (bool, Vec<u8>)> {
    rows_of(view, row_key(0, 0), row_key(i64::MAX, 0)).unwrap()
}

pub fn entries_of(store: &Backend) -> BTreeMap<(Table, Vec<u8>), Vec<u8>> {
    let mut entries = BTreeMap::new();
    for table in Table::ALL {
        store
            .scan_table(table, |key, value| {
                let position: [&[u8]; 3] = [b"consistent_index", b"term", b"confState"];
                if table != Table::Meta || !position.contains(&key) {
                    entries.insert((table, key.to_vec()), value.to_vec());
                }
            })
            .unwrap();
    }
    entries
}

impl Contents {
    pub fn of(store: &Backend) -> Contents {
        let rows = all_rows(&store.view().unwrap());
        Contents { index: store.consistent().index, rows, entries: entries_of(store) }
    }

    fn change(&mut self, op: &TableOp) {
        let key = (op.table, op.key.to_vec());
        match &op.value {
            Some(value) => self.entries.insert(key, value.to_vec()),
            None => self.entries.remove(&key),
        };
    }

    fn take(&mut self, step: &Step) {
        match step {
            Step::Sealed { index, rows, ops } => {
                self.index = *index;
                self.rows.extend(rows.clone());
                ops.iter().for_each(|op| self.change(op));
            }
            Step::Note(ops) => ops.iter().for_each(|op| self.change(op)),
            Step::Remove(key) => {
                self.rows.remove(key);
            }
        }
    }
}

/// A step that becomes durable atomically.
#[derive(Clone, Debug)]
pub enum Step {
    Sealed { index: u64, rows: Vec<(RowKey, (bool, Vec<u8>))>, ops: Vec<TableOp> },
    Note(Vec<TableOp>),
    Remove(RowKey),
}

/// A store and its model: the durable contents, and the later steps in order.
#[derive(Clone)]
pub struct Model {
    pub durable: Contents,
    pub steps: VecDeque<Step>,
    pub open: Vec<(RowKey, (bool, Vec<u8>))>,
    /// Every row that existed since the store was opened.
    pub ever: BTreeMap<RowKey, (bool, Vec<u8>)>,
    behind: Vec<Step>,
    pub next_main: i64,
    pub next_index: u64,
}

impl Default for Model {
    fn default() -> Model {
        Model {
            durable: Contents::default(),
            steps: VecDeque::new(),
            open: Vec::new(),
            ever: BTreeMap::new(),
            behind: Vec::new(),
            next_main: 1,
            next_index: 1,
        }
    }
}

impl Model {
    /// The contents with all sealed steps.
    pub fn sealed(&self) -> Contents {
        let mut contents = self.durable.clone();
        self.steps.iter().for_each(|step| contents.take(step));
        contents
    }

    pub fn insert(&mut self, store: &Backend, rng: &mut Random) {
        let key = row_key(self.next_main, 0);
        self.next_main += 1 + rng.below(3) as i64;
        let size = if rng.one_in(40) { 9_000 } else { rng.below(120) };
        let tombstone = rng.one_in(5);
        // Records need not be valid `KeyValue`s.
        let record = match rng.below(4) {
            0 => vec![rng.next_u64() as u8; size],
            kind => record(rng.next_u64() as u8, size, kind == 1),
        };
        store.insert_row(key, Row { tombstone, record: record.clone().into() });
        self.ever.insert(key, (tombstone, record.clone()));
        self.open.push((key, (tombstone, record)));
    }

    fn ops(rng: &mut Random) -> Vec<TableOp> {
        let op = |rng: &mut Random| {
            let table = Table::ALL[rng.below(Table::ALL.len())];
            let key = vec![b'a' + rng.below(6) as u8];
            if rng.one_in(3) {
                TableOp::delete(table, key)
            } else {
                TableOp::put(table, key, vec![rng.next_u64() as u8; rng.below(40)])
            }
        };
        (0..rng.below(4)).map(|_| op(rng)).collect()
    }

    pub fn seal(&mut self, store: &Backend, rng: &mut Random) {
        let ops = Model::ops(rng);
        let index = self.next_index;
        self.next_index += 1;
        store.seal(Seal {
            index,
            term: 1,
            last_request: None,
            conf_state: Some(Bytes::from(format!("c{index}"))),
            ops: ops.clone(),
        });
        self.steps.push_back(Step::Sealed { index, rows: std::mem::take(&mut self.open), ops });
        self.steps.extend(self.behind.drain(..));
    }

    pub fn note(&mut self, store: &Backend, rng: &mut Random) {
        let ops = Model::ops(rng);
        store.write_ops(ops.clone());
        self.queue(Step::Note(ops));
    }

    pub fn remove(&mut self, store: &Backend, rng: &mut Random) {
        let known: Vec<RowKey> =
            self.sealed().rows.keys().copied().chain(self.open.iter().map(|(key, _)| *key)).collect();
        let mut keys: Vec<RowKey> = known.into_iter().filter(|_| rng.one_in(3)).collect();
        keys.truncate(12);
        store.delete_rows(keys.clone());
        keys.into_iter().for_each(|key| self.queue(Step::Remove(key)));
    }

    fn queue(&mut self, step: Step) {
        if self.open.is_empty() {
            self.steps.push_back(step);
        } else {
            self.behind.push(step);
        }
    }

    /// Marks all steps as durable after a complete flush.
    pub fn all_durable(&mut self) {
        self.durable = self.sealed();
        self.steps.clear();
    }

    /// Marks the steps up to this index as durable.
    pub fn durable_at(&mut self, index: u64) {
        while self.durable.index < index {
            let step = self.steps.pop_front().unwrap();
            self.durable.take(&step);
        }
    }

    /// Checks a reopened store: it must contain all durable steps and any number of the next ones, each
    /// completely.
    pub fn reopened(&mut self, store: &Backend) {
        let found = Contents::of(store);
        let conf = store.consistent().conf_state;
        let expected = (found.index > 0).then(|| Bytes::from(format!("c{}", found.index)));
        assert_eq!(conf, expected, "the configuration is of another index");
        while self.durable != found {
            let Some(step) = self.steps.pop_front() else {
                panic!("the store holds what it never held: {found:?}\nlast: {:?}", self.durable);
            };
            self.durable.take(&step);
        }
        self.steps.clear();
        self.open.clear();
        self.behind.clear();
        self.ever = self.durable.rows.clone();
    }
}
