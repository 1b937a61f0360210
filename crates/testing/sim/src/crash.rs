//! Makes the disks that a crash can leave from a record of calls.
//!
//! A [`CrashPoint`] moves through a record and separates durable data from unsynced changes: single sectors, sizes and
//! names. Each of these may survive a crash or not, independently of the others, and a sector that was written twice may be
//! in any of its states. Most file systems are less cruel, but POSIX allows all of this.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::Random;
use crate::disk::{Disk, Inode, Op, PAGE, Page, Pages, SECTOR};

/// The contents of a disk.
#[derive(Clone, Debug, Default)]
pub struct Image {
    pub(crate) names: BTreeMap<PathBuf, Inode>,
    pub(crate) files: BTreeMap<Inode, Pages>,
}

/// The smallest change that survives a crash or is lost.
#[derive(Clone, Debug)]
enum Change {
    Sector { inode: Inode, sector: u64, page: Arc<Page> },
    Len { inode: Inode, len: u64 },
    Create { path: PathBuf, inode: Inode },
    Rename { from: PathBuf, to: PathBuf, inode: Inode },
    Remove { path: PathBuf },
}

impl Change {
    fn is_of(&self, file: Inode) -> bool {
        matches!(self, Change::Sector { inode, .. } | Change::Len { inode, .. } if *inode == file)
    }

    fn is_in(&self, dir: &Path) -> bool {
        match self {
            Change::Create { path, .. } | Change::Remove { path } | Change::Rename { to: path, .. } => {
                path.parent() == Some(dir)
            }
            Change::Sector { .. } | Change::Len { .. } => false,
        }
    }

    /// True if an earlier change was one of the same sector or size.
    fn supersedes(&self, earlier: &Change) -> bool {
        match (self, earlier) {
            (Change::Sector { inode, sector, .. }, Change::Sector { inode: other, sector: at, .. }) => {
                (inode, sector) == (other, at)
            }
            (Change::Len { inode, .. }, Change::Len { inode: other, .. }) => inode == other,
            _ => false,
        }
    }

    fn apply(&self, image: &mut Image) {
        match self {
            Change::Sector { inode, sector, page } => {
                if let Some(file) = image.files.get_mut(inode) {
                    file.set_sector(*sector, page);
                }
            }
            Change::Len { inode, len } => {
                if let Some(file) = image.files.get_mut(inode) {
                    file.set_len(*len);
                }
            }
            Change::Create { path, inode } => drop(image.names.insert(path.clone(), *inode)),
            Change::Rename { from, to, inode } => {
                if image.names.get(from) == Some(inode) {
                    image.names.remove(from);
                }
                image.names.insert(to.clone(), *inode);
            }
            Change::Remove { path } => drop(image.names.remove(path)),
        }
    }
}

/// A point of a record at which the power may fail.
#[derive(Clone, Debug)]
pub struct CrashPoint {
    record: Arc<Vec<Op>>,
    at: usize,
    durable: Image,
    pending: Vec<Pending>,
    acknowledged: u64,
}

#[derive(Clone, Debug)]
struct Pending {
    change: Change,
    /// A sync of this change failed. The page cache takes it for clean, so no later sync writes it.
    sync_failed: bool,
}

impl CrashPoint {
    /// The point before the first call that `disk` has recorded since it was made from `start`.
    pub fn new(start: &Image, disk: &Disk) -> CrashPoint {
        let record = Arc::new(disk.record());
        CrashPoint { record, at: 0, durable: start.clone(), pending: Vec::new(), acknowledged: 0 }
    }

    /// The last index that was acknowledged before this point, 0 if none.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    /// The number of calls before this point; [`Disk::position`] is the number of all.
    pub fn position(&self) -> usize {
        self.at
    }

    /// The number of unsynced changes.
    pub fn pending(&self) -> usize {
        self.pending.len()
    }

