//! Each member checks for itself whether its data equals the majority's, and stops serving keys if it does
//! not.
//!
//! An alarm or a check *names* a member if it reports that member's data as damaged. A member compares itself
//! with the others after each start, and whenever an alarm or another member's check names it. Only this
//! comparison of its own decides whether it serves keys. So the result does not depend on the leader or on
//! the leader's release, and an alarm alone stops no reads. This comparison raises no alarm: it also finds
//! differences that are years old, and those must not stop all writes in the middle of an upgrade.
//!
//! | status | begins when | ends when | consequences |
//! |---|---|---|---|
//! | diverged | a majority of the voters agree, and differ from the member | its data equals that of a majority, or the operator deletes `member/outvoted` | it serves no keys or replicas, writes no backups, sends no snapshots, and declines the leadership; the leader writes a new full backup |
//! | undecided | another member differs, and no majority agrees with this member | a majority agrees, or the other member is equal or removed | it sends no snapshots |
//!
//! The file `member/outvoted` keeps the status "diverged" across restarts. A repair, a replacement or a
//! restore removes the file with the data. A comparison is repeated with backoff until a majority agrees and
//! no member differs.

use std::time::Duration;

use clock::Backoff;
use datadir::{Action, Condition, MemberState};
use futures_util::future::join_all;
use mvcc::HashKv;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::findings::{Findings, Ids, OwnHashes, is_majority};
use super::peer_hashes::{hash_at, request_hashes_of};
use super::{ComparisonError, RETRY, compare_compaction, compare_sums};
use super::{member_lists, raised};
use crate::calls::repair::report_suspicion;
use crate::{LocalMember, RepairHost, backups};

/// The error that a diverged member returns to clients and health probes.
const REASON: &str = "this member serves no keys, because its data differs from that of a majority of the members; run `cairn status`";

/// The longest backoff between two comparisons, as a multiple of the setting `sum_interval`.
const LONGEST_BACKOFF: u32 = 60;

/// After a comparison, a member pauses for the time that it has spent hashing, multiplied by this factor,
/// even if another comparison is requested.
const REST_FACTOR: u32 = 10;

/// What a member knows of its data, compared with the others'.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsistencyStatus {
    /// A majority of the voters has other data.
    pub is_diverged: bool,
    /// A majority of the voters has the same data, and no member has begun to differ since that was found.
    pub is_confirmed: bool,
    /// The members that had other data when they were last compared.
    pub differing: Ids,
}

impl ConsistencyStatus {
    /// Whether a member differs, and no majority shows which of the two is damaged.
    pub fn is_undecided(&self) -> bool {
        !self.differing.is_empty() && !self.is_confirmed && !self.is_diverged
    }

    /// Whether this status permits an action.
    pub fn permits(&self, action: Action) -> bool {
        // `Condition::allows` is the table of what a member may do in each condition. "Disputed" is its name
        // for undecided.
        let conditions =
            [(self.is_diverged, Condition::DiffersFromMajority), (self.is_undecided(), Condition::Disputed)];
        conditions.into_iter().all(|(holds, condition)| !holds || condition.allows(action))
    }

    /// The status of the member `id` after a comparison. The results for members that could not be compared
    /// stay as they were. `lists_agree` is false if the members have different member lists, in which case a
    /// majority proves nothing.
    fn after(&self, findings: &Findings, id: u64, voters: &[u64], lists_agree: bool) -> ConsistencyStatus {
        let found = findings.differing_from(id);
        let mut differing = &self.differing | &found;
        differing.retain(|other| !findings.have_equal_data(id, *other));
        let equal = voters.iter().filter(|voter| findings.have_equal_data(id, **voter)).count();
        let has_majority = lists_agree && is_majority(equal, voters);
        let is_named = lists_agree && findings.damaged(voters, &Ids::new()).contains(&id);
        let is_diverged = is_named || self.is_diverged && !has_majority;
        let is_confirmed = has_majority || self.is_confirmed && found.is_subset(&self.differing);
        ConsistencyStatus { is_diverged, is_confirmed: is_confirmed && !is_diverged, differing }
    }
}

