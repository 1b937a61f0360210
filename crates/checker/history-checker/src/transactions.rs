//! Transactions that read and overwrite several keys are strictly serializable, in the order of their revisions.
//!
//! A `:txn` has the steps `[:w key value]` and `[:r key nil]`. A read that finds its key completes as `[:r key [value mod-revision]]`.
//! This needs no search: no value is written twice, so a read shows the revision of a transaction that got no response. If no read
//! does, that transaction can be left out.

use std::collections::HashMap;

use crate::findings::Findings;
use crate::history::{Operation, Outcome};

#[derive(Clone, Copy)]
enum Step {
    /// The value that it found, and its revision.
    Read(Option<[i64; 2]>),
    Write(i64),
}

/// The steps of a transaction, each with its key.
type Steps = Vec<(i64, Step)>;

/// Returns `None` if an operation is malformed.
pub(crate) fn check(operations: &[Operation<'_>], findings: &mut Findings) -> Option<()> {
    let mut stored = HashMap::new();
    let mut youngest: Option<(i64, &Operation<'_>)> = None;
    let mut last_write = None;
    for (revision, call, steps) in order(operations)? {
        let client = call.process;
        if let Some((lower, later)) = youngest.filter(|(_, later)| call.precedes(later)) {
            let reason = format!(
                "A transaction of client {} got revision {lower}, although the cluster had reached revision {revision} before it began.",
                later.process
            );
            findings.add("revision-decreased", reason, vec![later.witness(), call.witness()]);
        }
        youngest = youngest.filter(|(_, other)| other.begun > call.begun).or(Some((revision, call)));
        if call.is_write()
            && let Some((_, other)) = last_write.replace((revision, call)).filter(|(at, _)| *at == revision)
        {
            let reason = format!("Two transactions wrote revision {revision}.");
            findings.add("diverged", reason, vec![call.witness(), other.witness()]);
        }
        for (key, step) in steps {
            let (expected, writer) = stored.get(&key).copied().unzip();
            match step {
                Step::Write(value) => _ = stored.insert(key, ([value, revision], call)),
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
                        [call].into_iter().chain(writer).map(Operation::witness).collect(),
                    );
                }
            }
        }
    }
    Some(())
}

/// The transactions that are known to have taken effect, by revision. The writer of a revision precedes its readers.
fn order<'a>(operations: &'a [Operation<'a>]) -> Option<Vec<(i64, &'a Operation<'a>, Steps)>> {
    let calls = operations.iter().filter(|call| call.outcome != Outcome::Failed);
    let calls: Vec<_> = calls.map(|call| Some((call, steps(call)?))).collect::<Option<_>>()?;
    let mut seen = HashMap::new();
    for &(key, step) in calls.iter().flat_map(|(_, steps)| steps) {
        if let Step::Read(Some([value, revision])) = step {
            seen.entry((key, value)).or_insert(revision);
        }
    }
    let mut order = Vec::new();
    for (call, steps) in calls {
        let seen_at = |&(key, step): &(i64, Step)| match step {
            Step::Write(value) => seen.get(&(key, value)).copied(),
            Step::Read(_) => None,
        };
        let revision = if call.is_ok() { Some(call.revision?) } else { steps.iter().find_map(seen_at) };
        order.extend(revision.map(|revision| (revision, call, steps)));
    }
    order.sort_by_key(|(revision, call, _)| (*revision, !call.is_write(), call.begun));
    Some(order)
}

fn steps(call: &Operation<'_>) -> Option<Steps> {
    let mut steps = Vec::new();
    for step in if call.is_ok() { &call.output } else { &call.input }.list()? {
        let [function, key, value] = step.list()? else { return None };
        let step = match function.keyword()? {
            "w" => Step::Write(value.int()?),
            "r" if !call.is_ok() => continue,
            "r" if value.list()?.is_empty() => Step::Read(None),
            "r" => Step::Read(Some(value.tuple()?)),
            _ => return None,
        };
        steps.push((key.int()?, step));
    }
    Some(steps)
}
