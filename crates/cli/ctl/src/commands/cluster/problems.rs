//! Finds the problems of a cluster, for `status` and `check cluster`. A *problem* is a named fault, such as a
//! nearly full tenant. A scan yields one *row* for each server, and this module passes the rows to
//! [`diagnosis`].

use std::collections::BTreeSet;

use api::cairnpb::{Cause, OverviewResponse, Problem};
pub(super) use api::diagnosis::lacks_revocations;
use api::diagnosis::{self, Report};
use api::problems::Kind;

use crate::connection::scan::topology::ServerRow;

/// Converts a row into the diagnosis' input: what is known about one server.
fn report(row: &ServerRow) -> Report<'_> {
    Report {
        id: row.listed.id,
        name: &row.name,
        peer_urls: &row.listed.peer_ur_ls,
        overview: row.overview.as_ref().map_err(String::as_str),
        is_reachable: row.absence.is_none(),
    }
}

fn reports(rows: &[ServerRow]) -> Vec<Report<'_>> {
    rows.iter().map(report).collect()
}

/// Whether a problem is shown to the operator. Only `SecretDiffers` is hidden: if two members have different
/// cluster secrets, both report that problem. The scan names the member with the wrong secret instead.
fn is_shown(problem: &Problem) -> bool {
    !problem.is(Kind::SecretDiffers)
}

/// The root causes of the problems, each once, the worst first.
pub(super) fn causes(rows: &[ServerRow]) -> Vec<Cause> {
    let mut found = diagnosis::causes(&reports(rows));
    found.retain(|cause| cause.problem.as_ref().is_some_and(is_shown));
    found
}

/// Each problem once, with the names of the servers that have it, the worst first.
pub(super) fn of(rows: &[ServerRow]) -> Vec<(String, Problem)> {
    let reports = reports(rows);
    let mut found: Vec<(BTreeSet<String>, Problem)> = Vec::new();
    for (reporter, problem) in diagnosis::all(&reports).into_iter().filter(|(_, one)| is_shown(one)) {
        // A problem is listed under the servers that it is about, or else under the server that reports it.
        let subjects = diagnosis::subjects(reporter, &problem, &reports);
        let names = if subjects.is_empty() { vec![reporter] } else { subjects };
        let names = BTreeSet::from_iter(names.into_iter().map(str::to_owned));
        // Members measure a tenant's size at different times, so their texts differ although the problem is
        // the same.
        let is_same = |known: &Problem| match problem.is(Kind::TenantNearlyFull) {
            true => (&known.name, &known.subject) == (&problem.name, &problem.subject),
            false => (&known.text, known.rank()) == (&problem.text, problem.rank()),
        };
        match found.iter_mut().find(|(_, known)| is_same(known)) {
            Some((known, _)) => known.extend(names),
            None => found.push((names, problem)),
        }
    }
    found.sort_by_key(|(_, problem)| problem.rank());
    found.into_iter().map(|(names, problem)| (Vec::from_iter(names).join(", "), problem)).collect()
}

/// The problems that are listed under the member or replica with this name.
pub(super) fn filed_under(name: &str, rows: &[ServerRow]) -> Vec<Problem> {
    diagnosis::filed_under(name, &reports(rows)).into_iter().filter(is_shown).collect()
}

pub(super) fn overviews(rows: &[ServerRow]) -> impl Iterator<Item = &OverviewResponse> {
    rows.iter().filter_map(|row| row.overview.as_ref().ok())
}

/// The name and the overview of the leader.
pub(super) fn leader(rows: &[ServerRow]) -> Option<(&str, &OverviewResponse)> {
    diagnosis::leader(&reports(rows))
}

/// The largest number of revoked certificates that any of these servers knows.
pub(super) fn most_revoked(rows: &[ServerRow]) -> u64 {
    diagnosis::most_revoked(&reports(rows))
}

/// Describes whether the leader encrypts its backups. Returns `None` if there is no leader, if the leader
/// writes no backups, or if the answer is uncertain.
pub(super) fn encryption(rows: &[ServerRow]) -> Option<String> {
    let encrypts = |one: &OverviewResponse| one.backup.as_ref()?.is_encrypted;
    let lacking =
        rows.iter().filter(|row| row.overview.as_ref().is_ok_and(|own| encrypts(own) == Some(false)));
    let lacking = Vec::from_iter(lacking.map(|row| row.name.as_str())).join(" and ");
    let leader = leader(rows)?.1;
    Some(match encrypts(leader)? {
        true if lacking.is_empty() => "encrypted".to_owned(),
        true => format!("encrypted; there is no key on {lacking} (set --backup-key-file)"),
        // The leader has no key, and has written no backup so far (`time` is 0). The reason may be that the
        // existing backups are encrypted, since a leader without a key then writes none. So "not encrypted"
        // could be wrong.
        false if leader.backup.as_ref()?.time == 0 => return None,
        false => "not encrypted (no --backup-key-file)".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_encryption_is_shown_as_members_report_it() {
        let row = |(member_id, is_encrypted)| ServerRow {
            name: format!("m{member_id}"),
            endpoint: String::new(),
            absence: None,
            listed: Default::default(),
            overview: Ok(OverviewResponse {
                header: Some(api::etcdserverpb::ResponseHeader { member_id, ..Default::default() }),
                leader: 1,
                backup: Some(api::cairnpb::Backup { is_encrypted, time: 1, ..Default::default() }),
                ..Default::default()
            }),
        };
        for (leader, follower, expected) in [
            (None, Some(false), None),
            (Some(true), None, Some("encrypted")),
            (Some(true), Some(false), Some("encrypted; there is no key on m2 (set --backup-key-file)")),
            (Some(false), Some(true), Some("not encrypted (no --backup-key-file)")),
        ] {
            assert_eq!(encryption(&[(1, leader), (2, follower)].map(row)).as_deref(), expected);
        }
    }
}
