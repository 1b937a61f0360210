//! The workload `appends`: transactions that read lists and append to them. Each list is the value of one
//! key.
//!
//! A transaction reads its lists at one revision, and writes them back if none has changed since.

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
use crate::worker::OperationError::{Failed, Unknown};
use crate::worker::{Worker, done, done_if};

/// The number of lists in a round.
const KEYS: u64 = 3;
/// The length of a round, in seconds.
const ROUND: u64 = 3;
/// The maximum number of operations in a transaction.
const OPERATIONS: u64 = 3;

/// One operation of a transaction: a key, and the value to append to its list, or `None` to read the list.
type Operation = (u64, Option<i64>);

/// For each key, its list as space-separated numbers, and its mod revision, which is 0 if the key does not
/// exist.
type Lists = BTreeMap<u64, (String, i64)>;

/// Runs random transactions until the run stops. If `writes` is false, they only read.
pub(super) async fn run(mut worker: Worker, writes: bool) {
    let serializable = worker.run.options.plants("serializable");
    while !worker.run.is_stopped() {
        let number = worker.run.round(ROUND);
        let round = Round::new(&worker.run, Workload::Appends, number);
        let operations: Vec<Operation> = (0..=worker.random.below(OPERATIONS))
            .map(|_| {
                // Each round has its own key numbers.
                let key = number * KEYS + worker.random.below(KEYS);
                let appends = writes && !worker.random.one_in(3);
                (key, appends.then(|| worker.run.new_value()))
            })
            .collect();
        let invocation = vector(operations.iter().map(|(key, value)| match value {
            Some(value) => format!("[:append {key} {value}]"),
            None => format!("[:r {key} nil]"),
        }));
        let one_by_one = worker.random.one_in(6);
        let work = async |connection: Connection| {
            let mut lists: Lists = operations.iter().map(|(key, _)| (*key, (String::new(), 0))).collect();
            read(&connection, &round, &mut lists, serializable, one_by_one).await.map_err(Failed)?;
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
            done_if(connection.call(txn(unchanged, puts, vec![])).await.map_err(Unknown)?.succeeded, &result)
        };
        worker.operate(&round.file, "txn", &invocation, work).await;
    }
}

/// Reads all lists of a transaction as they are at one revision. It sends one `Txn` for all lists or, if
/// `one_by_one` is set, one `Range` for each.
async fn read(
    connection: &Connection,
    round: &Round,
    lists: &mut Lists,
    serializable: bool,
    one_by_one: bool,
) -> Result<(), Error> {
    let reads = lists.keys().map(|key| RangeRequest { serializable, ..get(&round.key(key)) });
    let mut stored = Vec::new();
    if one_by_one {
        let revision = connection.revision(&round.prefix, serializable).await?;
        for read in reads {
            stored.extend(connection.call(RangeRequest { revision, ..read }).await?.kvs);
        }
    } else {
        // `found` returns the key-values of all ranges in the transaction.
        stored = found(connection.call(txn(vec![], reads.map(RequestRange).collect(), vec![])).await?);
    }
    for kv in stored {
        let list = String::from_utf8_lossy(&kv.value).into_owned();
        lists.insert(round.number_of(&kv.key).cast_unsigned(), (list, kv.mod_revision));
    }
    Ok(())
}

/// Applies the operations to the local copies in `lists`. Returns the operations in EDN, each read with the
/// list that it saw.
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
