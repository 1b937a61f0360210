//! The data directory with a loss of power, a kill or an error at every step.

use std::io;
use std::path::{Path, PathBuf};

use datadir::{Data, DataDir, FileSystem as _, Kind, Outdated, Replacement};
use sim::tree::{Renames, Tree};
use sim::{CrashPoint, Disk, DiskFailure, Image, Random};
use wal::Disk as _;

/// The most images of one crash point.
const IMAGES: usize = 8;

const SEGMENTS: [&str; 2] = ["0.wal", "1.wal"];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Wal {
    Inside,
    Flag,
    Link,
}

#[derive(Clone, Debug)]
struct Case {
    why: Replacement,
    wal: Wal,
    renames: Renames,
}

/// Every replacement, with every place of the WAL, on every kind of file system.
fn cases() -> impl Iterator<Item = Case> {
    let whys =
        [Replacement::ToCairn, Replacement::ToEtcd, Replacement::Repair("t".into()), Replacement::Removal(7)];
    whys.into_iter().flat_map(|why| {
        let places = [Wal::Inside, Wal::Flag, Wal::Link].into_iter();
        let all = places
            .flat_map(|wal| [Renames::Exchange, Renames::Plain, Renames::None].map(|renames| (wal, renames)));
        all.map(move |(wal, renames)| Case { why: why.clone(), wal, renames })
    })
}

fn write(tree: &Tree, path: &Path, text: &str) -> io::Result<()> {
    tree.create_dir_all(path.parent().unwrap())?;
    let file = tree.create(path)?;
    file.write_at(text.as_bytes(), 0)?;
    file.sync_data()
}

impl Case {
    fn open(&self, disk: &Disk) -> (Tree, DataDir) {
        let mut tree = Tree::new(disk.clone(), &["/data", "/log"]);
        tree.renames = self.renames;
        let wal_dir = (self.wal == Wal::Flag).then_some(Path::new("/log"));
        (tree.clone(), DataDir::new(Path::new("/data"), wal_dir).on(tree))
    }

    fn is_conversion(&self) -> bool {
        matches!(self.why, Replacement::ToCairn | Replacement::ToEtcd)
    }

    /// The databases of the old member and of the new one.
    fn databases(&self, old: &DataDir, new: &DataDir) -> (PathBuf, PathBuf) {
        (
            if self.why == Replacement::ToCairn { old.etcd_database() } else { old.database() },
            if self.why == Replacement::ToEtcd { new.etcd_database() } else { new.database() },
        )
    }

    fn old_member(&self) -> Image {
        let disk = Disk::new(&Image::default());
        let (tree, dir) = self.open(&disk);
        dir.create().unwrap();
        if self.wal == Wal::Link {
            tree.link(Path::new("/log"), dir.wal()).unwrap();
        }
        write(&tree, &self.databases(&dir, &dir).0, "old").unwrap();
        SEGMENTS.iter().for_each(|name| write(&tree, &dir.wal().join(name), "old").unwrap());
        dir.update(|state| state.deployment.requires_signatures = true).unwrap();
        disk.image()
    }

    fn replace(&self, disk: &Disk) -> io::Result<()> {
        let (tree, dir) = self.open(disk);
        let _lock = dir.lock()?;
        let staged = dir.stage(self.why.clone())?;
        write(&tree, &self.databases(&dir, staged.dir()).1, "new")?;
        for name in SEGMENTS.iter().filter(|_| self.is_conversion()) {
            write(&tree, &staged.dir().wal().join(name), "new")?;
        }
        staged.commit()?;
        disk.acknowledge(1);
        Ok(())
    }

    /// Recovers, and checks that the disk has the old member, or the new one with all old files. Returns true
    /// for the new one.
    fn recover(&self, disk: &Disk) -> bool {
        let (tree, dir) = self.open(disk);
        dir.recover().unwrap();
        let read = |path: &Path| tree.read(path).ok().map(|bytes| String::from_utf8(bytes).unwrap());
        let wal = |dir: &Path| SEGMENTS.map(|name| read(&dir.join(name)));
        let both = |text: Option<&str>| SEGMENTS.map(|_| text.map(str::to_owned));
        let is_new = read(&self.databases(&dir, &dir).1).as_deref() == Some("new");
        let (old, old_wal) = if is_new {
            assert_eq!(wal(dir.wal()), both(self.is_conversion().then_some("new")), "{self:?}");
            let kept = dir.kept(&self.why);
            (dir.with_member(kept.member.clone()), kept.wal.unwrap_or(kept.member.join("wal")))
        } else {
            (dir.clone(), dir.wal().to_owned())
        };
        assert_eq!(read(&self.databases(&old, &dir).0).as_deref(), Some("old"), "{self:?}");
        assert_eq!(wal(&old_wal), both(Some("old")), "{self:?}");
        assert_eq!(dir.has_committed(&self.why).unwrap(), is_new, "{self:?}");
        assert_eq!(
            dir.state().unwrap().deployment.requires_signatures,
            !(is_new && self.is_conversion()),
            "{self:?}"
        );
        assert_eq!(matches!(tree.kind(dir.wal()), Ok(Kind::Link(_))), self.wal == Wal::Link, "{self:?}");
        let names = ["/data", "/log"].map(|volume| tree.list(Path::new(volume)).unwrap()).concat();
        assert!(!names.iter().any(|name| name.starts_with('.')), "{self:?} leaves {names:?}");
        is_new
    }
}

