//! Checks that the observers of an election see only values that leaders proclaimed, and see them in order.
//! An observer may lag, and may miss a leader.
//!
//! `:observe` returns `[token value]` pairs, where the token identifies the leader. Tokens increase from
//! leader to leader, and each leader proclaims increasing values.

use std::collections::HashMap;

use crate::findings::Findings;
use crate::history::{Operation, Outcome};

/// Checks the observers in one round of the workload `elections`. Returns `None` if an operation is
/// malformed.
pub(crate) fn check(operations: &[Operation<'_>], findings: &mut Findings) -> Option<()> {
    // Maps each proclaimed value to its leader's token, which is `None` if the campaign got no response.
    let mut tokens = HashMap::new();
    for operation in operations.iter().filter(|operation| operation.outcome != Outcome::Failed) {
        if operation.function == "campaign" {
            tokens.insert(operation.input.int()?, operation.output.int().filter(|_| operation.is_ok()));
        } else if operation.function == "proclaim" {
            let [token, value] = operation.input.tuple()?;
            tokens.insert(value, Some(token));
        }
    }
    let mut last_observed = HashMap::new();
    for operation in
        operations.iter().filter(|operation| operation.function == "observe" && operation.is_ok())
    {
        for pair in operation.output.list()? {
            let [token, value] = pair.tuple()?;
            let saw = format!("Client {} observed the value {value} of leader {token}", operation.process);
            // The value must have been proclaimed, and by this leader if its token is known.
            if !tokens.get(&value).is_some_and(|known| known.is_none_or(|known| known == token)) {
                findings.add(
                    "phantom",
                    format!("{saw}, which that leader never proclaimed."),
                    vec![operation.witness()],
                );
            }
            if let Some((previous_pair, previous_operation)) =
                last_observed.insert(operation.process, ((token, value), operation))
                && previous_pair > (token, value)
            {
                let reason =
                    format!("{saw} after the later value {} of leader {}.", previous_pair.1, previous_pair.0);
                findings.add(
                    "observer-order",
                    reason,
                    vec![operation.witness(), previous_operation.witness()],
                );
            }
        }
    }
    Some(())
}
