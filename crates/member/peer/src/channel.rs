//! A bounded queue of messages to one peer. Any thread adds to it. One consumer, a stream or the pipeline,
//! *attaches* to the queue and drains it on the thread "peers".

use std::collections::VecDeque;
use std::task::{Context, Waker};

use parking_lot::Mutex;
use raft::{Body, Entry, Message};

/// The limits of a queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bound {
    pub(crate) messages: usize,
    pub(crate) bytes: usize,
}

impl Bound {
    /// The limits of a stream's queue: 4096 messages as in etcd, and `bytes`. Most of those bytes need no
    /// memory of their own, because messages share their entries with raft's log.
    pub(crate) fn of_stream(bytes: usize) -> Bound {
        Bound { messages: 4096, bytes }
    }

    /// The limits of the pipeline, which is used while there is no stream.
    pub(crate) fn of_pipeline(bytes: usize) -> Bound {
        Bound { messages: 64, bytes: bytes / 2 }
    }
}

/// The size of a message in memory.
fn memory_size(message: &Message) -> usize {
    const FIXED_SIZE: usize = size_of::<Message>();
    match &message.body {
        Body::Append { entries, .. } | Body::Propose { entries } => {
            FIXED_SIZE + entries.iter().map(Entry::size).sum::<usize>()
        }
        Body::Snapshot(snapshot) => FIXED_SIZE + snapshot.data.len(),
        Body::Heartbeat { context, .. }
        | Body::HeartbeatResponse { context }
        | Body::ReadIndex { context }
        | Body::ReadIndexResponse { context, .. } => FIXED_SIZE + context.len(),
        _ => FIXED_SIZE,
    }
}

/// The result of adding a message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Push {
    /// The message is in the queue.
    Taken,
    /// The queue is full, and the message is lost.
    Full,
    /// Nothing is attached to the queue; the message is returned.
    Detached(Message),
}

/// The result of taking messages.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Take {
    /// Messages were taken out.
    Some,
    /// The queue is empty. The waker is called when messages are flushed.
    Nothing,
    /// This attachment has ended: another one has replaced it, or the queue is closed.
    Over,
}

pub(crate) struct Channel {
    bound: Bound,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Message>,
    bytes: usize,
    /// The number of the last attachment, which is the only valid one.
    generation: u64,
    attached: bool,
    closed: bool,
    /// Wakes the attached consumer while it waits for messages.
    waker: Option<Waker>,
}

impl Channel {
    pub(crate) fn new(bound: Bound) -> Channel {
        Channel { bound, state: Mutex::default() }
    }

    /// Adds a message if something is attached.
    pub(crate) fn push(&self, message: Message) -> Push {
        let mut state = self.state.lock();
        if !state.attached {
            return Push::Detached(message);
        }
        let memory_size = memory_size(&message);
        // A message always fits into an empty queue, or the largest could never be sent.
        let is_full =
            state.queue.len() >= self.bound.messages || state.bytes + memory_size > self.bound.bytes;
        if is_full && !state.queue.is_empty() {
            return Push::Full;
        }
        state.bytes += memory_size;
        state.queue.push_back(message);
        Push::Taken
    }

    /// Attaches a consumer in place of any other, and returns its generation for [`Channel::take`]. Returns
    /// `None` once the queue is closed.
    pub(crate) fn attach(&self) -> Option<u64> {
        let mut state = self.state.lock();
        if state.closed {
            return None;
        }
        state.attached = true;
        state.generation += 1;
        // The attachment before this one must see that it has ended.
        if let Some(waker) = state.waker.take() {
            waker.wake();
        }
        Some(state.generation)
    }

    /// Detaches a consumer. If it was the attached one, this drops the queued messages and returns true.
    pub(crate) fn detach(&self, generation: u64) -> bool {
        let mut state = self.state.lock();
        if !state.attached || state.generation != generation {
            return false;
        }
        state.attached = false;
        state.waker = None;
        state.queue.clear();
        state.bytes = 0;
        true
    }

