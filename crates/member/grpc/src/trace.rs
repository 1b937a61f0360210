//! Traces of calls for an OpenTelemetry collector, with `--enable-distributed-tracing`.
//!
//! Each call is a span. Its parent is the client's span (the header `traceparent`), which also decides
//! whether the call is traced. Calls without a parent are traced at random, at the sampling rate from the
//! flags. A child span describes the operation, with an event at the end of each step. Calls that are not
//! traced cost nothing.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use api::etcdserverpb::{InternalRaftRequest, RangeRequest, TxnRequest};
use http::HeaderMap;
use prost::Message as _;
use server::Member;
use service::RequestEvent;
use tokio::sync::mpsc::{Sender, channel};

use crate::otlp::{self, Event, KeyValue, Span, SpanStatus, attribute};
use transport::calls::length;

/// The most spans that may wait to be sent, as in Go's OpenTelemetry exporter. Further spans are dropped.
const MAX_QUEUED_SPANS: usize = 2048;

/// Sampling rates are parts of a million.
const MILLION: u128 = 1_000_000;

/// Decides which calls are traced, and queues their spans.
#[derive(Clone)]
pub(crate) struct Tracer {
    spans: Sender<Span>,
    /// A call without a parent is traced if 63 random bits of its trace ID are below this threshold.
    sampling_threshold: u64,
}

impl Tracer {
    /// Creates a tracer, if tracing is enabled.
    pub(crate) fn new(member: &Arc<Member>) -> Option<Self> {
        let settings = member.config().traces.as_ref()?;
        let (spans, queue) = channel(MAX_QUEUED_SPANS);
        let mut resource = vec![attribute("service.name", settings.service_name.as_str())];
        if !settings.instance_id.is_empty() {
            resource.push(attribute("service.instance.id", settings.instance_id.as_str()));
        }
        let member = Arc::clone(member);
        otlp::start(&settings.address, resource, queue, async move { member.stopping().await });
        Some(Self { spans, sampling_threshold: threshold(settings.per_million) })
    }

    /// Begins the span of a call, if it is to be traced.
    pub(crate) fn begin(&self, path: &str, headers: &HeaderMap) -> Option<Trace> {
        let parent = headers.get("traceparent").and_then(|value| Parent::read(value.to_str().ok()?));
        let (trace, parent) = match parent {
            Some(Parent { sampled: false, .. }) => return None,
            Some(Parent { trace, span, .. }) => (trace, span),
            None => {
                if self.sampling_threshold == 0 {
                    return None;
                }
                let trace = u128::from(random_id()) << 64 | u128::from(random_id());
                if (trace as u64) >> 1 >= self.sampling_threshold {
                    return None;
                }
                (trace, 0)
            }
        };
        let began = Instant::now();
        let at = SystemTime::now();
        let name = path.trim_start_matches('/').to_owned();
        Some(Trace(Arc::new(TracedCall {
            tracer: self.clone(),
            trace,
            parent,
            span: random_id(),
            name,
            began,
            at,
        })))
    }
}

/// A random span ID, or half of a trace ID. It is never 0, which W3C forbids.
fn random_id() -> u64 {
    getrandom::u64().expect("the system has random numbers").max(1)
}

/// Scales a sampling rate from parts of a million to parts of 2⁶³.
fn threshold(per_million: u32) -> u64 {
    (u128::from(per_million).min(MILLION) * (1 << 63) / MILLION) as u64
}

/// A call that is traced.
#[derive(Clone)]
pub(crate) struct Trace(Arc<TracedCall>);

struct TracedCall {
    tracer: Tracer,
    trace: u128,
    /// The ID of the client's span, or 0 if there is none.
    parent: u64,
    span: u64,
    /// The service and the method.
    name: String,
    /// When the call began. `at` is the same moment on the wall clock.
    began: Instant,
    at: SystemTime,
}

impl Trace {
    /// Ends the span of a call with its gRPC code.
    pub(crate) fn end(&self, code: i64) {
        let call = &*self.0;
        let (service, method) = call.name.rsplit_once('/').unwrap_or((&call.name, ""));
        let attributes = vec![
            attribute("rpc.system", "grpc"),
            attribute("rpc.service", service),
            attribute("rpc.method", method),
            attribute("rpc.grpc.status_code", code),
        ];
        // By OpenTelemetry's rules for servers, only these codes are errors: Unknown, DeadlineExceeded,
        // Unimplemented, Internal, Unavailable and DataLoss.
        let failed = matches!(code, 2 | 4 | 12..=15);
        let span = call.span(call.span, call.parent, &call.name, call.began, Instant::now());
        let status = failed.then(|| SpanStatus { code: SpanStatus::ERROR, ..SpanStatus::default() });
        call.send(Span { kind: Span::SERVER, attributes, status, ..span });
    }

