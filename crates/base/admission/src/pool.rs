//! The pool of one resource: how much of it is held, and which waiting request is served next.
//!
//! Waiting requests are ordered by weighted fair queueing. A *flow* is the requests of one class on one
//! connection. A *party* is a user, or the priority class. Parties get equal shares, and the flows of a party
//! divide its share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::budget::{Class, Client, Resource};
use crate::connection::Connection;
use crate::gauge::Gauge;

/// The priority class gets this many times the share of one user.
const PRIORITY_WEIGHT: u128 = 3;

/// The state of a resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// In a budget's report, the total amount, which all memory resources share. In a pool's own state, the
    /// resource's floor.
    pub capacity: usize,
    /// The part of the capacity that is not granted now, because the process is short of memory.
    pub withheld: usize,
    /// How much is reserved.
    pub used: usize,
    /// The requests that wait now.
    pub waiting: usize,
    /// The requests that had to wait since the start.
    pub delayed: u64,
    /// The requests that were refused since the start.
    pub refused: u64,
}

/// A connection whose requests wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Waiting {
    /// The address of the client.
    pub address: String,
    /// The user of its first request; empty if there is none.
    pub user: String,
    /// The number of requests.
    pub requests: usize,
}

pub(crate) struct Pool {
    resource: Resource,
    /// The estimate of free memory. `None` for a resource that is not memory.
    gauge: Option<Arc<Gauge>>,
    state: Mutex<State>,
}

/// Identifies a flow by its connection's ID and its class (priority or normal).
type FlowId = (u64, Class);

/// The place of a flow in the queue: the virtual time at which its turn would end, and the arrival number of
/// its first waiter.
type Turn = (u128, u64);

/// A party: a user's name, or `None` for [`Class::Priority`].
type Party = Option<String>;

/// Invariants: `turns` has one entry for each flow, each flow has waiters, and `parties` counts the flows.
#[derive(Default)]
struct State {
    /// `usage.capacity` is the floor: while less is held, any request is granted.
    usage: Usage,
    flows: BTreeMap<FlowId, Flow>,
    turns: BTreeMap<Turn, FlowId>,
    /// The number of waiting flows of each party.
    parties: BTreeMap<Party, u128>,
    /// The virtual time: the cost that each waiting party would have been served in equal shares.
    now: u128,
    /// The number of waiters so far, from which each gets its arrival number.
    arrivals: u64,
}

struct Flow {
    /// The waiting requests, by arrival number.
    waiters: BTreeMap<u64, Waiter>,
    turn: Turn,
    party: Party,
}

struct Waiter {
    client: Client,
    amount: usize,
    /// The request's cost in virtual time. It is scaled up, so that dividing it among many parties loses
    /// little precision.
    cost: u128,
    granted: oneshot::Sender<Grant>,
}

/// An amount from a pool, which is released when this is dropped.
pub(crate) struct Grant {
    pool: Arc<Pool>,
    connection: Connection,
    class: Class,
    pub(crate) amount: usize,
    /// Whether the memory is reserved, but not allocated yet.
    is_promise: bool,
}

impl Pool {
    pub(crate) fn new(resource: Resource, floor: usize, gauge: Option<Arc<Gauge>>) -> Arc<Pool> {
        let state = State { usage: Usage { capacity: floor, ..Usage::default() }, ..State::default() };
        Arc::new(Pool { resource, gauge, state: Mutex::new(state) })
    }

    /// Changes the floor or a counter, and grants what fits now.
    pub(crate) fn update(self: &Arc<Self>, update: impl FnOnce(&mut Usage)) {
        self.change(|state| update(&mut state.usage));
    }

    pub(crate) fn usage(&self) -> Usage {
        self.state.lock().usage
    }

    /// The memory that must be free to serve the request whose turn is next. For `Requests` this leaves out
    /// [`Pool::required_headroom`], because a long request that waits only for its own connection is no sign
    /// of a shortage.
    pub(crate) fn next_need(&self) -> Option<usize> {
        let state = self.state.lock();
        let (_, next) = state.first_waiters().next()?;
        let headroom = if self.resource == Resource::Requests {
            0
        } else {
            self.required_headroom(&state.usage, &next.client)
        };
        Some(next.amount.max(headroom))
    }

