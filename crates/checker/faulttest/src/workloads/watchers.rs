//! The watching clients of the workloads `watches` and `kubernetes`, whose writers are in the module `keys`.
//! Each watch has a stream of its own, and is recorded as one operation.

use std::rc::Rc;
use std::time::Duration;

use api::Method;
use api::etcdserverpb::watch_request::RequestUnion::{CancelRequest, CreateRequest, ProgressRequest};
use api::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use api::mvccpb::event::EventType;
use client::{Error, Responses};
use futures_util::stream;
use history_checker::Workload;
use history_checker::edn::vector;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::Round;
use super::keys::{current, fields, read};
use crate::requests::{bytes, prefix_end, revision};
use crate::run::{Connection, REQUEST_TIMEOUT, Run};
use crate::worker::OperationError::Failed;
use crate::worker::{Worker, done};

/// The interval of progress requests.
const POLL: Duration = Duration::from_millis(100);
/// The number of extra watches with which a slow client fills the buffers of its unread stream. They are not
/// recorded.
const FILLER_WATCHES: usize = 40;
/// How long a slow client leaves its stream unread.
const STALL: Duration = Duration::from_millis(1_500);
/// The watch ID of a response to a progress request.
const WHOLE_STREAM: i64 = -1;

/// How the client behaves during a watch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Style {
    Plain,
    RequestsProgress,
    /// The client stops reading for a while.
    Slow,
    /// The watch is created on a stream that the client has stopped reading.
    SlowFromStart,
}

/// The parameters of one watch. It closes after `length`, or as soon as `is_over` returns true.
struct Plan<'a> {
    round: &'a Round,
    /// The watch starts at the revision after this one.
    after: i64,
    style: Style,
    length: Duration,
    is_over: &'a dyn Fn() -> bool,
}

/// Lists the keys, and then resumes each watch where the previous one closed, on a random member. Lists again
/// after a compaction, and sometimes at random.
pub(super) async fn resume(mut worker: Worker, workload: Workload) {
    // This is the revision up to which the client has all changes, or `None` if it must list the keys.
    let mut last = None;
    while !worker.run.is_stopped() {
        let round = current(&worker.run, workload);
        let client_endpoints = worker.run.client_endpoints();
        worker.pinned = Some(client_endpoints.start + worker.random.below(client_endpoints.len()));
        last = match last.filter(|_| !worker.random.one_in(4)) {
            // `read` lists the keys, and returns the revision of that list.
            None => read(&mut worker, &round).await,
            Some(after) => {
                let style = worker.random.pick(&[Style::Plain, Style::RequestsProgress]);
                let length = worker.between(100, 1_500);
                watch(&mut worker, Plan { round: &round, after, style, length, is_over: &|| false }).await
            }
        };
    }
}

/// Repeatedly starts a watch near the compacted revision or near the current revision. Some of these watches
/// leave their stream unread for a while.
pub(super) async fn watch_near_boundaries(mut worker: Worker) {
    while !worker.run.is_stopped() {
        let round = current(&worker.run, Workload::Kubernetes);
        let compacted = worker.run.hints.compacted.get();
        let newest = worker.run.hints.revision.get();
        let distance = worker.random.below(200);
        let (start, style) = worker.random.weighted(&[
            (8, (compacted, Style::Plain)),
            (2, (compacted - 1, Style::Plain)),
            (3, (newest - distance, Style::RequestsProgress)),
            (3, (newest + distance, Style::Plain)),
            (1, (newest, Style::Slow)),
            (1, (newest, Style::SlowFromStart)),
        ]);
        // The start is at most 2,000 revisions back, because an older one makes the server read much history
        // of unrelated keys.
        let after = start.max(newest - 2_000).max(1) - 1;
        let length = worker.between(200, 700);
        watch(&mut worker, Plan { round: &round, after, style, length, is_over: &|| false }).await;
    }
}

/// Keeps a watch open from before a fault until the cluster has recovered. With `is_future` it is a *future
/// watch*, which starts at a revision far in the future. Otherwise it is a *current watch*, which starts
/// after the current revision.
pub(super) async fn outlast_faults(mut worker: Worker, is_future: bool) {
    let run = Rc::clone(&worker.run);
    // With at most five members, each member has its own clients that run this function. Pinning these
    // clients to their endpoint then gives every member both a current and a future watch at all times.
    worker.pinned = (run.client_endpoints().len() <= 5).then(|| worker.endpoint());
    while !run.is_stopped() {
        let round = current(&run, Workload::Kubernetes);
        let fault_group = run.hints.fault_group.get();
        let after = run.hints.revision.get() + if is_future { 1_000_000 } else { 0 };
        // A future watch lasts for its round. A current watch lasts until the next group of faults is about
        // to begin.
        let is_over = || match is_future {
            true => current(&run, Workload::Kubernetes) != round,
            false => run.hints.fault_group.get() != fault_group,
        };
        let length = Duration::from_secs(40);
        watch(&mut worker, Plan { round: &round, after, style: Style::Plain, length, is_over: &is_over })
            .await;
    }
}

