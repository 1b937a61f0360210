//! Checks every page that redb reads from its file, before redb sees it.
//!
//! A page was either written by this process, or was in the file when it was opened. For a written page, the
//! checksum is recorded at the write. For an older page, its parent has a *link* with the checksum
//! (`page.rs`). redb can only find a page through its parent, so that link has already been read and checked.
//!
//! So whichever operation first reads a damaged page fails: a start, a read, a flush or a copy. Damage never
//! hides rows, and never gets a new, valid checksum by being copied. This needs no additional read, no change
//! of the file's format, and eight bytes of memory per page.

use crate::page::{Damage, Header, Layout, Link, PAGE, Page};
use parking_lot::RwLock;

/// The checksums of the pages of one file.
#[derive(Default)]
pub(crate) struct Checksums(RwLock<KnownPages>);

#[derive(Default)]
/// What is known about the pages of the file.
struct KnownPages {
    /// The expected checksums. The index of a page is its offset in the file, divided by the page size
    /// [`PAGE`].
    pages: Vec<Expected>,
    /// The distinct page layouts (the widths of keys and values) of all tables. `Expected::Linked` refers to
    /// a layout by its index in this list.
    layouts: Vec<Layout>,
    catalog: Option<Link>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Expected {
    Nothing,
    /// The CRC-32C of the [`PAGE`] bytes that were written here.
    Written(u32),
    /// A page that an earlier process wrote begins here. It has `PAGE << order` bytes, and its parent's link
    /// has this checksum.
    Linked {
        checksum: u32,
        order: u8,
        layout: u16,
    },
}

const _: () = assert!(size_of::<Expected>() == 8);

impl Checksums {
    /// The link to the catalog in the last commit. The catalog is redb's list of Cairn's tables.
    pub(crate) fn catalog(&self) -> Option<Link> {
        self.0.read().catalog
    }

    /// Records the checksums of whole pages that are written. For a write of the file's header, records the
    /// header's link to the catalog instead.
    pub(crate) fn record_write(&self, offset: u64, bytes: &[u8]) {
        if offset == 0 && bytes.len() <= PAGE {
            self.0.write().catalog =
                bytes.first_chunk().and_then(|header| Header::parse(header).ok()?.tables);
            return;
        }
        let is_whole = offset.is_multiple_of(PAGE as u64) && bytes.len().is_multiple_of(PAGE);
        assert!(is_whole, "redb writes a part of a page: {} bytes at {offset}", bytes.len());
        for (offset, page) in (offset..).step_by(PAGE).zip(bytes.chunks(PAGE)) {
            let written = Expected::Written(crc32c::crc32c(page));
            *self.0.write().at_mut(offset) = written;
        }
    }

    /// Checks the header or one page that was read, and records its links.
    pub(crate) fn check_read(&self, offset: u64, bytes: &[u8]) -> Result<(), Damage> {
        if offset == 0 {
            // redb first reads only the magic number.
            let Some(header) = bytes.first_chunk() else { return Ok(()) };
            // The header links to two catalogs: that of Cairn's tables, and that of redb's own.
            let Header { tables, system, .. } = Header::parse(header)?;
            self.0.write().catalog = tables;
            self.record_links(tables.into_iter().chain(system));
            return Ok(());
        }
        let link = self.0.read().link(offset);
        if let Some(link) = link {
            let page = Page::check(link, bytes)?;
            self.record_links(
                page.children().map(|(child, _)| child).chain(page.tables().map(|(_, root)| root)),
            );
            return Ok(());
        }
        for (offset, page) in (offset..).step_by(PAGE).zip(bytes.chunks(PAGE)) {
            let expected = self.0.read().at(offset);
            match expected {
                Expected::Written(checksum) if checksum == crc32c::crc32c(page) => {}
                Expected::Written(_) => return Err(Damage::Page(offset)),
                Expected::Nothing | Expected::Linked { .. } => return Err(Damage::Unlinked(offset)),
            }
        }
        Ok(())
    }

    fn record_links(&self, links: impl Iterator<Item = Link>) {
        // The write lock is taken only at the first link, since most pages are leaves and have none.
        let mut known = None;
        for link in links {
            known.get_or_insert_with(|| self.0.write()).add(link);
        }
    }
}

impl KnownPages {
    fn at(&self, offset: u64) -> Expected {
        self.pages.get((offset / PAGE as u64) as usize).copied().unwrap_or(Expected::Nothing)
    }

    fn at_mut(&mut self, offset: u64) -> &mut Expected {
        let number = (offset / PAGE as u64) as usize;
        if number >= self.pages.len() {
            self.pages.resize(number + 1, Expected::Nothing);
        }
        &mut self.pages[number]
    }

    fn link(&self, offset: u64) -> Option<Link> {
        let Expected::Linked { checksum, order, layout } = self.at(offset) else { return None };
        Some(Link { offset, order, checksum, layout: self.layouts[usize::from(layout)] })
    }

    /// Records a link, unless the page is known already.
    fn add(&mut self, Link { offset, order, checksum, layout }: Link) {
        let number = self.layouts.iter().position(|known| *known == layout).unwrap_or_else(|| {
            self.layouts.push(layout);
            self.layouts.len() - 1
        });
        if let (Ok(layout), expected @ Expected::Nothing) = (u16::try_from(number), self.at_mut(offset)) {
            *expected = Expected::Linked { checksum, order, layout };
        }
    }
}

impl std::fmt::Debug for Checksums {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Checksums").finish_non_exhaustive()
    }
}
