//! A store in a temporary file without a name. The file disappears when the process exits, so it is never
//! synced.

use crate::Target;
use crate::error::{Error, failed};
use redb::StorageBackend;
use redb::backends::FileBackend;
use std::fs::File;
use std::io;

impl Target<'_> {
    /// A target (the place to which a new store is written) in `file`, which must be empty and have no name.
    /// No later start opens the file, so its `install` step does nothing.
    ///
    /// # Errors
    /// The file cannot be used.
    pub fn unnamed(file: File) -> Result<Target<'static>, Error> {
        let medium = Box::new(Unsynced(FileBackend::new(file).map_err(failed)?));
        Ok(Target::Custom { medium, install: Box::new(|| Ok(())) })
    }
}

#[derive(Debug)]
struct Unsynced(FileBackend);

impl StorageBackend for Unsynced {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read(offset, out)
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.0.set_len(length)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write(offset, data)
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }
}
