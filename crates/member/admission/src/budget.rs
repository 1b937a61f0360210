//! The budget of a member, its clients, and their permits.

use std::fmt;
use std::sync::Arc;

use serde::Deserialize;

use crate::connection::{Allowance, Connection, SMALL};
use crate::pool::{Demand, Grant, Pool, Rules, Usage, Waiting};
use crate::refusals::Refusals;

/// The keys that the long writes in the log may visit together: some milliseconds of applying.
const WRITE_KEYS: usize = 200_000;

/// The snapshots that are sent at a time. One of these turns is reserved for [`Class::Priority`], so clients get eight.
const SNAPSHOTS: usize = 9;

/// The streams and watchers that every connection gets, whatever the others hold.
const FIRST_WATCHER_BYTES: usize = 64 << 10;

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
}

impl Resource {
    /// All resources.
    pub const ALL: [Resource; 8] = [
        Resource::Requests,
        Resource::Responses,
        Resource::Queue,
        Resource::Reads,
        Resource::Writes,
        Resource::Watchers,
        Resource::Calls,
        Resource::Snapshots,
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
        }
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
}

impl Budget {
    /// A budget of `bytes` for the work in flight, with so many threads for long reads.
    pub fn new(mode: Mode, bytes: usize, readers: usize) -> Budget {
        let pools =
            Arc::new(Resource::ALL.map(|resource| Pool::new(resource.rules(), mode == Mode::Enforce)));
        let budget = Budget { mode, pools, refusals: Arc::default() };
        budget.set_bytes(bytes);
        budget.set_watcher_bytes(bytes);
        budget.set_call_bytes(bytes);
        budget.pool(Resource::Reads).set_capacity(readers.max(1));
        budget.pool(Resource::Writes).set_capacity(WRITE_KEYS);
        budget.pool(Resource::Snapshots).set_capacity(SNAPSHOTS);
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
        let Some(more) = self.try_reserve(Resource::Watchers, &client.connection, client.class, bytes - held)
        else {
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
        let allowance = resource.has_allowance().then(|| connection.try_allowance(bytes)).flatten();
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

    /// Waits for a turn at [`Resource::Reads`], [`Resource::Writes`] or [`Resource::Snapshots`]. Its `cost` is in keys, and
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
        let is_small = resource.has_allowance() && demand.amount <= SMALL;
        Ok(Permit(tokio::select! {
            biased;
            grant = pool.grant(client, demand) => Held::Pool(grant),
            allowance = client.connection.allowance(demand.amount), if is_small => Held::Allowance(allowance),
        }))
    }

    fn pool(&self, resource: Resource) -> &Arc<Pool> {
        &self.pools[resource as usize]
    }
}
