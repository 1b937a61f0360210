//! The backtracking search for a linearizable order of calls, for any [`Model`].
//!
//! A *call* is one request of the history, and is *placed* once it is in the order that the search is
//! building. The *floor* of a state is its revision, below which no later call can be.

use std::collections::{HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher as _};

/// The calls of a history, and their effect on a single copy of the data.
pub trait Model {
    /// The state of the data after some calls.
    type State;
    /// A state without its revision. The cache of visited states uses it as a key.
    type Data: Hash + Eq;

    /// The time span of each call.
    fn spans(&self) -> Vec<Span>;

    /// The state before the first call.
    fn start(&self) -> Self::State;

    /// The possible states after the call with this index in `spans`. The result is empty if `state` does not
    /// allow the call's response.
    fn step(&self, state: &Self::State, call: usize) -> Vec<Self::State>;

    /// The data and the revision of a state.
    fn split(state: &Self::State) -> (Self::Data, i64);

    /// Compares two states that have the same data, and the revisions `floor` and `other`. True if the state
    /// at `floor` allows every call that the state at `other` allows.
    fn allows_as_much(&self, floor: i64, other: i64) -> bool {
        floor == other
    }
}

/// When a call may have taken effect.
#[derive(Clone, Copy, Debug)]
pub struct Span {
    /// The number by which a [`SearchError`] refers to this call.
    pub id: usize,
    /// When the request was sent.
    pub begun: u64,
    /// When the response arrived, or `None` if the outcome is unknown.
    pub ended: Option<u64>,
    /// A hint for the order: among the calls that may come next, those with a lower revision are tried first.
    pub revision: Option<i64>,
    /// The equivalence class of a call without a response. Calls of the same class have the same effect.
    pub equivalent: usize,
}

/// Why no order was found.
#[derive(Debug)]
pub enum SearchError {
    /// The search reached its limit after so many steps.
    OutOfSteps(usize),
    /// No order explains all responses.
    NoOrder {
        /// The longest order that explains all responses in it.
        done: Vec<usize>,
        /// The calls that could have come next.
        next: Vec<usize>,
    },
}

/// One decision of the search: the next call, and the alternatives.
struct Choice<S> {
    /// The chosen call; none at the beginning.
    chosen: Option<usize>,
    /// Possible next calls that were not tried yet, the best one last.
    untried: Vec<(usize, S)>,
}

struct Search<'a, M: Model> {
    model: &'a M,
    calls: &'a [Span],
    /// The calls with a response, sorted by their start time.
    completed: Vec<usize>,
    /// The calls without a response, sorted by their start time.
    unknown: Vec<usize>,
    placed: Vec<bool>,
    /// All calls in `completed` before this index are placed.
    first_unplaced: usize,
    /// The cache of visited states. Its key is a value of `marks` and the data. Its value lists the ways in
    /// which that state was reached.
    visits: HashMap<(u128, M::Data), Vec<Visit>>,
    /// A fingerprint of the set of placed calls with a response: the XOR of the [`mark`] of each.
    marks: u128,
    /// The placed calls without a response, as a bit set over `unknown`.
    unknown_placed: Vec<u64>,
}

/// One way in which a state was reached: its revision, and the placed calls without a response. A visit
/// *covers* a later visit if the later visit cannot continue in any new way: it has placed all the calls
/// without a response that the earlier visit had placed, and its revision allows no additional call. The
/// search skips covered visits.
struct Visit {
    floor: i64,
    unknown_placed: Vec<u64>,
}

impl Visit {
    fn covers(&self, model: &impl Model, floor: i64, unknown_placed: &[u64]) -> bool {
        model.allows_as_much(self.floor, floor)
            && self.unknown_placed.iter().zip(unknown_placed).all(|(mine, theirs)| mine & !theirs == 0)
    }
}

/// Finds an order in at most `max_steps` steps. Returns the number of steps.
///
/// # Errors
/// Fails if there is no such order, or if the steps do not suffice.
pub fn search(model: &impl Model, max_steps: usize) -> Result<usize, SearchError> {
    let calls = model.spans();
    let sorted = |completed: bool| {
        let all = 0..calls.len();
        let mut list: Vec<usize> = all.filter(|&i| calls[i].ended.is_some() == completed).collect();
        list.sort_by_key(|&i| calls[i].begun);
        list
    };
    let mut search = Search {
        model,
        calls: &calls,
        completed: sorted(true),
        unknown: sorted(false),
        placed: vec![false; calls.len()],
        first_unplaced: 0,
        visits: HashMap::new(),
        marks: 0,
        unknown_placed: Vec::new(),
    };
    search.unknown_placed = vec![0; search.unknown.len().div_ceil(64)];
    let mut steps = 0;
    let start = model.start();
    let untried = search.next(&start, &mut steps);
    let mut path = vec![Choice { chosen: None, untried }];
    // `furthest` is the longest order so far, and `stuck_at` has the calls that could not follow it. Both are
    // needed only for `SearchError::NoOrder`.
    let mut furthest = Vec::new();
    let mut stuck_at = search.candidates();
    // The length of the prefix that `furthest` still shares with the path.
    let mut shared = 0;
    while let Some(top) = path.last_mut() {
        if search.is_done() {
            return Ok(steps);
        }
        if steps > max_steps {
            return Err(SearchError::OutOfSteps(steps));
        }
        if let Some((call, state)) = top.untried.pop() {
            search.place(call);
            if !search.is_new(&state) {
                search.remove(call);
                continue;
            }
            let untried = search.next(&state, &mut steps);
            path.push(Choice { chosen: Some(call), untried });
            continue;
        }
        if path.len() > furthest.len() + 1 {
            furthest.truncate(shared);
            furthest.extend(path[shared + 1..].iter().filter_map(|choice| choice.chosen));
            shared = furthest.len();
            stuck_at = search.candidates();
        }
        if let Some(choice) = path.pop() {
            choice.chosen.iter().for_each(|&call| search.remove(call));
        }
        shared = shared.min(path.len().saturating_sub(1));
    }
    let ids = |list: Vec<usize>| list.into_iter().map(|i| calls[i].id).collect();
    Err(SearchError::NoOrder { done: ids(furthest), next: ids(stuck_at) })
}

