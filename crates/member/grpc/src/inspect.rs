//! The Inspect service: what is in this member, and what has changed.
//!
//! Everything is read from snapshots of the index, on threads that serve no client. A call that needs more than a lookup
//! answers in parts, so that its memory is bounded.
//!
//! It keeps no data of its own. The index has the sizes of all versions beside its counts, so a prefix of any size is a lookup, and
//! nodes in which nothing has changed are passed over. Long answers come in parts of a mebibyte. Between two parts nothing is
//! held, so a slow client delays no compaction, and may be told that one has passed it. `cairn undo` is a client: it compares
//! revisions in transactions, and needs nothing from the server that others do not have.

mod advice;
mod budget;
mod cluster;
mod locks;
mod log;
mod overview;
mod render;
mod top;

use std::pin::Pin;
use std::sync::Arc;

use api::cairnpb::inspect_server::Inspect;
use api::cairnpb::promote_replica_request::Action;
use api::cairnpb::{BackUpRequest, BackUpResponse, Backup, PromoteReplicaRequest, PromoteReplicaResponse};
use api::cairnpb::{
    CurvesRequest, CurvesResponse, DiffRequest, DiffResponse, Difference, HistoryRequest, HistoryResponse,
    LocksRequest, LocksResponse, MomentRequest, MomentResponse, OverviewRequest, OverviewResponse,
    TopRequest, TopResponse, Usage, UsageRequest, UsageResponse, Version,
};
use api::cairnpb::{
    LargestRequest, MembersRequest, MembersResponse, RenderRequest, RenderResponse, SearchRequest,
};
use api::error::Error as Etcd;
use bytes::Bytes;
use mvcc::{DifferencesQuery, KeyRange, Record, SearchQuery, Sizes, UsageQuery, VersionsQuery};
use server::Member;
use service::access::{LongCall, Right};
use service::flow::Flow;
use tokio_stream::Stream;
use tonic::{Request, Response, Status};

use crate::record::Observers;
use crate::{RpcResult, access, status};

pub(crate) use cluster::report_to_peers;

/// How many parts, versions or locks an answer has if the client does not say.
const LIMIT: usize = 1_000;

/// The most that it may ask for.
const MAX_LIMIT: usize = 10_000;

/// The bytes of records in one answer.
const ANSWER: usize = 1 << 20;

/// Tells operators about one member.
pub(crate) struct InspectService {
    pub(crate) member: Arc<Member>,
    pub(crate) observers: Arc<Observers>,
}

/// The keys that a turn counts for. The size of a response limits what these reads visit.
const KEYS_PER_TURN: usize = 50_000;

/// The flow of a call in the budget.
fn flow<T>(member: &Member, request: &Request<T>) -> Flow {
    Flow::of(member, access::call(request.extensions()), b"")
}

/// Runs `work` on a thread for long reads, in its turn.
async fn apart<T: Send + 'static>(
    flow: &Flow,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    flow.read(KEYS_PER_TURN, work).await.map_err(status::of)
}

fn limit(asked: u32) -> usize {
    if asked == 0 { LIMIT } else { MAX_LIMIT.min(asked as usize) }
}

#[tonic::async_trait]
impl Inspect for InspectService {
    async fn overview(&self, _: Request<OverviewRequest>) -> RpcResult<OverviewResponse> {
        Ok(Response::new(overview::of(&self.member)))
    }

    async fn back_up(&self, _: Request<BackUpRequest>) -> RpcResult<BackUpResponse> {
        let full = server::back_up_now(&self.member).await.map_err(Status::failed_precondition)?;
        let size = i64::try_from(full.size).unwrap_or(i64::MAX);
        let backup = Backup { time: full.time, revision: full.revision, size, error: String::new() };
        Ok(Response::new(BackUpResponse {
            header: Some(self.member.header(0)),
            name: full.name,
            backup: Some(backup),
        }))
    }

    async fn promote_replica(
        &self,
        request: Request<PromoteReplicaRequest>,
    ) -> RpcResult<PromoteReplicaResponse> {
        let (_, extensions, PromoteReplicaRequest { action, force, user, password }) = request.into_parts();
        let call = access::call(&extensions);
        let action = Action::try_from(action).map_err(|_| Status::invalid_argument("unknown action"))?;
        call.record(|details| {
            details.only_read = action == Action::Get;
            details.request = format!("promote_replica:<action:{} force:{force}>", action.as_str_name());
        });
        service::access::require_root_locally(&*self.member, call, &user, password)
            .await
            .map_err(status::of)?;
        let response = server::promote(&self.member, action, force).await;
        response.map(Response::new).map_err(|error| Status::failed_precondition(error.to_string()))
    }

