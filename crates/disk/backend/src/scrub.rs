//! Checks the store's file page by page, without redb and its cache, to find damage in data that is not read.
//!
//! A scrub lasts hours, and a read transaction that old would make the file grow. So each step checks a part
//! of the newest commit, and the next step continues after the last key that was checked. Clients may append
//! to a table faster than it is checked. So the scrub moves on to the next table once it has checked as many
//! bytes of the current table as the whole file had when that table's check began.
//!
//! A value may have been damaged before its page was hashed, and the page's checksum then hides the damage.
//! So the pages of long values are read in the order of their rows, and each value is compared with the
//! checksum in its row. A *link* is the offset, length and checksum of a page, as its parent stores them. A
//! *catalog* is a tree that lists tables.

use crate::StoreFile;
use crate::dictionaries::{self, DICTIONARIES, NO_DICTIONARY, decompress};
use crate::error::{Error, io_failed, read_failed};
use crate::pace::Disk;
use crate::page::{Damage, Header, Link, MAGIC, PAGE, Page};
use crate::tables::{Field, ROWS, RowKey, Stored, decode_row, row_damaged};
use crate::values::VALUES;
use redb::TableHandle as _;
use std::cell::Cell;
use std::collections::btree_map::{BTreeMap, Entry};
use std::fs::File;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use zstd::zstd_safe::DDict;

/// The most pages that a [`Lookup`] caches. The values of neighbouring rows are often in the same pages.
const MAX_CACHED_PAGES: usize = 64;

/// Where a scrub continues. The default is the beginning of the store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScrubCursor {
    /// The tables before this one are checked.
    table: Vec<u8>,
    /// The keys of this table up to here are checked.
    after: Option<Vec<u8>>,
    /// The bytes that may still be checked in this table before the scrub moves on to the next one.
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
            Ok(file) if file.len() < writer.medium.length() => "truncated",
            Ok(_) => return Ok(()),
        };
        Err(Error::Corrupt(format!("the file was {what}")).in_file(path))
    }

    /// Checks pages on the disk, beginning at the cursor `from`: about `bytes` bytes, and at least one page.
    /// Returns where to continue, or `None` at the end. Does nothing if the store's medium is not a file.
    ///
    /// # Errors
    /// [`Error::Corrupt`] for a damaged or unreadable page or value. The store stays usable: only a call that
    /// needs the damaged data fails.
    pub fn scrub(&self, from: &ScrubCursor, bytes: usize) -> Result<Option<ScrubCursor>, Error> {
        let Some(path) = &self.0.shared.path else { return Ok(None) };
        let open = || {
            let file = open_uncached(path).map_err(|error| io_failed("cannot open", path, &error))?;
            let disk = Disk::of(&file);
            Ok(move |bytes: &mut [u8], offset| disk.read(bytes.len(), || file.read_exact_at(bytes, offset)))
        };
        self.scrub_with(open, from, bytes).map_err(|error| error.in_file(path))
    }

    /// As [`StoreFile::scrub`], also for a medium that is not a file. `open` returns a function that reads
    /// the current medium at an offset.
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
        // Under this lock the path, the header and the published snapshot belong to the same commit. The
        // snapshot (`_pinned`) keeps the pages of Cairn's tables from being reused, but not the pages of
        // redb's own tables. So those are checked before the lock is released.
        let writer = self.0.shared.writer.lock();
        let _pinned = self.0.shared.durable();
        // Flushes wait for the lock. While the guard `hurry` lives, this thread gives way to clients only for
        // a limited time.
        let hurry = self.0.shared.hurry_for_flushes();
        let read_at = open()?;
        let reader = Reader::new(&read_at);
        let header = reader.header()?;
        if *from == ScrubCursor::default() {
            reader.check_system(header)?;
        }
        let length = writer.medium.length();
        drop((hurry, writer));
        check_tables(&reader, header, length, from, bytes)
    }
}

/// Checks the last commit of the store in `file` completely. Neither locks nor changes the file, so a commit
/// by another process can look like damage.
///
/// # Errors
/// The file is truncated, or has a damaged or unreadable page or value.
pub fn check_file(file: &File) -> Result<(), Error> {
    let read_at = |bytes: &mut [u8], at| file.read_exact_at(bytes, at);
    let reader = Reader::new(&read_at);
    let mut magic = [0; MAGIC.len()];
    if read_at(&mut magic, 0).is_err() || magic != MAGIC {
        return Err(Damage::Header("the file does not begin with redb's magic number").into());
    }
    let header = reader.header()?;
    if file.metadata().map_err(|error| read_failed(0, &error))?.len() < header.length {
        return Err(Error::Corrupt("the file was truncated".to_owned()));
    }
    reader.check_system(header)?;
    check_tables(&reader, header, u64::MAX, &ScrubCursor::default(), usize::MAX).map(drop)
}