    /// The bytes that must be free before this client's connection gets more of the resource.
    ///
    /// A slow link holds its memory for long, so a connection that holds some must leave room for connections
    /// that hold none. Uploads (the resource `Requests`) must leave the most room: they gain little by
    /// running concurrently, and the memory that they reserve is not filled yet.
    fn required_headroom(&self, usage: &Usage, client: &Client) -> usize {
        match self.resource {
            _ if client.connection.held(self.resource) == 0 => 0,
            // For uploads, the headroom is ten times what all connections hold. For other resources it is a
            // quarter of what all connections hold.
            Resource::Requests => usage.used.saturating_mul(10),
            _ => usage.used / 4,
        }
    }

    /// Whether a request must wait because its own connection holds too much (see
    /// [`Pool::required_headroom`]).
    fn is_held_back(&self, usage: &Usage, client: &Client) -> bool {
        let headroom = self.required_headroom(usage, client);
        headroom > 0
            && usage.used >= usage.capacity
            && self.gauge.as_ref().is_some_and(|gauge| !gauge.has(headroom))
    }

    pub(crate) fn waiting(&self) -> Vec<Waiting> {
        let describe = |flow: &Flow| {
            let Client { connection, user, .. } = &flow.waiters.values().next()?.client;
            let address = connection.address().to_owned();
            let requests = flow.waiters.len();
            Some(Waiting { address, user: user.clone(), requests })
        };
        self.state.lock().flows.values().filter_map(describe).collect()
    }

    /// Whether a request can be granted: either the pool is below its floor, or enough memory is free.
    pub(crate) fn fits(&self, usage: &Usage, client: &Client, amount: usize) -> bool {
        // `waits` is true for a resource that is promised before its use, so that a request can wait for it.
        let is_free = |gauge: &Arc<Gauge>| match self.resource.waits() {
            true => gauge.can_promise(amount) && !self.is_held_back(usage, client),
            false => gauge.has(amount),
        };
        usage.used < usage.capacity || self.gauge.as_ref().is_some_and(is_free)
    }

    /// Grants `amount` at once if the predicate `is_allowed` returns true.
    pub(crate) fn grant_if(
        self: &Arc<Self>,
        client: &Client,
        amount: usize,
        is_allowed: impl FnOnce(&mut Usage) -> bool,
    ) -> Option<Grant> {
        let mut state = self.state.lock();
        is_allowed(&mut state.usage).then(|| self.take(&mut state, client, amount))
    }

    /// Waits for a grant. Dropping the future leaves the queue.
    pub(crate) async fn grant(self: &Arc<Self>, client: &Client, amount: usize, cost: usize) -> Grant {
        let (granted, grant) = oneshot::channel();
        let flow = (client.connection.id(), client.class);
        let waiter = Waiter { client: client.clone(), amount, cost: (cost.max(1) as u128) << 16, granted };
        let _place =
            QueuePosition { pool: self, flow, arrival: self.change(|state| state.enqueue(flow, waiter)) };
        // A request has to wait, so ask for a new measurement: memory may have been freed since the last one.
        self.gauge.iter().for_each(|gauge| gauge.stale.notify_one());
        grant.await.expect("a waiter leaves the queue only with a grant, or with this future")
    }

    fn take(self: &Arc<Self>, state: &mut State, client: &Client, amount: usize) -> Grant {
        let pool = Arc::clone(self);
        let connection = client.connection.clone();
        let grant =
            Grant { pool, connection, class: client.class, amount, is_promise: self.resource.waits() };
        grant.count(state, 1);
        grant
    }

    /// The flow that can be served now. Nothing overtakes a request that does not fit, unless that request
    /// waits only because its own connection holds too much ([`Pool::is_held_back`]).
    fn next_to_serve(&self, state: &State) -> Option<FlowId> {
        let (flow, next) =
            state.first_waiters().find(|(_, next)| !self.is_held_back(&state.usage, &next.client))?;
        self.fits(&state.usage, &next.client, next.amount).then_some(flow)
    }

    /// Changes the state, and then serves the queue as far as it can.
    fn change<T>(self: &Arc<Self>, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        let mut served = Vec::new();
        while let Some(waiter) = self.next_to_serve(&state).and_then(|flow| state.pop(flow)) {
            served.push((self.take(&mut state, &waiter.client, waiter.amount), waiter.granted));
        }
        // Unlock first. If a waiter has left, sending fails and drops the grant, which locks the state.
        drop(state);
        for (grant, granted) in served {
            let _ = granted.send(grant);
        }
        result
    }
}

