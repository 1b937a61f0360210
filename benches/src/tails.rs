//! What the slowest calls wait for.
//!
//! A percentile tells how long the slowest hundredth of the calls took, not why. So while a row runs, a thread looks a
//! thousand times a second at every thread of the server and of the driver: whether it works, waits for a processor, or is in
//! a system call, perhaps on the log or the database. What is seen far more often while slow calls are under way than at other
//! times is what they wait for.
//!
//! ```text
//! the slowest hundredth took 24.1 ms and more, in 9 moments    then, always
//!   flusher syncs the database                                 81 %, 6 %       a cause
//!   wal syncs the log                                          78 %, 74 %      as ever
//! ```

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::load::Timed;
use crate::metric::Metric;
use crate::procfs::Probe;

/// The time between two looks.
const INTERVAL: Duration = Duration::from_millis(1);

/// The name of the thread that looks, which does not look at itself.
const WATCHING: &str = "tails";

/// The number of looks after which new threads are searched for.
const SEARCH: usize = 100;

/// The causes that are shown, and the share of the slow calls' time from which on one is worth a line.
const SHOWN: usize = 10;
const WORTH: f64 = 0.05;

/// Collects the calls of a row.
#[derive(Clone, Debug, Default)]
pub(crate) struct Calls(Arc<Mutex<Vec<Timed>>>);

impl Calls {
    pub(crate) fn add(&self, call: Timed) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(call);
    }
}

/// Watches a server and this driver while a row runs.
pub(crate) struct Watch {
    calls: Calls,
    stop: Arc<AtomicBool>,
    looking: JoinHandle<Looks>,
}

impl Watch {
    pub(crate) fn begin(server: &Probe) -> Watch {
        let (stop, pids) = (Arc::new(AtomicBool::new(false)), server.pids.clone());
        let ended = stop.clone();
        let look = move || {
            let mut looks = Looks::default();
            while !ended.load(Ordering::Relaxed) {
                looks.look(&pids);
                std::thread::sleep(INTERVAL);
            }
            looks
        };
        let looking = std::thread::Builder::new().name(WATCHING.to_owned()).spawn(look);
        Watch { calls: Calls::default(), stop, looking: looking.expect("the system can start a thread") }
    }

    /// Where the row adds its calls.
    pub(crate) fn calls(&self) -> Calls {
        self.calls.clone()
    }

    /// Ends, and tells what the slowest calls waited for.
    pub(crate) fn end(self) -> String {
        self.stop.store(true, Ordering::Relaxed);
        let Ok(looks) = self.looking.join() else {
            return "the thread that watched has panicked\n".to_owned();
        };
        let mut calls = std::mem::take(&mut *self.calls.0.lock().unwrap_or_else(PoisonError::into_inner));
        calls.sort_by_key(|call| call.latency);
        if calls.is_empty() || looks.threads.is_empty() {
            return "this row does not time single requests, or the kernel does not report the server's threads\n"
                .to_owned();
        }
        let slow = calls.split_off(calls.len() - calls.len().div_ceil(100));
        let first = slow.first().map_or(0.0, |call| call.latency.as_secs_f64());
        let head = format!(
            "the slowest hundredth took {} and more, in {} moments",
            Metric::P99.show(first),
            moments(&slow)
        );
        let mut text = format!("{head:<70} then, always\n");
        for cause in looks.causes(&slow) {
            let percent = |share: f64| format!("{:.0} %", share * 100.0);
            text += &format!("  {:<68} {}, {}\n", cause.what, percent(cause.then), percent(cause.always));
        }
        text
    }
}

/// The number of times that do not overlap in which these calls were under way.
fn moments(calls: &[Timed]) -> usize {
    let mut times: Vec<(Instant, Instant)> =
        calls.iter().map(|call| (call.due, call.due + call.latency)).collect();
    times.sort();
    let (mut count, mut end) = (0, None);
    for (from, to) in times {
        count += usize::from(end.is_none_or(|end| from > end));
        end = end.max(Some(to));
    }
    count
}

