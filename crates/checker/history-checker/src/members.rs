//! At the end, all members have the same data.
//!
//! The recorder writes a key, and each `:compare revision` then asks one member at which revision it has that key. The
//! result is `[revision]`, or `[revision compacted hash]` with the member's `HashKV`. Other clients may write meanwhile.

use crate::Witness;
use crate::findings::Findings;
use crate::history::Operation;

/// The file of the comparison.
pub const MEMBERS: &str = "members.edn";

/// Returns how many members have the same hash in the last attempt, or `None` if an operation is malformed.
pub(crate) fn check(operations: &[Operation<'_>], findings: &mut Findings) -> Option<usize> {
    let mut agreeing = 0;
    for attempt in operations.chunk_by(|one, next| one.input == next.input) {
        let written = attempt[0].input.int()?;
        let answered = attempt.iter().filter(|one| one.is_ok());
        let states: Vec<_> = answered.map(|one| Some((one, one.output.ints()?))).collect::<Option<_>>()?;
        agreeing = 0;
        for (one, state) in &states {
            let revision = *state.first()?;
            let others = states.iter().filter(|(_, other)| other != state);
            let witnesses = others.map(|(other, state)| witness(other, state));
            let witnesses = [witness(one, state)].into_iter().chain(witnesses).collect();
            // Hashes are comparable only between the same two revisions.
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
                let reason =
                    format!("The last write was acknowledged at revision {written}, but {} {has}.", one.node);
                findings.add("members-differ", reason, witnesses);
            } else if let Some((other, _)) = different.first().filter(|_| same.len() <= different.len()) {
                let reason =
                    format!("{} and {} have different hashes at revision {revision}.", one.node, other.node);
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
