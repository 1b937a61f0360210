//! Checks that all members have the same data, in etcd's three ways and two of Cairn's.
//!
//! | check | when | by | if members differ |
//! |---|---|---|---|
//! | initial | before clients are served, if the feature gate `InitialCorruptCheck` is on | a member that starts with data | it does not start |
//! | periodic | every `--corrupt-check-time` | the leader | the alarm `CORRUPT` |
//! | of compactions | every `--compact-hash-check-time`, unless the feature gate `CompactHashCheck` is off | the leader | the alarm `CORRUPT` |
//! | of sums | every five seconds | the leader | the alarm `CORRUPT` |
//! | of its own consistency | after each start, and when another check names the member | every member | no alarm: see `consistency_status` |
//!
//! The first two hash the whole store on every member when they run. The third compares the hashes that each
//! member made at its last compactions: the compactor hashes the history that it is about to compact, so a
//! member that compacts every five minutes reads its rows once in that time, in the background. The fourth
//! reads nothing: each member sums up what it applies, and keeps a checksum of its users, roles, leases,
//! member list and revision ([`apply::Sums`]). Members of etcd have no such sums.
//!
//! Two members differ only if their hashes contradict each other ([`HashKv::contradicts`]). Hashes of the
//! same history never do, even if they are taken at different times. So a difference needs no second
//! comparison to confirm it.
//!
//! A majority decides which members are damaged (`findings`). If one check leaves no majority, the other
//! checks run too, and a difference that still names no member raises the alarm for member ID 0. While an
//! alarm is raised, the leader repeats all checks, and clears the alarm when its cause is gone (`causes`).
//! Data that may be damaged is not copied to other members (`copies`). While the member lists differ, a
//! majority proves nothing (`member_lists`).
//!
//! Even the only member of a cluster hashes at each compaction. As in etcd, HashKV for the revision of a
//! compaction returns the hash that was taken at that compaction. Hashing that took more than 50 ms pauses
//! for twenty times as long as it took, so that no client can keep a disk busy by compacting.

mod causes;
pub(crate) mod consistency_status;
pub mod copies;
mod findings;
pub(crate) mod member_lists;
mod peer_hashes;

use std::sync::atomic::Ordering;
use std::time::Duration;

use api::etcdserverpb::AlarmType;
use api::etcdserverpb::alarm_request::AlarmAction;
use backend::LongValues;
use http::HeaderValue;
use mvcc::{HashKv, ReadError};
use parking_lot::Mutex;

use self::causes::Causes;
pub use self::consistency_status::{ConsistencyStatus, consistency_status, suspect};
use self::findings::{Findings, Ids, OwnHashes, UNKNOWN_MEMBER};
pub use self::peer_hashes::hash_at;
use self::peer_hashes::{PeerHash, request_hashes, request_sums};
use crate::calls::hashes::HashError;
use crate::local::{alarmed_members, set_alarm};
use crate::{LocalMember, RepairHost, Transport, repair};

/// The delay before a request for a hash is retried.
const RETRY: Duration = Duration::from_millis(250);

/// While the leader keeps comparing all data, as during an alarm, each comparison is followed by a pause of
/// this many times its duration.
const PAUSE_FACTOR: u32 = 4;

/// What the comparison of members needs.
pub trait CorruptionHost: LocalMember + Transport {
    /// Hashes the store at a revision, where 0 is the current one. [`long_values`] decides whether long
    /// values are read. The call must not block the caller.
    fn hash_kv(&self, revision: i64) -> impl Future<Output = Result<HashKv, ReadError>>;

    /// The state with which this member's log began, if it is known. Members that began with different ones
    /// are not compared.
    fn first_state(&self) -> Option<HeaderValue>;

    /// Whether a peer may still have its data from before a restore. Such a peer is not compared.
    fn is_unconfirmed(&self, _id: u64) -> bool {
        false
    }

    /// The damage that this member has found in its own data.
    fn damage(&self) -> Option<String>;
}

/// The reason why a member must not serve clients, with etcd's texts.
#[derive(Debug, thiserror::Error)]
pub enum InitialCheckError {
    /// The store of this member cannot be read.
    #[error("{0:x} failed to fetch hash ({1})")]
    Unreadable(u64, ReadError),
    /// Another member has other data, and no majority agrees with this one.
    #[error("{0:x} found data inconsistency with peers")]
    Inconsistent(u64),
}