impl<M: Model> Search<'_, M> {
    fn is_done(&self) -> bool {
        self.first_unplaced == self.completed.len()
    }

    /// The calls that may come next: those that are not placed, and that no unplaced completed call precedes.
    /// Calls with known revisions come first, sorted by revision, since that is nearly always the right
    /// order.
    fn candidates(&self) -> Vec<usize> {
        // This becomes the earliest end of an unplaced completed call. A call that begins later cannot come
        // next.
        let mut limit = u64::MAX;
        let mut list = Vec::new();
        let call = |i: usize| &self.calls[i];
        for &i in self.completed[self.first_unplaced..].iter().filter(|&&i| !self.placed[i]) {
            if call(i).begun > limit {
                break;
            }
            list.push(i);
            limit = limit.min(call(i).ended.unwrap_or(u64::MAX));
        }
        list.retain(|&i| call(i).begun <= limit);
        // Of calls with the same effect, the first to begin can take the place of all others.
        let mut equivalent = HashSet::new();
        let unknown = self.unknown.iter().copied().take_while(|&i| call(i).begun <= limit);
        list.extend(unknown.filter(|&i| !self.placed[i] && equivalent.insert(call(i).equivalent)));
        list.sort_by_key(|&i| {
            let Span { revision, ended, .. } = call(i);
            (revision.is_none(), *revision, ended.is_none(), i)
        });
        list
    }

    /// The possible next calls with the states after them, the most likely one last.
    fn next(&mut self, state: &M::State, steps: &mut usize) -> Vec<(usize, M::State)> {
        let mut list = Vec::new();
        for i in self.candidates() {
            *steps += 1;
            list.extend(self.model.step(state, i).into_iter().map(|next| (i, next)));
        }
        list.reverse();
        list
    }

    /// Records a visit of this state. Returns false if an earlier visit already allowed everything that this
    /// one does.
    fn is_new(&mut self, state: &M::State) -> bool {
        let (data, floor) = M::split(state);
        let visits = self.visits.entry((self.marks, data)).or_default();
        if visits.iter().any(|visit| visit.covers(self.model, floor, &self.unknown_placed)) {
            return false;
        }
        visits.push(Visit { floor, unknown_placed: self.unknown_placed.clone() });
        true
    }

    /// The word and the bit of a call in `unknown_placed`, or `None` if the call has a response.
    fn bit(&self, call: usize) -> Option<(usize, u64)> {
        let begun = |i: usize| (self.calls[i].begun, i);
        let at = self.unknown.binary_search_by_key(&begun(call), |&i| begun(i)).ok()?;
        Some((at / 64, 1 << (at % 64)))
    }

    fn place(&mut self, call: usize) {
        self.placed[call] = true;
        match self.bit(call) {
            Some((word, bit)) => self.unknown_placed[word] |= bit,
            None => self.marks ^= mark(call),
        }
        while self.completed.get(self.first_unplaced).is_some_and(|&i| self.placed[i]) {
            self.first_unplaced += 1;
        }
    }

    fn remove(&mut self, call: usize) {
        self.placed[call] = false;
        match self.bit(call) {
            Some((word, bit)) => self.unknown_placed[word] &= !bit,
            None => self.marks ^= mark(call),
        }
        if let Ok(at) = self
            .completed
            .binary_search_by_key(&(self.calls[call].begun, call), |&i| (self.calls[i].begun, i))
        {
            self.first_unplaced = self.first_unplaced.min(at);
        }
    }
}

/// A pseudo-random number for each call. The XOR of these numbers differs between sets of calls, except with
/// negligible probability.
fn mark(call: usize) -> u128 {
    let half = |which: u8| {
        let mut hasher = DefaultHasher::new();
        (call, which).hash(&mut hasher);
        u128::from(hasher.finish())
    };
    half(0) << 64 | half(1)
}
