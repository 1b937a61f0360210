//! Who keeps this member busy: calls by folder of their keys, client, user and method, and the last hour in numbers.
//!
//! **Problem.** There may be millions of clients and folders, every call counts, and nobody may wait for that.
//!
//! **Idea.** Each thread counts in a table of its own ([`Slot`]), with one lookup a call. When a table is full, or somebody asks, it
//! is added up by each of the four names ([`heaviest`]). These keep the names with the most calls in fixed memory and know how far they
//! may be wrong. They begin anew every five seconds, so what was heavy yesterday hides nothing; answers cover the last five to ten.
//! Single keys are too many for that table, so each thread keeps its own heaviest keys, which are merged on request.
//!
//! | module | contents |
//! |---|---|
//! | `heaviest` | the names with the most calls |
//! | `curves` | the last hour |

mod curves;
mod heaviest;

use std::cell::Cell;
use std::net::IpAddr;
use std::ops::AddAssign;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use api::Method;
use parking_lot::Mutex;
use service::operations::{KeyOperation, OperationKind};

pub(crate) use curves::Point;
use curves::{Curves, Times};
use heaviest::Heaviest;
pub(crate) use heaviest::Row;

/// A table with a fast hash function, since every call looks up its names. Each has a few thousand rows at most.
type HashMap<K, V> = std::collections::HashMap<K, V, foldhash::fast::RandomState>;

/// How long the heaviest are counted before this begins anew.
pub(crate) const SLICE: Duration = Duration::from_secs(5);

/// The most different callers and folders in the table of a thread.
const SLOT_ROWS: usize = 1_000;

/// The bytes of a name that count. Longer ones with the same beginning are one.
const NAME_BYTES: usize = 128;

/// The same for single keys.
const KEY_BYTES: usize = 256;

/// What somebody did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    /// Reads of one key, and calls without keys that change nothing.
    pub(crate) reads: u64,
    pub(crate) writes: u64,
    /// Reads of ranges.
    pub(crate) lists: u64,
    /// Events for watchers.
    pub(crate) events: u64,
    /// Keys and values that were sent or returned.
    pub(crate) bytes: u64,
}

impl Counts {
    /// A call without keys.
    pub(crate) fn of(is_write: bool, bytes: usize) -> Self {
        let writes = u64::from(is_write);
        Self { reads: 1 - writes, writes, bytes: bytes as u64, ..Self::default() }
    }

    fn calls(&self) -> u64 {
        self.reads + self.writes + self.lists + self.events
    }
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.reads += other.reads;
        self.writes += other.writes;
        self.lists += other.lists;
        self.events += other.events;
        self.bytes += other.bytes;
    }
}

/// Who does it, and by which method.
#[derive(Clone, Copy)]
pub(crate) struct Who<'a> {
    /// The method's index in [`Method::ALL`].
    pub(crate) number: usize,
    /// None on a Unix socket.
    pub(crate) address: Option<IpAddr>,
    pub(crate) agent: &'a [u8],
    pub(crate) user: &'a str,
}

/// The names by which calls are added up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum By {
    Folder,
    Client,
    User,
    Method,
    Key,
}

/// The folder of a key: two names deep at most, with the separator at its end. A key without slashes is in the folder
/// that ends at its first other separator, if it has one.
///
/// ```text
/// /registry/pods/default/web   /registry/pods/
/// app/colour                   app/
/// session:17                   session:
/// colour
/// ```
pub(crate) fn folder(key: &[u8]) -> &[u8] {
    let names = if key.first() == Some(&b'/') { 3 } else { 2 };
    let key = &key[..key.len().min(NAME_BYTES)];
    let mut ends = key.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(at, _)| at + 1);
    let mut end = 0;
    for _ in 0..names {
        end = ends.next().unwrap_or(end);
    }
    if end == 0 {
        let colon = key.iter().position(|byte| *byte == b':');
        end = colon.or_else(|| key.iter().position(|byte| b"-_.|".contains(byte))).map_or(0, |at| at + 1);
    }
    &key[..end]
}

/// The counts of a member.
pub(crate) struct Load {
    slots: Vec<Mutex<Slot>>,
    state: Mutex<State>,
}

struct State {
    now: Slice,
    before: Slice,
    curves: Curves,
}

/// The heaviest of some seconds.
struct Slice {
    began: Instant,
    total: Counts,
    /// In the order of [`By`], without keys.
    heaviest: [Heaviest; 4],
}

impl Slice {
    fn new() -> Self {
        Self { began: Instant::now(), total: Counts::default(), heaviest: Default::default() }
    }
}