/// The reason why this member could not compare its data with the others'.
#[derive(Debug, thiserror::Error)]
enum ComparisonError {
    #[error("{0}")]
    Unreadable(#[from] ReadError),
    #[error("{0}")]
    NoReadRound(#[from] engine::Error),
}

/// Runs the periodic checks while this member leads, and the check of its own consistency in any role. Never
/// returns.
pub(crate) async fn monitor(host: &impl RepairHost) {
    let monitor = Monitor { host, causes: Mutex::default() };
    tokio::join!(
        monitor.check_current_data(),
        monitor.check_compactions(),
        monitor.check_sums(),
        member_lists::monitor(host),
        consistency_status::monitor(host)
    );
}

/// The leader's checks, which raise and clear the alarm `CORRUPT`.
struct Monitor<'a, H> {
    host: &'a H,
    /// The alarms for which this member has seen a cause. Only those are cleared when the data is equal
    /// again, since an operator may have raised the others.
    causes: Mutex<Causes>,
}

impl<H: RepairHost> Monitor<'_, H> {
    async fn check_current_data(&self) {
        let host = self.host;
        let interval = self.host.settings().corrupt_check;
        if interval.is_zero() {
            return;
        }
        tracing::info!(
            "local-member-id" = format!("{:x}", host.id()),
            interval = ?interval,
            "enabled corruption checking"
        );
        loop {
            host.sleep(interval).await;
            if host.raft().is_leader() {
                let mut findings = compare_current_data(host).await;
                if !findings.has_difference() {
                    continue;
                }
                findings = findings.and(compare_sums(host).await);
                // The leader hashes its data before and after it queries the others. If it was damaged in
                // between, only these two hashes differ, which names no member. Another comparison then shows
                // the majority.
                if damaged(host, &findings).contains(&UNKNOWN_MEMBER) {
                    findings = findings.and(compare_all(host).await);
                }
                self.raise(&findings).await;
            }
        }
    }

    async fn check_compactions(&self) {
        let host = self.host;
        if !host.settings().compact_hash_check {
            return;
        }
        let mut checked = 0;
        loop {
            host.sleep(host.settings().compact_hash_check_time).await;
            if host.raft().is_leader() {
                let mut findings = compare_new_compactions(host, &mut checked).await;
                if damaged(host, &findings).contains(&UNKNOWN_MEMBER) {
                    findings = findings.and(compare_all(host).await);
                }
                self.raise(&findings).await;
            }
        }
    }

    /// Periodically compares the sums. Also compares all data if the sums leave no majority, if an alarm is
    /// raised, or if the check before a snapshot has found a difference.
    async fn check_sums(&self) {
        let host = self.host;
        let mut pause_ends = host.now();
        loop {
            self.causes.lock().follow(&raised(host), &host.cluster());
            host.sleep(host.settings().sum_interval).await;
            if !host.raft().is_leader() {
                continue;
            }
            let mut findings = compare_sums(host).await;
            self.end_alarms(&findings).await;
            // These members have found damage on their own disks. That raises `REPAIR_BLOCKED` unless they
            // are being repaired.
            for id in findings.self_reported() {
                repair::leader::report_unrepaired(host, *id).await;
            }
            let has_found_difference = &host.repairs().has_found_difference;
            if has_found_difference.load(Ordering::Relaxed)
                || !raised(host).is_empty()
                || damaged(host, &findings).contains(&UNKNOWN_MEMBER)
            {
                let began = host.now();
                if began < pause_ends {
                    continue;
                }
                has_found_difference.store(false, Ordering::Relaxed);
                findings = findings.and(compare_all(host).await);
                pause_ends = host.now() + PAUSE_FACTOR * (host.now() - began);
            }
            self.raise(&findings).await;
            self.end_alarms(&findings).await;
        }
    }

