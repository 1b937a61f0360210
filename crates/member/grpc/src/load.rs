//! Counts the load for `cairn top`: calls by the folder of their keys, by client, by user, by method and by
//! key. It also keeps the rates of the last hour.
//!
//! **Problem.** There may be millions of clients and folders. Every call must be counted, in bounded memory
//! and without delaying the call.
//!
//! **Idea.** Each thread counts in a table of its own ([`Slot`]), with one lookup per call. An *entry* of
//! that table is one combination of four names: folder, client, user and method. When a table is full, or a
//! report is requested, its entries are summed by each of the four names. These sums ([`heaviest`]) keep only
//! the *heaviest* names, those with the most calls, as one *row* each. They need fixed memory, and know the
//! bound of their error. They restart with every *slice* of five seconds, so that old load hides nothing, and
//! a report covers the last five to ten seconds. Single keys are too many for the table, so each thread keeps
//! its own heaviest keys, which are merged for a report.
//!
//! A slice also keeps its heaviest entries unsummed, and a report for a prefix is computed from those. An
//! entry knows only the folder of its keys, so a prefix that is not a folder must be *tracked*: from the
//! first report for that prefix on, its keys are also counted in a second entry, whose [`Scope`] names the
//! prefix.
//!
//! | module | contents |
//! |---|---|
//! | `names` | the names of rows and entries |
//! | `heaviest` | the names with the most calls |
//! | `event_sampler` | which watch events are counted under their keys |
//! | `curves` | the last hour |

mod curves;
mod event_sampler;
mod heaviest;
mod names;

use std::cell::Cell;
use std::ops::AddAssign;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use api::cairnpb::Activity;
use bytes::Bytes;
use parking_lot::Mutex;
use service::operations::{KeyOperation, OperationKind};

pub(crate) use curves::Point;
use curves::{Curves, Times};
use heaviest::Heaviest;
pub(crate) use heaviest::Row;
pub(crate) use names::{By, Who, folder, has_no_subfolders, shown};
use names::{Scope, Unpacked};

use crate::activity::Journal;

/// A table with a fast hash function, since every call looks up its names. Each has a few thousand rows at
/// most.
type HashMap<K, V> = std::collections::HashMap<K, V, foldhash::fast::RandomState>;

/// The length of a slice, after which the counting restarts.
pub(crate) const SLICE: Duration = Duration::from_secs(5);

/// The most entries in the table of a thread.
const SLOT_ROWS: usize = 1_000;

/// The bytes of a key that are counted. Longer keys with the same beginning count as one key.
pub(crate) const KEY_BYTES: usize = 256;

/// Each time that a key has had this many further operations, one of them is passed to `cairn slow`, as a
/// sign of a hot key.
pub(crate) const HOT_KEY_STEP: u64 = 16;

/// The most prefixes that are tracked at once, and for how long one is tracked after the last request for it.
const MAX_TRACKED: usize = 8;
const TRACKING: Duration = Duration::from_secs(10);

/// The calls of a row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    /// Reads of one key, and calls without keys that change nothing.
    pub(crate) reads: u64,
    pub(crate) writes: u64,
    /// Reads of ranges.
    pub(crate) lists: u64,
    /// Events for watchers.
    pub(crate) events: u64,
    /// The bytes of keys and values that were sent or returned.
    pub(crate) bytes: u64,
    /// The reads, writes and lists of calls that have failed.
    pub(crate) failures: u32,
    /// The number of operations of timed calls. `micros` is the sum of their durations, and `slowest` the
    /// longest, in microseconds.
    pub(crate) timed: u32,
    pub(crate) micros: u64,
    pub(crate) slowest: u64,
}

impl Counts {
    /// The counts that each operation of a call inherits from the call. `took` is None for a call that is not
    /// timed.
    pub(crate) fn of_outcome(has_failed: bool, took: Option<Duration>) -> Self {
        let micros = took.map_or(0, |took| took.as_secs() * 1_000_000 + u64::from(took.subsec_micros()));
        Self {
            failures: has_failed.into(),
            timed: took.is_some().into(),
            micros,
            slowest: micros,
            ..Self::default()
        }
    }

