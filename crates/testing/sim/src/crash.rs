//! What is durable on the simulated disk, and the images that a crash can leave.
//!
//! A `Medium` follows the calls to a disk, and separates durable data from unsynced changes: single sectors,
//! sizes and names. Each of these may survive a crash or not, independently of the others. Most file systems
//! are less cruel, but POSIX allows all of this.
//!
//! A [`CrashPoint`] moves through a record of calls, and makes many images at each. In these, a sector that
//! was written twice may be in any of its states. A machine of a cluster gets one image from
//! `Medium::lose_power`, and goes on with it.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::Random;
use crate::disk::Disk;
use crate::image::{Image, Inode, PAGE, Page, SECTOR};

/// The effect of one call.
#[derive(Clone, Debug)]
pub(crate) enum Op {
    /// These sectors of a file are now as in `pages`, which begin with the page of the first sector.
    Write { inode: Inode, sectors: Range<u64>, pages: Vec<Arc<Page>> },
    /// A change of a size or a name.
    Change(Change),
    /// The changes of a file are durable.
    Sync { inode: Inode },
    /// Data that was not durable before this may never be, even if later syncs succeed.
    FailedSync { inode: Inode },
    /// The names in a directory are durable.
    SyncDir { dir: PathBuf },
    /// The name of one new file is durable.
    SyncName { path: PathBuf },
    /// The entry at this index was acknowledged to a client.
    Acknowledged { index: u64 },
}

/// The smallest change that survives a crash or is lost.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    Sector { inode: Inode, sector: u64, page: Arc<Page> },
    Len { inode: Inode, len: u64 },
    Create { path: PathBuf, inode: Inode },
    Rename { from: PathBuf, to: PathBuf, inode: Inode },
    Remove { path: PathBuf },
    Exchange { path: PathBuf, inode: Inode, other: (PathBuf, Inode) },
}

impl Change {
    /// The file whose contents it changes; none for a change of a name.
    fn file(&self) -> Option<Inode> {
        match self {
            Change::Sector { inode, .. } | Change::Len { inode, .. } => Some(*inode),
            Change::Create { .. }
            | Change::Rename { .. }
            | Change::Remove { .. }
            | Change::Exchange { .. } => None,
        }
    }

    fn is_in(&self, dir: &Path) -> bool {
        match self {
            Change::Create { path, .. }
            | Change::Remove { path }
            | Change::Rename { to: path, .. }
            | Change::Exchange { path, .. } => path.parent() == Some(dir),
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

    pub(crate) fn apply(&self, image: &mut Image) {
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
            Change::Exchange { path, inode, other } => {
                image.names.extend([(path.clone(), *inode), other.clone()])
            }
        }
    }
}

/// The durable contents of a disk, and the changes that no sync has covered.
#[derive(Clone, Debug, Default)]
pub(crate) struct Medium {
    pub(crate) durable: Image,
    pending: Vec<Pending>,
}

#[derive(Clone, Debug)]
struct Pending {
    change: Change,
    /// A sync of this change failed. The page cache takes it for clean, so no later sync writes it.
    sync_failed: bool,
}

impl Medium {
    pub(crate) fn new(durable: Image) -> Medium {
        Medium { durable, pending: Vec::new() }
    }

    pub(crate) fn apply(&mut self, op: &Op) {
        match op {
            Op::Write { inode, sectors, pages } => {
                // A write needs the size of its file. If the sync of that size failed, the size becomes
                // pending again.
                let is_failed_size = |pending: &&Pending| {
                    pending.sync_failed
                        && matches!(pending.change, Change::Len { inode: of, .. } if of == *inode)
                };
                if let Some(size) = self.pending.iter().rfind(is_failed_size) {
                    self.push(size.change.clone());
                }
                for sector in sectors.clone() {
                    let number = sector * SECTOR / PAGE - sectors.start * SECTOR / PAGE;
                    self.push(Change::Sector { inode: *inode, sector, page: pages[number as usize].clone() });
                }
            }
            Op::Change(change) => {
                if let Change::Create { inode, .. } = change {
                    // The inode exists at once. Only its name is unsynced.
                    self.durable.files.entry(*inode).or_default();
                }
                self.push(change.clone());
            }
            Op::Sync { inode } => self.sync(|change| change.file() == Some(*inode)),
            Op::FailedSync { inode } => {
                let of_file = self.pending.iter_mut().filter(|pending| pending.change.file() == Some(*inode));
                of_file.for_each(|pending| pending.sync_failed = true);
            }
            Op::SyncDir { dir } => self.sync(|change| change.is_in(dir)),
            Op::SyncName { path } => {
                self.sync(|change| matches!(change, Change::Create { path: new, .. } if new == path));
            }
            Op::Acknowledged { .. } => {}
        }
    }

