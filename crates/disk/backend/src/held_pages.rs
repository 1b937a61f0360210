//! Pages that redb has written and the file does not have yet.
//!
//! redb writes the pages of a commit one by one, in hash order. So they are held back, and written in the
//! order of their offsets, as *runs* of adjacent pages. The kernel needs about half the CPU time for a long
//! write that it needs for the same bytes in pages. And a commit that is synced in small steps does not
//! become a separate disk write, and a separate fragment of the file, for each page.

use std::collections::BTreeMap;

/// The most bytes in a run of several pages.
pub(crate) const MAX_RUN: usize = 256 << 10;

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

    /// The lowest offset.
    pub(crate) fn first(&self) -> Option<u64> {
        self.pages.keys().next().copied()
    }

    /// The bytes of the page at an offset that another method has returned, and of the pages that directly
    /// follow it, as far as they fit into `limit` bytes.
    fn run_at(&self, offset: u64, limit: usize) -> Vec<u8> {
        let mut pages: Vec<&[u8]> = Vec::new();
        let mut length = 0;
        for (begin, page) in self.pages.range(offset..) {
            if *begin != offset + length as u64 || (length > 0 && length + page.len() > limit) {
                break;
            }
            pages.push(page);
            length += page.len();
        }
        assert!(length > 0, "no page is held at {offset}");
        pages.concat()
    }

    /// Removes and returns the run of at most `limit` bytes that begins at `offset`. A longer page is a run
    /// of its own.
    pub(crate) fn take_run(&mut self, offset: u64, limit: usize) -> Vec<u8> {
        let run = self.run_at(offset, limit);
        let mut next = offset;
        while next < offset + run.len() as u64 {
            next += self.pages.remove(&next).expect("a page of the run").len() as u64;
        }
        self.bytes -= run.len();
        run
    }

    /// All pages as runs with their offsets, in order.
    pub(crate) fn runs(&self) -> impl Iterator<Item = (u64, Vec<u8>)> {
        let run_from = |from: u64| {
            let offset = *self.pages.range(from..).next()?.0;
            Some((offset, self.run_at(offset, MAX_RUN)))
        };
        std::iter::successors(run_from(0), move |(offset, run)| run_from(offset + run.len() as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::page::PAGE;

    #[test]
    fn runs_have_the_bytes_of_all_pages_and_end_only_at_a_gap_or_at_the_limit() {
        for seed in 0..50 {
            let mut random = testkit::Random::new(seed);
            let mut held = HeldPages::default();
            // Zeros are the gaps between the pages.
            let mut file = Vec::new();
            for byte in 1..=100 {
                let page = vec![byte; PAGE << random.below(3)];
                file.resize(file.len() + if random.below(30) == 0 { PAGE } else { 0 }, 0);
                held.insert(file.len() as u64, &page);
                file.extend(page);
            }
            let mut written = vec![0; file.len()];
            for (offset, run) in held.runs().collect::<Vec<_>>() {
                let end = offset as usize + run.len();
                written[offset as usize..end].copy_from_slice(&run);
                let is_at_gap = file.get(end).is_none_or(|byte| *byte == 0);
                assert!(run.len() <= MAX_RUN && (is_at_gap || run.len() + 4 * PAGE > MAX_RUN), "seed {seed}");
                assert_eq!(held.first(), Some(offset), "seed {seed}");
                assert!(held.take_run(offset, MAX_RUN) == run, "seed {seed}");
            }
            assert!(written == file, "seed {seed}");
            assert_eq!((held.first(), held.bytes()), (None, 0), "seed {seed}");
        }
    }
}
