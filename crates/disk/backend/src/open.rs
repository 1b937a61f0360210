//! Opens, checks and creates the store.
//!
//! A new store is created under another name and renamed when it is complete and durable, so a crash never
//! leaves an incomplete file under the store's name. An existing file is checked before it is opened for
//! writing, because opening changes it, and files of other programs must stay unchanged.

use crate::error::{Error, NOT_REDB, failed, io_failed, read_failed};
use crate::flush::{Commit, Live};
use crate::medium::Medium;
use crate::pace::Disk;
use crate::page::{Damage, HEADER, Header, MAGIC, PAGE};
use crate::scrub::read_entry;
use crate::tables::{
    COMPRESSED_FORMAT, CONF_STATE, CONSISTENT_INDEX, Consistent, FORMAT, LIVE_BYTES, OLD_FORMAT_ROWS, OWN,
    SAVED_BYTES, TERM, Table, WHOLE_ROWS_FORMAT,
};
use bytes::Bytes;
use platform::{CachedFile, SpaceGuard};
use redb::backends::FileBackend;
use redb::{Builder, Database, ReadTransaction, ReadableDatabase, StorageBackend, TableHandle as _};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, OpenOptions};
use std::io::Read;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

/// An open redb database and its medium.
pub(crate) struct Opened {
    pub(crate) database: Database,
    pub(crate) medium: Medium,
    /// The open file of an existing store.
    pub(crate) file: Option<File>,
}

/// The name of a temporary file beside `path`.
pub(crate) fn sibling(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.file_name().map_or_else(OsString::new, OsString::from);
    name.push(suffix);
    path.with_file_name(name)
}

pub(crate) const CREATING: &str = ".creating";
/// The suffix of a defragmentation's copy.
pub(crate) const COPYING: &str = ".defragmenting";
pub(crate) const INSTALLING: &str = ".installing";
/// The suffix of a store that was built from another member's snapshot. Opening the store keeps such a file,
/// because the Raft log may refer to that snapshot.
pub(crate) const KEPT: &str = ".received";

/// Only the owner may read the data.
const FILE_MODE: u32 = 0o600;

