//! How a member or a replica responds to the requests of replicas.

use std::time::Duration;

use api::cairnpb::Replica;
use raft::SnapshotMeta;

use crate::host::{Error, Host};
use crate::series::Cursor;
use crate::upstream::relay;
use crate::wire::{Call, NextPiece, Position, Reason, Refusal, Reports, Request, Response, Source};

/// How long a request for entries is held if there are none.
pub(crate) const HOLD: Duration = Duration::from_millis(500);
/// The most entries in one response; `MAX_BYTES` limits their size. The number stays well below 5,000,
/// because a replica refuses writes while that many entries wait to be applied.
pub(crate) const MAX_ENTRIES: usize = 2_000;
const MAX_BYTES: usize = 1 << 20;
/// The most times that replicas may relay one request. A request can circle through a loop of replicas before
/// they have noticed the loop.
const MAX_HOPS: u32 = 64;

/// The advice for a replica whose data differ from those of its source.
pub(crate) const CHOICE: &str = "This replica may have newer data than the source. To keep that data, stop \
    the source's cluster and promote this replica. To follow the source instead, start this replica with an \
    empty data directory";

/// Responds to a request whose sender has a peer's credentials.
pub async fn respond(host: &impl Host, request: Request) -> Response {
    let turn = request.turn;
    let mut cursor = Cursor { position: request.position, ..Cursor::default() };
    let served = serve(host, request, &mut cursor).await;
    // The outcome is recorded for the next request of the series. `turn.source` is the ID of the source that
    // must serve the request. It is 0 until a source has responded, and such requests are sent one at a time,
    // so no later request waits for their outcome.
    if let Some(turn) = turn.filter(|turn| turn.source != 0) {
        host.feed().turns.end(turn, served.as_ref().map(|_| cursor).map_err(Refusal::clone), host.now());
    }
    let response = match served {
        Ok(response) => response,
        Err(refusal) => Response { refusal: Some(refusal), ..Response::default() },
    };
    Response { source: describe(host), ..response }
}

/// This process, as a source.
pub fn describe(host: &impl Host) -> Source {
    let (cluster_id, id) = host.ids();
    let (term, leader) = host.leadership();
    let lineage = host.lineage();
    Source {
        id,
        cluster_id,
        incarnation: lineage.incarnation,
        predecessor: lineage.predecessor,
        is_continuous: lineage.is_continuous,
        path: host.upstream().map(|upstream| [upstream.path(), vec![id]].concat()).unwrap_or_default(),
        term,
        leader,
        applied: applied(host),
        keeps_turns: true,
        is_abandoned: host.upstream().is_some_and(|upstream| upstream.abandonment().is_some()),
    }
}

fn applied(host: &impl Host) -> u64 {
    host.applied().max(host.feed().last())
}

/// Serves a request in its turn, and moves `cursor` to the end of the response.
async fn serve(host: &impl Host, mut request: Request, cursor: &mut Cursor) -> Result<Response, Refusal> {
    // A request without a `call` asks only for the description of this source, and for the URLs of its
    // followers.
    let Some(call) = request.call.take() else {
        let is_ours = (request.cluster_id, request.incarnation) == (host.ids().0, host.lineage().incarnation);
        let followers = if is_ours { host.feed().follower_urls(host.now()) } else { Vec::new() };
        return Ok(Response { followers, ..Response::default() });
    };
    let held_until = host.now() + HOLD;
    // A request that was sent while the previous one was in flight continues where that one has ended.
    if let Some(turn) = request.turn.filter(|turn| turn.waits) {
        *cursor = host.feed().turns.wait(host, turn).await?;
    } else if let Call::Snapshot(next) = &call {
        cursor.offset = next.offset;
    }
    // `obstacle` is the refusal for all replicas, if this process must not serve as a source at present.
    host.obstacle().map_or(Ok(()), Err)?;
    check(host, &request, &call)?;
    match (call, host.upstream()) {
        (Call::Feed(reports), _) => feed(host, &request, reports, cursor, held_until).await,
        (Call::Snapshot(next), _) => snapshot(host, request, next, cursor).await,
        (Call::ReadIndex(()), Some(upstream)) => {
            let read_index = upstream.read_index().await.ok_or_else(cut_off)?;
            Ok(Response { read_index, ..Response::default() })
        }
        (call, Some(upstream)) => {
            relay(host, upstream, call, request.hops + 1).await.map_err(|error| match error {
                Error::Refused(refusal) => refusal,
                Error::Unreachable(_) => cut_off(),
                error => Refusal::new(Reason::Unknown, format!("is a replica whose own source {error}")),
            })
        }
        (call @ Call::ReadIndex(()), None) => {
            let response = host.serve_as_member(call).await?;
            // The replica has only committed entries, and had them before this read round began. A lower read
            // index means that the source has lost some.
            if response.read_index < request.position.index {
                return Err(diverged(request.position));
            }
            Ok(response)
        }
        (call, None) => host.serve_as_member(call).await,
    }
}

