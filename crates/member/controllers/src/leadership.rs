//! Elections, and transfers of leadership.
//!
//! A follower that receives nothing from a leader for an election timeout first requests pre-votes, which
//! change no term. Members that have a leader refuse them, so a member that was cut off does not disturb the
//! others. With a majority of pre-votes, the follower raises its term, votes for itself, and requests votes
//! once that is synced. The winner appends an empty entry. When that entry is committed, all earlier entries
//! are committed too. The leader then serves reads, and starts the clocks of the leases.
//!
//! A leader that receives no responses from a majority within an election timeout steps down (CheckQuorum). A
//! leader that is shut down, is removed, or whose disk does not respond for an election timeout transfers its
//! leadership first ([`hand_over`]): it brings the chosen next leader up to date and makes it campaign at
//! once. A leader also transfers its leadership if it cannot apply entries, or if no other member can connect
//! to it (`fitness`). It does the same if another member reaches more voters, if another member reaches a
//! quorum much faster, or if the leader lacks the encryption key of the backups (`placement`). One ranking
//! chooses the next leader in all these cases.
//!
//! When a leader's process dies, its kernel closes the connections. The peer thread sees that within
//! milliseconds and notifies Raft. Followers then campaign without waiting for an election timeout, one after
//! the other and two ticks apart, so that votes do not split. Members that are preferred as leaders
//! (`preferred`) go first, and the others follow in the order of their IDs. The closed connections only
//! decide when a member campaigns. Raft's usual rules decide which member wins.

mod fitness;
pub mod lost_entries;
pub(crate) mod placement;
mod preferred;
pub(crate) mod ranking;
mod stall;
mod ticks;
mod transfer;

use std::collections::BTreeMap;
use std::time::Duration;

use engine::Leadership;
use parking_lot::Mutex;
use raft::{Body, Message, NodeId};
use tokio::sync::watch;

pub use self::fitness::stall;
use self::lost_entries::RecoveryFailure;
pub use self::placement::Placement;
pub use self::stall::WalWait;
pub use self::ticks::Ticker;
pub(crate) use self::transfer::connected_voters;
pub use self::transfer::{explain_timeout, hand_over, start_transfer};

/// What a member knows about leaders, and about its own fitness to lead. No other lock is taken under its
/// locks.
#[derive(Default)]
pub struct LeaderState {
    /// The leader's ID, or 0.
    leader: watch::Sender<u64>,
    /// The last time that this member lost a leader. Before its first leader, that is the start of the
    /// process.
    lost: Mutex<Duration>,
    /// The last time that this member became leader.
    elected: Mutex<Option<Duration>>,
    /// When this member, as the leader, last sent a heartbeat to each follower.
    heartbeats: Mutex<BTreeMap<NodeId, Duration>>,
    /// See [`LeaderState::is_stalled`].
    stalled: watch::Sender<bool>,
    /// Set if this member has lost acknowledged entries, and cannot get them again from the leader.
    recovery_failure: watch::Sender<Option<RecoveryFailure>>,
    /// For how long the WAL has waited for its disk.
    pub wal_wait: WalWait,
    /// The inputs for the decision whether another member should lead.
    pub placement: Placement,
}

// Each sender lives as long as `self`, so a wait ends only by its condition.
impl LeaderState {
    /// Records a change of the term, the leader or this member's role.
    pub fn follow(&self, before: Leadership, after: Leadership, now: Duration) {
        if after.leads && (!before.leads || before.term != after.term) {
            *self.elected.lock() = Some(now);
        }
        if !after.leads {
            self.heartbeats.lock().clear();
        }
        if before.leader != 0 && after.leader == 0 {
            *self.lost.lock() = now;
        }
        self.leader.send_replace(after.leader);
    }

    /// The time since which this member knows no leader. None while it knows one.
    pub fn leaderless_since(&self) -> Option<Duration> {
        let is_leaderless = *self.leader.borrow() == 0;
        is_leaderless.then(|| *self.lost.lock())
    }

    pub(crate) fn watch_leader(&self) -> watch::Receiver<u64> {
        self.leader.subscribe()
    }

    /// Waits until there is a leader.
    pub async fn wait_for_leader(&self) {
        let _ = self.leader.subscribe().wait_for(|leader| *leader != 0).await;
    }

    /// Completes once a leader is known that differs from the leader at the time of this call.
    pub fn next_leader(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut leader = self.leader.subscribe();
        let known = *leader.borrow();
        async move { _ = leader.wait_for(|leader| ![0, known].contains(leader)).await }
    }

    /// Waits until there is no leader.
    pub async fn wait_for_no_leader(&self) {
        let _ = self.leader.subscribe().wait_for(|leader| *leader == 0).await;
    }

    /// True while this member has long been unable to write or apply entries. It may know a leader, but its
    /// watches get no events, and its clients are better served by another member.
    pub fn is_stalled(&self) -> bool {
        *self.stalled.borrow()
    }

    /// Sets [`LeaderState::is_stalled`], for a replica, which has no [`Ticker`].
    pub fn set_stalled(&self, is_stalled: bool) {
        self.stalled.send_if_modified(|was| std::mem::replace(was, is_stalled) != is_stalled);
    }

    /// Waits until [`LeaderState::is_stalled`] returns `stalled`.
    pub async fn wait_for_stalled(&self, stalled: bool) {
        let _ = self.stalled.subscribe().wait_for(|now| *now == stalled).await;
    }

    /// Waits until the recovery of lost entries fails.
    pub(crate) async fn recovery_failure(&self) -> RecoveryFailure {
        let mut failure = self.recovery_failure.subscribe();
        let failure = failure.wait_for(Option::is_some).await.ok().and_then(|failure| failure.clone());
        failure.expect("the wait ends only by its condition")
    }

    /// Records the heartbeats among `messages`, and returns how many of them are late. A heartbeat is late if
    /// more than twice `interval` has passed since the previous one to the same follower.
    pub fn late_heartbeats(
        &self,
        messages: &[Message],
        interval: Duration,
        now: impl FnOnce() -> Duration,
    ) -> u64 {
        let is_heartbeat = |message: &&Message| matches!(message.body, Body::Heartbeat { .. });
        let mut heartbeats = messages.iter().filter(is_heartbeat).peekable();
        if heartbeats.peek().is_none() {
            return 0;
        }
        let now = now();
        let limit = interval.saturating_mul(2);
        let mut failures = 0;
        let mut sent = self.heartbeats.lock();
        for heartbeat in heartbeats {
            let before = sent.insert(heartbeat.to, now);
            let elapsed = before.map_or(Duration::ZERO, |before| now.saturating_sub(before));
            if elapsed > limit {
                failures += 1;
                tracing::warn!(
                    "to" = format!("{:x}", heartbeat.to.0),
                    "heartbeat-interval" = ?interval,
                    "exceeded-duration" = ?(elapsed - limit),
                    "leader failed to send out heartbeat on time; took too long, leader is overloaded likely \
                     from slow disk"
                );
            }
        }
        failures
    }
}
