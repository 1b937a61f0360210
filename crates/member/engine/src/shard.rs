//! A shard: the part of the pipeline that runs on one thread of client connections.
//!
//! A connection stays on one thread, and so do the state of its requests, their read round and its watchers,
//! without any lock. One task per shard, the *dispatcher*, exchanges batches of requests and results with the
//! member's other threads. The *hub* has the shard's watchers.

// The table of waiters is used for every request. `HashMap` is allowed here because its hasher has no random
// seed, so the order of iteration is repeatable.
#![allow(clippy::disallowed_types)]

use std::cell::RefCell;
use std::collections::HashMap;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use raft::{Proposal, ReadId};
use watch::{Frame, Hub, StreamId};

use crate::drive::drive_briefly;
use crate::error::Error;
use crate::history_turns::HistoryTurns;
use crate::host::Host;
use crate::mailbox::Mail;
use crate::proposal::{ProposalResult, RequestId};
use crate::reads::{REPEAT_AFTER, Reads};
use crate::waiter::Waiter;

/// The most times in a row that the dispatcher checks its mailbox before the thread's other tasks run.
const MAX_MAILBOX_CHECKS: usize = 16;

/// The bytes of requests that may wait for a leader before further ones are refused.
const MAX_POSTPONED_BYTES: usize = 32 << 20;

/// The time between two searches for requests that have waited too long.
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The timeout of a request that [ignores the usual one](Waiter::ignores_request_timeout).
const LONGEST_WAIT: Duration = Duration::from_secs(60 * 60);

/// If such a request was probably lost, it waits for this many request timeouts instead of [`LONGEST_WAIT`].
/// It does not fail at once, since a former leader that resumes may still forward it.
const LOST_WAIT_FACTOR: u32 = 4;

type Table<K, V> = HashMap<K, V, foldhash::fast::FixedState>;

/// The waiting requests of one thread's clients: `A` waits for the result of a proposal, `R` for a read
/// round.
pub struct Shard<A, R> {
    number: usize,
    local: RefCell<Local<A, R>>,
}

struct Local<A, R> {
    /// The counter from which the next request ID is made.
    next_request: u64,
    /// New proposals that the dispatcher has not yet submitted to the inbox.
    outbox: Vec<Proposal>,
    waiters: Table<RequestId, Pending<A>>,
    /// Requests that wait for a leader, and their approximate size.
    postponed: Vec<RequestId>,
    postponed_bytes: usize,
    /// Requests that were sent before this time were probably lost: their leader is gone, or a later request
    /// is applied.
    lost_before: Duration,
    reads: Reads<R>,
    hub: Hub,
    /// A reused buffer for the streams that have something to send.
    woken: Vec<StreamId>,
    stream_wakers: Table<StreamId, Waker>,
    /// The watch streams that are behind, and wait for their *turn* to read one step of past events from the
    /// database.
    history_turns: HistoryTurns,
    dispatcher: Option<Waker>,
    /// True if the dispatcher was woken for new requests, and has not submitted them to the inbox yet.
    scheduled: bool,
    /// True if this thread has stopped running Raft to serve its own clients while inputs were left, and must
    /// continue soon.
    unfinished: bool,
    stopping: bool,
    /// When the shard last searched for requests that have timed out.
    timeouts_checked_at: Duration,
    /// The numbers of watchers that the host was last given.
    counts: watch::Counts,
}

struct Pending<A> {
    since: Duration,
    /// When the proposal was last given to Raft; `None` while it waits for a leader.
    sent: Option<Duration>,
    /// The proposal, whose bytes the log shares until it is applied.
    proposal: Proposal,
    caller: A,
}

impl<A: Waiter<ProposalResult>, R: Waiter<Result<(), Error>>> Shard<A, R> {
    /// Shard `number` of a member. The ids of its requests begin with `first_request` ([`RequestId::first`]).
    pub fn new(number: usize, first_request: u64, hub: Hub, now: Duration) -> Self {
        let local = Local {
            next_request: first_request,
            outbox: Vec::new(),
            waiters: Table::default(),
            postponed: Vec::new(),
            postponed_bytes: 0,
            lost_before: Duration::ZERO,
            reads: Reads::default(),
            hub,
            woken: Vec::new(),
            stream_wakers: Table::default(),
            history_turns: HistoryTurns::default(),
            dispatcher: None,
            scheduled: false,
            unfinished: false,
            stopping: false,
            timeouts_checked_at: now,
            counts: watch::Counts::default(),
        };
        Self { number, local: RefCell::new(local) }
    }

