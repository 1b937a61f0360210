//! The memory budget of a member: the resources that requests compete for, and the permits that reserve them.
//!
//! [`Budget`] has one pool for each [`Resource`]. A *window* is HTTP/2's flow-control window: the bytes that
//! a client may send on a stream before the member reads them.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use parking_lot::Mutex;
use serde::Deserialize;

use crate::connection::{ALLOWANCE, Allowance, Arrivals, Connection, SMALL, Windows};
use crate::gauge::Gauge;
use crate::limit::Shares;
use crate::pool::{Grant, Pool, Usage, Waiting};
use crate::refusals::Refusals;

/// The bytes of memory that a waiting call occupies, without its messages.
pub const CALL_BYTES: usize = 8 << 10;

/// The widest window of a stream: as much as Linux's default socket buffer has in flight.
pub const WIDE_STREAM_WINDOW: usize = 4 << 20;

/// The most keys that all long writes in the Raft log may visit together. Applying that many lasts some
/// milliseconds.
const WRITE_KEYS: usize = 200_000;

/// The most snapshots that are sent to clients at a time.
const SNAPSHOTS: usize = 8;
/// The most hashes of the whole store that are computed at a time.
const HASHES: usize = 3;

/// The threads that wait for the disk at a time. A cloud volume needs about so many reads in flight to reach
/// its rate.
const DISK_READS: usize = 32;

/// The bytes of the memory limit that each disk-reading thread requires. A small limit allows fewer threads,
/// since the allocator keeps memory for each thread.
const LIMIT_PER_DISK_READ: usize = 16 << 20;

/// For how many seconds a client may make no progress while other clients need a resource that it holds.
const STALL_SECONDS: u32 = 10;
/// For how many seconds a client may leave a list unread in any case. An open list retains old pages of the
/// database.
const MAX_LIST_STALL_SECONDS: u32 = 300;

/// `--overload`: what happens to work that exceeds the budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// The work waits, or is refused.
    #[default]
    Enforce,
    /// The work starts at once, and the metrics count it as if it had waited.
    Report,
    /// The work starts at once, and nothing is counted.
    Off,
}

/// What requests compete for. The documentation of the crate describes each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Resource {
    Requests,
    Responses,
    Queue,
    Reads,
    Writes,
    Watchers,
    Calls,
    Snapshots,
    Hashes,
    Parts,
    PartReads,
    DiskReads,
}

use Resource::{
    Calls, DiskReads, Hashes, PartReads, Parts, Queue, Reads, Requests, Responses, Snapshots, Watchers,
    Writes,
};

/// All resources, in the order of their declaration.
pub(crate) const POOLS: [Resource; 12] = [
    Requests, Responses, Queue, Reads, Writes, Watchers, Calls, Snapshots, Hashes, Parts, PartReads,
    DiskReads,
];

/// The memory resources for which a request can wait, in the order in which a call reserves them.
const PROMISED_MEMORY: [Resource; 3] = [Requests, Responses, Parts];

impl Resource {
    /// The resources that metrics report. `Parts` is reported under `Responses`, and `PartReads` under
    /// `Reads`.
    pub const ALL: [Resource; 10] =
        [Requests, Responses, Queue, Reads, Writes, Watchers, Calls, Snapshots, Hashes, DiskReads];

    /// The name in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Requests => "request_bytes",
            Responses | Parts => "response_bytes",
            Queue => "queue_bytes",
            Reads | PartReads => "long_reads",
            Writes => "long_writes",
            Watchers => "watcher_bytes",
            Calls => "call_bytes",
            Snapshots => "snapshots",
            Hashes => "hashes",
            DiskReads => "disk_reads",
        }
    }

    /// Whether the resource is counted in bytes of memory.
    pub fn is_memory(self) -> bool {
        PROMISED_MEMORY.contains(&self) || !self.waits()
    }

    /// Whether the resource is reserved before it is used, so that a request can wait for it. The other
    /// resources count memory that exists already, and waiting would free none of that.
    pub(crate) fn waits(self) -> bool {
        !matches!(self, Queue | Watchers | Calls)
    }
}

