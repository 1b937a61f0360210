//! The [problems](api::problems) of a cluster, for `status` and `check cluster`: those that its members report, and those that
//! only a comparison of their reports shows.

use api::cairnpb::{OverviewResponse, Problem};
use api::etcdserverpb::AlarmType;
use api::problems::{self, Kind};

use super::replicas::Tree;
use super::tenant;
use crate::connection::survey::census::Row;

/// The 99th percentile of WAL syncs above which releases up to 0.4.0 count a disk as slow, in seconds.
const FAST_SYNC: f64 = 0.016;

/// Each problem once, with the names of those that have it, the worst first.
pub(super) fn of(rows: &[Row]) -> Vec<(String, Problem)> {
    let own =
        rows.iter().flat_map(|row| of_member(row, rows).into_iter().map(|one| (row.name.as_str(), one)));
    let tree = Tree::new(answers(rows));
    let mut found: Vec<(String, Problem)> = Vec::new();
    for (name, problem) in own.chain(tree.problems()) {
        // A read replica reports as a warning what is an error elsewhere.
        let is_as_urgent = |known: &Problem| known.rank() == problem.rank() || known.name != problem.name;
        match found
            .iter_mut()
            .find(|(_, known)| identity(&known.text) == identity(&problem.text) && is_as_urgent(known))
        {
            Some((names, known)) => {
                *names += &format!(", {name}");
                if known.name.is_empty() && !problem.name.is_empty() {
                    *known = problem;
                }
            }
            None => found.push((name.to_owned(), problem)),
        }
    }
    found.sort_by_key(|(_, problem)| problem.rank());
    found
}

pub(super) fn answers(asked: &[Row]) -> impl Iterator<Item = &OverviewResponse> {
    asked.iter().filter_map(|asked| asked.said.as_ref().ok())
}

/// The name and the overview of the leader, if it has responded. A former leader that is cut off has an older term.
pub(super) fn leader(asked: &[Row]) -> Option<(&str, &OverviewResponse)> {
    let named = asked.iter().filter_map(|asked| Some((asked.name.as_str(), asked.said.as_ref().ok()?)));
    let leading = named.filter(|(_, one)| one.header.is_some_and(|header| header.member_id == one.leader));
    leading.max_by_key(|(_, one)| one.header.map(|header| header.raft_term))
}

/// The part of a sentence that identifies a problem. Members measure a tenant at different moments.
fn identity(sentence: &str) -> &str {
    let about_tenant =
        sentence.split_once(" has used ").filter(|(subject, _)| subject.starts_with("Tenant "));
    about_tenant.map_or(sentence, |(subject, _)| subject)
}

/// The problems of one of `rows`.
pub(super) fn of_member(row: &Row, rows: &[Row]) -> Vec<Problem> {
    let Ok(own) = &row.said else { return Vec::new() };
    let mut found = if own.lists_problems { own.problems.clone() } else { of_earlier(own) };
    // Both sides report it. The survey names the one that is wrong.
    found.retain(|one| !one.is(Kind::SecretDiffers));
    // A member cannot tell a peer that is down from a link that is cut.
    for one in found.iter_mut().filter(|one| one.is(Kind::MemberDisconnected)) {
        if let Some(peer) = rows.iter().find(|peer| peer.said.is_ok() && peer.listed.name == one.subject) {
            let cause =
                one.text.find(" (").zip(one.text.rfind(')')).and_then(|(from, to)| one.text.get(from..=to));
            let (from, to, cause) = (&row.name, &peer.name, cause.unwrap_or_default());
            one.next_step =
                format!("Make {to} reachable at its peer URL {}.", peer.listed.peer_ur_ls.join(","));
            one.text =
                format!("The link from {from} to {to} is down, although both run{cause}. {}", one.next_step);
        }
    }
    if let Some((name, _)) = leader(rows) {
        for one in found.iter_mut().filter(|one| one.is(Kind::NoLeader)) {
            one.next_step = "Repair the link, or let a member lead that reaches all others.".to_owned();
            one.text =
                format!("It does not hear the leader {name}, so its clients cannot write. {}", one.next_step);
        }
    }
    let is_scheduled = own.backup.is_some() && !own.is_replica;
    if let Some((name, _)) = leader(rows).filter(|(_, leader)| is_scheduled && leader.backup.is_none()) {
        found.push(
            Kind::BackupMissing
                .advise(format!("It has --backup-url, but the leader {name} writes no backups.")),
        );
    }
    found
        .extend(lacks_revocations(own.certificates.as_ref().and_then(|all| all.revoked), most_revoked(rows)));
    let alike = answers(rows).filter(|one| one.is_replica == own.is_replica);
    found.extend(tenant::disagreement(own, alike).map(|text| Kind::TenantRulesDiffer.with(text)));
    found
}

