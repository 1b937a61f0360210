//! A member in a temporary directory, called on its runtime threads as by the services.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api::etcdserverpb::{LeaseGrantRequest, PutRequest};
use mvcc::{KeyRange, RangeQuery};
use server::{Config, Error, Member, Server, StartError};
use tokio::sync::mpsc::unbounded_channel;

use crate::support::calm_config;

const SHARDS: usize = 3;

fn config(directory: &Path) -> Config {
    Config {
        compaction_sleep: Duration::from_millis(1),
        shards: SHARDS,
        ..calm_config(directory.join("data"))
    }
}

/// Starts a member, runs `work` on each of its runtime threads, and stops it when all are done.
fn run<F>(config: Config, work: impl Fn(Arc<Member>, usize) -> F + Clone + Send + Sync + 'static)
where
    F: Future<Output = ()> + 'static,
{
    let (failures, mut failed) = unbounded_channel();
    let mut server = Server::start(config, failures).unwrap();
    let member = Arc::clone(server.member());
    member.threads().shuffle();
    let (done, finished) = std::sync::mpsc::channel();
    server
        .serve(move |shard| {
            let work = work(Arc::clone(&member), shard);
            let done = done.clone();
            let member = Arc::clone(&member);
            Box::pin(async move {
                // A mailbox for each thread, as for clients.
                member.ready().await;
                work.await;
                done.send(shard).unwrap();
            })
        })
        .unwrap();
    let mut left = SHARDS;
    while left > 0 && failed.is_empty() {
        left -= usize::from(finished.recv_timeout(std::time::Duration::from_secs(1)).is_ok());
    }
    assert!(server.stop().wait(testkit::TIMEOUT), "the database stays open");
    if let Ok(failure) = failed.try_recv() {
        panic!("{failure}");
    }
}

async fn put(member: &Member, key: &str, value: String) -> Result<i64, Error> {
    let request = PutRequest { key: key.to_owned().into(), value: value.into(), ..PutRequest::default() };
    member.propose(request).await.map(|outcome| outcome.unwrap().revision)
}

fn get(member: &Member, key: &str) -> Option<u64> {
    let result = member.store().range(&RangeQuery::new(KeyRange::Key(key.to_owned().into()))).unwrap();
    let value = result.records.first()?.decode().value;
    Some(std::str::from_utf8(&value).unwrap().parse().unwrap())
}

/// A read on any thread sees all that was acknowledged on any thread before it.
#[test]
fn a_linearizable_read_sees_all_that_was_acknowledged_before_it() {
    const TASKS: usize = 4;
    const ROUNDS: u64 = 60;
    let directory = tempfile::tempdir().unwrap();
    let acknowledged: Arc<Vec<AtomicU64>> =
        Arc::new((0..SHARDS * TASKS).map(|_| AtomicU64::new(0)).collect());
    run(config(directory.path()), move |member, shard| {
        let acknowledged = Arc::clone(&acknowledged);
        async move {
            let tasks = (0..TASKS).map(|task| {
                let member = Arc::clone(&member);
                let acknowledged = Arc::clone(&acknowledged);
                tokio::spawn(async move {
                    let own = shard * TASKS + task;
                    for round in 1..=ROUNDS {
                        while put(&member, &format!("k{own}"), round.to_string()).await.is_err() {
                            // There is no leader yet, so nothing is in the log.
                            tokio::task::yield_now().await;
                        }
                        acknowledged[own].store(round, Ordering::SeqCst);
                        let before: Vec<u64> =
                            acknowledged.iter().map(|at| at.load(Ordering::SeqCst)).collect();
                        member.linearize().await.unwrap();
                        for (other, least) in before.into_iter().enumerate() {
                            let found = get(&member, &format!("k{other}")).unwrap_or(0);
                            assert!(found >= least, "k{other} is {found}, after {least} was acknowledged");
                        }
                    }
                })
            });
            for task in tasks.collect::<Vec<_>>() {
                task.await.unwrap();
            }
        }
    });
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let from = entry.path();
        let to = to.join(entry.file_name());
        if from.is_dir() {
            copy(&from, &to);
        } else {
            fs::copy(&from, &to).unwrap();
        }
    }
}

