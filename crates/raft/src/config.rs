//! Timers, limits and options of a member.

use crate::types::NodeId;
use std::hash::{BuildHasher as _, RandomState};

/// The settings of one member. [`Config::new`] gives etcd's defaults.
#[derive(Clone, Debug)]
pub struct Config {
    /// This member.
    pub id: NodeId,
    /// The election timeout. A follower without contact to a leader campaigns after a random time between
    /// this many ticks and twice as many.
    pub election_ticks: u64,
    /// The ticks between two heartbeats of a leader.
    pub heartbeat_ticks: u64,
    /// PreVote: a candidate asks whether it could win before it raises the term, so that a member that was
    /// cut off does not depose the leader when it returns (thesis §9.6).
    pub pre_vote: bool,
    /// CheckQuorum: a leader without responses from a quorum for an election timeout steps down, and a member
    /// that has heard from a leader within the last election timeout refuses to vote (thesis §6.2, §4.2.3).
    pub check_quorum: bool,
    /// If set, a member without any entry is sent a snapshot, even if the leader has the whole log. Such a
    /// member is joining an existing cluster, since initial members begin with the first entries. The old
    /// entries may have a format that the joining member cannot apply.
    pub snapshot_for_joiners: bool,
    /// If set, every member is given the cluster's initial configuration in [`crate::Restored`], at index 0,
    /// and no log entry contains that configuration. For tests and simulations. If not set, a start with
    /// voters at index 0 is refused, since a joining member that starts with such voters could elect itself.
    pub static_bootstrap: bool,
    /// The seed of all random numbers. Every start of every member needs a different seed: besides
    /// randomizing election timeouts, it distinguishes the reads that this process forwards from those of the
    /// previous process.
    pub seed: u64,
    /// The limits on memory and message sizes.
    pub limits: Limits,
}

/// Limits on what is held in memory or sent, in bytes as counted by [`crate::Entry::size`] unless said
/// otherwise.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Entries in one append.
    pub append_bytes: usize,
    /// Appends that one member has not acknowledged, by number.
    pub window_messages: usize,
    /// Bytes of appends that one member has not acknowledged.
    pub window_bytes: usize,
    /// Payload of entries that are proposed and not committed. A single proposal is always accepted.
    pub uncommitted_bytes: usize,
    /// Entries in one batch for the state machine.
    pub apply_bytes: usize,
    /// Entries that the state machine has received and not applied.
    pub applying_bytes: usize,
    /// Applied entries kept in memory for followers that are a little behind, by number.
    pub catch_up_entries: u64,
    /// The log in memory. Above this, applied entries are dropped even if followers may need them.
    pub catch_up_bytes: usize,
    /// Reads that wait for a read index, by number.
    pub reads: usize,
    /// The most learners that a configuration may have after a change. The leader checks this before the
    /// change enters its log. No member checks it when the change is applied, since members with different
    /// limits must still reach the same configuration.
    pub learners: usize,
    /// A snapshot counts as lost, and is sent again, if for this many ticks the caller has not called
    /// [`crate::Raft::report_snapshot`] and the follower has not acknowledged it.
    pub snapshot_ticks: u64,
}

impl Config {
    /// The settings of a member in production: those of [`Config::new`], with a seed that is drawn at random.
    ///
    /// Call [`crate::Raft::tick`] every 100 milliseconds, or ten times as often if all members are in one
    /// building. The election timeout of ten ticks must be several times as long as a round trip between two
    /// members plus a write to the disk.
    pub fn member(id: NodeId) -> Config {
        // The standard library's only source of random numbers.
        Config::new(id, RandomState::new().hash_one(id))
    }

    /// etcd's defaults: ten ticks to an election, a heartbeat every tick. The same seed leads to the same
    /// run, which simulators want; a member in production needs another one at each start, and so begins with
    /// [`Config::member`].
    pub fn new(id: NodeId, seed: u64) -> Config {
        Config {
            id,
            election_ticks: 10,
            heartbeat_ticks: 1,
            pre_vote: true,
            check_quorum: true,
            snapshot_for_joiners: false,
            static_bootstrap: false,
            seed,
            limits: Limits::default(),
        }
    }
}

impl Default for Limits {
    fn default() -> Limits {
        const MIB: usize = 1 << 20;
        Limits {
            append_bytes: MIB / 2,
            window_messages: 512,
            window_bytes: 64 * MIB,
            uncommitted_bytes: 256 * MIB,
            apply_bytes: 4 * MIB,
            applying_bytes: 64 * MIB,
            catch_up_entries: 5000,
            catch_up_bytes: 64 * MIB,
            reads: 4096,
            learners: usize::MAX,
            snapshot_ticks: 600,
        }
    }
}
