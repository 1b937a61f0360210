//! Reads a bucket's tree from left to right.

use std::io::{Read, Seek};

use crate::error::Error;
use crate::page::{BRANCH, ELEMENT, HEADER, Header, IS_BUCKET, LEAF, Meta, u32_at, u64_at};
use crate::source::Source;
use crate::writer::{MAX_KEY, MAX_VALUE};

/// Maximum depth of a tree. With two children per branch, a deeper one would not fit on any disk.
const MAX_DEPTH: usize = 48;
/// Maximum size of a branch page, in bytes. It can exceed the page size only with very long keys.
const MAX_BRANCH: u64 = 1 << 20;

/// The root of a bucket's tree.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Start {
    /// Its root page.
    Page(u64),
    /// An inline leaf of `length` bytes at offset `at`, in page `page`.
    Inline { page: u64, at: u64, length: usize },
}

/// An element of a leaf. Its key is in [`Walk::key`], its value was not read.
#[derive(Debug)]
pub(crate) struct LeafElement {
    /// The page that holds the element.
    pub(crate) page: u64,
    pub(crate) flags: u32,
    pub(crate) value_at: u64,
    pub(crate) value_length: usize,
}

/// The position in a tree.
///
/// Invariants: no page is visited twice; every key is greater than the previous one and not less than the key
/// of the branch element above it.
#[derive(Debug)]
pub(crate) struct Walk {
    start: Option<Start>,
    page_size: u64,
    /// The number of pages in use.
    pages: u64,
    /// A bit for each page that was visited.
    seen: Vec<u64>,
    /// The branches from the root to the leaf's parent.
    branches: Vec<Branch>,
    leaf: Option<Leaf>,
    /// The last key; empty before the first one.
    key: Vec<u8>,
    /// The key of the branch element above the current leaf.
    floor: Vec<u8>,
    /// A buffer for the next key.
    spare: Vec<u8>,
}

#[derive(Debug)]
struct Branch {
    page: u64,
    /// The whole page.
    bytes: Vec<u8>,
    count: usize,
    next: usize,
}

#[derive(Debug)]
struct Leaf {
    page: u64,
    /// The offset of the leaf's header in the file.
    at: u64,
    /// The offset of the leaf's end in the file.
    end: u64,
    /// The leaf's elements of 16 bytes each, without their keys and values.
    elements: Vec<u8>,
    /// The index of the next element to return.
    next: usize,
    /// The file offset at which the previous element's value ends. The next element's key must not begin
    /// before this offset.
    used: u64,
}

impl Walk {
    pub(crate) fn new(start: Start, meta: &Meta) -> Walk {
        Walk {
            start: Some(start),
            page_size: u64::from(meta.page_size),
            pages: meta.pages,
            seen: Vec::new(),
            branches: Vec::new(),
            leaf: None,
            key: Vec::new(),
            floor: Vec::new(),
            spare: Vec::new(),
        }
    }

    /// The key of the last element that [`next`](Walk::next) returned.
    pub(crate) fn key(&self) -> &[u8] {
        &self.key
    }

    /// The next element of a leaf. After an error there are no more elements.
    pub(crate) fn next<F: Read + Seek>(
        &mut self,
        source: &mut Source<F>,
    ) -> Result<Option<LeafElement>, Error> {
        let found = self.advance(source);
        if found.is_err() {
            (self.leaf, self.start) = (None, None);
            self.branches.clear();
        }
        found
    }

    fn advance<F: Read + Seek>(&mut self, source: &mut Source<F>) -> Result<Option<LeafElement>, Error> {
        match self.start.take() {
            Some(Start::Page(root)) => self.enter(source, root)?,
            Some(Start::Inline { page, at, length }) => self.enter_inline(source, page, at, length)?,
            None => {}
        }
        loop {
            if let Some(leaf) = &mut self.leaf
                && leaf.next * ELEMENT < leaf.elements.len()
            {
                let found = leaf.take(source, &mut self.spare)?;
                if self.spare <= self.key || self.spare < self.floor {
                    return Err(Error::Damaged { page: found.page, what: "keys out of order" });
                }
                std::mem::swap(&mut self.key, &mut self.spare);
                return Ok(Some(found));
            }
            self.leaf = None;
            let Some(branch) = self.branches.last_mut() else { return Ok(None) };
            if branch.next == branch.count {
                self.branches.pop();
                continue;
            }
            let page = branch.page;
            let child = branch.take(&mut self.spare)?;
            // All previous keys must be less than the key of this element.
            if self.spare < self.floor || (!self.key.is_empty() && self.spare <= self.key) {
                return Err(Error::Damaged { page, what: "branch keys out of order" });
            }
            std::mem::swap(&mut self.floor, &mut self.spare);
            self.enter(source, child)?;
        }
    }

