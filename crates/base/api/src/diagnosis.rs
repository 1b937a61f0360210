//! Turns the reports of all members into the list that `cairn status` and the console display.
//!
//! [`all`] returns every [problem](crate::problems): those that members and replicas report, and those that
//! only a comparison of their reports shows. [`causes`] groups them for display. Both use a problem's name
//! and *subject*, which is the member, replica, tenant or job that it is about. Only the module `etcd` parses
//! message texts, because etcd reports no named problems.
//!
//! A problem about another process is listed under that process, and not under those that report it: see
//! [`subjects`].

mod causes;
mod etcd;
pub mod replicas;
mod settings;
mod subject;
#[cfg(test)]
mod tests;

pub use causes::causes;
pub use subject::subjects;

use crate::cairnpb::{OverviewResponse, Peer, Problem, Tenant};
use crate::problems::Kind;

/// What is known about a member, or about a replica that was queried.
#[derive(Clone, Copy, Debug)]
pub struct Report<'a> {
    /// The ID of the member or replica.
    pub id: u64,
    /// The name, or the ID in hexadecimal if the member has never started.
    pub name: &'a str,
    /// The peer URLs from the member list.
    pub peer_urls: &'a [String],
    /// The overview that the process has returned, or the reason why there is none.
    pub overview: Result<&'a OverviewResponse, &'a str>,
    /// Whether the process has responded at all, even with an error.
    pub is_reachable: bool,
}

impl Report<'_> {
    /// What the other members report about their connections to this one.
    fn peer_entries<'a>(&self, reports: &[Report<'a>]) -> impl Iterator<Item = &'a Peer> {
        overviews(reports).flat_map(|one| &one.peers).filter(|peer| peer.id == self.id)
    }

    /// Whether this process has responded, or any member has a working link to it.
    pub fn is_up(&self, reports: &[Report]) -> bool {
        let is_reached = self.peer_entries(reports).any(|peer| peer.is_connected && !peer.has_bad_link);
        self.overview.is_ok() || self.is_reachable || is_reached
    }
}

fn overviews<'a>(reports: &[Report<'a>]) -> impl Iterator<Item = &'a OverviewResponse> {
    reports.iter().filter_map(|report| report.overview.ok())
}

/// The name and the overview of the leader, if it has responded. A former leader that is cut off has an older
/// term.
pub fn leader<'a>(reports: &[Report<'a>]) -> Option<(&'a str, &'a OverviewResponse)> {
    let named = reports.iter().filter_map(|report| Some((report.name, report.overview.ok()?)));
    let leading = named.filter(|(_, one)| one.header.is_some_and(|header| header.member_id == one.leader));
    leading.max_by_key(|(_, one)| one.header.map(|header| header.raft_term))
}

/// Every problem, with the name of the member or replica that reports it.
pub fn all<'a>(reports: &[Report<'a>]) -> Vec<(&'a str, Problem)> {
    let own = |report: &Report<'a>| {
        let name = report.name;
        problems_of_process(report, reports).into_iter().map(move |one| (name, one))
    };
    let mut found = Vec::from_iter(reports.iter().flat_map(own));
    found.extend(replicas::problems(&Vec::from_iter(overviews(reports))));
    found.extend(settings::differences(reports));
    found
}

/// The problems to list under the member or replica `name`. A problem is listed under its subjects. If none
/// of them has returned an overview, it is listed under its reporter.
pub fn filed_under(name: &str, reports: &[Report]) -> Vec<Problem> {
    let has_overview = |name: &&str| reports.iter().any(|one| one.name == *name && one.overview.is_ok());
    let mut found: Vec<Problem> = Vec::new();
    for (reporter, problem) in all(reports) {
        let owners = Vec::from_iter(subjects(reporter, &problem, reports).into_iter().filter(has_overview));
        let belongs = if owners.is_empty() { reporter == name } else { owners.contains(&name) };
        if belongs && found.iter().all(|known| (&known.name, &known.text) != (&problem.name, &problem.text)) {
            found.push(problem);
        }
    }
    found.sort_by_key(Problem::rank);
    found
}

