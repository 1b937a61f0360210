//! `--force-new-cluster`, with the files and the network of a real member. [`controllers::recovery`] has the
//! steps.

use std::collections::BTreeSet;

use apply::recovery::RecoveryDecision;
use backend::Backend;
use controllers::ControllerSettings;
use controllers::recovery::Members;
use controllers::recovery::forced;
use controllers::recovery::survivors::{Tail, Untaken};
use controllers::startup::StoredMember;
use datadir::Action;
use tls::Listener;

use super::{StartError, startup_error};
use crate::config::Config;
use crate::repair::check_forced_start;
use crate::survivors::backups::Reader;
use crate::survivors::{self, Search};

/// Advice on how to meet the conditions of [`is_inspecting_copy`].
const INSPECTION_ADVICE: &str = "To only read this data with its history, start a copy of it with \
    --listen-peer-urls=http://127.0.0.1:12380, and without --initial-advertise-peer-urls";

/// Whether this process only serves a copy of the data for inspection: its advertised peer URLs are the
/// default ones, and it listens neither on a peer port of the member nor on the default peer port. Such a
/// copy must show its data as they are, with their history, so its revision is not raised now, but only if
/// the copy later runs as the member.
fn is_inspecting_copy(config: &Config, members: &Members) -> bool {
    // `members.own` has the peer URLs that the member list has for this member.
    let default = ControllerSettings::default().peer_urls;
    let is_usual =
        |port: &u16| members.own.iter().chain(&default).any(|url| url.ends_with(&format!(":{port}")));
    config.duties.peer_urls == default
        && !config.peer_ports.is_empty()
        && !config.peer_ports.iter().any(is_usual)
}

/// Forces a new cluster if the flag is set, and responds on the peer `ports` meanwhile. Then raises the
/// revision if a forced start requires that, so that clients never see a revision twice.
pub(crate) fn run(config: &Config, ports: &[Listener]) -> Result<(), StartError> {
    super::with_stored(config, |backend, stored| {
        if config.duties.force_new_cluster {
            survivors::wait(|| {
                crate::start::responding(ports, force(config, backend, stored, !ports.is_empty()))
            })?;
        }
        if !is_inspecting_copy(config, &Members::of(stored)) {
            forced::raise_revision(&config.dir(), (backend, stored))
                .map_err(|error| startup_error(config, error))?;
        }
        Ok(())
    })
}

/// Searches backups, members and replicas for newer writes, and then makes this member the only one.
/// `is_responding` is true if this process responds at its own peer URLs meanwhile.
async fn force(
    config: &Config,
    backend: &Backend,
    stored: &mut StoredMember,
    is_responding: bool,
) -> Result<(), StartError> {
    let dir = config.dir();
    let state = dir.state()?;
    let failed = |error| startup_error(config, error);
    let refused = |why| StartError::Cluster(format!("refusing --force-new-cluster: {why}"));
    // The tail is the end of this member's log, which is compared with the logs of the survivors: the
    // backups, members and replicas that respond.
    let mut tail = Tail::of(backend, stored).map_err(failed)?;
    let cluster = stored.shared.cluster.get();
    let members = Members::of(stored);
    // Refuses the start if an unfinished repair has moved the data aside, since the new cluster would be
    // empty.
    check_forced_start(config, cluster.members.is_empty()).map_err(StartError::Cluster)?;
    let found = if is_inspecting_copy(config, &members) {
        tracing::warn!(
            "this process advertises no peer URL and listens at another peer port than the member, so it \
             serves a copy as it is, without the newer writes of backups, members or replicas"
        );
        Vec::new()
    } else {
        state.permits(Action::Force).map_err(|denied| refused(denied.explain(&dir).to_string()))?;
        let facts = forced::facts(&config.duties, &state, stored);
        let backups = Reader::new(config.backup.as_ref(), stored.cluster_id, &cluster.backups);
        let timelines = backups.for_start(facts.needs_backups() && !config.ignore_unreadable_backups).await;
        // The peer URLs of the standbys that have reported to this cluster.
        let standbys = state.peers.standbys.unwrap_or_default().reported.into_keys().collect();
        let mut member_urls = BTreeSet::from_iter(members.others.into_values().flatten());
        // If there are other members or backups, this member's own listed URLs are searched too: this
        // directory may be a copy, while the real member still runs at those URLs and has written the
        // backups.
        if !member_urls.is_empty() || !timelines.is_empty() {
            member_urls.extend(members.own);
        }
        // This process's own URLs are queried only if it responds there. Otherwise the request would wait for
        // its timeout.
        member_urls.retain(|url| is_responding || !config.duties.peer_urls.contains(url));
        let incarnation = cluster.lineage.incarnation;
        let search = Search { config, id: stored.id, cluster_id: stored.cluster_id, incarnation };
        search.for_forced_start(&tail, timelines, &member_urls, &standbys).await
    };
    let incarnation = crate::replicas::random_id();
    let forced = forced::force((&config.duties, &dir), (backend, stored), &mut tail, &found, incarnation);
    let compared = forced.await.map_err(failed)?;
    survivors::report(&found, &compared, stored.shared.store.current_revision());
    // `ahead` has the position in `found` of the most advanced survivor whose writes were not copied, and the
    // reason why they were not.
    if let Some((at, Untaken::HasLeader)) = compared.ahead {
        return Err(refused(leader_exists_error(found[at].name())));
    }
    match survivors::loss(&found, &compared, "--force-new-cluster-drop-writes") {
        Some(loss) if compared.verdict == RecoveryDecision::WouldDropWrites => {
            Err(refused(format!("{loss}. {INSPECTION_ADVICE}")))
        }
        _ => Ok(()),
    }
}

/// The error for a forced start while the member `name` runs and has a leader. It lists the operator's
/// options.
fn leader_exists_error(name: &str) -> String {
    format!(
        "{name} is running, and its cluster has a leader, so there is no lost quorum to recover from. Nothing \
         was changed. To run this member in that cluster, remove --force-new-cluster. To make this data a \
         separate cluster, add --force-new-cluster-drop-writes. {INSPECTION_ADVICE}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_on_the_default_port_is_not_an_inspection() {
        let own = vec!["http://10.0.0.1:2381".to_owned()];
        let members = Members { own, others: Default::default(), is_in_every_quorum: false };
        let is_look = |port| {
            is_inspecting_copy(&Config { peer_ports: vec![port], ..Config::new("data".into()) }, &members)
        };
        assert_eq!([2380, 2381, 12380].map(is_look), [false, false, true]);
    }
}