/// What a thread has counted since its table was last emptied.
#[derive(Default)]
pub(crate) struct Slot {
    /// By method, client, user and folder, as [`Slot::add`] writes them.
    counts: HashMap<Box<[u8]>, Counts>,
    /// The name under construction.
    name: Vec<u8>,
    /// The heaviest keys of the current slice and of the one before.
    keys: [Heaviest; 2],
    times: Times,
}

/// The answer to who does most.
pub(crate) struct Top {
    pub(crate) seconds: f64,
    pub(crate) rows: Vec<(Vec<u8>, Row)>,
    /// All together. Its error is that of a name without a row.
    pub(crate) total: Row,
}

impl Load {
    /// For so many threads.
    pub(crate) fn new(threads: usize) -> Self {
        let state = State { now: Slice::new(), before: Slice::new(), curves: Curves::default() };
        Self { slots: (0..threads.max(1)).map(|_| Mutex::default()).collect(), state: Mutex::new(state) }
    }

    /// Counts in the table of this thread.
    pub(crate) fn slot(&self, count: impl FnOnce(&mut Slot)) {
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

    /// Takes what all threads have counted.
    fn gather(&self, state: &mut State) {
        for slot in &self.slots {
            let mut slot = slot.lock();
            state.now.add(&slot.counts);
            slot.counts.clear();
            state.curves.add(&mut slot.times);
        }
    }

    /// Begins a new slice. To be called once in [`SLICE`].
    pub(crate) fn tick(&self, time: i64, db_size: u64) {
        let mut state = self.state.lock();
        self.gather(&mut state);
        for slot in &self.slots {
            let mut slot = slot.lock();
            let current = std::mem::take(&mut slot.keys[0]);
            let expired = std::mem::replace(&mut slot.keys[1], current);
            drop(slot);
            drop(expired);
        }
        let State { now, before, curves } = &mut *state;
        let (calls, took) = (now.total, now.began.elapsed());
        *before = std::mem::replace(now, Slice::new());
        curves.end_step(calls, took, time, db_size);
    }

    /// Who did most in the last seconds.
    pub(crate) fn top(&self, by: By, limit: usize) -> Top {
        let mut state = self.state.lock();
        self.gather(&mut state);
        let slices = [&state.before, &state.now];
        let mut counts = Counts::default();
        slices.iter().for_each(|slice| counts += slice.total);
        let (mut rows, error) = if by == By::Key {
            // Copies, so that no thread waits for the merge.
            let keys: Vec<Heaviest> = self.slots.iter().flat_map(|slot| slot.lock().keys.clone()).collect();
            heaviest::merged(&keys.iter().collect::<Vec<_>>())
        } else {
            heaviest::merged(&slices.map(|slice| &slice.heaviest[by as usize]))
        };
        rows.truncate(limit);
        Top { seconds: state.before.began.elapsed().as_secs_f64(), rows, total: Row { counts, error } }
    }

    /// The last hour, oldest first.
    pub(crate) fn curves(&self) -> Vec<Point> {
        self.state.lock().curves.points()
    }
}

impl Slot {
    /// Counts what somebody did in a folder; none if it was not about keys.
    pub(crate) fn add(&mut self, who: Who<'_>, folder: Option<&[u8]>, counts: Counts) {
        let name = &mut self.name;
        name.clear();
        // Two lengths below 256 come first.
        let agent = &who.agent[..who.agent.len().min(NAME_BYTES)];
        let user = &who.user.as_bytes()[..who.user.len().min(NAME_BYTES)];
        name.extend([who.number as u8, agent.len() as u8, user.len() as u8]);
        match who.address {
            None => name.push(0),
            Some(IpAddr::V4(address)) => {
                name.push(4);
                name.extend(address.octets());
            }
            Some(IpAddr::V6(address)) => {
                name.push(16);
                name.extend(address.octets());
            }
        }
        name.extend_from_slice(agent);
        name.extend_from_slice(user);
        if let Some(folder) = folder {
            name.push(b'/');
            name.extend_from_slice(folder);
        }
        match self.counts.get_mut(&name[..]) {
            Some(held) => *held += counts,
            None => _ = self.counts.insert(name.as_slice().into(), counts),
        }
    }

    /// Counts operations on keys, each by itself. `bytes` are those that belong to no single operation, and count for the first.
    pub(crate) fn add_operations(&mut self, who: Who<'_>, operations: &[KeyOperation], bytes: usize) {
        let mut counts = Counts::default();
        for (at, operation) in operations.iter().enumerate() {
            let bytes = operation.bytes + if at == 0 { bytes } else { 0 };
            let mut one = Counts { bytes: bytes as u64, ..Counts::default() };
            match operation.kind {
                OperationKind::Put | OperationKind::Delete => one.writes = 1,
                OperationKind::Range if operation.range_end.is_empty() => one.reads = 1,
                OperationKind::Range => one.lists = 1,
                OperationKind::Watch | OperationKind::Named => {}
            }
            self.keys[0].add(&operation.key[..operation.key.len().min(KEY_BYTES)], one);
            counts += one;
            let here = folder(&operation.key);
            // Neighbours in one folder are counted together.
            if operations.get(at + 1).is_none_or(|next| folder(&next.key) != here) {
                self.add(who, Some(here), std::mem::take(&mut counts));
            }
        }
    }

