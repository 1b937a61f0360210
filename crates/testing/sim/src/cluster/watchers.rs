//! Clients that watch, and compare every response with the history of all keys.

use std::sync::Arc;
use std::task::Waker;

use api::etcdserverpb::watch_create_request::FilterType;
use api::etcdserverpb::{WatchCreateRequest, WatchResponse};
use api::mvccpb;
use api::mvccpb::event::EventType;
use bytes::Bytes;
use mvcc::KeyRange;
use watch::{DeferredStep, Filters, StreamId};

use super::checks::{Change, Checked, Checks, ensure};
use super::event::ProcessId;
use super::pending::WakeFlag;
use super::plan::Time;
use crate::Random;

/// A watcher. It moves from member to member.
pub(crate) struct Watcher {
    number: usize,
    range: KeyRange,
    filters: Filters,
    prev_kv: bool,
    progress_notify: bool,
    /// The next revision: all events before it were received. 0 before the first response.
    pub(crate) next: i64,
    /// The member, shard and stream that it is connected to.
    pub(crate) stream: Option<(ProcessId, usize, StreamId)>,
    pub(crate) step: u64,
    /// A step of its stream through history that has missed the caches, and when it is repeated.
    pub(crate) deferred: Option<(DeferredStep, Time)>,
    /// The start revision of the current watch.
    start: i64,
    /// Whether the response to its creation has arrived.
    created: bool,
    /// The number of responses that were checked.
    pub(crate) responses: u64,
    /// Set when the stream has something to send.
    pub(crate) woken: Arc<WakeFlag>,
    pub(crate) waker: Waker,
}

impl Watcher {
    pub(crate) fn new(number: usize, random: &mut Random) -> Watcher {
        let range = match random.below(3) {
            0 => KeyRange::From(Bytes::from_static(b"\0")),
            1 => KeyRange::Range { start: Bytes::from_static(b"k"), end: Bytes::from_static(b"k4") },
            _ => KeyRange::Key(Bytes::from_static(b"k1")),
        };
        let woken = WakeFlag::new();
        let filters = Filters { no_put: random.one_in(6), no_delete: random.one_in(6) };
        Watcher {
            number,
            range,
            filters,
            prev_kv: random.one_in(2),
            progress_notify: random.one_in(2),
            next: random.below(3) as i64,
            stream: None,
            step: 0,
            deferred: None,
            start: 0,
            created: false,
            responses: 0,
            waker: Waker::from(Arc::clone(&woken)),
            woken,
        }
    }

    /// The request for the next member.
    pub(crate) fn request(&mut self) -> WatchCreateRequest {
        (self.created, self.start, self.deferred) = (false, self.next, None);
        let range_end = match &self.range {
            KeyRange::Range { end, .. } => end.clone(),
            KeyRange::From(_) => Bytes::from_static(b"\0"),
            KeyRange::Key(_) | KeyRange::Empty => Bytes::new(),
        };
        let filters =
            [(self.filters.no_put, FilterType::Noput), (self.filters.no_delete, FilterType::Nodelete)];
        WatchCreateRequest {
            key: Bytes::copy_from_slice(self.range.start()),
            range_end,
            start_revision: self.next,
            filters: filters
                .into_iter()
                .filter(|(is_set, _)| *is_set)
                .map(|(_, filter)| filter.into())
                .collect(),
            prev_kv: self.prev_kv,
            progress_notify: self.progress_notify,
            ..WatchCreateRequest::default()
        }
    }

    fn wants(&self, change: &Change) -> bool {
        let inside = match &self.range {
            KeyRange::Key(key) => change.key == *key,
            KeyRange::Range { start, end } => (start..end).contains(&&change.key),
            KeyRange::From(start) => change.key >= *start,
            KeyRange::Empty => false,
        };
        inside && !(if change.tombstone { self.filters.no_delete } else { self.filters.no_put })
    }

