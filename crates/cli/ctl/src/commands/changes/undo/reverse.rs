//! The command that undoes an undo. It changes only the keys that the undo wrote, whatever other clients
//! wrote before or meanwhile.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use api::cairnpb::DiffRequest;
use api::undo::PlanSum;
use bytes::Bytes;

use super::Undo;
use crate::base::failure::Failure;
use crate::base::human;
use crate::connection::{differences, fingerprint};
use crate::writing::plan::Action;

impl Undo<'_> {
    /// The keys under the prefix that these revisions changed.
    pub(super) async fn changed_in(&self, revisions: RangeInclusive<i64>) -> Result<Vec<Bytes>, Failure> {
        let request =
            DiffRequest { keys_only: true, ..self.request(revisions.start() - 1, *revisions.end()) };
        let mut keys = Vec::new();
        self.visit(request, |part| {
            keys.extend(part.iter().filter_map(differences::key).cloned());
            Ok(())
        })
        .await?;
        Ok(keys)
    }

    /// Returns the text with the command that reverts `self.written`, the revisions that this undo has
    /// written. The text is empty if there are none. A gap between those revisions is added to `self.written`
    /// if it changed nothing under the prefix, which shortens the command's `--only` list.
    pub(super) async fn reverse(&mut self) -> Result<String, Failure> {
        let Some(span) = self.written.span() else { return Ok(String::new()) };
        // `to` and `seen` are the reverse command's `--to` and `--seen`. `self.seen` is that of this undo.
        let to = span.start() - 1;
        let seen = *span.end();
        // The keys that other clients changed between the undo's own writes.
        let mut foreign = BTreeSet::new();
        for gap in self.written.gaps(span) {
            match self.changed_in(gap.clone()).await? {
                keys if keys.is_empty() => self.written.add(gap),
                keys => foreign.extend(keys),
            }
        }
        let done = self.steps.iter().filter(|step| step.action == Action::AlreadyDone);
        // The keys that were already undone before this run. The visit below removes those that the reverse
        // command covers.
        let mut left: BTreeSet<&Bytes> = done.map(|step| &step.key).collect();
        // The checksum of the reverse command's plan, which becomes a part of that command.
        let mut sum = PlanSum::default();
        let mut has_leases = false;
        self.visit(self.request(seen, to), |part| {
            for difference in &part {
                fingerprint::add_difference(&mut sum, difference);
                if let Some(key) = differences::key(difference).filter(|key| !foreign.contains(*key)) {
                    has_leases |=
                        difference.before.iter().chain(&difference.after).any(|pair| pair.lease != 0);
                    left.remove(key);
                }
            }
            Ok(())
        })
        .await?;
        let only = self.written.flag("only").filter(|_| !foreign.is_empty());
        let flags = only.into_iter().chain(has_leases.then(|| "--include-leased".to_owned())).collect();
        let line = self.line(to, seen, sum, flags, !tty::stdout().is_terminal());
        // A wider command, for all changes since `self.seen`, is offered only if `left` still has keys, and
        // the cluster has not compacted `self.seen`.
        let wider = if left.is_empty() || self.compacted().is_some() {
            String::new()
        } else {
            self.reverse_all(left.len(), seen).await?
        };
        Ok(format!("{wider}To undo this undo: {line}\n"))
    }

    /// Returns the text with a wider command, which reverts all changes from `self.seen` to `seen`, and so
    /// also covers the keys that were already undone. `keys` is their number. Either a killed run of this
    /// undo or another client has written those keys, so the operator must choose between the two commands.
    async fn reverse_all(&self, keys: usize, seen: i64) -> Result<String, Failure> {
        let mut sum = PlanSum::default();
        self.visit(self.request(seen, self.seen), |part| {
            part.iter().for_each(|difference| fingerprint::add_difference(&mut sum, difference));
            Ok(())
        })
        .await?;
        Ok(format!(
            "The command that reverses this undo does not cover {} that another client or an earlier run \
             had already undone.\n\
             To undo all changes since revision {} instead: {}\n",
            human::count(keys, "key", "keys"),
            self.seen,
            self.line(self.seen, seen, sum, Vec::new(), false)
        ))
    }
}
