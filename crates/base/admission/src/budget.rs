//! The budget of a member, its clients, and their permits.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::Deserialize;

use crate::connection::{Allowance, Connection, SMALL};
use crate::growth::Growth;
use crate::pool::{Demand, Grant, Pool, Rules, Usage, Waiting};
use crate::refusals::Refusals;

/// The memory of a call that waits, without its messages.
pub const CALL_BYTES: usize = 8 << 10;

/// The keys that the long writes in the log may visit together: some milliseconds of applying.
const WRITE_KEYS: usize = 200_000;

/// The snapshots that are sent at a time. One of these turns is reserved for [`Class::Priority`], so clients get eight.
const SNAPSHOTS: usize = 9;

/// The hashes of the whole store that are computed at a time. One connection gets two.
const HASHES: usize = 3;

/// The streams and watchers that every connection gets, whatever the others hold.
const FIRST_WATCHER_BYTES: usize = 64 << 10;

/// While the process is short of memory, a message counts so many times against the allowance of its connection.
const SHORT_WEIGHT: usize = 8;

/// `--overload`: what happens to work that exceeds the budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// It waits, or is refused.
    #[default]
    Enforce,
    /// It starts at once, and the metrics count it as if it had waited.
    Report,
    /// It starts at once, and nothing is counted.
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
}

impl Resource {
    /// All resources.
    pub const ALL: [Resource; 9] = [
        Resource::Requests,
        Resource::Responses,
        Resource::Queue,
        Resource::Reads,
        Resource::Writes,
        Resource::Watchers,
        Resource::Calls,
        Resource::Snapshots,
        Resource::Hashes,
    ];

    /// The name in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Resource::Requests => "request_bytes",
            Resource::Responses => "response_bytes",
            Resource::Queue => "queue_bytes",
            Resource::Reads => "long_reads",
            Resource::Writes => "long_writes",
            Resource::Watchers => "watcher_bytes",
            Resource::Calls => "call_bytes",
            Resource::Snapshots => "snapshots",
            Resource::Hashes => "hashes",
        }
    }

    /// Whether its unit is bytes of memory.
    fn is_memory(self) -> bool {
        !matches!(self, Resource::Reads | Resource::Writes | Resource::Snapshots | Resource::Hashes)
    }

    /// Whether a small reservation can come from the allowance of its connection.
    fn has_allowance(self) -> bool {
        matches!(self, Resource::Requests | Resource::Responses | Resource::Calls)
    }

    fn rules(self) -> Rules {
        Rules {
            leaves_room: matches!(self, Resource::Requests | Resource::Responses),
            serves_newest: self == Resource::Responses,
            overdraws: self == Resource::Writes,
            floor: if self == Resource::Watchers { FIRST_WATCHER_BYTES } else { 0 },
        }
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
    /// Its connection.
    pub connection: Connection,
    /// Its user; empty if there is none or it is not known yet.
    pub user: String,
    /// The class of the request.
    pub class: Class,
}

/// The queue has no room for another request of this connection. The request has not started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overloaded;

impl fmt::Display for Overloaded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("too many requests wait for the memory budget")
    }
}

impl std::error::Error for Overloaded {}

/// A reservation, which ends when this is dropped.
#[derive(Default)]
#[must_use = "the reservation ends when the permit is dropped"]
pub struct Permit(Held);

#[derive(Default)]
enum Held {
    #[default]
    Nothing,
    Allowance(Allowance),
    Pool(Grant),
}

impl Permit {
    /// Reserves bytes from the allowance of a connection, if it has room.
    pub fn try_small(connection: &Connection, bytes: usize) -> Option<Permit> {
        connection.try_allowance(bytes).map(Held::Allowance).map(Permit)
    }

    /// Waits for at most [`SMALL`] bytes from the allowance of a connection.
    pub async fn small(connection: &Connection, bytes: usize) -> Permit {
        Permit(Held::Allowance(connection.allowance(bytes).await))
    }

