//! Fills the gaps in one member's map from the map of another member with the same log, so that times survive
//! the member that observed them.
//!
//! Every gap ends at a sample: either the first sample of the map, or one that follows a time without data.
//! The gap lasts from that sample's `since` to its time. What a member has observed itself is never changed.

use crate::sample::{Moment, RESOLUTION, Sample};
use crate::{TimeIndex, file};

impl TimeIndex {
    /// Encodes the samples that give the times of the entries after `index`, for another member's
    /// [`TimeIndex::inherit`]. A final sentinel sample marks the time up to which this member's knowledge
    /// reaches.
    pub fn share(&self, index: u64) -> Vec<u8> {
        let map = self.map();
        let from = map.samples().partition_point(|sample| sample.moment.index < index).saturating_sub(1);
        let time = map.present.current_at;
        let end = Sample::new(Moment { time, index: u64::MAX, revision: i64::MAX }, time);
        let samples = [&map.samples()[from..], &[end]].concat();
        drop(map);
        file::encode_all(&samples)
    }

    /// Fills gaps from the samples that another member has shared. Returns whether that has changed anything.
    pub fn inherit(&self, shared: &[u8]) -> bool {
        let theirs = file::read(shared, u64::MAX);
        let mut map = self.map();
        let mut merged = Vec::with_capacity(map.samples().len());
        for &own in map.samples() {
            // `known` is the length of `merged` before `fill` appends to it, so that the filling can be
            // undone.
            let known = merged.len();
            let mut since = if own.ends_gap() { fill(&mut merged, own, &theirs) } else { own.since };
            // If this member has already observed the gap's seconds, a jump of its clock caused the gap.
            // Filling it would count the skipped seconds as uptime, so it is left open.
            if (since != own.since || merged.len() > known)
                && map.has_observed(own.since + RESOLUTION, own.moment.time)
            {
                merged.truncate(known);
                since = own.since;
            }
            merged.push(Sample { since, ..own });
        }
        let is_changed = map.samples() != merged;
        if is_changed {
            map.replace(merged);
        }
        is_changed
    }
}

/// Whether one state can have come before another.
fn precedes(one: Moment, other: Moment) -> bool {
    one.index <= other.index && one.revision <= other.revision && one.time <= other.time
}

/// Fills the gap before `own`: appends the samples of `theirs` that lie between the last sample of `merged`
/// and `own`. Returns the new [`Sample::since`] of `own`.
fn fill(merged: &mut Vec<Sample>, own: Sample, theirs: &[Sample]) -> i64 {
    let mut last = merged.last().map(|sample| sample.moment).unwrap_or_default();
    let between = last.index + 1..own.moment.index;
    let position = |index| theirs.partition_point(|sample| sample.moment.index < index);
    // The other member's first sample after `last` must not be earlier than `last` in time or revision. If it
    // is, a clock was wrong, and the gap stays open.
    if theirs.get(position(between.start)).is_some_and(|next| !precedes(last, next.moment)) {
        return own.since;
    }
    // The time up to which the gap is filled so far.
    let mut known_until = own.since;
    for at in position(last.index)..theirs.len().min(position(own.moment.index + 1) + 1) {
        let sample = theirs[at];
        // The `since` of the other member's sample can be trusted only if its previous sample lies within
        // what is known here: not after `last` in the log, and not after `known_until` in time.
        let continues = theirs[..at].last().is_some_and(|before| {
            before.moment.index <= last.index && before.moment.time <= known_until + RESOLUTION
        });
        // A sample with the same index as either end of the gap is inside the gap only if its time is inside
        // too. `is_later` checks the start of the gap, and the following condition checks the end.
        let is_later = between.contains(&sample.moment.index)
            || (sample.moment.time, sample.moment.index) > (known_until, last.index);
        if is_later && sample.moment.time < own.moment.time && precedes(sample.moment, own.moment) {
            merged.push(match continues {
                true => Sample { since: sample.since.max(known_until.min(sample.moment.time)), ..sample },
                false => Sample::new(sample.moment, known_until),
            });
            (last, known_until) = (sample.moment, sample.moment.time);
        } else if continues
            && sample.since <= sample.moment.time
            && (sample.since <= own.moment.time + RESOLUTION || last.index == own.moment.index)
        {
            // Their sample is beyond the gap, but shows that nothing was written until its `since`.
            known_until = sample.since.clamp(known_until, own.moment.time);
        }
    }
    known_until
}