    fn push(&mut self, change: Change) {
        self.pending.push(Pending { change, sync_failed: false });
    }

    fn sync(&mut self, covers: impl Fn(&Change) -> bool) {
        let mut any_failed = false;
        for pending in std::mem::take(&mut self.pending) {
            if pending.sync_failed || !covers(&pending.change) {
                any_failed |= pending.sync_failed;
                self.pending.push(pending);
                continue;
            }
            if any_failed {
                // Earlier changes of the same place can no longer reach the disk.
                self.pending.retain(|earlier| !pending.change.supersedes(&earlier.change));
            }
            pending.change.apply(&mut self.durable);
        }
    }

    /// Drops the files that `cache` does not have.
    pub(crate) fn retain_files(&mut self, cache: &Image) {
        self.durable.files.retain(|inode, _| cache.files.contains_key(inode));
        self.pending
            .retain(|pending| pending.change.file().is_none_or(|inode| cache.files.contains_key(&inode)));
    }

    /// Reverts none, all or a random part of the unsynced names, sizes and sectors of `cache`. The result is
    /// durable.
    pub(crate) fn lose_power(&mut self, cache: &mut Image, random: &mut Random) {
        let kind = random.below(4);
        let permille = (kind > 1).then(|| random.below(1000));
        let mut survives = || permille.map_or(kind == 1, |permille| random.below(1000) < permille);
        for Pending { change, .. } in &self.pending {
            if change.file().is_none() && survives() {
                change.apply(&mut self.durable);
            }
        }
        cache.names = self.durable.names.clone();
        for (inode, file) in &mut cache.files {
            let durable = &self.durable.files[inode];
            if !survives() {
                file.set_len(durable.len);
            }
            for offset in self.unsynced_sectors(*inode).into_iter().map(|sector| sector * SECTOR) {
                if !survives() && offset < file.len {
                    let mut old = vec![0; SECTOR.min(file.len - offset) as usize];
                    durable.read(offset, &mut old);
                    file.write(offset, &old);
                }
            }
        }
        *self = Medium::new(cache.clone());
    }

    /// The sectors of a file that were written or cut off since its last sync.
    fn unsynced_sectors(&self, inode: Inode) -> BTreeSet<u64> {
        let mut sectors = BTreeSet::new();
        let mut before = self.durable.files[&inode].len;
        for pending in self.pending.iter().filter(|pending| pending.change.file() == Some(inode)) {
            match pending.change {
                Change::Sector { sector, .. } => _ = sectors.insert(sector),
                Change::Len { len, .. } => {
                    if len < before {
                        sectors.extend(len / SECTOR..before.div_ceil(SECTOR));
                    }
                    before = len;
                }
                _ => {}
            }
        }
        sectors
    }
}

/// A point of a record at which the power may fail.
#[derive(Clone, Debug)]
pub struct CrashPoint {
    record: Vec<Op>,
    at: usize,
    medium: Medium,
    acknowledged: u64,
}

impl CrashPoint {
    /// The point before the first call that `disk` has recorded.
    pub fn new(disk: &Disk) -> CrashPoint {
        let state = disk.state();
        let record = state.record.clone().unwrap_or_default();
        CrashPoint { record, at: 0, medium: state.medium.clone(), acknowledged: 0 }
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
        self.medium.pending.len()
    }

    /// Moves past the next call. False at the end of the record.
    pub fn advance(&mut self) -> bool {
        let Some(op) = self.record.get(self.at) else { return false };
        self.at += 1;
        self.medium.apply(op);
        if let Op::Acknowledged { index } = op {
            self.acknowledged = self.acknowledged.max(*index);
        }
        true
    }

    /// The disk after a crash that only the changes with these numbers survive.
    pub fn image(&self, keep: impl Fn(usize) -> bool) -> Image {
        let mut image = self.medium.durable.clone();
        for (number, pending) in self.medium.pending.iter().enumerate() {
            if keep(number) {
                pending.change.apply(&mut image);
            }
        }
        image
    }

    /// At most `limit` disks that a crash here can leave: with no unsynced change, all, a prefix, a suffix,
    /// all but one, only one, and random subsets.
    pub fn images(&self, limit: usize, random: &mut Random) -> Vec<Image> {
        let n = self.pending();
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
        (0..self.pending()).flat_map(|one| [self.image(move |i| i != one), self.image(move |i| i == one)])
    }
}
