//! Registers, locks and elections, as models for the search. They use no revisions from headers.
//!
//! Each operation is a few [`Step`]s on four numbers.
//!
//! | workload | operations |
//! |---|---|
//! | registers | `:read`, `:write` (nil deletes), `:cas [old new]`; optionally with versions, which count the writes |
//! | locks | `:acquire` returns a token, `:write [token value]`, `:release token`, `:read` |
//! | elections | the same with `:campaign value` and `:resign`, and `:proclaim [token value]`, `:leader` |
//!
//! A lease can expire at any time, so a refused write under a token is always right.

mod explain;

use std::collections::{HashMap, HashSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use linearizability::search::{Model, SearchError, Span, search};

use crate::Workload;
use crate::edn::Value;
use crate::findings::{Findings, MAX_STEPS};
use crate::history::{Operation, Outcome};

type State = [i64; 4];

const NIL: i64 = i64::MIN;
/// The places in the state of a register, a lock or an election.
const VALUE: usize = 0;
const TOKEN: usize = 1;
const VERSION: usize = 1;
const RELEASED: usize = 2;
const PROCLAIMED: usize = 3;

/// What each call adds to the limit of the search, so that length alone does not exhaust it.
const STEPS_PER_CALL: usize = 50;
/// A short proof is sought for so many calls. Each attempt reads the whole history.
const MAX_SUSPECTS: usize = 2_000;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Step {
    Expect(usize, i64),
    Set(usize, i64),
    /// Each holder has a larger token than the last, even if it never learned it.
    Acquire(Option<i64>),
    Release(i64),
    /// Adds the number of writes to the version, and compares the sum if that is known.
    Count(i64, Option<i64>),
}

struct Call<'a> {
    operation: &'a Operation<'a>,
    steps: Vec<Step>,
}

impl Call<'_> {
    fn version(&self) -> Option<i64> {
        self.operation.split_version()?.2
    }

    fn written(&self) -> impl Iterator<Item = (usize, i64)> {
        self.steps.iter().filter_map(|step| match *step {
            Step::Set(place, value) => Some((place, value)),
            _ => None,
        })
    }

    fn observed(&self) -> impl Iterator<Item = (usize, i64)> {
        self.steps.iter().filter_map(|step| match *step {
            Step::Expect(place, value) => Some((place, value)),
            _ => None,
        })
    }
}

