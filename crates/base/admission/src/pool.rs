//! One resource: who holds how much of it, and whose turn is next.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::budget::{Class, Client};
use crate::connection::Connection;
use crate::growth::Growth;

/// The part of a pool that only [`Class::Priority`] can use.
const PRIORITY_SHARE: usize = 8;

/// The turns in a row that [`Class::Priority`] gets while other requests wait.
const PRIORITY_TURNS: usize = 3;

/// A pool keeps this part of its capacity, however short of memory the process is.
const KEPT_SHARE: usize = 4;

/// The state of a resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// How much there is.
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

/// What a request needs.
#[derive(Clone, Copy)]
pub(crate) struct Demand {
    /// What it holds.
    pub(crate) amount: usize,
    /// Its weight in the order of turns.
    pub(crate) cost: usize,
}

impl Demand {
    /// Its cost in units that can be divided among many users.
    fn virtual_time(self) -> u128 {
        (self.cost.max(1) as u128) << 16
    }
}

/// The rules in which pools differ.
#[derive(Clone, Copy, Default)]
pub(crate) struct Rules {
    /// A request leaves as much free as it takes, so that smaller ones still fit.
    pub(crate) leaves_room: bool,
    /// Every second turn goes to the newest request. Clients that have stopped reading hold their memory for seconds
    /// each, and a client that reads must not wait for a whole round of them.
    pub(crate) serves_newest: bool,
    /// A request of any size fits if anything is free, so that short ones cannot keep a long one waiting. For time, not memory.
    pub(crate) overdraws: bool,
    /// What each flow may hold even if the pool is full. For reservations that others cannot wait for.
    pub(crate) floor: usize,
}

pub(crate) struct Pool {
    state: Mutex<State>,
    /// False if every request is granted at once.
    enforces: bool,
    /// Whether any request waits. It can be read without the lock.
    is_contended: AtomicBool,
}

/// The requests of one class on one connection.
type FlowId = (u64, Class);

/// The place of a flow among those that wait: its class, the virtual time at which its turn would end, and its arrival.
type Turn = (Class, u128, u64);

/// Invariants: `usage.used` is the sum of `held`; `turns` has exactly the flows with waiters; `users` counts them by user.
#[derive(Default)]
struct State {
    rules: Rules,
    /// For a pool of memory.
    growth: Option<Arc<Growth>>,
    is_newest_next: bool,
    /// No first waiter of a flow needs less. If this does not fit, the turns need not be searched.
    least: usize,
    usage: Usage,
    used_by_priority: usize,
    flows: BTreeMap<FlowId, Flow>,
    turns: BTreeMap<Turn, FlowId>,
    users: BTreeMap<String, usize>,
    /// The virtual time: the cost that each waiting user would have been served in equal shares.
    now: u128,
    arrivals: u64,
    /// The turns of [`Class::Priority`] since the last other one.
    priority_turns: usize,
    /// The number of flows after idle ones were last removed.
    pruned: usize,
}

#[derive(Default)]
struct Flow {
    held: usize,
    /// The virtual time from which its next turn counts.
    finish: u128,
    /// By arrival.
    waiters: BTreeMap<u64, Waiter>,
    /// Its entry in `turns`, and the user that it is counted for.
    turn: Option<(Turn, String)>,
}

struct Waiter {
    client: Client,
    demand: Demand,
    granted: oneshot::Sender<Grant>,
}

/// A part of a pool, which returns when this is dropped.
pub(crate) struct Grant {
    pool: Arc<Pool>,
    flow: FlowId,
    amount: usize,
}

impl Pool {
    pub(crate) fn new(rules: Rules, enforces: bool, growth: Option<Arc<Growth>>) -> Arc<Pool> {
        Arc::new(Pool {
            state: Mutex::new(State { rules, growth, ..State::default() }),
            enforces,
            is_contended: AtomicBool::new(false),
        })
    }

    pub(crate) fn set_capacity(self: &Arc<Self>, capacity: usize) {
        self.change(|state| (state.usage.capacity, state.usage.withheld) = (capacity, 0));
    }

    /// Withholds the capacity beyond what is reserved now and `room` more.
    pub(crate) fn limit_growth(self: &Arc<Self>, room: usize) {
        self.change(|State { usage, .. }| {
            let available = usage.used.saturating_add(room).max(usage.capacity / KEPT_SHARE);
            usage.withheld = usage.capacity.saturating_sub(available);
        });
    }

    pub(crate) fn usage(&self) -> Usage {
        self.state.lock().usage
    }

    pub(crate) fn is_contended(&self) -> bool {
        self.is_contended.load(Ordering::Relaxed)
    }

