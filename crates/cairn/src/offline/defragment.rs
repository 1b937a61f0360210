//! Defragments the store of a stopped member. A running member defragments its store automatically.

use std::path::Path;

use backend::{Backend, Storage};

use super::error::Error;
use super::stopped;

/// Rewrites the store without a rate limit, since no client uses it. Returns its size before and after, in
/// bytes. `compresses` is whether the rewritten store compresses its values. `progress` receives the bytes
/// that are done, and the total.
///
/// # Errors
/// The directory has no member of Cairn, the member is running or damaged, or the disk has no room for the
/// copy. The store is then unchanged.
pub fn defragment(
    data_dir: &Path,
    compresses: bool,
    mut progress: impl FnMut(u64, u64),
) -> Result<(u64, u64), Error> {
    let (path, _lock) = stopped::store(data_dir)?;
    let options = backend::Options { compresses, ..backend::Options::sequential() };
    let backend = Backend::open(Storage::File(path), options).map_err(Error::Backend)?;
    let before = backend.file().disk_bytes();
    // The backend reports its progress in rows, which is converted to the same fraction of the file's bytes.
    let bytes_done =
        |rows: u64, total_rows: u64| (before as f64 * rows as f64 / total_rows.max(1) as f64) as u64;
    // `None` keeps no disk space in reserve: defragmenting is the remedy for a full disk, and the user root
    // may use the file system's reserved blocks.
    backend
        .file()
        .defragment_with_progress(None, |rows, total_rows| progress(bytes_done(rows, total_rows), before))
        .map_err(Error::Backend)?;
    Ok((before, backend.file().disk_bytes()))
}