/// The order in which waiting requests are served.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// Locks, elections, and keys under `--priority-prefix`.
    Priority,
    /// All other requests.
    #[default]
    Normal,
}

/// The sender of a request.
#[derive(Clone, Debug)]
pub struct Client {
    /// The connection on which the request arrived.
    pub connection: Connection,
    /// The authenticated user; empty if there is none or it is not known yet.
    pub user: String,
    /// The class of the request.
    pub class: Class,
}

/// Memory is short, and the connection has used its allowance. The request has not started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overloaded;

impl fmt::Display for Overloaded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the member is near its memory limit, and too many requests are waiting; retry later")
    }
}

impl std::error::Error for Overloaded {}

/// A reservation, which is released when the permit is dropped.
#[derive(Default)]
#[must_use = "the reservation ends when the permit is dropped"]
pub struct Permit(Held);

/// Where the amount of a permit comes from: the connection's allowance, or the pool that all connections
/// share.
#[derive(Default)]
enum Held {
    #[default]
    Nothing,
    Allowance(Allowance),
    Pool(Grant),
}

impl Permit {
    /// Changes the reserved amount. This never waits: if the amount grows, later requests wait longer
    /// instead.
    pub fn resize(&mut self, amount: usize) {
        self.change(amount, false);
    }

    /// Like [`Permit::resize`], and also records that the memory is now allocated and visible to
    /// measurements. Call it before waiting for a client to read.
    pub fn settle(&mut self, bytes: usize) {
        self.change(bytes, true);
    }

    fn change(&mut self, amount: usize, is_allocated: bool) {
        match &mut self.0 {
            Held::Nothing => {}
            Held::Allowance(allowance) => allowance.resize(amount),
            Held::Pool(grant) => grant.resize(amount, is_allocated),
        }
    }

    /// The amount that is held in a shared pool, which other connections may have to wait for. 0 for a permit
    /// from the connection's own allowance.
    pub fn shared(&self) -> usize {
        if let Held::Pool(grant) = &self.0 { grant.amount } else { 0 }
    }

    /// Whether the permit comes from a shared pool.
    pub fn is_shared(&self) -> bool {
        matches!(self.0, Held::Pool(_))
    }
}

/// All resources of a member. Clones share them.
#[derive(Clone)]
pub struct Budget(Arc<Shared>);

struct Shared {
    mode: Mode,
    /// The memory limit in bytes.
    limit: AtomicUsize,
    pools: [Arc<Pool>; POOLS.len()],
    /// The estimate of the memory that is free below the mark.
    gauge: Arc<Gauge>,
    refusals: Refusals,
    stalled_readers: AtomicU64,
    /// For each connection whose client does not read, by connection ID: for how many seconds it has not
    /// read.
    unread: Mutex<BTreeMap<u64, u32>>,
    /// The progress of the long requests that are arriving on all connections.
    arrivals: Arrivals,
    /// The disk reads that are running or waiting for a thread.
    disk_reads: AtomicUsize,
}

/// A guard that counts one disk read until it is dropped.
pub struct DiskRead(Budget);

impl Drop for DiskRead {
    fn drop(&mut self) {
        self.0.0.disk_reads.fetch_sub(1, Relaxed);
    }
}

impl Budget {
    /// Creates the budget of a process with a memory limit of `limit` bytes, and `readers` threads for long
    /// reads.
    pub fn new(mode: Mode, limit: Option<usize>, readers: usize) -> Budget {
        let gauge = Arc::new(Gauge::default());
        let pools = POOLS.map(|resource| match resource {
            Reads | PartReads => Pool::new(resource, readers.max(1), None),
            Writes => Pool::new(resource, WRITE_KEYS, None),
            Snapshots => Pool::new(resource, SNAPSHOTS, None),
            Hashes => Pool::new(resource, HASHES, None),
            DiskReads => Pool::new(resource, DISK_READS, None),
            _ => Pool::new(resource, 0, Some(Arc::clone(&gauge))),
        });
        let (unset_limit, refusals, stalled_readers, arrivals, disk_reads) = Default::default();
        let budget = Budget(Arc::new(Shared {
            mode,
            limit: unset_limit,
            pools,
            gauge,
            refusals,
            stalled_readers,
            unread: Mutex::default(),
            arrivals,
            disk_reads,
        }));
        budget.measured(limit, None);
        budget
    }