    /// The counts of a call without keys, which counts as one read or one write. `self` comes from
    /// [`Counts::of_outcome`].
    pub(crate) fn without_keys(self, is_write: bool, bytes: usize) -> Self {
        let writes = u64::from(is_write);
        Self { reads: 1 - writes, writes, bytes: bytes as u64, ..self }
    }

    fn operations(&self) -> u64 {
        self.reads + self.writes + self.lists
    }

    fn calls(&self) -> u64 {
        self.operations() + self.events
    }
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.reads += other.reads;
        self.writes += other.writes;
        self.lists += other.lists;
        self.events += other.events;
        self.bytes += other.bytes;
        self.failures += other.failures;
        self.timed += other.timed;
        self.micros += other.micros;
        self.slowest = self.slowest.max(other.slowest);
    }
}

/// The counts of a member.
pub(crate) struct Load {
    slots: Vec<Mutex<Slot>>,
    state: Mutex<State>,
    /// The number of the current slice.
    slice: AtomicUsize,
}

struct State {
    /// The current slice.
    now: Slice,
    /// The previous slice.
    before: Slice,
    curves: Curves,
    /// The tracked prefixes, the most recently requested last.
    tracked: Vec<Tracked>,
    /// The scope of the next tracked prefix.
    next_scope: Scope,
}

/// A prefix that is not a folder, so that its keys must be counted separately.
#[derive(Clone)]
struct Tracked {
    prefix: Bytes,
    scope: Scope,
    since: Instant,
    requested: Instant,
}

/// The counts of one [`SLICE`].
struct Slice {
    began: Instant,
    total: Counts,
    /// The heaviest folders, clients, users and methods, in the order of [`By`].
    heaviest: [Heaviest; 4],
    /// The heaviest entries that have a folder, by their packed names. `entry_calls` counts the calls of all
    /// such entries, including dropped ones.
    entries: Heaviest,
    entry_calls: u64,
}

impl Slice {
    fn new() -> Self {
        Self {
            began: Instant::now(),
            total: Counts::default(),
            heaviest: Default::default(),
            entries: Heaviest::default(),
            entry_calls: 0,
        }
    }
}

/// What a thread has counted since its table was last emptied.
#[derive(Default)]
pub(crate) struct Slot {
    /// By method, client, user and folder, as [`names::pack`] writes them.
    counts: HashMap<Box<[u8]>, Counts>,
    /// A reused buffer for packing a name.
    name: Vec<u8>,
    /// The heaviest keys of the current slice and of the one before.
    keys: [Heaviest; 2],
    /// The durations of unary calls.
    times: Times,
    /// A copy of [`State::tracked`].
    tracked: Vec<Tracked>,
    /// The activity that this thread has recorded for `cairn slow`.
    pub(crate) journal: Journal,
}

/// A report of the heaviest names.
pub(crate) struct Top {
    pub(crate) seconds: f64,
    pub(crate) rows: Vec<(Vec<u8>, Row)>,
    /// The sum of all calls. Its error is the number of calls that a name without a row may have had.
    pub(crate) total: Row,
}

impl Load {
    /// Creates the counts, with a table for each of `threads` threads.
    pub(crate) fn new(threads: usize) -> Self {
        let state = State {
            now: Slice::new(),
            before: Slice::new(),
            curves: Curves::default(),
            tracked: Vec::new(),
            next_scope: Scope::FIRST_PREFIX,
        };
        let slots = (0..threads.max(1)).map(|_| Mutex::default()).collect();
        Self { slots, state: Mutex::new(state), slice: AtomicUsize::new(0) }
    }

    /// Counts in the table of this thread.
    pub(crate) fn slot(&self, count: impl FnOnce(&mut Slot)) {
        // Each thread gets the next free number at its first call, which selects its table.
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        thread_local! {
            static NUMBER: Cell<usize> = const { Cell::new(usize::MAX) };
        }
        let number = NUMBER.get();
        let number = if number == usize::MAX { NEXT.fetch_add(1, Ordering::Relaxed) } else { number };
        NUMBER.set(number);
        let slot = &self.slots[number % self.slots.len()];
        let full = {
            let mut slot = slot.lock();
            count(&mut slot);
            (slot.counts.len() >= SLOT_ROWS).then(|| std::mem::take(&mut slot.counts))
        };
        if let Some(full) = full {
            self.state.lock().now.add(&full);
        }
    }

