//! The sequential model of etcd's keys, against which the search tests each request.
//!
//! [`parts`] splits a history into [`Part`]s that share no key, and compiles each request to a [`Call`]. Keys
//! and values become numbers, so that a step of the search is fast. The *floor* of a state is the highest
//! revision that it has reached: no later call can have a lower one.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;

use super::search::{Model, Span};
use super::{Body, Compare, History, KeyValue, Order, Outcome, Request, RequestId, Target};

/// The revision of a write. If the write got no response, and no client has *seen* its value in any response,
/// only a lower bound is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Revision {
    Exactly(i64),
    AtLeast(i64),
}

impl Revision {
    fn may_be(self, revision: i64) -> bool {
        match self {
            Revision::Exactly(known) => known == revision,
            Revision::AtLeast(least) => revision >= least,
        }
    }
}

/// The value and the metadata of an existing key in the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Cell {
    value: u32,
    created: Revision,
    changed: Revision,
    version: i64,
    lease: i64,
}

/// The model's copy of the keys of a part. `cells` is indexed by the key's number.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct State {
    pub(super) cells: Vec<Option<Cell>>,
    /// The highest revision so far.
    pub(super) floor: i64,
}

/// A key as a client saw it.
#[derive(Clone, Copy, Debug)]
struct Seen {
    key: u32,
    value: u32,
    created: i64,
    changed: i64,
    version: i64,
    lease: i64,
}

/// A [`Request`] with numbers for keys and values. A range is expanded to the keys in it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Op {
    Range(Vec<u32>),
    Put { key: u32, value: u32, lease: i64 },
    Delete(Vec<u32>),
    Txn { compare: Vec<Condition>, success: Vec<Op>, failure: Vec<Op> },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Condition {
    key: u32,
    order: Order,
    target: ConditionTarget,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum ConditionTarget {
    Version(i64),
    Created(i64),
    Changed(i64),
    Value(u32),
}

/// A [`Body`] with numbers for keys and values.
#[derive(Clone, Debug)]
enum ModelResponse {
    Range(Vec<Seen>),
    /// The previous value: `None` if it was not requested, and `Some(None)` if the key did not exist.
    Put(Option<Option<Seen>>),
    /// The number of deleted keys, and their values if those were requested.
    Delete(i64, Option<Vec<Seen>>),
    Txn(bool, Vec<ModelResponse>),
}

/// A request of a part.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) id: RequestId,
    pub(super) begun: u64,
    /// `None` where the outcome is unknown.
    pub(super) ended: Option<u64>,
    /// The revision of the call's response, or the revision at which its write was seen.
    pub(super) revision: Option<i64>,
    /// The equivalence class of a call without a response. Calls of the same class have the same effect.
    pub(super) equivalent: usize,
    op: Op,
    response: Option<ModelResponse>,
}

/// Requests that must be searched together, because transactions or ranges connect their keys.
#[derive(Clone, Debug)]
pub(super) struct Part {
    pub(super) calls: Vec<Call>,
    /// The number of keys in this part.
    keys: usize,
    /// The revisions at which keys of this part are known to have changed, each with a set of changed keys.
    /// These sets are complete only if `has_all_changes` is set.
    changes: BTreeMap<i64, BTreeSet<u32>>,
    /// Whether the caller has recorded all changes, so that `changes` lacks none.
    has_all_changes: bool,
    /// The revisions of all writes that got a response or were seen, in any part.
    known_revisions: Rc<BTreeSet<i64>>,
}

impl Model for Part {
    type State = State;
    type Data = Vec<Option<Cell>>;

    fn spans(&self) -> Vec<Span> {
        let span = |&Call { id, begun, ended, revision, equivalent, .. }: &Call| Span {
            id: id.0,
            begun,
            ended,
            revision,
            equivalent,
        };
        self.calls.iter().map(span).collect()
    }

    fn start(&self) -> State {
        State { cells: vec![None; self.keys], floor: 0 }
    }

