//! Checks the store's file page by page, without redb and its cache, to find damage in data that is not read.
//!
//! A scrub takes hours, and a snapshot that old would make the file grow. So each step checks a part of the
//! newest commit, and the next step continues behind the last key that was checked. Clients may append to a
//! table faster than that, so the scrub leaves it after as many bytes as the file had when it began there.

use crate::StoreFile;
use crate::error::{Error, io_failed, read_failed};
use crate::pace::Disk;
use crate::page::{Damage, Header, Link, PAGE, Page};
use crate::tables::{FORMAT, OWN};
use redb::TableHandle as _;
use std::fs::File;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::sync::atomic::Ordering;

/// Where a scrub continues. The default is the beginning of the store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScrubCursor {
    /// The tables before this one are checked.
    table: Vec<u8>,
    /// The keys of this table up to here are checked.
    after: Option<Vec<u8>>,
    /// The most bytes of this table that are older than the pass and not checked.
    left: u64,
}

/// The device and the inode of the file at `path`.
pub(crate) fn inode(path: &Path) -> Option<(u64, u64)> {
    path.metadata().ok().map(|file| (file.dev(), file.ino()))
}

impl StoreFile<'_> {
    /// Checks that a restart would find the file that is in use. It does not read the file.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if the file was deleted, replaced or truncated. The handle stays valid.
    pub fn check_name(&self) -> Result<(), Error> {
        let Some(path) = &self.0.shared.path else { return Ok(()) };
        let writer = self.0.shared.writer.lock();
        self.0.shared.health.check()?;
        let what = match path.metadata() {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => "deleted",
            Err(error) => return Err(io_failed("cannot examine", path, &error)),
            Ok(file) if writer.inode.is_some_and(|inode| inode != (file.dev(), file.ino())) => "replaced",
            Ok(file) if file.len() < writer.length.load(Ordering::Relaxed) => "truncated",
            Ok(_) => return Ok(()),
        };
        Err(Error::Corrupt(format!("the file was {what}")).in_file(path))
    }

    /// Checks about `bytes` of the pages on the disk, and at least one, from `from` on. Returns where to continue,
    /// or `None` at the end. Does nothing if the store is on a custom disk.
    ///
    /// # Errors
    /// [`Error::Corrupt`] for a damaged or unreadable page. The handle stays valid: only a call that needs
    /// that page fails.
    pub fn scrub(&self, from: &ScrubCursor, bytes: usize) -> Result<Option<ScrubCursor>, Error> {
        let Some(path) = &self.0.shared.path else { return Ok(None) };
        let open = || {
            let file = open_uncached(path).map_err(|error| io_failed("cannot open", path, &error))?;
            let disk = Disk::of(&file);
            Ok(move |bytes: &mut [u8], offset| disk.read(bytes.len(), || file.read_exact_at(bytes, offset)))
        };
        self.scrub_with(open, from, bytes).map_err(|error| error.in_file(path))
    }

    /// As [`StoreFile::scrub`], also on a custom disk. `open` returns a function that reads the current medium at an offset.
    ///
    /// # Errors
    /// As [`StoreFile::scrub`].
    pub fn scrub_with<R: Fn(&mut [u8], u64) -> std::io::Result<()>>(
        &self,
        open: impl FnOnce() -> Result<R, Error>,
        from: &ScrubCursor,
        bytes: usize,
    ) -> Result<Option<ScrubCursor>, Error> {
        self.0.shared.health.check()?;
        // Under this lock the path, the header and the published snapshot belong to the same commit. The snapshot
        // keeps the pages of Cairn's tables from being reused, but not those of redb's own.
        let writer = self.0.shared.writer.lock();
        let _pinned = self.0.shared.durable();
        let hurry = self.0.shared.hurry_for_flushes();
        let mut reader = Reader { read_at: &open()?, budget: usize::MAX };
        let header = reader.header()?;
        if *from == ScrubCursor::default() {
            for (_, root) in reader.tables(header.system)? {
                reader.walk(root, None, &mut |_| {})?;
            }
        }
        let length = writer.length.load(Ordering::Relaxed);
        drop((hurry, writer));
        let tables = reader.tables(header.tables)?;
        reader.budget = bytes;
        let mut tables = tables.into_iter().filter(|(table, _)| *table >= from.table).peekable();
        while let Some((table, root)) = tables.next() {
            let after = from.after.as_deref().filter(|_| table == from.table);
            let mut left = if after.is_some() { from.left } else { length };
            let mut count = |page: &Page<'_>| {
                let bytes: usize = page.entries().map(|(key, value)| key.len() + value.len()).sum();
                left = left.saturating_sub(bytes as u64);
            };
            let after = reader.walk(root, after, &mut count)?;
            if after.is_some() && left > 0 {
                return Ok(Some(ScrubCursor { table, after, left }));
            }
            if let Some((next, _)) = tables.peek().filter(|_| reader.budget == 0) {
                return Ok(Some(ScrubCursor { table: next.clone(), ..ScrubCursor::default() }));
            }
        }
        Ok(None)
    }
}

