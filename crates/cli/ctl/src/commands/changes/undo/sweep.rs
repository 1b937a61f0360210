//! Handles the undo of a namespace or a definition whose deletion is still under way.
//!
//! Kubernetes' namespace controller reads the Namespace once, and then deletes its objects kind after kind;
//! this is called a *sweep* here. Making the Namespace active prevents the next sweep, but does not stop the
//! current one, and nothing in the store shows when it ends. So the undo waits until no more objects
//! disappear, and then also puts back the objects that have disappeared meanwhile.
//!
//! A container is *stopped* if it is terminating and the plan makes it active again; `Undo::stopped` has
//! these containers. The *wanted* version of a key is the one that the undo restores.

use std::collections::BTreeSet;
use std::mem;
use std::time::Duration;

use api::cairnpb::Difference;
use api::undo::PlanSum;
use bytes::Bytes;
use change_log::undo::Extent;
use kubernetes::{Container, Path, is_encrypted};
use tokio::time::{Instant, sleep};

use super::history::History;
use super::{Undo, deletion_start, deletions, objects};
use crate::base::failure::{ERROR, Failure, INTERRUPTED};
use crate::base::human;
use crate::base::signals::Signals;
use crate::reading::roots::Versions as _;
use crate::reading::scope::Scope;
use crate::writing::consent::Plan as _;
use crate::writing::plan::{Action, Step};

/// A sweep counts as finished when no object has disappeared for this long. A running sweep deletes nothing
/// while it checks kinds that have no objects, but such a pause lasts only a few seconds.
const QUIET_TIME: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_secs(2);

/// The most rounds of waiting and writing. The controller can update the Namespace just before a round writes
/// it, which then needs another round.
const ROUNDS: usize = 5;

/// If the undo makes a terminating container active again, returns that container. In a `Difference`,
/// `before` is the key's version before the undo, and `after` is the wanted version.
pub(super) fn stopped(scope: &Scope, Difference { before, after }: &Difference) -> Option<Container> {
    let now = before.as_ref().filter(|_| after.is_some())?;
    scope.container_at(now).filter(|_| deletion_start::is_terminating(&now.value))
}

/// The encrypted containers that may be terminating, because they have changed and lost objects.
pub(super) fn possibly_stopped(scope: &Scope, steps: &[Step]) -> Vec<Container> {
    // `revives` is true for a key that was deleted after its wanted version, even if it was created again.
    let changed = steps.iter().filter(|step| step.action == Action::Change && !step.revives);
    let encrypted = changed.filter_map(|step| step.wanted.as_ref()).filter(|pair| is_encrypted(&pair.value));
    let has_lost =
        |one: &Container| steps.iter().any(|step| step.action == Action::PutBack && one.holds(&step.key));
    encrypted.filter_map(|pair| scope.container_at(pair)).filter(has_lost).collect()
}

/// Whether a wanted object in one of these containers is missing, terminating or replaced. Any difference in
/// one of the containers themselves also counts as a loss, because the end of a sweep removes the container's
/// finalizer.
fn is_lost(containers: &BTreeSet<Container>, Difference { before, after }: &Difference) -> bool {
    let Some(wanted) = after else { return false };
    if Container::at(&wanted.key).is_some_and(|one| containers.contains(&one)) {
        return true;
    }
    let holder = containers.iter().find(|one| one.holds(&wanted.key));
    let Some(path) = holder.and_then(|one| Path::parse(&one.root, &wanted.key)) else { return false };
    let Some(now) = before else { return true };
    if is_encrypted(&now.value) {
        // Encryption makes a mark look like any other update, so an object counts as lost if it was created
        // anew, or if its kind is not in `UNMARKED`, the kinds that are rarely marked before their deletion.
        return now.version == 1 || !path.is_one_of(&deletion_start::UNMARKED);
    }
    let both = kubernetes::metadata(&now.value).zip(kubernetes::metadata(&wanted.value));
    both.is_some_and(|(now, wanted)| now.is_terminating || now.uid != wanted.uid)
}

