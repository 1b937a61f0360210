//! Records each member's revision and KV hash, so that `history-checker` can detect diverged members. This
//! happens at the end of a run, and before a deliberately damaged member is replaced.

use std::rc::Rc;
use std::time::Duration;

use api::etcdserverpb::HashKvRequest;
use history_checker::MEMBERS;
use history_checker::edn::vector;

use crate::requests::{get, put, revision};
use crate::run::{Connection, LONG_TIMEOUT, Run};
use crate::worker::OperationError::Failed;
use crate::worker::{PROCESSES, Worker, done};

/// The most attempts at the final comparison. An attempt can fail because a compaction between the requests
/// to two members makes their hashes incomparable.
const ATTEMPTS: usize = 3;

/// Records the final comparison of all members. If it stays incomplete, adds the reasons to the journal as
/// notes.
pub(crate) async fn compare(worker: &mut Worker) {
    let run = Rc::clone(&worker.run);
    let mut notes = Vec::new();
    for _ in 0..ATTEMPTS {
        // Dead members are skipped, because waiting for their timeouts would leave time for a compaction.
        let responds = run.probe().await;
        let (alive, dead): (Vec<_>, Vec<_>) = (0..responds.len()).partition(|&index| responds[index]);
        let unresponsive_note = |index: &usize| {
            format!(
                "{} did not respond at the end of the test, so its data was not compared with that of the \
                 other members.",
                run.names[*index]
            )
        };
        notes = dead.iter().map(unresponsive_note).collect();
        if let Err(reason) = record_hashes(worker, &alive).await {
            notes.push(format!("The members' KV hashes could not be compared: {reason}."));
        }
        // With `--endpoints`, the user may have stopped a member for good, so dead members alone cause no
        // retry.
        if notes.is_empty() || run.options.is_external && notes.len() == dead.len() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    if run.options.is_external && run.names.len() == 1 {
        run.recorder.note("The members' data was not compared, since --endpoints has only one endpoint.");
    }
    notes.iter().for_each(|sentence| run.recorder.note(sentence));
}

/// Records one comparison of these members during the run, and ignores those that do not respond.
pub(crate) async fn compare_once(run: &Rc<Run>, members: &[usize]) {
    // As in Jepsen, each worker has a process number, which starts below `PROCESSES`. No workload uses the
    // two highest such numbers, so this worker takes one of them.
    let _ = record_hashes(&mut Worker::new(run, PROCESSES - 2, None), members).await;
}

/// Writes a marker key. Then records, for each member, `[revision compacted hash]`: the marker's
/// `mod_revision` on that member, the member's compacted revision, and the member's hash at the marker's
/// revision. The error says why the hashes cannot be compared.
async fn record_hashes(worker: &mut Worker, alive: &[usize]) -> Result<(), String> {
    let run = Rc::clone(&worker.run);
    let mut marker = Err("no member responds".to_owned());
    for &index in alive {
        // Each put uses a new key, since a put that has failed may still be applied.
        let key = run.key(&format!("end/{}", run.new_value()));
        let result = async { run.connect(index).await?.call(put(&key, "")).await }.await;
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
        let work = async |connection: Connection| {
            let found = connection.call(get(&key)).await.map_err(Failed)?;
            let mut state = vec![found.kvs.first().map_or(0, |kv| kv.mod_revision)];
            match connection.call_within(HashKvRequest { revision: state[0] }, LONG_TIMEOUT).await {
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
        // Makes the worker send its next operation to this member.
        worker.pinned = Some(index);
        // `MEMBERS` is the history file for these comparisons.
        if !worker.operate(MEMBERS, "compare", &written.to_string(), work).await {
            result = Err(format!("{name} does not respond"));
        }
    }
    result
}
