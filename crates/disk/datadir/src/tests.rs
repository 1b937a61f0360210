//! Formats, replacements and restores on the real file system. The simulator has the crashes.
#![allow(clippy::unwrap_used)]

use std::os::unix::fs::{MetadataExt as _, chown, symlink};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::{fs, io};

use wal::{Disk, DiskFile, Guard};

use crate::{DataDir, Error, FileSystem, Kind, LargeFile, Local, ReadSeek, Replacement, Restoring};

const LOG_ID: u64 = 0x0123_4567_89ab_cdef;
const SEGMENT: &str = "0000000000000000-0000000000000000.wal";

fn write(path: PathBuf, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

fn read(path: PathBuf) -> String {
    fs::read_to_string(path).unwrap()
}

fn created() -> (tempfile::TempDir, DataDir) {
    let temporary = tempfile::tempdir().unwrap();
    let dir = DataDir::new(&temporary.path().join("data"), None).on(Local::UNSYNCED);
    dir.create().unwrap();
    (temporary, dir)
}

/// The directory `data` with this `--wal-dir`. Neither exists yet.
fn with_wal(wal: &str) -> (tempfile::TempDir, DataDir) {
    let temporary = tempfile::tempdir().unwrap();
    let dir = DataDir::new(&temporary.path().join("data"), Some(&temporary.path().join(wal)));
    (temporary, dir.on(Local::UNSYNCED))
}

fn repair() -> Replacement {
    Replacement::Repair("now".to_owned())
}

fn write_segment(dir: &DataDir, log_id: u64) {
    fs::create_dir_all(dir.wal()).unwrap();
    fs::write(dir.wal().join(SEGMENT), log_id.to_le_bytes().repeat(64)).unwrap();
}

/// A restored member that is ready for its commit.
fn stage_restore(dir: &DataDir) -> Restoring {
    let staged = dir.stage_restore().unwrap();
    write(staged.dir().database(), "new");
    staged.dir().update(|state| state.identity.log_id = Some(LOG_ID)).unwrap();
    write_segment(staged.dir(), LOG_ID);
    staged
}

#[test]
fn a_replacement_keeps_the_link_to_the_wal_and_the_markers() {
    for why in [repair(), Replacement::ToCairn] {
        let (temporary, dir) = created();
        write(temporary.path().join("fast/0.wal"), "old");
        symlink("../../fast", dir.wal()).unwrap();
        write(dir.etcd_database(), "old");
        let markers = ["secret-is-demanded", "named-by-settings"].map(|name| dir.member().join(name));
        markers.iter().for_each(|marker| write(marker.clone(), ""));
        let staged = dir.stage(why.clone()).unwrap();
        write(staged.dir().database(), "new");
        write(staged.dir().wal().join("0.wal"), "new");
        assert!(matches!(dir.recover(), Err(Error::InUse(_))), "it is still being built");
        let kept = staged.commit().unwrap();
        assert_eq!(kept, dir.kept(&why));
        assert_eq!([read(kept.member.join("snap/db")), read(kept.wal.unwrap().join("0.wal"))], ["old"; 2]);
        assert_eq!([read(dir.database()), read(temporary.path().join("fast/0.wal"))], ["new"; 2]);
        assert!(dir.wal().is_symlink());
        assert_eq!(markers.map(|marker| marker.exists()), [why != Replacement::ToCairn; 2]);
    }
}

#[test]
fn a_canceled_conversion_leaves_nothing_and_a_second_one_keeps_both_old_members() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = DataDir::new(&temporary.path().join("data"), Some(&temporary.path().join("log")));
    write(dir.etcd_database(), "old");
    write(dir.wal().join("etcd-before-cairn/0.wal"), "older");
    drop(dir.stage(Replacement::ToCairn).unwrap());
    assert_eq!([dir.root(), dir.wal()].map(|path| dir.list(path).unwrap().len()), [1, 1]);
    let staged = dir.stage(Replacement::ToCairn).unwrap();
    write(staged.dir().database(), "new");
    write(staged.dir().wal().join("0.wal"), "new");
    assert_eq!(staged.commit().unwrap().wal, Some(dir.wal().join("etcd-before-cairn.2")));
    assert_eq!([dir.remove_converted().unwrap().len(), dir.remove_converted().unwrap().len()], [3, 0]);
    assert_eq!(read(dir.database()), "new");
}

