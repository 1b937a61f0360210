//! Verifies the SHA-256 at the end of a snapshot file on a separate thread, while the caller reads the same
//! file.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::thread::{Builder, scope};

use bolt::digest::{self, Digest, LENGTH};

use super::error::Error;

/// The number of bytes that are read and hashed at a time.
const READ_BYTES: usize = 128 << 10;

/// Runs `work` like [`check_during`], but also accepts a database without a checksum. Such a file is
/// recognized by its length, which is a whole number of pages.
pub(super) fn check_if_present<T>(
    path: &Path,
    mut file: &File,
    work: impl FnOnce() -> Result<T, Error>,
) -> Result<T, Error> {
    match file.seek(SeekFrom::End(0)).map_err(Error::io("read", path))? {
        length if digest::is_present(length) => check_during(path, file, work),
        length if digest::is_absent(length) => work(),
        // The length fits neither a complete checksum nor none. `work` still runs, and its own error takes
        // precedence.
        _ => work().and(Err(Error::PartialDigest)),
    }
}

/// Runs `work` while the checksum is verified. Returns its result only if the file is intact.
pub(super) fn check_during<T>(
    path: &Path,
    mut file: &File,
    work: impl FnOnce() -> Result<T, Error>,
) -> Result<T, Error> {
    let length = file.seek(SeekFrom::End(0)).map_err(Error::io("read", path))?;
    if !digest::is_present(length) {
        return Err(Error::NoDigest);
    }
    scope(|scope| {
        let thread = Builder::new().name("checksum".to_owned());
        let thread = thread.spawn_scoped(scope, || digests(file, length - LENGTH as u64));
        let thread = thread.map_err(Error::io("read", path))?;
        let result = work();
        let digests = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        let [stored, found] = digests.map_err(Error::io("read", path))?;
        if stored == found { result } else { Err(Error::Digest(stored, found)) }
    })
}

/// Returns the digest that is stored after the first `size` bytes, and the computed digest of those bytes.
/// Only positioned reads are used, because the caller's thread uses the file's offset.
fn digests(file: &File, size: u64) -> io::Result<[[u8; LENGTH]; 2]> {
    let mut stored = [0; LENGTH];
    let mut found = Digest::default();
    let mut buffer = vec![0; READ_BYTES];
    file.read_exact_at(&mut stored, size)?;
    for at in (0..size).step_by(READ_BYTES) {
        let piece = &mut buffer[..(size - at).min(READ_BYTES as u64) as usize];
        file.read_exact_at(piece, at)?;
        found.update(piece);
    }
    Ok([stored, found.finish()])
}
