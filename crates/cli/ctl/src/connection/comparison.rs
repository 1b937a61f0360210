//! Compares the state of members, such as their member lists, leases and roles, while writes continue.
//!
//! Members cannot be read at the same Raft index. So each member is read in three rounds, and between two
//! rounds all members apply what any of them had committed. A *fact* is one item of the state, such as a
//! lease. It counts as a difference only if member A has it in all three rounds and member B in none. B's
//! second read lies between A's first and third in the log, so A had the fact at an index at which B lacked
//! it. Once a round leaves no such fact, the other rounds are skipped.
//!
//! Keys can be read at one revision, so [`keys`] needs no rounds.

pub(crate) mod keys;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use api::etcdserverpb::{
    AlarmRequest, AlarmType, AuthRoleGetRequest, AuthRoleListRequest, AuthStatusRequest, LeaseLeasesRequest,
    StatusRequest,
};
use futures_util::future::join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, sleep, timeout};

use super::link::{Link, reason};
use crate::base::client::Error;
use crate::base::human;

const ROUNDS: usize = 3;
/// The interval at which a member that is behind is polled.
const POLL: Duration = Duration::from_millis(50);
/// The number of roles that are requested from a member concurrently.
const ROLES_AT_ONCE: usize = 32;
/// The most facts that a message lists for each group of members.
const MAX_LISTED_FACTS: usize = 3;

/// What is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    Members,
    /// etcd reads the auth revision by proposing a Raft entry, as it does for alarms and roles. An etcd 3.4
    /// member panics when it applies that entry, so this subject must not be compared if a member runs 3.4.
    AuthRevision,
    Revision,
    Leases,
    Alarms,
    Roles,
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Subject::Members => "member lists",
            Subject::AuthRevision => "auth revisions",
            Subject::Revision => "revisions",
            Subject::Leases => "leases",
            Subject::Alarms => "alarms",
            Subject::Roles => "roles",
        })
    }
}

/// One member's state for a subject, as a set of phrases such as `the lease 7f`.
type Facts = BTreeSet<String>;

/// The facts of one round, by the name of each member that could be read.
type Round<'a> = BTreeMap<&'a str, Facts>;

/// A subject in which members differ.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Difference {
    pub(crate) subject: Subject,
    /// For each group of members, by their names, the facts that only this group has.
    only: BTreeMap<Vec<String>, Vec<String>>,
}

impl Difference {
    /// Whether this is a difference in the member lists that concerns the member `id`.
    pub(crate) fn names_member(&self, id: u64) -> bool {
        self.subject == Subject::Members
            && self.only.values().flatten().any(|fact| fact.contains(&format!(" {id:x} ")))
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let groups = self.only.iter().map(|(names, facts)| {
            let more = if facts.len() > MAX_LISTED_FACTS {
                format!(" and {} more", facts.len() - MAX_LISTED_FACTS)
            } else {
                String::new()
            };
            let verb = if names.len() == 1 { "has" } else { "have" };
            format!(
                "only {} {verb} {}{more}",
                names.join(", "),
                facts[..facts.len().min(MAX_LISTED_FACTS)].join(", ")
            )
        });
        write!(
            f,
            "the {} differ between members that have applied the same Raft entries: {}",
            self.subject,
            Vec::from_iter(groups).join("; ")
        )
    }
}

/// The result of [`compare`].
#[derive(Debug, Default)]
pub(crate) struct Comparison {
    pub(crate) differences: Vec<Difference>,
    /// The gaps in the comparison: for each subject for which a member could not be read, that member's name
    /// and the reason.
    pub(crate) gaps: BTreeMap<Subject, String>,
}

