//! Compares the members with each other, before the first switch and after each.

use std::collections::BTreeMap;
use std::time::Duration;

use api::etcdserverpb::HashKvRequest;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::members::{Kind, Member, Members, know_auth_status};
use crate::base::client::Error;
use crate::connection::comparison::{self, Subject};

/// How long members may be behind, or have hashes that cannot be compared because of running compactions.
const PATIENCE: Duration = Duration::from_secs(60);

/// The pause before hashes are asked for again.
const RETRY: Duration = Duration::from_secs(1);

const SUBJECTS: [Subject; 6] = [
    Subject::Members,
    Subject::AuthRevision,
    Subject::Revision,
    Subject::Leases,
    Subject::Alarms,
    Subject::Roles,
];

/// The result of a comparison.
pub(super) enum Verdict {
    /// No difference at this revision. The sentences name what could not be compared, such as for lack of a permission.
    Same(i64, Vec<String>),
    /// The differences.
    Different(String),
    /// Why the keys could not be compared.
    Failed(String),
}

/// What to do about a difference.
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

/// Compares everything. All members have responded.
pub(super) async fn compare(members: &Members, all: &[Member]) -> Verdict {
    let subjects = Vec::from_iter(
        SUBJECTS.into_iter().filter(|one| *one != Subject::AuthRevision || know_auth_status(all)),
    );
    let found = comparison::compare(&members.voter_links(all).await, &subjects, PATIENCE).await;
    if !found.differences.is_empty() {
        return Verdict::Different(
            Vec::from_iter(found.differences.iter().map(ToString::to_string)).join(". Also, "),
        );
    }
    let gaps =
        found.gaps.iter().map(|(subject, why)| format!("the {subject} were not compared ({why})")).collect();
    match compare_keys(members, all).await {
        Verdict::Same(revision, _) => Verdict::Same(revision, gaps),
        other => other,
    }
}

async fn compare_keys(members: &Members, all: &[Member]) -> Verdict {
    const DENIED: [api::Error; 2] = [api::Error::PermissionDenied, api::Error::UserEmpty];
    let voters: Vec<&Member> = all.iter().filter(|member| !member.listed.is_learner).collect();
    let Some(first) = voters.first() else { return Verdict::Failed("the cluster has no members".to_owned()) };
    let until = Instant::now() + PATIENCE;
    let mut has_differed = false;
    loop {
        // The current revision of one member, which the others reach soon.
        let revision = match members.query(&first.listed).await {
            Ok(info) => info.status.header.map_or(0, |header| header.revision),
            Err(why) => return Verdict::Failed(why),
        };
        let asked = voters.iter().map(|member| async move {
            let link = members.link(&member.listed).await.map_err(Error::Settings)?;
            link.ask_to_read_all(HashKvRequest { revision }).await
        });
        let mut hashes = Vec::new();
        let mut trouble = String::new();
        for (member, answer) in voters.iter().zip(join_all(asked).await) {
            match answer {
                Ok(hash) => hashes.push((hash.compact_revision, hash.hash, member.name())),
                Err(error) => {
                    trouble = format!("cannot get the hash of {}: {error}", member.name());
                    if DENIED.iter().any(|denied| error.is(*denied)) {
                        return Verdict::Failed(trouble);
                    }
                }
            }
        }
        let is_late = Instant::now() > until;
        match find_difference(&hashes) {
            Some((one, other)) if has_differed => {
                return Verdict::Different(format!(
                    "at revision {revision} {one} and {other} have different data"
                ));
            }
            // etcd's hash can depend on the progress of a compaction.
            Some(_) => has_differed = true,
            None if trouble.is_empty() && hashes.windows(2).all(|pair| pair[0].0 == pair[1].0) => {
                return Verdict::Same(revision, Vec::new());
            }
            None if is_late && trouble.is_empty() => {
                return Verdict::Different(
                    "for a minute, the members have had different compacted revisions".to_owned(),
                );
            }
            None if is_late => return Verdict::Failed(trouble),
            None => {}
        }
        sleep(RETRY).await;
    }
}

/// Finds two members with the same compact revision and different hashes. Other hashes are not comparable.
fn find_difference(hashes: &[(i64, u32, String)]) -> Option<(&str, &str)> {
    let mut first: BTreeMap<i64, (u32, &str)> = BTreeMap::new();
    hashes.iter().find_map(|(compacted, hash, name)| {
        let (other, whose) = *first.entry(*compacted).or_insert((*hash, name));
        (other != *hash).then_some((whose, &name[..]))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_are_compared_at_equal_compacted_revisions() {
        let hashes = |all: [(i64, u32); 3]| {
            let names = ["a", "b", "c"].map(str::to_owned);
            let hashes: Vec<_> =
                all.into_iter().zip(names).map(|((at, hash), name)| (at, hash, name)).collect();
            find_difference(&hashes).map(|(one, other)| format!("{one}{other}"))
        };
        assert_eq!(hashes([(5, 1), (5, 1), (5, 1)]), None);
        assert_eq!(hashes([(5, 1), (7, 2), (5, 1)]), None, "one has compacted more");
        assert_eq!(hashes([(5, 1), (7, 2), (5, 3)]).as_deref(), Some("ac"));
    }
}
