//! The tasks of a replica: it follows the log, forwards reads and writes, measures its lag, and chooses its
//! source.
//!
//! In [`Upstream`], `wanted` is the source that the replica follows or will follow next, and `attached` is
//! the source in use, to which reads and writes are forwarded. The *time limit* (`state.limit`) is how long a
//! source may be silent; it lies between [`SHORTEST_LIMIT`] and [`LONGEST_LIMIT`]. `give_up` records the
//! failure of a source, and switches to the next one.
//!
//! A [`Series`] stores a *note* with each request, and returns it with the response. Its future
//! `room(condition)` completes when another request may be sent, and never if the condition is false. Its
//! requests overlap only after `address` has named the process that must serve them. The second argument of
//! `Series::new` is the memory for the data that they fetch. It is 0 for read indexes and writes, which fetch
//! no entries.

use std::pin::pin;
use std::time::Duration;

use apply::Succession;
use bytes::Bytes;
use futures_util::FutureExt as _;
use raft::Entry;

use crate::feed::REPORT_INTERVAL;
use crate::host::{Error, ReplicaHost};
use crate::series::Series;
use crate::source::MAX_ENTRIES;
use crate::sources::prefer;
use crate::upstream::{Forwarded, LONGEST_LIMIT, Reader, SHORTEST_LIMIT, Upstream, Url, Writer};
use crate::window::Backlog;
use crate::wire::{Call, Commands, Position, Reason, Refusal, Reports, Request, Response, Turn};

/// The pause after all sources have failed. The longer `RETRY_REFUSED` applies if the last source has refused
/// this replica's history.
const RETRY: Duration = Duration::from_millis(100);
const RETRY_REFUSED: Duration = Duration::from_secs(1);
/// The pause after a snapshot could not be stored. Each attempt makes the source read its whole database.
const RETRY_DISK: Duration = Duration::from_secs(10);
/// No further command is added to a request that has this many bytes of commands.
const BATCH_BYTES: usize = 1 << 20;
/// No more commands are sent while this many bytes of them are in flight.
const WRITE_WINDOW: usize = 2 << 20;
/// Responses that have already arrived share a sync, up to this many bytes.
const SYNC_BYTES: usize = 4 << 20;

/// Runs a replica until the future is dropped.
pub async fn run(host: &impl ReplicaHost, upstream: &Upstream) {
    tokio::join!(
        biased;
        follow(host, upstream),
        forward_reads(host, upstream),
        forward_writes(host, upstream),
        probe(host, upstream),
        publish_when_late(host, upstream),
        prefer(host, upstream),
    );
}

/// Follows one source after the other.
async fn follow(host: &impl ReplicaHost, upstream: &Upstream) {
    let mut failures = 0;
    let mut was_slow = false;
    loop {
        // If the cluster has handed over, this waits for a source in the promoted cluster.
        upstream.turn_to_successor(host).await;
        let (url, before) = (upstream.wanted.borrow().clone(), upstream.position());
        let error = follow_source(host, upstream, &url).await;
        upstream.attached.send_replace(None);
        upstream.state.lock().source = None;
        if error.reason() == Some(Reason::Diverged) {
            upstream.state.lock().diverged.insert(Url::clone(&url));
        }
        upstream.give_up(&url, &error);
        // Counts the consecutive sources that have failed. Any progress starts the count again.
        failures = if upstream.position() == before { failures + 1 } else { 1 };
        was_slow |= error == Error::TimedOut;
        if matches!(error, Error::Disk(_)) {
            host.sleep(RETRY_DISK).await;
        } else if failures >= upstream.urls().len() {
            if std::mem::take(&mut was_slow) {
                raise_limit(upstream);
            }
            failures = 0;
            note_abandonment(host, upstream);
            let is_lasting = matches!(error.reason(), Some(Reason::Incompatible | Reason::Diverged));
            host.sleep(if is_lasting { RETRY_REFUSED } else { RETRY }).await;
        }
    }
}