    fn split(state: &State) -> (Self::Data, i64) {
        (state.cells.clone(), state.floor)
    }

    /// Whether a state with the floor `floor` allows every call that the same data allow with the floor
    /// `other`.
    fn allows_as_much(&self, floor: i64, other: i64) -> bool {
        floor <= other && !self.skips_change(floor, other + 1)
    }

    fn step(&self, state: &State, call: usize) -> Vec<State> {
        let call = &self.calls[call];
        let mut outcomes = Vec::new();
        // This is the revision that the call's writes get. If the call has no known revision, it gets the
        // earliest possible one: the next free revision, or the next recorded change if all changes are
        // known.
        let written_at = match (call.revision, &call.response) {
            (Some(revision), _) if revision < state.floor => return outcomes,
            (Some(revision), _) => Revision::Exactly(revision),
            (None, _) if !self.has_all_changes => match self.next_free_revision(state.floor) {
                Some(revision) => Revision::AtLeast(revision),
                None => return outcomes,
            },
            (None, _) => match self.changes.range(state.floor + 1..).next() {
                Some((&next, _)) => Revision::Exactly(next),
                None => return outcomes,
            },
        };
        run(state.clone(), &call.op, call.response.as_ref(), written_at, &mut |mut next, wrote| {
            match written_at {
                Revision::Exactly(revision) if wrote => {
                    // A write needs a new revision, must not jump over a known change, and must change the
                    // keys that are recorded for that revision.
                    if revision <= state.floor
                        || self.skips_change(state.floor, revision)
                        || !self.may_change(state, &next, revision)
                    {
                        return;
                    }
                    next.floor = revision;
                }
                // The response to a call that changes nothing has the current revision.
                Revision::Exactly(revision) => {
                    if call.response.is_some() {
                        if self.skips_change(state.floor, revision + 1) {
                            return;
                        }
                        next.floor = revision;
                    }
                }
                Revision::AtLeast(least) if wrote => next.floor = least,
                Revision::AtLeast(_) => {}
            }
            // A call that has no response and writes nothing has no effect, so the search can leave it out of
            // the order.
            if call.response.is_some() || wrote {
                outcomes.push(next);
            }
        });
        outcomes
    }
}

impl Part {
    /// The lowest possible revision of a write that got no response and was never seen: the first above
    /// `floor` that no known write has. Returns `None` if a known change of this part comes before that
    /// revision.
    fn next_free_revision(&self, floor: i64) -> Option<i64> {
        // An empty store has the revision 1, so the first write has 2.
        let mut revision = floor.max(1) + 1;
        while self.known_revisions.contains(&revision) {
            if self.changes.contains_key(&revision) {
                return None;
            }
            revision += 1;
        }
        Some(revision)
    }

    /// True if the keys that differ between two states are those that are recorded as changed at this
    /// revision. Always true if the record of changes is incomplete.
    fn may_change(&self, before: &State, after: &State, revision: i64) -> bool {
        if !self.has_all_changes {
            return true;
        }
        let pairs = before.cells.iter().zip(&after.cells).enumerate();
        let changed = pairs.filter(|(_, (before, after))| before != after).map(|(key, _)| key as u32);
        self.changes.get(&revision).is_some_and(|known| changed.eq(known.iter().copied()))
    }

    /// Whether this part has a known change strictly between `floor` and `revision`.
    fn skips_change(&self, floor: i64, revision: i64) -> bool {
        floor + 1 < revision && self.changes.range(floor + 1..revision).next().is_some()
    }
}

