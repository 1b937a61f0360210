//! The core of a member goes on when optional work panics, and waits only for its own WAL and database.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use etcd_client::{Compare, CompareOp, Txn, TxnOp};
use testkit::{Process, Signal};
use tests::support::{Rng, get};
use tests::{Cluster, Plan, System, wait_for};

use crate::commands::run;
use crate::leases::{count_keys, lease_a_key, renew_at};

const DUTIES: [&str; 19] = [
    "automatic compaction",
    "backups",
    "cluster secret",
    "cluster version",
    "corruption check",
    "defragmentation",
    "expiry of kept history",
    "handover",
    "leader placement",
    "memory limit",
    "promotion of learners",
    "quota",
    "quotas of tenants",
    "read rounds of backups",
    "repair",
    "repair of other members",
    "scrub",
    "space of kept history",
    "times of revisions",
];

/// Three members with every feature on.
fn everything(directory: &Path) -> Plan {
    crate::tls::certificates(directory);
    let flags = "--backup-url=file://DIR/backups --access-log=DIR/{name}.access --client-crl-file=DIR/revoked.crl --peer-crl-file=DIR/revoked.crl \
        --keep-history=1h --auto-compaction-retention=1h --corrupt-check-time=2s --scrub-interval=1s --auto-repair --auto-replace \
        --compression=zstd --memory-limit=1GiB --enable-console-writes --snapshot-catchup-entries=10";
    let flags = flags.replace("DIR", &directory.to_string_lossy());
    Plan::of(3).security(directory.to_owned()).small_segments().flags(&flags.split(' ').collect::<Vec<_>>())
}

fn cairn(cluster: &Cluster, index: usize, command: &str) -> Result<String> {
    run(&format!(
        "cairn {command} --endpoints {} --command-timeout 1m --dial-timeout 1m",
        cluster.endpoint(index)
    ))?
    .ok()
}

fn trace_file(cluster: &Cluster, index: usize) -> PathBuf {
    cluster.data_directory(index).with_extension("trace")
}

/// Attaches strace to all threads of a member.
fn strace(cluster: &mut Cluster, index: usize, options: &str) -> Result<Process> {
    let line = format!("-f -p {} -o {} {options}", cluster.pid(index)?, trace_file(cluster, index).display());
    let arguments: Vec<String> = line.split(' ').map(str::to_owned).collect();
    let tracer = Process::spawn(Path::new(&std::env::var("CAIRN_STRACE")?), &arguments, &[])?;
    tracer.ready_when(tests::TIMEOUT, || tracer.log_tail().contains("attached"))?;
    Ok(tracer)
}

