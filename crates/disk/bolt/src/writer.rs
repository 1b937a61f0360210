//! Writes a database in one pass.

use std::io::{BufWriter, Seek, SeekFrom, Write};

use crate::error::Error;
use crate::page::{BUCKET, ELEMENT, FREE_LIST, HEADER, Header, IS_BUCKET, META, META_PAGE, Meta};
use crate::tree::{Root, Tree};

/// The size of a page in files written here, in bytes.
pub const PAGE: usize = 4096;
/// Maximum length of a key or bucket name, in bytes.
pub const MAX_KEY: usize = 32 * 1024;
/// Maximum length of a value, in bytes.
pub const MAX_VALUE: usize = (1 << 31) - 2;

/// Maximum size of a bucket that is stored inline, in bytes, as in bbolt.
const INLINE: usize = PAGE / 4;
/// The size of the write buffer for a file, in bytes.
const FILE_BUFFER: usize = 64 * 1024;
/// The id of the transaction that wrote the file, which is in meta page 0. bbolt writes even ids to page 0
/// and odd ids to page 1. This id is even, so that bbolt's next transaction overwrites the older meta page.
const TRANSACTION: u64 = 2;

/// Writes a database from sorted pairs: buckets in ascending order of their names, and unique keys in
/// ascending order in each bucket.
///
/// Memory use: two pages per level of the tree, and the largest pair.
///
/// ```
/// # fn main() -> Result<(), bolt::Error> {
/// let mut writer = bolt::Writer::create(std::io::Cursor::new(Vec::new()))?;
/// writer.bucket(b"alarm")?;
/// writer.put(b"key", b"a", b"1")?;
/// writer.put(b"key", b"b", b"")?;
/// let mut reader = bolt::Reader::open(writer.finish()?)?;
/// assert_eq!(reader.buckets().collect::<Vec<_>>(), [&b"alarm"[..], b"key"]);
/// let mut pairs = reader.pairs(b"key")?;
/// assert_eq!(pairs.next()?, Some((&b"a"[..], &b"1"[..])));
/// assert_eq!(pairs.next()?, Some((&b"b"[..], &b""[..])));
/// assert_eq!(pairs.next()?, None);
/// # Ok(())
/// # }
/// ```
///
/// The meta pages at the start of the file refer to pages that are written last. For a sink that cannot seek,
/// such as a pipe, write the same pairs twice: first to [`Writer::measure`], and then, with the resulting
/// [`Layout`], to [`Writer::stream`].
#[derive(Debug)]
pub struct Writer<F: Write> {
    pages: Pages<F>,
    /// The tree of buckets.
    buckets: Tree,
    /// The bucket that is being written.
    current: Option<(Vec<u8>, Tree)>,
}

/// The contents of a database's meta pages, which depend only on the lengths of its keys and values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    root: u64,
    free_list: u64,
    pages: u64,
}

impl Layout {
    /// The size of the file, in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.pages * PAGE as u64
    }

    fn meta_pages(&self) -> [u8; 2 * PAGE] {
        let mut bytes = [0; 2 * PAGE];
        let Layout { root, free_list, pages } = *self;
        for (id, transaction) in [(0, TRANSACTION), (1, TRANSACTION - 1)] {
            let meta = Meta { page_size: PAGE as u32, root, free_list, pages, transaction };
            let header = Header { id, flags: META_PAGE, count: 0, overflow: 0 };
            let page = &mut bytes[id as usize * PAGE..][..HEADER + META];
            page[..HEADER].copy_from_slice(&header.encode());
            page[HEADER..].copy_from_slice(&meta.encode());
        }
        bytes
    }
}

impl<F: Write + Seek> Writer<F> {
    /// A writer to `file`, which must be empty.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn create(mut file: F) -> Result<Writer<F>, Error> {
        file.seek(SeekFrom::Start(0))?;
        // An unfinished file has no valid meta page.
        Writer::begin(file, FILE_BUFFER, &[0; 2 * PAGE])
    }

    /// Writes the rest and the meta pages, and returns the file, not synced.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn finish(self) -> Result<F, Error> {
        let (mut file, layout) = self.end()?;
        file.seek(SeekFrom::Start(0))?;
        file.write_all(&layout.meta_pages())?;
        Ok(file)
    }
}

impl<F: Write> Writer<F> {
    /// A writer that only computes the layout, which [`Writer::end`] returns. `sink` gets the right number of
    /// bytes, but not the final meta pages.
    ///
    /// # Errors
    /// Those of `sink`.
    pub fn measure(sink: F) -> Result<Writer<F>, Error> {
        Writer::begin(sink, 0, &[0; 2 * PAGE])
    }

