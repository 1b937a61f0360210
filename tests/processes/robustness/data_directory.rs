//! Data directories that a server must refuse, must not change, or must repair.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};

use anyhow::{Context as _, Result, ensure};
use etcd_client::GetOptions;
use tests::{Server, Stopped};

/// Every file below a directory, without zeros at the end.
fn tree(directory: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            files.insert(path.clone(), Vec::new());
            files.extend(tree(&path)?);
        } else {
            files.insert(path.clone(), written(&path)?);
        }
    }
    Ok(files)
}

/// The bytes of a file without zeros at the end.
fn written(path: &Path) -> Result<Vec<u8>> {
    let mut bytes = fs::read(path)?;
    bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
    Ok(bytes)
}

/// The only segment of a small log.
fn segment(stopped: &Stopped) -> Result<PathBuf> {
    let mut segments: Vec<PathBuf> = fs::read_dir(stopped.directory().join("member/wal"))?
        .map(|entry| entry.map(|entry| entry.path()))
        .collect::<Result<_, _>>()?;
    segments.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
    segments.sort();
    segments.into_iter().next().context("a segment")
}

/// The server has refused to start: with an error, not with a crash, and with these words in the last line of
/// the log.
fn refused((status, log): (ExitStatus, String), words: &[&str]) {
    assert_eq!(status.code(), Some(1), "{log}");
    let last = log.lines().last().unwrap_or_default();
    assert!(words.iter().all(|word| last.contains(word)), "{words:?} are not all in {last}");
    assert!(!log.contains("panic"), "{log}");
}

/// A server that was killed after some puts, which are only in its log.
async fn killed_after_puts(directory: &Path) -> Result<Stopped> {
    let server = Server::start(directory, &[])?;
    let mut client = server.client().await?;
    for number in 0..199 {
        client.put(format!("k{number:03}"), "some value", None).await?;
    }
    // The last put covers several sectors.
    client.put("k199", vec![b'x'; 4_096], None).await?;
    server.kill()
}

async fn puts_found(server: &Server) -> Result<i64> {
    let counted = GetOptions::new().with_prefix().with_count_only();
    Ok(server.client().await?.get("k", Some(counted)).await?.count())
}

#[tokio::test]
async fn a_directory_in_use_is_refused_and_its_member_keeps_running() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    server.client().await?.put("k1", "v", None).await?;
    refused(Server::refusal(directory.path(), &[])?, &["in use by another process"]);
    server.client().await?.put("k2", "v", None).await?;
    assert_eq!(puts_found(&server).await?, 2);
    let server = server.kill()?.start()?;
    assert_eq!(puts_found(&server).await?, 2);
    Ok(())
}

#[tokio::test]
async fn a_file_is_refused_as_the_data_directory() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("file");
    fs::write(&file, "somebody's file")?;
    refused(Server::refusal(&file, &[])?, &["file", "not a directory"]);
    assert_eq!(fs::read_to_string(&file)?, "somebody's file");
    Ok(())
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_directory_of_real_etcd_is_left_alone_on_request() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let etcd = Server::start_etcd(directory.path(), &[])?;
    etcd.client().await?.put("k", "v", None).await?;
    let (stopped, _) = etcd.terminate()?;
    let before = tree(directory.path())?;
    refused(Server::refusal(directory.path(), &["--no-takeover"])?, &["belongs to etcd"]);
    assert!(before == tree(directory.path())?, "etcd's files have been touched");
    let etcd = stopped.start()?;
    assert_eq!(puts_found(&etcd).await?, 1);
    Ok(())
}

#[tokio::test]
async fn a_used_database_without_its_log_is_refused() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    server.client().await?.put("k", "v", None).await?;
    let (stopped, _) = server.terminate()?;
    let log = directory.path().join("member/wal");
    let aside = directory.path().join("aside");
    fs::rename(&log, &aside)?;
    for _ in 0..2 {
        refused(stopped.refusal()?, &["write-ahead log", "member/wal"]);
        assert!(!log.exists(), "a new log has been made beside the used database");
    }
    fs::rename(&aside, &log)?;
    assert_eq!(puts_found(&stopped.start()?).await?, 1);
    Ok(())
}

/// The log is in a directory of its own, and a restore replaces the data directory alone.
#[tokio::test]
async fn restored_data_refuse_a_foreign_log() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let [data, log, backup] = ["data", "log", "backup.db"].map(|name| directory.path().join(name));
    let server = Server::start(&data, &["--wal-dir", log.to_str().context("a name")?])?;
    let mut client = server.client().await?;
    client.put("k", "good", None).await?;
    let mut pieces = client.snapshot().await?;
    let mut file = Vec::new();
    while let Some(piece) = pieces.message().await? {
        file.extend_from_slice(piece.blob());
    }
    fs::write(&backup, file)?;
    client.put("k", "bad", None).await?;
    let (stopped, _) = server.terminate()?;
    fs::remove_dir_all(&data)?;
    let restore = [&["snapshot", "restore", "--data-dir"].map(Path::new)[..], &[&data, &backup]].concat();
    let restored = Command::new(tests::binary()).args(restore).output()?;
    ensure!(restored.status.success(), "{restored:?}");
    for _ in 0..2 {
        refused(stopped.refusal()?, &["belong to the", log.to_str().context("a name")?, "data/member"]);
    }
    let server = Server::start(&data, &[])?;
    let found = server.client().await?.get("k", None).await?;
    assert_eq!(found.kvs()[0].value(), b"good");
    Ok(())
}

