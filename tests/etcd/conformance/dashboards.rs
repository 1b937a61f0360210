//! Compares the results of etcd's alerts and dashboards: Prometheus scrapes both servers while they get the
//! same calls, and answers the queries of etcd's own rules and panels (`queries.json`) for each of them.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::SystemTime;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tests::support::get;
use tests::{Port, wait_for};

use crate::call::Side;
use crate::pair::Pair;
use crate::workload;

const QUERIES: &str = include_str!("queries.json");

/// The names of the two servers in Prometheus. The queries only match names with "etcd".
const JOBS: [&str; 2] = ["etcd-itself", "etcd-cairn"];

/// Alerts on durations, which differ from run to run. Both servers must have a result.
const TIMES: [&str; 4] = [
    "etcdGRPCRequestsSlow",
    "etcdHighCommitDurations",
    "etcdHighFsyncDurations",
    "etcdMemberCommunicationSlow",
];

/// Both servers run without fsync here, and etcd then has no such observations.
const SYNCS: [&str; 2] = ["etcdHighFsyncDurations", "walFsync"];

/// Panels whose numbers must be equal, and those that may differ a little, since the scrapes are not
/// simultaneous.
const SAME: [&str; 5] = ["up", "watchStreams", "leaseStreams", "leaderElections", "raftProposals"];
const NEAR: [&str; 2] = ["rpcRate", "rpcFailedRate"];

/// The labels of a result, without those that tell the servers apart, and its value.
type Results = BTreeMap<String, f64>;

struct Prometheus {
    process: Child,
    port: Port,
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns the number of queries with different results, and prints them.
pub(crate) async fn run(binary: &Path) -> Result<usize> {
    let pair = tokio::task::spawn_blocking(|| Pair::start(&["--metrics", "extensive"])).await??;
    let directory = tempfile::tempdir()?;
    let parties = [&pair.etcd, &pair.cairn];
    let targets = parties.map(|system| system.endpoints[0].trim_start_matches("http://"));
    let prometheus = Prometheus::start(binary, directory.path(), targets)?;
    // A rate needs samples from before the calls.
    prometheus.has_scraped(0.0, 3.0).await?;
    let mut open = Vec::new();
    for system in parties {
        open.push(workload::run(&mut Side::connect(system.clone()).await?).await?);
    }
    let done = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs_f64();
    prometheus.has_scraped(done, 3.0).await?;
    prometheus.has_seen_commits().await?;

    let queries: Value = serde_json::from_str(QUERIES)?;
    let mut divergence = 0;
    let mut compare = |name: &str, [etcd, cairn]: [Results; 2], is_same: bool| {
        if !is_same {
            divergence += 1;
            println!("{name}\n   etcd:  {etcd:?}\n   cairn: {cairn:?}");
        }
    };
    for (name, query) in queries["alerts"].as_object().context("alerts")? {
        if SYNCS.iter().any(|syncs| name.starts_with(syncs)) {
            continue;
        }
        let query = query.as_str().context("a query")?;
        let is_time = TIMES.iter().any(|time| name.starts_with(time));
        let query = if is_time { query.rsplit_once('>').context("a limit")?.0 } else { query };
        let results = JOBS.map(|job| prometheus.ask(query, job));
        let [etcd, cairn] = results;
        let etcd = etcd?;
        let cairn = cairn?;
        let is_same = etcd.keys().eq(cairn.keys());
        compare(name, [etcd, cairn], is_same);
    }
    for (name, query) in queries["panels"].as_object().context("panels")? {
        if SYNCS.iter().any(|syncs| name.starts_with(syncs)) {
            continue;
        }
        let query = query.as_str().context("a query")?.replace("$__rate_interval", "1m");
        let [etcd, cairn] = JOBS.map(|job| prometheus.ask(&query.replace("$cluster", job), job));
        let etcd = etcd?;
        let cairn = cairn?;
        let is_near = |share: f64| {
            etcd.iter().zip(&cairn).all(|((_, etcd), (_, cairn))| (etcd - cairn).abs() <= share * etcd.abs())
        };
        let is_same = etcd.keys().eq(cairn.keys())
            && (!SAME.contains(&name.as_str()) || is_near(0.0))
            && (!NEAR.contains(&name.as_str()) || is_near(0.3));
        compare(name, [etcd, cairn], is_same);
    }
    // Both servers could have the same wrong result.
    let open_watches = prometheus.ask(&panel(&queries, "watchStreams", JOBS[1])?, JOBS[1])?;
    ensure!(open_watches.values().eq([&(workload::OPEN_WATCHES as f64)]), "open watches: {open_watches:?}");
    Ok(divergence)
}

fn panel(queries: &Value, name: &str, job: &str) -> Result<String> {
    Ok(queries["panels"][name].as_str().context("a panel")?.replace("$cluster", job))
}

impl Prometheus {
    fn start(binary: &Path, directory: &Path, targets: [&str; 2]) -> Result<Self> {
        let port = Port::reserve()?;
        let jobs = JOBS.iter().zip(targets).map(|(job, target)| {
            format!("- job_name: {job}\n  static_configs: [{{ targets: ['{target}'] }}]\n")
        });
        let jobs: String = jobs.collect();
        let config = directory.join("prometheus.yml");
        std::fs::write(&config, format!("global: {{ scrape_interval: 500ms }}\nscrape_configs:\n{jobs}"))?;
        let process = Command::new(binary)
            .arg(format!("--config.file={}", config.display()))
            .arg(format!("--storage.tsdb.path={}", directory.join("data").display()))
            .arg(format!("--web.listen-address=127.0.0.1:{}", port.number()))
            .arg("--log.level=error")
            .stdout(Stdio::null())
            .spawn()
            .context("starting Prometheus")?;
        Ok(Self { process, port })
    }

    /// Waits until there are so many samples of each server after a time.
    async fn has_scraped(&self, after: f64, samples: f64) -> Result<()> {
        wait_for("Prometheus has scraped both", async || {
            let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs_f64();
            let range = (now - after).clamp(1.0, 60.0) as u64;
            let query = format!("count_over_time(etcd_server_has_leader[{range}s])");
            JOBS.iter()
                .all(|job| self.ask(&query, job).is_ok_and(|found| found.values().any(|n| *n >= samples)))
                .then_some(())
        })
        .await
    }

    /// Waits until there is a rate of commits for each server, some seconds after the puts.
    async fn has_seen_commits(&self) -> Result<()> {
        const QUERY: &str = "rate(etcd_disk_backend_commit_duration_seconds_count[1m]) > 0";
        wait_for("both have written to their stores", async || {
            JOBS.iter().all(|job| self.ask(QUERY, job).is_ok_and(|found| !found.is_empty())).then_some(())
        })
        .await
    }

    /// The result of a query for one server, without values that are not a number, such as a quantile without
    /// samples.
    fn ask(&self, query: &str, job: &str) -> Result<Results> {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let answer = get(self.port.number(), &format!("/api/v1/query?query={encoded}"))?;
        let answer: Value = serde_json::from_str(&answer.body)?;
        ensure!(answer["status"] == "success", "{query}: {answer}");
        let mut results = Results::new();
        for result in answer["data"]["result"].as_array().context("results")? {
            let mut labels = result["metric"].as_object().context("labels")?.clone();
            labels.remove("instance");
            let is_of_other = labels.remove("job").is_some_and(|own| own != job);
            let value: f64 = result["value"][1].as_str().context("a value")?.parse()?;
            if !is_of_other && value.is_finite() {
                results.insert(serde_json::to_string(&labels)?, value);
            }
        }
        Ok(results)
    }
}
