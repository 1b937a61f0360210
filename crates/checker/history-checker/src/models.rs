//! Checks the workloads `registers`, `locks` and `elections`, by searching for a linearizable order of their
//! operations. The models do not use the revisions in response headers.
//!
//! The state of a model is four numbers. Each operation is compiled to a [`Call`]: a few [`Step`]s that test
//! or set those numbers.
//!
//! | workload | operations |
//! |---|---|
//! | registers | `:read`, `:write` (nil deletes), `:cas [old new]`; optionally with versions, which count the writes |
//! | locks | `:acquire` returns a token, `:write [token value]`, `:release token`, `:read` |
//! | elections | like locks, with `:campaign value` and `:resign` to acquire and release; also `:proclaim [token value]`, `:leader` |
//!
//! A *holder* is the client that has the lock or leads the election, and a token is its fencing token. A
//! holder's lease can expire at any time, so the refusal of a write with a token is never a violation.

mod explain;

use std::collections::{HashMap, HashSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use linearizability::search::{Model, SearchError, Span, search};

use crate::Workload;
use crate::edn::Value;
use crate::findings::{Findings, MAX_STEPS};
use crate::history::{Operation, Outcome};

type State = [i64; 4];

/// Represents nil in a slot of the state.
const NIL: i64 = i64::MIN;
/// The slot of [`State`] with the value of the register, or of the key that the holder writes.
const VALUE: usize = 0;
/// The slot with the latest holder's token.
const TOKEN: usize = 1;
/// The slot with a register's version. Registers have no token, so the two share a slot.
const VERSION: usize = 1;
/// The slot that is nil until the latest holder releases its token.
const RELEASED: usize = 2;
/// The slot with the value that an election's leader has last proclaimed.
const PROCLAIMED: usize = 3;

/// The search for an order gives up after [`MAX_STEPS`] search steps plus this many for each call, so that a
/// long but easy history does not reach the limit.
const STEPS_PER_CALL: usize = 50;
/// If no order was found, at most this many calls are examined for a *short proof*: a few operations that
/// show the violation by themselves. Each examination reads the whole history.
const MAX_SUSPECTS: usize = 2_000;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Step {
    /// Requires that a slot has this value.
    Expect(usize, i64),
    Set(usize, i64),
    /// Starts a new holder, whose token must exceed the previous one. The token is `None` if the client never
    /// learned it.
    Acquire(Option<i64>),
    Release(i64),
    /// Adds the first field, 1 for a write and 0 for a read, to the register's version. The sum must equal
    /// the second field, which is the version in the response, if that is known.
    Count(i64, Option<i64>),
}

struct Call<'a> {
    operation: &'a Operation<'a>,
    steps: Vec<Step>,
}

impl Call<'_> {
    /// The register's version after this call, if the response shows it.
    fn version(&self) -> Option<i64> {
        self.operation.split_version()?.2
    }

    /// The slots that this call sets, each with its value.
    fn written(&self) -> impl Iterator<Item = (usize, i64)> {
        self.steps.iter().filter_map(|step| match *step {
            Step::Set(slot, value) => Some((slot, value)),
            _ => None,
        })
    }

    /// The slots that this call requires to have a value, each with that value.
    fn observed(&self) -> impl Iterator<Item = (usize, i64)> {
        self.steps.iter().filter_map(|step| match *step {
            Step::Expect(slot, value) => Some((slot, value)),
            _ => None,
        })
    }
}

/// Checks one round of a workload. Returns `None` if an operation is malformed.
pub(crate) fn check(workload: Workload, operations: &[Operation<'_>], findings: &mut Findings) -> Option<()> {
    // `:observe` operations are checked by the module `observers`.
    let relevant = operations
        .iter()
        .filter(|operation| operation.outcome != Outcome::Failed && operation.function != "observe");
    let mut calls: Vec<Call<'_>> =
        relevant.map(|operation| compile(workload, operation)).collect::<Option<_>>()?;
    // A write with an unknown outcome is dropped if no operation observed its value: it explains nothing, but
    // doubles the search. Writes to a versioned register stay, because the version counts them all.
    let observed: HashSet<_> = calls.iter().flat_map(Call::observed).collect();
    calls.retain(|call| {
        call.operation.is_ok()
            || (call.operation.has_version() && call.operation.is_write())
            || call.written().any(|value| observed.contains(&value))
    });
    let acknowledged_versions =
        calls.iter().filter(|call| call.operation.is_write()).filter_map(Call::version).collect();
    let highest_version = calls.iter().filter_map(Call::version).max().unwrap_or(0);
    let Err(error) = search(
        &Calls { all: &calls, acknowledged_versions, highest_version },
        MAX_STEPS + STEPS_PER_CALL * calls.len(),
    ) else {
        return Some(());
    };
    let explain = match workload {
        Workload::Registers => explain::stale_value,
        _ => explain::stale_token,
    };
    let proofs = [explain, explain::stale_version, explain::two_values];
    // The search for a short proof begins at the first successful call at which the search for an order got
    // stuck.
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

/// Translates an operation into steps. Returns `None` if it is malformed.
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
            let slot = if function == "write" { VALUE } else { PROCLAIMED };
            vec![Expect(TOKEN, token), Expect(RELEASED, NIL), Set(slot, value)]
        }
        _ => return None,
    };
    steps.extend(operation.has_version().then(|| Step::Count(operation.is_write().into(), version)));
    Some(Call { operation, steps })
}

/// Converts a scalar to its number in the state. Strings and keywords are represented by their hashes.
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
    /// The versions that acknowledged writes created. A write with an unknown outcome cannot have created any
    /// of these.
    acknowledged_versions: HashSet<i64>,
    /// The highest version in any response. The search places no write with an unknown outcome above this
    /// version, since no response depends on such a write.
    highest_version: i64,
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
            // `revision` only sets the order in which calls are tried. Reads come first, since placing a read
            // that fits is never wrong. Writes follow in the order of their responses, in which they mostly
            // take effect.
            revision: operation.is_ok().then(|| if operation.is_write() { operation.line as i64 } else { 0 }),
            // Calls with the same steps have the same effect, and so share an equivalence class.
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
                Step::Expect(slot, value) if state[slot] != value => return vec![],
                Step::Acquire(Some(token)) if token <= state[TOKEN] => return vec![],
                Step::Set(slot, value) => state[slot] = value,
                Step::Acquire(token) => {
                    state[TOKEN] = token.unwrap_or(state[TOKEN].saturating_add(1));
                    state[RELEASED] = NIL;
                }
                Step::Release(token) if token == state[TOKEN] => state[RELEASED] = token,
                Step::Count(writes, known) => {
                    let version = state[VERSION].max(0) + writes;
                    // A write with an unknown outcome can only have created a version that no acknowledged
                    // write has.
                    let is_gap =
                        version <= self.highest_version && !self.acknowledged_versions.contains(&version);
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

    /// These models have no revision, so it is always 0.
    fn split(state: &State) -> (State, i64) {
        (*state, 0)
    }
}
