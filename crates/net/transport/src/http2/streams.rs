//! Runs the requests of a connection inside its task.
//!
//! Each stream occupies a *slot* of a vector, which has its waker. The future of a gRPC call lives in a
//! *cell*, a heap allocation that the next call reuses. One timer serves all deadlines: it is set for the
//! earliest deadline, and is not reset when that call completes. So the timer usually finds no expired call
//! when it fires.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use http::{Method, Request, Response};
use tokio::task::coop::has_budget_remaining;
use tokio::time::{Sleep, sleep};
use tonic::body::Body;

use super::RequestBody;
use super::credit::Credit;
use super::head::Heads;
use super::response::{self, Backlog, Sender};
use super::wakers::{SlotWaker, Woken};
use crate::calls::{self, deadline};
use crate::handler::{self, Client, GrpcRequest, Protocols, Reply, RequestHandler};

/// The interval of *ticks*, at which unsent responses are checked and spare memory is freed. There are no
/// ticks while the connection has neither.
const TICK: Duration = Duration::from_secs(1);

/// Up to this many free slots or empty cells are not worth a tick to free them.
const SPARE_SLOTS: usize = 2;

/// A request that h2 has accepted.
type Accepted = (Request<RecvStream>, SendResponse<Bytes>);

type Cell<F> = Pin<Box<Option<F>>>;

/// The streams of a connection. `F` is the future of a gRPC call.
pub(super) struct Streams<A, F> {
    handler: A,
    client: Arc<Client>,
    protocols: Protocols,
    /// Widens the window of a stream once its request is being read.
    credit: Arc<Credit>,
    slots: Vec<Slot<F>>,
    /// The indexes of the slots without a stream.
    free: Vec<usize>,
    /// The empty cells.
    cells: Vec<Cell<F>>,
    /// The list to which the wakers of slots add themselves. `run` moves its contents to `ready`.
    woken: Arc<Woken>,
    /// The slots that were woken, and wait to be polled.
    ready: VecDeque<usize>,
    /// A cache of recent request heads, so that equal ones are shared.
    heads: Heads,
    /// The responses that wait because the client does not read.
    backlog: Backlog,
    timer: Pin<Box<Sleep>>,
    /// When the timer fires. No deadline and no tick is earlier. `None` if the timer is not needed.
    timer_due: Option<Instant>,
    next_tick: Option<Instant>,
}

struct Slot<F> {
    waker: SlotWaker,
    stream: Option<Stream<F>>,
}

struct Stream<F> {
    respond: SendResponse<Bytes>,
    phase: Phase<F>,
}

enum Phase<F> {
    /// A gRPC call that has no response yet, with its deadline. Once a stream of responses has begun, its
    /// body enforces the deadline.
    Call(Cell<F>, Option<Instant>),
    /// Any other request that has no response yet.
    Page(BoxFuture<'static, Response<Body>>),
    /// The response is being sent.
    Send(Sender),
}

impl<A: RequestHandler, F: Future<Output = Reply>> Streams<A, F> {
    pub(super) fn new(handler: A, client: Arc<Client>, protocols: Protocols, credit: Arc<Credit>) -> Self {
        Streams {
            backlog: Backlog::new(handler.budget(), client.connection.clone()),
            heads: Heads::default(),
            handler,
            client,
            protocols,
            credit,
            slots: Vec::new(),
            free: Vec::new(),
            cells: Vec::new(),
            woken: Arc::default(),
            ready: VecDeque::new(),
            timer: Box::pin(sleep(Duration::ZERO)),
            timer_due: None,
            next_tick: None,
        }
    }

    /// Polls about `limit` of the streams that can proceed, and starts all `requests`. Returns how many were
    /// polled.
    pub(super) fn run(
        &mut self,
        requests: &mut VecDeque<Accepted>,
        now: Instant,
        limit: usize,
        call: impl Fn(&A, &Client, GrpcRequest) -> F,
    ) -> usize {
        self.woken.take(&mut self.ready);
        // Streams that have waited for room in h2's buffer go first, so that other streams cannot starve
        // them.
        let mut polled = 0;
        while polled < limit
            && let Some(slot) = self.backlog.next_turn()
        {
            self.poll(slot);
            polled += 1;
        }
        let woken = self.ready.len().min(limit);
        for _ in 0..woken {
            // Stop once tokio's cooperative budget for this task is used up.
            let Some(slot) = has_budget_remaining().then(|| self.ready.pop_front()).flatten() else { break };
            if let Some(Slot { waker, .. }) = self.slots.get(slot) {
                // From now on, a wake-up queues the slot again.
                waker.dequeue();
                self.poll(slot);
            }
        }
        while let Some(accepted) = requests.pop_front() {
            self.start(accepted, now, &call);
            polled += 1;
        }
        // A tick is needed only if there is spare memory to free, or a waiting response to check.
        if self.next_tick.is_none()
            && (self.free.len() > SPARE_SLOTS && self.cells.len() > SPARE_SLOTS || !self.backlog.is_empty())
        {
            self.next_tick = Some(now + TICK);
            self.wake_at(now + TICK);
        }
        polled + woken
    }

