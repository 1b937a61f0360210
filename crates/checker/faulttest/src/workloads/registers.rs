//! Reads, writes, deletions, and writes that compare, each of one key.

use api::etcdserverpb::RangeRequest;
use api::etcdserverpb::compare::TargetUnion;
use api::etcdserverpb::request_op::Request::RequestPut;
use history_checker::Workload;
use history_checker::edn::optional;

use super::Round;
use crate::requests::{delete, equals, get, number, put, txn};
use crate::run::Connection;
use crate::worker::Undone::{Failed, Unknown};
use crate::worker::{Worker, done, done_if};

/// How many seconds a key is used.
const ROUND: u64 = 5;

pub(super) async fn run(mut worker: Worker, writes: bool) {
    let serializable = worker.run.options.plants("serializable");
    // What this client has last read, to compare with.
    let mut seen: Option<i64> = None;
    while !worker.run.is_stopped() {
        let Round { folder: key, file } =
            Round::new(&worker.run, Workload::Registers, worker.run.round(ROUND));
        let new = worker.run.new_value().to_string();
        match (worker.random.below(8), seen.take()) {
            (0..6, Some(old)) if writes => {
                let value = format!("[{old} {new}]");
                let is_old = equals(key.as_bytes(), TargetUnion::Value(old.to_string().into()));
                let swap = txn(vec![is_old], vec![RequestPut(put(&key, &new))], vec![]);
                let work =
                    async |to: Connection| done_if(to.ask(swap).await.map_err(Unknown)?.succeeded, &value);
                worker.operate(&file, "cas", &value, work).await;
            }
            (0..3, _) if writes => {
                let work =
                    async |to: Connection| to.ask(put(&key, &new)).await.map_err(Unknown).and(done(&new));
                worker.operate(&file, "write", &new, work).await;
            }
            (3, _) if writes => {
                let work =
                    async |to: Connection| to.ask(delete(&key)).await.map_err(Unknown).and(done("nil"));
                worker.operate(&file, "write", "nil", work).await;
            }
            (choice, _) => {
                let work = async |to: Connection| {
                    let mut read = RangeRequest { serializable, ..get(&key) };
                    if choice == 7 {
                        read.revision = to.revision(&key, serializable).await.map_err(Failed)?;
                    }
                    seen = to.ask(read).await.map_err(Failed)?.kvs.first().map(|kv| number(&kv.value));
                    done(optional(seen))
                };
                worker.operate(&file, "read", "nil", work).await;
            }
        }
    }
}
