//! Keeps on disk when revisions were written, so that a member knows it after a restart too. `calls/times.rs` gets
//! the times that it has missed from its peers.
//!
//! The file is not synced while it grows. Damage is logged and makes times unknown, but never prevents a start.
//! Each note has its own checksum, so a torn end is left out. A note of an entry that the log does not have
//! is left out too: a directory may have been put back to an earlier state, or a disk may have lost what was not synced. At each
//! start the file is written anew, with what is left.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;

use backup::{KEPT, Moment, Note, time_text, unix_time};
use datadir::StateFile;

use crate::bootstrap::or_warn;
use crate::member::Member;
use crate::spawn;

/// How often new notes are written.
const INTERVAL: Duration = Duration::from_secs(1);

/// The bytes before the notes: a word for this format, the cluster's id and the member's.
const HEAD: usize = 24;
const FORMAT: &[u8; 8] = b"moments1";

/// The bytes of a note: four numbers and a checksum.
const NOTE: usize = 36;

/// The file while it grows.
pub(crate) struct MomentsFile {
    file: File,
    notes: usize,
    /// How many of the notes that this process has made are in it.
    made: u64,
}

fn head(member: &Member) -> [u8; HEAD] {
    let mut head = [0; HEAD];
    head[..8].copy_from_slice(FORMAT);
    head[8..16].copy_from_slice(&member.cluster_id().to_le_bytes());
    head[16..].copy_from_slice(&member.id().to_le_bytes());
    head
}

