//! The Watch service: handles the requests of one stream, and yields its *frames*, each of which is one
//! `WatchResponse`. The watchers are in the *hub* of a shard, which queues their frames. A watcher that is
//! behind catches up in *steps*, each of which reads some history. `watch_body` encodes the frames.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use ::watch::{DeferredStep, Frame, Hub, Measurement, StreamId};
use api::error::Error as Etcd;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{WatchCreateRequest, WatchRequest};
use api::key_range::prefix_end;
use futures_util::stream::BoxStream;
use server::{Member, WatchStream};
use service::Call;
use service::flow::Flow;
use tokio_stream::Stream;
use tonic::Status;

use crate::load::{self, Counts};
use crate::record::CallRecord;
use crate::status;
use transport::calls::Messages;

/// How many requests and responses of a stream are handled before it yields to the other tasks of its thread.
const MESSAGES_PER_TURN: usize = 256;

/// Sent events are added to the counters of `cairn top` at the latest when this many have accumulated.
const EVENTS_PER_COUNT: u64 = 256;

/// Both directions of a stream. When the connection has room for a response, the client's requests are read
/// first, and then the next frame is sent. So no requests are read from a client that does not read its
/// responses.
pub(crate) struct WatchFrames {
    member: Arc<Member>,
    call: Call,
    record: Arc<CallRecord>,
    folder: WatchedFolder,
    /// Events that were sent and are not counted yet, and their bytes.
    uncounted: Counts,
    /// None once the client has closed its side of the stream.
    requests: Option<BoxStream<'static, Result<WatchRequest, Status>>>,
    watchers: WatchStream,
    /// Keeps the stream listed in `cairn clients`.
    _listed: Option<server::WatchRegistration>,
    /// The reservation in the budget for the memory of the watchers.
    memory: admission::Permit,
    /// Ends the stream on request of `cairn dev`.
    cut: Option<Arc<server::controls::WatchCut>>,
    /// The metrics of received and sent messages.
    messages: Messages,
    /// When the last response was returned, and its kind. That response counts as sent when the next one is
    /// polled for.
    last_sent: Option<(Instant, Kind)>,
    /// The requests and responses since the other tasks last ran.
    handled: usize,
}

/// The folder that `cairn top` counts the events of a stream in.
#[derive(PartialEq, Eq)]
enum WatchedFolder {
    /// The stream has had no watcher yet.
    None,
    One(Box<[u8]>),
    /// The watchers span several folders, so the folder of an event must be found from its key.
    Several,
}

impl WatchedFolder {
    /// The folder of a watcher's keys.
    fn of(create: &WatchCreateRequest) -> WatchedFolder {
        let folder = load::folder(&create.key);
        // The range end `\0` means all following keys.
        let ends_within = || create.range_end[..] != [0] && create.range_end <= prefix_end(folder);
        match create.range_end.is_empty() || load::has_no_subfolders(folder) && ends_within() {
            true => WatchedFolder::One(folder.into()),
            false => WatchedFolder::Several,
        }
    }

    fn only(&self) -> Option<&[u8]> {
        if let WatchedFolder::One(folder) = self { Some(folder) } else { None }
    }
}

/// The kind of a response, for metrics.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A response with this many events.
    Events(u32),
    /// A progress notification, with the revision that one or all watchers have reached.
    Progress,
    /// The creation or the cancellation of a watcher.
    Control,
}

impl Kind {
    fn of(frame: &Frame) -> Self {
        match (frame.events(), frame.is_control()) {
            (_, true) => Self::Control,
            (0, false) => Self::Progress,
            (events, false) => Self::Events(u32::try_from(events).unwrap_or(u32::MAX)),
        }
    }
}

