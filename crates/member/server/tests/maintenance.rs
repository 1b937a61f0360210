//! Backups and downgrades of a whole member, called on its own runtime thread.

use std::fs;
use std::io::Cursor;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::support::{TIMEOUT, calm_config, wait_for, wait_for_within, with_duties};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RequestOp, TxnRequest,
};
use backend::Backend;
use bolt::digest::Digest;
use controllers::membership::downgrade;
use server::{Config, DowngradeError, Member, Piece, SavedPieces, Server};
use tokio::sync::mpsc::unbounded_channel;

/// The largest number of simultaneous backups.
const MOST: usize = 8;

/// Starts a member, runs `work`, and stops the member.
fn run<F>(directory: &Path, work: impl Fn(Arc<Member>) -> F + Clone + Send + Sync + 'static)
where
    F: Future<Output = ()> + 'static,
{
    run_with(calm_config(directory.join("data")), work);
}

/// As [`run`], with these settings.
fn run_with<F>(config: Config, work: impl Fn(Arc<Member>) -> F + Clone + Send + Sync + 'static)
where
    F: Future<Output = ()> + 'static,
{
    let (failures, mut failed) = unbounded_channel();
    let config = Config { no_fsync: true, ..config };
    let mut server = Server::start(config, failures).unwrap();
    let member = Arc::clone(server.member());
    let (done, finished) = std::sync::mpsc::channel();
    server
        .serve(move |_| {
            let work = work.clone();
            let done = done.clone();
            let member = Arc::clone(&member);
            Box::pin(async move {
                member.ready().await;
                work(member).await;
                done.send(()).unwrap();
            })
        })
        .unwrap();
    let ended = finished.recv();
    // The thread of a backup may hold the database a little longer, and the next run opens it again.
    assert!(server.stop().wait(TIMEOUT), "the database is still open");
    if let Ok(failure) = failed.try_recv() {
        panic!("{failure}");
    }
    ended.unwrap();
}

async fn put(member: &Member, number: usize) {
    let key = format!("k{number:05}").into();
    let value = vec![b'v'; 1_000].into();
    member.propose(PutRequest { key, value, ..PutRequest::default() }).await.unwrap().unwrap();
}

/// Reads a whole backup: the database, and the version.
async fn read_backup(mut backup: SavedPieces) -> (Vec<u8>, String) {
    let mut database = Vec::new();
    let mut digest = Digest::default();
    let mut expected = None;
    while let Some(piece) = backup.recv().await {
        let Piece { bytes, remaining, version } = piece.unwrap();
        if expected == Some(0) {
            assert_eq!((&bytes[..], remaining), (&digest.finish()[..], 0));
            assert!(backup.recv().await.is_none());
            return (database, version);
        }
        assert!(bytes.len() == 32 * 1024 || remaining == 0, "{} bytes in a piece", bytes.len());
        let left = expected.unwrap_or(bytes.len() as u64 + remaining);
        assert_eq!(left, bytes.len() as u64 + remaining);
        expected = Some(remaining);
        digest.update(&bytes);
        database.extend_from_slice(&bytes);
    }
    panic!("a backup without an end");
}

/// The main revisions of all rows, and the names of all buckets.
fn rows(database: Vec<u8>) -> Vec<i64> {
    let mut reader = bolt::Reader::open(Cursor::new(database)).unwrap();
    assert!(reader.buckets().any(|bucket| bucket == b"authUsers"), "empty ones are there as well");
    let mut pairs = reader.pairs(b"key").unwrap();
    let mut rows = Vec::new();
    while let Some((key, _)) = pairs.next().unwrap() {
        rows.push(i64::from_be_bytes(key[..8].try_into().unwrap()));
    }
    rows
}

fn files(member: &Member) -> usize {
    fs::read_dir(member.config().snapshot_dir()).unwrap().count()
}

#[test]
fn a_backup_has_one_revision_under_writes() {
    let directory = tempfile::tempdir().unwrap();
    run(directory.path(), |member| async move {
        let grant = LeaseGrantRequest { id: 7, ttl: 600 };
        member.propose(grant).await.unwrap().unwrap();
        for number in 0..1_000 {
            put(&member, number).await;
        }
        let backup = server::start_save(&member).unwrap();
        let writing = async {
            for number in 0..500 {
                put(&member, number).await;
            }
        };
        let ((database, version), ()) = tokio::join!(read_backup(backup), writing);
        assert_eq!((version.as_str(), files(&member)), ("3.7.0", 0));
        let rows = rows(database);
        assert!(rows.len() >= 1_000);
        // Every revision up to the last one, and none twice.
        assert!(rows.iter().copied().eq(2..2 + rows.len() as i64));
    });
}

#[test]
fn a_slow_or_disconnected_client_blocks_no_other_backup() {
    let directory = tempfile::tempdir().unwrap();
    run(directory.path(), |member| async move {
        for number in 0..3_000 {
            put(&member, number).await;
        }
        let silent: Vec<SavedPieces> = (0..MOST).map(|_| server::start_save(&member).unwrap()).collect();
        put(&member, 0).await;
        let (database, _) = read_backup(server::start_save(&member).unwrap()).await;
        drop(silent);
        assert_eq!((rows(database).len(), files(&member)), (3_001, 0));
    });
}

#[test]
fn a_downgrade_lowers_the_version_and_survives_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let short = |version: &str| Ok(version.to_owned());
    run(directory.path(), move |member| async move {
        wait_for_version(&member, "3.7.0").await;
        assert_eq!(downgrade::cancel(&*member).await, short("3.7"), "there is nothing to cancel");
        assert_eq!(downgrade::validate(&*member, "3.5").await, Err(DowngradeError::Target));
        assert_eq!(downgrade::enable(&*member, "3.7.0").await, Err(DowngradeError::Target));
        assert_eq!(downgrade::enable(&*member, "none").await, Err(DowngradeError::Format));
        assert_eq!(downgrade::validate(&*member, "3.6").await, short("3.7"));
        assert_eq!(member.cluster().downgrade, None, "it was only asked");
        // From here on, the leader may lower the version at any moment.
        downgrade::enable(&*member, "3.6.0").await.unwrap();
        for again in [downgrade::enable(&*member, "3.6").await, downgrade::validate(&*member, "3.6").await] {
            let is_lowered = member.cluster().version.as_deref() == Some("3.6.0");
            assert!(
                again == Err(DowngradeError::UnderWay) || is_lowered && again == Err(DowngradeError::Target),
                "{again:?}"
            );
        }
    });
    run(directory.path(), move |member| async move {
        let downgrade = member.cluster().downgrade.clone().unwrap();
        assert_eq!((downgrade.enabled, downgrade.target_version.as_str()), (true, "3.6.0"));
        wait_for_version(&member, "3.6.0").await;
        // The version of the layout in backups follows.
        let (_, version) = read_backup(server::start_save(&member).unwrap()).await;
        assert_eq!((version.as_str(), member.cluster().storage_version()), ("3.6.0", "3.6.0"));
        downgrade::cancel(&*member).await.unwrap();
        assert!(!member.cluster().downgrade.as_ref().unwrap().enabled);
    });
    run(directory.path(), |member| async move { wait_for_version(&member, "3.7.0").await });
}

async fn wait_for_version(member: &Member, version: &str) {
    let condition = async || (member.cluster().version.as_deref() == Some(version)).then_some(());
    wait_for("the cluster's version", condition).await;
}

/// The space that a compaction frees goes back to the file system if it stays free, without a call of
/// Defragment.
#[test]
#[ignore = "needs time"]
fn a_compaction_shrinks_the_file() {
    /// The size of all values. Half of them are deleted.
    const PUT: usize = 24 << 20;
    for length in [100, 10_000] {
        let directory = tempfile::tempdir().unwrap();
        let config = with_duties(
            Config { space_interval: Duration::from_millis(1), ..calm_config(directory.path().join("data")) },
            |duties| duties.compaction_batch = (PUT / length / 50).max(1),
        );
        run_with(config, move |member| async move {
            let keys = PUT / length;
            let numbers: Vec<usize> = (0..keys).collect();
            for some in numbers.chunks(((1 << 20) / length).clamp(1, 1_000)) {
                // In the file, rows of the two halves alternate.
                let puts = some.iter().map(|number| PutRequest {
                    key: format!("{}/{number:08}", number % 2).into(),
                    value: vec![b'v'; length].into(),
                    ..PutRequest::default()
                });
                let success = puts.map(|put| RequestOp { request: Some(Request::RequestPut(put)) }).collect();
                member.propose(TxnRequest { success, ..TxnRequest::default() }).await.unwrap().unwrap();
            }
            member.backend().flush_all().unwrap();
            let full = member.backend().size();
            assert!(full >= PUT as u64, "{full}");
            let key = "0/".into();
            let range_end = "00".into();
            let half = DeleteRangeRequest { key, range_end, ..DeleteRangeRequest::default() };
            member.propose(half).await.unwrap().unwrap();
            let last = PutRequest { key: "last".into(), ..PutRequest::default() };
            let revision = member.propose(last).await.unwrap().unwrap().revision;
            member.propose(CompactionRequest { revision, physical: false }).await.unwrap().unwrap();
            service::ServiceHost::remove_compacted(&*member, revision, false).await;
            // A record is a value, a key, and some numbers.
            let live = (keys / 2) as u64 * Backend::row_cost(length + 32) + 1_000;
            // The copy is packed.
            let limit = live / 4 * 5 + (4 << 20);
            assert!(limit < full, "{full}");
            let given_back = async || {
                let size = member.backend().size();
                member.backend().flush_all().unwrap();
                let in_use = member.backend().size_in_use();
                assert!(in_use <= live || size >= full, "{size} of {full} bytes, and rows are still going");
                (in_use <= live && size <= limit).then_some(())
            };
            let what = format!("the space of values of {length} bytes");
            wait_for_within(Duration::from_secs(600), &what, given_back).await;
        });
    }
}

/// etcd's alert `etcdDatabaseQuotaLowSpace` fires while the file has over 95% of the quota. Deleting a fifth
/// of the keys does not make the file sparse, and three hours of checks would last longer than the test
/// waits.
#[test]
fn the_file_shrinks_below_the_quota_once_the_data_do() {
    const QUOTA: u64 = 16 << 20;
    for (length, deleted_fifths) in [(300, 1), (10_000, 1), (10_000, 5)] {
        let directory = tempfile::tempdir().unwrap();
        let config = Config {
            quota_bytes: QUOTA.try_into().unwrap(),
            space_interval: Duration::from_millis(200),
            ..calm_config(directory.path().join("data"))
        };
        run_with(config, move |member| async move {
            let mut numbers = 0..;
            while member.backend().size_in_use() < QUOTA / 100 * 98 {
                let puts = numbers.by_ref().take(100_000 / length).map(|number| PutRequest {
                    key: format!("{}/{number:08}", number % 5).into(),
                    value: vec![b'v'; length].into(),
                    ..PutRequest::default()
                });
                let success = puts.map(|put| RequestOp { request: Some(Request::RequestPut(put)) }).collect();
                member.propose(TxnRequest { success, ..TxnRequest::default() }).await.unwrap().unwrap();
            }
            member.backend().flush_all().unwrap();
            let fires = || member.backend().size() * 100 > QUOTA * 95;
            assert!(fires(), "{}", member.backend().size());
            let key = "0".into();
            let range_end = deleted_fifths.to_string().into();
            let deletion = DeleteRangeRequest { key, range_end, ..DeleteRangeRequest::default() };
            let revision = member.propose(deletion).await.unwrap().unwrap().revision;
            member.propose(CompactionRequest { revision, physical: false }).await.unwrap().unwrap();
            let what = format!("the alert ends with values of {length} bytes");
            wait_for_within(Duration::from_secs(60), &what, async || (!fires()).then_some(())).await;
        });
    }
}

/// A few hundred entries are far below `--snapshot-count` and `--snapshot-catchup-entries`.
#[test]
#[ignore = "needs time"]
fn large_values_do_not_make_the_wal_outgrow_a_small_quota() {
    let directory = tempfile::tempdir().unwrap();
    let config = Config { quota_bytes: 100 << 20, ..calm_config(directory.path().join("data")) };
    run_with(config.clone(), |member| async move {
        for number in 1..=220 {
            let put = PutRequest {
                key: "key".into(),
                value: vec![number; 1 << 20].into(),
                ..PutRequest::default()
            };
            let revision = member.propose(put).await.unwrap().unwrap().revision;
            if number % 20 == 0 {
                member.propose(CompactionRequest { revision, physical: true }).await.unwrap().unwrap();
                service::ServiceHost::remove_compacted(&*member, revision, true).await;
            }
        }
        let segments = || {
            let files = fs::read_dir(member.config().dir().wal()).unwrap().flatten();
            files.filter(|file| file.path().extension().is_some_and(|ending| ending == "wal")).count()
        };
        wait_for("two of four segments are left", async || (segments() == 2).then_some(())).await;
    });
    run_with(config, |member| async move { assert_eq!(member.store().current_revision(), 221) });
}
