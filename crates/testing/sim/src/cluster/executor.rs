//! Runs the `async` tasks of a member on the simulated threads of its shards.
//!
//! A task lives on its thread's stack and borrows the [`Thread`], so shipped code that is generic over a
//! trait calls the simulated member directly. Tasks are polled in the order in which they were woken.

use std::cell::RefCell;
use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use clock::Clock;
use engine::Error;
use futures_util::StreamExt as _;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use service::{TaskWaiter, Wait};
use tokio::sync::oneshot;

use super::event::{Event, MemberEvent, ThreadName};
use super::member::{Done, ShardThread};
use super::pending::WakeFlag;
use super::plan::Time;
use super::sim_thread::Thread;

type Start = dyn for<'a> FnOnce(&'a Thread<'a>) -> LocalBoxFuture<'a, Done>;

/// A task that has not started. An error stops its member.
pub(crate) struct Task(Box<Start>);

impl Task {
    pub(crate) fn new(
        start: impl for<'a> FnOnce(&'a Thread<'a>) -> LocalBoxFuture<'a, Done> + 'static,
    ) -> Task {
        Task(Box::new(start))
    }

    /// A task that cannot fail.
    pub(crate) fn of(work: impl AsyncFnOnce(&Thread<'_>) + 'static) -> Task {
        Task::new(move |thread| {
            Box::pin(async move {
                work(thread).await;
                Ok(())
            })
        })
    }

    /// A task that sends a value to another task.
    fn send<T: 'static>(sender: oneshot::Sender<T>, value: T) -> Task {
        Task::new(move |_| {
            // The receiver may have timed out.
            let _ = sender.send(value);
            Box::pin(async { Ok(()) })
        })
    }
}

impl fmt::Debug for Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Task")
    }
}

/// The part of a shard's executor that other threads can reach.
#[derive(Default)]
pub(crate) struct TaskQueue {
    spawned: RefCell<Vec<Task>>,
    pub(crate) woken: Arc<WakeFlag>,
}

impl TaskQueue {
    pub(crate) fn push(&self, task: Task) {
        self.spawned.borrow_mut().push(task);
        std::task::Wake::wake_by_ref(&self.woken);
    }
}

/// The running tasks of one thread.
pub(crate) struct Executor<'a> {
    thread: &'a Thread<'a>,
    tasks: FuturesUnordered<LocalBoxFuture<'a, Done>>,
}

impl Drop for Executor<'_> {
    /// A lock's task spawns another one when it is dropped. That one would keep the member of an ended
    /// process in memory.
    fn drop(&mut self) {
        self.tasks.clear();
        self.thread.shard().tasks.spawned.take();
        super::disk_reads::discard_spawned();
    }
}

impl<'a> Executor<'a> {
    pub(crate) fn new(thread: &'a Thread<'a>) -> Executor<'a> {
        Executor { thread, tasks: FuturesUnordered::new() }
    }

    /// Starts new tasks, and polls woken ones until all of them wait.
    pub(crate) fn run(&mut self) -> Done {
        let thread = self.thread;
        let ThreadName::Shard(number) = thread.name else { return Ok(()) };
        let queue = &thread.member.shards[number].tasks;
        while queue.woken.take() {
            self.tasks.extend(queue.spawned.take().into_iter().map(|task| task.0(thread)));
            let waker = Waker::from(Arc::clone(&queue.woken));
            while let Poll::Ready(Some(done)) = self.tasks.poll_next_unpin(&mut Context::from_waker(&waker)) {
                done?;
            }
        }
        Ok(())
    }
}

impl Clock for Thread<'_> {
    fn now(&self) -> Duration {
        engine::Host::now(self)
    }

    fn sleep(&self, time: Duration) -> impl Future<Output = ()> + Send {
        let (sender, expired) = oneshot::channel();
        // Rounded up, so that the member's drifting clock has advanced by `time`.
        let delay = self.member.clock.get().real_time(time.as_micros() as Time) + 2;
        self.after(|_| delay, MemberEvent::Spawn(self.shard_number(), Task::send(sender, ())));
        async {
            let _ = expired.await;
        }
    }
}

impl Thread<'_> {
    /// The number of this thread's shard. Other threads use the first shard.
    fn shard_number(&self) -> usize {
        match self.name {
            ThreadName::Shard(number) => number,
            _ => 0,
        }
    }

    pub(crate) fn shard(&self) -> &ShardThread {
        &self.member.shards[self.shard_number()]
    }

    /// Starts a task on this thread's shard.
    pub(crate) fn spawn(
        &self,
        start: impl for<'a> FnOnce(&'a Thread<'a>) -> LocalBoxFuture<'a, Done> + 'static,
    ) {
        self.shard().tasks.push(Task::new(start));
    }

    /// Waits for the next read round.
    pub(crate) fn linearize(&self) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let (waiter, confirmed) = TaskWaiter::new(Wait::default());
        self.shard().shard.read(self, waiter);
        async move { confirmed.await.unwrap_or(Err(Error::Stopped)) }
    }

    /// Runs `handle` on the member of another machine, as a request to its peer port does. The network may
    /// lose the request or the response. Returns `None` if no response arrives within `limit`.
    pub(crate) fn call_peer<T: Send + 'static>(
        &self,
        machine: usize,
        limit: Duration,
        handle: impl for<'a> FnOnce(&'a Thread<'a>) -> LocalBoxFuture<'a, T> + 'static,
    ) -> impl Future<Output = Option<T>> + Send {
        let (sender, response) = oneshot::channel();
        let caller = self.member.process_id;
        let shard = self.shard_number();
        let request = Task::new(move |peer| {
            Box::pin(async move {
                let response = Task::send(sender, handle(peer).await);
                peer.send_event(caller.0, Event::Member(caller, MemberEvent::Spawn(shard, response)));
                Ok(())
            })
        });
        let callee = self.env(|env| env.process_on(machine));
        self.send_event(machine, Event::Member(callee, MemberEvent::Spawn(0, request)));
        let expired = Clock::sleep(self, limit);
        let response = async {
            match response.await {
                Ok(response) => Some(response),
                // The caller of a lost request learns nothing before its timeout.
                Err(_) => std::future::pending().await,
            }
        };
        clock::race(response, async {
            expired.await;
            None
        })
    }

    /// Schedules an event at another machine after the network's delay, unless the network loses it.
    fn send_event(&self, machine: usize, event: Event) {
        self.env(|env| {
            let now = env.now();
            if let Some(time) = env.network.send(self.member.process_id.0, machine, now, &mut env.random)[0] {
                env.queue.at(time, event);
            }
        });
    }
}