    /// Adds a child span from `began` to now, with its events and its error, if it failed.
    pub(crate) fn part(
        &self,
        name: &str,
        began: Instant,
        attributes: Vec<KeyValue>,
        events: &[(&str, Instant)],
        error: Option<&str>,
    ) {
        let call = &*self.0;
        let events = events
            .iter()
            .map(|(name, at)| Event { time_unix_nano: call.nanos(*at), name: (*name).to_owned() })
            .collect();
        let status = error.map(|message| SpanStatus { message: message.to_owned(), code: SpanStatus::ERROR });
        let id = random_id();
        let span = call.span(id, call.span, name, began, Instant::now());
        call.send(Span { kind: Span::INTERNAL, attributes, events, status, ..span });
    }
}

/// The attributes of a transaction.
fn txn(request: &TxnRequest, read_only: bool) -> Vec<KeyValue> {
    vec![
        attribute("compare_len", length(request.compare.len())),
        attribute("success_len", length(request.success.len())),
        attribute("failure_len", length(request.failure.len())),
        attribute("read_only", read_only),
    ]
}

/// The attributes of a range.
fn range(request: &RangeRequest) -> Vec<KeyValue> {
    vec![
        attribute("range_begin", text(&request.key)),
        attribute("range_end", text(&request.range_end)),
        attribute("rev", request.revision),
        attribute("limit", request.limit),
        attribute("count_only", request.count_only),
        attribute("keys_only", request.keys_only),
    ]
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

impl Trace {
    /// Adds the child span for the read or the proposal that `event` reports, and ignores other events.
    /// `epoch` is time zero of the member's clock.
    pub(crate) fn add_step(&self, event: &RequestEvent<'_>, epoch: Instant) {
        let (name, attributes, steps, error) = match *event {
            RequestEvent::Range { request, steps, outcome } => {
                ("range", range(request), steps, outcome.err())
            }
            RequestEvent::ReadTxn { request, steps, outcome } => {
                ("txn", txn(request, true), steps, outcome.err())
            }
            RequestEvent::Executed { entry, began, reply, .. } => {
                return self.entry(entry, epoch + began, reply.err().map(ToString::to_string).as_deref());
            }
            _ => return,
        };
        // The ends of the read round, of the permission check and of the read.
        let ends = [steps.agreed, steps.permitted, steps.read].map(|end| epoch + end);
        let events: Vec<_> = server::READ_STEPS.into_iter().zip(ends).collect();
        self.part(name, epoch + steps.began, attributes, &events, error.map(ToString::to_string).as_deref());
    }

    /// Adds the span of a request that was proposed.
    fn entry(&self, data: &[u8], began: Instant, error: Option<&str>) {
        let Ok(request) = InternalRaftRequest::decode(data) else { return };
        let (name, attributes) = if let Some(put) = &request.put {
            ("put", vec![attribute("key", text(&put.key)), attribute("lease", put.lease)])
        } else if let Some(delete) = &request.delete_range {
            let end = attribute("range_end", text(&delete.range_end));
            ("delete_range", vec![attribute("key", text(&delete.key)), end])
        } else if let Some(request) = &request.txn {
            ("txn", txn(request, false))
        } else if let Some(compaction) = &request.compaction {
            let physical = attribute("is_physical", compaction.physical);
            ("compact", vec![attribute("rev", compaction.revision), physical])
        } else if let Some(grant) = &request.lease_grant {
            ("lease_grant", vec![attribute("id", grant.id), attribute("ttl", grant.ttl)])
        } else if let Some(revoke) = &request.lease_revoke {
            ("lease_revoke", vec![attribute("id", revoke.id)])
        } else {
            return;
        };
        let events = [("Send raft proposal", began), ("Receive raft result", Instant::now())];
        self.part(name, began, attributes, &events, error);
    }
}

impl TracedCall {
    /// Converts an instant to nanoseconds since 1970.
    fn nanos(&self, at: Instant) -> u64 {
        let since = at.saturating_duration_since(self.began);
        let at = self.at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or(Duration::ZERO) + since;
        u64::try_from(at.as_nanos()).unwrap_or(u64::MAX)
    }

    fn span(&self, id: u64, parent: u64, name: &str, began: Instant, ended: Instant) -> Span {
        Span {
            trace_id: self.trace.to_be_bytes().to_vec(),
            span_id: id.to_be_bytes().to_vec(),
            parent_span_id: if parent == 0 { Vec::new() } else { parent.to_be_bytes().to_vec() },
            name: name.to_owned(),
            start_time_unix_nano: self.nanos(began),
            end_time_unix_nano: self.nanos(ended),
            ..Span::default()
        }
    }

    fn send(&self, span: Span) {
        // If the queue is full, the span is lost.
        let _ = self.tracer.spans.try_send(span);
    }
}

/// The client's span, from W3C's header `traceparent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Parent {
    trace: u128,
    span: u64,
    sampled: bool,
}