/// Marks this replica's history as abandoned if a source has continued with another history. It is called
/// only once all sources have failed, since a single such source may be an old copy of the cluster that was
/// started by mistake. `state.disowned` is set once such a source has refused this replica, and describes
/// that refusal. The mark is set in `state.learned`, the knowledge about sources and other replicas that is
/// kept across restarts.
fn note_abandonment(host: &impl ReplicaHost, upstream: &Upstream) {
    let mut state = upstream.state.lock();
    if state.learned.abandoned.is_none() && !planted::is("abandoned-replica-serves") {
        state.learned.abandoned = state.disowned.clone();
    }
    drop(state);
    publish(host, upstream);
}

/// Doubles the time limit. Returns false if the limit is at its maximum already.
fn raise_limit(upstream: &Upstream) -> bool {
    let limit = &mut upstream.state.lock().limit;
    std::mem::replace(limit, (2 * *limit).min(LONGEST_LIMIT)) < LONGEST_LIMIT
}

/// Whether a request for entries has timed out only because the link is slow: the replica is catching up, and
/// the source still responds promptly to an empty request. The replica then stays with its source, since no
/// other source retains the entries that it needs.
async fn is_only_slow(host: &impl ReplicaHost, upstream: &Upstream, url: &Url) -> bool {
    // Planted: slow-source-left.
    !planted::is("slow-source-left")
        && upstream.is_catching_up()
        && *upstream.wanted.borrow() == *url
        && host.send(url, Request::default(), SHORTEST_LIMIT).await.is_ok()
}

/// Follows the source `url` until it fails, or hands over.
async fn follow_source(host: &impl ReplicaHost, upstream: &Upstream, url: &Url) -> Error {
    loop {
        match follow_log(host, upstream, url).await {
            Error::Refused(refusal) if refusal.reason() == Reason::NeedsSnapshot => {
                if let Err(error) = catch_up(host, upstream, url, apply::from_json(&refusal.succession)).await
                {
                    return error;
                }
            }
            Error::TimedOut if is_only_slow(host, upstream, url).await && raise_limit(upstream) => {}
            error => return error,
        }
    }
}

/// Fetches and stores entries until a request fails.
async fn follow_log<'a, H: ReplicaHost>(host: &'a H, upstream: &'a Upstream, url: &'a Url) -> Error {
    let mut reported: Option<Duration> = None;
    // Sends the next request for entries. The request's note is `needed`: the last read index, which is known
    // to be committed, or 0 if the request carries reports. If the source has no new entries although
    // `needed` is above the replica's last entry, the source is behind the cluster.
    let mut request_entries = |series: &mut Series<'a, H, u64, _>, position| {
        // The first request has the default turn, and only lets the source check the replica's position. It
        // should return quickly, since no other request can be sent until then.
        let turn = Some(if reported.is_some() { series.turn() } else { Turn::default() });
        let (reports, needed) = if reported.is_none_or(|at| host.now() >= at + REPORT_INTERVAL) {
            reported = Some(host.now());
            (Reports { replicas: upstream.reports(host), peer_urls: host.peer_urls() }, 0)
        } else {
            (Reports::default(), upstream.state.lock().read_index)
        };
        let request = Request { position, turn, ..upstream.request(host, Some(Call::Feed(reports))) };
        series.push(needed, upstream.send(host, url, request));
    };
    let mut series = Series::new(host, host.window_bytes());
    let mut received = upstream.position();
    let mut batch = Vec::new();
    loop {
        // Waits for the oldest response. None means that there is room to send another request first.
        let Some((needed, took, response)) = series.next(series.room(true)).await else {
            request_entries(&mut series, received);
            continue;
        };
        let response = match response {
            Ok(response) => response,
            Err(error) => return error,
        };
        let Some(entries) = decode_entries(&response.entries, received) else {
            return Error::Failed("it sent entries that do not continue this replica's Raft log".to_owned());
        };
        let is_stuck = response.source.applied <= received.index && needed > received.index;
        received = entries.last().map_or(received, Position::of);
        let is_abandoned = response.source.is_abandoned && response.source.applied <= received.index;
        let backlog = if response.source.applied > received.index {
            Backlog::Remains
        } else {
            Backlog::Sent(entries.len())
        };
        series.measure(took, entries.iter().map(Entry::size).sum(), backlog);
        batch.extend(entries);
        // Later requests are addressed to the process that has responded, and so may overlap.
        series.address(Some(&response.source));
        attach(upstream, url, response, took);
        publish(host, upstream);

        let count = batch.len();
        // If the next response has arrived already, its entries share the sync with these.
        if series.peek().is_some_and(|next| count + next.entries.len() <= MAX_ENTRIES)
            && batch.iter().map(Entry::size).sum::<usize>() < SYNC_BYTES
        {
            continue;
        }
        if count > 0 {
            // While the entries are stored, further requests are sent whenever there is room, if the source
            // is distant enough for overlapping requests.
            let mut stored = pin!(store(host, upstream, std::mem::take(&mut batch), received).map(|()| true));
            while !series
                .drive(clock::race(&mut stored, series.room(series.overlaps()).map(|()| false)))
                .await
            {
                request_entries(&mut series, received);
            }
        }
        if host.lineage().successor().is_some() {
            return Error::Refused(Refusal::new(
                Reason::Unavailable,
                "has been replaced by a promoted replica",
            ));
        }
        if is_abandoned {
            let text = "is a replica whose own source no longer shares its history";
            upstream.state.lock().disowned = Some(format!("{url} {text}"));
            return Error::Refused(Refusal::new(Reason::Incompatible, text));
        }
        if is_stuck {
            return Error::Refused(Refusal::new(Reason::Unavailable, "is behind the cluster"));
        }
    }
}