/// Runs and records one watch. Returns the revision up to which it has received all events, or `None` if a
/// compaction canceled it.
async fn watch(worker: &mut Worker, plan: Plan<'_>) -> Option<i64> {
    let run = Rc::clone(&worker.run);
    let mut received = Received { items: Vec::new(), position: Some(plan.after), last_event: 0 };
    let work = async |connection: Connection| {
        follow(&run, &connection, &plan, &mut received).await.map_err(Failed)?;
        done(vector(&received.items))
    };
    worker.operate(&plan.round.file, "watch", &plan.after.to_string(), work).await;
    received.position
}

/// Opens the stream, creates the watch, and collects its responses in `received` until the plan is over.
async fn follow(
    run: &Run,
    connection: &Connection,
    plan: &Plan<'_>,
    received: &mut Received,
) -> Result<(), Error> {
    let (requests, mut queue) = mpsc::unbounded_channel();
    let send = |request| _ = requests.send(WatchRequest { request_union: Some(request) });
    let create = |start_revision| {
        send(CreateRequest(WatchCreateRequest {
            key: bytes(&plan.round.prefix),
            range_end: prefix_end(&plan.round.prefix),
            start_revision,
            // Watches with and without previous values are both covered.
            prev_kv: plan.style != Style::RequestsProgress,
            progress_notify: true,
            ..WatchCreateRequest::default()
        }));
    };
    // The planted mistake is to watch from the current revision (0), which skips events.
    let start = if run.options.plants("from-now") { 0 } else { plan.after + 1 };
    let mut fillers =
        if matches!(plan.style, Style::Slow | Style::SlowFromStart) { FILLER_WATCHES } else { 0 };
    (0..fillers).for_each(|_| create(0));
    if plan.style != Style::SlowFromStart {
        create(start);
    }
    let opening = connection.client.open(
        Method::Watch,
        stream::poll_fn(move |context| queue.poll_recv(context)),
        false,
    );
    let mut responses: Responses<WatchResponse> =
        timeout(REQUEST_TIMEOUT, opening).await.unwrap_or(Err(Error::Late))?;
    let mut length = plan.length;
    if fillers > 0 {
        run.sleep_unless_stopped(STALL).await;
        if plan.style == Style::SlowFromStart {
            create(start);
        }
        run.sleep_unless_stopped(STALL / 5).await;
        length += STALL / 2;
    }

    let until = Instant::now() + length;
    let mut next_request = Instant::now();
    // The ID of the recorded watch, once the server has confirmed its creation.
    let mut id = None;
    while Instant::now() < until && !run.is_stopped() && !(plan.is_over)() {
        if plan.style == Style::RequestsProgress && id.is_some() && Instant::now() >= next_request {
            send(ProgressRequest(WatchProgressRequest {}));
            next_request = Instant::now() + POLL;
        }
        let Ok(next) = timeout(POLL, responses.message()).await else { continue };
        let Ok(Some(response)) = next else { break };
        // Watches are created in the order of their requests, so the first confirmations belong to the filler
        // watches, which are now canceled.
        if response.created && fillers > 0 {
            fillers -= 1;
            send(CancelRequest(WatchCancelRequest { watch_id: response.watch_id }));
            continue;
        }
        id = id.or(response.created.then_some(response.watch_id));
        if id.is_some_and(|id| [id, WHOLE_STREAM].contains(&response.watch_id)) {
            received.add(plan.round, &response);
            run.hints.compacted.update(|known| known.max(response.compact_revision));
            if response.canceled {
                break;
            }
        }
    }
    Ok(())
}

/// What one watch has received.
struct Received {
    /// The events and notices, as EDN.
    items: Vec<String>,
    /// The revision up to which all events have arrived, or `None` after a compaction canceled the watch.
    position: Option<i64>,
    /// The revision of the last event, to detect a revision that is split over two responses.
    last_event: i64,
}

impl Received {
    fn add(&mut self, round: &Round, response: &WatchResponse) {
        for (at, event) in response.events.iter().enumerate() {
            let Some(kv) = &event.kv else { continue };
            if at == 0 && kv.mod_revision == self.last_event {
                self.items.push(format!("[:split {}]", kv.mod_revision));
            }
            // `fields` formats a version of a key for the history. A deletion has no value.
            let change = fields(round, kv, event.r#type() == EventType::Put);
            self.items.push(match &event.prev_kv {
                Some(previous) => format!("[{change} [{}]]", fields(round, previous, true)),
                None => format!("[{change}]"),
            });
            self.last_event = kv.mod_revision;
            self.position = self.position.max(Some(kv.mod_revision));
        }
        if response.compact_revision > 0 {
            self.items.push(format!("[:compacted {}]", response.compact_revision));
            self.position = None;
        } else if response.events.is_empty() && !response.created && !response.canceled {
            self.items.push(format!("[:progress {}]", revision(response.header)));
            self.position = self.position.max(Some(revision(response.header)));
        }
    }
}