    /// Updates the memory limit, and the bytes that the process uses. If `used` is `None`, only reservations
    /// count.
    pub fn measured(&self, limit: Option<usize>, used: Option<usize>) {
        // "No limit" becomes `usize::MAX / 4`, so that sums and signed conversions cannot overflow.
        let limit = limit.unwrap_or(usize::MAX).min(usize::MAX / 4);
        let gauge = &self.0.gauge;
        self.0.limit.store(limit, Relaxed);
        self.pool(DiskReads).update(|usage| usage.capacity = self.disk_threads());
        let memory =
            POOLS.into_iter().filter(|resource| resource.is_memory()).map(|resource| self.pool(resource));
        // The bytes of waiting requests may not have arrived yet, so the measurement misses them. These
        // requests may use half of the margin between the mark and the limit. What they have reserved beyond
        // that half is added to the measured use.
        let unmeasured_queue_bytes =
            self.pool(Queue).usage().used.saturating_sub(limit.saturating_sub(self.mark()) / 2);
        let used = used.map(|used| used + unmeasured_queue_bytes).unwrap_or_else(|| {
            let reserved: usize = memory.clone().map(|pool| pool.usage().used).sum();
            // Promised memory is subtracted, because the gauge counts it separately.
            reserved.saturating_add_signed(-gauge.promised.load(Relaxed))
        });
        gauge.free.store(self.mark() as isize - used as isize, Relaxed);
        gauge.is_critical.store(used > self.mark().midpoint(limit), Relaxed);
        // The `capacity` of a memory pool is its floor.
        memory.for_each(|pool| pool.update(|usage| usage.capacity = (limit / 64).clamp(2 << 20, 64 << 20)));
    }

    /// The memory use in bytes above which memory is short. The margin up to the limit is for the floors, the
    /// allowances, and the buffers and caches of [`Shares`], which fill only after their calls were admitted.
    pub fn mark(&self) -> usize {
        let limit = self.0.limit.load(Relaxed);
        limit - (limit / 3).min(1 << 30)
    }

    /// Whether the process has reached its mark, or the request whose turn is next would exceed it.
    pub fn is_short(&self) -> bool {
        let needed = PROMISED_MEMORY.iter().filter_map(|&resource| self.pool(resource).next_need()).max();
        self.0.mode == Mode::Enforce && !self.0.gauge.has(needed.unwrap_or(0))
    }

    /// Whether the process is more than halfway from its mark to its limit, so that buffers should be as
    /// small as possible.
    pub fn is_critical(&self) -> bool {
        self.0.mode == Mode::Enforce && self.0.gauge.is_critical.load(Relaxed)
    }

    /// Whether any request waits for memory.
    pub fn is_contended(&self) -> bool {
        PROMISED_MEMORY.iter().any(|&resource| self.pool(resource).usage().waiting > 0)
    }

    /// Counts a read that needs the disk. Call it before waiting for [`Resource::DiskReads`].
    pub fn count_disk_read(&self) -> DiskRead {
        self.0.disk_reads.fetch_add(1, Relaxed);
        DiskRead(self.clone())
    }

    /// Whether there are more disk reads than threads for them.
    pub fn is_disk_busy(&self) -> bool {
        self.0.disk_reads.load(Relaxed) > self.disk_threads()
    }

    fn disk_threads(&self) -> usize {
        (self.0.limit.load(Relaxed) / LIMIT_PER_DISK_READ).clamp(4, DISK_READS)
    }

    /// Waits until the last measurement of the process is stale, so that the caller should call
    /// [`Budget::measured`] again.
    pub async fn stale(&self) {
        self.0.gauge.stale.notified().await;
    }

    /// The initial window of a stream in bytes, which is the memory that a request occupies while it waits.
    /// The window is 1/2048 of the limit, so that 512 waiting requests occupy a quarter of the limit. It is
    /// at most 256 KiB, and at least the 64 KiB with which etcd's streams begin.
    pub fn stream_window(&self) -> usize {
        match self.0.mode {
            Mode::Enforce => (self.0.limit.load(Relaxed) / 2048).clamp(64 << 10, 256 << 10),
            Mode::Report | Mode::Off => WIDE_STREAM_WINDOW,
        }
    }

