//! Wakes single streams of a connection, so that its task polls only the streams that can proceed. A stream
//! is identified by its *slot*, its index in the connection's table of streams.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};

use parking_lot::Mutex;

/// The slots that were woken since the connection's task last ran.
#[derive(Default)]
pub(super) struct Woken(Mutex<WokenState>);

#[derive(Default)]
struct WokenState {
    slots: VecDeque<usize>,
    /// The waker of the connection's task, while that task sleeps.
    task: Option<Waker>,
}

impl Woken {
    /// Applies `change`, and wakes the task if it sleeps.
    fn update_and_wake(&self, change: impl FnOnce(&mut WokenState)) {
        let mut state = self.0.lock();
        change(&mut state);
        let task = state.task.take();
        drop(state);
        task.into_iter().for_each(Waker::wake);
    }

    /// Moves the woken slots to the end of `ready`.
    pub(super) fn take(&self, ready: &mut VecDeque<usize>) {
        let mut state = self.0.lock();
        state.task = None;
        ready.append(&mut state.slots);
    }

    /// Registers `task` to be woken as soon as any slot is woken. Returns false if a slot is woken already,
    /// in which case the task must not sleep.
    pub(super) fn sleep(&self, task: &Waker) -> bool {
        let mut state = self.0.lock();
        state.task = state.slots.is_empty().then(|| task.clone());
        state.task.is_some()
    }

    /// Frees the spare capacity of the queue of woken slots.
    pub(super) fn trim(&self) {
        self.0.lock().slots.shrink_to_fit();
    }
}

/// The waker of a slot. It is made once, and serves all streams that use the slot.
pub(super) struct SlotWaker {
    signal: Arc<SlotSignal>,
    waker: Waker,
}

struct SlotSignal {
    woken: Arc<Woken>,
    slot: usize,
    /// Whether the slot already waits to be polled, so that further wake-ups do not queue it twice.
    is_queued: AtomicBool,
}

impl Wake for SlotSignal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::AcqRel) {
            self.woken.update_and_wake(|state| state.slots.push_back(self.slot));
        }
    }
}

impl SlotWaker {
    pub(super) fn new(woken: &Arc<Woken>, slot: usize) -> SlotWaker {
        let signal =
            Arc::new(SlotSignal { woken: Arc::clone(woken), slot, is_queued: AtomicBool::new(false) });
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