    /// Ends the attachment, and allows no other.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        state.attached = false;
        state.queue.clear();
        state.bytes = 0;
        if let Some(waker) = state.waker.take() {
            waker.wake();
        }
    }

    pub(crate) fn is_attached(&self) -> bool {
        self.state.lock().attached
    }

    /// Moves messages to `into` until their size reaches `bytes`, or the queue is empty.
    pub(crate) fn take(
        &self,
        generation: u64,
        bytes: usize,
        into: &mut VecDeque<Message>,
        context: &mut Context<'_>,
    ) -> Take {
        let mut state = self.state.lock();
        if !state.attached || state.generation != generation {
            return Take::Over;
        }
        if state.queue.is_empty() {
            match &mut state.waker {
                Some(waker) => waker.clone_from(context.waker()),
                none => *none = Some(context.waker().clone()),
            }
            return Take::Nothing;
        }
        // If everything fits, swapping the two queues avoids moving each message.
        if state.bytes <= bytes && into.is_empty() {
            std::mem::swap(&mut state.queue, into);
            state.bytes = 0;
            return Take::Some;
        }
        let mut taken = 0;
        while taken < bytes
            && let Some(message) = state.queue.pop_front()
        {
            taken += memory_size(&message);
            into.push_back(message);
        }
        assert!(taken <= state.bytes, "{taken} bytes taken from a queue of {}", state.bytes);
        state.bytes -= taken;
        Take::Some
    }

    /// Wakes the consumer, so that the thread "peers" sends the queued messages.
    pub(crate) fn flush(&self) {
        let mut state = self.state.lock();
        if !state.queue.is_empty()
            && let Some(waker) = state.waker.take()
        {
            waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::Arc;

    use raft::{Body, Entry, EntryKind, Index, NodeId, Term};

    use super::*;

    const SMALL: Bound = Bound { messages: 3, bytes: 10_000 };

    fn message(bytes: usize) -> Message {
        let data = Arc::from(vec![0; bytes]);
        let entry = Entry { term: Term(1), index: Index(1), kind: EntryKind::Normal, data };
        let body = Body::Propose { entries: vec![entry] };
        Message { to: NodeId(1), from: NodeId(2), term: Term(0), body }
    }

    fn take(channel: &Channel, generation: u64, bytes: usize) -> (Take, usize) {
        let mut out = VecDeque::new();
        let context = &mut Context::from_waker(Waker::noop());
        (channel.take(generation, bytes, &mut out, context), out.len())
    }

    #[test]
    fn a_queue_is_bounded_in_messages_and_bytes() {
        let channel = Channel::new(SMALL);
        assert!(matches!(channel.push(message(1)), Push::Detached(_)));
        let generation = channel.attach().unwrap();
        for _ in 0..3 {
            assert_eq!(channel.push(message(1)), Push::Taken);
        }
        assert_eq!(channel.push(message(1)), Push::Full, "too many");
        assert_eq!(take(&channel, generation, usize::MAX), (Take::Some, 3));
        assert_eq!(channel.push(message(9_000)), Push::Taken);
        assert_eq!(channel.push(message(1_000)), Push::Full, "too large");
        assert_eq!(take(&channel, generation, 1), (Take::Some, 1), "one at least");
        assert_eq!(take(&channel, generation, 1), (Take::Nothing, 0));
        assert_eq!(channel.push(message(9_000)), Push::Taken, "what was taken counts no more");
    }

    #[test]
    fn only_the_last_attached_stream_gets_messages() {
        let channel = Channel::new(SMALL);
        let first = channel.attach().unwrap();
        assert_eq!(channel.push(message(1)), Push::Taken);
        let second = channel.attach().unwrap();
        assert_eq!(take(&channel, first, usize::MAX), (Take::Over, 0));
        assert!(!channel.detach(first), "it is over anyway");
        assert_eq!(take(&channel, second, usize::MAX), (Take::Some, 1), "nothing is lost");
        assert!(channel.detach(second));
        assert!(!channel.is_attached());
        channel.close();
        assert_eq!(channel.attach(), None);
    }
}
