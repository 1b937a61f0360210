//! `--force-new-cluster`, for a cluster that has lost its quorum for good.
//!
//! A forced start that may have lost writes raises the revision, so that no revision is used twice. The
//! removal of the other members is in the WAL, and the raised revision in the store, so a crash can leave
//! only one of the two. So a [`Raise`] is recorded in the data directory before both, and removed after both.
//! If a later start finds that record, and the member is its cluster's only one, that start raises the
//! revision.
//!
//! A *survivor* is a backup, member or replica that may have entries that this log lacks.
//!
//! No log entry contains the raise. A member that joins later has no entries, and so gets the raised revision
//! in a snapshot.

use apply::recovery::{RecoveryDecision, RecoveryFacts, RecoveryKind, Surviving};
use backend::Backend;
use backup::{Parent, default_bump};
use datadir::{DataDir, MemberState, Raise};
use raft::{Entry, EntryKind, HardState};

use super::alone::alone;
use super::survivors::{Batch, Compared, Survivor, Tail, compare, find_successor};
use super::{Members, apply_all, apply_committed, flush, keep};
use crate::ControllerSettings;
use crate::startup::{StartupError, StoredMember};

/// Records a pending raise of the revision, which the next start completes after a crash.
fn record(dir: &DataDir, raise: Raise) -> Result<(), StartupError> {
    Ok(dir.update(|state| state.operations.raise = Some(raise))?)
}

/// The inputs for the recovery decision, as they are before the comparison with any survivor.
pub fn facts(settings: &ControllerSettings, state: &MemberState, stored: &StoredMember) -> RecoveryFacts {
    // The stored reasons not to rely on this member's data.
    let distrust = &state.distrust;
    let has_lost =
        state.operations.raise.is_some() || distrust.has_lost_entries || distrust.outdated.is_some();
    RecoveryFacts {
        recovery_kind: RecoveryKind::ForcedStart,
        surviving: Surviving::Nothing,
        is_explicit: settings.force_new_cluster_drop_writes,
        has_every_write: Members::of(stored).is_in_every_quorum && !has_lost,
        is_fenced: stored.shared.cluster.get().lineage.fence.is_some(),
    }
}

/// Copies the entries that only the survivors have; `tail` is the end of this member's own log. Then makes
/// the member the only one of its cluster, unless the recovery decision is to stop. If the cluster has an
/// incarnation, `incarnation` replaces it. [`raise_revision`] must follow.
///
/// If a cluster has continued without this member, the function returns before it copies or changes anything.
pub async fn force(
    (settings, dir): (&ControllerSettings, &DataDir),
    (backend, stored): (&Backend, &mut StoredMember),
    tail: &mut Tail,
    survivors: &[impl Survivor],
    incarnation: u64,
) -> Result<Compared, StartupError> {
    let state = dir.state()?;
    let facts = facts(settings, &state, stored);
    // `is_explicit` is true if the operator has accepted the loss of writes. `find_successor` looks for a
    // survivor whose cluster has continued without this member.
    if !facts.is_explicit
        && let Some(ahead) = find_successor(tail, survivors).await
    {
        let verdict = RecoveryDecision::WouldDropWrites;
        return Ok(Compared { verdict, parent: None, taken_from: Vec::new(), ahead: Some(ahead) });
    }
    let mut raise = state.operations.raise.unwrap_or_default();
    // The revision must be raised above any that a survivor has reached.
    raise.highest = survivors.iter().map(|one| one.reach().revision).fold(raise.highest, i64::max);
    // The raise is recorded before missing entries are copied, because after a crash nothing else would show
    // that the log had lacked them. If `has_every_write` is false, that early record is unnecessary, since a
    // repeated start comes to the same decision without it.
    let mut is_recorded = !facts.has_every_write || planted::is("loss-unrecorded");
    let append_batch = |batch: Batch<'_>| {
        // `shows_loss` means that the batch has entries that a quorum has committed without this member.
        if batch.shows_loss && !std::mem::replace(&mut is_recorded, true) {
            record(dir, raise)?;
        }
        // `keep` appends the entries durably to this member's log.
        keep(backend, stored, batch.entries, batch.committed)
    };
    let compared = compare(tail, survivors, facts, append_batch).await?;
    match compared.verdict {
        RecoveryDecision::Continue => {}
        RecoveryDecision::RaiseRevision => {
            record(dir, Raise { parent: compared.parent.or(raise.parent), ..raise })?
        }
        _ => return Ok(compared),
    }
    // Appends the entries that remove all other members.
    alone(settings, backend, stored, incarnation)?;
    if !compared.taken_from.is_empty() {
        flush(backend)?;
    }
    // The member's log is now that of its own cluster, which the stored state must reflect.
    dir.replace_state(MemberState::into_forced)?;
    Ok(compared)
}

/// Raises the revision if a forced start has recorded a [`Raise`]. Returns whether the revision was raised,
/// in which case the caller must open the member's data again.
pub fn raise_revision(
    dir: &DataDir,
    (backend, stored): (&Backend, &mut StoredMember),
) -> Result<bool, StartupError> {
    let Some(Raise { highest, parent }) = dir.state()?.operations.raise else { return Ok(false) };
    apply_committed(backend, stored)?;
    // If there are other members, the forced start did not take effect, and no raise is needed.
    let is_alone = stored.shared.cluster.get().members.keys().eq([&stored.id]);
    if is_alone {
        let StoredMember { machine, shared, wal, log, .. } = stored;
        apply_all(backend, machine, &log.entries)?;
        // The raise gets an empty entry of its own, so that each index has one revision.
        let before = machine.applied().0;
        let term = machine.applied().1.max(log.hard_state.term);
        let entry = [Entry { term, index: before.next(), kind: EntryKind::Normal, data: [].into() }];
        let state = HardState { term, commit: before.next(), ..log.hard_state };
        wal.append(Some(&state), &entry).and_then(|()| wal.sync())?;
        let last = shared.store.current_revision();
        let bump = default_bump(last, highest);
        machine.raise_revision(&entry[0], bump).map_err(StartupError::Machine)?;
        // `parent` is the point in the backups from which the new history branches. It cannot be later than
        // this member's own state.
        if let Some(end) = parent {
            let parent = Parent { index: end.index.min(before.0), revision: end.revision.min(last), ..end };
            dir.update(|state| state.identity.origin.parent = Some(parent))?;
        }
        tracing::warn!(
            "last-revision" = last,
            "first-revision" = last.saturating_add_unsigned(bump),
            "raised the revision and marked the earlier ones as compacted, because clients may have seen \
             writes that this member lacks"
        );
    }
    dir.update(|state| state.operations.raise = None)?;
    Ok(is_alone)
}