/// Calls `check` with disks that a loss of power can leave after each recorded call from `first` on, and with
/// whether the work had returned by then.
fn lose_power_anywhere(disk: &Disk, first: usize, mut check: impl FnMut(&Disk, bool)) {
    let mut point = CrashPoint::new(disk);
    let mut random = Random::new(1);
    while point.advance() {
        if point.position() >= first {
            for image in point.images(IMAGES, &mut random) {
                check(&Disk::new(&image), point.acknowledged() > 0);
            }
        }
    }
}

#[test]
fn a_replacement_is_atomic_under_power_loss() {
    for case in cases().step_by(crate::stride()) {
        let disk = Disk::new(&case.old_member());
        case.replace(&disk).unwrap();
        let mut outcomes = [0, 0];
        lose_power_anywhere(&disk, 0, |disk, has_returned| {
            let is_new = case.recover(disk);
            assert!(is_new || !has_returned, "{case:?} was not durable");
            outcomes[usize::from(is_new)] += 1;
        });
        assert!(!outcomes.contains(&0), "{case:?}: {outcomes:?}");
    }
}

#[test]
fn a_replacement_is_atomic_under_errors_kills_and_interrupted_recovery() {
    for case in cases().filter(|case| matches!(case.why, Replacement::ToCairn | Replacement::Repair(_))) {
        let old = case.old_member();
        for failure in [DiskFailure::Call, DiskFailure::KillInSync] {
            for calls in (0..).step_by(crate::stride()) {
                let disk = Disk::new(&old);
                disk.set_failure(failure(calls));
                if case.replace(&disk).is_ok() && !disk.has_failed() {
                    break;
                }
                let has_failed = disk.has_failed();
                let disk = disk.restart();
                let first = disk.position();
                let is_new = case.recover(&disk);
                if is_new && !has_failed {
                    lose_power_anywhere(&disk, first, |disk, _| _ = case.recover(disk));
                }
            }
        }
    }
}

/// A restore to `/data/d`.
#[derive(Clone, Copy, Debug)]
struct Restore {
    wal: &'static str,
    /// The directory that exists before.
    existing: &'static str,
    /// The operator has these directories, and links to `/log/backups`, under the names that a restore
    /// prefers.
    neighbours: [&'static [&'static str]; 2],
}

impl Restore {
    const ID: u64 = 0x0123_4567_89ab_cdef;
    const SEGMENT: &str = "0000000000000000-0000000000000000.wal";

    fn all() -> impl Iterator<Item = Restore> {
        let wals = ["/data/d/member/wal", "/data/d/logs/wal", "/log", "/log/new/wal"];
        let alone = |wal, existing| Restore { wal, existing, neighbours: [&[], &[]] };
        let usual = wals.into_iter().flat_map(move |wal| ["/data", "/data/d"].map(|dir| alone(wal, dir)));
        usual.chain([
            alone("/data/d/disk", "/data/d/disk"),
            Restore {
                neighbours: [&["/data/d.restoring", "/log/wal.restoring"], &["/data/d.downloading"]],
                ..alone("/log/wal", "/data")
            },
            Restore {
                neighbours: [&["/data/d/.downloading"], &["/data/d/.restoring"]],
                ..alone("/data/d/member/wal", "/data/d")
            },
        ])
    }

    fn open(self, disk: &Disk) -> (Tree, DataDir) {
        let tree = Tree::new(disk.clone(), &["/", "/data", "/log"]);
        (tree.clone(), DataDir::new(Path::new("/data/d"), Some(Path::new(self.wal))).on(tree))
    }

    fn before(self) -> Image {
        let disk = Disk::new(&Image::default());
        let (tree, dir) = self.open(&disk);
        tree.create_dir_all(Path::new(self.existing)).unwrap();
        if self.existing != "/data" {
            write(&tree, &dir.root().join("repair.json"), "").unwrap();
        }
        let [directories, links] = self.neighbours;
        for path in directories.iter().chain(links.first().map(|_| &"/log/backups")).map(Path::new) {
            tree.create_dir(path).unwrap();
            write(&tree, &path.join("own"), "the operator's").unwrap();
        }
        links.iter().for_each(|path| tree.link(Path::new("/log/backups"), Path::new(path)).unwrap());
        disk.image()
    }