    pub(crate) fn count_refusal(&self) {
        self.state.lock().usage.refused += 1;
    }

    pub(crate) fn waiting(&self) -> Vec<Waiting> {
        let state = self.state.lock();
        let waiting = state.turns.values().filter_map(|id| {
            let waiters = &state.flows[id].waiters;
            let Client { connection, user, .. } = &waiters.values().next()?.client;
            Some(Waiting {
                address: connection.address().to_owned(),
                user: user.clone(),
                requests: waiters.len(),
            })
        });
        waiting.collect()
    }

    /// Grants `amount` if there is room and no earlier request of the flow waits. Those of other flows wait because they do not fit.
    pub(crate) fn try_grant(
        self: &Arc<Self>,
        connection: &Connection,
        class: Class,
        amount: usize,
    ) -> Option<Grant> {
        let (mut state, flow) = (self.state.lock(), (connection.id(), class));
        if state.flows.get(&flow).is_some_and(|flow| flow.turn.is_some()) || !state.fits(flow, amount) {
            if self.enforces {
                return None;
            }
            state.usage.delayed += 1;
        }
        state.add(flow, amount);
        Some(Grant { pool: Arc::clone(self), flow, amount })
    }

    /// Grants `amount` even if there is no room.
    pub(crate) fn force(self: &Arc<Self>, client: &Client, amount: usize) -> Grant {
        let flow = (client.connection.id(), client.class);
        self.state.lock().add(flow, amount);
        Grant { pool: Arc::clone(self), flow, amount }
    }

    /// Waits for a grant. Dropping the future leaves the queue.
    pub(crate) async fn grant(self: &Arc<Self>, client: &Client, demand: Demand) -> Grant {
        let (granted, grant) = oneshot::channel();
        let flow = (client.connection.id(), client.class);
        let arrival =
            self.change(|state| state.enqueue(flow, Waiter { client: client.clone(), demand, granted }));
        let _place = Place { pool: self, flow, arrival };
        grant.await.expect("a waiter leaves the queue only with a grant, or with this future")
    }

    /// Changes the state, and grants what fits afterwards.
    fn change<T>(self: &Arc<Self>, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        let served: Vec<(FlowId, Waiter)> = std::iter::from_fn(|| state.serve_next()).collect();
        self.is_contended.store(state.usage.waiting > 0, Ordering::Relaxed);
        // A grant that its waiter no longer wants is dropped here, which takes the lock.
        drop(state);
        for (flow, Waiter { demand, granted, .. }) in served {
            let _ = granted.send(Grant { pool: Arc::clone(self), flow, amount: demand.amount });
        }
        result
    }
}

impl State {
    /// Whether a flow may hold `amount` more.
    fn fits(&self, flow: FlowId, amount: usize) -> bool {
        self.fits_beside(self.flows.get(&flow).map_or(0, |flow| flow.held), flow.1, amount)
    }

    /// The same for a flow that holds `held`: afterwards it holds no more than is free, or than was free before. No request
    /// needs more than half of the pool, so that each fits at some time.
    fn fits_beside(&self, held: usize, class: Class, amount: usize) -> bool {
        let (capacity, used) = (self.usage.capacity - self.usage.withheld, self.usage.used);
        let reserved = (capacity / PRIORITY_SHARE).saturating_sub(self.used_by_priority);
        let needed = if self.rules.overdraws { 1 } else { amount };
        let needed = needed.saturating_mul(1 + usize::from(self.rules.leaves_room)).min(capacity.div_ceil(2));
        class == Class::Priority && amount <= reserved
            || self.rules.floor > 0 && held.saturating_add(amount) <= self.rules.floor
            || held + needed <= capacity.saturating_sub(used + reserved)
    }

    fn add(&mut self, flow: FlowId, amount: usize) {
        self.flows.entry(flow).or_default().held += amount;
        self.usage.used += amount;
        self.used_by_priority += if flow.1 == Class::Priority { amount } else { 0 };
        if let Some(growth) = &self.growth {
            growth.add(amount);
        }
    }

    fn remove(&mut self, id: FlowId, amount: usize) {
        if let Some(flow) = self.flows.get_mut(&id) {
            assert!(flow.held >= amount, "{amount} returned of {}", flow.held);
            flow.held -= amount;
        }
        self.usage.used -= amount;
        self.used_by_priority -= if id.1 == Class::Priority { amount } else { 0 };
        self.forget_idle();
    }

    /// Removes flows that hold nothing and have no turn to make up for, whenever their number has doubled.
    fn forget_idle(&mut self) {
        if self.flows.len() > 2 * self.pruned + 64 {
            let (now, is_contended) = (self.now, !self.turns.is_empty());
            self.flows
                .retain(|_, flow| flow.held > 0 || flow.turn.is_some() || is_contended && flow.finish > now);
            self.pruned = self.flows.len();
        }
    }

