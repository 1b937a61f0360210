//! Checks the workload `set`, as Jepsen does: an element that was acknowledged or read must be in every later
//! read, and no read may have an element that was never added.
//!
//! The operations are `:add element`, `:read`, and one `:final-read` after the last fault.

use std::collections::{BTreeMap, BTreeSet};

use crate::findings::Findings;
use crate::history::Operation;

/// The successful reads of a set, and what is known of its elements.
pub(crate) struct Elements<'a> {
    /// Each successful read, with the elements that it has returned.
    pub(crate) reads: Vec<(&'a Operation<'a>, BTreeSet<i64>)>,
    /// For each element, the first completed operation that shows that it exists.
    pub(crate) present: BTreeMap<i64, &'a Operation<'a>>,
}

impl<'a> Elements<'a> {
    /// Collects the reads and the elements, and reports each element that was read but never added. `add` is
    /// the function name (Jepsen's `:f`) of the operations that add elements. Returns `None` if an operation
    /// is malformed.
    pub(crate) fn collect(
        operations: &'a [Operation<'a>],
        add: &str,
        findings: &mut Findings,
    ) -> Option<Self> {
        let adds = operations.iter().filter(|operation| operation.function == add);
        let adds: BTreeMap<_, _> =
            adds.map(|operation| Some((operation.input.int()?, operation))).collect::<Option<_>>()?;
        let mut present = adds.clone();
        present.retain(|_, add| add.is_ok());
        let mut reads = Vec::new();
        for read in
            operations.iter().filter(|operation| operation.is_ok() && operation.function.ends_with("read"))
        {
            let found = BTreeSet::from_iter(read.output.ints()?);
            for &element in &found {
                let add = adds.get(&element).copied();
                if !add.is_some_and(|add| add.may_affect(read)) {
                    let reason =
                        format!("Client {} found key {element}, which no client had written.", read.process);
                    findings.add(
                        "phantom",
                        reason,
                        [read].into_iter().chain(add).map(Operation::witness).collect(),
                    );
                } else if present.get(&element).is_none_or(|first| read.ended < first.ended) {
                    present.insert(element, read);
                }
            }
            reads.push((read, found));
        }
        Some(Self { reads, present })
    }
}

/// Checks one round of the workload `set`. Returns `None` if an operation is malformed.
pub(crate) fn check(operations: &[Operation<'_>], findings: &mut Findings) -> Option<()> {
    let Elements { reads, present } = Elements::collect(operations, "add", findings)?;
    // `first` is the first operation that shows that the element exists.
    for (element, first) in present {
        let missed = reads.iter().find(|(read, found)| first.precedes(read) && !found.contains(&element));
        let Some((read, _)) = missed else { continue };
        let is_lost = reads
            .iter()
            .any(|(operation, found)| operation.function == "final-read" && !found.contains(&element));
        let (rule, end) =
            if is_lost { ("lost-write", ", and the final read lacks it") } else { ("stale-set", "") };
        let reason = format!(
            "Client {} read the set without {element}, which had been added before the read began{end}.",
            read.process
        );
        findings.add(rule, reason, vec![read.witness(), first.witness()]);
    }
    Some(())
}