/// The first read after a kill sees all acknowledged writes, also if it is serializable.
#[test]
fn reads_after_a_restart_see_all_acknowledged_writes() {
    const PUTS: u64 = 500;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_owned();
    for start in 0..4_u64 {
        let path = path.clone();
        run(config(&path.join(start.to_string())), move |member, shard| {
            let path = path.clone();
            async move {
                if shard != 0 {
                    return;
                }
                assert_eq!(get(&member, "k"), (start * PUTS).checked_sub(1));
                let leases = member.lessor().lock().len();
                assert_eq!(leases as u64, start, "leases are kept too");
                assert_ne!(member.raft().leader(), 0);
                let grant = LeaseGrantRequest { ttl: 1_000, id: 1 + start as i64 };
                member.propose(grant).await.unwrap().unwrap();
                for number in start * PUTS..(start + 1) * PUTS {
                    assert_eq!(put(&member, "k", number.to_string()).await, Ok(2 + number as i64));
                }
                // A copy of the running member's files, as after a kill: most writes are only in the log.
                copy(&path.join(start.to_string()), &path.join((start + 1).to_string()));
            }
        });
    }
}

#[test]
fn a_request_that_is_too_large_never_enters_the_log() {
    let directory = tempfile::tempdir().unwrap();
    let config = Config { max_request_bytes: 1_000, ..config(directory.path()) };
    run(config, |member, shard| async move {
        if shard != 0 {
            return;
        }
        assert_eq!(put(&member, "k", "x".repeat(1_000)).await, Err(Error::RequestTooLarge));
        assert_eq!(member.raft().pending(), 0);
        assert_eq!(put(&member, "k", "7".into()).await, Ok(2));
    });
}

/// All names under a directory, with the bytes of the files.
fn list_files(directory: &Path) -> Vec<(PathBuf, Option<Vec<u8>>)> {
    let mut found = Vec::new();
    let mut entries: Vec<_> = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    entries.sort();
    for path in entries {
        if path.is_dir() {
            found.push((path.clone(), None));
            found.extend(list_files(&path));
        } else {
            found.push((path.clone(), Some(fs::read(&path).unwrap())));
        }
    }
    found
}

fn refused(config: Config) -> StartError {
    let (failures, _failed) = unbounded_channel();
    match Server::start(config, failures) {
        Ok(_) => panic!("the member started"),
        Err(error) => error,
    }
}

#[test]
fn an_interrupted_first_start_is_repeated() {
    let works = |config: Config| {
        run(config, |member, shard| async move {
            if shard == 0 {
                assert_eq!(put(&member, "k", "1".into()).await, Ok(2));
            }
        });
    };
    // The directories alone; with an empty backend; with a segment of the log that was not renamed yet.
    let directory = tempfile::tempdir().unwrap();
    let settings = config(directory.path());
    fs::create_dir_all(settings.data_dir.join("member")).unwrap();
    works(settings);

    let directory = tempfile::tempdir().unwrap();
    let settings = config(directory.path());
    fs::create_dir_all(settings.data_dir.join("member")).unwrap();
    let storage = backend::Storage::File(settings.backend_path());
    drop(backend::Backend::open(storage, backend::Options::default()).unwrap());
    fs::create_dir(settings.wal_dir()).unwrap();
    fs::write(settings.wal_dir().join("next.tmp"), [1; 100]).unwrap();
    works(settings);

    // With a separate log directory whose parents do not exist.
    let directory = tempfile::tempdir().unwrap();
    let wal_dir = Some(directory.path().join("else").join("where"));
    let settings = Config { wal_dir, ..config(directory.path()) };
    works(settings.clone());
    assert!(!settings.data_dir.join("member").join("wal").exists());
}

#[test]
fn a_directory_with_other_files_is_refused_and_not_changed() {
    let make = |names: &[&str]| {
        let directory = tempfile::tempdir().unwrap();
        for name in names {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, b"of somebody else").unwrap();
        }
        directory
    };
    for names in [
        &["data"] as &[&str],
        &["data/member/snap/db", "data/member/wal/0000000000000000-0000000000000000.wal"],
        &["data/member/wal/0000000000000000-0000000000000000.wal"],
    ] {
        let directory = make(names);
        let before = list_files(directory.path());
        let error = refused(config(directory.path()));
        assert!(matches!(error, StartError::NotOurs(..) | StartError::Damaged(..)), "{names:?}: {error}");
        assert!(list_files(directory.path()) == before, "{names:?} was changed");
    }
}

