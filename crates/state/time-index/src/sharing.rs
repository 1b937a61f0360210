//! Fills the gaps in one member's map from that of another member with the same log, so that times outlive their observers.
//!
//! A gap lies before a note: the first one, or one after an absence. What a member has observed itself never changes.

use crate::note::{Moment, Note, RESOLUTION};
use crate::{Moments, file};

impl Moments {
    /// The notes that date the entries after `index`, for [`Moments::inherit`]. The last one ends what is known.
    pub fn share(&self, index: u64) -> Vec<u8> {
        let map = self.map();
        let from = map.notes().partition_point(|note| note.moment.index < index).saturating_sub(1);
        let time = map.present.current_at;
        let end = Note::new(Moment { time, index: u64::MAX, revision: i64::MAX }, time);
        let notes = [&map.notes()[from..], &[end]].concat();
        drop(map);
        file::encode_all(&notes)
    }

    /// Fills gaps from the notes that another member has shared. Returns whether that has changed anything.
    pub fn inherit(&self, shared: &[u8]) -> bool {
        let theirs = file::read(shared, u64::MAX);
        let mut map = self.map();
        let mut merged = Vec::with_capacity(map.notes().len());
        for &own in map.notes() {
            let known = merged.len();
            let mut since = if own.ends_gap() { fill(&mut merged, own, &theirs) } else { own.since };
            // The seconds that a wrong clock has skipped would count as uptime.
            if (since != own.since || merged.len() > known)
                && map.has_observed(own.since + RESOLUTION, own.moment.time)
            {
                merged.truncate(known);
                since = own.since;
            }
            merged.push(Note { since, ..own });
        }
        let is_changed = map.notes() != merged;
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

/// Appends those of `theirs` that lie between the last note of `merged` and `own`. Returns the new [`Note::since`] of `own`.
fn fill(merged: &mut Vec<Note>, own: Note, theirs: &[Note]) -> i64 {
    let mut last = merged.last().map(|note| note.moment).unwrap_or_default();
    let between = last.index + 1..own.moment.index;
    let position = |index| theirs.partition_point(|note| note.moment.index < index);
    if theirs.get(position(between.start)).is_some_and(|next| !precedes(last, next.moment)) {
        return own.since;
    }
    let mut known_until = own.since;
    for at in position(last.index)..theirs.len().min(position(own.moment.index + 1) + 1) {
        let note = theirs[at];
        // What a note says about the time before it holds only if it continues what is known here.
        let continues = theirs[..at].last().is_some_and(|before| {
            before.moment.index <= last.index && before.moment.time <= known_until + RESOLUTION
        });
        // At both ends of the gap, only its time shows whether a note is inside.
        let is_later = between.contains(&note.moment.index)
            || (note.moment.time, note.moment.index) > (known_until, last.index);
        if is_later && note.moment.time < own.moment.time && precedes(note.moment, own.moment) {
            merged.push(match continues {
                true => Note { since: note.since.max(known_until.min(note.moment.time)), ..note },
                false => Note::new(note.moment, known_until),
            });
            (last, known_until) = (note.moment, note.moment.time);
        } else if continues
            && note.since <= note.moment.time
            && (note.since <= own.moment.time + RESOLUTION || last.index == own.moment.index)
        {
            // Nothing was written until then.
            known_until = note.since.clamp(known_until, own.moment.time);
        }
    }
    known_until
}
