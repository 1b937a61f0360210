//! Checks whether the responses that clients got are linearizable.
//!
//! # Problem
//! Clients send requests concurrently to several members, and some requests never get a response. Each
//! response may look right by itself. The history is linearizable if the requests have an order in which a
//! single copy of the data gives the same responses. In that order, a *completed* request, which is one with
//! a response, takes effect between its start and its response. Any other request takes effect at some time
//! after its start, or never.
//!
//! # Idea
//! The search is that of Wing and Gong, with Lowe's cache of visited states: pick any request that no
//! remaining completed request precedes, check that the data allows its response, continue from there, and
//! backtrack if no request fits. Three things keep the search short:
//!
//! - Requests on keys that no transaction or range connects are searched separately, each group as one
//!   *part*.
//! - Every response has a revision. The revisions order the requests of different parts, and most requests
//!   within a part. If that order contradicts the times of the requests, the result is
//!   [`Violation::Backwards`].
//! - Values are unique, if the caller ensures that. So if any client has seen a value, its write took effect,
//!   at the revision that was seen with it, even if its client got no response.
//!
//! # How to use it
//! ```
//! use linearizability::{Body, History, Request, Response};
//! let mut history = History::default();
//! let put = history.begin(10, Request::Put { key: b"k".into(), value: b"v1".into(), lease: 0 });
//! let get = history.begin(12, Request::Range { key: b"k".into(), end: None });
//! history.finish(put, 15, Response { revision: 2, body: Body::Put { previous: None } });
//! history.finish(get, 20, Response { revision: 1, body: Body::Range(vec![]) });
//! history.check(1_000_000).expect("the read may come before the write, for they overlap");
//! ```
//! All times are of one clock, in any unit. A request that is not finished has an unknown outcome;
//! [`History::fail`] is for requests that certainly had no effect. A change by the cluster itself, such as
//! the deletion of a key whose lease has expired, is recorded as a request with an unknown outcome.
//! Serializable reads do not belong in a history.
//!
//! [`search`] also accepts other models than etcd's keys. This crate has no dependencies, so it shares no
//! code with the store.

mod display;
mod model;
pub mod search;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;

use search::SearchError;

/// A request of a client. A range is `key..end`; without `end` it is that one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Reads keys.
    Range {
        /// The first key.
        key: Vec<u8>,
        /// The key after the last.
        end: Option<Vec<u8>>,
    },
    /// Writes one key.
    Put {
        /// The key.
        key: Vec<u8>,
        /// The value, which should be unique in the history.
        value: Vec<u8>,
        /// The lease to attach to, or 0.
        lease: i64,
    },
    /// Deletes keys.
    Delete {
        /// The first key.
        key: Vec<u8>,
        /// The key after the last.
        end: Option<Vec<u8>>,
    },
    /// Executes one of two lists atomically.
    Txn {
        /// All must hold for `success`.
        compare: Vec<Compare>,
        /// The requests to execute if all comparisons hold.
        success: Vec<Request>,
        /// The requests to execute otherwise.
        failure: Vec<Request>,
    },
}

/// A condition of a transaction. An absent key has version and revisions 0, and every comparison of its value
/// is false.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    /// The key.
    pub key: Vec<u8>,
    /// The compared property.
    pub target: Target,
    /// The comparison.
    pub order: Order,
}

/// The compared property of a key. Each variant holds the right-hand operand of the comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// The key's number of changes since it was created.
    Version(i64),
    /// The revision at which the key was created.
    CreateRevision(i64),
    /// The revision at which the key was last changed.
    ModRevision(i64),
    /// The key's value. With orders other than [`Order::Equal`] and [`Order::NotEqual`], either result is
    /// accepted.
    Value(Vec<u8>),
}

/// A comparison, with the key's property on the left.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[allow(missing_docs)]
pub enum Order {
    Equal,
    NotEqual,
    Less,
    Greater,
}

/// The response to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The revision in the response's header.
    pub revision: i64,
    /// The contents of the response.
    pub body: Body,
}

/// The contents of a response. Each variant belongs to the [`Request`] of the same name.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Body {
    /// All keys in the range, in order.
    Range(Vec<KeyValue>),
    /// The previous value: `None` if it was not requested, `Some(None)` if there was none.
    Put { previous: Option<Option<KeyValue>> },
    /// The number of deleted keys, and their values if those were requested.
    Delete { deleted: i64, previous: Option<Vec<KeyValue>> },
    /// The result of the comparison, and the responses of the executed list.
    Txn { succeeded: bool, bodies: Vec<Body> },
}

