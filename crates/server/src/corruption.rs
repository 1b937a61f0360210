//! Checks that all members have the same data, in etcd's three ways and one of Cairn's.
//!
//! | check | when | by | if members differ |
//! |---|---|---|---|
//! | initial | before clients are served, if the gate `InitialCorruptCheck` is on | a member that starts with data | it does not start |
//! | periodic | every `--corrupt-check-time` | the leader | the alarm `CORRUPT` |
//! | of compactions | every `--compact-hash-check-time`, unless the gate `CompactHashCheck` is off | the leader | the alarm `CORRUPT` |
//! | of sums | every five seconds | the leader | the alarm `CORRUPT` |
//!
//! The first two hash the whole store on every member when they run. The third compares the hashes that each member made at
//! its last compactions: the compactor hashes the history that it is about to compact, so a member that compacts every five
//! minutes reads its store once in that time, with low priority. The last one reads nothing: each member sums up what it
//! applies, and keeps a checksum of its users, roles, leases, member list and revision ([`apply::Sums`]). Members of etcd
//! have no such sums.
//!
//! A majority decides which members are damaged (`verdict`). If one check leaves no majority, the others run too, and a
//! difference that still names no member raises the alarm for member 0. While an alarm is raised the leader repeats all
//! checks, and ends the alarm when its cause is gone (`causes`). Data that are in dispute are not copied (`copies`).
//!
//! A lone member hashes too, since HashKV answers a compacted revision with the hash taken when it was compacted, as etcd does.
//! Hashing that took more than 50 ms pauses for twenty times as long as it took, so that no client can keep a disk busy by
//! compacting.

mod causes;
pub(crate) mod copies;
mod peer_hashes;
mod verdict;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::{AlarmRequest, AlarmType};
use mvcc::{HashKv, ReadError};
use parking_lot::Mutex;

use crate::calls::hashes::HashError;
use crate::member::Member;
use crate::repair;
use causes::Causes;
use peer_hashes::PeerHash;
use verdict::{Findings, Ids, OwnHashes, UNKNOWN_MEMBER};

/// The time before members that did not respond, or whose hashes differ, are asked again.
const RETRY: Duration = Duration::from_millis(250);

/// A comparison of all data is followed by a pause this many times as long, if it is repeated because of an alarm.
const PAUSE_FACTOR: u32 = 4;

/// Runs the periodic checks while this member leads, until it stops.
pub(crate) async fn monitor(member: &Arc<Member>) {
    let monitor = Monitor { member, causes: Mutex::default() };
    tokio::join!(monitor.check_current_data(), monitor.check_compactions(), monitor.check_sums());
}

/// The checks of one member, which raise and end the alarm.
struct Monitor<'a> {
    member: &'a Arc<Member>,
    causes: Mutex<Causes>,
}