    /// Calls `count` for each sample among the next `events` watch events of this thread. See
    /// [`event_sampler::sample`].
    pub(crate) fn sample_events(&self, events: usize, count: impl FnMut(usize, u64)) {
        event_sampler::sample(self.slice.load(Ordering::Relaxed), events, count);
    }

    /// Drains the journals of all threads, for `cairn slow`.
    pub(crate) fn take_journals(&self) -> impl Iterator<Item = Activity> {
        self.slots.iter().map(|slot| std::mem::take(&mut slot.lock().journal)).map(Journal::into_activity)
    }

    /// Moves the counts of all threads into the current slice.
    fn gather(&self, state: &mut State) {
        for slot in &self.slots {
            let mut slot = slot.lock();
            state.now.add(&slot.counts);
            slot.counts.clear();
            state.curves.add(&mut slot.times);
        }
    }

    /// Begins a new slice. Call it once per [`SLICE`].
    pub(crate) fn tick(&self, time: i64, db_size: u64) {
        let mut state = self.state.lock();
        self.gather(&mut state);
        self.slice.fetch_add(1, Ordering::Relaxed);
        state.tracked.retain(|one| one.requested.elapsed() < TRACKING);
        for slot in &self.slots {
            let mut slot = slot.lock();
            slot.tracked.clone_from(&state.tracked);
            let current = std::mem::take(&mut slot.keys[0]);
            let expired = std::mem::replace(&mut slot.keys[1], current);
            drop(slot);
            drop(expired);
        }
        let State { now, before, curves, .. } = &mut *state;
        let calls = now.total;
        let took = now.began.elapsed();
        *before = std::mem::replace(now, Slice::new());
        curves.end_step(calls, took, time, db_size);
    }

    /// The heaviest names of the last two slices, counting only keys with `prefix`. With an empty prefix,
    /// calls without keys count too.
    pub(crate) fn top(&self, by: By, prefix: &[u8], limit: usize) -> Top {
        let prefix = &prefix[..prefix.len().min(KEY_BYTES)];
        let mut state = self.state.lock();
        self.gather(&mut state);
        let mut since = state.before.began;
        let (mut rows, error) = if by == By::Key {
            // The tables are copied, so that no thread waits for its lock during the merge.
            let keys: Vec<Heaviest> = self.slots.iter().flat_map(|slot| slot.lock().keys.clone()).collect();
            let (mut rows, error) = heaviest::merged(&keys.iter().collect::<Vec<_>>());
            rows.retain(|(key, _)| key.starts_with(prefix));
            (rows, error)
        } else if prefix.is_empty() {
            heaviest::merged(&[&state.before, &state.now].map(|slice| &slice.heaviest[by as usize]))
        } else if folder(prefix) == prefix {
            state.sum_entries(by, |scope, folder| {
                [Scope::ALL, Scope::FOLDERS].contains(&scope) && folder.starts_with(prefix)
            })
        } else {
            let tracked = self.track(&mut state, prefix);
            since = since.max(tracked.since);
            state.sum_entries(by, |scope, _| scope == tracked.scope)
        };
        let mut counts = Counts::default();
        if prefix.is_empty() {
            [&state.before, &state.now].iter().for_each(|slice| counts += slice.total);
        } else {
            rows.iter().for_each(|(_, row)| counts += row.counts);
        }
        rows.truncate(limit);
        Top { seconds: since.elapsed().as_secs_f64(), rows, total: Row { counts, error } }
    }