    /// Puts a request into the next free slot, and polls it.
    fn start(
        &mut self,
        (request, mut respond): Accepted,
        now: Instant,
        call: impl Fn(&A, &Client, GrpcRequest) -> F,
    ) {
        let (parts, body) = request.into_parts();
        // True if the memory budget has no room for the responses that this client has left unread.
        let is_backlogged = self.backlog.is_full();
        let body = RequestBody::http2(body, &parts.headers, &self.credit);
        let phase = if !calls::is_grpc(&parts.headers) || self.protocols == Protocols::Http {
            if is_backlogged {
                return respond.send_reset(Reason::REFUSED_STREAM);
            }
            let is_head = parts.method == Method::HEAD;
            let request = Request::from_parts(parts, body);
            let page = handler::page(self.handler.clone(), Arc::clone(&self.client), self.protocols, request);
            // `response::page` adapts the headers of the response to HTTP/2.
            Phase::Page(Box::pin(async move { response::page(page.await, is_head) }))
        } else {
            let (head, timeout) = match self.heads.share(parts) {
                Ok(shared) => shared,
                Err(why) => return drop(Sender::response(&mut respond, deadline::refuse(why))),
            };
            let deadline = timeout.and_then(|timeout| now.checked_add(timeout));
            deadline.into_iter().for_each(|deadline| self.wake_at(deadline));
            let mut cell = self.cells.pop().unwrap_or_else(|| Box::pin(None));
            let request = GrpcRequest { head, body, began: now, deadline, is_backlogged };
            cell.set(Some(call(&self.handler, &self.client, request)));
            Phase::Call(cell, deadline)
        };
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot { waker: SlotWaker::new(&self.woken, self.slots.len()), stream: None });
            self.slots.len() - 1
        });
        self.slots[slot].stream = Some(Stream { respond, phase });
        self.poll(slot);
    }

    /// Advances the stream in `slot`: polls its handler, and then sends its response. Frees the slot if the
    /// stream has ended.
    fn poll(&mut self, slot: usize) {
        let Some(Slot { waker, stream: Some(Stream { respond, phase }) }) = self.slots.get_mut(slot) else {
            return;
        };
        let context = &mut Context::from_waker(waker.waker());
        loop {
            let reply = match phase {
                Phase::Call(cell, _) => {
                    cell.as_mut().as_pin_mut().map_or(Poll::Pending, |call| call.poll(context))
                }
                Phase::Page(page) => page.as_mut().poll(context).map(Reply::from),
                Phase::Send(sender) => match sender.poll(slot, &mut self.backlog, context) {
                    Poll::Ready(_) => break,
                    Poll::Pending => return,
                },
            };
            let sender = match reply {
                Poll::Ready(Reply::Message(message)) => Sender::message(respond, message),
                Poll::Ready(Reply::Response(response)) => Sender::response(respond, *response),
                Poll::Pending if respond.poll_reset(context).is_ready() => break,
                Poll::Pending => return,
            };
            let Some(sender) = sender else { break };
            if let Phase::Call(mut cell, _) = std::mem::replace(phase, Phase::Send(sender)) {
                cell.set(None);
                self.cells.push(cell);
            }
        }
        self.remove(slot);
    }

    /// Drops a stream that has ended. That cancels its call.
    fn remove(&mut self, slot: usize) {
        let Some(stream) = self.slots[slot].stream.take() else { return };
        self.free.push(slot);
        match stream.phase {
            Phase::Call(mut cell, _) => {
                cell.set(None);
                self.cells.push(cell);
            }
            Phase::Page(_) => {}
            Phase::Send(mut sender) => self.backlog.remove(&mut sender),
        }
    }

    /// Prepares the connection's task to sleep. Returns false if it must not, because a stream can proceed.
    /// After true, the task is woken once a stream can proceed.
    pub(super) fn sleep(&self, context: &Context<'_>) -> bool {
        self.ready.is_empty() && !self.backlog.has_turn() && self.woken.sleep(context.waker())
    }

    /// Makes the timer fire no later than `time`.
    fn wake_at(&mut self, time: Instant) {
        if self.timer_due.is_none_or(|timer_due| time < timer_due) {
            self.timer_due = Some(time);
            self.timer.as_mut().reset(time.into());
        }
    }

    /// Cancels the calls whose deadline has passed, and those whose client does not read.
    pub(super) fn poll_timer(&mut self, context: &mut Context<'_>) {
        while self.timer_due.is_some() && self.timer.as_mut().poll(context).is_ready() {
            let now = tokio::time::Instant::now().into_std();
            let is_tick = self.next_tick.take_if(|tick| *tick <= now).is_some();
            let mut timer_due = None;
            for slot in 0..self.slots.len() {
                let Some(Stream { respond, phase, .. }) = &mut self.slots[slot].stream else { continue };
                match phase {
                    Phase::Call(_, Some(deadline)) if *deadline <= now => {
                        Sender::response(respond, deadline::exceeded_response());
                        self.remove(slot);
                    }
                    Phase::Call(_, Some(deadline)) => {
                        timer_due = Some(timer_due.unwrap_or(*deadline).min(*deadline))
                    }
                    Phase::Send(sender) => {
                        // `tick` returns true if the client has not read this response for too long.
                        if is_tick && sender.tick(&self.backlog) {
                            sender.cancel();
                            self.remove(slot);
                        }
                    }
                    Phase::Call(_, None) | Phase::Page(_) => {}
                }
            }
            if is_tick {
                // Progress of the client is tracked anew for each tick.
                self.backlog.has_moved = false;
                self.next_tick = (!self.backlog.is_empty()).then(|| now + TICK);
                self.trim();
            }
            self.timer_due = None;
            timer_due.into_iter().chain(self.next_tick).for_each(|time| self.wake_at(time));
        }
    }

    /// Frees the memory that a burst of streams has left behind.
    fn trim(&mut self) {
        let used = self.slots.iter().rposition(|slot| slot.stream.is_some()).map_or(0, |last| last + 1);
        self.slots.truncate(used);
        self.slots.shrink_to(2 * used);
        self.free.retain(|&slot| slot < used);
        // Reuse low slots first, so that the next trim can truncate more.
        self.free.sort_unstable_by(|a, b| b.cmp(a));
        self.free.shrink_to_fit();
        self.cells = Vec::new();
        self.ready.shrink_to_fit();
        self.woken.trim();
    }
}
