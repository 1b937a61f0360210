//! Transfers of leadership, and errors of requests that a change of leader has delayed.

use std::time::Duration;

use engine::Error;
use raft::NodeId;

use crate::MembershipHost;

/// The interval at which a leader that is about to stop checks whether the next leader has been elected.
const HAND_OVER_POLL: Duration = Duration::from_millis(2);

/// Asks Raft to transfer the leadership. Raft gives up after an election timeout.
pub fn start_transfer(engine_host: &impl engine::Host, to: u64) {
    // The remaining times of the leases enter the log first, so that the next leader continues with them.
    engine::checkpoint_all_leases(engine_host);
    engine_host.engine().inbox().transfer(NodeId(to));
    // Lets Raft process what was just put into its inbox.
    engine::drive(engine_host);
}

/// The error of a request that was proposed at `since` and has no response in time.
pub fn explain_timeout(host: &impl MembershipHost, since: Duration) -> Error {
    let waited = host.now().saturating_sub(since);
    let connected = |id: u64| host.connected_for(id).is_some_and(|time| time > waited);
    // Whether the connection to the leader, or the leader's to a quorum, was missing at some time during the
    // request.
    let is_connection_lost = match host.raft().leader() {
        0 => false,
        leader if leader == host.id() => {
            let cluster = host.cluster();
            let reached = 1 + cluster.members.keys().filter(|id| **id != leader && connected(**id)).count();
            reached < raft::quorum::majority(cluster.members.len())
        }
        leader => !connected(leader),
    };
    let elected = *host.leadership().elected.lock();
    timeout_error(since, elected, host.settings().election_timeout, is_connection_lost)
}

/// Transfers the leadership before this member stops, so that the others need not wait for an election
/// timeout. It lasts one election timeout at most. A follower that stops declines the leadership from now on:
/// if it were elected, it would have no time to pass the leadership on, or to write a last backup.
pub async fn hand_over(host: &(impl MembershipHost + engine::Host)) {
    if host.raft().is_alone() {
        // This member will lead again, and continue with these lease times.
        engine::checkpoint_all_leases(host);
    } else if host.raft().is_leader() {
        transfer_to_successor(host).await;
    } else {
        // `leave` makes this follower decline the leadership.
        engine::Host::engine(host).inbox().leave();
        engine::drive(host);
    }
}

/// Transfers the leadership to the best connected voter, and waits for the election. *Successor* here means
/// the next leader, which Raft picks among the candidates in `host.successor`.
async fn transfer_to_successor(host: &impl MembershipHost) {
    let mut untried = connected_voters(host);
    let limit = host.settings().election_timeout;
    let Some(mut to) = host.successor(&untried) else {
        return tracing::warn!(
            "cannot transfer the leadership, because no suitable voting member is connected"
        );
    };
    let began = host.now();
    let mut requested_at = began;
    host.transfer_leader(to.0);
    while host.raft().is_leader() || host.raft().leader() == 0 {
        // A successor that is stopping too declines, and soon disconnects.
        let mut is_gone = host.raft().is_leader() && host.connected_for(to.0).is_none();
        // The next candidate is tried if this one has disconnected, or has not taken over within a fifth of
        // the limit.
        if is_gone || host.raft().is_leader() && host.now() - requested_at > limit / 5 {
            untried.retain(|id| *id != to && host.connected_for(id.0).is_some());
            if let Some(next) = host.successor(&untried) {
                (to, requested_at, is_gone) = (next, host.now(), false);
                host.transfer_leader(to.0);
            }
        }
        if is_gone || host.now() - began > limit {
            return tracing::warn!(
                "local-member-id" = format!("{:x}", host.id()),
                "transferee-member-id" = format!("{:x}", to.0),
                "leadership transfer failed"
            );
        }
        host.sleep(HAND_OVER_POLL).await;
    }
    tracing::info!(
        "local-member-id" = format!("{:x}", host.id()),
        "new-leader-member-id" = format!("{:x}", host.raft().leader()),
        took = ?(host.now() - began),
        "leadership transfer finished"
    );
}

/// The candidates for a transfer. Raft counts a member as active until an election timeout after its last
/// message, so on its own it could choose a member that has just stopped.
pub(crate) fn connected_voters(host: &impl MembershipHost) -> Vec<NodeId> {
    host.cluster().voters().into_iter().filter(|id| host.connected_for(*id).is_some()).map(NodeId).collect()
}

/// The error for a request that was proposed at `since` and has timed out. `elected` is when this member
/// became leader: if that was soon after `since`, the request may have been lost with the previous leader.
/// `is_connection_lost` is true if there is no connection to the leader or to a quorum.
fn timeout_error(
    since: Duration,
    elected: Option<Duration>,
    election_timeout: Duration,
    is_connection_lost: bool,
) -> Error {
    let has_leader_failed = elected.is_some_and(|elected| {
        let before = elected.checked_sub(2 * election_timeout);
        since < elected && before.is_none_or(|before| since > before)
    });
    match (has_leader_failed, is_connection_lost) {
        (true, _) => Error::TimeoutLeaderFail,
        (false, true) => Error::TimeoutConnectionLost,
        (false, false) => Error::Timeout,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_names_its_cause() {
        let timeout = Duration::from_secs(1);
        let elected = Duration::from_secs(9);
        let why = |before_election: u64, is_connection_lost| {
            let since = elected.checked_sub(Duration::from_millis(before_election)).expect("a time");
            timeout_error(since, Some(elected), timeout, is_connection_lost)
        };
        for is_connection_lost in [false, true] {
            assert_eq!(why(1, is_connection_lost), Error::TimeoutLeaderFail);
            assert_eq!(
                why(1_999, is_connection_lost),
                Error::TimeoutLeaderFail,
                "the leader before may have had it"
            );
        }
        // The election was long before the request, or after it.
        for before in [0, 2_001] {
            assert_eq!(why(before, true), Error::TimeoutConnectionLost);
            assert_eq!(why(before, false), Error::Timeout);
        }
        assert_eq!(timeout_error(elected, None, timeout, false), Error::Timeout);
    }
}
