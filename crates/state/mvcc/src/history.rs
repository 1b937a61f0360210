//! The versions of one key, from the oldest readable one to the latest.
//!
//! etcd keeps a list of *generations*, each from a key's creation to its deletion. Here each version holds
//! its own create revision and version number, so the list is flat: a tombstone has number 0, and the next
//! put starts at 1 again.
//!
//! ```text
//! put@2  put@3  delete@4  put@6        older: [2 v1] [3 v2] [4 tombstone]    latest: [6 v1, created 6]
//! ```
//!
//! Most keys have one version, which is stored inline. Older versions are in chunks that never change once
//! they are full: while a reader holds a snapshot, a write to a key with 100,000 versions then need not copy
//! them all.

use std::mem::replace;
use std::sync::Arc;

use crate::record::{Header, Malformed};
use crate::revision::Revision;
use crate::sizes::Sizes;

/// The metadata of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyInfo {
    /// The revision that created the key.
    pub create_revision: i64,
    /// The revision of the last put.
    pub mod_revision: Revision,
    /// The number of puts since the key was created.
    pub version: i64,
    /// The lease that the key is attached to; 0 for none.
    pub lease: i64,
}

/// One version of a key in the index: all fields of its record except the key and the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Version {
    /// The main revision of the change.
    pub(crate) main: i64,
    /// The revision that created the key; 0 for a tombstone.
    pub(crate) create: i64,
    /// The number of puts since the key was created; 0 for a tombstone.
    pub(crate) version: i64,
    pub(crate) lease: i64,
    /// The sub revision. No transaction has 2^32 changes, and four bytes instead of eight save four megabytes
    /// per million keys.
    pub(crate) sub: u32,
    /// The length of the stored record in bytes. It gives the size of a response before its records are read,
    /// and the space that a range of keys occupies.
    pub(crate) length: u32,
}

impl Version {
    /// The version of a put with a record of `length` bytes. Records of 4 GiB or more do not exist, since
    /// they could not be sent.
    pub(crate) fn put(at: Revision, header: &Header<'_>, length: usize) -> Version {
        let Header { create_revision: create, version, lease, .. } = *header;
        assert!(version > 0, "a put counts from 1, not {version}");
        Version { create, version, lease, ..Version::tombstone(at, length) }
    }

    /// As [`Version::put`], for a put that was read from a stored row. Fails if the header is invalid, or
    /// does not match the row's revision `at`.
    pub(crate) fn from_row(at: Revision, header: &Header<'_>, length: usize) -> Result<Version, Malformed> {
        if header.version <= 0 || header.key.is_empty() || header.mod_revision != at.main {
            return Err(Malformed);
        }
        Ok(Version::put(at, header, length))
    }

    /// The version of a deletion, whose record of `length` bytes holds the key alone.
    pub(crate) fn tombstone(at: Revision, length: usize) -> Version {
        let length = u32::try_from(length).unwrap_or(u32::MAX);
        Version { main: at.main, sub: to_u32(at.sub), create: 0, version: 0, lease: 0, length }
    }

    #[inline]
    pub(crate) fn revision(&self) -> Revision {
        Revision { main: self.main, sub: i64::from(self.sub) }
    }

    #[inline]
    pub(crate) fn is_tombstone(&self) -> bool {
        self.version == 0
    }

    /// The sizes of a key with this version alone.
    pub(crate) fn sizes(&self) -> Sizes {
        let exists = u64::from(!self.is_tombstone());
        let bytes = u64::from(self.length);
        Sizes {
            keys: exists,
            bytes: exists * bytes,
            versions: 1,
            version_bytes: bytes,
            deleted_bytes: (1 - exists) * bytes,
        }
    }

    #[inline]
    pub(crate) fn info(&self) -> KeyInfo {
        KeyInfo {
            create_revision: self.create,
            mod_revision: self.revision(),
            version: self.version,
            lease: self.lease,
        }
    }
}

fn to_u32(sub: i64) -> u32 {
    u32::try_from(sub).expect("a transaction has fewer than 2^32 changes")
}

/// Every version of one key that was not compacted, oldest first.
#[derive(Clone, Debug)]
pub(crate) struct KeyHistory {
    latest: Version,
    older: Option<Arc<Older>>,
}

/// The versions before the latest, in ascending order: first the immutable chunks (`full`), then the `tail`,
/// which has the newest versions and still grows.
#[derive(Clone, Debug)]
enum Older {
    /// A single older version, stored without a second allocation. The case is common, since every deleted
    /// key has an older version.
    One(Version),
    Many {
        full: Vec<Chunk>,
        tail: Vec<Version>,
    },
}

/// An immutable group of versions. `bytes` caches the total length of their records, so that the size of a
/// key is computed without visiting every version.
#[derive(Clone, Debug)]
struct Chunk {
    versions: Arc<[Version]>,
    bytes: u64,
}

