//! Finds the revision that an undo goes back to. If `--to` is missing, that revision comes from the history
//! of the container that `--namespace` or `--crd` names.

use kubernetes::Container;

use super::backup::{Backup, Found};
use super::container::{before_deletion, last_deletion, title};
use super::deletion_start::{self, Deletion};
use super::history::History;
use crate::base::command::Call;
use crate::base::failure::Failure;
use crate::connection::cluster::Cluster;
use crate::reading::backups::Location;
use crate::reading::point_in_time::RevisionFlag;
use crate::reading::roots::Versions as _;
use crate::reading::scope::Scope;

/// The two revisions of an undo, and the backups in which they were looked up.
pub(super) struct Target {
    /// The revision whose state is wanted.
    pub(super) to: i64,
    /// The last revision that is undone; none for the current one.
    pub(super) seen: Option<i64>,
    /// The backups, if they were read.
    pub(super) backup: Option<Backup>,
}

impl Target {
    /// Finds the target in the cluster's history, or in the backups at `location`. `seen` is the revision of
    /// `--seen`.
    pub(super) async fn find(
        call: &Call,
        cluster: &Cluster,
        scope: &Scope,
        mut location: Option<Location>,
        mut seen: Option<i64>,
    ) -> Result<Target, Failure> {
        let mut to = call.flags.text("to").to_owned();
        // The loop repeats only if `to` is empty and the container was created again after its deletion. That
        // case sets `to`, so the second iteration is the last.
        loop {
            let revision_flag = Some(RevisionFlag { flag: "to", text: &to }).filter(|_| !to.is_empty());
            // If the cluster's history has the deletion, the backups are not used, because they may not have
            // such a recent deletion yet.
            if let Some((container, place)) = scope.container().zip(location.as_ref())
                // The operator has not named a cluster or a timeline in the backups.
                && !place.is_chosen()
                && is_recent(cluster, &container, revision_flag).await
            {
                location = None;
            }
            let found = match &location {
                Some(location) => {
                    Backup::read(call, cluster, scope, location.clone(), revision_flag, seen).await?
                }
                None => in_history(call, cluster, scope, revision_flag, seen).await?,
            };
            match found {
                Found::State(to, backup) => return Ok(Target { to, seen, backup: backup.map(|one| *one) }),
                Found::CreatedAgain { deleted, is_own } => {
                    let name = scope.container().as_ref().map(title).unwrap_or_default();
                    eprintln!(
                        "The {name} was deleted at revision {deleted}, and exists again. Later writes are kept."
                    );
                    to = (deleted - 1).to_string();
                    // `is_own` means that `deleted` is a revision of the running cluster, and not of another
                    // cluster or timeline. Only then can the undo end at that revision.
                    seen = seen.or(is_own.then_some(deleted));
                }
            }
        }
    }
}

/// Whether the cluster's history has the beginning of the deletion that is to be undone.
async fn is_recent(cluster: &Cluster, container: &Container, to: Option<RevisionFlag<'_>>) -> bool {
    let history = History::Cluster(cluster);
    // `Began` has the revision at which the deletion began, so `--to` must be the revision before.
    // `Deletion::None` means that the container is neither deleted nor terminating now. `last_of` then looks
    // for an earlier deletion.
    match (deletion_start::of_container(history, container, cluster.revision).await, to) {
        (Ok(Deletion::Began(mark)), to) => to.is_none_or(|to| to.text.parse() == Ok(mark - 1)),
        (Ok(Deletion::None), None) => {
            matches!(deletion_start::last_of(history, container).await, Ok(Deletion::Began(_)))
        }
        _ => false,
    }
}

/// Finds the revision to restore in the cluster's own history. `revision_flag` is `--to`.
async fn in_history(
    call: &Call,
    cluster: &Cluster,
    scope: &Scope,
    revision_flag: Option<RevisionFlag<'_>>,
    seen: Option<i64>,
) -> Result<Found, Failure> {
    let history = History::Cluster(cluster);
    let to = match revision_flag {
        Some(revision_flag) => Some(revision_flag.revision(cluster).await?),
        None => None,
    };
    // For a container, `before_deletion` may move `to` back to before the deletion began. `to` stays fixed in
    // two cases: the checksum in `--plan` covers the changes between the given `--to` and `--seen`, and a
    // `to` in the future is left for the caller to refuse.
    let is_fixed = to.is_some_and(|to| call.flags.is_given("plan") || to > cluster.revision);
    let Some(container) = scope.container().filter(|_| !is_fixed) else {
        return Ok(Found::State(to.unwrap_or(cluster.revision), None));
    };
    if to.is_none()
        && history.newest(&container.key(), 0).await?.is_some_and(|one| !one.deleted)
        && matches!(
            deletion_start::of_container(history, &container, cluster.revision).await?,
            Deletion::None
        )
    {
        return Ok(Found::CreatedAgain { deleted: last_deletion(history, &container).await?, is_own: true });
    }
    Ok(Found::State(before_deletion(history, &container, to, seen).await?, None))
}