    /// Runs the dispatcher: empties the mailbox, and submits new requests to the inbox. `mail` is a buffer
    /// that is empty before and after the call. `waker` is woken when there is more to do.
    ///
    /// Returns true if a read round waits for more reads, or a stream waits for its turn to read history. The
    /// caller must then serve all ready tasks and sockets of this thread, call [`Shard::begin_turn`], and
    /// poll again.
    pub fn poll<H: Host>(&self, host: &H, mail: &mut Mail, waker: &Waker) -> bool {
        assert!(
            mail.is_empty(),
            "{} responses from the previous poll were not delivered",
            mail.results.len()
        );
        self.local.borrow_mut().dispatcher = Some(waker.clone());
        let mut defers_round = None;
        for _ in 0..MAX_MAILBOX_CHECKS {
            if host.engine().mailboxes[self.number].take(mail, waker) {
                self.open(mail, || host.now());
            } else if !self.flush(host, &mut defers_round) {
                return defers_round == Some(true) || !self.local.borrow().history_turns.is_empty();
            }
            if self.local.borrow().unfinished {
                break;
            }
        }
        waker.wake_by_ref();
        false
    }

    /// Lets the next stream that is behind read one step of history. To be called before [`Shard::poll`], if
    /// all tasks and sockets of this thread that were ready at the previous poll have been served.
    pub fn begin_turn(&self) {
        let local = &mut *self.local.borrow_mut();
        if let Some(stream) = local.history_turns.permit()
            && let Some(waker) = local.stream_wakers.remove(&stream)
        {
            waker.wake();
        }
    }

    /// Sends the progress notifications that are due. A *burst* is a short period after a progress request,
    /// in which a stream's watchers are notified whenever the revision moves. Call this after
    /// [`Shard::poll`], and again after the time that it returns.
    pub fn send_bursts<H: Host>(&self, host: &H) -> Option<Duration> {
        let local = &mut *self.local.borrow_mut();
        let now = local.hub.has_bursts().then(|| host.now())?;
        let next = local.hub.send_bursts(now);
        local.wake_streams();
        Some(next?.saturating_sub(now))
    }

    /// The time at which [`Shard::poll`] must be called for the next read round, unless the round in flight
    /// ends earlier.
    pub fn next_round(&self) -> Option<Duration> {
        self.local.borrow().reads.due().filter(|due| !due.is_zero())
    }

    /// Distributes the mail to the requests and watchers of this thread.
    fn open(&self, mail: &mut Mail, now: impl FnOnce() -> Duration) {
        let local = &mut *self.local.borrow_mut();
        // A result without a waiter is dropped: its client has disconnected.
        for (id, result) in mail.results.drain(..) {
            if matches!(result, ProposalResult::Postponed) {
                local.postpone(id);
            } else if let Some(waiter) = local.waiters.remove(&id) {
                // The second field of `Applied` is set if this process has applied the entry itself. Requests
                // that were sent earlier and still have no result were then probably lost.
                if let (ProposalResult::Applied(_, Some(_)), Some(sent)) = (&result, waiter.sent) {
                    local.lost_before = local.lost_before.max(sent);
                }
                waiter.caller.complete(result);
            }
        }
        if let Some(before) = mail.lost_before.take() {
            local.fail_lost(before);
        }
        for (id, result) in mail.reads.drain(..) {
            local.reads.finish(ReadId(id), result);
        }
        mail.publish_to(&mut local.hub);
        // `mail.leader` means that the leader has changed.
        if std::mem::take(&mut mail.leader) {
            local.retry(now(), true, Duration::ZERO);
        }
        local.wake_streams();
        if std::mem::take(&mut mail.stopping) {
            // Watch streams end now. Other requests are served for as long as their connections stay open,
            // since a client does not retry a write that has failed.
            local.stopping = true;
            for (_, waker) in local.stream_wakers.drain() {
                waker.wake();
            }
        }
    }

