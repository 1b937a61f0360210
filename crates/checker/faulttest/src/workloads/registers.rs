//! The workload `registers`: reads, writes, deletions and compare-and-swaps of a single key.

use api::etcdserverpb::RangeRequest;
use api::etcdserverpb::compare::TargetUnion;
use api::etcdserverpb::request_op::Request::RequestPut;
use history_checker::Workload;
use history_checker::edn::optional;

use super::Round;
use crate::requests::{delete, equals, get, number, put, txn};
use crate::run::Connection;
use crate::worker::OperationError::{Failed, Unknown};
use crate::worker::{Worker, done, done_if};

/// The length of a round, in seconds. Each round uses a new key.
const ROUND: u64 = 5;

/// Runs random operations until the run stops. If `writes` is false, the client only reads.
pub(super) async fn run(mut worker: Worker, writes: bool) {
    // If the mistake `serializable` is planted, reads are serializable and so can be stale.
    let serializable = worker.run.options.plants("serializable");
    // The value that this client has just read, which a compare-and-swap then expects.
    let mut seen: Option<i64> = None;
    while !worker.run.is_stopped() {
        let Round { prefix: key, file } =
            Round::new(&worker.run, Workload::Registers, worker.run.round(ROUND));
        let new = worker.run.new_value().to_string();
        // A random number from 0 to 7 selects the operation: the first arm that applies wins.
        match (worker.random.below(8), seen.take()) {
            (0..6, Some(old)) if writes => {
                let value = format!("[{old} {new}]");
                let is_old = equals(key.as_bytes(), TargetUnion::Value(old.to_string().into()));
                let swap = txn(vec![is_old], vec![RequestPut(put(&key, &new))], vec![]);
                let work = async |connection: Connection| {
                    done_if(connection.call(swap).await.map_err(Unknown)?.succeeded, &value)
                };
                worker.operate(&file, "cas", &value, work).await;
            }
            (0..3, _) if writes => {
                let work = async |connection: Connection| {
                    connection.call(put(&key, &new)).await.map_err(Unknown).and(done(&new))
                };
                worker.operate(&file, "write", &new, work).await;
            }
            (3, _) if writes => {
                let work = async |connection: Connection| {
                    connection.call(delete(&key)).await.map_err(Unknown).and(done("nil"))
                };
                worker.operate(&file, "write", "nil", work).await;
            }
            (choice, _) => {
                let work = async |connection: Connection| {
                    let mut read = RangeRequest { serializable, ..get(&key) };
                    // Some reads first fetch the current revision, and then read at exactly that revision.
                    if choice == 7 {
                        read.revision = connection.revision(&key, serializable).await.map_err(Failed)?;
                    }
                    seen =
                        connection.call(read).await.map_err(Failed)?.kvs.first().map(|kv| number(&kv.value));
                    done(optional(seen))
                };
                worker.operate(&file, "read", "nil", work).await;
            }
        }
    }
}
