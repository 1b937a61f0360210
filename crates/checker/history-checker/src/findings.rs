//! Violations, each with the few operations that prove it.

use linearizability::search::SearchError;

use crate::history::{Operation, Outcome};

/// The limit of the search in one file. It takes a few seconds, and at most a few hundred megabytes.
pub(crate) const MAX_STEPS: usize = 2_000_000;

/// The earliest violation of one rule.
#[derive(Clone, Debug)]
pub struct Finding {
    /// The name of the anomaly, such as `stale-read`.
    pub rule: &'static str,
    /// Why the operations contradict each other, in one sentence.
    pub reason: String,
    /// The history that has them.
    pub file: String,
    /// When the last of them ended.
    pub time: u64,
    /// The operations, in the order of their invocation.
    pub witnesses: Vec<Witness>,
    /// How often the rule was violated.
    pub count: u64,
}

/// An operation in a [`Finding`].
#[derive(Clone, Debug)]
pub struct Witness {
    /// The line of its completion.
    pub line: usize,
    /// Its client.
    pub process: i64,
    /// The member that it was sent to.
    pub node: String,
    /// The request and the response.
    pub label: String,
    /// When it was invoked.
    pub begun: u64,
    /// When it completed; `None` if its outcome is unknown.
    pub ended: Option<u64>,
    /// True if it has the response that the others rule out.
    pub is_culprit: bool,
}

impl Operation<'_> {
    pub(crate) fn witness(&self) -> Witness {
        self.labelled(self.to_string())
    }

    pub(crate) fn labelled(&self, label: String) -> Witness {
        let Self { line, process, begun, .. } = *self;
        let ended = (self.outcome != Outcome::Unknown).then_some(self.ended);
        Witness { line, process, node: self.node.clone(), label, begun, ended, is_culprit: false }
    }
}

/// Collects the results of all files.
#[derive(Default)]
pub(crate) struct Findings {
    /// The file that is being judged.
    pub(crate) file: String,
    pub(crate) all: Vec<Finding>,
    pub(crate) doubts: Vec<String>,
}

impl Findings {
    pub(crate) fn count(&self) -> u64 {
        self.all.iter().map(|finding| finding.count).sum()
    }

    /// Records a violation. The first witness is the culprit.
    pub(crate) fn add(&mut self, rule: &'static str, reason: String, mut witnesses: Vec<Witness>) {
        witnesses[0].is_culprit = true;
        witnesses.sort_by_key(|witness| witness.begun);
        witnesses.dedup_by_key(|witness| (witness.line, witness.begun));
        let time = witnesses.iter().map(|one| one.ended.unwrap_or(one.begun)).max().unwrap_or(0);
        let new = Finding { rule, reason, file: self.file.clone(), time, witnesses, count: 1 };
        match self.all.iter_mut().find(|known| known.rule == rule) {
            Some(known) if known.time <= time => known.count += 1,
            Some(known) => *known = Finding { count: known.count + 1, ..new },
            None => self.all.push(new),
        }
    }

    pub(crate) fn doubt(&mut self, reason: &str) {
        self.doubts.push(format!("{}: {reason}", self.file));
    }

    /// Records a failed search among these operations.
    pub(crate) fn add_search(&mut self, error: SearchError, operations: &[&Operation<'_>]) {
        let SearchError::NoOrder { done, next } = error else {
            return self.doubt(
                "the search for a linearizable order of the operations ran out of time, so there is no \
                 verdict",
            );
        };
        let mut stuck: Vec<_> = next.iter().map(|&id| operations[id]).collect();
        stuck.sort_by_key(|one| (!one.is_ok(), one.ended));
        let writes = done.iter().rev().map(|&id| operations[id]).filter(|one| one.is_write());
        let reason = format!(
            "No order of the operations explains every response: the longest valid order has {} of them, and \
             \"{}\" of client {} cannot follow it.",
            done.len(),
            stuck[0],
            stuck[0].process
        );
        let shown = stuck.into_iter().take(4).chain(writes.take(3));
        self.add("not-linearizable", reason, shown.map(Operation::witness).collect());
    }
}