/// Runs one operation, whose writes get the revision `at`. Calls `emit` with each resulting state that agrees
/// with the response, and with whether the operation wrote something.
fn run(
    state: State,
    op: &Op,
    response: Option<&ModelResponse>,
    at: Revision,
    emit: &mut dyn FnMut(State, bool),
) {
    let mut state = state;
    let mut wrote = false;
    match (op, response) {
        (Op::Txn { compare, success, failure }, response) => {
            let (succeeded, responses) = match response {
                Some(ModelResponse::Txn(succeeded, responses)) => (Some(*succeeded), Some(responses)),
                Some(_) => return,
                None => (None, None),
            };
            let holds = all_hold(&state, compare);
            for branch in [true, false] {
                let ops = if branch { success } else { failure };
                if succeeded.is_some_and(|succeeded| succeeded != branch)
                    || holds.is_some_and(|holds| holds != branch)
                {
                    continue;
                }
                if responses.is_some_and(|responses| responses.len() != ops.len()) {
                    continue;
                }
                let response = |i: usize| responses.map(|responses| &responses[i]);
                run_all(state.clone(), ops, &response, 0, at, false, emit);
            }
        }
        (op, response) => {
            if run_simple(&mut state, op, response, at, &mut wrote) {
                emit(state, wrote);
            }
        }
    }
}

/// Runs the operations of a transaction's branch, starting at the index `from`. `wrote` is true if an earlier
/// operation has written.
fn run_all<'a>(
    state: State,
    ops: &[Op],
    response: &dyn Fn(usize) -> Option<&'a ModelResponse>,
    from: usize,
    at: Revision,
    wrote: bool,
    emit: &mut dyn FnMut(State, bool),
) {
    match ops.get(from) {
        None => emit(state, wrote),
        Some(op) => run(state, op, response(from), at, &mut |next, more| {
            run_all(next, ops, response, from + 1, at, wrote || more, emit);
        }),
    }
}

/// Runs an operation that is not a transaction. Returns false if the state does not allow its response.
fn run_simple(
    state: &mut State,
    op: &Op,
    response: Option<&ModelResponse>,
    at: Revision,
    wrote: &mut bool,
) -> bool {
    match (op, response) {
        (Op::Range(_), None) => true,
        (Op::Range(keys), Some(ModelResponse::Range(seen))) => matches(state, keys, seen),
        (Op::Put { key, value, lease }, response) => {
            match response {
                None | Some(ModelResponse::Put(None)) => {}
                Some(ModelResponse::Put(Some(previous))) => {
                    if !matches(state, &[*key], previous.as_slice()) {
                        return false;
                    }
                }
                Some(_) => return false,
            }
            let cell = &mut state.cells[*key as usize];
            let (created, version) = cell.map_or((at, 1), |cell| (cell.created, cell.version + 1));
            *cell = Some(Cell { value: *value, created, changed: at, version, lease: *lease });
            *wrote = true;
            true
        }
        (Op::Delete(keys), response) => {
            let existing = keys.iter().filter(|&&key| state.cells[key as usize].is_some()).count();
            match response {
                None => {}
                Some(ModelResponse::Delete(deleted, previous)) => {
                    if *deleted != existing as i64 {
                        return false;
                    }
                    if let Some(previous) = previous
                        && !matches(state, keys, previous)
                    {
                        return false;
                    }
                }
                Some(_) => return false,
            }
            for &key in keys {
                state.cells[key as usize] = None;
            }
            *wrote = existing > 0;
            true
        }
        _ => false,
    }
}

/// Whether a read of `keys` can return exactly `seen`. If so, the revisions in `seen` replace the lower
/// bounds in the state.
fn matches(state: &mut State, keys: &[u32], seen: &[Seen]) -> bool {
    let mut seen = seen.iter();
    for &key in keys {
        let Some(cell) = &mut state.cells[key as usize] else { continue };
        let Some(found) = seen.next() else { return false };
        let same = found.key == key
            && found.value == cell.value
            && found.version == cell.version
            && found.lease == cell.lease
            && cell.created.may_be(found.created)
            && cell.changed.may_be(found.changed);
        if !same {
            return false;
        }
        cell.created = Revision::Exactly(found.created);
        cell.changed = Revision::Exactly(found.changed);
    }
    seen.next().is_none()
}

