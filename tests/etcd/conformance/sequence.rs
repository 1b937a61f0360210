//! A sequence sends the same requests, one after the other, to both systems.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::*;
use futures_util::future::select_all;
use tokio_stream::StreamExt as _;

use crate::call::{Call, Side, Watch};
use crate::fields::{self, Fields};
use crate::generate::Generator;
use crate::pair::{self, Pair, Route};
use crate::rules::{Difference, Rules};
use crate::watching::{ALL_EVENTS, Stream, Watcher};

/// Small limits, so that small requests exceed them.
const FLAGS: [&str; 4] = ["--max-request-bytes", "4096", "--max-txn-ops", "8"];

/// How long a watch stream is observed after the client has closed its side. This must stay far below the
/// minute after which Cairn clears a `NOSPACE` alarm by itself.
const OPEN_AFTER_CLOSE: Duration = Duration::from_millis(500);

/// A step that lasts so long may let a short lease expire in one system only, or make remaining TTLs differ.
const STALL: Duration = Duration::from_secs(1);

/// The state of both systems, as far as further requests or their expected answers depend on it.
#[derive(Default)]
pub(crate) struct Known {
    pub(crate) revision: i64,
    pub(crate) compacted: i64,
    /// A key was deleted at the compacted revision. etcd 3.5.1 removes that tombstone, later versions keep
    /// it.
    pub(crate) tombstones_at_compacted: bool,
    /// Streams on which a compaction has canceled a watcher. etcd 3.7 sends no progress there any more.
    pub(crate) without_progress: BTreeSet<usize>,
    /// The last compaction may still be running.
    compacting: bool,
    pub(crate) leases: Vec<i64>,
    pub(crate) server_chosen: i64,
    pub(crate) watchers: Vec<Watcher>,
    pub(crate) member: u64,
}

impl Known {
    /// True if both versions answer a progress request. etcd 3.5 always does. etcd 3.7 does not without
    /// watchers, or while a watcher may still read the history or waits for a future revision.
    pub(crate) fn tells_progress(&self, stream: usize) -> bool {
        if self.without_progress.contains(&stream) {
            return false;
        }
        let mut on_stream = self.watchers.iter().filter(|watcher| watcher.stream == stream).peekable();
        on_stream.peek().is_some()
            && on_stream.all(|watcher| !watcher.behind && watcher.start <= self.revision + 1)
    }
}

/// The result of a sequence.
pub(crate) struct Report {
    pub(crate) operations: usize,
    /// The first difference. It ends the sequence, since later answers would differ too.
    pub(crate) divergence: Option<Divergence>,
}

/// A request whose answers differ.
pub(crate) struct Divergence {
    pub(crate) operation: usize,
    pub(crate) call: String,
    pub(crate) differences: Vec<Difference>,
    /// The response depends on the lease clock, and the sequence was stalled.
    may_be_timing: bool,
}

struct Run<'a> {
    route: Route,
    rules: &'a Rules,
    sides: [Side; 2],
    streams: BTreeMap<usize, [Stream; 2]>,
    known: Known,
}

/// Runs the sequence of a seed. etcd's lease clock cannot be controlled, so a difference in leases after a
/// stall does not count unless it occurs three times.
pub(crate) async fn run(
    route: Route,
    seed: u64,
    operations: usize,
    rules: &Rules,
    talk: bool,
) -> Result<Report> {
    for _ in 0..2 {
        let report = run_once(route, seed, operations, rules, talk).await?;
        match &report.divergence {
            Some(divergence) if divergence.may_be_timing => {
                println!("seed {seed}: repeated, since {} differs after a stall", divergence.call);
            }
            _ => return Ok(report),
        }
    }
    run_once(route, seed, operations, rules, talk).await
}

