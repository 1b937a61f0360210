//! Jepsen's set: each element is a key of its own, and all of them are read again after the last fault.

use api::etcdserverpb::RangeRequest;
use history_checker::Workload;
use history_checker::edn::vector;
use tokio::time::{Duration, Instant, sleep};

use super::Round;
use crate::requests::{list, put};
use crate::run::{Connection, LONG_LIMIT};
use crate::worker::Undone::{Failed, Unknown};
use crate::worker::{Worker, done};

/// How many seconds a set grows.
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
        let work = async |to: Connection| to.ask(add).await.map_err(Unknown).and(done(&element));
        worker.operate(&round.file, "add", &element, work).await;
    }
}

/// Records the numbers of all keys of a round.
pub(super) async fn read(worker: &mut Worker, round: &Round, function: &str) -> bool {
    let serializable = worker.run.options.plants("serializable") && function == "read";
    let request = RangeRequest { keys_only: true, serializable, ..list(&round.folder) };
    let work = async |to: Connection| {
        let found = to.ask(request).await.map_err(Failed)?;
        done(vector(found.kvs.iter().map(|kv| round.number_of(&kv.key))))
    };
    worker.operate(&round.file, function, "nil", work).await
}

/// Reads every set once more, unless no member answers.
pub(crate) async fn read_all(worker: &mut Worker) {
    let mut endpoints = worker.run.served().cycle();
    worker.pinned = endpoints.next();
    for number in 0..=worker.run.round(ROUND) {
        let round = Round::new(&worker.run, Workload::Set, number);
        let deadline = Instant::now() + LONG_LIMIT;
        while worker.run.recorder.has(&round.file) && !read(worker, &round, "final-read").await {
            if Instant::now() > deadline {
                return;
            }
            worker.pinned = endpoints.next();
            sleep(Duration::from_millis(100)).await;
        }
    }
}
