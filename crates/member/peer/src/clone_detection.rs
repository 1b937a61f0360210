//! Tracks whether this process is the member that it claims to be, or runs on a copy of that member's data.
//!
//! The real member is the process at the member's peer URL. A peer that has a stream from there refuses any
//! other process. But once the real member stops, no peer can distinguish a copy from a member that has
//! moved, and entries that the copy acknowledged would be missing on the real member. So a process that was
//! refused sends nothing and opens no stream until a peer connects to it, which proves that it has the peer
//! URL. A restart forgets the refusal. Otherwise, if refused copies took the places of all members, each
//! would wait for ever for another one to connect.

use tokio::sync::watch;

/// What this process knows about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// No peer has connected to this process, and none has refused it.
    Unproven,
    /// A peer has refused this process, and none has connected to it.
    Copy,
    /// A peer has connected to this process. A later refusal comes from a peer that has not yet noticed that
    /// the previous process has exited.
    Original,
}

pub(crate) struct CloneDetector(watch::Sender<State>);

impl CloneDetector {
    pub(crate) fn new() -> CloneDetector {
        CloneDetector(watch::Sender::new(State::Unproven))
    }

    pub(crate) fn is_copy(&self) -> bool {
        *self.0.borrow() == State::Copy
    }

    /// Records that a peer has refused this process as a copy. Returns true if the process counts as a copy
    /// from now on, and did not before.
    pub(crate) fn refused(&self) -> bool {
        self.0.send_if_modified(|state| {
            let is_news = *state == State::Unproven;
            if is_news {
                *state = State::Copy;
            }
            is_news
        })
    }

    /// Records that a peer has connected. Returns true if this process counted as a copy until now.
    pub(crate) fn reached(&self) -> bool {
        self.0.send_replace(State::Original) == State::Copy
    }

    /// Waits while this process counts as a copy.
    pub(crate) async fn wait_while_copy(&self) {
        // The sender lives as long as `self`.
        let _ = self.0.subscribe().wait_for(|state| *state != State::Copy).await;
    }
}