/// Compares voters, given with their names. A member is left out if it needs more than `max_wait` to respond
/// or to catch up.
pub(crate) async fn compare(
    members: &[(String, Link)],
    subjects: &[Subject],
    max_wait: Duration,
) -> Comparison {
    let mut comparison = Comparison::default();
    if members.len() < 2 {
        return comparison;
    }
    let compared = join_all(subjects.iter().map(|subject| compare_one(members, *subject, max_wait))).await;
    for (subject, (difference, gap)) in subjects.iter().zip(compared) {
        comparison.differences.extend(difference);
        comparison.gaps.extend(gap.map(|gap| (*subject, gap)));
    }
    comparison
}

async fn compare_one(
    members: &[(String, Link)],
    subject: Subject,
    max_wait: Duration,
) -> (Option<Difference>, Option<String>) {
    let mut members = Vec::from_iter(members);
    let mut rounds = Vec::new();
    let mut gap = None;
    // The Raft index that each member must have applied before it is read in the next round.
    let mut goal_index = 0;
    loop {
        let readings = members.iter().map(|(_, link)| async move {
            catch_up(link, goal_index, max_wait).await?;
            let read = timeout(max_wait, read(link, subject)).await.unwrap_or(Err(Error::Late));
            read.map_err(reason)
        });
        let mut round = Round::new();
        for ((name, _), facts) in members.iter().zip(join_all(readings).await) {
            match facts {
                Ok(facts) => drop(round.insert(name, facts)),
                Err(why) => gap = Some(format!("{name}: {why}")),
            }
        }
        members.retain(|(name, _)| round.contains_key(name.as_str()));
        rounds.push(round);
        let only = lasting_differences(&rounds);
        if only.is_empty() || rounds.len() == ROUNDS {
            return ((!only.is_empty()).then_some(Difference { subject, only }), gap);
        }
        let statuses = join_all(members.iter().map(|(_, link)| link.send(StatusRequest {}))).await;
        // A member that returns no status is left out of later rounds, because it may have been ahead of all
        // others.
        let mut has_status = statuses.iter().map(Result::is_ok);
        members.retain(|_| has_status.next() == Some(true));
        goal_index = statuses.iter().flatten().map(|status| status.raft_index).max().unwrap_or(0);
    }
}

/// Waits until a member has applied the entry `goal_index`.
async fn catch_up(link: &Link, goal_index: u64, max_wait: Duration) -> Result<(), String> {
    let until = Instant::now() + max_wait;
    while goal_index > 0 && link.send(StatusRequest {}).await.map_err(reason)?.raft_applied_index < goal_index
    {
        if Instant::now() > until {
            return Err("it is behind the other members".to_owned());
        }
        sleep(POLL).await;
    }
    Ok(())
}