    /// The initial window of a stream on this connection, which [`Budget::settle_window`] may have widened.
    pub fn window_of(&self, connection: &Connection) -> usize {
        self.stream_window().max(connection.windows().initial)
    }

    /// Sets the final windows of a connection, after its first request that was longer than
    /// [`Budget::stream_window`].
    ///
    /// `is_distant` means that the client has a long round trip. Such a client gets a wider window only on
    /// streams that are being read, so that its waiting requests occupy no more memory than those of a near
    /// client. No window shrinks again, since Go's `net/http` can send a frame after it has acknowledged a
    /// smaller window, and h2 would reset that stream.
    pub fn settle_window(&self, connection: &Connection, is_distant: bool) {
        let share = |divisor: usize| (self.0.limit.load(Relaxed) / divisor).min(WIDE_STREAM_WINDOW);
        // If requests of this connection are waiting, the initial window is not widened, because they have
        // reserved memory only for the present window.
        let initial = if connection.held(Queue) == 0 { share(4096) } else { 0 };
        connection.widen_once(Windows { initial, reading: if is_distant { share(512) } else { initial } });
    }

    /// The progress of the long requests of all connections.
    pub fn arrivals(&self) -> &Arrivals {
        &self.0.arrivals
    }

    /// Reserves bytes of `Queue`, so that more of a request can be read while the request still waits for its
    /// turn. Returns `None` unless half of the queue's room stays free for new requests.
    pub fn try_read_ahead(&self, client: &Client, bytes: usize) -> Option<Permit> {
        let is_spare = |usage: &mut Usage| {
            usage.used + bytes <= self.max_queue_bytes() / 2 && self.0.gauge.has(usage.used + bytes)
        };
        self.pool(Queue).grant_if(client, bytes, is_spare).map(Held::Pool).map(Permit)
    }

    /// The most bytes that all waiting requests may hold. They need a fixed bound, because a waiting request
    /// fills its window only later, so measurements do not show it in time.
    fn max_queue_bytes(&self) -> usize {
        self.0.limit.load(Relaxed) / 3
    }

    /// The most memory that one decoded request may occupy.
    pub fn largest_request(&self) -> usize {
        match self.0.mode {
            Mode::Enforce => {
                Shares::of(Some(self.0.limit.load(Relaxed)).filter(|&limit| limit < usize::MAX / 4)).in_flight
            }
            Mode::Report | Mode::Off => usize::MAX,
        }
    }

    /// Reserves an amount if that needs no waiting.
    pub fn try_reserve(&self, resource: Resource, client: &Client, amount: usize) -> Option<Permit> {
        if self.0.mode == Mode::Off {
            return Some(Permit::default());
        }
        if self.may_use_allowance(resource, amount)
            && let Some(allowance) = client.connection.try_allowance(amount)
        {
            self.0.gauge.note_growth(amount);
            return Some(Permit(Held::Allowance(allowance)));
        }
        let pool = self.pool(resource);
        let is_within_allowance = || {
            // Resources that cannot wait have their allowance inside the pool, separately for each class.
            let held = client.connection.account(resource, client.class).load(Relaxed);
            let allowance = match resource {
                _ if !self.is_critical() || client.class == Class::Priority => ALLOWANCE,
                // Even while memory is critical, a connection may have one short call. That call costs less
                // than the connection itself, and connections are never refused.
                Calls => CALL_BYTES,
                _ => 0,
            };
            !resource.waits() && held + amount <= allowance
        };
        let grant = pool.grant_if(client, amount, |usage| {
            let is_full = resource == Queue && usage.used > self.max_queue_bytes();
            let fits =
                usage.waiting == 0 && !is_full && pool.fits(usage, client, amount) || is_within_allowance();
            // In the mode `Report`, a request that does not fit is counted as delayed, but is granted.
            usage.delayed += u64::from(!fits && self.0.mode == Mode::Report);
            fits || self.0.mode == Mode::Report
        });
        grant.map(Held::Pool).map(Permit)
    }

