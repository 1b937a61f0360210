//! The contents of the file `moments`, and when they are written.
//!
//! The file is not synced while it grows. Damage is logged and makes times unknown, but never prevents a start.
//! Each note has its own checksum, so a torn end is left out. A note of an entry that the log does not have
//! is left out too: a directory may have been put back to an earlier state, or a disk may have lost what was not synced. At each
//! start the file is written anew, with what is left.
//!
//! A merged note is followed by a second note of the same moment. That one marks it as merged.

use std::time::Duration;

use crate::Moments;
use crate::map::{ABOUT_A_MINUTE, EXACT, KEPT};
use crate::note::{Moment, Note, RESOLUTION};

/// The bytes before the notes: a word for this format, the cluster's id and the member's.
const HEAD: usize = 24;
const FORMAT: &[u8; 8] = b"moments1";

/// The bytes of a note: four numbers and a checksum.
const NOTE: usize = 36;

/// An idle member notes that its state is still current, so that a crash loses at most an eighth of its uptime. These are the limits
/// of that interval.
const IDLE_NOTES: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(3_600));

/// For each note that the file was written anew with, the next time waits so long. That bounds the cost of frequent gaps.
const REWRITE_PAUSE: Duration = Duration::from_millis(10);

/// What to write to the file.
#[derive(Debug)]
pub enum Write {
    /// More notes.
    Append(Vec<u8>),
    /// All its contents.
    Replace(Vec<u8>),
}

/// The state of the file. Its times are those since the start of the process.
#[derive(Debug)]
pub struct Journal {
    head: [u8; HEAD],
    /// The notes since the file was written anew.
    appended: usize,
    /// Whether it has to be written anew, and the earliest time for that.
    is_outdated: bool,
    rewrite_at: Duration,
    idle_note_at: Duration,
}

impl Journal {
    /// The file of a member that starts. Its first write replaces it.
    pub fn new(cluster: u64, member: u64) -> Journal {
        let mut head = [0; HEAD];
        head[..8].copy_from_slice(FORMAT);
        head[8..16].copy_from_slice(&cluster.to_le_bytes());
        head[16..].copy_from_slice(&member.to_le_bytes());
        Journal {
            head,
            appended: 0,
            is_outdated: true,
            rewrite_at: Duration::ZERO,
            idle_note_at: Duration::ZERO,
        }
    }

    /// Sets the notes from before a restart. `last` is the last entry in the log. Returns false if the file is damaged.
    pub fn restore(&self, moments: &Moments, bytes: &[u8], last: u64) -> bool {
        let mut notes = bytes.strip_prefix(&self.head).map_or_else(Vec::new, |notes| read(notes, last));
        let end = notes.pop();
        // The note after an idle one says how long the state was current, too.
        notes.dedup_by(|note, before| note.moment.index == before.moment.index && note.is_continuous());
        notes.extend(end);
        let mut map = moments.map.lock();
        map.replace(notes);
        let mut recorder = moments.recorder.lock();
        recorder.recent = Vec::from_iter(end);
        recorder.present.current_at = end.map_or(0, |last| last.moment.time);
        !is_damaged(bytes, &self.head)
    }

    /// Has the file written anew, not before `time`: notes were inherited, or a write has failed.
    pub fn rewrite_from(&mut self, time: Duration) {
        (self.is_outdated, self.rewrite_at) = (true, self.rewrite_at.max(time));
    }

    /// Whether it is time for [`Journal::next_write`].
    pub fn is_due(&self, moments: &Moments, now: Duration) -> bool {
        now >= self.idle_note_at || self.is_rewrite_due(now) || !moments.recorder.lock().unsaved.is_empty()
    }

    fn is_rewrite_due(&self, now: Duration) -> bool {
        self.is_outdated && now >= self.rewrite_at
    }

    /// What the file lacks. The note of the second `running` may still change, and is left out.
    pub fn next_write(&mut self, moments: &Moments, now: Duration, running: i64) -> Write {
        let mut map = moments.map.lock();
        let mut recorder = moments.recorder.lock();
        let open = recorder.unsaved.pop_if(|last| last.moment.time == running);
        let mut notes = std::mem::replace(&mut recorder.unsaved, Vec::from_iter(open));
        let recent = recorder.take_recent();
        drop(recorder);
        map.update(recent);
        let is_whole = self.is_rewrite_due(now);
        if is_whole {
            notes = map.notes()[..map.notes().len() - usize::from(open.is_some())].to_vec();
        }
        // The last seconds are withdrawn if the member turns out to lag.
        let time = map.present.current_at - RESOLUTION;
        let idle = map.notes().last().filter(|last| open.is_none() && last.moment.time < time);
        notes.extend(idle.map(|last| Note::new(Moment { time, ..last.moment }, time)));
        drop(map);
        self.idle_note_at = now.saturating_add((now / 8).clamp(IDLE_NOTES.0, IDLE_NOTES.1));
        if is_whole {
            (self.appended, self.is_outdated) = (0, false);
            self.rewrite_at = now.saturating_add(REWRITE_PAUSE * notes.len() as u32);
            return Write::Replace([&self.head[..], &encode_all(&notes)].concat());
        }
        self.appended += notes.len();
        self.is_outdated |= self.appended > KEPT;
        Write::Append(encode_all(&notes))
    }
}

