//! Writes zeros ahead of the end of the log, so that a sync need not wait for the file system's journal.
//!
//! A file system marks reserved space as unwritten. The sync of the first data there also has to commit the
//! change of that mark to the journal. Where zeros were written before, a sync writes only the data. Readers
//! see no difference.
//!
//! Zeroed space is written twice, and for a large batch the journal is only a small part of the cost. So
//! zeros are written only while most of the recent bytes have come in small batches. Counting bytes instead
//! of batches matters under Kubernetes, where small lease updates alternate with large pod objects, which
//! would use up the zeros.

use std::io;

use crate::disk::DiskFile;
use crate::segment::SECTOR;

/// The bytes by which one [`ZerosAhead::write`] extends the zeros. The next sync of the log also makes them
/// durable.
const STEP: u64 = 256 << 10;

/// Maximum length of a small batch, in bytes.
const SMALL_BATCH: u64 = 8 << 10;

/// The bound of [`ZerosAhead::balance`], in bytes. So this many bytes in only small or only large batches
/// outweigh all earlier batches.
const RECENT: i64 = 32 << 10;

/// Bytes of zeros written per system call. Linux caches what one call writes in one *folio*, a group of pages
/// in the page cache. Each later write and sync walks over the whole folio that it touches, so small folios
/// are cheaper.
const PAGE: u64 = 4096;
const ZEROS: [u8; PAGE as usize] = [0; PAGE as usize];

/// The zeros ahead of the end of one segment.
#[derive(Debug, Default)]
pub(crate) struct ZerosAhead {
    /// The offset at which the written zeros end.
    end: u64,
    /// The bytes of recent small batches minus those of recent large ones, at most [`RECENT`] either way.
    balance: i64,
}

impl ZerosAhead {
    /// Records that a batch of `length` bytes was written.
    pub(crate) fn record_batch(&mut self, length: u64) {
        let weight = if length <= SMALL_BATCH { length as i64 } else { -(length as i64) };
        self.balance = (self.balance + weight).clamp(-RECENT, RECENT);
    }

    /// Writes the next zeros behind `log_end` if less than a small batch of them is left, and small batches
    /// prevail. The file does not grow.
    ///
    /// # Errors
    /// The file's errors. The range that failed is not retried.
    pub(crate) fn write(&mut self, file: &dyn DiskFile, log_end: u64) -> io::Result<()> {
        if self.balance < 0 || self.end >= log_end + SMALL_BATCH {
            return Ok(());
        }
        // The sector that the log ends in is durable and must not be overwritten.
        let mut at = self.end.max(log_end.next_multiple_of(SECTOR));
        self.end = at + STEP;
        let end = self.end.min(file.size()?);
        while at < end {
            let next = ((at / PAGE + 1) * PAGE).min(end);
            file.write_at(&ZEROS[..(next - at) as usize], at)?;
            at = next;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::path::Path;

    use super::*;
    use crate::disk::Disk as _;
    use crate::memory::MemoryDisk;

    /// A file of ones, a little longer than three steps.
    fn file() -> Box<dyn DiskFile> {
        let file = MemoryDisk::default().create(Path::new("/segment")).unwrap();
        file.write_at(&vec![1; 3 * STEP as usize + 100], 0).unwrap();
        file
    }

    /// Begin and end of the first run of zeros.
    fn zeros(file: &dyn DiskFile) -> (u64, u64) {
        let mut bytes = vec![0; file.size().unwrap() as usize];
        file.read_at(&mut bytes, 0).unwrap();
        let begin = bytes.iter().position(|&byte| byte == 0).unwrap_or(bytes.len());
        let length = bytes[begin..].iter().take_while(|&&byte| byte == 0).count();
        (begin as u64, (begin + length) as u64)
    }

    #[test]
    fn zeros_stay_ahead_of_small_batches_and_within_the_file() {
        let file = file();
        let mut ahead = ZerosAhead::default();
        ahead.write(&*file, 700).unwrap();
        assert_eq!(zeros(&*file), (1024, 1024 + STEP), "the sector that the log ends in is left alone");
        ahead.write(&*file, 1024 + STEP - SMALL_BATCH).unwrap();
        assert_eq!(zeros(&*file), (1024, 1024 + STEP), "there is room for the next batch");
        for log_end in [1025 + STEP - SMALL_BATCH, 1024 + 2 * STEP, 1024 + 3 * STEP] {
            ahead.write(&*file, log_end).unwrap();
        }
        assert_eq!(zeros(&*file), (1024, 3 * STEP + 100), "up to the end of the file, which does not grow");
    }

    #[test]
    fn large_batches_are_written_once() {
        let file = file();
        let mut ahead = ZerosAhead::default();
        // Pods, with ten small batches between two of them.
        for batch in (0..100).flat_map(|_| [10_000].into_iter().chain([500; 10])) {
            ahead.record_batch(batch);
            ahead.write(&*file, 512).unwrap();
        }
        let size = file.size().unwrap();
        assert_eq!(zeros(&*file), (size, size));
        (0..4).for_each(|_| ahead.record_batch(SMALL_BATCH));
        ahead.write(&*file, 40 << 10).unwrap();
        assert_eq!(zeros(&*file), (40 << 10, (40 << 10) + STEP));
    }
}