    /// Notes the time of a call that was answered once.
    pub(crate) fn took(&mut self, took: Duration) {
        self.times.add(took);
    }
}

impl Slice {
    fn add(&mut self, counted: &HashMap<Box<[u8]>, Counts>) {
        for (name, &counts) in counted {
            self.total += counts;
            let [method, client, user, folder] = parts(name);
            let [folders, clients, users, methods] = &mut self.heaviest;
            if let Some((_, folder)) = folder.split_first() {
                folders.add(folder, counts);
            }
            clients.add(client, counts);
            users.add(user, counts);
            methods.add(method, counts);
        }
    }
}

/// What [`Slot::add`] has written: the method, the client's address with its length and the agent, the user, and the folder.
fn parts(name: &[u8]) -> [&[u8]; 4] {
    let (agent, user, address) = (usize::from(name[1]), usize::from(name[2]), usize::from(name[3]));
    let (client, rest) = name[3..].split_at(1 + address + agent);
    let (user, folder) = rest.split_at(user);
    [&name[..1], client, user, folder]
}

/// The name of a row as people read it.
pub(crate) fn shown(by: By, name: &[u8]) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    match (by, name) {
        (By::Folder | By::User | By::Key, name) => text(name),
        (By::Method, &[number, ..]) => {
            let method = Method::ALL.get(usize::from(number));
            method.map(|method| method.path()[1..].to_owned()).unwrap_or_default()
        }
        (By::Client, &[4, a, b, c, d, ref agent @ ..]) => {
            format!("{} {}", IpAddr::from([a, b, c, d]), text(agent)).trim_end().to_owned()
        }
        (By::Client, &[16, ref rest @ ..]) if rest.len() >= 16 => {
            let (address, agent) = rest.split_at(16);
            let address: [u8; 16] = address.try_into().unwrap_or_default();
            format!("{} {}", IpAddr::from(address), text(agent)).trim_end().to_owned()
        }
        (By::Client, name) => {
            format!("unix {}", text(name.get(1..).unwrap_or_default())).trim_end().to_owned()
        }
        (By::Method, []) => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn folders_are_two_names_deep() {
        for (key, expected) in [
            ("/registry/pods/default/web", "/registry/pods/"),
            ("/registry/pods/", "/registry/pods/"),
            ("/registry/ranges", "/registry/"),
            ("app/colour", "app/"),
            ("app/a/b/c", "app/a/"),
            ("colour", ""),
            ("user-session:17:a", "user-session:"),
            ("job_17", "job_"),
            ("/", "/"),
            ("", ""),
        ] {
            assert_eq!(folder(key.as_bytes()), expected.as_bytes(), "{key}");
        }
    }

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
            slot.add_operations(who("ann", Some([10, 0, 0, 7])), &[put("a/b"), put("a/c"), put("d")], 9);
            slot.add(who("", None), None, Counts::of(false, 1));
        });
        let top = |by| {
            let Top { rows, total, .. } = load.top(by, 10);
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

    #[test]
    fn a_hot_key_is_found_among_many_and_forgotten_after_two_slices() {
        let load = Load::new(1);
        let who = Who { number: 0, address: None, agent: b"", user: "" };
        for number in 0..10_000 {
            let key = if number % 100 == 0 { "hot".to_owned() } else { format!("cold-{number}") };
            load.slot(|slot| {
                slot.add_operations(who, &[KeyOperation::on(OperationKind::Put, key.into())], 1)
            });
        }
        load.tick(5, 0);
        let (name, row) = load.top(By::Key, 1).rows.remove(0);
        assert_eq!((&name[..], row.counts.writes, row.error), (&b"hot"[..], 100, 0));
        load.tick(10, 0);
        assert!(load.top(By::Key, 1).rows.is_empty());
    }

    #[test]
    fn what_was_heavy_is_forgotten() {
        let load = Load::new(1);
        let who = Who { number: 0, address: None, agent: b"", user: "ann" };
        let reads = || load.top(By::User, 10).rows.first().map_or(0, |(_, row)| row.counts.reads);
        load.slot(|slot| slot.add(who, None, Counts { reads: 1_000, ..Counts::default() }));
        load.tick(10, 0);
        assert_eq!(reads(), 1_000, "the slice before counts too");
        load.slot(|slot| slot.add(who, None, Counts { reads: 1, ..Counts::default() }));
        load.tick(15, 0);
        assert_eq!(reads(), 1);
    }
}
