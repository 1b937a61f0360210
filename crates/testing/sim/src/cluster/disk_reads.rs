//! The threads that repeat the reads which have missed the caches. Anything may happen between a miss and its
//! repetition.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use service::BlockingJob;

use super::env::Env;
use super::event::MemberEvent;
use super::plan::{MILLISECOND, Time};
use super::sim_thread::Thread;

thread_local! {
    /// The jobs that the running simulated thread has spawned. `service` spawns through a plain function,
    /// which knows no member.
    static SPAWNED: RefCell<Vec<BlockingJob>> = const { RefCell::new(Vec::new()) };
}

/// The reads that have missed the caches, by what came before their repetition.
#[derive(Clone, Copy, Debug, Default)]
pub struct MissCounts {
    /// A write.
    pub before_write: u64,
    /// A compaction.
    pub before_compaction: u64,
    /// The installation of a snapshot.
    pub before_snapshot: u64,
    /// The end of the process.
    pub before_crash: u64,
    /// Steps of watches, whatever came.
    pub of_watches: u64,
}

/// The reads of one member that wait for the disk.
#[derive(Default)]
pub(crate) struct DiskReads {
    /// By their numbers, each with the state of the store at its miss.
    waiting: RefCell<BTreeMap<u64, (BlockingJob, StoreState)>>,
    next: Cell<u64>,
    snapshots: Cell<u64>,
}

struct StoreState {
    revision: i64,
    compacted: i64,
    snapshots: u64,
}

impl DiskReads {
    pub(crate) fn len(&self) -> usize {
        self.waiting.borrow().len()
    }

    pub(crate) fn note_snapshot(&self) {
        self.snapshots.update(|count| count + 1);
    }
}

/// [`service::ServiceSettings::spawn_disk_read`].
pub(crate) fn spawn(job: BlockingJob) {
    SPAWNED.with_borrow_mut(|jobs| jobs.push(job));
}

/// Drops the jobs of a thread that has ended before it could schedule them.
pub(crate) fn discard_spawned() {
    SPAWNED.take();
}

impl Env {
    /// The time between a miss and its repetition.
    pub(crate) fn disk_wait(&mut self) -> Time {
        let longest = self.plan.misses.filter(|_| self.random.one_in(4)).map(|misses| misses.longest_wait);
        1 + self.random.below(longest.unwrap_or(10 * MILLISECOND))
    }
}

impl Thread<'_> {
    /// Gives the jobs that this thread has spawned to its member. It must be called before another thread
    /// runs.
    pub(crate) fn schedule_disk_reads(&self) {
        let reads = &self.member.disk_reads;
        for job in SPAWNED.take() {
            let number = reads.next.replace(reads.next.get() + 1);
            reads.waiting.borrow_mut().insert(number, (job, self.store_state()));
            self.after(Env::disk_wait, MemberEvent::ReadDisk(number));
        }
    }

    pub(crate) fn repeat_read(&self, number: u64) {
        let waiting = self.member.disk_reads.waiting.borrow_mut().remove(&number);
        let (job, then) = waiting.expect("each read is repeated once");
        let now = self.store_state();
        self.env(|env| {
            env.add_to_trace(&[11, self.member.id, number]);
            env.miss_counts.before_write += u64::from(now.revision > then.revision);
            env.miss_counts.before_compaction += u64::from(now.compacted > then.compacted);
            env.miss_counts.before_snapshot += u64::from(now.snapshots > then.snapshots);
        });
        job();
    }

    fn store_state(&self) -> StoreState {
        let store = &self.member.shared().store;
        StoreState {
            revision: store.current_revision(),
            compacted: store.compact_revision(),
            snapshots: self.member.disk_reads.snapshots.get(),
        }
    }
}
