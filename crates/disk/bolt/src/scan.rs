//! Reads a database while its bytes arrive.
//!
//! A tree can be read only from its root, which is at the end of the file. But a file of
//! [`Writer`](crate::Writer) has no unused pages, and has its leaves in order. So the pages of etcd's largest
//! bucket, whose keys are revisions, are read as they arrive. The other pages are kept, and read as a
//! database with holes afterwards.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom};

use crate::error::Error;
use crate::page::{BRANCH, ELEMENT, HEADER, Header, LEAF, u32_at};
use crate::reader::{Pair, Reader};
use crate::writer::PAGE;

/// The bucket whose keys are revisions.
pub const REVISIONS: &[u8] = b"key";

/// The largest page that may hold several pairs. A larger page is a leaf with a single pair.
const SHARED_PAGE: usize = 1 << 20;

/// Reads a file of [`Writer`](crate::Writer) without seeking. Files of etcd need a [`Reader`].
///
/// The callback `visit` gets each pair as `(bucket, key, value)`. The pairs of one bucket come in key order,
/// but the buckets do not come in the order of their names. Damage causes no panic, but only a checksum of
/// the file detects all damage.
///
/// Memory use: the largest page, and all buckets except [`REVISIONS`].
#[derive(Debug, Default)]
pub struct Scan {
    /// The beginning of an incomplete page.
    waiting: Vec<u8>,
    /// The last key of [`REVISIONS`] that was visited; empty before the first.
    last_revision: Vec<u8>,
    /// The pages that do not belong to [`REVISIONS`].
    others: Sparse,
}

impl Scan {
    /// Reads the next bytes.
    ///
    /// # Errors
    /// [`Error::Damaged`], or the error of `visit`.
    pub fn add<E: From<Error>>(
        &mut self,
        mut bytes: &[u8],
        visit: &mut impl FnMut(&[u8], &[u8], &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        while !bytes.is_empty() {
            if self.waiting.is_empty()
                && let Some((page, rest)) = bytes.split_at_checked(self.page_size(bytes)?)
            {
                self.add_page(page, visit)?;
                bytes = rest;
                continue;
            }
            let missing = self.page_size(&self.waiting)? - self.waiting.len();
            let (part, rest) = bytes.split_at(missing.min(bytes.len()));
            self.waiting.extend_from_slice(part);
            bytes = rest;
            if self.waiting.len() == self.page_size(&self.waiting)? {
                let page = std::mem::take(&mut self.waiting);
                self.add_page(&page, visit)?;
            }
        }
        Ok(())
    }

    /// Visits the pairs of the buckets that [`Scan::add`] has not visited.
    ///
    /// # Errors
    /// Those of [`Reader`], or the error of `visit`.
    pub fn finish<E: From<Error>>(
        self,
        visit: &mut impl FnMut(&[u8], &[u8], &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut reader = Reader::open(self.others)?;
        // If the bucket of revisions is small, it is stored inline, and has not been visited yet.
        let is_unvisited = |bucket: &&[u8]| *bucket != REVISIONS || self.last_revision.is_empty();
        for bucket in reader.buckets().filter(is_unvisited).map(<[u8]>::to_vec).collect::<Vec<_>>() {
            reader.for_each(&bucket, |key, value| visit(&bucket, key, value))?;
        }
        Ok(())
    }

    /// The size of the next page with its overflow, as far as its first bytes show.
    fn page_size(&self, start: &[u8]) -> Result<usize, Error> {
        if start.len() < PAGE {
            return Ok(PAGE);
        }
        let header = Header::decode(start);
        let page = self.others.length / PAGE as u64;
        let size = (1 + header.overflow as usize) * PAGE;
        // The key length plus the value length of a leaf's first element.
        let first_pair = u32_at(start, HEADER + 8) as usize + u32_at(start, HEADER + 12) as usize;
        // Without this check, a damaged header could make the scan buffer the rest of the file.
        if header.id != page || size > SHARED_PAGE + first_pair {
            return Err(Error::Damaged { page, what: "an invalid page header" });
        }
        Ok(size)
    }

    fn add_page<E: From<Error>>(
        &mut self,
        page: &[u8],
        visit: &mut impl FnMut(&[u8], &[u8], &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let Header { id, flags, count, .. } = Header::decode(page);
        let elements = (0..count.into()).map(|number| element(page, flags, number));
        // Pages of other buckets are kept. Leaves of revisions are visited now, and their branches are
        // dropped.
        if count == 0 || !elements.clone().all(|pair| pair.is_some_and(|(key, _)| is_revision(key))) {
            self.others.pages.insert(self.others.length, page.to_vec());
        } else if flags == LEAF {
            for (key, value) in elements.flatten() {
                if *key <= *self.last_revision {
                    return Err(Error::Damaged { page: id, what: "keys out of order" }.into());
                }
                key.clone_into(&mut self.last_revision);
                visit(REVISIONS, key, value)?;
            }
        }
        self.others.length += page.len() as u64;
        Ok(())
    }
}

/// A pair of a leaf, or a key of a branch.
fn element(page: &[u8], flags: u16, number: usize) -> Option<Pair<'_>> {
    let rest = page.get(HEADER + number * ELEMENT..).filter(|rest| rest.len() >= ELEMENT)?;
    let (position, key, value) = match (flags, [0, 4, 8, 12].map(|at| u32_at(rest, at) as usize)) {
        (LEAF, [0, position, key, value]) => (position, key, value),
        (BRANCH, [position, key, ..]) => (position, key, 0),
        _ => return None,
    };
    Some(rest.get(position..position + key + value)?.split_at(key))
}

/// Whether `key` has the form of etcd's revision keys: two numbers of eight bytes around `_`, followed by `t`
/// for a deletion.
fn is_revision(key: &[u8]) -> bool {
    // The three high bytes of the sub revision are always zero, which rules out other keys with `_` there.
    matches!(key.get(8..), Some([b'_', 0, 0, 0, _, _, _, _, _] | [b'_', 0, 0, 0, _, _, _, _, _, b't']))
}

/// A file of which only some pages are kept, each under its byte offset. The others read as zeros. `at` is
/// the read position.
#[derive(Debug, Default)]
struct Sparse {
    pages: BTreeMap<u64, Vec<u8>>,
    length: u64,
    at: u64,
}

impl Read for Sparse {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let page = self.pages.range(..=self.at).next_back();
        let kept = page
            .and_then(|(start, page)| page.get((self.at - start) as usize..))
            .filter(|rest| !rest.is_empty());
        let zeros = [0; PAGE];
        let hole = if self.at < self.length { &zeros[self.at as usize % PAGE..] } else { &[] };
        let count = kept.unwrap_or(hole).read(to)?;
        self.at += count as u64;
        Ok(count)
    }
}

impl Seek for Sparse {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let at = match to {
            SeekFrom::Start(at) => Some(at),
            SeekFrom::End(offset) => self.length.checked_add_signed(offset),
            SeekFrom::Current(offset) => self.at.checked_add_signed(offset),
        };
        self.at = at.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.at)
    }
}
