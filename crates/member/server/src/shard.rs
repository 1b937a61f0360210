//! The [`engine::Shard`] of each runtime thread, and the task that runs it.
//!
//! A request uses the shard of the thread that it runs on. A watch stream keeps its shard when its connection
//! moves to another thread, so a shard needs a lock. The shard's task holds the lock for a whole poll, so
//! other threads never see the shard in the middle of a poll.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use auth::{Identity, Readable};
use engine::{Error, Mail, ProposalResult, RequestId};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::ReentrantMutex;
use raft::Proposal;
use service::watches::WatchRights;
use service::{TaskWaiter, Wait};
use tokio::sync::oneshot;
use watch::{Frame, Hub, StreamId};

use crate::member::{Member, REQUEST_OVERHEAD};

pub(crate) type SharedShard = Arc<ReentrantMutex<Shard>>;

thread_local! {
    static CURRENT: RefCell<Option<SharedShard>> = const { RefCell::new(None) };
}

/// The interval of the *sweep*, which fails the requests that have timed out.
const SWEEP: Duration = Duration::from_millis(100);

/// The result of a read round.
type Confirmed = Result<(), Error>;

pub(crate) struct Shard {
    member: Arc<Member>,
    pipeline: engine::Shard<TaskWaiter<ProposalResult>, TaskWaiter<Confirmed>>,
    /// The user of each watch stream, and the progress of rechecking these users' permissions. `WatchRights`
    /// calls one such recheck a "round", which is unrelated to read rounds.
    watch_rights: RefCell<WatchRights>,
    /// [`crate::is_superseded`] at the last sweep. If it is set, watch streams close, so that their clients
    /// switch to the new cluster.
    is_superseded: Cell<bool>,
}

impl Shard {
    /// Calls `f` with the locked shard of the calling thread.
    ///
    /// # Panics
    /// The calling thread is not one of the member's runtime threads.
    pub(crate) fn with<T>(f: impl FnOnce(&Shard) -> T) -> T {
        Self::current(|shard| f(&shard.lock()))
    }

    /// Like [`Shard::with`], but does not lock the shard.
    pub(crate) fn current<T>(f: impl FnOnce(&SharedShard) -> T) -> T {
        CURRENT.with_borrow(|shard| f(shard.as_ref().expect("called on one of the member's runtime threads")))
    }

    /// Creates the member's shard with this `number`, and makes it the shard of the calling thread.
    /// `first_request` is where the numbering of its requests begins. Its watchers read the events after
    /// `revision`.
    pub(crate) fn install(
        member: Arc<Member>,
        number: usize,
        first_request: u64,
        revision: i64,
    ) -> SharedShard {
        let hub = Hub::with_options(revision, hub_options(&member, number, first_request));
        let pipeline = engine::Shard::new(number, first_request, hub, member.now());
        let shard = Arc::new(ReentrantMutex::new(Self {
            member,
            pipeline,
            watch_rights: RefCell::default(),
            is_superseded: Cell::new(false),
        }));
        CURRENT.set(Some(Arc::clone(&shard)));
        shard
    }

    /// Runs a shard until the future is dropped.
    pub(crate) async fn serve(shard: SharedShard) {
        let mut mail = Mail::default();
        // A tokio timer belongs to the runtime on which it was created. So timers are replaced and not reset,
        // in case this task has moved to another thread.
        let mut sweep = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        // Holds at most one `yield_now`, which completes once all ready tasks and sockets of this thread have
        // been served. That begins the shard's next *turn*, in which it continues with work that it has
        // deferred.
        let mut turn = FuturesUnordered::new();
        // The timer of the next *burst*: the progress notifications that follow a client's progress request.
        let mut burst = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        // The timer of the next read round, and the time for which it is set.
        let mut round = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        let mut round_at = None;
        std::future::poll_fn(|context| {
            let shard = shard.lock();
            // The sweep timer is not polled while the shard is idle, so the thread sleeps until a request or
            // a stream wakes this task.
            while !shard.pipeline.is_idle() && sweep.as_mut().poll(context).is_ready() {
                // Sweeps are aligned to multiples of `SWEEP`, so that the shards on one thread share a
                // wake-up.
                let late = Duration::from_nanos((shard.member.now().as_nanos() % SWEEP.as_nanos()) as u64);
                sweep.set(tokio::time::sleep(SWEEP - late));
                shard.pipeline.sweep(&*shard.member, shard.member.config().request_timeout());
                // If users or roles have changed, this starts a recheck of all watchers' permissions.
                shard.watch_rights.borrow_mut().begin_round(shard.member.auth());
                shard.is_superseded.set(crate::is_superseded(&shard.member));
                // The streams are woken so that they close; see `poll_stream`.
                if shard.is_superseded.get() || shard.member.gate().is_closed() {
                    shard.pipeline.wake_all_streams();
                }
            }
            if turn.poll_next_unpin(context) == Poll::Ready(Some(())) {
                shard.pipeline.begin_turn();
                shard.end_revoked_watches();
            }
            // True if the shard has deferred work to its next turn.
            let has_deferred_work = shard.pipeline.poll(&*shard.member, &mut mail, context.waker());
            while let Some(pause) = shard.pipeline.send_bursts(&*shard.member) {
                burst.set(tokio::time::sleep(pause));
                if burst.as_mut().poll(context).is_pending() {
                    break;
                }
            }
            if let Some(at) = shard.pipeline.next_round().filter(|_| !has_deferred_work) {
                if round_at.replace(at) != Some(at) {
                    round.set(tokio::time::sleep(at.saturating_sub(shard.member.now())));
                }
                if round.as_mut().poll(context).is_ready() {
                    round_at = None;
                    context.waker().wake_by_ref();
                }
            }
            if (has_deferred_work || shard.watch_rights.borrow().has_more()) && turn.is_empty() {
                turn.push(tokio::task::yield_now());
                let _: Poll<Option<()>> = turn.poll_next_unpin(context);
            }
            Poll::<()>::Pending
        })
        .await;
    }

