//! Records each member's revision and hash at the end of a run.

use std::rc::Rc;
use std::time::Duration;

use api::etcdserverpb::HashKvRequest;
use judge::MEMBERS;
use judge::edn::vector;

use crate::requests::{get, put, revision};
use crate::run::{Connection, LONG_LIMIT};
use crate::worker::Undone::Failed;
use crate::worker::{Worker, done};

/// A compaction between two requests makes their hashes incomparable.
const ATTEMPTS: usize = 3;

pub(crate) async fn compare(worker: &mut Worker) {
    let mut obstacle = String::new();
    for _ in 0..ATTEMPTS {
        match attempt(worker).await {
            Ok(()) => return,
            Err(reason) => obstacle = reason,
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    worker.run.recorder.note(&format!("Not all hashes were compared: {obstacle}."));
}

async fn attempt(worker: &mut Worker) -> Result<(), String> {
    let run = Rc::clone(&worker.run);
    let mut marker = Err(String::new());
    for index in 0..run.names.len() {
        // A new key each time, since a put that has failed may still be applied.
        let key = run.key(&format!("end/{}", run.new_value()));
        let result = async { run.connect(index).await?.ask(put(&key, "")).await }.await;
        marker = result.map(|response| (key, revision(response.header))).map_err(|error| error.to_string());
        if marker.is_ok() {
            break;
        }
    }
    let (key, written) = marker?;
    let mut result = Ok(());
    let mut compacted = None;
    for (index, name) in run.names.iter().enumerate() {
        let work = async |to: Connection| {
            let found = to.ask(get(&key)).await.map_err(Failed)?;
            let mut state = vec![found.kvs.first().map_or(0, |kv| kv.mod_revision)];
            match to.ask_within(HashKvRequest { revision: state[0] }, LONG_LIMIT).await {
                Ok(hash) => {
                    // Servers report "never compacted" as -1 or 0.
                    state.extend([hash.compact_revision.max(0), hash.hash.into()]);
                    if *compacted.get_or_insert(state[1]) != state[1] {
                        result = Err("the members have compacted different revisions".to_owned());
                    }
                }
                Err(error) => result = Err(format!("{name}: {error}")),
            }
            done(vector(state))
        };
        worker.pinned = Some(index);
        if !worker.operate(MEMBERS, "compare", &written.to_string(), work).await {
            result = Err(format!("{name} does not answer"));
        }
    }
    result
}
