//! The fallback for each call in `linux.rs`, for other operating systems. `linux.rs` documents what each call
//! is for.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, PipeReader, PipeWriter};
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::process::Command;

use rustix::io::Errno;

use crate::Advice;

/// None: only Linux has an error number for corrupt file system metadata.
pub(crate) const CORRUPT_FILE_SYSTEM: Option<Errno> = None;

/// Extends the file without reserving space.
pub(crate) fn allocate(file: &File, size: u64) -> io::Result<()> {
    if file.metadata()?.len() < size { file.set_len(size) } else { Ok(()) }
}

/// Does nothing: advice is optional.
pub fn advise(_: &File, _: Advice) {}

/// Always false, because the page cache cannot be queried. The caller then reads that part of the file.
pub fn is_cached(_: &File, _: Range<u64>) -> bool {
    false
}

/// Fails: a read cannot be restricted to the bytes that are in the page cache.
pub(crate) fn read_cached(_: &File, _: u64, _: &mut [u8]) -> io::Result<usize> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Does nothing: only the mount options decide whether a read updates the file's access time.
pub(crate) fn keep_access_time(_: &File) {}

/// Empty: the devices are not known.
pub fn devices_of(_: &File) -> Vec<OsString> {
    Vec::new()
}

/// Fails, and leaves the file in place: there is no way to detect whether another process has the file open.
pub fn remove_and_take(_: &Path, _: &Path) -> io::Result<Option<File>> {
    Err(only_on_linux("checks for readers"))
}

/// Fails, so that the caller reads through the page cache.
pub fn open_direct(_: &Path) -> io::Result<File> {
    Err(only_on_linux("direct reads"))
}

/// Does nothing: there are no transparent huge pages.
pub fn disable_huge_pages() {}

/// Does nothing: on these systems, a core file limit of 0 is enough to prevent core dumps.
pub fn forbid_dumps() {}

/// False: these systems lack `CAP_IPC_LOCK`, the Linux capability to lock any amount of memory.
pub fn may_lock_any_memory() -> bool {
    false
}

/// Fails with `EINVAL`: these systems cannot defer the locking of a page until its first use.
pub fn lock_memory() -> Result<(), Errno> {
    Err(Errno::INVAL)
}

/// Fails with `EINVAL`, as [`lock_memory`] does.
pub fn unlock_memory() -> Result<(), Errno> {
    Err(Errno::INVAL)
}

/// Does nothing: the system alone decides when it sends a socket's TCP acknowledgments.
pub fn delay_acknowledgments(_: BorrowedFd<'_>) {}

/// Fails, since there is no [`splice`].
pub fn large_pipe(_: usize) -> io::Result<(PipeReader, PipeWriter)> {
    Err(only_on_linux("pipes between sockets"))
}

/// Fails: bytes have to be copied.
pub fn splice(_: BorrowedFd<'_>, _: BorrowedFd<'_>, _: usize) -> io::Result<usize> {
    Err(only_on_linux("pipes between sockets"))
}

/// Fails: there is no abstract namespace.
pub fn abstract_address(_: &[u8]) -> io::Result<SocketAddr> {
    Err(only_on_linux("abstract sockets"))
}

/// Fails: there are no sealed files.
pub fn send_sealed_file(_: &UnixDatagram, _: &[u8]) -> io::Result<()> {
    Err(only_on_linux("sealed files"))
}

/// The name of this machine; empty if it is not known.
pub fn hostname() -> String {
    let output = Command::new("uname").arg("-n").output();
    output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned()).unwrap_or_default()
}

fn only_on_linux(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, format!("{what} are supported only on Linux"))
}