/// Returns the facts that some members have in every round and another member has in no round, grouped by the
/// members that have them.
fn lasting_differences(rounds: &[Round<'_>]) -> BTreeMap<Vec<String>, Vec<String>> {
    let mut only: BTreeMap<Vec<String>, Vec<String>> = BTreeMap::new();
    // The last round has only members that all earlier rounds have too.
    let Some(last) = rounds.last() else { return only };
    let count = |name: &str, fact: &String| rounds.iter().filter(|round| round[name].contains(fact)).count();
    for fact in BTreeSet::from_iter(last.values().flatten()) {
        if last.keys().any(|name| count(name, fact) == 0) {
            let holders = last.keys().filter(|name| count(name, fact) == rounds.len());
            only.entry(holders.map(|name| (*name).to_owned()).collect()).or_default().push(fact.clone());
        }
    }
    // Drop the facts that no member had in every round.
    only.remove(&Vec::new());
    only
}

async fn read(link: &Link, subject: Subject) -> Result<Facts, Error> {
    Ok(match subject {
        Subject::Members => Facts::from_iter(link.members().await?.into_iter().map(|mut member| {
            member.peer_ur_ls.sort();
            let role = if member.is_learner { "learner" } else { "voter" };
            format!("the {role} {:x} at {}", member.id, human::one_line(&member.peer_ur_ls.join(",")))
        })),
        Subject::AuthRevision => {
            // The overview of a member that runs etcd has 0 as its auth revision, so `AuthStatus` is
            // requested instead.
            let revision = match link.overview().await?.auth_revision {
                0 => link.send(AuthStatusRequest {}).await?.auth_revision,
                revision => revision,
            };
            Facts::from([format!("auth revision {revision}")])
        }
        Subject::Revision => {
            let header = link.send(StatusRequest {}).await?.header.unwrap_or_default();
            Facts::from([format!("revision {}", header.revision)])
        }
        Subject::Leases => {
            let leases = link.send(LeaseLeasesRequest {}).await?.leases;
            leases.iter().map(|lease| format!("the lease {:x}", lease.id)).collect()
        }
        Subject::Alarms => {
            Facts::from_iter(link.send(AlarmRequest::default()).await?.alarms.iter().map(|one| {
                let kind = AlarmType::try_from(one.alarm).map_or("unknown", |kind| kind.as_str_name());
                format!("the alarm {kind} for {:x}", one.member_id)
            }))
        }
        Subject::Roles => {
            let roles = link.send(AuthRoleListRequest {}).await?.roles;
            let each = stream::iter(roles).map(|role| read_role(link, role)).buffered(ROLES_AT_ONCE);
            each.try_concat().await?.into_iter().collect()
        }
    })
}

async fn read_role(link: &Link, role: String) -> Result<Vec<String>, Error> {
    let permissions = match link.send(AuthRoleGetRequest { role: role.clone() }).await {
        Err(error) if error.is(api::Error::RoleNotFound) => return Ok(Vec::new()),
        // For the role root, some releases return a permission for all keys instead of the stored
        // permissions.
        Ok(_) if role == "root" => Vec::new(),
        response => response?.perm,
    };
    let role = human::one_line(&role);
    let described = permissions.iter().map(|one| {
        let kind = one.perm_type().as_str_name();
        let key = one.key.escape_ascii();
        let end = one.range_end.escape_ascii();
        format!("{kind} of [{key}, {end}) in the role {role}")
    });
    Ok(described.chain([format!("the role {role}")]).collect())
}

#[cfg(test)]
mod tests {
    use testkit::Random;

    use super::*;

    /// Three members apply one log of grants and revocations, each at its own pace. `skipped` is a grant that
    /// the first one lacks.
    fn compare_during_writes(
        random: &mut Random,
        skipped: Option<usize>,
    ) -> BTreeMap<Vec<String>, Vec<String>> {
        // Each lease lives for these entries. The first one is never revoked.
        let mut lifetimes = Vec::from_iter((0..60).map(|granted| granted..granted + 1 + random.below(12)));
        lifetimes[0].end = usize::MAX;
        let mut rounds = Vec::new();
        let mut goal_index = 0;
        for _ in 0..ROUNDS {
            let applied = ["a", "b", "c"].map(|name| (name, goal_index + random.below(10)));
            goal_index = applied.iter().map(|(_, index)| *index).max().unwrap_or(0);
            rounds.push(Round::from(applied.map(|(name, index)| {
                let has = |lease: &usize| {
                    lifetimes[*lease].contains(&index) && (name, Some(*lease)) != ("a", skipped)
                };
                (name, (0..lifetimes.len()).filter(has).map(|lease| format!("the lease {lease}")).collect())
            })));
        }
        lasting_differences(&rounds)
    }

    #[test]
    fn concurrent_writes_cause_no_false_difference() {
        testkit::seeds::each(0..5_000, |seed| {
            let random = &mut Random::new(seed);
            assert_eq!(compare_during_writes(random, None), BTreeMap::new());
            let difference =
                Difference { subject: Subject::Leases, only: compare_during_writes(random, Some(0)) };
            assert_eq!(
                difference.to_string(),
                "the leases differ between members that have applied the same Raft entries: only b, c have \
                 the lease 0"
            );
        });
    }
}