    /// Starts to track a prefix, or extends its tracking.
    fn track(&self, state: &mut State, prefix: &[u8]) -> Tracked {
        let now = Instant::now();
        let existing =
            state.tracked.iter().position(|one| one.prefix == prefix).map(|at| state.tracked.remove(at));
        let tracked = existing.map_or_else(
            || {
                let scope = state.next_scope;
                state.next_scope = scope.0.checked_add(1).map_or(Scope::FIRST_PREFIX, Scope);
                Tracked { prefix: Bytes::copy_from_slice(prefix), scope, since: now, requested: now }
            },
            |existing| Tracked { requested: now, ..existing },
        );
        if state.tracked.len() == MAX_TRACKED {
            state.tracked.remove(0);
        }
        state.tracked.push(tracked.clone());
        self.slots.iter().for_each(|slot| slot.lock().tracked.clone_from(&state.tracked));
        tracked
    }

    /// The last hour, oldest first.
    pub(crate) fn curves(&self) -> Vec<Point> {
        self.state.lock().curves.points()
    }
}

impl State {
    /// Adds up, by the name that `by` selects, the entries whose scope and folder pass the filter `wanted`.
    /// Also returns the number of calls in the entries that the slices have dropped as too light. That number
    /// is the error of each row.
    fn sum_entries(&self, by: By, wanted: impl Fn(Scope, &[u8]) -> bool) -> (Vec<(Vec<u8>, Row)>, u64) {
        let mut dropped = self.before.entry_calls + self.now.entry_calls;
        let mut sums: HashMap<&[u8], Counts> = HashMap::default();
        for (name, counts) in self.before.entries.rows().chain(self.now.entries.rows()) {
            dropped -= counts.calls();
            let Unpacked { method, client, user, place } = Unpacked::of(name);
            if let Some((_, folder)) = place.filter(|(scope, folder)| wanted(*scope, folder)) {
                *sums.entry([folder, client, user, method][by as usize]).or_default() += counts;
            }
        }
        let rows = sums.into_iter().map(|(name, counts)| (name.to_vec(), Row { counts, error: dropped }));
        (heaviest::sorted(rows.collect()), dropped)
    }
}

impl Slot {
    /// Counts what a client did in a folder. `folder` is None for calls without keys, and for events whose
    /// folder is not known. The entry gets [`Scope::ALL`], and so counts in all sums.
    pub(crate) fn add(&mut self, who: Who<'_>, folder: Option<&[u8]>, counts: Counts) {
        self.add_entry(who, folder.map(|folder| (Scope::ALL, folder)), counts);
    }

    fn add_entry(&mut self, who: Who<'_>, place: Option<(Scope, &[u8])>, counts: Counts) {
        names::pack(who, place, &mut self.name);
        match self.counts.get_mut(&self.name[..]) {
            Some(held) => *held += counts,
            None => _ = self.counts.insert(self.name.as_slice().into(), counts),
        }
    }

    /// Counts under a key, and under the tracked prefixes of that key. Returns the operations that the key's
    /// row has now.
    fn add_to_key(&mut self, who: Who<'_>, key: &[u8], counts: Counts) -> u64 {
        for at in 0..self.tracked.len() {
            let Tracked { prefix, scope, .. } = &self.tracked[at];
            if key.starts_with(prefix) {
                self.add_entry(who, Some((*scope, names::folder_below(prefix, key))), counts);
            }
        }
        self.keys[0].add(&key[..key.len().min(KEY_BYTES)], counts).operations()
    }

    /// Counts sampled events under their key. [`Slot::add`] has already counted them for their client, and
    /// for their folder if `has_folder` is true. Otherwise they are added here with [`Scope::FOLDERS`], which
    /// counts only in the sums by folder.
    pub(crate) fn add_events(&mut self, who: Who<'_>, key: &[u8], has_folder: bool, counts: Counts) {
        self.add_to_key(who, key, counts);
        if !has_folder {
            self.add_entry(who, Some((Scope::FOLDERS, folder(key))), counts);
        }
    }

