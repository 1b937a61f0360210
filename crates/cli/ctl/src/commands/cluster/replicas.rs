//! The tree of replicas in `status`.

use std::collections::BTreeMap;

use api::cairnpb::{OverviewResponse, Problem, Replica};
use api::problems::Kind;

use crate::base::sheet::{self, Sheet};

/// The seconds without a report after which a replica may have been replaced. It reports every second.
const SILENT: f64 = 4.0;

/// All replicas that the overviews name, each by its newest report.
pub(super) struct Tree<'a> {
    /// By ID and name, since copies of a data directory share an ID.
    replicas: BTreeMap<(u64, &'a str), &'a Replica>,
    /// The names of the members.
    members: BTreeMap<u64, &'a str>,
}

impl<'a> Tree<'a> {
    pub(super) fn new(overviews: impl Iterator<Item = &'a OverviewResponse>) -> Tree<'a> {
        let mut tree = Tree { replicas: BTreeMap::new(), members: BTreeMap::new() };
        for overview in overviews {
            tree.members.insert(overview.header.unwrap_or_default().member_id, &overview.name);
            for replica in &overview.replicas {
                let known = tree.replicas.entry((replica.id, &replica.name)).or_insert(replica);
                *known = if replica.silence < known.silence { replica } else { known };
            }
        }
        // A replica that has become a member, or has returned without its data, has its name and another ID. One that a
        // Deployment has replaced has left its client URL to others.
        let reporting: Vec<&Replica> =
            tree.replicas.values().copied().filter(|one| one.silence < SILENT).collect();
        let is_replaced = |gone: &Replica| {
            let is_shared = |url: &String| !url.contains("//localhost:") && gone.client_urls.contains(url);
            tree.members.values().any(|name| *name == gone.name)
                || reporting.iter().any(|one| one.name == gone.name || one.client_urls.iter().any(is_shared))
        };
        tree.replicas.retain(|_, replica| replica.silence < SILENT || !is_replaced(replica));
        tree
    }

    fn find(&self, id: u64) -> Option<&'a Replica> {
        self.replicas.range((id, "")..).next().map(|(_, replica)| *replica).filter(|replica| replica.id == id)
    }

    /// Each replica with its depth, below its source.
    fn ordered(&self) -> Vec<(usize, &'a Replica)> {
        let mut left: Vec<&Replica> = self.replicas.values().copied().collect();
        left.sort_by(|one, other| other.name.cmp(&one.name));
        let is_root = |replica: &mut &Replica| self.find(replica.source_id).is_none();
        let mut stack: Vec<(usize, &Replica)> = left.extract_if(.., is_root).map(|root| (0, root)).collect();
        let mut ordered = Vec::new();
        // Reports of different ages can form a circle, which has no root.
        while let Some((depth, replica)) = stack.pop().or_else(|| Some((0, left.pop()?))) {
            stack.extend(
                left.extract_if(.., |child| child.source_id == replica.id).map(|child| (depth + 1, child)),
            );
            ordered.push((depth, replica));
        }
        ordered
    }

    /// None if there are no replicas.
    pub(super) fn table(&self) -> Option<Sheet> {
        let mut table = Sheet::new(&[" replica", " address", " source", "lag", "watchers", " state"]);
        for (depth, replica) in self.ordered() {
            let of_replica = self.find(replica.source_id).map(|source| source.name.as_str());
            let source = match of_replica.or(self.members.get(&replica.source_id).copied()) {
                Some(name) => sheet::name(name),
                None if replica.source_id == 0 => "none".to_owned(),
                None => format!("{:x}", replica.source_id),
            };
            table.rows.push(vec![
                "  ".repeat(depth) + &sheet::name(&replica.name),
                sheet::name(replica.client_urls.first().map_or("", String::as_str)),
                source,
                lag(replica),
                sheet::number(replica.watchers),
                if replica.is_current { "current" } else { "not current" }.to_owned(),
            ]);
        }
        Some(table).filter(|table| !table.rows.is_empty())
    }

    pub(super) fn reports(&self) -> impl Iterator<Item = &'a Replica> {
        self.replicas.values().copied()
    }

    /// The problems of the replicas that have not responded themselves, each with the replica's name.
    pub(super) fn problems(&self) -> impl Iterator<Item = (&'a str, Problem)> {
        self.reports().filter(|replica| !self.members.contains_key(&replica.id)).flat_map(|replica| {
            let late =
                (!replica.is_current).then(|| match replica.applied_index == 0 && replica.silence < SILENT {
                    true => "This replica is fetching its data.".to_owned(),
                    false => format!("This replica is stopped, cut off or behind, by {}.", lag(replica)),
                });
            let late = late.map(|text| Kind::ReplicaBehind.with(text));
            late.into_iter().chain(replica.problems.clone()).map(|one| (replica.name.as_str(), one))
        })
    }
}

fn lag(replica: &Replica) -> String {
    if replica.lag < 1.0 { format!("{:.0} ms", replica.lag * 1e3) } else { format!("{:.1} s", replica.lag) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_that_is_gone_is_a_problem_unless_it_was_replaced() {
        let replica = |id: u64, name: &str, silence: f64| Replica {
            id,
            name: name.to_owned(),
            client_urls: vec![format!(
                "http://{}:2379",
                if name.starts_with("pod") { "service" } else { "localhost" }
            )],
            silence,
            is_current: silence == 0.0,
            ..Replica::default()
        };
        let replicas = vec![
            replica(1, "gone", 900.0),
            replica(2, "pod", 900.0),
            replica(3, "pod", 0.0),
            replica(4, "joined", 900.0),
            replica(5, "pod-of-the-last-rollout", 900.0),
            replica(6, "other", 0.0),
        ];
        let overview =
            OverviewResponse { name: "joined".to_owned(), replicas, ..OverviewResponse::default() };
        let tree = Tree::new([&overview].into_iter());
        assert_eq!(tree.problems().map(|(name, _)| name).collect::<Vec<_>>(), ["gone"]);
    }

    #[test]
    fn each_replica_is_listed_once_below_its_newest_source() {
        let replica = |id: u64, source_id, silence| Replica {
            id,
            name: format!("r{id}"),
            source_id,
            silence,
            ..Replica::default()
        };
        let replicas = vec![
            replica(1, 9, 0.0),
            replica(2, 9, 0.0),
            replica(3, 2, 5.0),
            replica(3, 1, 0.0),
            replica(4, 5, 0.0),
            replica(5, 4, 0.0),
        ];
        let overview = OverviewResponse { replicas, ..OverviewResponse::default() };
        let table = Tree::new([&overview].into_iter()).table().expect("there are replicas");
        assert_eq!(
            table.rows.iter().map(|row| row[0].as_str()).collect::<Vec<_>>(),
            ["r1", "  r3", "r2", "r4", "  r5"]
        );
    }
}
