//! The [`engine::Shard`] of each runtime thread, and the task that runs it.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use auth::{Identity, Readable};
use engine::{Answer, Error, Mail, RequestId, Waiter};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use raft::Proposal;
use service::watches::WatchRights;
use tokio::sync::oneshot;
use watch::{Frame, Hub, StreamId};

use crate::member::{Member, REQUEST_OVERHEAD};

thread_local! {
    static CURRENT: RefCell<Option<Rc<Shard>>> = const { RefCell::new(None) };
}

/// The interval at which requests that have waited too long are ended.
const SWEEP: Duration = Duration::from_millis(100);

/// The result of a read round.
type Confirmed = Result<(), Error>;

/// A task of this thread that waits for a result.
struct Task<T> {
    result: oneshot::Sender<T>,
    ignores_request_timeout: bool,
}

impl<T> Waiter<T> for Task<T> {
    fn complete(self, news: T) {
        // The receiver is gone if the client has disconnected.
        let _ = self.result.send(news);
    }

    fn is_cancelled(&self) -> bool {
        self.result.is_closed()
    }

    fn ignores_request_timeout(&self) -> bool {
        self.ignores_request_timeout
    }
}

pub(crate) struct Shard {
    member: Arc<Member>,
    pipeline: engine::Shard<Task<Answer>, Task<Confirmed>>,
    watch_rights: RefCell<WatchRights>,
    /// [`crate::is_superseded`] at the last sweep. Watch streams then end, so that their clients turn to the new cluster.
    is_superseded: Cell<bool>,
}

impl Shard {
    /// The shard of the calling thread.
    ///
    /// Panics outside the member's runtime threads: there is no request there to serve.
    pub(crate) fn with<T>(f: impl FnOnce(&Shard) -> T) -> T {
        CURRENT.with(|current| {
            let shard = current.borrow().clone();
            f(&shard.expect("called on one of the member's runtime threads"))
        })
    }

    /// Makes the calling thread shard `number` of the member, and runs it until the future is dropped.
    pub(crate) async fn serve(member: Arc<Member>, number: usize, first_request: u64) {
        let revision = member.store().current_revision();
        let hub = Hub::with_options(revision, hub_options(&member, first_request));
        let pipeline = engine::Shard::new(number, first_request, hub, member.now());
        let shard = Rc::new(Self {
            member,
            pipeline,
            watch_rights: RefCell::default(),
            is_superseded: Cell::new(false),
        });
        CURRENT.with(|current| *current.borrow_mut() = Some(Rc::clone(&shard)));
        let mut mail = Mail::default();
        let mut sweep = tokio::time::interval(SWEEP);
        sweep.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // Ends once all tasks and sockets of this thread that are ready were served.
        let mut turn = FuturesUnordered::new();
        let mut burst = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        let (mut round, mut round_at) = (std::pin::pin!(tokio::time::sleep(Duration::ZERO)), None);
        std::future::poll_fn(|context| {
            // An idle thread sleeps until this task is woken for a request or a stream.
            while !shard.pipeline.is_idle() && sweep.poll_tick(context).is_ready() {
                shard.pipeline.sweep(&*shard.member, shard.member.config().request_timeout());
                shard.watch_rights.borrow_mut().begin_round(shard.member.auth());
                shard.is_superseded.set(crate::is_superseded(&shard.member));
                if shard.is_superseded.get() {
                    shard.pipeline.wake_all_streams();
                }
            }
            if turn.poll_next_unpin(context) == Poll::Ready(Some(())) {
                shard.pipeline.begin_turn();
                shard.end_revoked_watches();
            }
            let is_due = shard.pipeline.poll(&*shard.member, &mut mail, context.waker());
            while let Some(pause) = shard.pipeline.send_bursts(&*shard.member) {
                burst.as_mut().reset(tokio::time::Instant::now() + pause);
                if burst.as_mut().poll(context).is_pending() {
                    break;
                }
            }
            if let Some(at) = shard.pipeline.next_round().filter(|_| !is_due) {
                if round_at.replace(at) != Some(at) {
                    round.as_mut().reset(tokio::time::Instant::now() + at.saturating_sub(shard.member.now()));
                }
                if round.as_mut().poll(context).is_ready() {
                    round_at = None;
                    context.waker().wake_by_ref();
                }
            }
            if (is_due || shard.watch_rights.borrow().has_more()) && turn.is_empty() {
                turn.push(tokio::task::yield_now());
                let _: Poll<Option<()>> = turn.poll_next_unpin(context);
            }
            Poll::<()>::Pending
        })
        .await;
    }

