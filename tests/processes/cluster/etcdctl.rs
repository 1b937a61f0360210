//! Commands of etcdctl that run for a while: they watch, mirror or measure a cluster.
//!
//! They need etcdctl from the directory in `CAIRN_ETCD_BIN_DIR`.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result, ensure};
use etcd_client::{Client, GetOptions, Txn, TxnOp};
use tests::{Cluster, Plan, wait_for};

/// etcdctl at some members.
pub(crate) fn etcdctl(endpoints: &[String]) -> Command {
    let mut command = Command::new(tests::etcd_binaries().join("etcdctl"));
    command.env("ETCDCTL_ENDPOINTS", endpoints.join(","));
    command.env("ETCDCTL_DIAL_TIMEOUT", "1m").env("ETCDCTL_COMMAND_TIMEOUT", "1m");
    command
}

/// Runs a command of etcdctl to its end. Returns its output.
pub(crate) fn run(command: &mut Command, line: &str) -> Result<String> {
    let output = command.args(line.split(' ')).output()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
    let out = text(&output.stdout);
    let error = text(&output.stderr);
    ensure!(output.status.success(), "{line}: {}\n{out}\n{error}", output.status);
    Ok(out)
}

/// A running command of etcdctl. It is killed when this is dropped.
pub(crate) struct Running {
    child: Child,
    lines: Arc<Mutex<Vec<String>>>,
}

impl Running {
    pub(crate) fn start(mut command: Command, line: &str) -> Result<Self> {
        let mut child = command.args(line.split(' ')).stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
        let printed = child.stdout.take().context("a pipe")?;
        let lines = Arc::new(Mutex::new(Vec::new()));
        let kept = Arc::clone(&lines);
        std::thread::spawn(move || {
            for line in BufReader::new(printed).lines().map_while(std::io::Result::ok) {
                kept.lock().expect("no reader of lines panics").push(line);
            }
        });
        Ok(Self { child, lines })
    }

    /// What it has printed so far.
    pub(crate) fn lines(&self) -> Vec<String> {
        self.lines.lock().expect("no reader of lines panics").clone()
    }