/// Opens a stream on the calling runtime thread.
pub(crate) fn frames(
    member: Arc<Member>,
    call: Call,
    record: Arc<CallRecord>,
    requests: BoxStream<'static, Result<WatchRequest, Status>>,
    messages: Messages,
) -> WatchFrames {
    let watchers = WatchStream::open(Arc::clone(&member));
    WatchFrames {
        _listed: record.caller.listed.as_ref().map(|connection| connection.add_stream(&watchers)),
        watchers,
        cut: member.config().switches.as_ref().map(|dev| dev.register_watch()),
        member,
        call,
        record,
        folder: WatchedFolder::None,
        uncounted: Counts::default(),
        requests: Some(requests),
        memory: admission::Permit::default(),
        messages,
        last_sent: None,
        handled: 0,
    }
}

/// What a stream has for its client.
pub(crate) enum Next {
    Frame(Frame),
    /// The next frame needs a step through history, for which the caller must first reserve memory.
    NeedsHistory,
    /// The next frame needs a step through history on another thread.
    NeedsStep(DeferredStep),
    /// The next frame has so many events that another thread should find its length.
    NeedsMeasurement(Measurement),
    /// The other tasks of the thread should run first.
    Yield,
}

impl WatchFrames {
    /// The flow through which this stream reserves memory in the budget.
    pub(crate) fn flow(&self) -> Flow {
        Flow::of(&*self.member, &self.call, b"").started()
    }

    /// Calls `f` with the hub of this stream's shard, and the id of this stream.
    pub(crate) fn hub<T>(&self, f: impl FnOnce(&mut Hub, StreamId) -> T) -> T {
        self.watchers.with(|hub, stream, _| f(hub, stream))
    }

    /// True if frames are queued, or watchers have history left to read.
    pub(crate) fn has_more(&self) -> bool {
        self.watchers.has_more()
    }

    fn take_requests(&mut self, context: &mut Context<'_>) -> Result<(), Status> {
        while let Some(requests) = &mut self.requests {
            if self.handled >= MESSAGES_PER_TURN || self.watchers.is_backed_up() {
                return Ok(());
            }
            match Pin::new(requests).poll_next(context) {
                Poll::Ready(Some(Ok(request))) => {
                    self.messages.received.inc();
                    self.handled += 1;
                    self.handle(request);
                }
                Poll::Ready(Some(Err(error))) => {
                    self.messages.failed_to_receive("watch", &error);
                    return Err(error);
                }
                // The client sends no more requests, but still reads.
                Poll::Ready(None) => self.requests = None,
                Poll::Pending => return Ok(()),
            }
        }
        Ok(())
    }

    /// Measures how long the last response took to send. `next` is the kind of the one that follows.
    fn measure_last(&mut self, next: Option<Kind>) {
        if next.is_none() && self.last_sent.is_none() {
            return;
        }
        let now = Instant::now();
        let Some((since, kind)) = std::mem::replace(&mut self.last_sent, next.map(|kind| (now, kind))) else {
            return;
        };
        let metrics = self.member.metrics();
        let took = now - since;
        match kind {
            Kind::Events(events) => {
                metrics.watch_events.observe(0, took);
                metrics.watch_event.observe(0, took / events.max(1));
            }
            Kind::Progress => metrics.watch_progress.observe(0, took),
            Kind::Control => metrics.watch_control.observe(0, took),
        }
    }

    /// Counts the events of a response for `cairn top`.
    fn count_events(&mut self, frame: &Frame) {
        if frame.events() > 0 {
            self.uncounted.events += frame.events() as u64;
            self.uncounted.bytes += frame.encoded_len() as u64;
            self.record.count_keys(frame, self.folder.only().is_some());
        }
        // Events are normally counted when the stream becomes idle, which a busy stream never does.
        if self.uncounted.events >= EVENTS_PER_COUNT {
            self.count();
        }
    }

    /// Moves the `uncounted` events to the counters of `cairn top`.
    fn count(&mut self) {
        let counts = std::mem::take(&mut self.uncounted);
        if counts.events > 0 {
            self.record.count(self.folder.only(), counts);
        }
    }