pub(crate) fn open_file(path: &Path, cache: usize) -> Result<Opened, Error> {
    let opened = match File::open(path) {
        Ok(file) => {
            is_ours(&file, path)?;
            drop(file);
            let opened = existing(path, cache)?;
            check_marker(&opened.database, &path.display().to_string())?;
            upgrade_format(&opened.database)?;
            opened
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => create_file(path, cache)?,
        Err(error) => return Err(io_failed("cannot open", path, &error)),
    };
    remove_temporary(path)?;
    Ok(opened)
}

/// Opens or creates a store on a medium that the caller provides, such as memory or the simulator's disk.
/// `cache` is the cache size in bytes.
pub(crate) fn open_custom(disk: Box<dyn StorageBackend>, cache: usize) -> Result<Opened, Error> {
    let broken = |error: std::io::Error| Error::Storage(error.to_string());
    let size = disk.len().map_err(broken)?;
    if size > 0 {
        let mut header = [0; HEADER];
        let length = size.min(HEADER as u64) as usize;
        disk.read(0, &mut header[..length]).map_err(|error| read_failed(0, &error))?;
        // This medium cannot be renamed, so a crash may have left an incomplete new store on it. redb writes
        // its magic number last. So if those bytes are still zero, or the header shows no commit, nothing was
        // stored yet, and the creation begins again.
        let is_blank = header.starts_with(&[0; MAGIC.len()]);
        if !is_blank && !header.starts_with(&MAGIC) {
            return Err(without_magic(&header, size, "this disk"));
        }
        if is_blank || Header::parse(&header)?.is_uncommitted {
            disk.set_len(0).map_err(broken)?;
        }
    }
    let opened = open_medium(disk, None, Disk::default(), cache)?;
    let reads = opened.database.begin_read().map_err(failed)?;
    if reads.list_tables().map_err(failed)?.next().is_none() {
        initialize(&opened.database)?;
    }
    drop(reads);
    check_marker(&opened.database, "this disk")?;
    upgrade_format(&opened.database)?;
    Ok(opened)
}

/// Creates a store at `path`, which must not exist. The contents are synced, but the directory entry is not.
fn create_at(path: &Path, cache: usize) -> Result<Opened, Error> {
    let file = OpenOptions::new().read(true).write(true).create_new(true).mode(FILE_MODE).open(path);
    let file = file.map_err(|error| io_failed("cannot create", path, &error))?;
    // Root may start the member of a service that runs as another user, so the file gets its directory's
    // owner. If even root may not change the owner, the file stays root's.
    if rustix::process::geteuid().is_root()
        && let Ok(above) = parent_of(path).metadata()
    {
        let _ = fchown(&file, Some(above.uid()), Some(above.gid()));
    }
    let opened = open_file_medium(file, cache)?;
    initialize(&opened.database)?;
    Ok(opened)
}

/// Creates a store that a crash discards. `guard` builds the check of free space that makes the store's
/// writes fail before the disk is full.
pub(crate) fn create_draft(
    path: &Path,
    cache: usize,
    guard: impl FnOnce(File) -> Option<SpaceGuard>,
) -> Result<Opened, Error> {
    let opened = create_at(path, cache)?;
    opened.medium.is_draft.store(true, Ordering::Relaxed);
    *opened.medium.space.lock() =
        guard(File::open(path).map_err(|error| io_failed("cannot open", path, &error))?);
    Ok(opened)
}

pub(crate) fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Makes the name of a renamed file durable.
pub(crate) fn sync_parent(path: &Path) -> Result<(), Error> {
    let parent = parent_of(path);
    let synced = File::open(parent).and_then(|directory| platform::sync_all(&directory));
    synced.map_err(|error| io_failed("cannot sync", parent, &error))
}

pub(crate) fn remove_stale(path: &Path) -> Result<(), Error> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(io_failed("cannot remove", path, &error))
        }
        _ => Ok(()),
    }
}

/// Removes the temporary files that an earlier process has left beside the store. This process holds the
/// store's lock, so no other process uses them.
fn remove_temporary(path: &Path) -> Result<(), Error> {
    siblings(path, &[CREATING, COPYING, INSTALLING])?.iter().try_for_each(|file| remove_stale(file))
}

/// The unfinished copies and received states beside a store.
pub(crate) fn temporary_files(path: &Path) -> Result<Vec<PathBuf>, Error> {
    siblings(path, &[CREATING, COPYING, INSTALLING, KEPT])
}

/// The files beside a store that have one of these suffixes.
pub(crate) fn siblings(path: &Path, suffixes: &[&str]) -> Result<Vec<PathBuf>, Error> {
    let parent = parent_of(path);
    let broken = |error| io_failed("cannot read", parent, &error);
    // Received states have numbers after the suffix.
    let has_suffix = |name: &[u8]| {
        let own = path.file_name().map_or(&[][..], OsStr::as_encoded_bytes);
        let rest = name.strip_prefix(own).unwrap_or_default();
        suffixes.iter().any(|suffix| rest.starts_with(suffix.as_bytes()))
    };
    let mut files = Vec::new();
    for entry in fs::read_dir(parent).map_err(broken)? {
        let name = entry.map_err(broken)?.file_name();
        if has_suffix(name.as_encoded_bytes()) {
            files.push(parent.join(name));
        }
    }
    Ok(files)
}

fn create_file(path: &Path, cache: usize) -> Result<Opened, Error> {
    let temporary = sibling(path, CREATING);
    remove_stale(&temporary)?;
    let opened = create_at(&temporary, cache)?;
    fs::rename(&temporary, path).map_err(|error| io_failed("cannot rename", &temporary, &error))?;
    sync_parent(path)?;
    Ok(opened)
}