/// The length of the longest revocation list that a member or a replica uses.
pub(super) fn most_revoked(rows: &[Row]) -> u64 {
    let of_replicas = answers(rows).flat_map(|one| &one.replicas).filter_map(|one| one.revoked);
    answers(rows).filter_map(|one| one.certificates.as_ref()?.revoked).chain(of_replicas).max().unwrap_or(0)
}

pub(super) fn lacks_revocations(count: Option<u64>, most: u64) -> Option<Problem> {
    let count = count.filter(|count| *count < most)?;
    Some(Kind::RevocationsDiffer.advise(format!("It rejects only {count} of {most} revoked certificates.")))
}

/// Whether the leader encrypts its backups. None if it writes none, or runs a release up to 0.5.0.
pub(super) fn encryption(rows: &[Row]) -> Option<String> {
    let encrypts = |one: &OverviewResponse| one.backup.as_ref()?.is_encrypted;
    let lacking = rows.iter().filter(|row| row.said.as_ref().is_ok_and(|own| encrypts(own) == Some(false)));
    let lacking = Vec::from_iter(lacking.map(|row| row.name.as_str())).join(" or ");
    Some(match encrypts(leader(rows)?.1)? {
        true if lacking.is_empty() => "encrypted".to_owned(),
        true => format!("encrypted, but not when {lacking} leads (--backup-key-file)"),
        false => "not encrypted (--backup-key-file)".to_owned(),
    })
}

/// etcd and releases up to 0.4.0 list no problems. The serious ones follow from their figures, and their other sentences stay
/// without a name.
fn of_earlier(own: &OverviewResponse) -> Vec<Problem> {
    let mut found = Vec::from_iter(own.blocked_tasks.iter().map(|text| Kind::TaskBlocked.with(text)));
    found.extend(own.alarms.iter().map(|alarm| {
        let kind = match alarm.alarm() {
            AlarmType::Nospace => Kind::QuotaReached,
            AlarmType::Corrupt => Kind::DataDiffers,
            AlarmType::None => Kind::DataDamaged,
        };
        kind.with(format!("An alarm is active for member {:x}.", alarm.member_id))
    }));
    found.extend(problems::of_quota(own.db_size_in_use.unsigned_abs(), own.quota.max(0).unsigned_abs()));
    found.extend(own.certificates.iter().flat_map(|all| problems::of_certificates(all, own.clock / 1_000)));
    if let Some(backup) = own.backup.as_ref().filter(|backup| !backup.error.is_empty()) {
        found.push(Kind::BackupFails.with(format!("The backups have a problem: {}", backup.error)));
    }
    if own.log_sync_p99 > FAST_SYNC {
        let millis = own.log_sync_p99 * 1e3;
        found.push(
            Kind::DiskSlow
                .advise(format!("Since its start, the 99th percentile of its WAL syncs is {millis:.0} ms.")),
        );
    }
    for text in &own.advice {
        if !found.iter().any(|known| known.text.starts_with(text)) {
            found.push(Problem { text: text.clone(), ..Problem::default() });
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_are_called_encrypted_only_as_far_as_members_report_it() {
        let row = |(member_id, is_encrypted)| Row {
            name: format!("m{member_id}"),
            endpoint: String::new(),
            absence: None,
            listed: Default::default(),
            said: Ok(OverviewResponse {
                header: Some(api::etcdserverpb::ResponseHeader { member_id, ..Default::default() }),
                leader: 1,
                backup: Some(api::cairnpb::Backup { is_encrypted, ..Default::default() }),
                ..Default::default()
            }),
        };
        for (leader, follower, expected) in [
            (None, Some(false), None),
            (Some(true), None, Some("encrypted")),
            (Some(true), Some(false), Some("encrypted, but not when m2 leads (--backup-key-file)")),
            (Some(false), Some(true), Some("not encrypted (--backup-key-file)")),
        ] {
            assert_eq!(encryption(&[(1, leader), (2, follower)].map(row)).as_deref(), expected);
        }
    }

    #[test]
    fn an_earlier_release_is_judged_by_its_figures_and_keeps_its_sentences() {
        let own = OverviewResponse {
            db_size_in_use: 95,
            quota: 100,
            backup: Some(api::cairnpb::Backup { error: "refused".to_owned(), ..Default::default() }),
            advice: ["The backups have a problem: refused", "Something else."].map(str::to_owned).to_vec(),
            ..OverviewResponse::default()
        };
        let names = Vec::from_iter(of_earlier(&own).into_iter().map(|one| one.name));
        assert_eq!(names, ["QuotaNearlyReached", "BackupFails", ""]);
        // etcd without a quota.
        assert_eq!(of_earlier(&OverviewResponse { db_size_in_use: 95, quota: -1, ..Default::default() }), []);
    }
}
