//! When a leader begins a new timeline, this module compares its Raft log with the earlier timelines. It
//! finds where the new timeline branches off, and which earlier timelines have data that the log lacks.

use std::collections::BTreeSet;

use crate::catalog::Catalog;
use crate::error::Error;
use crate::manifest::{Id, Parent};
use crate::source::{Source, continues, fingerprint};
use crate::timeline::{Defects, Timeline};

/// Returns the branch point of the new timeline: the last state in any of `timelines` that this member's log
/// has too. If the member was lagging, that state lies before the end of its timeline.
pub(crate) async fn parent(source: &impl Source, timelines: &[Timeline]) -> Result<Option<Parent>, Error> {
    // The index of this member's last applied entry.
    let applied = source.moments().newest(0).index;
    let mut found = None::<Parent>;
    for timeline in timelines {
        // The states at the ends of all objects, each with its fingerprint, which manifests store as `entry`.
        let fulls = timeline.manifests().map(|manifest| (manifest.full.moment(), &manifest.full.entry));
        let parts = timeline.parts(&Defects::new()).into_iter().map(|part| (part.end(), &part.entry));
        let mut states = Vec::from_iter(fulls.chain(parts));
        states.retain(|(state, entry)| state.index <= applied && !entry.is_empty());
        states.sort_by_key(|(state, _)| state.index);
        // A binary search by fingerprint. In index order, the states that are older than the log come first,
        // then those that the log shares, and then those that differ from it.
        let mut candidates = &states[..];
        while let Some((state, entry)) = candidates.get(candidates.len() / 2) {
            let own = fingerprint(source, state.index).await?;
            if own.as_ref() == Some(entry) && found.is_none_or(|found| found.index <= state.index) {
                let timeline = timeline.end.name.timeline;
                found = Some(Parent { timeline, index: state.index, revision: state.revision });
            }
            // Search the earlier half after a mismatch. Search the later half after a match, or if the log no
            // longer reaches back to this state.
            candidates = match own {
                Some(own) if own != **entry => &candidates[..candidates.len() / 2],
                _ => &candidates[candidates.len() / 2 + 1..],
            };
        }
    }
    Ok(found)
}

/// Returns the protected timelines whose last state this member's log is known to lack. A timeline is
/// *protected* if a start or a restore may drop it only at an operator's request.
pub(crate) async fn unrestored(
    source: &impl Source,
    catalog: &Catalog,
    timelines: &[Timeline],
) -> Result<BTreeSet<Id>, Error> {
    let mut found = BTreeSet::new();
    for timeline in catalog.protected_timelines(timelines) {
        let newest = timeline.newest();
        // `end_entry().1` is the manifest's fingerprint. Without one, the manifest matches no log, so a
        // mismatch proves nothing. The log is then known to lack the state only if this member's revision is
        // below the manifest's.
        let is_comparable =
            !newest.end_entry().1.is_empty() || source.moments().newest(0).revision < newest.end().revision;
        if is_comparable && continues(source, newest).await? == Some(false) {
            found.insert(timeline.end.name.timeline);
        }
    }
    Ok(found)
}