    /// Raises the alarm for the damaged members, except for those that repair themselves.
    async fn raise(&self, findings: &Findings) {
        let host = self.host;
        // The damaged members that no alarm names yet.
        let mut named = &damaged(host, findings) - &raised(host);
        if !named.is_empty() && matches!(member_lists::compare(host).await, Ok(Some(_))) {
            // The member lists differ, so no member can be named. One alarm is enough to stop the writes.
            named = Ids::from_iter(raised(host).is_empty().then_some(UNKNOWN_MEMBER));
        }
        for id in named {
            if raised(host).contains(&id) {
                continue;
            }
            // A member whose repair is under way normally gets no alarm, so that writes continue. But a
            // raised alarm for member ID 0 (`UNKNOWN_MEMBER`) stops writes anyway. In that case the member
            // does get its own alarm, which replaces the one for ID 0, and ends with the member's removal.
            if repair::is_expected(host, id).await && !raised(host).contains(&UNKNOWN_MEMBER) {
                tracing::warn!(
                    "member-id" = format!("{id:x}"),
                    "a damaged member is expected to repair itself, so no alarm is raised"
                );
                continue;
            }
            let message = match id {
                UNKNOWN_MEMBER => {
                    "members have different data, and no majority shows which member is damaged"
                }
                _ => "a member's data differs from that of a majority of the voting members",
            };
            tracing::error!("member-id" = format!("{id:x}"), "{message}; raising the alarm CORRUPT");
            self.set_alarm(id, AlarmAction::Activate).await;
        }
        // Records for which of the raised alarms these findings are a cause.
        self.causes.lock().note(&raised(host), findings);
        // The named members compare their data themselves, and stop serving keys if they are diverged.
        consistency_status::notify(host, &damaged(host, findings)).await;
    }

    /// Clears the alarms whose cause is gone according to `findings`.
    async fn end_alarms(&self, findings: &Findings) {
        let ended = self.causes.lock().ended(&raised(self.host), findings, &self.host.cluster());
        for id in ended {
            tracing::info!(
                "member-id" = format!("{id:x}"),
                "the cause of the alarm CORRUPT is gone; clearing the alarm"
            );
            self.set_alarm(id, AlarmAction::Deactivate).await;
        }
    }

    async fn set_alarm(&self, id: u64, action: AlarmAction) {
        if let Err(error) = set_alarm(self.host, AlarmType::Corrupt, id, action).await {
            // The next check retries.
            tracing::warn!("member-id" = format!("{id:x}"), %error, ?action, "failed to change the alarm CORRUPT");
        }
    }
}

/// Whether a hash reads long values. Normally their stored checksums are enough, since the scrub finds damage
/// in the values. During an alarm, the comparison decides whose data a repair discards, so a member must show
/// that it can read its own.
pub fn long_values(host: &impl LocalMember) -> LongValues {
    if raised(host).is_empty() { LongValues::Unread } else { LongValues::Read }
}

/// The members that an alarm names.
pub(crate) fn raised(host: &impl LocalMember) -> Ids {
    alarmed_members(host, AlarmType::Corrupt).into_iter().collect()
}

/// The members that `findings` show to be damaged, without those that were removed during the comparison.
fn damaged(host: &impl CorruptionHost, findings: &Findings) -> Ids {
    let cluster = host.cluster();
    // Planted: alarm-trusts-the-leader.
    if planted::is("alarm-trusts-the-leader") {
        return &findings.differing() - &Ids::from([host.id()]);
    }
    // The second argument lists the members that already have an alarm or are removed. A difference from one
    // of them is explained, and so does not add `UNKNOWN_MEMBER` to the result.
    &findings.damaged(&cluster.voters(), &(&raised(host) | &cluster.removed)) - &cluster.removed
}

/// Compares the last compaction, the current data and the sums.
async fn compare_all(host: &impl CorruptionHost) -> Findings {
    let compaction = match host.store().compacted_hashes().last() {
        Some(hash) => compare_compaction(host, hash).await,
        None => Findings::default(),
    };
    compaction.and(compare_current_data(host).await).and(compare_sums(host).await)
}

async fn compare_sums(host: &impl CorruptionHost) -> Findings {
    Findings::of_sums(&request_sums(host).await)
}

async fn compare_current_data(host: &impl CorruptionHost) -> Findings {
    hash_current_data(host).await.unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to check hash KV");
        Findings::default()
    })
}

async fn hash_current_data(host: &impl CorruptionHost) -> Result<Findings, ComparisonError> {
    let (first, _) = hash_at(host, 0).await?;
    let responses = request_hashes(host, first.revision).await;
    // After this the member has applied all that the others had when they responded.
    host.linearize().await?;
    let (second, current_revision) = hash_at(host, 0).await?;
    let checked = responses.iter().filter(|other| other.response.is_ok()).count();
    tracing::info!("number-of-peers-checked" = checked, "finished peer corruption check");
    Ok(Findings::of_current_data(host.id(), &OwnHashes { first, second, current_revision }, &responses))
}