/// Makes `entries`, which end at `last`, durable. Then waits until the entries of the previous call are
/// applied.
async fn store(host: &impl ReplicaHost, upstream: &Upstream, entries: Vec<Entry>, last: Position) {
    host.append(entries).await;
    let before = std::mem::replace(&mut upstream.state.lock().position, last);
    // While the cluster is fenced, `entries` may contain the handover, so the wait includes them too.
    host.feed().wait_for(if host.lineage().fence.is_some() { last.index } else { before.index }).await;
}

/// Decodes entries, if they continue the log after `position`.
pub fn decode_entries(entries: &[Bytes], position: Position) -> Option<Vec<Entry>> {
    let mut index = position.index;
    let mut term = position.term;
    let next = |bytes: &Bytes| {
        let entry =
            Entry::decode(bytes).ok().filter(|entry| entry.index.0 == index + 1 && entry.term.0 >= term)?;
        (index, term) = (entry.index.0, entry.term.0);
        Some(entry)
    };
    entries.iter().map(next).collect()
}

/// Updates the state from a response of the source `url`, and makes that the source in use. `took` is the
/// duration of the request.
fn attach(upstream: &Upstream, url: &Url, Response { source, .. }: Response, took: Duration) {
    let mut state = upstream.state.lock();
    if source.term >= state.term && source.leader != 0 {
        (state.term, state.leader) = (source.term, source.leader);
    }
    if source.leader != 0 {
        state.problems.remove(url);
        // A source whose `path` is empty is a member, and any other is a replica. `named` has the URLs of
        // `--replica-of`.
        state.learned.record_role(&upstream.named, url, source.path.is_empty());
    }
    if source.leader != 0 && !source.is_abandoned {
        (state.disowned, state.learned.abandoned) = (None, None);
    }
    // The time limit rises with a slow request at once, and falls gradually.
    state.limit = (3 * took).max(state.limit * 7 / 8).clamp(SHORTEST_LIMIT, LONGEST_LIMIT);
    state.source = Some(source);
    state.diverged.remove(url);
    drop(state);
    use_source(upstream, url);
}

/// Makes `url` the source to which reads and writes are forwarded.
fn use_source(upstream: &Upstream, url: &Url) {
    if upstream.attached.send_if_modified(|attached| attached.replace(Url::clone(url)).as_ref() != Some(url))
    {
        tracing::info!(source = &**url, "following a source");
    }
}

