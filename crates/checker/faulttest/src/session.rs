//! The phases of a run: start the cluster or connect to it, run the clients under faults, read everything
//! again, and clean up.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use api::etcdserverpb::DeleteRangeRequest;
use client::Settings;
use futures_util::future::{LocalBoxFuture, join_all};
use history_checker::edn::{string, vector};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::nemesis::Nemesis;
use crate::requests::{delete, get, list, prefix_end};
use crate::run::Run;
use crate::worker::{PROCESSES, Worker};
use crate::{Options, comparison, progress, workloads};

/// Records a run against the user's cluster if `external` is given, and otherwise against a new local
/// cluster. The run stops early when `interrupt` completes.
///
/// # Errors
/// Fails if the cluster does not start or respond, or if the files cannot be written.
pub fn record<'a>(
    options: &'a Options,
    external: Option<Settings>,
    interrupt: LocalBoxFuture<'a, ()>,
) -> LocalBoxFuture<'a, Result<()>> {
    Box::pin(async move { LocalSet::new().run_until(session(options, external, interrupt)).await })
}

async fn session(
    options: &Options,
    external: Option<Settings>,
    mut interrupt: LocalBoxFuture<'_, ()>,
) -> Result<()> {
    // A directory that has only `logs` may be reused, since that is all that a failed start leaves behind.
    let is_used = options
        .directory
        .read_dir()
        .is_ok_and(|mut entries| entries.any(|entry| entry.is_ok_and(|entry| entry.file_name() != "logs")));
    ensure!(
        !is_used,
        "{} is not empty; choose another --out, or check the run that is recorded there with --history",
        options.directory.display()
    );
    let (run, cluster) = tokio::select! {
        started = start(options, external) => started?,
        () = &mut interrupt => bail!("interrupted"),
    };
    let cluster = cluster.as_ref();
    announce(&run, cluster)?;
    let mut clients = workloads::spawn(&run);
    let result = tokio::select! {
        () = work(&run, cluster, &mut clients) => Ok(()),
        result = flush_periodically(&run, cluster) => result,
        () = interrupt => Err(anyhow!("the run was interrupted")),
    };
    run.stop();
    if let Err(error) = result {
        run.recorder.mark_undecided(&format!("{error:#}"));
    }
    join_clients(&run, &mut clients).await;
    match cluster {
        Some(cluster) => cluster.record_exits(&run),
        None => remove_keys(&run).await,
    }
    run.recorder.finish()
}

async fn start(options: &Options, external: Option<Settings>) -> Result<(Rc<Run>, Option<Cluster>)> {
    if let Some(settings) = external {
        // An endpoint's URL can contain a password, which must not appear in the histories.
        let name = |endpoint: &String| endpoint.rsplit('@').next().unwrap_or_default().to_owned();
        let names = settings.endpoints.iter().map(name).collect();
        let run = Run::new(options, settings, names);
        check_external_cluster(&run).await?;
        return Ok((run, None));
    }
    if std::env::var_os("ETCDCTL_ENDPOINTS").is_some() {
        progress("ETCDCTL_ENDPOINTS is ignored. To test that cluster, use --endpoints.");
    }
    let cluster = Cluster::prepare(options)?;
    let (names, endpoints) =
        (0..cluster.size()).map(|index| (cluster.name(index), cluster.endpoint(index))).unzip();
    let run = Run::new(options, Settings { endpoints, ..Settings::default() }, names);
    cluster.boot(&run).await?;
    Ok((run, Some(cluster)))
}

/// Checks that the user's endpoints belong to one cluster, in which the test's key prefix is writable and
/// unused. Some endpoints may be down.
async fn check_external_cluster(run: &Run) -> Result<()> {
    let prefix = &run.options.prefix;
    let read_prefix = async |index| run.connect(index).await?.call(get(prefix)).await;
    let mut cluster = None;
    for (index, result) in join_all((0..run.names.len()).map(read_prefix)).await.into_iter().enumerate() {
        let name = &run.names[index];
        match result.map(|response| response.header.unwrap_or_default()) {
            Ok(header) => {
                let (id, first) = *cluster.get_or_insert((header.cluster_id, name));
                ensure!(id == header.cluster_id, "{first} and {name} belong to different clusters");
                let is_wanted = run.options.cluster_id.is_none_or(|wanted| wanted == id);
                ensure!(
                    is_wanted,
                    "{name} belongs to cluster {id:x}, not to the cluster given in --cluster; check \
                     --endpoints"
                );
                run.hints.revision.set(header.revision);
            }
            Err(error) if error.is(api::Error::PermissionDenied) => {
                bail!("cannot read {prefix}: {error}; choose another --prefix")
            }
            Err(error) => {
                let reason = client::explain(&run.settings, &run.settings.endpoints[index]).await;
                progress(&reason.unwrap_or_else(|| format!("{name}: {error}")));
            }
        }
    }
    cluster.context("no endpoint is usable; if connecting or logging in is slow, raise --dial-timeout")?;
    let unusable = |error| anyhow!("cannot write below {prefix}: {error}");
    ensure!(
        run.call_any(list(prefix)).await.map_err(unusable)?.count == 0,
        "the test's key prefix {prefix} is already in use; run the command again, or choose another --prefix"
    );
    // The prefix has no keys, so this deletion only tests the permission to write.
    run.call_any(delete(prefix)).await.map(drop).map_err(unusable)
}