#[test]
fn a_conversion_that_an_earlier_release_left_while_it_changed_the_wal_is_finished() {
    for (new, old) in [(".cairn-taking-over/wal/0.wal", "0.wal"), ("0.wal", ".cairn-taking-over/old/0.wal")] {
        let temporary = tempfile::tempdir().unwrap();
        let dir = DataDir::new(&temporary.path().join("data"), Some(&temporary.path().join("log")));
        write(dir.database(), "new");
        fs::create_dir_all(dir.wal().join(".cairn-taking-over/wal")).unwrap();
        write(dir.wal().join(new), "new");
        write(dir.wal().join(old), "old");
        dir.recover().unwrap();
        assert_eq!(
            ["0.wal", "etcd-before-cairn/0.wal"].map(|name| read(dir.wal().join(name))),
            ["new", "old"]
        );
    }
}

#[test]
#[cfg(target_os = "linux")]
fn a_volume_may_be_mounted_on_a_file_system_without_syncs() {
    let volume = PathBuf::from("/proc/self");
    let dir = DataDir::new(&volume, None);
    assert!(dir.sync_parent(&volume).is_err());
    dir.sync_name(&volume).unwrap();
}

#[test]
fn drills_and_the_files_beside_snapshots_stay_within_member() {
    let (_temporary, dir) = created();
    assert_eq!(dir.drill().parent(), Some(dir.member()));
    fs::create_dir(dir.snapshots()).unwrap();
    dir.write_beside_snapshots("7.members", b"abc").unwrap();
    assert_eq!(read(dir.member().join("snap/7.members")), "abc");
}

#[test]
fn a_member_that_cannot_be_read_does_not_pass_for_a_missing_one() {
    let (_temporary, dir) = with_wal("log");
    fs::create_dir(dir.root()).unwrap();
    symlink("member", dir.member()).unwrap();
    assert!(matches!(dir.contents(), Err(Error::Io(..))));
}

#[test]
fn a_member_that_is_set_aside_overwrites_no_earlier_one() {
    let (_temporary, dir) = created();
    for name in ["member-damaged-t", "member-damaged-t.2"] {
        write(dir.database(), name);
        assert_eq!(dir.set_aside("t".to_owned()).unwrap(), dir.root().join(name));
        assert_eq!(read(dir.root().join(name).join("cairn.redb")), name);
        assert!(!dir.member().exists());
    }
}

#[test]
fn an_interrupted_export_has_committed_only_if_member_has_just_etcds_database() {
    // An empty `db` is no database.
    for (has_cairn, etcd, is_committed) in [(false, "etcd", true), (true, "etcd", false), (false, "", false)]
    {
        let (_temporary, dir) = created();
        write(dir.root().join(".cairn-exporting/file"), "other");
        write(dir.etcd_database(), etcd);
        if has_cairn {
            write(dir.database(), "cairn");
        }
        assert_eq!(dir.has_etcd_database(), !etcd.is_empty());
        dir.recover().unwrap();
        assert_eq!(dir.member().join("cairn-before-etcd/file").exists(), is_committed, "{has_cairn} {etcd}");
        assert_eq!(dir.list(dir.root()).unwrap(), ["member"]);
    }
}

#[test]
fn a_creation_leaves_a_separate_wal_alone_and_a_repair_does_not_need_it() {
    let (_temporary, dir) = with_wal("log");
    dir.create().unwrap();
    dir.stage(repair()).unwrap().commit().unwrap();
    write(dir.wal().join("0.wal"), "another member's");
    dir.stage(Replacement::Create).unwrap().commit().unwrap();
    assert_eq!(dir.list(dir.wal()).unwrap(), ["0.wal"]);
}

#[test]
fn a_replacement_is_rejected_if_a_mount_is_in_its_way() {
    for (mount, why, message) in [
        ("member/wal", repair(), Some("the WAL's disk is mounted inside")),
        ("member", repair(), Some("is a mount point")),
        ("member/snap", Replacement::ToCairn, Some("is on another disk")),
        ("member/snap", repair(), None),
        ("data", Replacement::ToCairn, None),
    ] {
        let (_temporary, dir) = created();
        let dir = dir.on(Mock { mount: Some(mount), ..Mock::default() });
        match (dir.stage(why), message) {
            (Err(error), Some(message)) => assert!(error.to_string().contains(message), "{error}"),
            (staged, _) => assert!(staged.is_ok() && message.is_none(), "{mount}"),
        }
    }
}

