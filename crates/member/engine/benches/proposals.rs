//! How long a node of one voter takes per proposal, without disk and machine:
//! `cargo bench -p engine --bench proposals`.

use std::time::Duration;

use engine::{Inputs, Node};
use raft::*;

const BATCH: u64 = 300;
const BATCHES: u64 = 10_000;

#[allow(clippy::disallowed_methods)] // A measurement may look at the clock.
fn main() -> Result<(), Error> {
    let snapshot = SnapshotMeta { conf_state: ConfState::of([NodeId(1)]), ..SnapshotMeta::default() };
    let config = Config { static_bootstrap: true, ..Config::new(NodeId(1), 1) };
    let mut node = Node::new(config, Restored { snapshot, ..Restored::default() })?;
    let mut count = 0;
    let start = std::time::Instant::now();
    for batch in 0..BATCHES {
        let proposal = |id| Proposal::command(id, [7; 300]);
        let proposals = (0..BATCH).map(proposal).collect();
        let mut inputs = Inputs { proposals, reads: vec![ReadId(batch)], ..Inputs::default() };
        loop {
            node.feed(std::mem::take(&mut inputs), Duration::ZERO);
            let Some(ready) = node.ready() else { break };
            inputs.persisted = ready.persist.map(|persist| persist.id);
            inputs.applied =
                ready.committed.last().map(|last| (Vec::new(), last.index)).into_iter().collect();
            count += ready.committed.len() as u64;
        }
    }
    let took = start.elapsed();
    println!("{count} proposals in {took:?}: {} ns each", took.as_nanos() / u128::from(count));
    println!("log in memory: {} bytes", node.raft().status().log_bytes);
    Ok(())
}
