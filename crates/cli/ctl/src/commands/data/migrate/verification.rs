//! Compares the members with each other, before the first member is migrated and after each one.

use std::time::Duration;

use super::members::{Kind, Member, Members, support_auth_status};
use crate::connection::comparison::keys::{self, Keys};
use crate::connection::comparison::{self, Subject};

/// How long a comparison waits for members that lag, and for running compactions, during which the members'
/// hashes cannot be compared.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// The *subjects*: the parts of the members' state that are compared besides the keys.
const SUBJECTS: [Subject; 6] = [
    Subject::Members,
    Subject::AuthRevision,
    Subject::Revision,
    Subject::Leases,
    Subject::Alarms,
    Subject::Roles,
];

/// The result of a comparison.
pub(super) enum ComparisonResult {
    /// The members have the same data at this revision. Each string describes a subject that could not be
    /// compared, for example for lack of a permission.
    Same(i64, Vec<String>),
    /// The members differ, as the text describes.
    Different(String),
    /// The keys could not be compared, for this reason.
    Failed(String),
}

/// The advice to the operator if the members differ. `to` is the server to which the members are being
/// migrated.
pub(super) fn next_step(all: &[Member], to: Kind) -> &'static str {
    let runs = |kind| all.iter().any(|member| member.kind() == Some(kind));
    match to {
        Kind::Cairn if runs(Kind::Cairn) && runs(Kind::Etcd) => {
            "Do not switch another member. To go back to etcd, run the same command with --back \
             --dry-run=false. The members will still differ, so then fix the difference as \
             docs/reference/corruption.md describes"
        }
        Kind::Cairn if runs(Kind::Cairn) => {
            "Fix the difference as docs/reference/corruption.md describes. To go back to etcd, run the same \
             command with --back --dry-run=false; the members will still differ"
        }
        Kind::Cairn => {
            "These etcd members already differ. Before you migrate, fix the difference as \
             docs/reference/corruption.md describes"
        }
        Kind::Etcd => {
            "The members will still differ on etcd, so after the migration fix the difference as \
             docs/reference/corruption.md describes"
        }
    }
}

/// Compares all subjects, and then the keys. Call it only if every member in `all` has responded.
pub(super) async fn compare(members: &Members, all: &[Member]) -> ComparisonResult {
    // etcd 3.4 panics at the request for the auth revision, so that subject is skipped if a member may run
    // 3.4.
    let subjects = Vec::from_iter(
        SUBJECTS.into_iter().filter(|one| *one != Subject::AuthRevision || support_auth_status(all)),
    );
    let voters = members.voter_links(all).await;
    let found = comparison::compare(&voters, &subjects, MAX_WAIT).await;
    if !found.differences.is_empty() {
        return ComparisonResult::Different(
            Vec::from_iter(found.differences.iter().map(ToString::to_string)).join(". Also, "),
        );
    }
    // A gap is a subject that could not be read from some member.
    let gaps =
        found.gaps.iter().map(|(subject, why)| format!("the {subject} were not compared ({why})")).collect();
    let is_linked = |id| voters.iter().any(|(_, link)| link.header().member_id == id);
    if let Some(silent) = all.iter().find(|member| !member.listed.is_learner && !is_linked(member.listed.id))
    {
        return ComparisonResult::Failed(format!("{} does not respond", silent.name()));
    }
    match keys::compare(&voters, MAX_WAIT).await {
        Keys::Same { revision } => ComparisonResult::Same(revision, gaps),
        Keys::Different(what) => ComparisonResult::Different(what),
        Keys::CompactedDifferently => ComparisonResult::Different(
            "for a minute, the members have had different compacted revisions".to_owned(),
        ),
        Keys::NotCompared(why) => ComparisonResult::Failed(why),
    }
}
