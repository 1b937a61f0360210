//! Reads the folders that releases before 0.7.0 have written. Such a folder cannot be converted, since a
//! bucket may lock its objects.
//!
//! | written by | what differs |
//! |---|---|
//! | the first release | Names of manifests have no timeline, writer and sequence number, but only a *history* number, which that release used in place of a timeline. Manifests do not record which ones precede them, or whether their writer has stopped. Manifests have no markers, and this release deletes the manifests of later releases without deleting their markers. Manifests lack the field `stored`, which tells how an object is stored, and increments have no spans. |
//! | up to 0.4 | Manifests have no uptime. A leader of these releases mistakes segments for ordinary manifests, and may delete the manifest whose name has the index of the full backup. So a sealed manifest, on which segments depend, never has that name. |
//! | up to 0.5 | Manifests name no members. |
//!
//! One folder can have manifests of several releases, also within one timeline. Absent fields need no code
//! here: they have defaults.

use std::collections::BTreeSet;

use time_index::{Moment, Period, RESOLUTION, Span};

use crate::archive::Archive;
use crate::catalog::CatalogEntry;
use crate::error::Error;
use crate::manifest::{Id, ManifestName, Part};
use crate::timeline::Timeline;
use crate::times::periods;

/// Derives the timeline, the writer and the sequence number for a manifest name of the first release, which
/// has none of them.
pub(crate) fn identity(history: u32, last: u64) -> (Id, Id, u64) {
    (Id(history.into()), Id(history.into()), last)
}

/// Whether a timeline is a history of the first release.
fn is_history(timeline: Id) -> bool {
    // `identity` uses the 32-bit history number as the ID. Random IDs are always larger.
    timeline.0 <= u32::MAX.into()
}

/// Assigns each manifest of the first release to the newer timeline with the same history number, if there is
/// exactly one. During an upgrade, a leader of the first release has kept the history number of the manifest
/// that it continued.
pub(crate) fn assign_timelines(names: &mut [ManifestName]) {
    let named = names.iter().filter(|name| !name.is_legacy);
    let timelines: BTreeSet<(u32, Id)> = named.map(|name| (name.history, name.timeline)).collect();
    for name in names.iter_mut().filter(|name| name.is_legacy) {
        let mut timelines = timelines.iter().filter(|(history, _)| *history == name.history);
        if let (Some((_, timeline)), None) = (timelines.next(), timelines.next()) {
            name.timeline = *timeline;
        }
    }
}

/// Whether `other`, of another writer, precedes the manifest `own` of the first release.
pub(crate) fn follows(own: &ManifestName, other: &ManifestName) -> bool {
    own.timeline == other.timeline && own.last > other.last
}

/// Whether the manifest `missing` may have been pruned by a leader that ran the first release and wrote a
/// later backup. Such a leader leaves the manifest's marker behind.
pub(crate) fn may_have_pruned(entries: &[CatalogEntry], missing: &ManifestName) -> bool {
    let is_later =
        |own: &ManifestName| own.is_legacy && (own.history, own.full) > (missing.history, missing.full);
    entries.iter().any(|entry| is_later(&entry.name))
}

/// Whether `other` comes after the timeline that ends with `end`, if one of them is of the first release. A
/// higher history number alone does not prove that, since two histories could be written at the same time.
pub(crate) fn replaces(entries: &[CatalogEntry], other: &CatalogEntry, end: &CatalogEntry) -> bool {
    // So the history of `other` must also have begun no earlier than the last state of `end`.
    let of_other_history = entries.iter().filter(|entry| entry.name.history == other.name.history);
    (end.name.is_legacy || is_history(other.name.timeline))
        && other.name.history > end.name.history
        && of_other_history.map(|entry| entry.manifest.full.time).min() >= Some(end.manifest.end().time)
}

