//! The Inspect service: Cairn's own RPCs behind `cairn status`, `du`, `history`, `log`, `top` and the
//! console.
//!
//! Keys are read from snapshots of the index, on threads that serve no connections. A call that needs more
//! than a lookup responds in parts, so that its memory is bounded.
//!
//! The service keeps no data of its own. Each node of the index has the counts and the sizes of the versions
//! below it, so the size of any prefix is one lookup. A search for changes can skip the nodes in which
//! nothing has changed. Long responses come in parts of a mebibyte. Nothing is held between two parts, so a
//! slow client delays no compaction, but may get an error if a compaction overtakes it. There is no RPC for
//! `cairn undo`, which uses ordinary transactions that compare revisions.

mod authors;
mod browse;
mod budget;
mod clients;
mod cluster;
mod diff;
mod locks;
mod log;
mod overview;
mod problems;
mod render;
mod settings;
mod slow;
mod tenant;
mod top;
mod ttls;

use std::sync::Arc;

use api::cairnpb::promote_replica_request::Action;
use api::cairnpb::{
    BackUpRequest, BackUpResponse, Backup, CurvesRequest, CurvesResponse, HistoryRequest, HistoryResponse,
    LargestRequest, LocksRequest, LocksResponse, MomentRequest, MomentResponse, OverviewRequest,
    OverviewResponse, PromoteReplicaRequest, PromoteReplicaResponse, SearchRequest, TopRequest, TopResponse,
    Usage, UsageRequest, UsageResponse, Version,
};
use api::error::Error as Etcd;
use bytes::Bytes;
use mvcc::{Scope, SearchQuery, Sizes, UsageQuery, VersionsQuery};
use server::Member;
use service::Call;
use service::flow::Flow;
use tonic::Status;

use crate::services::Handlers;
use crate::status;

pub(crate) use browse::{browse, permissions};
pub(crate) use clients::clients;
pub(crate) use cluster::{members, report_to_peers};
pub(crate) use diff::diff;
pub(crate) use log::log;
pub(crate) use overview::examine_replica;
pub use overview::scrape;
pub(crate) use render::render;
pub(crate) use settings::settings;
pub(crate) use slow::slow;
pub(crate) use tenant::change_tenant;

/// The default number of folders, keys, versions or locks in a response.
const LIMIT: usize = 1_000;

/// The highest limit that a client may request.
const MAX_LIMIT: usize = 10_000;

/// The most bytes of records in one response.
const RESPONSE_BYTES: usize = 1 << 20;

/// The cost, in keys, that the budget charges for each call of [`read_on_worker`]. It is fixed, because the
/// size of a response limits what these reads visit.
const KEYS_PER_TURN: usize = 50_000;

/// The flow of a call in the budget.
fn flow(member: &Member, call: &Call) -> Flow {
    Flow::of(member, call, b"")
}

/// Runs `work` on a thread for long reads, in its turn.
async fn read_on_worker<T: Send + 'static>(
    flow: &Flow,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    flow.read(KEYS_PER_TURN, work).await.map_err(status::of)
}

fn limit(requested: u32) -> usize {
    if requested == 0 { LIMIT } else { MAX_LIMIT.min(requested as usize) }
}

pub(crate) async fn overview(
    member: &Member,
    _: &Call,
    _: OverviewRequest,
) -> Result<OverviewResponse, Status> {
    Ok(server::report(member, overview::of).await)
}

pub(crate) async fn back_up(
    member: &Member,
    _: &Call,
    request: BackUpRequest,
) -> Result<BackUpResponse, Status> {
    let full = server::back_up_now(member, request.start_over)
        .await
        .map_err(|error| Status::failed_precondition(error.to_string()))?;
    let size = i64::try_from(full.size).unwrap_or(i64::MAX);
    let backup = Backup { time: full.time, revision: full.revision, size, ..Backup::default() };
    Ok(BackUpResponse { header: Some(member.header(0)), name: full.name, backup: Some(backup) })
}

pub(crate) async fn promote_replica(
    member: &Arc<Member>,
    call: &Call,
    PromoteReplicaRequest {
        action,
        force,
        user,
        password,
        dry_run,
        intent,
        drop_writes,
        ignore_unreadable_backups,
    }: PromoteReplicaRequest,
) -> Result<PromoteReplicaResponse, Status> {
    let action = Action::try_from(action).map_err(|_| Status::invalid_argument("unknown action"))?;
    let intent = intent.try_into().map_err(|_| Status::invalid_argument("unknown intent"))?;
    call.record(|details| {
        details.only_read = action == Action::Get;
        details.request = format!("promote_replica:<action:{} force:{force}>", action.as_str_name());
    });
    // The user is checked against this process's own data, since a promotion must work without a quorum.
    service::access::require_root_locally(&**member, call, &user, password).await.map_err(status::of)?;
    let response = server::promote(
        member,
        action,
        Action::try_from(dry_run).unwrap_or_default(),
        server::PromotionChoices { force, drop_writes, ignore_unreadable_backups, intent },
    )
    .await;
    response.map_err(|error| Status::failed_precondition(error.to_string()))
}

pub(crate) async fn usage(
    member: &Member,
    call: &Call,
    request: UsageRequest,
) -> Result<UsageResponse, Status> {
    let UsageRequest { prefix, depth, separator, limit, from, folders_only, guess_folders } = request;
    let separator = if separator.is_empty() { Bytes::from_static(b"/") } else { separator };
    let query = UsageQuery {
        prefix: prefix.clone(),
        scope: Scope::All,
        separator,
        guess_folders,
        depth: depth.max(1) as usize,
        folders_only,
        from,
        limit: self::limit(limit),
    };
    let store = member.store().clone();
    let found = read_on_worker(&flow(member, call), move || store.usage(&query)).await?;
    Ok(listing(member, prefix, found))
}