/// As `etcdutl snapshot restore` leaves it without `--wal-dir`: the log that belongs to the data is beside
/// them.
#[tokio::test]
async fn restored_data_of_etcd_refuse_a_foreign_log() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let [data, old, log] = ["data", "old", "log"].map(|name| directory.path().join(name));
    let put_and_export = async |value: &str| {
        let server = Server::start(&data, &[])?;
        server.client().await?.put("k", value, None).await?;
        server.terminate()?;
        let exported = Command::new(tests::binary())
            .args(["migrate", "export", "--in-place", "--data-dir"])
            .arg(&data)
            .output()?;
        ensure!(exported.status.success(), "{exported:?}");
        anyhow::Ok(())
    };
    put_and_export("good").await?;
    ensure!(Command::new("cp").arg("-r").args([&data, &old]).status()?.success());
    put_and_export("bad").await?;
    fs::rename(data.join("member/wal"), &log)?;
    fs::remove_dir_all(&data)?;
    fs::rename(&old, &data)?;

    let flag = format!("--wal-dir={}", log.display());
    let before = tree(&data)?;
    let refusal = Server::refusal(&data, &[&flag])?;
    refused(refusal, &["belong to the", log.to_str().context("a name")?, "data/member/wal"]);
    assert!(before == tree(&data)?, "files have been touched");
    // A log that was copied there is no other one.
    fs::remove_dir_all(&log)?;
    ensure!(Command::new("cp").arg("-r").args([&data.join("member/wal"), &log]).status()?.success());
    let server = Server::start(&data, &[&flag])?;
    let found = server.client().await?.get("k", None).await?;
    assert_eq!(found.kvs()[0].value(), b"good");
    Ok(())
}

/// Root starts the member of a service that runs as another user.
#[tokio::test]
#[ignore = "needs root"]
async fn new_files_belong_to_the_owner_of_the_directory() -> Result<()> {
    const OWNER: u32 = 4711;
    let directory = tempfile::tempdir()?;
    chown(directory.path(), Some(OWNER), Some(OWNER))?;
    let stopped = killed_after_puts(directory.path()).await?;
    for path in tree(stopped.directory())?.keys() {
        assert_eq!(path.metadata()?.uid(), OWNER, "{}", path.display());
    }
    Ok(())
}

#[tokio::test]
async fn a_log_without_its_database_is_refused() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let stopped = killed_after_puts(directory.path()).await?;
    fs::remove_file(directory.path().join("member/cairn.redb"))?;
    let before = tree(directory.path())?;
    refused(stopped.refusal()?, &["write-ahead log", "cairn.redb"]);
    assert!(before == tree(directory.path())?, "files have been touched");
    Ok(())
}

#[tokio::test]
async fn a_damaged_byte_in_the_log_is_refused_with_its_position() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let stopped = killed_after_puts(directory.path()).await?;
    let path = segment(&stopped)?;
    let mut bytes = fs::read(&path)?;
    let put = bytes.windows(4).position(|window| window == b"k100").context("a put in the log")?;
    bytes[put] ^= 0x10;
    fs::write(&path, &bytes)?;
    let name = path.file_name().and_then(|name| name.to_str()).context("a name")?;
    for _ in 0..2 {
        refused(stopped.refusal()?, &["write-ahead log", name, "damaged at byte"]);
        assert!(fs::read(&path)? == bytes, "the log has been touched");
    }
    // With the old byte the server starts.
    bytes[put] ^= 0x10;
    fs::write(&path, &bytes)?;
    assert_eq!(puts_found(&stopped.start()?).await?, 200);
    Ok(())
}

#[tokio::test]
async fn a_torn_tail_is_truncated_and_logged() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let stopped = killed_after_puts(directory.path()).await?;
    let path = segment(&stopped)?;
    let mut bytes = fs::read(&path)?;
    // As if the power had failed during the last put: one of its sectors is not written.
    let put = bytes.windows(512).position(|window| window == [b'x'; 512]).context("the last put")?;
    let sector = put.next_multiple_of(512);
    bytes[sector..sector + 512].fill(0);
    // Neither is a mark behind it, which would prove that its sync had returned.
    bytes[put + 4_096..].fill(0);
    fs::write(&path, &bytes)?;
    let server = stopped.start()?;
    assert_eq!(puts_found(&server).await?, 199);
    let name = path.file_name().and_then(|name| name.to_str()).context("a name")?;
    assert!(
        server.log().iter().any(|line| line.contains("\"warn\"") && line.contains(name)),
        "the log tells nothing of a repair: {:#?}",
        server.log()
    );
    server.client().await?.put("k200", "v", None).await?;
    let server = server.kill()?.start()?;
    assert_eq!(puts_found(&server).await?, 200);
    Ok(())
}

#[tokio::test]
async fn a_port_in_use_is_refused_before_the_directory_is_touched() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let other = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let url = server.endpoint();
    let taken = ["--listen-client-urls", url.as_str()];
    refused(Server::refusal(other.path(), &taken)?, &["listen tcp", "in use"]);
    assert!(tree(other.path())?.is_empty());
    Ok(())
}
