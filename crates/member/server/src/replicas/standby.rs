//! The problems that a replica reports to its source. They are sent together with its lag, so `cairn status`
//! gets them from any member, without a connection to the replica.
//!
//! A replica counts as a *standby* if other machines can use its peer URL, since it could then be promoted.
//! Any other replica is a *read replica*.

use api::cairnpb::{Problem, Replica};
use api::problems::{Kind, Severity};
use apply::Cluster;
use controllers::ControllerSettings;

use super::checks::is_local;
use crate::member::Member;

/// Stores the problems and the number of revoked certificates that this replica's next reports to its source
/// will contain. Sends nothing itself.
pub fn report(member: &Member, mut problems: Vec<Problem>, revoked: Option<u64>) {
    let Some(follower) = &member.replication.follower else { return };
    let is_standby = is_standby(&member.config().duties, &member.cluster());
    for problem in &mut problems {
        // All problems of a read replica become warnings, because the cluster's safety does not depend on it.
        // On a standby, only the two disk problems do, because any replica may have a cheap or temporary
        // disk.
        if !is_standby || problem.is(Kind::DiskSlow) || problem.is(Kind::NoVolume) {
            Severity::Warning.name().clone_into(&mut problem.severity);
        }
    }
    *follower.condition.lock() = Replica { problems, revoked, is_standby, ..Replica::default() };
}

/// A message for each setting that makes this standby unusable.
pub fn mistakes(member: &Member) -> Vec<String> {
    let cluster = member.cluster();
    let is_current = member.replication.upstream().is_some_and(|upstream| upstream.is_current(member.now()));
    // The settings are compared only on a current replica, because a former member finds itself in its member
    // list until it has caught up with the handover.
    match is_current && cluster.lineage.fence.is_none() {
        true => compare(&member.config().duties, &cluster),
        false => Vec::new(),
    }
}

fn are_local(urls: &[String]) -> bool {
    urls.iter().all(|url| is_local(url))
}

fn is_standby(own: &ControllerSettings, cluster: &Cluster) -> bool {
    // If the whole cluster is on one machine, loopback URLs are usable too.
    let is_one_machine =
        are_local(&own.client_urls) && cluster.members.values().all(|one| are_local(&one.peer_urls));
    !are_local(&own.peer_urls) || is_one_machine
}

fn compare(own: &ControllerSettings, cluster: &Cluster) -> Vec<String> {
    if !is_standby(own, cluster) {
        return Vec::new();
    }
    // URLs with `localhost`, such as the defaults, do not clash: they lead to a different process on each
    // machine.
    let overlap = |some: &[String], others: &[String]| {
        some.iter().any(|url| others.contains(url) && !url.contains("//localhost:"))
    };
    let members = || cluster.members.values();
    // A client URL clashes only if the cluster has several members, and exactly one of them has the URL. A
    // URL that several members or the only member advertise may be that of a load balancer.
    let owners = Vec::from_iter(members().filter(|one| overlap(&one.client_urls, &own.client_urls)));
    // For each flag, the member that has the same value as this standby.
    let taken = [
        ("name", members().find(|one| one.name == own.name)),
        ("initial-advertise-peer-urls", members().find(|one| overlap(&one.peer_urls, &own.peer_urls))),
        (
            "advertise-client-urls",
            owners.first().copied().filter(|_| owners.len() == 1 && members().len() > 1),
        ),
    ];
    let mut found = Vec::from_iter(taken.into_iter().filter_map(|(flag, owner)| {
        Some(format!(
            "This standby has the same --{flag} as member {}. Restart the standby with a value of its own.",
            owner?.name
        ))
    }));
    if are_local(&own.client_urls) && !members().any(|one| are_local(&one.client_urls)) {
        found.push(
            "This standby advertises only a loopback address, which clients on other machines cannot reach. \
             Set its --advertise-client-urls to an address that they can reach."
                .to_owned(),
        );
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a member from three words: its name, its host for peers and its host for clients.
    fn process(words: &str) -> apply::Member {
        let words = Vec::from_iter(words.split(' '));
        let [peer_urls, client_urls] = [1, 2].map(|at| vec![format!("http://{}:{at}", words[at])]);
        apply::Member { name: words[0].to_owned(), peer_urls, client_urls, ..Default::default() }
    }

    #[test]
    fn only_a_standby_needs_a_name_and_urls_of_its_own() {
        for (members, own, expected) in [
            ("a a a,b b b", "s s s", &[][..]),
            ("a a a,b b b", "a a s", &["--name as member a", "peer-urls as member a"]),
            ("a a a,b b b", "s s b", &["client-urls as member b"]),
            ("a a a,b b b", "s s localhost", &["loopback"]),
            ("a a a,b b b", "a 127.0.0.1 localhost", &[]),
            ("a a balancer,b b balancer", "s s balancer", &[]),
            ("a a balancer", "s s balancer", &[]),
            ("a localhost localhost", "s localhost localhost", &[]),
            ("a a localhost,b b localhost", "s s localhost", &[]),
        ] {
            let members = (1..).zip(members.split(',').map(process)).collect();
            let apply::Member { name, peer_urls, client_urls, .. } = process(own);
            let settings = ControllerSettings { name, peer_urls, client_urls, ..Default::default() };
            let found = compare(&settings, &Cluster { members, ..Cluster::default() });
            assert_eq!(found.len(), expected.len(), "{own}: {found:?}");
            assert!(found.iter().zip(expected).all(|(text, part)| text.contains(part)), "{own}: {found:?}");
        }
    }
}