/// What a thread does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Doing {
    /// It waits for something to do, or for another thread.
    Nothing,
    Works,
    WaitsForProcessor,
    Calls(Verb, Object),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Verb {
    Reads,
    Writes,
    Syncs,
    Resizes,
    /// Removing the last reference to a file frees its space.
    Closes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Object {
    Log,
    Database,
    Socket,
    Other,
}

/// System calls that may wait for a disk, by their numbers on x86-64 and on arm64.
const CALLS: [(u32, u32, Verb); 14] = [
    (0, 63, Verb::Reads),
    (17, 67, Verb::Reads),
    (1, 64, Verb::Writes),
    (18, 68, Verb::Writes),
    (20, 66, Verb::Writes),
    (74, 82, Verb::Syncs),
    (75, 83, Verb::Syncs),
    (277, 84, Verb::Syncs),
    (77, 46, Verb::Resizes),
    (285, 47, Verb::Resizes),
    (3, 57, Verb::Closes),
    (87, 35, Verb::Closes),
    (263, 35, Verb::Closes),
    (82, 38, Verb::Closes),
];

/// Reads `/proc/PID/task/TID/syscall`: `running`, or the number of a call and its arguments. `object` finds the file with a
/// descriptor.
fn doing(syscall: &str, object: impl Fn(u64) -> Object) -> Doing {
    let mut words = syscall.split_ascii_whitespace();
    let first = words.next().unwrap_or_default();
    if first == "running" {
        return Doing::Works;
    }
    let is_arm = cfg!(target_arch = "aarch64");
    let verb = first.parse().ok().and_then(|number: u32| {
        CALLS.iter().find(|(x86, arm, _)| number == if is_arm { *arm } else { *x86 })
    });
    let Some((_, _, verb)) = verb else { return Doing::Nothing };
    let file = words.next().and_then(|word| u64::from_str_radix(word.trim_start_matches("0x"), 16).ok());
    Doing::Calls(*verb, file.map_or(Object::Other, object))
}

fn object(pid: u32, file: u64) -> Object {
    let path = fs::read_link(format!("/proc/{pid}/fd/{file}")).unwrap_or_default();
    let path = path.to_string_lossy();
    match () {
        () if path.contains("/wal/") => Object::Log,
        () if path.starts_with("socket:") => Object::Socket,
        () if path.contains(".redb") || path.ends_with("/db") => Object::Database,
        () => Object::Other,
    }
}

impl std::fmt::Display for Doing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (verb, object) = match self {
            Doing::Nothing => return f.write_str("waits for others"),
            Doing::Works => return f.write_str("works"),
            Doing::WaitsForProcessor => return f.write_str("waits for a processor"),
            Doing::Calls(verb, object) => (verb, object),
        };
        let verb = match verb {
            Verb::Reads => "reads",
            Verb::Writes => "writes",
            Verb::Syncs => "syncs",
            Verb::Resizes => "changes the size of",
            Verb::Closes => "closes or removes",
        };
        let object = match object {
            Object::Log => "the log",
            Object::Database => "the database",
            Object::Socket => "a connection",
            Object::Other => "a file",
        };
        write!(f, "{verb} {object}")
    }
}

/// What was seen of all threads.
#[derive(Default)]
struct Looks {
    at: Vec<Instant>,
    /// By thread id. Those of the driver have no process.
    threads: HashMap<String, Thread>,
}

struct Thread {
    name: String,
    pid: u32,
    /// Open files below `/proc`. None once it has ended.
    files: Option<(File, File)>,
    /// The number of the first look at it, and what it did from there on.
    first: usize,
    doing: Vec<Doing>,
    /// The time for which it has waited for a processor, in nanoseconds.
    waited: u64,
}

