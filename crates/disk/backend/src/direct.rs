//! Reads long values directly from the file, without redb and its cache.
//!
//! redb reads each block of values (`values.rs`) with a separate call, checks its page, and evicts another
//! page for it. This module instead finds the blocks through the branch pages of the table `values`, and
//! reads neighbouring blocks together. The caller holds a read transaction of the commit that is being read,
//! which keeps redb from reusing these pages.
//!
//! The bytes are not verified here: the caller compares the value with the checksum in its row. If that
//! comparison or the direct read fails, the caller reads the value through redb, which reports the damage.

use crate::medium::Medium;
use crate::page::{Link, PAGE, Page};
use crate::values::{BLOCK, BLOCK_PAGE, Span, VALUES};
use bytes::BufMut;
use parking_lot::RwLock;
use redb::TableHandle as _;
use std::collections::BTreeMap;
use std::sync::OnceLock;

/// The most bytes that are read ahead, beyond the end of a value.
const MAX_AHEAD: u64 = 48 << 10;
/// The most blocks in one read.
const MAX_BLOCKS: u64 = 16;

/// A cache of the branch pages of the table `values` in one file. Each page locates about a megabyte of
/// blocks.
#[derive(Debug)]
pub(crate) struct Branches {
    /// The pages by their offsets, each with its checksum.
    pages: RwLock<BTreeMap<u64, (u32, Vec<u8>)>>,
    capacity: usize,
}

impl Branches {
    pub(crate) fn new(bytes: usize) -> Branches {
        Branches { pages: RwLock::default(), capacity: bytes / PAGE }
    }
}

/// The blocks of one commit.
pub(crate) struct Blocks {
    pub(crate) medium: Medium,
    /// The link to redb's list of tables. A link is a page's offset, length and checksum.
    catalog: Option<Link>,
    /// The link to the root page of the table `values`, once it has been looked up.
    root: OnceLock<Option<Link>>,
}

impl Blocks {
    /// The blocks of the medium's last commit.
    pub(crate) fn of(medium: &Medium) -> Blocks {
        Blocks { medium: medium.clone(), catalog: medium.catalog(), root: OnceLock::new() }
    }

    /// Calls `visit` with the page at `link`, which is taken from the cache, or else read, checked and
    /// cached.
    fn with_page<T>(&self, link: Link, visit: impl FnOnce(&Page<'_>) -> Option<T>) -> Option<T> {
        let Branches { pages, capacity } = &self.medium.branches;
        if let Some((_, bytes)) = pages.read().get(&link.offset).filter(|(sum, _)| *sum == link.checksum) {
            return visit(&Page::parse(link.layout, bytes)?);
        }
        let mut bytes = vec![0; link.len()];
        self.medium.read_unverified(link.offset, &mut bytes).ok()?;
        let found = visit(&Page::check(link, &bytes).ok()?);
        let mut pages = pages.write();
        if pages.len() >= *capacity {
            pages.clear();
        }
        pages.insert(link.offset, (link.checksum, bytes));
        found
    }

    /// The file offset of a block's page, and the number of consecutive blocks that are stored contiguously
    /// from there, up to `most`.
    fn locate(&self, block: u64, most: u64) -> Option<(u64, u64)> {
        // The few tables of a store fit into one page.
        let root_in =
            |page: &Page<'_>| Some(page.tables().find(|(name, _)| *name == VALUES.name().as_bytes())?.1);
        // The catalog is read outside `get_or_init`, so that no other thread waits for that read.
        let root = self.root.get().copied().unwrap_or_else(|| self.with_page(self.catalog?, root_in));
        let mut link = (*self.root.get_or_init(|| root))?;
        let mut count = 1;
        // Descend through the branch pages. A leaf holds one block, and is recognized by its length.
        while link.len() != BLOCK_PAGE {
            (link, count) = self.with_page(link, |page| {
                let mut children = page.children_from(&block.to_le_bytes());
                let (first, _) = children.next()?;
                // Count the children after `first` that hold the following blocks, and whose pages follow it
                // directly in the file. `bound` is the upper bound of a child's keys, which are block
                // numbers. The last child has none.
                let following = (1..most).zip(children).take_while(|(step, (next, bound))| {
                    (next.offset, next.len()) == (first.offset + step * BLOCK_PAGE as u64, BLOCK_PAGE)
                        && bound.is_none_or(|bound| bound == (block + step).to_le_bytes())
                });
                Some((first, 1 + following.count() as u64))
            })?;
        }
        Some((link.offset, count))
    }
}

/// Converts a position in the stream of values to the position that it would have if the pages of all blocks,
/// with their headers, were contiguous.
fn paged_position(position: u64) -> u64 {
    position + (position / BLOCK as u64 + 1) * (BLOCK_PAGE - BLOCK) as u64
}

/// Reads spans, and reads ahead as long as each span follows the previous one in the stream.
#[derive(Default)]
pub(crate) struct DirectReader {
    buffer: Vec<u8>,
    /// The range that the buffer holds, in the positions that [`paged_position`] returns.
    buffered: std::ops::Range<u64>,
    /// The part of the stream that was read sequentially. The read-ahead grows with its length.
    streak: std::ops::Range<u64>,
    /// How many more spans the caller will read after its next call of `read`, if that is known.
    pub(crate) upcoming: Option<usize>,
}

impl DirectReader {
    /// Appends the unverified bytes of a span to `into`.
    pub(crate) fn read(&mut self, blocks: &Blocks, span: Span, into: &mut impl BufMut) -> Option<()> {
        // A span that begins less than a page after the previous one continues the sequential read.
        let follows = span.begin.wrapping_sub(self.streak.end) < PAGE as u64;
        let start = if follows { self.streak.start } else { span.begin };
        self.streak = start..span.begin + u64::from(span.length);
        // Read ahead four times what was read sequentially so far, but no more than the upcoming spans are
        // expected to need. `wanted` is the paged position at which the read ends.
        let needed = self.upcoming.map_or(MAX_AHEAD, |spans| spans as u64 * u64::from(span.length));
        let wanted = paged_position(self.streak.end + (4 * (span.begin - start)).min(needed).min(MAX_AHEAD));
        for (block, bytes) in span.pieces() {
            let page = block * BLOCK_PAGE as u64;
            let from = paged_position(block * BLOCK as u64 + bytes.start as u64);
            if from < self.buffered.start || from + bytes.len() as u64 > self.buffered.end {
                let (offset, count) =
                    blocks.locate(block, (wanted - page).div_ceil(BLOCK_PAGE as u64).min(MAX_BLOCKS))?;
                self.buffered = from..wanted.min(page + count * BLOCK_PAGE as u64);
                let length = (self.buffered.end - from) as usize;
                self.buffer.resize(length.max(self.buffer.len()), 0);
                blocks.medium.read_unverified(offset + from - page, &mut self.buffer[..length]).ok()?;
            }
            into.put_slice(&self.buffer[(from - self.buffered.start) as usize..][..bytes.len()]);
        }
        Some(())
    }
}
