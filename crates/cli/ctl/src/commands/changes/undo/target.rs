//! The revision that `--namespace` and `--crd` go back to.

use api::KeyRange;
use api::cairnpb::Version;
use api::etcdserverpb::RangeRequest;
use kubernetes::Container;
use when::Time;

use super::backup::Backup;
use super::beginning::{self, Deletion};
use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::base::sheet;
use crate::connection::cluster::Cluster;
use crate::reading::moment::{KEEP_HISTORY, Typed};
use crate::reading::roots;
use crate::reading::scope::Scope;

/// Such as `namespace shop`.
pub(super) fn title(container: &Container) -> String {
    let noun = if container.is_namespace { "namespace" } else { "definition" };
    format!("{noun} {}", sheet::name(&container.name))
}

/// `to`, or the revision before the deletion if the container was being deleted then. Without `to`, it must be deleted or
/// terminating now, so that repeating the command changes nothing.
pub(super) async fn in_history(
    cluster: &Cluster,
    container: &Container,
    to: Option<i64>,
) -> Result<i64, Failure> {
    let name = title(container);
    let at = to.unwrap_or(cluster.revision);
    let exists = roots::newest(cluster, &container.key(), at + 1).await?.is_some_and(|one| !one.deleted);
    let why = match (beginning::of_container(cluster, container, at).await?, to) {
        (Deletion::Began(_) | Deletion::Unclear(_), Some(to)) if !exists => {
            eprintln!(
                "The {name} was already deleted at revision {to}. To undo that deletion, leave out --to."
            );
            return Ok(to);
        }
        (Deletion::Began(revision), _) => {
            eprintln!("The deletion of {name} began at revision {revision}.");
            return Ok(revision - 1);
        }
        (Deletion::Unclear(marks), _) => choice(&name, &marks),
        (_, Some(to)) => return Ok(to),
        (Deletion::None, None) if exists => match beginning::last_of(cluster, container).await? {
            // It was created again, or an undo was interrupted.
            Deletion::Began(revision) => format!(
                "{name} is not deleted now. To restore its state from before its last deletion, add --to {}",
                revision - 1
            ),
            _ => format!("{name} is not deleted. To undo changes in it, add --to with a revision or a time"),
        },
        (_, None) => format!(
            "the start of a deletion of {name} was not found in the history under {}. For an API server \
             with another --etcd-prefix, give that prefix as the argument, or use --tenant. For a deletion \
             that is already compacted, add --backup-url, and --to with a time before the deletion. \
             {KEEP_HISTORY}",
            sheet::key(&container.root)
        ),
    };
    Err(Failure::new(ERROR, format!("nothing was done: {why}")))
}

/// Lists the writes that can have begun a deletion, and returns the request to choose one.
fn choice(name: &str, marks: &[Version]) -> String {
    for mark in marks {
        let time = (mark.time > 0).then(|| Time::local(mark.time));
        let time = time.map(|time| format!(" at {} {} {}", time.date(), time.clock(), time.zone()));
        eprintln!("To go back to before the write{}: --to {}", time.unwrap_or_default(), mark.revision - 1);
    }
    format!(
        "{name} is encrypted, and the history does not show which write began its deletion. Choose a --to \
         from the list above. If in doubt, choose the earlier revision: if --to is too late, Kubernetes \
         deletes everything again"
    )
}

/// Reads the backups at `to`. As [`in_history`] does, it goes further back while the selected container is terminating there, one
/// version for each reading.
pub(super) async fn in_backups(
    call: &Call,
    cluster: &Cluster,
    scope: &Scope,
    to: Typed<'_>,
) -> Result<Backup, Failure> {
    let (key, range_end) = scope.range();
    let range = KeyRange::from_request(&key, &range_end);
    // A printed command keeps its revisions.
    let movable = scope.container().filter(|one| !call.flags.is_given("seen") && range.contains(&one.key()));
    let keys = RangeRequest { key, range_end, ..RangeRequest::default() };
    let mut backup = Backup::read(call, cluster, to, keys.clone()).await?;
    let Some(container) = movable else { return Ok(backup) };
    let name = title(&container);
    while let Some(revision) = terminating_version(&backup, &container) {
        let earlier = (revision - 1).to_string();
        eprintln!(
            "The {name} was being deleted at revision {}; reading revision {earlier} instead.",
            backup.revision
        );
        drop(backup);
        backup = Backup::read(call, cluster, Typed { flag: "to", text: &earlier }, keys.clone()).await?;
    }
    if !backup.pairs.contains_key(&container.key()[..]) {
        eprintln!(
            "The {name} did not exist at revision {}. If it was deleted by then, choose an earlier --to.",
            backup.revision
        );
    }
    Ok(backup)
}

/// The revision of a container in a backup, if it is terminating. An encrypted Namespace shows that only by the loss of its default
/// ServiceAccount.
fn terminating_version(backup: &Backup, container: &Container) -> Option<i64> {
    let pair = backup.pairs.get(&container.key()[..])?;
    let has_account =
        |one: &Container| one.default_account().is_none_or(|key| backup.pairs.contains_key(&key[..]));
    let is_terminating = if kubernetes::is_encrypted(&pair.value) {
        pair.version > 1
            && !has_account(container)
            && has_account(&Container::namespace(&container.root, "default"))
    } else {
        beginning::is_terminating(&pair.value)
    };
    is_terminating.then_some(pair.mod_revision)
}