impl Looks {
    fn look(&mut self, servers: &[u32]) {
        if self.at.len().is_multiple_of(SEARCH) {
            servers.iter().for_each(|pid| self.search(*pid, None));
            self.search(std::process::id(), Some("the driver"));
        }
        self.at.push(Instant::now());
        self.threads.values_mut().for_each(Thread::look);
    }

    /// Adds new threads of a process.
    fn search(&mut self, pid: u32, name: Option<&str>) {
        for id in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
            let (id, path) = (id.file_name().to_string_lossy().into_owned(), id.path());
            if self.threads.contains_key(&id) {
                continue;
            }
            let open = |name| File::open(path.join(name));
            let (Ok(syscall), Ok(schedule)) = (open("syscall"), open("schedstat")) else { continue };
            let own = fs::read_to_string(path.join("comm")).unwrap_or_default().trim().to_owned();
            if own == WATCHING {
                continue;
            }
            let thread = Thread {
                name: name.map_or(own, str::to_owned),
                pid,
                waited: waited(&schedule).unwrap_or(0),
                files: Some((syscall, schedule)),
                first: self.at.len(),
                doing: Vec::new(),
            };
            self.threads.insert(id, thread);
        }
    }

    /// What was done most while these calls were under way, compared with all the time that was watched.
    fn causes(&self, slow: &[Timed]) -> Vec<Cause> {
        // Each call has the same weight, however many looks it lasted.
        let mut weights = vec![0.0; self.at.len()];
        for call in slow {
            let from = self.at.partition_point(|at| *at < call.due);
            let to = self.at.partition_point(|at| *at <= call.due + call.latency);
            weights[from..to].iter_mut().for_each(|weight| *weight += 1.0 / (to - from) as f64);
        }
        // Threads of one name count once.
        let mut seen: BTreeMap<(&str, Doing), Vec<bool>> = BTreeMap::new();
        for thread in self.threads.values() {
            for (at, doing) in (thread.first..).zip(&thread.doing) {
                if *doing != Doing::Nothing {
                    let looks = seen.entry((&thread.name, *doing));
                    looks.or_insert_with(|| vec![false; self.at.len()])[at] = true;
                }
            }
        }
        let sum: f64 = weights.iter().sum();
        let causes = seen.into_iter().map(|((name, doing), looks)| {
            let share = |of: &dyn Fn(usize) -> f64| {
                looks.iter().enumerate().filter(|(_, seen)| **seen).map(|(at, _)| of(at)).sum::<f64>()
            };
            Cause {
                what: format!("{name} {doing}"),
                then: share(&|at| weights[at]) / sum.max(1.0),
                always: share(&|_| 1.0) / self.at.len() as f64,
            }
        });
        let mut causes: Vec<Cause> = causes.filter(|cause| cause.then >= WORTH).collect();
        causes.sort_by(|a, b| (b.then - b.always).total_cmp(&(a.then - a.always)));
        causes.truncate(SHOWN);
        causes
    }
}

/// Something that a thread did, and the share of the time: while slow calls were under way, and of all.
#[derive(Debug)]
struct Cause {
    what: String,
    then: f64,
    always: f64,
}

impl Thread {
    fn look(&mut self) {
        let Some((syscall, schedule)) = &self.files else { return };
        let mut text = [0; 256];
        let (Ok(read), Some(waited)) = (syscall.read_at(&mut text, 0), waited(schedule)) else {
            self.files = None;
            return;
        };
        let pid = self.pid;
        self.doing.push(doing(&String::from_utf8_lossy(&text[..read]), |file| object(pid, file)));
        self.note_waiting(Duration::from_nanos(waited.saturating_sub(self.waited)));
        self.waited = waited;
    }

    /// The kernel counts the time in which a thread waited for a processor once it has one. Until then it seems to work.
    fn note_waiting(&mut self, time: Duration) {
        let looks = time.div_duration_f64(INTERVAL).round() as usize;
        let before = self.doing.iter_mut().rev().skip(1).take(looks);
        before.filter(|doing| **doing == Doing::Works).for_each(|doing| *doing = Doing::WaitsForProcessor);
    }
}