    /// Visits a page of the tree.
    fn enter<F: Read + Seek>(&mut self, source: &mut Source<F>, page: u64) -> Result<(), Error> {
        let damaged = |what| Err(Error::Damaged { page, what });
        // Pages 0 and 1 are the meta pages.
        if page < 2 || page >= self.pages {
            return damaged("the page is outside the file");
        }
        let at = page * self.page_size;
        let mut header = [0; HEADER];
        source.read_at(at, &mut header)?;
        let header = Header::decode(&header);
        if header.id != page {
            return damaged("the page header has the wrong page ID");
        }
        if u64::from(header.overflow) >= self.pages - page {
            return damaged("the overflow pages extend past the end of the file");
        }
        let page_count = u64::from(header.overflow) + 1;
        if !self.mark(page, page_count) {
            return damaged("the page is referenced twice");
        }
        let size = page_count * self.page_size;
        match header.flags {
            LEAF => {
                self.leaf = Some(Leaf::read(source, page, at, size, header.count)?);
                Ok(())
            }
            BRANCH if self.branches.len() == MAX_DEPTH => damaged("the tree is too deep"),
            BRANCH if size > MAX_BRANCH => damaged("the branch page is larger than 1 MiB"),
            BRANCH if header.count == 0 => damaged("the branch page has no children"),
            BRANCH => {
                let count = usize::from(header.count);
                if HEADER + count * ELEMENT > size as usize {
                    return damaged("the page lists more elements than it has room for");
                }
                let mut bytes = Vec::new();
                source.read_to(at, size as usize, &mut bytes)?;
                self.branches.push(Branch { page, bytes, count, next: 0 });
                Ok(())
            }
            _ => damaged("the page is neither a branch nor a leaf"),
        }
    }

    fn enter_inline<F: Read + Seek>(
        &mut self,
        source: &mut Source<F>,
        page: u64,
        at: u64,
        length: usize,
    ) -> Result<(), Error> {
        let damaged = |what| Err(Error::Damaged { page, what });
        if length < HEADER {
            return damaged("an inline bucket is too short");
        }
        let mut header = [0; HEADER];
        source.read_at(at, &mut header)?;
        let header = Header::decode(&header);
        if header.flags != LEAF || header.id != 0 || header.overflow != 0 {
            return damaged("an inline bucket is not a leaf");
        }
        self.leaf = Some(Leaf::read(source, page, at, length as u64, header.count)?);
        Ok(())
    }

    /// Marks `count` pages from `first` on as visited. Returns false if one of them was marked already.
    fn mark(&mut self, first: u64, count: u64) -> bool {
        for page in first..first + count {
            let word = (page / 64) as usize;
            let bit = 1 << (page % 64);
            if word >= self.seen.len() {
                self.seen.resize(word + 1, 0);
            }
            if self.seen[word] & bit != 0 {
                return false;
            }
            self.seen[word] |= bit;
        }
        true
    }
}

impl Branch {
    /// The next child. Writes its key to `key`.
    fn take(&mut self, key: &mut Vec<u8>) -> Result<u64, Error> {
        let element = HEADER + self.next * ELEMENT;
        let position = u32_at(&self.bytes, element) as usize;
        let length = u32_at(&self.bytes, element + 4) as usize;
        let begin = element + position;
        let elements_end = HEADER + self.count * ELEMENT;
        if begin < elements_end || length == 0 || length > MAX_KEY || begin + length > self.bytes.len() {
            return Err(Error::Damaged { page: self.page, what: "a branch key extends outside its page" });
        }
        key.clear();
        key.extend_from_slice(&self.bytes[begin..begin + length]);
        self.next += 1;
        Ok(u64_at(&self.bytes, element + 8))
    }
}

impl Leaf {
    /// Reads the leaf of `size` bytes at offset `at`.
    fn read<F: Read + Seek>(
        source: &mut Source<F>,
        page: u64,
        at: u64,
        size: u64,
        count: u16,
    ) -> Result<Leaf, Error> {
        let length = usize::from(count) * ELEMENT;
        let used = at + (HEADER + length) as u64;
        if used > at + size {
            return Err(Error::Damaged { page, what: "the page lists more elements than it has room for" });
        }
        let mut elements = Vec::new();
        source.read_to(at + HEADER as u64, length, &mut elements)?;
        Ok(Leaf { page, at, end: at + size, elements, next: 0, used })
    }

    /// The next element, which must exist. Writes its key to `key`.
    fn take<F: Read + Seek>(
        &mut self,
        source: &mut Source<F>,
        key: &mut Vec<u8>,
    ) -> Result<LeafElement, Error> {
        let page = self.page;
        let damaged = |what| Err(Error::Damaged { page, what });
        let offset = self.next * ELEMENT;
        let [flags, position, key_length, value_length] =
            [0, 4, 8, 12].map(|field| u32_at(&self.elements, offset + field));
        let begin = self.at + (HEADER + offset) as u64 + u64::from(position);
        let value_at = begin + u64::from(key_length);
        let end = value_at + u64::from(value_length);
        // bbolt writes keys and values in the order of their elements. Checking that order rules out
        // overlapping elements, with which a damaged page could yield more bytes than it has.
        if begin < self.used || end > self.end {
            return damaged("a key or value extends outside its page");
        }
        if flags & !IS_BUCKET != 0 {
            return damaged("unknown element flags");
        }
        if key_length == 0 || key_length as usize > MAX_KEY || value_length as usize > MAX_VALUE {
            return damaged("invalid key or value length");
        }
        source.read_to(begin, key_length as usize, key)?;
        self.used = end;
        self.next += 1;
        Ok(LeafElement { page, flags, value_at, value_length: value_length as usize })
    }
}