fn existing(path: &Path, cache: usize) -> Result<Opened, Error> {
    let file = OpenOptions::new().read(true).write(true).open(path);
    let file = file.map_err(|error| io_failed("cannot open", path, &error))?;
    let same = file.try_clone().ok();
    let opened = open_file_medium(file, cache).map_err(|error| match error {
        Error::InUse(_) => Error::InUse(path.display().to_string()),
        other => other,
    })?;
    Ok(Opened { file: same, ..opened })
}

fn open_file_medium(file: File, cache: usize) -> Result<Opened, Error> {
    let disk = Disk::of(&file);
    let cached = CachedFile::new(file.try_clone().map_err(|error| Error::Storage(error.to_string()))?);
    open_medium(Box::new(FileBackend::new(file).map_err(failed)?), Some(cached), disk, cache)
}

fn open_medium(
    inner: Box<dyn StorageBackend>,
    cached: Option<CachedFile>,
    disk: Disk,
    cache: usize,
) -> Result<Opened, Error> {
    let medium =
        Medium::new(inner, cached, disk, cache).map_err(|error| Error::Storage(error.to_string()))?;
    // redb may panic on a damaged file. Nothing is shared with it yet, so the panic can be caught and
    // reported as damage.
    let open = || Builder::new().set_cache_size(cache).create_with_backend(medium.clone());
    match std::panic::catch_unwind(std::panic::AssertUnwindSafe(open)) {
        Ok(opened) => Ok(Opened { database: opened.map_err(failed)?, medium, file: None }),
        Err(_) => Err(Error::Corrupt("the storage engine (redb) cannot parse the database file".into())),
    }
}

fn initialize(database: &Database) -> Result<(), Error> {
    let mut commit = Commit::begin(database, Live::default())?;
    commit.create_tables()?;
    commit.finish()?;
    Ok(())
}

/// Returns an error if a file is not a store of Cairn, without changing the file.
fn is_ours(file: &File, path: &Path) -> Result<(), Error> {
    let place = path.display().to_string();
    let size = file.metadata().map_err(|error| io_failed("cannot read", path, &error))?.len();
    let mut start = Vec::new();
    file.take(64).read_to_end(&mut start).map_err(|error| match read_failed(0, &error) {
        damage @ Error::Corrupt(_) => damage,
        _ => io_failed("cannot read", path, &error),
    })?;
    if !start.starts_with(&MAGIC) {
        return Err(without_magic(&start, size, &place));
    }
    // The file is not locked yet, so apparent damage may come from another process that writes. Such errors
    // are ignored here: opening the file then reports either the lock or the damage.
    let read_at = |bytes: &mut [u8], at| file.read_exact_at(bytes, at);
    // `FORMAT.0` is the key of the format marker in the metadata table `OWN`, and `FORMAT.1` is its value in
    // a new store.
    read_entry(&read_at, OWN.name(), FORMAT.0.as_bytes())
        .map_or(Ok(()), |format| check_format(format, &place))
}

/// The error for a file of `size` bytes that lacks redb's magic number. If the file consists of whole pages,
/// and is not etcd's, it counts as a store that has lost its header.
fn without_magic(start: &[u8], size: u64, place: &str) -> Error {
    // bbolt's magic number.
    if start.get(16..20) == Some(&0xED0C_DAED_u32.to_le_bytes()) {
        Error::NotOurs(format!("{place} is a bbolt file, such as an etcd database or snapshot"))
    } else if size.is_multiple_of(PAGE as u64) {
        Damage::Header("the file does not begin with redb's magic number").into()
    } else {
        Error::NotOurs(format!("{place} {NOT_REDB}"))
    }
}

/// Checks that the store has Cairn's format marker, with a version that this release can read.
fn check_marker(database: &Database, place: &str) -> Result<(), Error> {
    let reads = database.begin_read().map_err(failed)?;
    check_format(own(&reads, FORMAT.0)?, place)
}