/// Runs the sequence of a seed on a new pair of servers.
async fn run_once(route: Route, seed: u64, operations: usize, rules: &Rules, talk: bool) -> Result<Report> {
    let pair = tokio::task::spawn_blocking(move || Pair::start_by(route, &FLAGS)).await??;
    let sides = [Side::connect(pair.etcd.clone()).await?, Side::connect(pair.cairn.clone()).await?];
    let mut run = Run { route, rules, sides, streams: BTreeMap::new(), known: Known::default() };
    run.begin().await?;
    let mut generator = Generator::new(seed);
    let mut was_stalled = false;
    for operation in 0..=operations {
        let call = match operation {
            // In the end the events of all watchers are compared.
            last if last == operations => Call::Watch(Watch::Settle),
            _ if pair::members() > 1 => askable(generator.next(&run.known)),
            _ => generator.next(&run.known),
        };
        if talk {
            println!("{operation:>4} at revision {}: {call:?}", run.known.revision);
        }
        run.sides.iter_mut().for_each(Side::turn);
        let began = Instant::now();
        let differences = run.step(&call).await;
        was_stalled |= began.elapsed() > STALL;
        if !differences.is_empty() {
            let may_be_timing = was_stalled && matches!(call, Call::LeaseGrant(_) | Call::LeaseTimeToLive(_));
            let divergence = Divergence { operation, call: format!("{call:?}"), differences, may_be_timing };
            return Ok(Report { operations: operation, divergence: Some(divergence) });
        }
    }
    Ok(Report { operations, divergence: None })
}

/// Members of etcd up to 3.5 skip the reads of a transaction if they do not answer it. A read at a compacted
/// or future revision then makes the transaction fail on one member only, and their data differs from then
/// on. So such transactions read at the current revision here.
fn askable(mut call: Call) -> Call {
    fn read_now(txn: &mut TxnRequest) {
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            match &mut op.request {
                Some(request_op::Request::RequestRange(range)) => range.revision = 0,
                Some(request_op::Request::RequestTxn(txn)) => read_now(txn),
                _ => {}
            }
        }
    }
    if let Call::Txn(txn) = &mut call {
        read_now(txn);
    }
    call
}

