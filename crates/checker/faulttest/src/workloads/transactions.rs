//! The workload `transactions`, which is Jepsen's `wr`: one request reads and overwrites several keys, in any
//! order and without a condition.

use api::etcdserverpb::RangeRequest;
use api::etcdserverpb::ResponseOp;
use api::etcdserverpb::request_op::Request::{RequestPut, RequestRange};
use api::etcdserverpb::response_op::Response::ResponseRange;
use history_checker::Workload;
use history_checker::edn::vector;

use super::Round;
use crate::requests::{get, number, put, revision, txn};
use crate::run::Connection;
use crate::worker::OperationError::{Failed, Unknown};
use crate::worker::{Done, Worker};

/// The number of keys in a round.
const KEYS: u64 = 4;
/// The length of a round, in seconds.
const ROUND: u64 = 10;
/// The maximum number of steps in a transaction.
const STEPS: u64 = 6;

/// One step of a transaction: a key, and the value to write, or `None` to read the key.
type Step = (u64, Option<i64>);

pub(super) async fn run(mut worker: Worker) {
    // The planted mistake `serializable` makes the reads serializable, so that they can be stale.
    let serializable = worker.run.options.plants("serializable");
    while !worker.run.is_stopped() {
        let round = Round::new(&worker.run, Workload::Transactions, worker.run.round(ROUND));
        let may_write = !worker.random.one_in(3);
        let mut steps: Vec<Step> = Vec::new();
        for _ in 0..2 + worker.random.below(STEPS - 1) {
            let key = worker.random.below(KEYS);
            // A server refuses a transaction that puts the same key twice.
            let is_written = steps.iter().any(|(other, value)| *other == key && value.is_some());
            let writes = may_write && !is_written && worker.random.one_in(2);
            steps.push((key, writes.then(|| worker.run.new_value())));
        }
        let requests = steps.iter().map(|(key, value)| match value {
            Some(value) => RequestPut(put(&round.key(key), &value.to_string())),
            None => RequestRange(RangeRequest { serializable, ..get(&round.key(key)) }),
        });
        let request = txn(vec![], requests.collect(), vec![]);
        // After an error, a transaction with a write may still take effect, but one that only reads has none.
        let classify_error = if steps.iter().any(|(_, value)| value.is_some()) { Unknown } else { Failed };
        let work = async |connection: Connection| {
            let response = connection.call(request).await.map_err(classify_error)?;
            Ok(Done(describe(&steps, &response.responses), Some(revision(response.header))))
        };
        worker.operate(&round.file, "txn", &describe(&steps, &[]), work).await;
    }
}

/// Formats the steps as EDN for the history. `responses` is empty for an invocation.
fn describe(steps: &[Step], responses: &[ResponseOp]) -> String {
    vector(steps.iter().enumerate().map(|(at, (key, value))| {
        match (value, responses.get(at).and_then(|operation| operation.response.as_ref())) {
            (Some(value), _) => format!("[:w {key} {value}]"),
            (None, Some(ResponseRange(range))) => {
                let found = range.kvs.first().map(|kv| vector([number(&kv.value), kv.mod_revision]));
                format!("[:r {key} {}]", found.as_deref().unwrap_or("nil"))
            }
            (None, _) => format!("[:r {key} nil]"),
        }
    }))
}