/// Whether all conditions hold. `None` if that depends on an unknown revision, or on the order of two values,
/// which their numbers do not preserve.
fn all_hold(state: &State, compare: &[Condition]) -> Option<bool> {
    let mut certain = true;
    for condition in compare {
        match holds(state, condition) {
            Some(false) => return Some(false),
            Some(true) => {}
            None => certain = false,
        }
    }
    certain.then_some(true)
}

fn holds(state: &State, condition: &Condition) -> Option<bool> {
    let cell = state.cells[condition.key as usize];
    let known = |revision: Option<Revision>| match revision {
        None => Some(0),
        Some(Revision::Exactly(revision)) => Some(revision),
        Some(Revision::AtLeast(_)) => None,
    };
    let (left, right) = match condition.target {
        ConditionTarget::Version(right) => (cell.map_or(0, |cell| cell.version), right),
        ConditionTarget::Created(right) => (known(cell.map(|cell| cell.created))?, right),
        ConditionTarget::Changed(right) => (known(cell.map(|cell| cell.changed))?, right),
        ConditionTarget::Value(right) => {
            let same = cell.is_some_and(|cell| cell.value == right);
            return match (cell, condition.order) {
                (None, _) => Some(false),
                (_, Order::Equal) => Some(same),
                (_, Order::NotEqual) => Some(!same),
                _ => None,
            };
        }
    };
    Some(match condition.order {
        Order::Equal => left == right,
        Order::NotEqual => left != right,
        Order::Less => left < right,
        Order::Greater => left > right,
    })
}

/// Splits a history into parts that share no key.
pub(super) fn parts(history: &History) -> Vec<Part> {
    let names = all_keys(history);
    let index: HashMap<&[u8], u32> = names.iter().enumerate().map(|(i, key)| (&key[..], i as u32)).collect();
    let mut compiler = Compiler { names: &names, index, values: HashMap::new() };
    let mut groups = KeyGroups((0..names.len()).collect());
    let mut calls = Vec::new();
    for (number, operation) in history.operations.iter().enumerate() {
        let (ended, response) = match &operation.outcome {
            Outcome::Failed => continue,
            Outcome::Unknown => (None, None),
            Outcome::Completed { at, response } => (Some(*at), Some(response)),
        };
        if response.is_none() && !may_write(&operation.request) {
            continue;
        }
        let seen = seen_at(history, &operation.request);
        if response.is_none() && seen.is_none() && history.all.is_some() && !may_delete(&operation.request) {
            // `history.all` is set if the caller has recorded all changes. This write's value is not among
            // them, so the write did not happen.
            continue;
        }
        let op = compiler.op(&operation.request);
        let mut touched = BTreeSet::new();
        touches(&op, &mut touched);
        let Some(&first) = touched.first() else { continue };
        touched.iter().for_each(|&key| groups.join(first, key));
        let revision = response.map(|response| response.revision).or(seen);
        let response = response.map(|response| compiler.response(&response.body));
        let call = Call {
            id: RequestId(number),
            begun: operation.begun,
            ended,
            revision,
            equivalent: 0,
            op,
            response,
        };
        calls.push((first, call));
    }
    let mut parts: BTreeMap<usize, Vec<Call>> = BTreeMap::new();
    for (key, call) in calls {
        parts.entry(groups.root(key as usize)).or_default().push(call);
    }
    let mut changes: BTreeMap<usize, BTreeMap<i64, BTreeSet<u32>>> = BTreeMap::new();
    let mut add_change = |key: &[u8], revision: i64| {
        if let Some(&key) = compiler.index.get(key) {
            let part = changes.entry(groups.root(key as usize)).or_default();
            part.entry(revision).or_default().insert(key);
        }
    };
    history.seen.iter().for_each(|((key, _), &revision)| add_change(key, revision));
    for (&revision, keys) in history.all.iter().flatten() {
        keys.iter().for_each(|key| add_change(key, revision));
    }
    let completed_writes = parts.values().flatten().filter(|call| call.response.as_ref().is_some_and(wrote));
    let known_revisions =
        history.seen.values().copied().chain(completed_writes.filter_map(|call| call.revision));
    let known_revisions = Rc::new(known_revisions.collect::<BTreeSet<i64>>());
    let mut list = Vec::new();
    for (root, calls) in parts {
        let mut changes = changes.remove(&root).unwrap_or_default();
        for call in calls.iter().filter(|call| call.response.as_ref().is_some_and(wrote)) {
            changes.entry(call.revision.unwrap_or(0)).or_default();
        }
        let has_all_changes = history.all.is_some();
        let known_revisions = Rc::clone(&known_revisions);
        list.push(
            Part { calls, keys: names.len(), changes, has_all_changes, known_revisions }.renumber_keys(),
        );
    }
    list
}

