//! Disks that are full, become read-only, or do not answer: real file systems in a mount namespace of the
//! test.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use api::etcdserverpb::auth_client::AuthClient;
use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    AuthenticateRequest, LeaseKeepAliveRequest, PutRequest, WatchCreateRequest, WatchRequest,
};
use etcd_client::{CompactionOptions, DeleteOptions, GetOptions};
use tests::{Cluster, Plan, Server, System, wait_for, wait_for_problem};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::UnboundedReceiverStream;

use crate::memory_limit::{cairn, has_history, wait_for_space_checks, write_history};
use crate::support::get;

/// The report of a copy that was given up before the disk was full.
const STOPPED: &str = "No space left on device: stopped writing";

/// Its end, if the size was known.
const FORESEEN: &str = "since at least";

/// A file system that is visible to this test only.
struct Disk {
    holder: Child,
    /// The namespace ends with this process.
    hold: Option<ChildStdin>,
    mounted: PathBuf,
    _directory: tempfile::TempDir,
}

impl Disk {
    /// Mounts a file system with the shell command `mount`, which gets the directory as `$1` and a directory
    /// for other files as `$2`.
    fn mount(mount: &str) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let mounted = directory.path().join("disk");
        std::fs::create_dir(&mounted)?;
        // A frozen file system must be thawed first, since processes that wait for it cannot be killed.
        let script = format!(
            "trap '' TERM INT HUP; {mount} && echo mounted && cat; fsfreeze -u \"$1\" 2> /dev/null; umount \"$1\""
        );
        let mut holder = Command::new("unshare")
            .args(["--mount", "--propagation", "private", "sh", "-c", &script, "sh"])
            .args([&mounted, &directory.path().join("image")])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("starting unshare")?;
        let mut line = String::new();
        BufReader::new(holder.stdout.take().context("a pipe")?).read_line(&mut line)?;
        if line.trim() != "mounted" {
            let words = std::io::read_to_string(holder.stderr.take().context("a pipe")?)?;
            holder.wait()?;
            bail!("mounting a file system needs root and Linux: {words}");
        }
        let hold = holder.stdin.take();
        Ok(Self { holder, hold, mounted, _directory: directory })
    }

    /// A tmpfs of this size.
    fn small(kib: u32) -> Result<Self> {
        Self::mount(&format!("mount -t tmpfs -o size={kib}k tmpfs \"$1\""))
    }

    /// An ext4 file system.
    fn usual() -> Result<Self> {
        Self::mount("truncate -s 200M \"$2\" && mkfs.ext4 -q -F \"$2\" && mount -o loop \"$2\" \"$1\"")
    }

    /// A Btrfs that compresses, with so many free MiB.
    fn compressing(free_mib: u32) -> Result<Self> {
        Self::mount(&format!(
            r#"truncate -s 500M "$2" && "$CAIRN_MKFS_BTRFS" -q --mixed -m single -d single "$2" >&2 &&
            mount -o loop,compress-force=zstd:1 "$2" "$1" &&
            fallocate -l $(($(df -m --output=avail "$1" | tail -n 1) - {free_mib}))M "$1/filler" && sync -f "$1""#
        ))
    }

    /// The path of the file system for this process and its children.
    fn path(&self) -> PathBuf {
        let inside = self.mounted.strip_prefix("/").unwrap_or(&self.mounted);
        Path::new("/proc").join(self.holder.id().to_string()).join("root").join(inside)
    }

    /// Runs a command in its namespace, on its directory.
    fn run(&self, command: &[&str]) -> Result<()> {
        let mut entering = Command::new("nsenter");
        entering.args(["--mount", "--target", &self.holder.id().to_string(), "--"]);
        let status = entering.args(command).arg(&self.mounted).status()?;
        ensure!(status.success(), "{command:?}: {status}");
        Ok(())
    }

    /// Fills the disk except for so many KiB.
    fn fill(&self, leave_kib: usize) -> Result<()> {
        let mut file = std::fs::File::create(self.path().join("filler"))?;
        while file.write_all(&[1; 64 << 10]).is_ok() {}
        let length = file.metadata()?.len();
        file.set_len(length.saturating_sub((leave_kib as u64) << 10))?;
        Ok(())
    }

    fn empty(&self) -> Result<()> {
        Ok(std::fs::remove_file(self.path().join("filler"))?)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        drop(self.hold.take());
        let _ = self.holder.wait();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_nearly_full_disk_is_reported_until_space_is_freed() -> Result<()> {
    let disk = Disk::small(300 << 10)?;
    let server = Server::start_alone(&disk.path().join("data"), &[])?;
    wait_for_problem(&server.endpoint(), "DiskSpaceLow", true).await?;
    disk.fill(100 << 10)?;
    wait_for_problem(&server.endpoint(), "DiskNearlyFull", true).await?;
    disk.run(&Vec::from_iter(api::problems::Kind::DiskNearlyFull.command().split(' ')))?;
    disk.empty()?;
    wait_for_problem(&server.endpoint(), "DiskNearlyFull", false).await?;
    server.client().await?.put("key", "value", None).await?;
    Ok(())
}

/// A copy of the store would take the space that the next writes need.
#[tokio::test]
#[ignore = "needs root"]
async fn a_defragmentation_leaves_space_for_writes() -> Result<()> {
    // Too small for the copies that a member makes by itself.
    let disk = Disk::small(200 << 10)?;
    let server = Server::start(&disk.path().join("data"), &[])?;
    let mut client = server.client().await?;
    for number in 0..8 {
        client.put(format!("k{number}"), vec![b'v'; 1_000_000], None).await?;
    }
    // What is at the end of the file stays, so the file does not get shorter by itself.
    client.defragment().await?;
    let deleted = client.delete("k0", Some(DeleteOptions::new().with_range("k7"))).await?;
    let revision = deleted.header().context("a header")?.revision();
    client.compact(revision, Some(CompactionOptions::new().with_physical())).await?;
    disk.fill(12 << 10)?;
    let refused = client.defragment().await.err().context("it is refused")?.to_string();
    ensure!(refused.contains("bytes of free disk space"), "{refused}");
    client.put("k1", "v", None).await?;
    disk.empty()?;
    client.defragment().await?;
    let size = client.status().await?.db_size();
    ensure!(size < 4_000_000, "the store still takes {size} bytes");
    // It fails even if there is no space to gain, since free pages may still hold a deleted secret.
    disk.fill(12 << 10)?;
    ensure!(client.defragment().await.is_err(), "it succeeds without a rewrite");
    Ok(())
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_full_disk_deletes_history_unless_a_job_occupies_it() -> Result<()> {
    let check = async |file: &str, is_temporary: bool| {
        let disk = Disk::small(300 << 10)?;
        let server = Server::start(&disk.path().join("data"), &["--keep-history=1h"])?;
        write_history(&server, 20).await?;
        let member = disk.path().join("data/member");
        std::fs::create_dir_all(member.join("drill"))?;
        std::fs::write(member.join(file), vec![0; 120 << 20])?;
        if is_temporary {
            wait_for_space_checks(&server).await?;
            ensure!(has_history(&server), "{file}");
            return Ok(());
        }
        wait_for("history is removed", async || (!has_history(&server)).then_some(())).await
    };
    tokio::try_join!(check("drill/state.redb", true), check("snap/tmp1", true), check("other", false))?;
    Ok(())
}

/// As in etcd, although it frees hardly any space.
#[tokio::test]
async fn a_defragmentation_erases_compacted_values_from_the_database() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let is_stored = || {
        let database = std::fs::read(directory.path().join("member/cairn.redb"));
        database.map(|bytes| bytes.windows(6).any(|part| part == b"leaked"))
    };
    let mut client = server.client().await?;
    client.put("secret", "leaked".repeat(5_000), None).await?;
    client.defragment().await?;
    ensure!(is_stored()?, "the value was never flushed");
    let revision = client.put("secret", "rotated", None).await?.header().context("a header")?.revision();
    client.compact(revision, None).await?;
    client.defragment().await?;
    ensure!(!is_stored()?, "the value is still in the database");
    Ok(())
}

/// A start on etcd's files and a restore stop before the disk is full, and remove what they wrote.
#[tokio::test]
#[ignore = "needs etcd, root"]
async fn a_disk_without_space_is_reported_and_keeps_its_files() -> Result<()> {
    // etcd reserves 128 MiB for its log.
    let disk = Disk::small(300 << 10)?;
    let data = disk.path().join("data");
    let restored = disk.path().join("restored");
    let etcd = Server::start_etcd(&data, &[])?;
    etcd.client().await?.put("k0000", vec![b'v'; 100], None).await?;
    etcd.client().await?.put("large", vec![b'v'; 1 << 20], None).await?;
    let (stopped, _) = etcd.terminate()?;
    let elsewhere = tempfile::tempdir()?;
    let backup = elsewhere.path().join("copy.db");
    std::fs::copy(data.join("member/snap/db"), &backup)?;
    disk.fill(1 << 10)?;

    let is_told = |words: &str| words.contains(STOPPED) && words.contains(FORESEEN);
    let (status, log) = Server::refusal(&data, &[])?;
    ensure!(status.code() == Some(1) && is_told(&log), "{status}: {log}");
    let restore = || {
        let mut command = Command::new(tests::binary());
        command.args(["snapshot", "restore", "--skip-hash-check", "--data-dir"]).args([&restored, &backup]);
        command.output()
    };
    let words = String::from_utf8(restore()?.stderr)?;
    ensure!(is_told(&words) && !restored.exists(), "{words}");

    // The data fit, but the WAL would have little room.
    disk.fill(12 << 10)?;
    let (status, log) = Server::refusal(&data, &[])?;
    ensure!(status.code() == Some(1) && is_told(&log), "{status}: {log}");
    ensure!(restore()?.status.success());

    disk.fill(24 << 10)?;
    all_there(&stopped.start_with(tests::binary())?, 1, 100).await
}

/// Puts values of this size until one fails. Returns the number of acknowledged ones.
async fn put_until_refused(server: &Server, bytes: usize) -> Result<usize> {
    let mut client = server.client_with_deadline().await?;
    for number in 0..2_000 {
        if client.put(format!("k{number:04}"), vec![b'v'; bytes], None).await.is_err() {
            return Ok(number);
        }
    }
    bail!("everything was acknowledged")
}

async fn all_there(server: &Server, acknowledged: usize, bytes: usize) -> Result<()> {
    let mut client = server.client().await?;
    for number in 0..acknowledged {
        let found = client.get(format!("k{number:04}"), None).await?;
        ensure!(found.kvs().first().is_some_and(|kv| kv.value().len() == bytes), "key {number} is not there");
    }
    client.put("k-again", "v", None).await?;
    Ok(())
}

fn one(data: &Path, wal: &Path) -> Result<Server> {
    Server::start_configured(data, |client, peer| {
        let text = |path: &Path| path.display().to_string();
        let flags = [
            ("--data-dir", text(data)),
            ("--wal-dir", text(wal)),
            ("--listen-client-urls", client.to_owned()),
            ("--advertise-client-urls", client.to_owned()),
            ("--listen-peer-urls", peer.to_owned()),
            ("--initial-advertise-peer-urls", peer.to_owned()),
            ("--initial-cluster", format!("default={peer}")),
        ];
        (flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]).collect(), Vec::new())
    })
}