/// The state of this controller.
#[derive(Default)]
pub(crate) struct Comparisons {
    consistency_status: Mutex<ConsistencyStatus>,
    /// Notified by [`suspect`], to start a comparison.
    suspected: Notify,
    /// The time that the current comparison has spent hashing.
    hashing: Mutex<Duration>,
}

impl Comparisons {
    pub(crate) fn is_diverged(&self) -> bool {
        self.consistency_status.lock().is_diverged
    }
}

/// This member's consistency status. Differences from members that have been removed since are left out.
pub fn consistency_status(host: &impl LocalMember) -> ConsistencyStatus {
    let (mut consistency_status, cluster) =
        (host.phases().comparisons.consistency_status.lock().clone(), host.cluster());
    consistency_status.differing.retain(|id| cluster.members.contains_key(id));
    consistency_status
}

/// Makes this member compare its data with the others', because a check has named it.
pub fn suspect(host: &impl LocalMember) {
    let comparisons = &host.phases().comparisons;
    if !comparisons.is_diverged() {
        comparisons.suspected.notify_one();
    }
}

/// Makes the members that a check has named compare their data. A member that is down does so at its next
/// start. A diverged member must request a new full backup, since it may have written the earlier ones. A
/// named member may never start again, so this member makes that request for it.
pub(super) async fn notify(host: &impl RepairHost, named: &Ids) {
    if named.contains(&host.id()) {
        suspect(host);
    }
    let cluster = host.cluster();
    let must_notify = |id: u64| id != host.id() && named.contains(&id) && host.connected_for(id).is_some();
    join_all(cluster.members.values().filter(|other| must_notify(other.id)).map(|other| async {
        for url in &other.peer_urls {
            if report_suspicion(host, url, other.id, host.settings().request_timeout()).await.is_some() {
                break;
            }
        }
    }))
    .await;
    for id in cluster.members.keys().filter(|id| named.contains(id) && **id != host.id()) {
        // `backups::distrust` requests the new full backup. The cluster's list `backups.differing` has the
        // members for which that was done already.
        if !host.cluster().backups.differing.contains(id) {
            backups::distrust(host, *id).await;
        }
    }
}

/// Restores the status "diverged" from the data directory, before clients are served. A diverged member can
/// start with `--force-new-cluster` only to let the operator inspect a copy of its data, and then serves
/// keys.
pub(crate) fn resume(host: &impl RepairHost, state: &MemberState) {
    let action = if host.settings().force_new_cluster { Action::Inspect } else { Action::Serve };
    // Planted: verdict-forgotten-at-restart.
    if state.permits(action).is_err() && !planted::is("verdict-forgotten-at-restart") {
        adopt(host, ConsistencyStatus { is_diverged: true, ..ConsistencyStatus::default() });
    }
}

/// Compares this member with the others, now and whenever that is due. Never returns.
pub(super) async fn monitor(host: &impl RepairHost) {
    let interval = host.settings().sum_interval;
    let mut backoff = Backoff::new(interval, LONGEST_BACKOFF * interval);
    // Planted: start-compares-nothing.
    if planted::is("start-compares-nothing") {
        wait_for_cause(host, false).await;
    }
    loop {
        let was_named = is_named(host);
        let is_settled = review(host).await;
        let hashing = std::mem::take(&mut *host.phases().comparisons.hashing.lock());
        host.sleep(REST_FACTOR * hashing).await;
        if is_settled {
            backoff.reset();
            wait_for_cause(host, was_named).await;
        } else {
            clock::timeout(host, backoff.next_delay(), wait_for_cause(host, was_named)).await;
        }
    }
}

/// Whether an alarm `CORRUPT` names this member.
fn is_named(host: &impl LocalMember) -> bool {
    raised(host).contains(&host.id())
}

