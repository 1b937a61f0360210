//! Handles the requests of clients, each as a task on the thread of a shard.

use std::convert::Infallible;
use std::pin::pin;

use api::Method;
use api::etcdserverpb::{LeaseKeepAliveRequest, ResponseHeader};
use apply::{Body, Reply};
use bytes::Bytes;
use engine::Error;
use futures_util::{StreamExt as _, stream};
use prost::Message as _;
use service::keep_alive::{KeepAliveError, keep_alive};
use service::kv::{self, KvReply};
use service::{Call, Credentials, EncodedTxn, leases, range};

use super::checks::ensure;
use super::event::Event;
use super::member::{Done, Halt};
use super::plan::{Fault, MILLISECOND};
use super::requests::{ClientAnswer, ClientRequest, Token};
use super::sim_thread::Thread;

/// Serves a request. The client gets no response if the outcome is unknown.
pub(crate) async fn handle(thread: &Thread<'_>, token: Token, request: ClientRequest) -> Done {
    if let Some(answer) = serve_client(thread, request).await? {
        respond(thread, token, answer);
    }
    Ok(())
}

/// Sends a response to a client, unless a fault loses it.
fn respond(thread: &Thread<'_>, token: Token, answer: ClientAnswer) {
    thread.env(|env| {
        if env.lost_answers > 0 && env.random.below(1000) < env.lost_answers {
            return env.fault_counts.count(Fault::LostAnswer);
        }
        let delay = 100 + env.random.below(2 * MILLISECOND);
        env.queue.after(delay, Event::Answer(token, answer));
    });
}

/// Admits a call, as a transport does before it reads the request.
pub(crate) async fn admit(
    thread: &Thread<'_>,
    method: Method,
    credentials: Credentials,
) -> Result<Call, service::Error> {
    let call = Call::new(method, credentials);
    service::access::admit(thread, &call).await.map(|()| call)
}

/// Admits a call of the user `root`.
pub(crate) async fn admit_root(thread: &Thread<'_>, method: Method) -> Result<Call, service::Error> {
    admit(thread, method, root()).await
}

/// The client certificate of the user `root`.
pub(crate) fn root() -> Credentials {
    Credentials { token: None, common_name: Some(auth::ROOT_USER.to_owned()) }
}

/// Calls the function of a client's request.
pub(crate) async fn serve(
    thread: &Thread<'_>,
    request: ClientRequest,
) -> Result<ClientAnswer, service::Error> {
    let admit = |method| admit_root(thread, method);
    let done = |header: Option<ResponseHeader>, body| {
        ClientAnswer::Done(Reply { revision: header.unwrap_or_default().revision, body })
    };
    let whole = async |call: &service::Call, reply: KvReply| {
        Ok(done(Some(reply.header), reply.into_whole(thread, call).await?))
    };
    match request {
        ClientRequest::Put(request) => {
            let call = admit(Method::Put).await?;
            whole(&call, kv::put(thread, &call, request).await?).await
        }
        ClientRequest::Delete(request) => {
            let call = admit(Method::DeleteRange).await?;
            whole(&call, kv::delete_range(thread, &call, request).await?).await
        }
        ClientRequest::Txn(request) => {
            let call = admit(Method::Txn).await?;
            let mut encoded = EncodedTxn::default();
            encoded.merge(Bytes::from(request.encode_to_vec())).expect("it keeps any bytes");
            whole(&call, kv::txn(thread, &call, encoded).await?).await
        }
        ClientRequest::Compact(request) => {
            let response = kv::compact(thread, &admit(Method::Compact).await?, request).await?;
            Ok(done(response.header, Body::Compaction(response)))
        }
        ClientRequest::Grant(request) => {
            let response = leases::grant(thread, &admit(Method::LeaseGrant).await?, request).await?;
            Ok(done(response.header, Body::LeaseGrant(response)))
        }
        ClientRequest::Revoke(request) => {
            let response = leases::revoke(thread, &admit(Method::LeaseRevoke).await?, request).await?;
            Ok(done(response.header, Body::LeaseRevoke(response)))
        }
        ClientRequest::Range(request) => {
            let response = range::range_whole(thread, &admit(Method::Range).await?, &request).await?;
            Ok(ClientAnswer::Read {
                revision: response.header.unwrap_or_default().revision,
                found: response.kvs,
            })
        }
        ClientRequest::Renew(id) => {
            let requests = stream::iter([Ok::<_, Infallible>(LeaseKeepAliveRequest { id })]);
            let mut responses = pin!(keep_alive(thread, admit(Method::LeaseKeepAlive).await?, requests));
            match responses.next().await.expect("each renewal has a response") {
                Ok(response) if response.ttl == 0 => Ok(ClientAnswer::LeaseNotFound),
                Ok(response) => Ok(ClientAnswer::Renewed(response.ttl)),
                Err(KeepAliveError::Renew(error)) => Err(error),
            }
        }
    }
}

/// What a client learns from a result. A failed disk stops the member.
async fn serve_client(thread: &Thread<'_>, request: ClientRequest) -> Result<Option<ClientAnswer>, Halt> {
    let is_serializable = matches!(&request, ClientRequest::Range(range) if range.serializable);
    let before = thread.member.read_revision.get();
    Ok(match serve(thread, request).await {
        Ok(answer) => {
            // A serializable read may be stale, but never older than one that had ended before it began.
            if is_serializable && let ClientAnswer::Read { revision, .. } = &answer {
                ensure!(*revision >= before, "member {} went back to revision {revision}", thread.member.id);
                thread.member.read_revision.update(|newest| newest.max(*revision));
            }
            Some(answer)
        }
        Err(service::Error::Rejected(_)) => Some(ClientAnswer::Rejected),
        Err(service::Error::Member(Error::TooManyRequests | Error::NotProposed)) => {
            Some(ClientAnswer::Refused)
        }
        Err(service::Error::ServesNoKeys { .. }) => Some(ClientAnswer::Refused),
        Err(service::Error::Member(_)) => None,
        Err(error) => return Err(Halt::Stopped(error.to_string())),
    })
}
