//! Checks the room on a disk before a store is written: by a defragmentation, a restore, a conversion or a repair.
//!
//! A quick estimate comes first. If that does not fit, the data are measured without being written, because
//! compression and free pages may make them much smaller. What is not known counts as enough.

use crate::body::read_bolt;
use crate::compressor::Compressor;
use crate::copy::for_each_chunk;
use crate::dictionaries::Uses;
use crate::error::{Error, failed};
use crate::export::{ROW_BUCKET, Sink};
use crate::scrub::read_own;
use crate::tables::{LIVE_BYTES, SAVED_BYTES, entry_bytes, row_bytes};
use crate::values::value_field;
use crate::{Options, StoreFile, open};
use redb::WriteTransaction;
use redb::backends::InMemoryBackend;
use std::fmt;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

/// What [`Margin::ForMember`] leaves on a disk that is hardly larger than the store.
const MIN_RESERVE: u64 = 16 << 20;

/// The files of a restored member besides its store. The WAL is preallocated only if there is room.
const OTHER_FILES: u64 = 1 << 20;

/// The room that must be there beyond the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Margin {
    /// For a command that leaves nothing if it fails. It is refused only if it cannot fit.
    None,
    /// For a member that runs meanwhile or next: a write that finds no room ends it.
    ForMember,
}

/// A disk has too little room.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NoRoom {
    /// The directory of the new files.
    pub dir: PathBuf,
    /// The bytes that they need.
    pub needed: u64,
    /// The bytes that are free.
    pub free: u64,
}

impl fmt::Display for NoRoom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (dir, NoRoom { needed, free, .. }) = (self.dir.display(), self);
        write!(
            f,
            "{dir}: {needed} bytes are needed there for the new files, and {free} are free; nothing has been changed"
        )
    }
}

impl std::error::Error for NoRoom {}

/// The room for a store of so many live bytes, with pages that are not full and the writes that arrive meanwhile.
pub fn with_slack(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 4)
}

/// The free bytes on the disk of `path`, which may not exist yet; `None` if the file system does not report them.
pub fn free_bytes(path: &Path, margin: Margin) -> Option<u64> {
    let path = path.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    let disk = rustix::fs::statvfs(path).ok().filter(|disk| disk.f_blocks > 0)?;
    // The blocks that are reserved for root let it defragment a member whose disk is full.
    let has_reserved = margin == Margin::None && rustix::process::geteuid().is_root();
    let blocks = if has_reserved { disk.f_bfree } else { disk.f_bavail };
    Some(blocks.saturating_mul(disk.f_frsize))
}

/// Checks that `dir` has room for so many bytes.
///
/// # Errors
/// It has not.
pub fn check(dir: &Path, bytes: u64, margin: Margin) -> Result<(), NoRoom> {
    let needed = match margin {
        Margin::None => bytes,
        Margin::ForMember => with_slack(bytes).saturating_add(MIN_RESERVE),
    };
    let short = free_bytes(dir, margin).filter(|free| *free < needed);
    short.map_or(Ok(()), |free| Err(NoRoom { dir: dir.to_owned(), needed, free }))
}

/// Checks that `dir` has room for a store with these options and the contents of `body`, an etcd backend file.
///
/// # Errors
/// It has not. A damaged body is left to the conversion, which reports it.
pub fn check_restore(
    dir: &Path,
    mut body: impl Read + Seek,
    options: &Options,
    margin: Margin,
) -> Result<(), NoRoom> {
    let fits = |bytes: u64| check(dir, bytes + OTHER_FILES, margin);
    fits(body.seek(SeekFrom::End(0)).unwrap_or(0)).or_else(|_| {
        let measured = measure(options, &mut |sink| read_bolt(&mut body, sink));
        measured.map_or(Ok(()), |measured| fits(measured.copy_bytes(options.compresses)))
    })
}

