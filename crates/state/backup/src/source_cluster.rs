//! Detects that the source cluster, from whose backups this cluster was restored, is running too.
//!
//! A restore with other members gives another cluster ID, so the two clusters neither connect nor conflict in
//! one folder. Only the restored cluster checks, by polling for new manifests of the source cluster at its
//! own `--backup-url`. So a test restore or a staging copy raises no problem in the source cluster, and a
//! copy with a URL of its own finds nothing. The check compares no clocks, and works without permission to
//! write.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::archive::Archive;
use crate::catalog::{Cache, Catalog};
use crate::control::Control;
use crate::error::Error;
use crate::manifest::{Id, Member, PUBLISHED};
use crate::relatives::Relatives;
use crate::search::HEARTBEAT;
use crate::session::IDLE_HEARTBEAT;
use crate::source::Source;

/// The interval at which a leader lists the folder of each [`Ancestor`].
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// How often a follower checks whether it has become the leader.
const LEADERSHIP_POLL: Duration = Duration::from_secs(2);

/// A running cluster publishes a manifest within this time, even if it is idle. `IDLE_HEARTBEAT` is the
/// seconds between an idle leader's manifests, and `HEARTBEAT` the most seconds that a leader needs to
/// publish one that is due.
const MAX_SILENCE: Duration = Duration::from_secs((IDLE_HEARTBEAT + 2 * HEARTBEAT).unsigned_abs());

/// A running cluster from which this one was restored, directly or through other restores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceCluster {
    /// The source cluster's ID.
    pub cluster: u64,
    /// The timeline that the source cluster writes.
    pub timeline: Id,
    /// The source cluster's members, if its manifests name them.
    pub members: Vec<Member>,
}

impl SourceCluster {
    /// Describes the problem to the operator of the restored cluster, whose ID is `own`.
    pub fn describe(&self, own: u64) -> String {
        let SourceCluster { cluster, timeline, members } = self;
        let place = |member: &Member| format!("{} at {}", member.name, member.peer_urls.join(","));
        let members = Vec::from_iter(members.iter().map(place)).join("; ");
        let members = if members.is_empty() { members } else { format!(" ({members})") };
        format!(
            "This cluster {own:x} was restored from cluster {cluster:x}, which is running too{members}, and \
             backs up to the same URL as timeline {timeline}. Writes that the original cluster accepts are \
             missing from this cluster."
        )
    }
}

/// Keeps [`Control::source_clusters`] current. Never returns.
pub(crate) async fn monitor(source: &impl Source, archive: &Archive, control: &Control) {
    // Only a cluster that was restored from backups has a parent timeline.
    let Some(parent) = source.beginning().parent else { return std::future::pending().await };
    let mut ancestors = None;
    loop {
        if source.leading_term().is_none() {
            ancestors = None;
            control.state.lock().source_clusters.clear();
            source.sleep(LEADERSHIP_POLL).await;
            continue;
        }
        // Errors of the bucket are ignored here, since the writer reports them.
        if ancestors.is_none() {
            ancestors = Ancestor::all(archive, parent.timeline).await.ok();
        }
        let mut running = Vec::new();
        for ancestor in ancestors.iter_mut().flatten() {
            let _ = ancestor.poll(source.elapsed()).await;
            // Report an ancestor that has written recently, and has not recorded its stop.
            running.extend(
                ancestor
                    .written_at
                    .filter(|at| source.elapsed() < *at + MAX_SILENCE)
                    .and(ancestor.unstopped.clone()),
            );
        }
        let known = std::mem::replace(&mut control.state.lock().source_clusters, running.clone());
        for source_cluster in
            running.iter().filter(|one| known.iter().all(|known| known.cluster != one.cluster))
        {
            tracing::error!(
                error = source_cluster.describe(archive.cluster),
                "the original cluster, from whose backups this cluster was restored, is still running"
            );
        }
        source.sleep(POLL_INTERVAL).await;
    }
}

/// A cluster from which this one descends by restores, and what this leader has seen in that cluster's
/// folder.
struct Ancestor {
    archive: Archive,
    cache: Cache,
    /// The files in `published` at the last poll.
    markers: BTreeSet<String>,
    /// The files that only a running leader adds, at the last poll: see `liveness`.
    signs_of_life: BTreeSet<String>,
    /// When a poll last found a new sign of life.
    written_at: Option<Duration>,
    /// The description of this ancestor, which is reported while the ancestor shows signs of life. `None` if
    /// its last leader has recorded its stop, or an operator has retired its timeline.
    unstopped: Option<SourceCluster>,
}

impl Ancestor {
    /// Finds the clusters from which this one descends by restores. This cluster was restored from the
    /// timeline `parent`.
    async fn all(own: &Archive, parent: Id) -> Result<Vec<Ancestor>, Error> {
        let clusters = Catalog::of_all(own).await?;
        let ids = Relatives::of(&clusters).ancestors(own.cluster, parent);
        let mut ancestors = Vec::new();
        for (archive, catalog) in clusters.into_iter().filter(|(archive, _)| ids.contains(&archive.cluster)) {
            let (markers, signs_of_life) = Default::default();
            let mut ancestor = Ancestor {
                archive,
                cache: Cache::new(),
                markers,
                signs_of_life,
                written_at: None,
                unstopped: None,
            };
            ancestor.update(&catalog);
            // Write a note that asks the ancestor's leader for a manifest now, since an idle cluster would
            // publish its next one only after minutes.
            if ancestor.unstopped.is_some() {
                ancestor.archive.request_recheck(&catalog.request_suffix()).await;
            }
            ancestors.push(ancestor);
        }
        Ok(ancestors)
    }

    async fn poll(&mut self, now: Duration) -> Result<(), Error> {
        let listed = self.archive.objects.list(PUBLISHED).await?;
        if listed
            .iter()
            .filter_map(|object| object.name.rsplit('/').next())
            .any(|file| !self.markers.contains(file))
        {
            let catalog = Catalog::of_manifests(&self.archive, &mut self.cache).await?;
            if catalog.signs_of_life().iter().any(|file| !self.signs_of_life.contains(*file)) {
                self.written_at = Some(now);
            }
            self.update(&catalog);
        }
        Ok(())
    }

    fn update(&mut self, catalog: &Catalog) {
        self.markers = catalog.markers.keys().cloned().collect();
        self.signs_of_life = catalog.signs_of_life().into_iter().map(str::to_owned).collect();
        // The cluster may still be running if the newest manifest of its latest timeline is not closed. It
        // may also be running if a note shows that a later timeline has begun, which has no backup yet
        // (`successor`).
        let unstopped =
            catalog.latest().filter(|one| !one.newest().closed || catalog.successor(one).is_some()).last();
        let cluster = self.archive.cluster;
        self.unstopped = unstopped.map(|one| SourceCluster {
            cluster,
            timeline: one.id,
            members: one.newest().members.clone(),
        });
    }
}