    /// True if it still runs.
    pub(crate) fn runs(&mut self) -> Result<bool> {
        Ok(self.child.try_wait()?.is_none())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The keys below a prefix, without the prefix, with their values and modification revisions.
async fn below(client: &mut Client, prefix: &str) -> Result<BTreeMap<String, (String, i64)>> {
    let found = client.get(prefix, Some(GetOptions::new().with_prefix())).await?;
    let entry = |kv: &etcd_client::KeyValue| {
        let key = kv.key_str()?;
        let value = kv.value_str()?;
        let rest = key.strip_prefix(prefix).context("it is below")?;
        Ok((rest.to_owned(), (value.to_owned(), kv.mod_revision())))
    };
    found.kvs().iter().map(entry).collect()
}

fn values(entries: &BTreeMap<String, (String, i64)>) -> BTreeMap<&str, &str> {
    entries.iter().map(|(key, (value, _))| (key.as_str(), value.as_str())).collect()
}

/// `make-mirror` copies existing keys, new ones, and those that are written after the leader was killed. It
/// keeps each revision in one transaction.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn a_mirror_follows_a_cluster_past_the_loss_of_its_leader() -> Result<()> {
    mirror_past_the_loss_of_a_leader(etcdctl).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cairns_mirror_follows_a_cluster_past_the_loss_of_its_leader() -> Result<()> {
    mirror_past_the_loss_of_a_leader(|endpoints| {
        let mut command = Command::new(tests::binary());
        command.args([
            "ctl",
            "--dial-timeout=1m",
            "--command-timeout=1m",
            "--endpoints",
            &endpoints.join(","),
        ]);
        command
    })
    .await
}

async fn mirror_past_the_loss_of_a_leader(etcdctl: fn(&[String]) -> Command) -> Result<()> {
    let mut source = Cluster::start(Plan::of(3)).await?;
    let target = Cluster::start(Plan::of(1)).await?;
    let command = etcdctl(&source.endpoints(&[0, 1, 2]));
    let mut client = source.client(&[0, 1, 2]).await?;
    for number in 0..50 {
        client.put(format!("app/{number}"), "before", None).await?;
        client.put(format!("other/{number}"), "before", None).await?;
    }
    let to = target.endpoint(0);
    let mut mirror =
        Running::start(command, &format!("make-mirror --prefix app/ --dest-prefix copy/of/ {to}"))?;
    let mut at_target = target.client(&[0]).await?;
    wait_for("what is there is mirrored", async || {
        below(&mut at_target, "copy/of/").await.ok().filter(|copies| copies.len() == 50)
    })
    .await?;

    let leader = source.leader().await?;
    let left = source.others(leader);
    for half in ["with all", "with two"] {
        for number in 40..60 {
            client.put(format!("app/{number}"), half, None).await?;
            client.delete(format!("app/{}", number - 40), None).await?;
            let both = ["app/left", "app/right"].map(|key| TxnOp::put(key, format!("{half} {number}"), None));
            client.txn(Txn::new().and_then(both)).await?;
        }
        client.put("app/half", half, None).await?;
        wait_for("changes are mirrored", async || {
            let copies = below(&mut at_target, "copy/of/").await.ok()?;
            copies.get("half").filter(|(value, _)| value == half).map(drop)
        })
        .await
        .with_context(|| source.log_tails())?;
        ensure!(mirror.runs()?, "the mirror goes on: {:?}", mirror.lines());
        let copies = below(&mut at_target, "copy/of/").await?;
        assert_eq!(values(&copies), values(&below(&mut client, "app/").await?));
        assert_eq!(copies["left"].1, copies["right"].1, "written at once, mirrored at once");
        if half == "with all" {
            source.kill(leader)?;
            source.leader_of(&left).await?;
            client = source.client(&left).await?;
        }
    }
    let all = at_target.get("", Some(GetOptions::new().with_all_keys().with_count_only())).await?;
    assert_eq!(
        all.count(),
        below(&mut at_target, "copy/of/").await?.len() as i64,
        "nothing else is mirrored"
    );
    Ok(())
}

const PERFORMANCE: &str = "/etcdctl-check-perf/";

/// Runs etcdctl's own checks of a cluster. The check of performance lasts a minute, and is stopped after the
/// puts of its first two seconds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn etcdctls_checks_pass() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let leader = cluster.leader().await?;
    let follower = cluster.others(leader)[0];
    let at = || etcdctl(&cluster.endpoints(&[follower]));
    let told = run(&mut at(), "check datascale --load=s")?;
    assert!(told.contains("PASS: Approximate system memory used : "), "{told}");
    let mut client = cluster.client(&[follower]).await?;
    let all = || Some(GetOptions::new().with_all_keys().with_count_only());
    assert_eq!(client.get("", all()).await?.count(), 0, "it has taken its keys away");

    let begun = std::time::Instant::now();
    let mut check = Running::start(at(), "check perf --load=s")?;
    let of_it = || Some(GetOptions::new().with_prefix().with_count_only());
    let puts = wait_for("it puts", async || {
        Some(client.get(PERFORMANCE, of_it()).await.ok()?.count()).filter(|puts| *puts >= 320)
    })
    .await?;
    // It puts 150 keys a second at most.
    let rate = puts as f64 / begun.elapsed().as_secs_f64();
    assert!(rate < 300.0, "{rate} puts a second");
    assert!(check.runs()?, "{:?}", check.lines());
    drop(check);
    // It refuses to start if there are keys of another run.
    let again = run(&mut at(), "check perf --load=s").err().context("refused")?;
    assert!(again.to_string().contains(r#"prefix "/etcdctl-check-perf/" has keys"#), "{again}");
    Ok(())
}

/// The whole check.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "etcdctl's check lasts a fixed minute; its beginning is looked at above"]
async fn etcdctls_check_of_performance_passes() -> Result<()> {
    let cluster = Cluster::start(Plan::of(3)).await?;
    let mut command = etcdctl(&cluster.endpoints(&[0, 1, 2]));
    let told = run(&mut command, "check perf --load=s")?;
    for word in ["PASS: Throughput is ", "PASS: Slowest request took ", "PASS: Stddev is "] {
        assert!(told.contains(word), "{word}: {told}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn a_list_that_hits_corruption_midway_names_the_file() -> Result<()> {
    use std::os::unix::fs::FileExt as _;
    let plan = Plan { systems: vec![tests::System::Cairn], ..Plan::of(0) };
    let mut cluster = Cluster::start(plan.flags(&["--compression=none", "--scrub-interval=0"])).await?;
    let mut client = cluster.client(&[0]).await?;
    for letter in 'a'..='z' {
        client.put(format!("k{letter}"), letter.to_string().repeat(100_000), None).await?;
    }
    drop(client);
    // This flushes, and empties the caches.
    cluster.terminate(0).await?;
    cluster.restart(0).await?;
    let path = cluster.data_directory(0).join("member/cairn.redb");
    let file = std::fs::File::options().write(true).open(&path)?;
    for (at, chunk) in (0_u64..).zip(std::fs::read(&path)?.chunks(1_024)) {
        if chunk == [b'p'; 1_024] {
            file.write_all_at(b"!", at * 1_024)?;
        }
    }
    let output = etcdctl(&cluster.endpoints(&[0])).args(["get", "--prefix", "k"]).output()?;
    let error = String::from_utf8(output.stderr)?;
    ensure!(!output.status.success() && output.stdout.is_empty() && error.contains("cairn.redb"), "{error}");
    Ok(())
}