/// Waits for a reason to compare again: a call of [`suspect`], or a new alarm that names this member. An etcd
/// leader reports a difference only by such an alarm. While a difference is known, a change of the connected
/// voters is a reason too, since they may now form a majority.
async fn wait_for_cause(host: &impl RepairHost, was_named: bool) {
    let circumstances = || {
        let ConsistencyStatus { is_diverged, differing, .. } = consistency_status(host);
        (is_named(host), (is_diverged || !differing.is_empty()).then(|| voter_connections(host)))
    };
    let before = (was_named, circumstances().1);
    let changed = async {
        while circumstances() == before {
            crate::sleep_until_aligned_tick(host, host.settings().sum_interval).await;
        }
    };
    clock::race(host.phases().comparisons.suspected.notified(), changed).await;
}

/// The voters, and whether each is connected.
fn voter_connections(host: &impl RepairHost) -> Vec<(u64, bool)> {
    host.cluster().voters().into_iter().map(|id| (id, host.connected_for(id).is_some())).collect()
}

/// Runs one comparison, and acts on the result. Returns true if the comparison need not be repeated.
async fn review(host: &impl RepairHost) -> bool {
    let id = host.id();
    // The only voter is its own majority. Its learners compare themselves with it.
    let findings = if host.cluster().voters() == [id] { Findings::default() } else { compare(host).await };
    // `member_lists::compare` returns the name of a member with another member list, so `Ok(None)` means that
    // all lists agree.
    let lists_agree = !findings.has_difference() || member_lists::compare(host).await == Ok(None);
    let before = consistency_status(host);
    let voters = host.cluster().voters();
    let after = before.after(&findings, id, &voters, lists_agree);
    adopt(host, after.clone());
    if after.is_diverged != before.is_diverged {
        let dir = host.data_dir();
        let is_diverged = after.is_diverged;
        let written = host
            .with_files(move |_, _| dir.update(|state| state.distrust.differs_from_majority = is_diverged));
        // `with_files` fails only if the process is exiting.
        log_failure(written.await.unwrap_or(Ok(())));
    }
    // Another member may have requested a full backup earlier, while this member still led and wrote backups.
    // So a member that has just found itself diverged always requests a new one.
    if after.is_diverged && !(before.is_diverged && host.cluster().backups.differing.contains(&id)) {
        backups::distrust(host, id).await;
    }
    let mut named = if lists_agree { findings.damaged(&voters, &Ids::new()) } else { Ids::new() };
    // `note_damage` leads to a repair, which discards the data. So it is called only if the present
    // comparison has named this member, and not for a status that was merely restored from the disk.
    if named.remove(&id) && host.settings().auto_repair {
        host.repairs().note_damage("its data differ from those of a majority of the members".to_owned());
    }
    notify(host, &named).await;
    // Only a majority in this comparison counts, since the damage may be newer than an earlier confirmation.
    let equal = voters.iter().filter(|voter| findings.have_equal_data(id, **voter)).count();
    is_majority(equal, &voters) && after.is_confirmed && after.differing.is_empty()
}

/// Makes a status the current one, and refuses or serves keys accordingly.
fn adopt(host: &impl RepairHost, consistency_status: ConsistencyStatus) {
    // Planted: outvoted-member-serves.
    let refuses = !consistency_status.permits(Action::Serve) && !planted::is("outvoted-member-serves");
    host.refuse_keys(refuses.then_some(REASON));
    let before = std::mem::replace(
        &mut *host.phases().comparisons.consistency_status.lock(),
        consistency_status.clone(),
    );
    match (before.is_diverged, consistency_status.is_diverged) {
        (false, true) => tracing::error!("{REASON}"),
        (true, false) => tracing::info!("this member has the data of a majority, and serves keys"),
        _ => {}
    }
}

fn log_failure(written: Result<(), datadir::Error>) {
    if let Err(error) = written {
        tracing::warn!(%error, "cannot record whether this member's data differs from the majority's; check the disk");
    }
}

