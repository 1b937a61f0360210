//! At each tick, measures for how long this member has been blocked by its disks, its runtimes or the
//! network. `engine` derives the consequences, such as declining the leadership, and this module logs and
//! publishes them.

use engine::{Stall, Waits};

use crate::MembershipHost;
use crate::waits::{self, Work};

/// The number of election timeouts after which a warning is logged that no peer can connect. It is longer
/// than the delay that a slow name server causes, so that such a delay logs no warning.
const UNREACHABLE_WARNING: u64 = 15;

/// The state of the checks, which the clock thread owns.
#[derive(Default)]
pub(crate) struct Fitness {
    unreachable_ticks: u64,
    commit: CommitWait,
    /// Whether the database hung at the last tick, so that only the start of a hang is logged.
    database_hangs: bool,
}

/// The database commit that is in progress, and the number of ticks that it has lasted.
#[derive(Default)]
struct CommitWait {
    commit: Option<u64>,
    ticks: u64,
}

impl CommitWait {
    /// Returns the ticks for which a commit has been in progress. `commit` identifies the running commit, if
    /// there is one.
    fn tick(&mut self, commit: Option<u64>) -> u64 {
        let is_same = std::mem::replace(&mut self.commit, commit) == commit && commit.is_some();
        self.ticks = if is_same { self.ticks + 1 } else { 0 };
        self.ticks
    }
}

impl Fitness {
    /// Runs the checks. `shard` is the number of ticks for which a thread that serves clients has been
    /// blocked.
    pub(crate) fn tick(&mut self, host: &impl MembershipHost, shard: u64) {
        let backend = host.engine().backend();
        host.engine().set_waits(Waits {
            shard,
            database: self.commit.tick(backend.commit_in_progress()),
            unreachable: self.check_reachability(host),
            is_buffer_full: !backend.has_room(),
            differs_from_majority: host.phases().comparisons.is_diverged(),
            ..Waits::default()
        });
        // `refuses` is true if the member must refuse requests that require a leader.
        let Stall { wal_hangs, database_hangs, refuses, .. } = stall(host);
        host.leadership().wal_wait.report(host.now(), wal_hangs);
        if !std::mem::replace(&mut self.database_hangs, database_hangs) && database_hangs {
            tracing::error!(
                "the disk of the database does not respond; the member declines the leadership until the \
                 disk responds again"
            );
        }
        if host.leadership().stalled.send_if_modified(|was| std::mem::replace(was, refuses) != refuses) {
            match refuses {
                true => tracing::error!(
                    "the member cannot write or apply entries; it refuses requests that require a leader"
                ),
                false => tracing::info!("the member writes and applies entries again"),
            }
        }
        let cause = refuses.then_some("it cannot write or apply entries, or read its database");
        let cause = database_hangs.then_some("the disk of the database does not respond").or(cause);
        waits::report(host, Work::Apply, cause.as_ref().map(|cause| cause as _));
    }

    /// Returns the number of ticks for which no peer could connect to this member. A member with a stale peer
    /// URL works through the connections that it opens itself. But followers could not forward lease renewals
    /// to it, so it must not lead.
    fn check_reachability(&mut self, host: &impl MembershipHost) -> u64 {
        let election_ticks = host.settings().election_ticks();
        let before = self.unreachable_ticks;
        self.unreachable_ticks = if host.is_unreachable() { before + 1 } else { 0 };
        if self.unreachable_ticks == UNREACHABLE_WARNING * election_ticks {
            let urls = host.cluster().members.get(&host.id()).map(|own| own.peer_urls.join(","));
            tracing::warn!(
                "local-member-id" = format!("{:x}", host.id()),
                "peer-urls" = urls.unwrap_or_default(),
                "no other member can connect to this member, so it declines the leadership; if its address has changed, run \
                 `cairn member update`"
            );
        }
        self.unreachable_ticks
    }
}

/// The consequences of the times for which this member has been blocked. The wait for the WAL is measured
/// now, and the others at the last tick.
pub fn stall(host: &impl MembershipHost) -> Stall {
    let settings = host.settings();
    let timeouts = host.leadership().wal_wait.waits(host.now()).div_duration_f64(settings.election_timeout);
    let wal = (timeouts * settings.election_ticks() as f64) as u64;
    // The engine compares each wait, in ticks, with its limits. `raft().waits()` has the waits as last
    // recorded.
    host.engine().consequences(Waits { wal, ..host.raft().waits() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_long_commit_is_a_wait_and_a_series_of_short_ones_is_not() {
        let mut wait = CommitWait::default();
        let commits = [None, None, Some(1), Some(3), Some(5), Some(5), Some(5), None];
        assert_eq!(commits.map(|commit| wait.tick(commit)), [0, 0, 0, 0, 0, 1, 2, 0]);
    }
}