/// Whether the response shows that the call changed something.
fn wrote(response: &ModelResponse) -> bool {
    match response {
        ModelResponse::Range(_) => false,
        ModelResponse::Put(_) => true,
        ModelResponse::Delete(deleted, _) => *deleted > 0,
        ModelResponse::Txn(_, all) => all.iter().any(wrote),
    }
}

/// Groups of keys that must be searched together (union-find).
struct KeyGroups(Vec<usize>);

impl KeyGroups {
    fn root(&mut self, key: usize) -> usize {
        let mut at = key;
        while self.0[at] != at {
            self.0[at] = self.0[self.0[at]];
            at = self.0[at];
        }
        at
    }

    fn join(&mut self, a: u32, b: u32) {
        let a = self.root(a as usize);
        let b = self.root(b as usize);
        self.0[a] = b;
    }
}

impl Part {
    /// Numbers the keys of this part from 0, and then assigns the equivalence classes of its calls.
    fn renumber_keys(mut self) -> Part {
        let mut touched = BTreeSet::new();
        self.calls.iter().for_each(|call| touches(&call.op, &mut touched));
        let numbers: HashMap<u32, u32> =
            touched.iter().enumerate().map(|(i, &key)| (key, i as u32)).collect();
        self.keys = touched.len();
        for keys in self.changes.values_mut() {
            *keys = keys.iter().filter_map(|key| numbers.get(key).copied()).collect();
        }
        for call in &mut self.calls {
            renumber_op(&mut call.op, &numbers);
            call.response.iter_mut().for_each(|response| renumber_response(response, &numbers));
        }
        self.number_equivalent();
        self
    }

    /// Assigns the same equivalence class to calls without a response that have the same effect. Values that
    /// were never seen or compared count as one value.
    fn number_equivalent(&mut self) {
        let mut known = BTreeSet::new();
        for call in &self.calls {
            compared_values(&call.op, &mut known);
            call.response.iter().for_each(|response| seen_values(response, &mut known));
        }
        let mut numbers: HashMap<(Op, Option<i64>), usize> = HashMap::new();
        for call in self.calls.iter_mut().filter(|call| call.response.is_none()) {
            if call.revision.is_none() {
                merge_unseen(&mut call.op, &known);
            }
            let next = numbers.len();
            call.equivalent = *numbers.entry((call.op.clone(), call.revision)).or_insert(next);
        }
    }
}

/// Stands for all values that were never seen.
const UNSEEN: u32 = u32::MAX;

fn compared_values(op: &Op, values: &mut BTreeSet<u32>) {
    if let Op::Txn { compare, success, failure } = op {
        values.extend(compare.iter().filter_map(|condition| match condition.target {
            ConditionTarget::Value(value) => Some(value),
            _ => None,
        }));
        success.iter().chain(failure).for_each(|op| compared_values(op, values));
    }
}