    /// Counts each operation of a call, with the call's `outcome`. `bytes` belong to no single operation, and
    /// are counted with the first. Returns an operation whose key has just been used another [`HOT_KEY_STEP`]
    /// times, if there is one.
    pub(crate) fn add_operations<'a>(
        &mut self,
        who: Who<'_>,
        operations: &'a [KeyOperation],
        outcome: Counts,
        bytes: usize,
    ) -> Option<&'a KeyOperation> {
        let mut counts = Counts::default();
        let mut frequent = None;
        for (at, operation) in operations.iter().enumerate() {
            let bytes = operation.bytes + if at == 0 { bytes } else { 0 };
            let mut one = Counts { bytes: bytes as u64, ..outcome };
            match operation.kind {
                OperationKind::Put | OperationKind::Delete => one.writes = 1,
                OperationKind::Range if operation.range_end.is_empty() => one.reads = 1,
                OperationKind::Range => one.lists = 1,
                OperationKind::Watch | OperationKind::Named => {}
            }
            if self.add_to_key(who, &operation.key, one) % HOT_KEY_STEP == HOT_KEY_STEP - 1 {
                frequent = Some(operation);
            }
            counts += one;
            let here = folder(&operation.key);
            // Consecutive operations in the same folder are added to the table together.
            if operations.get(at + 1).is_none_or(|next| folder(&next.key) != here) {
                self.add(who, Some(here), std::mem::take(&mut counts));
            }
        }
        frequent
    }

    /// Records the duration of a unary call.
    pub(crate) fn took(&mut self, micros: u64) {
        self.times.add(micros);
    }
}