    /// Proposes an encoded request. The receiver gets the outcome once the request is applied.
    pub(crate) fn propose(
        &self,
        wait: Wait,
        encode: impl FnOnce(RequestId) -> Result<Proposal, Error>,
    ) -> Result<oneshot::Receiver<ProposalResult>, Error> {
        let (waiter, receiver) = TaskWaiter::new(wait);
        self.pipeline.propose(&*self.member, waiter, encode)?;
        Ok(receiver)
    }

    /// Joins the next read round of this thread.
    pub(crate) fn read(&self) -> oneshot::Receiver<Confirmed> {
        let (waiter, receiver) = TaskWaiter::new(Wait::default());
        self.pipeline.read(&*self.member, waiter);
        receiver
    }

    /// Calls `f` with this thread's watchers, then wakes the streams that have something to send.
    pub(crate) fn hub<T>(&self, f: impl FnOnce(&mut Hub) -> T) -> T {
        self.pipeline.hub(&*self.member, f)
    }

    /// Returns the next frame of a stream, or wakes `context` when there is one.
    pub(crate) fn poll_stream(&self, stream: StreamId, context: &mut Context<'_>) -> Poll<Option<Frame>> {
        // The cached flag is tested first, because `is_superseded` needs a lock.
        if self.member.gate().is_closed() || self.is_superseded.get() && crate::is_superseded(&self.member) {
            return Poll::Ready(None);
        }
        if !self.may_send(stream, context.waker()) {
            return Poll::Pending;
        }
        self.pipeline.poll_stream(&*self.member, stream, context)
    }

    /// Assigns the watchers of a stream to this user, whose permissions apply from now on. Returns the keys
    /// that the user may read.
    pub(crate) fn set_watching_user(&self, stream: StreamId, identity: Identity) -> Readable {
        self.watch_rights.borrow_mut().set_user(self.member.auth(), stream, identity)
    }

    /// Whether the user of a stream may read the keys of all its watchers. If the check needs several steps,
    /// this returns false, and `waker` is woken when the check is done.
    fn may_send(&self, stream: StreamId, waker: &Waker) -> bool {
        let auth = self.member.auth();
        let mut rights = self.watch_rights.borrow_mut();
        let revision = || self.member.store().current_revision();
        // The rights are settled if no recheck is pending.
        rights.is_settled(auth) || self.hub(|hub| rights.may_send(auth, hub, stream, revision(), waker))
    }

    /// After a change of users or roles, rechecks the next part of this shard's watchers, and cancels those
    /// that have lost their permission.
    fn end_revoked_watches(&self) {
        let auth = self.member.auth();
        let mut rights = self.watch_rights.borrow_mut();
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

fn hub_options(member: &Member, number: usize, seed: u64) -> watch::Options {
    let events = crate::memory::shares(member.config()).events;
    watch::Options {
        fragment_bytes: member.config().max_request_bytes.saturating_add(REQUEST_OVERHEAD),
        progress_interval: member.config().progress_interval,
        progress_bursts: member.config().progress_bursts,
        hub_bytes: admission::Machine::event_bytes(events, number, member.config().shards),
        seed,
        ..watch::Options::default()
    }
}
