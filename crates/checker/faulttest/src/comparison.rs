//! Records each member's revision and hash at the end of a run, and those of damaged members before they are replaced.

use std::rc::Rc;
use std::time::Duration;

use api::etcdserverpb::HashKvRequest;
use history_checker::MEMBERS;
use history_checker::edn::vector;

use crate::requests::{get, put, revision};
use crate::run::{Connection, LONG_LIMIT, Run};
use crate::worker::Undone::Failed;
use crate::worker::{PROCESSES, Worker, done};

/// A compaction between two requests makes their hashes incomparable.
const ATTEMPTS: usize = 3;

pub(crate) async fn compare(worker: &mut Worker) {
    let run = Rc::clone(&worker.run);
    let mut obstacles = Vec::new();
    for _ in 0..ATTEMPTS {
        // Waiting for a dead member between the others would leave time for a compaction.
        let answers = run.probe().await;
        let (alive, dead): (Vec<_>, Vec<_>) = (0..answers.len()).partition(|&index| answers[index]);
        let silent = |index: &usize| {
            format!(
                "{} did not respond at the end of the test, so its data was not compared with that of the \
                 other members.",
                run.names[*index]
            )
        };
        obstacles = dead.iter().map(silent).collect();
        if let Err(reason) = attempt(worker, &alive).await {
            obstacles.push(format!("The members' KV hashes could not be compared: {reason}."));
        }
        // The user may have stopped a member for good.
        if obstacles.is_empty() || run.options.is_external && obstacles.len() == dead.len() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    if run.options.is_external && run.names.len() == 1 {
        run.recorder.note("The members' data was not compared, since --endpoints has only one endpoint.");
    }
    obstacles.iter().for_each(|sentence| run.recorder.note(sentence));
}

/// Compares some members once, as far as they respond.
pub(crate) async fn sample(run: &Rc<Run>, members: &[usize]) {
    let _ = attempt(&mut Worker::new(run, PROCESSES - 2, None), members).await;
}

async fn attempt(worker: &mut Worker, alive: &[usize]) -> Result<(), String> {
    let run = Rc::clone(&worker.run);
    let mut marker = Err("no member responds".to_owned());
    for &index in alive {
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
    for &index in alive {
        let name = &run.names[index];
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
                Err(error) if error.is(api::Error::PermissionDenied) => {
                    result = Err("the user needs the role root to request a hash".to_owned())
                }
                Err(error) => result = Err(format!("{name}: {error}")),
            }
            done(vector(state))
        };
        worker.pinned = Some(index);
        if !worker.operate(MEMBERS, "compare", &written.to_string(), work).await {
            result = Err(format!("{name} does not respond"));
        }
    }
    result
}
