//! A watch stream of a simulated member, as the request path sees it.

use std::task::{Context, Poll};

use auth::{Identity, Readable};
use service::watches::HubStream;
use watch::{DeferredStep, Frame, HistoryError, Hub, StreamId};

use super::member::ShardThread;
use super::sim_thread::Thread;

/// A stream in the hub of a shard. It stays open when this is dropped.
pub(crate) struct Stream<'a> {
    pub(crate) thread: &'a Thread<'a>,
    pub(crate) shard: &'a ShardThread,
    pub(crate) id: StreamId,
}

impl<'a> Stream<'a> {
    pub(crate) fn open(thread: &'a Thread<'a>, shard: &'a ShardThread) -> Stream<'a> {
        Stream { thread, shard, id: shard.shard.hub(thread, Hub::open_stream) }
    }

    /// The step through history that has missed the caches, if the stream would read history next.
    pub(crate) fn take_deferred_step(&self) -> Option<DeferredStep> {
        self.with(|hub, id, _| hub.is_catch_up_due(id).then(|| hub.take_deferred_step(id)))?
    }

    /// Reads such a step with waiting, as a transport does on another thread.
    pub(crate) fn repeat(&self, step: &DeferredStep) -> Result<(), HistoryError> {
        let store = &self.thread.member.shared().store;
        let memory = self.thread.env(|env| env.random.below(8_000));
        let chunk = match step.read_short(store, memory)? {
            None => step.read(store)?,
            chunk => chunk,
        };
        if let Some(chunk) = chunk {
            self.with(|hub, id, _| hub.supply(id, step, &chunk));
        }
        Ok(())
    }

    pub(crate) fn close(&self) {
        self.shard.watch_rights.borrow_mut().remove(self.id);
        self.shard.shard.close_stream(self.thread, self.id);
    }
}

impl HubStream for Stream<'_> {
    fn set_user(&self, identity: Identity) -> Readable {
        self.shard.watch_rights.borrow_mut().set_user(&self.thread.member.shared().auth, self.id, identity)
    }

    fn with<T>(&self, f: impl FnOnce(&mut Hub, StreamId, i64) -> T) -> T {
        let revision = self.thread.member.shared().store.current_revision();
        self.shard.shard.hub(self.thread, |hub| f(hub, self.id, revision))
    }

    fn poll_next(&self, context: &mut Context<'_>) -> Poll<Option<Frame>> {
        let auth = &self.thread.member.shared().auth;
        let mut rights = self.shard.watch_rights.borrow_mut();
        let may_send = rights.is_settled(auth)
            || self.with(|hub, id, revision| rights.may_send(auth, hub, id, revision, context.waker()));
        if may_send { self.shard.shard.poll_stream(self.thread, self.id, context) } else { Poll::Pending }
    }
}
