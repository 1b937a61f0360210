//! The clients of each workload. The crate `history-checker` describes the operations that they record.

mod appends;
mod keys;
mod leases;
mod locks_and_elections;
mod registers;
pub(crate) mod set;
mod transactions;
mod watchers;

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use history_checker::Workload;
use tokio::task::JoinSet;

use crate::run::Run;
use crate::worker::{BURST, PROCESSES, Pace, Worker};

/// The main loop of one kind of client in a workload.
type Role = fn(Worker, Workload) -> LocalBoxFuture<'static, ()>;

/// The kinds of clients in a workload. Each role is run by three to five clients, one for each member where
/// possible. Some roles only read, so that a member that is cut off still gets reads while its writers are
/// blocked.
fn roles(workload: Workload) -> &'static [Role] {
    match workload {
        // For registers and appends, the flag tells whether the client also writes.
        Workload::Registers => &[
            |worker, _| Box::pin(registers::run(worker, true)),
            |worker, _| Box::pin(registers::run(worker, false)),
        ],
        Workload::Appends => &[
            |worker, _| Box::pin(appends::run(worker, true)),
            |worker, _| Box::pin(appends::run(worker, false)),
        ],
        Workload::Locks => &[|worker, kind| Box::pin(locks_and_elections::compete(worker, kind))],
        Workload::Elections => &[
            |worker, kind| Box::pin(locks_and_elections::compete(worker, kind)),
            |worker, _| Box::pin(locks_and_elections::observe(worker)),
        ],
        Workload::Watches => &[
            |worker, _| Box::pin(keys::write(worker)),
            |worker, kind| Box::pin(watchers::resume(worker, kind)),
        ],
        Workload::Transactions => &[|worker, _| Box::pin(transactions::run(worker))],
        Workload::Set => &[|worker, _| Box::pin(set::run(worker))],
        Workload::Leases => {
            &[|worker, _| Box::pin(leases::hold(worker)), |worker, _| Box::pin(leases::read(worker))]
        }
        Workload::Kubernetes => &[
            |worker, _| Box::pin(keys::update(worker)),
            |worker, kind| Box::pin(watchers::resume(worker, kind)),
            |worker, _| Box::pin(watchers::watch_near_boundaries(worker)),
            // The flag tells whether the watch starts at a revision far in the future.
            |worker, _| Box::pin(watchers::outlast_faults(worker, false)),
            |worker, _| Box::pin(watchers::outlast_faults(worker, true)),
        ],
    }
}

/// Starts all clients. They return soon after the run has stopped.
pub(crate) fn spawn(run: &Rc<Run>) -> JoinSet<()> {
    let workloads = run.options.workloads();
    // `copies` is the number of clients for each role. It is at most five, because the checker's search time
    // grows exponentially with the number of concurrent operations.
    let copies = run.client_endpoints().len().clamp(3, 5);
    let count = copies * workloads.iter().map(|workload| roles(*workload).len()).sum::<usize>();
    // Each client may start `BURST` operations per window, so this window gives all clients together the rate
    // of `--rate`. The workloads' windows are staggered.
    let window = Duration::from_secs(count as u64) * BURST / run.options.rate;
    let mut clients = JoinSet::new();
    for (position, &workload) in (0..).zip(workloads) {
        let pace = Pace { window, offset: window * position / workloads.len() as u32 };
        for role in roles(workload).iter().flat_map(|role| std::iter::repeat_n(role, copies)) {
            clients.spawn_local(role(Worker::new(run, clients.len() as u64, Some(pace)), workload));
        }
    }
    clients
}

/// Records a read, and thus the current revision, in each history whose revisions are checked. This works
/// also while the clients are paused.
pub(crate) async fn record_revision(run: &Rc<Run>) {
    // Clients are numbered from 0, and `PROCESSES` bounds their count. So the last number is free for this
    // worker, which belongs to no workload.
    let mut worker = Worker::new(run, PROCESSES - 1, None);
    for &workload in run.options.workloads().iter().filter(|workload| workload.has_watches()) {
        keys::read(&mut worker, &keys::current(run, workload)).await;
    }
}

/// One round of a workload: the key prefix and the history file that its clients use for a few seconds.
#[derive(Clone, PartialEq, Eq)]
struct Round {
    prefix: String,
    file: String,
}

impl Round {
    fn new(run: &Run, workload: Workload, number: u64) -> Self {
        let name = format!("{}/{number}", workload.name());
        Self { prefix: run.key(&format!("{name}/")), file: format!("{name}.edn") }
    }

    fn key(&self, name: impl std::fmt::Display) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Parses the number that follows the round's prefix in a key.
    fn number_of(&self, key: &[u8]) -> i64 {
        crate::requests::number(key.strip_prefix(self.prefix.as_bytes()).unwrap_or_default())
    }
}