    /// Proposes an encoded request. The answer arrives once it is applied. If `ignores_request_timeout`, the time limit of requests does
    /// not end the wait.
    pub(crate) fn propose(
        &self,
        ignores_request_timeout: bool,
        encode: impl FnOnce(RequestId) -> Result<Proposal, Error>,
    ) -> Result<oneshot::Receiver<Answer>, Error> {
        let (result, receiver) = oneshot::channel();
        self.pipeline.propose(&*self.member, Task { result, ignores_request_timeout }, encode)?;
        Ok(receiver)
    }

    /// Joins the next read round of this thread.
    pub(crate) fn read(&self) -> oneshot::Receiver<Confirmed> {
        let (result, receiver) = oneshot::channel();
        self.pipeline.read(&*self.member, Task { result, ignores_request_timeout: false });
        receiver
    }

    /// Calls `f` with this thread's watchers, then wakes the streams that have something to send.
    pub(crate) fn hub<T>(&self, f: impl FnOnce(&mut Hub) -> T) -> T {
        self.pipeline.hub(&*self.member, f)
    }

    /// Returns the next frame of a stream, or wakes `context` when there is one.
    pub(crate) fn poll_stream(&self, stream: StreamId, context: &mut Context<'_>) -> Poll<Option<Frame>> {
        if self.is_superseded.get() && crate::is_superseded(&self.member) {
            return Poll::Ready(None);
        }
        if !self.may_send(stream, context.waker()) {
            return Poll::Pending;
        }
        self.pipeline.poll_stream(&*self.member, stream, context)
    }

    /// From now on, the watchers of a stream are those of this user. Returns the keys that the user may read.
    pub(crate) fn set_watching_user(&self, stream: StreamId, identity: Identity) -> Readable {
        self.watch_rights.borrow_mut().set_user(self.member.auth(), stream, identity)
    }

    /// Whether the user of a stream may read the keys of all its watchers. If that takes longer to find out, `waker` is woken
    /// then.
    fn may_send(&self, stream: StreamId, waker: &Waker) -> bool {
        let (auth, mut rights) = (self.member.auth(), self.watch_rights.borrow_mut());
        let revision = || self.member.store().current_revision();
        rights.is_settled(auth) || self.hub(|hub| rights.may_send(auth, hub, stream, revision(), waker))
    }

    /// Takes a step through the watchers of this thread, if users have changed.
    fn end_revoked_watches(&self) {
        let (auth, mut rights) = (self.member.auth(), self.watch_rights.borrow_mut());
        if rights.has_more() {
            self.hub(|hub| rights.continue_round(auth, hub, self.member.store().current_revision()));
        }
    }

    /// Removes a stream and its watchers.
    pub(crate) fn close_stream(&self, stream: StreamId) {
        self.watch_rights.borrow_mut().remove(stream);
        self.pipeline.close_stream(&*self.member, stream);
    }
}

fn hub_options(member: &Member, seed: u64) -> watch::Options {
    watch::Options {
        fragment_bytes: member.config().max_request_bytes.saturating_add(REQUEST_OVERHEAD),
        progress_interval: member.config().progress_interval,
        progress_bursts: member.config().progress_bursts,
        hub_bytes: crate::memory::shares(member.config()).events / member.config().shards,
        seed,
        ..watch::Options::default()
    }
}
