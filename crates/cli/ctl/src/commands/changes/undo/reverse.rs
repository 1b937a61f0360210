//! The command that undoes an undo. It changes only the keys that the undo wrote, whatever other clients wrote before or meanwhile.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use api::cairnpb::DiffRequest;
use api::undo::PlanSum;
use bytes::Bytes;

use super::Undo;
use crate::base::failure::Failure;
use crate::base::sheet;
use crate::connection::{differences, landmark};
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

    /// The lines that say how to undo the revisions in `written`; empty if there are none. Revisions in between that changed nothing
    /// under the prefix are added to `written`, which keeps commands short.
    pub(super) async fn reverse(&mut self) -> Result<String, Failure> {
        let Some(span) = self.written.span() else { return Ok(String::new()) };
        let (to, seen) = (span.start() - 1, *span.end());
        let mut foreign = BTreeSet::new();
        for gap in self.written.gaps(span) {
            match self.changed_in(gap.clone()).await? {
                keys if keys.is_empty() => self.written.add(gap),
                keys => foreign.extend(keys),
            }
        }
        let done = self.steps.iter().filter(|step| step.action == Action::AlreadyDone);
        let mut left: BTreeSet<&Bytes> = done.map(|step| &step.key).collect();
        let (mut sum, mut has_leases) = (PlanSum::default(), false);
        self.visit(self.request(seen, to), |part| {
            for difference in &part {
                landmark::add_difference(&mut sum, difference);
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
        // The cluster cannot return to a compacted revision.
        let wider = if left.is_empty() || self.compacted().is_some() {
            String::new()
        } else {
            self.reverse_all(left.len(), seen).await?
        };
        Ok(format!("{wider}To undo this undo: {line}\n"))
    }

    /// The lines for keys that were already undone. They may be those of a run that was killed, so the operator must decide.
    async fn reverse_all(&self, keys: usize, seen: i64) -> Result<String, Failure> {
        let mut sum = PlanSum::default();
        self.visit(self.request(seen, self.seen), |part| {
            part.iter().for_each(|difference| landmark::add_difference(&mut sum, difference));
            Ok(())
        })
        .await?;
        Ok(format!(
            "The command that reverses this undo does not cover {} that another client or an earlier run \
             had already undone.\n\
             To undo all changes since revision {} instead: {}\n",
            sheet::count(keys, "key", "keys"),
            self.seen,
            self.line(self.seen, seen, sum, Vec::new(), false)
        ))
    }
}
