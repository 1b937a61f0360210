//! Finds short proofs for the usual reasons why no linearizable order exists. Each proof names a few
//! operations that contradict each other, whatever the other operations did.
//!
//! A `Call` is an operation with the steps that it performs on the model's state. The state has numbered
//! slots: `VALUE` holds a register's value, and `TOKEN` the fencing token of a lock's latest holder.
//! `Call::observed` yields the slots that a call has read, each with the value that it found. `Call::written`
//! yields the slots that it sets, each with the new value.

use super::{Call, NIL, Step, TOKEN, VALUE, number};
use crate::Witness;
use crate::history::Operation;

/// The name of the violated rule, the explanation for the user, and the witnesses.
type Proof = (&'static str, String, Vec<Witness>);

/// Proves that `read` returned a register's value that was never written, or that had been replaced before
/// the read began.
pub(super) fn stale_value(read: &Call<'_>, calls: &[Call<'_>]) -> Option<Proof> {
    let (_, found) = read.observed().next()?;
    let read = read.operation;
    let sources = calls.iter().filter(|call| call.steps.contains(&Step::Set(VALUE, found)));
    let sources = sources.map(|call| call.operation).filter(|source| source.may_affect(read));
    // Of the writes of the value `found`, `source` is the one that can have taken effect last. A write with
    // an unknown outcome can take effect at any later time, so it ranks after all successful writes.
    let source = sources.max_by_key(|source| (!source.is_ok(), source.ended));
    if source.is_none() && found != NIL {
        let found = spelling(found, read);
        let reason = format!("Client {} found the value {found}, which no client had written.", read.process);
        return Some(("phantom", reason, vec![read.witness()]));
    }
    // Find an operation between `source` and `read` that wrote or read another value.
    let (newer, value) = calls.iter().find_map(|call| {
        let (_, value) = call.written().chain(call.observed()).next()?;
        let is_between = call.operation.precedes(read)
            && source.is_none_or(|operation| operation.precedes(call.operation));
        (is_between && value != found).then_some((call.operation, value))
    })?;
    let [found, value] = [spelling(found, read), spelling(value, newer)];
    let reason = format!(
        "Client {} found the value {found}, although {value} had replaced it before the request began.",
        read.process
    );
    Some((
        "stale-read",
        reason,
        [read, newer].into_iter().chain(source).map(|operation| operation.witness()).collect(),
    ))
}

/// Proves that `call` saw a version of a register although a newer version existed before the call began.
pub(super) fn stale_version(call: &Call<'_>, calls: &[Call<'_>]) -> Option<Proof> {
    // A write returns the version that it created, so it found the version before that.
    let found = call.version()?.saturating_sub(call.operation.is_write().into());
    let late = call.operation;
    let newer = calls.iter().find(|other| other.operation.precedes(late) && other.version() > Some(found))?;
    let client = late.process;
    let version = newer.version()?;
    let reason = format!(
        "Client {client} found version {found}, although {version} existed before the request began."
    );
    Some(("stale-read", reason, vec![late.witness(), newer.operation.witness()]))
}

/// Proves that `call` and another call have different values for the same version of a register.
pub(super) fn two_values(call: &Call<'_>, calls: &[Call<'_>]) -> Option<Proof> {
    let version = call.version()?;
    let value = |call: &Call<'_>| call.written().chain(call.observed()).next();
    let other = calls.iter().find(|other| other.version() == Some(version) && value(other) != value(call))?;
    let witnesses = vec![call.operation.witness(), other.operation.witness()];
    Some(("not-linearizable", format!("Version {version} has two values."), witnesses))
}

/// Formats a number from the model's state as `operation` spells it in the history. Strings and keywords are
/// only hashes in the state.
fn spelling(value: i64, operation: &Operation<'_>) -> String {
    let Some((input, output, _)) = operation.split_version() else { return value.to_string() };
    let mut all = [input, output].into_iter().chain(input.list().unwrap_or_default());
    all.find(|candidate| number(candidate) == Some(value)).unwrap_or(output).to_string()
}

/// Proves that `write` succeeded with a fencing token that had been released or superseded before the write
/// began.
pub(super) fn stale_token(write: &Call<'_>, calls: &[Call<'_>]) -> Option<Proof> {
    let (_, token) = write.observed().find(|(slot, _)| *slot == TOKEN)?;
    calls.iter().filter(|call| call.operation.precedes(write.operation)).find_map(|call| {
        let event = match *call.steps.first()? {
            Step::Release(released) if released == token => "that token had been released".to_owned(),
            Step::Acquire(Some(next)) if next > token => format!("the next holder had received token {next}"),
            _ => return None,
        };
        let reason =
            format!("Client {} wrote with the fencing token {token} after {event}.", write.operation.process);
        Some(("stale-token", reason, vec![write.operation.witness(), call.operation.witness()]))
    })
}
