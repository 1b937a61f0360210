//! A watch stream of the calling runtime thread.

use std::sync::Arc;
use std::task::{Context, Poll};

use auth::{Identity, Readable};
use watch::{Frame, Hub, StreamId};

use crate::member::Member;
use crate::shard::Shard;

/// The watchers of a closed stream that are removed at a time.
const WATCHERS_PER_STEP: usize = 256;

/// A client's watch stream. It stays on the runtime thread that opened it, and its watchers are removed when it is
/// dropped.
pub struct WatchStream {
    member: Arc<Member>,
    id: StreamId,
}

impl WatchStream {
    /// Opens a stream without watchers.
    pub fn open(member: Arc<Member>) -> Self {
        Self { id: Shard::with(|shard| shard.hub(Hub::open_stream)), member }
    }

    /// Makes this user the one whose watchers the stream has, and returns the keys that the user may read. Watchers end
    /// when it no longer covers their keys.
    pub fn set_user(&self, identity: Identity) -> Readable {
        Shard::with(|shard| shard.set_watching_user(self.id, identity))
    }

    /// Calls `f` with the watchers of this thread, the id of this stream and the store's current revision.
    pub fn with<T>(&self, f: impl FnOnce(&mut Hub, StreamId, i64) -> T) -> T {
        Shard::with(|shard| shard.hub(|hub| f(hub, self.id, self.member.store().current_revision())))
    }

    /// True if so many answers wait that no further request should be read.
    pub fn is_backed_up(&self) -> bool {
        Shard::with(|shard| shard.hub(|hub| hub.is_backed_up(self.id)))
    }

    /// True if frames are queued, or watchers have history left to read.
    pub fn has_more(&self) -> bool {
        Shard::with(|shard| shard.hub(|hub| hub.has_more(self.id)))
    }

    /// The next frame to send; `None` once the member stops.
    pub fn poll_next(&self, context: &mut Context<'_>) -> Poll<Option<Frame>> {
        Shard::with(|shard| shard.poll_stream(self.id, context))
    }
}

impl Drop for WatchStream {
    /// A stream with many watchers is closed in steps, between which the other connections of the thread are served.
    fn drop(&mut self) {
        let closing = Closing(self.id);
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

/// A stream that is closed when this is dropped.
struct Closing(StreamId);

impl Closing {
    /// Removes some watchers. True if more are left.
    fn step(&self) -> bool {
        Shard::with(|shard| shard.hub(|hub| hub.remove_watchers(self.0, WATCHERS_PER_STEP)))
    }
}

impl Drop for Closing {
    fn drop(&mut self) {
        Shard::with(|shard| shard.close_stream(self.0));
    }
}