impl Monitor<'_> {
    async fn check_current_data(&self) {
        let (member, interval) = (self.member, self.member.config().corrupt_check);
        if interval.is_zero() {
            return;
        }
        tracing::info!(
            "local-member-id" = format!("{:x}", member.id()),
            interval = ?interval,
            "enabled corruption checking"
        );
        loop {
            tokio::time::sleep(interval).await;
            if member.raft().is_leader() {
                let findings = compare_current_data(member).await;
                if findings.has_difference() {
                    self.raise(&findings.and(compare_sums(member).await)).await;
                }
            }
        }
    }

    async fn check_compactions(&self) {
        let member = self.member;
        if !member.config().compact_hash_check {
            return;
        }
        let mut checked = 0;
        loop {
            tokio::time::sleep(member.config().compact_hash_check_time).await;
            if member.raft().is_leader() {
                let mut findings = compare_new_compactions(member, &mut checked).await;
                if damaged(member, &findings).contains(&UNKNOWN_MEMBER) {
                    findings = findings.and(compare_all(member).await);
                }
                self.raise(&findings).await;
            }
        }
    }

    /// Compares the sums, and all data if these leave no majority, an alarm is raised, or the check before a snapshot has found a
    /// difference.
    async fn check_sums(&self) {
        let member = self.member;
        let mut pause_ends = Instant::now();
        loop {
            self.causes.lock().follow(&raised(member), &member.cluster());
            tokio::time::sleep(member.config().sum_interval).await;
            if !member.raft().is_leader() {
                continue;
            }
            let mut findings = compare_sums(member).await;
            self.end_alarms(&findings).await;
            for id in findings.self_reported() {
                repair::leader::report_unrepaired(member, *id).await;
            }
            let has_found_difference = &member.snapshots().has_found_difference;
            if has_found_difference.load(Ordering::Relaxed)
                || !raised(member).is_empty()
                || damaged(member, &findings).contains(&UNKNOWN_MEMBER)
            {
                let began = Instant::now();
                if began < pause_ends {
                    continue;
                }
                has_found_difference.store(false, Ordering::Relaxed);
                findings = findings.and(compare_all(member).await);
                pause_ends = Instant::now() + PAUSE_FACTOR * began.elapsed();
            }
            self.raise(&findings).await;
            self.end_alarms(&findings).await;
        }
    }

    /// Raises the alarm for the damaged members, except for those that repair themselves.
    async fn raise(&self, findings: &Findings) {
        let member = self.member;
        for id in damaged(member, findings).into_iter().filter(|id| !member.has_corrupt_alarm(*id)) {
            // If writes are refused already, an alarm that names the member is better: it ends with the member's removal.
            if repair::is_left_to_itself(member, id).await && !member.has_corrupt_alarm(UNKNOWN_MEMBER) {
                tracing::warn!("member-id" = format!("{id:x}"), "left a damaged member to repair itself");
                continue;
            }
            let message = match id {
                UNKNOWN_MEMBER => "members differ, and no majority shows which one is damaged",
                _ => "a member differs from a majority of the voters",
            };
            tracing::error!("member-id" = format!("{id:x}"), "{message}; raising the alarm CORRUPT");
            self.set_alarm(id, AlarmAction::Activate).await;
        }
        self.causes.lock().note(&raised(member), findings);
    }

    async fn end_alarms(&self, findings: &Findings) {
        let ended = self.causes.lock().ended(&raised(self.member), findings, &self.member.cluster());
        for id in ended {
            tracing::info!(
                "member-id" = format!("{id:x}"),
                "the cause of the alarm CORRUPT is gone; ending it"
            );
            self.set_alarm(id, AlarmAction::Deactivate).await;
        }
    }

    async fn set_alarm(&self, id: u64, action: AlarmAction) {
        let alarm = AlarmRequest { member_id: id, action: action.into(), alarm: AlarmType::Corrupt.into() };
        if let Err(error) = self.member.propose(alarm).await {
            // The next check retries.
            tracing::warn!("member-id" = format!("{id:x}"), %error, ?action, "failed to change the alarm CORRUPT");
        }
    }
}

/// The members that an alarm names.
fn raised(member: &Member) -> Ids {
    member.alarms().get(AlarmType::Corrupt.into()).map(|alarm| alarm.member_id).collect()
}

/// The verdict, without members that were removed while they were compared.
fn damaged(member: &Member, findings: &Findings) -> Ids {
    let cluster = member.cluster();
    &findings.damaged(&cluster.voters(), &(&raised(member) | &cluster.removed)) - &cluster.removed
}

/// True if a majority of the voters has applied, compacted or stored something else than this member.
pub(crate) async fn differs_from_majority(member: &Arc<Member>) -> bool {
    let is_named = |findings: Findings| damaged(member, &findings).contains(&member.id());
    is_named(compare_sums(member).await) || is_named(compare_all(member).await)
}

/// Compares the last compaction, the current data and the sums.
async fn compare_all(member: &Arc<Member>) -> Findings {
    let compaction = match member.store().compacted_hashes().last() {
        Some(hash) => compare_compaction(member, hash).await,
        None => Findings::default(),
    };
    compaction.and(compare_current_data(member).await).and(compare_sums(member).await)
}

async fn compare_sums(member: &Member) -> Findings {
    Findings::of_sums(&member.ask_sums().await)
}

/// Repeats a comparison of hashes that has found a difference. A compaction between two responses can change the hash of a
/// store without keys, in etcd and so here: see [`mvcc::Store::hash_kv`].
async fn confirmed<F: Future<Output = Findings>>(compare: impl Fn() -> F) -> Findings {
    let findings = compare().await;
    if !findings.has_difference() {
        return findings;
    }
    tokio::time::sleep(RETRY).await;
    compare().await
}

async fn compare_current_data(member: &Member) -> Findings {
    confirmed(|| async {
        hash_current_data(member).await.unwrap_or_else(|error| {
            tracing::warn!(error, "failed to check hash KV");
            Findings::default()
        })
    })
    .await
}