    /// Reserves bytes that only make a call faster, such as for reading ahead. This succeeds only while the
    /// resource's total use stays within twice its floor.
    pub fn try_spare(&self, resource: Resource, client: &Client, bytes: usize) -> Option<Permit> {
        if self.0.mode != Mode::Enforce || bytes <= SMALL {
            return self.try_reserve(resource, client, bytes);
        }
        let is_spare = |usage: &mut Usage| {
            usage.waiting == 0 && usage.used + bytes <= 2 * usage.capacity && self.0.gauge.can_promise(bytes)
        };
        self.pool(resource).grant_if(client, bytes, is_spare).map(Held::Pool).map(Permit)
    }

    /// Counts memory that exists already. This never waits.
    ///
    /// # Errors
    /// Memory is short.
    pub fn charge(&self, resource: Resource, client: &Client, bytes: usize) -> Result<Permit, Overloaded> {
        self.try_reserve(resource, client, bytes).ok_or_else(|| self.refuse(resource, client))
    }

    /// Counts the memory of a call that can no longer be refused. Further calls of its connection are refused
    /// instead.
    pub fn count_call(&self, client: &Client, bytes: usize) -> Permit {
        let grant = self.pool(Calls).grant_if(client, bytes, |_| self.0.mode != Mode::Off);
        Permit(grant.map_or(Held::Nothing, Held::Pool))
    }

    /// Makes `permit` hold `bytes` of [`Resource::Watchers`].
    ///
    /// # Errors
    /// Memory is short. The permit is unchanged.
    pub fn hold_watchers(
        &self,
        client: &Client,
        permit: &mut Permit,
        bytes: usize,
    ) -> Result<(), Overloaded> {
        // Charging the missing bytes checks that there is room for them. If `permit` is in the pool already,
        // the new permit `more` is dropped again, and `resize` grows `permit` instead.
        if bytes > permit.shared() {
            let more = self.charge(Watchers, client, bytes - permit.shared())?;
            if !permit.is_shared() {
                *permit = more;
            }
        }
        permit.resize(bytes);
        Ok(())
    }

    /// Waits for a resource. `cost` is a number of bytes for a memory resource, and otherwise the number of
    /// keys that the work visits. While the request waits, it occupies `queued` bytes of [`Resource::Queue`].
    ///
    /// # Errors
    /// Memory is short. This cannot happen if `queued` is 0. A call that has started must not be refused, and
    /// so passes 0.
    pub async fn reserve(
        &self,
        resource: Resource,
        client: &Client,
        cost: usize,
        queued: usize,
    ) -> Result<Permit, Overloaded> {
        let amount = match resource {
            Writes => cost.min(WRITE_KEYS),
            // The cap keeps the signed sums of all reservations from overflowing.
            _ if resource.is_memory() => cost.min(isize::MAX as usize >> 16),
            _ => 1,
        };
        if let Some(permit) = self.try_reserve(resource, client, amount) {
            return Ok(permit);
        }
        let place = (queued > 0)
            .then(|| self.try_reserve(Queue, client, queued).ok_or_else(|| self.refuse(resource, client)));
        let _place = place.transpose()?;
        // A small reservation takes whichever comes first: its turn in the pool, or room in its connection's
        // allowance.
        Ok(Permit(tokio::select! {
            biased;
            grant = self.pool(resource).grant(client, amount, cost) => Held::Pool(grant),
            allowance = client.connection.allowance(amount), if self.may_use_allowance(resource, amount) => Held::Allowance(allowance),
        }))
    }

    /// Adds `more` bytes to the permit of a request of `length` bytes. A permit that at most doubles grows at
    /// once. Otherwise the request releases the permit and then waits for the whole new amount, so that two
    /// requests never wait for each other's memory.
    ///
    /// # Errors
    /// As for [`Budget::reserve`].
    pub async fn enlarge_request(
        &self,
        client: &Client,
        mut permit: Permit,
        length: usize,
        more: usize,
    ) -> Result<Permit, Overloaded> {
        let held = permit.shared();
        if more <= held {
            permit.resize(held + more);
            return Ok(permit);
        }
        drop(permit);
        self.reserve(Requests, client, held + more, CALL_BYTES + length).await
    }

