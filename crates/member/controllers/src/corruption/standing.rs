//! Each member finds out for itself whether its data are those of the majority, and draws the consequences.
//!
//! It compares itself with the others after each start, and whenever a check of any member or an alarm names it. So no verdict depends on
//! the leader or its release, and an alarm alone stops no reads. This comparison raises no alarm: it also finds differences that are
//! years old, and those must not stop all writes in the middle of an upgrade.
//!
//! | standing | begins when | ends when | consequences |
//! |---|---|---|---|
//! | outvoted | a majority of the voters agree, and differ from it | its data equal those of a majority, or the operator deletes the file | it serves no keys or replicas, writes no backups, sends no snapshots, and declines the leadership; the leader writes a new full backup |
//! | in doubt | a member differs, and no majority agrees with this one | one does, or the other member is equal or removed | it sends no snapshots |
//!
//! The file `member/outvoted` keeps the first across restarts. A repair, a replacement or a restore takes it away with the data.
//! A comparison is repeated with backoff until a majority agrees and no member differs.

use std::time::Duration;

use clock::Backoff;
use datadir::{Action, Condition, MemberState};
use futures_util::future::join_all;
use mvcc::HashKv;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::peer_hashes::{hash_at, request_hashes_of};
use super::verdict::{Findings, Ids, OwnHashes, is_majority};
use super::{ComparisonError, RETRY, compare_compaction, compare_sums};
use super::{member_lists, raised};
use crate::calls::repair::report_suspicion;
use crate::{LocalMember, RepairHost, backups};

/// What clients and probes get from an outvoted member.
const REASON: &str = "this member serves no keys, because its data differs from that of a majority of the members; run `cairn status`";

/// The longest backoff, in intervals of the sums.
const LONGEST_BACKOFF: u32 = 60;

/// After a comparison a member rests so many times as long as it has hashed, whatever asks for the next one.
const REST_FACTOR: u32 = 10;

/// What a member knows of its data, compared with the others'.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// A majority of the voters has other data.
    pub is_outvoted: bool,
    /// A majority of the voters has the same data, and no member has begun to differ since that was found.
    pub is_confirmed: bool,
    /// The members that had other data when they were last compared.
    pub differing: Ids,
}

impl Standing {
    /// Whether a member differs, and no majority shows which of the two is damaged.
    pub fn is_in_doubt(&self) -> bool {
        !self.differing.is_empty() && !self.is_confirmed && !self.is_outvoted
    }

    /// Whether a member with this standing may take an action.
    pub fn permits(&self, action: Action) -> bool {
        let conditions = [(self.is_outvoted, Condition::Outvoted), (self.is_in_doubt(), Condition::Disputed)];
        conditions.into_iter().all(|(holds, condition)| !holds || condition.allows(action))
    }

    /// The standing of the member `id` after a comparison. What that could not compare stays as it was.
    fn after(&self, findings: &Findings, id: u64, voters: &[u64], lists_agree: bool) -> Standing {
        let found = findings.differing_from(id);
        let mut differing = &self.differing | &found;
        differing.retain(|other| !findings.have_equal_data(id, *other));
        let equal = voters.iter().filter(|voter| findings.have_equal_data(id, **voter)).count();
        let has_majority = lists_agree && is_majority(equal, voters);
        let is_named = lists_agree && findings.damaged(voters, &Ids::new()).contains(&id);
        let is_outvoted = is_named || self.is_outvoted && !has_majority;
        let is_confirmed = has_majority || self.is_confirmed && found.is_subset(&self.differing);
        Standing { is_outvoted, is_confirmed: is_confirmed && !is_outvoted, differing }
    }
}

/// The state of this duty.
#[derive(Default)]
pub(crate) struct Comparisons {
    standing: Mutex<Standing>,
    suspected: Notify,
    /// The time that the current comparison has spent hashing.
    hashing: Mutex<Duration>,
}

impl Comparisons {
    pub(crate) fn is_outvoted(&self) -> bool {
        self.standing.lock().is_outvoted
    }
}

/// This member's standing, among the present members.
pub fn standing(host: &impl LocalMember) -> Standing {
    let (mut standing, cluster) = (host.phases().comparisons.standing.lock().clone(), host.cluster());
    standing.differing.retain(|id| cluster.members.contains_key(id));
    standing
}

/// A check has named this member, which then compares its data with the others'.
pub fn suspect(host: &impl LocalMember) {
    let comparisons = &host.phases().comparisons;
    if !comparisons.is_outvoted() {
        comparisons.suspected.notify_one();
    }
}

/// Lets the members that a check has named compare their data. One that is down does so at its start. It may never start again,
/// so this member asks for the new full backup in its place.
pub(super) async fn notify(host: &impl RepairHost, named: &Ids) {
    if named.contains(&host.id()) {
        suspect(host);
    }
    let cluster = host.cluster();
    let is_told = |id: u64| id != host.id() && named.contains(&id) && host.connected_for(id).is_some();
    join_all(cluster.members.values().filter(|other| is_told(other.id)).map(|other| async {
        for url in &other.peer_urls {
            if report_suspicion(host, url, other.id, host.settings().request_timeout()).await.is_some() {
                break;
            }
        }
    }))
    .await;
    for id in cluster.members.keys().filter(|id| named.contains(id) && **id != host.id()) {
        if !host.cluster().backups.differing.contains(id) {
            backups::distrust(host, *id).await;
        }
    }
}

