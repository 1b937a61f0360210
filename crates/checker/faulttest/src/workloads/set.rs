//! The workload `set`, as in Jepsen: clients add elements, each as a key of its own, and list them. After the
//! last fault, all sets are read again to detect lost writes.

use api::etcdserverpb::RangeRequest;
use history_checker::Workload;
use history_checker::edn::vector;
use tokio::time::{Duration, Instant, sleep};

use super::Round;
use crate::requests::{list, put};
use crate::run::{Connection, LONG_TIMEOUT};
use crate::worker::OperationError::{Failed, Unknown};
use crate::worker::{Worker, done};

/// The length of a round, in seconds. Each round fills a new set.
const ROUND: u64 = 3;

pub(super) async fn run(mut worker: Worker) {
    while !worker.run.is_stopped() {
        let round = Round::new(&worker.run, Workload::Set, worker.run.round(ROUND));
        if worker.random.one_in(4) {
            read(&mut worker, &round, "read").await;
            continue;
        }
        let element = worker.run.new_value().to_string();
        let add = put(&round.key(&element), "");
        let work =
            async |connection: Connection| connection.call(add).await.map_err(Unknown).and(done(&element));
        worker.operate(&round.file, "add", &element, work).await;
    }
}

/// Lists the keys of a round, and records the elements that they stand for as an operation named `function`.
/// Returns whether the read succeeded.
pub(super) async fn read(worker: &mut Worker, round: &Round, function: &str) -> bool {
    // With this planted mistake, reads can be stale. Final reads stay linearizable, so that a stale one is
    // not mistaken for a lost write.
    let serializable = worker.run.options.plants("serializable") && function == "read";
    let request = RangeRequest { keys_only: true, serializable, ..list(&round.prefix) };
    let work = async |connection: Connection| {
        let found = connection.call(request).await.map_err(Failed)?;
        done(vector(found.kvs.iter().map(|kv| round.number_of(&kv.key))))
    };
    worker.operate(&round.file, function, "nil", work).await
}

/// Records a final read of every set. A failed read is retried at the next endpoint, and the remaining sets
/// are skipped if one set stays unreadable for [`LONG_TIMEOUT`].
pub(crate) async fn read_all(worker: &mut Worker) {
    let mut endpoints = worker.run.client_endpoints().cycle();
    worker.pinned = endpoints.next();
    for number in 0..=worker.run.round(ROUND) {
        let round = Round::new(&worker.run, Workload::Set, number);
        let deadline = Instant::now() + LONG_TIMEOUT;
        while worker.run.recorder.has_file(&round.file) && !read(worker, &round, "final-read").await {
            if Instant::now() > deadline {
                return;
            }
            worker.pinned = endpoints.next();
            sleep(Duration::from_millis(100)).await;
        }
    }
}