    /// Moves past the next call. False at the end of the record.
    pub fn advance(&mut self) -> bool {
        let record = self.record.clone();
        let Some(op) = record.get(self.at) else { return false };
        self.at += 1;
        match op {
            Op::Write { inode, first, last, page, pages } => {
                // A write needs the size of its file. If the sync of that size failed, the size becomes pending again.
                let size = |pending: &&Pending| match &pending.change {
                    Change::Len { inode: other, .. } => pending.sync_failed && other == inode,
                    _ => false,
                };
                if let Some(change) = self.pending.iter().filter(size).map(|p| p.change.clone()).next_back() {
                    self.push(change);
                }
                for sector in *first..*last {
                    let number = sector * SECTOR as u64 / PAGE as u64 - page;
                    let page = pages[number as usize].clone();
                    self.push(Change::Sector { inode: *inode, sector, page });
                }
            }
            Op::Len { inode, len } => self.push(Change::Len { inode: *inode, len: *len }),
            Op::Sync { inode } => self.sync(|change| change.is_of(*inode)),
            Op::FailedSync { inode } => {
                let of_file = self.pending.iter_mut().filter(|pending| pending.change.is_of(*inode));
                of_file.for_each(|pending| pending.sync_failed = true);
            }
            Op::Create { path, inode } => {
                // The inode exists at once. Its name is an unsynced change.
                self.durable.files.entry(*inode).or_default();
                self.push(Change::Create { path: path.clone(), inode: *inode });
            }
            Op::Rename { from, to, inode } => {
                self.push(Change::Rename { from: from.clone(), to: to.clone(), inode: *inode });
            }
            Op::Remove { path } => self.push(Change::Remove { path: path.clone() }),
            Op::SyncDir { dir } => self.sync(|change| change.is_in(dir)),
            Op::Acknowledged { index } => self.acknowledged = self.acknowledged.max(*index),
        }
        true
    }

    fn push(&mut self, change: Change) {
        self.pending.push(Pending { change, sync_failed: false });
    }

    fn sync(&mut self, covers: impl Fn(&Change) -> bool) {
        let mut left = Vec::new();
        for pending in std::mem::take(&mut self.pending) {
            if pending.sync_failed || !covers(&pending.change) {
                left.push(pending);
                continue;
            }
            // Earlier changes of the same place can no longer reach the disk, even if their own sync failed.
            left.retain(|earlier| !pending.change.supersedes(&earlier.change));
            pending.change.apply(&mut self.durable);
        }
        self.pending = left;
    }

    /// The disk after a crash that only the changes with these numbers survive.
    pub fn image(&self, keep: impl Fn(usize) -> bool) -> Image {
        let mut image = self.durable.clone();
        for (number, pending) in self.pending.iter().enumerate() {
            if keep(number) {
                pending.change.apply(&mut image);
            }
        }
        image
    }

    /// At most `limit` disks that a crash here can leave: with no unsynced change, all, a prefix, a suffix, all but one, only
    /// one, and random subsets.
    pub fn images(&self, limit: usize, random: &mut Random) -> Vec<Image> {
        let n = self.pending.len();
        let mut images = vec![self.image(|_| false)];
        if n > 0 {
            images.push(self.image(|_| true));
        }
        let mut kinds = (0..5).cycle();
        // Fewer than four changes have fewer subsets than the limit may ask for.
        let enough = limit.min(if n < 4 { 1 << n } else { limit });
        while images.len() < enough && n > 1 {
            let one = random.below(n as u64) as usize;
            images.push(match kinds.next() {
                Some(0) => self.image(|i| i != one),
                Some(1) => self.image(|i| i == one),
                Some(2) => self.image(|i| i < one),
                Some(3) => self.image(|i| i >= one),
                _ => {
                    let salt = random.next_u64();
                    self.image(|i| Random::new(salt ^ i as u64).one_in(2))
                }
            });
        }
        images
    }

    /// Every disk with exactly one unsynced change, or with all but one.
    pub fn single_images(&self) -> impl Iterator<Item = Image> + '_ {
        (0..self.pending.len()).flat_map(|one| [self.image(move |i| i != one), self.image(move |i| i == one)])
    }
}