fn seen_values(response: &ModelResponse, values: &mut BTreeSet<u32>) {
    match response {
        ModelResponse::Range(all) | ModelResponse::Delete(_, Some(all)) => {
            values.extend(all.iter().map(|seen| seen.value))
        }
        ModelResponse::Put(Some(Some(previous))) => {
            values.insert(previous.value);
        }
        ModelResponse::Put(_) | ModelResponse::Delete(..) => {}
        ModelResponse::Txn(_, all) => all.iter().for_each(|response| seen_values(response, values)),
    }
}

fn merge_unseen(op: &mut Op, known: &BTreeSet<u32>) {
    match op {
        Op::Put { value, .. } if !known.contains(value) => *value = UNSEEN,
        Op::Put { .. } | Op::Range(_) | Op::Delete(_) => {}
        Op::Txn { success, failure, .. } => {
            success.iter_mut().chain(failure).for_each(|op| merge_unseen(op, known));
        }
    }
}

/// Stands for a key that is in a response, but in no request of the part. No state has this key.
const NO_KEY: u32 = u32::MAX;

fn renumber_op(op: &mut Op, numbers: &HashMap<u32, u32>) {
    match op {
        Op::Range(keys) | Op::Delete(keys) => keys.iter_mut().for_each(|key| *key = numbers[key]),
        Op::Put { key, .. } => *key = numbers[key],
        Op::Txn { compare, success, failure } => {
            compare.iter_mut().for_each(|condition| condition.key = numbers[&condition.key]);
            success.iter_mut().chain(failure).for_each(|op| renumber_op(op, numbers));
        }
    }
}

fn renumber_response(response: &mut ModelResponse, numbers: &HashMap<u32, u32>) {
    let renumber = |seen: &mut Seen| seen.key = numbers.get(&seen.key).copied().unwrap_or(NO_KEY);
    match response {
        ModelResponse::Range(all) | ModelResponse::Delete(_, Some(all)) => all.iter_mut().for_each(renumber),
        ModelResponse::Put(Some(Some(previous))) => renumber(previous),
        ModelResponse::Put(_) | ModelResponse::Delete(..) => {}
        ModelResponse::Txn(_, all) => {
            all.iter_mut().for_each(|response| renumber_response(response, numbers))
        }
    }
}

fn all_keys(history: &History) -> Vec<Vec<u8>> {
    let mut keys = BTreeSet::new();
    for operation in history.operations.iter().filter(|operation| operation.outcome != Outcome::Failed) {
        collect_keys(&operation.request, &mut keys);
        if let Outcome::Completed { response, .. } = &operation.outcome {
            let mut seen = Vec::new();
            super::collect_seen(&response.body, &mut seen);
            keys.extend(seen.into_iter().map(|seen| seen.key.clone()));
        }
    }
    keys.into_iter().collect()
}

fn collect_keys(request: &Request, keys: &mut BTreeSet<Vec<u8>>) {
    match request {
        Request::Range { key, end: None } | Request::Delete { key, end: None } | Request::Put { key, .. } => {
            keys.insert(key.clone());
        }
        Request::Range { .. } | Request::Delete { .. } => {}
        Request::Txn { compare, success, failure } => {
            keys.extend(compare.iter().map(|compare| compare.key.clone()));
            success.iter().chain(failure).for_each(|request| collect_keys(request, keys));
        }
    }
}

fn may_write(request: &Request) -> bool {
    match request {
        Request::Range { .. } => false,
        Request::Put { .. } | Request::Delete { .. } => true,
        Request::Txn { success, failure, .. } => success.iter().chain(failure).any(may_write),
    }
}

/// Whether the request may delete keys without also writing a value. No seen value then shows whether the
/// request took effect.
fn may_delete(request: &Request) -> bool {
    let puts = |list: &[Request]| list.iter().any(|request| matches!(request, Request::Put { .. }));
    match request {
        Request::Range { .. } | Request::Put { .. } => false,
        Request::Delete { .. } => true,
        Request::Txn { success, failure, .. } => {
            [success, failure].into_iter().any(|list| !puts(list) && list.iter().any(may_delete))
        }
    }
}