    fn enqueue(&mut self, id: FlowId, waiter: Waiter) -> u64 {
        self.arrivals += 1;
        let arrival = self.arrivals;
        self.usage.waiting += 1;
        self.usage.delayed += 1;
        let flow = self.flows.entry(id).or_default();
        flow.waiters.insert(arrival, waiter);
        if flow.turn.is_none() {
            self.schedule(id);
        }
        arrival
    }

    /// Removes a waiter, unless it was served.
    fn cancel(&mut self, id: FlowId, arrival: u64) {
        let Some(flow) = self.flows.get_mut(&id) else { return };
        if flow.waiters.remove(&arrival).is_some() {
            self.usage.waiting -= 1;
            // The next waiter of the flow may need less.
            self.least = 0;
            if flow.waiters.is_empty() {
                self.schedule(id);
            }
        }
    }

    /// The first turn whose request fits.
    fn next_turn(&mut self) -> Option<(Turn, FlowId)> {
        let (&(best_class, ..), _) = self.turns.first_key_value()?;
        if !self.fits_beside(0, best_class, self.least) {
            return None;
        }
        let head =
            |id: &FlowId| self.flows[id].waiters.values().next().map_or(0, |first| first.demand.amount);
        let fits = |(_, id): &(&Turn, &FlowId)| self.fits(**id, head(id));
        let first = if self.priority_turns < PRIORITY_TURNS { Class::Priority } else { Class::Normal };
        let mut turns = self.turns.range((first, 0, 0)..).chain(self.turns.range(..(first, 0, 0)));
        let Some((&turn, &id)) = turns.find(fits) else {
            self.least = self.turns.values().map(head).min().unwrap_or(0);
            return None;
        };
        let alternates = self.rules.serves_newest && id.1 == Class::Normal;
        let newest = || self.turns.range((Class::Normal, 0, 0)..).filter(fits).max_by_key(|(turn, _)| turn.2);
        let newest =
            (alternates && self.is_newest_next).then(newest).flatten().map(|(&turn, &id)| (turn, id));
        self.is_newest_next ^= alternates;
        newest.or(Some((turn, id)))
    }

    /// Takes the waiter of the next turn.
    fn serve_next(&mut self) -> Option<(FlowId, Waiter)> {
        let ((class, finish, _), id) = self.next_turn()?;
        self.priority_turns = if class == Class::Priority { self.priority_turns + 1 } else { 0 };
        let flow = self.flows.get_mut(&id)?;
        let (_, waiter) = flow.waiters.pop_first()?;
        flow.finish = finish;
        self.now += waiter.demand.virtual_time() / self.users.len() as u128;
        self.usage.waiting -= 1;
        self.add(id, waiter.demand.amount);
        self.schedule(id);
        Some((id, waiter))
    }

    /// Replaces the turn of a flow by one for its first waiter, if it has any.
    fn schedule(&mut self, id: FlowId) {
        let Some(flow) = self.flows.get_mut(&id) else { return };
        if let Some((turn, user)) = flow.turn.take() {
            self.turns.remove(&turn);
            match self.users.get_mut(&user) {
                Some(flows) if *flows > 1 => *flows -= 1,
                _ => _ = self.users.remove(&user),
            }
        }
        if let Some((&arrival, first)) = flow.waiters.first_key_value() {
            // The connections of a user share the turns that one connection of another user gets.
            let sharing = self.users.entry(first.client.user.clone()).or_default();
            *sharing += 1;
            let turn =
                (id.1, flow.finish.max(self.now) + first.demand.virtual_time() * *sharing as u128, arrival);
            self.turns.insert(turn, id);
            self.least = self.least.min(first.demand.amount);
            flow.turn = Some((turn, first.client.user.clone()));
        }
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
    pub(crate) fn amount(&self) -> usize {
        self.amount
    }

    pub(crate) fn resize(&mut self, amount: usize) {
        let before = std::mem::replace(&mut self.amount, amount);
        self.pool.change(|state| match amount.checked_sub(before) {
            Some(more) => state.add(self.flow, more),
            None => state.remove(self.flow, before - amount),
        });
    }

    pub(crate) fn try_grow(&mut self, more: usize) -> bool {
        let mut state = self.pool.state.lock();
        let half = (state.usage.capacity - state.usage.withheld) / 2;
        let fits = state.turns.is_empty() && more <= half && state.fits(self.flow, more);
        if fits {
            state.add(self.flow, more);
            self.amount += more;
        }
        fits
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        self.pool.change(|state| state.remove(self.flow, self.amount));
    }
}