/// A key as a client saw it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct KeyValue {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    pub create_revision: i64,
    pub mod_revision: i64,
    pub version: i64,
    pub lease: i64,
}

/// Names a request of a [`History`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RequestId(usize);

/// The outcome of a request, as its client knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Outcome {
    Unknown,
    Failed,
    Completed { at: u64, response: Response },
}

#[derive(Clone, Debug)]
struct Operation {
    begun: u64,
    request: Request,
    outcome: Outcome,
}

/// The requests and responses of all clients.
#[derive(Clone, Debug, Default)]
pub struct History {
    operations: Vec<Operation>,
    /// Revisions at which values were seen, by key and value.
    seen: HashMap<(Vec<u8>, Vec<u8>), i64>,
    /// The keys that changed at each revision, if the caller has recorded all changes.
    all: Option<BTreeMap<i64, BTreeSet<Vec<u8>>>>,
}

/// Statistics of a successful check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Figures {
    /// The number of requests with a response.
    pub completed: usize,
    /// Requests with unknown outcome.
    pub unknown: usize,
    /// Parts that were searched separately.
    pub parts: usize,
    /// Steps of the search.
    pub steps: usize,
}

/// Why a history is not linearizable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Violation {
    /// The later of two requests got the lower revision, or a write got a revision that was not new.
    Backwards {
        /// The request that completed first.
        earlier: String,
        /// The request whose revision contradicts that of `earlier`.
        later: String,
    },
    /// No order of the requests explains the responses.
    NoOrder {
        /// The longest order that explains all responses in it.
        done: Vec<String>,
        /// The requests that could have come next. The data allows none of their responses.
        stuck: Vec<String>,
    },
    /// The search reached its limit, so nothing is known.
    Undecided {
        /// The number of steps.
        steps: usize,
    },
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Violation::Backwards { earlier, later } => {
                write!(f, "revisions contradict time:\n  first {earlier}\n  then  {later}")
            }
            Violation::NoOrder { done, stuck } => {
                let omitted = done.len().saturating_sub(30);
                writeln!(f, "no order explains the answers. This one comes furthest ({} before):", omitted)?;
                done[omitted..].iter().try_for_each(|line| writeln!(f, "  {line}"))?;
                writeln!(f, "and then none of these could have come next:")?;
                stuck.iter().try_for_each(|line| writeln!(f, "  {line}"))
            }
            Violation::Undecided { steps } => write!(f, "undecided after {steps} steps"),
        }
    }
}

impl std::error::Error for Violation {}

impl History {
    /// Records that a client has sent a request.
    pub fn begin(&mut self, at: u64, request: Request) -> RequestId {
        self.operations.push(Operation { begun: at, request, outcome: Outcome::Unknown });
        RequestId(self.operations.len() - 1)
    }

    /// Records the response to a request.
    pub fn finish(&mut self, id: RequestId, at: u64, response: Response) {
        let mut values = Vec::new();
        collect_seen(&response.body, &mut values);
        for seen in values {
            self.record_seen(&seen.key, &seen.value, seen.mod_revision);
        }
        self.operations[id.0].outcome = Outcome::Completed { at, response };
    }

    /// Records that a request had no effect and never will.
    pub fn fail(&mut self, id: RequestId) {
        self.operations[id.0].outcome = Outcome::Failed;
    }

    /// Records that a client, for example a watcher, saw this value, which was written at `mod_revision`.
    pub fn record_seen(&mut self, key: &[u8], value: &[u8], mod_revision: i64) {
        self.seen.insert((key.to_vec(), value.to_vec()), mod_revision);
    }

    /// Records which keys changed at which revision. The caller guarantees that there were no other changes,
    /// which makes the search shorter.
    pub fn record_changes(&mut self, changes: impl IntoIterator<Item = (i64, Vec<u8>)>) {
        let all = self.all.get_or_insert_default();
        for (revision, key) in changes {
            all.entry(revision).or_default().insert(key);
        }
    }

    /// The number of requests.
    pub fn len(&self) -> usize {
        self.operations.len()
    }