/// The second number in `schedstat`.
fn waited(schedule: &File) -> Option<u64> {
    let mut text = [0; 64];
    let read = schedule.read_at(&mut text, 0).ok()?;
    std::str::from_utf8(&text[..read]).ok()?.split_ascii_whitespace().nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const SYNC: Doing = Doing::Calls(Verb::Syncs, Object::Database);

    fn thread(name: &str, first: usize, doing: Vec<Doing>) -> Thread {
        Thread { name: name.to_owned(), pid: 0, files: None, first, doing, waited: 0 }
    }

    fn call(start: Instant, due: u64, latency: u64) -> Timed {
        Timed { due: start + Duration::from_millis(due), latency: Duration::from_millis(latency) }
    }

    #[test]
    fn what_happens_during_slow_calls_alone_comes_first() {
        let start = Instant::now();
        let at = (0..100).map(|look| start + look * INTERVAL).collect();
        let during = |look: usize| if (40..60).contains(&look) { SYNC } else { Doing::Nothing };
        let threads = [
            thread("flusher", 10, (10..100).map(during).collect()),
            thread("shard", 0, vec![Doing::Works; 100]),
            thread("shard", 0, vec![Doing::Works; 50]),
        ];
        let threads = (0..).map(|id: u32| id.to_string()).zip(threads).collect();
        let slow = [call(start, 40, 9), call(start, 45, 14), call(start, 50, 39)];
        let causes = Looks { at, threads }.causes(&slow);
        let shown: Vec<_> = causes
            .iter()
            .map(|cause| (cause.what.as_str(), (cause.then * 100.0).round(), (cause.always * 100.0).round()))
            .collect();
        assert_eq!(shown, [("flusher syncs the database", 75.0, 20.0), ("shard works", 100.0, 100.0)]);
        assert_eq!((moments(&slow), moments(&[slow[0], call(start, 70, 1)]), moments(&[])), (1, 2, 0));
    }

    #[test]
    fn a_thread_that_waited_for_a_processor_seemed_to_work() {
        let mut thread = thread("log", 0, vec![Doing::Works, SYNC, Doing::Works, Doing::Works, Doing::Works]);
        thread.note_waiting(Duration::from_micros(2_900));
        let waits = Doing::WaitsForProcessor;
        assert_eq!(thread.doing, [Doing::Works, SYNC, waits, waits, Doing::Works]);
    }

    #[test]
    fn system_calls_are_named_with_their_files() {
        let found = |text: &str| {
            doing(text, |file| if file == 0x1f { Object::Log } else { Object::Other }).to_string()
        };
        let sync = if cfg!(target_arch = "aarch64") { 83 } else { 75 };
        assert_eq!(found(&format!("{sync} 0x1f 0x0 0x0 0x0 0x0 0x0 0x7ffe 0x7f31\n")), "syncs the log");
        assert_eq!(found("running\n"), "works");
        assert_eq!(found("9999 0x1f 0x0"), "waits for others");
        assert_eq!(found("-1 0x7ffe 0x7f31"), "waits for others");
    }

    #[test]
    fn this_process_is_seen_at_work() {
        let is_seen_within = |millis| {
            let watch = Watch::begin(&Probe { pids: vec![std::process::id()], data_dirs: Vec::new() });
            let (calls, due) = (watch.calls(), Instant::now());
            while due.elapsed() < Duration::from_millis(millis) {
                std::hint::spin_loop();
            }
            calls.add(Timed { due, latency: due.elapsed() });
            let text = watch.end();
            println!("{text}");
            // Other tests may want the processor too.
            let is_seen = text.contains(" works ") || text.contains(" waits for a processor ");
            is_seen && text.contains("in 1 moments")
        };
        // On a busy machine, a short call may end before the sampling thread has run.
        assert!([100, 1_000, 10_000].into_iter().any(is_seen_within));
    }
}
