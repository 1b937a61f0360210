//! Checks a single history that Jepsen has written, of registers or of list appends.
//!
//! As in Jepsen's checkers, the order of the entries is their order in time, and `:time` is ignored. Every
//! operation in the file must fit the same model, since skipping an operation could hide a violation or cause
//! a false one.

use std::collections::{BTreeMap, HashMap};

use crate::edn::{self, Value};
use crate::findings::Findings;
use crate::history::{self, Operation, Outcome};
use crate::{Finding, Tally, Workload, lists, models};

const EXPECTED: &str =
    "expected :read, :write and :cas of integers, strings or keywords, or :txn of list appends";

/// Checks a Jepsen history. Returns its kind of workload, the counts of its operations, and its violations.
///
/// # Errors
/// Returns the reason if there is no verdict.
pub fn check_jepsen_history(text: &str) -> Result<(Workload, Tally, Vec<Finding>), String> {
    let (operations, keys) = parse(text)?;
    let mut tally = Tally::default();
    let mut findings = Findings::default();
    operations.iter().for_each(|operation| tally.add(operation));
    let first = operations.iter().find(|operation| operation.is_ok()).ok_or("no operation succeeded")?;
    let workload = if first.function == "txn" { Workload::Appends } else { Workload::Registers };
    if workload == Workload::Appends {
        if keys.iter().any(|key| *key != keys[0]) {
            return Err("transactions cannot have a :key".to_owned());
        }
        lists::check(&operations, &mut findings)?;
    } else {
        for (key, operations) in registers(operations, keys)? {
            findings.file =
                if key == Value::Nil { "the register".to_owned() } else { format!("register {key}") };
            check_register(operations, &mut findings).ok_or(EXPECTED)?;
        }
    }
    findings.all.sort_by_key(|finding| finding.time);
    match findings.undecided_reasons.into_iter().next() {
        Some(reason) if findings.all.is_empty() => Err(reason),
        _ => Ok((workload, tally, findings.all)),
    }
}

/// The operations of the clients, and the `:key` of each.
fn parse(text: &str) -> Result<(Vec<Operation<'_>>, Vec<Value<'_>>), String> {
    let mut operations = Vec::new();
    let mut keys = Vec::new();
    let mut open = HashMap::new();
    let mut time = 0;
    let mut last_index = None;
    edn::read(text, |line, mut map| {
        let process = match map.take("process") {
            Value::Int(process) => process,
            Value::Keyword("nemesis") => return Ok(()),
            _ => {
                return Err("expected an entry of Jepsen's history.edn, with a number as :process".to_owned());
            }
        };
        // Gaps in `:index` are allowed, since Jepsen's history for one of several keys has them.
        if let Some(index) = map.take("index").unsigned()
            && last_index.replace(index) >= Some(index)
        {
            return Err(":index does not increase; the file must contain a single history, sorted by :index"
                .to_owned());
        }
        let key = map.take("key");
        time += 1;
        history::add(&mut operations, &mut open, line, process, time, map)?;
        // An invocation has added an operation, so this appends its key. After a completion, the lengths are
        // equal already.
        keys.resize(operations.len(), key);
        Ok(())
    })?;
    Ok((operations, keys))
}

/// Groups the operations by register, and validates their form. The register is named by `:key`, or by values
/// of the form `[key value]`, which `jepsen.independent` writes.
fn registers<'a>(
    operations: Vec<Operation<'a>>,
    keys: Vec<Value<'a>>,
) -> Result<BTreeMap<Value<'a>, Vec<Operation<'a>>>, String> {
    let has_keys = keys.iter().any(|key| *key != Value::Nil);
    // Two other inputs look like a `[key value]` pair. A plain `:cas [old new]` differs in that its second
    // item is a scalar. An operation on a versioned register is invoked as `[nil value]` and completed as
    // `[version value]`; `has_version` recognizes that form by the nil.
    let is_pair = |operation: &Operation<'_>| matches!(operation.input.list(), Some([_, value]) if operation.function != "cas" || !value.is_scalar());
    let has_pairs =
        !has_keys && operations.iter().all(is_pair) && !operations.iter().all(Operation::has_version);
    let mut has_versions = None;
    let mut registers = BTreeMap::<_, Vec<_>>::new();
    for (mut operation, mut key) in operations.into_iter().zip(keys) {
        let mut input = &operation.input;
        let mut output = if operation.is_ok() { &operation.output } else { &operation.input };
        if has_pairs {
            match (input.list(), output.list()) {
                (Some([name, invoked]), Some([same, completed])) if name == same => {
                    (key, input, output) = (name.clone(), invoked, completed)
                }
                _ => {
                    return Err(operation.unsupported("expected [key value], with the key of the invocation"));
                }
            }
        }
        (operation.input, operation.output) = (input.clone(), output.clone());
        let is_uniform = *has_versions.get_or_insert(operation.has_version()) == operation.has_version();
        let (input, output, _) = operation.split_version().filter(|_| is_uniform).ok_or_else(|| {
            operation.unsupported(
                "expected [version value] in all operations or in none, with a version in each :ok",
            )
        })?;
        let fits = match (operation.function, input.list()) {
            ("read", _) => output.is_scalar() && (*input == Value::Nil || input == output),
            ("write", _) => input.is_scalar() && input == output,
            ("cas", Some([old, new])) => old.is_scalar() && new.is_scalar() && input == output,
            _ => false,
        };
        // Either all operations name their register, or none does.
        if !fits || !key.is_scalar() || (key != Value::Nil) != (has_keys || has_pairs) {
            return Err(operation.unsupported(EXPECTED));
        }
        registers.entry(key).or_default().push(operation);
    }
    Ok(registers)
}

/// Checks one register, whose initial value is nil. Many Jepsen tests set the register to 0 without recording
/// that write. So if the history is invalid from nil but valid from 0, the result is undecided instead of a
/// violation. Returns `None` if an operation is malformed.
fn check_register(mut operations: Vec<Operation<'_>>, findings: &mut Findings) -> Option<()> {
    let check = |operations: &[Operation<'_>]| {
        let mut register_findings = Findings { file: findings.file.clone(), ..Findings::default() };
        models::check(Workload::Registers, operations, &mut register_findings).map(|()| register_findings)
    };
    let mut register_findings = check(&operations)?;
    if !register_findings.all.is_empty() {
        let start = Operation { outcome: Outcome::Ok, ..Operation::invoked("write", Value::Int(0)) };
        operations.insert(0, start);
        let from_zero = check(&operations)?;
        if from_zero.all.is_empty() && from_zero.undecided_reasons.is_empty() {
            register_findings.all.clear();
            register_findings.mark_undecided(
                "the history is linearizable only if the register's initial value was 0; if it was, add a \
                 write of 0 at the start of the history",
            );
        }
    }
    findings.all.append(&mut register_findings.all);
    findings.undecided_reasons.append(&mut register_findings.undecided_reasons);
    Some(())
}