async fn hash_current_data(member: &Member) -> Result<Findings, String> {
    let text = |error: ReadError| error.to_string();
    let (first, _) = member.hash_at(0).await.map_err(text)?;
    let answers = member.ask_hashes(first.revision).await;
    // After this the member has applied all that the others had when they responded.
    member.linearize().await.map_err(|error| error.to_string())?;
    let (second, current_revision) = member.hash_at(0).await.map_err(text)?;
    let checked = answers.iter().filter(|other| other.answer.is_ok()).count();
    tracing::info!("number-of-peers-checked" = checked, "finished peer corruption check");
    Ok(Findings::of_current_data(member.id(), &OwnHashes { first, second, current_revision }, &answers))
}

async fn compare_compaction(member: &Member, hash: &HashKv) -> Findings {
    confirmed(|| async {
        Findings::of_compaction(member.id(), hash, &member.ask_hashes(hash.revision).await)
    })
    .await
}

/// Compares the compactions above `checked` from the latest to the oldest, until one differs or has the hashes of all
/// members. That one is the new `checked` if all are equal.
async fn compare_new_compactions(member: &Member, checked: &mut i64) -> Findings {
    let members: Vec<u64> = member.cluster().members.keys().copied().collect();
    let mut hashes = member.store().compacted_hashes();
    hashes.retain(|hash| hash.revision > *checked && members.len() > 1);
    let (mut number, mut findings) = (0, Findings::default());
    for hash in hashes.iter().rev() {
        number += 1;
        findings = compare_compaction(member, hash).await;
        if findings.has_difference() {
            break;
        }
        if members.iter().all(|other| findings.agree(member.id(), *other)) {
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
///
/// # Errors
/// Another member holds something else, and no majority agrees with this one, with etcd's text; or the store cannot be read.
pub(crate) async fn initial(member: &Arc<Member>) -> Result<(), String> {
    let id = format!("{:x}", member.id());
    let timeout = member.request_timeout();
    tracing::info!("local-member-id" = id, timeout = ?timeout, "starting initial corruption check");
    let hash = member.hash_at(0).await;
    let (hash, _) = hash.map_err(|error| format!("{id} failed to fetch hash ({error})"))?;
    let until = Instant::now() + timeout;
    let (answers, is_in_doubt) = loop {
        let (answers, sums) = tokio::join!(member.ask_hashes(hash.revision), compare_sums(member));
        // This member may be behind, so only equal revisions are compared, as those of a compaction are.
        let findings = Findings::of_compaction(member.id(), &hash, &answers).and(sums);
        let is_in_doubt = findings.is_in_doubt(member.id(), &member.cluster().voters());
        // Members that start at the same time cannot respond yet, and may have the same data as this one.
        let may_still_respond = answers.iter().any(|other| matches!(other.answer, Err(HashError::Failed(_))));
        if !is_in_doubt || !may_still_respond || Instant::now() > until {
            break (answers, is_in_doubt);
        }
        tokio::time::sleep(RETRY).await;
    };
    for PeerHash { id: other, answer } in &answers {
        let message = match answer {
            Ok(answer) if answer.hash == hash.hash => continue,
            Ok(answer) if answer.compact_revision == hash.compact_revision => {
                "found different hash values from remote peer"
            }
            Ok(_) => "found different compact revision values from remote peer",
            Err(HashError::Future) => "cannot fetch hash from slow remote peer",
            Err(HashError::Compacted) => "cannot fetch hash from remote peer; local member is behind",
            Err(HashError::OtherCluster) => "cluster ID mismatch",
            Err(HashError::Failed(_)) => continue,
        };
        let answer = answer.as_ref().ok();
        tracing::warn!(
            "local-member-id" = id,
            "local-member-revision" = hash.revision,
            "local-member-compact-revision" = hash.compact_revision,
            "local-member-hash" = hash.hash,
            "remote-peer-id" = format!("{other:x}"),
            "remote-peer-revision" = answer.map(|answer| answer.current_revision),
            "remote-peer-compact-revision" = answer.map(|answer| answer.compact_revision),
            "remote-peer-hash" = answer.map(|answer| answer.hash),
            "{message}"
        );
    }
    if is_in_doubt {
        return Err(format!("{id} found data inconsistency with peers"));
    }
    tracing::info!("local-member-id" = id, "initial corruption checking passed; no corruption");
    Ok(())
}
