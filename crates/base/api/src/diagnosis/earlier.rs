//! etcd and releases up to 0.4.0 list no problems. The serious ones follow from their figures, and their other sentences stay
//! without a name.

use crate::cairnpb::{OverviewResponse, Problem};
use crate::etcdserverpb::AlarmType;
use crate::problems::{self, Kind};

/// The 99th percentile of WAL syncs above which these releases count a disk as slow, in seconds.
const FAST_SYNC: f64 = 0.016;

pub(super) fn problems(own: &OverviewResponse) -> Vec<Problem> {
    let mut found = Vec::from_iter(own.blocked_tasks.iter().map(|text| Kind::TaskBlocked.with(text)));
    found.extend(own.advice.iter().filter_map(|text| recognize(text)));
    for alarm in &own.alarms {
        let kind = match alarm.alarm() {
            AlarmType::Nospace => Kind::QuotaReached,
            AlarmType::Corrupt => Kind::DataDiffers,
            AlarmType::None => Kind::DataDamaged,
        };
        found.push(kind.with(format!("An alarm is active for member {:x}.", alarm.member_id)));
    }
    found.extend(problems::of_quota(own.db_size_in_use.unsigned_abs(), own.quota.max(0).unsigned_abs()));
    found.extend(own.certificates.iter().flat_map(|all| problems::of_certificates(all, own.clock / 1_000)));
    if let Some(backup) = own.backup.as_ref().filter(|backup| !backup.error.is_empty()) {
        found.push(Kind::BackupFails.with(format!("The backups have a problem: {}", backup.error)));
    }
    if own.log_sync_p99 > FAST_SYNC {
        let millis = own.log_sync_p99 * 1e3;
        let fact = format!("Since its start, the 99th percentile of its WAL syncs is {millis:.0} ms.");
        found.push(Kind::DiskSlow.advise(fact));
    }
    for text in &own.advice {
        // `of_quota` has reported the same in other words.
        if text.starts_with("The store takes ") && found.iter().any(|one| one.is(Kind::QuotaNearlyReached)) {
            continue;
        }
        // The beginning of a sentence that has been reworded since.
        let fact = text.split_inclusive(". ").next().unwrap_or(text);
        if !found.iter().any(|known| known.text.starts_with(fact)) {
            found.push(Problem { text: text.clone(), ..Problem::default() });
        }
    }
    // As from 0.5.0, so that the text of a later release is preferred.
    found.into_iter().map(|one| Problem { command: String::new(), ..one }).collect()
}

/// The sentences that must have a name and a subject to be grouped. Those of etcd are the errors in its status.
fn recognize(text: &str) -> Option<Problem> {
    let before = |words: &str| text.split_once(words).map(|(start, _)| start);
    if let Some(tenant) = before(" has used ").and_then(|start| start.strip_prefix("Tenant ")) {
        Some(Kind::TenantNearlyFull.with(text).about(tenant))
    } else if let Some(who) = before(" is not connected to this one") {
        Some(Kind::MemberDisconnected.with(text).about(who.trim_start_matches("Member ")))
    } else if text.contains(" has reached its quota, and writes") || text.contains(" alarm:NOSPACE") {
        Some(Kind::QuotaReached.with(text))
    } else if text.contains(" alarm:CORRUPT") {
        Some(Kind::DataDiffers.with(text))
    } else {
        let lacks_leader = text.starts_with("There is no leader") || text == "etcdserver: no leader";
        lacks_leader.then(|| Kind::NoLeader.with(text))
    }
}

/// Names each sentence that a later release reports too.
pub(super) fn name_by_text(found: &mut [(&str, Problem)]) {
    let (nameless, named): (Vec<_>, Vec<_>) =
        found.iter_mut().map(|(_, one)| one).partition(|one| one.name.is_empty());
    for one in nameless {
        if let Some(known) = named.iter().find(|known| known.text == one.text) {
            one.clone_from(known);
        }
    }
}
