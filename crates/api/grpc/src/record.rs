//! The record of a call: who calls, what it does to which keys, and how it ends.
//!
//! `service` reports to it as the call's observer. It feeds the counts of `cairn top` ([`crate::load`]), the authors of revisions, the
//! trace and the access log. The log gets its line when the last reference is dropped, since the key of a canceled lock is deleted
//! after its call has ended.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use admission::Connection;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{TxnResponse, WatchCreateRequest};
use api::raft_request::Op;
use api::{Method, MethodKind, loggable};
use apply::{Body, Reply};
use http::header::USER_AGENT;
use http::{Extensions, HeaderMap, HeaderName, HeaderValue};
use parking_lot::{Mutex, MutexGuard};
use ports::calls::{Observer, Stats, code_name};
use server::{AccessEntry, AccessLevel, AccessLog, Member, Writer};
use service::operations::{KeyOperation, OperationKind};
use service::{CallDetails, CallObserver, RequestEvent};
use tonic::{Code, Status};

use crate::access::{ClientAddress, ClientCertificate};
use crate::load::{Counts, Load, Who};
use crate::stats;
use crate::trace::Trace;

/// The header in which a proxy names its client.
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// Where the records of all calls go.
pub(crate) struct Observers {
    pub(crate) load: Load,
    pub(crate) log: Option<AccessLog>,
}

pub(crate) struct CallRecord {
    member: Arc<Member>,
    observers: Arc<Observers>,
    method: Method,
    connection: Connection,
    remote: Option<SocketAddr>,
    user_agent: Option<HeaderValue>,
    forwarded_for: Option<HeaderValue>,
    common_name: Option<String>,
    pub(crate) trace: Option<Trace>,
    details: Mutex<CallDetails>,
    /// Set only if the server log needs them.
    pub(crate) stats: OnceLock<Box<Stats>>,
    /// Set when the call ends, if there is an access log.
    end: OnceLock<CallEnd>,
}

struct CallEnd {
    code: Code,
    error: String,
    took: Duration,
}

impl CallRecord {
    pub(crate) fn new(
        member: &Arc<Member>,
        observers: &Arc<Observers>,
        method: Method,
        headers: &HeaderMap,
        extensions: &Extensions,
        trace: Option<Trace>,
    ) -> Self {
        Self {
            member: Arc::clone(member),
            observers: Arc::clone(observers),
            method,
            connection: extensions.get().cloned().unwrap_or_else(|| Connection::new(String::new())),
            remote: extensions.get::<ClientAddress>().map(|client| client.0),
            user_agent: headers.get(USER_AGENT).cloned(),
            forwarded_for: headers.get(FORWARDED_FOR).filter(|_| observers.log.is_some()).cloned(),
            common_name: extensions.get().map(|client: &ClientCertificate| client.common_name.clone()),
            trace,
            details: Mutex::default(),
            stats: OnceLock::new(),
            end: OnceLock::new(),
        }
    }

    /// Keeps the statistics of a request that started at `began`, if it is slow or the log has the level debug.
    pub(crate) fn set_stats(&self, began: Duration, stats: impl FnOnce() -> Option<Stats>) {
        let is_slow = || self.member.now() - began > self.member.config().warning_request;
        if (tracing::enabled!(tracing::Level::DEBUG) || is_slow())
            && let Some(stats) = stats()
        {
            let _ = self.stats.set(Box::new(stats));
        }
    }

    /// Records the client as the author of the revision that its proposal created, if there is one.
    fn record_author(&self, reply: &Reply) {
        match reply.body.outline() {
            Body::Put(_) => self.wrote(reply.revision),
            Body::DeleteRange(response) if response.deleted > 0 => self.wrote(reply.revision),
            Body::Txn(response) if has_changed_keys(response) => self.wrote(reply.revision),
            Body::LeaseRevoke(_) => {
                let details = self.details();
                self.member.authors.revoked(reply.revision, details.lease, self.writer(&details.user));
            }
            _ => {}
        }
    }

    /// Logs a watcher at once, since its stream may stay open for months. `refusal` says why it was not created.
    pub(crate) fn watcher(&self, create: &WatchCreateRequest, refusal: Option<&str>) {
        let Some(log) = self.observers.log.as_ref().filter(|log| log.level == AccessLevel::All) else {
            return;
        };
        let operation = KeyOperation {
            range_end: create.range_end.clone(),
            ..KeyOperation::on(OperationKind::Watch, create.key.clone())
        };
        let user = self.details.lock().user.clone();
        (log.write)(&AccessEntry {
            operations: &[operation],
            revision: create.start_revision,
            user: &user,
            code: if refusal.is_some() { "PermissionDenied" } else { "OK" },
            error: refusal.unwrap_or_default(),
            ..self.caller()
        });
    }

