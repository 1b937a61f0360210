//! The record of a call ([`CallRecord`], unrelated to the store's records): its client, its operations on
//! keys, and its outcome.
//!
//! `service` reports to the record, which is the call's observer. The record feeds `cairn top`
//! ([`crate::load`]), `cairn slow` ([`crate::activity`]), the authors of revisions, the trace and the access
//! log. The access log gets its line only when the last reference to the record is dropped, because a
//! canceled Lock call still deletes its key afterwards.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use admission::Connection;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{TxnResponse, WatchCreateRequest};
use api::raft_request::Op;
use api::{Method, MethodKind, loggable};
use apply::{Body, Reply};
use http::{HeaderMap, HeaderValue};
use parking_lot::{Mutex, MutexGuard};
use server::{AccessEntry, AccessLevel, AccessLog, Member, Writer};
use service::operations::{KeyOperation, OperationKind};
use service::{CallDetails, CallObserver, RequestEvent, Sending};
use tonic::{Code, Status};
use transport::calls::{Observer, Stats, code_name};

use crate::activity::{EndedCall, History};
use crate::caller::Caller;
use crate::load::{Counts, Load, Who};
use crate::stats;
use crate::trace::Trace;

/// Where the records of all calls go.
pub(crate) struct Observers {
    pub(crate) load: Load,
    pub(crate) history: History,
    pub(crate) log: Option<AccessLog>,
}

pub(crate) struct CallRecord {
    pub(crate) caller: Arc<Caller>,
    /// When the call arrived, on the member's clock.
    began: Duration,
    pub(crate) trace: Option<Trace>,
    details: Mutex<CallDetails>,
    /// The sizes and the text of the request. They are set only if the server log needs them.
    stats: OnceLock<Box<Stats>>,
    /// Set when the call ends, if there is an access log.
    end: OnceLock<Box<CallEnd>>,
}

struct CallEnd {
    code: Code,
    error: String,
    took: Duration,
}

impl CallRecord {
    pub(crate) fn new(caller: Arc<Caller>, began: Duration, trace: Option<Trace>) -> Self {
        Self { caller, began, trace, details: Mutex::default(), stats: OnceLock::new(), end: OnceLock::new() }
    }

    fn member(&self) -> &Member {
        &self.caller.handlers.member
    }

    fn observers(&self) -> &Observers {
        &self.caller.handlers.observers
    }

