//! The search for an order of requests.

use std::collections::{HashMap, HashSet};

use super::RequestId;
use super::model::{Call, Cell, Part, State};

/// Why no order was found.
pub(super) enum SearchError {
    OutOfSteps(usize),
    NoOrder { done: Vec<RequestId>, next: Vec<RequestId> },
}

/// One decision of the search: the next call, and the alternatives.
struct Choice {
    /// The chosen call; none at the beginning.
    taken: Option<usize>,
    state: State,
    /// Possible next calls that were not tried yet, the best one last.
    rest: Vec<(usize, State)>,
}

struct Search<'a> {
    part: &'a Part,
    /// Calls with an answer, and those without one, each in the order of their beginning.
    answered: Vec<usize>,
    unknown: Vec<usize>,
    placed: Vec<bool>,
    /// All of `answered` before this index are placed.
    first: usize,
    /// Visited states: the set of placed calls with an answer, as a sum of random marks, and the keys. For each, how it was
    /// reached.
    tried: HashMap<(u128, Vec<Option<Cell>>), Vec<Tried>>,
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
    fn covers(&self, part: &Part, floor: i64, unknown_placed: &[u64]) -> bool {
        part.allows_as_much(self.floor, floor)
            && self.unknown_placed.iter().zip(unknown_placed).all(|(mine, theirs)| mine & !theirs == 0)
    }
}

/// Finds an order in at most `max_steps` steps. Returns the number of steps.
pub(super) fn search(part: &Part, max_steps: usize) -> Result<usize, SearchError> {
    let sorted = |answered: bool| {
        let calls = 0..part.calls.len();
        let mut list: Vec<usize> = calls.filter(|&i| part.calls[i].ended.is_some() == answered).collect();
        list.sort_by_key(|&i| part.calls[i].begun);
        list
    };
    let mut search = Search {
        part,
        answered: sorted(true),
        unknown: sorted(false),
        placed: vec![false; part.calls.len()],
        first: 0,
        tried: HashMap::new(),
        marks: 0,
        unknown_placed: Vec::new(),
    };
    search.unknown_placed = vec![0; search.unknown.len().div_ceil(64)];
    let mut steps = 0;
    let start = part.start();
    let rest = search.next(&start, &mut steps);
    let mut path = vec![Choice { taken: None, state: start, rest }];
    let (mut furthest, mut stuck_at) = (Vec::new(), Vec::new());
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
            path.push(Choice { taken: Some(call), state, rest });
            if path.len() > furthest.len() + 1 {
                furthest = path.iter().filter_map(|choice| choice.taken).collect();
                stuck_at = search.candidates();
            }
            continue;
        }
        if let Some(choice) = path.pop() {
            drop(choice.state);
            choice.taken.iter().for_each(|&call| search.remove(call));
        }
    }
    let names = |list: Vec<usize>| list.into_iter().map(|i| part.calls[i].id).collect();
    Err(SearchError::NoOrder { done: names(furthest), next: names(stuck_at) })
}

impl Search<'_> {
    fn is_done(&self) -> bool {
        self.first == self.answered.len()
    }

    /// Calls that may come next: those that are not placed, and that no unplaced answered call precedes. Calls with known
    /// revisions come first, in the order of these, since that is nearly always the right one.
    fn candidates(&self) -> Vec<usize> {
        let mut limit = u64::MAX;
        let mut list = Vec::new();
        let call = |i: usize| &self.part.calls[i];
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
            let Call { revision, ended, .. } = call(i);
            (revision.is_none(), *revision, ended.is_none(), i)
        });
        list
    }

    /// The possible next calls with the states after them, the most likely one last.
    fn next(&mut self, state: &State, steps: &mut usize) -> Vec<(usize, State)> {
        let mut list = Vec::new();
        for i in self.candidates() {
            *steps += 1;
            list.extend(self.part.step(state, &self.part.calls[i]).into_iter().map(|next| (i, next)));
        }
        list.reverse();
        list
    }

    /// True if this state was not visited before, or not under conditions that allow as much.
    fn is_new(&mut self, state: &State) -> bool {
        let tried = self.tried.entry((self.marks, state.cells.clone())).or_default();
        if tried.iter().any(|tried| tried.covers(self.part, state.floor, &self.unknown_placed)) {
            return false;
        }
        tried.push(Tried { floor: state.floor, unknown_placed: self.unknown_placed.clone() });
        true
    }

    /// The word and the bit of a call without an answer.
    fn bit(&self, call: usize) -> Option<(usize, u64)> {
        let begun = |i: usize| (self.part.calls[i].begun, i);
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
        if let Ok(at) = self
            .answered
            .binary_search_by_key(&(self.part.calls[call].begun, call), |&i| (self.part.calls[i].begun, i))
        {
            self.first = self.first.min(at);
        }
    }
}

/// A random number for each call. Different sets of calls have different sums, except with negligible probability.
fn mark(call: usize) -> u128 {
    let mut random = crate::Random::new(call as u64);
    u128::from(random.next_u64()) << 64 | u128::from(random.next_u64())
}