/// Catches up with the log of the source `url`. If the source was promoted and this replica has all data from
/// before the promotion, it only applies `succession`, the source's record of that promotion. Otherwise a
/// snapshot is fetched.
async fn catch_up(
    host: &impl ReplicaHost,
    upstream: &Upstream,
    url: &Url,
    succession: Option<Succession>,
) -> Result<(), Error> {
    if upstream.state.lock().diverged.contains(url) {
        // `CHOICE` tells the operator how to keep this replica's data, or to discard it and follow the
        // source.
        let text = format!(
            "was found earlier to have a different history than this replica. {}",
            crate::source::CHOICE
        );
        return Err(Error::Refused(Refusal::new(Reason::Diverged, text)));
    }
    // The source is marked as in use, so that lease renewals and writes are forwarded during the transfer.
    upstream.state.lock().source = None;
    use_source(upstream, url);
    let last = upstream.position().index;
    host.feed().wait_for(last).await;
    let position =
        match succession.filter(|succession| succession.fits(&host.lineage()) && succession.index > last) {
            Some(succession) => {
                let position = Position { index: succession.index, term: succession.term, checksum: None };
                // This replica's own followers fetch the last entries first, so that they need no snapshot
                // either.
                host.feed().drain(host, last).await;
                host.succeed(succession).await?;
                position
            }
            None => {
                let report = upstream.reports(host).into_iter().next();
                host.install(url, Request { report, ..upstream.request(host, None) }).await?
            }
        };
    // The replica stays with this source, which has retained the entries after `position`.
    upstream.wanted.send_replace(Url::clone(url));
    let mut state = upstream.state.lock();
    (state.position, state.term) = (position, state.term.max(position.term));
    Ok(())
}

/// Requests read indexes from the source. All reads that are waiting share one request.
async fn forward_reads(host: &impl ReplicaHost, upstream: &Upstream) {
    let mut series = Series::new(host, 0);
    let mut used = None;
    loop {
        let due = series.room(true).then(|()| upstream.has_readers.notified());
        if let Some(((), took, result)) = series.next(due).await {
            if result.is_ok() {
                series.measure(took, 0, Backlog::Unknown);
            }
            continue;
        }
        let source = series.drive(upstream.source(host)).await;
        if series.is_empty() && used.replace(source.clone()).as_ref() != Some(&source) {
            series = Series::new(host, 0);
        }
        let readers = std::mem::take(&mut *upstream.readers.lock());
        match source {
            Ok(url) if !readers.is_empty() => series.push((), read(host, upstream, url, readers)),
            _ => readers.into_iter().for_each(|reader| reader(None)),
        }
    }
}

/// Gets a read index for `readers`. If that takes long, the replica switches to another source, or keeps
/// waiting if there is no other source.
async fn read(
    host: &impl ReplicaHost,
    upstream: &Upstream,
    url: Url,
    mut readers: Vec<Reader>,
) -> Result<Response, Error> {
    // `timeouts().0` is the election timeout.
    let time_limit = upstream.state.lock().limit.max(host.timeouts().0);
    let leave_if_slow = async {
        host.sleep(time_limit).await;
        if !upstream.is_catching_up() {
            upstream.give_up(&url, &Error::TimedOut);
        }
        std::future::pending().await
    };
    let request = upstream.request(host, Some(Call::ReadIndex(())));
    let result = clock::race(upstream.send(host, &url, request), leave_if_slow).await;
    match &result {
        Ok(response) => {
            let known = &mut upstream.state.lock().read_index;
            *known = response.read_index.max(*known);
        }
        Err(error) if error.reason() == Some(Reason::NeedsSnapshot) => {}
        Err(Error::TimedOut) if upstream.is_catching_up() => {}
        Err(error) => upstream.give_up(&url, error),
    }
    // Planted: replica-stale-read.
    if planted::is("replica-stale-read") {
        readers.append(&mut upstream.readers.lock());
    }
    readers.into_iter().for_each(|reader| reader(result.as_ref().ok().map(|response| response.read_index)));
    result
}

