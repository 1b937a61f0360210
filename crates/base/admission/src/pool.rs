//! One resource: how much of it is held, and whose turn is next.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::budget::{Class, Client, Resource};
use crate::connection::Connection;
use crate::gauge::Gauge;

/// [`Class::Priority`] takes turns like a user with so many times the share of another.
const PRIORITY_WEIGHT: u128 = 3;

/// The state of a resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// How much there is. All resources that are counted in bytes share theirs.
    pub capacity: usize,
    /// The part of it that is not granted now, because the process is short of memory.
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
    /// None for turns.
    gauge: Option<Arc<Gauge>>,
    state: Mutex<State>,
}

/// The requests of one class on one connection.
type FlowId = (u64, Class);

/// The place of a flow in the queue: the virtual time at which its turn would end, and its arrival.
type Turn = (u128, u64);

/// Those who share turns equally: each user, and [`Class::Priority`] as None.
type Party = Option<String>;

/// Invariants: `turns` has one entry for each flow, each flow has waiters, and `parties` counts the flows.
#[derive(Default)]
struct State {
    /// Its capacity is the floor: while less is held, any request is granted.
    usage: Usage,
    flows: BTreeMap<FlowId, Flow>,
    turns: BTreeMap<Turn, FlowId>,
    parties: BTreeMap<Party, u128>,
    /// The virtual time: the cost that each waiting party would have been served in equal shares.
    now: u128,
    arrivals: u64,
}

struct Flow {
    /// By arrival.
    waiters: BTreeMap<u64, Waiter>,
    turn: Turn,
    party: Party,
}

struct Waiter {
    client: Client,
    amount: usize,
    /// Its weight in the order of turns, in units that can be divided among many parties.
    cost: u128,
    granted: oneshot::Sender<Grant>,
}

/// A part of a pool, which returns when this is dropped.
pub(crate) struct Grant {
    pool: Arc<Pool>,
    connection: Connection,
    class: Class,
    pub(crate) amount: usize,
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

    /// The memory that must be free for the request whose turn is next. An upload that is held back shows no shortage.
    pub(crate) fn next_need(&self) -> Option<usize> {
        let state = self.state.lock();
        let (_, next) = state.first_waiters().next()?;
        let left =
            if self.resource == Resource::Requests { 0 } else { self.left_free(&state.usage, &next.client) };
        Some(next.amount.max(left))
    }

    /// Memory stays held for as long as a link is slow. So a connection that holds some takes more only while this much is free for
    /// those that hold none. Uploads gain little by running at once, and their memory is not in use yet, so they leave most.
    fn left_free(&self, usage: &Usage, client: &Client) -> usize {
        match self.resource {
            _ if client.connection.held(self.resource) == 0 => 0,
            Resource::Requests => usage.used.saturating_mul(10),
            _ => usage.used / 4,
        }
    }

    /// Whether a request waits for its own connection.
    fn is_held_back(&self, usage: &Usage, client: &Client) -> bool {
        let left = self.left_free(usage, client);
        left > 0 && usage.used >= usage.capacity && self.gauge.as_ref().is_some_and(|gauge| !gauge.has(left))
    }

    pub(crate) fn waiting(&self) -> Vec<Waiting> {
        let of = |flow: &Flow| {
            let Client { connection, user, .. } = &flow.waiters.values().next()?.client;
            let (address, requests) = (connection.address().to_owned(), flow.waiters.len());
            Some(Waiting { address, user: user.clone(), requests })
        };
        self.state.lock().flows.values().filter_map(of).collect()
    }

    /// The rule of all pools: a request fits below the floor, and in memory that is free.
    pub(crate) fn fits(&self, usage: &Usage, client: &Client, amount: usize) -> bool {
        let is_free = |gauge: &Arc<Gauge>| match self.resource.waits() {
            true => gauge.can_promise(amount) && !self.is_held_back(usage, client),
            false => gauge.has(amount),
        };
        usage.used < usage.capacity || self.gauge.as_ref().is_some_and(is_free)
    }

    /// Grants `amount` if `may` agrees.
    pub(crate) fn grant_if(
        self: &Arc<Self>,
        client: &Client,
        amount: usize,
        may: impl FnOnce(&mut Usage) -> bool,
    ) -> Option<Grant> {
        let mut state = self.state.lock();
        may(&mut state.usage).then(|| self.take(&mut state, client, amount))
    }

    /// Waits for a grant. Dropping the future leaves the queue.
    pub(crate) async fn grant(self: &Arc<Self>, client: &Client, amount: usize, cost: usize) -> Grant {
        let ((granted, grant), flow) = (oneshot::channel(), (client.connection.id(), client.class));
        let waiter = Waiter { client: client.clone(), amount, cost: (cost.max(1) as u128) << 16, granted };
        let _place = Place { pool: self, flow, arrival: self.change(|state| state.enqueue(flow, waiter)) };
        self.gauge.iter().for_each(|gauge| gauge.stale.notify_one());
        grant.await.expect("a waiter leaves the queue only with a grant, or with this future")
    }

    fn take(self: &Arc<Self>, state: &mut State, client: &Client, amount: usize) -> Grant {
        let (pool, connection) = (Arc::clone(self), client.connection.clone());
        let grant =
            Grant { pool, connection, class: client.class, amount, is_promise: self.resource.waits() };
        grant.count(state, 1);
        grant
    }

    /// The flow that can be served now. Nothing overtakes a request that does not fit, unless it is held back.
    fn next_to_serve(&self, state: &State) -> Option<FlowId> {
        let (flow, next) =
            state.first_waiters().find(|(_, next)| !self.is_held_back(&state.usage, &next.client))?;
        self.fits(&state.usage, &next.client, next.amount).then_some(flow)
    }

    /// Changes the state, and then serves the queue as far as it can.
    fn change<T>(self: &Arc<Self>, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let (result, mut served) = (change(&mut state), Vec::new());
        while let Some(waiter) = self.next_to_serve(&state).and_then(|flow| state.pop(flow)) {
            served.push((self.take(&mut state, &waiter.client, waiter.amount), waiter.granted));
        }
        // A grant that its waiter no longer wants is dropped here, which takes the lock.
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
        let priority = if self.parties.contains_key(&None) { PRIORITY_WEIGHT - 1 } else { 0 };
        let shares = self.parties.len() as u128 + priority;
        let Flow { mut waiters, turn, .. } = self.unschedule(id)?;
        let (_, waiter) = waiters.pop_first()?;
        self.usage.waiting -= 1;
        self.now += waiter.cost / shares;
        self.schedule(id, waiters, turn.0.max(self.now));
        Some(waiter)
    }

    /// Gives a flow a turn for its first waiter, if it has any. The connections of a party share its turns.
    fn schedule(&mut self, id: FlowId, waiters: BTreeMap<u64, Waiter>, from: u128) {
        let Some((&arrival, first)) = waiters.first_key_value() else { return };
        let party = (id.1 == Class::Normal).then(|| first.client.user.clone());
        let sharing = self.parties.entry(party.clone()).or_default();
        *sharing += 1;
        let weight = if party.is_some() { 1 } else { PRIORITY_WEIGHT };
        let turn = (from + first.cost * *sharing / weight, arrival);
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
struct Place<'a> {
    pool: &'a Arc<Pool>,
    flow: FlowId,
    arrival: u64,
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.pool.change(|state| state.cancel(self.flow, self.arrival));
    }
}

impl Grant {
    /// Adds the grant to all accounts, or subtracts it if `sign` is -1.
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