    /// Counts what a stream did since the last time, in the folder of its keys.
    pub(crate) fn count(&self, folder: Option<&[u8]>, counts: Counts) {
        let user = self.details.lock().user.clone();
        self.observers.load.slot(|slot| slot.add(self.who(&user), folder, counts));
    }

    /// Who calls, as the counts have it.
    fn who<'a>(&'a self, user: &'a str) -> Who<'a> {
        let agent = self.user_agent.as_ref().map_or(&[][..], HeaderValue::as_bytes);
        let user = if user.is_empty() { self.common_name.as_deref().unwrap_or_default() } else { user };
        Who { number: self.method as usize, address: self.remote.map(|remote| remote.ip()), agent, user }
    }

    fn writer<'a>(&'a self, user: &'a str) -> Writer<'a> {
        let Who { address, agent, user, .. } = self.who(user);
        Writer { user, address, user_agent: agent }
    }

    /// An entry of the log that says who calls, and how.
    fn caller(&self) -> AccessEntry<'_> {
        AccessEntry {
            method: self.method.path(),
            remote: self.remote,
            user_agent: text(&self.user_agent),
            forwarded_for: text(&self.forwarded_for),
            common_name: self.common_name.as_deref().unwrap_or_default(),
            ..AccessEntry::default()
        }
    }

    fn is_wanted(&self, level: AccessLevel, details: &CallDetails) -> bool {
        level == AccessLevel::All
            || match &details.operations[..] {
                [] => self.method.writes() && !details.only_read,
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

impl CallObserver for CallRecord {
    fn details(&self) -> MutexGuard<'_, CallDetails> {
        self.details.lock()
    }

    fn is_logged(&self) -> bool {
        self.observers.log.is_some()
    }

    fn client(&self) -> (Connection, String) {
        (self.connection.clone(), self.who(&self.details().user).user.to_owned())
    }

    fn address(&self) -> Option<SocketAddr> {
        self.remote
    }

    fn wrote(&self, revision: i64) {
        self.member.authors.wrote(revision, self.writer(&self.details().user));
    }

    fn observe(&self, event: &RequestEvent<'_>, is_nested: bool) {
        if let Some(trace) = &self.trace {
            trace.add_step(event, Instant::now() - self.member.now());
        }
        match *event {
            _ if is_nested => {}
            RequestEvent::Executed { op, entry, began, reply } => {
                let mut details = self.details();
                details.bytes += entry.len();
                details.revision = reply.map_or(0, |reply| reply.revision);
                // Requests for keys have their operations instead.
                if self.is_logged() && !matches!(op, Op::Put | Op::DeleteRange | Op::Txn) {
                    details.request = loggable::command_in(entry);
                }
                drop(details);
                if let Ok(reply) = reply {
                    self.record_author(reply);
                }
                self.set_stats(began, || stats::of_entry(entry, reply.ok().map(|reply| &reply.body)));
            }
            RequestEvent::ReadTxn { request, steps, outcome } => {
                self.set_stats(steps.began, || Some(stats::of_txn(request, outcome.ok())));
            }
            RequestEvent::RenewalsReceived(count) => {
                self.count(None, Counts { reads: count as u64, ..Counts::default() })
            }
            _ => {}
        }
    }
}

impl Observer for CallRecord {
    fn ended(&self, code: Code, headers: Option<&HeaderMap>, took: Duration) {
        let details = self.details.lock();
        let is_unary = self.method.kind() == MethodKind::Unary;
        self.observers.load.slot(|slot| {
            let who = self.who(&details.user);
            if details.operations.is_empty() {
                slot.add(who, None, Counts::of(self.method.writes() && !details.only_read, details.bytes));
            } else {
                slot.add_operations(who, &details.operations, details.bytes);
            }
            if is_unary && !self.method.blocks() {
                slot.took(took);
            }
        });
        if self.observers.log.is_some() {
            let status = headers.filter(|_| code != Code::Ok).and_then(Status::from_header_map);
            let error = status.map(|status| status.message().to_owned()).unwrap_or_default();
            let _ = self.end.set(CallEnd { code, error, took });
        }
    }
}

impl Drop for CallRecord {
    /// Writes the line of the access log.
    fn drop(&mut self) {
        let details = std::mem::take(self.details.get_mut());
        let (Some(log), Some(end)) = (&self.observers.log, self.end.get()) else { return };
        if self.is_wanted(log.level, &details) {
            (log.write)(&AccessEntry {
                took: end.took,
                user: &details.user,
                operations: &details.operations,
                lease: details.lease,
                revision: details.revision,
                request: &details.request,
                code: code_name(end.code),
                error: &end.error,
                ..self.caller()
            });
        }
    }
}
