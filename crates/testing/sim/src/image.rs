//! The contents of a simulated disk: names, and files whose pages are shared between copies.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

/// The number of a file, which does not change with its name.
pub(crate) type Inode = u64;

/// Bytes that reach the disk together or not at all.
pub(crate) const SECTOR: u64 = 512;
pub(crate) const PAGE: u64 = 4096;

pub(crate) type Page = [u8; PAGE as usize];

/// The contents of a disk.
#[derive(Clone, Debug, Default)]
pub struct Image {
    pub(crate) names: BTreeMap<PathBuf, Inode>,
    pub(crate) files: BTreeMap<Inode, Pages>,
}

impl Image {
    /// Drops the files that have no name.
    pub(crate) fn drop_unnamed(&mut self) {
        self.files.retain(|inode, _| self.names.values().any(|named| named == inode));
    }
}

/// The bytes of a file. Pages are shared until they are written to, so that a crash image costs little.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pages {
    pub(crate) len: u64,
    /// A missing page reads as zeros.
    pages: BTreeMap<u64, Arc<Page>>,
}

impl Pages {
    pub(crate) fn read(&self, mut offset: u64, mut out: &mut [u8]) {
        while !out.is_empty() {
            let at = (offset % PAGE) as usize;
            let (now, later) = out.split_at_mut(out.len().min(PAGE as usize - at));
            let page = self.pages.get(&(offset / PAGE)).map_or(&[0; PAGE as usize], |page| &**page);
            now.copy_from_slice(&page[at..at + now.len()]);
            offset += now.len() as u64;
            out = later;
        }
    }

    pub(crate) fn to_vec(&self) -> Vec<u8> {
        let mut bytes = vec![0; self.len as usize];
        self.read(0, &mut bytes);
        bytes
    }

    pub(crate) fn write(&mut self, mut offset: u64, mut data: &[u8]) {
        self.len = self.len.max(offset + data.len() as u64);
        while !data.is_empty() {
            let at = (offset % PAGE) as usize;
            let (now, later) = data.split_at(data.len().min(PAGE as usize - at));
            self.page_mut(offset / PAGE)[at..at + now.len()].copy_from_slice(now);
            offset += now.len() as u64;
            data = later;
        }
    }

    /// Bytes that are cut off read as zeros if the file grows again.
    pub(crate) fn set_len(&mut self, len: u64) {
        if len < self.len {
            self.pages.retain(|&page, _| page * PAGE < len);
            if let Some(page) = self.pages.get_mut(&(len / PAGE)) {
                Arc::make_mut(page)[(len % PAGE) as usize..].fill(0);
            }
        }
        self.len = len;
    }

    /// Copies one sector from a page, if the file has that sector.
    pub(crate) fn set_sector(&mut self, sector: u64, from: &Page) {
        let offset = sector * SECTOR;
        if offset < self.len {
            let bytes = (offset % PAGE) as usize..(offset % PAGE + SECTOR) as usize;
            self.page_mut(offset / PAGE)[bytes.clone()].copy_from_slice(&from[bytes]);
        }
    }

    /// Flips the bits of `mask` in one byte, if the file has that byte.
    pub(crate) fn flip(&mut self, offset: u64, mask: u8) {
        if offset < self.len {
            self.page_mut(offset / PAGE)[(offset % PAGE) as usize] ^= mask;
        }
    }

    /// The offsets of the bytes that are not zero and at which `pattern` begins.
    pub(crate) fn find(&self, pattern: &[u8]) -> Vec<u64> {
        let bytes = self.to_vec();
        let written = self.pages.keys().flat_map(|page| page * PAGE..self.len.min((page + 1) * PAGE));
        written.filter(|&at| bytes[at as usize] != 0 && bytes[at as usize..].starts_with(pattern)).collect()
    }

    pub(crate) fn page(&self, page: u64) -> Arc<Page> {
        self.pages.get(&page).cloned().unwrap_or_else(|| Arc::new([0; PAGE as usize]))
    }

    fn page_mut(&mut self, page: u64) -> &mut Page {
        Arc::make_mut(self.pages.entry(page).or_insert_with(|| Arc::new([0; PAGE as usize])))
    }
}
