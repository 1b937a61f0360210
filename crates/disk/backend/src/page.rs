//! Parses the header and the pages of a redb file (file format 3), as far as is needed to verify their
//! checksums.
//!
//! redb stores a hash tree. Every commit writes it, and redb itself checks it only when it repairs a file:
//!
//! ```text
//! header: commit slot ──► catalog of the tables ──► branch pages of a table ──► leaf pages
//!         (own checksum)  each arrow is a `Link`: a page number and the XXH3 of that page's used bytes
//! ```
//!
//! A page that matches its link is therefore the page that the commit wrote, and a table whose pages all
//! match is complete. There are two catalogs: one of Cairn's tables, and one of redb's own.

use std::cmp::Ordering;
use std::fmt;
use twox_hash::XxHash3_128;

/// The size of the smallest page in bytes. Larger pages have this size times a power of two.
pub(crate) const PAGE: usize = 4096;

/// The length of the header, which is in the first page of the file.
pub(crate) const HEADER: usize = 320;

/// The first bytes of the header.
pub(crate) const MAGIC: [u8; 9] = *b"redb\x1a\x0a\xa9\x0d\x0a";

/// Pages per region of the file. Page numbers count within their region.
const REGION: u64 = 1 << 20;

const LEAF: u8 = 1;
const BRANCH: u8 = 2;

/// What is wrong with a file, and where.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Damage {
    /// The header is invalid for this reason.
    Header(&'static str),
    /// The page at this byte does not match its checksum.
    Page(u64),
    /// The page at this byte was read, but is not part of any table.
    Unlinked(u64),
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Damage::Header(reason) => write!(f, "the header is damaged: {reason}"),
            Damage::Page(offset) => write!(f, "the page at byte {offset} fails its checksum"),
            Damage::Unlinked(offset) => write!(f, "the page at byte {offset} belongs to no table"),
        }
    }
}

/// The layout of the pages of one tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    /// The fixed width of all keys; `None` if it varies.
    key: Option<usize>,
    /// The fixed width of all values; `None` if it varies.
    value: Option<usize>,
    /// Whether the values are definitions of tables.
    is_catalog: bool,
}

impl Layout {
    const CATALOG: Layout = Layout { key: None, value: None, is_catalog: true };

    /// The order of the keys in Cairn's tables. Keys of eight bytes are little-endian numbers.
    pub(crate) fn compare(self, one: &[u8], other: &[u8]) -> Ordering {
        if self.key == Some(8) { one.iter().rev().cmp(other.iter().rev()) } else { one.cmp(other) }
    }
}

/// A reference to a page, with the checksum that it must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Link {
    /// The position in the file, in bytes.
    pub(crate) offset: u64,
    /// The page has `PAGE << order` bytes.
    pub(crate) order: u8,
    /// The lowest bits of redb's checksum. Links are kept in memory for all pages, so they must be small.
    pub(crate) checksum: u32,
    pub(crate) layout: Layout,
}

impl Link {
    fn decode(bytes: &[u8], number_at: usize, checksum_at: usize, layout: Layout) -> Option<Link> {
        let number = u64::from_le_bytes(array(bytes, number_at)?);
        // A page number has the order in its top 5 bits, the region in bits 20 to 39, and the index within
        // the region in the low bits.
        let order = (number >> 59) as u8;
        let region = number >> 20 & (REGION - 1);
        let index = number & ((REGION - 1) >> order);
        let offset = (1 + region * REGION + (index << order)) * PAGE as u64;
        Some(Link { offset, order, checksum: u32::from_le_bytes(array(bytes, checksum_at)?), layout })
    }

    /// Decodes the link to the root of a tree, which begins at byte `at`. Returns `None` if the byte at
    /// `flag_at` is 0, which marks the tree as empty.
    fn root(bytes: &[u8], flag_at: usize, at: usize, layout: Layout) -> Option<Link> {
        Link::decode(bytes, at, at + 8, layout).filter(|_| bytes.get(flag_at) != Some(&0))
    }

    /// The length of the page in bytes.
    pub(crate) fn len(self) -> usize {
        PAGE << self.order
    }
}