    /// A writer to `sink` without seeking, for pairs with this layout. The sink gets short writes, so it
    /// should have a buffer.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn stream(sink: F, layout: &Layout) -> Result<Writer<F>, Error> {
        Writer::begin(sink, 0, &layout.meta_pages())
    }

    fn begin(file: F, buffer: usize, meta_pages: &[u8; 2 * PAGE]) -> Result<Writer<F>, Error> {
        let mut pages = Pages { file: BufWriter::with_capacity(buffer, file), next: 2 };
        pages.file.write_all(meta_pages)?;
        Ok(Writer { pages, buckets: Tree::default(), current: None })
    }

    /// Begins the bucket `name`, unless it is the current one. The bucket exists even if no pair follows.
    ///
    /// # Errors
    /// [`Error::OutOfOrder`], [`Error::Empty`], [`Error::TooLong`] or [`Error::Io`].
    pub fn bucket(&mut self, name: &[u8]) -> Result<(), Error> {
        if let Some((current, _)) = &self.current {
            if current == name {
                return Ok(());
            }
            if &current[..] > name {
                return Err(Error::OutOfOrder { before: current.clone(), given: name.to_vec() });
            }
        }
        check_key(name)?;
        self.close_bucket()?;
        self.current = Some((name.to_vec(), Tree::default()));
        Ok(())
    }

    /// Adds a pair to a bucket, and begins the bucket if it is not the current one.
    ///
    /// # Errors
    /// [`Error::OutOfOrder`] unless `key` is greater than the last key of this bucket, [`Error::Empty`],
    /// [`Error::TooLong`] above [`MAX_KEY`] or [`MAX_VALUE`], [`Error::Io`].
    pub fn put(&mut self, bucket: &[u8], key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.bucket(bucket)?;
        check_key(key)?;
        if value.len() > MAX_VALUE {
            return Err(Error::TooLong(value.len(), MAX_VALUE));
        }
        let (_, tree) = self.current.as_mut().expect("a bucket has just begun");
        tree.push(&mut self.pages, 0, key, value)
    }

    /// Writes the rest, and returns the sink and the layout. A streamed database is valid only if this is the
    /// layout that it began with.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn end(mut self) -> Result<(F, Layout), Error> {
        self.close_bucket()?;
        let buckets = std::mem::take(&mut self.buckets);
        let root = match buckets.finish(&mut self.pages)? {
            Root::Page(page) => page,
            Root::Leaf(leaf) => leaf.write(&mut self.pages)?,
        };
        let free_list = self.pages.append(FREE_LIST, 0, &[])?;
        let pages = self.pages.next;
        let file = self.pages.file.into_inner().map_err(|error| Error::Io(error.into_error()))?;
        Ok((file, Layout { root, free_list, pages }))
    }

    fn close_bucket(&mut self) -> Result<(), Error> {
        let Some((name, tree)) = self.current.take() else { return Ok(()) };
        let mut value = Vec::with_capacity(BUCKET);
        match tree.finish(&mut self.pages)? {
            Root::Leaf(leaf) if leaf.size() <= INLINE => {
                value.extend_from_slice(&[0; BUCKET]);
                leaf.encode_inline(&mut value);
            }
            root => {
                let page = match root {
                    Root::Page(page) => page,
                    Root::Leaf(leaf) => leaf.write(&mut self.pages)?,
                };
                value.extend_from_slice(&page.to_le_bytes());
                // The bucket's sequence number, which etcd does not use.
                value.extend_from_slice(&0u64.to_le_bytes());
            }
        }
        self.buckets.push(&mut self.pages, IS_BUCKET, &name, &value)
    }
}

fn check_key(key: &[u8]) -> Result<(), Error> {
    match key.len() {
        0 => Err(Error::Empty),
        length if length > MAX_KEY => Err(Error::TooLong(length, MAX_KEY)),
        _ => Ok(()),
    }
}

/// Appends finished pages to the file.
#[derive(Debug)]
pub(crate) struct Pages<F: Write> {
    file: BufWriter<F>,
    /// The next page's id.
    next: u64,
}

impl<F: Write> Pages<F> {
    /// Appends a page with `parts` behind its header, with overflow if necessary, and returns its id.
    pub(crate) fn append(&mut self, flags: u16, count: u16, parts: &[&[u8]]) -> Result<u64, Error> {
        let size = HEADER + parts.iter().map(|part| part.len()).sum::<usize>();
        let taken = size.div_ceil(PAGE);
        let overflow = u32::try_from(taken - 1).expect("a value has at most 2 GiB");
        let id = self.next;
        self.file.write_all(&Header { id, flags, count, overflow }.encode())?;
        for part in parts {
            self.file.write_all(part)?;
        }
        let mut rest = taken * PAGE - size;
        while rest > 0 {
            let zeros = rest.min(ZEROS.len());
            self.file.write_all(&ZEROS[..zeros])?;
            rest -= zeros;
        }
        self.next += taken as u64;
        Ok(id)
    }
}

static ZEROS: [u8; PAGE] = [0; PAGE];

const _: () = assert!(ELEMENT == 16 && HEADER == 16, "sizes that Go gives these structures");
