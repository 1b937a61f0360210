//! Kubernetes' updates at a fixed rate, alone or beside other work.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use api::etcdserverpb::RangeRequest;
use testkit::Random;
use tokio::sync::Semaphore;
use tonic::Status;

use super::kv::{offered, update};
use super::subject::{Settings, Subject, compact, revision};
use crate::engine::{Plan, Run, Shard, Usage, measure};
use crate::keys::{key, prefix_end, value};
use crate::load::{Timed, connect, offer};
use crate::metric::{Metric, Sample};

/// The size of a pod.
pub(super) const POD: usize = 10_000;

const PREFIX: &str = "update/";
const KEYS: u64 = 1_000;
/// Each of three members gets equally many.
const CONNECTIONS: usize = 6;

pub(super) fn at_rate(subject: &mut Subject<'_>, settings: &Settings, rate: f64) -> Result<Sample> {
    Updates::prepare(subject, rate, POD)?.alone(subject, settings)
}

/// Five small updates per second for ten minutes, with a compaction after five.
pub(super) fn small_cluster(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let half = Duration::from_secs(settings.sized(300));
    let address = subject.address();
    let ((), usage, calls) = Updates::prepare(subject, 5.0, 256)?.beside(subject, || {
        std::thread::sleep(half);
        compact(address, revision(address)?)?;
        std::thread::sleep(half);
        Ok(())
    })?;
    let mut sample = Sample::default();
    sample.set(Metric::Throughput, calls.len() as f64 / usage.seconds);
    sample.set(Metric::Cpu, usage.cpu);
    sample.set(Metric::WrittenEach, usage.written.map(|written| written as f64 / calls.len() as f64));
    sample.set(Metric::PeakRss, subject.probe.peak_rss().map(|bytes| bytes as f64));
    Ok(sample)
}

/// Compare-and-puts of random keys. One thread sends them, so that they are evenly spaced.
pub(super) struct Updates {
    rate: f64,
    length: usize,
}

impl Updates {
    /// Creates the keys.
    pub(super) fn prepare(subject: &Subject<'_>, rate: f64, length: usize) -> Result<Updates> {
        subject.fill(PREFIX, 0..KEYS, length)?;
        Ok(Updates { rate, length })
    }

    /// Measures one window.
    pub(super) fn alone(&self, subject: &Subject<'_>, settings: &Settings) -> Result<Sample> {
        let plan = Plan { threads: 1, ..subject.plan(settings) };
        offered(subject, &plan, self.rate, async |shard| self.calls(shard).await)
    }

    /// Sends updates for as long as `work` runs on another thread.
    pub(super) fn beside<T: Send>(
        &self,
        subject: &Subject<'_>,
        work: impl FnOnce() -> Result<T> + Send,
    ) -> Result<(T, Usage, Vec<Timed>)> {
        let addresses = subject.addresses.clone();
        let plan = Plan { addresses, threads: 1, warmup: Duration::ZERO, run: Run::ToTheEnd };
        let stop = &Arc::new(AtomicBool::new(false));
        let (open, opened) = channel();
        std::thread::scope(|scope| {
            let worker = scope.spawn(move || {
                let result = opened.recv().context("the updates did not begin").and_then(|()| work());
                stop.store(true, Ordering::Relaxed);
                result
            });
            let measured = measure(&plan, &subject.probe, async |shard: Shard<'_>| {
                let calls = self.calls(&shard).await?;
                let window = shard.ready()?;
                open.send(())?;
                offer(window, self.rate, Arc::clone(stop), calls).await
            });
            drop(open);
            let result = worker.join().map_err(|_| anyhow!("the working thread panicked"))?;
            let (usage, parts) = measured?;
            Ok((result?, usage, parts.concat()))
        })
    }

    /// A call for each connection. A key has at most one update in flight, so every comparison must succeed.
    async fn calls(&self, shard: &Shard<'_>) -> Result<Vec<impl AsyncFn() -> Result<(), Status> + use<>>> {
        let connections = connect(shard, CONNECTIONS).await?;
        let range_end = prefix_end(PREFIX);
        let list = RangeRequest { key: key(PREFIX, 0), range_end, keys_only: true, ..Default::default() };
        let idle = connections[0].kv().range(list).await?.into_inner().kvs;
        ensure!(idle.len() as u64 == KEYS, "{} keys in a response that should have {KEYS}", idle.len());
        let shared = Rc::new((Semaphore::new(idle.len()), RefCell::new(idle), RefCell::new(Random::new(1))));
        let calls = connections.into_iter().map(|connection| {
            let shared = Rc::clone(&shared);
            let value = value(self.length);
            async move || {
                let (permits, idle, random) = &*shared;
                // A failed update returns neither its key nor its permit.
                permits.acquire().await.expect("it is never closed").forget();
                let at = random.borrow_mut().below(idle.borrow().len() as u64);
                let mut object = idle.borrow_mut().swap_remove(at as usize);
                let request = update(&object.key, &value, object.mod_revision);
                let response = connection.kv().txn(request).await?.into_inner();
                if !response.succeeded {
                    return Err(Status::data_loss("a key does not have the revision of its last update"));
                }
                object.mod_revision = response.header.map_or(0, |header| header.revision);
                idle.borrow_mut().push(object);
                permits.add_permits(1);
                Ok(())
            }
        });
        Ok(calls.collect())
    }
}

/// Polls ten times a second, for at most `limit`.
pub(super) fn wait_for(what: &str, limit: Duration, mut is_done: impl FnMut() -> Result<bool>) -> Result<()> {
    let begun = Instant::now();
    while !is_done()? {
        ensure!(begun.elapsed() < limit, "{what} did not finish within {limit:?}");
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}
