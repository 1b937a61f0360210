//! Finds the revision at which a namespace or a definition was deleted, and explains to the user what to do
//! if that is unclear.

use api::cairnpb::Version;
use change_log::undo::Extent;
use kubernetes::Container;
use timespec::Time;

use super::deletion_start::{self, Deletion};
use super::history::History;
use crate::base::failure::{ERROR, Failure};
use crate::base::human;
use crate::reading::point_in_time::KEEP_HISTORY;
use crate::reading::roots::Versions as _;

/// Names a container in a message, such as `namespace shop`.
pub(super) fn title(container: &Container) -> String {
    let noun = if container.is_namespace { "namespace" } else { "definition" };
    format!("{noun} {}", human::one_line(&container.name))
}

/// Returns the revision to restore. That is normally `to`. But if the container was terminating at `to` (it
/// had the mark, and still existed), the result is the revision just before the deletion began. Without `to`,
/// the container must be deleted or terminating now, and the result is also the revision just before the
/// deletion began.
pub(super) async fn before_deletion(
    history: History<'_>,
    container: &Container,
    to: Option<i64>,
    seen: Option<i64>,
) -> Result<i64, Failure> {
    let name = title(container);
    let at = to.unwrap_or(history.revision());
    // `newest` returns the key's last version before the given revision, so this is the container's state at
    // `at`.
    let exists = history.newest(&container.key(), at + 1).await?.is_some_and(|one| !one.deleted);
    let why = match (deletion_start::of_container(history, container, at).await?, to) {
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
        // The container is encrypted, and each of these versions could be the mark.
        (Deletion::Unclear(marks), _) => offer_choice(&name, &marks, seen),
        (_, Some(to)) => return Ok(to),
        (_, None) => format!(
            "the start of a deletion of {name} was not found in the history under {}. For an API server \
             with another --etcd-prefix, give that prefix as the argument, or use --tenant. For a deletion \
             that is already compacted, add --backup-url. {KEEP_HISTORY}",
            human::key(&container.root)
        ),
    };
    Err(Failure::new(ERROR, format!("nothing was done: {why}")))
}

/// For a container that is *active* now (it exists and has no mark), returns the revision at which it was
/// last deleted. Fails if it was never deleted, or if its newest deletion was *stopped*: the container got
/// the mark, and an undo made it active again.
pub(super) async fn last_deletion(history: History<'_>, container: &Container) -> Result<i64, Failure> {
    let name = title(container);
    // The last trace is the container's newest version that is a deletion or has the mark.
    let why = match deletion_start::last_trace(history, container).await? {
        Some(last) if last.deleted => return Ok(last.revision),
        // The newest deletion was stopped. Kubernetes may have gone on deleting objects after the undo, so no
        // revision is known at which this deletion ended.
        Some(last) => match deletion_start::of_container(history, container, last.revision).await? {
            Deletion::Began(mark) => format!(
                "{name} is not deleted now, and its last deletion was stopped. To put back the objects that \
                 were deleted since that began, add {}",
                Extent::DeletionsAfter(mark - 1).flags().join(" ")
            ),
            _ => not_deleted(&name),
        },
        None => not_deleted(&name),
    };
    Err(Failure::new(ERROR, format!("nothing was done: {why}")))
}

fn not_deleted(name: &str) -> String {
    format!(
        "{name} is not deleted. To undo all changes in it since a revision or a time, add --to. To only put \
         back deleted objects, also add --only-deleted"
    )
}

/// Prints the writes that can have begun a deletion, and returns the message that asks the user to choose
/// one.
fn offer_choice(name: &str, marks: &[Version], seen: Option<i64>) -> String {
    for mark in marks {
        let time = (mark.time > 0).then(|| Time::local(mark.time));
        let time = time.map(|time| format!(" at {} {} {}", time.date(), time.clock(), time.zone()));
        let mut flags = Extent::DeletionsAfter(mark.revision - 1).flags();
        flags.extend(seen.map(|seen| format!("--seen {seen}")));
        eprintln!("To go back to before the write{}: {}", time.unwrap_or_default(), flags.join(" "));
    }
    format!(
        "{name} is encrypted, and the history does not show which write began its deletion. Add the flags of \
         one line above. If in doubt, choose the earlier revision: if --to is too late, Kubernetes \
         deletes everything again"
    )
}
