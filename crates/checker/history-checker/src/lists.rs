//! Checks that transactions of `[:r key list]` and `[:append key element]` are strictly serializable.
//!
//! This needs no search. No element is appended to a list twice, so the longest read of a list gives each
//! step on it a *rank*:
//!
//! | step | rank |
//! |---|---|
//! | a read of `n` elements | `2n` |
//! | the append of the element after them | `2n + 1` |
//! | an append that was never read | the highest |
//!
//! An order of the transactions explains all reads if and only if the ranks of each list never decrease in
//! it. The check builds such an order greedily: it *places* a transaction next as soon as that transaction
//! has begun and no other unplaced transaction has a lower rank on one of its lists. The history is valid if
//! every transaction is placed before it ends.

use std::collections::{BTreeMap, BTreeSet};

use crate::edn::Value;
use crate::findings::Findings;
use crate::history::{Operation, Outcome};

/// The rank of an append that no read has seen.
const UNREAD: usize = usize::MAX;

/// A violation: its rule, its reason, and the indexes of the transactions that prove it, with the culprit
/// first.
type Proof = (&'static str, String, Vec<usize>);

#[derive(Clone, Copy)]
enum Step<'a> {
    Read(&'a [Value<'a>]),
    Append(&'a Value<'a>),
}

/// The steps of a transaction, each with its key.
type Steps<'a> = Vec<(&'a Value<'a>, Step<'a>)>;
/// The rank of each step of a transaction, each with its key.
type Ranks<'a> = Vec<(&'a Value<'a>, usize)>;
/// Elements, each with the key of its list.
type Elements<'a> = BTreeSet<(&'a Value<'a>, &'a Value<'a>)>;

