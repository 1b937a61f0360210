//! Estimates the disk space that a copy of a store needs. Estimates are only used for warnings and schedules.
//! A copy is refused only if even the lower bound does not fit.

use crate::error::{Error, io_failed};
use crate::scrub::read_entry;
use crate::tables::{LIVE_BYTES, OWN, SAVED_BYTES};
use crate::{StoreFile, open};
use platform::SpaceGuard;
use redb::TableHandle as _;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// The disk space for a store with this many live bytes, allowing for pages that are not full and for the
/// writes that arrive meanwhile.
pub fn with_slack(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 4)
}

impl StoreFile<'_> {
    /// The size of the live data.
    pub fn footprint(&self) -> Footprint {
        Footprint { live: self.0.size_in_use(), saved: self.saved_bytes() }
    }

    /// Checks that the disk has room for a received snapshot with `live` [live
    /// bytes](crate::Export::live_bytes).
    ///
    /// # Errors
    /// [`Error::Storage`] if it certainly cannot fit beside this store.
    pub fn check_room(&self, live: u64) -> Result<(), Error> {
        self.check_room_with(SpaceGuard::new, live)
    }

    /// Like [`StoreFile::check_room`], but `guard` creates the checker of free space for the store's
    /// directory.
    pub(crate) fn check_room_with(
        &self,
        guard: impl FnOnce(File) -> SpaceGuard,
        live: u64,
    ) -> Result<(), Error> {
        // With compression there is no lower bound of the needed space, so the check is skipped.
        let Some(path) = self.0.shared.path.as_ref().filter(|_| !self.0.shared.options.compresses) else {
            return Ok(());
        };
        let room = path
            .parent()
            .and_then(|dir| File::open(dir).ok())
            .map_or(Ok(()), |dir| guard(dir).check_room(live));
        room.map_err(|error| io_failed("cannot write a new database file next to", path, &error))
    }
}

/// The size of the live data of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Footprint {
    /// The live bytes, counted without compression.
    pub live: u64,
    /// The bytes that compression saves.
    pub saved: u64,
}

impl Footprint {
    /// Reads the footprint from a store's file. The file may be in use, and its other pages may be damaged.
    /// `None` if reading fails, or if the file is not a store.
    pub fn read(path: &Path) -> Option<Footprint> {
        let file = path.is_file().then(|| File::open(path))?.ok()?;
        let read = |name: &str| {
            // `OWN` is the table of the store's metadata.
            read_entry(&|bytes, at| file.read_exact_at(bytes, at), OWN.name(), name.as_bytes()).ok()
        };
        let count = |name| open::number(name, read(name)?.as_deref()).ok();
        Some(Footprint { live: count(LIVE_BYTES)?, saved: count(SAVED_BYTES)? })
    }

    /// The live bytes that a copy is expected to store.
    pub fn copy_bytes(self, compresses: bool) -> u64 {
        if compresses { self.live.saturating_sub(self.saved) } else { self.live }
    }

    /// The warning before a copy that decompresses the data.
    pub fn warning(self, compresses: bool) -> Option<String> {
        let [from, to] = [true, false].map(|compresses| self.copy_bytes(compresses) as f64 / 1e6);
        (self.saved > 0 && !compresses).then(|| {
            format!(
                "the data will be decompressed from {from:.1} MB to {to:.1} MB; to keep it compressed, use \
                 --compression zstd"
            )
        })
    }
}
