//! What becomes known of a call while it is served: who calls, what it does to which keys, and how it ends.
//!
//! The counts of who does what ([`crate::load`]) and the access log are made from it. It travels among the extensions of the request,
//! and services note in it what they learn. The log has a line once nobody works for the call any more: the key of a client that no
//! longer waits for a lock is deleted after its call has ended.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use admission::Connection;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{
    DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse, WatchCreateRequest,
};
use apply::{Body, Reply};
use bytes::Bytes;
use http::header::USER_AGENT;
use http::{Extensions, HeaderMap, HeaderName, HeaderValue};
use parking_lot::Mutex;
use ports::calls::{METHODS, Observer, code_name};
use server::{AccessEntry, AccessLevel, AccessLog, Authors, KeyOperation, OperationKind, Writer};
use tonic::{Code, Status};

use crate::access::{ClientAddress, ClientCertificate};
use crate::load::{Counts, Load, Who};

/// The header in which proxies name the client that they speak for.
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// Methods that write, if the keys do not tell: those without keys, and those of calls that were refused at once.
fn writes(number: usize) -> bool {
    let (service, method, _) = METHODS[number];
    match service {
        "etcdserverpb.KV" => !matches!(method, "Range" | "RangeStream"),
        "etcdserverpb.Lease" => matches!(method, "LeaseGrant" | "LeaseRevoke"),
        "etcdserverpb.Cluster" => method != "MemberList",
        "etcdserverpb.Maintenance" => {
            matches!(method, "Alarm" | "Defragment" | "MoveLeader" | "Downgrade")
        }
        "etcdserverpb.Auth" => {
            !matches!(method, "AuthStatus" | "Authenticate" | "UserGet" | "UserList" | "RoleGet" | "RoleList")
        }
        "v3lockpb.Lock" => true,
        "v3electionpb.Election" => !matches!(method, "Leader" | "Observe"),
        _ => false,
    }
}

/// Methods that wait for other clients, so that their time says nothing about the member.
fn waits_for_others(number: usize) -> bool {
    matches!(METHODS[number].1, "Lock" | "Campaign")
}

/// Those who want to know.
pub(crate) struct Observers {
    pub(crate) load: Load,
    pub(crate) log: Option<AccessLog>,
}

/// The facts of a call. Clones share them.
#[derive(Clone)]
pub(crate) struct Facts(Arc<Call>);

struct Call {
    observers: Arc<Observers>,
    /// The method's place in [`METHODS`].
    number: usize,
    connection: Connection,
    remote: Option<SocketAddr>,
    user_agent: Option<HeaderValue>,
    forwarded_for: Option<HeaderValue>,
    common_name: Option<String>,
    learned: Mutex<Learned>,
}

/// What the services have learned.
#[derive(Default)]
pub(crate) struct Learned {
    /// The user's name.
    pub(crate) user: String,
    pub(crate) operations: Vec<KeyOperation>,
    /// The bytes of keys and values that were sent or returned.
    pub(crate) bytes: usize,
    /// The lease that was granted or ended.
    pub(crate) lease: i64,
    /// The revision of the answer.
    pub(crate) revision: i64,
    /// What was asked for, if not for keys.
    pub(crate) request: String,
    /// Whether a method that could write has only read.
    pub(crate) only_read: bool,
    /// None until the call has ended.
    end: Option<End>,
}

struct End {
    code: Code,
    error: String,
    took: Duration,
}

impl Learned {
    /// Notes an operation on keys.
    pub(crate) fn operation(&mut self, operation: KeyOperation) {
        // Most calls have one.
        if self.operations.is_empty() {
            self.operations.reserve_exact(1);
        }
        self.operations.push(operation);
    }
}

impl Facts {
    /// The facts of a call that begins, of the method at `number` of [`METHODS`].
    pub(crate) fn begin<B>(observers: &Arc<Observers>, number: usize, request: &http::Request<B>) -> Self {
        let (headers, extensions) = (request.headers(), request.extensions());
        let is_logged = observers.log.is_some();
        Self(Arc::new(Call {
            observers: Arc::clone(observers),
            number,
            connection: extensions.get().cloned().unwrap_or_else(|| Connection::new(String::new())),
            remote: extensions.get::<ClientAddress>().map(|client| client.0),
            user_agent: headers.get(USER_AGENT).cloned(),
            forwarded_for: headers.get(FORWARDED_FOR).filter(|_| is_logged).cloned(),
            common_name: extensions.get().map(|client: &ClientCertificate| client.common_name.clone()),
            learned: Mutex::default(),
        }))
    }