    async fn usage(&self, request: Request<UsageRequest>) -> RpcResult<UsageResponse> {
        let flow = flow(&self.member, &request);
        let UsageRequest { prefix, depth, separator, limit, from, folders_only, guess_folders } =
            request.into_inner();
        let separator = if separator.is_empty() { Bytes::from_static(b"/") } else { separator };
        let query = UsageQuery {
            prefix: prefix.clone(),
            separator,
            guess_folders,
            depth: depth.max(1) as usize,
            folders_only,
            from,
            limit: self::limit(limit),
        };
        let store = self.member.store().clone();
        let found = apart(&flow, move || store.usage(&query)).await?;
        Ok(Response::new(listing(&self.member, prefix, found)))
    }

    async fn largest(&self, request: Request<LargestRequest>) -> RpcResult<UsageResponse> {
        let flow = flow(&self.member, &request);
        let LargestRequest { prefix, limit, from, children } = request.into_inner();
        let query = SearchQuery { prefix: prefix.clone(), from, limit: self::limit(limit) };
        let store = self.member.store().clone();
        let found =
            apart(
                &flow,
                move || if children { store.largest_children(&query) } else { store.largest_keys(&query) },
            );
        Ok(Response::new(listing(&self.member, prefix, found.await?)))
    }

    async fn search(&self, request: Request<SearchRequest>) -> RpcResult<UsageResponse> {
        let flow = flow(&self.member, &request);
        let SearchRequest { prefix, text, limit, from } = request.into_inner();
        let query = SearchQuery { prefix: prefix.clone(), from, limit: self::limit(limit) };
        let store = self.member.store().clone();
        let found = apart(&flow, move || store.search(&query, &text)).await?;
        Ok(Response::new(listing(&self.member, prefix, found)))
    }

    async fn members(&self, request: Request<MembersRequest>) -> RpcResult<MembersResponse> {
        Ok(Response::new(cluster::members(&self.member, request.extensions()).await))
    }

    async fn render(&self, request: Request<RenderRequest>) -> RpcResult<RenderResponse> {
        render::render(&self.member, request).await.map(Response::new)
    }

    async fn history(&self, request: Request<HistoryRequest>) -> RpcResult<HistoryResponse> {
        let flow = flow(&self.member, &request);
        let HistoryRequest { key, with_values, limit, before } = request.into_inner();
        if key.is_empty() {
            return Err(status::etcd(Etcd::EmptyKey));
        }
        let store = self.member.store().clone();
        let found = apart(&flow, move || {
            let records = with_values.then_some(ANSWER);
            store.versions(&VersionsQuery { key: &key, before, limit: self::limit(limit), records })
        });
        let found = found.await?.map_err(status::store)?;
        let moments = self.member.moments();
        let versions = found.versions.into_iter().map(|version| Version {
            revision: version.info.mod_revision.main,
            time: moments.written(version.info.mod_revision.main).unwrap_or(0),
            size: version.length as i64,
            deleted: version.tombstone,
            lease: version.info.lease,
            version: version.info.version,
            create_revision: version.info.create_revision,
            value: version.record.map(|record| record.decode().value).unwrap_or_default(),
        });
        Ok(Response::new(HistoryResponse {
            versions: versions.collect(),
            header: Some(self.member.header(found.revision)),
            compact_revision: found.compact_revision.max(0),
            more: found.more,
            times_since: moments.first().unwrap_or(0),
        }))
    }

    async fn moment(&self, request: Request<MomentRequest>) -> RpcResult<MomentResponse> {
        let member = &self.member;
        let header = Some(member.header(0));
        match request.into_inner() {
            MomentRequest { time, revision: 0 } => {
                let found = server::revision_at(member, time).map_err(Status::out_of_range)?;
                Ok(Response::new(MomentResponse { header, revision: found.revision, time: found.time }))
            }
            MomentRequest { time: 0, revision } if revision > member.store().current_revision() => {
                Err(status::etcd(Etcd::FutureRev))
            }
            MomentRequest { time: 0, revision } => {
                let time = member.moments().written(revision).ok_or_else(|| {
                    Status::out_of_range(format!(
                        "this member does not know when revision {revision} was written"
                    ))
                })?;
                Ok(Response::new(MomentResponse { header, revision, time }))
            }
            _ => Err(Status::invalid_argument("a time or a revision is wanted, and not both")),
        }
    }

