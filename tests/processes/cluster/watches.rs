//! Watchers that resume through another member when theirs fails: no event is lost, duplicated or out of
//! order.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use etcd_client::{DeleteOptions, WatchOptions};
use tests::{Cluster, Link, Plan, System, connect_as, wait_for};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::load::{Event, Load, PREFIX, events_of, history, last_write};
use crate::members::{fill_too_much, keep_few_entries, snapshots_received};

const WRITES: u64 = 100;

/// A name and a password, where clients log in.
type User = Option<(&'static str, &'static str)>;

/// A watcher of all keys of the load. It resumes through the next member when a stream fails or is silent.
pub(crate) struct Follower {
    /// It has all events up to this revision.
    seen: Arc<AtomicI64>,
    stop: watch::Sender<bool>,
    task: JoinHandle<Result<Vec<Event>>>,
}

impl Follower {
    fn start(endpoints: Vec<String>, first: usize, idle_timeout: Duration) -> Self {
        Self::start_as(None, endpoints, first, idle_timeout)
    }

    /// As `start`, with a name and a password.
    pub(crate) fn start_as(user: User, endpoints: Vec<String>, first: usize, idle_timeout: Duration) -> Self {
        let seen = Arc::new(AtomicI64::new(0));
        let stop = watch::Sender::new(false);
        let task =
            tokio::spawn(follow(user, endpoints, first, idle_timeout, Arc::clone(&seen), stop.subscribe()));
        Self { seen, stop, task }
    }

    /// Waits until it has all events up to a revision. Returns them.
    async fn finish(self, end: i64) -> Result<Vec<Event>> {
        wait_for("a watcher has everything", async || {
            (self.seen.load(Ordering::Relaxed) >= end || self.task.is_finished()).then_some(())
        })
        .await?;
        self.stop.send_replace(true);
        self.task.await?
    }
}

async fn follow(
    user: User,
    endpoints: Vec<String>,
    first: usize,
    idle_timeout: Duration,
    seen: Arc<AtomicI64>,
    mut stop: watch::Receiver<bool>,
) -> Result<Vec<Event>> {
    let mut all: Vec<Event> = Vec::new();
    let mut at = first;
    while !*stop.borrow() {
        let endpoint = endpoints[at % endpoints.len()].clone();
        at += 1;
        let next = all.last().map_or(1, |event| event.revision + 1);
        let options = WatchOptions::new().with_prefix().with_start_revision(next);
        let opened = async {
            let mut client = connect_as(user, &[endpoint], Duration::from_secs(3_600)).await?;
            anyhow::Ok(client.watch(PREFIX, Some(options)).await?)
        };
        let Ok(Ok(mut watch)) = tokio::time::timeout(idle_timeout, opened).await else {
            // The member may be down. The pause only saves processor time.
            tokio::time::sleep(Duration::from_millis(20)).await;
            continue;
        };
        loop {
            let message = tokio::select! {
                message = tokio::time::timeout(idle_timeout, watch.message()) => message,
                _ = stop.wait_for(|stop| *stop) => return Ok(all),
            };
            let Ok(Ok(Some(message))) = message else { break };
            if message.canceled() {
                break;
            }
            let last = all.last().map_or(0, |event| event.revision);
            let events = events_of(&message)?;
            // A response has whole revisions, so the next one begins after it.
            ensure!(
                events.first().is_none_or(|event| event.revision > last.max(next - 1)),
                "revision {} after {last}, asked from {next}",
                events[0].revision
            );
            ensure!(events.is_sorted_by_key(|event| event.revision), "out of order");
            all.extend(events);
            seen.store(all.last().map_or(0, |event| event.revision), Ordering::Relaxed);
        }
    }
    Ok(all)
}

