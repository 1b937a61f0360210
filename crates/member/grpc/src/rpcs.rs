//! Dispatches each RPC to the function that implements it.

use std::sync::Arc;

use admission::Resource;
use api::etcdserverpb::{AuthRoleGetRequest, PutRequest};
use api::{Method, ResponseSize};
use futures_util::future::BoxFuture;
use prost::Message;
use service::flow::{Flow, SHORT_RESPONSE};
use service::locks::{self, election};
use service::{Call, CallObserver as _, cost, leases, users};
use tonic::Status;

use crate::messages::{RequestMessages, RpcOutput};
use crate::record::CallRecord;
use crate::services::Handlers;
use crate::{
    cancel, cluster, inspect, kv, lease, maintenance, outgoing, status, stream_range, watch, watch_body,
};

/// Calls a function of `service`. If the client cancels the call, the function still runs to its end,
/// provided that it has set `must_finish` in the call's [`CallRecord`].
macro_rules! to_the_end {
    ($member:expr, $call:expr, $record:expr, $function:path, $request:expr) => {{
        let member = Arc::clone($member);
        let mut call = $call.clone();
        let request = $request;
        // The guard is dropped when the client cancels. The continuing function can then see in `call.link`
        // that its caller is gone.
        let _caller = call.link.insert(service::CallerLink::default()).guard();
        let work = Box::pin(async move { $function(&*member, &call, request).await });
        cancel::to_the_end(work, || $record.details().must_finish).await
    }};
}

/// Decodes the requests of an admitted call, and calls its function.
///
/// Ranges, writes that are quickly applied, and the grants and revocations of leases run inside this future.
/// All other RPCs are boxed, so that they do not enlarge the future of every call.
pub(crate) async fn call(
    handlers: &Handlers,
    call: &Call,
    record: &Arc<CallRecord>,
    requests: RequestMessages,
) -> Result<RpcOutput, Status> {
    let shared = &handlers.member;
    let member = &*handlers.member;
    // Runs a put or a deletion. `$is_short` returns whether the write is quickly applied. If so, and if the
    // call has no memory reserved for a long request, the write is simply dropped when it is canceled. Any
    // other write runs to its end.
    macro_rules! kv_write {
        ($function:path, $is_short:expr) => {{
            let request = requests.into_one()?;
            let reply = match call.memory.is_none() && $is_short(&request) {
                true => $function(member, call, request).await,
                false => to_the_end!(shared, call, record, $function, request),
            };
            kv::respond(shared, call, record, reply).await
        }};
    }
    match call.method {
        Method::Range => kv::range(shared, call, record, requests.into_one()?).await,
        // A put is short unless it has `ignore_value`, with which it must read the old value, which may be
        // large. A deletion or a transaction is short if it is *free*, that is, too cheap to need a turn.
        Method::Put => kv_write!(service::kv::put, |put: &PutRequest| !put.ignore_value),
        Method::DeleteRange => kv_write!(service::kv::delete_range, cost::is_free_delete),
        Method::Txn => {
            let encoded = requests.into_one()?;
            let reply = match call.memory.is_none().then(|| cost::free_txn(&encoded)).flatten() {
                Some(request) => service::kv::decoded_txn(member, call, request).await,
                None => to_the_end!(shared, call, record, service::kv::txn, encoded),
            };
            kv::respond(shared, call, record, reply).await
        }
        Method::LeaseGrant => message(leases::grant(member, call, requests.into_one()?).await),
        Method::LeaseRevoke => message(leases::revoke(member, call, requests.into_one()?).await),
        _ => match response_bytes(member, call.method, &requests) {
            ..=SHORT_RESPONSE => call_other(handlers, call, record, requests).await,
            bytes => Box::pin(call_within(bytes, handlers, call, record, requests)).await,
        },
    }
}

/// The memory for a response that is one page of results, of about a mebibyte. While the page is built, it
/// exists in several forms: as read, decoded and encoded.
const PAGE_BYTES: usize = 4 << 20;

/// The memory to reserve for the response before an RPC starts, according to its entry in the method table.
fn response_bytes(member: &server::Member, method: Method, requests: &RequestMessages) -> usize {
    match (method.response_size(), requests) {
        // A `Cursor` RPC reads its response in parts, and reserves the memory of each part by itself.
        (ResponseSize::Short | ResponseSize::Cursor, _) => 0,
        (ResponseSize::Names, RequestMessages::One(request)) => {
            let role = (method == Method::RoleGet)
                .then(|| AuthRoleGetRequest::decode(request.clone()).unwrap_or_default().role);
            // The response lists users, roles or a role's permissions. That list exists twice: as a message,
            // and encoded.
            2 * service::ServiceHost::shared(member).auth.read(|store| store.list_bytes(role.as_deref()))
        }
        (ResponseSize::Page | ResponseSize::Names, _) => PAGE_BYTES,
    }
}

/// Reserves `bytes` for the response, and then runs the RPC. A long response keeps as much of that memory as
/// it needs until it is sent.
async fn call_within(
    bytes: usize,
    handlers: &Handlers,
    call: &Call,
    record: &Arc<CallRecord>,
    requests: RequestMessages,
) -> Result<RpcOutput, Status> {
    let permit = Flow::of(&*handlers.member, call, b"").reserve(Resource::Responses, bytes, 0).await?;
    Ok(match call_other(handlers, call, record, requests).await? {
        RpcOutput::Message(framed) if framed.len() > SHORT_RESPONSE => {
            RpcOutput::Body(outgoing::whole(framed, permit))
        }
        output => output,
    })
}