    /// Whether the history has no requests.
    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    /// Searches for a linearizable order of all requests, in at most `max_steps` steps for each part.
    ///
    /// # Errors
    /// Fails if there is no such order, or if the search reaches its limit.
    pub fn check(&self, max_steps: usize) -> Result<Figures, Violation> {
        self.check_revisions()?;
        let describe = |all: Vec<usize>| all.into_iter().map(|id| self.describe(RequestId(id))).collect();
        self.find_order(max_steps).map_err(|error| match error {
            SearchError::OutOfSteps(steps) => Violation::Undecided { steps },
            SearchError::NoOrder { done, next } => {
                Violation::NoOrder { done: describe(done), stuck: describe(next) }
            }
        })
    }

    /// The search of [`History::check`], without comparing the revisions of requests that share no key.
    ///
    /// # Errors
    /// As [`History::check`]. Requests are numbered from 0, in the order of [`History::begin`].
    pub fn find_order(&self, max_steps: usize) -> Result<Figures, SearchError> {
        let mut figures = Figures {
            completed: self
                .operations
                .iter()
                .filter(|operation| matches!(operation.outcome, Outcome::Completed { .. }))
                .count(),
            unknown: self.operations.iter().filter(|operation| operation.outcome == Outcome::Unknown).count(),
            ..Figures::default()
        };
        for part in model::parts(self) {
            figures.parts += 1;
            figures.steps += search::search(&part, max_steps)?;
        }
        Ok(figures)
    }

    /// Checks that a request which begins after the response to another does not get a lower revision, and
    /// that each write gets a new one.
    fn check_revisions(&self) -> Result<(), Violation> {
        let completion = |id: usize| match &self.operations[id].outcome {
            Outcome::Completed { at, response } => Some((*at, response)),
            _ => None,
        };
        let mut by_end: Vec<usize> =
            (0..self.operations.len()).filter(|&id| completion(id).is_some()).collect();
        let mut by_begin = by_end.clone();
        by_end.sort_by_key(|&id| completion(id).map(|(at, _)| at));
        by_begin.sort_by_key(|&id| self.operations[id].begun);
        let mut ended = by_end.into_iter().peekable();
        // The highest revision among the requests that ended before request `id` began, and the request that
        // got it.
        let mut highest: Option<(i64, usize)> = None;
        // For each revision, the request that wrote it.
        let mut written: HashMap<i64, usize> = HashMap::new();
        for id in by_begin {
            while let Some(before) = ended
                .next_if(|&other| completion(other).is_some_and(|(at, _)| at < self.operations[id].begun))
            {
                if let Some((_, response)) = completion(before)
                    && highest.is_none_or(|(revision, _)| response.revision > revision)
                {
                    highest = Some((response.revision, before));
                }
            }
            let Some((_, response)) = completion(id) else { continue };
            let writes = wrote(&response.body);
            let contradicts = |earlier: usize| Violation::Backwards {
                earlier: self.describe(RequestId(earlier)),
                later: self.describe(RequestId(id)),
            };
            if let Some((revision, earlier)) = highest
                && (response.revision < revision || writes && response.revision == revision)
            {
                return Err(contradicts(earlier));
            }
            if writes && let Some(earlier) = written.insert(response.revision, id) {
                return Err(contradicts(earlier));
            }
        }
        Ok(())
    }

    fn describe(&self, id: RequestId) -> String {
        let Operation { begun, request, outcome } = &self.operations[id.0];
        match outcome {
            Outcome::Completed { at, response } => {
                let Response { revision, body } = response;
                format!("#{} {begun}..{at}: {request} -> {body} at {revision}", id.0)
            }
            Outcome::Unknown => format!("#{} {begun}..: {request} -> unknown", id.0),
            Outcome::Failed => format!("#{} {begun}: {request} -> failed", id.0),
        }
    }
}

/// Whether the response shows that the request changed something.
fn wrote(body: &Body) -> bool {
    match body {
        Body::Range(_) => false,
        Body::Put { .. } => true,
        Body::Delete { deleted, .. } => *deleted > 0,
        Body::Txn { bodies, .. } => bodies.iter().any(wrote),
    }
}

/// Appends to `into` all key-value pairs that a response contains.
fn collect_seen<'a>(body: &'a Body, into: &mut Vec<&'a KeyValue>) {
    match body {
        Body::Range(all) | Body::Delete { previous: Some(all), .. } => into.extend(all),
        Body::Put { previous: Some(Some(previous)) } => into.push(previous),
        Body::Put { .. } | Body::Delete { .. } => {}
        Body::Txn { bodies, .. } => bodies.iter().for_each(|body| collect_seen(body, into)),
    }
}

#[cfg(test)]
mod tests;
