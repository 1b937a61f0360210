//! Lists of a lease's keys that are of one moment, although the lessor is unlocked between their pages.
//!
//! The applying thread needs the lessor for every put with a lease, and a lease may have a million keys. So a list is read
//! in pages, in byte order, and each list notes the keys that are attached or detached meanwhile. With the last page these
//! are looked at again: the list is of that moment.

use std::collections::{BTreeMap, BTreeSet};

use crate::lease::LeaseId;
use crate::lessor::Lessor;

/// A list of a lease's keys that is being read.
#[derive(Debug)]
pub struct KeyList {
    lease: LeaseId,
    number: u64,
    keys: Vec<Box<[u8]>>,
}

/// Keys that were attached or detached.
type Changed = BTreeSet<Box<[u8]>>;

/// The keys that have changed since each list began.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    last: u64,
    lists: BTreeMap<u64, (LeaseId, Changed)>,
}

impl Changes {
    /// For another state, which ends all lists. Their numbers are not used again.
    pub(crate) fn without_lists(&self) -> Self {
        Self { last: self.last, lists: BTreeMap::new() }
    }

    /// A key was attached to a lease, or detached from it.
    pub(crate) fn note(&mut self, lease: LeaseId, key: &[u8]) {
        for (listed, changed) in self.lists.values_mut() {
            if *listed == lease {
                changed.insert(key.into());
            }
        }
    }

    /// All keys of a lease are detached, since it ends.
    pub(crate) fn end(&mut self, lease: LeaseId) {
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

    /// Reads up to `limit` more keys. Returns all keys, in byte order, once the list is complete; none if the lease has ended
    /// meanwhile.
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
    fn a_list_has_the_keys_of_the_moment_at_which_it_is_complete() {
        let mut lessor = Lessor::new(Config::default());
        let lease = LeaseId(7);
        lessor.grant(lease, 60, Duration::ZERO).unwrap();
        for key in [b"b", b"c", b"d", b"e", b"f"] {
            lessor.attach(lease, key).unwrap();
        }
        let mut list = lessor.begin_key_list(lease);
        assert!(lessor.list_keys(&mut list, 3).is_none());
        // A transaction attaches one key before the page that was read and one behind it, and another has deleted a key.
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