impl StoreFile<'_> {
    /// The size of the live data.
    pub fn footprint(&self) -> Footprint {
        Footprint { live: self.0.size_in_use(), saved: self.saved_bytes() }
    }

    /// Checks that there is room for a defragmentation.
    ///
    /// # Errors
    /// There is none.
    pub fn check_room(&self, margin: Margin) -> Result<(), NoRoom> {
        let shared = &self.0.shared;
        let Some(dir) = shared.path.as_deref().and_then(Path::parent) else { return Ok(()) };
        let estimated = check(dir, self.copy_bytes(), margin);
        if estimated.is_ok() || !shared.options.compresses {
            return estimated;
        }
        let measured = measure(&shared.options, &mut |sink| {
            self.0.flush_all()?;
            for_each_chunk(self.0, &|| shared.durable(), &mut |chunk| {
                chunk.iter().try_for_each(|(key, row)| sink.put(ROW_BUCKET.as_bytes(), key, &row.record))
            })
        });
        measured.map_or(Ok(()), |rows| check(dir, self.0.size_in_use().saturating_sub(rows.saved), margin))
    }
}

/// The size of the live data of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Footprint {
    /// Their bytes without compression.
    pub live: u64,
    /// The bytes that compression saves.
    pub saved: u64,
}

impl Footprint {
    /// Reads it from a file that may be in use or damaged elsewhere. `None` if that fails, or the file is no store.
    pub fn read(path: &Path) -> Option<Footprint> {
        let file = path.is_file().then(|| File::open(path))?.ok()?;
        let count = |name| open::number(name, read_own(&file, name).ok()?.as_deref()).ok();
        Some(Footprint { live: count(LIVE_BYTES)?, saved: count(SAVED_BYTES)? })
    }

    /// The live bytes that a copy is expected to store.
    pub fn copy_bytes(self, compresses: bool) -> u64 {
        if compresses { self.live.saturating_sub(self.saved) } else { self.live }
    }

    /// The warning before a copy that decompresses the data.
    pub fn warning(self, compresses: bool) -> Option<String> {
        let [from, to] = [true, false].map(|compresses| self.copy_bytes(compresses) as f64 / 1e6);
        (self.saved > 0 && !compresses).then(|| {
            format!("without --compression zstd, the data are decompressed from {from:.1} MB to {to:.1} MB")
        })
    }
}

/// The size of a new store with the pairs of `body`.
fn measure(options: &Options, body: crate::body::Body<'_>) -> Result<Footprint, Error> {
    let database = redb::Builder::new().create_with_backend(InMemoryBackend::new()).map_err(failed)?;
    let mut scale = Scale {
        dictionaries: database.begin_write().map_err(failed)?,
        compressor: Compressor::new(options),
        apart_bytes: options.apart_bytes,
        sum: Footprint::default(),
    };
    body(&mut scale)?;
    Ok(scale.sum)
}

/// Compresses values as a store does, and keeps only their sizes.
struct Scale {
    dictionaries: WriteTransaction,
    compressor: Option<Compressor>,
    apart_bytes: usize,
    sum: Footprint,
}

impl Sink for Scale {
    fn put(&mut self, bucket: &[u8], key: &[u8], value: &[u8]) -> Result<(), Error> {
        crate::pace::worked(value.len());
        let Some(row) = key.first_chunk().filter(|_| bucket == ROW_BUCKET.as_bytes()) else {
            self.sum.live += entry_bytes(key.len(), value.len());
            return Ok(());
        };
        self.sum.live += row_bytes(value.len());
        if let Some(compressor) = &mut self.compressor
            && let Some(field) = value_field(value).filter(|field| field.len() >= self.apart_bytes)
            && let Some((_, frame)) =
                compressor.compress(&self.dictionaries, &mut Uses::default(), row, &value[field.clone()])?
        {
            self.sum.saved += (field.len() - frame.len()) as u64;
        }
        Ok(())
    }
}