async fn compare_compaction(host: &impl CorruptionHost, hash: &HashKv) -> Findings {
    Findings::of_compaction(host.id(), hash, &request_hashes(host, hash.revision).await)
}

/// Compares the hashes of the compactions above the revision `checked`, from the latest to the oldest. Stops
/// at a compaction whose hashes differ, or for which all members have the same hash. In the second case,
/// `checked` moves to that compaction.
async fn compare_new_compactions(host: &impl CorruptionHost, checked: &mut i64) -> Findings {
    let members: Vec<u64> = host.cluster().members.keys().copied().collect();
    let mut hashes = host.store().compacted_hashes();
    hashes.retain(|hash| hash.revision > *checked && members.len() > 1);
    let mut number = 0;
    let mut findings = Findings::default();
    for hash in hashes.iter().rev() {
        number += 1;
        findings = compare_compaction(host, hash).await;
        if findings.has_difference() {
            break;
        }
        if members.iter().all(|other| findings.agree(host.id(), *other)) {
            tracing::info!(
                "number-of-peers-checked" = members.len() - 1,
                revision = hash.revision,
                compactRevision = hash.compact_revision,
                "successfully checked hash on whole cluster"
            );
            *checked = hash.revision;
            break;
        }
    }
    if number > 0 {
        tracing::info!("number-of-hashes-checked" = number, "finished compaction hash check");
    }
    findings
}

/// Compares this member's data with all others', before it serves clients.
pub(crate) async fn initial(host: &impl CorruptionHost) -> Result<(), InitialCheckError> {
    let id = format!("{:x}", host.id());
    let timeout = host.settings().request_timeout();
    tracing::info!("local-member-id" = id, timeout = ?timeout, "starting initial corruption check");
    let hash = hash_at(host, 0).await;
    let (hash, _) = hash.map_err(|error| InitialCheckError::Unreadable(host.id(), error))?;
    let deadline = host.now() + timeout;
    let (responses, is_undecided) = loop {
        let (responses, sums) = tokio::join!(request_hashes(host, hash.revision), compare_sums(host));
        // This member may be behind, so a peer's higher revision must not count as a difference.
        // `of_compaction` is used because it compares only the hashes.
        let findings = Findings::of_compaction(host.id(), &hash, &responses).and(sums);
        // Undecided: another member differs, and no majority agrees with this one.
        let is_undecided = findings.is_undecided(host.id(), &host.cluster().voters());
        // Members that start at the same time cannot respond yet, and may have the same data as this one.
        let may_still_respond =
            responses.iter().any(|other| matches!(other.response, Err(HashError::Failed(_))));
        if !is_undecided || !may_still_respond || host.now() > deadline {
            break (responses, is_undecided);
        }
        host.sleep(RETRY).await;
    };
    for PeerHash { id: other, response } in &responses {
        let message = match response {
            Ok(response) if response.hash == hash.hash => continue,
            Ok(response) if response.at(hash.revision).contradicts(&hash) => {
                "found different hash values from remote peer"
            }
            Ok(response) if response.compact_revision == hash.compact_revision => continue,
            Ok(_) => "found different compact revision values from remote peer",
            Err(HashError::Future) => "cannot fetch hash from slow remote peer",
            Err(HashError::Compacted) => "cannot fetch hash from remote peer; local member is behind",
            Err(HashError::OtherCluster) => "cluster ID mismatch",
            Err(HashError::Failed(_)) => continue,
        };
        let response = response.as_ref().ok();
        tracing::warn!(
            "local-member-id" = id,
            "local-member-revision" = hash.revision,
            "local-member-compact-revision" = hash.compact_revision,
            "local-member-hash" = hash.hash,
            "remote-peer-id" = format!("{other:x}"),
            "remote-peer-revision" = response.map(|response| response.current_revision),
            "remote-peer-compact-revision" = response.map(|response| response.compact_revision),
            "remote-peer-hash" = response.map(|response| response.hash),
            "{message}"
        );
    }
    if is_undecided {
        return Err(InitialCheckError::Inconsistent(host.id()));
    }
    tracing::info!("local-member-id" = id, "initial corruption checking passed; no corruption");
    Ok(())
}
