//! Elections, transfers of leadership, and what only the leader can answer.
//!
//! A follower that hears no leader for an election timeout first asks for pre-votes, which change no term. Members that hear a
//! leader refuse them, so a member that was cut off does not disturb the others. With a majority it raises its term, votes for
//! itself, and asks for votes once that is synced. The winner appends an empty entry; when that is committed, so is everything
//! before it, reads begin, and lease clocks start.
//!
//! A leader that does not hear from a majority within an election timeout steps down (CheckQuorum). One that is shut down, is
//! removed, or whose disk does not answer for an election timeout transfers its leadership first ([`transfer`]): it brings its
//! successor up to date and tells it to campaign at once. So does a leader that cannot apply entries, or to which no other
//! member can connect ([`fitness`]).
//!
//! When a leader's process dies, its kernel closes the connections. The peers' thread sees that within milliseconds and tells
//! raft. Followers then campaign without waiting for an election timeout, [`preferred`] leaders first, then by id, two ticks apart, so
//! that votes do not split. This hint decides when a member campaigns, never which one wins.

pub(crate) mod fitness;
pub(crate) mod forward;
pub(crate) mod lost_entries;
pub(crate) mod preferred;
pub(crate) mod transfer;
mod voting;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use engine::Leadership as Leader;
use parking_lot::Mutex;
use raft::{Body, Message, NodeId};
use tokio::sync::watch;

/// Times of leaders and heartbeats.
pub(crate) struct Leadership {
    pub(crate) leader: watch::Sender<u64>,
    /// The last time that this member became leader.
    pub(crate) elected: Mutex<Option<Instant>>,
    /// The times of the last heartbeats, by receiver.
    heartbeats: Mutex<BTreeMap<NodeId, Instant>>,
    /// See [`crate::Member::is_stalled`].
    stalled: watch::Sender<bool>,
    /// The reason why this member cannot recover its lost entries.
    recovery_failure: watch::Sender<Option<String>>,
}

impl Default for Leadership {
    fn default() -> Self {
        Self {
            leader: watch::Sender::new(0),
            elected: Mutex::default(),
            heartbeats: Mutex::default(),
            stalled: watch::Sender::new(false),
            recovery_failure: watch::Sender::new(None),
        }
    }
}

impl Leadership {
    /// Notes another term, leader or role.
    pub(crate) fn follow(&self, before: Leader, now: Leader) {
        if now.leads && (!before.leads || before.term != now.term) {
            *self.elected.lock() = Some(Instant::now());
        }
        if !now.leads {
            self.heartbeats.lock().clear();
        }
        self.leader.send_replace(now.leader);
    }

    /// Counts heartbeats that leave late. They are due every `interval`, and late after two.
    pub(crate) fn late_heartbeats(&self, messages: &[Message], interval: Duration) -> u64 {
        let is_heartbeat = |message: &&Message| matches!(message.body, Body::Heartbeat { .. });
        let mut heartbeats = messages.iter().filter(is_heartbeat).peekable();
        if heartbeats.peek().is_none() {
            return 0;
        }
        let now = Instant::now();
        let limit = interval.saturating_mul(2);
        let mut failures = 0;
        let mut sent = self.heartbeats.lock();
        for heartbeat in heartbeats {
            let before = sent.insert(heartbeat.to, now);
            let late = before.map_or(Duration::ZERO, |before| now.duration_since(before));
            if late > limit {
                failures += 1;
                tracing::warn!(
                    "to" = format!("{:x}", heartbeat.to.0),
                    "heartbeat-interval" = ?interval,
                    "exceeded-duration" = ?(late - limit),
                    "leader failed to send out heartbeat on time; took too long, leader is overloaded likely \
                     from slow disk"
                );
            }
        }
        failures
    }
}
