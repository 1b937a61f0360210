//! Programs that start etcd and also read its database, `member/snap/db`, which Cairn does not have.
//!
//! They fail only at their next start, long after the switch seemed to work. They run outside of the member's container, so the
//! path of the data directory is the only sign of them.

use std::path::Path;

use crate::note::{Level, Note};

/// The end of each one's data directory, and the warning.
const SUPERVISORS: [(&str, &str); 2] = [
    (
        "server/db/etcd",
        "this looks like the data directory of RKE2, which does not start without etcd's member/snap/db. Before each \
         start of RKE2, also after a reboot, stop this member and run `cairn migrate export --in-place`",
    ),
    (
        "data/new.etcd",
        "this looks like the data directory of Gardener, whose etcd-backup-restore DELETES a directory without etcd's \
         member/snap/db. Before it runs again, stop this member and run `cairn migrate export --in-place`",
    ),
];

/// The warning for a data directory of such a program. It is logged at every start, before any conversion.
pub(super) fn warning(data_dir: &Path) -> Option<Note> {
    let (_, message) = SUPERVISORS.iter().find(|(end, _)| data_dir.ends_with(end))?;
    Some(Note::new(Level::Warn, message).text("manual", "docs/migrate-from-etcd.md"))
}
