//! Observers of an election may be late, and may miss a leader. But they see only what leaders proclaimed, in order.
//!
//! `:observe` returns `[token value]` pairs. Tokens grow from leader to leader, and values within a tenure.

use std::collections::HashMap;

use crate::findings::Findings;
use crate::history::{Operation, Outcome};

/// Returns `None` if an operation is malformed.
pub(crate) fn check(operations: &[Operation<'_>], findings: &mut Findings) -> Option<()> {
    // The token of each value, if its leader learned it.
    let mut tokens = HashMap::new();
    for one in operations.iter().filter(|one| one.outcome != Outcome::Failed) {
        if one.function == "campaign" {
            tokens.insert(one.input.int()?, one.output.int().filter(|_| one.is_ok()));
        } else if one.function == "proclaim" {
            let [token, value] = one.input.tuple()?;
            tokens.insert(value, Some(token));
        }
    }
    let mut last = HashMap::new();
    for one in operations.iter().filter(|one| one.function == "observe" && one.is_ok()) {
        for pair in one.output.list()? {
            let [token, value] = pair.tuple()?;
            let saw = format!("Client {} observed the value {value} of leader {token}", one.process);
            if !tokens.get(&value).is_some_and(|known| known.is_none_or(|known| known == token)) {
                findings.add(
                    "phantom",
                    format!("{saw}, which that leader never proclaimed."),
                    vec![one.witness()],
                );
            }
            if let Some((before, earlier)) = last.insert(one.process, ((token, value), one))
                && before > (token, value)
            {
                let reason = format!("{saw} after the later value {} of leader {}.", before.1, before.0);
                findings.add("observer-order", reason, vec![one.witness(), earlier.witness()]);
            }
        }
    }
    Some(())
}
