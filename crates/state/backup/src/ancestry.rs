//! What the log of a leader shows about the timelines before the one that it begins.

use std::collections::BTreeSet;

use crate::catalog::Catalog;
use crate::error::Error;
use crate::manifest::{Id, Parent};
use crate::source::{Source, continues, fingerprint};
use crate::timeline::{Defects, Timeline};

/// The last listed state of any timeline that the log has too. The log of a member that lagged leaves a timeline before its end.
pub(crate) async fn parent(source: &impl Source, timelines: &[Timeline]) -> Result<Option<Parent>, Error> {
    let (applied, mut found) = (source.moments().newest(0).index, None::<Parent>);
    for timeline in timelines {
        let fulls = timeline.manifests().map(|manifest| (manifest.full.moment(), &manifest.full.entry));
        let parts = timeline.parts(&Defects::new()).into_iter().map(|part| (part.end(), &part.entry));
        let mut states = Vec::from_iter(fulls.chain(parts));
        states.retain(|(state, entry)| state.index <= applied && !entry.is_empty());
        states.sort_by_key(|(state, _)| state.index);
        // First come the states from before the log, then the shared ones, and then those that differ.
        let mut open = &states[..];
        while let Some((state, entry)) = open.get(open.len() / 2) {
            let own = fingerprint(source, state.index).await?;
            if own.as_ref() == Some(entry) && found.is_none_or(|found| found.index <= state.index) {
                let timeline = timeline.end.name.timeline;
                found = Some(Parent { timeline, index: state.index, revision: state.revision });
            }
            open = match own {
                Some(own) if own != **entry => &open[..open.len() / 2],
                _ => &open[open.len() / 2 + 1..],
            };
        }
    }
    Ok(found)
}

/// The standing timelines whose last state the log is known to lack.
pub(crate) async fn unrestored(
    source: &impl Source,
    catalog: &Catalog,
    timelines: &[Timeline],
) -> Result<BTreeSet<Id>, Error> {
    let mut found = BTreeSet::new();
    for timeline in catalog.standing(timelines) {
        let newest = timeline.newest();
        // A manifest without a fingerprint matches no log.
        let can_tell =
            !newest.end_entry().1.is_empty() || source.moments().newest(0).revision < newest.end().revision;
        if can_tell && continues(source, newest).await? == Some(false) {
            found.insert(timeline.end.name.timeline);
        }
    }
    Ok(found)
}