    type DiffStream = Pin<Box<dyn Stream<Item = Result<DiffResponse, Status>> + Send>>;

    async fn diff(&self, request: Request<DiffRequest>) -> RpcResult<Self::DiffStream> {
        let flow = flow(&self.member, &request);
        let member = Arc::clone(&self.member);
        let caller =
            LongCall::of(&*member, access::call(request.extensions()), Right::Root).map_err(status::of)?;
        let request = request.into_inner();
        if request.key.is_empty() {
            return Err(status::etcd(Etcd::EmptyKey));
        }
        let current = member.store().current_revision();
        let revision = |asked: i64| if asked <= 0 { current } else { asked };
        let query = DifferencesQuery {
            range: KeyRange::from_request(&request.key, &request.range_end),
            from: revision(request.from_revision),
            to: revision(request.to_revision),
            keys_only: request.keys_only,
            bytes: ANSWER,
        };
        let differing = Differing {
            member,
            caller,
            flow: flow.started(),
            range_end: request.range_end,
            next: Some(query),
        };
        Ok(Response::new(Box::pin(futures_util::stream::unfold(differing, |mut differing| async move {
            let query = differing.next.take()?;
            let answer = differing.answer(query).await;
            Some((answer, differing))
        }))))
    }

    async fn log(&self, request: Request<api::cairnpb::LogRequest>) -> RpcResult<api::cairnpb::LogResponse> {
        log::log(&self.member, &flow(&self.member, &request), request.into_inner()).await.map(Response::new)
    }

    async fn locks(&self, request: Request<LocksRequest>) -> RpcResult<LocksResponse> {
        let flow = flow(&self.member, &request);
        let LocksRequest { prefix, limit } = request.into_inner();
        let member = Arc::clone(&self.member);
        let found = apart(&flow, move || locks::of(&member, &prefix, self::limit(limit))).await?;
        let mut found = found.map_err(status::store)?;
        locks::add_leaders_ttls(&self.member, &mut found.locks).await;
        Ok(Response::new(found))
    }

    async fn top(&self, request: Request<TopRequest>) -> RpcResult<TopResponse> {
        let (_, extensions, request) = request.into_parts();
        let found = match request.whole_cluster {
            true => cluster::top(&self.member, &self.observers.load, request, &extensions).await,
            false => top::top(&self.member, &self.observers.load, request),
        };
        found.map(Response::new)
    }

    async fn curves(&self, _: Request<CurvesRequest>) -> RpcResult<CurvesResponse> {
        Ok(Response::new(top::curves(&self.member, &self.observers.load)))
    }
}

/// The response that lists folders and keys below `prefix`.
fn listing(member: &Member, prefix: Bytes, found: mvcc::Usage) -> UsageResponse {
    UsageResponse {
        header: Some(member.header(found.revision)),
        total: Some(usage(prefix, false, &found.total)),
        parts: found.parts.into_iter().map(|part| usage(part.name, part.is_key, &part.sizes)).collect(),
        next: found.next,
    }
}

fn usage(name: Bytes, is_key: bool, sizes: &Sizes) -> Usage {
    Usage {
        name,
        keys: sizes.keys as i64,
        bytes: sizes.bytes as i64,
        old_versions: sizes.old_versions() as i64,
        old_bytes: sizes.old_bytes() as i64,
        is_key,
    }
}

/// A call of `Diff` between two answers.
struct Differing {
    member: Arc<Member>,
    caller: LongCall,
    flow: Flow,
    range_end: Bytes,
    /// None after the last answer.
    next: Option<DifferencesQuery>,
}

impl Differing {
    async fn answer(&mut self, query: DifferencesQuery) -> Result<DiffResponse, Status> {
        self.caller.check_again(&*self.member).map_err(status::of)?;
        let store = self.member.store().clone();
        let (query, found) = apart(&self.flow, move || {
            let found = store.differences(&query);
            (query, found)
        })
        .await?;
        let found = found.map_err(status::store)?;
        let decoded = |record: Option<Record>| record.map(|record| record.decode());
        let differences = found.found.into_iter();
        let answer = DiffResponse {
            header: Some(self.member.header(0)),
            differences: differences
                .map(|one| Difference { before: decoded(one.before), after: decoded(one.after) })
                .collect(),
            from_revision: query.from,
            to_revision: query.to,
        };
        let range = |from| KeyRange::from_request(&from, &self.range_end);
        self.next = found.next.map(|from| DifferencesQuery { range: range(from), ..query });
        Ok(answer)
    }
}