#[test]
fn a_directory_that_etcd_has_started_on_is_refused_until_its_file_is_removed() {
    let directory = tempfile::tempdir().unwrap();
    let settings = config(directory.path());
    run(settings.clone(), |_, _| async {});
    let snap = settings.data_dir.join("member").join("snap");
    fs::create_dir_all(&snap).unwrap();
    fs::write(snap.join("db"), b"etcd's").unwrap();
    let words = refused(settings.clone()).to_string();
    assert!(words.contains("migrate export --in-place"), "{words}");
    fs::rename(&snap, directory.path().join("away")).unwrap();
    run(settings, |_, _| async {});
}

/// A crash between a snapshot's record in the log and its install: the start completes it, and nothing is
/// served before that.
#[test]
fn an_interrupted_install_is_finished_at_the_start() {
    let directory = tempfile::tempdir().unwrap();
    let settings = config(directory.path());
    let write = |value: &'static str| {
        run(settings.clone(), move |member, shard| async move {
            if shard == 0 {
                put(&member, "k", value.to_owned()).await.unwrap();
            }
        });
    };
    write("1");
    let old = directory.path().join("old");
    copy(&settings.data_dir, &old);
    write("2");
    let settings_of = |data_dir: &Path| Config { data_dir: data_dir.to_owned(), ..settings.clone() };
    let open = |dir: &Path| {
        let options = backend::Options::default();
        backend::Backend::open(backend::Storage::File(settings_of(dir).backend_path()), options).unwrap()
    };
    let taken = apply::snapshot::take(&open(&settings.data_dir)).unwrap();
    let meta = taken.meta().clone();
    let body = settings_of(&old).snapshot_dir().join(apply::snapshot::file_name(meta.index));
    taken.write_to(fs::File::create_new(&body).unwrap()).unwrap();
    let applied = raft::Index(open(&old).consistent().index);
    assert!(applied < meta.index, "the snapshot is of a later state");
    {
        let disk = Arc::new(wal::RealDisk);
        let (mut log, _) = wal::Wal::open(disk, &settings_of(&old).wal_dir(), applied).unwrap();
        let state = raft::HardState { term: meta.term, vote: None, commit: meta.index };
        log.append_install(&meta, &state).and_then(|()| log.sync()).unwrap();
    }
    // The same member if it has kept the converted state in place of the body, and one more of another
    // leader.
    let kept = directory.path().join("kept");
    copy(&old, &kept);
    fs::remove_dir_all(settings_of(&kept).snapshot_dir()).unwrap();
    let store = open(&kept);
    for _ in 0..2 {
        let body = fs::File::open(&body).unwrap();
        apply::snapshot::prepare(&store, body, &meta, backend::Target::Beside).unwrap().keep().unwrap();
    }
    drop(store);
    for dir in [&old, &old, &kept, &kept] {
        run(settings_of(dir), |member, _| async move { assert_eq!(get(&member, "k"), Some(2)) });
        assert!(!body.exists(), "the body is of no more use");
        assert!(open(dir).find_kept(meta.index.0).unwrap().is_none());
    }
    // Without the file the member has neither the old nor the new state.
    let lost = directory.path().join("lost");
    copy(&settings.data_dir, &lost);
    {
        let (mut log, _) =
            wal::Wal::open(Arc::new(wal::RealDisk), &settings_of(&lost).wal_dir(), meta.index).unwrap();
        let meta = raft::SnapshotMeta { index: raft::Index(meta.index.0 + 10), ..meta };
        let state = raft::HardState { term: meta.term, vote: None, commit: meta.index };
        log.append_install(&meta, &state).and_then(|()| log.sync()).unwrap();
    }
    assert!(refused(settings_of(&lost)).is_damage());
}