    /// The connection of the call.
    pub(crate) fn connection(&self) -> &Connection {
        &self.0.connection
    }

    /// The user, as far as it is known by now.
    pub(crate) fn user(&self) -> String {
        self.0.who(&self.0.learned.lock().user).user.to_owned()
    }

    /// Hears how the call ends.
    pub(crate) fn observer(&self) -> Arc<dyn Observer> {
        Arc::clone(&self.0) as _
    }

    /// Notes what a service has learned.
    pub(crate) fn note(&self, what: impl FnOnce(&mut Learned)) {
        what(&mut self.0.learned.lock());
    }

    /// Records the client as the author of the revision that its proposal created, if there is one.
    pub(crate) fn proposed(&self, authors: &Authors, reply: &Reply) {
        match &reply.body {
            Body::Put(_) => self.wrote(authors, reply.revision),
            Body::DeleteRange(response) if response.deleted > 0 => self.wrote(authors, reply.revision),
            Body::Txn(response) if has_changed_keys(response) => self.wrote(authors, reply.revision),
            Body::LeaseRevoke(_) => {
                let learned = self.0.learned.lock();
                authors.revoked(reply.revision, learned.lease, self.0.writer(&learned.user));
            }
            _ => {}
        }
    }

    /// Records the client as the author of a revision.
    pub(crate) fn wrote(&self, authors: &Authors, revision: i64) {
        authors.wrote(revision, self.0.writer(&self.0.learned.lock().user));
    }

    /// Whether there is an access log, so that details are worth the effort.
    pub(crate) fn are_logged(&self) -> bool {
        self.0.observers.log.is_some()
    }

    /// Tells of a watcher at once, since its stream may stay open for months. `refusal` says why it was not created.
    pub(crate) fn watcher(&self, create: &WatchCreateRequest, refusal: Option<&str>) {
        let Some(log) = self.0.observers.log.as_ref().filter(|log| log.level == AccessLevel::All) else {
            return;
        };
        let operation = KeyOperation {
            range_end: create.range_end.clone(),
            ..KeyOperation::on(OperationKind::Watch, create.key.clone())
        };
        let user = self.0.learned.lock().user.clone();
        (log.write)(&AccessEntry {
            operations: &[operation],
            revision: create.start_revision,
            user: &user,
            code: if refusal.is_some() { "PermissionDenied" } else { "OK" },
            error: refusal.unwrap_or_default(),
            ..self.0.caller()
        });
    }

    /// Counts what a stream did since the last time, in the folder of its keys.
    pub(crate) fn count(&self, folder: Option<&[u8]>, counts: Counts) {
        let user = self.0.learned.lock().user.clone();
        self.0.observers.load.slot(|slot| slot.add(self.0.who(&user), folder, counts));
    }
}

impl Call {
    /// Who calls, as the counts have it.
    fn who<'a>(&'a self, user: &'a str) -> Who<'a> {
        let agent = self.user_agent.as_ref().map_or(&[][..], HeaderValue::as_bytes);
        let user = if user.is_empty() { self.common_name.as_deref().unwrap_or_default() } else { user };
        Who { number: self.number, address: self.remote.map(|remote| remote.ip()), agent, user }
    }

    fn writer<'a>(&'a self, user: &'a str) -> Writer<'a> {
        let Who { address, agent, user, .. } = self.who(user);
        Writer { user, address, user_agent: agent }
    }

    /// An entry of the log that says who calls, and how.
    fn caller(&self) -> AccessEntry<'_> {
        AccessEntry {
            method: paths()[self.number].as_str(),
            remote: self.remote,
            user_agent: text(&self.user_agent),
            forwarded_for: text(&self.forwarded_for),
            common_name: self.common_name.as_deref().unwrap_or_default(),
            ..AccessEntry::default()
        }
    }

    fn is_wanted(&self, level: AccessLevel, learned: &Learned) -> bool {
        level == AccessLevel::All
            || match &learned.operations[..] {
                [] => writes(self.number) && !learned.only_read,
                operations => operations.iter().any(KeyOperation::is_write),
            }
    }
}

/// Whether a transaction created a revision.
fn has_changed_keys(txn: &TxnResponse) -> bool {
    txn.responses.iter().any(|operation| match &operation.response {
        Some(Response::ResponsePut(_)) => true,
        Some(Response::ResponseDeleteRange(response)) => response.deleted > 0,
        Some(Response::ResponseTxn(inner)) => has_changed_keys(inner),
        Some(Response::ResponseRange(_)) | None => false,
    })
}