    /// Posts the new requests of this thread and runs Raft. Returns false if there was nothing to do.
    /// `defers_round` caches, for one poll, whether the read round is delayed.
    fn flush<H: Host>(&self, host: &H, defers_round: &mut Option<bool>) -> bool {
        {
            let local = &mut *self.local.borrow_mut();
            local.scheduled = false;
            let unfinished = std::mem::take(&mut local.unfinished);
            if !self.post(host, local, defers_round) && !unfinished {
                return false;
            }
        }
        let unfinished = drive_briefly(host);
        self.local.borrow_mut().unfinished = unfinished;
        true
    }

    /// Submits the new proposals to the inbox, with a read round if one is due. Returns false if there was
    /// neither.
    fn post<H: Host>(&self, host: &H, local: &mut Local<A, R>, defers_round: &mut Option<bool>) -> bool {
        let engine = host.engine();
        let mut round = None;
        // The clock is read only if a round may begin.
        if let Some(due) = local.reads.due()
            && let now = host.now()
            && now >= due
        {
            // The only voter confirms its rounds by itself, at once.
            let needs_no_quorum = engine.status.is_alone();
            if needs_no_quorum || !*defers_round.get_or_insert_with(|| local.reads.defers_round(now)) {
                round = Some(local.reads.start(self.number, now));
            }
        }
        if local.outbox.is_empty() && round.is_none() {
            return false;
        }
        if let Err(error) = engine.inbox.submit(&mut local.outbox, round) {
            for proposal in local.outbox.drain(..) {
                if let Some(waiter) = local.waiters.remove(&RequestId(proposal.id)) {
                    waiter.caller.complete(ProposalResult::Failed(error));
                }
            }
        }
        true
    }

    /// True if no request waits and there are no streams: then [`Shard::sweep`] has nothing to do.
    pub fn is_idle(&self) -> bool {
        let local = self.local.borrow();
        local.waiters.is_empty() && local.reads.is_empty() && local.counts.streams == 0
    }

    /// To be called several times a second unless the shard is idle: repeats lost read rounds, sends progress
    /// to watchers, and ends requests that have waited for `limit`.
    pub fn sweep<H: Host>(&self, host: &H, limit: Duration) {
        let now = host.now();
        let local = &mut *self.local.borrow_mut();
        // Without Raft the host repeats lost rounds itself, and no change of leader reveals a lost proposal.
        let (repeat_after, longest_wait) = match host.engine().node {
            Some(_) => (REPEAT_AFTER, LONGEST_WAIT),
            None => (Duration::MAX, LOST_WAIT_FACTOR * limit),
        };
        let checks_timeouts = now.saturating_sub(local.timeouts_checked_at) >= TIMEOUT_CHECK_INTERVAL;
        // Requests are expired before the postponed ones are proposed again. A postponed request is in no
        // log, so its client can be told that it had no effect.
        if checks_timeouts {
            local.timeouts_checked_at = now;
            local.expire_requests(host, now, limit, longest_wait);
        }
        local.retry(now, false, repeat_after);
        // Waiting events are published first, so that the progress notifications of `tick` carry the current
        // revision.
        host.engine().mailboxes[self.number].publish_to(&mut local.hub);
        local.hub.tick(now);
        self.count_watchers(host, local);
        local.wake_streams();
        if checks_timeouts {
            local.reads.expire(now, limit, *host.engine().leader_changed.lock());
        }
    }