#[test]
#[cfg(target_os = "linux")]
fn directories_on_two_file_systems_are_mounted_apart() {
    let one = tempfile::tempdir().unwrap();
    let Ok(other) = tempfile::tempdir_in("/dev/shm") else { return };
    let [first, second] = [&one, &other].map(|dir| dir.path().metadata().unwrap().dev());
    assert!(Local::SYNCED.are_mounted_apart(one.path(), other.path()) || first == second);
}

#[test]
fn a_disk_error_is_not_mistaken_for_a_missing_feature_of_the_file_system() {
    for (call, why) in [("exchange", Replacement::ToCairn), ("rename", repair())] {
        let (_temporary, dir) = created();
        let dir = dir.on(Mock::failing(call, "member"));
        write(dir.etcd_database(), "old");
        assert!(dir.stage(why).unwrap().commit().is_err(), "{call}");
        assert_eq!(read(dir.etcd_database()), "old");
    }
    let (_temporary, dir) = created();
    let dir = dir.on(Mock::failing("sync", "data"));
    assert!(dir.sync_name(dir.member()).is_err());
}

#[test]
fn a_commit_syncs_the_new_directories_before_it_and_both_sides_of_a_move_after_it() {
    let (_temporary, dir) = created();
    let mock = Mock::default();
    let dir = dir.on(mock.clone());
    let staged = dir.stage(Replacement::ToEtcd).unwrap();
    write(staged.dir().etcd_database(), "new");
    let new = [staged.dir().snapshots(), staged.dir().member().to_owned()];
    staged.commit().unwrap();
    let calls = mock.calls.lock().unwrap();
    let position = |wanted| calls.iter().position(|(call, _)| *call == wanted).unwrap();
    let before = &calls[..position("exchange")];
    let after = &calls[position("rename")..];
    assert!(new.into_iter().all(|dir| before.contains(&("sync", dir))), "{calls:?}");
    assert!([dir.member(), dir.root()].iter().all(|dir| after.contains(&("sync", dir.into()))), "{calls:?}");
}

#[test]
fn a_canceled_restore_has_written_only_in_its_workspaces() {
    for wal in ["data/member/wal", "data/logs/wal", "log"] {
        let (temporary, dir) = with_wal(wal);
        let staged = stage_restore(&dir);
        for path in [staged.dir().member(), staged.dir().wal()] {
            assert!(staged.workspaces().iter().any(|workspace| path.starts_with(workspace.path())), "{wal}");
        }
        drop(staged);
        assert_eq!(dir.list(temporary.path()).unwrap(), [""; 0], "{wal}");
    }
}

#[test]
fn an_interrupted_restore_is_finished_only_if_its_own_wal_is_in_place() {
    for (id, is_finished) in [(Some(LOG_ID), true), (Some(LOG_ID + 1), false), (None, false)] {
        let (temporary, dir) = with_wal("log");
        let built = dir.with_member(temporary.path().join("data.restoring/member"));
        write(built.database(), "new");
        built.update(|state| state.identity.log_id = Some(LOG_ID)).unwrap();
        id.into_iter().for_each(|id| write_segment(&dir, id));
        dir.recover().unwrap();
        assert_eq!([dir.has_database(), built.has_database()], [is_finished, !is_finished], "{id:?}");
    }
}

#[test]
fn a_start_removes_the_workspace_that_a_restore_could_not_but_no_directory_of_the_operator() {
    let (temporary, dir) = with_wal("log");
    let operators = temporary.path().join("log.restoring/file");
    write(operators.clone(), "an operator's");
    fs::create_dir(dir.wal()).unwrap();
    let failing = dir.clone().on(Mock::failing("remove", "download"));
    let scratch = failing.restore_scratch().unwrap();
    write(scratch.path().join("download"), "new");
    stage_restore(&failing).commit().unwrap();
    drop(scratch);
    assert_eq!(dir.unfinished_restore(), Some(temporary.path().join("data.downloading")));
    std::os::unix::fs::symlink("../log.restoring", dir.root().join(".downloading")).unwrap();
    dir.recover().unwrap();
    assert_eq!(dir.unfinished_restore(), None);
    assert!(operators.exists());
}

#[test]
fn files_restored_by_root_belong_to_the_service_user() {
    if !rustix::process::geteuid().is_root() {
        return;
    }
    // A new disk belongs to root, and either directory may be one.
    for (data, wal) in [(7, 0), (0, 7)] {
        let (_temporary, dir) = with_wal("log");
        for (path, owner) in [(dir.root(), data), (dir.wal(), wal)] {
            fs::create_dir(path).unwrap();
            chown(path, Some(owner), Some(owner)).unwrap();
        }
        stage_restore(&dir).commit().unwrap();
        let owners = [dir.database(), dir.wal().join(SEGMENT)].map(|path| path.metadata().unwrap().uid());
        assert_eq!(owners, [data, 7]);
    }
}

