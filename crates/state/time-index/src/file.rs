//! The format of the file `moments`, which stores the samples, and the schedule by which it is written.
//!
//! The file is not synced while it grows. Damage is logged and makes times unknown, but never prevents a
//! start. Each sample has its own checksum, so a torn end is ignored. A sample of an entry that the log does
//! not have is ignored too: the directory may have been rolled back, or the disk may have lost unsynced
//! entries. At each start the file is rewritten with the remaining samples.
//!
//! The format has no flag for a merged sample. Instead, a merged sample is followed by an extra sample with
//! the same state and time, its *mark*.

use std::time::Duration;

use crate::TimeIndex;
use crate::map::{ABOUT_A_MINUTE, KEPT, UNMERGED_SAMPLES};
use crate::sample::{Moment, RESOLUTION, Sample};

/// The length of the file's header: [`FORMAT`], the cluster's ID and the member's ID.
const HEADER_BYTES: usize = 24;
const FORMAT: &[u8; 8] = b"moments1";

/// The length of an encoded sample: four numbers and a checksum.
const SAMPLE_BYTES: usize = 36;

/// The shortest and the longest interval at which an idle member records that its state is still current.
/// Between these limits the interval is an eighth of the process's age, so a crash loses the record of at
/// most an eighth of the process's uptime.
const IDLE_SAMPLE_INTERVALS: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(3_600));

/// After a rewrite, the next rewrite waits this long per sample in the file. That bounds the cost of frequent
/// gaps, since the samples that another member supplies for a gap cause a rewrite.
const REWRITE_PAUSE: Duration = Duration::from_millis(10);

/// What to write to the file.
#[derive(Debug)]
pub enum Write {
    /// Append these samples.
    Append(Vec<u8>),
    /// Replace the whole file by these bytes.
    Replace(Vec<u8>),
}

/// Decides what to write to the file, and when. The caller does the I/O. All `Duration`s here count from the
/// start of the process.
#[derive(Debug)]
pub struct Journal {
    /// The file's header.
    header: [u8; HEADER_BYTES],
    /// The number of samples that were appended since the last rewrite.
    appended: usize,
    /// Whether the file needs a rewrite. `rewrite_at` is the earliest time for it.
    is_outdated: bool,
    rewrite_at: Duration,
    /// When an idle member next records that its state is still current.
    idle_sample_at: Duration,
}

impl Journal {
    /// The journal of a member that starts. Its first write replaces the file.
    pub fn new(cluster: u64, member: u64) -> Journal {
        let mut header = [0; HEADER_BYTES];
        header[..8].copy_from_slice(FORMAT);
        header[8..16].copy_from_slice(&cluster.to_le_bytes());
        header[16..].copy_from_slice(&member.to_le_bytes());
        Journal {
            header,
            appended: 0,
            is_outdated: true,
            rewrite_at: Duration::ZERO,
            idle_sample_at: Duration::ZERO,
        }
    }

    /// Loads the samples in `bytes`, the file from before a restart. `last` is the index of the last entry in
    /// the log. Returns false if the file is damaged.
    pub fn restore(&self, time_index: &TimeIndex, bytes: &[u8], last: u64) -> bool {
        let mut samples =
            bytes.strip_prefix(&self.header).map_or_else(Vec::new, |samples| read(samples, last));
        let end = samples.pop();
        // Samples that only repeat an idle state are dropped, because the next sample also shows how long
        // that state was current. The last sample is kept.
        samples
            .dedup_by(|sample, before| sample.moment.index == before.moment.index && sample.is_continuous());
        samples.extend(end);
        let mut map = time_index.map.lock();
        map.replace(samples);
        let mut recorder = time_index.recorder.lock();
        // The recorder continues from the last sample before the restart.
        recorder.recent = Vec::from_iter(end);
        recorder.present.current_at = end.map_or(0, |last| last.moment.time);
        !is_damaged(bytes, &self.header)
    }