/// The text of a header; empty if it is none.
fn text(header: &Option<HeaderValue>) -> &str {
    header.as_ref().and_then(|value| std::str::from_utf8(value.as_bytes()).ok()).unwrap_or_default()
}

/// The paths of all methods.
fn paths() -> &'static [String] {
    static PATHS: std::sync::OnceLock<Vec<String>> = std::sync::OnceLock::new();
    PATHS.get_or_init(|| METHODS.iter().map(|(service, method, _)| format!("/{service}/{method}")).collect())
}

impl Observer for Call {
    fn ended(&self, code: Code, headers: Option<&HeaderMap>, took: Duration) {
        let mut learned = self.learned.lock();
        let is_unary = METHODS[self.number].2 == "unary";
        self.observers.load.slot(|slot| {
            let who = self.who(&learned.user);
            if learned.operations.is_empty() {
                slot.add(who, None, Counts::of(writes(self.number) && !learned.only_read, learned.bytes));
            } else {
                slot.add_operations(who, &learned.operations, learned.bytes);
            }
            if is_unary && !waits_for_others(self.number) {
                slot.took(took);
            }
        });
        if self.observers.log.is_some() {
            let status = headers.filter(|_| code != Code::Ok).and_then(Status::from_header_map);
            let error = status.map(|status| status.message().to_owned()).unwrap_or_default();
            learned.end = Some(End { code, error, took });
        }
    }
}

impl Drop for Call {
    /// Writes the line of the log: nobody works for the call any more.
    fn drop(&mut self) {
        let learned = std::mem::take(self.learned.get_mut());
        let (Some(log), Some(end)) = (&self.observers.log, &learned.end) else { return };
        if self.is_wanted(log.level, &learned) {
            (log.write)(&AccessEntry {
                took: end.took,
                user: &learned.user,
                operations: &learned.operations,
                lease: learned.lease,
                revision: learned.revision,
                request: &learned.request,
                code: code_name(end.code),
                error: &end.error,
                ..self.caller()
            });
        }
    }
}

/// The facts of the call with these extensions. A call of the member itself has none.
pub(crate) fn of(extensions: &Extensions) -> Option<&Facts> {
    extensions.get()
}

/// Notes what a service has learned of the call with these extensions.
pub(crate) fn note(extensions: &Extensions, what: impl FnOnce(&mut Learned)) {
    if let Some(facts) = of(extensions) {
        facts.note(what);
    }
}

/// A range as an operation.
pub(crate) fn range(request: &RangeRequest) -> KeyOperation {
    KeyOperation {
        range_end: request.range_end.clone(),
        ..KeyOperation::on(OperationKind::Range, request.key.clone())
    }
}

/// A deletion as an operation.
pub(crate) fn delete(request: &DeleteRangeRequest) -> KeyOperation {
    KeyOperation {
        range_end: request.range_end.clone(),
        ..KeyOperation::on(OperationKind::Delete, request.key.clone())
    }
}

/// The operations of a transaction without values, from before it is proposed. Which of them are executed, its answer tells.
pub(crate) struct TxnOperations {
    success: Vec<Operation>,
    failure: Vec<Operation>,
}

enum Operation {
    One(KeyOperation),
    Txn(TxnOperations),
}

impl TxnOperations {
    pub(crate) fn of(txn: &TxnRequest) -> Self {
        let branch = |operations: &[RequestOp]| operations.iter().filter_map(Operation::of).collect();
        Self { success: branch(&txn.success), failure: branch(&txn.failure) }
    }

    /// The operations that were executed, each with its bytes; all of them if there is no `body`.
    pub(crate) fn of_body(self, body: Option<&Body>) -> Vec<KeyOperation> {
        let answer = body.and_then(|body| match body.outline() {
            Body::Txn(answer) => Some(answer),
            _ => None,
        });
        let mut operations = Vec::new();
        self.executed(answer, &mut operations);
        if let Some(Body::Long(long)) = body {
            // Slots are numbered in the order of execution, too.
            for (slot, records) in &long.lists {
                operations.get_mut(*slot).into_iter().for_each(|one| one.bytes += records.bytes());
            }
        }
        operations
    }

