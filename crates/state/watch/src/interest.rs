//! A summary of the keys that a hub's watchers watch. Other threads can read the summary.
//!
//! A machine with many cores has many hubs, and most batches match no watcher of most of them. Waking all
//! their threads would cost more than the write. So the thread that applies entries calls
//! [`Interest::wants`], and leaves a batch that is not wanted in the hub's mailbox (its queue of incoming
//! batches) until the hub's thread wakes for another reason.
//!
//! The summary is a counting Bloom filter of the prefixes of the watched ranges. It can have false positives,
//! but never misses a batch that matches a watcher.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

use api::key_range::KeyRange;

use crate::batch::Batch;

/// Longer prefixes are cut to this length, so that a `u64` has one bit for each possible length
/// (`Interest::lengths`).
const MAX_PREFIX: usize = 63;
const SLOTS: usize = 4096;
/// A batch with more events than this is always wanted, since waking a thread costs little compared with such
/// a batch.
const MAX_EVENTS: usize = 16;

/// The summary of what a hub watches. Only the hub changes it. Relaxed atomics suffice, because the lock of
/// the hub's mailbox orders a change before a later read.
#[derive(Debug)]
pub struct Interest {
    /// The number of watchers by the hash of their prefix.
    by_hash: [AtomicU32; SLOTS],
    /// The number of watchers by the length of their prefix.
    by_length: [AtomicU32; MAX_PREFIX + 1],
    /// One bit for each entry of `by_length` that is not 0.
    lengths: AtomicU64,
    /// Whether a stream waits for progress. Every new revision is then relevant, whatever its keys.
    every_revision: AtomicBool,
}

impl Default for Interest {
    fn default() -> Self {
        Interest {
            by_hash: [const { AtomicU32::new(0) }; SLOTS],
            by_length: [const { AtomicU32::new(0) }; MAX_PREFIX + 1],
            lengths: AtomicU64::new(0),
            every_revision: AtomicBool::new(false),
        }
    }
}

impl Interest {
    /// False only if publishing the batch would give no stream anything to send.
    pub fn wants(&self, batch: &Batch) -> bool {
        self.wants_every_revision()
            || batch.events.len() > MAX_EVENTS
            || batch.events.iter().any(|event| self.may_match(&event.key))
    }

    /// Whether a stream waits for progress.
    pub fn wants_every_revision(&self) -> bool {
        self.every_revision.load(Relaxed)
    }

    pub(crate) fn set_wants_every_revision(&self, wants: bool) {
        self.every_revision.store(wants, Relaxed);
    }

    pub(crate) fn add(&self, range: &KeyRange) {
        let prefix = prefix(range);
        self.slot(prefix.iter().fold(SEED, hash)).fetch_add(1, Relaxed);
        self.by_length[prefix.len()].fetch_add(1, Relaxed);
        self.lengths.fetch_or(1 << prefix.len(), Relaxed);
    }

    pub(crate) fn remove(&self, range: &KeyRange) {
        let prefix = prefix(range);
        let before = self.slot(prefix.iter().fold(SEED, hash)).fetch_sub(1, Relaxed);
        assert!(before > 0, "a range is removed that was never added");
        if self.by_length[prefix.len()].fetch_sub(1, Relaxed) == 1 {
            self.lengths.fetch_and(!(1 << prefix.len()), Relaxed);
        }
    }

    /// Whether some prefix of `key` may be watched. Only the prefix lengths that are in use are looked up.
    fn may_match(&self, key: &[u8]) -> bool {
        let mut lengths = self.lengths.load(Relaxed);
        let mut state = SEED;
        let mut bytes = key.iter();
        while lengths != 0 {
            if lengths & 1 == 1 && self.slot(state).load(Relaxed) > 0 {
                return true;
            }
            let Some(byte) = bytes.next() else { break };
            (lengths, state) = (lengths >> 1, hash(state, byte));
        }
        false
    }

    fn slot(&self, hash: u32) -> &AtomicU32 {
        &self.by_hash[(hash ^ (hash >> 16)) as usize % SLOTS]
    }
}

const SEED: u32 = 0x811c_9dc5;

/// One step of FNV-1a.
fn hash(state: u32, byte: &u8) -> u32 {
    (state ^ u32::from(*byte)).wrapping_mul(0x0100_0193)
}

/// A prefix of all keys in the range.
fn prefix(range: &KeyRange) -> &[u8] {
    let prefix = match range {
        KeyRange::Key(key) => &key[..],
        KeyRange::Range { start, end } => {
            let common = start.iter().zip(end.iter()).take_while(|(start, end)| start == end).count();
            // If the end only increments the start's next byte, that byte is part of the prefix: all keys
            // from "ab" up to "ac" begin with "ab".
            let has_next_byte_in_prefix = match (start.get(common), &end[common..]) {
                (Some(first), [last]) => first.checked_add(1) == Some(*last),
                _ => false,
            };
            &start[..common + usize::from(has_next_byte_in_prefix)]
        }
        KeyRange::From(_) | KeyRange::Empty => &[],
    };
    &prefix[..prefix.len().min(MAX_PREFIX)]
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    /// All keys of up to three bytes from a few values, appended to `stem`.
    fn keys(stem: &[u8]) -> Vec<Bytes> {
        let mut keys = vec![stem.to_vec()];
        for at in 0..1 + 4 + 16 {
            let longer = [0, 1, 0xfe, 0xff].map(|byte| [&keys[at][..], &[byte]].concat());
            keys.extend(longer);
        }
        keys.into_iter().map(Bytes::from).collect()
    }

    #[test]
    fn every_key_of_a_range_may_match_until_the_range_is_removed() {
        let interest = Interest::default();
        for keys in [keys(b""), keys(&[b'k'; MAX_PREFIX - 1])] {
            for start in &keys {
                let ranges = keys.iter().map(|end| KeyRange::range(start.clone(), end.clone()));
                for range in ranges.chain([KeyRange::Key(start.clone()), KeyRange::From(start.clone())]) {
                    interest.add(&range);
                    let missed = keys.iter().find(|key| range.contains(key) && !interest.may_match(key));
                    assert_eq!(missed, None, "{range:?}");
                    interest.remove(&range);
                    assert!(!interest.may_match(start));
                }
            }
        }
    }

    #[test]
    fn keys_between_watched_prefixes_do_not_match() {
        let interest = Interest::default();
        for kind in ["configmaps", "pods"] {
            let start = format!("/registry/{kind}/");
            let end = format!("/registry/{kind}0");
            interest.add(&KeyRange::range(start.into(), end.into()));
        }
        assert!(interest.may_match(b"/registry/pods/default/web"));
        assert!(!interest.may_match(b"/registry/leases/node"));
    }
}