impl Run<'_> {
    /// Creates the watcher of all events, and reads the status of both systems.
    async fn begin(&mut self) -> Result<()> {
        self.known.revision = 1;
        let everything = WatchCreateRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            start_revision: 0,
            ..Default::default()
        };
        let differences = self.create(ALL_EVENTS, everything).await;
        anyhow::ensure!(differences.is_empty(), "watching everything: {differences:?}");
        let status = self.sides[0].call(&Call::Status).await;
        let member = fields::value(&status, "StatusResponse.header.member_id");
        self.known.member = member.context("a header")?.parse()?;
        Ok(())
    }

    async fn step(&mut self, call: &Call) -> Vec<Difference> {
        match call {
            Call::Watch(Watch::Create(stream, request)) => self.create(*stream, request.clone()).await,
            Call::Watch(Watch::Cancel(stream, id)) => self.cancel(*stream, *id).await,
            Call::Watch(Watch::Progress(stream)) => self.progress(*stream).await,
            Call::Watch(Watch::Close(stream)) => self.close(*stream).await,
            Call::Watch(Watch::Settle) => self.compare_watchers().await,
            _ => {
                let mut differences = Vec::new();
                if let Call::Compact(_) = call {
                    // One system could cancel a lagging watcher, while the other one has already sent its
                    // events.
                    differences = self.compare_watchers().await;
                    let behind = self.known.watchers.iter().filter(|watcher| watcher.behind);
                    let behind: Vec<(usize, i64)> =
                        behind.map(|watcher| (watcher.stream, watcher.id)).collect();
                    for (stream, id) in behind {
                        differences.extend(self.cancel(stream, id).await);
                    }
                }
                // The other members of a cluster compact in the background.
                let removing = self.known.compacting || pair::members() > 1 && self.known.compacted > 0;
                if matches!(call, Call::HashKv(_)) && removing {
                    // Without live keys, etcd's hash depends on the progress of the compaction. A second
                    // compaction is refused, but only after the first one has finished.
                    let revision = self.known.compacted;
                    let (_, found) =
                        self.send(&Call::Compact(CompactionRequest { revision, physical: true })).await;
                    differences.extend(found);
                    self.known.compacting = false;
                }
                let (cairn, found) = self.send(call).await;
                differences.extend(found);
                if let Call::LeaseGrant(request) = call
                    && request.ttl < 60
                {
                    // The lease would expire during the sequence, on each system at another time.
                    let (_, found) =
                        self.send(&Call::LeaseRevoke(LeaseRevokeRequest { id: request.id })).await;
                    differences.extend(found);
                }
                if let Call::Range(request) = call {
                    differences.extend(self.stream(request, &cairn).await);
                }
                differences
            }
        }
    }

    /// Sends a request to both systems. Returns Cairn's answer, and the differences.
    async fn send(&mut self, call: &Call) -> (Fields, Vec<Difference>) {
        let [etcd, cairn] = &mut self.sides;
        let (etcd, cairn) = tokio::join!(etcd.call(call), cairn.call(call));
        self.learn(call, &etcd);
        let differences = self.rules.compare(&etcd, &cairn);
        (cairn, differences)
    }

    fn learn(&mut self, call: &Call, answer: &Fields) {
        let refused = answer.iter().any(|(place, _)| place.contains("error."));
        let revision = answer.iter().find(|(place, _)| {
            place.split('.').nth(1) == Some("header") && place.ends_with("header.revision")
        });
        if let Some((_, revision)) = revision {
            self.known.revision = self.known.revision.max(revision.parse().unwrap_or_default());
        }
        match call {
            Call::Compact(request) if !refused => {
                self.known.compacted = request.revision;
                self.known.compacting = !request.physical;
                self.known.tombstones_at_compacted =
                    self.streams[&ALL_EVENTS][0].deletes_at(request.revision);
            }
            Call::LeaseGrant(request) if !refused => {
                let id = match request.id {
                    0 => {
                        self.known.server_chosen += 1;
                        crate::call::SERVER_CHOSEN + self.known.server_chosen - 1
                    }
                    id => id,
                };
                self.known.leases.push(id);
            }
            Call::LeaseRevoke(request) if !refused => self.known.leases.retain(|id| *id != request.id),
            _ => {}
        }
    }

    /// etcd 3.5 has no `RangeStream`, so its answer is compared with that of `Range`. If both systems are
    /// etcd, which counts differently there, their answers are compared with each other.
    async fn stream(&self, request: &RangeRequest, whole: &Fields) -> Vec<Difference> {
        let told = async |side: &Side| match side.range_stream(request.clone()).await {
            Ok(answer) => Some(side.hide(fields::of(&answer))),
            // Only unsupported requests may be refused by one system alone.
            Err(status) if status.code() == tonic::Code::Unimplemented => None,
            Err(status) => {
                let told = fields::of_error(&status).into_iter();
                Some(told.map(|(place, value)| (format!("Range.{place}"), value)).collect())
            }
        };
        let Some(answer) = told(&self.sides[1]).await else { return Vec::new() };
        let of_etcd = if self.route == Route::ProxiedEtcd { told(&self.sides[0]).await } else { None };
        let whole = of_etcd.as_ref().unwrap_or(whole);
        let named = |fields: &Fields| {
            fields.iter().map(|(place, value)| (format!("(stream) {place}"), value.clone())).collect()
        };
        self.rules.compare(&named(whole), &named(&answer))
    }

    fn open(&mut self, stream: usize) -> &mut [Stream; 2] {
        let [etcd, cairn] = &self.sides;
        let channels = [etcd, cairn].map(|side| side.channel_of(stream));
        self.streams.entry(stream).or_insert_with(|| channels.map(Stream::open))
    }

    /// Sends the same request on the streams of both systems, and waits for the answers.
    async fn ask(&mut self, stream: usize, request: RequestUnion) -> [Option<WatchResponse>; 2] {
        for side in &self.sides {
            side.catch_up(side.channel_of(stream)).await;
        }
        let [etcd, cairn] = self.open(stream);
        let counts = [etcd.notices(), cairn.notices()];
        etcd.send(request.clone());
        cairn.send(request);
        let (etcd, cairn) =
            tokio::join!(etcd.await_notices(counts[0] + 1), cairn.await_notices(counts[1] + 1));
        [etcd, cairn]
    }

    async fn create(&mut self, stream: usize, request: WatchCreateRequest) -> Vec<Difference> {
        let is_compacted = request.start_revision != 0 && request.start_revision < self.known.compacted;
        if is_compacted && self.route != Route::Direct {
            // The proxy may still have what the cluster has compacted, and then goes on where etcd cancels.
            return Vec::new();
        }
        let begin = self.open(stream).each_ref().map(Stream::len);
        let answers = self.ask(stream, RequestUnion::CreateRequest(request.clone())).await;
        let differences = self.compare_notices(&answers);
        if let [Some(answer), _] = answers
            && !answer.canceled
            && differences.is_empty()
        {
            let start =
                if request.start_revision == 0 { self.known.revision + 1 } else { request.start_revision };
            let behind = start <= self.known.revision;
            let id = answer.watch_id;
            self.known.watchers.push(Watcher {
                stream,
                id,
                request,
                start,
                doomed: is_compacted,
                begin,
                behind,
            });
            if is_compacted {
                // This response must not be taken for the answer to the next request.
                return self.compare_watchers().await;
            }
        }
        differences
    }

    async fn cancel(&mut self, stream: usize, id: i64) -> Vec<Difference> {
        let mut differences = self.compare_watchers().await;
        if self.known.watchers.iter().any(|watcher| watcher.stream == stream && watcher.id == id) {
            let answers =
                self.ask(stream, RequestUnion::CancelRequest(WatchCancelRequest { watch_id: id })).await;
            differences.extend(self.compare_notices(&answers));
            self.known.watchers.retain(|watcher| (watcher.stream, watcher.id) != (stream, id));
        } else {
            // There is no answer to this, which shows at the next request.
            for side in self.open(stream) {
                side.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: id }));
            }
            if self.known.tells_progress(stream) {
                differences.extend(self.progress(stream).await);
            }
        }
        differences
    }

    async fn progress(&mut self, stream: usize) -> Vec<Difference> {
        // etcd 3.5.1 answers before waiting events, later versions after them.
        let mut differences = self.compare_watchers().await;
        let answers = self.ask(stream, RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
        differences.extend(self.compare_notices(&answers));
        differences
    }

    async fn close(&mut self, stream: usize) -> Vec<Difference> {
        let mut differences = self.compare_watchers().await;
        self.known.watchers.retain(|watcher| watcher.stream != stream);
        self.known.without_progress.remove(&stream);
        if let Some([mut etcd, mut cairn]) = self.streams.remove(&stream) {
            etcd.close();
            cairn.close();
            // Both are expected to go on. Only if one ends does the other get the whole timeout to end too.
            let ends = [Box::pin(etcd.await_end()), Box::pin(cairn.await_end())];
            if tokio::time::timeout(OPEN_AFTER_CLOSE, select_all(ends)).await.is_ok() {
                tokio::join!(etcd.await_end(), cairn.await_end());
            }
            differences.extend(self.rules.compare(&etcd.end(), &cairn.end()));
        }
        differences
    }

    async fn compare_watchers(&mut self) -> Vec<Difference> {
        let revision = self.known.revision;
        let [etcd, cairn] = &self.streams[&ALL_EVENTS];
        tokio::join!(etcd.await_revision(revision), cairn.await_revision(revision));
        let history = etcd.history();
        let mut differences = Vec::new();
        for watcher in &mut self.known.watchers {
            let expected = watcher.expects(&history);
            watcher.behind &= expected == 0;
            for (side, stream) in self.streams[&watcher.stream].iter().enumerate() {
                if !stream.await_events(watcher, side, expected).await {
                    let server = ["etcd", "cairn"][side];
                    let place = format!("{server} does not tell this watcher what it must: {watcher:?}");
                    let wanted = if watcher.doomed {
                        "a cancellation".to_owned()
                    } else {
                        format!("{expected} events")
                    };
                    differences.push(Difference { place, etcd: wanted.clone(), cairn: wanted });
                }
            }
        }
        differences.extend(self.compare_streams());
        let ended = self.known.watchers.iter().filter(|watcher| watcher.doomed);
        self.known.without_progress.extend(ended.map(|watcher| watcher.stream));
        self.known.watchers.retain(|watcher| !watcher.doomed);
        differences
    }

    /// Compares the new responses to the watchers of both systems.
    fn compare_streams(&mut self) -> Vec<Difference> {
        let mut differences = Vec::new();
        for (number, [etcd, cairn]) in &mut self.streams {
            let mut both = [etcd.uncompared(), cairn.uncompared()];
            for watcher in self.known.watchers.iter().filter(|watcher| watcher.stream == *number) {
                watcher.ignore_racy_prev_kv(&mut both);
            }
            let [of_etcd, of_cairn] = &self.sides;
            let hide = |side: &Side, id: &i64, answers: &BTreeMap<i64, Vec<Fields>>| {
                side.hide(line_up(*number, *id, answers.get(id)))
            };
            let ids = both.iter().flat_map(BTreeMap::keys).collect::<BTreeSet<_>>();
            for id in ids {
                let etcd = hide(of_etcd, id, &both[0]);
                let cairn = hide(of_cairn, id, &both[1]);
                differences.extend(self.rules.compare(&etcd, &cairn));
            }
            for (server, stream) in [("etcd", etcd), ("cairn", cairn)] {
                if let Some(disorder) = stream.disorder() {
                    let place = format!("{server}'s answers on stream {number} are out of order");
                    differences.push(Difference { place, etcd: disorder.clone(), cairn: disorder });
                }
            }
        }
        differences
    }

    fn compare_notices(&self, answers: &[Option<WatchResponse>; 2]) -> Vec<Difference> {
        let taken_apart = |side: usize| match &answers[side] {
            Some(answer) => self.sides[side].hide(fields::of(answer)),
            None => vec![("WatchResponse".to_owned(), "none".to_owned())],
        };
        let [etcd, cairn] = [taken_apart(0), taken_apart(1)];
        self.rules.compare(&etcd, &cairn)
    }
}

