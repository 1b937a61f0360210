//! Restores valid and invalid backups, and checks which files remain.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Cursor, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use api::etcdserverpb::{AlarmMember, AlarmType};
use api::leasepb::Lease;
use api::mvccpb::KeyValue;
use apply::{Machine, Shared};
use backend::{Backend, Storage, Table, row_key};
use backup::Parent;
use bolt::{Writer, digest};
use cairn::offline::{self, Error, Phase, Restore, hash_kv, restore, status};
use mvcc::{KeyRange, RangeQuery, ReadError};
use prost::Message as _;
use raft::{Index, NodeId, SnapshotMeta, Term};
use wal::{RealDisk, Wal};

use crate::hosts::{command, member, refusal, serving};

/// The database of a member of another cluster: two keys, a deleted one, a lease, an alarm and users.
fn body() -> Vec<u8> {
    let record = |key: &str, create: i64, at: i64, version: i64, lease: i64| {
        let key = key.to_owned().into();
        let value = format!("v{at}").into();
        KeyValue { key, value, create_revision: create, mod_revision: at, version, lease }.encode_to_vec()
    };
    let alarm = AlarmMember { member_id: 9, alarm: AlarmType::Nospace.into() };
    let lease = Lease { id: 7, ttl: 600, remaining_ttl: 0 };
    let mut writer = Writer::create(Cursor::new(Vec::new())).unwrap();
    let mut put = |bucket: &str, key: &[u8], value: &[u8]| {
        writer.put(bucket.as_bytes(), key, value).unwrap();
    };
    put("alarm", &alarm.encode_to_vec(), b"");
    put("auth", b"authEnabled", &[0]);
    put("auth", b"authRevision", &3u64.to_be_bytes());
    put("authRoles", b"root", b"\x0a\x04root");
    put("authUsers", b"root", b"\x0a\x04root");
    put("cluster", b"clusterVersion", b"3.7.0");
    put("key", &row_key(2, 0), &record("a", 2, 2, 1, 7));
    put("key", &row_key(3, 0), &record("b", 3, 3, 1, 0));
    put("key", &row_key(4, 0), &record("c", 4, 4, 1, 0));
    put("key", &row_key(4, 1), &record("b", 3, 4, 2, 0));
    let tombstone = KeyValue { key: "c".into(), ..KeyValue::default() }.encode_to_vec();
    put("key", &[&row_key(5, 0)[..], b"t"].concat(), &tombstone);
    put("lease", &7i64.to_be_bytes(), &lease.encode_to_vec());
    put("members", b"1f", br#"{"id":31,"peerURLs":["http://old:1"],"name":"old"}"#);
    put("members_removed", b"2f", b"removed");
    put("meta", b"confState", br#"{"voters":[31],"auto_leave":false}"#);
    put("meta", b"consistent_index", &1_000u64.to_be_bytes());
    put("meta", b"storageVersion", b"3.7.0");
    put("meta", b"term", &44u64.to_be_bytes());
    writer.finish().unwrap().into_inner()
}

struct Backup {
    dir: tempfile::TempDir,
}

impl Backup {
    /// A file as `etcdctl snapshot save` writes it.
    fn new() -> Backup {
        let backup = Backup { dir: tempfile::tempdir().unwrap() };
        let mut file = File::options().read(true).write(true).create(true).truncate(true).open(backup.file());
        let file = file.as_mut().unwrap();
        file.write_all(&body()).unwrap();
        digest::append(file).unwrap();
        backup
    }

    fn file(&self) -> PathBuf {
        self.dir.path().join("backup.db")
    }

    fn change(&self, change: impl FnOnce(&mut File)) {
        change(&mut File::options().read(true).write(true).open(self.file()).unwrap());
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn to(&self, dir: &str) -> Restore {
        let url = |port| vec![format!("http://127.0.0.1:{port}")];
        Restore {
            snapshot: self.file(),
            rebuilt: None,
            etcd_wal_dir: None,
            name: "a".to_owned(),
            members: BTreeMap::from([("a".to_owned(), url(1)), ("b".to_owned(), url(2))]),
            token: "t".to_owned(),
            data_dir: self.path(dir),
            wal_dir: None,
            skip_hash_check: false,
            bump: None,
            parent: None,
            after_term: None,
            protection: backup::Protection::default(),
            allows_other_files: false,
            compresses: false,
            has_db_hard_link: false,
        }
    }

    /// The names of all files beside the backup.
    fn remaining_files(&self) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(self.dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .filter(|name| name != "backup.db")
            .collect();
        names.sort();
        names
    }
}

fn run(what: &Restore) -> Result<offline::Restored, Error> {
    restore(what, &mut |_, _, _| {})
}

fn open(data_dir: &Path) -> (Backend, Shared) {
    let path = data_dir.join("member").join("cairn.redb");
    let backend = Backend::open(Storage::File(path), backend::Options::default()).unwrap();
    let (_, shared) = Machine::open(backend.clone(), apply::Options::default()).unwrap();
    (backend, shared)
}

fn keys(shared: &Shared, revision: i64) -> Result<Vec<(String, i64)>, ReadError> {
    let query = RangeQuery { revision, ..RangeQuery::new(KeyRange::all()) };
    let found = shared.store.range(&query)?;
    let name = |kv: KeyValue| (String::from_utf8(kv.key.to_vec()).unwrap(), kv.mod_revision);
    Ok(found.records.iter().map(|record| name(record.decode())).collect())
}

fn named(name: &str, revision: i64) -> (String, i64) {
    (name.to_owned(), revision)
}

#[test]
fn keys_leases_and_alarms_stay_and_members_and_log_are_new() {
    let backup = Backup::new();
    let mut phases = Vec::new();
    let restored = restore(&backup.to("a"), &mut |phase, done, total| {
        assert!(done <= total);
        phases.push(phase);
    })
    .unwrap();
    phases.dedup();
    assert_eq!(phases, [Phase::Reading, Phase::Opening]);
    let urls = |port| vec![format!("http://127.0.0.1:{port}")];
    let ids = [1, 2].map(|port| server::member_id(&urls(port), "t"));
    assert_eq!((restored.member_id, restored.cluster_id), (ids[0], server::cluster_id(&ids)));
    assert_eq!((restored.revision, backup.remaining_files()), (5, vec!["a".to_owned()]));

    let (backend, shared) = open(&backup.path("a"));
    assert_eq!(keys(&shared, 0).unwrap(), [named("a", 2), named("b", 4)]);
    assert_eq!(keys(&shared, 3).unwrap(), [named("a", 2), named("b", 3)]);
    assert_eq!(shared.lessor.lock().keys(lease::LeaseId(7)).map(|keys| keys.len()), Some(1));
    assert!(shared.alarms.get().no_space());
    let cluster = shared.cluster.get();
    assert_eq!(cluster.members.len(), 2);
    assert_eq!(cluster.members[&ids[0]].name, "a");
    assert!(cluster.removed.is_empty());
    assert_eq!(cluster.version.as_deref(), Some("3.7.0"));
    assert_eq!(backend.table_get(Table::AuthUsers, b"root").unwrap().as_deref(), Some(&b"\x0a\x04root"[..]));
    assert_eq!((backend.consistent().index, backend.consistent().term), (2, 1));

    // The log continues behind the entries of the founding members, which are sent to nobody.
    let wal_dir = backup.path("a").join("member").join("wal");
    let (mut log, recovered) = Wal::open(Arc::new(RealDisk), &wal_dir, Index(2)).unwrap();
    assert_eq!((recovered.hard_state.commit, recovered.hard_state.term), (Index(2), Term(1)));
    assert_eq!((recovered.install, recovered.entries.len()), (None, 0));
    let SnapshotMeta { index, term, conf_state } = recovered.snapshot;
    let mut voters = ids.map(NodeId);
    voters.sort();
    assert_eq!((index, term, conf_state.voters), (Index(2), Term(1), voters.to_vec()));
    let next = raft::Entry { term: Term(2), index: Index(3), kind: raft::EntryKind::Normal, data: [].into() };
    log.append(None, &[next]).and_then(|()| log.sync()).unwrap();
}

#[test]
fn raised_revisions_make_older_ones_unreadable() {
    let backup = Backup::new();
    let restored = run(&Restore { bump: Some(1_000), ..backup.to("a") }).unwrap();
    assert_eq!(restored.revision, 1_005);
    let (backend, shared) = open(&backup.path("a"));
    assert_eq!(keys(&shared, 0).unwrap(), [named("a", 2), named("b", 4)]);
    assert_eq!(shared.store.compact_revision(), 1_005);
    assert!(matches!(keys(&shared, 1_004), Err(ReadError::Compacted { compact_revision: 1_005 })));
    let before = shared.store.hash_kv(0).unwrap();
    while shared.store.compact_step(1_000).unwrap().state == mvcc::ProgressState::More {}
    backend.flush_all().unwrap();
    assert_eq!(shared.store.hash_kv(0).unwrap(), before);
    // The row that marks the increase is no event, and a watch may begin there.
    let history = shared.store.history(1_005, 1_005, 1 << 20, &mut |_| true).unwrap();
    assert!(history.events.is_empty());
    drop((backend, shared));

    // A backup of this member has that row too, and can be restored.
    let (backend, _) = open(&backup.path("a"));
    let again = backup.path("again.db");
    let file = File::options().read(true).write(true).create_new(true).open(&again).unwrap();
    apply::snapshot::take(&backend).unwrap().write_to(file).unwrap();
    drop(backend);
    assert_eq!(status(&again, &mut |_, _, _| {}).unwrap().revision, 1_005);
    let what = Restore { snapshot: again, skip_hash_check: true, bump: Some(5), ..backup.to("b") };
    assert_eq!(run(&what).unwrap().revision, 1_010);
    let (_, shared) = open(&backup.path("b"));
    assert_eq!(keys(&shared, 0).unwrap(), [named("a", 2), named("b", 4)]);
}

/// The fixture is the file `member/origin` of this restore. Members that different releases have restored
/// compare its digest.
#[test]
fn a_stored_origin_is_read_and_equals_that_of_a_new_restore() {
    let backup = Backup::new();
    let restored = datadir::DataDir::new(&backup.path("a"), None);
    let fixture = restored.with_member(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/restored"));
    let stored = fixture.state().unwrap().identity.origin;
    let parent = Some(Parent { timeline: "72769b07b64b61e4".parse().unwrap(), index: 1_000, revision: 5 });
    assert_eq!((stored.parent, stored.revision, stored.unconfirmed.len()), (parent, 1_005, 1));
    run(&Restore { bump: Some(1_000), parent, ..backup.to("a") }).unwrap();
    assert_eq!(restored.state().unwrap().identity.origin, stored);
}

#[test]
fn a_file_without_a_sha_256_is_restored_only_on_request() {
    let backup = Backup::new();
    backup.change(|file| file.set_len(body().len() as u64).unwrap());
    let error = run(&backup.to("a")).unwrap_err();
    assert_eq!(error.to_string(), "snapshot missing hash but --skip-hash-check=false");
    assert!(backup.remaining_files().is_empty());
    run(&Restore { skip_hash_check: true, ..backup.to("a") }).unwrap();
}

/// A killed etcd member: its database, and a log with `more` further requests.
fn killed(backup: &Backup, wal_dir: &Path, more: u64) -> PathBuf {
    let snapshots = backup.path("etcd").join("member").join("snap");
    fs::create_dir_all(&snapshots).unwrap();
    fs::write(snapshots.join("db"), body()).unwrap();
    let index = Index(1_000);
    let term = Term(44);
    let meta = SnapshotMeta { index, term, conf_state: raft::ConfState::default() };
    let state = raft::HardState { term, vote: None, commit: index };
    let mut log =
        Wal::bootstrap(Arc::new(RealDisk), wal_dir, b"", wal::Options::default(), None, &[]).unwrap();
    log.append_install(&meta, &state).unwrap();
    for next in 1..=more {
        let data = b"a request"[..].into();
        let entry = raft::Entry { term, index: Index(1_000 + next), kind: raft::EntryKind::Normal, data };
        log.append(None, &[entry]).unwrap();
    }
    log.sync().unwrap();
    snapshots.join("db")
}

/// The message of a restore that fails and leaves nothing.
fn refused(backup: &Backup, what: Restore, there: &[&str]) -> String {
    let error = run(&Restore { skip_hash_check: true, ..what }).unwrap_err().to_string();
    assert_eq!(backup.remaining_files(), there, "{error}");
    error
}

/// The message of `cairn snapshot restore` for a path relative to `directory`.
fn refused_by_command(directory: &Path, snapshot: &str, data_dir: &Path) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_cairn"));
    command.args(["snapshot", "restore", snapshot, "--skip-hash-check", "--data-dir"]).arg(data_dir);
    let output = command.current_dir(directory).env_clear().output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn a_database_behind_its_log_is_refused_under_any_name() {
    let backup = Backup::new();
    let member = backup.path("etcd").join("member");
    let database = killed(&backup, &member.join("wal"), 2);
    let link = |to: &Path, name: &str| std::os::unix::fs::symlink(to, backup.path(name)).unwrap();
    link(&database, "file");
    link(&backup.path("file"), "again");
    link(&member.join("snap"), "folder");
    link(&backup.path("etcd"), "data");
    let names = [
        database.clone(),
        backup.path("file"),
        backup.path("again"),
        backup.path("folder").join("db"),
        backup.path("data").join("member/snap/db"),
    ];
    for snapshot in names {
        let message = refused(
            &backup,
            Restore { snapshot: snapshot.clone(), ..backup.to("a") },
            &["again", "data", "etcd", "file", "folder"],
        );
        assert!(message.contains("this database lacks 2 requests"), "{snapshot:?}: {message}");
        assert!(message.contains("run `cairn --data-dir "), "{snapshot:?}: {message}");
    }
    for name in ["db", "./db", "../snap/db"] {
        let message = refused_by_command(&member.join("snap"), name, &backup.path("a"));
        assert!(message.contains("this database lacks 2 requests"), "{name}: {message}");
        assert!(message.contains("run `cairn --data-dir "), "{name}: {message}");
    }
    // The database may be a link to a faster disk.
    fs::rename(&database, backup.path("fast")).unwrap();
    link(&backup.path("fast"), "etcd/member/snap/db");
    let message = refused_by_command(&member.join("snap"), "./db", &backup.path("a"));
    assert!(message.contains("this database lacks 2 requests"), "{message}");
    // A copy is accepted.
    run(&Restore { snapshot: backup.path("fast"), skip_hash_check: true, ..backup.to("a") }).unwrap();
}

#[test]
fn the_log_of_a_database_may_be_in_another_directory() {
    let backup = Backup::new();
    let log = backup.path("log");
    let snapshot = killed(&backup, &log, 3);
    let there = ["etcd", "log"];
    let what = || Restore { snapshot: snapshot.clone(), ..backup.to("a") };
    let message = refused(&backup, what(), &there);
    assert!(message.contains("--etcd-wal-dir") && message.contains("cp "), "{message}");
    let named = |dir: &Path| Restore { etcd_wal_dir: Some(dir.to_owned()), ..what() };
    let message = refused(&backup, named(&log), &there);
    let start = format!("--data-dir {} --wal-dir {}`", backup.path("etcd").display(), log.display());
    assert!(message.contains("this database lacks 3 requests") && message.contains(&start), "{message}");

    // A damaged log.
    let segment = fs::read_dir(&log).unwrap().next().unwrap().unwrap().path();
    let whole = fs::read(&segment).unwrap();
    fs::write(&segment, b"no log at all, but long enough to have a frame").unwrap();
    let message = refused(&backup, named(&log), &there);
    assert!(message.contains("cannot be recovered") && message.contains("cp "), "{message}");
    fs::write(&segment, whole).unwrap();

    fs::remove_dir_all(&log).unwrap();
    killed(&backup, &log, 0);
    run(&Restore { skip_hash_check: true, ..named(&log) }).unwrap();
}

#[test]
fn a_damaged_backup_is_refused_and_leaves_no_files() {
    let good = body().len() as u64;
    let backup = Backup::new();
    // A changed bit in a value, which only the SHA-256 detects.
    let flip = |file: &mut File, at: u64| {
        let mut byte = [0];
        file.seek(SeekFrom::Start(at)).unwrap();
        file.read_exact(&mut byte).unwrap();
        file.seek(SeekFrom::Start(at)).unwrap();
        file.write_all(&[byte[0] ^ 1]).unwrap();
    };
    backup.change(|file| flip(file, good - 1));
    let error = run(&backup.to("a")).unwrap_err().to_string();
    assert!(error.starts_with("expected sha256 [") && error.contains("], got ["), "{error}");
    assert!(backup.remaining_files().is_empty());
    fs::create_dir(backup.path("a.restoring")).unwrap();
    run(&backup.to("a")).unwrap_err();
    fs::remove_dir(backup.path("a.restoring")).expect("an earlier interruption is still recorded");
    // Damaged pages, with and without the SHA-256.
    let backup = Backup::new();
    backup.change(|file| {
        for page in 2..good / 4096 {
            flip(file, page * 4096 + 8);
        }
    });
    assert!(matches!(run(&backup.to("a")), Err(Error::Digest(..))));
    let skipping = |dir: &str| Restore { skip_hash_check: true, ..backup.to(dir) };
    assert!(matches!(run(&skipping("a")), Err(Error::State(_))));
    // A truncated file.
    backup.change(|file| file.set_len(good / 2).unwrap());
    assert!(run(&skipping("a")).is_err());
    assert!(matches!(run(&backup.to("a")), Err(Error::NoDigest)));
    assert!(backup.remaining_files().is_empty(), "{:?}", backup.remaining_files());
}

#[test]
fn a_members_database_is_restored_unless_the_member_has_more() {
    let backup = Backup::new();
    run(&backup.to("a")).unwrap();
    let dir = datadir::DataDir::new(&backup.path("a"), None);
    let to = |name| Restore { snapshot: dir.database(), ..backup.to(name) };
    let before = fs::read(dir.database()).unwrap();
    assert_eq!(status(&dir.database(), &mut |_, _, _| {}).unwrap().revision, 5);

    let running = dir.lock().unwrap();
    assert!(refused(&backup, to("b"), &["a"]).contains("in use"));
    drop(running);
    let (mut log, _) = Wal::open(dir.disk(), dir.wal(), Index(2)).unwrap();
    let data = b"a request"[..].into();
    let entry = raft::Entry { term: Term(1), index: Index(3), kind: raft::EntryKind::Normal, data };
    log.append(None, &[entry]).and_then(|()| log.sync()).unwrap();
    drop(log);
    assert!(refused(&backup, to("b"), &["a"]).contains("this database lacks 1 requests"));

    fs::remove_dir_all(dir.wal()).unwrap();
    let restored = run(&Restore { bump: Some(100), ..to("b") }).unwrap();
    assert_eq!((restored.rescued_revision, restored.revision), (Some(5), 105));
    assert_eq!(keys(&open(&backup.path("b")).1, 0).unwrap(), [named("a", 2), named("b", 4)]);
    assert!(fs::read(dir.database()).unwrap() == before, "the only copy is not changed");

    let mut damaged = before.clone();
    let values = before.windows(2).enumerate().filter(|(_, bytes)| bytes == b"v4");
    values.for_each(|(at, _)| damaged[at] = b'w');
    for bytes in [&damaged[..], &before[..4096], &before[..4]] {
        fs::write(dir.database(), bytes).unwrap();
        assert!(refused(&backup, to("c"), &["a", "b"]).contains("a/member/cairn.redb"));
    }
}

#[test]
fn the_error_about_a_wal_has_the_command_that_rescues_the_database() {
    for is_lost in [false, true] {
        let backup = Backup::new();
        run(&backup.to("data")).unwrap();
        for segment in fs::read_dir(backup.path("data/member/wal")).unwrap() {
            let path = segment.unwrap().path();
            let text = "no log at all, but long enough to have a frame";
            if is_lost { fs::remove_file(path) } else { fs::write(path, text) }.unwrap();
        }
        let log = refusal(&mut member(backup.dir.path(), &[]));
        let advice = log.split('`').find(|part| part.starts_with("cairn snapshot")).expect(&log);
        let output = command(backup.dir.path(), &[]).args(advice.split(' ').skip(1)).output().unwrap();
        assert!(
            output.stdout.starts_with(b"The restored database has all writes up to revision 5."),
            "{output:?}"
        );
        assert_eq!(keys(&open(&backup.path("NEW")).1, 0).unwrap(), [named("a", 2), named("b", 4)]);
    }
}

#[test]
fn a_snapshot_in_the_place_of_etcds_database_starts_with_force_new_cluster() {
    for wal_dir in ["--wal-dir=", "--wal-dir=log"] {
        let backup = Backup::new();
        let start = |is_forced: bool| {
            let mut command = member(backup.dir.path(), &[]);
            command.arg(wal_dir).arg(format!("--force-new-cluster={is_forced}"));
            command
        };
        let database = backup.path("data/member/snap/db");
        fs::create_dir_all(database.parent().unwrap()).unwrap();
        fs::write(&database, [body(), vec![0; digest::LENGTH]].concat()).unwrap();
        assert!(refusal(&mut start(true)).contains("Nothing has been changed"), "a wrong SHA-256");
        fs::copy(backup.file(), &database).unwrap();
        assert!(refusal(&mut start(false)).contains("start once with --force-new-cluster"));
        drop(serving(&mut start(true)));
        drop(serving(&mut start(false)));
        assert_eq!(keys(&open(&backup.path("data")).1, 0).unwrap(), [named("a", 2), named("b", 4)]);
        assert!(backup.path("data/member/etcd-before-cairn/snap/db").exists());
    }
}

#[test]
fn a_backup_that_no_member_could_serve_is_refused() {
    let backup = Backup::new();
    let mut writer = Writer::create(Cursor::new(Vec::new())).unwrap();
    writer.put(b"cluster", b"clusterVersion", b"3.8.0").unwrap();
    fs::write(backup.file(), writer.finish().unwrap().into_inner()).unwrap();
    let what = Restore { skip_hash_check: true, ..backup.to("a") };
    let error = run(&what).unwrap_err().to_string();
    assert!(error.starts_with("invalid downgrade; server version is lower"), "{error}");
    let mut writer = Writer::create(Cursor::new(Vec::new())).unwrap();
    writer.put(b"key", &row_key(2, 0), b"no record").unwrap();
    fs::write(backup.file(), writer.finish().unwrap().into_inner()).unwrap();
    assert!(matches!(run(&what), Err(Error::State(_))));
    assert!(backup.remaining_files().is_empty());
}

#[test]
fn an_existing_data_directory_is_not_changed() {
    let backup = Backup::new();
    fs::create_dir(backup.path("a")).unwrap();
    fs::write(backup.path("a").join("x"), "x").unwrap();
    let error = run(&backup.to("a")).unwrap_err();
    let path = backup.path("a").display().to_string();
    assert_eq!(error.to_string(), format!("data-dir {path:?} not empty or could not be read"));
    let wal_dir = Some(backup.path("a"));
    let error = run(&Restore { wal_dir, ..backup.to("b") }).unwrap_err();
    assert_eq!(error.to_string(), format!("wal-dir {path:?} exists and is not empty"));
    assert_eq!(
        (backup.remaining_files(), fs::read_dir(backup.path("a")).unwrap().count()),
        (vec!["a".to_owned()], 1)
    );
}

#[test]
fn an_empty_directory_may_be_restored_to_and_the_log_may_be_in_another() {
    let backup = Backup::new();
    // The remains of an earlier attempt, and what mkfs makes.
    fs::create_dir_all(backup.path("a").join(".restoring").join("member").join("wal")).unwrap();
    fs::write(backup.path("a/.restoring/.cairn-workspace"), "").unwrap();
    fs::create_dir(backup.path("a").join("lost+found")).unwrap();
    let wal_dir = backup.path("logs").join("wal");
    run(&Restore { wal_dir: Some(wal_dir.clone()), ..backup.to("a") }).unwrap();
    let names = |dir: &Path| -> Vec<_> {
        let mut names: Vec<_> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        names
    };
    assert_eq!(names(&backup.path("a")), ["lost+found", "member"]);
    assert_eq!(
        names(&backup.path("a").join("member")),
        ["cairn.redb", "log-id", "named-by-restore", "origin"]
    );
    assert_eq!(names(&backup.path("logs")), ["wal"]);
    assert!(Wal::exists(&RealDisk, &wal_dir).unwrap());
    open(&backup.path("a"));
}

#[test]
fn what_cairn_leaves_beside_member_does_not_stop_a_restore() {
    let backup = Backup::new();
    let kept = ["a/member-damaged-2026-01-01T000000Z", "a/member.handed-over-00000000000000ff"];
    kept.iter().for_each(|name| fs::create_dir_all(backup.path(name)).unwrap());
    fs::write(backup.path("a/repair.json"), "{}").unwrap();
    run(&backup.to("a")).unwrap();
    assert!(kept.iter().all(|name| backup.path(name).exists()) && !backup.path("a/repair.json").exists());
    assert!(matches!(run(&backup.to("a")), Err(Error::DataDir(_))), "a member is never replaced");
}

#[test]
fn the_log_may_be_anywhere_inside_the_data_directory() {
    for is_there in [false, true] {
        for place in ["a/wal", "a/logs/wal", "a/member/log", "link/a/member/wal"] {
            let backup = Backup::new();
            std::os::unix::fs::symlink(".", backup.path("link")).unwrap();
            if is_there {
                fs::create_dir(backup.path("a")).unwrap();
            }
            run(&Restore { wal_dir: Some(backup.path(place)), ..backup.to("a") }).unwrap();
            assert!(Wal::exists(&RealDisk, &backup.path(place)).unwrap(), "{place}");
            assert!(backup.path("a/member/cairn.redb").exists() && !backup.path("a/.restoring").exists());
        }
    }
    let backup = Backup::new();
    run(&Restore { wal_dir: Some(backup.path("a")), ..backup.to("a") }).unwrap_err();
    assert!(backup.remaining_files().is_empty());
}

#[test]
fn an_emptied_wal_directory_is_filled_and_not_replaced() {
    use std::os::unix::fs::MetadataExt as _;
    for place in ["log", "a/log", "a/disk/log"] {
        let backup = Backup::new();
        let log = backup.path(place);
        for remains in ["lost+found", ".restoring/wal"] {
            fs::create_dir_all(log.join(remains)).unwrap();
        }
        fs::write(log.join(".restoring/.cairn-workspace"), "").unwrap();
        let inode = log.metadata().unwrap().ino();
        let what = Restore { wal_dir: Some(log.clone()), ..backup.to("a") };
        run(&what).unwrap();
        assert_eq!(log.metadata().unwrap().ino(), inode, "{place}");
        assert!(Wal::exists(&RealDisk, &log).unwrap() && !log.join(".restoring").exists(), "{place}");
        fs::remove_dir_all(backup.path("a/member")).unwrap();
        assert!(matches!(run(&what), Err(Error::WalDir(_))), "a WAL is never replaced");
    }
}

#[test]
fn a_restore_to_an_existing_directory_and_the_first_start_keep_its_neighbours() {
    let backup = Backup::new();
    let own_files = ["data.restoring/file", "data.downloading/file", "wal.restoring/file"];
    for directory in ["data", "wal", "data.restoring", "data.downloading", "wal.restoring"] {
        fs::create_dir(backup.path(directory)).unwrap();
    }
    for file in own_files {
        fs::write(backup.path(file), "an operator's").unwrap();
    }
    let mut what = Restore { wal_dir: Some(backup.path("wal")), ..backup.to("data") };
    what.members.remove("b");
    run(&what).unwrap();
    drop(serving(member(backup.dir.path(), &[]).arg("--wal-dir=wal")));
    assert_eq!(own_files.map(|file| backup.path(file).exists()), [true; 3]);
}

#[test]
fn a_restore_tolerates_files_named_like_its_working_directories() {
    let beside = ["data.restoring", "data.downloading", "wal.restoring"];
    let within = ["data/.restoring", "data/.downloading", "wal/.restoring"];
    for names in [beside, within] {
        for kind in ["file", "directory", "member", "link", "link to nothing", "link to a workspace"] {
            let backup = Backup::new();
            // A database as the source needs both working directories.
            run(&backup.to("source")).unwrap();
            fs::copy(backup.path("source/member/cairn.redb"), backup.path("copy.redb")).unwrap();
            fs::create_dir(backup.path("backups")).unwrap();
            let mut own = Vec::new();
            for path in names.map(|name| backup.path(name)) {
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                if kind.starts_with("link") {
                    let target = backup.path(if kind == "link to nothing" { "nothing" } else { "backups" });
                    std::os::unix::fs::symlink(target, &path).unwrap();
                }
                let file = match kind {
                    "directory" | "link" => path.join("snapshot.db"),
                    "member" => path.join("member/cairn.redb"),
                    "link to a workspace" => path.join(".cairn-workspace"),
                    _ => path,
                };
                if kind != "link to nothing" {
                    fs::create_dir_all(file.parent().unwrap()).unwrap();
                    fs::write(&file, "an operator's").unwrap();
                }
                own.push(file);
            }
            let snapshot = backup.path("copy.redb");
            let wal_dir = Some(backup.path("wal"));
            run(&Restore { snapshot, wal_dir, ..backup.to("data") }).unwrap();
            assert!(own.iter().all(|file| file.symlink_metadata().is_ok()), "{kind} at {names:?}");
            assert!(!names.iter().any(|name| backup.path(&format!("{name}-cairn")).exists()), "{kind}");
            assert_eq!(keys(&open(&backup.path("data")).1, 0).unwrap(), [named("a", 2), named("b", 4)]);
        }
    }
    let backup = Backup::new();
    ["a.restoring", "a.restoring-cairn"].iter().for_each(|name| fs::write(backup.path(name), "own").unwrap());
    assert!(run(&backup.to("a")).unwrap_err().to_string().contains("a.restoring-cairn: "));
}

#[test]
fn status_and_hashkv_fail_unless_the_checksum_matches_or_is_absent() {
    let backup = Backup::new();
    let whole = fs::read(backup.file()).unwrap();
    let passes = |bytes: &[u8]| {
        fs::write(backup.file(), bytes).unwrap();
        let (file, progress) = (backup.file(), &mut |_, _, _| {});
        [status(&file, progress).is_ok(), hash_kv(&file, 0, progress).is_ok()]
    };
    for at in (0..whole.len()).step_by(1_999).chain([whole.len() - 1]) {
        let mut damaged = whole.clone();
        damaged[at] ^= 1;
        assert_eq!(passes(&damaged), [false; 2], "byte {at}");
    }
    for cut in [0, 1, 31, 32, 33, 4096, 4096 + 32] {
        assert_eq!(passes(&whole[..whole.len() - cut]), [cut == 0 || cut == 32; 2], "{cut} bytes cut");
    }
}

#[test]
fn a_start_finishes_a_restore_that_has_moved_only_its_wal() {
    for built in ["data.restoring", "data/.restoring"] {
        let backup = Backup::new();
        for (data, wal) in [(built, "wal"), ("other", "other-wal")] {
            let mut what = Restore { wal_dir: Some(backup.path(wal)), ..backup.to(data) };
            what.members.remove("b");
            run(&what).unwrap();
        }
        let start = || member(backup.dir.path(), &[]);
        refusal(start().arg("--wal-dir=other-wal"));
        assert!(backup.path(built).join("member").exists(), "that WAL belongs to another store");
        drop(serving(start().arg("--wal-dir=wal")));
        assert!(!backup.path(built).exists());
        assert_eq!(keys(&open(&backup.path("data")).1, 0).unwrap(), [named("a", 2), named("b", 4)]);
    }
}

#[test]
fn two_restores_to_one_directory_do_not_interfere() {
    let backup = Backup::new();
    fs::create_dir(backup.path("a.restoring")).unwrap();
    let other = wal::Disk::lock(&RealDisk, &backup.path("a.restoring")).unwrap();
    assert!(matches!(run(&backup.to("a")), Err(Error::InUse(_))));
    drop(other);
    run(&backup.to("a")).unwrap();
}

#[test]
fn the_status_of_a_backup_describes_its_contents() {
    let backup = Backup::new();
    let found = status(&backup.file(), &mut |_, _, _| {}).unwrap();
    assert_eq!((found.revision, found.total_key, found.version.as_str()), (5, 2, "3.7.0"));
    assert_eq!(found.total_size, body().len() as u64);
    // A backup and the member restored from it have the same hash.
    let of = |path: &Path, revision| hash_kv(path, revision, &mut |_, _, _| {});
    run(&backup.to("a")).unwrap();
    let store = backup.path("a").join("member").join("cairn.redb");
    for revision in [0, 3] {
        assert_eq!(of(&backup.file(), revision).unwrap(), of(&store, revision).unwrap());
    }
    assert_eq!(of(&store, 0).unwrap().revision, 5);
    assert!(matches!(of(&store, 6), Err(Error::Read(ReadError::Future { current_revision: 5 }))));
    assert!(matches!(of(&backup.path("none"), 0), Err(Error::Io("stat", ..))));
    let (before, after) = offline::defragment(&backup.path("a"), false, |_, _| {}).unwrap();
    assert!(after <= before);
    assert_eq!(of(&store, 0).unwrap(), of(&backup.file(), 0).unwrap());
}
