//! The restore drill, kept history and `--memory-mlock` under a small `--memory-limit`.

use anyhow::{Context as _, Result, ensure};
use etcd_client::{PutOptions, Txn, TxnOp};
use tests::{Server, wait_for};

use crate::support::metric;

const DRILLS: &str = "--backup-drill-schedule=* * * * * *";

/// The output of a command of the binary against this server.
pub(crate) fn cairn(server: &Server, arguments: &[&str]) -> String {
    let flags = ["--endpoints", &server.endpoint(), "--command-timeout=1m", "--dial-timeout=1m"];
    let output = std::process::Command::new(tests::binary()).args(arguments).args(flags).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

/// A size in `/proc/PID/status`.
fn mib(server: &Server, name: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", server.pid())).unwrap();
    let line = status.lines().find(|line| line.starts_with(name)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() >> 10
}

/// What the process has read.
fn read_mib(server: &Server) -> u64 {
    let io = std::fs::read_to_string(format!("/proc/{}/io", server.pid())).unwrap();
    io.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse::<u64>().unwrap() >> 20
}

fn is_short(server: &Server) -> bool {
    metric(server, "cairn_budget_withheld{resource=\"response_bytes\"}") > 0.0
}

/// Writes and compacts so many hundred old versions on a new server with `--keep-history`.
pub(crate) async fn write_history(server: &Server, hundreds: usize) -> Result<()> {
    let mut client = server.client().await?;
    client.put("config", "first-version", None).await?;
    client.put("config", "second-version", None).await?;
    for _ in 0..hundreds {
        let puts: Vec<_> = (0..100).map(|key| TxnOp::put(format!("{key}"), "", None)).collect();
        client.txn(Txn::new().and_then(puts)).await?;
    }
    let is_on = async || (metric(server, "cairn_history_keep_seconds") > 0.0).then_some(());
    wait_for("history is kept", is_on).await?;
    client.compact(3 + hundreds as i64, None).await?;
    Ok(())
}

/// Whether the oldest version of [`write_history`] can be read.
pub(crate) fn has_history(server: &Server) -> bool {
    cairn(server, &["get", "config", "--at=2"]).contains("first-version")
}

/// Waits for a lease to expire. By the same clock, the server has checked the space for its history twice.
pub(crate) async fn wait_for_space_checks(server: &Server) -> Result<()> {
    let mut client = server.client().await?;
    let lease = client.lease_grant(3, None).await?.id();
    let is_gone = async || (client.lease_time_to_live(lease, None).await.ok()?.ttl() < 0).then_some(());
    wait_for("the lease expires", is_gone).await
}

#[tokio::test]
async fn a_drill_of_more_data_than_memory_succeeds_within_the_limit() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let backups = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync"])?;
    let mut client = server.client().await?;
    for batch in 0..90 {
        let put = |key| TxnOp::put(format!("/pods/{batch}/{key}"), vec![7; 10_000], None);
        client.txn(Txn::new().and_then((0..100).map(put).collect::<Vec<_>>())).await?;
    }
    drop(client);
    server.terminate()?;
    let url = format!("--backup-url=file://{}", backups.path().display());
    let server = Server::start(directory.path(), &["--memory-limit=80MiB", &url, DRILLS])?;
    let has_succeeded = || server.log().iter().any(|line| line.contains("the restore drill succeeded"));
    // The time of all this work depends on the other tests, so only its progress has a deadline.
    for step in 1..=200 {
        let has_advanced = async || {
            let used = mib(&server, "RssAnon");
            assert!(used < 80, "{used} MiB");
            (has_succeeded() || read_mib(&server) >= 10 * step).then_some(())
        };
        wait_for("the backup or its drill advances", has_advanced)
            .await
            .with_context(|| server.log().join("\n"))?;
    }
    ensure!(has_succeeded(), "{}", server.log().join("\n"));
    Ok(())
}

#[tokio::test]
async fn short_memory_skips_the_drill_and_deletes_no_history() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let backups = tempfile::tempdir()?;
    let url = format!("--backup-url=file://{}", backups.path().display());
    let flags = ["--unsafe-no-fsync", "--memory-limit=64MiB", "--keep-history=1h", &url, DRILLS];
    let server = Server::start(directory.path(), &flags)?;
    write_history(&server, 200).await?;
    let mut client = server.client().await?;
    // The index and the lease each have a copy of these keys.
    let lease = client.lease_grant(600, None).await?.id();
    for key in 128..152 {
        client.put(vec![key; 1_000_000], "", Some(PutOptions::new().with_lease(lease))).await?;
    }
    wait_for("memory is short", async || is_short(&server).then_some(())).await?;
    wait_for_space_checks(&server).await?;
    ensure!(has_history(&server));
    let is_skip = |line: &str| line.contains("drill") && line.contains("memory");
    let is_shown = async || cairn(&server, &["status"]).lines().any(is_skip).then_some(());
    wait_for("the status shows the skipped drill", is_shown).await?;
    for name in ["MemoryShort", "JobSkipped"] {
        tests::wait_for_problem(&server.endpoint(), name, true).await?;
    }
    assert_eq!(metric(&server, "cairn_backup_drill_failures"), 0.0);
    Ok(())
}

#[tokio::test]
#[ignore = "needs root"]
async fn locked_memory_is_returned_after_a_burst() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--memory-mlock", "--memory-limit=128MiB"])?;
    let mut client = server.client().await?;
    let key = |number: usize| format!("{number:08}").repeat(500);
    let mut stream = client.watch(key(0), None).await?;
    for number in 1..100_000 {
        if stream.message().await?.context("the stream has ended")?.canceled() {
            break;
        }
        stream.watch(key(number), None).await?;
    }
    let peak = mib(&server, "RssAnon");
    drop((stream, client));
    let is_returned = async || (mib(&server, "RssAnon") < peak / 2 && !is_short(&server)).then_some(());
    wait_for("the memory is returned", is_returned).await?;
    wait_for("the memory is locked again", async || (mib(&server, "VmLck") > 0).then_some(())).await
}