    /// The events of these revisions that the watcher must receive.
    fn expected<'a>(&'a self, from: i64, to: i64, checks: &'a Checks) -> impl Iterator<Item = &'a Change> {
        let to = to.max(from - 1);
        checks
            .changes
            .range(from..to + 1)
            .flat_map(|(_, changes)| changes)
            .filter(|change| self.wants(change))
    }

    /// Checks a response. False if the watch was canceled.
    pub(crate) fn receive(
        &mut self,
        response: &WatchResponse,
        checks: &Checks,
    ) -> Result<bool, super::checks::Violation> {
        self.responses += 1;
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        let name = format!("watcher {} from {} on at {:?}", self.number, self.next, self.stream);
        if response.created {
            ensure!(!self.created && !response.canceled, "{name}: {response:?}");
            self.created = true;
            if self.next == 0 {
                self.next = revision + 1;
            }
            return Ok(true);
        }
        ensure!(self.created, "{name}: before it was created: {response:?}");
        if !response.cancel_reason.is_empty() {
            // It was created without a user, before its member enabled authentication.
            ensure!(checks.permissions.current().is_auth_enabled, "{name}: {response:?}");
            return Ok(false);
        }
        if response.canceled {
            let compacted = response.compact_revision;
            let floor = checks.floors.current().of(auth::ROOT_USER);
            ensure!(
                compacted > self.next && compacted <= floor,
                "{name}: canceled with {response:?}; its floor is {floor}"
            );
            self.next = compacted;
            return Ok(false);
        }
        if response.events.is_empty() {
            ensure!(revision <= checks.revision(), "{name}: revision {revision} is at no member");
            if let Some(missed) = self.expected(self.next, revision, checks).next() {
                ensure!(false, "{name}: progress to {revision} comes before {missed:?}");
            }
            // A progress revision may repeat but never decrease, since clients resume from it.
            ensure!(
                revision + 1 >= self.next.max(self.start),
                "{name}: progress goes back to {revision}; it started at {}",
                self.start
            );
            self.next = revision + 1;
            return Ok(true);
        }
        let modified = |event: &mvccpb::Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        let last = response.events.last().map_or(0, modified);
        ensure!(revision >= last, "{name}: header {revision} below {last}");
        let expected: Vec<&Change> = self.expected(self.next, revision, checks).collect();
        ensure!(
            expected.len() == response.events.len(),
            "{name}: {} events up to {revision}, expected are {}: {:?}; {expected:?}",
            response.events.len(),
            expected.len(),
            response.events
        );
        for (event, change) in response.events.iter().zip(expected) {
            self.check_event(event, change, checks)?;
        }
        self.next = revision + 1;
        Ok(true)
    }

    fn check_event(&self, event: &mvccpb::Event, change: &Change, checks: &Checks) -> Checked {
        let kv = event.kv.clone().unwrap_or_default();
        let tombstone = event.r#type == i32::from(EventType::Delete);
        ensure!(
            tombstone == change.tombstone && kv == change.kv,
            "watcher {}: received {event:?} for {change:?}",
            self.number
        );
        if !self.prev_kv {
            ensure!(event.prev_kv.is_none(), "watcher {}: did not ask for {:?}", self.number, event.prev_kv);
            return Ok(());
        }
        let before = checks.version_before(&change.key, kv.mod_revision);
        let compacted = kv.mod_revision - 1 < checks.compacted;
        ensure!(
            event.prev_kv.as_ref() == before || event.prev_kv.is_none() && compacted,
            "watcher {}: received {:?} as the previous value of {change:?}; it was {before:?}",
            self.number,
            event.prev_kv
        );
        Ok(())
    }

    /// It has received all events.
    pub(crate) fn check_complete(&self, checks: &Checks) -> Checked {
        let missed = self.expected(self.next.max(1), checks.revision(), checks).next();
        ensure!(missed.is_none(), "watcher {} at {:?} was never sent {missed:?}", self.number, self.stream);
        Ok(())
    }
}
