//! Sums over keys and their versions, which the index keeps for every subtree.

use std::iter::Sum;
use std::ops::{Add, AddAssign, Sub, SubAssign};

/// The numbers of keys and of versions in a part of the key space, and the bytes of their records. A record's
/// bytes include the key, the value, and numeric fields such as the revisions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sizes {
    /// The keys that exist now.
    pub keys: u64,
    /// The bytes of their latest records.
    pub bytes: u64,
    /// All versions that are not compacted: the latest, older ones and deletions.
    pub versions: u64,
    /// The bytes of the records of all these versions.
    pub version_bytes: u64,
    /// The bytes of the last tombstone of each key that is deleted now. A tombstone is about as long as its
    /// key.
    pub deleted_bytes: u64,
}

impl Sizes {
    /// The number of versions that a read at the current revision cannot see, including tombstones.
    pub fn old_versions(&self) -> u64 {
        self.versions - self.keys
    }

    /// The bytes of the records of the [old versions](Self::old_versions).
    pub fn old_bytes(&self) -> u64 {
        self.version_bytes - self.bytes
    }
}

impl Add for Sizes {
    type Output = Sizes;

    fn add(self, other: Sizes) -> Sizes {
        Sizes {
            keys: self.keys + other.keys,
            bytes: self.bytes + other.bytes,
            versions: self.versions + other.versions,
            version_bytes: self.version_bytes + other.version_bytes,
            deleted_bytes: self.deleted_bytes + other.deleted_bytes,
        }
    }
}

impl Sub for Sizes {
    type Output = Sizes;

    fn sub(self, other: Sizes) -> Sizes {
        Sizes {
            keys: self.keys - other.keys,
            bytes: self.bytes - other.bytes,
            versions: self.versions - other.versions,
            version_bytes: self.version_bytes - other.version_bytes,
            deleted_bytes: self.deleted_bytes - other.deleted_bytes,
        }
    }
}

impl AddAssign for Sizes {
    fn add_assign(&mut self, other: Sizes) {
        *self = *self + other;
    }
}

impl SubAssign for Sizes {
    fn sub_assign(&mut self, other: Sizes) {
        *self = *self - other;
    }
}

impl Sum for Sizes {
    fn sum<I: Iterator<Item = Sizes>>(all: I) -> Sizes {
        all.fold(Sizes::default(), Add::add)
    }
}