/// Stops the load, and compares the events of each watcher with the history.
pub(crate) async fn compare(
    cluster: &Cluster,
    load: Load,
    followers: Vec<Follower>,
    indexes: &[usize],
) -> Result<()> {
    load.finish(cluster, indexes).await?;
    let endpoints = cluster.endpoints(indexes);
    let end = wait_for("a last write is acknowledged", async || last_write(&endpoints).await.ok()).await?;
    let all = history(&endpoints[0], end).await?;
    for (number, follower) in followers.into_iter().enumerate() {
        let seen = follower.finish(end).await.with_context(|| format!("watcher {number}"))?;
        let parted = all.iter().zip(&seen).position(|(was, told)| was != told);
        assert_eq!(parted.map(|at| (&all[at], &seen[at])), None, "watcher {number}");
        assert_eq!(seen.len(), all.len(), "watcher {number}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_miss_nothing_while_members_are_killed_and_paused() -> Result<()> {
    let mut cluster =
        Cluster::start(Plan::of(3).quick_elections().flags(&["--snapshot-count", "300"])).await?;
    let endpoints = cluster.endpoints(&[0, 1, 2]);
    let idle_timeout = Duration::from_secs(1);
    let followers: Vec<Follower> =
        (0..6).map(|first| Follower::start(endpoints.clone(), first, idle_timeout)).collect();
    let load = Load::start(&cluster, &[0, 1, 2]);
    for round in 0..6 {
        load.progress(WRITES).await?;
        let leader = cluster.leader().await?;
        let index = if round % 2 == 0 { leader } else { cluster.others(leader)[0] };
        if round < 4 {
            cluster.kill(index)?;
            load.progress(WRITES).await?;
            cluster.restart(index).await?;
        } else {
            cluster.pause(index)?;
            load.progress(WRITES).await?;
            cluster.resume(index)?;
            cluster.leader().await?;
        }
    }
    compare(&cluster, load, followers, &[0, 1, 2]).await
}

/// Watchers stay connected to a member that falls behind and installs a snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_of_a_member_that_is_sent_a_snapshot_miss_nothing() -> Result<()> {
    if System::under_test() == System::Etcd {
        println!("SKIPPED: watchers of etcd 3.5.1 go back in time then (etcd-io/etcd 15271)");
        return Ok(());
    }
    let mut cluster = Cluster::start(keep_few_entries(Plan::of(3).links().small_segments())).await?;
    let leader = cluster.leader().await?;
    let behind = cluster.others(leader)[0];
    let others = cluster.others(behind);
    let load = Load::start(&cluster, &others);
    let endpoint = vec![cluster.endpoint(behind)];
    let idle_timeout = Duration::from_secs(3_600);
    let followers: Vec<Follower> =
        (0..4).map(|first| Follower::start(endpoint.clone(), first, idle_timeout)).collect();
    load.progress(WRITES).await?;
    for earlier in 0..2 {
        // The member is cut off, and its streams stay open. Then so much is written that it needs a snapshot.
        cluster.links().set_around(behind, 3, Link::Refused);
        fill_too_much(&cluster, &others).await?;
        load.progress(WRITES).await?;
        cluster.links().heal();
        load.progress(WRITES).await?;
        wait_for("it receives a snapshot", async || {
            snapshots_received(&cluster, behind).ok().filter(|received| *received > earlier)
        })
        .await?;
        cluster.leader().await?;
    }
    compare(&cluster, load, followers, &[0, 1, 2]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revision_that_exceeds_a_step_through_history_arrives_whole() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(1)).await?;
    let mut client = cluster.client(&[0]).await?;
    // Long keys make the deletion itself long.
    let keys = Vec::from_iter((10..45).map(|number| format!("/{number}{}", "k".repeat(100_000))));
    for key in &keys {
        client.put(key.as_str(), "v", None).await?;
    }
    let deleted = client.delete("/", Some(DeleteOptions::new().with_prefix())).await?;
    let revision = deleted.header().context("a header")?.revision();
    // After a restart, only the database has the events.
    cluster.terminate(0).await?;
    cluster.restart(0).await?;
    let options = WatchOptions::new().with_prefix().with_start_revision(revision);
    let mut stream = cluster.client(&[0]).await?.watch("/", Some(options)).await?;
    ensure!(stream.message().await?.context("a response")?.created());
    let response = tokio::time::timeout(tests::TIMEOUT, stream.message()).await??.context("the events")?;
    let received = response.events().iter().filter_map(|event| event.kv()?.key_str().ok());
    ensure!(received.eq(&keys), "{} events", response.events().len());
    Ok(())
}