/// Takes over the verdict of an earlier process, before clients are served. A forced start gets here only to look at a copy.
pub(crate) fn resume(host: &impl RepairHost, state: &MemberState) {
    let action = if host.settings().force_new_cluster { Action::Inspect } else { Action::Serve };
    // Planted: verdict-forgotten-at-restart.
    if state.permits(action).is_err() && !planted::is("verdict-forgotten-at-restart") {
        adopt(host, Standing { is_outvoted: true, ..Standing::default() });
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

fn is_named(host: &impl LocalMember) -> bool {
    raised(host).contains(&host.id())
}

/// Waits for a suspicion, or for a new alarm that names this member, which is all that a leader of etcd reports. While a difference is
/// known, other voters may decide it.
async fn wait_for_cause(host: &impl RepairHost, was_named: bool) {
    let circumstances = || {
        let Standing { is_outvoted, differing, .. } = standing(host);
        (is_named(host), (is_outvoted || !differing.is_empty()).then(|| witnesses(host)))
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
fn witnesses(host: &impl RepairHost) -> Vec<(u64, bool)> {
    host.cluster().voters().into_iter().map(|id| (id, host.connected_for(id).is_some())).collect()
}

/// Makes one comparison, and draws its consequences. Returns true if no other one is needed.
async fn review(host: &impl RepairHost) -> bool {
    let id = host.id();
    // The only voter is its own majority. Its learners compare themselves with it.
    let findings = if host.cluster().voters() == [id] { Findings::default() } else { compare(host).await };
    let lists_agree = !findings.has_difference() || member_lists::compare(host).await == Ok(None);
    let (before, voters) = (standing(host), host.cluster().voters());
    let after = before.after(&findings, id, &voters, lists_agree);
    adopt(host, after.clone());
    if after.is_outvoted != before.is_outvoted {
        let (dir, is_outvoted) = (host.data_dir(), after.is_outvoted);
        let written =
            host.with_files(move |_, _| dir.update(|state| state.distrust.is_outvoted = is_outvoted));
        // Without a thread for it the process is ending.
        log_failure(written.await.unwrap_or(Ok(())));
    }
    // Another member may have asked for a full backup while this one still led, and wrote backups.
    if after.is_outvoted && !(before.is_outvoted && host.cluster().backups.differing.contains(&id)) {
        backups::distrust(host, id).await;
    }
    let mut named = if lists_agree { findings.damaged(&voters, &Ids::new()) } else { Ids::new() };
    // A repair discards the data, so it needs the verdict of this process.
    if named.remove(&id) && host.settings().auto_repair {
        host.repairs().note_damage("its data differ from those of a majority of the members".to_owned());
    }
    notify(host, &named).await;
    // What an earlier comparison has confirmed does not answer a suspicion.
    let equal = voters.iter().filter(|voter| findings.have_equal_data(id, **voter)).count();
    is_majority(equal, &voters) && after.is_confirmed && after.differing.is_empty()
}

fn adopt(host: &impl RepairHost, standing: Standing) {
    // Planted: outvoted-member-serves.
    let refuses = !standing.permits(Action::Serve) && !planted::is("outvoted-member-serves");
    host.refuse_keys(refuses.then_some(REASON));
    let before = std::mem::replace(&mut *host.phases().comparisons.standing.lock(), standing.clone());
    match (before.is_outvoted, standing.is_outvoted) {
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

/// Each connected member hashes its keys once, at this member's revision.
async fn compare_keys(host: &impl RepairHost) -> Result<Findings, ComparisonError> {
    host.linearize().await?;
    let began = host.now();
    let (own, _) = hash_at(host, 0).await?;
    *host.phases().comparisons.hashing.lock() += host.now() - began;
    // The others may not have applied this revision yet.
    host.sleep(RETRY).await;
    // For the compacted revision, members respond with the hash from before the compaction, or not at all.
    let asked = if own.revision == own.compact_revision { 0 } else { own.revision };
    let mut responses = request_hashes_of(host, asked, |id| host.connected_for(id).is_some()).await;
    if asked == 0 {
        // A member that has not applied the compaction yet may have hashed any earlier revision.
        responses.retain(|other| {
            other.response.as_ref().is_ok_and(|hash| hash.compact_revision >= own.compact_revision)
        });
    }
    // After this the member has applied all that the others had when they responded.
    host.linearize().await?;
    let (revision, compact_revision) = (host.store().current_revision(), host.store().compact_revision());
    if asked == 0 && revision != own.revision {
        return Ok(Findings::default());
    }
    let second = HashKv { revision, compact_revision, ..own };
    let own = OwnHashes { first: own, second, current_revision: revision };
    Ok(Findings::of_current_data(host.id(), &own, &responses))
}

#[cfg(test)]
mod tests {
    use super::super::verdict::tests::with_hashes;
    use super::*;

    /// The standing of member 1 after comparisons with these hashes of three voters, of which 0 is no response.
    fn after(comparisons: &[[u32; 3]], lists_agree: bool) -> (bool, bool) {
        let next = |standing: Standing, hashes: &[u32; 3]| {
            standing.after(&with_hashes(hashes), 1, &[1, 2, 3], lists_agree)
        };
        let standing = comparisons.iter().fold(Standing::default(), next);
        (standing.is_outvoted, standing.is_in_doubt())
    }

    #[test]
    fn only_a_majority_begins_and_ends_a_verdict() {
        let (good, in_doubt, outvoted) = ((false, false), (false, true), (true, false));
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
