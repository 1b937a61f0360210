//! The calls that only Linux offers.

use std::fs::File;
use std::io::{self, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;

use rustix::fs::{self, FallocateFlags, MemfdFlags, OFlags, SealFlags};
use rustix::io::Errno;
use rustix::mm::{MlockAllFlags, mlockall, munlockall};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use rustix::thread::{CapabilitySet, capabilities};

use crate::Advice;

pub(crate) const CORRUPT_FILE_SYSTEM: Option<Errno> = Some(Errno::UCLEAN);

pub(crate) fn allocate(file: &File, size: u64) -> io::Result<()> {
    // On some file systems a signal interrupts the call. Under a profiler signals never stop, so retries are limited.
    const ATTEMPTS: usize = 3;
    let mut result = Ok(());
    for _ in 0..ATTEMPTS {
        result = fs::fallocate(file, FallocateFlags::empty(), 0, size);
        if result != Err(Errno::INTR) {
            break;
        }
    }
    Ok(result?)
}

/// Advises the kernel how a file will be read. Errors are ignored, since advice is optional.
pub fn advise(file: &File, advice: Advice) {
    let advice = match advice {
        Advice::Normal => fs::Advice::Normal,
        Advice::Random => fs::Advice::Random,
        Advice::DontNeed => fs::Advice::DontNeed,
    };
    let _ = fs::fadvise(file, 0, None, advice);
}

/// Opens a file for reads that bypass the page cache.
pub fn open_direct(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(OFlags::DIRECT.bits().cast_signed()).open(path)
}

/// Disables transparent huge pages for this process, if the kernel allows it.
pub fn disable_huge_pages() {
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Forbids core files, and debuggers too, if the kernel allows it.
pub fn forbid_dumps() {
    let _ = rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable);
}

/// Whether the process has `CAP_IPC_LOCK`.
pub fn may_lock_any_memory() -> bool {
    capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::IPC_LOCK))
}

/// Locks every page of this process in memory when it is first used. `EINVAL` if the kernel cannot do that.
pub fn lock_memory() -> Result<(), Errno> {
    mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT)
}

/// Reverts [`lock_memory`].
pub fn unlock_memory() -> Result<(), Errno> {
    munlockall()
}

/// Delays the acknowledgments of a TCP socket for a while. This is only an optimization, so errors are ignored.
pub fn delay_acknowledgments(socket: BorrowedFd<'_>) {
    let _ = socket2::SockRef::from(&socket).set_tcp_quickack(false);
}

/// The address of a Unix socket in the abstract namespace.
pub fn abstract_address(name: &[u8]) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(name)
}

/// Sends bytes as a sealed file in memory, which is how systemd's journal accepts a large entry.
pub fn send_sealed_file(socket: &UnixDatagram, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::from(fs::memfd_create("journal", MemfdFlags::ALLOW_SEALING | MemfdFlags::CLOEXEC)?);
    file.write_all(bytes)?;
    fs::fcntl_add_seals(&file, SealFlags::SEAL | SealFlags::SHRINK | SealFlags::GROW | SealFlags::WRITE)?;
    let files = [file.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let has_room = control.push(SendAncillaryMessage::ScmRights(&files));
    assert!(has_room, "the buffer is made for one file");
    sendmsg(socket, &[], &mut control, SendFlags::empty())?;
    Ok(())
}

/// The name of this machine; empty if it is not known.
pub fn hostname() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}
