//! Transactions that read lists and append to them.
//!
//! Each reads its lists at one revision, and writes them if none has changed since.

use std::collections::BTreeMap;

use api::etcdserverpb::RangeRequest;
use api::etcdserverpb::compare::TargetUnion::ModRevision;
use api::etcdserverpb::request_op::Request::{RequestPut, RequestRange};
use client::Error;
use history_checker::Workload;
use history_checker::edn::vector;

use super::Round;
use crate::requests::{equals, found, get, put, txn};
use crate::run::Connection;
use crate::worker::Undone::{Failed, Unknown};
use crate::worker::{Worker, done, done_if};

/// The number of lists at a time.
const KEYS: u64 = 3;
/// How many seconds they are used.
const ROUND: u64 = 3;
/// The longest transaction.
const OPERATIONS: u64 = 3;

/// One operation of a transaction: of a key, with the value to append or none to read.
type Operation = (u64, Option<i64>);

/// A list as it is stored, and its revision; 0 if there is none.
type Lists = BTreeMap<u64, (String, i64)>;

pub(super) async fn run(mut worker: Worker, writes: bool) {
    let serializable = worker.run.options.plants("serializable");
    while !worker.run.is_stopped() {
        let number = worker.run.round(ROUND);
        let round = Round::new(&worker.run, Workload::Appends, number);
        let operations: Vec<Operation> = (0..=worker.random.below(OPERATIONS))
            .map(|_| {
                let key = number * KEYS + worker.random.below(KEYS);
                let appends = writes && !worker.random.one_in(3);
                (key, appends.then(|| worker.run.new_value()))
            })
            .collect();
        let asked = vector(operations.iter().map(|(key, value)| match value {
            Some(value) => format!("[:append {key} {value}]"),
            None => format!("[:r {key} nil]"),
        }));
        let one_by_one = worker.random.one_in(6);
        let work = async |to: Connection| {
            let mut lists: Lists = operations.iter().map(|(key, _)| (*key, (String::new(), 0))).collect();
            read(&to, &round, &mut lists, serializable, one_by_one).await.map_err(Failed)?;
            let result = execute(&mut lists, &operations);
            let mut unchanged = Vec::new();
            let mut puts = Vec::new();
            for (key, (list, revision)) in &lists {
                unchanged.push(equals(round.key(key).as_bytes(), ModRevision(*revision)));
                if operations.iter().any(|(other, value)| other == key && value.is_some()) {
                    puts.push(RequestPut(put(&round.key(key), list)));
                }
            }
            if puts.is_empty() {
                return done(result);
            }
            done_if(to.ask(txn(unchanged, puts, vec![])).await.map_err(Unknown)?.succeeded, &result)
        };
        worker.operate(&round.file, "txn", &asked, work).await;
    }
}

/// Reads all lists of a transaction as they are at one revision: together, or one after the other.
async fn read(
    to: &Connection,
    round: &Round,
    lists: &mut Lists,
    serializable: bool,
    one_by_one: bool,
) -> Result<(), Error> {
    let reads = lists.keys().map(|key| RangeRequest { serializable, ..get(&round.key(key)) });
    let mut stored = Vec::new();
    if one_by_one {
        let revision = to.revision(&round.folder, serializable).await?;
        for read in reads {
            stored.extend(to.ask(RangeRequest { revision, ..read }).await?.kvs);
        }
    } else {
        stored = found(to.ask(txn(vec![], reads.map(RequestRange).collect(), vec![])).await?);
    }
    for kv in stored {
        let list = String::from_utf8_lossy(&kv.value).into_owned();
        lists.insert(round.number_of(&kv.key).cast_unsigned(), (list, kv.mod_revision));
    }
    Ok(())
}

/// Appends to the lists, and returns what the transaction saw.
fn execute(lists: &mut Lists, operations: &[Operation]) -> String {
    vector(operations.iter().map(|(key, value)| {
        let (list, _) = lists.entry(*key).or_default();
        match value {
            Some(value) => {
                let blank = if list.is_empty() { "" } else { " " };
                *list += &format!("{blank}{value}");
                format!("[:append {key} {value}]")
            }
            None if list.is_empty() => format!("[:r {key} nil]"),
            None => format!("[:r {key} [{list}]]"),
        }
    }))
}