/// A member stops at a committed entry of a later version, reports entry and version, and keeps the entry. It
/// does so at every start, until the binary knows that version.
#[test]
fn an_entry_of_a_later_version_stops_the_member_and_is_kept() {
    let directory = tempfile::tempdir().unwrap();
    let settings = config(directory.path());
    run(settings.clone(), |member, _| async move {
        put(&member, "k", "1".to_owned()).await.unwrap();
    });
    let odd = {
        let (mut log, recovered) =
            wal::Wal::open(Arc::new(wal::RealDisk), &settings.wal_dir(), raft::Index(0)).unwrap();
        let term = recovered.hard_state.term;
        let index = log.last_index().next();
        let data = Arc::from(*b"?");
        log.append(None, &[raft::Entry { term, index, kind: raft::EntryKind::Unknown(9), data }]).unwrap();
        log.sync().unwrap();
        index
    };
    for _ in 0..2 {
        let (failures, mut failed) = unbounded_channel();
        let server = Server::start(settings.clone(), failures).unwrap();
        let failure = failed.blocking_recv().unwrap();
        assert_eq!(failure.thread, "apply");
        let words = format!("entry {odd} of term ");
        assert!(failure.cause.starts_with(&words), "{failure}");
        assert!(
            failure.cause.contains(server::ETCD_VERSION) && failure.cause.contains("type 9"),
            "{failure}"
        );
        assert_eq!(server.member().raft().applied(), odd.0 - 1);
        assert_eq!(get(server.member(), "k"), Some(1));
        server.stop();
    }
}

#[test]
fn a_data_directory_in_use_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let (failures, _failed) = unbounded_channel();
    let server = Server::start(config(directory.path()), failures).unwrap();
    assert!(matches!(refused(config(directory.path())), StartError::InUse(_)));
    server.stop();
    run(config(directory.path()), |_, _| async {});
}

/// Without the log, redb may lack acknowledged entries.
#[test]
fn a_store_without_its_log_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    run(config(directory.path()), |_, _| async {});
    fs::remove_dir_all(config(directory.path()).wal_dir()).unwrap();
    assert!(refused(config(directory.path())).is_damage());
}

/// As in etcd, a request during a defragmentation waits for its end, and then runs one too.
#[test]
fn defragmentations_wait_for_each_other() {
    let directory = tempfile::tempdir().unwrap();
    let (failures, _failed) = unbounded_channel();
    let server = Server::start(config(directory.path()), failures).unwrap();
    let together = std::sync::Barrier::new(8);
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                together.wait();
                ::server::defragment(server.member()).unwrap();
            });
        }
    });
    assert_eq!(server.member().defragmentations.running(), 0);
    server.stop();
}

#[test]
fn a_log_directory_may_be_a_relative_path() {
    let named = |dir: &str| Config { wal_dir: Some(dir.into()), ..config(Path::new("x")) }.wal_dir();
    assert_eq!(named("wal"), Path::new("./wal"));
    assert_eq!(named("a/wal"), Path::new("a/wal"));
    assert_eq!(named("/wal"), Path::new("/wal"));
}

/// This member starts on the data of version 3.7.1, and rewrites it.
#[test]
fn the_data_of_an_earlier_version_is_read_and_rewritten() {
    let directory = tempfile::tempdir().unwrap();
    let settings = config(directory.path());
    let packed = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../state/mvcc/tests/format-1");
    let unpack = |name: &str, to: &Path| {
        fs::create_dir_all(to.parent().unwrap()).unwrap();
        let mut file = fs::File::create_new(to).unwrap();
        let mut packed = flate2::read::GzDecoder::new(fs::File::open(packed.join(name)).unwrap());
        std::io::copy(&mut packed, &mut file).unwrap();
        file
    };
    unpack("cairn.redb.gz", &settings.backend_path());
    let log = unpack("wal.gz", &settings.wal_dir().join("0000000000000000-0000000000000000.wal"));
    // Segments end in zeros, which were left out.
    log.set_len(64_000_000).unwrap();
    for _ in 0..2 {
        run(settings.clone(), move |member, shard| async move {
            let hash = member.store().hash_kv(0).unwrap();
            assert_eq!((hash.hash, hash.compact_revision, hash.revision), (455_056_164, 20, 50));
            while shard == 0 && member.backend().file().is_of_earlier_format().unwrap() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
    }
}
