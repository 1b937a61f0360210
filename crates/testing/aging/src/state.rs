//! What all members share: the time, the state machine and its log.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use api::etcdserverpb::RequestHeader;
use api::raft_request::{self, Command};
use apply::{Machine, Options, Shared};
use backend::{Backend, Storage};
use mvcc::ProgressState;
use parking_lot::Mutex;
use raft::{Entry, EntryKind, Index, Term};

use crate::bucket::Bucket;

/// The entries that the log keeps. They outlast an outage of the bucket.
const LOG: usize = 20_000;

pub(crate) struct State {
    /// The true time, in seconds since 1970.
    pub time: Arc<AtomicI64>,
    /// The member `term % 3` leads.
    pub term: AtomicU64,
    pub log: Mutex<VecDeque<Entry>>,
    /// The bytes of all entries, and those that were written to the files of times.
    pub logged: AtomicU64,
    pub saved: AtomicU64,
    pub bucket: Arc<Bucket>,
    pub backend: Backend,
    pub shared: Shared,
    machine: Mutex<Machine>,
}

impl State {
    pub(crate) fn new() -> State {
        let backend = Backend::open(Storage::memory(), backend::Options::default()).unwrap();
        let lease = lease::Config::for_elections(10, Duration::from_secs(1));
        let (machine, shared) =
            Machine::open(backend.clone(), Options { lease, ..Options::default() }).unwrap();
        let time = Arc::new(AtomicI64::new(crate::BEGIN));
        let bucket = Arc::new(Bucket::new(Arc::clone(&time)));
        let (term, log, logged, saved) = Default::default();
        State { time, term, log, logged, saved, bucket, backend, shared, machine: machine.into() }
    }

    pub(crate) fn now(&self) -> i64 {
        self.time.load(Relaxed)
    }

    /// Applies a command, and returns its index.
    pub(crate) fn commit(&self, command: &impl Command) -> u64 {
        let mut machine = self.machine.lock();
        let mut log = self.log.lock();
        let index = machine.applied().0.0 + 1;
        let data = raft_request::encode_as(&RequestHeader { id: index, ..RequestHeader::default() }, command);
        let entry =
            Entry { term: Term(self.term.load(Relaxed)), index: Index(index), kind: EntryKind::Normal, data };
        machine.apply(&entry, seconds(self.now())).unwrap().outcome.unwrap();
        self.logged.fetch_add(entry.size() as u64, Relaxed);
        if log.len() == LOG {
            log.pop_front();
        }
        log.push_back(entry);
        index
    }

    /// Does the work of the flusher and the compactor.
    pub(crate) fn flush(&self) {
        self.machine.lock().seal();
        loop {
            self.backend.flush_all().unwrap();
            if self.shared.store.compact_step(10_000).unwrap().state == ProgressState::Done {
                return;
            }
        }
    }
}

pub(crate) fn seconds(seconds: i64) -> Duration {
    Duration::from_secs(seconds as u64)
}
