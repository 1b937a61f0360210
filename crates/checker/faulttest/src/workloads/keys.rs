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
use crate::worker::Undone::{Failed, Rejected, Unknown};
use crate::worker::{Done, Worker};

/// The number of keys at a time. With one digit, their names and their numbers have the same order.
const KEYS: usize = 8;
/// How many seconds they are used.
const ROUND: u64 = 10;
/// How many revisions reads go back.
const PAST: i64 = 100;

pub(super) fn current(run: &Run, workload: Workload) -> Round {
    Round::new(run, workload, run.round(ROUND))
}

/// The items of a change, without the brackets.
pub(super) fn fields(round: &Round, kv: &KeyValue, exists: bool) -> String {
    let value = optional(exists.then(|| number(&kv.value)));
    format!("{} {} {value} {} {}", kv.mod_revision, round.number_of(&kv.key), kv.create_revision, kv.version)
}

fn changes(round: &Round, found: &[KeyValue]) -> String {
    vector(found.iter().map(|kv| format!("[{}]", fields(round, kv, true))))
}

/// Puts one or two keys, or deletes one, without a condition.
pub(super) async fn write(mut worker: Worker) {
    while !worker.run.is_stopped() {
        let round = current(&worker.run, Workload::Watches);
        let key = worker.random.below(KEYS);
        let new = Some(worker.run.new_value());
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
        let work = async |to: Connection| {
            let header = if new.is_some() {
                let puts = keys.iter().map(|key| RequestPut(put(&round.key(key), &value)));
                to.ask(txn(vec![], puts.collect(), vec![])).await.map_err(Unknown)?.header
            } else {
                let response = to.ask(delete(&round.key(key))).await.map_err(Unknown)?;
                (response.deleted > 0).then_some(response.header).ok_or(Rejected)?
            };
            let at = revision(header);
            Ok(Done(vector(keys.iter().map(|key| format!("[{at} {key} {value}]"))), Some(at)))
        };
        let asked = vector(keys.iter().map(|key| format!("[{key} {value}]")));
        worker.operate(&round.file, "write", &asked, work).await;
    }
}

/// Creates, updates and deletes keys as Kubernetes does: if the key is unchanged, write it, and otherwise read it.
pub(super) async fn update(mut worker: Worker) {
    let run = Rc::clone(&worker.run);
    // Long values fill the buffers of slow watchers, but would also fill a cluster that is never compacted.
    let size = if run.options.is_external { 0 } else { 1_000 };
    let mut key = 0;
    let mut known = [0; KEYS];
    while !run.is_stopped() {
        let round = current(&run, Workload::Kubernetes);
        if worker.random.one_in(6) {
            read(&mut worker, &round).await;
        }
        if worker.random.one_in(3) {
            key = worker.random.below(KEYS);
        }
        let name = round.key(key);
        let new = (known[key] == 0 || !worker.random.one_in(3)).then(|| run.new_value());
        let value = optional(new);
        let mut asked = format!("{key} {} {value}", known[key]);
        let mut success = vec![match new {
            Some(_) => RequestPut(put(&name, &(value.clone() + &" ".repeat(size)))),
            None => RequestDeleteRange(delete(&name)),
        }];
        if new.is_some() && may_abort(&run) && worker.random.one_in(4) {
            let revision = (run.hints.compacted.get() - worker.random.below(2)).max(1);
            success.push(RequestRange(RangeRequest { revision, ..get(&name) }));
            asked += &format!(" [:and-read-at {revision}]");
        }
        let request = txn(
            vec![equals(name.as_bytes(), ModRevision(known[key]))],
            success,
            vec![RequestRange(get(&name))],
        );
        let work = async |to: Connection| {
            let response = match to.ask(request).await {
                Err(error) if error.is(api::Error::Compacted) => return Err(Failed(error)),
                result => result.map_err(Unknown)?,
            };
            let at = revision(response.header);
            if !response.succeeded {
                let found = found(response);
                known[key] = found.first().map_or(0, |kv| kv.mod_revision);
                return Ok(Done(format!("[:conflict {}]", changes(&round, &found)), Some(at)));
            }
            known[key] = if new.is_some() { at } else { 0 };
            if new.is_none() {
                run.hints.deleted.set(at);
            }
            Ok(Done(format!("[:written [[{at} {key} {value}]]]"), Some(at)))
        };
        worker.operate(&round.file, "update", &format!("[{asked}]"), work).await;
    }
}

/// Whether a write may also read a compacted revision, which must abort it on every member. Members that disagree about
/// that stay different, and hide all other bugs. So it is tried only near the end, and never on the user's cluster.
fn may_abort(run: &Run) -> bool {
    !run.options.is_external && run.recorder.now() > run.options.length * 9 / 10
}

/// Lists all keys, at once or in pages, now or at an earlier revision. Returns that revision.
pub(super) async fn read(worker: &mut Worker, round: &Round) -> Option<i64> {
    let ago = if worker.random.one_in(4) { worker.random.below(PAST) } else { 0 };
    let limit = worker.random.pick(&[0, 3]);
    let serializable = worker.run.options.plants("serializable");
    let mut listed = None;
    let work = async |to: Connection| {
        let request = RangeRequest { limit, serializable, ..list(&round.folder) };
        let mut page = to.ask(request.clone()).await.map_err(Failed)?;
        let newest = revision(page.header);
        let at = (newest - ago).max(1);
        let page_from = async |key| match to.ask(RangeRequest { key, revision: at, ..request.clone() }).await
        {
            Err(error) if error.is(api::Error::Compacted) => Err(Rejected),
            result => result.map_err(Failed),
        };
        if at < newest {
            page = page_from(request.key.clone()).await?;
        }
        let mut found = page.kvs.clone();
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
