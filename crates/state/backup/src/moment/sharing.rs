//! Fills the gaps in one member's map from that of another member with the same log, so that times outlive their observers.
//!
//! A gap lies before a note: the first one, or one after an absence. What a member has observed itself never changes.

use super::{KEPT, Moment, Moments, Note, RESOLUTION};

impl Moments {
    /// How many gaps this process has noted.
    pub fn gaps(&self) -> u64 {
        self.0.lock().gaps
    }

    /// The notes that date the entries after `index`, for [`Moments::inherit`]. The last one ends what is known.
    pub fn share(&self, index: u64) -> Vec<Note> {
        let noted = self.0.lock();
        let from = noted.kept.partition_point(|note| note.moment.index <= index).saturating_sub(1);
        let time = noted.current_at;
        let end = Note { moment: Moment { time, index: u64::MAX, revision: i64::MAX }, since: time };
        noted.kept.range(from..).copied().chain([end]).collect()
    }

    /// Fills gaps from the notes that another member has shared. Returns whether that has changed anything.
    pub fn inherit(&self, mut theirs: Vec<Note>) -> bool {
        let Some(first) = theirs.first_mut() else { return false };
        // It refers to a note that is missing here.
        first.since = 0;
        let mut noted = self.0.lock();
        let mut merged = Vec::with_capacity(noted.kept.len());
        for &own in &noted.kept {
            let since = if own.ends_gap() { fill(&mut merged, own, &theirs) } else { own.since };
            merged.push(Note { since, ..own });
        }
        if noted.kept == merged {
            return false;
        }
        noted.kept = merged.into();
        noted.history = None;
        if noted.kept.len() > KEPT {
            noted.thin();
        }
        true
    }
}

/// Whether one state can have come before another.
fn precedes(one: Moment, other: Moment) -> bool {
    one.index <= other.index && one.revision <= other.revision && one.time <= other.time
}

/// Appends those of `theirs` that lie between the last note of `merged` and `own`. Returns the new [`Note::since`] of `own`.
fn fill(merged: &mut Vec<Note>, own: Note, theirs: &[Note]) -> i64 {
    let mut last = merged.last().map(|note| note.moment).unwrap_or_default();
    let later = &theirs[theirs.partition_point(|note| note.moment.index <= last.index)..];
    if later.first().is_none_or(|first| !precedes(last, first.moment)) {
        return own.since;
    }
    for note in later {
        if note.moment.time >= own.moment.time || !precedes(note.moment, own.moment) {
            // Nothing was written between `last` and `note.since`, unless a clock was wrong.
            let is_in_time = note.since <= own.moment.time + RESOLUTION || last.index == own.moment.index;
            let is_plausible = is_in_time && note.since <= note.moment.time;
            return if is_plausible { note.since.clamp(own.since, own.moment.time) } else { own.since };
        }
        merged.push(Note { since: note.since.max(own.since.min(note.moment.time)), ..*note });
        last = note.moment;
    }
    own.since
}