    /// Stores the statistics of the request, if the call is slow or the server log has the level debug.
    pub(crate) fn set_stats(&self, stats: impl FnOnce() -> Option<Stats>) {
        let is_slow =
            || self.member().now().saturating_sub(self.began) > self.member().config().warning_request;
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
                self.member().authors.revoked(reply.revision, details.lease, self.writer(&details.user));
            }
            _ => {}
        }
    }

    /// Writes a new watcher to the access log at once, since its stream may stay open for months. `refusal`
    /// is the reason if the watcher was not created.
    pub(crate) fn watcher(&self, create: &WatchCreateRequest, refusal: Option<&str>) {
        self.caller.identify(&self.details().user);
        let Some(log) = self.observers().log.as_ref().filter(|log| log.level == AccessLevel::All) else {
            return;
        };
        let operation =
            KeyOperation::on_range(OperationKind::Watch, create.key.clone(), create.range_end.clone());
        let user = self.details.lock().user.clone();
        (log.write)(&AccessEntry {
            operations: &[operation],
            revision: create.start_revision,
            user: &user,
            code: if refusal.is_some() { "PermissionDenied" } else { "OK" },
            error: refusal.unwrap_or_default(),
            ..self.entry()
        });
    }

    /// Counts what a stream has done since its last count. `folder` is the folder of its keys, if they are
    /// all in one.
    pub(crate) fn count(&self, folder: Option<&[u8]>, counts: Counts) {
        let details = self.details.lock();
        self.observers().load.slot(|slot| slot.add(self.who(&details.user), folder, counts));
    }

    /// Counts a sample of a watch response's events under their keys. `has_folder` is true if the caller also
    /// passes the events' folder to [`CallRecord::count`], so that it is not counted here again.
    pub(crate) fn count_keys(&self, frame: &watch::Frame, has_folder: bool) {
        let load = &self.observers().load;
        let mut keys = None;
        // For each sample, `skipped` is the number of events to pass over before the sampled one, and
        // `events` is the number of events that the sample stands for.
        load.sample_events(frame.events(), |skipped, events| {
            let Some(key) = keys.get_or_insert_with(|| frame.keys()).nth(skipped) else { return };
            let bytes = frame.encoded_len() as u64 * events / frame.events() as u64;
            let counts = Counts { events, bytes, ..Counts::default() };
            let details = self.details.lock();
            load.slot(|slot| slot.add_events(self.who(&details.user), &key, has_folder, counts));
        });
    }

    /// Counts a finished call for `cairn top` and `cairn slow`. A call with a long response is finished when
    /// its last piece has been passed to HTTP/2.
    fn count_finished(&self, details: &CallDetails, code: Code, headers: Option<&HeaderMap>, took: Duration) {
        let method = self.caller.method;
        let who = self.who(&details.user);
        let is_unary = method.kind() == MethodKind::Unary;
        // Streams and blocking calls are not timed, since they last as long as their clients like.
        // RangeStream is timed, because it is an ordinary list in parts.
        let is_timed = is_unary && !method.blocks() || method == Method::RangeStream;
        let outcome =
            Counts::of_outcome(!matches!(code, Code::Ok | Code::Cancelled), is_timed.then_some(took));
        self.caller.identify(&details.user);
        self.observers().load.slot(|slot| {
            // An operation whose key is used very often, if there is one.
            let frequent = if details.operations.is_empty() {
                slot.add(
                    who,
                    None,
                    outcome.without_keys(method.writes() && !details.only_read, details.bytes),
                );
                None
            } else {
                slot.add_operations(who, &details.operations, outcome, details.bytes)
            };
            if is_timed && is_unary {
                slot.took(outcome.micros);
            }
            // Inspect calls, which `cairn slow` itself makes, are left out of its journal. They are slow
            // whenever a member does not respond, so the command would list its own calls.
            if is_timed && !self.caller.is_inspection {
                let member = self.member();
                let remote = self.caller.remote;
                let began = self.began;
                let call = EndedCall { member, method, who, remote, details, began, took, code, headers };
                slot.journal.add(&call, frequent);
            }
        });
    }

    /// The client and the method of this call, as `cairn top` counts them.
    fn who<'a>(&'a self, user: &'a str) -> Who<'a> {
        let agent = self.caller.user_agent.as_ref().map_or(&[][..], HeaderValue::as_bytes);
        let user =
            if user.is_empty() { self.caller.common_name.as_deref().unwrap_or_default() } else { user };
        Who {
            number: self.caller.method as usize,
            address: self.caller.remote.map(|remote| remote.ip()),
            agent,
            user,
        }
    }

    fn writer<'a>(&'a self, user: &'a str) -> Writer<'a> {
        let Who { address, agent, user, .. } = self.who(user);
        Writer { user, address, user_agent: agent }
    }

    /// An entry of the access log with only the method and the client filled in.
    fn entry(&self) -> AccessEntry<'_> {
        AccessEntry {
            method: self.caller.method.path(),
            remote: self.caller.remote,
            user_agent: text(&self.caller.user_agent),
            forwarded_for: text(&self.caller.forwarded_for),
            common_name: self.caller.common_name.as_deref().unwrap_or_default(),
            ..AccessEntry::default()
        }
    }

    /// Writes the line of the access log.
    fn log(&self, details: &CallDetails, end: &CallEnd) {
        let Some(log) = &self.observers().log else { return };
        if self.belongs_in_access_log(log.level, details, end) {
            (log.write)(&AccessEntry {
                took: end.took,
                user: &details.user,
                operations: if details.operations.is_empty() { &details.named } else { &details.operations },
                lease: details.lease,
                revision: details.revision,
                request: &details.request,
                code: code_name(end.code),
                error: &end.error,
                ..self.entry()
            });
        }
    }

    /// Whether the access log records this call. Below the level `All`, it records writes, snapshots, backups
    /// and wrong passwords.
    fn belongs_in_access_log(&self, level: AccessLevel, details: &CallDetails, end: &CallEnd) -> bool {
        level == AccessLevel::All
            || matches!(self.caller.method, Method::Snapshot | Method::BackUp)
            || [auth::Error::AuthFailed, auth::Error::NoPasswordUser]
                .iter()
                .any(|wrong| end.error == wrong.message())
            || match &details.operations[..] {
                [] => self.caller.method.writes() && !details.only_read,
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

/// The value of a header, or the empty string if it is missing or not UTF-8.
fn text(header: &Option<HeaderValue>) -> &str {
    header.as_ref().and_then(|value| std::str::from_utf8(value.as_bytes()).ok()).unwrap_or_default()
}

impl CallObserver for CallRecord {
    fn details(&self) -> MutexGuard<'_, CallDetails> {
        self.details.lock()
    }

    fn now(&self) -> Duration {
        self.member().now()
    }

    fn is_logged(&self) -> bool {
        self.observers().log.is_some()
    }

    fn client(&self) -> (Connection, String) {
        (self.caller.connection.clone(), self.who(&self.details().user).user.to_owned())
    }

    fn address(&self) -> Option<SocketAddr> {
        self.caller.remote
    }

    fn wrote(&self, revision: i64) {
        self.member().authors.wrote(revision, self.writer(&self.details().user));
    }

    fn observe(&self, event: &RequestEvent<'_>, is_nested: bool) {
        if let Some(trace) = &self.trace {
            trace.add_step(event, Instant::now() - self.member().now());
        }
        match *event {
            // A nested request is one that a call such as Lock makes internally.
            _ if is_nested => {}
            RequestEvent::Executed { op, entry, began, applying, reply } => {
                let mut details = self.details();
                details.times.quorum =
                    Some((began, applying.map_or_else(|| self.now(), |applying| applying.began)));
                details.times.has_proposed = true;
                details.bytes += entry.len();
                details.revision = reply.map_or(0, |reply| reply.revision);
                // The access log shows the entry's command, with two exceptions. Requests for keys are logged
                // with their operations instead. The entry of a compaction may only raise a floor, so it
                // would not show what the client has requested.
                if self.is_logged()
                    && !matches!(op, Op::Put | Op::DeleteRange | Op::Txn)
                    && self.caller.method != Method::Compact
                {
                    details.request = loggable::command_in(entry);
                }
                drop(details);
                if let Ok(reply) = reply {
                    self.record_author(reply);
                }
                self.set_stats(|| stats::of_entry(entry, reply.ok().map(|reply| &reply.body)));
            }
            RequestEvent::Range { request, steps, .. } => {
                let mut details = self.details();
                details.times.quorum = Some((steps.began, steps.agreed));
                details.is_paged = request.limit > 0;
            }
            RequestEvent::ReadTxn { request, steps, outcome } => {
                self.details().times.quorum = Some((steps.began, steps.agreed));
                self.set_stats(|| Some(stats::of_txn(request, outcome.ok())));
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
        let is_unary = self.caller.method.kind() == MethodKind::Unary;
        if let Some(trace) = self.trace.as_ref().filter(|_| is_unary) {
            trace.end(code as i64);
        }
        // A long response is still being sent, and is counted when the record is dropped.
        if details.sending == Sending::AtOnce {
            self.count_finished(&details, code, headers, took);
        }
        if self.observers().log.is_some() {
            let status = headers.filter(|_| code != Code::Ok).and_then(Status::from_header_map);
            let error = status.map(|status| status.message().to_owned()).unwrap_or_default();
            let end = CallEnd { code, error, took };
            // The access log normally gets its line when this record is dropped. A long response keeps the
            // record alive until the client has read everything, so the line of such a call is written now
            // instead.
            match details.sending {
                Sending::AtOnce => _ = self.end.set(Box::new(end)),
                _ => self.log(&details, &end),
            }
        }
    }

    fn stats(&self) -> Option<&Stats> {
        self.stats.get().map(|stats| &**stats)
    }
}

impl Drop for CallRecord {
    /// Does what `ended` has left: counts a call with a long response, or writes the access log's line for
    /// any other call.
    fn drop(&mut self) {
        if self.details.get_mut().sending != Sending::AtOnce {
            let details = self.details.lock();
            let code = match details.sending {
                Sending::AtOnce | Sending::Complete => Code::Ok,
                Sending::Begun => Code::Cancelled,
                Sending::Failed => Code::Unknown,
            };
            self.count_finished(&details, code, None, self.now().saturating_sub(self.began));
        }
        if let Some(end) = self.end.get() {
            self.log(&self.details.lock(), end);
        }
    }
}
