//! The search for an order of requests.

use std::collections::{HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher as _};

/// Some calls, and their effect on one copy of the data.
pub trait Model {
    /// The copy.
    type State;
    /// The copy without its revision.
    type Data: Hash + Eq;

    /// All calls.
    fn spans(&self) -> Vec<Span>;

    /// The state before the first call.
    fn start(&self) -> Self::State;

    /// The possible states after the call with this index in `spans`. There are none if its answer is impossible.
    fn step(&self, state: &Self::State, call: usize) -> Vec<Self::State>;

    /// The data and the revision of a state.
    fn split(state: &Self::State) -> (Self::Data, i64);

    /// True if every call that is possible at the revision `other` is possible at `floor`, with the same data.
    fn allows_as_much(&self, floor: i64, other: i64) -> bool {
        floor == other
    }
}

/// When a call may have taken effect.
#[derive(Clone, Copy, Debug)]
pub struct Span {
    /// Its name in a [`SearchError`].
    pub id: usize,
    /// When it was sent.
    pub begun: u64,
    /// When it was answered; `None` if the outcome is unknown.
    pub ended: Option<u64>,
    /// Calls are tried in this order first.
    pub revision: Option<i64>,
    /// Calls without an answer that have the same number have the same effect.
    pub equivalent: usize,
}

/// Why no order was found.
#[derive(Debug)]
pub enum SearchError {
    /// The search reached its limit after so many steps.
    OutOfSteps(usize),
    /// There is none.
    NoOrder {
        /// The longest order that explains all answers in it.
        done: Vec<usize>,
        /// The calls that could have come next.
        next: Vec<usize>,
    },
}

/// One decision of the search: the next call, and the alternatives.
struct Choice<S> {
    /// The chosen call; none at the beginning.
    taken: Option<usize>,
    /// Possible next calls that were not tried yet, the best one last.
    rest: Vec<(usize, S)>,
}

struct Search<'a, M: Model> {
    model: &'a M,
    calls: &'a [Span],
    /// Calls with an answer, and those without one, each in the order of their beginning.
    answered: Vec<usize>,
    unknown: Vec<usize>,
    placed: Vec<bool>,
    /// All of `answered` before this index are placed.
    first: usize,
    /// Visited states: the set of placed calls with an answer, as a sum of random marks, and the keys. For each, how it was
    /// reached.
    tried: HashMap<(u128, M::Data), Vec<Tried>>,
    marks: u128,
    /// The placed calls without an answer, a bit for each.
    unknown_placed: Vec<u64>,
}

/// How a state was reached: the revision, and the placed calls without an answer. If the same state is reached with more of
/// these, or at a later revision without a known change in between, nothing new is possible from it.
struct Tried {
    floor: i64,
    unknown_placed: Vec<u64>,
}

impl Tried {
    fn covers(&self, model: &impl Model, floor: i64, unknown_placed: &[u64]) -> bool {
        model.allows_as_much(self.floor, floor)
            && self.unknown_placed.iter().zip(unknown_placed).all(|(mine, theirs)| mine & !theirs == 0)
    }
}

/// Finds an order in at most `max_steps` steps. Returns the number of steps.
///
/// # Errors
/// There is none, or the steps do not suffice.
pub fn search(model: &impl Model, max_steps: usize) -> Result<usize, SearchError> {
    let calls = model.spans();
    let sorted = |answered: bool| {
        let all = 0..calls.len();
        let mut list: Vec<usize> = all.filter(|&i| calls[i].ended.is_some() == answered).collect();
        list.sort_by_key(|&i| calls[i].begun);
        list
    };
    let mut search = Search {
        model,
        calls: &calls,
        answered: sorted(true),
        unknown: sorted(false),
        placed: vec![false; calls.len()],
        first: 0,
        tried: HashMap::new(),
        marks: 0,
        unknown_placed: Vec::new(),
    };
    search.unknown_placed = vec![0; search.unknown.len().div_ceil(64)];
    let mut steps = 0;
    let start = model.start();
    let rest = search.next(&start, &mut steps);
    let mut path = vec![Choice { taken: None, rest }];
    let (mut furthest, mut stuck_at) = (Vec::new(), search.candidates());
    // So many calls of `furthest` are still on the path.
    let mut shared = 0;
    while let Some(top) = path.last_mut() {
        if search.is_done() {
            return Ok(steps);
        }
        if steps > max_steps {
            return Err(SearchError::OutOfSteps(steps));
        }
        if let Some((call, state)) = top.rest.pop() {
            search.place(call);
            if !search.is_new(&state) {
                search.remove(call);
                continue;
            }
            let rest = search.next(&state, &mut steps);
            path.push(Choice { taken: Some(call), rest });
            continue;
        }
        if path.len() > furthest.len() + 1 {
            furthest.truncate(shared);
            furthest.extend(path[shared + 1..].iter().filter_map(|choice| choice.taken));
            shared = furthest.len();
            stuck_at = search.candidates();
        }
        if let Some(choice) = path.pop() {
            choice.taken.iter().for_each(|&call| search.remove(call));
        }
        shared = shared.min(path.len().saturating_sub(1));
    }
    let names = |list: Vec<usize>| list.into_iter().map(|i| calls[i].id).collect();
    Err(SearchError::NoOrder { done: names(furthest), next: names(stuck_at) })
}

impl<M: Model> Search<'_, M> {
    fn is_done(&self) -> bool {
        self.first == self.answered.len()
    }

    /// Calls that may come next: those that are not placed, and that no unplaced answered call precedes. Calls with known
    /// revisions come first, in the order of these, since that is nearly always the right one.
    fn candidates(&self) -> Vec<usize> {
        let mut limit = u64::MAX;
        let mut list = Vec::new();
        let call = |i: usize| &self.calls[i];
        for &i in self.answered[self.first..].iter().filter(|&&i| !self.placed[i]) {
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

    /// True if this state was not visited before, or not under conditions that allow as much.
    fn is_new(&mut self, state: &M::State) -> bool {
        let (data, floor) = M::split(state);
        let tried = self.tried.entry((self.marks, data)).or_default();
        if tried.iter().any(|tried| tried.covers(self.model, floor, &self.unknown_placed)) {
            return false;
        }
        tried.push(Tried { floor, unknown_placed: self.unknown_placed.clone() });
        true
    }

    /// The word and the bit of a call without an answer.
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
        while self.answered.get(self.first).is_some_and(|&i| self.placed[i]) {
            self.first += 1;
        }
    }

    fn remove(&mut self, call: usize) {
        self.placed[call] = false;
        match self.bit(call) {
            Some((word, bit)) => self.unknown_placed[word] &= !bit,
            None => self.marks ^= mark(call),
        }
        if let Ok(at) =
            self.answered.binary_search_by_key(&(self.calls[call].begun, call), |&i| (self.calls[i].begun, i))
        {
            self.first = self.first.min(at);
        }
    }
}

/// A random number for each call. Different sets of calls have different sums, except with negligible probability.
fn mark(call: usize) -> u128 {
    let half = |which: u8| {
        let mut hasher = DefaultHasher::new();
        (call, which).hash(&mut hasher);
        u128::from(hasher.finish())
    };
    half(0) << 64 | half(1)
}