impl State {
    /// The first waiter of each flow, in the order of their turns.
    fn first_waiters(&self) -> impl Iterator<Item = (FlowId, &Waiter)> {
        self.turns.values().filter_map(|id| Some((*id, self.flows[id].waiters.values().next()?)))
    }

    fn enqueue(&mut self, id: FlowId, waiter: Waiter) -> u64 {
        self.arrivals += 1;
        self.usage.waiting += 1;
        self.usage.delayed += 1;
        match self.flows.get_mut(&id) {
            Some(flow) => _ = flow.waiters.insert(self.arrivals, waiter),
            None => self.schedule(id, BTreeMap::from([(self.arrivals, waiter)]), self.now),
        }
        self.arrivals
    }

    /// Removes a waiter, unless it was served. The next one of its flow inherits its turn.
    fn cancel(&mut self, id: FlowId, arrival: u64) {
        let Some(flow) = self.flows.get_mut(&id) else { return };
        self.usage.waiting -= usize::from(flow.waiters.remove(&arrival).is_some());
        if flow.waiters.is_empty() {
            self.unschedule(id);
        }
    }

    /// Takes the first waiter of a flow.
    fn pop(&mut self, id: FlowId) -> Option<Waiter> {
        // `shares` is the sum of the weights of all waiting parties. The priority class (`None`) is counted
        // once by `len`, so the rest of its weight is added.
        let priority = if self.parties.contains_key(&None) { PRIORITY_WEIGHT - 1 } else { 0 };
        let shares = self.parties.len() as u128 + priority;
        let Flow { mut waiters, turn, .. } = self.unschedule(id)?;
        let (_, waiter) = waiters.pop_first()?;
        self.usage.waiting -= 1;
        self.now += waiter.cost / shares;
        self.schedule(id, waiters, turn.0.max(self.now));
        Some(waiter)
    }

    /// Gives a flow a turn for its first waiter, if it has any. The turn ends at the virtual time `from` plus
    /// the waiter's cost. That cost is multiplied by the party's number of flows, because these divide the
    /// party's share.
    fn schedule(&mut self, id: FlowId, waiters: BTreeMap<u64, Waiter>, from: u128) {
        let Some((&arrival, first)) = waiters.first_key_value() else { return };
        let party = (id.1 == Class::Normal).then(|| first.client.user.clone());
        let party_flows = self.parties.entry(party.clone()).or_default();
        *party_flows += 1;
        let weight = if party.is_some() { 1 } else { PRIORITY_WEIGHT };
        let turn = (from + first.cost * *party_flows / weight, arrival);
        self.turns.insert(turn, id);
        self.flows.insert(id, Flow { waiters, turn, party });
    }

    fn unschedule(&mut self, id: FlowId) -> Option<Flow> {
        let flow = self.flows.remove(&id)?;
        self.turns.remove(&flow.turn);
        match self.parties.get_mut(&flow.party) {
            Some(flows) if *flows > 1 => *flows -= 1,
            _ => _ = self.parties.remove(&flow.party),
        }
        Some(flow)
    }
}

/// The place of a waiter in the queue.
struct QueuePosition<'a> {
    pool: &'a Arc<Pool>,
    flow: FlowId,
    arrival: u64,
}

impl Drop for QueuePosition<'_> {
    fn drop(&mut self) {
        self.pool.change(|state| state.cancel(self.flow, self.arrival));
    }
}

impl Grant {
    /// Adds the grant's amount to the counters of the pool, the connection and the gauge. Subtracts it if
    /// `sign` is -1.
    fn count(&self, state: &mut State, sign: isize) {
        let change = sign * self.amount as isize;
        state.usage.used = state.usage.used.wrapping_add_signed(change);
        self.connection.account(self.pool.resource, self.class).fetch_add(change as usize, Relaxed);
        self.pool.gauge.iter().for_each(|gauge| gauge.add(change, self.is_promise));
    }

    pub(crate) fn resize(&mut self, amount: usize, is_allocated: bool) {
        Arc::clone(&self.pool).change(|state| {
            self.count(state, -1);
            (self.amount, self.is_promise) = (amount, self.is_promise && !is_allocated);
            self.count(state, 1);
        });
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        self.pool.change(|state| self.count(state, -1));
    }
}
