//! A disk in memory for tests. Every write is durable at once, and tests can read and replace the contents.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use crate::disk::{Disk, DiskFile, Guard};

type Contents = Arc<Mutex<Vec<u8>>>;

#[derive(Default)]
pub(crate) struct MemoryDisk {
    files: Mutex<BTreeMap<PathBuf, Contents>>,
    locked: Arc<AtomicBool>,
    /// Whether reserving space fails, as on a nearly full disk.
    scarce: Arc<AtomicBool>,
    /// The `errno` with which reads fail, or 0 if they succeed.
    read_error: Arc<AtomicI32>,
    /// The `errno` with which writes fail, or 0 if they succeed.
    write_error: Arc<AtomicI32>,
    /// The bytes that were read from all files.
    pub(crate) bytes_read: Arc<AtomicUsize>,
    /// The error that opening and creating files returns.
    open_error: Mutex<Option<i32>>,
}

impl MemoryDisk {
    /// Makes opening and creating files fail with `errno` from now on. `None` lets them succeed again.
    #[cfg(test)]
    pub(crate) fn refuse_files(&self, errno: Option<i32>) {
        *self.open_error.lock().expect("no user of the disk panics while it holds it") = errno;
    }

    fn file(&self, contents: Contents) -> Box<dyn DiskFile> {
        Box::new(MemoryFile {
            contents,
            scarce: self.scarce.clone(),
            read_error: self.read_error.clone(),
            write_error: self.write_error.clone(),
            bytes_read: self.bytes_read.clone(),
        })
    }

    /// Fails with `open_error`, if that is set.
    fn check_files(&self) -> io::Result<()> {
        match *self.open_error.lock().expect("no user of the disk panics while it holds it") {
            Some(errno) => Err(io::Error::from_raw_os_error(errno)),
            None => Ok(()),
        }
    }

    /// Makes reads fail with `errno` from now on.
    #[cfg(test)]
    pub(crate) fn fail_reads(&self, errno: i32) {
        self.read_error.store(errno, Ordering::SeqCst);
    }

    /// Makes writes fail with `errno` from now on.
    #[cfg(test)]
    pub(crate) fn fail_writes(&self, errno: i32) {
        self.write_error.store(errno, Ordering::SeqCst);
    }

    /// Makes reserving space fail from now on; writes still succeed.
    #[cfg(test)]
    pub(crate) fn make_scarce(&self) {
        self.scarce.store(true, Ordering::SeqCst);
    }

    /// All file names and contents.
    #[cfg(test)]
    pub(crate) fn image(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let files = self.files.lock().expect("no user of the disk panics while it holds it");
        files
            .iter()
            .map(|(path, data)| {
                (path.clone(), data.lock().expect("no user of the disk panics while it holds it").clone())
            })
            .collect()
    }

    /// A disk that holds `image`.
    pub(crate) fn from_image(image: &BTreeMap<PathBuf, Vec<u8>>) -> Arc<MemoryDisk> {
        let disk = MemoryDisk::default();
        let files = image.iter().map(|(path, data)| (path.clone(), Arc::new(Mutex::new(data.clone()))));
        *disk.files.lock().expect("no user of the disk panics while it holds it") = files.collect();
        Arc::new(disk)
    }
}

/// An open file. It shares all fields except `contents` with its [`MemoryDisk`].
struct MemoryFile {
    contents: Contents,
    scarce: Arc<AtomicBool>,
    read_error: Arc<AtomicI32>,
    write_error: Arc<AtomicI32>,
    bytes_read: Arc<AtomicUsize>,
}

/// The lock on the disk's directory.
struct Claim(Arc<AtomicBool>);

impl Guard for Claim {}

impl Drop for Claim {
    fn drop(&mut self) {
        self.0.store(false, Ordering::SeqCst);
    }
}

impl Disk for MemoryDisk {
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let files = self.files.lock().expect("no user of the disk panics while it holds it");
        let inside = files.keys().filter(|path| path.parent() == Some(dir));
        Ok(inside.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect())
    }

    fn create_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.check_files()?;
        let mut files = self.files.lock().expect("no user of the disk panics while it holds it");
        if files.contains_key(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let contents = Contents::default();
        files.insert(path.into(), contents.clone());
        Ok(self.file(contents))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.check_files()?;
        let files = self.files.lock().expect("no user of the disk panics while it holds it");
        let contents = files.get(path).ok_or(io::ErrorKind::NotFound)?;
        Ok(self.file(contents.clone()))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut files = self.files.lock().expect("no user of the disk panics while it holds it");
        let contents = files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        files.insert(to.into(), contents);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.files
            .lock()
            .expect("no user of the disk panics while it holds it")
            .remove(path)
            .map(|_| ())
            .ok_or(io::ErrorKind::NotFound.into())
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn lock(&self, _: &Path) -> io::Result<Box<dyn Guard>> {
        match self.locked.swap(true, Ordering::SeqCst) {
            true => Err(io::ErrorKind::WouldBlock.into()),
            false => Ok(Box::new(Claim(self.locked.clone()))),
        }
    }
}

impl DiskFile for MemoryFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.contents.lock().expect("no user of the disk panics while it holds it").len() as u64)
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        if let errno @ 1.. = self.read_error.load(Ordering::SeqCst) {
            return Err(io::Error::from_raw_os_error(errno));
        }
        let data = self.contents.lock().expect("no user of the disk panics while it holds it");
        let from = offset as usize;
        let bytes = data.get(from..from + buf.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        buf.copy_from_slice(bytes);
        self.bytes_read.fetch_add(buf.len(), Ordering::SeqCst);
        Ok(())
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        if let errno @ 1.. = self.write_error.load(Ordering::SeqCst) {
            return Err(io::Error::from_raw_os_error(errno));
        }
        let mut data = self.contents.lock().expect("no user of the disk panics while it holds it");
        let to = offset as usize + buf.len();
        if data.len() < to {
            data.resize(to, 0);
        }
        data[offset as usize..to].copy_from_slice(buf);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        if self.scarce.load(Ordering::SeqCst) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut data = self.contents.lock().expect("no user of the disk panics while it holds it");
        let size = data.len().max(size as usize);
        data.resize(size, 0);
        Ok(())
    }

    fn set_len(&self, size: u64) -> io::Result<()> {
        self.contents.lock().expect("no user of the disk panics while it holds it").resize(size as usize, 0);
        Ok(())
    }

    fn claim(&self) -> io::Result<()> {
        Ok(())
    }
}
