//! The changes of an uncommitted transaction, visible only to itself.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Bound;

use api::key_range::KeyRange;
use bytes::Bytes;

use crate::event::Event;
use crate::events::Events;
use crate::revision::Revision;

/// Changes in order; the position of a change is its sub revision.
///
/// Most transactions make few changes, which are searched one by one. With more than
/// [`MAX_CHANGES_WITHOUT_MAP`], a map holds the last listed change of each key. Packed deletions are sorted
/// by key, and need no map.
#[derive(Default)]
pub(crate) struct Overlay {
    changes: Events,
    /// For each key, the position of its last change in [`Events::listed`]. Empty while there are at most
    /// [`MAX_CHANGES_WITHOUT_MAP`] listed changes.
    last: BTreeMap<Bytes, usize>,
}

const MAX_CHANGES_WITHOUT_MAP: usize = 8;

impl Overlay {
    pub(crate) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.changes.len()
    }

    pub(crate) fn push(&mut self, event: Event) {
        debug_assert_eq!(event.revision.sub, self.changes.len() as i64);
        self.changes.push(event);
        self.map_from(self.changes.listed().len() - 1);
    }

    pub(crate) fn append(&mut self, mut events: Events) {
        let listed = self.changes.listed().len();
        self.changes.append(&mut events);
        self.map_from(listed);
    }

    /// Adds the listed changes from position `from` on to the map `last`, once there are more than
    /// [`MAX_CHANGES_WITHOUT_MAP`].
    fn map_from(&mut self, from: usize) {
        let listed = self.changes.listed();
        if listed.len() > MAX_CHANGES_WITHOUT_MAP {
            let from = if self.last.is_empty() { 0 } else { from };
            self.last.extend(listed.iter().enumerate().skip(from).map(|(at, event)| (event.key.clone(), at)));
        }
    }

    /// The last change of a key, whether that is a listed event or a packed deletion.
    pub(crate) fn latest(&self, key: &[u8]) -> Option<Cow<'_, Event>> {
        let listed = match self.last.is_empty() {
            true => self.changes.listed().iter().rev().find(|event| event.key == key),
            false => self.last.get(key).map(|&at| &self.changes.listed()[at]),
        };
        match self.packed_deletion(key) {
            Some(at) if listed.is_none_or(|event| event.revision < at) => {
                Some(Cow::Owned(Event::tombstone(key, at)))
            }
            _ => listed.map(Cow::Borrowed),
        }
    }

    /// The revision of the last packed deletion of a key.
    pub(crate) fn packed_deletion(&self, key: &[u8]) -> Option<Revision> {
        self.changes.packed().filter_map(|deletions| Some(deletions.revision(deletions.find(key)?))).last()
    }

    /// The last change of each key in a range, in key order. Keys whose last change is a packed deletion are
    /// omitted.
    pub(crate) fn latest_in(&self, range: &KeyRange) -> Vec<&Event> {
        let listed = self.changes.listed();
        let mut found: Vec<&Event>;
        if self.last.is_empty() {
            found = listed.iter().filter(|e| range.contains(&e.key)).collect();
            // The newest change of each key sorts first, and is the one that `dedup_by` keeps.
            found.sort_by(|a, b| a.key.cmp(&b.key).then(b.revision.cmp(&a.revision)));
            found.dedup_by(|older, newest| older.key == newest.key);
        } else {
            let bounds = (Bound::Included(range.start()), range.end());
            found = self.last.range::<[u8], _>(bounds).map(|(_, &at)| &listed[at]).collect();
        }
        found.retain(|event| self.packed_deletion(&event.key).is_none_or(|at| at < event.revision));
        found
    }

    pub(crate) fn into_changes(self) -> Events {
        self.changes
    }

    pub(crate) fn changes(&self) -> &Events {
        &self.changes
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn small_and_large_overlays_return_the_same() {
        let mut overlay = Overlay::default();
        let mut twin: BTreeMap<Vec<u8>, i64> = BTreeMap::new();
        for sub in 0..60 {
            let key = vec![b'a' + (sub * 7 % 13) as u8];
            overlay.push(Event::tombstone(&key, Revision::new(2, sub)));
            twin.insert(key, sub);
            for key in (b'a'..=b'n').map(|letter| vec![letter]) {
                assert_eq!(overlay.latest(&key).map(|e| e.revision.sub), twin.get(&key).copied());
            }
            let range = KeyRange::range(Bytes::from_static(b"c"), Bytes::from_static(b"k"));
            let found: Vec<_> =
                overlay.latest_in(&range).iter().map(|e| (e.key.to_vec(), e.revision.sub)).collect();
            let expected: Vec<_> =
                twin.range(vec![b'c']..vec![b'k']).map(|(k, &sub)| (k.clone(), sub)).collect();
            assert_eq!(found, expected);
        }
    }
}
