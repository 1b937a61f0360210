//! `--force-new-cluster`, for a cluster that has lost its quorum for good.
//!
//! The removal of the other members is in the WAL, and the raised revision in the store, so a crash can divide them. The file
//! `raise-revision` is written before both and removed after both. Any start of an only member that finds it raises the revision.
//!
//! No log entry repeats the raise. Whoever joins later has no entries, and so gets a snapshot.

use apply::recovery::{Facts, Surviving, Verdict, Way};
use backend::Backend;
use backup::{Origin, Parent, default_bump};
use datadir::{DataDir, StateFile};
use raft::{Entry, EntryKind, HardState};
use serde::{Deserialize, Serialize};

use super::alone::alone;
use super::survivors::{Batch, Compared, Survivor, Tail, compare};
use super::{Members, apply_all, apply_committed, flush, keep};
use crate::DutySettings;
use crate::startup::{StartupError, StoredMember};

/// The contents of [`StateFile::RaiseRevision`].
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Raise {
    /// The highest revision that any survivor has shown, of whichever history.
    highest: i64,
    /// The timeline of the backups that ends here.
    parent: Option<Parent>,
}

impl Raise {
    /// The raise that an earlier start has left. A damaged file has lost only the details.
    fn read(dir: &DataDir) -> Result<Option<Raise>, StartupError> {
        match dir.read(StateFile::RaiseRevision) {
            Err(datadir::Error::Damaged(_)) => Ok(Some(Raise::default())),
            read => read.map_err(StartupError::StateFile),
        }
    }

    /// Makes every start raise the revision, until one has.
    fn record(&self, dir: &DataDir) -> Result<(), StartupError> {
        dir.write(StateFile::RaiseRevision, self).map_err(StartupError::StateFile)
    }
}

/// What is known before the comparison with any survivor.
pub fn facts(settings: &DutySettings, dir: &DataDir, stored: &StoredMember) -> Result<Facts, StartupError> {
    let has = |file| dir.has(file).map_err(StartupError::StateFile);
    let has_lost =
        has(StateFile::RaiseRevision)? || has(StateFile::LostEntries)? || has(StateFile::Outdated)?;
    Ok(Facts {
        way: Way::ForcedStart,
        surviving: Surviving::Nothing,
        is_explicit: settings.force_new_cluster_drop_writes,
        has_every_write: Members::of(stored).is_in_every_quorum && !has_lost,
        is_fenced: stored.shared.cluster.get().lineage.fence.is_some(),
    })
}

/// Takes the entries that the survivors have. Unless the verdict is to stop, then makes the member a cluster of its own, with
/// `incarnation` if its cluster has one. [`raise_revision`] must follow.
pub async fn force(
    (settings, dir): (&DutySettings, &DataDir),
    (backend, stored): (&Backend, &mut StoredMember),
    tail: &mut Tail,
    survivors: &[impl Survivor],
    incarnation: u64,
) -> Result<Compared, StartupError> {
    let facts = facts(settings, dir, stored)?;
    let mut raise = Raise::read(dir)?.unwrap_or_default();
    raise.highest = survivors.iter().map(|one| one.reach().revision).fold(raise.highest, i64::max);
    // Once the entries are in the log, nothing else shows that it had lacked them.
    let mut is_recorded = !facts.has_every_write || planted::is("loss-unrecorded");
    let keep = |batch: Batch<'_>| {
        if batch.shows_loss && !std::mem::replace(&mut is_recorded, true) {
            raise.record(dir)?;
        }
        keep(backend, stored, batch.entries, batch.committed)
    };
    let compared = compare(tail, survivors, facts, keep).await?;
    match compared.verdict {
        Verdict::Continue => {}
        Verdict::RaiseRevision => Raise { parent: compared.parent.or(raise.parent), ..raise }.record(dir)?,
        _ => return Ok(compared),
    }
    alone(settings, backend, stored, incarnation)?;
    if !compared.taken_from.is_empty() {
        flush(backend)?;
    }
    dir.remove(StateFile::Outdated).map_err(StartupError::StateFile)?;
    Ok(compared)
}

/// Raises the revision if a forced start has left that to do, and returns true. The data must be opened again then.
pub fn raise_revision(
    dir: &DataDir,
    (backend, stored): (&Backend, &mut StoredMember),
) -> Result<bool, StartupError> {
    let Some(Raise { highest, parent }) = Raise::read(dir)? else { return Ok(false) };
    apply_committed(backend, stored)?;
    // With other members, it was not forced after all.
    let is_alone = stored.shared.cluster.get().members.keys().eq([&stored.id]);
    if is_alone {
        let StoredMember { machine, shared, wal, log, .. } = stored;
        apply_all(backend, machine, &log.entries)?;
        // An entry of its own, so that each index has one revision.
        let (before, term) = (machine.applied().0, machine.applied().1.max(log.hard_state.term));
        let entry = [Entry { term, index: before.next(), kind: EntryKind::Normal, data: [].into() }];
        let state = HardState { term, commit: before.next(), ..log.hard_state };
        wal.append(Some(&state), &entry).and_then(|()| wal.sync())?;
        let last = shared.store.current_revision();
        let bump = default_bump(last, highest);
        machine.raise_revision(&entry[0], bump).map_err(StartupError::Machine)?;
        if let Some(end) = parent {
            let parent = Parent { index: end.index.min(before.0), revision: end.revision.min(last), ..end };
            let origin = Origin::read(dir).map_err(StartupError::StateFile)?;
            Origin { parent: Some(parent), ..origin }.write(dir).map_err(StartupError::StateFile)?;
        }
        tracing::warn!(
            "last-revision" = last,
            "first-revision" = last.saturating_add_unsigned(bump),
            "raised the revision and marked the earlier ones as compacted, because clients may have seen \
             writes that this member lacks"
        );
    }
    dir.remove(StateFile::RaiseRevision).map_err(StartupError::StateFile)?;
    Ok(is_alone)
}
