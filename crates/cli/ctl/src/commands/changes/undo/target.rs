//! The revision that `--namespace` and `--crd` go back to.

use api::cairnpb::Version;
use kubernetes::Container;
use when::Time;

use super::beginning::{self, Deletion};
use super::history::History;
use crate::base::failure::{ERROR, Failure};
use crate::base::sheet;
use crate::reading::moment::KEEP_HISTORY;
use crate::reading::roots::Versions as _;

/// Such as `namespace shop`.
pub(super) fn title(container: &Container) -> String {
    let noun = if container.is_namespace { "namespace" } else { "definition" };
    format!("{noun} {}", sheet::name(&container.name))
}

/// `to`, or the revision before the deletion if the container was being deleted then. Without `to`, it must be deleted or
/// terminating now, so that repeating the command changes nothing.
pub(super) async fn find(
    history: History<'_>,
    container: &Container,
    to: Option<i64>,
) -> Result<i64, Failure> {
    let name = title(container);
    let at = to.unwrap_or(history.revision());
    let exists = history.newest(&container.key(), at + 1).await?.is_some_and(|one| !one.deleted);
    let why = match (beginning::of_container(history, container, at).await?, to) {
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
        (Deletion::None, None) if exists => {
            not_deleted(container, &beginning::last_of(history, container).await?)
        }
        (_, None) => format!(
            "the start of a deletion of {name} was not found in the history under {}. For an API server \
             with another --etcd-prefix, give that prefix as the argument, or use --tenant. For a deletion \
             that is already compacted, add --backup-url. {KEEP_HISTORY}",
            sheet::key(&container.root)
        ),
    };
    Err(Failure::new(ERROR, format!("nothing was done: {why}")))
}

/// Why nothing is undone for a container that exists, given its last deletion.
pub(super) fn not_deleted(container: &Container, last: &Deletion) -> String {
    let name = title(container);
    match last {
        // It was created again, or an undo was interrupted.
        Deletion::Began(revision) => format!(
            "{name} is not deleted now. To restore its state from before its last deletion, add --to {}",
            revision - 1
        ),
        _ => format!("{name} is not deleted. To undo changes in it, add --to with a revision or a time"),
    }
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
