//! The handle of a client's watch stream. The watchers themselves are in the *hub* of a shard, which matches
//! events against all watchers of that shard.

use std::sync::Arc;
use std::task::{Context, Poll};

use auth::{Identity, Readable};
use watch::{Frame, Hub, StreamId};

use crate::member::Member;
use crate::shard::{Shard, SharedShard};

/// How many watchers of a closed stream are removed in one step.
const WATCHERS_PER_STEP: usize = 256;

/// A client's watch stream. It stays in the shard of the thread that opened it, and its watchers are removed
/// when it is dropped.
pub struct WatchStream {
    member: Arc<Member>,
    shard: SharedShard,
    id: StreamId,
}

impl WatchStream {
    /// Opens a stream without watchers.
    pub fn open(member: Arc<Member>) -> Self {
        let shard = Shard::current(Arc::clone);
        let id = shard.lock().hub(Hub::open_stream);
        Self { member, shard, id }
    }

    /// The shard and the ID of this stream, by which another thread can look at its watchers.
    pub(crate) fn location(&self) -> (SharedShard, StreamId) {
        (Arc::clone(&self.shard), self.id)
    }

    /// Keeps other threads from changing the hub between several calls, until the result is dropped.
    pub fn lock(&self) -> impl Sized {
        self.shard.lock()
    }

    /// Assigns the stream's watchers to this user, and returns the keys that the user may read. A watcher is
    /// canceled when the user loses the permission for its keys.
    pub fn set_user(&self, identity: Identity) -> Readable {
        self.shard.lock().set_watching_user(self.id, identity)
    }

    /// Calls `f` with the hub of this stream's shard, the ID of this stream and the store's current revision.
    pub fn with<T>(&self, f: impl FnOnce(&mut Hub, StreamId, i64) -> T) -> T {
        self.shard.lock().hub(|hub| f(hub, self.id, self.member.store().current_revision()))
    }

    /// True if so many responses are queued that no further request should be read.
    pub fn is_backed_up(&self) -> bool {
        self.shard.lock().hub(|hub| hub.is_backed_up(self.id))
    }

    /// True if responses are queued, or watchers have history left to read.
    pub fn has_more(&self) -> bool {
        self.shard.lock().hub(|hub| hub.has_more(self.id))
    }

    /// The next frame to send, which is one encoded `WatchResponse`. Returns `None` once the member stops, or
    /// refuses requests for keys.
    pub fn poll_next(&self, context: &mut Context<'_>) -> Poll<Option<Frame>> {
        self.shard.lock().poll_stream(self.id, context)
    }
}

impl Drop for WatchStream {
    /// A stream with many watchers is closed in steps, between which the other connections of the thread are
    /// served.
    fn drop(&mut self) {
        let closing = Closing { shard: Arc::clone(&self.shard), id: self.id };
        if closing.step()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(async move {
                while closing.step() {
                    tokio::task::yield_now().await;
                }
            });
        }
    }
}

/// A stream whose watchers are being removed. Dropping it closes the stream in the hub.
struct Closing {
    shard: SharedShard,
    id: StreamId,
}

impl Closing {
    /// Removes some watchers. True if more are left.
    fn step(&self) -> bool {
        self.shard.lock().hub(|hub| hub.remove_watchers(self.id, WATCHERS_PER_STEP))
    }
}

impl Drop for Closing {
    fn drop(&mut self) {
        self.shard.lock().close_stream(self.id);
    }
}