/// One step of a scrub in Cairn's tables, in a file of `length` bytes.
fn check_tables(
    reader: &Reader<'_>,
    header: Header,
    length: u64,
    from: &ScrubCursor,
    bytes: usize,
) -> Result<Option<ScrubCursor>, Error> {
    let tables = reader.tables(header.tables)?;
    reader.budget.set(bytes);
    let mut values = Values {
        blocks: Lookup::new(reader, root_of(&tables, VALUES.name())),
        dictionary_root: root_of(&tables, DICTIONARIES.name()),
        dictionaries: BTreeMap::new(),
    };
    // The table of long values is skipped, since its pages are checked together with the rows.
    let is_unchecked = |table: &Vec<u8>| *table >= from.table && table != VALUES.name().as_bytes();
    let mut tables = tables.into_iter().filter(|(table, _)| is_unchecked(table)).peekable();
    while let Some((table, root)) = tables.next() {
        let after = from.after.as_deref().filter(|_| table == from.table);
        let mut left = if after.is_some() { from.left } else { length };
        let has_rows = table == ROWS.name().as_bytes();
        let after = reader.walk(root, after, &mut |page| {
            for (key, value) in page.entries().filter(|(key, _)| !has_rows || Some(*key) > after) {
                let row = <&RowKey>::try_from(key).ok().filter(|_| has_rows);
                let apart = row.map_or(Ok(0), |row| values.check(row, value))?;
                left = left.saturating_sub((key.len() + value.len() + apart) as u64);
                // The long values of one page's rows may far exceed the step's budget, so the step can end
                // within a page.
                if apart > 0 && reader.is_spent() {
                    return Ok(Some(key.to_vec()));
                }
            }
            Ok(None)
        })?;
        // If the step has ended within this table, the next step continues there, unless the table's share of
        // the scrub (`left`) is used up.
        if after.is_some() && left > 0 {
            return Ok(Some(ScrubCursor { table, after, left }));
        }
        if let Some((next, _)) = tables.peek().filter(|_| reader.is_spent()) {
            return Ok(Some(ScrubCursor { table: next.clone(), ..ScrubCursor::default() }));
        }
    }
    Ok(None)
}

/// Opens a file so that reads bypass the page cache, where the file system can do that. A cached copy would
/// hide what the disk holds, and a scrub would evict pages that are in use.
fn open_uncached(path: &Path) -> std::io::Result<File> {
    let direct = platform::open_direct(path);
    match direct {
        // Some file systems accept the flag and refuse the reads.
        Ok(file)
            if Reader::new(&|bytes, at| file.read_exact_at(bytes, at))
                .read(0, PAGE, &mut Vec::new())
                .is_ok() =>
        {
            Ok(file)
        }
        _ => File::open(path),
    }
}

/// An entry of a table in the last commit. Neither locks nor changes the file.
pub(crate) fn read_entry(
    read_at: &dyn Fn(&mut [u8], u64) -> std::io::Result<()>,
    table: &str,
    key: &[u8],
) -> Result<Option<Vec<u8>>, Error> {
    let reader = Reader::new(read_at);
    let catalog = reader.header()?.tables.ok_or(Damage::Header("the last commit has no tables"))?;
    Lookup::new(&reader, root_of(&reader.tables(Some(catalog))?, table)).get(key)
}

fn root_of(tables: &[(Vec<u8>, Link)], name: &str) -> Option<Link> {
    tables.iter().find(|(table, _)| table == name.as_bytes()).map(|(_, root)| *root)
}

/// Checks the rows of one commit and their long values.
struct Values<'a> {
    blocks: Lookup<'a>,
    dictionary_root: Option<Link>,
    dictionaries: BTreeMap<u64, DDict<'static>>,
}

impl Values<'_> {
    /// Returns the number of bytes that are stored apart from the row.
    fn check(&mut self, key: &RowKey, row: &[u8]) -> Result<usize, Error> {
        let Stored::Apart { field, checksum, .. } = decode_row(key, row)? else { return Ok(0) };
        let is_intact = self.read(field)?.is_some_and(|value| crc32c::crc32c(&value) == checksum);
        if is_intact { Ok(field.span.length as usize) } else { Err(row_damaged(key)) }
    }

    /// `None` if the value is incomplete or cannot be decompressed.
    fn read(&mut self, field: Field) -> Result<Option<Vec<u8>>, Error> {
        let mut stored = Vec::with_capacity(field.span.length as usize);
        for (block, bytes) in field.span.pieces() {
            let block = self.blocks.get(&block.to_le_bytes())?.unwrap_or_default();
            let Some(bytes) = block.get(bytes) else { return Ok(None) };
            stored.extend_from_slice(bytes);
        }
        let Some(number) = field.dictionary else { return Ok(Some(stored)) };
        if number != NO_DICTIONARY
            && let Entry::Vacant(place) = self.dictionaries.entry(number)
        {
            // Each step reads the dictionary again. That is no progress, and so is not charged to the step's
            // budget.
            let uncounted = Reader::new(self.blocks.reader.read_at);
            let bytes = Lookup::new(&uncounted, self.dictionary_root).get(&number.to_le_bytes())?;
            let dictionary = bytes.and_then(|bytes| DDict::try_create(&bytes));
            place.insert(dictionary.ok_or_else(|| dictionaries::damaged(number))?);
        }
        let mut value = vec![0; field.length as usize];
        Ok(decompress(self.dictionaries.get(&number), &stored, &mut value).then_some(value))
    }
}