    /// Waits until the calling thread may visit `keys` keys, or do as much other work, without delaying its
    /// other connections.
    pub async fn pace(&self, client: &Client, keys: usize) {
        if self.0.mode == Mode::Enforce {
            crate::pace::turn(client, keys).await;
        }
    }

    /// Whether to cancel a response whose client has read nothing for `seconds` seconds. A cancellation is
    /// counted in [`Budget::stalled_readers`].
    pub fn should_cancel_response(&self, connection: &Connection, seconds: u32) -> bool {
        // The caller's timer can fire for the first time at once, so one second proves no stall.
        if seconds > 1 {
            let mut unread = self.0.unread.lock();
            let longest = unread.entry(connection.id()).or_default();
            *longest = seconds.max(*longest);
        }
        let holds = |resource| connection.held(resource) > 0;
        let blocks_others = || {
            [Responses, Parts, Calls].into_iter().any(holds) && self.is_short()
                || holds(Snapshots) && self.pool(Snapshots).usage().waiting > 0
        };
        let should_cancel = seconds >= STALL_SECONDS && blocks_others()
            || seconds >= MAX_LIST_STALL_SECONDS && connection.has_open_list();
        self.0.stalled_readers.fetch_add(u64::from(should_cancel), Relaxed);
        should_cancel
    }

    /// Returns the connections that have left a response unread since the last call: the seconds without a
    /// read, by connection ID.
    pub fn take_unread(&self) -> BTreeMap<u64, u32> {
        std::mem::take(&mut self.0.unread.lock())
    }

    /// Whether to cancel a request of which nothing has arrived for `seconds` seconds.
    pub fn should_cancel_upload(&self, connection: &Connection, seconds: u32) -> bool {
        seconds >= STALL_SECONDS && connection.held(Requests) > 0 && self.is_contended()
    }

    /// The number of responses that were canceled since the start because their client did not read.
    pub fn stalled_readers(&self) -> u64 {
        self.0.stalled_readers.load(Relaxed)
    }

    /// Records that a request of this client was refused for lack of a resource.
    pub fn refuse(&self, resource: Resource, client: &Client) -> Overloaded {
        self.pool(resource).update(|usage| usage.refused += 1);
        self.0.refusals.record(client);
        Overloaded
    }

    /// The usage of a resource, summed over all pools that share its [name](Resource::name).
    pub fn usage(&self, resource: Resource) -> Usage {
        let mut sum = Usage::default();
        for one in self.pools_with_name_of(resource).map(|pool| pool.usage()) {
            (sum.capacity, sum.used) = (sum.capacity + one.capacity, sum.used + one.used);
            sum.waiting += one.waiting;
            (sum.delayed, sum.refused) = (sum.delayed + one.delayed, sum.refused + one.refused);
        }
        if resource.is_memory() {
            // All memory resources report the mark as their capacity. While memory is short, a resource can
            // have only its floor, or its present use if that is larger. The rest of the mark is reported as
            // withheld.
            sum.withheld =
                if self.is_short() { self.mark().saturating_sub(sum.capacity.max(sum.used)) } else { 0 };
            sum.capacity = self.mark();
        }
        sum
    }

    /// The connections that wait for a resource, in all pools that share its [name](Resource::name).
    pub fn waiting(&self, resource: Resource) -> Vec<Waiting> {
        self.pools_with_name_of(resource).flat_map(|pool| pool.waiting()).collect()
    }

    /// The connections whose requests were refused recently.
    pub fn refusals(&self) -> &Refusals {
        &self.0.refusals
    }

    /// Whether a reservation can come from the allowance of its connection.
    fn may_use_allowance(&self, resource: Resource, bytes: usize) -> bool {
        bytes <= SMALL && PROMISED_MEMORY.contains(&resource) && !self.is_critical()
    }

    fn pools_with_name_of(&self, resource: Resource) -> impl Iterator<Item = &Arc<Pool>> {
        POOLS.into_iter().filter(move |one| one.name() == resource.name()).map(|one| self.pool(one))
    }

    fn pool(&self, resource: Resource) -> &Arc<Pool> {
        &self.0.pools[resource as usize]
    }
}