    /// As [`TxnOperations::of_body`], for a response that has its records.
    pub(crate) fn executed(self, answer: Option<&TxnResponse>, into: &mut Vec<KeyOperation>) {
        let Some(answer) = answer else {
            for operation in self.success.into_iter().chain(self.failure) {
                match operation {
                    Operation::One(one) => into.push(one),
                    Operation::Txn(txn) => txn.executed(None, into),
                }
            }
            return;
        };
        let branch = if answer.succeeded { self.success } else { self.failure };
        for (operation, response) in branch.into_iter().zip(&answer.responses) {
            match (operation, &response.response) {
                (Operation::One(one), response) => {
                    let (deleted, records) = match response {
                        Some(Response::ResponseRange(range)) => (0, &range.kvs[..]),
                        Some(Response::ResponsePut(put)) => (0, put.prev_kv.as_slice()),
                        Some(Response::ResponseDeleteRange(delete)) => (delete.deleted, &delete.prev_kvs[..]),
                        Some(Response::ResponseTxn(_)) | None => (0, &[][..]),
                    };
                    let returned: usize = records.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
                    into.push(KeyOperation { deleted, bytes: one.bytes + returned, ..one });
                }
                (Operation::Txn(txn), Some(Response::ResponseTxn(answer))) => {
                    txn.executed(Some(answer), into)
                }
                (Operation::Txn(txn), _) => txn.executed(None, into),
            }
        }
    }
}

impl Operation {
    fn of(operation: &RequestOp) -> Option<Self> {
        let (one, value) = match operation.request.as_ref()? {
            Request::RequestRange(request) => (range(request), 0),
            Request::RequestPut(request) => (put(&request.key), request.value.len()),
            Request::RequestDeleteRange(request) => (delete(request), 0),
            Request::RequestTxn(request) => return Some(Self::Txn(TxnOperations::of(request))),
        };
        Some(Self::One(KeyOperation { bytes: one.key.len() + value, ..one }))
    }
}

/// An operation that puts a key.
pub(crate) fn put(key: &Bytes) -> KeyOperation {
    KeyOperation::on(OperationKind::Put, key.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_is_known_to_write_or_not() {
        let write: Vec<&str> =
            (0..METHODS.len()).filter(|&number| writes(number)).map(|number| METHODS[number].1).collect();
        assert_eq!(
            write.join(" "),
            "Put DeleteRange Txn Compact LeaseGrant LeaseRevoke MemberAdd MemberRemove MemberUpdate \
             MemberPromote Alarm Defragment MoveLeader Downgrade Lock Unlock Campaign Proclaim Resign AuthEnable \
             AuthDisable UserAdd UserDelete UserChangePassword UserGrantRole UserRevokeRole RoleAdd RoleDelete \
             RoleGrantPermission RoleRevokePermission"
        );
    }

    #[test]
    fn only_the_branch_that_ran_counts() {
        use api::etcdserverpb::{DeleteRangeResponse, PutRequest, ResponseOp};
        let op = |request| RequestOp { request: Some(request) };
        let put = |key: &'static str| {
            op(Request::RequestPut(PutRequest { key: key.into(), ..PutRequest::default() }))
        };
        let delete = DeleteRangeRequest { key: "d".into(), ..DeleteRangeRequest::default() };
        let inner = TxnRequest {
            success: vec![put("a")],
            failure: vec![op(Request::RequestDeleteRange(delete))],
            ..TxnRequest::default()
        };
        let outer = TxnRequest {
            success: vec![put("b"), op(Request::RequestTxn(inner))],
            failure: vec![put("c")],
            ..TxnRequest::default()
        };
        let answer = |succeeded, responses: Vec<Response>| TxnResponse {
            succeeded,
            responses: responses.into_iter().map(|one| ResponseOp { response: Some(one) }).collect(),
            ..TxnResponse::default()
        };
        let deleted = DeleteRangeResponse { deleted: 3, ..DeleteRangeResponse::default() };
        let ran = answer(
            true,
            vec![
                Response::ResponsePut(Default::default()),
                Response::ResponseTxn(answer(false, vec![Response::ResponseDeleteRange(deleted)])),
            ],
        );
        let keys = |answer: Option<&TxnResponse>| {
            let mut operations = Vec::new();
            TxnOperations::of(&outer).executed(answer, &mut operations);
            let shown = operations.iter().map(|one| (one.key.clone(), one.deleted));
            shown
                .map(|(key, deleted)| format!("{}{deleted}", String::from_utf8_lossy(&key)))
                .collect::<Vec<_>>()
        };
        assert_eq!(keys(Some(&ran)), ["b0", "d3"]);
        assert_eq!(keys(None), ["b0", "a0", "d0", "c0"], "a refused one has tried all");
    }
}
