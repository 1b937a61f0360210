//! Builds the command that undoes an import, without undoing what other clients wrote meanwhile.

use api::cairnpb::{DiffRequest, Difference};
use api::undo::PlanSum;
use bytes::Bytes;
use change_log::undo::{Command, Extent, Keys};

use crate::base::client::Error;
use crate::base::shell;
use crate::connection::cluster::Cluster;
use crate::connection::link::is_unknown_rpc;
use crate::connection::{differences, fingerprint};
use crate::writing::plan::Step;
use crate::writing::revisions::Revisions;

/// What an import has written.
#[derive(Default)]
pub(super) struct Reverse {
    revisions: Revisions,
    /// The deepest folder that contains all written keys.
    folder: Option<Bytes>,
    /// Whether a written key has or had a lease, so that the undo needs `--include-leased`.
    has_leases: bool,
}

impl Reverse {
    /// Records one request of the import: the `steps` that it has written, and the `revision` that it has
    /// created.
    pub(super) fn add(&mut self, revision: i64, steps: &[Step]) {
        self.revisions.add(revision..=revision);
        for step in steps.iter().filter(|step| step.action.writes()) {
            self.has_leases |= step.loses_lease || step.wanted.as_ref().is_some_and(|pair| pair.lease != 0);
            let folder = self.folder.get_or_insert_with(|| step.key.clone());
            // The folder becomes an argument of a command, so it must not contain a NUL byte.
            let fits = |folder: &[u8]| {
                folder.ends_with(b"/") && step.key.starts_with(folder) && !folder.contains(&0)
            };
            while !folder.is_empty() && !fits(folder) {
                folder.truncate(folder.len() - 1);
            }
        }
    }

    /// Returns the line with the undo command, or an empty string if nothing was written.
    pub(super) async fn text(mut self, cluster: &Cluster) -> String {
        let Some(span) = self.revisions.span() else { return String::new() };
        let prefix = self.folder.clone().unwrap_or_default();
        let to = span.start() - 1;
        let seen = *span.end();
        let sum = checksum(cluster, &prefix, seen, to).await;
        if sum.as_ref().is_err_and(is_unknown_rpc) {
            let export = format!("cairn export --at {to} {} -- {}", cluster.flags, shell::word(&prefix));
            return format!(
                "The member runs etcd, which does not support `cairn undo`. To see the values from before \
                 the import: {export}\n"
            );
        }
        // A gap is a range of other clients' revisions between those of the import. A gap that changed
        // nothing in the folder is added to `self.revisions`, which keeps the list in `--only` short.
        for gap in self.revisions.gaps(span.clone()).into_iter().filter(|_| sum.is_ok()) {
            let changes = checksum(cluster, &prefix, gap.start() - 1, *gap.end()).await;
            if changes.is_ok_and(|changes| changes == PlanSum::default()) {
                self.revisions.add(gap);
            }
        }
        // In a remaining gap, another client may have written to the folder. `--only` then limits the undo to
        // the import's own revisions.
        let has_gaps = !self.revisions.gaps(span).is_empty();
        let mut flags = Vec::from_iter(self.revisions.flag("only").filter(|_| has_gaps));
        flags.extend(self.has_leases.then(|| "--include-leased".to_owned()));
        // `plan` is the checksum for `--plan`. Without it, the undo could not notice a cluster with another
        // history. So the printed command then lacks `--yes` (`is_confirmed`), and asks before it writes. A
        // command that is printed to a terminal lacks `--yes` too.
        let plan = sum.ok().map(|sum| sum.value());
        let is_confirmed = plan.is_some() && !tty::stdout().is_terminal();
        let keys = Keys::Prefix(prefix.to_vec());
        let extent = Extent::Changes { to, seen, plan };
        let line = Command { keys, extent, flags, is_confirmed }.text(&cluster.flags);
        let role = if plan.is_some() { "" } else { ", with the role root" };
        format!("To undo it{role}: {line}\n")
    }
}

/// The checksum of the differences under `prefix` between two revisions, as `undo --plan` expects it.
async fn checksum(
    cluster: &Cluster,
    prefix: &Bytes,
    from_revision: i64,
    to_revision: i64,
) -> Result<PlanSum, Error> {
    let (key, range_end) = differences::range(prefix, false);
    let request = DiffRequest { key, range_end, from_revision, to_revision, keys_only: false };
    let mut sum = PlanSum::default();
    let add = |part: Vec<Difference>| {
        part.iter().for_each(|difference| fingerprint::add_difference(&mut sum, difference));
        Ok::<(), ()>(())
    };
    let _ = differences::read(&cluster.link(), request, add).await?;
    Ok(sum)
}
