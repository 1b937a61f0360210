//! Decides which member or replica a problem is about.
//!
//! A member sees only its own end of a link, so a slow member and its healthy peers all report each other.
//! The subject of a faulty link is the end that has more faulty links. If both ends have equally many, the
//! subject is the link, and both are named.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use super::{Report, listed};
use crate::cairnpb::Problem;
use crate::problems::Kind;

/// The problems that both ends of a link report about each other.
const LINK_PROBLEMS: [Kind; 3] = [Kind::MemberDisconnected, Kind::BadLink, Kind::SecretDiffers];

/// The other problems whose subject is a member or a replica, and not a tenant or a job.
const PROCESS_PROBLEMS: [Kind; 7] = [
    Kind::MemberDown,
    Kind::MemberBehind,
    Kind::DataDamaged,
    Kind::DataDiffers,
    Kind::BackupMissing,
    Kind::ReplicaBehind,
    Kind::SettingsDiffer,
];

/// The names of the members and replicas that a problem from [`super::all`] is about. Empty if the problem is
/// about its reporter, or about the whole cluster.
pub fn subjects<'a>(reporter: &'a str, problem: &'a Problem, reports: &[Report]) -> Vec<&'a str> {
    let subject = problem.subject.as_str();
    if subject.is_empty() || !LINK_PROBLEMS.iter().chain(&PROCESS_PROBLEMS).any(|kind| problem.is(*kind)) {
        return Vec::new();
    }
    let is_undecided =
        is_link_problem(reporter, problem, reports) && culprit(reporter, problem, reports).is_none();
    if is_undecided { vec![reporter.min(subject), reporter.max(subject)] } else { vec![subject] }
}

/// Corrects the subject of a problem that `reporter` has sent, by the reports of all members.
pub(super) fn assign(reporter: &str, problem: &mut Problem, reports: &[Report]) {
    // A replica reports its own lag, so the reporter is the subject.
    if problem.is(Kind::ReplicaBehind) {
        reporter.clone_into(&mut problem.subject);
    }
    if !is_link_problem(reporter, problem, reports) {
        return;
    }
    let Some(name) = culprit(reporter, problem, reports).map(str::to_owned) else { return };
    // `listed` joins names for a sentence, as in `m1, m2 and m3`.
    let others = listed(&Vec::from_iter(far_ends(&name, problem, reports)));
    if problem.is(Kind::BadLink) {
        "Check the CPU load of its machine, its network and its MTU.".clone_into(&mut problem.next_step);
        problem.text = format!(
            "Member {name} is slow, or its network loses packets: its links to {others} stall. {}",
            problem.next_step
        );
    } else if problem.is(Kind::SecretDiffers) {
        problem.text =
            format!("Member {name} does not share the cluster secret of {others}. {}", problem.next_step);
    }
    problem.subject = name;
}

/// Whether a problem is about a link, so that either end may be at fault. A lost or stalling link to a member
/// that is down does not count. A differing secret always counts.
fn is_link_problem(reporter: &str, problem: &Problem, reports: &[Report]) -> bool {
    let is_up = || reports.iter().any(|one| one.name == problem.subject && one.is_up(reports));
    let is_of_link = LINK_PROBLEMS.iter().any(|kind| problem.is(*kind));
    is_of_link && problem.subject != reporter && (problem.is(Kind::SecretDiffers) || is_up())
}

/// Of the two members at the ends of the link in `problem`, the one with more faulty links. None if both have
/// equally many.
fn culprit<'a>(reporter: &'a str, problem: &'a Problem, reports: &[Report]) -> Option<&'a str> {
    let count = |name| far_ends(name, problem, reports).len();
    match count(reporter).cmp(&count(&problem.subject)) {
        Ordering::Greater => Some(reporter),
        Ordering::Less => Some(&problem.subject),
        Ordering::Equal => None,
    }
}

/// The members whose links to the member `name` have a fault like `fault`, whichever end reports it. A link
/// that stalls and one that is down count alike, since the links of a slow member change between the two.
fn far_ends<'a>(name: &str, fault: &Problem, reports: &[Report<'a>]) -> BTreeSet<&'a str> {
    let is_alike = |one: &Problem| one.is(Kind::SecretDiffers) == fault.is(Kind::SecretDiffers);
    let mut ends = BTreeSet::new();
    for report in reports {
        let problems = report.overview.iter().flat_map(|own| &own.problems);
        for problem in problems.filter(|one| is_alike(one) && is_link_problem(report.name, one, reports)) {
            if report.name == name {
                ends.insert(problem.subject.as_str());
            } else if problem.subject == name {
                ends.insert(report.name);
            }
        }
    }
    ends
}