fn cut_off() -> Refusal {
    Refusal::new(Reason::Unavailable, "is a replica that cannot reach a leader")
}

fn diverged(position: Position) -> Refusal {
    let text = format!(
        "has a different history: it lacks Raft log entry {} of this replica, so its data was rolled back to \
         an older state. {CHOICE}",
        position.index
    );
    Refusal::new(Reason::Diverged, text)
}

/// Refuses a replica that this source must not serve.
fn check(host: &impl Host, request: &Request, call: &Call) -> Result<(), Refusal> {
    let own = describe(host);
    let incompatible = |text: String| Err(Refusal::new(Reason::Incompatible, text));
    // `path` has the IDs of the replicas through which this source gets its entries, and its own.
    if own.path.contains(&request.replica) || request.hops > MAX_HOPS {
        return incompatible(
            "is this replica itself, a copy of its data directory, or a replica that follows it; replicas \
             must not follow each other in a circle. Correct --replica-of"
                .to_owned(),
        );
    }
    let is_snapshot = matches!(call, Call::Snapshot(_));
    // A replica without data may fetch a snapshot of any cluster.
    if request.cluster_id == 0 && is_snapshot {
        return Ok(());
    }
    if request.cluster_id != own.cluster_id {
        return incompatible(format!(
            "belongs to cluster {:x}, but this replica's data belongs to cluster {:x}. Correct --replica-of, \
             or start this replica with an empty data directory",
            own.cluster_id, request.cluster_id
        ));
    }
    // `continues` is true if this source's cluster has replaced the replica's in a planned promotion. Such a
    // replica gets no entries until it has switched to the new incarnation. Its writes are refused too, since
    // it would never see their entries.
    let needs_entries = matches!(call, Call::Feed(_) | Call::Propose(_));
    if request.incarnation == own.incarnation || own.continues(request.incarnation) && !needs_entries {
        Ok(())
    } else if own.continues(request.incarnation) {
        let succession = host.lineage().succession.as_ref().map(apply::to_json).unwrap_or_default();
        Err(Refusal { succession, ..Refusal::new(Reason::NeedsSnapshot, "has been promoted") })
    } else if own.incarnation == 0 && own.leader == 0 {
        Err(Refusal::new(Reason::Unavailable, "has no leader"))
    } else {
        incompatible(format!(
            "no longer shares this replica's history: one of the two was restored, recreated, promoted or \
             started with --force-new-cluster. {CHOICE}"
        ))
    }
}

/// Responds with the next piece of a snapshot, and keeps the log that the replica will need after it.
async fn snapshot(
    host: &impl Host,
    request: Request,
    next: NextPiece,
    cursor: &mut Cursor,
) -> Result<Response, Refusal> {
    if next.transfer == 0 {
        // Transfer 0 begins a new snapshot. Its index is known only after its size has been measured, which
        // takes a while for a large state. Until then, `note_position` keeps the log from the present index
        // on.
        host.feed().note_position(request.replica, applied(host), host.now());
    }
    let piece = host.read_snapshot(NextPiece { offset: cursor.offset, ..next }).await?;
    cursor.offset += piece.bytes.len() as u64;
    if let Ok(meta) = SnapshotMeta::decode(&piece.meta) {
        host.feed().note_position(request.replica, meta.index.0, host.now());
    }
    note_reports(host, request.replica, request.report.into_iter().collect());
    Ok(Response { piece: Some(piece), ..Response::default() })
}

/// Records the status reports of a follower, of which the first is its own.
fn note_reports(host: &impl Host, from: u64, mut replicas: Vec<Replica>) {
    if let Some(sender) = replicas.first_mut() {
        sender.source_id = host.ids().1;
        host.feed().note_reports(from, replicas, host.now());
    }
}

