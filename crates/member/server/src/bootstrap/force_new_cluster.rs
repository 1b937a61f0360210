//! `--force-new-cluster`, with the files and the network of a real member. [`duties::recovery`] has the steps.

use std::collections::BTreeSet;

use apply::recovery::Verdict;
use backend::Backend;
use datadir::StateFile;
use duties::DutySettings;
use duties::recovery::Members;
use duties::recovery::forced;
use duties::recovery::survivors::Tail;
use duties::startup::StoredMember;

use super::{StartError, startup_error};
use crate::config::Config;
use crate::repair::check_forced_start;
use crate::survivors::backups::Reader;
use crate::survivors::{self, Search};

/// Whether this process only looks at a copy of the data: it advertises no peer URL, and was told to listen at none of the member's
/// ports. The copy must show what it has, with its history. If it ever runs as the member, its revision is raised then.
fn is_look_at_copy(config: &Config, members: &Members) -> bool {
    let default = DutySettings::default().peer_urls;
    let is_usual =
        |port: &u16| members.own.iter().chain(&default).any(|url| url.ends_with(&format!(":{port}")));
    config.duties.peer_urls == default
        && !config.peer_ports.is_empty()
        && !config.peer_ports.iter().any(is_usual)
}

/// Forces a new cluster if the flag is set, and raises the revision if that is due. Returns true if the data must be opened again.
pub(super) fn run(config: &Config, backend: &Backend, stored: &mut StoredMember) -> Result<bool, StartError> {
    let has_taken = config.duties.force_new_cluster && survivors::wait(|| force(config, backend, stored))?;
    let dir = config.dir();
    if !dir.has(StateFile::RaiseRevision)? || is_look_at_copy(config, &Members::of(stored)) {
        return Ok(has_taken);
    }
    let is_raised = forced::raise_revision(&dir, (backend, stored));
    Ok(is_raised.map_err(|error| startup_error(config, error))? || has_taken)
}

/// Returns true if it has taken entries.
async fn force(config: &Config, backend: &Backend, stored: &mut StoredMember) -> Result<bool, StartError> {
    let (dir, failed) = (config.dir(), |error| startup_error(config, error));
    let mut tail = Tail::of(backend, stored).map_err(failed)?;
    let (cluster, members) = (stored.shared.cluster.get(), Members::of(stored));
    check_forced_start(config, cluster.members.is_empty()).map_err(StartError::Cluster)?;
    let is_look = is_look_at_copy(config, &members);
    if !is_look && dir.has(StateFile::Outvoted)? {
        return Err(StartError::Cluster(format!(
            "refusing --force-new-cluster: this member's data differs from that of a majority of the members. \
             Force the cluster on another member, or restore a backup. To keep this data instead, delete {}",
            dir.path(StateFile::Outvoted).display()
        )));
    }
    let mut urls = BTreeSet::from_iter(members.others.values().flatten().cloned());
    urls.extend(duties::identity::standby_urls(&dir));
    let search = Search {
        config,
        id: stored.id,
        cluster_id: stored.cluster_id,
        incarnation: cluster.lineage.incarnation,
    };
    let found = match is_look {
        true => {
            tracing::warn!(
                "this process advertises no peer URL and listens at another peer port than the member, so it \
                 serves a copy as it is, without the newer writes of backups, members or replicas"
            );
            Vec::new()
        }
        false => {
            let facts = forced::facts(&config.duties, &dir, stored).map_err(failed)?;
            let backups = Reader::new(config.backup.as_ref(), stored.cluster_id, &cluster.backups);
            let timelines =
                backups.for_start(facts.needs_backups() && !config.ignore_unreadable_backups).await;
            search.run(&tail, timelines, &urls).await
        }
    };
    let incarnation = crate::replicas::random_id();
    let forced = forced::force((&config.duties, &dir), (backend, stored), &mut tail, &found, incarnation);
    let compared = forced.await.map_err(failed)?;
    survivors::report(&found, &compared, stored.shared.store.current_revision());
    match survivors::loss(&found, &compared, "--force-new-cluster-drop-writes") {
        Some(loss) if compared.verdict == Verdict::WouldDropWrites => {
            Err(StartError::Cluster(format!("refusing --force-new-cluster: {loss}")))
        }
        _ => Ok(!compared.taken_from.is_empty()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_by_hand_with_the_default_port_is_no_look_at_a_copy() {
        let own = vec!["http://10.0.0.1:2381".to_owned()];
        let members = Members { own, others: Default::default(), is_in_every_quorum: false };
        let is_look = |port| {
            is_look_at_copy(&Config { peer_ports: vec![port], ..Config::new("data".into()) }, &members)
        };
        assert_eq!([2380, 2381, 12380].map(is_look), [false, false, true]);
    }
}
