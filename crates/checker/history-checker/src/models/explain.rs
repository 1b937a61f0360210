//! Short proofs of the usual reasons why a search fails. Each holds whatever the other operations did.

use super::{Call, NIL, Step, TOKEN, VALUE, number};
use crate::Witness;
use crate::history::Operation;

/// The rule, the reason and the witnesses.
type Proof = (&'static str, String, Vec<Witness>);

/// `read` found a value of a register that had been replaced before it began.
pub(super) fn stale_value(read: &Call<'_>, calls: &[Call<'_>]) -> Option<Proof> {
    let (_, found) = read.observed().next()?;
    let read = read.operation;
    let sources = calls.iter().filter(|call| call.steps.contains(&Step::Set(VALUE, found)));
    let sources = sources.map(|call| call.operation).filter(|source| source.may_affect(read));
    let source = sources.max_by_key(|source| (!source.is_ok(), source.ended));
    if source.is_none() && found != NIL {
        let found = spelling(found, read);
        let reason = format!("Client {} found the value {found}, which no client had written.", read.process);
        return Some(("phantom", reason, vec![read.witness()]));
    }
    let (newer, value) = calls.iter().find_map(|call| {
        let (_, value) = call.written().chain(call.observed()).next()?;
        let is_between =
            call.operation.precedes(read) && source.is_none_or(|one| one.precedes(call.operation));
        (is_between && value != found).then_some((call.operation, value))
    })?;
    let [found, value] = [spelling(found, read), spelling(value, newer)];
    let reason = format!(
        "Client {} found the value {found}, although {value} had replaced it before the request began.",
        read.process
    );
    Some(("stale-read", reason, [read, newer].into_iter().chain(source).map(|one| one.witness()).collect()))
}

/// `call` returned a version of a register that had been passed before it began.
pub(super) fn stale_version(call: &Call<'_>, calls: &[Call<'_>]) -> Option<Proof> {
    let (found, late) = (call.version()?.saturating_sub(call.operation.is_write().into()), call.operation);
    let newer = calls.iter().find(|other| other.operation.precedes(late) && other.version() > Some(found))?;
    let (client, version) = (late.process, newer.version()?);
    let reason = format!(
        "Client {client} found version {found}, although {version} existed before the request began."
    );
    Some(("stale-read", reason, vec![late.witness(), newer.operation.witness()]))
}

/// `call` and another one have different values for one version of a register.
pub(super) fn two_values(call: &Call<'_>, calls: &[Call<'_>]) -> Option<Proof> {
    let (version, value) = (call.version()?, |call: &Call<'_>| call.written().chain(call.observed()).next());
    let other = calls.iter().find(|other| other.version() == Some(version) && value(other) != value(call))?;
    let witnesses = vec![call.operation.witness(), other.operation.witness()];
    Some(("not-linearizable", format!("Version {version} has two values."), witnesses))
}

/// A value of the state, as this operation has it.
fn spelling(value: i64, operation: &Operation<'_>) -> String {
    let Some((input, output, _)) = operation.split_version() else { return value.to_string() };
    let mut all = [input, output].into_iter().chain(input.list().unwrap_or_default());
    all.find(|one| number(one) == Some(value)).unwrap_or(output).to_string()
}

/// `write` succeeded under a token that was no longer valid.
pub(super) fn stale_token(write: &Call<'_>, calls: &[Call<'_>]) -> Option<Proof> {
    let (_, token) = write.observed().find(|(place, _)| *place == TOKEN)?;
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