/// True unless a crash explains the contents: it may cut the file, or leave zeros at its end.
fn is_damaged(bytes: &[u8], head: &[u8; HEAD]) -> bool {
    let Some((found, notes)) = bytes.split_at_checked(HEAD) else { return true };
    // The IDs have no checksum. Those of another member differ in nearly all bytes of one.
    let differences = found.iter().zip(head).filter(|(found, expected)| found != expected).count();
    let written = notes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    !found.starts_with(FORMAT)
        || (1..=4).contains(&differences)
        || notes[..written].chunks_exact(NOTE).any(|note| decode(note).is_none())
}

/// The notes up to the first that is damaged, out of order, or of an entry after `last`. Their times may be in any order, since
/// a clock may have been wrong.
pub(crate) fn read(bytes: &[u8], last: u64) -> Vec<Note> {
    let mut notes: Vec<Note> = Vec::new();
    for note in bytes.chunks_exact(NOTE).map_while(decode) {
        let index = note.moment.index;
        let is_next = notes.last().is_none_or(|before| before.moment.index <= index);
        let is_time = |time: i64| (0..i64::MAX / 2).contains(&time);
        if !is_next || index > last || !is_time(note.since) || !is_time(note.moment.time) {
            break;
        }
        match notes.last_mut() {
            Some(before) if note == repeated(before) => before.is_merged = before.since < before.moment.time,
            _ => notes.push(note),
        }
    }
    // Releases up to 0.4.0 have merged their older notes by the minute, and not marked them.
    if !notes.iter().any(|note| note.is_merged) {
        for note in notes.iter_mut().rev().skip(EXACT) {
            note.is_merged = note.ends_gap() && note.uncertainty() <= ABOUT_A_MINUTE;
        }
    }
    notes
}

/// The note that marks `note` as merged.
fn repeated(note: &Note) -> Note {
    Note::new(note.moment, note.moment.time)
}

pub(crate) fn encode_all(notes: &[Note]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(notes.len() * NOTE);
    for note in notes {
        bytes.extend_from_slice(&encode(note));
        if note.is_merged {
            bytes.extend_from_slice(&encode(&repeated(note)));
        }
    }
    bytes
}

fn encode(note: &Note) -> [u8; NOTE] {
    let Note { moment: Moment { time, index, revision }, since, .. } = *note;
    let mut bytes = [0; NOTE];
    for (place, number) in bytes.chunks_exact_mut(8).zip([time, since, index as i64, revision]) {
        place.copy_from_slice(&number.to_le_bytes());
    }
    let sum = crc32c::crc32c(&bytes[..32]);
    bytes[32..].copy_from_slice(&sum.to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<Note> {
    let (numbers, sum) = bytes.split_at_checked(32)?;
    let mut numbers = numbers.chunks_exact(8).map(|part| part.try_into().map_or(0, i64::from_le_bytes));
    let mut next = || numbers.next().unwrap_or(0);
    let (time, since, index, revision) = (next(), next(), next() as u64, next());
    (crc32c::crc32c(&bytes[..32]).to_le_bytes() == *sum)
        .then(|| Note::new(Moment { time, index, revision }, since))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(time: i64, index: u64) -> Note {
        Note::new(Moment { time, index, revision: time * 2 }, time - 1)
    }

    #[test]
    fn flipped_bits_are_damage_and_what_a_crash_leaves_is_not() {
        let mut head = [7; HEAD];
        head[..8].copy_from_slice(FORMAT);
        let bytes = [&head[..], &encode(&note(100, 1)), &encode(&note(101, 2))].concat();
        for bit in 0..8 * bytes.len() {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(is_damaged(&flipped, &head), "bit {bit}");
        }
        for cut in HEAD..=bytes.len() {
            assert!(!is_damaged(&bytes[..cut], &head), "cut at {cut}");
            assert!(!is_damaged(&[&bytes[..cut], &[0; 100]].concat(), &head), "zeros from {cut}");
        }
        head[16..].fill(9);
        assert!(!is_damaged(&bytes, &head), "the file of another member");
    }

    #[test]
    fn only_whole_notes_of_this_log_are_read() {
        let notes: Vec<Note> = (1..=9).map(|at| note(100 + at, at as u64)).collect();
        let bytes: Vec<u8> = notes.iter().flat_map(encode).collect();
        assert_eq!(read(&bytes, 9), notes);
        for cut in 0..=bytes.len() {
            assert_eq!(read(&bytes[..cut], 9), notes[..cut / NOTE], "cut at {cut}");
        }
        for (at, flipped) in (0..bytes.len()).step_by(7).map(|at| {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            (at, flipped)
        }) {
            assert_eq!(read(&flipped, 9), notes[..at / NOTE], "damaged at {at}");
        }
        assert_eq!(read(&bytes, 5), notes[..5], "the log was put back");
        let twice = [&bytes[..], &bytes[..]].concat();
        assert_eq!(read(&twice, 9), notes);
    }
}