    /// Proposes an encoded request. `caller` gets the result once it is applied.
    ///
    /// # Errors
    /// Returns the error of `encode`.
    pub fn propose<H: Host>(
        &self,
        host: &H,
        caller: A,
        encode: impl FnOnce(RequestId) -> Result<Proposal, Error>,
    ) -> Result<(), Error> {
        let local = &mut *self.local.borrow_mut();
        let id = RequestId::new(local.next_request, self.number);
        local.next_request = RequestId::next(local.next_request);
        let proposal = encode(id)?;
        // Lets the applying thread distinguish this request from replayed ones of an earlier process.
        host.engine().mailboxes[self.number].expect(id);
        local.outbox.push(proposal.clone());
        let now = host.now();
        local.waiters.insert(id, Pending { since: now, sent: Some(now), proposal, caller });
        local.schedule();
        Ok(())
    }

    /// Joins the next read round of this thread, if the read needs one.
    pub fn read<H: Host>(&self, host: &H, reader: R) {
        let local = &mut *self.local.borrow_mut();
        // Completing at once lets the RPC finish while its state is still in the processor's cache.
        if host.engine().status.can_read_locally() {
            return reader.complete(Ok(()));
        }
        local.reads.join(reader, host.now());
        local.schedule();
    }

    /// Calls `f` with this thread's watchers, then wakes the streams that have something to send.
    pub fn hub<H: Host, T>(&self, host: &H, f: impl FnOnce(&mut Hub) -> T) -> T {
        let local = &mut *self.local.borrow_mut();
        if local.counts.streams == 0 {
            // The hub's clock is not advanced while it has no streams.
            local.hub.tick(host.now());
        }
        let demand = |hub: &Hub| (hub.counts().watchers, hub.interest().wants_every_revision());
        let before = demand(&local.hub);
        let result = f(&mut local.hub);
        if demand(&local.hub) != before {
            // The mailbox may hold events that were not wanted until now.
            local.schedule();
        }
        self.count_watchers(host, local);
        local.wake_streams();
        result
    }

    /// Reports the number of watchers to the host, and to the mailbox whether there are any streams.
    fn count_watchers<H: Host>(&self, host: &H, local: &mut Local<A, R>) {
        let counts = local.hub.counts();
        let before = std::mem::replace(&mut local.counts, counts);
        host.watchers_changed(before, counts);
        let had_streams = before.streams > 0;
        let has_streams = counts.streams > 0;
        if had_streams != has_streams {
            host.engine().mailboxes[self.number].set_watched(&mut local.hub, has_streams);
        }
    }

    /// Returns the next frame of a stream. If there is none yet, wakes `context` when there is one. None once
    /// the member stops.
    pub fn poll_stream<H: Host>(
        &self,
        host: &H,
        stream: StreamId,
        context: &mut Context<'_>,
    ) -> Poll<Option<Frame>> {
        let local = &mut *self.local.borrow_mut();
        if local.stopping {
            return Poll::Ready(None);
        }
        let engine = host.engine();
        local.hub.set_identity(engine.identity());
        let store = &engine.shared.store;
        // A stream that is behind may read past events from the database only in its turn.
        let next = if !local.hub.is_catch_up_due(stream) || local.history_turns.take(stream) {
            local.hub.next(stream, store)
        } else {
            local.hub.next_without_catch_up(stream, store)
        };
        match next {
            Ok(Some(frame)) => Poll::Ready(Some(frame)),
            Err(error) => {
                tracing::error!(
                    %error,
                    "closing a watch stream, because past events cannot be read from the database"
                );
                Poll::Ready(None)
            }
            Ok(None) => {
                local.stream_wakers.insert(stream, context.waker().clone());
                if local.hub.has_more(stream) {
                    // The stream has more history to read. It is not the stream's turn now, so `take` only
                    // queues it for a later turn.
                    local.history_turns.take(stream);
                    local.schedule();
                }
                Poll::Pending
            }
        }
    }

    /// Wakes every waiting stream, so that it polls for its next frame.
    pub fn wake_all_streams(&self) {
        self.local.borrow_mut().stream_wakers.drain().for_each(|(_, waker)| waker.wake());
    }

    /// Removes a stream and its watchers.
    pub fn close_stream<H: Host>(&self, host: &H, stream: StreamId) {
        let local = &mut *self.local.borrow_mut();
        local.hub.close_stream(stream);
        self.count_watchers(host, local);
        local.stream_wakers.remove(&stream);
        local.history_turns.remove(stream);
    }
}

