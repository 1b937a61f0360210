//! Jepsen's `wr`: one request reads and overwrites several keys, in any order and without a condition.

use api::etcdserverpb::RangeRequest;
use api::etcdserverpb::ResponseOp;
use api::etcdserverpb::request_op::Request::{RequestPut, RequestRange};
use api::etcdserverpb::response_op::Response::ResponseRange;
use history_checker::Workload;
use history_checker::edn::vector;

use super::Round;
use crate::requests::{get, number, put, revision, txn};
use crate::run::Connection;
use crate::worker::Undone::{Failed, Unknown};
use crate::worker::{Done, Worker};

/// The number of keys at a time.
const KEYS: u64 = 4;
/// How many seconds they are used.
const ROUND: u64 = 10;
/// The longest transaction.
const STEPS: u64 = 6;

/// A key, with the value to write or none to read.
type Step = (u64, Option<i64>);

pub(super) async fn run(mut worker: Worker) {
    let serializable = worker.run.options.plants("serializable");
    while !worker.run.is_stopped() {
        let round = Round::new(&worker.run, Workload::Transactions, worker.run.round(ROUND));
        let may_write = !worker.random.one_in(3);
        let mut steps: Vec<Step> = Vec::new();
        for _ in 0..2 + worker.random.below(STEPS - 1) {
            let key = worker.random.below(KEYS);
            // A server refuses two puts of one key.
            let is_written = steps.iter().any(|(other, value)| *other == key && value.is_some());
            let writes = may_write && !is_written && worker.random.one_in(2);
            steps.push((key, writes.then(|| worker.run.new_value())));
        }
        let requests = steps.iter().map(|(key, value)| match value {
            Some(value) => RequestPut(put(&round.key(key), &value.to_string())),
            None => RequestRange(RangeRequest { serializable, ..get(&round.key(key)) }),
        });
        let request = txn(vec![], requests.collect(), vec![]);
        let undone = if steps.iter().any(|(_, value)| value.is_some()) { Unknown } else { Failed };
        let work = async |to: Connection| {
            let response = to.ask(request).await.map_err(undone)?;
            Ok(Done(describe(&steps, &response.responses), Some(revision(response.header))))
        };
        worker.operate(&round.file, "txn", &describe(&steps, &[]), work).await;
    }
}

fn describe(steps: &[Step], responses: &[ResponseOp]) -> String {
    vector(steps.iter().enumerate().map(|(at, (key, value))| {
        match (value, responses.get(at).and_then(|one| one.response.as_ref())) {
            (Some(value), _) => format!("[:w {key} {value}]"),
            (None, Some(ResponseRange(range))) => {
                let found = range.kvs.first().map(|kv| vector([number(&kv.value), kv.mod_revision]));
                format!("[:r {key} {}]", found.as_deref().unwrap_or("nil"))
            }
            (None, _) => format!("[:r {key} nil]"),
        }
    }))
}