    /// Schedules a rewrite of the file, not before `time`. Call it when samples were received from another
    /// member, or a write has failed.
    pub fn rewrite_from(&mut self, time: Duration) {
        (self.is_outdated, self.rewrite_at) = (true, self.rewrite_at.max(time));
    }

    /// Whether it is time for [`Journal::next_write`].
    pub fn is_due(&self, time_index: &TimeIndex, now: Duration) -> bool {
        now >= self.idle_sample_at
            || self.is_rewrite_due(now)
            || !time_index.recorder.lock().unsaved.is_empty()
    }

    fn is_rewrite_due(&self, now: Duration) -> bool {
        self.is_outdated && now >= self.rewrite_at
    }

    /// Returns the write that brings the file up to date. `current_second` is the current Unix second; its
    /// sample may still change, and is left out.
    pub fn next_write(&mut self, time_index: &TimeIndex, now: Duration, current_second: i64) -> Write {
        let mut map = time_index.map.lock();
        let mut recorder = time_index.recorder.lock();
        // `open` is the sample of the current second, which stays unsaved.
        let open = recorder.unsaved.pop_if(|last| last.moment.time == current_second);
        let mut samples = std::mem::replace(&mut recorder.unsaved, Vec::from_iter(open));
        let recent = recorder.take_recent();
        drop(recorder);
        map.update(recent);
        let is_whole = self.is_rewrite_due(now);
        if is_whole {
            samples = map.samples()[..map.samples().len() - usize::from(open.is_some())].to_vec();
        }
        // An *idle sample* repeats the last state with a later time, to record that the state is still
        // current. It is dated `RESOLUTION` seconds back, because the member stops counting the last seconds
        // as observed if it turns out to have lagged.
        let time = map.present.current_at - RESOLUTION;
        let idle = map.samples().last().filter(|last| open.is_none() && last.moment.time < time);
        samples.extend(idle.map(|last| Sample::new(Moment { time, ..last.moment }, time)));
        drop(map);
        self.idle_sample_at =
            now.saturating_add((now / 8).clamp(IDLE_SAMPLE_INTERVALS.0, IDLE_SAMPLE_INTERVALS.1));
        if is_whole {
            (self.appended, self.is_outdated) = (0, false);
            self.rewrite_at = now.saturating_add(REWRITE_PAUSE * samples.len() as u32);
            return Write::Replace([&self.header[..], &encode_all(&samples)].concat());
        }
        self.appended += samples.len();
        // The map holds at most `KEPT` samples. Once more than that were appended, a rewrite shrinks the
        // file.
        self.is_outdated |= self.appended > KEPT;
        Write::Append(encode_all(&samples))
    }
}

/// Whether the file is damaged in a way that no crash explains. A crash may truncate the samples, or leave
/// zeros at the end.
fn is_damaged(bytes: &[u8], header: &[u8; HEADER_BYTES]) -> bool {
    let Some((found, samples)) = bytes.split_at_checked(HEADER_BYTES) else { return true };
    // The IDs in the header have no checksum. The file of another member or cluster differs in nearly all
    // bytes of an ID, so a difference in only a few bytes is corruption.
    let differences = found.iter().zip(header).filter(|(found, expected)| found != expected).count();
    let written = samples.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    !found.starts_with(FORMAT)
        || (1..=4).contains(&differences)
        || samples[..written].chunks_exact(SAMPLE_BYTES).any(|sample| decode(sample).is_none())
}

/// Decodes the samples up to the first that is damaged, has a lower Raft index than its predecessor, or has
/// an index above `last`. Their times may be in any order, since a clock may have been wrong.
pub(crate) fn read(bytes: &[u8], last: u64) -> Vec<Sample> {
    let mut samples: Vec<Sample> = Vec::new();
    for sample in bytes.chunks_exact(SAMPLE_BYTES).map_while(decode) {
        let index = sample.moment.index;
        let is_next = samples.last().is_none_or(|before| before.moment.index <= index);
        let is_time = |time: i64| (0..i64::MAX / 2).contains(&time);
        if !is_next || index > last || !is_time(sample.since) || !is_time(sample.moment.time) {
            break;
        }
        match samples.last_mut() {
            Some(before) if sample == repeated(before) => {
                before.is_merged = before.since < before.moment.time
            }
            _ => samples.push(sample),
        }
    }
    // Releases up to 0.4.0 merged their older samples by the minute without marking them. In a file without
    // marks, short gaps among the older samples are therefore treated as merges.
    if !samples.iter().any(|sample| sample.is_merged) {
        for sample in samples.iter_mut().rev().skip(UNMERGED_SAMPLES) {
            sample.is_merged = sample.ends_gap() && sample.uncertainty() <= ABOUT_A_MINUTE;
        }
    }
    samples
}

