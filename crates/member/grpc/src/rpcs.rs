//! The function of each RPC.

use std::sync::Arc;

use admission::{Permit, Resource};
use api::Method;
use api::cairnpb::inspect_server::Inspect as _;
use api::etcdserverpb::PutRequest;
use api::etcdserverpb::cluster_server::Cluster as _;
use api::etcdserverpb::maintenance_server::Maintenance as _;
use prost::Message;
use service::flow::Flow;
use service::locks::{self, election};
use service::{Call, CallObserver as _, cost, leases, users};
use tonic::{Request, Status};

use crate::messages::{RequestMessages, RpcOutput, stream_body};
use crate::record::CallRecord;
use crate::services::Handlers;
use crate::{cancel, kv, lease, outgoing, status, stream_range, watch, watch_body};

/// The memory of a `Diff` while it is sent: a response as it is read, decoded and encoded, and the one before it.
const DIFF_WINDOW: usize = 4 << 20;

/// Calls a function of `service` that continues after its call is canceled, if it says that it must finish.
macro_rules! to_the_end {
    ($member:expr, $call:expr, $record:expr, $function:path, $request:expr) => {{
        let (member, call, request) = (Arc::clone($member), $call.clone(), $request);
        let work = Box::pin(async move { $function(&*member, &call, request).await });
        cancel::to_the_end(work, || $record.details().must_finish).await
    }};
}

/// Decodes the requests of an admitted call, and calls its function.
///
/// Ranges, short writes, grants and revocations run inside this future. The others are boxed, so that they do not add to the size of
/// every call.
pub(crate) async fn call(
    handlers: &Handlers,
    call: &Call,
    record: &Arc<CallRecord>,
    requests: RequestMessages,
) -> Result<RpcOutput, Status> {
    let (shared, member) = (&handlers.member, &*handlers.member);
    // A write that is quickly applied and holds no memory may simply be dropped when it is canceled.
    macro_rules! kv_write {
        ($function:path, $is_short:expr) => {{
            let request = requests.into_one()?;
            let reply = match call.memory.is_none() && $is_short(&request) {
                true => $function(member, call, request).await,
                false => to_the_end!(shared, call, record, $function, request),
            };
            kv::respond(shared, call, reply).await
        }};
    }
    match call.method {
        Method::Range => kv::range(shared, call, record, requests.into_one()?).await,
        Method::Put => kv_write!(service::kv::put, |put: &PutRequest| !put.ignore_value),
        Method::DeleteRange => kv_write!(service::kv::delete_range, cost::is_free_delete),
        Method::Txn => {
            let encoded = requests.into_one()?;
            let reply = match call.memory.is_none().then(|| cost::free_txn(&encoded)).flatten() {
                Some(request) => service::kv::decoded_txn(member, call, request).await,
                None => to_the_end!(shared, call, record, service::kv::txn, encoded),
            };
            kv::respond(shared, call, reply).await
        }
        Method::LeaseGrant => message(leases::grant(member, call, requests.into_one()?).await),
        Method::LeaseRevoke => message(leases::revoke(member, call, requests.into_one()?).await),
        _ => Box::pin(call_other(handlers, call, record, requests)).await,
    }
}

