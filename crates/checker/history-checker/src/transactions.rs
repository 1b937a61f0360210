//! Checks that transactions which read and overwrite several keys are strictly serializable, in the order of
//! their revisions.
//!
//! A `:txn` has the steps `[:w key value]` and `[:r key nil]`. A read that finds its key completes as
//! `[:r key [value mod-revision]]`. The check needs no search. No value is written twice, so if a transaction
//! got no response, a read of one of its values shows its revision. If none of its values was read, the
//! transaction can be left out.

use std::collections::HashMap;

use crate::findings::Findings;
use crate::history::{Operation, Outcome};

#[derive(Clone, Copy)]
enum Step {
    /// The value that the read found and its mod revision, or `None` if the key did not exist.
    Read(Option<[i64; 2]>),
    Write(i64),
}

/// The steps of a transaction, each with its key.
type Steps = Vec<(i64, Step)>;

/// Replays the transactions of one round in the order of their revisions, and checks each read. Returns
/// `None` if an operation is malformed.
pub(crate) fn check(operations: &[Operation<'_>], findings: &mut Findings) -> Option<()> {
    // For each key, this has the current value with its revision, and the transaction that wrote it.
    let mut stored = HashMap::new();
    // Of the transactions replayed so far, this is the one that began last, with its revision. A transaction
    // that comes later in the replay must not precede `latest_begun` in real time.
    let mut latest_begun: Option<(i64, &Operation<'_>)> = None;
    let mut last_write = None;
    for (revision, transaction, steps) in order(operations)? {
        let client = transaction.process;
        if let Some((lower, later)) = latest_begun.filter(|(_, later)| transaction.precedes(later)) {
            let reason = format!(
                "A transaction of client {} got revision {lower}, although the cluster had reached revision {revision} before it began.",
                later.process
            );
            findings.add("revision-decreased", reason, vec![later.witness(), transaction.witness()]);
        }
        latest_begun = latest_begun
            .filter(|(_, other)| other.begun > transaction.begun)
            .or(Some((revision, transaction)));
        if transaction.is_write()
            && let Some((_, other)) =
                last_write.replace((revision, transaction)).filter(|(at, _)| *at == revision)
        {
            let reason = format!("Two transactions wrote revision {revision}.");
            findings.add("diverged", reason, vec![transaction.witness(), other.witness()]);
        }
        for (key, step) in steps {
            let (expected, writer) = stored.get(&key).copied().unzip();
            match step {
                Step::Write(value) => _ = stored.insert(key, ([value, revision], transaction)),
                Step::Read(found) if found == expected => {}
                Step::Read(found) => {
                    let [found, expected] = [found, expected].map(|version| match version {
                        Some([value, at]) => format!("{value} of revision {at}"),
                        None => "nothing".to_owned(),
                    });
                    let reason = format!(
                        "At revision {revision}, a transaction of client {client} read {found} in key {key}, which had {expected}."
                    );
                    findings.add(
                        "txn-read",
                        reason,
                        [transaction].into_iter().chain(writer).map(Operation::witness).collect(),
                    );
                }
            }
        }
    }
    Some(())
}

/// The transactions that are known to have taken effect, sorted by revision. Within one revision, the writer
/// is sorted before the readers.
fn order<'a>(operations: &'a [Operation<'a>]) -> Option<Vec<(i64, &'a Operation<'a>, Steps)>> {
    let transactions = operations.iter().filter(|transaction| transaction.outcome != Outcome::Failed);
    let transactions: Vec<_> =
        transactions.map(|transaction| Some((transaction, steps(transaction)?))).collect::<Option<_>>()?;
    // For each key and value that a read has found, this has the revision that wrote the value.
    let mut seen = HashMap::new();
    for &(key, step) in transactions.iter().flat_map(|(_, steps)| steps) {
        if let Step::Read(Some([value, revision])) = step {
            seen.entry((key, value)).or_insert(revision);
        }
    }
    let mut order = Vec::new();
    for (transaction, steps) in transactions {
        let seen_at = |&(key, step): &(i64, Step)| match step {
            Step::Write(value) => seen.get(&(key, value)).copied(),
            Step::Read(_) => None,
        };
        let revision =
            if transaction.is_ok() { Some(transaction.revision?) } else { steps.iter().find_map(seen_at) };
        order.extend(revision.map(|revision| (revision, transaction, steps)));
    }
    order.sort_by_key(|(revision, transaction, _)| (*revision, !transaction.is_write(), transaction.begun));
    Some(order)
}

/// Parses the steps of a transaction. If the transaction got no response, its reads have no results and are
/// left out. Returns `None` if the transaction is malformed.
fn steps(transaction: &Operation<'_>) -> Option<Steps> {
    let mut steps = Vec::new();
    for step in if transaction.is_ok() { &transaction.output } else { &transaction.input }.list()? {
        let [function, key, value] = step.list()? else { return None };
        let step = match function.keyword()? {
            "w" => Step::Write(value.int()?),
            "r" if !transaction.is_ok() => continue,
            "r" if value.list()?.is_empty() => Step::Read(None),
            "r" => Step::Read(Some(value.tuple()?)),
            _ => return None,
        };
        steps.push((key.int()?, step));
    }
    Some(steps)
}
