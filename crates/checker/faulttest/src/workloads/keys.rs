//! The clients that write and list the keys of the workloads `watches` and `kubernetes`.

use std::rc::Rc;

use api::etcdserverpb::RangeRequest;
use api::etcdserverpb::compare::TargetUnion::ModRevision;
use api::etcdserverpb::request_op::Request::{RequestDeleteRange, RequestPut, RequestRange};
use api::mvccpb::KeyValue;
use history_checker::Workload;
use history_checker::edn::{optional, vector};

use super::Round;
use crate::requests::{delete, equals, found, get, list, number, put, revision, txn};
use crate::run::{Connection, Run};
use crate::worker::OperationError::{Failed, Rejected, Unknown};
use crate::worker::{Done, Worker};

/// The number of keys in a round. With one digit, the keys sort in the same order as their numbers.
const KEYS: usize = 8;
/// The length of a round, in seconds.
const ROUND: u64 = 10;
/// A historical read goes back by fewer than this many revisions.
const MAX_REVISIONS_BACK: i64 = 100;

/// The workload's current round.
pub(super) fn current(run: &Run, workload: Workload) -> Round {
    Round::new(run, workload, run.round(ROUND))
}

/// Formats a version of a key for the history, as `mod-revision key value create-revision
/// version`. The value is `nil` unless the key `exists`.
pub(super) fn fields(round: &Round, kv: &KeyValue, exists: bool) -> String {
    let value = optional(exists.then(|| number(&kv.value)));
    format!("{} {} {value} {} {}", kv.mod_revision, round.number_of(&kv.key), kv.create_revision, kv.version)
}

/// Formats the keys that a read has found as an EDN vector, with the [`fields`] of each.
fn changes(round: &Round, found: &[KeyValue]) -> String {
    vector(found.iter().map(|kv| format!("[{}]", fields(round, kv, true))))
}

/// The client of the workload `watches`. Until the run stops, it puts and deletes keys without a condition,
/// and sometimes lists them.
pub(super) async fn write(mut worker: Worker) {
    while !worker.run.is_stopped() {
        let round = current(&worker.run, Workload::Watches);
        let key = worker.random.below(KEYS);
        let new = Some(worker.run.new_value());
        // The choices are: delete one key, put two keys, put one key, or list the keys.
        let (keys, new) = match worker.random.below(8) {
            0 => (vec![key], None),
            1 => (vec![key, (key + 1) % KEYS], new),
            2..6 => (vec![key], new),
            _ => {
                read(&mut worker, &round).await;
                continue;
            }
        };
        let value = optional(new);
        let work = async |connection: Connection| {
            let header = if new.is_some() {
                let puts = keys.iter().map(|key| RequestPut(put(&round.key(key), &value)));
                connection.call(txn(vec![], puts.collect(), vec![])).await.map_err(Unknown)?.header
            } else {
                let response = connection.call(delete(&round.key(key))).await.map_err(Unknown)?;
                (response.deleted > 0).then_some(response.header).ok_or(Rejected)?
            };
            let at = revision(header);
            // `Done` has the result for the history, and the revision of the response.
            Ok(Done(vector(keys.iter().map(|key| format!("[{at} {key} {value}]"))), Some(at)))
        };
        let invocation = vector(keys.iter().map(|key| format!("[{key} {value}]")));
        worker.operate(&round.file, "write", &invocation, work).await;
    }
}