#[test]
fn a_file_without_syncs_is_still_reserved_truncated_and_locked() {
    let (_temporary, dir) = created();
    let file = dir.disk().create(&dir.database()).unwrap();
    file.allocate(4096).unwrap();
    assert_eq!(file.size().unwrap(), 4096);
    file.set_len(10).unwrap();
    assert_eq!(file.size().unwrap(), 10);
    file.claim().unwrap();
    // A byte-range lock never conflicts within its process, but Linux lists it.
    if cfg!(target_os = "linux") {
        let inode = format!(":{} ", dir.database().metadata().unwrap().ino());
        let open = fs::read_dir("/proc/self/fdinfo").unwrap().flatten();
        let mut details = open.filter_map(|entry| fs::read_to_string(entry.path()).ok());
        assert!(details.any(|text| text.contains("POSIX") && text.contains(&inode)));
    }
}

/// The local file system, with a record of calls, a pretended mount and a call that fails.
#[derive(Clone, Default)]
struct Mock {
    calls: Arc<Mutex<Vec<(&'static str, PathBuf)>>>,
    /// How the path of the mount point ends.
    mount: Option<&'static str>,
    /// The call, and how its path ends.
    failure: Option<(&'static str, &'static str)>,
}

impl Mock {
    fn failing(call: &'static str, path: &'static str) -> Mock {
        Mock { failure: Some((call, path)), ..Mock::default() }
    }

    fn call(&self, call: &'static str, path: &Path) -> io::Result<Local> {
        self.calls.lock().unwrap().push((call, path.to_owned()));
        let fails = self.failure.is_some_and(|(failing, end)| failing == call && path.ends_with(end));
        if fails { Err(io::Error::other("disk error")) } else { Ok(Local::UNSYNCED) }
    }
}

impl Disk for Mock {
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.call("list", dir)?.list(dir)
    }
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.call("create", dir)?.create_dir(dir)
    }
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.call("create", path)?.create(path)
    }
    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.call("open", path)?.open(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.call("rename", from)?.rename(from, to)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.call("remove", path)?.remove(path)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.call("sync", dir)?.sync_dir(dir)
    }
    fn lock(&self, dir: &Path) -> io::Result<Box<dyn Guard>> {
        self.call("lock", dir)?.lock(dir)
    }
}

impl FileSystem for Mock {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.call("read", path)?.read(path)
    }
    fn open_to_read(&self, path: &Path) -> io::Result<Box<dyn ReadSeek>> {
        Local::UNSYNCED.open_to_read(path)
    }
    fn create_large(&self, path: &Path, bytes: u64) -> io::Result<Box<dyn LargeFile>> {
        self.call("create", path)?.create_large(path, bytes)
    }
    fn lock_file(&self, path: &Path) -> io::Result<Box<dyn Guard>> {
        self.call("lock", path)?.lock_file(path)
    }
    fn storage(&self, path: &Path) -> io::Result<backend::Storage> {
        self.call("open", path)?.storage(path)
    }
    fn hard_link(&self, file: &Path, name: &Path) -> io::Result<()> {
        self.call("create", name)?.hard_link(file, name)
    }
    fn kind(&self, path: &Path) -> io::Result<Kind> {
        self.call("stat", path)?.kind(path)
    }
    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        self.call("stat", path)?.resolve(path)
    }
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.call("create", dir)?.create_dir_all(dir)
    }
    fn link(&self, target: &Path, path: &Path) -> io::Result<()> {
        self.call("create", path)?.link(target, path)
    }
    fn exchange(&self, one: &Path, other: &Path) -> io::Result<()> {
        self.call("exchange", other)?.exchange(one, other)
    }
    fn remove_all(&self, dir: &Path) -> io::Result<()> {
        self.call("remove", dir)?.remove_all(dir)
    }
    fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.call("copy", from)?.copy(from, to)
    }
    fn own_as(&self, model: &Path, dir: &Path) -> io::Result<()> {
        self.call("chown", dir)?.own_as(model, dir)
    }
    fn are_mounted_apart(&self, one: &Path, other: &Path) -> bool {
        let is_on = |path: &Path, mount: &str| path.ancestors().any(|dir| dir.ends_with(mount));
        self.mount.is_some_and(|mount| is_on(one, mount) != is_on(other, mount))
    }
}
