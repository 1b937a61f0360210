//! The phases of a member from its start to its end.

use tokio::sync::watch;

/// The phases that a member has reached, and the work that it is retrying.
#[derive(Default)]
pub struct Phases {
    /// No competing cluster was found: neither another cluster on the same machines, nor one that has
    /// replaced this cluster.
    pub identified: Latch,
    /// The initial corruption check has passed, or is not necessary.
    pub checked: Latch,
    /// The member's name and URLs are published.
    pub published: Latch,
    /// The member has begun to stop.
    pub stopping: Latch,
    /// The member was removed from the cluster, and must stop.
    pub removed: Latch,
    /// The work that keeps failing, for `cairn status`.
    pub(crate) waits: crate::waits::Waits,
    /// The result of comparing this member's data with the other members'.
    pub(crate) comparisons: crate::corruption::consistency_status::Comparisons,
}

/// A flag that is set once and never cleared.
#[derive(Default)]
pub struct Latch(watch::Sender<bool>);

impl Latch {
    /// Sets the flag. Returns true if it was not set before.
    pub fn set(&self) -> bool {
        !self.0.send_replace(true)
    }

    /// Whether the flag is set.
    pub fn is_set(&self) -> bool {
        *self.0.borrow()
    }

    /// Waits until the flag is set.
    pub async fn wait(&self) {
        // The sender lives as long as `self`.
        let _ = self.0.subscribe().wait_for(|is_set| *is_set).await;
    }
}