/// The match has no wildcard, so an RPC without a function does not compile.
async fn call_other(
    handlers: &Handlers,
    call: &Call,
    record: &Arc<CallRecord>,
    requests: RequestMessages,
) -> Result<RpcOutput, Status> {
    let (shared, member) = (&handlers.member, &*handlers.member);
    macro_rules! unary {
        ($host:expr, $function:path) => {
            message(Box::pin($function($host, call, requests.into_one()?)).await)
        };
    }
    macro_rules! generated {
        ($service:ident.$function:ident) => {
            RpcOutput::response(handlers.$service.$function(request(call, requests)?).await?)
        };
    }
    match call.method {
        Method::Range
        | Method::Put
        | Method::DeleteRange
        | Method::Txn
        | Method::LeaseGrant
        | Method::LeaseRevoke => {
            unreachable!("`call` serves {:?}", call.method)
        }
        Method::Compact => unary!(member, service::kv::compact),
        Method::RangeStream => {
            let request = requests.into_one()?;
            let caller = service::range::begin_stream(member, call, &request).await.map_err(status::of)?;
            Ok(RpcOutput::Body(stream_range::chunks(Arc::clone(shared), caller, call.clone(), request)))
        }
        Method::Watch => {
            let (requests, messages) =
                (requests.into_stream(), handlers.metrics.messages(call.method.path()));
            let frames =
                watch::frames(Arc::clone(shared), call.clone(), Arc::clone(record), requests, messages);
            Ok(RpcOutput::Body(watch_body::body(shared, frames)))
        }

        Method::LeaseTimeToLive => {
            let listed = to_the_end!(shared, call, record, leases::time_to_live, requests.into_one()?);
            Box::pin(lease::respond(shared, listed)).await
        }
        Method::LeaseLeases => {
            let listed = Box::pin(leases::list(member, call, requests.into_one()?)).await;
            Box::pin(lease::respond(shared, listed)).await
        }
        Method::LeaseKeepAlive => {
            let (requests, messages) =
                (requests.into_stream(), handlers.metrics.messages(call.method.path()));
            Ok(RpcOutput::stream(lease::keep_alive(Arc::clone(shared), call.clone(), requests, messages)))
        }

        Method::Lock => unary!(shared, locks::lock),
        Method::Unlock => unary!(shared, locks::unlock),
        Method::Campaign => unary!(shared, election::campaign),
        Method::Proclaim => unary!(shared, election::proclaim),
        Method::Leader => Box::pin(crate::election::leader(shared, call, requests.into_one()?)).await,
        Method::Resign => unary!(shared, election::resign),
        Method::Observe => crate::election::observe(shared, call, requests.into_one()?),

        Method::AuthEnable => unary!(member, users::enable),
        Method::AuthDisable => unary!(member, users::disable),
        Method::AuthStatus => unary!(member, users::status),
        Method::Authenticate => unary!(member, users::authenticate),
        Method::UserAdd => unary!(member, users::user_add),
        Method::UserGet => unary!(member, users::user_get),
        Method::UserList => unary!(member, users::user_list),
        Method::UserDelete => unary!(member, users::user_delete),
        Method::UserChangePassword => unary!(member, users::user_change_password),
        Method::UserGrantRole => unary!(member, users::user_grant_role),
        Method::UserRevokeRole => unary!(member, users::user_revoke_role),
        Method::RoleAdd => unary!(member, users::role_add),
        Method::RoleGet => unary!(member, users::role_get),
        Method::RoleList => unary!(member, users::role_list),
        Method::RoleDelete => unary!(member, users::role_delete),
        Method::RoleGrantPermission => unary!(member, users::role_grant_permission),
        Method::RoleRevokePermission => unary!(member, users::role_revoke_permission),

        Method::MemberAdd => generated!(cluster.member_add),
        Method::MemberRemove => generated!(cluster.member_remove),
        Method::MemberUpdate => generated!(cluster.member_update),
        Method::MemberList => generated!(cluster.member_list),
        Method::MemberPromote => generated!(cluster.member_promote),

        Method::Alarm => generated!(maintenance.alarm),
        Method::Status => generated!(maintenance.status),
        Method::Defragment => generated!(maintenance.defragment),
        Method::Hash => generated!(maintenance.hash),
        Method::HashKV => generated!(maintenance.hash_kv),
        Method::MoveLeader => generated!(maintenance.move_leader),
        Method::Downgrade => generated!(maintenance.downgrade),
        Method::Snapshot => Box::pin(snapshot(handlers, call, requests)).await,

        Method::Overview => generated!(inspect.overview),
        Method::BackUp => generated!(inspect.back_up),
        Method::PromoteReplica => generated!(inspect.promote_replica),
        Method::Usage => generated!(inspect.usage),
        Method::Largest => generated!(inspect.largest),
        Method::Search => generated!(inspect.search),
        Method::Members => generated!(inspect.members),
        Method::Render => generated!(inspect.render),
        Method::History => generated!(inspect.history),
        Method::Moment => generated!(inspect.moment),
        Method::Log => generated!(inspect.log),
        Method::Locks => generated!(inspect.locks),
        Method::Top => generated!(inspect.top),
        Method::Curves => generated!(inspect.curves),
        Method::Diff => Box::pin(diff(handlers, call, requests)).await,

        Method::HealthCheck => RpcOutput::message(&handlers.health.check(&requests.into_one()?)?),
        Method::HealthList => RpcOutput::message(&handlers.health.list(requests.into_one()?)),
        Method::HealthWatch => {
            let member = Arc::clone(shared);
            let stopping = async move { member.stopping().await };
            Ok(RpcOutput::stream(handlers.health.clone().watch(&requests.into_one()?, stopping)))
        }
    }
}

fn message(response: Result<impl Message, service::Error>) -> Result<RpcOutput, Status> {
    RpcOutput::message(&response.map_err(status::of)?)
}

/// The request for a generated service. [`crate::access::call`] finds the call in it.
fn request<M: Message + Default>(call: &Call, requests: RequestMessages) -> Result<Request<M>, Status> {
    let mut request = Request::new(requests.into_one()?);
    request.extensions_mut().insert(call.clone());
    Ok(request)
}

/// Serves a stream of long messages that tonic encodes, within one window of the budget.
async fn diff(handlers: &Handlers, call: &Call, requests: RequestMessages) -> Result<RpcOutput, Status> {
    let flow = Flow::of(&*handlers.member, call, b"");
    let permit = flow.reserve(Resource::Responses, DIFF_WINDOW, 0).await?;
    let body = stream_body(handlers.inspect.diff(request(call, requests)?).await?.into_inner());
    Ok(RpcOutput::Body(outgoing::within(&handlers.member, &flow, Resource::Responses, permit, body)))
}

/// Serves a snapshot, which loses its turn if its client stops reading.
async fn snapshot(handlers: &Handlers, call: &Call, requests: RequestMessages) -> Result<RpcOutput, Status> {
    let pieces = handlers.maintenance.snapshot(request(call, requests)?).await?.into_inner();
    let (flow, body) = (Flow::of(&*handlers.member, call, b""), stream_body(pieces));
    Ok(RpcOutput::Body(outgoing::within(
        &handlers.member,
        &flow,
        Resource::Snapshots,
        Permit::default(),
        body,
    )))
}
