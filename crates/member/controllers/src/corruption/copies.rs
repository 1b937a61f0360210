//! Keeps a leader whose data may be damaged from copying it to other members.
//!
//! A snapshot is a copy of the leader's data. Its receiver would agree with the leader in every later
//! comparison, and the two could form a majority against a healthy member. So while the alarm `CORRUPT` names
//! the leader or member 0 (an unknown member), the leader sends no snapshot, and no member is added or
//! promoted. The leader also sends no snapshot while the result of its own comparison of data
//! (`consistency_status`) forbids it. A difference may not be known yet, so the leader compares its data with
//! the other voters' before it sends a snapshot to a new member.

use std::sync::atomic::Ordering;

use datadir::Action;

use super::findings::{Findings, UNKNOWN_MEMBER};
use super::peer_hashes::{hash_at, request_hashes_of};
use super::{RETRY, consistency_status, raised};
use crate::{LocalMember, RepairHost};

/// True if the alarm `CORRUPT` names the leader or an unknown member, so that the leader's data may be
/// damaged.
pub(crate) fn is_leader_disputed(host: &impl LocalMember) -> bool {
    let raised = raised(host);
    raised.contains(&UNKNOWN_MEMBER) || raised.contains(&host.raft().leader())
}

/// Whether this leader may send a snapshot to the member `to`. A refusal is delayed, because Raft would
/// request the snapshot again at once.
pub async fn may_send_snapshot(host: &impl RepairHost, to: u64) -> bool {
    let cluster = host.cluster();
    let voters = cluster.voters();
    // In a cluster of two voters, nothing can be committed without the other voter, not even the entry that
    // clears the alarm. So that voter always gets its snapshot.
    if voters.len() == 2 && voters.contains(&to) {
        return true;
    }
    let is_new = !cluster.members.get(&to).is_some_and(apply::Member::has_started);
    let check = async {
        let is_disputed = is_leader_disputed(host) || is_new && is_undecided(host).await;
        if !is_disputed && consistency_status(host).permits(Action::SendSnapshot) {
            return true;
        }
        // `RETRY` is a quarter of a second.
        host.sleep(4 * RETRY).await;
        let error = "members have different data, and the leader's data may be damaged, so the leader \
                     sends no snapshot; see `cairn status`";
        crate::waits::report(host, crate::waits::Work::Snapshot(to), Some(&error));
        tracing::error!("to" = format!("{to:x}"), error, "failed to take a snapshot");
        false
    };
    clock::race(check, async {
        host.phases().stopping.wait().await;
        false
    })
    .await
}

/// True if a voter has other data than this member, and no majority agrees with this one. The next check of
/// the sums then compares all data, and raises the alarm.
async fn is_undecided(host: &impl RepairHost) -> bool {
    let cluster = host.cluster();
    let mut voters = cluster.voters();
    voters.retain(|id| {
        cluster.members.get(id).is_some_and(apply::Member::has_started) && !raised(host).contains(id)
    });
    // A witness is another connected voter that has data, and that no alarm names.
    let is_witness = |id: u64| id != host.id() && voters.contains(&id) && host.connected_for(id).is_some();
    if !voters.iter().copied().any(is_witness) {
        return false;
    }
    // If the store cannot be read, the snapshot will fail anyway, so it need not be refused here. Revision 0
    // means the current one.
    let Ok((hash, _)) = hash_at(host, 0).await else { return false };
    let responses = request_hashes_of(host, hash.revision, is_witness).await;
    // No compaction is involved here. `of_compaction` is used because it compares only the hashes at one
    // revision.
    let findings = Findings::of_compaction(host.id(), &hash, &responses);
    if findings.has_difference() {
        host.repairs().has_found_difference.store(true, Ordering::Relaxed);
    }
    findings.is_undecided(host.id(), &voters)
}
