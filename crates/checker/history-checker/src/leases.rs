//! Checks that a key with a lease exists until its TTL has passed or the lease is revoked, and never
//! reappears afterwards.
//!
//! `:grant key` creates a lease and its key, and `:renew key` renews the lease. Both return the TTL in
//! seconds. The other operations are `:revoke key`, and `:read`, which lists the keys. A lease's lifetime is
//! measured from the invocation of the grant or renewal to the completion of the read that misses the key, so
//! delays cannot cause a false violation. Late expiry is allowed, since every Raft election extends all
//! leases.

use crate::findings::Findings;
use crate::history::Operation;
use crate::seconds;
use crate::set::Elements;

/// The fraction of a TTL that must pass before a key may expire. The server's clock may be a little faster
/// than the client's.
const CLOCK_TOLERANCE: f64 = 0.98;

/// Checks one round of the workload `leases`. Returns `None` if an operation is malformed.
pub(crate) fn check(operations: &[Operation<'_>], findings: &mut Findings) -> Option<()> {
    // `reads` has each successful read with the keys that it found. `present` has, for each key, the first
    // operation that shows that the key exists.
    let Elements { reads, present } = Elements::collect(operations, "grant", findings)?;
    for (key, first_seen) in present {
        let of_key = operations.iter().filter(|operation| operation.input.int() == Some(key));
        // An extension is the grant or a renewal of the key's lease.
        let (revokes, extensions): (Vec<_>, Vec<_>) =
            of_key.partition(|operation| operation.function == "revoke");
        let misses = reads.iter().filter(|(read, found)| first_seen.precedes(read) && !found.contains(&key));
        // `miss` is the first read that lacks the key after it existed. `gone` is the first proof of its
        // deletion: that read, or a successful revocation.
        let miss = misses.map(|(read, _)| *read).min_by_key(|read| read.ended);

        let gone = revokes
            .iter()
            .copied()
            .filter(|operation| operation.is_ok())
            .chain(miss)
            .min_by_key(|operation| operation.ended);
        if let Some(gone) = gone
            && let Some((read, _)) =
                reads.iter().find(|(read, found)| gone.precedes(read) && found.contains(&key))
        {
            let reason = format!(
                "Key {key} was deleted when its lease expired or was revoked, but a later read found it \
                 again."
            );
            findings.add(
                "lease-returned",
                reason,
                vec![read.witness(), gone.witness(), first_seen.witness()],
            );
        }

        // A missing key shows an expiry only if no revocation can explain it.
        let Some(miss) = miss.filter(|miss| !revokes.iter().any(|operation| operation.may_affect(miss)))
        else {
            continue;
        };
        // Each successful extension guarantees that the key exists for the returned TTL.
        for extension in extensions.into_iter().filter(|operation| operation.is_ok()) {
            let ttl = extension.output.int()?;
            let lasted = seconds(miss.ended) - seconds(extension.begun);
            if lasted < ttl as f64 * CLOCK_TOLERANCE {
                let when = if lasted < 0.0 { "before" } else { "after" };
                let verb = if extension.function == "grant" { "granted" } else { "renewed" };
                let reason = format!(
                    "Key {key} was gone {:.2} s {when} its lease was {verb} for {ttl} s.",
                    lasted.abs()
                );
                findings.add(
                    "lease-early",
                    reason,
                    vec![miss.witness(), extension.witness(), first_seen.witness()],
                );
                break;
            }
        }
    }
    Some(())
}