/// The problems of the process that `report` describes, refined and extended by comparing it with all
/// `reports`.
fn problems_of_process(report: &Report, reports: &[Report]) -> Vec<Problem> {
    let Ok(own) = report.overview else { return Vec::new() };
    // A member that runs etcd lists no problems, so they are inferred from its status.
    let mut found = if own.lists_problems { own.problems.clone() } else { etcd::problems(own) };
    let leader = leader(reports);
    for one in &mut found {
        // A member cannot distinguish a peer that is down from a link that is cut. If the peer is up, blame
        // the link.
        if one.is(Kind::MemberDisconnected)
            && let Some(peer) = reports.iter().find(|peer| peer.name == one.subject && peer.is_up(reports))
        {
            let cause = dial_failure(peer.peer_entries(&[*report])).map(|error| format!(" ({error})"));
            let from = report.name;
            let to = peer.name;
            let cause = cause.unwrap_or_default();
            let fact = format!("The link from {from} to {to} is down, although both run{cause}.");
            reword(one, &fact, format!("Make {to} reachable at its peer URL {}.", peer.peer_urls.join(",")));
        } else if one.is(Kind::NoLeader)
            && let Some((name, _)) = leader
        {
            let fact = format!(
                "This member receives no messages from the leader {name}, so its clients cannot write."
            );
            reword(
                one,
                &fact,
                "Repair the network between the two, or move the leadership to a member that reaches all others."
                    .to_owned(),
            );
        }
        // Corrects the problem's subject: for a faulty link, it is the end that has more faulty links.
        subject::assign(report.name, one, reports);
    }
    let has_backup_url = own.backup.is_some() && !own.is_replica;
    if let Some((name, _)) = leader.filter(|(_, leader)| has_backup_url && leader.backup.is_none()) {
        let fact = format!("The leader {name} writes no backups, although other members have --backup-url.");
        // `advise` appends the kind's default next step to the fact, and `about` sets the subject.
        found.push(Kind::BackupMissing.advise(fact).about(name));
    }
    // The number of certificates on this process's revocation list, if it has one.
    let revoked = own.certificates.as_ref().and_then(|all| all.revoked);
    found.extend(lacks_revocations(revoked, most_revoked(reports)));
    let same_role = overviews(reports).filter(|one| one.is_replica == own.is_replica);
    found.extend(tenant_disagreement(own, same_role).map(|text| Kind::TenantRulesDiffer.with(text)));
    found
}

/// Replaces the text and the next step of a problem, and sets the command that it suggests to `cairn status`.
fn reword(problem: &mut Problem, fact: &str, next_step: String) {
    problem.text = format!("{fact} {next_step}");
    problem.next_step = next_step;
    "cairn status".clone_into(&mut problem.command);
}

/// Joins names for a sentence, as in `m1, m2 and m3`.
fn listed(names: &[&str]) -> String {
    match names {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => names.concat(),
    }
}

/// The first connection error in these reports about a peer.
fn dial_failure<'a>(peer_entries: impl Iterator<Item = &'a Peer>) -> Option<&'a str> {
    peer_entries.map(|peer| peer.dial_failure.as_str()).find(|error| !error.is_empty())
}

/// The length of the longest revocation list that a member or a replica uses.
pub fn most_revoked(reports: &[Report]) -> u64 {
    let of_members = overviews(reports).filter_map(|one| one.certificates.as_ref()?.revoked);
    let of_replicas = overviews(reports).flat_map(|one| &one.replicas).filter_map(|one| one.revoked);
    of_members.chain(of_replicas).max().unwrap_or(0)
}

/// Returns a problem if a certificate revocation list has only `count` entries, while the longest list has
/// `most`.
pub fn lacks_revocations(count: Option<u64>, most: u64) -> Option<Problem> {
    let count = count.filter(|count| *count < most)?;
    Some(Kind::RevocationsDiffer.advise(format!(
        "It rejects only {count} of {most} revoked certificates, because its revocation list is incomplete."
    )))
}

/// Returns a description if the member `own` lacks tenant settings that the members in `all` have, or runs
/// etcd and so ignores them. Either happens after a member was rolled back to etcd while tenants were in use.
fn tenant_disagreement<'a>(
    own: &OverviewResponse,
    mut all: impl Iterator<Item = &'a OverviewResponse>,
) -> Option<String> {
    if own.cairn_version.is_empty() {
        return all.any(OverviewResponse::has_tenancy).then(|| {
            "This member runs etcd, so it ignores tenants and --keep-history, which the \
             cluster uses. Switch the member to Cairn, or stop using these features."
                .to_owned()
        });
    }
    let has_rule = |one: &Tenant| {
        let rule = (&one.name, &one.prefix, one.quota, &one.user, one.write_rate);
        own.tenants
            .iter()
            .any(|known| (&known.name, &known.prefix, known.quota, &known.user, known.write_rate) == rule)
    };
    // Only members that have applied the same entries are compared, since a lagging one differs only for a
    // moment.
    let peers = all.filter(|other| other.applied_index == own.applied_index);
    let Tenant { name, .. } = peers.flat_map(|other| &other.tenants).find(|one| !has_rule(one))?;
    Some(format!(
        "This member and another member have different settings for tenant {name}, because one of them has \
         missed a change. Run `cairn tenant set {name}` again with all of the tenant's flags. To remove the \
         tenant instead, run `cairn tenant remove {name}` through a member that has it."
    ))
}

impl OverviewResponse {
    /// Whether the member has a tenant, or retains compacted history (`--keep-history`). etcd supports
    /// neither.
    pub fn has_tenancy(&self) -> bool {
        !self.tenants.is_empty() || self.history.as_ref().is_some_and(|history| history.seconds > 0)
    }
}
