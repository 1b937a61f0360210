//! Checks at each tick whether this member can be reached by its peers, and whether it keeps up with its leader.

use crate::member::Member;

/// Election timeouts after which a member that waits for a disk counts as stalled. Requests time out at about this point.
const DISK_STALL: u64 = 5;

/// The same if no disk is known to be the cause. A very large request blocks all members alike, and their clients would
/// gain nothing by moving.
const OTHER_STALL: u64 = 30;

/// Election timeouts after which it is logged that no peer can connect. A slow name server delays them for less.
const UNREACHABLE_WARNING: u64 = 15;

/// The state of the checks, which the clock thread owns.
#[derive(Default)]
pub(crate) struct Fitness {
    unreachable_ticks: u64,
}

impl Fitness {
    pub(crate) fn tick(&mut self, member: &Member) {
        self.check_reachability(member);
        check_stall(member);
    }

    /// A member with a stale peer URL works through the connections that it opens itself. But followers could not forward
    /// lease renewals to it, so it must not lead.
    fn check_reachability(&mut self, member: &Member) {
        let limit = member.config().election_ticks();
        let before = self.unreachable_ticks;
        self.unreachable_ticks = if member.peers().is_unreachable() { before + 1 } else { 0 };
        let is_unreachable = self.unreachable_ticks >= limit;
        if is_unreachable != (before >= limit) {
            member.inbox().set_unreachable(is_unreachable);
        }
        if self.unreachable_ticks == UNREACHABLE_WARNING * limit {
            let urls = member.cluster().members.get(&member.id()).map(|own| own.peer_urls.join(","));
            tracing::warn!(
                "local-member-id" = format!("{:x}", member.id()),
                "peer-urls" = urls.unwrap_or_default(),
                "no other member can connect to this member, so it declines the leadership; if its address has changed, run \
                 `etcdctl member update`"
            );
        }
    }
}

fn check_stall(member: &Member) {
    let config = member.config();
    let wal_wait = member.stall().waits(member.now()).div_duration_f64(config.election_timeout) as u64;
    let apply_wait = member.raft().apply_stall() / config.election_ticks();
    let is_stalled =
        is_stalled(wal_wait, apply_wait, !member.backend().has_room()) && !member.raft().is_alone();
    if member.leadership().stalled.send_if_modified(|was| std::mem::replace(was, is_stalled) != is_stalled) {
        match is_stalled {
            true => tracing::error!(
                "the member cannot write or apply entries; it refuses requests that require a leader"
            ),
            false => tracing::info!("the member writes and applies entries again"),
        }
    }
}

/// The waits are in election timeouts. The write buffer is full if the store's disk does not keep up.
fn is_stalled(wal_wait: u64, apply_wait: u64, is_buffer_full: bool) -> bool {
    wal_wait >= DISK_STALL || apply_wait >= if is_buffer_full { DISK_STALL } else { OTHER_STALL }
}

impl Member {
    /// True while this member has long been unable to write or apply entries. It may know a leader, but its watches get no
    /// events, and its clients are better served by another member.
    pub fn is_stalled(&self) -> bool {
        *self.leadership().stalled.borrow()
    }

    /// Waits until [`Member::is_stalled`] returns `stalled`.
    pub async fn wait_for_stalled(&self, stalled: bool) {
        // The sender lives as long as `self`.
        let _ = self.leadership().stalled.subscribe().wait_for(|now| *now == stalled).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hanging_disk_is_a_stall_and_a_slow_disk_or_a_large_request_is_not() {
        assert!(is_stalled(5, 0, false), "the WAL's disk hangs");
        assert!(is_stalled(0, 5, true), "the store's disk hangs in a write");
        assert!(is_stalled(0, 30, false), "the store's disk hangs in a read");
        assert!(!is_stalled(4, 4, true));
        assert!(!is_stalled(0, 29, false));
    }
}
