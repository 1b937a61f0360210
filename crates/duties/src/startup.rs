//! How a member gets from its WAL and its store to a running Raft node. The host opens the files.

use std::sync::Arc;
use std::time::Duration;

use apply::{Machine, Member};
use engine::Node;
use raft::{Entry, HardState, Index, NodeId, Restored, SnapshotMeta, Term};
use wal::Recovered;

use crate::DutySettings;

/// The applied part of Raft's log that stays in memory, for followers that are a little behind. Others get entries from the WAL.
const CATCH_UP_BYTES: usize = 16 << 20;

/// The time after which Raft gives up a snapshot without a report. Every transfer reports its end long before, so this covers
/// only a thread that has failed.
const SNAPSHOT_LIMIT: Duration = Duration::from_secs(3600);

/// The log that every founder of a cluster begins with: one committed entry for each of them, as in etcd.
pub fn founding_entries<'a>(founders: impl IntoIterator<Item = &'a Member>) -> (HardState, Vec<Entry>) {
    let encode = |member: &Member| (NodeId(member.id), Arc::from(&*apply::to_json(member)));
    raft::bootstrap(&founders.into_iter().map(encode).collect::<Vec<_>>())
}

/// Raft's settings for the member `id`.
pub fn raft_config(settings: &DutySettings, id: u64, seed: u64) -> raft::Config {
    let defaults = raft::Config::new(NodeId(id), seed);
    let limits = raft::Limits {
        catch_up_entries: settings.catchup_entries,
        catch_up_bytes: CATCH_UP_BYTES,
        learners: settings.learner_limit,
        snapshot_ticks: (SNAPSHOT_LIMIT.as_millis() / settings.heartbeat.as_millis().max(1)) as u64,
        ..defaults.limits
    };
    raft::Config {
        election_ticks: settings.election_ticks,
        pre_vote: settings.pre_vote,
        snapshot_for_joiners: true,
        limits,
        ..defaults
    }
}

/// Restores Raft from the `recovered` WAL, which continues after the entry `(index, term)` that the store had when it was opened.
pub fn restore_node(
    config: raft::Config,
    machine: &Machine,
    (index, term): (Index, Term),
    recovered: Recovered,
) -> Result<Node, raft::Error> {
    let conf_state = machine.conf_state().clone();
    let snapshot = match index {
        // There is no term before the first entry.
        Index(0) => SnapshotMeta { conf_state, ..SnapshotMeta::default() },
        index => SnapshotMeta { conf_state, index, term },
    };
    let Recovered { hard_state, entries, history, .. } = recovered;
    let mut node =
        Node::new(config, Restored { hard_state, snapshot, entries, applied: machine.applied().0 })?;
    node.compare_logs(history);
    Ok(node)
}
