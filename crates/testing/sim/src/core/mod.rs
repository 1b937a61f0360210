//! A cluster of the shipping `raft` and `engine::Node` alone: very many runs with faults in a short time.
//!
//! # Problem
//! A cluster can lose acknowledged entries only through a rare order of events, none of which is wrong by
//! itself: a vote, a crash, a message that arrives a term late. Finding such an order takes more runs than
//! whole members allow.
//!
//! # Idea
//! A member here is its node and what a node needs: a log on a disk that loses unsynced writes, and a state
//! machine that only keeps a digest. Time jumps from one event to the next, and one seed decides everything.
//! A run of minutes takes milliseconds, and the same seed gives the same run, event by event, which its trace
//! hash shows.
//!
//! A [`Run`] has two phases. In the first, [`FaultRates`] mix at least six kinds of [`Fault`], and only
//! safety counts. Then every member runs and every link works, and there must be progress.
//!
//! | checked | how |
//! |---|---|
//! | election safety | one leader a term, elected by durable votes |
//! | one vote a term | every granted vote that was sent is recorded |
//! | leader completeness | a new leader has all entries committed before |
//! | log matching | logs with the same term at an index are the same up to there |
//! | state machine safety | all members apply the same entry at an index; equal digests |
//! | acknowledged is durable | votes, acknowledged and applied entries are on the disk |
//! | linearizable reads | a read index covers all that was committed when the read began |
//! | old leaders step down | no member leads five election timeouts after a newer term began |
//! | bound proposals | a proposal for one term is in the log with that term, or not at all |
//! | votes are kept | a leader is lost for good just after a learner got its vote: the others go on |
//! | progress | after the faults: a leader, new entries, no member lags, every read has an answer |
//!
//! # Left out
//! The content of entries, real disks, clients: whole members have a simulation of their own.
//!
//! | file | what |
//! |---|---|
//! | `fault_rates` | kinds of faults, their rates, and their counts |
//! | `world` | events, the network, faults |
//! | `member` | one member: node, disk, machine |
//! | `checker` | invariants |
//! | `run` | one seed from beginning to end |
//! | `seeds` | many seeds on several threads, with a summary |

mod checker;
mod fault_rates;
mod member;
mod run;
mod seeds;
mod world;

/// Microseconds between two ticks of an exact clock: etcd's heartbeat interval.
pub const TICK: u64 = 100_000;

/// The shortest election timeout, in microseconds.
pub const ELECTION: u64 = 10 * TICK;

/// Planted bugs of `raft` and `engine::Node` that this simulator finds, and what each does.
pub const PLANTED: &[(&str, &str)] = &[
    ("ack-before-durable", "an acknowledgement is sent before its write is durable"),
    ("announce-unsynced", "a leader announces entries that it could still forget"),
    (
        "any-pair-is-quorum",
        "a learner, one of five voters or one side of a joint configuration completes a quorum",
    ),
    ("apply-before-durable", "an entry is applied that this member could still forget"),
    ("apply-out-of-order", "entries are applied in another order than that of the log"),
    ("campaign-unapplied", "a campaign over a committed, unapplied change of the members"),
    ("change-unconfirmed", "a change of the members is applied while only the leader knows of its commit"),
    ("commit-beyond-match", "a heartbeat commits what the follower may not have"),
    ("commit-old-term", "an entry of an earlier term is committed by counting"),
    ("count-unsynced-self", "a leader counts what its own disk does not have yet"),
    ("forget-vote", "a restart forgets a vote"),
    ("joint-forever", "a joint configuration is never left"),
    ("late-echo-confirms", "the echo of an old heartbeat confirms a later read"),
    ("lead-without-quorum", "a leader does not step down without a quorum"),
    ("learner-refuses-vote", "a promoted learner that does not know it refuses to vote"),
    ("old-report-counts", "a read relies on what a follower had synced before the read began"),
    ("read-before-first-commit", "a read is answered before the first commit of the term"),
    ("read-below-announced", "a read index misses what a follower has committed by itself"),
    ("read-without-round", "a read is answered without asking a quorum"),
    ("removed-leader-stays", "a leader goes on leading after its own removal"),
    ("silent-to-the-past", "a member stuck in a higher term never rejoins"),
    ("snapshot-without-conf", "the configuration of a snapshot is ignored"),
    ("stale-append-ack", "an acknowledgement counts for entries that were overwritten"),
    ("transfer-without-end", "a failed transfer never times out"),
    ("truncate-on-old-append", "an old append truncates later entries"),
    ("two-config-changes", "a change of the members before the last one is applied"),
    ("vote-for-shorter-log", "a vote for a candidate without entries that may be committed"),
    ("wait-for-snapshot-forever", "a lost snapshot is never sent again"),
];

pub use fault_rates::{Fault, FaultCounts, FaultRates};
pub use run::{Report, Run};
pub use seeds::{Summary, main, run_seeds};
pub use world::World;