/// The extra sample that marks `sample` as merged in the file.
fn repeated(sample: &Sample) -> Sample {
    Sample::new(sample.moment, sample.moment.time)
}

pub(crate) fn encode_all(samples: &[Sample]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(samples.len() * SAMPLE_BYTES);
    for sample in samples {
        bytes.extend_from_slice(&encode(sample));
        if sample.is_merged {
            bytes.extend_from_slice(&encode(&repeated(sample)));
        }
    }
    bytes
}

fn encode(sample: &Sample) -> [u8; SAMPLE_BYTES] {
    let Sample { moment: Moment { time, index, revision }, since, .. } = *sample;
    let mut bytes = [0; SAMPLE_BYTES];
    for (place, number) in bytes.chunks_exact_mut(8).zip([time, since, index as i64, revision]) {
        place.copy_from_slice(&number.to_le_bytes());
    }
    let sum = crc32c::crc32c(&bytes[..32]);
    bytes[32..].copy_from_slice(&sum.to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<Sample> {
    let (numbers, sum) = bytes.split_at_checked(32)?;
    let mut numbers = numbers.chunks_exact(8).map(|part| part.try_into().map_or(0, i64::from_le_bytes));
    let mut next = || numbers.next().unwrap_or(0);
    let time = next();
    let since = next();
    let index = next() as u64;
    let revision = next();
    (crc32c::crc32c(&bytes[..32]).to_le_bytes() == *sum)
        .then(|| Sample::new(Moment { time, index, revision }, since))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(time: i64, index: u64) -> Sample {
        Sample::new(Moment { time, index, revision: time * 2 }, time - 1)
    }

    #[test]
    fn flipped_bits_are_damage_but_a_torn_end_is_not() {
        let mut header = [7; HEADER_BYTES];
        header[..8].copy_from_slice(FORMAT);
        let bytes = [&header[..], &encode(&sample(100, 1)), &encode(&sample(101, 2))].concat();
        for bit in 0..8 * bytes.len() {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(is_damaged(&flipped, &header), "bit {bit}");
        }
        for cut in HEADER_BYTES..=bytes.len() {
            assert!(!is_damaged(&bytes[..cut], &header), "cut at {cut}");
            assert!(!is_damaged(&[&bytes[..cut], &[0; 100]].concat(), &header), "zeros from {cut}");
        }
        header[16..].fill(9);
        assert!(!is_damaged(&bytes, &header), "the file of another member");
    }

    #[test]
    fn only_whole_samples_of_this_log_are_read() {
        let samples: Vec<Sample> = (1..=9).map(|at| sample(100 + at, at as u64)).collect();
        let bytes: Vec<u8> = samples.iter().flat_map(encode).collect();
        assert_eq!(read(&bytes, 9), samples);
        for cut in 0..=bytes.len() {
            assert_eq!(read(&bytes[..cut], 9), samples[..cut / SAMPLE_BYTES], "cut at {cut}");
        }
        for (at, flipped) in (0..bytes.len()).step_by(7).map(|at| {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            (at, flipped)
        }) {
            assert_eq!(read(&flipped, 9), samples[..at / SAMPLE_BYTES], "damaged at {at}");
        }
        assert_eq!(read(&bytes, 5), samples[..5], "the log was put back");
        let twice = [&bytes[..], &bytes[..]].concat();
        assert_eq!(read(&twice, 9), samples);
    }
}