/// The commit that redb opens.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Header {
    /// The catalog of Cairn's tables.
    pub(crate) tables: Option<Link>,
    /// The catalog of redb's own tables, such as the list of free pages.
    pub(crate) system: Option<Link>,
    /// Whether the first commit of the file never finished.
    pub(crate) is_uncommitted: bool,
    /// The bytes of the file, with its free pages. redb does not open a shorter file.
    pub(crate) length: u64,
}

impl Header {
    pub(crate) fn parse(bytes: &[u8; HEADER]) -> Result<Header, Damage> {
        // Bytes 12, 16 and 20 hold the page size, the number of header pages in a region, and the number of
        // data pages in a region. No checksum covers these fields, so they are compared with the only values
        // that Cairn has ever written.
        let geometry = [12, 16, 20].map(|at| length(bytes, at));
        if geometry != [Some(PAGE), Some(0), Some(REGION as usize)] {
            return Err(Damage::Header("the page size or region size is invalid"));
        }
        // Bit 0 selects the primary of the two commit slots, and bit 2 marks a two-phase commit.
        let flags = bytes[MAGIC.len()];
        let is_two_phase = flags & 4 != 0;
        let slot = |number: u8| Slot::parse(&bytes[64 + 128 * usize::from(number)..][..128]);
        let primary = slot(flags & 1);
        let secondary = slot(!flags & 1);
        let is_uncommitted = !is_two_phase && primary.is_some_and(|slot| slot.tables.is_none());
        // With two-phase commits, the secondary slot may hold an unfinished commit. Otherwise redb uses the
        // newer slot.
        let slot = match is_two_phase {
            true => primary,
            false => secondary.into_iter().chain(primary).max_by_key(|slot| slot.transaction),
        };
        let Slot { tables, system, .. } = slot.ok_or(Damage::Header("the last commit fails its checksum"))?;
        // The file consists of the header's page, `regions` full regions, and `pages` further pages.
        let [regions, pages] = [24, 28].map(|at| length(bytes, at).unwrap_or_default() as u64);
        let length = (1 + regions * REGION + pages).saturating_mul(PAGE as u64);
        Ok(Header { tables, system, is_uncommitted, length })
    }
}

/// One of the two commits in the header.
#[derive(Clone, Copy)]
struct Slot {
    tables: Option<Link>,
    system: Option<Link>,
    transaction: u64,
}

impl Slot {
    /// Parses a commit slot. Returns `None` if it fails its checksum.
    fn parse(bytes: &[u8]) -> Option<Slot> {
        let (fields, checksum) = bytes.split_last_chunk()?;
        (XxHash3_128::oneshot(fields) == u128::from_le_bytes(*checksum)).then_some(Slot {
            tables: Link::root(fields, 1, 8, Layout::CATALOG),
            system: Link::root(fields, 2, 40, Layout::CATALOG),
            transaction: u64::from_le_bytes(array(fields, 104)?),
        })
    }
}

/// A page that matches its checksum.
pub(crate) struct Page<'a> {
    bytes: &'a [u8],
    layout: Layout,
    is_leaf: bool,
    /// The number of keys. A branch has `count + 1` children.
    count: usize,
}

impl<'a> Page<'a> {
    /// Checks the bytes that were read for a link.
    pub(crate) fn check(link: Link, bytes: &'a [u8]) -> Result<Page<'a>, Damage> {
        let page = Page::parse(link.layout, bytes).filter(|_| bytes.len() == link.len());
        let matches = |page: &Page<'_>| {
            page.used().is_some_and(|used| XxHash3_128::oneshot(used) as u32 == link.checksum)
        };
        page.filter(matches).ok_or(Damage::Page(link.offset))
    }

    /// Parses a page without verifying its checksum, for bytes that were checked before.
    pub(crate) fn parse(layout: Layout, bytes: &'a [u8]) -> Option<Page<'a>> {
        let [kind @ (LEAF | BRANCH), _, low, high] = array(bytes, 0)? else { return None };
        Some(Page { bytes, layout, is_leaf: kind == LEAF, count: u16::from_le_bytes([low, high]).into() })
    }

    /// The bytes that the checksum covers.
    fn used(&self) -> Option<&'a [u8]> {
        // A page without keys is invalid.
        self.count.checked_sub(1)?;
        self.bytes.get(..if self.is_leaf { self.value_at(self.count)? } else { self.key_at(self.count)? })
    }