/// Runs all RPCs that [`call`] does not run itself. Each RPC has a boxed future of its own, so it is compiled
/// only here and not in the crates that await [`call`].
///
/// The match has no wildcard, so an RPC without a function does not compile.
fn call_other<'a>(
    handlers: &'a Handlers,
    call: &'a Call,
    record: &'a Arc<CallRecord>,
    requests: RequestMessages,
) -> BoxFuture<'a, Result<RpcOutput, Status>> {
    let shared = &handlers.member;
    let member = &*handlers.member;
    // Calls a function of `service` that returns a message.
    macro_rules! unary {
        ($host:expr, $function:path) => {
            Box::pin(async move { message($function($host, call, requests.into_one()?).await) })
        };
    }
    // Calls a function of this crate that returns a message.
    macro_rules! local {
        ($host:expr, $function:path) => {
            Box::pin(async move { RpcOutput::message(&$function($host, call, requests.into_one()?).await?) })
        };
    }
    // Calls a function that encodes its own output.
    macro_rules! output {
        ($function:path) => {
            Box::pin(async move { $function(shared, call, requests.into_one()?).await })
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
        Method::RangeStream => Box::pin(async move {
            let request = requests.into_one()?;
            let caller = service::range::begin_stream(member, call, &request).await.map_err(status::of)?;
            Ok(RpcOutput::Body(stream_range::chunks(Arc::clone(shared), caller, call.clone(), request)))
        }),
        Method::Watch => Box::pin(async move {
            let requests = requests.into_stream();
            let messages = handlers.metrics.messages(call.method);
            let frames =
                watch::frames(Arc::clone(shared), call.clone(), Arc::clone(record), requests, messages);
            Ok(RpcOutput::Body(watch_body::body(shared, frames)))
        }),

        Method::LeaseTimeToLive => Box::pin(async move {
            let listed = to_the_end!(shared, call, record, leases::time_to_live, requests.into_one()?);
            lease::respond(listed).await
        }),
        Method::LeaseLeases => Box::pin(async move {
            let listed = leases::list(member, call, requests.into_one()?).await;
            lease::respond(listed).await
        }),
        Method::LeaseKeepAlive => Box::pin(async move {
            let requests = requests.into_stream();
            let messages = handlers.metrics.messages(call.method);
            Ok(RpcOutput::stream(lease::keep_alive(Arc::clone(shared), call.clone(), requests, messages)))
        }),

        Method::Lock => unary!(shared, locks::lock),
        Method::Unlock => unary!(shared, locks::unlock),
        Method::Campaign => unary!(shared, election::campaign),
        Method::Proclaim => unary!(shared, election::proclaim),
        Method::Leader => output!(crate::election::leader),
        Method::Resign => unary!(shared, election::resign),
        Method::Observe => {
            Box::pin(async move { crate::election::observe(shared, call, requests.into_one()?) })
        }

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

        Method::MemberAdd => local!(shared, cluster::member_add),
        Method::MemberRemove => local!(shared, cluster::member_remove),
        Method::MemberUpdate => local!(shared, cluster::member_update),
        Method::MemberList => unary!(member, service::cluster::member_list),
        Method::MemberPromote => local!(shared, cluster::member_promote),

        Method::Alarm => unary!(member, service::cluster::alarm),
        Method::Status => output!(maintenance::status),
        Method::Defragment => local!(shared, maintenance::defragment),
        Method::Hash => local!(shared, maintenance::hash),
        Method::HashKV => local!(shared, maintenance::hash_kv),
        Method::MoveLeader => local!(shared, maintenance::move_leader),
        Method::Downgrade => local!(shared, maintenance::downgrade),
        Method::Snapshot => output!(maintenance::snapshot),

        Method::Overview => local!(shared, inspect::overview),
        Method::BackUp => local!(shared, inspect::back_up),
        Method::PromoteReplica => local!(shared, inspect::promote_replica),
        Method::ChangeTenant => local!(shared, inspect::change_tenant),
        Method::Usage => local!(shared, inspect::usage),
        Method::Largest => local!(shared, inspect::largest),
        Method::Search => local!(shared, inspect::search),
        Method::Browse => local!(shared, inspect::browse),
        Method::Permissions => local!(shared, inspect::permissions),
        Method::Members => local!(shared, inspect::members),
        Method::Render => local!(shared, inspect::render),
        Method::History => local!(shared, inspect::history),
        Method::Moment => local!(shared, inspect::moment),
        Method::Log => local!(shared, inspect::log),
        Method::Locks => local!(shared, inspect::locks),
        Method::Top => local!(handlers, inspect::top),
        Method::Slow => local!(handlers, inspect::slow),
        Method::Clients => local!(handlers, inspect::clients),
        Method::Curves => local!(handlers, inspect::curves),
        Method::Settings => local!(shared, inspect::settings),
        Method::Diff => output!(inspect::diff),

        Method::HealthCheck => {
            Box::pin(async move { RpcOutput::message(&handlers.health.check(&requests.into_one()?)?) })
        }
        Method::HealthList => {
            Box::pin(async move { RpcOutput::message(&handlers.health.list(requests.into_one()?)) })
        }
        Method::HealthWatch => Box::pin(async move {
            let member = Arc::clone(shared);
            let stopping = async move { member.stopping().await };
            Ok(RpcOutput::stream(handlers.health.clone().watch(&requests.into_one()?, stopping)))
        }),
    }
}

fn message(response: Result<impl Message, service::Error>) -> Result<RpcOutput, Status> {
    RpcOutput::message(&response.map_err(status::of)?)
}