impl Chunk {
    fn new(versions: &[Version]) -> Chunk {
        Chunk { versions: versions.into(), bytes: bytes(versions) }
    }
}

fn bytes(versions: &[Version]) -> u64 {
    versions.iter().map(|version| u64::from(version.length)).sum()
}

/// A tail of this length becomes a chunk. At 40 bytes a version, copying a tail copies at most 2.5 KiB.
const CHUNK: usize = 64;

/// Whether versions of a key are left after a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VersionsLeft {
    Something,
    Nothing,
}

impl KeyHistory {
    pub(crate) fn new(first: Version) -> KeyHistory {
        KeyHistory { latest: first, older: None }
    }

    /// Adds a version, which must be later than all others.
    pub(crate) fn push(&mut self, version: Version) {
        assert!(
            version.revision() > self.latest.revision(),
            "version {} of a key comes after {}",
            version.revision(),
            self.latest.revision()
        );
        let before = replace(&mut self.latest, version);
        match &mut self.older {
            None => self.older = Some(Arc::new(Older::One(before))),
            Some(older) => Arc::make_mut(older).push(before),
        }
    }

    pub(crate) fn latest(&self) -> &Version {
        &self.latest
    }

    /// Whether the key exists now.
    pub(crate) fn is_live(&self) -> bool {
        !self.latest.is_tombstone()
    }

    /// The version that a read at main revision `at` sees; `None` if the key did not exist then.
    #[inline]
    pub(crate) fn visible(&self, at: i64) -> Option<&Version> {
        self.last_until(at).filter(|version| !version.is_tombstone())
    }

    /// What this key contributes to the sums of the index.
    pub(crate) fn sizes(&self) -> Sizes {
        let mut sizes = self.latest.sizes();
        if let Some(older) = &self.older {
            let full = older.full().iter().map(|chunk| (chunk.versions.len(), chunk.bytes));
            for (versions, bytes) in full.chain([(older.tail().len(), bytes(older.tail()))]) {
                sizes.versions += versions as u64;
                sizes.version_bytes += bytes;
            }
        }
        sizes
    }

    /// The last version at or before main revision `at`, which may be a tombstone.
    #[inline]
    fn last_until(&self, at: i64) -> Option<&Version> {
        if self.latest.main <= at { Some(&self.latest) } else { self.older.as_ref()?.last_until(at) }
    }

    /// The revisions that a compaction at `at` removes, oldest first. No read at `at` or later can see them.
    /// The version visible at `at` stays, and so does everything written at exactly `at`, because a watch
    /// that starts there must receive it.
    pub(crate) fn dead(&self, at: i64) -> impl Iterator<Item = Revision> {
        let keep = self.first_kept(at);
        self.versions().map(Version::revision).take_while(move |revision| *revision < keep)
    }

    /// The revision from which on a compaction at `at` keeps all versions.
    fn first_kept(&self, at: i64) -> Revision {
        match self.last_until(at) {
            None => Revision::default(),
            Some(last) if is_removable(last, at) => last.revision().next(),
            // One transaction may change a key more than once, and all changes at `at` must stay. So the kept
            // versions begin at sub revision 0.
            Some(last) if last.main == at => Revision::new(at, 0),
            Some(last) => last.revision(),
        }
    }

    /// Whether [`compact`](Self::compact) would remove anything. It is called for every key, so it avoids
    /// reading older versions where it can.
    pub(crate) fn is_compactable(&self, at: i64, before: Revision) -> bool {
        match &self.older {
            None => self.latest.revision() < before && is_removable(&self.latest, at),
            Some(older) => older.first().revision() < before.min(self.first_kept(at)),
        }
    }

    /// Removes the [dead](Self::dead) versions before the revision `before`, and returns them so that they
    /// are freed without a lock. `at` is the revision of the compaction, and `before` limits how much of it
    /// this call performs.
    ///
    /// The versions are not visited one by one, so a key with a million versions holds the lock hardly longer
    /// than a key with two.
    pub(crate) fn compact(&mut self, at: i64, before: Revision) -> (VersionsLeft, Removed) {
        let keep = self.first_kept(at).min(before);
        if self.latest.revision() < keep {
            return (VersionsLeft::Nothing, Removed { _versions: self.older.take() });
        }
        let Some(older) = self.older.as_mut().filter(|older| older.first().revision() < keep) else {
            return (VersionsLeft::Something, Removed { _versions: None });
        };
        let left = older.since(keep);
        let removed = if left.is_empty() { self.older.take() } else { Some(replace(older, Arc::new(left))) };
        (VersionsLeft::Something, Removed { _versions: removed })
    }

