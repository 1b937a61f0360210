//! Advises the kernel how the store's file will be read.

use crate::error::is_lost;
use crate::pace::Disk;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

/// The size of each read of [`read_ahead`]. It must be small: if a part of the requested range is cached, the
/// kernel reads all missing pages of that range at once.
const READ_BYTES: usize = 64 << 10;

/// [`read_ahead`] divides the file into parts of this size, and skips each part that is cached already.
const PART_BYTES: usize = 16 * READ_BYTES;

/// Turns read-ahead off for the store's file until this is dropped. Reading only the rows skips the values
/// between them, so read-ahead would read megabytes for nothing.
pub struct RandomReads(Option<File>);

impl RandomReads {
    /// `file` must be a duplicate of the handle through which the store reads, because advice does not apply
    /// to a handle that was opened separately. With `None`, nothing is advised.
    pub(crate) fn begin(file: Option<File>) -> RandomReads {
        file.iter().for_each(|file| advise(file, true));
        RandomReads(file)
    }
}

impl Drop for RandomReads {
    fn drop(&mut self) {
        self.0.iter().for_each(|file| advise(file, false));
    }
}

/// Turns the kernel's read-ahead off for a handle if reads are `scattered`, and on otherwise. Ignores errors,
/// since advice is optional.
fn advise(file: &File, scattered: bool) {
    platform::advise(file, if scattered { platform::Advice::Random } else { platform::Advice::Normal });
}

/// Reads a file sequentially into the page cache, before its pages are read in another order.
pub(crate) fn read_ahead(file: File) -> io::Result<()> {
    // The kernel's own read-ahead is turned off, because it would cache many pages as one unit (a folio). A
    // later change of one page would then count as a write of the whole unit.
    advise(&file, true);
    let mut buffer = vec![0; READ_BYTES];
    let disk = Disk::of(&file);
    let length = file.metadata()?.len();
    let parts = (0..length).step_by(PART_BYTES).map(|start| start..length.min(start + PART_BYTES as u64));
    let missing = parts.filter(|part| !platform::is_cached(&file, part.clone()));
    for offset in missing.flat_map(|part| part.step_by(READ_BYTES)) {
        // `Disk::read` counts the read as background work, and may rest afterwards.
        match disk.read(READ_BYTES, || file.read_at(&mut buffer, offset)) {
            Ok(0) => return Ok(()),
            Ok(_) => {}
            // A sector that cannot be read is no error here, because it may be unused. If it holds data, the
            // read that needs those data reports the damage.
            Err(error) if is_lost(&error) => return Ok(()),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