    /// Corrects the reservation to what is in use. This never waits: more than was reserved delays later requests.
    pub fn resize(&mut self, amount: usize) {
        match &mut self.0 {
            Held::Nothing => {}
            Held::Allowance(allowance) => allowance.resize(amount),
            Held::Pool(grant) => grant.resize(amount),
        }
    }

    /// Reserves `more` in addition, if no request waits and there is room.
    pub fn try_grow(&mut self, more: usize) -> bool {
        match &mut self.0 {
            Held::Nothing => true,
            Held::Allowance(..) => false,
            Held::Pool(grant) => grant.try_grow(more),
        }
    }

    /// Whether other connections may have to wait for it, since it is not from the allowance of its own.
    pub fn is_shared(&self) -> bool {
        matches!(self.0, Held::Pool(_))
    }
}

/// All resources of a member. Clones share them.
#[derive(Clone)]
pub struct Budget {
    mode: Mode,
    pools: Arc<[Arc<Pool>; Resource::ALL.len()]>,
    refusals: Arc<Refusals>,
    growth: Arc<Growth>,
    is_short: Arc<AtomicBool>,
}

impl Budget {
    /// A budget of `bytes` for the work in flight, with so many threads for long reads.
    pub fn new(mode: Mode, bytes: usize, readers: usize) -> Budget {
        let growth = Arc::new(Growth::default());
        let pools = Arc::new(Resource::ALL.map(|resource| {
            let growth = resource.is_memory().then(|| Arc::clone(&growth));
            Pool::new(resource.rules(), mode == Mode::Enforce, growth)
        }));
        let budget = Budget { mode, pools, refusals: Arc::default(), growth, is_short: Arc::default() };
        budget.set_bytes(bytes);
        budget.set_watcher_bytes(bytes);
        budget.set_call_bytes(bytes);
        budget.pool(Resource::Reads).set_capacity(readers.max(1));
        budget.pool(Resource::Writes).set_capacity(WRITE_KEYS);
        budget.pool(Resource::Snapshots).set_capacity(SNAPSHOTS);
        budget.pool(Resource::Hashes).set_capacity(HASHES);
        budget
    }

    /// Changes the bytes for the work in flight. Permits that exist stay.
    pub fn set_bytes(&self, bytes: usize) {
        for (resource, share) in [(Resource::Requests, 4), (Resource::Responses, 2), (Resource::Queue, 4)] {
            self.pool(resource).set_capacity(bytes / share);
        }
    }

    /// Changes the bytes for watchers. At first they have as many as the work in flight.
    pub fn set_watcher_bytes(&self, bytes: usize) {
        self.pool(Resource::Watchers).set_capacity(bytes);
    }

    /// Changes the bytes for short calls. At first they have as many as the work in flight.
    pub fn set_call_bytes(&self, bytes: usize) {
        self.pool(Resource::Calls).set_capacity(bytes);
    }

    /// Tells the budget by how many bytes the process may still grow. This covers what no permit counts, such as the index,
    /// connections and the allocator's free lists. Permits that exist stay.
    pub fn set_headroom(&self, bytes: usize) {
        self.is_short.store(bytes == 0 && self.mode == Mode::Enforce, Ordering::Relaxed);
        for resource in Resource::ALL.into_iter().filter(|resource| resource.is_memory()) {
            // The other pools grant memory before it is allocated, so several could promise the same bytes.
            self.pool(resource).limit_growth(if resource == Resource::Watchers { bytes } else { bytes / 2 });
        }
    }

    /// Whether the process has no headroom, so that buffers should be as small as possible.
    pub fn is_short(&self) -> bool {
        self.is_short.load(Ordering::Relaxed)
    }

    /// Waits until so much memory was reserved since the last call that the headroom should be measured again.
    pub async fn grown(&self) {
        self.growth.reported().await;
    }