    /// The versions that a compaction at `at` keeps, oldest first.
    pub(crate) fn kept(&self, at: i64) -> impl DoubleEndedIterator<Item = &Version> {
        let keep = self.first_kept(at);
        self.versions().filter(move |version| version.revision() >= keep)
    }

    /// The versions from the main revision `from` on, oldest first. It does not visit the chunks before them.
    pub(crate) fn since(&self, from: i64) -> impl Iterator<Item = &Version> {
        let older = self.older.iter().filter(move |_| self.latest.main >= from).flat_map(move |older| {
            let before = older
                .full()
                .partition_point(|chunk| chunk.versions.last().is_none_or(|last| last.main < from));
            older.full()[before..].iter().flat_map(|chunk| chunk.versions.iter()).chain(older.tail())
        });
        older.chain([&self.latest]).skip_while(move |version| version.main < from)
    }

    /// All versions, oldest first.
    pub(crate) fn versions(&self) -> impl DoubleEndedIterator<Item = &Version> {
        self.older.iter().flat_map(|older| older.iter()).chain(std::iter::once(&self.latest))
    }
}

/// Whether a version at or below the compacted revision can be removed: it is a tombstone, and it is below
/// that revision, so no watch can start at it any more.
fn is_removable(version: &Version, at: i64) -> bool {
    // Planted: the deletion at the compacted revision itself is removed too.
    let dropped = version.main == at && planted::is("tombstone-at-compact-revision-dropped");
    version.is_tombstone() && (version.main < at || dropped)
}

/// The versions that a compaction has detached from a key. The caller drops them after it has released the
/// lock.
pub(crate) struct Removed {
    _versions: Option<Arc<Older>>,
}

impl Older {
    fn push(&mut self, version: Version) {
        match self {
            Older::One(first) => *self = Older::Many { full: Vec::new(), tail: vec![*first, version] },
            Older::Many { full, tail } => {
                if tail.len() == CHUNK {
                    full.push(Chunk::new(&std::mem::take(tail)));
                }
                tail.push(version);
            }
        }
    }

    fn full(&self) -> &[Chunk] {
        match self {
            Older::One(_) => &[],
            Older::Many { full, .. } => full,
        }
    }

    fn tail(&self) -> &[Version] {
        match self {
            Older::One(only) => std::slice::from_ref(only),
            Older::Many { tail, .. } => tail,
        }
    }

    fn is_empty(&self) -> bool {
        self.tail().is_empty()
    }

    fn first(&self) -> &Version {
        let chunk: &[Version] = self.full().first().map_or(self.tail(), |chunk| &chunk.versions);
        chunk.first().expect("a list of older versions is never empty")
    }

    fn iter(&self) -> impl DoubleEndedIterator<Item = &Version> {
        self.full().iter().flat_map(|chunk| chunk.versions.iter()).chain(self.tail())
    }

    fn last_until(&self, at: i64) -> Option<&Version> {
        let chunk: &[Version] = if self.tail().first().is_some_and(|first| first.main <= at) {
            self.tail()
        } else {
            let after = self.full().partition_point(|chunk| chunk.versions[0].main <= at);
            &self.full().get(after.checked_sub(1)?)?.versions
        };
        chunk[..chunk.partition_point(|version| version.main <= at)].last()
    }