impl Parent {
    /// Parses the header. Returns None if it is malformed.
    fn read(text: &str) -> Option<Self> {
        let mut parts = text.split('-');
        let mut hex = |digits: usize| {
            let part = parts.next().filter(|part| part.len() == digits)?;
            let is_hex = part.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
            u128::from_str_radix(part, 16).ok().filter(|_| is_hex)
        };
        let version = hex(2)?;
        let trace = hex(32)?;
        let span = hex(16)?;
        let flags = hex(2)?;
        // Version 0 has exactly these four fields, while a later version may have more.
        let has_valid_length = version != 0 || parts.next().is_none();
        let is_valid = version != 255 && trace != 0 && span != 0 && has_valid_length;
        is_valid.then_some(Self { trace, span: span as u64, sampled: flags & 1 == 1 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn a_malformed_parent_is_ignored() {
        let parent = Parent {
            trace: 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736,
            span: 0x00f0_67aa_0ba9_02b7,
            sampled: true,
        };
        assert_eq!(Parent::read(PARENT), Some(parent));
        let later = PARENT.replacen("00", "01", 1) + "-more";
        assert_eq!(Parent::read(&later), Some(parent));
        let unsampled = PARENT.trim_end_matches("01").to_owned() + "00";
        assert_eq!(Parent::read(&unsampled), Some(Parent { sampled: false, ..parent }));
        for odd in [
            "",
            "00",
            "00-0-0-0",
            &(PARENT.to_owned() + "-more"),
            &PARENT.to_uppercase(),
            &PARENT.replacen("00", "ff", 1),
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01",
            "00-+bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
        ] {
            assert_eq!(Parent::read(odd), None, "{odd}");
        }
    }

    fn tracer(per_million: u32) -> (Tracer, tokio::sync::mpsc::Receiver<Span>) {
        let (spans, queue) = channel(8);
        (Tracer { spans, sampling_threshold: threshold(per_million) }, queue)
    }

    fn headers(parent: &str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert("traceparent", parent.parse().expect("a header"));
        headers
    }

    #[test]
    fn the_client_decides_and_then_the_rate() {
        let none = HeaderMap::new();
        let traced = |rate, headers: &HeaderMap| tracer(rate).0.begin("/s/m", headers).is_some();
        assert!(!traced(0, &none) && traced(1_000_000, &none));
        assert!(traced(0, &headers(PARENT)));
        assert!(!traced(1_000_000, &headers(&(PARENT.trim_end_matches("01").to_owned() + "00"))));
        let (half, _queue) = tracer(500_000);
        let some = (0..1000).filter(|_| half.begin("/s/m", &none).is_some()).count();
        assert!((300..700).contains(&some), "{some} of 1000");
    }

    #[test]
    fn spans_have_parents() {
        let (tracer, mut queue) = tracer(0);
        let trace = tracer.begin("/etcdserverpb.KV/Put", &headers(PARENT)).expect("it is traced");
        let began = Instant::now();
        trace.part("put", began, vec![attribute("key", "k")], &[("Send raft proposal", began)], Some("no"));
        trace.end(14);
        let part = queue.try_recv().expect("a span");
        let call = queue.try_recv().expect("a span");
        assert_eq!(part.trace_id, call.trace_id);
        assert_eq!(part.parent_span_id, call.span_id);
        assert_eq!(call.parent_span_id, 0x00f0_67aa_0ba9_02b7_u64.to_be_bytes());
        assert_eq!((call.name.as_str(), call.kind), ("etcdserverpb.KV/Put", Span::SERVER));
        assert!(call.start_time_unix_nano <= part.start_time_unix_nano);
        assert!(part.end_time_unix_nano <= call.end_time_unix_nano);
        assert_eq!(part.events.len(), 1);
        assert!(part.status.is_some() && call.status.is_some());
    }
}
