//! Waits until the member is ready, stops, or is removed, and until its tasks look after something again.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::member::Member;

/// Sleeps until the next multiple of `interval` since the first call. So tasks that look after something every few seconds
/// wake an idle member together.
pub async fn next_look(interval: Duration) {
    static BEGAN: OnceLock<Instant> = OnceLock::new();
    let began = *BEGAN.get_or_init(Instant::now);
    let since = u64::try_from(began.elapsed().as_nanos()).unwrap_or(u64::MAX);
    let interval = u64::try_from(interval.as_nanos()).unwrap_or(u64::MAX).max(1);
    tokio::time::sleep(Duration::from_nanos(interval - since % interval)).await;
}

impl Member {
    /// Waits until the member begins to stop.
    pub async fn stopping(&self) {
        // The sender lives as long as `self`.
        let _ = self.phases.stopping.subscribe().wait_for(|stopping| *stopping).await;
    }

    pub(crate) fn is_stopping(&self) -> watch::Receiver<bool> {
        self.phases.stopping.subscribe()
    }

    /// Waits until clients may be served: there is a leader, and this member has all that an earlier process has
    /// acknowledged. Without a leader this ends after a while, for clients that need only this member's own data.
    pub async fn ready(&self) {
        // The sender lives as long as the member.
        let _ = self.phases.checked.subscribe().wait_for(|checked| *checked).await;
        let mut ready = self.phases.ready.subscribe();
        let known = tokio::time::timeout(self.config().ready_timeout, ready.wait_for(|ready| *ready)).await;
        if known.is_err() {
            tracing::warn!("timed out waiting for the ready notification");
        }
    }

    /// Waits until the member's name and URLs are published, without a time limit.
    pub async fn published(&self) {
        // The sender lives as long as the member.
        let _ = self.phases.ready.subscribe().wait_for(|ready| *ready).await;
    }

    /// The initial corruption check is done, or not necessary.
    pub(crate) fn set_checked(&self) {
        self.phases.checked.send_replace(true);
    }

    pub(crate) fn is_checked(&self) -> bool {
        *self.phases.checked.borrow()
    }

    pub(crate) fn set_ready(&self) {
        self.phases.ready.send_replace(true);
    }

    /// Waits until this member is removed from the cluster, and must stop.
    pub async fn removed(&self) {
        let _ = self.phases.removed.subscribe().wait_for(|removed| *removed).await;
    }

    /// This member has been removed from the cluster.
    pub(crate) fn is_removed(&self) {
        if !self.phases.removed.send_replace(true) && !self.awaits_repair() {
            tracing::error!(
                "local-member-id" = format!("{:x}", self.id()),
                error = "the member has been permanently removed from the cluster",
                "server error"
            );
            tracing::warn!("data-dir used by this member must be removed");
        }
    }

    pub(crate) fn begin_to_stop(&self) {
        self.phases.stopping.send_replace(true);
        for mailbox in self.engine().mailboxes() {
            mailbox.post_stop();
        }
    }
}
