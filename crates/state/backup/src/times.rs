//! Finds the state that was current at a given time, in the spans that leaders have stored with their
//! increments. Also computes a timeline's uptime.
//!
//! Each span is independent evidence: one member saw one state during these seconds. So a missing increment
//! makes times unknown, but cannot shift other times. An *inferred* span was not observed, and is used only
//! if no observed one matches. `ClockHistory` decides which times a wrong clock has made unreliable.

use std::cell::OnceCell;

use time_index::{ClockHistory, Moment, Period, RESOLUTION, Span, time_text, unix_time};

use crate::archive::Archive;
use crate::error::Error;
use crate::legacy::{self, Observed};
use crate::manifest::{Manifest, Part};
use crate::planted::{Fault, is_planted};
use crate::timeline::{Defects, Target, Timeline};

/// The state that was current at `time`. The inner error explains why that is not known.
pub(crate) async fn state_at(
    archive: &Archive,
    timeline: &Timeline,
    time: i64,
    defects: &Defects,
) -> Result<Result<Moment, String>, Error> {
    let history = ClockHistory::new(periods(timeline), unix_time());
    if let Some((from, until)) = history.unreliable(time) {
        let from = time_text(from);
        let until = time_text(until);
        return Ok(Err(format!(
            "the revision at that time is not known, because a member's clock went back: the times from \
             {from} to {until} are unreliable. Give a revision instead of a time"
        )));
    }
    let parts = timeline.parts(defects);
    let mut spans: Vec<Span> =
        timeline.entries.iter().flat_map(|entry| &entry.manifest.spans).copied().collect();
    // `RESOLUTION` is the precision of the recorded times, in seconds.
    let is_near = |(from, until): (i64, i64)| from - RESOLUTION <= time && time <= until + RESOLUTION;
    for part in &parts {
        // Only the increments near `time` are downloaded. An increment without the field `stored` is from the
        // first release, which recorded no spans, so its spans must be derived.
        match part.stored {
            Some(_) if part.times.is_some_and(is_near) => {
                spans.extend(archive.read_increment(part).await?.spans)
            }
            Some(_) => {}
            None => spans.extend(legacy::spans(archive, timeline, &parts, part, is_near).await?),
        }
    }
    let found = choose(&spans, &parts, &history, time);
    if is_planted(Fault::TrustsWrongClock)
        && let (Ok(Some(state)), Some(last)) = (&found, parts.iter().rfind(|part| part.time < time))
        && last.last > state.index
    {
        return Ok(Ok(last.end()));
    }
    // The spans may give no state for `time`, or one that cannot be restored any more. A full backup that was
    // taken in exactly that second is then selected instead.
    let mut full_states = timeline.manifests().map(|manifest| manifest.full.moment());
    let is_restorable = |state: &Moment| timeline.route(Target::Entry(state.index), defects).is_some();
    Ok(match found {
        Ok(Some(state)) if is_restorable(&state) => Ok(state),
        Ok(found) => full_states
            .rfind(|state| state.time == time)
            .or(found)
            .ok_or_else(|| unknown(timeline, &spans, time)),
        Err(why) => Err(why),
    }
    .or_else(|why| {
        let earlier = || timeline.manifests().map(Manifest::end).rfind(|end| end.time <= time);
        is_planted(Fault::FallsBackInGap).then(earlier).flatten().ok_or(why)
    }))
}

/// The periods in the manifests of a timeline.
pub(crate) fn periods(timeline: &Timeline) -> Vec<Period> {
    let manifests = || timeline.entries.iter().map(|entry| &entry.manifest);
    let of_parts = manifests().flat_map(|manifest| &manifest.log).chain(timeline.tail_parts());
    let of_parts = of_parts.flat_map(|part| &part.periods).copied();
    of_parts.chain(manifests().flat_map(|manifest| &manifest.spans).map(|span| Period::from(*span))).collect()
}

impl Timeline {
    /// The intervals within a restorable [range](Timeline::ranges) in which a state can be selected by
    /// revision, but not by time. Each is given by its first and last second.
    pub fn unknown_times(&self, (from, to): (Moment, Moment)) -> Vec<(i64, i64)> {
        let begin = legacy::last_time(self).map_or(from.time, |time| time.max(from.time));
        ClockHistory::new(periods(self), unix_time()).unknown(begin, to.time)
    }
}