pub(crate) async fn largest(
    member: &Member,
    call: &Call,
    LargestRequest { prefix, limit, from, children }: LargestRequest,
) -> Result<UsageResponse, Status> {
    let query = SearchQuery { prefix: prefix.clone(), scope: Scope::All, from, limit: self::limit(limit) };
    let store = member.store().clone();
    let read = move || if children { store.largest_children(&query) } else { store.largest_keys(&query) };
    Ok(listing(member, prefix, read_on_worker(&flow(member, call), read).await?))
}

pub(crate) async fn search(
    member: &Member,
    call: &Call,
    SearchRequest { prefix, text, limit, from }: SearchRequest,
) -> Result<UsageResponse, Status> {
    let query = SearchQuery { prefix: prefix.clone(), scope: Scope::All, from, limit: self::limit(limit) };
    let store = member.store().clone();
    let found = read_on_worker(&flow(member, call), move || store.search(&query, &text)).await?;
    Ok(listing(member, prefix, found))
}

pub(crate) async fn history(
    member: &Member,
    call: &Call,
    HistoryRequest { key, with_values, limit, before }: HistoryRequest,
) -> Result<HistoryResponse, Status> {
    if key.is_empty() {
        return Err(status::etcd(Etcd::EmptyKey));
    }
    let store = member.store().clone();
    let read = move || {
        // The most bytes of records to read, or None to read no values.
        let records = with_values.then_some(RESPONSE_BYTES);
        store.versions(&VersionsQuery { key: &key, before, limit: self::limit(limit), records })
    };
    let found = read_on_worker(&flow(member, call), read).await?.map_err(status::store)?;
    let time_index = member.time_index();
    let versions = found.versions.into_iter().map(|version| Version {
        revision: version.info.mod_revision.main,
        time: time_index.written(version.info.mod_revision.main).unwrap_or(0),
        size: version.length as i64,
        deleted: version.tombstone,
        lease: version.info.lease,
        version: version.info.version,
        create_revision: version.info.create_revision,
        value: version.record.map(|record| record.decode().value).unwrap_or_default(),
    });
    Ok(HistoryResponse {
        versions: versions.collect(),
        header: Some(member.header(found.revision)),
        compact_revision: found.compact_revision.max(0),
        more: found.more,
        times_since: time_index.first().map_or(0, |first| first.time),
    })
}

/// Finds the revision that was current at a time, or the time at which a revision was written. The request
/// sets one of the two, and leaves the other 0.
pub(crate) async fn moment(
    member: &Member,
    _: &Call,
    request: MomentRequest,
) -> Result<MomentResponse, Status> {
    let header = Some(member.header(0));
    match request {
        MomentRequest { time, revision: 0 } => {
            let found =
                server::revision_at(member, time).map_err(|error| Status::out_of_range(error.to_string()))?;
            let rounded_to = found.rounded_to.unwrap_or(0);
            Ok(MomentResponse {
                header,
                revision: found.moment.revision,
                time: found.moment.time,
                rounded_to,
            })
        }
        MomentRequest { time: 0, revision } if revision > member.store().current_revision() => {
            Err(status::etcd(Etcd::FutureRev))
        }
        MomentRequest { time: 0, revision } => {
            let time = member.time_index().written(revision).ok_or_else(|| {
                Status::out_of_range(format!(
                    "this member does not know when revision {revision} was written"
                ))
            })?;
            Ok(MomentResponse { header, revision, time, rounded_to: 0 })
        }
        _ => Err(Status::invalid_argument("specify either a time or a revision, not both")),
    }
}

pub(crate) async fn locks(
    member: &Arc<Member>,
    call: &Call,
    LocksRequest { prefix, limit }: LocksRequest,
) -> Result<LocksResponse, Status> {
    let shared = Arc::clone(member);
    let found =
        read_on_worker(&flow(member, call), move || locks::of(&shared, &prefix, self::limit(limit))).await?;
    let mut found = found.map_err(status::store)?;
    locks::add_leaders_ttls(member, call, &mut found.locks).await;
    // `add_authors` fills in the client of each key, and returns the processes that it could not query.
    found.unreachable = locks::add_authors(member, call, &mut found.locks).await;
    Ok(found)
}

pub(crate) async fn top(
    handlers: &Handlers,
    call: &Call,
    request: TopRequest,
) -> Result<TopResponse, Status> {
    match request.whole_cluster {
        true => cluster::top_of_all(&handlers.member, &handlers.observers.load, call, request).await,
        false => top::top(&handlers.member, &handlers.observers.load, &request),
    }
}

pub(crate) async fn curves(
    handlers: &Handlers,
    _: &Call,
    _: CurvesRequest,
) -> Result<CurvesResponse, Status> {
    Ok(top::curves(&handlers.member, &handlers.observers.load))
}

/// The response that lists folders and keys below `prefix`.
fn listing(member: &Member, prefix: Bytes, found: mvcc::Usage) -> UsageResponse {
    UsageResponse {
        header: Some(member.header(found.revision)),
        total: Some(usage_of(prefix, false, &found.total)),
        parts: found.parts.into_iter().map(|part| usage_of(part.name, part.is_key, &part.sizes)).collect(),
        next: found.next,
    }
}

fn usage_of(name: Bytes, is_key: bool, sizes: &Sizes) -> Usage {
    Usage {
        name,
        keys: sizes.keys as i64,
        bytes: sizes.bytes as i64,
        old_versions: sizes.old_versions() as i64,
        old_bytes: sizes.old_bytes() as i64,
        is_key,
    }
}