/// Opens a file so that reads bypass the page cache, where the file system can do that. A cached copy would hide
/// what the disk holds, and a scrub would evict pages that are in use.
fn open_uncached(path: &Path) -> std::io::Result<File> {
    let direct = platform::open_direct(path);
    match direct {
        // Some file systems accept the flag and refuse the reads.
        Ok(file)
            if (Reader { read_at: &|bytes, at| file.read_exact_at(bytes, at), budget: 0 })
                .read(0, PAGE, &mut Vec::new())
                .is_ok() =>
        {
            Ok(file)
        }
        _ => File::open(path),
    }
}

/// The format that a store of Cairn names; `None` for a redb file of another program. Does not change the file.
pub(crate) fn read_format(file: &File) -> Result<Option<Vec<u8>>, Error> {
    let mut reader = Reader { read_at: &|bytes, at| file.read_exact_at(bytes, at), budget: usize::MAX };
    let catalog = reader.header()?.tables.ok_or(Damage::Header("its last commit has no tables"))?;
    let own = reader.tables(Some(catalog))?.into_iter().find(|(name, _)| name == OWN.name().as_bytes());
    let mut format = None;
    if let Some((_, root)) = own {
        reader.walk(root, None, &mut |page| {
            if let Some((_, value)) = page.entries().find(|(key, _)| *key == FORMAT.0.as_bytes()) {
                format = Some(value.to_vec());
            }
        })?;
    }
    Ok(format)
}

/// Reads and checks the trees of a file.
struct Reader<'a> {
    read_at: &'a dyn Fn(&mut [u8], u64) -> std::io::Result<()>,
    /// The bytes after which a walk stops.
    budget: usize,
}

impl Reader<'_> {
    fn header(&self) -> Result<Header, Error> {
        let mut buffer = Vec::new();
        let header =
            self.read(0, PAGE, &mut buffer)?.first_chunk().expect("a page is longer than the header");
        Ok(Header::parse(header)?)
    }

    /// The names and roots of the tables in a catalog, in the order of the names.
    fn tables(&mut self, catalog: Option<Link>) -> Result<Vec<(Vec<u8>, Link)>, Error> {
        let mut tables = Vec::new();
        if let Some(catalog) = catalog {
            let mut add =
                |page: &Page<'_>| tables.extend(page.tables().map(|(name, root)| (name.to_vec(), root)));
            self.walk(catalog, None, &mut add)?;
        }
        Ok(tables)
    }

    /// Checks and visits the pages of a tree that hold keys above `after`. If the budget ends first, returns the
    /// key up to which that was done.
    fn walk(
        &mut self,
        link: Link,
        after: Option<&[u8]>,
        visit: &mut dyn FnMut(&Page<'_>),
    ) -> Result<Option<Vec<u8>>, Error> {
        let mut buffer = Vec::new();
        let page = Page::check(link, self.read(link.offset, link.len(), &mut buffer)?)?;
        self.budget = self.budget.saturating_sub(link.len());
        visit(&page);
        for (child, bound) in page.children() {
            if bound.zip(after).is_some_and(|(bound, after)| link.layout.compare(bound, after).is_le()) {
                continue;
            }
            let stopped = self.walk(child, after, visit)?;
            if let Some(key) = stopped.or_else(|| bound.filter(|_| self.budget == 0).map(<[u8]>::to_vec)) {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    /// Reads into a part of `buffer` that is aligned as uncached reads require.
    fn read<'b>(&self, offset: u64, length: usize, buffer: &'b mut Vec<u8>) -> Result<&'b [u8], Error> {
        buffer.resize(length + PAGE, 0);
        let padding = buffer.as_ptr().addr().wrapping_neg() % PAGE;
        let bytes = &mut buffer[padding..][..length];
        (self.read_at)(bytes, offset).map_err(|error| read_failed(offset, &error))?;
        Ok(bytes)
    }
}
