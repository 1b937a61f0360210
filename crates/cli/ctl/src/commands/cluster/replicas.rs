//! The tree of replicas in `status`.
//!
//! A replica's *source* is the member or replica that it copies from, and is its parent in the tree. A
//! *report* is the [`Replica`] entry with which an overview describes one replica.

use std::collections::BTreeMap;

use api::cairnpb::{OverviewResponse, Replica};
use api::diagnosis::replicas::{lag, newest};
use futures_util::future::join_all;

use super::problems::overviews;
use crate::base::human;
use crate::base::table::Table;
use crate::connection::cluster::Cluster;
use crate::connection::scan::topology::ServerRow;

/// Queries the running replicas for their versions, where the reports in `rows` lack them. Cairn 0.8.0
/// neither puts the version into a report nor passes it on. The operator needs these versions, because an
/// upgrade begins with the replicas.
pub(super) async fn add_versions(cluster: &Cluster, rows: &mut [ServerRow]) {
    let tree = Tree::new(overviews(rows));
    // A replica is current if it is replicating, and so is known to run.
    let lacking = tree.reports().filter(|one| one.is_current && one.cairn_version.is_empty());
    let queries = lacking.map(async |replica| {
        // `rows` may already have the replica's own overview, which makes a query unnecessary.
        let own_overview = overviews(rows).find(|own| own.header.unwrap_or_default().member_id == replica.id);
        let version = match own_overview {
            Some(own) => own.cairn_version.clone(),
            None => cluster.reach_replica(replica).await.link.ok()?.overview().await.ok()?.cairn_version,
        };
        Some((replica.id, version))
    });
    let versions = BTreeMap::from_iter(join_all(queries).await.into_iter().flatten());
    for replica in rows.iter_mut().flat_map(|row| &mut row.overview).flat_map(|own| &mut own.replicas) {
        if let Some(version) = versions.get(&replica.id) {
            replica.cairn_version.clone_from(version);
        }
    }
}

/// All replicas that the overviews list, each with its newest report.
pub(super) struct Tree<'a> {
    /// The replicas by ID and name. The name is needed because copies of a data directory share an ID.
    replicas: BTreeMap<(u64, &'a str), &'a Replica>,
    /// The names of the members.
    members: BTreeMap<u64, &'a str>,
}

impl<'a> Tree<'a> {
    pub(super) fn new(overviews: impl Iterator<Item = &'a OverviewResponse>) -> Tree<'a> {
        let overviews = Vec::from_iter(overviews);
        let members =
            overviews.iter().map(|one| (one.header.unwrap_or_default().member_id, one.name.as_str()));
        Tree { replicas: newest(&overviews), members: members.collect() }
    }

    fn find(&self, id: u64) -> Option<&'a Replica> {
        self.replicas.range((id, "")..).next().map(|(_, replica)| *replica).filter(|replica| replica.id == id)
    }

    /// The replicas in the order of the tree, each after its source and with its depth.
    fn ordered(&self) -> Vec<(usize, &'a Replica)> {
        let mut unplaced: Vec<&Replica> = self.replicas.values().copied().collect();
        // The order is descending, so that the stack pops siblings in ascending order of their names.
        unplaced.sort_by(|one, other| other.name.cmp(&one.name));
        let is_root = |replica: &mut &Replica| self.find(replica.source_id).is_none();
        let mut stack: Vec<(usize, &Replica)> =
            unplaced.extract_if(.., is_root).map(|root| (0, root)).collect();
        let mut ordered = Vec::new();
        // Reports of different ages can form a cycle, which has no root. Any replica in it then serves as the
        // root.
        while let Some((depth, replica)) = stack.pop().or_else(|| Some((0, unplaced.pop()?))) {
            stack.extend(
                unplaced
                    .extract_if(.., |child| child.source_id == replica.id)
                    .map(|child| (depth + 1, child)),
            );
            ordered.push((depth, replica));
        }
        ordered
    }

    /// Builds the table of replicas. Returns `None` if there are none.
    pub(super) fn table(&self) -> Option<Table> {
        let mut table =
            Table::new(&[" replica", " address", " source", "lag", "watchers", " version", " state"]);
        for (depth, replica) in self.ordered() {
            let source_replica_name = self.find(replica.source_id).map(|source| source.name.as_str());
            let source = match source_replica_name.or(self.members.get(&replica.source_id).copied()) {
                Some(name) => human::one_line(name),
                None if replica.source_id == 0 => "none".to_owned(),
                None => format!("{:x}", replica.source_id),
            };
            table.rows.push(vec![
                "  ".repeat(depth) + &human::one_line(&replica.name),
                human::one_line(replica.client_urls.first().map_or("", String::as_str)),
                source,
                lag(replica),
                human::number(replica.watchers),
                if replica.cairn_version.is_empty() {
                    "unknown".to_owned()
                } else {
                    human::one_line(&replica.cairn_version)
                },
                if replica.is_current { "current" } else { "not current" }.to_owned(),
            ]);
        }
        Some(table).filter(|table| !table.rows.is_empty())
    }

    /// The newest report of each replica.
    pub(super) fn reports(&self) -> impl Iterator<Item = &'a Replica> {
        self.replicas.values().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
