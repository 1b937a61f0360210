//! Keeps a round from rewriting the list of all increments since the full backup.
//!
//! A manifest with [`sealing_length`] increments is *sealed*. The next manifests are *segments*: each begins
//! with the last increment of the sealed one, and omits the earlier increments. Increments have unique names,
//! so a reader can join a segment to any manifest that lists the segment's first increment.
//!
//! The field `FULL` of the file name distinguishes these cases. For a full backup at index 100 and the
//! increments `a` to `f`:
//!
//! ```text
//!   name has FULL = 101      full 100   a b c            sealed
//!   name has FULL = c.last   full 100       c d e        a segment, sealed
//!   name has FULL = e.last   full 100           e f      a segment, which the next round replaces
//! ```
//!
//! A leader publishes a *whole* manifest, which omits nothing, on three occasions: in a round that has
//! scanned the bucket and read its manifests, before the next full backup, and when it stops. The whole
//! manifest replaces the segments, so only the newest backup has any.
//!
//! The first sealed manifest has `FULL` = 101 and not 100, the index of the full backup, because a leader of
//! release 0.4 or earlier mistakes segments for ordinary manifests. It may therefore delete the manifest with
//! `FULL` = 100, although the segments would need its list.

use std::sync::Arc;

use crate::catalog::CatalogEntry;
use crate::manifest::{Manifest, Part};

/// The number of increments that seals a manifest, unless a test overrides it.
const LENGTH: usize = 24;

#[cfg(test)]
thread_local! {
    pub(crate) static TEST_LENGTH: std::cell::Cell<usize> = const { std::cell::Cell::new(LENGTH) };
}

/// The number of increments that seals a manifest.
fn sealing_length() -> usize {
    #[cfg(test)]
    return TEST_LENGTH.get();
    #[cfg(not(test))]
    LENGTH
}

/// Where a manifest's list begins. The file name encodes this as one index, `FULL`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Base {
    /// The list begins at the full backup with the index `full`, and the manifest is not sealed.
    Open { full: u64 },
    /// The list begins at the full backup with the index `full`, and the manifest is sealed.
    Sealed { full: u64 },
    /// The list begins with the increment that it shares with the sealed manifest before it. `shared_last` is
    /// the last index of that increment. It is at least `full + 2`, so its encoding differs from those of the
    /// other two cases.
    Segment { shared_last: u64 },
}

impl Base {
    /// The index in the name, which assigns the manifest to a group.
    pub(crate) fn encode(self) -> u64 {
        match self {
            Base::Open { full } => full,
            Base::Sealed { full } => full + 1,
            Base::Segment { shared_last } => shared_last,
        }
    }

    /// Reads the index in the name of a manifest whose full backup has the index `full`.
    pub(crate) fn decode(index: u64, full: u64) -> Base {
        match index.saturating_sub(full) {
            0 => Base::Open { full: index },
            1 => Base::Sealed { full },
            _ => Base::Segment { shared_last: index },
        }
    }
}

impl Manifest {
    /// Whether the manifest lists all increments since its full backup.
    pub(crate) fn is_whole(&self) -> bool {
        self.log.first().is_none_or(|part| part.first <= self.full.index + 1)
    }

    /// The message for a segment that could not be joined, because an earlier manifest is lost.
    pub(crate) fn loss(&self) -> String {
        format!("a manifest that lists incremental backups after {} is lost", self.full.name)
    }

    pub(crate) fn is_sealed(&self) -> bool {
        self.log.len() >= sealing_length()
    }

    pub(crate) fn base(&self) -> Base {
        match self.log.first() {
            Some(first) if !self.is_whole() => Base::Segment { shared_last: first.last },
            _ if self.is_sealed() => Base::Sealed { full: self.full.index },
            _ => Base::Open { full: self.full.index },
        }
    }

    /// Returns a copy without the first `omitted` increments. `self` is unchanged afterwards, and is mutable
    /// only to avoid cloning the omitted increments.
    pub(crate) fn segment(&mut self, omitted: usize) -> Manifest {
        let log = std::mem::take(&mut self.log);
        let segment = Manifest { log: log[omitted..].to_vec(), ..self.clone() };
        self.log = log;
        segment
    }

    /// Continues this manifest with a later segment. Returns false if they do not overlap.
    pub(crate) fn continue_with(&mut self, segment: &Manifest) -> bool {
        let Some(at) = segment.log.first().and_then(|first| self.position(segment, first)) else {
            return false;
        };
        let mut log = std::mem::replace(self, segment.clone()).log;
        log.truncate(at);
        log.append(&mut self.log);
        self.log = log;
        true
    }

    /// The position in this manifest of `part`, which is an increment of `segment`.
    fn position(&self, segment: &Manifest, part: &Part) -> Option<usize> {
        let at = self.log.binary_search_by_key(&part.first, |own| own.first).ok()?;
        (self.log[at].name == part.name && self.full.name == segment.full.name).then_some(at)
    }
}

/// Prepends the omitted increments to each writer's last segment of a backup. If an earlier segment is lost,
/// the result is still a segment.
pub(crate) fn join(entries: &mut [CatalogEntry]) {
    for at in 0..entries.len() {
        let last = &entries[at];
        let is_later = |other: &CatalogEntry| {
            other.name.writer == last.name.writer
                && other.follows(&last.name)
                && other.manifest.full.name == last.manifest.full.name
        };
        if last.manifest.is_whole() || entries.iter().any(is_later) {
            continue;
        }
        // Finds a manifest that lists the first of `parts`, and returns its increments before that one.
        let before = |parts: &&[Part]| {
            entries.iter().find_map(|CatalogEntry { manifest, .. }| {
                let shared =
                    manifest.position(&last.manifest, parts.first()?).filter(|shared| *shared > 0)?;
                Some(&manifest.log[..shared])
            })
        };
        let mut pieces: Vec<&[Part]> = std::iter::successors(Some(&last.manifest.log[..]), before).collect();
        pieces.reverse();
        let joined = Manifest { log: pieces.concat(), ..Manifest::clone(&last.manifest) };
        entries[at].manifest = Arc::new(joined);
    }
}