/// Returns `None` if an operation is malformed.
pub(crate) fn check(workload: Workload, operations: &[Operation<'_>], findings: &mut Findings) -> Option<()> {
    let relevant =
        operations.iter().filter(|one| one.outcome != Outcome::Failed && one.function != "observe");
    let mut calls: Vec<Call<'_>> = relevant.map(|one| compile(workload, one)).collect::<Option<_>>()?;
    // A write with an unknown outcome that no operation observed explains nothing, but doubles the search. A version observes all.
    let observed: HashSet<_> = calls.iter().flat_map(Call::observed).collect();
    calls.retain(|call| {
        call.operation.is_ok()
            || (call.operation.has_version() && call.operation.is_write())
            || call.written().any(|value| observed.contains(&value))
    });
    let taken = calls.iter().filter(|call| call.operation.is_write()).filter_map(Call::version).collect();
    let last = calls.iter().filter_map(Call::version).max().unwrap_or(0);
    let Err(error) = search(&Calls { all: &calls, taken, last }, MAX_STEPS + STEPS_PER_CALL * calls.len())
    else {
        return Some(());
    };
    let explain = match workload {
        Workload::Registers => explain::stale_value,
        _ => explain::stale_token,
    };
    let proofs = [explain, explain::stale_version, explain::two_values];
    let first = match &error {
        SearchError::NoOrder { next, .. } => {
            next.iter().copied().filter(|&at| calls[at].operation.is_ok()).min()
        }
        SearchError::OutOfSteps(_) => None,
    };
    let suspects = calls[first.unwrap_or(0)..].iter().filter(|call| call.operation.is_ok());
    match suspects.take(MAX_SUSPECTS).find_map(|call| proofs.iter().find_map(|proof| proof(call, &calls))) {
        Some((rule, reason, witnesses)) => findings.add(rule, reason, witnesses),
        None => findings.add_search(error, &calls.iter().map(|call| call.operation).collect::<Vec<_>>()),
    }
    Some(())
}

fn compile<'a>(workload: Workload, operation: &'a Operation<'a>) -> Option<Call<'a>> {
    use Step::{Acquire, Expect, Release, Set};
    let (input, output, version) = operation.split_version()?;
    let token = output.int().filter(|_| operation.is_ok());
    let mut steps = match (workload, operation.function) {
        (_, "read" | "leader") if !operation.is_ok() => vec![],
        (_, "read") => vec![Expect(VALUE, number(output)?)],
        (Workload::Registers, "write") => vec![Set(VALUE, number(input)?)],
        (Workload::Registers, "cas") => {
            let [old, new] = input.list()? else { return None };
            vec![Expect(VALUE, number(old)?), Set(VALUE, number(new)?)]
        }
        (Workload::Registers, _) => return None,
        (_, "acquire" | "campaign") => vec![Acquire(token), Set(PROCLAIMED, number(input)?)],
        (_, "release" | "resign") => vec![Release(input.int()?)],
        (_, "leader") => vec![Expect(RELEASED, NIL), Expect(PROCLAIMED, number(output)?)],
        (_, function @ ("write" | "proclaim")) => {
            let [token, value] = input.tuple()?;
            let place = if function == "write" { VALUE } else { PROCLAIMED };
            vec![Expect(TOKEN, token), Expect(RELEASED, NIL), Set(place, value)]
        }
        _ => return None,
    };
    steps.extend(operation.has_version().then(|| Step::Count(operation.is_write().into(), version)));
    Some(Call { operation, steps })
}

/// A value in the state. Strings and keywords are represented by their hashes.
fn number(value: &Value<'_>) -> Option<i64> {
    match *value {
        Value::Nil => Some(NIL),
        Value::Int(number) if number != NIL => Some(number),
        _ => {
            let mut hasher = DefaultHasher::new();
            value.hash(&mut hasher);
            value.is_scalar().then(|| hasher.finish().cast_signed())
        }
    }
}

struct Calls<'a> {
    all: &'a [Call<'a>],
    /// The versions of acknowledged writes, and the last version that was seen. Other writes matter only in the gaps.
    taken: HashSet<i64>,
    last: i64,
}

impl Model for Calls<'_> {
    type State = State;
    type Data = State;

    fn spans(&self) -> Vec<Span> {
        let mut effects = HashMap::new();
        let spans = self.all.iter().enumerate().map(|(id, Call { operation, steps })| Span {
            id,
            begun: operation.begun,
            ended: operation.is_ok().then_some(operation.ended),
            // A read that fits is never a wrong choice. Writes mostly take effect in the order of their responses.
            revision: operation.is_ok().then(|| if operation.is_write() { operation.line as i64 } else { 0 }),
            equivalent: *effects.entry(steps).or_insert(id),
        });
        spans.collect()
    }

    fn start(&self) -> State {
        [NIL; 4]
    }

    fn step(&self, state: &State, call: usize) -> Vec<State> {
        let mut state = *state;
        for step in &self.all[call].steps {
            match *step {
                Step::Expect(place, value) if state[place] != value => return vec![],
                Step::Acquire(Some(token)) if token <= state[TOKEN] => return vec![],
                Step::Set(place, value) => state[place] = value,
                Step::Acquire(token) => {
                    state[TOKEN] = token.unwrap_or(state[TOKEN].saturating_add(1));
                    state[RELEASED] = NIL;
                }
                Step::Release(token) if token == state[TOKEN] => state[RELEASED] = token,
                Step::Count(writes, known) => {
                    let version = state[VERSION].max(0) + writes;
                    let is_gap = version <= self.last && !self.taken.contains(&version);
                    if !known.map_or(is_gap, |known| known == version) {
                        return vec![];
                    }
                    state[VERSION] = version;
                }
                Step::Expect(..) | Step::Release(_) => {}
            }
        }
        vec![state]
    }

    fn split(state: &State) -> (State, i64) {
        (*state, 0)
    }
}
