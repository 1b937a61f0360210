//! The [diagnosis] of a survey's rows, for `status` and `check cluster`.

use api::cairnpb::{Cause, OverviewResponse, Problem};
pub(super) use api::diagnosis::lacks_revocations;
use api::diagnosis::{self, Report};
use api::problems::Kind;

use crate::connection::survey::census::Row;

fn report(row: &Row) -> Report<'_> {
    Report {
        id: row.listed.id,
        name: &row.name,
        peer_urls: &row.listed.peer_ur_ls,
        said: row.said.as_ref().map_err(String::as_str),
        is_reachable: row.absence.is_none(),
    }
}

fn reports(rows: &[Row]) -> Vec<Report<'_>> {
    rows.iter().map(report).collect()
}

/// Both sides report a wrong secret. The survey names the one that is wrong instead.
fn is_shown(problem: &Problem) -> bool {
    !problem.is(Kind::SecretDiffers)
}

/// Each cause once, the worst first.
pub(super) fn causes(rows: &[Row]) -> Vec<Cause> {
    let mut found = diagnosis::causes(&reports(rows));
    found.retain(|cause| cause.problem.as_ref().is_some_and(is_shown));
    found
}

/// Each problem once, with the names of those that have it, the worst first.
pub(super) fn of(rows: &[Row]) -> Vec<(String, Problem)> {
    let mut found: Vec<(String, Problem)> = Vec::new();
    for (name, problem) in diagnosis::all(&reports(rows)).into_iter().filter(|(_, one)| is_shown(one)) {
        // Members measure a tenant at different moments.
        let is_same = |known: &Problem| match problem.is(Kind::TenantNearlyFull) {
            true => (&known.name, &known.subject) == (&problem.name, &problem.subject),
            false => (&known.text, known.rank()) == (&problem.text, problem.rank()),
        };
        match found.iter_mut().find(|(_, known)| is_same(known)) {
            Some((names, _)) => *names += &format!(", {name}"),
            None => found.push((name.to_owned(), problem)),
        }
    }
    found.sort_by_key(|(_, problem)| problem.rank());
    found
}

/// The problems of one of `rows`.
pub(super) fn of_member(row: &Row, rows: &[Row]) -> Vec<Problem> {
    diagnosis::of_member(&report(row), &reports(rows)).into_iter().filter(is_shown).collect()
}

pub(super) fn answers(asked: &[Row]) -> impl Iterator<Item = &OverviewResponse> {
    asked.iter().filter_map(|asked| asked.said.as_ref().ok())
}

pub(super) fn leader(rows: &[Row]) -> Option<(&str, &OverviewResponse)> {
    diagnosis::leader(&reports(rows))
}

pub(super) fn most_revoked(rows: &[Row]) -> u64 {
    diagnosis::most_revoked(&reports(rows))
}

/// Whether the leader encrypts its backups. None if it writes none.
pub(super) fn encryption(rows: &[Row]) -> Option<String> {
    let encrypts = |one: &OverviewResponse| one.backup.as_ref()?.is_encrypted;
    let lacking = rows.iter().filter(|row| row.said.as_ref().is_ok_and(|own| encrypts(own) == Some(false)));
    let lacking = Vec::from_iter(lacking.map(|row| row.name.as_str())).join(" and ");
    let leader = leader(rows)?.1;
    Some(match encrypts(leader)? {
        true if lacking.is_empty() => "encrypted".to_owned(),
        true => format!("encrypted; there is no key on {lacking} (set --backup-key-file)"),
        // A leader that lacks the key of encrypted backups writes none.
        false if leader.backup.as_ref()?.time == 0 => return None,
        false => "not encrypted (no --backup-key-file)".to_owned(),
    })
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