    fn run(self, disk: &Disk) -> io::Result<()> {
        let (tree, dir) = self.open(disk);
        let scratch = dir.restore_scratch()?;
        write(&tree, &scratch.path().join("download"), "new")?;
        let staged = dir.stage_restore()?;
        write(&tree, &staged.dir().database(), "new")?;
        staged.dir().update(|state| state.identity.log_id = Some(Self::ID))?;
        tree.create_dir(staged.dir().wal())?;
        let segment = tree.create(&staged.dir().wal().join(Self::SEGMENT))?;
        segment.write_at(&[[0; 8], Self::ID.to_le_bytes()].concat().repeat(32), 0)?;
        segment.sync_data()?;
        staged.commit()?;
        disk.acknowledge(1);
        Ok(())
    }

    /// Recovers, and checks that the disk has the whole member, or no part that would stop another restore.
    /// Returns true for the member.
    fn recover(self, disk: &Disk) -> bool {
        let (tree, dir) = self.open(disk);
        dir.recover().unwrap();
        for path in self.neighbours.concat() {
            assert_eq!(tree.list(Path::new(path)).unwrap(), ["own"], "{self:?}");
        }
        let found = dir.contents().unwrap();
        if found.data == Data::None {
            return false;
        }
        assert!(found.is_restored && !found.is_restoring && !found.is_being_replaced, "{self:?}: {found:?}");
        assert!(found.is_named_by_restore, "{self:?}");
        assert_eq!(tree.read(&dir.database()).unwrap(), b"new", "{self:?}");
        assert_eq!(dir.state().unwrap().identity.log_id, Some(Self::ID), "{self:?}");
        assert_eq!(tree.list(dir.wal()).unwrap(), [Self::SEGMENT], "{self:?}");
        true
    }
}

#[test]
fn power_loss_during_a_restore_never_allows_an_empty_start() {
    for case in Restore::all() {
        let disk = Disk::new(&case.before());
        case.run(&disk).unwrap();
        let mut outcomes = [0, 0];
        let mut point = CrashPoint::new(&disk);
        let mut random = Random::new(1);
        let mut is_recorded = false;
        while point.advance() {
            let mut is_always_recorded = true;
            for image in point.images(IMAGES, &mut random) {
                let disk = Disk::new(&image);
                let is_restored = case.recover(&disk);
                assert!(is_restored || point.acknowledged() == 0, "{case:?} was not durable");
                outcomes[usize::from(is_restored)] += 1;
                if !is_restored {
                    is_always_recorded &= case.open(&disk).1.contents().unwrap().is_restoring;
                    case.run(&disk).unwrap();
                    assert!(case.recover(&disk), "{case:?} cannot be repeated");
                }
            }
            assert!(is_always_recorded || !is_recorded, "{case:?} loses its record at {}", point.position());
            is_recorded = is_always_recorded;
        }
        assert!(is_recorded && !outcomes.contains(&0), "{case:?}: {outcomes:?}");
    }
}

#[test]
fn errors_and_kills_during_a_restore_never_allow_an_empty_start() {
    for case in Restore::all() {
        let before = case.before();
        for failure in [DiskFailure::Call, DiskFailure::KillInSync] {
            for calls in 0.. {
                let disk = Disk::new(&before);
                disk.set_failure(failure(calls));
                let result = case.run(&disk);
                if result.is_ok() && !disk.has_failed() {
                    break;
                }
                let has_failed = disk.has_failed();
                let disk = disk.restart();
                let first = disk.position();
                let is_restored = case.recover(&disk);
                assert!(is_restored || result.is_err(), "{case:?} at {calls}");
                if is_restored && !has_failed {
                    lose_power_anywhere(&disk, first, |disk, _| _ = case.recover(disk));
                }
            }
        }
    }
}

#[test]
fn a_file_write_is_atomic_under_power_loss() {
    let open =
        |disk: &Disk| DataDir::new(Path::new("/"), None).on(Tree::new(disk.clone(), &["/", "/member"]));
    // Each reason spans several sectors, and an old image has an empty file.
    let [old, new] = ["old", "new"].map(|text| Some(Outdated::OtherCluster(text.repeat(500))));
    let set = |disk: &Disk, value: &Option<Outdated>| {
        open(disk).update(|state| state.distrust.outdated.clone_from(value)).unwrap();
    };
    let values = [None, Some(Outdated::OldImage), old, new];
    for (old, new) in values.iter().flat_map(|old| values.iter().map(move |new| (old, new))) {
        let disk = Disk::new(&Image::default());
        set(&disk, old);
        let disk = Disk::new(&disk.image());
        set(&disk, new);
        disk.acknowledge(1);
        lose_power_anywhere(&disk, 0, |disk, has_returned| {
            let found = open(disk).state().unwrap().distrust.outdated;
            assert!(found == *new || found == *old && !has_returned, "{found:?}");
            set(disk, new);
        });
    }
}