/// Checks a history of list appends. Fails if an operation does not have the expected form.
pub(crate) fn check(operations: &[Operation<'_>], findings: &mut Findings) -> Result<(), String> {
    let mut transactions: Vec<_> = operations.iter().filter(|one| one.outcome != Outcome::Failed).collect();
    transactions.sort_by_key(|transaction| transaction.begun);
    let mut all_steps = Vec::new();
    let mut appended = Elements::new();
    for transaction in &transactions {
        let expected = "expected a :txn of [:r key list] and [:append key element], completed as invoked";
        let steps = steps(transaction).ok_or_else(|| transaction.unsupported(expected))?;
        for &(key, step) in &steps {
            if let Step::Append(element) = step
                && !appended.insert((key, element))
            {
                return Err(transaction.unsupported("an element is appended to the same list twice"));
            }
        }
        all_steps.push(steps);
    }
    if let Err((rule, reason, proof)) =
        rank(&transactions, &all_steps, &appended).and_then(|ranks| place(&transactions, &all_steps, &ranks))
    {
        findings.add(rule, reason, proof.into_iter().map(|at| transactions[at].witness()).collect());
    }
    Ok(())
}

/// Parses the steps of a transaction. If the transaction got no response, its reads are left out. Returns
/// `None` if the transaction is malformed.
fn steps<'a>(transaction: &'a Operation<'a>) -> Option<Steps<'a>> {
    let invoked = transaction.input.list().filter(|_| transaction.function == "txn")?;
    let completed = if transaction.is_ok() { transaction.output.list()? } else { invoked };
    let mut steps = Vec::new();
    for (invoked, completed) in invoked.iter().zip(completed) {
        let part @ [function, key, value] = completed.list()? else { return None };
        match function.keyword().filter(|_| key.is_scalar())? {
            "append" if invoked == completed && value.is_scalar() => steps.push((key, Step::Append(value))),
            "r" if !transaction.is_ok() => {}
            "r" if invoked.list()?.starts_with(&part[..2]) && value.list()?.iter().all(Value::is_scalar) => {
                steps.push((key, Step::Read(value.list()?)));
            }
            _ => return None,
        }
    }
    (invoked.len() == completed.len()).then_some(steps)
}

/// Ranks the steps of all transactions. Fails if the reads contradict each other, the appends, or the order
/// within a transaction.
fn rank<'a>(
    transactions: &[&Operation<'_>],
    all_steps: &[Steps<'a>],
    appended: &Elements<'a>,
) -> Result<Vec<Ranks<'a>>, Proof> {
    // For each key, this has the longest list that was read, with the index of its reader.
    let mut longest = BTreeMap::new();
    // For each key and each element that was read in its list, this has the rank of the element's append.
    let mut ranks = BTreeMap::new();
    for (at, steps) in all_steps.iter().enumerate() {
        let client = transactions[at].process;
        for &(key, step) in steps {
            let Step::Read(list) = step else { continue };
            let (reader, longest_list) = longest.entry(key).or_insert((at, &list[..0]));
            if let Some((one, other)) = list.iter().zip(*longest_list).find(|(one, other)| one != other) {
                let reason =
                    format!("Client {client} read {one} in list {key}, where another read has {other}.");
                return Err(("not-linearizable", reason, vec![at, *reader]));
            }
            for (index, element) in list.iter().enumerate().skip(longest_list.len()) {
                if !appended.contains(&(key, element))
                    || ranks.insert((key, element), 2 * index + 1).is_some()
                {
                    let reason = format!(
                        "Client {client} read {element} in list {key} more often than it was appended."
                    );
                    return Err(("phantom", reason, vec![at]));
                }
                (*reader, *longest_list) = (at, list);
            }
        }
    }
    let ranked = all_steps.iter().enumerate().map(|(at, steps)| {
        let step_ranks = Ranks::from_iter(steps.iter().map(|&(key, step)| match step {
            Step::Read(list) => (key, 2 * list.len()),
            Step::Append(element) => (key, ranks.get(&(key, element)).copied().unwrap_or(UNREAD)),
        }));
        // A transaction with an unknown outcome is left out if no read shows that it took effect.
        if !transactions[at].is_ok() && step_ranks.iter().all(|(_, rank)| *rank == UNREAD) {
            return Ok(Vec::new());
        }
        // Within one transaction, the ranks on each list must not decrease either.
        let mut last = BTreeMap::new();
        if let Some((key, _)) = step_ranks.iter().find(|&&(key, rank)| last.insert(key, rank) > Some(rank)) {
            let client = transactions[at].process;
            let reason =
                format!("List {key} contradicts the order of the steps in a transaction of client {client}.");
            return Err(("not-linearizable", reason, vec![at, longest[key].0]));
        }
        Ok(step_ranks)
    });
    ranked.collect()
}

/// The key, the rank and the transaction of each step that is not placed yet.
struct Unplaced<'a>(BTreeSet<(&'a Value<'a>, usize, usize)>);

impl<'a> Unplaced<'a> {
    /// The unplaced steps of other transactions that must precede the transaction `at`. Each item has the
    /// other transaction, the rank of its step, and the index of the step of `at` that must wait.
    fn before(&self, at: usize, ranks: &[Ranks<'a>]) -> impl Iterator<Item = (usize, usize, usize)> {
        let lower = ranks[at].iter().enumerate().flat_map(|(step, &(key, rank))| {
            self.0.range((key, 0, 0)..(key, rank, 0)).map(move |&(_, rank, other)| (other, rank, step))
        });
        lower.filter(move |(other, ..)| *other != at)
    }
}

/// Places the transactions as the module's header describes. Fails with a stale read or a dependency cycle if
/// one cannot be placed before it ends.
fn place(transactions: &[&Operation<'_>], all_steps: &[Steps<'_>], ranks: &[Ranks<'_>]) -> Result<(), Proof> {
    let steps = |at: usize| ranks[at].iter().map(move |&(key, rank)| (key, rank, at));
    let mut unplaced = Unplaced((0..transactions.len()).flat_map(steps).collect());
    let mut waiting = Vec::new();
    // The transactions join `waiting` in the order of their start, and `begun` is the index of the latest to
    // join. A waiting transaction is late if it cannot be placed, and either has ended before transaction
    // `begun + 1` begins, or no transaction is left to begin.
    let late = (0..transactions.len()).find_map(|begun| {
        waiting.push(begun);
        while let Some(ready) = waiting.iter().position(|&at| unplaced.before(at, ranks).next().is_none()) {
            steps(waiting.remove(ready)).for_each(|step| _ = unplaced.0.remove(&step));
        }
        waiting
            .iter()
            .copied()
            .find(|&at| transactions.get(begun + 1).is_none_or(|next| transactions[at].precedes(next)))
    });
    let Some(late) = late else { return Ok(()) };
    // An even rank is a read. If the late transaction waits for a read that began after it had ended, that
    // read was stale.
    let stale = unplaced
        .before(late, ranks)
        .find(|&(at, rank, _)| rank.is_multiple_of(2) && transactions[late].precedes(transactions[at]));
    if let Some((read, _, step)) = stale
        && let (_, Step::Append(element) | Step::Read([.., element])) = all_steps[late][step]
    {
        let reason = format!(
            "Client {} read a list without {element}, which had been appended before the transaction began.",
            transactions[read].process
        );
        return Err(("stale-list", reason, vec![read, late]));
    }
    // Every unplaced transaction waits for another. Follow that chain from `late`, until a transaction
    // repeats or one began after `late` had ended.
    let mut cycle = vec![late];
    let mut last = late;
    while !transactions[late].precedes(transactions[last])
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
