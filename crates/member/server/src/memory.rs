//! The memory limit of a member, and the budget from which requests and responses in flight reserve their
//! memory. The crate `admission` implements the budget, and this module feeds it with measurements of the
//! process.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use admission::{Budget, Machine, MemoryLimit, Resource, Shares};

use crate::config::Config;

/// The interval at which the limit of the cgroup, and the budget's refusals, are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The time between two measurements of the process's memory while much is reserved or requests wait.
const BUSY_INTERVAL: Duration = Duration::from_millis(10);

/// The time between two measurements while memory is scarce but the budget is idle.
const LOW_MEMORY_INTERVAL: Duration = Duration::from_secs(1);

/// If the process can grow by this many bytes before memory is scarce, [`BUSY_INTERVAL`] is multiplied by
/// ten.
const AMPLE_HEADROOM: usize = 1 << 30;

/// For how many [`CHECK_INTERVAL`]s a refused client is shown to operators: ten minutes.
const REFUSALS_KEPT: u32 = 60;

/// The memory limit and the budget.
pub struct Memory {
    setting: MemoryLimit,
    /// The current limit in bytes, or 0 without a limit.
    limit: AtomicUsize,
    budget: Budget,
}

fn read(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

/// Divides the current memory limit among the caches, buffers and queues.
pub(crate) fn shares(config: &Config) -> Shares {
    Shares::of(config.memory_limit.bytes(read))
}

/// Lowers Raft's limits to fit the log's share of the memory limit.
pub(crate) fn raft_limits(config: &Config, limits: raft::Limits) -> raft::Limits {
    let log = shares(config).log;
    raft::Limits {
        // The entries in flight to a slow follower are copies from the WAL, which need memory of their own.
        // Two followers may be slow at once, so each gets half of the share.
        window_bytes: limits.window_bytes.min(log / 2),
        catch_up_bytes: limits.catch_up_bytes.min(log),
        // Uncommitted entries are requests in flight, for which the members have already reserved memory.
        // Only the entries of requests that their clients have abandoned occupy memory without a reservation,
        // so this limit can be generous.
        uncommitted_bytes: limits.uncommitted_bytes.min(4 * log),
        ..limits
    }
}

/// Lowers the engine's limits to fit their shares of the memory limit.
pub(crate) fn engine_settings(config: &Config) -> engine::Settings {
    let shares = shares(config);
    let defaults = engine::Settings::default();
    engine::Settings {
        mailbox_bytes: defaults.mailbox_bytes.min(shares.events),
        inbox_bytes: defaults.inbox_bytes.min(4 * shares.log),
        ..defaults
    }
}

/// The memory of this process that no file backs, in bytes.
pub fn anonymous_bytes() -> Option<usize> {
    let pages = read(Path::new("/proc/self/statm"))?;
    // The second and third fields are the resident pages, and those of them that files back.
    let mut pages = pages.split(' ').skip(1).map(|pages| pages.parse::<usize>().ok());
    let resident = pages.next()??;
    let of_files = pages.next()??;
    Some(resident.saturating_sub(of_files) * rustix::param::page_size())
}

impl Memory {
    pub(crate) fn new(config: &Config) -> Memory {
        let limit = config.memory_limit.bytes(read);
        let budget = Budget::new(config.overload, limit, Machine::readers(config.shards));
        Memory { setting: config.memory_limit, limit: AtomicUsize::new(limit.unwrap_or(0)), budget }
    }

    /// The budget for requests and responses.
    pub fn budget(&self) -> &Budget {
        &self.budget
    }

    /// The limit in bytes, if there is one.
    pub fn limit(&self) -> Option<usize> {
        Some(self.limit.load(Ordering::Relaxed)).filter(|&limit| limit > 0)
    }

    /// The bytes that background work may still allocate before requests have to wait, measured now. None
    /// without a limit, or if the system does not report the memory of a process.
    pub fn spare(&self) -> Option<usize> {
        self.limit()?;
        // The budget's mark is the memory use above which memory counts as scarce (`is_short`).
        Some(self.budget.mark().saturating_sub(anonymous_bytes()?))
    }

    /// The number of calls that were canceled because their client did not read.
    pub fn stalled_readers(&self) -> u64 {
        self.budget.stalled_readers()
    }

    /// Logs an error if the limit is too small for the data. Call it once the index is built, before clients
    /// are served.
    pub(crate) fn check_at_start(&self) {
        let (Some(limit), Some(used)) = (self.limit(), anonymous_bytes()) else { return };
        let needed = Shares::limit_for(used);
        if needed > limit {
            tracing::error!(
                "memory-limit" = limit,
                "used-bytes" = used,
                "needed-limit" = format!("{}MiB", needed.div_ceil(1 << 20)),
                "the memory limit is too small for the index of this database; raise --memory-limit, or the \
                 container's limit, to at least needed-limit"
            );
        }
    }

    /// The number of requests that were refused since the start.
    pub fn refused(&self) -> u64 {
        Resource::ALL.iter().map(|&resource| self.budget.usage(resource).refused).sum()
    }

    /// Keeps the budget within the limit. Runs until it is dropped.
    pub(crate) async fn monitor(&self, clock: &impl clock::Clock) {
        clock::race(self.follow_limit(clock), self.follow_use(clock)).await;
    }

    /// Keeps measuring the memory of the process, and reports it to the budget.
    async fn follow_use(&self, clock: &impl clock::Clock) {
        loop {
            let used = anonymous_bytes();
            self.budget.measured(self.limit(), used);
            let is_ample = self.budget.mark().saturating_sub(used.unwrap_or(0)) >= AMPLE_HEADROOM;
            let interval = if self.budget.is_short() { LOW_MEMORY_INTERVAL } else { CHECK_INTERVAL };
            // Completes when the last measurement is outdated: shortly after the budget requests a new one,
            // or regularly while requests wait for memory.
            let stale = async {
                if !self.budget.is_contended() {
                    self.budget.stale().await;
                }
                clock.sleep(if is_ample { 10 * BUSY_INTERVAL } else { BUSY_INTERVAL }).await;
            };
            clock::race(stale, controllers::sleep_until_aligned_tick(clock, interval)).await;
        }
    }

    /// Follows changes of the cgroup's limit, and logs one line for the refusals of each interval.
    async fn follow_limit(&self, clock: &impl clock::Clock) {
        // The totals of refused requests and of stalled readers at the last log line.
        let mut logged = (0, 0);
        loop {
            controllers::sleep_until_aligned_tick(clock, CHECK_INTERVAL).await;
            // Ages the list of refused clients by one interval.
            self.budget.refusals().tick(REFUSALS_KEPT);
            let limit = self.setting.bytes(read);
            if limit != self.limit() {
                self.limit.store(limit.unwrap_or(0), Ordering::Relaxed);
                self.budget.measured(limit, anonymous_bytes());
                tracing::info!("memory-limit" = limit, "the memory limit has changed");
            }
            let now = (self.refused(), self.stalled_readers());
            if now != logged {
                let waiting = Resource::ALL.iter().flat_map(|&resource| self.budget.waiting(resource));
                let heaviest = waiting.max_by_key(|waiting| waiting.requests);
                tracing::warn!(
                    "refused-requests" = now.0 - logged.0,
                    "stalled-readers" = now.1 - logged.1,
                    "heaviest-client" = heaviest.as_ref().map(|waiting| waiting.address.as_str()),
                    "heaviest-user" = heaviest.as_ref().map(|waiting| waiting.user.as_str()),
                    "requests exceeded the memory budget, and were refused or canceled; if this continues, \
                     raise --memory-limit or reduce the clients' load"
                );
                logged = now;
            }
        }
    }
}
