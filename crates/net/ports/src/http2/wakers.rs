//! Wakes single streams of a connection, whose task polls only those.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};

use parking_lot::Mutex;

/// The slot of a stream, and the number of its request on the connection. Slots are reused.
pub(super) type StreamKey = (usize, u64);

thread_local! {
    /// The connection and the stream that this thread is polling.
    static CONNECTION: RefCell<Option<Arc<Woken>>> = const { RefCell::new(None) };
    static STREAM: Cell<StreamKey> = const { Cell::new((0, 0)) };
}

/// What has happened to the streams of a connection since its task last ran.
#[derive(Default)]
pub(super) struct Woken(Mutex<Lists>);

#[derive(Default)]
struct Lists {
    slots: VecDeque<usize>,
    aborted: Vec<StreamKey>,
    /// Set while the task sleeps.
    task: Option<Waker>,
}

impl Woken {
    fn post(&self, change: impl FnOnce(&mut Lists)) {
        let mut lists = self.0.lock();
        change(&mut lists);
        let task = lists.task.take();
        drop(lists);
        task.into_iter().for_each(Waker::wake);
    }

    /// Moves the woken slots to the end of `ready`, and returns the streams that were aborted.
    pub(super) fn take(&self, ready: &mut VecDeque<usize>) -> Vec<StreamKey> {
        let mut lists = self.0.lock();
        lists.task = None;
        ready.append(&mut lists.slots);
        std::mem::take(&mut lists.aborted)
    }

    /// Wakes `task` when something happens. False if something has happened already.
    pub(super) fn sleep(&self, task: &Waker) -> bool {
        let mut lists = self.0.lock();
        lists.task = (lists.slots.is_empty() && lists.aborted.is_empty()).then(|| task.clone());
        lists.task.is_some()
    }

    pub(super) fn trim(&self) {
        self.0.lock().slots.shrink_to_fit();
    }

    /// Makes this the connection of [`current_stream`], until the result is dropped.
    pub(super) fn enter(self: &Arc<Self>) -> Entered {
        CONNECTION.set(Some(Arc::clone(self)));
        Entered
    }
}

pub(super) struct Entered;

impl Drop for Entered {
    fn drop(&mut self) {
        CONNECTION.set(None);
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

    /// The waker for polling request `number`, which becomes the [`current_stream`].
    pub(super) fn enter(&self, number: u64) -> &Waker {
        STREAM.set((self.signal.slot, number));
        &self.waker
    }
}

/// Ends an HTTP/2 stream from outside. A body is not polled while its client does not read, so it cannot end itself then.
pub struct StreamHandle(Arc<Woken>, StreamKey);

impl StreamHandle {
    /// Resets the stream and drops its response, unless it has ended.
    pub fn abort(&self) {
        self.0.post(|lists| lists.aborted.push(self.1));
    }
}

/// The HTTP/2 stream that the caller serves. None over HTTP/1.1, and outside of a request.
pub fn current_stream() -> Option<StreamHandle> {
    CONNECTION.with_borrow(Option::clone).map(|woken| StreamHandle(woken, STREAM.get()))
}
