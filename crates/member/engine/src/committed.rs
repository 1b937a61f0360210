//! The boundary between the two halves of the pipeline: ordering entries, and applying them.
//!
//! Applying and serving need only what passes through these functions: committed entries in order, snapshots,
//! read indexes, and the current leader. In a member, [`crate::drive`] gets them from Raft. A host without
//! Raft ([`crate::Engine::without_raft`]) gets them elsewhere, calls these functions from one thread, and
//! then calls [`crate::drive`].

use raft::{Entry, Snapshot};

use crate::apply_queue::ApplyJob;
use crate::host::Host;
use crate::lost_leader;
use crate::mailbox::Mailbox;
use crate::raft_status::Leadership;

/// Queues committed entries to be applied. They must be durable on this machine.
///
/// # Panics
/// If they do not continue the entries or the snapshot of the previous call.
pub fn commit<H: Host>(host: &H, entries: Vec<Entry>) {
    let engine = host.engine();
    let Some(first) = entries.first() else { return };
    let before = engine.status.committed();
    assert_eq!(
        first.index.0,
        before + 1,
        "committed entries must arrive once and in order; the last one was {before}"
    );
    engine.status.set_committed(before + entries.len() as u64);
    engine.apply_queue.push(ApplyJob::Committed(entries));
}

/// Queues a snapshot for [`Host::install`]. The WAL's record of this snapshot must be durable already.
pub fn commit_snapshot<H: Host>(host: &H, snapshot: Snapshot) {
    let engine = host.engine();
    engine.status.set_committed(snapshot.meta.index.0);
    engine.apply_queue.push(ApplyJob::Install(snapshot));
}

/// Publishes a change of term, leader or role. `now` is the new state.
pub fn set_leadership<H: Host>(host: &H, now: Leadership) {
    let engine = host.engine();
    let before = engine.status.leadership();
    engine.status.set_leadership(now);
    // If a leader was lost, record that, so that the requests which were sent to it can be failed later.
    lost_leader::follow(host, before, now);
    if before.leads && (!now.leads || before.term != now.term) {
        // This member's term as leader is over, so its lessor no longer decides when leases expire.
        engine.shared.lessor.lock().demote();
    }
    let has_new_leader = now.leader != 0 && before.leader != now.leader;
    if has_new_leader {
        *engine.leader_changed.lock() = Some(host.now());
    }
    host.leadership_changed(before, now);
    if has_new_leader {
        // The shards repeat their read rounds, since the previous leader may never respond to them, and
        // propose the requests that have waited for a leader.
        engine.mailboxes.iter().for_each(Mailbox::post_leader);
    }
}
