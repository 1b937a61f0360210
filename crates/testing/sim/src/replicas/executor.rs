//! Runs tasks on a simulated clock. Woken tasks are polled in the order of their creation, so a seed always
//! gives the same run.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use clock::Clock;
use futures_util::future::LocalBoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;

#[derive(Default)]
pub(super) struct Executor {
    now: Cell<Duration>,
    /// The number of tasks and timers so far.
    count: Cell<u64>,
    tasks: RefCell<BTreeMap<u64, (LocalBoxFuture<'static, ()>, Waker)>>,
    woken: Arc<Mutex<BTreeSet<u64>>>,
    timers: RefCell<BTreeMap<(Duration, u64), oneshot::Sender<()>>>,
}

struct Wakeup(u64, Arc<Mutex<BTreeSet<u64>>>);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.1.lock().insert(self.0);
    }
}

impl Executor {
    fn next_id(&self) -> u64 {
        self.count.replace(self.count.get() + 1)
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        let id = self.next_id();
        let waker = Waker::from(Arc::new(Wakeup(id, Arc::clone(&self.woken))));
        waker.wake_by_ref();
        self.tasks.borrow_mut().insert(id, (Box::pin(task), waker));
    }

    /// Runs until the clock shows `end`.
    pub(super) fn run_until(&self, end: Duration) {
        loop {
            let woken = self.woken.lock().pop_first();
            if let Some(id) = woken {
                let Some((mut task, waker)) = self.tasks.borrow_mut().remove(&id) else { continue };
                if task.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
                    self.tasks.borrow_mut().insert(id, (task, waker));
                }
                continue;
            }
            let mut timers = self.timers.borrow_mut();
            let Some(next) = timers.first_entry().filter(|next| next.key().0 <= end) else {
                return self.now.set(end);
            };
            self.now.set(next.key().0);
            let _ = next.remove().send(());
        }
    }

    /// Drops all tasks, which refer to this executor.
    pub(super) fn clear(&self) {
        drop(self.tasks.take());
    }
}

impl Clock for Executor {
    fn now(&self) -> Duration {
        self.now.get()
    }

    fn sleep(&self, time: Duration) -> impl Future<Output = ()> + Send {
        let (sender, expired) = oneshot::channel();
        self.timers.borrow_mut().insert((self.now() + time, self.next_id()), sender);
        async {
            let _ = expired.await;
        }
    }
}