/// Compares the keys, the last compaction and the sums. Nothing is found without a quorum.
async fn compare(host: &impl RepairHost) -> Findings {
    let keys = compare_keys(host).await.unwrap_or_else(|error| {
        tracing::info!(%error, "cannot compare this member's data with the others' yet");
        Findings::default()
    });
    let compaction = match host.store().compacted_hashes().last() {
        Some(hash) => compare_compaction(host, hash).await,
        None => Findings::default(),
    };
    keys.and(compaction).and(compare_sums(host).await)
}

/// Compares the hashes of the keys. Each connected member hashes its keys once, at this member's revision.
async fn compare_keys(host: &impl RepairHost) -> Result<Findings, ComparisonError> {
    host.linearize().await?;
    let began = host.now();
    let (own, _) = hash_at(host, 0).await?;
    *host.phases().comparisons.hashing.lock() += host.now() - began;
    // The other members may not have applied this revision yet.
    host.sleep(RETRY).await;
    // If this member's revision is also its compacted revision, the others would respond for it with the hash
    // from before the compaction, or with an error. So the request then has revision 0, which means each
    // member's current revision.
    let requested_revision = if own.revision == own.compact_revision { 0 } else { own.revision };
    let mut responses =
        request_hashes_of(host, requested_revision, |id| host.connected_for(id).is_some()).await;
    if requested_revision == 0 {
        // A member that has not applied the compaction yet may have hashed any earlier revision.
        responses.retain(|other| {
            other.response.as_ref().is_ok_and(|hash| hash.compact_revision >= own.compact_revision)
        });
    }
    // After this the member has applied all that the others had when they responded.
    host.linearize().await?;
    let revision = host.store().current_revision();
    let compact_revision = host.store().compact_revision();
    // After a write, the others may have hashed another revision than this member.
    if requested_revision == 0 && revision != own.revision {
        return Ok(Findings::default());
    }
    // `Findings::of_current_data` expects two hashes of this member, from before and after the responses. The
    // keys are not hashed again: only the revisions are updated.
    let second = HashKv { revision, compact_revision, ..own };
    let own = OwnHashes { first: own, second, current_revision: revision };
    Ok(Findings::of_current_data(host.id(), &own, &responses))
}

#[cfg(test)]
mod tests {
    use super::super::findings::tests::with_hashes;
    use super::*;

    /// The standing of member 1 after comparisons with these hashes of three voters, of which 0 is no
    /// response.
    fn after(comparisons: &[[u32; 3]], lists_agree: bool) -> (bool, bool) {
        let next = |consistency_status: ConsistencyStatus, hashes: &[u32; 3]| {
            consistency_status.after(&with_hashes(hashes), 1, &[1, 2, 3], lists_agree)
        };
        let consistency_status = comparisons.iter().fold(ConsistencyStatus::default(), next);
        (consistency_status.is_diverged, consistency_status.is_undecided())
    }

    #[test]
    fn only_a_majority_sets_or_clears_the_diverged_status() {
        let good = (false, false);
        let in_doubt = (false, true);
        let outvoted = (true, false);
        let cases: [(&[[u32; 3]], _); 11] = [
            (&[[7, 0, 0]], good),
            (&[[7, 7, 8]], good),
            (&[[7, 7, 8], [7, 0, 8]], good),
            (&[[7, 7, 0], [7, 0, 8]], in_doubt),
            (&[[7, 8, 9]], in_doubt),
            (&[[7, 8, 0], [7, 0, 0]], in_doubt),
            (&[[7, 8, 0], [7, 0, 7]], good),
            (&[[7, 8, 8]], outvoted),
            (&[[7, 7, 7], [7, 8, 8]], outvoted),
            (&[[7, 8, 8], [7, 8, 0], [7, 0, 0]], outvoted),
            (&[[7, 8, 8], [8, 8, 0]], good),
        ];
        for (comparisons, expected) in cases {
            assert_eq!(after(comparisons, true), expected, "{comparisons:?}");
        }
        assert_eq!(after(&[[7, 8, 8]], false), in_doubt, "the member lists differ");
    }
}