/// For how long the cluster of a timeline is known to have run. Neither downtime nor a jump of the clock is
/// part of it.
pub(crate) struct Uptime<'a> {
    timeline: &'a Timeline,
    /// The highest uptime that any manifest records.
    counted: Option<i64>,
    /// The estimate for old manifests that record no uptime.
    observed: OnceCell<Observed>,
}

impl Uptime<'_> {
    pub(crate) fn of(timeline: &Timeline) -> Uptime<'_> {
        let counted = timeline.entries.iter().filter_map(|entry| entry.manifest.uptime).max();
        Uptime { timeline, counted, observed: OnceCell::new() }
    }

    /// The uptime in seconds since the timeline began.
    pub(crate) fn total(&self) -> i64 {
        self.counted.unwrap_or_else(|| self.observed_after(0))
    }

    /// The uptime in seconds since the last state of `manifest`.
    pub(crate) fn since(&self, manifest: &Manifest) -> i64 {
        match self.counted.zip(manifest.uptime) {
            Some((now, then)) => now - then,
            None => self.observed_after(manifest.end().index),
        }
    }

    fn observed_after(&self, index: u64) -> i64 {
        self.observed.get_or_init(|| Observed::of(self.timeline)).after(index)
    }
}

/// Returns the state of the span that contains `time`, if there is one. Fails if a wrong clock has given that
/// time to two revisions.
fn choose(
    spans: &[Span],
    parts: &[&Part],
    history: &ClockHistory,
    time: i64,
) -> Result<Option<Moment>, String> {
    let observed = || spans.iter().filter(|span| !span.is_inferred);
    let matching = || observed().filter(|span| span.contains(time));
    if let Some(first) = matching().min_by_key(|span| span.index) {
        // Around a change of leader, two members have recorded the same entries at slightly different times.
        // Only a larger difference is a conflict.
        let is_other = |span: &&Span| {
            span.revision != first.revision
                && (time - span.from > RESOLUTION || first.until - time > RESOLUTION)
        };
        return match matching().find(is_other) {
            None => Ok(Some(first.moment())),
            Some(other) => Err(format!(
                "a member's clock was wrong, so both revision {} and revision {} have this time. Give a \
                 revision instead of a time",
                first.revision, other.revision
            )),
        };
    }
    // No observed span contains `time`. In the short hole that a change of leader leaves between two spans,
    // the earlier state is used. Otherwise an inferred span is used, if it agrees with the observed times.
    let before = observed().filter(|span| span.until < time).max_by_key(|span| (span.until, span.index));
    let is_leader_change = |before: &&Span| {
        observed().any(|next| {
            next.from > time && next.from - before.until <= RESOLUTION && next.index >= before.index
        })
    };
    let is_usable =
        |span: &&Span| span.contains(time) && history.admits(**span) && legacy::is_plausible(span, parts);
    let inferred = || spans.iter().find(is_usable);
    Ok(before.filter(is_leader_change).or_else(inferred).map(Span::moment))
}

/// Explains to the operator why no state is known for `time`.
fn unknown(timeline: &Timeline, spans: &[Span], time: i64) -> String {
    let (first, last) = timeline.extent();
    if time < first.time {
        return "that time is before the first backup".to_owned();
    }
    if time > last.time {
        // The advice names a fixed revision instead of "the newest state". The backups keep growing, and may
        // soon include the mistake that the operator wants to undo.
        return format!(
            "the backups end at {}; for their newest state, give revision {} instead of the time (for a \
             restore, also add --index {})",
            time_text(last.time),
            last.revision,
            last.index
        );
    }
    let before = spans.iter().filter(|span| span.until < time).max_by_key(|span| span.until);
    let after = spans.iter().filter(|span| span.from > time).min_by_key(|span| span.from);
    let nearest = before.zip(after).map_or_else(String::new, |(before, after)| {
        let until = time_text(before.until);
        let from = time_text(after.from);
        format!(
            "; the time lies between revision {} at {until} and revision {} at {from}",
            before.revision, after.revision
        )
    });
    format!(
        "the revision at that time is not known, because of a gap in the backups, a restart or a wrong \
         clock{nearest}"
    )
}