impl<A: Waiter<ProposalResult>, R: Waiter<Result<(), Error>>> Local<A, R> {
    /// Makes the dispatcher run after the tasks that are ready now, so that their requests leave together.
    fn schedule(&mut self) {
        if !self.scheduled {
            self.scheduled = true;
            if let Some(dispatcher) = &self.dispatcher {
                dispatcher.wake_by_ref();
            }
        }
    }

    /// Keeps a request to propose it again later. Only for requests that are certainly in no log.
    fn postpone(&mut self, id: RequestId) {
        let Some(waiter) = self.waiters.get_mut(&id) else { return };
        assert!(waiter.sent.is_some(), "{id:?} is postponed twice, and would be proposed twice");
        waiter.sent = None;
        if self.postponed_bytes > MAX_POSTPONED_BYTES {
            if let Some(waiter) = self.waiters.remove(&id) {
                waiter.caller.complete(ProposalResult::Failed(Error::TooManyRequests));
            }
            return;
        }
        self.postponed_bytes += waiter.proposal.data.len();
        self.postponed.push(id);
    }

    /// Ends requests that have waited for `limit`, or for `longest_wait` if their late result still matters.
    fn expire_requests(&mut self, host: &impl Host, now: Duration, limit: Duration, longest_wait: Duration) {
        self.waiters.retain(|_, waiter| !waiter.caller.is_cancelled());
        let late = self.waiters.extract_if(|_, waiter| {
            let limit = match waiter.caller.ignores_request_timeout() {
                true if waiter.sent.is_some_and(|sent| sent < self.lost_before) => LOST_WAIT_FACTOR * limit,
                true => longest_wait,
                false => limit,
            };
            now.saturating_sub(waiter.since) > limit
        });
        for (_, waiter) in late {
            let error = if waiter.sent.is_some() { host.timeout(waiter.since) } else { Error::NotProposed };
            waiter.caller.complete(ProposalResult::Failed(error));
        }
    }

    /// Fails the requests that were sent before the time `before`: their leader is gone, so their outcome is
    /// unknown. A request that ignores the request timeout is only notified, and keeps waiting.
    fn fail_lost(&mut self, before: Duration) {
        self.lost_before = self.lost_before.max(before);
        let ended = self.waiters.extract_if(|_, waiter| {
            let is_lost = waiter.sent.is_some_and(|sent| sent < before);
            // Planted: late-write-ignored.
            if is_lost && waiter.caller.ignores_request_timeout() && !planted::is("late-write-ignored") {
                waiter.caller.report_lost();
                return false;
            }
            is_lost
        });
        for (_, waiter) in ended {
            waiter.caller.complete(ProposalResult::Failed(Error::TimeoutLeaderFail));
        }
    }

    /// Proposes postponed requests again, unless their callers have gone. Repeats the read round if it has
    /// failed or is as old as `repeat_after`.
    fn retry(&mut self, now: Duration, leader_changed: bool, repeat_after: Duration) {
        let again = self.reads.repeat(now, repeat_after);
        // Planted: proposed-twice.
        if planted::is("proposed-twice") && leader_changed {
            self.postponed = self.waiters.keys().copied().collect();
        }
        let postponed = !self.postponed.is_empty();
        self.postponed_bytes = 0;
        for id in self.postponed.drain(..) {
            if let Some(waiter) = self.waiters.get_mut(&id).filter(|waiter| !waiter.caller.is_abandoned()) {
                assert!(waiter.sent.is_none(), "{id:?} is proposed again, although it may be in a log");
                waiter.sent = Some(now);
                self.outbox.push(waiter.proposal.clone());
            } else if let Some(waiter) = self.waiters.remove(&id) {
                waiter.caller.complete(ProposalResult::Failed(Error::NoLeader));
            }
        }
        if again || postponed {
            self.schedule();
        }
    }

    fn wake_streams(&mut self) {
        self.hub.take_woken(&mut self.woken);
        for stream in self.woken.drain(..) {
            if let Some(waker) = self.stream_wakers.remove(&stream) {
                waker.wake();
            }
        }
    }
}
