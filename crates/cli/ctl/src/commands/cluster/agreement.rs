//! Finds members that disagree on the member list or on the auth revision, for `status` and `check cluster`.
//!
//! The comparison queries the members directly, so it also works for etcd, which does not compare its members
//! itself.

use std::time::Duration;

use api::cairnpb::{OverviewResponse, Peer};
use api::problems::{Kind as Problem, advise_no_replacement};
use futures_util::future::join_all;

use crate::connection::comparison::{Subject, compare};
use crate::connection::link::Link;
use crate::connection::scan::Scan;
use crate::connection::scan::topology::{Finding, Kind, ServerRow};

/// How long the comparison waits for a member to respond or to catch up. It is also the pause between the two
/// checks of [`misplaced_learners`].
const MAX_WAIT: Duration = Duration::from_secs(2);

/// What the comparison has found.
pub(super) struct Agreement {
    pub(super) findings: Vec<Finding>,
    lists_differ: bool,
}

impl Agreement {
    pub(super) async fn of(scan: &Scan) -> Agreement {
        let rows = &scan.topology.members;
        let links = rows.iter().filter_map(|row| Some((row.name.clone(), scan.link(row).ok()?)));
        let voters = Vec::from_iter(links.filter(|(_, link)| !link.is_learner()));
        // Reading the auth revision proposes a Raft entry, at which etcd 3.4 panics. So no reachable voter
        // may run 3.4. The version of a member that is down is unknown, so some voter must also run Cairn,
        // whose presence rules out an unseen member of 3.4.
        let may_read_auth_revision = voters.iter().any(|(_, link)| link.is_cairn)
            && !voters.iter().any(|(_, link)| link.status.version.starts_with("3.4."));
        let subjects = [Subject::Members, Subject::AuthRevision];
        let subjects =
            if may_read_auth_revision && scan.anchor.has_quorum { &subjects[..] } else { &subjects[..1] };
        let (comparison, mut findings) =
            tokio::join!(compare(&voters, subjects, MAX_WAIT), misplaced_learners(rows, &voters));
        for difference in &comparison.differences {
            let next_step = match difference.subject {
                Subject::Members => Problem::MemberListsDiffer.next_step(),
                _ => {
                    "Members with the higher auth revision drop writes that the other members acknowledge. \
                     Follow 'Members have different auth revisions' in docs/reference/corruption.md."
                }
            };
            let name = "cluster".to_owned();
            let text = format!("{difference}. {next_step}").replacen("the", "The", 1);
            findings.push(Finding { kind: Kind::Disagreement, name, endpoint: String::new(), text });
        }
        Agreement {
            findings,
            lists_differ: comparison.differences.iter().any(|one| one.subject == Subject::Members),
        }
    }

    /// If the member lists differ, returns the advice that replaces any advice to remove a member.
    pub(super) fn next_step(&self) -> Option<&'static str> {
        self.lists_differ.then(|| Problem::MemberListsDiffer.next_step())
    }

    /// If the member lists differ, deletes the advice to replace a member from the members' reports.
    pub(super) fn correct_advice(&self, rows: &mut [ServerRow]) {
        for overview in
            rows.iter_mut().filter_map(|row| row.overview.as_mut().ok()).filter(|_| self.lists_differ)
        {
            advise_no_replacement(&mut overview.problems);
        }
    }
}

/// Finds the learners that have never started, and at whose peer URL another member of this cluster responds.
/// A member that was just replaced also responds there, but only until it learns of its removal, so the check
/// is repeated after a pause.
async fn misplaced_learners(rows: &[ServerRow], voters: &[(String, Link)]) -> Vec<Finding> {
    let is_misplaced = |learner: &ServerRow, overview: &OverviewResponse| {
        // "to field mismatch" is the refusal of a member that has another ID than the dialled one. That is
        // expected if the learner is to replace that member in an automatic repair.
        let reaches_another =
            |peer: &Peer| peer.dial_failure.contains("to field mismatch") && !peer.is_repair_successor;
        overview.peers.iter().any(|peer| peer.id == learner.listed.id && reaches_another(peer))
    };
    let mut learners =
        Vec::from_iter(rows.iter().filter(|row| row.listed.is_learner && row.listed.name.is_empty()));
    learners
        .retain(|learner| rows.iter().flat_map(|row| &row.overview).any(|one| is_misplaced(learner, one)));
    if learners.is_empty() {
        return Vec::new();
    }
    tokio::time::sleep(MAX_WAIT).await;
    let later = join_all(voters.iter().map(|(_, link)| link.overview())).await;
    learners.retain(|learner| later.iter().flatten().any(|one| is_misplaced(learner, one)));
    let finding = |learner: &ServerRow| Finding {
        kind: Kind::Disagreement,
        name: learner.name.clone(),
        endpoint: learner.endpoint.clone(),
        text: format!(
            "This learner has never started, and its peer URL {} belongs to a running member that is \
             missing from the member list. {}",
            learner.listed.peer_ur_ls.join(","),
            Problem::MemberListsDiffer.next_step()
        ),
    };
    learners.into_iter().map(finding).collect()
}