impl Undo<'_> {
    /// Removes from `stopped` the containers whose deletion has ended since revision `seen`: they are active
    /// again, or were created again. No sweep threatens them, so any difference in them was written later,
    /// and must stay.
    pub(super) async fn forget_finished_sweeps(&mut self) -> Result<(), Failure> {
        for container in self.stopped.clone() {
            let key = Bytes::from(container.key());
            let is_over = match self.steps.iter().find(|step| step.key == key).map(|step| step.action) {
                // An interrupted run has made the container active. If keys are left to write, this run
                // resumes that run, and the sweep may still be going on.
                Some(Action::AlreadyDone) => !self.has_writes(),
                // The container was written after `seen`. The sweep is over unless its last stored version is
                // of an object that was created by revision `seen`, and is marked or may be marked (because
                // it is encrypted).
                Some(Action::WrittenLater) => {
                    // `newest` returns the newest version before a revision, or the newest of all for
                    // revision 0.
                    let last = match self.cluster.newest(&key, 0).await? {
                        Some(last) if last.deleted => self.cluster.newest(&key, last.revision).await?,
                        last => last,
                    };
                    let may_be_marked = |value| is_encrypted(value) || deletion_start::is_terminating(value);
                    !last
                        .as_ref()
                        .is_some_and(|last| last.create_revision <= self.seen && may_be_marked(&last.value))
                }
                _ => false,
            };
            if is_over {
                self.stopped.remove(&container);
            }
        }
        Ok(())
    }

    /// Waits for the sweeps to finish, and puts back what Kubernetes has deleted since the plan was made. The
    /// new steps replace the earlier steps for the same keys.
    pub(super) async fn wait_for_sweeps(&mut self) -> Result<(), Failure> {
        if self.stopped.is_empty() {
            return Ok(());
        }
        // `rest` is the printed command that lists the objects that are still missing.
        let rest = self.line_for(Extent::DeletionsAfter(self.to), self.source.clone(), false);
        let names =
            human::one_line(&Vec::from_iter(self.stopped.iter().map(|one| one.name.as_str())).join(", "));
        eprintln!(
            "Kubernetes may still be deleting objects in {names}. Waiting until it has deleted none for {} \
             s, to put those back too.\n\
             If the undo is interrupted, list the missing objects with: {rest}",
            QUIET_TIME.as_secs()
        );
        let mut steps = mem::take(&mut self.steps);
        // Each round makes a new plan. The revision `seen` and the checksum of the original plan are restored
        // afterwards, for the report and the printed commands.
        let plan = (self.seen, self.sum);
        let result = self.rounds(&mut steps).await;
        (self.steps, (self.seen, self.sum)) = (steps, plan);
        result.map_err(|Failure { message, code }| {
            let why = message.unwrap_or_default();
            Failure::new(code, format!("{why}; objects may still be missing. To see them: {rest}"))
        })
    }

    /// Repeatedly waits for quiet and puts back the lost objects, until no container is terminating any more.
    /// Adds the performed steps to `done`.
    async fn rounds(&mut self, done: &mut Vec<Step>) -> Result<(), Failure> {
        for _ in 0..ROUNDS {
            let containers = mem::take(&mut self.stopped);
            let mut signals = Signals::catch()?;
            tokio::select! {
                planned = self.plan_when_quiet(&containers) => planned?,
                () = signals.recv() => return Err(Failure::new(INTERRUPTED, "interrupted")),
            }
            // The plan has skipped the encrypted objects whose change may be a mark (`MaybeMarked`), and has
            // reported them as left alone. Such an object is written only if it has been deleted since.
            let left = done.iter().filter(|step| step.action == Action::MaybeMarked);
            let left: BTreeSet<Bytes> = left.map(|step| step.key.clone()).collect();
            self.steps.retain(|step| step.action != Action::Change || !left.contains(&step.key));
            let deletions = self.deletions();
            let batch = self.batch();
            let Undo { steps, rules, written, .. } = self;
            let progress = deletions.write(steps, rules, batch, written, None).await?;
            steps.truncate(progress.steps);
            let replanned_keys: BTreeSet<&Bytes> = steps.iter().map(|step| &step.key).collect();
            done.retain(|step| !replanned_keys.contains(&step.key));
            done.append(steps);
            if progress.stop.is_some() || self.stopped.is_empty() {
                return progress.stop.map_or(Ok(()), Err);
            }
        }
        Err(Failure::new(ERROR, "Kubernetes is still deleting objects"))
    }

    /// Plans the steps for the lost objects, once no further object has been lost for [`QUIET_TIME`]. The
    /// number of objects is finite, so the wait ends.
    async fn plan_when_quiet(&mut self, containers: &BTreeSet<Container>) -> Result<(), Failure> {
        let mut lost = BTreeSet::new();
        let mut last_loss = Instant::now();
        loop {
            (self.seen, self.sum) = (deletions::revision(self.cluster).await?, PlanSum::default());
            self.steps.clear();
            self.stopped.clear();
            self.read_steps(|difference| is_lost(containers, difference)).await?;
            self.steps.retain(|step| step.action.writes());
            let known = lost.len();
            lost.extend(self.steps.iter().map(|step| step.key.clone()));
            if lost.len() > known {
                last_loss = Instant::now();
            }
            if last_loss.elapsed() >= QUIET_TIME {
                break;
            }
            sleep(POLL).await;
        }
        objects::skip_terminating_versions(
            History::of(self.cluster, self.backup.as_ref()),
            &mut self.steps,
            &self.rules,
        )
        .await?;
        objects::order(&mut self.steps, &self.scope);
        self.check_quota().await
    }
}
