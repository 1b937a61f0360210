//! The calls that only Linux offers.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IoSliceMut, PipeReader, PipeWriter, Write as _};
use std::mem::MaybeUninit;
use std::ops::Range;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;

use rustix::fs::{self, FallocateFlags, MemfdFlags, OFlags, SealFlags, SeekFrom, inotify};
use rustix::io::{Errno, ReadWriteFlags, ioctl_fionread, preadv2};
use rustix::mm::{MlockAllFlags, mlockall, munlockall};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use rustix::pipe::{self, SpliceFlags};
use rustix::thread::{CapabilitySet, capabilities};

use crate::Advice;

/// The error with which Linux file systems report corrupt metadata.
pub(crate) const CORRUPT_FILE_SYSTEM: Option<Errno> = Some(Errno::UCLEAN);

/// The `statfs` magic numbers of ext4, XFS and Btrfs.
const LOCAL_FILE_SYSTEMS: [u32; 3] = [0xef53, 0x5846_5342, 0x9123_683e];

/// The `statfs` magic numbers of NFS, CIFS, SMB2, Ceph and tmpfs, which use no disk of this machine.
const DISKLESS_FILE_SYSTEMS: [u32; 5] = [0x6969, 0xff53_4d42, 0xfe53_4d42, 0x00c3_6400, 0x0102_1994];

pub(crate) fn allocate(file: &File, size: u64) -> io::Result<()> {
    // On some file systems a signal interrupts the call. Under a profiler signals never stop, so retries are
    // limited.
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

/// Whether a part of a file is a hole, or each of 16 samples of it is in the page cache. Changes the file's
/// position.
pub fn is_cached(file: &File, part: Range<u64>) -> bool {
    let data = fs::seek(file, SeekFrom::Data(part.start));
    // `ENXIO` means that there is no data after the offset.
    let is_hole = data.map_or_else(|error| error == Errno::NXIO, |data| data >= part.end);
    let has = |at| preadv2(file, &mut [IoSliceMut::new(&mut [0])], at, ReadWriteFlags::NOWAIT).is_ok();
    is_hole || (0..16).all(|sample| has(part.start + (part.end - part.start) / 16 * sample))
}

/// Reads as much as is in the page cache. Fails with [`io::ErrorKind::Unsupported`] if the kernel or the file
/// system cannot read without waiting for the disk.
pub(crate) fn read_cached(file: &File, offset: u64, out: &mut [u8]) -> io::Result<usize> {
    match preadv2(file, &mut [IoSliceMut::new(out)], offset, ReadWriteFlags::NOWAIT) {
        // A sandbox may forbid a call that it does not know.
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL | Errno::PERM) => {
            Err(io::ErrorKind::Unsupported.into())
        }
        read => Ok(read?),
    }
}

/// Keeps reads from changing the access time, if this process owns the file.
pub(crate) fn keep_access_time(file: &File) {
    let _ = fs::fcntl_getfl(file).and_then(|flags| fs::fcntl_setfl(file, flags | OFlags::NOATIME));
}

fn file_system(file: &File) -> u32 {
    fs::fstatfs(file).map_or(0, |found| found.f_type as u32)
}

/// The names of the block devices that store a file: its own device and all that this is built on, with each
/// partition replaced by its disk. Empty if they are not known.
pub fn devices_of(file: &File) -> Vec<OsString> {
    let kind = file_system(file);
    if DISKLESS_FILE_SYSTEMS.contains(&kind) {
        // Such a file system has no device, so its magic number serves as the name.
        return vec![kind.to_string().into()];
    }
    let device = file.metadata().map_or(0, |found| found.dev());
    devices_below(format!("/sys/dev/block/{}:{}", fs::major(device), fs::minor(device)).as_ref())
}

/// The name of the block device at this path in `/sys`, and the names of all devices that it is built on.
pub(crate) fn devices_below(device: &Path) -> Vec<OsString> {
    let Ok(mut device) = device.canonicalize() else { return Vec::new() };
    if device.join("partition").exists() {
        device.pop();
    }
    let parts = device.join("slaves").read_dir().into_iter().flatten().flatten();
    parts.flat_map(|part| devices_below(&part.path())).chain(device.file_name().map(Into::into)).collect()
}

/// Removes the file at `path`. If no process has the file open through that path, also returns a handle for
/// writing, so that the caller can safely truncate or reuse it. `scratch` is an empty directory in the same
/// file system, which is removed too. After an error, the file is at `path`, in `scratch` or removed.
///
/// To detect readers, the file is moved into a new directory, which is then deleted. inotify reports that
/// deletion only once no file in the directory is open. Each call first verifies this behavior with a handle
/// of its own: the event must be absent while that handle is open, and arrive when it is closed.
/// (`F_SETLEASE` would need unsafe code.)
pub fn remove_and_take(path: &Path, scratch: &Path) -> io::Result<Option<File>> {
    let reader = File::open(path)?;
    // Readers on other machines cannot be seen.
    if !LOCAL_FILE_SYSTEMS.contains(&file_system(&reader)) {
        return Err(io::ErrorKind::Unsupported.into());
    }
    let watched = scratch.join("watched");
    let link = scratch.join("link");
    std::fs::create_dir(&watched)?;
    let events = inotify::init(inotify::CreateFlags::CLOEXEC)?;
    inotify::add_watch(&events, &watched, inotify::WatchFlags::DELETE_SELF)?;
    // The returned handle is opened through a link outside the watched directory, so that it does not count
    // as a reader.
    std::fs::hard_link(path, &link)?;
    let file = File::options().write(true).custom_flags(OFlags::NOFOLLOW.bits().cast_signed()).open(&link)?;
    std::fs::rename(path, watched.join("file"))?;
    std::fs::remove_dir_all(scratch)?;
    // `ioctl_fionread` returns the bytes of pending inotify events. No event may be pending while `reader` is
    // open: that proves that readers delay the event. An event after `reader` is closed proves that it was
    // the last reader.
    let sees_readers = ioctl_fionread(&events)? == 0;
    drop(reader);
    Ok((sees_readers && ioctl_fionread(&events)? > 0).then_some(file))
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

/// Delays the acknowledgments of a TCP socket for a while. This is only an optimization, so errors are
/// ignored.
pub fn delay_acknowledgments(socket: BorrowedFd<'_>) {
    let _ = socket2::SockRef::from(&socket).set_tcp_quickack(false);
}

/// Creates a pipe for [`splice`] with a capacity of `bytes`. If the system refuses that capacity, the pipe
/// keeps the default one.
pub fn large_pipe(bytes: usize) -> io::Result<(PipeReader, PipeWriter)> {
    let (reader, writer) = io::pipe()?;
    let _ = pipe::fcntl_setpipe_size(&writer, bytes);
    Ok((reader, writer))
}

/// Moves up to `most` bytes between a socket and a pipe, without copying them or waiting.
pub fn splice(from: BorrowedFd<'_>, to: BorrowedFd<'_>, most: usize) -> io::Result<usize> {
    Ok(pipe::splice(from, None, to, None, most, SpliceFlags::NONBLOCK)?)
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