impl Slice {
    fn add(&mut self, counted: &HashMap<Box<[u8]>, Counts>) {
        let [folders, clients, users, methods] = &mut self.heaviest;
        for (name, &counts) in counted {
            let Unpacked { method, client, user, place } = Unpacked::of(name);
            if let Some((scope, folder)) = place {
                self.entries.add(name, counts);
                self.entry_calls += counts.calls();
                if [Scope::ALL, Scope::FOLDERS].contains(&scope) {
                    folders.add(folder, counts);
                }
            }
            if place.is_none_or(|(scope, _)| scope == Scope::ALL) {
                self.total += counts;
                clients.add(client, counts);
                users.add(user, counts);
                methods.add(method, counts);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::net::IpAddr;

    use api::Method;
    use testkit::Random;

    use super::*;

    #[test]
    fn calls_are_added_up_by_each_name() {
        let load = Load::new(2);
        let who = |user, address: Option<[u8; 4]>| Who {
            number: Method::Put as usize,
            address: address.map(IpAddr::from),
            agent: b"etcdctl",
            user,
        };
        let put =
            |key: &'static str| KeyOperation::on(OperationKind::Put, Bytes::from_static(key.as_bytes()));
        load.slot(|slot| {
            slot.add_operations(
                who("ann", Some([10, 0, 0, 7])),
                &[put("a/b"), put("a/c"), put("d")],
                Counts::default(),
                9,
            );
            slot.add(who("", None), None, Counts::default().without_keys(false, 1));
        });
        let top = |by| {
            let Top { rows, total, .. } = load.top(by, b"", 10);
            assert_eq!((total.counts.reads, total.counts.writes, total.counts.bytes), (1, 3, 10));
            let row = |(name, row): (Vec<u8>, Row)| (shown(by, &name), row.counts.reads + row.counts.writes);
            rows.into_iter().map(row).collect::<Vec<_>>()
        };
        let rows = |rows: &[(&str, u64)]| -> Vec<(String, u64)> {
            rows.iter().map(|&(name, calls)| (name.to_owned(), calls)).collect()
        };
        assert_eq!(top(By::Folder), rows(&[("a/", 2), ("", 1)]));
        assert_eq!(top(By::Client), rows(&[("10.0.0.7 etcdctl", 3), ("unix etcdctl", 1)]));
        assert_eq!(top(By::Key), rows(&[("a/b", 1), ("a/c", 1), ("d", 1)]));
        assert_eq!(top(By::User), rows(&[("ann", 3), ("", 1)]));
        assert_eq!(top(By::Method), rows(&[("etcdserverpb.KV/Put", 4)]));
    }

    /// The reference is a plain list of all operations and events.
    #[test]
    fn each_column_is_right_in_every_grouping_and_for_every_prefix() {
        const KEYS: [&str; 7] =
            ["/r/pods/a/1", "/r/pods/a/2", "/r/pods/b/1", "/r/pot", "/r/x/1", "job:1", "jam"];
        const PREFIXES: [&str; 8] = ["", "/r/", "/r/pods/", "/r/pods/a/", "/r/po", "j", "job:", "/none/"];
        for seed in 0..20 {
            let load = Load::new(1);
            let mut random = Random::new(seed);
            PREFIXES.iter().for_each(|prefix| _ = load.top(By::User, prefix.as_bytes(), 1));
            let mut truth = Vec::new();
            for _ in 0..300 {
                let key = random.pick(&KEYS);
                let user = random.pick(&["ann", "bob"]);
                let who = Who { number: Method::Put as usize, address: None, agent: user.as_bytes(), user };
                let took = Duration::from_micros(random.below(9_000));
                let outcome = Counts::of_outcome(random.one_in(5), Some(took));
                let event = Counts { events: 1, bytes: 7, ..Counts::default() };
                let counts = match random.below(3) {
                    0 => {
                        let put = [KeyOperation::on(OperationKind::Put, key.into())];
                        load.slot(|slot| _ = slot.add_operations(who, &put, outcome, 5));
                        Counts { writes: 1, bytes: 5, ..outcome }
                    }
                    kind => {
                        let folder = (kind == 1).then(|| folder(key.as_bytes()));
                        load.slot(|slot| slot.add(who, folder, event));
                        load.slot(|slot| slot.add_events(who, key.as_bytes(), folder.is_some(), event));
                        event
                    }
                };
                truth.push((key, user, counts));
            }
            for (prefix, by) in
                PREFIXES.iter().flat_map(|prefix| [By::Key, By::User, By::Folder].map(|by| (prefix, by)))
            {
                let (mut expected, mut total) = (BTreeMap::<&[u8], Counts>::new(), Counts::default());
                for (key, user, counts) in truth.iter().filter(|(key, ..)| key.starts_with(prefix)) {
                    let prefix = prefix.as_bytes();
                    let key = key.as_bytes();
                    let name = match by {
                        By::Key => key,
                        By::Folder if folder(prefix) == prefix => folder(key),
                        By::Folder => names::folder_below(prefix, key),
                        _ => user.as_bytes(),
                    };
                    *expected.entry(name).or_default() += *counts;
                    total += *counts;
                }
                let top = load.top(by, prefix.as_bytes(), 100);
                let rows = BTreeMap::from_iter(top.rows.iter().map(|(name, row)| (&name[..], row.counts)));
                assert_eq!(rows, expected, "seed {seed}, {by:?} of {prefix:?}");
                assert_eq!(top.total, Row { counts: total, error: 0 }, "seed {seed}, {by:?} of {prefix:?}");
            }
        }
    }

    #[test]
    fn a_hot_key_is_found_among_many_and_forgotten_after_two_slices() {
        let load = Load::new(1);
        let who = Who { number: 0, address: None, agent: b"", user: "" };
        for number in 0..10_000 {
            let key = if number % 100 == 0 { "hot".to_owned() } else { format!("cold-{number}") };
            load.slot(|slot| {
                slot.add_operations(
                    who,
                    &[KeyOperation::on(OperationKind::Put, key.into())],
                    Counts::default(),
                    1,
                );
            });
        }
        load.tick(5, 0);
        let (name, row) = load.top(By::Key, b"", 1).rows.remove(0);
        assert_eq!((&name[..], row.counts.writes, row.error), (&b"hot"[..], 100, 0));
        load.tick(10, 0);
        assert!(load.top(By::Key, b"", 1).rows.is_empty());
    }

    #[test]
    fn old_load_expires_from_the_counts() {
        let load = Load::new(1);
        let who = Who { number: 0, address: None, agent: b"", user: "ann" };
        let reads = || load.top(By::User, b"", 10).rows.first().map_or(0, |(_, row)| row.counts.reads);
        load.slot(|slot| slot.add(who, None, Counts { reads: 1_000, ..Counts::default() }));
        load.tick(10, 0);
        assert_eq!(reads(), 1_000, "the slice before counts too");
        load.slot(|slot| slot.add(who, None, Counts { reads: 1, ..Counts::default() }));
        load.tick(15, 0);
        assert_eq!(reads(), 1);
    }
}