/// Finds keys in one tree, and checks the pages on the way.
struct Lookup<'a> {
    reader: &'a Reader<'a>,
    root: Option<Link>,
    /// The pages that were read last, by their offsets.
    pages: BTreeMap<u64, Vec<u8>>,
}

impl<'a> Lookup<'a> {
    fn new(reader: &'a Reader<'a>, root: Option<Link>) -> Self {
        Lookup { reader, root, pages: BTreeMap::new() }
    }

    fn get(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        if self.pages.len() >= MAX_CACHED_PAGES {
            self.pages.clear();
        }
        let mut next = self.root;
        while let Some(link) = next {
            let bytes = match self.pages.entry(link.offset) {
                Entry::Occupied(kept) => kept.into_mut(),
                Entry::Vacant(place) => {
                    place.insert(self.reader.read(link.offset, link.len(), &mut Vec::new())?.to_vec())
                }
            };
            let page = Page::check(link, bytes)?;
            if let Some((_, value)) = page.entries().find(|(found, _)| *found == key) {
                return Ok(Some(value.to_vec()));
            }
            next = page.children_from(key).next().map(|(child, _)| child);
        }
        Ok(None)
    }
}

/// Reads and checks the trees of a file.
struct Reader<'a> {
    read_at: &'a dyn Fn(&mut [u8], u64) -> std::io::Result<()>,
    /// The bytes that may still be read before a walk stops.
    budget: Cell<usize>,
}

/// The key up to which a walk has checked its tree, if it has stopped early.
type Walked = Result<Option<Vec<u8>>, Error>;

impl<'a> Reader<'a> {
    fn new(read_at: &'a dyn Fn(&mut [u8], u64) -> std::io::Result<()>) -> Self {
        Reader { read_at, budget: Cell::new(usize::MAX) }
    }

    fn is_spent(&self) -> bool {
        self.budget.get() == 0
    }

    fn header(&self) -> Result<Header, Error> {
        let mut buffer = Vec::new();
        let header =
            self.read(0, PAGE, &mut buffer)?.first_chunk().expect("a page is longer than the header");
        Ok(Header::parse(header)?)
    }

    /// Checks redb's own tables.
    fn check_system(&self, header: Header) -> Result<(), Error> {
        let tables = self.tables(header.system)?;
        tables.into_iter().try_for_each(|(_, root)| self.walk(root, None, &mut |_| Ok(None)).map(drop))
    }

    /// The names and roots of the tables in a catalog, in the order of the names.
    fn tables(&self, catalog: Option<Link>) -> Result<Vec<(Vec<u8>, Link)>, Error> {
        let mut tables = Vec::new();
        if let Some(catalog) = catalog {
            let mut add = |page: &Page<'_>| {
                tables.extend(page.tables().map(|(name, root)| (name.to_vec(), root)));
                Ok(None)
            };
            self.walk(catalog, None, &mut add)?;
        }
        Ok(tables)
    }

    /// Checks and visits the pages of a tree that hold keys above `after`, until the budget ends or `visit`
    /// stops.
    fn walk(&self, link: Link, after: Option<&[u8]>, visit: &mut dyn FnMut(&Page<'_>) -> Walked) -> Walked {
        let mut buffer = Vec::new();
        let page = Page::check(link, self.read(link.offset, link.len(), &mut buffer)?)?;
        if let Some(key) = visit(&page)? {
            return Ok(Some(key));
        }
        for (child, bound) in page.children() {
            if bound.zip(after).is_some_and(|(bound, after)| link.layout.compare(bound, after).is_le()) {
                continue;
            }
            let stopped = self.walk(child, after, visit)?;
            if let Some(key) = stopped.or_else(|| bound.filter(|_| self.is_spent()).map(<[u8]>::to_vec)) {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    /// Reads into a part of `buffer` that is aligned as uncached reads require.
    fn read<'b>(&self, offset: u64, length: usize, buffer: &'b mut Vec<u8>) -> Result<&'b [u8], Error> {
        self.budget.set(self.budget.get().saturating_sub(length));
        buffer.resize(length + PAGE, 0);
        let padding = buffer.as_ptr().addr().wrapping_neg() % PAGE;
        let bytes = &mut buffer[padding..][..length];
        (self.read_at)(bytes, offset).map_err(|error| read_failed(offset, &error))?;
        Ok(bytes)
    }
}