    /// The most memory that one decoded request may occupy: that of all long requests and responses.
    pub fn largest_request(&self) -> usize {
        match self.mode {
            Mode::Enforce => self.usage(Resource::Requests).capacity.saturating_mul(4),
            Mode::Report | Mode::Off => usize::MAX,
        }
    }

    /// Adds `more` bytes to the permit of a request of `length` bytes that was received, and is about to be decoded. If they
    /// are not free, the request returns its permit and waits in the queue again, so that no two wait for each other.
    ///
    /// # Errors
    /// The queue has no room for it.
    pub async fn enlarge_request(
        &self,
        client: &Client,
        mut permit: Permit,
        length: usize,
        more: usize,
    ) -> Result<Permit, Overloaded> {
        let held = if let Held::Pool(grant) = &permit.0 { grant.amount() } else { 0 };
        if more <= held {
            permit.resize(held + more);
        } else if held == 0 || !permit.try_grow(more) {
            drop(permit);
            return self.reserve(Resource::Requests, client, held + more, CALL_BYTES + length).await;
        }
        Ok(permit)
    }

    /// Reserves the memory of a call that was received already. Waiting would free none of it, so this never waits.
    ///
    /// # Errors
    /// There is no room for another call of this connection.
    pub fn hold_call(&self, client: &Client, bytes: usize) -> Result<Permit, Overloaded> {
        self.try_reserve(Resource::Calls, &client.connection, client.class, bytes).ok_or_else(|| {
            self.count_refusal(Resource::Calls, client);
            Overloaded
        })
    }

    /// Counts the memory of a call that can no longer be refused. Further calls of its connection are refused instead.
    pub fn count_call(&self, client: &Client, bytes: usize) -> Permit {
        match self.mode {
            Mode::Off => Permit::default(),
            _ => Permit(Held::Pool(self.pool(Resource::Calls).force(client, bytes))),
        }
    }

    /// Waits until the calling thread may visit `keys` keys, or do as much other work, without delaying its other connections.
    pub async fn pace(&self, client: &Client, keys: usize) {
        if self.mode == Mode::Enforce {
            crate::pace::turn(client, keys).await;
        }
    }

    /// Makes `permit` hold `bytes` of [`Resource::Watchers`]. This never waits, since watchers may stay for days.
    ///
    /// # Errors
    /// There is no room for more. The permit is unchanged.
    pub fn hold_watchers(
        &self,
        client: &Client,
        permit: &mut Permit,
        bytes: usize,
    ) -> Result<(), Overloaded> {
        let held = if let Held::Pool(grant) = &permit.0 { grant.amount() } else { 0 };
        if bytes <= held {
            permit.resize(bytes);
            return Ok(());
        }
        // Not even a new connection gets a watcher if watchers are why the process is short of memory.
        let is_full = self.is_short() && client.class == Class::Normal && {
            let Usage { capacity, used, .. } = self.usage(Resource::Watchers);
            used >= capacity
        };
        let reserve = || self.try_reserve(Resource::Watchers, &client.connection, client.class, bytes - held);
        let Some(more) = (!is_full).then(reserve).flatten() else {
            self.count_refusal(Resource::Watchers, client);
            return Err(Overloaded);
        };
        match permit.0 {
            Held::Pool(_) => permit.resize(bytes),
            _ => *permit = more,
        }
        Ok(())
    }

    /// Records that a request of this client was refused for lack of a resource.
    pub fn count_refusal(&self, resource: Resource, client: &Client) {
        self.pool(resource).count_refusal();
        self.refusals.record(client);
    }

    /// How much of a resource is in use.
    pub fn usage(&self, resource: Resource) -> Usage {
        self.pool(resource).usage()
    }

    /// Whether any request waits for a resource.
    pub fn is_contended(&self, resource: Resource) -> bool {
        self.pool(resource).is_contended()
    }

    /// The connections that wait for a resource.
    pub fn waiting(&self, resource: Resource) -> Vec<Waiting> {
        self.pool(resource).waiting()
    }