    /// Records a new watcher for `cairn top` and the access log.
    fn created(&mut self, create: &WatchCreateRequest, refusal: Option<&str>) {
        let folder = WatchedFolder::of(create);
        if self.folder == WatchedFolder::None {
            self.folder = folder;
        } else if self.folder != folder {
            self.count();
            self.folder = WatchedFolder::Several;
        }
        self.record.watcher(create, refusal);
    }

    fn handle(&mut self, request: WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                let identity = service::access::identify(&*self.member, &self.call);
                let flow = self.flow();
                let memory = &mut self.memory;
                let reserve = |bytes| flow.hold_watchers(memory, bytes);
                let refusal =
                    service::watches::create(&*self.member, &self.watchers, identity, &create, reserve);
                self.created(&create, refusal.as_deref());
            }
            Some(RequestUnion::CancelRequest(cancel)) => {
                self.watchers.with(|hub, stream, revision| hub.cancel(stream, cancel.watch_id, revision));
                let bytes = self.watchers.with(|hub, stream, _| hub.watcher_bytes(stream));
                // Shrinks the reservation to the remaining watchers.
                self.flow().hold_watchers(&mut self.memory, bytes);
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.watchers.with(|hub, stream, revision| hub.request_progress(stream, revision));
            }
            // etcd ignores unknown requests.
            None => {}
        }
    }
}

impl WatchFrames {
    /// Handles the requests that have arrived, and returns the next frame, or what the caller must do first.
    /// `may_read_history` is true once the caller has reserved memory for a step through history. An error
    /// ends the stream.
    pub(crate) fn poll_next(
        &mut self,
        context: &mut Context<'_>,
        may_read_history: bool,
    ) -> Poll<Result<Next, Status>> {
        if self.cut.as_ref().is_some_and(|cut| cut.is_cut(context.waker())) {
            return Poll::Ready(Err(status::etcd(Etcd::Stopped)));
        }
        self.take_requests(context)?;
        if self.handled >= MESSAGES_PER_TURN {
            self.handled = 0;
            return Poll::Ready(Ok(Next::Yield));
        }
        let store = self.member.store();
        // The lock keeps the hub unchanged between the checks below and the poll.
        let lock = self.watchers.lock();
        let (measurement, is_catch_up_due) =
            self.hub(|hub, stream| (Measurement::due(hub, stream, store), hub.is_catch_up_due(stream)));
        if let Some(measurement) = measurement {
            return Poll::Ready(Ok(Next::NeedsMeasurement(measurement)));
        }
        if is_catch_up_due {
            if let Some(step) = self.hub(Hub::take_deferred_step) {
                return Poll::Ready(Ok(Next::NeedsStep(step)));
            }
            if !may_read_history {
                return Poll::Ready(Ok(Next::NeedsHistory));
            }
        }
        let next = self.watchers.poll_next(context);
        drop(lock);
        let frame = match &next {
            Poll::Ready(Some(frame)) => Some(Kind::of(frame)),
            _ => None,
        };
        self.measure_last(frame);
        if let Poll::Ready(Some(frame)) = &next {
            self.count_events(frame);
        }
        match next {
            Poll::Ready(Some(frame)) => {
                failpoints::hit("beforeSendWatchResponse");
                self.messages.sent.inc();
                self.member.metrics().events.inc_by(frame.events() as u64);
                self.handled += 1;
                Poll::Ready(Ok(Next::Frame(frame)))
            }
            // The hub ends a stream if the gate is closed or the member stops.
            Poll::Ready(None) => {
                let refusal = self.member.gate().check(self.call.method).err();
                Poll::Ready(Err(status::of(refusal.unwrap_or(Etcd::Stopped.into()))))
            }
            Poll::Pending => {
                self.count();
                self.handled = 0;
                Poll::Pending
            }
        }
    }
}

impl Drop for WatchFrames {
    fn drop(&mut self) {
        self.count();
    }
}
