//! Checks that transactions of `[:r key list]` and `[:append key element]` are strictly serializable.
//!
//! This needs no search. No element is appended to a list twice, so the longest read of a list gives each step on it a *rank*:
//!
//! | step | rank |
//! |---|---|
//! | a read of `n` elements | `2n` |
//! | the append of the element after them | `2n + 1` |
//! | an append that was never read | the highest |
//!
//! An order explains all reads exactly if the ranks of no list decrease in it. So it is never wrong to place a transaction that has
//! begun, once no other one is left with a lower rank. The history is valid if this places each before it ends.

use std::collections::{BTreeMap, BTreeSet};

use crate::edn::Value;
use crate::findings::Findings;
use crate::history::{Operation, Outcome};

const UNREAD: usize = usize::MAX;

/// The rule, the reason, and the indexes of the transactions, the culprit first.
type Proof = (&'static str, String, Vec<usize>);

#[derive(Clone, Copy)]
enum Step<'a> {
    Read(&'a [Value<'a>]),
    Append(&'a Value<'a>),
}

/// The steps of a transaction, each with its key.
type Steps<'a> = Vec<(&'a Value<'a>, Step<'a>)>;
/// The same with their ranks.
type Ranks<'a> = Vec<(&'a Value<'a>, usize)>;
/// Elements, each with the key of its list.
type Elements<'a> = BTreeSet<(&'a Value<'a>, &'a Value<'a>)>;