    /// The connections whose requests were refused recently.
    pub fn refusals(&self) -> &Refusals {
        &self.refusals
    }

    /// Reserves bytes if that needs no waiting.
    pub fn try_reserve(
        &self,
        resource: Resource,
        connection: &Connection,
        class: Class,
        bytes: usize,
    ) -> Option<Permit> {
        if self.mode == Mode::Off {
            return Some(Permit::default());
        }
        let allowance = self.of_allowance(resource, bytes).and_then(|bytes| connection.try_allowance(bytes));
        if allowance.is_some() {
            self.growth.add(bytes);
        }
        let grant = || self.pool(resource).try_grant(connection, class, bytes).map(Held::Pool);
        allowance.map(Held::Allowance).or_else(grant).map(Permit)
    }

    /// Reserves `bytes` for a response that can also proceed with [`SMALL`] bytes from the allowance, whichever is free first.
    /// Returns the bytes that were reserved.
    pub async fn reserve_or_small(&self, client: &Client, bytes: usize) -> (Permit, usize) {
        if let Some(permit) = self.try_reserve(Resource::Responses, &client.connection, client.class, bytes) {
            return (permit, bytes);
        }
        let demand = Demand { amount: bytes, cost: bytes };
        tokio::select! {
            biased;
            small = client.connection.allowance(SMALL) => (Permit(Held::Allowance(small)), SMALL),
            grant = self.pool(Resource::Responses).grant(client, demand) => (Permit(Held::Pool(grant)), bytes),
        }
    }

    /// Reserves bytes. While the request waits, it occupies `queued` bytes of [`Resource::Queue`].
    ///
    /// # Errors
    /// The queue has no room for them. Never if `queued` is 0, which is for calls that have started.
    pub async fn reserve(
        &self,
        resource: Resource,
        client: &Client,
        bytes: usize,
        queued: usize,
    ) -> Result<Permit, Overloaded> {
        self.acquire(resource, client, Demand { amount: bytes, cost: bytes }, queued).await
    }

    /// Waits for a turn at a resource that is not memory. Its `cost` is in keys, and
    /// a cheap turn comes before an expensive one.
    ///
    /// # Errors
    /// As for [`Budget::reserve`].
    pub async fn turn(
        &self,
        resource: Resource,
        client: &Client,
        cost: usize,
        queued: usize,
    ) -> Result<Permit, Overloaded> {
        let amount = if resource == Resource::Writes { cost.min(WRITE_KEYS) } else { 1 };
        self.acquire(resource, client, Demand { amount, cost }, queued).await
    }

    async fn acquire(
        &self,
        resource: Resource,
        client: &Client,
        demand: Demand,
        queued: usize,
    ) -> Result<Permit, Overloaded> {
        if let Some(permit) = self.try_reserve(resource, &client.connection, client.class, demand.amount) {
            return Ok(permit);
        }
        let pool = self.pool(resource);
        let _place = match queued {
            0 => None,
            bytes => match self.try_reserve(Resource::Queue, &client.connection, client.class, bytes) {
                None => {
                    self.count_refusal(resource, client);
                    return Err(Overloaded);
                }
                place => place,
            },
        };
        let small = self.of_allowance(resource, demand.amount);
        Ok(Permit(tokio::select! {
            biased;
            grant = pool.grant(client, demand) => Held::Pool(grant),
            allowance = client.connection.allowance(small.unwrap_or(0)), if small.is_some() => Held::Allowance(allowance),
        }))
    }

    /// What a reservation counts against the allowance of a connection, if it can come from there.
    fn of_allowance(&self, resource: Resource, bytes: usize) -> Option<usize> {
        let weight = if resource != Resource::Calls && self.is_short() { SHORT_WEIGHT } else { 1 };
        (resource.has_allowance() && bytes <= SMALL).then(|| SMALL.min(weight * bytes))
    }

    fn pool(&self, resource: Resource) -> &Arc<Pool> {
        &self.pools[resource as usize]
    }
}