/// Writes values that no cache has after a restart.
async fn write_values(cluster: &Cluster, bytes: usize) -> Result<()> {
    let mut client = cluster.client(&[0]).await?;
    let mut random = Rng(1);
    for number in 0..100 {
        client.put(format!("cold{number}"), random.bytes(bytes), None).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_in_an_optional_controller_stops_only_that_controller() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut plan = everything(directory.path());
    let failpoint = directory.path().join("failpoint");
    fs::write(&failpoint, "")?;
    plan.environment.push(("CAIRN_TEST_PANIC_FILE".to_owned(), failpoint.display().to_string()));
    let mut cluster = Cluster::start_with_secret(plan).await?;
    wait_for("all panics are reported", async || {
        let status = cairn(&cluster, 0, "status").ok()?;
        DUTIES.iter().all(|duty| status.contains(&format!("\"{duty}\" has panicked"))).then_some(())
    })
    .await?;
    tests::wait_for_problem(&cluster.endpoint(0), "TaskPanicked", true).await?;
    cluster.indexes().try_for_each(|index| cairn(&cluster, index, "put k v").map(drop))?;
    fs::remove_file(failpoint)?;
    wait_for("the duties run again", async || {
        let is_shared =
            cluster.indexes().any(|index| cluster.log(index).contains("all members share a secret"));
        cairn(&cluster, 0, "backup now").ok().filter(|_| is_shared)
    })
    .await?;
    ensure!(cluster.running().len() == 3);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, strace"]
async fn the_threads_of_the_core_touch_no_other_file() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut cluster = Cluster::start_with_secret(everything(directory.path())).await?;
    write_values(&cluster, 3_000).await?;
    let options = "-yY -s 0 -e trace=%file,%fstat,%fstatfs,getdents64,read,pread64,preadv,preadv2,write,pwrite64,fsync,fdatasync";
    let mut tracers = Vec::new();
    for index in cluster.indexes() {
        cluster.terminate(index).await?;
        cluster.start_member(index)?;
        tracers.push(strace(&mut cluster, index, options)?);
        cluster.ready().await?;
    }
    // Updates that fail return the stored value.
    let mut client = cluster.client(&[0]).await?;
    for key in (0..100).map(|number| format!("cold{number}")) {
        let update = Txn::new().when([Compare::mod_revision(&*key, CompareOp::Equal, 1)]);
        client.txn(update.and_then([TxnOp::put(&*key, "", None)]).or_else([TxnOp::get(key, None)])).await?;
    }
    lease_a_key(&mut client, "leased", 2).await?;
    for command in [
        "compact 50",
        "tenant set t --prefix /t/ --quota 10MB",
        "backup now",
        "ctl defrag",
        "log",
        "ctl endpoint hashkv",
    ] {
        cairn(&cluster, 0, command)?;
    }
    for index in [cluster.add(System::Cairn, true).await?, cluster.expect_replica(&[0])?] {
        cluster.start_member(index)?;
        tracers.push(strace(&mut cluster, index, options)?);
    }
    wait_for("the lease expires", async || {
        (count_keys(&mut client, "leased").await.ok()? == 0).then_some(())
    })
    .await?;
    for index in cluster.indexes() {
        wait_for("it serves", async || cluster.status(index).await).await?;
        let files = directory.path().display();
        let url = cluster.secure_endpoint(index);
        run(&format!("cairn status --endpoints {url} --dial-timeout 1m --command-timeout 1m --cacert {files}/ca.crt --cert {files}/root.crt --key {files}/root.key"))?.ok()?;
        let port = cluster.endpoint(index).rsplit_once(':').context("a port")?.1.parse()?;
        ["/metrics", "/health", "/readyz", "/console/"]
            .into_iter()
            .try_for_each(|path| get(port, path).map(drop))?;
    }
    for tracer in tracers {
        tracer.signal(Signal::TERM).and_then(|()| tracer.wait())?;
    }

    let trace: String = cluster
        .indexes()
        .map(|index| fs::read_to_string(trace_file(&cluster, index)))
        .collect::<Result<_, _>>()?;
    let touched: BTreeSet<_> = trace.lines().filter_map(thread_call_and_path).collect();
    let is_database = |call: &str, path: &str| path.contains(".redb") && !call.contains("statfs");
    ensure!(
        touched.iter().any(|(thread, call, path)| thread.starts_with("shard-")
            && call.starts_with("pread")
            && is_database(call, path)),
        "{touched:#?}"
    );
    // Otherwise shards read as usual, until a read is slow.
    let can_refuse = !trace.contains("EOPNOTSUPP");
    let is_forbidden = |(thread, call, path): &(&str, &str, &str)| match *thread {
        // The kernel has these in memory.
        _ if path.starts_with("/proc/") || path.starts_with("/sys/") => false,
        "peers" | "clock" => true,
        "wal" => is_database(call, path),
        thread => {
            thread.starts_with("shard-") && (!is_database(call, path) || *call == "pread64" && can_refuse)
        }
    };
    let forbidden: Vec<_> = touched.into_iter().filter(is_forbidden).collect();
    ensure!(forbidden.is_empty(), "{forbidden:?}");
    Ok(())
}

/// Parses a line such as `7<peers> read(3</etc/hosts>, …` or `7<peers> openat(AT_FDCWD</>, "/etc/hosts", …`.
fn thread_call_and_path(line: &str) -> Option<(&str, &str, &str)> {
    let (thread, rest) = line.split_once('<')?.1.split_once('>')?;
    let (call, arguments) = rest.trim_start().split_once('(')?;
    let path = &arguments[arguments.find("\"/").or_else(|| arguments.find("</"))? + 1..];
    Some((thread, call, path.split(['"', '>']).next()?))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, strace"]
async fn a_leader_whose_read_hangs_expires_no_lease() -> Result<()> {
    // Three members transfer the leadership. A single one has to wait for its read.
    for (size, ttl) in [(3, 10), (1, 5)] {
        let mut plan = Plan::of(size).flags(&["--election-timeout=1000", "--heartbeat-interval=100"]);
        plan.environment.push(("GOMAXPROCS".to_owned(), "1".to_owned()));
        let mut cluster = Cluster::start(plan).await?;
        write_values(&cluster, 20_000).await?;
        cluster.terminate(0).await?;
        cluster.restart(0).await?;
        cluster.make_leader(0).await?;
        let mut client = cluster.client(&[0]).await?;
        let hang = ttl + 3;
        let calls = "pread64,preadv,preadv2";
        let _tracer = strace(
            &mut cluster,
            0,
            &format!("-e trace={calls} -e inject={calls}:delay_enter={hang}s:when=1"),
        )?;
        let (lease, _) = lease_a_key(&mut client, "lock", ttl).await?;
        let began = Instant::now();
        let read = tokio::spawn(async move { client.get("cold7", None).await });
        let mut renewals = tokio::time::interval(Duration::from_millis(300));
        while !read.is_finished() {
            renewals.tick().await;
            ensure!(renew_at(&cluster.endpoint(size - 1), lease).await? == ttl, "the lease has expired");
        }
        ensure!(began.elapsed().as_secs() >= hang.unsigned_abs(), "the read did not hang");
        ensure!(size == 1 || cluster.leader().await? != 0);
    }
    Ok(())
}