/// The revision at which a value of this request was seen.
fn seen_at(history: &History, request: &Request) -> Option<i64> {
    match request {
        Request::Put { key, value, .. } => history.seen.get(&(key.clone(), value.clone())).copied(),
        Request::Txn { success, failure, .. } => {
            success.iter().chain(failure).find_map(|request| seen_at(history, request))
        }
        Request::Range { .. } | Request::Delete { .. } => None,
    }
}

/// Adds to `into` the keys that an operation reads, compares or writes.
fn touches(op: &Op, into: &mut BTreeSet<u32>) {
    match op {
        Op::Range(keys) | Op::Delete(keys) => into.extend(keys),
        Op::Put { key, .. } => {
            into.insert(*key);
        }
        Op::Txn { compare, success, failure } => {
            into.extend(compare.iter().map(|condition| condition.key));
            success.iter().chain(failure).for_each(|op| touches(op, into));
        }
    }
}

/// Translates keys and values into numbers.
struct Compiler<'a> {
    names: &'a [Vec<u8>],
    index: HashMap<&'a [u8], u32>,
    values: HashMap<Vec<u8>, u32>,
}

impl Compiler<'_> {
    fn value(&mut self, value: &[u8]) -> u32 {
        let next = self.values.len() as u32;
        *self.values.entry(value.to_vec()).or_insert(next)
    }

    fn range(&self, key: &[u8], end: Option<&Vec<u8>>) -> Vec<u32> {
        let Some(end) = end else { return vec![self.index[key]] };
        let first = self.names.partition_point(|name| &name[..] < key);
        let last = self.names.partition_point(|name| name < end);
        (first as u32..last as u32).collect()
    }

    fn op(&mut self, request: &Request) -> Op {
        match request {
            Request::Range { key, end } => Op::Range(self.range(key, end.as_ref())),
            Request::Delete { key, end } => Op::Delete(self.range(key, end.as_ref())),
            Request::Put { key, value, lease } => {
                Op::Put { key: self.index[&key[..]], value: self.value(value), lease: *lease }
            }
            Request::Txn { compare, success, failure } => Op::Txn {
                compare: compare.iter().map(|compare| self.condition(compare)).collect(),
                success: success.iter().map(|request| self.op(request)).collect(),
                failure: failure.iter().map(|request| self.op(request)).collect(),
            },
        }
    }

    fn condition(&mut self, compare: &Compare) -> Condition {
        let target = match &compare.target {
            Target::Version(right) => ConditionTarget::Version(*right),
            Target::CreateRevision(right) => ConditionTarget::Created(*right),
            Target::ModRevision(right) => ConditionTarget::Changed(*right),
            Target::Value(right) => ConditionTarget::Value(self.value(right)),
        };
        Condition { key: self.index[&compare.key[..]], order: compare.order, target }
    }

    fn seen(&mut self, kv: &KeyValue) -> Seen {
        Seen {
            key: self.index[&kv.key[..]],
            value: self.value(&kv.value),
            created: kv.create_revision,
            changed: kv.mod_revision,
            version: kv.version,
            lease: kv.lease,
        }
    }

    fn response(&mut self, body: &Body) -> ModelResponse {
        match body {
            Body::Range(all) => ModelResponse::Range(all.iter().map(|kv| self.seen(kv)).collect()),
            Body::Put { previous } => ModelResponse::Put(
                previous.as_ref().map(|previous| previous.as_ref().map(|kv| self.seen(kv))),
            ),
            Body::Delete { deleted, previous } => {
                let previous = previous.as_ref();
                ModelResponse::Delete(
                    *deleted,
                    previous.map(|all| all.iter().map(|kv| self.seen(kv)).collect()),
                )
            }
            Body::Txn { succeeded, bodies } => {
                ModelResponse::Txn(*succeeded, bodies.iter().map(|body| self.response(body)).collect())
            }
        }
    }
}