/// Reads what earlier processes have noted, before anything is applied. `last` is the last entry in the log.
pub(crate) fn resume(member: &Member, last: u64) {
    let moments = member.moments();
    moments.fall_behind();
    let (dir, head) = (member.config().dir(), head(member));
    if let Some(bytes) = or_warn(dir.read_bytes(StateFile::Moments)) {
        if is_damaged(&bytes, &head) {
            or_warn::<()>(Err(datadir::Error::Damaged(dir.path(StateFile::Moments))));
        }
        if let Some(notes) = bytes.strip_prefix(&head) {
            moments.restore(read(notes, last));
        }
    }
    *member.moments_file.lock() = begin(member);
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
fn read(bytes: &[u8], last: u64) -> Vec<Note> {
    let mut notes: Vec<Note> = Vec::new();
    for note in bytes.chunks_exact(NOTE).map_while(decode) {
        let index = note.moment.index;
        let is_next = notes.last().is_none_or(|before| before.moment.index <= index);
        if !is_next || index > last {
            break;
        }
        notes.push(note);
    }
    notes
}

fn encode(note: &Note) -> [u8; NOTE] {
    let Note { moment: Moment { time, index, revision }, since } = *note;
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
    let note = Note { moment: Moment { time, index, revision }, since };
    (encode(&note)[32..] == *sum).then_some(note)
}

/// Writes the file anew, with all notes that are kept.
fn begin(member: &Member) -> Option<MomentsFile> {
    let written = write_anew(member);
    if let Err(error) = &written {
        tracing::warn!(%error, "times of revisions are not kept for the next start");
    }
    written.ok()
}

fn write_anew(member: &Member) -> io::Result<MomentsFile> {
    let (dir, (made, notes)) = (member.config().dir(), member.moments().complete(None, unix_time()));
    let mut bytes = head(member).to_vec();
    notes.iter().for_each(|note| bytes.extend(encode(note)));
    dir.write_bytes(StateFile::Moments, &bytes)?;
    let file = OpenOptions::new().append(true).open(dir.path(StateFile::Moments))?;
    Ok(MomentsFile { file, notes: notes.len(), made })
}

/// The notes for a peer that lacks the times after an entry, encoded as in the file.
pub(crate) fn share(member: &Member, after: u64) -> Vec<u8> {
    member.moments().share(after).iter().flat_map(encode).collect()
}

/// Fills the gaps of this member from what a peer has shared.
pub(crate) fn inherit(member: &Member, shared: &[u8]) {
    let notes = read(shared, u64::MAX);
    let is_time = |time: i64| (0..i64::MAX / 2).contains(&time);
    if !notes.iter().all(|note| is_time(note.since) && is_time(note.moment.time)) {
        return;
    }
    // Nothing is appended meanwhile.
    let mut open = member.moments_file.lock();
    if !member.phases.stopping.is_set() && member.moments().inherit(notes) {
        *open = begin(member);
    }
}

/// Whether the file lacks notes. It does not wait for a thread that writes the file.
fn is_outdated(member: &Member) -> bool {
    let Some(open) = member.moments_file.try_lock() else { return false };
    open.as_ref().is_some_and(|open| member.moments().made() != open.made)
}

/// Adds the notes that were completed since the last call.
fn add(member: &Member, running: i64) {
    let mut open = member.moments_file.lock();
    let Some(MomentsFile { file, notes, made }) = &mut *open else { return };
    let (complete, new) = member.moments().complete(Some(*made), running);
    let bytes: Vec<u8> = new.iter().flat_map(encode).collect();
    (*notes, *made) = (*notes + new.len(), complete);
    let is_long = *notes > 2 * KEPT;
    if let Err(error) = file.write_all(&bytes) {
        tracing::warn!(%error, "times of revisions are no longer kept for the next start");
        *open = None;
    }
    if is_long {
        *open = begin(member);
    }
}

/// The revision at the beginning of the second `time`, and when it was written.
///
/// # Errors
/// This member does not know it. The message has the nearest times that it knows.
pub fn revision_at(member: &Member, time: i64) -> Result<Moment, String> {
    member.moments().note(unix_time());
    member.moments().at(time).map_err(|(until, since)| {
        let known = match (until.map(time_text), since.map(time_text)) {
            (None, None) => "no time yet".to_owned(),
            (None, Some(since)) => format!("times since {since}"),
            (Some(until), None) => format!("times until {until}"),
            (Some(until), Some(since)) => {
                format!("{until} and {since}, and another member may know the time between")
            }
        };
        format!(
            "this member does not know which revision was current at {}; it knows {known}",
            time_text(time)
        )
    })
}

/// Makes the notes at each tick of the clock thread.
#[derive(Default)]
pub(crate) struct Ticker {
    /// A time, and the commit index then, which this member has not applied yet.
    awaited: Option<(i64, u64)>,
}

impl Ticker {
    pub(crate) fn tick(&mut self, member: &Member) {
        let (raft, moments, now) = (member.raft(), member.moments(), unix_time());
        if raft.leader() == 0 {
            moments.fall_behind();
        }
        // First, so that a leader that was paused does not confirm the time of the pause.
        moments.note(now);
        if raft.is_alone() {
            moments.confirm(None);
        } else if raft.is_leader() {
            let (time, committed) = *self.awaited.get_or_insert((now, raft.committed()));
            if raft.applied() >= committed {
                moments.confirm(Some(time));
                self.awaited = None;
            }
        } else {
            self.awaited = None;
        }
    }
}

/// Writes the last notes.
pub(crate) fn finish(member: &Member) {
    member.moments().close(unix_time());
    add(member, i64::MAX);
}

/// Keeps the map and its file complete, until the member stops.
pub(crate) async fn monitor(member: &Arc<Member>) {
    tokio::join!(observe(member), crate::calls::times::collect(member));
}

/// Writes notes as they are made, and finds out when this member knows everything again.
async fn observe(member: &Arc<Member>) {
    loop {
        duties::sleep_until_aligned_tick(&**member, INTERVAL).await;
        member.moments().note(unix_time());
        // Only a round trip shows a follower that no entries are on their way to it.
        let follows = !member.raft().is_leader() && member.raft().leader() != 0;
        let asked_at = unix_time();
        if (follows || member.moments().is_behind()) && member.linearize().await.is_ok() {
            member.moments().confirm((!member.raft().is_alone()).then_some(asked_at));
            member.moments().catch_up(unix_time());
        }
        if is_outdated(member) {
            // On another thread, since a busy disk may keep it waiting. If that fails, the process is ending.
            let on = Arc::clone(member);
            let _ = spawn::blocking(move || add(&on, unix_time())).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(time: i64, index: u64) -> Note {
        Note { moment: Moment { time, index, revision: time * 2 }, since: time - 1 }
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