/// Fails if an operation is outside of this model.
pub(crate) fn check(operations: &[Operation<'_>], findings: &mut Findings) -> Result<(), String> {
    let mut calls: Vec<_> = operations.iter().filter(|one| one.outcome != Outcome::Failed).collect();
    calls.sort_by_key(|call| call.begun);
    let (mut all, mut appended) = (Vec::new(), Elements::new());
    for call in &calls {
        let expected = "expected a :txn of [:r key list] and [:append key element], completed as invoked";
        let steps = steps(call).ok_or_else(|| call.unsupported(expected))?;
        for &(key, step) in &steps {
            if let Step::Append(element) = step
                && !appended.insert((key, element))
            {
                return Err(call.unsupported("an element is appended to the same list twice"));
            }
        }
        all.push(steps);
    }
    if let Err((rule, reason, proof)) =
        rank(&calls, &all, &appended).and_then(|ranks| place(&calls, &all, &ranks))
    {
        findings.add(rule, reason, proof.into_iter().map(|at| calls[at].witness()).collect());
    }
    Ok(())
}

fn steps<'a>(call: &'a Operation<'a>) -> Option<Steps<'a>> {
    let asked = call.input.list().filter(|_| call.function == "txn")?;
    let done = if call.is_ok() { call.output.list()? } else { asked };
    let mut steps = Vec::new();
    for (asked, done) in asked.iter().zip(done) {
        let part @ [function, key, value] = done.list()? else { return None };
        match function.keyword().filter(|_| key.is_scalar())? {
            "append" if asked == done && value.is_scalar() => steps.push((key, Step::Append(value))),
            "r" if !call.is_ok() => {}
            "r" if asked.list()?.starts_with(&part[..2]) && value.list()?.iter().all(Value::is_scalar) => {
                steps.push((key, Step::Read(value.list()?)));
            }
            _ => return None,
        }
    }
    (asked.len() == done.len()).then_some(steps)
}

fn rank<'a>(
    calls: &[&Operation<'_>],
    all: &[Steps<'a>],
    appended: &Elements<'a>,
) -> Result<Vec<Ranks<'a>>, Proof> {
    let (mut longest, mut ranks) = (BTreeMap::new(), BTreeMap::new());
    for (at, steps) in all.iter().enumerate() {
        let client = calls[at].process;
        for &(key, step) in steps {
            let Step::Read(list) = step else { continue };
            let (reader, known) = longest.entry(key).or_insert((at, &list[..0]));
            if let Some((one, other)) = list.iter().zip(*known).find(|(one, other)| one != other) {
                let reason =
                    format!("Client {client} read {one} in list {key}, where another read has {other}.");
                return Err(("not-linearizable", reason, vec![at, *reader]));
            }
            for (index, element) in list.iter().enumerate().skip(known.len()) {
                if !appended.contains(&(key, element))
                    || ranks.insert((key, element), 2 * index + 1).is_some()
                {
                    let reason = format!(
                        "Client {client} read {element} in list {key} more often than it was appended."
                    );
                    return Err(("phantom", reason, vec![at]));
                }
                (*reader, *known) = (at, list);
            }
        }
    }
    let ranked = all.iter().enumerate().map(|(at, steps)| {
        let own = Ranks::from_iter(steps.iter().map(|&(key, step)| match step {
            Step::Read(list) => (key, 2 * list.len()),
            Step::Append(element) => (key, ranks.get(&(key, element)).copied().unwrap_or(UNREAD)),
        }));
        // Nothing shows that it took effect.
        if !calls[at].is_ok() && own.iter().all(|(_, rank)| *rank == UNREAD) {
            return Ok(Vec::new());
        }
        let mut last = BTreeMap::new();
        if let Some((key, _)) = own.iter().find(|&&(key, rank)| last.insert(key, rank) > Some(rank)) {
            let client = calls[at].process;
            let reason =
                format!("List {key} contradicts the order of the steps in a transaction of client {client}.");
            return Err(("not-linearizable", reason, vec![at, longest[key].0]));
        }
        Ok(own)
    });
    ranked.collect()
}

/// The key, the rank and the transaction of each step that is not placed yet.
struct Unplaced<'a>(BTreeSet<(&'a Value<'a>, usize, usize)>);

impl<'a> Unplaced<'a> {
    /// The other transactions that must precede `at`, each with its rank and the index of the step that has to wait.
    fn before(&self, at: usize, ranks: &[Ranks<'a>]) -> impl Iterator<Item = (usize, usize, usize)> {
        let lower = ranks[at].iter().enumerate().flat_map(|(step, &(key, rank))| {
            self.0.range((key, 0, 0)..(key, rank, 0)).map(move |&(_, rank, other)| (other, rank, step))
        });
        lower.filter(move |(other, ..)| *other != at)
    }
}

fn place(calls: &[&Operation<'_>], all: &[Steps<'_>], ranks: &[Ranks<'_>]) -> Result<(), Proof> {
    let steps = |at: usize| ranks[at].iter().map(move |&(key, rank)| (key, rank, at));
    let mut unplaced = Unplaced((0..calls.len()).flat_map(steps).collect());
    let mut waiting = Vec::new();
    let late = (0..calls.len()).find_map(|begun| {
        waiting.push(begun);
        while let Some(ready) = waiting.iter().position(|&at| unplaced.before(at, ranks).next().is_none()) {
            steps(waiting.remove(ready)).for_each(|step| _ = unplaced.0.remove(&step));
        }
        waiting.iter().copied().find(|&at| calls.get(begun + 1).is_none_or(|next| calls[at].precedes(next)))
    });
    let Some(late) = late else { return Ok(()) };
    let stale = unplaced
        .before(late, ranks)
        .find(|&(at, rank, _)| rank.is_multiple_of(2) && calls[late].precedes(calls[at]));
    if let Some((read, _, step)) = stale
        && let (_, Step::Append(element) | Step::Read([.., element])) = all[late][step]
    {
        let reason = format!(
            "Client {} read a list without {element}, which had been appended before the transaction began.",
            calls[read].process
        );
        return Err(("stale-list", reason, vec![read, late]));
    }
    // Each waits for another one, until one repeats or began after the first had ended.
    let (mut cycle, mut last) = (vec![late], late);
    while !calls[late].precedes(calls[last])
        && let Some((next, ..)) = unplaced.before(last, ranks).max()
    {
        if let Some(start) = cycle.iter().position(|&at| at == next) {
            cycle.drain(..start);
            break;
        }
        cycle.push(next);
        last = next;
    }
    let reason = format!(
        "{} transactions have no valid order: by the lists that they read and by their timing, they depend \
         on each other in a cycle.",
        cycle.len()
    );
    Err(("not-linearizable", reason, cycle))
}
