//! Checks whether the answers that clients got are linearizable.
//!
//! # Problem
//! Clients send requests at the same time to several members, and some never get an answer. Each answer may look right by
//! itself. The history is linearizable if there is an order of requests in which one copy of the data gives every answer
//! that was given, where each answered request takes effect between its beginning and its answer, and each unanswered one
//! at some time after its beginning or never.
//!
//! # Idea
//! The search is that of Wing and Gong, with Lowe's cache of visited states: take any request that no answered one precedes,
//! see if the data allows its answer, continue from there, and go back if there is none. Three things keep it short:
//!
//! - Requests on keys that no transaction or range connects are searched separately.
//! - Every answer has a revision. It gives the order between parts that are searched separately
//!   ([`Violation::Backwards`] if it contradicts time), and most of the order within a part.
//! - Values are unique, if the caller sees to it. So if anybody has seen a value, its write took effect, at the revision
//!   that was seen with it, even if its client got no answer.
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
//! All times are of one clock, in any unit. A request that is not finished has an unknown outcome; [`History::fail`] is for
//! requests that certainly had no effect. A change by the cluster itself, such as the deletion of a key whose lease has
//! expired, is recorded as a request with an unknown outcome. Serializable reads do not belong in a history.
//!
//! [`search`] also accepts other models than etcd's keys. This crate has no dependencies, so it shares no code with the store.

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
        /// Executed if they hold.
        success: Vec<Request>,
        /// Executed if they do not.
        failure: Vec<Request>,
    },
}

/// A condition of a transaction. An absent key has version and revisions 0 and compares as unequal to
/// every value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    /// The key.
    pub key: Vec<u8>,
    /// The compared property.
    pub target: Target,
    /// The comparison.
    pub order: Order,
}

/// The compared property of a key, with the value on the right.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// Its number of changes since it was created.
    Version(i64),
    /// The revision at which it was created.
    CreateRevision(i64),
    /// The revision at which it was changed last.
    ModRevision(i64),
    /// Its value. With orders other than [`Order::Equal`] and [`Order::NotEqual`], either
    /// result is accepted.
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

/// An answer to a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The revision in the answer's header.
    pub revision: i64,
    /// The rest.
    pub body: Body,
}

/// An answer to the request of the same name.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Body {
    /// All keys in the range, in order.
    Range(Vec<KeyValue>),
    /// The previous value: `None` if it was not requested, `Some(None)` if there was none.
    Put { previous: Option<Option<KeyValue>> },
    /// The number of deleted keys, and their values if those were requested.
    Delete { deleted: i64, previous: Option<Vec<KeyValue>> },
    /// The result of the comparison, and the answers of the executed list.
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

/// The end of a request, as its client knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
enum End {
    Unknown,
    Failed,
    Answered { at: u64, response: Response },
}

#[derive(Clone, Debug)]
struct Operation {
    begun: u64,
    request: Request,
    end: End,
}

/// The requests and answers of all clients.
#[derive(Clone, Debug, Default)]
pub struct History {
    operations: Vec<Operation>,
    /// Revisions at which values were seen, by key and value.
    seen: HashMap<(Vec<u8>, Vec<u8>), i64>,
    /// All changes, by revision, if the caller knows them.
    all: Option<BTreeMap<i64, BTreeSet<Vec<u8>>>>,
}

/// The size of a check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Figures {
    /// Requests with an answer.
    pub answered: usize,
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
    /// The later of two requests was answered with the lower revision, or two writes with the same one.
    Backwards {
        /// The request that was answered first.
        earlier: String,
        /// The request that began after that.
        later: String,
    },
    /// No order explains the answers.
    NoOrder {
        /// The longest order that does explain all answers in it.
        done: Vec<String>,
        /// The requests that could have come next, none of whose answers is explained.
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
                let shown = done.len().saturating_sub(30);
                writeln!(f, "no order explains the answers. This one comes furthest ({} before):", shown)?;
                done[shown..].iter().try_for_each(|line| writeln!(f, "  {line}"))?;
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
        self.operations.push(Operation { begun: at, request, end: End::Unknown });
        RequestId(self.operations.len() - 1)
    }

    /// Records the answer to a request.
    pub fn finish(&mut self, id: RequestId, at: u64, response: Response) {
        let mut values = Vec::new();
        collect_seen(&response.body, &mut values);
        for seen in values {
            self.record_seen(&seen.key, &seen.value, seen.mod_revision);
        }
        self.operations[id.0].end = End::Answered { at, response };
    }

    /// Records that a request had no effect and never will.
    pub fn fail(&mut self, id: RequestId) {
        self.operations[id.0].end = End::Failed;
    }

    /// Records that somebody, for example a watcher, saw this value, which was written at `mod_revision`.
    pub fn record_seen(&mut self, key: &[u8], value: &[u8], mod_revision: i64) {
        self.seen.insert((key.to_vec(), value.to_vec()), mod_revision);
    }

    /// Records every change: which keys changed at which revision. No others happened, which makes the search shorter.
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

    /// True if there are none.
    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    /// Searches for an order of all requests, in at most so many steps.
    ///
    /// # Errors
    /// There is no such order, or the search reached its limit.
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
            answered: self.operations.iter().filter(|one| matches!(one.end, End::Answered { .. })).count(),
            unknown: self.operations.iter().filter(|one| one.end == End::Unknown).count(),
            ..Figures::default()
        };
        for part in model::parts(self) {
            figures.parts += 1;
            figures.steps += search::search(&part, max_steps)?;
        }
        Ok(figures)
    }

    /// A request that begins after the answer to another one does not get a lower revision.
    fn check_revisions(&self) -> Result<(), Violation> {
        let answer = |id: usize| match &self.operations[id].end {
            End::Answered { at, response } => Some((*at, response)),
            _ => None,
        };
        let mut by_end: Vec<usize> = (0..self.operations.len()).filter(|&id| answer(id).is_some()).collect();
        let mut by_begin = by_end.clone();
        by_end.sort_by_key(|&id| answer(id).map(|(at, _)| at));
        by_begin.sort_by_key(|&id| self.operations[id].begun);
        let mut ended = by_end.into_iter().peekable();
        let mut highest: Option<(i64, usize)> = None;
        let mut written: HashMap<i64, usize> = HashMap::new();
        for id in by_begin {
            while let Some(before) =
                ended.next_if(|&other| answer(other).is_some_and(|(at, _)| at < self.operations[id].begun))
            {
                if let Some((_, response)) = answer(before)
                    && highest.is_none_or(|(revision, _)| response.revision > revision)
                {
                    highest = Some((response.revision, before));
                }
            }
            let Some((_, response)) = answer(id) else { continue };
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
        let Operation { begun, request, end } = &self.operations[id.0];
        match end {
            End::Answered { at, response } => {
                let Response { revision, body } = response;
                format!("#{} {begun}..{at}: {request} -> {body} at {revision}", id.0)
            }
            End::Unknown => format!("#{} {begun}..: {request} -> unknown", id.0),
            End::Failed => format!("#{} {begun}: {request} -> failed", id.0),
        }
    }
}

/// True if the answer shows that the request changed something.
fn wrote(body: &Body) -> bool {
    match body {
        Body::Range(_) => false,
        Body::Put { .. } => true,
        Body::Delete { deleted, .. } => *deleted > 0,
        Body::Txn { bodies, .. } => bodies.iter().any(wrote),
    }
}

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
