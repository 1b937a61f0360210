//! Measures the machine of this process for `cairn slow`: its disk, its CPU, and its links to the other
//! members.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api::cairnpb::{Activity, LinkActivity};
use parking_lot::Mutex;

use crate::member::Member;

/// A write to the WAL counts as slow if it lasts longer than this, including its sync. The problem `DiskSlow`
/// has the same limit.
const SLOW_SYNC: Duration = Duration::from_millis(16);

/// The threads whose CPU times are read. Every request passes one of them.
const MAIN_THREADS: [&str; 6] = ["shard-0", "shard-1", "peers", "wal", "apply", "replica"];

/// The measurements that the threads of a member have recorded since [`measure_vitals`] last ran.
#[derive(Default)]
pub(crate) struct Vitals {
    measurements: Mutex<Measurements>,
    /// The ID of the last known leader, or 0 before the first.
    leader: AtomicU64,
    /// The CPU times of the [`MAIN_THREADS`], or None before the first measurement.
    threads: Mutex<Option<Vec<ThreadTimes>>>,
}

#[derive(Default)]
struct Measurements {
    syncs: i64,
    slow_syncs: i64,
    slow_sync_time: Duration,
    /// For a write to the WAL that is still running, the part of its duration that [`measure_vitals`] has
    /// already reported.
    counted_of_running: Duration,
    /// By how much the clock thread has overslept. Unlike the scheduler's times, this includes pauses of the
    /// whole process or machine.
    overslept: Duration,
    leader_changes: i64,
}

impl Vitals {
    /// Records the duration of a write to the WAL, including its sync.
    pub(crate) fn synced(&self, took: Duration) {
        let mut measurements = self.measurements.lock();
        let counted = std::mem::take(&mut measurements.counted_of_running);
        measurements.syncs += 1;
        if took > SLOW_SYNC {
            measurements.slow_syncs += 1;
            measurements.slow_sync_time += took.saturating_sub(counted);
        }
    }

    /// Records that the clock thread has woken too late. `late` is the time since its timer was due.
    pub(crate) fn overslept(&self, late: Duration) {
        self.measurements.lock().overslept += late;
    }

    /// Records a new leader. The first leader after the start of the process does not count as a change.
    pub(crate) fn has_leader(&self, leader: u64) {
        let is_change = self.leader.swap(leader, Ordering::Relaxed) != 0;
        self.measurements.lock().leader_changes += i64::from(is_change);
    }
}

/// Returns what has happened since the last call.
pub fn measure_vitals(member: &Member) -> Activity {
    let mut measurements = member.vitals.measurements.lock();
    // `waits` returns how long the current write to the WAL has lasted. Such an unfinished write counts too,
    // because a disk that hangs completes no sync.
    let running = Some(member.leadership.wal_wait.waits(member.now())).filter(|time| *time > SLOW_SYNC);
    let next = Measurements { counted_of_running: running.unwrap_or_default(), ..Measurements::default() };
    let taken = std::mem::replace(&mut *measurements, next);
    drop(measurements);
    // The part of the unfinished write that no earlier measurement has counted.
    let hanging = running.unwrap_or_default().saturating_sub(taken.counted_of_running);

    let mut cpu_use = Duration::ZERO;
    let mut cpu_wait = taken.overslept;
    for thread in member.vitals.threads.lock().get_or_insert_with(ThreadTimes::of_main_threads) {
        let [ran, waited] = thread.take().unwrap_or_default();
        // The busiest thread counts, not the sum, because one saturated thread delays all requests.
        cpu_use = cpu_use.max(ran);
        cpu_wait = cpu_wait.max(waited);
    }
    Activity {
        syncs: taken.syncs,
        slow_syncs: taken.slow_syncs,
        slow_sync_seconds: (taken.slow_sync_time + hanging).as_secs_f64(),
        cpu_use: cpu_use.as_secs_f64(),
        cpu_wait: cpu_wait.as_secs_f64(),
        links: peer_names(member).into_iter().map(|(id, name)| link(member, id, name)).collect(),
        leader_changes: taken.leader_changes,
        ..Activity::default()
    }
}

/// The IDs and names of the other members, without those that were added and have never started. A replica
/// has none.
pub fn peer_names(member: &Member) -> Vec<(u64, String)> {
    let cluster = member.cluster();
    let peers = cluster.members.values().filter(|peer| peer.id != member.id() && !peer.name.is_empty());
    peers.filter(|_| !member.replication.is_replica()).map(|peer| (peer.id, peer.name.clone())).collect()
}

fn link(member: &Member, id: u64, peer: String) -> LinkActivity {
    let counts = member.peers().take_probe_counts(id);
    LinkActivity {
        peer,
        probes: counts.answered.into(),
        slow_probes: counts.slow.into(),
        slow_seconds: counts.slow_time.as_secs_f64(),
        late_probes: counts.late.into(),
        failed_probes: counts.failed.into(),
    }
}

/// The times for which a thread has run and has waited for a CPU. The wait includes the throttling by a
/// cgroup's quota.
struct ThreadTimes {
    schedstat: File,
    /// The run time and the wait time at the last reading, in nanoseconds.
    totals: [u64; 2],
}

impl ThreadTimes {
    /// The times of the [`MAIN_THREADS`] from now on. There are none without `/proc`.
    fn of_main_threads() -> Vec<ThreadTimes> {
        let threads = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
        let open = |thread: fs::DirEntry| {
            let name = fs::read_to_string(thread.path().join("comm")).ok()?;
            MAIN_THREADS.contains(&name.trim_end()).then_some(())?;
            let schedstat = File::open(thread.path().join("schedstat")).ok()?;
            let mut times = ThreadTimes { schedstat, totals: [0; 2] };
            times.take().map(|_| times)
        };
        // The number is limited, because a process that embeds many members has these threads for each
        // member.
        threads.filter_map(open).take(MAIN_THREADS.len()).collect()
    }

    /// The run time and the wait time since the last call.
    fn take(&mut self) -> Option<[Duration; 2]> {
        let mut text = [0; 80];
        let length = self.schedstat.read_at(&mut text, 0).ok()?;
        let mut numbers = str::from_utf8(&text[..length]).ok()?.split(' ').map(str::parse::<u64>);
        let totals = [numbers.next()?.ok()?, numbers.next()?.ok()?];
        let before = std::mem::replace(&mut self.totals, totals);
        Some([0, 1].map(|at| Duration::from_nanos(totals[at].saturating_sub(before[at]))))
    }
}
