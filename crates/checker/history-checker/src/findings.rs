//! Collects the violations that the checks find, each with its *witnesses*: the few operations that prove it.

use linearizability::search::SearchError;

use crate::history::{Operation, Outcome};

/// The maximum number of steps in the search for a linearizable order of one file's operations. That many
/// steps need a few seconds, and at most a few hundred megabytes.
pub(crate) const MAX_STEPS: usize = 2_000_000;

/// The earliest violation of one rule.
#[derive(Clone, Debug)]
pub struct Finding {
    /// The name of the anomaly, such as `stale-read`.
    pub rule: &'static str,
    /// Why the operations contradict each other, in one sentence.
    pub reason: String,
    /// The history file that contains the operations.
    pub file: String,
    /// When the last of the operations completed.
    pub time: u64,
    /// The operations, in the order of their invocation.
    pub witnesses: Vec<Witness>,
    /// How often the rule was violated.
    pub count: u64,
}

/// An operation in a [`Finding`].
#[derive(Clone, Debug)]
pub struct Witness {
    /// The number of the line that records the operation's completion.
    pub line: usize,
    /// The process number of the client.
    pub process: i64,
    /// The member that the operation was sent to.
    pub node: String,
    /// The request and the response.
    pub label: String,
    /// When the operation was invoked.
    pub begun: u64,
    /// When the operation completed, or `None` if its outcome is unknown.
    pub ended: Option<u64>,
    /// Whether this operation has the response that the other witnesses rule out.
    pub is_culprit: bool,
}

impl Operation<'_> {
    pub(crate) fn witness(&self) -> Witness {
        self.labelled(self.to_string())
    }

    /// This operation as a witness, with `label` as its description.
    pub(crate) fn labelled(&self, label: String) -> Witness {
        let Self { line, process, begun, .. } = *self;
        let ended = (self.outcome != Outcome::Unknown).then_some(self.ended);
        Witness { line, process, node: self.node.clone(), label, begun, ended, is_culprit: false }
    }
}

/// Collects the results of all files.
#[derive(Default)]
pub(crate) struct Findings {
    /// The file that is being checked.
    pub(crate) file: String,
    /// One finding for each violated rule.
    pub(crate) all: Vec<Finding>,
    /// The reasons why the run cannot pass, even without a violation.
    pub(crate) undecided_reasons: Vec<String>,
}

impl Findings {
    /// The number of violations of all rules together.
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

    /// Records a reason why the current file leaves the run undecided.
    pub(crate) fn mark_undecided(&mut self, reason: &str) {
        self.undecided_reasons.push(format!("{}: {reason}", self.file));
    }

    /// Records the result of a search that found no order of `operations`: a violation, or an undecided
    /// result if it ran out of steps.
    pub(crate) fn add_search(&mut self, error: SearchError, operations: &[&Operation<'_>]) {
        let SearchError::NoOrder { done, next } = error else {
            return self.mark_undecided(
                "the search for a linearizable order of the operations ran out of time, so there is no \
                 verdict",
            );
        };
        // `done` is the longest valid order, and `next` has the operations that could not follow it. The
        // witnesses are up to four operations of `next`, successful ones first, and the last three writes of
        // `done`.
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