/// Creates, updates and deletes keys as Kubernetes does: if the key is unchanged, write it, and otherwise
/// read it.
pub(super) async fn update(mut worker: Worker) {
    let run = Rc::clone(&worker.run);
    // Long values fill the buffers of slow watchers, but would also fill a cluster that is never compacted.
    let padding_bytes = if run.options.is_external { 0 } else { 1_000 };
    let mut key = 0;
    let mut mod_revisions = [0; KEYS];
    while !run.is_stopped() {
        let round = current(&run, Workload::Kubernetes);
        if worker.random.one_in(6) {
            read(&mut worker, &round).await;
        }
        if worker.random.one_in(3) {
            key = worker.random.below(KEYS);
        }
        let name = round.key(key);
        // A missing key is created. An existing key is deleted (`None`) with a probability of 1 in 3, and
        // otherwise updated.
        let new = (mod_revisions[key] == 0 || !worker.random.one_in(3)).then(|| run.new_value());
        let value = optional(new);
        let mut invocation = format!("{key} {} {value}", mod_revisions[key]);
        let mut success = vec![match new {
            Some(_) => RequestPut(put(&name, &(value.clone() + &" ".repeat(padding_bytes)))),
            None => RequestDeleteRange(delete(&name)),
        }];
        if new.is_some() && may_abort(&run) && worker.random.one_in(4) {
            // The transaction also reads at an old revision, chosen at random from two. The revision of the
            // last compaction is still readable, while a read at the revision before it aborts the
            // transaction.
            let revision = (run.hints.compacted.get() - worker.random.below(2)).max(1);
            success.push(RequestRange(RangeRequest { revision, ..get(&name) }));
            invocation += &format!(" [:and-read-at {revision}]");
        }
        let request = txn(
            vec![equals(name.as_bytes(), ModRevision(mod_revisions[key]))],
            success,
            vec![RequestRange(get(&name))],
        );
        let work = async |connection: Connection| {
            let response = match connection.call(request).await {
                Err(error) if error.is(api::Error::Compacted) => return Err(Failed(error)),
                result => result.map_err(Unknown)?,
            };
            let at = revision(response.header);
            if !response.succeeded {
                let found = found(response);
                mod_revisions[key] = found.first().map_or(0, |kv| kv.mod_revision);
                return Ok(Done(format!("[:conflict {}]", changes(&round, &found)), Some(at)));
            }
            mod_revisions[key] = if new.is_some() { at } else { 0 };
            if new.is_none() {
                run.hints.deleted.set(at);
            }
            Ok(Done(format!("[:written [[{at} {key} {value}]]]"), Some(at)))
        };
        worker.operate(&round.file, "update", &format!("[{invocation}]"), work).await;
    }
}

/// Whether a write transaction may also read a compacted revision, which must abort the transaction on every
/// member. Members that disagree about the abort stay diverged, which hides all other bugs. So this is tried
/// only near the end of a run, and never on the user's cluster.
fn may_abort(run: &Run) -> bool {
    !run.options.is_external && run.recorder.now() > run.options.length * 9 / 10
}

/// Lists all keys of the round, at once or in pages, at the current or an earlier revision. Returns the
/// revision that it read, if it succeeded.
pub(super) async fn read(worker: &mut Worker, round: &Round) -> Option<i64> {
    let revisions_back = if worker.random.one_in(4) { worker.random.below(MAX_REVISIONS_BACK) } else { 0 };
    let limit = worker.random.pick(&[0, 3]);
    let serializable = worker.run.options.plants("serializable");
    let mut listed = None;
    let work = async |connection: Connection| {
        let request = RangeRequest { limit, serializable, ..list(&round.prefix) };
        let mut page = connection.call(request.clone()).await.map_err(Failed)?;
        let newest = revision(page.header);
        let at = (newest - revisions_back).max(1);
        let page_from =
            async |key| match connection.call(RangeRequest { key, revision: at, ..request.clone() }).await {
                Err(error) if error.is(api::Error::Compacted) => Err(Rejected),
                result => result.map_err(Failed),
            };
        if at < newest {
            page = page_from(request.key.clone()).await?;
        }
        let mut found = page.kvs.clone();
        // The limit on the number of keys ends the loop if a faulty server keeps reporting more.
        while let Some(last) = page.kvs.last().filter(|_| page.more && found.len() <= KEYS) {
            page = page_from([&last.key[..], &[0]].concat().into()).await?;
            found.extend_from_slice(&page.kvs);
        }
        listed = Some(at);
        Ok(Done(format!("[{at} {}]", changes(round, &found)), Some(newest)))
    };
    worker.operate(&round.file, "read", "nil", work).await;
    listed
}