    /// The position of the list that has the end offset of each key. The list exists only if the keys vary in
    /// width.
    fn key_ends_at(&self) -> usize {
        // After its header, a branch has a checksum (16 bytes) and a page number (8 bytes) for each child.
        if self.is_leaf { 4 } else { 8 + 24 * (self.count + 1) }
    }

    /// The position of a leaf's list that has the end offset of each value. The list exists only if the
    /// values vary in width.
    fn value_ends_at(&self) -> usize {
        self.key_ends_at() + self.layout.key.map_or(4 * self.count, |_| 0)
    }

    /// The position at which key `number` begins. For `number == count`, the position at which the last key
    /// ends.
    fn key_at(&self, number: usize) -> Option<usize> {
        let has_value_ends = self.is_leaf && self.layout.value.is_none();
        let first = self.value_ends_at() + if has_value_ends { 4 * self.count } else { 0 };
        self.item_at(first, self.layout.key, self.key_ends_at(), number)
    }

    /// The position at which value `number` of a leaf begins. For `number == count`, the position at which
    /// the last value ends.
    fn value_at(&self, number: usize) -> Option<usize> {
        self.item_at(self.key_at(self.count)?, self.layout.value, self.value_ends_at(), number)
    }

    /// The position of item `number` of a list that begins at `first`. The items have a fixed `width`, or
    /// else their ends are listed at `ends_at`.
    fn item_at(&self, first: usize, width: Option<usize>, ends_at: usize, number: usize) -> Option<usize> {
        match (width, number.checked_sub(1)) {
            (Some(width), _) => first.checked_add(width.checked_mul(number)?),
            (None, None) => Some(first),
            (None, Some(previous)) => length(self.bytes, ends_at + 4 * previous),
        }
    }

    fn key(&self, number: usize) -> Option<&'a [u8]> {
        self.bytes.get(self.key_at(number)?..self.key_at(number + 1)?).filter(|_| number < self.count)
    }

    /// The keys and values of a leaf; none for a branch.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        (0..if self.is_leaf { self.count } else { 0 }).filter_map(|number| {
            Some((self.key(number)?, self.bytes.get(self.value_at(number)?..self.value_at(number + 1)?)?))
        })
    }

    /// The children of a branch; none for a leaf. All but the last have an upper bound of their keys.
    pub(crate) fn children(&self) -> impl Iterator<Item = (Link, Option<&'a [u8]>)> {
        self.children_at(0)
    }

    /// Like [`Page::children`], beginning with the child that holds `key`.
    pub(crate) fn children_from(
        &self,
        key: &[u8],
    ) -> impl Iterator<Item = (Link, Option<&'a [u8]>)> + use<'a, '_> {
        let mut low = 0;
        let mut high = self.count;
        while low < high {
            let middle = low.midpoint(high);
            let is_below = self.key(middle).is_some_and(|bound| self.layout.compare(bound, key).is_lt());
            (low, high) = if is_below { (middle + 1, high) } else { (low, middle) };
        }
        self.children_at(low)
    }

    fn children_at(&self, first: usize) -> impl Iterator<Item = (Link, Option<&'a [u8]>)> {
        let children = if self.is_leaf { 0 } else { self.count + 1 };
        (first..children).filter_map(move |number| {
            let number_at = 8 + 16 * children + 8 * number;
            let checksum_at = 8 + 16 * number;
            Some((Link::decode(self.bytes, number_at, checksum_at, self.layout)?, self.key(number)))
        })
    }

    /// The names and roots of the tables in a leaf of a catalog, without empty tables.
    pub(crate) fn tables(&self) -> impl Iterator<Item = (&'a [u8], Link)> {
        let definitions = self.layout.is_catalog.then(|| self.entries()).into_iter().flatten();
        definitions.filter_map(|(name, definition)| {
            // A definition has the root's flag at byte 9, and the widths of keys and values at bytes 42 and
            // 47, each as a flag and a u32.
            let width = |at: usize| length(definition, at + 1).filter(|_| definition.get(at) != Some(&0));
            let layout = Layout { key: width(42), value: width(47), is_catalog: false };
            Some((name, Link::root(definition, 9, 10, layout)?))
        })
    }
}

fn array<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

/// Reads the little-endian u32 at `at`, which is a length, a count or an offset.
fn length(bytes: &[u8], at: usize) -> Option<usize> {
    usize::try_from(u32::from_le_bytes(array(bytes, at)?)).ok()
}
