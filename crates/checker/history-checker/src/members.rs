//! Checks that all members have the same data at the end of a run.
//!
//! The test writes a marker key, and then queries each member in one operation `:compare`. The operation's
//! input is the revision at which the write was acknowledged. Its output is the member's *state*:
//! `[revision]`, or `[revision compacted hash]` with the member's `HashKV`. Here `revision` is the revision
//! at which the member has the marker, or 0 if it lacks the marker. Other clients may write meanwhile. One
//! marker with its comparisons is an *attempt*.

use crate::Witness;
use crate::findings::Findings;
use crate::history::Operation;

/// The name of the history file with the comparisons.
pub const MEMBERS: &str = "members.edn";

/// Adds a finding for each member that differs. Returns the size of the largest group of members with the
/// same hash in the last attempt, or `None` if an operation is malformed.
pub(crate) fn check(operations: &[Operation<'_>], findings: &mut Findings) -> Option<usize> {
    let mut agreeing = 0;
    for attempt in operations.chunk_by(|operation, next| operation.input == next.input) {
        let written = attempt[0].input.int()?;
        let succeeded = attempt.iter().filter(|operation| operation.is_ok());
        let states: Vec<_> =
            succeeded.map(|operation| Some((operation, operation.output.ints()?))).collect::<Option<_>>()?;
        agreeing = 0;
        for (operation, state) in &states {
            let revision = *state.first()?;
            let others = states.iter().filter(|(_, other)| other != state);
            let witnesses = others.map(|(other, state)| witness(other, state));
            let witnesses = [witness(operation, state)].into_iter().chain(witnesses).collect();
            // A state with three items has a hash. Two hashes are comparable only if they have the same
            // revision and the same compacted revision.
            let comparable =
                states.iter().filter(|(_, other)| state.len() == 3 && other.starts_with(&state[..2]));
            let (same, different): (Vec<_>, Vec<_>) = comparable.partition(|(_, other)| other == state);
            agreeing = agreeing.max(same.len());
            if revision != written {
                let has = if revision == 0 {
                    "does not have that write".to_owned()
                } else {
                    format!("has that write at revision {revision}")
                };
                let reason = format!(
                    "The last write was acknowledged at revision {written}, but {} {has}.",
                    operation.node
                );
                findings.add("members-differ", reason, witnesses);
            } else if let Some((other, _)) = different.first().filter(|_| same.len() <= different.len()) {
                // A member is blamed only if its hash is not that of the majority.
                let reason = format!(
                    "{} and {} have different hashes at revision {revision}.",
                    operation.node, other.node
                );
                findings.add("members-differ", reason, witnesses);
            }
        }
    }
    Some(agreeing)
}

fn witness(operation: &Operation<'_>, state: &[i64]) -> Witness {
    let parts = ["last write at", "compacted at", "hash"].iter().zip(state);
    operation.labelled(parts.map(|(name, value)| format!("{name} {value}")).collect::<Vec<_>>().join(", "))
}
