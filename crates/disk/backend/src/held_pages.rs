//! Pages that redb has written and the file does not have yet.
//!
//! redb writes the pages of a commit in hash order. If they were synced in small steps in that order, each
//! page would be a separate disk write, and a separate fragment of the file. So they are held back, and
//! written in the order of their offsets.

use std::collections::BTreeMap;

/// Pages by their offset. No two overlap.
#[derive(Debug, Default)]
pub(crate) struct HeldPages {
    pages: BTreeMap<u64, Box<[u8]>>,
    bytes: usize,
}

impl HeldPages {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a page, which must overlap no other.
    pub(crate) fn insert(&mut self, offset: u64, page: &[u8]) {
        assert_eq!(self.overlapping(offset, page.len()), None, "{} bytes at {offset}", page.len());
        self.bytes += page.len();
        self.pages.insert(offset, page.into());
    }

    /// The offset of a held page that overlaps the `length` bytes at `offset`, if there is one.
    pub(crate) fn overlapping(&self, offset: u64, length: usize) -> Option<u64> {
        let (begin, page) = self.pages.range(..offset + length as u64).next_back()?;
        (begin + page.len() as u64 > offset).then_some(*begin)
    }

    /// The pages with their offsets, in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.pages.iter().map(|(offset, page)| (*offset, &**page))
    }

    /// The lowest offset.
    pub(crate) fn first(&self) -> Option<u64> {
        self.pages.keys().next().copied()
    }

    /// Removes the page at an offset that another method has returned.
    pub(crate) fn take(&mut self, offset: u64) -> Box<[u8]> {
        let page = self.pages.remove(&offset).expect("a held page");
        self.bytes -= page.len();
        page
    }
}