fn check_format(format: Option<Vec<u8>>, place: &str) -> Result<(), Error> {
    match format {
        Some(format) if [WHOLE_ROWS_FORMAT, FORMAT.1, COMPRESSED_FORMAT].contains(&&format[..]) => Ok(()),
        Some(format) => Err(Error::NotOurs(format!(
            "{place} has format {:?}, but this version of Cairn reads formats up to {:?}. Use a later \
             version of Cairn",
            String::from_utf8_lossy(&format),
            String::from_utf8_lossy(COMPRESSED_FORMAT)
        ))),
        None => Err(Error::NotOurs(format!("{place} is a redb file of another program"))),
    }
}

/// Upgrades the format marker of a store of the previous format. Its rows stay as they are until a
/// defragmentation, and earlier versions refuse the store from here on.
fn upgrade_format(database: &Database) -> Result<(), Error> {
    let format = own(&database.begin_read().map_err(failed)?, FORMAT.0)?;
    if format.as_deref() != Some(WHOLE_ROWS_FORMAT) {
        return Ok(());
    }
    let (_, live) = read_position(database)?;
    let mut commit = Commit::begin(database, live)?;
    commit.create_tables()?;
    commit.put_metadata(OLD_FORMAT_ROWS, b"")?;
    commit.finish()?;
    Ok(())
}

/// Whether the store still has rows of the previous format, which no defragmentation has rewritten.
pub(crate) fn has_old_format_rows(reads: &ReadTransaction) -> Result<bool, Error> {
    Ok(own(reads, OLD_FORMAT_ROWS)?.is_some())
}

/// Whether the store may have compressed values and dictionaries.
pub(crate) fn is_compressed(reads: &ReadTransaction) -> Result<bool, Error> {
    Ok(own(reads, FORMAT.0)?.as_deref() == Some(COMPRESSED_FORMAT))
}

/// Reads an entry of the table [`OWN`], which has Cairn's own metadata.
pub(crate) fn own(reads: &ReadTransaction, key: &str) -> Result<Option<Vec<u8>>, Error> {
    match reads.open_table(OWN) {
        Ok(table) => Ok(table.get(key).map_err(failed)?.map(|value| value.value().to_vec())),
        Err(redb::TableError::Storage(error)) => Err(failed(error)),
        Err(_) => Ok(None),
    }
}

/// Reads the store's position in the Raft log (its consistent index), and the count of live bytes.
pub(crate) fn read_position(database: &Database) -> Result<(Consistent, Live), Error> {
    let reads = database.begin_read().map_err(failed)?;
    Ok((position(&reads)?, live(&reads)?))
}

/// The size of the live data of a transaction's state.
pub(crate) fn live(reads: &ReadTransaction) -> Result<Live, Error> {
    let count = |name| number(name, own(reads, name)?.as_deref());
    Ok(Live { bytes: count(LIVE_BYTES)?, saved: count(SAVED_BYTES)? })
}

/// Decodes a number as etcd stores it. A missing one is 0.
pub(crate) fn number(name: &str, bytes: Option<&[u8]>) -> Result<u64, Error> {
    match bytes {
        None => Ok(0),
        Some(bytes) => bytes.try_into().map(u64::from_be_bytes).map_err(|_| {
            Error::Corrupt(format!("the metadata field {name} has {} bytes instead of 8", bytes.len()))
        }),
    }
}

/// The position in the log of a transaction's state.
pub(crate) fn position(reads: &ReadTransaction) -> Result<Consistent, Error> {
    let meta = reads.open_table(Table::Meta.definition()).map_err(failed)?;
    let index = meta.get(CONSISTENT_INDEX).map_err(failed)?;
    let term = meta.get(TERM).map_err(failed)?;
    let conf_state = meta.get(CONF_STATE).map_err(failed)?;
    Ok(Consistent {
        index: number("consistent_index", index.as_ref().map(|value| value.value()))?,
        term: number("term", term.as_ref().map(|value| value.value()))?,
        conf_state: conf_state.map(|value| Bytes::copy_from_slice(value.value())),
    })
}