/// Starts the run's clock, records the settings in the journal, and prints what is being tested.
fn announce(run: &Run, cluster: Option<&Cluster>) -> Result<()> {
    let Options { length, seed, prefix, command, faults, planted, .. } = &run.options;
    let subject = cluster.map_or_else(|| run.names.join(", "), Cluster::describe);
    let detail = match cluster {
        Some(_) => format!("as new local processes, with --seed {seed}."),
        None => format!("with keys below {prefix}. Inject your faults now."),
    };
    let setup = format!(
        "{{:subject {}, :command {}, :servers {}, :nodes {}, :workloads {}, :faults {}, :planted {}}}",
        string(&subject),
        string(command),
        cluster.map_or(0, Cluster::size),
        vector(run.names[run.client_endpoints()].iter().map(|name| string(name))),
        vector(run.options.workloads().iter().map(|workload| string(workload.name()))),
        vector(faults.iter().map(|fault| string(fault.name()))),
        vector(planted.iter().map(|name| string(name))),
    );
    run.recorder.start();
    run.recorder.journal("setup", &setup);
    run.recorder.flush()?;
    progress(&format!("Testing {subject} for {} s, {detail}", length.as_secs()));
    Ok(())
}

/// Runs the clients and the nemesis for the length of the run. Then records the final reads and the members'
/// hashes.
async fn work(run: &Rc<Run>, cluster: Option<&Cluster>, clients: &mut JoinSet<()>) {
    let faults = async {
        if let Some(cluster) = cluster
            && let Err(error) = Nemesis::run(run, cluster).await
        {
            run.recorder.mark_undecided(&format!("{error:#}"));
            run.stop();
        }
    };
    let load = async {
        run.sleep_unless_stopped(run.options.length).await;
        run.stop();
        join_clients(run, clients).await;
    };
    tokio::join!(faults, load);
    progress("Comparing the members' data, and checking the recorded operations.");
    // As in Jepsen, each client has a process number, which starts below `PROCESSES`. No workload uses the
    // highest such number, so the worker for the final reads takes it.
    let mut worker = Worker::new(run, PROCESSES - 1, None);
    workloads::set::read_all(&mut worker).await;
    comparison::compare(&mut worker).await;
}

/// Flushes the histories every second, and prints the progress every ten. Returns only with an error.
async fn flush_periodically(run: &Run, cluster: Option<&Cluster>) -> Result<()> {
    let mut printed = 0;
    loop {
        sleep(Duration::from_secs(1)).await;
        cluster.inspect(|cluster| cluster.record_exits(run));
        run.recorder.flush()?;
        // `round(10)` is the number of ten-second periods that have passed, and `printed` is that number at
        // the last progress line.
        if printed < run.round(10) && !run.is_stopped() {
            printed = run.round(10);
            let now = run.recorder.now().as_secs_f64();
            progress(&format!("{now:5.1} s  {} operations have succeeded", run.recorder.successes.get()));
        }
    }
}

/// Waits for the clients to complete their operations, and aborts them after one request timeout. An aborted
/// operation has no completion in the history, as if its client had died.
async fn join_clients(run: &Run, clients: &mut JoinSet<()>) {
    let all = async {
        while let Some(result) = clients.join_next().await {
            if let Err(error) = result {
                run.recorder.mark_undecided(&format!("a test client failed: {error}"));
            }
        }
    };
    let _ = timeout(run.request_timeout(), all).await;
    clients.shutdown().await;
}

async fn remove_keys(run: &Run) {
    let prefix = &run.options.prefix;
    if let Err(error) =
        run.call_any(DeleteRangeRequest { range_end: prefix_end(prefix), ..delete(prefix) }).await
    {
        run.recorder.mark_undecided(&format!(
            "the test's keys could not be deleted ({error}); delete them with `cairn del --prefix {prefix}`"
        ));
    }
}
