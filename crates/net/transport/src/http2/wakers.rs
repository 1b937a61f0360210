//! Wakes single streams of a connection, so that its task polls only the streams that can proceed. A stream
//! is identified by its *slot*, its index in the connection's table of streams.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};

use parking_lot::Mutex;

/// The slots that were woken since the connection's task last ran.
#[derive(Default)]
pub(super) struct Woken(Mutex<Lists>);

#[derive(Default)]
struct Lists {
    slots: VecDeque<usize>,
    /// The waker of the connection's task, while that task sleeps.
    task: Option<Waker>,
}

impl Woken {
    /// Applies `change`, and wakes the task if it sleeps.
    fn post(&self, change: impl FnOnce(&mut Lists)) {
        let mut lists = self.0.lock();
        change(&mut lists);
        let task = lists.task.take();
        drop(lists);
        task.into_iter().for_each(Waker::wake);
    }

    /// Moves the woken slots to the end of `ready`.
    pub(super) fn take(&self, ready: &mut VecDeque<usize>) {
        let mut lists = self.0.lock();
        lists.task = None;
        ready.append(&mut lists.slots);
    }

    /// Registers `task` to be woken with the next slot. Returns false if a slot is woken already, so that the
    /// task must not sleep.
    pub(super) fn sleep(&self, task: &Waker) -> bool {
        let mut lists = self.0.lock();
        lists.task = lists.slots.is_empty().then(|| task.clone());
        lists.task.is_some()
    }

    pub(super) fn trim(&self) {
        self.0.lock().slots.shrink_to_fit();
    }
}

/// The waker of a slot. It is made once, and serves all streams that use the slot.
pub(super) struct SlotWaker {
    signal: Arc<Signal>,
    waker: Waker,
}

struct Signal {
    woken: Arc<Woken>,
    slot: usize,
    is_queued: AtomicBool,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::AcqRel) {
            self.woken.post(|lists| lists.slots.push_back(self.slot));
        }
    }
}

impl SlotWaker {
    pub(super) fn new(woken: &Arc<Woken>, slot: usize) -> SlotWaker {
        let signal = Arc::new(Signal { woken: Arc::clone(woken), slot, is_queued: AtomicBool::new(false) });
        SlotWaker { waker: Arc::clone(&signal).into(), signal }
    }

    /// Call this when the slot is taken from the queue, before it is polled.
    pub(super) fn dequeue(&self) {
        self.signal.is_queued.swap(false, Ordering::AcqRel);
    }

    pub(super) fn waker(&self) -> &Waker {
        &self.waker
    }
}
