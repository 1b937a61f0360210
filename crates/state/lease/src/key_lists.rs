//! Consistent lists of a lease's keys, although the lessor is unlocked between their pages.
//!
//! The applying thread needs the lessor for every put with a lease, and a lease may have a million keys. So a
//! list is read in pages, in byte order, and each list records the keys that are attached or detached
//! meanwhile. These keys are checked again with the last page, so the list is exact at the time of that page.

use std::collections::{BTreeMap, BTreeSet};

use crate::lease::LeaseId;
use crate::lessor::Lessor;

/// A list of a lease's keys that is being read.
#[derive(Debug)]
pub struct KeyList {
    lease: LeaseId,
    /// Identifies this list in [`Changes`].
    number: u64,
    keys: Vec<Box<[u8]>>,
}

/// The keys that were attached to a lease or detached from it while a list was being read.
type Changed = BTreeSet<Box<[u8]>>;

/// For each list in progress, by its number: its lease, and the keys that have changed since it began.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// The number of the list that was begun last.
    last: u64,
    lists: BTreeMap<u64, (LeaseId, Changed)>,
}

impl Changes {
    /// The tracker to use after a snapshot has replaced all leases. It drops the lists in progress, and keeps
    /// the counter so that their numbers are not reused.
    pub(crate) fn without_lists(&self) -> Self {
        Self { last: self.last, lists: BTreeMap::new() }
    }

    /// Records that a key was attached to a lease, or detached from it.
    pub(crate) fn record_change(&mut self, lease: LeaseId, key: &[u8]) {
        for (listed, changed) in self.lists.values_mut() {
            if *listed == lease {
                changed.insert(key.into());
            }
        }
    }

    /// Drops the lists of a lease that is being revoked. They then complete as empty.
    pub(crate) fn drop_lists(&mut self, lease: LeaseId) {
        self.lists.retain(|_, (listed, _)| *listed != lease);
    }
}

impl Lessor {
    /// Begins a list of a lease's keys. Continue it with [`Lessor::list_keys`] until it is complete.
    pub fn begin_key_list(&mut self, lease: LeaseId) -> KeyList {
        let number = self.key_changes.last + 1;
        self.key_changes.last = number;
        self.key_changes.lists.insert(number, (lease, BTreeSet::new()));
        KeyList { lease, number, keys: Vec::new() }
    }

    /// Reads up to `limit` more keys. Returns `None` while the list is incomplete, and then all keys in byte
    /// order. The result is empty if the lease was revoked meanwhile.
    pub fn list_keys(&mut self, list: &mut KeyList, limit: usize) -> Option<Vec<Box<[u8]>>> {
        let page = self.keys_after(list.lease, list.keys.last().map(AsRef::as_ref), limit);
        let is_last = page.len() < limit;
        list.keys.extend(page);
        if !is_last {
            return None;
        }
        let mut keys = std::mem::take(&mut list.keys);
        let Some((_, changed)) = self.key_changes.lists.remove(&list.number) else { return Some(Vec::new()) };
        if !changed.is_empty() {
            keys.retain(|key| !changed.contains(key));
            keys.extend(changed.into_iter().filter(|key| self.has_key(list.lease, key)));
            keys.sort_unstable();
        }
        Some(keys)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::time::Duration;

    use super::*;
    use crate::lessor::Config;

    #[test]
    fn a_key_list_is_exact_at_its_last_page() {
        let mut lessor = Lessor::new(Config::default());
        let lease = LeaseId(7);
        lessor.grant(lease, 60, Duration::ZERO).unwrap();
        for key in [b"b", b"c", b"d", b"e", b"f"] {
            lessor.attach(lease, key).unwrap();
        }
        let mut list = lessor.begin_key_list(lease);
        assert!(lessor.list_keys(&mut list, 3).is_none());
        // A transaction attaches one key before the page that was read and one after it, and another has
        // deleted a key.
        lessor.attach(lease, b"a").unwrap();
        lessor.attach(lease, b"z").unwrap();
        lessor.detach(lease, b"c");
        let keys: Vec<u8> = lessor.list_keys(&mut list, 9).unwrap().concat();
        assert_eq!(String::from_utf8(keys).unwrap(), "abdefz");

        let mut list = lessor.begin_key_list(lease);
        assert!(lessor.list_keys(&mut list, 3).is_none());
        lessor.revoke(lease).unwrap();
        lessor.grant(lease, 60, Duration::ZERO).unwrap();
        lessor.attach(lease, b"y").unwrap();
        assert_eq!(lessor.list_keys(&mut list, 9).unwrap().len(), 0, "the keys of two leases are mixed");
        assert!(lessor.key_changes.lists.is_empty());
    }
}