    /// The versions at or after `keep`, as a new list, since a snapshot may share this one.
    fn since(&self, keep: Revision) -> Older {
        let cut = |chunk: &[Version]| chunk.partition_point(|version| version.revision() < keep);
        let mut full = Vec::new();
        for chunk in self.full() {
            match cut(&chunk.versions) {
                0 => full.push(chunk.clone()),
                from if from < chunk.versions.len() => full.push(Chunk::new(&chunk.versions[from..])),
                _ => {}
            }
        }
        let tail = self.tail()[cut(self.tail())..].to_vec();
        Older::Many { full, tail }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// A history from revisions; a negative one is a tombstone.
    fn history(revisions: &[i64]) -> KeyHistory {
        let mut number = 0;
        let versions: Vec<Version> = revisions
            .iter()
            .map(|&r| {
                number = if r < 0 { 0 } else { number + 1 };
                let at = Revision::new(r.abs(), 0);
                let header = Header { create_revision: 1, version: number, ..Header::default() };
                if r < 0 { Version::tombstone(at, 0) } else { Version::put(at, &header, 0) }
            })
            .collect();
        let mut history = KeyHistory::new(versions[0]);
        versions[1..].iter().for_each(|&version| history.push(version));
        history
    }

    fn revisions(history: &KeyHistory) -> Vec<i64> {
        let signed = |v: &Version| if v.is_tombstone() { -v.main } else { v.main };
        history.versions().map(signed).collect()
    }

    #[test]
    fn a_read_between_versions_sees_the_earlier_version() {
        let history = history(&[2, 3, -5, 8]);
        let seen: Vec<_> = (1..10).map(|at| history.visible(at).map(|v| v.main)).collect();
        assert_eq!(
            seen,
            [None, Some(2), Some(3), Some(3), None, None, None, Some(8), Some(8)],
            "at revisions 1 to 9"
        );
    }

    #[test]
    fn compaction_keeps_visible_versions() {
        let cases: &[(i64, &[i64], &[i64])] = &[
            (1, &[], &[2, 3, -5, 8]),
            (2, &[], &[2, 3, -5, 8]),
            (3, &[2], &[3, -5, 8]),
            (4, &[2], &[3, -5, 8]),
            (5, &[2, 3], &[-5, 8]),
            (6, &[2, 3, 5], &[8]),
            (9, &[2, 3, 5], &[8]),
        ];
        for &(at, expected_dead, expected_left) in cases {
            let mut history = history(&[2, 3, -5, 8]);
            let dead: Vec<i64> = history.dead(at).map(|revision| revision.main).collect();
            assert_eq!(dead, expected_dead, "at {at}");
            assert_eq!(history.is_compactable(at, Revision::MAX), !dead.is_empty(), "at {at}");
            // Compacts a part of the dead versions first, and then the rest.
            let before = Revision::new(3, 0);
            assert_eq!(history.compact(at, before).0, VersionsLeft::Something);
            let dead = history.dead(at).map(|revision| revision.main);
            assert!(dead.eq(expected_dead.iter().copied().filter(|main| *main >= 3)), "at {at}");
            assert!(!history.is_compactable(at, before));
            assert_eq!(history.compact(at, Revision::MAX).0, VersionsLeft::Something);
            assert_eq!(revisions(&history), expected_left, "at {at}");
            assert!(!history.is_compactable(at, Revision::MAX), "a second compaction at {at} finds nothing");
        }
    }

    #[test]
    fn a_deleted_key_vanishes_once_compaction_is_past_its_tombstone() {
        let mut deleted = history(&[2, -5]);
        assert_eq!(deleted.compact(5, Revision::MAX).0, VersionsLeft::Something);
        assert_eq!(revisions(&deleted), [-5]);
        assert!(!deleted.is_compactable(5, Revision::MAX) && deleted.is_compactable(6, Revision::MAX));
        assert_eq!(deleted.compact(6, Revision::MAX).0, VersionsLeft::Nothing);
    }

    #[test]
    fn all_changes_of_the_compacted_revision_stay() {
        let put = |main, sub| {
            let header = Header { create_revision: main, version: 1, ..Header::default() };
            Version::put(Revision::new(main, sub), &header, 0)
        };
        let deleted = |main, sub| Version::tombstone(Revision::new(main, sub), 0);
        for both in [[put(5, 0), deleted(5, 1)], [deleted(5, 0), put(5, 1)]] {
            for later in [None, Some(put(8, 0))] {
                let mut history = KeyHistory::new(put(3, 0));
                both.iter().chain(&later).for_each(|&version| history.push(version));
                assert_eq!(history.dead(5).collect::<Vec<_>>(), [Revision::new(3, 0)]);
                assert_eq!(history.compact(5, Revision::MAX).0, VersionsLeft::Something);
                let expected: Vec<Version> = both.into_iter().chain(later).collect();
                assert_eq!(history.versions().copied().collect::<Vec<_>>(), expected);
                assert!(
                    !history.is_compactable(5, Revision::MAX) && history.is_compactable(6, Revision::MAX)
                );
            }
        }
    }

    #[test]
    fn a_long_history_is_searched_and_cut_across_chunks() {
        let all: Vec<i64> = (1..=500).map(|r| if r % 7 == 0 { -2 * r } else { 2 * r }).collect();
        for at in (0..=1002).step_by(3) {
            let mut long = history(&all);
            let snapshot = long.clone();
            let sees = |history: &KeyHistory, at: i64| history.visible(at).map(|v| v.main);
            let naive = |at: i64| all.iter().rfind(|r| r.abs() <= at).copied().filter(|&r| r > 0);
            assert_eq!(sees(&long, at), naive(at), "at {at}");
            let mut dead: Vec<i64> = long.dead(at).map(|revision| revision.main).collect();
            long.compact(at, Revision::MAX);
            for later in at..=1002 {
                assert_eq!(sees(&long, later), naive(later), "at {later} after compaction at {at}");
            }
            dead.extend(revisions(&long).iter().map(|r| r.abs()));
            assert_eq!(dead, all.iter().map(|r| r.abs()).collect::<Vec<_>>(), "nothing lost, nothing twice");
            assert_eq!(revisions(&snapshot), all, "a snapshot keeps everything");
        }
    }
}
