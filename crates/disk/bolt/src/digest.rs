//! The SHA-256 at the end of a stored snapshot.
//!
//! `etcdctl snapshot save` appends the SHA-256 of the database to its file. Every page size is a multiple of
//! 512 bytes, so a file has a digest if its length is 32 above a multiple of 512, and none if it is a
//! multiple of 512. Snapshots between members have none.

use std::io::{self, Read, Seek, SeekFrom, Write};

use ring::digest::{Context, SHA256};

use crate::error::Error;

/// The length of the digest, in bytes.
pub const LENGTH: usize = 32;

/// Computes a SHA-256 incrementally. This hash limits the speed of every backup and restore. It uses the
/// crate `ring`, which is fast even on processors without SHA instructions.
#[derive(Clone)]
pub struct Digest(Context);

impl Default for Digest {
    fn default() -> Digest {
        Digest(Context::new(&SHA256))
    }
}

impl Digest {
    /// Adds the next bytes.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// The digest of all bytes.
    #[must_use]
    pub fn finish(self) -> [u8; LENGTH] {
        self.0.finish().as_ref().try_into().expect("a SHA-256 has 32 bytes")
    }
}

/// Whether a file of `length` bytes ends with a digest.
#[must_use]
pub fn is_present(length: u64) -> bool {
    length % 512 == LENGTH as u64
}

/// Whether a file of `length` bytes ends with its last page. A file with a partial digest is neither this nor
/// [`is_present`].
#[must_use]
pub fn is_absent(length: u64) -> bool {
    length.is_multiple_of(512)
}

/// Checks the digest at the end of `file`, and returns the length of the database before it.
///
/// # Errors
/// [`Error::Digest`] if there is none, [`Error::Mismatch`] if it is wrong, [`Error::Io`].
pub fn verify<F: Read + Seek>(file: &mut F) -> Result<u64, Error> {
    let length = file.seek(SeekFrom::End(0))?;
    if !is_present(length) {
        return Err(Error::Digest(
            "no SHA-256 at the end: the file is truncated, or was not written by `snapshot save`",
        ));
    }
    let size = length - LENGTH as u64;
    let digest = of(file, size)?;
    let mut stored = [0; LENGTH];
    file.read_exact(&mut stored)?;
    if digest != stored {
        return Err(Error::Mismatch { stored, found: digest });
    }
    Ok(size)
}

/// Appends the digest of `file` to it.
///
/// # Errors
/// [`Error::Io`].
pub fn append<F: Read + Write + Seek>(file: &mut F) -> Result<[u8; LENGTH], Error> {
    let size = file.seek(SeekFrom::End(0))?;
    let digest = of(file, size)?;
    file.seek(SeekFrom::Start(size))?;
    file.write_all(&digest)?;
    Ok(digest)
}

/// The SHA-256 of the first `size` bytes. Afterwards the file's position is `size`.
///
/// # Errors
/// [`Error::Io`], also if the file is shorter.
pub fn of<F: Read + Seek>(file: &mut F, size: u64) -> Result<[u8; LENGTH], Error> {
    file.seek(SeekFrom::Start(0))?;
    let mut hash = Digest::default();
    let mut buffer = vec![0; 64 * 1024];
    let mut rest = size;
    while rest > 0 {
        let piece = buffer.len().min(usize::try_from(rest).unwrap_or(usize::MAX));
        file.read_exact(&mut buffer[..piece]).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => {
                io::Error::new(error.kind(), "the file shrank while it was being read")
            }
            _ => error,
        })?;
        hash.update(&buffer[..piece]);
        rest -= piece as u64;
    }
    Ok(hash.finish())
}
