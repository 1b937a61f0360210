//! A key with a lease stays until its TTL has passed or it is revoked, and then never returns.
//!
//! `:grant key` creates a lease and its key, and `:renew key` renews it. Both return the TTL in seconds. The others are
//! `:revoke key` and `:read`. A TTL is counted from the invocation of the request to the completion of the read, so delays
//! cannot cause a violation. Late expiry is allowed, since every election extends all leases.

use crate::findings::Findings;
use crate::history::Operation;
use crate::seconds;
use crate::set::Elements;

/// The part of a TTL that must pass. The server's clock may be a little faster than the client's.
const CLOCK_TOLERANCE: f64 = 0.98;

/// Returns `None` if an operation is malformed.
pub(crate) fn check(operations: &[Operation<'_>], findings: &mut Findings) -> Option<()> {
    let Elements { reads, present } = Elements::collect(operations, "grant", findings)?;
    for (key, first) in present {
        let own = operations.iter().filter(|one| one.input.int() == Some(key));
        let (revokes, promises): (Vec<_>, Vec<_>) = own.partition(|one| one.function == "revoke");
        let misses = reads.iter().filter(|(read, found)| first.precedes(read) && !found.contains(&key));
        let miss = misses.map(|(read, _)| *read).min_by_key(|read| read.ended);

        let gone = revokes.iter().copied().filter(|one| one.is_ok()).chain(miss).min_by_key(|one| one.ended);
        if let Some(gone) = gone
            && let Some((read, _)) =
                reads.iter().find(|(read, found)| gone.precedes(read) && found.contains(&key))
        {
            let reason = format!(
                "Key {key} was deleted when its lease expired or was revoked, but a later read found it \
                 again."
            );
            findings.add("lease-returned", reason, vec![read.witness(), gone.witness(), first.witness()]);
        }

        let Some(miss) = miss.filter(|miss| !revokes.iter().any(|one| one.may_affect(miss))) else {
            continue;
        };
        for promise in promises.into_iter().filter(|one| one.is_ok()) {
            let ttl = promise.output.int()?;
            let lasted = seconds(miss.ended) - seconds(promise.begun);
            if lasted < ttl as f64 * CLOCK_TOLERANCE {
                let when = if lasted < 0.0 { "before" } else { "after" };
                let verb = if promise.function == "grant" { "granted" } else { "renewed" };
                let reason = format!(
                    "Key {key} was gone {:.2} s {when} its lease was {verb} for {ttl} s.",
                    lasted.abs()
                );
                findings.add("lease-early", reason, vec![miss.witness(), promise.witness(), first.witness()]);
                break;
            }
        }
    }
    Some(())
}