/// Forwards the waiting commands in their order. After a failure or a change of source, all requests in
/// flight complete before the next one is sent.
async fn forward_writes(host: &impl ReplicaHost, upstream: &Upstream) {
    let mut series = Series::new(host, 0);
    let mut used = Err(Error::TimedOut);
    loop {
        // The note of each request is the size of its commands.
        let room = series.room(series.notes().sum::<usize>() < WRITE_WINDOW);
        let due = async {
            room.await;
            while upstream.writers.lock().0.is_empty() {
                upstream.has_writers.notified().await;
            }
        };
        if let Some((_, took, result)) = series.next(due).await {
            match result {
                Ok(_) => series.measure(took, 0, Backlog::Unknown),
                // Without an addressed source, requests no longer overlap.
                Err(_) => series.address(None),
            }
            continue;
        }
        if series.is_empty() {
            let source = upstream.source(host).await;
            if source != used {
                (series, used) = (Series::new(host, 0), source);
            }
            // Requests overlap only towards a member. A replica relays one request after the other, so more
            // would only queue there.
            series.address(upstream.state.lock().source.as_ref().filter(|source| source.path.is_empty()));
        } else if upstream.source_url().as_ref() != used.as_ref().ok() {
            series.address(None);
            continue;
        }
        let (queue, queued_bytes) = &mut *upstream.writers.lock();
        let mut count = 0;
        let mut bytes = 0;
        while let Some((data, _)) = queue.get(count).filter(|_| bytes < BATCH_BYTES) {
            (count, bytes) = (count + 1, bytes + data.len());
        }
        *queued_bytes -= bytes;
        series
            .push(bytes, propose(host, upstream, used.clone(), series.turn(), queue.drain(..count).unzip()));
    }
}

/// Sends commands. If the source is gone or stops, the replica switches to the next source at once.
async fn propose(
    host: &impl ReplicaHost,
    upstream: &Upstream,
    source: Result<Url, Error>,
    turn: Turn,
    (data, writers): (Vec<Bytes>, Vec<Writer>),
) -> Result<Response, Error> {
    let request =
        Request { turn: Some(turn), ..upstream.request(host, Some(Call::Propose(Commands { data }))) };
    let result = match source {
        Ok(url) => upstream.send(host, &url, request).await.inspect_err(|error| {
            if matches!(error, Error::Unreachable(_)) || error.reason() == Some(Reason::Unavailable) {
                upstream.give_up(&url, error);
            }
        }),
        Err(error) => Err(error),
    };
    for (at, writer) in (0..).zip(writers) {
        writer(match &result {
            Ok(response) if response.too_large.contains(&at) => Forwarded::TooLarge,
            Ok(_) | Err(Error::TimedOut) => Forwarded::Sent,
            Err(Error::Unreachable(_)) => Forwarded::NotSent,
            Err(error) => match error.reason() {
                // `Incompatible` is also the reason for a response without a valid signature, so the source
                // may have accepted the commands.
                None | Some(Reason::Unknown | Reason::Incompatible) => Forwarded::Interrupted,
                Some(Reason::Busy) => Forwarded::Busy,
                Some(_) => Forwarded::NotSent,
            },
        });
    }
    result
}

/// Makes a linearizable read at each interval. Only a round trip to a quorum shows that no entries are
/// missing.
async fn probe(host: &impl ReplicaHost, upstream: &Upstream) {
    loop {
        // Wait until a source is in use. This cannot fail, since `upstream` owns the channel's sender.
        let _ = upstream.attached.subscribe().wait_for(Option::is_some).await;
        let began = host.now();
        let Some(index) = upstream.read_index().await else {
            host.sleep(RETRY).await;
            continue;
        };
        host.feed().wait_for(index).await;
        // Records the start and the duration of the read. All that was committed at its start is now applied.
        upstream.state.lock().current_at = Some((began, host.now() - began));
        publish(host, upstream);
        host.sleep((began + upstream.probe_interval()).saturating_sub(host.now())).await;
    }
}

/// Reports "no leader" to clients as soon as the replica is no longer current.
async fn publish_when_late(host: &impl ReplicaHost, upstream: &Upstream) {
    loop {
        publish(host, upstream);
        let left =
            upstream.current_at().and_then(|at| at.saturating_add(upstream.max_lag).checked_sub(host.now()));
        host.sleep(left.filter(|left| !left.is_zero()).unwrap_or(upstream.probe_interval())).await;
    }
}

/// Shows clients the term and the leader, or no leader while the replica is not current.
fn publish(host: &impl ReplicaHost, upstream: &Upstream) {
    let is_current = upstream.is_current(host.now());
    let state = upstream.state.lock();
    let term = state.term;
    let leader = if is_current { state.leader } else { 0 };
    drop(state);
    host.publish(term, leader);
}
