//! Reads the folders that releases before 0.7.0 have written. They cannot be converted, since a bucket may be locked.
//!
//! | written by | what differs |
//! |---|---|
//! | the first release | Names of manifests have no timeline, writer and sequence number, but only a numbered *history*. Manifests do not say which ones precede them, or whether their writer has stopped. They have no markers, and are deleted without regard to those of later writers. Objects have no `stored`, and increments no spans. |
//! | up to 0.4 | Manifests have no uptime. A leader has taken segments for ordinary manifests, and may have deleted the one whose name has the index of the full backup. So a sealed manifest never has that name. |
//! | up to 0.5 | Manifests name no members. |
//!
//! One folder can have manifests of several releases, also within one timeline. Absent fields need no code here: they have defaults.

use std::collections::BTreeSet;

use time_index::{Moment, Period, RESOLUTION, Span};

use crate::archive::Archive;
use crate::catalog::Entry;
use crate::error::Error;
use crate::manifest::{Id, Name, Part};
use crate::timeline::Timeline;
use crate::times::periods;

/// The timeline, the writer and the sequence number for a name that has none.
pub(crate) fn identity(history: u32, last: u64) -> (Id, Id, u64) {
    (Id(history.into()), Id(history.into()), last)
}

/// Whether a timeline is a history of the first release.
fn is_history(timeline: Id) -> bool {
    timeline.0 <= u32::MAX.into()
}

/// Puts the manifests of the first release into the timeline that has their history, if there is only one. During an upgrade, a
/// leader of that release has kept the history of the manifest that it continued.
pub(crate) fn assign_timelines(names: &mut [Name]) {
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
pub(crate) fn follows(own: &Name, other: &Name) -> bool {
    own.timeline == other.timeline && own.last > other.last
}

/// Whether a later leader of the first release may have pruned a missing manifest, and left its marker.
pub(crate) fn may_have_pruned(entries: &[Entry], missing: &Name) -> bool {
    let is_later = |own: &Name| own.is_legacy && (own.history, own.full) > (missing.history, missing.full);
    entries.iter().any(|entry| is_later(&entry.name))
}

/// Whether `other` comes after the timeline that ends with `end`, if one of them is of the first release. A higher history alone
/// does not show that, since two could be written at the same time.
pub(crate) fn replaces(entries: &[Entry], other: &Entry, end: &Entry) -> bool {
    let own = entries.iter().filter(|entry| entry.name.history == other.name.history);
    (end.name.is_legacy || is_history(other.name.timeline))
        && other.name.history > end.name.history
        && own.map(|entry| entry.manifest.full.time).min() >= Some(end.manifest.end().time)
}

/// The spans of an increment of the first release, which stored only when each state was first seen. Empty unless the times of the
/// increment satisfy `is_near`.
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
    let spans = states.windows(2).map(|pair| Span::observed(pair[0], pair[1].time - 1));
    Ok(spans.chain([Span::observed(part.end(), part.time)]).filter(|span| span.from <= span.until).collect())
}

/// The state at which an increment begins.
fn state_before(timeline: &Timeline, parts: &[&Part], part: &Part) -> Option<Moment> {
    let ends = parts.iter().map(|part| part.end());
    let mut states = ends.chain(timeline.manifests().map(|manifest| manifest.full.moment()));
    states.find(|state| (part.first - 1..part.last).contains(&state.index))
}

/// The time of the last increment of the first release. No periods show which times before it are known.
pub(crate) fn last_time(timeline: &Timeline) -> Option<i64> {
    let parts = timeline.manifests().flat_map(|manifest| &manifest.log);
    parts.filter(|part| part.stored.is_none()).map(|part| part.time).max()
}

/// As [`time_index::ClockHistory::admits`], for increments that have no periods.
pub(crate) fn is_plausible(span: &Span, parts: &[&Part]) -> bool {
    parts.iter().filter(|part| part.periods.is_empty()).all(|part| {
        let is_earlier = part.revision < span.revision;
        let is_later = part.last > span.index && part.revision > span.revision;
        !(is_earlier && part.time > span.from + RESOLUTION || is_later && part.time < span.until - RESOLUTION)
    })
}

/// The periods that the kept increments show, for the manifests that have no uptime.
pub(crate) struct Observed(Vec<(u64, i64, i64)>);

impl Observed {
    /// Increments that are at most so many seconds apart show that the cluster ran in between, even if no member noted that.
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

    /// The seconds since the first entry after `index`.
    pub(crate) fn after(&self, index: u64) -> i64 {
        let (mut seconds, mut reached) = (0, i64::MIN);
        for &(_, from, until) in self.0.iter().filter(|(first, ..)| *first > index) {
            seconds += (until - from.max(reached)).max(0);
            reached = reached.max(until);
        }
        seconds
    }
}
