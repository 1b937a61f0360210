//! Finds the replicas of a cluster, and their problems, in the overviews of the members.
//!
//! Each replica reports every second to its *source*, the server that it copies from. Overviews include these
//! reports. A report's `silence` is its age in seconds.

use std::collections::BTreeMap;

use crate::cairnpb::{OverviewResponse, Problem, Replica};
use crate::problems::Kind;

/// After this many seconds without a report, a replica counts as silent, and may have been replaced.
const SILENT_SECONDS: f64 = 4.0;

/// The newest report of each replica that has not been replaced. The map's key has the name besides the ID,
/// since copies of a data directory share an ID.
pub fn newest<'a>(overviews: &[&'a OverviewResponse]) -> BTreeMap<(u64, &'a str), &'a Replica> {
    let mut replicas: BTreeMap<(u64, &str), &Replica> = BTreeMap::new();
    for replica in overviews.iter().flat_map(|one| &one.replicas) {
        let known = replicas.entry((replica.id, &replica.name)).or_insert(replica);
        *known = if replica.silence < known.silence { replica } else { known };
    }
    // Drop silent replicas that another process has replaced. A replica that was promoted to a member, or
    // restarted without its data, reappears with the same name and another ID. If a Kubernetes Deployment has
    // replaced a replica, the new replica has the same client URL.
    let reporting = Vec::from_iter(replicas.values().copied().filter(|one| one.silence < SILENT_SECONDS));
    let is_replaced = |silent: &Replica| {
        let is_shared = |url: &String| !url.contains("//localhost:") && silent.client_urls.contains(url);
        // The replica is replaced if a process with its name has sent an overview, or if a reporting replica
        // has its name or one of its client URLs. A `localhost` URL does not count, because it identifies no
        // machine.
        overviews.iter().any(|one| one.name == silent.name)
            || reporting.iter().any(|one| one.name == silent.name || one.client_urls.iter().any(is_shared))
    };
    replicas.retain(|_, replica| replica.silence < SILENT_SECONDS || !is_replaced(replica));
    replicas
}

/// How far a replica is behind, with the unit.
pub fn lag(replica: &Replica) -> String {
    if replica.lag < 1.0 { format!("{:.0} ms", replica.lag * 1e3) } else { format!("{:.1} s", replica.lag) }
}

/// The newest reports of the replicas that were not queried directly, and so have no overview of their own.
pub(super) fn not_queried<'a>(overviews: &[&'a OverviewResponse]) -> Vec<&'a Replica> {
    let has_responded = |id| overviews.iter().any(|one| one.header.unwrap_or_default().member_id == id);
    newest(overviews).into_values().filter(|replica| !has_responded(replica.id)).collect()
}

/// The problems of the [`not_queried`] replicas, each with the replica's name.
pub(super) fn problems<'a>(overviews: &[&'a OverviewResponse]) -> Vec<(&'a str, Problem)> {
    let of_one = |replica: &'a Replica| {
        let name = replica.name.as_str();
        // `is_current` is false if the replica is too far behind its source, or silent.
        let late = (!replica.is_current).then(|| match replica.silence {
            SILENT_SECONDS.. => format!(
                "Replica {name} has not reported to its source for {:.0} s. It is stopped or disconnected.",
                replica.silence
            ),
            _ if replica.applied_index == 0 => format!("Replica {name} is fetching its data."),
            _ => {
                format!(
                    "Replica {name} is {} behind the cluster. It is stopped, disconnected or slow.",
                    lag(replica)
                )
            }
        });
        let late = late.map(|text| Kind::ReplicaBehind.with(text).about(name));
        late.into_iter().chain(replica.problems.clone()).map(move |one| (name, one))
    };
    not_queried(overviews).into_iter().flat_map(of_one).collect()
}