/// Derives the spans of an increment of the first release, which stored only when each state was first seen.
/// Returns no spans, and downloads nothing, unless the increment's first and last time satisfy `is_near`.
pub(crate) async fn spans(
    archive: &Archive,
    timeline: &Timeline,
    parts: &[&Part],
    part: &Part,
    is_near: impl Fn((i64, i64)) -> bool,
) -> Result<Vec<Span>, Error> {
    let Some(before) = state_before(timeline, parts, part).filter(|at| is_near((at.time, part.time))) else {
        return Ok(Vec::new());
    };
    let moments = archive.read_increment(part).await?.moments;
    let noted = moments.into_iter().filter(|moment| moment.index > before.index);
    let states: Vec<Moment> = [before].into_iter().chain(noted).chain([part.end()]).collect();
    // Each state was current until the second before the next one was first seen.
    let spans = states.windows(2).map(|pair| Span::observed(pair[0], pair[1].time - 1));
    Ok(spans.chain([Span::observed(part.end(), part.time)]).filter(|span| span.from <= span.until).collect())
}

/// The state at which an increment begins.
fn state_before(timeline: &Timeline, parts: &[&Part], part: &Part) -> Option<Moment> {
    let ends = parts.iter().map(|part| part.end());
    let mut states = ends.chain(timeline.manifests().map(|manifest| manifest.full.moment()));
    states.find(|state| (part.first - 1..part.last).contains(&state.index))
}

/// The time of the last increment of the first release. Those increments have no periods, so the manifests do
/// not show which times before the returned one can be restored.
pub(crate) fn last_time(timeline: &Timeline) -> Option<i64> {
    let parts = timeline.manifests().flat_map(|manifest| &manifest.log);
    parts.filter(|part| part.stored.is_none()).map(|part| part.time).max()
}

/// Whether an inferred span, which no member has observed directly, agrees with the times of the increments
/// that have no periods. [`time_index::ClockHistory::admits`] makes the same check against periods.
pub(crate) fn is_plausible(span: &Span, parts: &[&Part]) -> bool {
    parts.iter().filter(|part| part.periods.is_empty()).all(|part| {
        // An increment with an earlier state must not be dated after the span begins, nor one with a later
        // state before the span ends. `RESOLUTION` is the tolerance in seconds.
        let is_earlier = part.revision < span.revision;
        let is_later = part.last > span.index && part.revision > span.revision;
        let is_dated_too_late = is_earlier && part.time > span.from + RESOLUTION;
        let is_dated_too_early = is_later && part.time < span.until - RESOLUTION;
        !(is_dated_too_late || is_dated_too_early)
    })
}

/// Estimates the uptime for manifests that record none. Each item is a period in which the remaining
/// increments show that the cluster ran: its first index, its first second and its last second.
pub(crate) struct Observed(Vec<(u64, i64, i64)>);

impl Observed {
    /// Two increments that are at most this many seconds apart show that the cluster ran in between, even if
    /// no member recorded that.
    const STEP: i64 = 60;

    pub(crate) fn of(timeline: &Timeline) -> Observed {
        let mut known: Vec<_> = periods(timeline).into_iter().filter_map(Period::observed).collect();
        for manifest in timeline.manifests() {
            let mut before = manifest.full.moment();
            for part in &manifest.log {
                // The first release stored no periods.
                if part.time - before.time <= Self::STEP || part.stored.is_none() {
                    known.push((part.first, before.time, part.time));
                }
                before = part.end();
            }
        }
        known.sort_unstable_by_key(|(_, from, _)| *from);
        Observed(known)
    }

    /// The seconds for which the cluster is known to have run since the first entry after `index`.
    pub(crate) fn after(&self, index: u64) -> i64 {
        let mut seconds = 0;
        // The periods may overlap, so only the seconds after `reached` are added.
        let mut reached = i64::MIN;
        for &(_, from, until) in self.0.iter().filter(|(first, ..)| *first > index) {
            seconds += (until - from.max(reached)).max(0);
            reached = reached.max(until);
        }
        seconds
    }
}