/// The responses to one watcher as one list of fields, with their numbers.
fn line_up(stream: usize, id: i64, answers: Option<&Vec<Fields>>) -> Fields {
    let answers = answers.into_iter().flatten().enumerate();
    let placed = |at: usize, place: &str| format!("watcher {id} on stream {stream}, answer {at}: {place}");
    answers
        .flat_map(|(at, fields)| fields.iter().map(move |(place, value)| (placed(at, place), value.clone())))
        .collect()
}

/// Runs the sequences of many seeds, several at a time.
pub(crate) async fn run_all(
    seeds: impl Iterator<Item = (Route, u64)>,
    operations: usize,
    rules: &Rules,
    mut report: impl FnMut(Route, u64, Result<Report>),
) {
    // They wait more than they compute, for leases and starts, so there are more runs than processors.
    let at_once = if pair::members() > 1 { 3 } else { 16 };
    let runs = seeds
        .map(|(route, seed)| async move { (route, seed, run(route, seed, operations, rules, false).await) });
    let mut runs = std::pin::pin!(futures(runs, at_once));
    while let Some((route, seed, ended)) = runs.next().await {
        report(route, seed, ended);
    }
}

fn futures<F: Future>(
    all: impl Iterator<Item = F>,
    at_once: usize,
) -> impl tokio_stream::Stream<Item = F::Output> {
    futures_util::StreamExt::buffer_unordered(tokio_stream::iter(all), at_once)
}