/// Responds with the entries after the cursor. If there are none, it waits for some until `held_until`.
async fn feed(
    host: &impl Host,
    request: &Request,
    Reports { replicas, peer_urls }: Reports,
    cursor: &mut Cursor,
    held_until: Duration,
) -> Result<Response, Refusal> {
    let feed = host.feed();
    let position = cursor.position;
    let (waits, requested_bytes) =
        request.turn.map_or((false, MAX_BYTES as u64), |turn| (turn.waits, turn.bytes));
    // `excess` is the number of bytes by which earlier responses have exceeded their requests.
    let bytes = requested_bytes.saturating_sub(cursor.excess).min(MAX_BYTES as u64) as usize;
    feed.activate(host.now());
    feed.note_position(request.replica, request.position.index, host.now());
    // `waits` is true if the request was sent while the previous one was in flight. A request with status
    // reports (`replicas`), such as a replica's first request, is normally not held, so that the replica can
    // use this source at once. It is held only if it `waits`, or if this source is behind the replica.
    let is_held = waits || replicas.is_empty() || applied(host) < position.index;
    if is_held && applied(host) <= position.index {
        let awaited = (applied(host) + 1).max(position.index);
        clock::timeout(host, held_until.saturating_sub(host.now()), feed.wait_for(awaited)).await;
    }
    // A request that `waits` has its position from this source's previous response. So if there is nothing to
    // send, the check of the position in `entries_after` is skipped.
    let entries = match waits && (bytes == 0 || applied(host) <= position.index) {
        true => Vec::new(),
        false => entries_after(host, request, position, bytes).await?,
    };
    let sent: usize = entries.iter().map(raft::Entry::size).sum();
    cursor.excess = (cursor.excess + sent as u64).saturating_sub(requested_bytes);
    cursor.position = entries.last().map_or(position, Position::of);
    note_reports(host, request.replica, replicas);
    feed.note_follower_urls(peer_urls, host.now());
    Ok(Response {
        entries: entries.iter().map(|entry| entry.encode().into()).collect(),
        ..Response::default()
    })
}

/// Checks that this source has the entry at `position`, and returns those after it: at least one, unless
/// `bytes` is 0.
async fn entries_after(
    host: &impl Host,
    request: &Request,
    position: Position,
    bytes: usize,
) -> Result<Vec<raft::Entry>, Refusal> {
    if applied(host) < position.index {
        // Planted: source-behind.
        if planted::is("source-behind") {
            return Err(Refusal::new(Reason::NeedsSnapshot, "has another position"));
        }
        // A member with a leader finds out by a read index whether it is merely behind, or its cluster lacks
        // the replica's entry. It waits for that read index for half an election timeout, and at least for
        // `HOLD`.
        if host.upstream().is_none() && host.leadership().1 != 0 {
            let limit = HOLD.max(host.timeouts().0 / 2);
            let confirmed = clock::timeout(host, limit, host.serve_as_member(Call::ReadIndex(()))).await;
            if confirmed
                .is_some_and(|response| response.is_ok_and(|response| response.read_index < position.index))
            {
                return Err(diverged(position));
            }
        }
        return Err(Refusal::new(Reason::Unavailable, "is behind this replica"));
    }
    let is_at_position = applied(host) == position.index;
    let found = match host.feed().read(position.index, MAX_ENTRIES, bytes) {
        Some(found) => Some(found),
        None => read_log(host, position.index, bytes).await?,
    };
    // A snapshot of the next incarnation may have been installed meanwhile.
    check(host, request, &Call::Feed(Reports::default()))?;
    match found {
        Some((own, _)) if !own.matches(position) => Err(diverged(position)),
        Some((_, entries)) if bytes > 0 => Ok(entries),
        None if !is_at_position => Err(Refusal::new(
            Reason::NeedsSnapshot,
            "no longer has the Raft log entries that this replica needs, so the replica must fetch a \
             snapshot",
        )),
        _ => Ok(Vec::new()),
    }
}

/// Reads from the disk the position of the entry with the index `after`, and the entries that follow it.
async fn read_log(
    host: &impl Host,
    after: u64,
    bytes: usize,
) -> Result<Option<(Position, Vec<raft::Entry>)>, Refusal> {
    let Some((term, mut entries)) = host.read_log(after, bytes).await? else { return Ok(None) };
    entries.truncate(MAX_ENTRIES);
    // The entry `after` itself is read for its checksum. It may be missing at the start of the log.
    let base = host.read_log(after.saturating_sub(1), 0).await?;
    let base = base.and_then(|(_, found)| found.first().map(Position::of)).filter(|base| base.index == after);
    Ok(Some((base.unwrap_or(Position { index: after, term: term.0, checksum: None }), entries)))
}