/// The member stops with an error that names the cause when the disk fails. Once the disk works again, all
/// acknowledged keys are there.
async fn stops_and_comes_back(
    server: Server,
    bytes: usize,
    words: &str,
    heal: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let acknowledged = put_until_refused(&server, bytes).await?;
    let (stopped, status, log) = server.fails().await?;
    assert_eq!(status.code(), Some(1), "{status}");
    let last = log.last().context("a log")?;
    assert!(last.contains("the member is exiting because of an error") && last.contains(words), "{last}");
    heal()?;
    let server = stopped.start()?;
    all_there(&server, acknowledged, bytes).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_store_on_a_full_disk_stops_the_member_and_loses_nothing() -> Result<()> {
    let disk = Disk::small(32 << 10)?;
    let wal = tempfile::tempdir()?;
    let server = one(&disk.path().join("data"), &wal.path().join("wal"))?;
    disk.fill(512)?;
    stops_and_comes_back(server, 256 << 10, "No space left on device", || disk.empty()).await
}

#[tokio::test]
#[ignore = "needs root"]
async fn status_warns_of_a_disk_without_a_free_byte() -> Result<()> {
    let disk = Disk::small(4 << 20)?;
    let wal = tempfile::tempdir()?;
    let server = one(&disk.path().join("data"), &wal.path().join("wal"))?;
    ensure!(!cairn(&server, &["status"]).contains("The disk has"));
    // This flushes, so the member has nothing left to write.
    server.client().await?.defragment().await?;
    disk.run(&["mount", "-o", "remount,size=16m"])?;
    disk.fill(0)?;
    let status = cairn(&server, &["status"]);
    ensure!(status.contains("The disk has 0 B left"), "{status}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_member_without_room_for_its_snapshot_is_reported_and_recovers() -> Result<()> {
    let none = "--compression=none";
    let zstd = "--compression=zstd";
    for (compression, of_learner, repeats) in [(none, none, 1), (zstd, none, 25_000), (none, zstd, 1)] {
        let flags = ["--snapshot-count=2", "--snapshot-catchup-entries=1", compression];
        let disk = Disk::small(300 << 10)?;
        let mut cluster = Cluster::start(Plan::of(1).small_segments().flags(&flags)).await?;
        let mut client = cluster.client(&[0]).await?;
        let mut rng = tests::support::Rng(1);
        for key in 0..24 {
            let value: Vec<u8> =
                (0..125_000 / repeats).flat_map(|_| rng.below(u64::MAX).to_le_bytes()).collect();
            client.put(key.to_string(), value.repeat(repeats), None).await?;
        }
        // This flushes, so the log is dropped.
        client.defragment().await?;
        let learner = cluster.add(System::Cairn, true).await?;
        cluster.set_data_directory(learner, &disk.path().join("data"));
        disk.fill(12 << 10)?;
        cluster.flags_mut().push(of_learner.to_owned());
        cluster.start_member(learner)?;
        let status = || {
            let output =
                Command::new(tests::binary()).args(["status", "--endpoints", &cluster.endpoint(0)]).output();
            String::from_utf8(output.ok().filter(|output| output.status.success())?.stdout).ok()
        };
        let is_report = |line: &str| line.contains("cannot be sent a snapshot") && line.contains(STOPPED);
        let reported =
            wait_for("the reason", async || status().filter(|page| page.lines().any(is_report))).await;
        let page = reported.with_context(|| cluster.log_tails())?;
        ensure!(page.contains(FORESEEN) == (of_learner == none), "{page}");
        disk.empty()?;
        wait_for("the report ends", async || status().filter(|page| !page.contains("a snapshot"))).await?;
        cluster.ready().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_replica_refuses_a_snapshot_in_advance_until_it_fits() -> Result<()> {
    let disk = Disk::small(6 << 10)?;
    let mut cluster = Cluster::start_with_secret(Plan::of(1)).await?;
    let replica = cluster.expect_replica(&[0])?;
    put_mib(&cluster, 8).await?;
    cluster.set_data_directory(replica, &disk.path().join("data"));
    cluster.start_member(replica)?;
    cluster.ended(replica).await?;
    logs(&cluster, replica, FORESEEN).await?;
    disk.run(&["mount", "-o", "remount,size=16m"])?;
    cluster.restart(replica).await?;
    cluster.wait_for_same_data(&[0, replica]).await.map(drop)
}

/// The disk has space for the first segment of the log, but not for a second one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_log_on_a_full_disk_stops_the_member_and_loses_nothing() -> Result<()> {
    // 64,000,000 bytes for the first segment, and little more.
    let disk = Disk::small(64 << 10)?;
    let data = tempfile::tempdir()?;
    let server = one(&data.path().join("data"), &disk.path().join("wal"))?;
    let bigger = ["mount", "-o", "remount,size=256m"];
    stops_and_comes_back(server, 1 << 20, "No space left on device", || disk.run(&bigger)).await
}

/// ext4 becomes read-only by itself when its device fails.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_disk_that_becomes_read_only_stops_the_member_and_loses_nothing() -> Result<()> {
    let disk = Disk::usual()?;
    let server = one(&disk.path().join("data"), &disk.path().join("wal"))?;
    let mut client = server.client().await?;
    client.put("k0000", vec![b'v'; 9], None).await?;
    disk.run(&["mount", "-o", "remount,abort"])?;
    assert!(client.put("k0001", "v", None).await.is_err(), "nothing is acknowledged");
    let (stopped, status, log) = server.fails().await?;
    assert_eq!(status.code(), Some(1), "{status}");
    let last = log.last().context("a log")?;
    assert!(
        last.contains("the member is exiting because of an error") && last.contains("Read-only file system"),
        "{last}"
    );
    // The file system must be repaired first.
    let (status, log) = stopped.refusal()?;
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(log.contains("Read-only file system"), "{log}");
    disk.run(&["sh", "-c", "umount \"$0\" && mount -o loop \"$(dirname \"$0\")/image\" \"$0\""])?;
    let server = stopped.start()?;
    all_there(&server, 1, 9).await?;
    Ok(())
}

/// A leader cannot know whether its disk will answer again, so it does not wait.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_leader_with_a_stalled_disk_transfers_its_leadership() -> Result<()> {
    let mut cluster = Cluster::prepare(Plan::of(3).quick_elections())?;
    // Thawed first, also if the test fails: processes that wait for a frozen disk cannot be killed.
    let disk = Disk::usual()?;
    std::fs::create_dir(disk.path().join("data"))?;
    std::os::unix::fs::symlink(disk.path().join("data"), cluster.data_directory(0))?;
    for index in cluster.indexes() {
        cluster.start_member(index)?;
    }
    let leader = cluster.ready().await?;
    if leader != 0 {
        cluster.client(&[leader]).await?.move_leader(cluster.id(0)).await?;
    }
    wait_for("the one with the disk leads", async || (cluster.leader().await.ok()? == 0).then_some(()))
        .await?;
    let mut client = cluster.client(&cluster.others(0)).await?;
    client.put("before", "v", None).await?;
    disk.run(&["fsfreeze", "--freeze"])?;
    let others = cluster.others(0);
    // The other two members commit the first put, and the leader notices that its own disk does not answer.
    let written = client.put("during", "v", None).await;
    wait_for("another one leads", async || (cluster.leader_of(&others).await.ok()? != 0).then_some(()))
        .await?;
    let mut client = cluster.client(&others).await?;
    client.put("after", "v", None).await?;
    let found = client.get("during", None).await?.count();
    assert!(written.is_err() || found == 1, "what was acknowledged is there");
    wait_for("the log tells of the disk", async || {
        cluster.log(0).contains("the disk of the write-ahead log does not respond").then_some(())
    })
    .await?;
    let port = cluster.endpoint(0).rsplit(':').next().context("a port")?.parse()?;
    let ready = tokio::task::spawn_blocking(move || get(port, "/readyz")).await??;
    assert_eq!(ready.status, 503, "{}", ready.body);
    assert!(ready.body.contains("[-]linearizable_read failed"), "{}", ready.body);
    wait_for_problem(&cluster.endpoint(0), "DiskStalled", true).await?;
    disk.run(&["fsfreeze", "--unfreeze"])?;
    wait_for_problem(&cluster.endpoint(0), "DiskStalled", false).await?;
    let mut own = cluster.client(&[0]).await?;
    wait_for("it accepts a write", async || own.put("thawed", "v", None).await.ok()).await?;
    cluster.wait_for_same_data(&[0, 1, 2]).await?;
    wait_for("the log tells that the disk answers", async || {
        cluster.log(0).contains("the disk of the write-ahead log responds again").then_some(())
    })
    .await
}

/// The member still hears its leader, so only its own disk can tell it that the watch gets no events.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_member_with_a_stalled_disk_ends_watches_that_require_a_leader_and_forwards_renewals() -> Result<()>
{
    streams_beside_a_stalled_disk(false).await
}

/// Go's client gives up its leases at `no leader`, but turns to another member after a timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_member_with_a_stalled_disk_ends_renewals_with_a_timeout_if_it_must_check_permissions() -> Result<()>
{
    streams_beside_a_stalled_disk(true).await
}

/// A request that requires a leader, with a token unless that is empty.
fn with_leader<T>(messages: T, token: &str) -> tonic::Request<T> {
    let mut request = tonic::Request::new(messages);
    request.metadata_mut().insert("hasleader", tonic::metadata::MetadataValue::from_static("true"));
    if let Some(token) = token.parse().ok().filter(|_| !token.is_empty()) {
        request.metadata_mut().insert("token", token);
    }
    request
}

async fn streams_beside_a_stalled_disk(has_auth: bool) -> Result<()> {
    let mut cluster = Cluster::prepare(Plan::of(3).quick_elections())?;
    // Thawed first, also if the test fails.
    let disk = Disk::usual()?;
    std::fs::create_dir(disk.path().join("data"))?;
    std::os::unix::fs::symlink(disk.path().join("data"), cluster.data_directory(0))?;
    for index in cluster.indexes() {
        cluster.start_member(index)?;
    }
    cluster.ready().await?;
    let channel = tonic::transport::Channel::from_shared(cluster.endpoint(0))?.connect().await?;
    let mut client = cluster.client(&cluster.others(0)).await?;
    let id = wait_for("a lease is granted", async || client.clone().lease_grant(3_600, None).await.ok())
        .await?
        .id();
    let mut token = String::new();
    if has_auth {
        let login = AuthenticateRequest { name: "root".into(), password: "made-up".into() };
        let log_in = async || {
            // An election can interrupt each step. Its repetition is refused if the step has had its effect.
            let _ = client.user_add("root", "made-up", None).await;
            let _ = client.user_grant_role("root", "root").await;
            let _ = client.auth_enable().await;
            AuthClient::new(channel.clone()).authenticate(login.clone()).await.ok()
        };
        token = wait_for("root logs in", log_in).await?.into_inner().token;
    }
    // A stream of renewals, after its first response.
    let open_renewals = async || {
        let (sender, requests) = tokio::sync::mpsc::unbounded_channel();
        sender.send(LeaseKeepAliveRequest { id }).expect("the receiver is here");
        let requests = with_leader(UnboundedReceiverStream::new(requests), &token);
        let mut responses = LeaseClient::new(channel.clone()).lease_keep_alive(requests).await?.into_inner();
        responses.message().await?;
        Ok::<_, tonic::Status>((sender, responses))
    };
    let lost_leaders = |cluster: &Cluster| cluster.log(0).matches(r#""leader-member-id":"0""#).count();
    let lost_before = lost_leaders(&cluster);
    let (sender, mut renewals) =
        wait_for("the lease is renewed", async || open_renewals().await.ok()).await?;
    let watch = async || {
        let create = WatchCreateRequest { key: "k".into(), ..WatchCreateRequest::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let request = with_leader(tokio_stream::once(create).chain(tokio_stream::pending()), &token);
        WatchClient::new(channel.clone()).watch(request).await.map(tonic::Response::into_inner)
    };
    let mut responses = wait_for("a watch is accepted", async || watch().await.ok()).await?;
    assert!(responses.message().await?.context("a response")?.created);

    disk.run(&["fsfreeze", "--freeze"])?;
    let other = tonic::transport::Channel::from_shared(cluster.endpoint(1))?.connect().await?;
    let put = || with_leader(PutRequest { key: "k".into(), ..PutRequest::default() }, &token);
    wait_for("a put succeeds", async || KvClient::new(other.clone()).put(put()).await.ok()).await?;
    let ended = tokio::time::timeout(std::time::Duration::from_secs(120), responses.message()).await?;
    assert_eq!(ended.err().context("the watch ends")?.message(), "etcdserver: no leader");
    assert_eq!(watch().await.err().context("a new watch is refused")?.message(), "etcdserver: no leader");
    let expected = if has_auth { Err("etcdserver: request timed out".to_owned()) } else { Ok(()) };
    let outcome = |result: Result<(), tonic::Status>| result.map_err(|status| status.message().to_owned());
    let new_stream = async || (outcome(open_renewals().await.map(drop)) == expected).then_some(());
    wait_for("a new stream of renewals has the expected outcome", new_stream).await?;
    // The stream may have ended already.
    let _ = sender.send(LeaseKeepAliveRequest { id });
    let found = outcome(renewals.message().await.map(drop));
    // On a busy machine the member can lose its leader, which ends every stream that requires one.
    assert!(
        found == expected || lost_leaders(&cluster) > lost_before,
        "the open stream of renewals: {found:?}"
    );

    disk.run(&["fsfreeze", "--unfreeze"])?;
    wait_for("watches are accepted again", async || watch().await.ok()).await?;
    Ok(())
}

/// Without space for a snapshot a member refuses it and goes on. It catches up once the data fit, and needs
/// no space for a second copy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_snapshot_is_installed_once_there_is_space() -> Result<()> {
    const KEYS: usize = 16;
    // Too small for the log to be preallocated.
    let disk = Disk::small(9 << 10)?;
    let old = Cluster::start(Plan::of(1)).await?;
    let mut client = old.client(&[0]).await?;
    for number in 0..KEYS {
        client.put(format!("k{number:04}"), vec![b'v'; 1 << 20], None).await?;
    }
    let backup = old.directory().join("backup.db");
    let mut file = std::fs::File::create(&backup)?;
    let mut pieces = client.snapshot().await?;
    while let Some(piece) = pieces.message().await? {
        file.write_all(piece.blob())?;
    }
    // The log begins after the backup, so a new member gets a snapshot.
    let mut cluster = Cluster::prepare(Plan::of(1))?;
    cluster.restore(0, &backup, &[])?;
    drop(old);
    cluster.start_member(0)?;
    cluster.ready().await?;
    let joining = cluster.add(System::under_test(), true).await?;
    std::fs::create_dir(disk.path().join("data"))?;
    std::os::unix::fs::symlink(disk.path().join("data"), cluster.data_directory(joining))?;

    cluster.start_member(joining)?;
    let is_refusal = |line: &str| line.contains("snapshot") && line.contains(STOPPED);
    let refused = async || cluster.log(joining).lines().any(is_refusal).then_some(());
    wait_for("it refuses", refused).await.with_context(|| cluster.log_tails())?;
    cluster.client(&[0]).await?.put("meanwhile", "v", None).await?;
    assert!(cluster.running().contains(&joining), "{}", cluster.log_tails());

    disk.run(&["mount", "-o", "remount,size=29m"])?;
    let mut client = cluster.client(&[0]).await?;
    let id = cluster.id(joining);
    wait_for("it has caught up", async || client.member_promote(id).await.ok()).await?;
    cluster.wait_for_same_data(&[0, joining]).await?;
    let count = GetOptions::new().with_all_keys().with_count_only();
    let found = cluster.client(&[joining]).await?.get("", Some(count)).await?;
    assert_eq!(found.count(), KEYS as i64 + 1, "what was there, and what was written meanwhile");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_repair_waits_for_room_for_the_decompressed_data() -> Result<()> {
    let disk = Disk::small(400 << 10)?;
    let mut cluster = Cluster::start(Plan::of(3).flags(&["--auto-repair", "--compression=zstd"])).await?;
    let mut client = cluster.client(&[2]).await?;
    for number in 0..16 {
        client.put(format!("k{number}"), vec![b'v'; 1 << 20], None).await?;
    }
    cluster.terminate(2).await?;
    let data = disk.path().join("data");
    move_data(&cluster, 2, &data)?;
    cluster.flags_mut().extend(["--compression=none", "--scrub-interval=1s"].map(str::to_owned));
    cluster.restart(2).await?;
    // The reserve of 128 MiB, and half of the data.
    disk.fill(136 << 10)?;
    std::fs::rename(data.join("member/wal/0000000000000000-0000000000000000.wal"), disk.path().join("lost"))?;
    logs(&cluster, 2, "free bytes, but a repair may need").await?;
    disk.empty()?;
    logs(&cluster, 2, "the data will be decompressed").await?;
    logs(&cluster, 2, "the member has repaired itself").await
}

/// Moves the data of a stopped member.
fn move_data(cluster: &Cluster, index: usize, to: &Path) -> Result<()> {
    ensure!(Command::new("mv").arg(cluster.data_directory(index)).arg(to).status()?.success());
    Ok(std::os::unix::fs::symlink(to, cluster.data_directory(index))?)
}

async fn logs(cluster: &Cluster, index: usize, text: &str) -> Result<()> {
    let logged = wait_for(text, async || cluster.log(index).contains(text).then_some(())).await;
    logged.with_context(|| cluster.log_tails())
}

async fn put_mib(cluster: &Cluster, count: usize) -> Result<()> {
    let mut client = cluster.client(&[0]).await?;
    for number in 0..count {
        client.put(format!("k{number}"), vec![b'v'; 1 << 20], None).await?;
    }
    // This flushes, so the log is dropped.
    Ok(client.defragment().await.map(drop)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs btrfs, root"]
async fn copies_that_are_longer_than_the_free_space_fit_on_a_compressing_disk() -> Result<()> {
    let disk = Disk::compressing(44)?;
    let small = Disk::small(8 << 10)?;
    let backups = tempfile::tempdir()?;
    let url = format!("file://{}", backups.path().display());
    let flags = ["--snapshot-count=2", "--snapshot-catchup-entries=1", &format!("--backup-url={url}")];
    let mut cluster = Cluster::start(Plan::of(1).small_segments().flags(&flags)).await?;
    put_mib(&cluster, 48).await?;
    let learner = cluster.add(System::Cairn, true).await?;
    cluster.set_data_directory(learner, &disk.path().join("data"));
    cluster.start_member(learner)?;
    logs(&cluster, learner, "received and saved database snapshot").await?;
    let mut client = cluster.client(&[0]).await?;
    let id = cluster.id(learner);
    wait_for("it has caught up", async || client.member_promote(id).await.ok()).await?;
    cluster.wait_for_same_data(&[0, learner]).await?;
    cluster.client(&[learner]).await?.defragment().await?;

    let run = |disk: &Disk, line: &str| {
        let output = Command::new(tests::binary())
            .args(line.replace('@', &disk.path().to_string_lossy()).split(' '))
            .output()?;
        ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    };
    run(&disk, &format!("backup now --command-timeout=1m --endpoints={}", cluster.endpoint(0)))?;
    cluster.terminate(learner).await?;
    let save = format!("backup save @/saved {url}");
    for line in ["defrag --data-dir=@/data", &save, "snapshot restore @/saved --data-dir=@/restored"] {
        run(&disk, line)?;
    }
    let refusal = run(&small, &save).err().context("it does not fit without compression")?;
    ensure!(refusal.to_string().contains(STOPPED) && small.path().read_dir()?.count() == 0, "{refusal}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs btrfs, root"]
async fn a_repair_and_an_automatic_defragmentation_fit_on_a_compressing_disk() -> Result<()> {
    // The reserve of 128 MiB, and less than the data.
    let disk = Disk::compressing(172)?;
    let mut cluster = Cluster::start(Plan::of(3).small_segments().flags(&["--auto-repair"])).await?;
    put_mib(&cluster, 72).await?;
    cluster.wait_for_same_data(&[0, 1, 2]).await?;
    cluster.terminate(2).await?;
    move_data(&cluster, 2, &disk.path().join("data"))?;
    let database = std::fs::File::options().write(true).open(disk.path().join("data/member/cairn.redb"));
    database?.write_all(&[0x55; 4_096])?;
    disk.run(&["sync", "-f"])?;
    cluster.start_member(2)?;
    logs(&cluster, 2, "the member has repaired itself").await?;

    let mut client = cluster.client(&[2]).await?;
    client.defragment().await?;
    let deleted = client.delete("k0", Some(DeleteOptions::new().with_range("k4"))).await?;
    client.compact(deleted.header().context("a header")?.revision(), None).await?;
    logs(&cluster, 2, "defragmented the database automatically").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_member_whose_directory_cannot_be_replaced_is_not_removed_for_a_repair() -> Result<()> {
    let disk = Disk::small(400 << 10)?;
    let mut cluster = Cluster::start(Plan::of(3).small_segments().flags(&["--auto-repair"])).await?;
    put_mib(&cluster, 1).await?;
    cluster.terminate(2).await?;
    move_data(&cluster, 2, &disk.path().join("data"))?;
    std::fs::write(disk.path().join("data/member/cairn.redb"), [0x55; 8_192])?;
    for (mount, reason) in
        [("member/wal", "is mounted inside this directory"), ("member", "this directory is a mount point")]
    {
        disk.run(&["sh", "-c", &format!("mount --bind $0/data/{mount} $0/data/{mount}")])?;
        cluster.start_member(2)?;
        cluster.ended(2).await?;
        logs(&cluster, 2, reason).await?;
        let listed = cluster.client(&[0]).await?.member_list().await?;
        ensure!(listed.members().iter().any(|member| member.id() == cluster.id(2)), "it was removed");
        disk.run(&["sh", "-c", &format!("umount $0/data/{mount}")])?;
    }
    cluster.start_member(2)?;
    logs(&cluster, 2, "the member has repaired itself").await
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_segment_that_cannot_be_reserved_leaves_the_free_space_to_the_database() -> Result<()> {
    // A segment has 61 MiB.
    for free_mib in [40, 62] {
        let disk =
            Disk::mount(r#"truncate -s 100M "$2" && mkfs.ext4 -q -F -m 0 "$2" && mount -o loop "$2" "$1""#)?;
        disk.fill(free_mib << 10)?;
        let server = Server::start(&disk.path().join("data"), &[])?;
        server.client().await?.put("k0000", vec![b'v'; 1 << 20], None).await?;
        server.client().await?.defragment().await?;
        all_there(&server, 1, 1 << 20).await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_defragmentation_is_refused_in_advance_only_if_its_live_data_cannot_fit() -> Result<()> {
    let disk = Disk::small(150 << 10)?;
    let server = Server::start(&disk.path().join("data"), &[])?;
    let mut client = server.client().await?;
    let mut revision = 0;
    for number in 0..20 {
        let put = client.put(format!("k{}", number % 10), vec![b'v'; 1 << 20], None).await?;
        revision = put.header().context("a header")?.revision();
    }
    client.defragment().await?;
    client.compact(revision, Some(CompactionOptions::new().with_physical())).await?;
    // 10 MiB are live, and 16 MiB stay free.
    disk.fill(25 << 10)?;
    let refused = client.defragment().await.err().context("it is refused")?.to_string();
    ensure!(refused.contains(FORESEEN), "{refused}");
    disk.fill(30 << 10)?;
    client.defragment().await?;
    ensure!(client.status().await?.db_size() < 15 << 20);
    Ok(())
}

/// The file is longer than the free space, but most of its pages are free.
#[tokio::test]
#[ignore = "needs etcd, root"]
async fn a_conversion_needs_no_room_for_free_pages() -> Result<()> {
    let disk = Disk::small(250 << 10)?;
    let etcd = Server::start_etcd(&disk.path().join("data"), &[])?;
    etcd.client().await?.put("k0000", vec![b'v'; 100], None).await?;
    let (stopped, _) = etcd.terminate()?;
    std::fs::File::options().write(true).open(disk.path().join("data/member/snap/db"))?.set_len(64 << 20)?;
    disk.fill(20 << 10)?;
    all_there(&stopped.start_with(tests::binary())?, 1, 100).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn commands_of_root_use_its_reserved_blocks() -> Result<()> {
    let disk = Disk::mount(
        r#"truncate -s 200M "$2" && mkfs.ext4 -q -F -m 50 "$2" && mount -o loop "$2" "$1" &&
        fallocate -l 90M "$1/filler""#,
    )?;
    ensure!(rustix::fs::statvfs(disk.path())?.f_bavail == 0, "only reserved blocks are free");
    let backups = tempfile::tempdir()?;
    let url = format!("file://{}", backups.path().display());
    let cluster = Cluster::start(Plan::of(1).flags(&[&format!("--backup-url={url}")])).await?;
    let now = format!("backup now --command-timeout=1m --endpoints={}", cluster.endpoint(0));
    let save = format!("backup save @/saved {url}");
    for line in [now.as_str(), &save, "snapshot restore @/saved --data-dir=@/restored"] {
        let line = line.replace('@', &disk.path().to_string_lossy());
        let output = Command::new(tests::binary()).args(line.split(' ')).output()?;
        ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}
