//! The modest clients: one renews 10,000 leases of five seconds, and one gets and puts a key 100 times per
//! second.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, PutRequest, RangeRequest,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::clients::Target;
use crate::client::{Connection, run_calls};

/// The number of leases, whose ids begin with 1.
pub(super) const LEASES: i64 = 10_000;
const TTL: i64 = 5;

/// Every lease is renewed once in so many ticks, which is about a third of its time to live.
const TICK: Duration = Duration::from_millis(10);
const TICKS_PER_RENEWAL: i64 = 160;

/// The latency of a request that fails or has no response within this time.
pub(super) const TIMEOUT: Duration = Duration::from_secs(3);

/// The effect of a load on the modest clients.
#[derive(Clone, Copy)]
pub(super) struct Noticed {
    /// From the time at which a request was due.
    pub(super) p99: Duration,
    /// The leases that were revoked by the end. None if the server does not respond then.
    pub(super) lost: Option<usize>,
}

/// Runs `load` beside the modest clients, which have a thread of their own. Latency is measured from the time
/// at which `load` calls its argument.
pub(super) fn beside<T>(target: &Target, load: impl FnOnce(&dyn Fn()) -> Result<T>) -> Result<(T, Noticed)> {
    let is_done = &AtomicBool::new(false);
    let (ready, is_ready) = mpsc::channel();
    let has_begun = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let clients = scope.spawn(move || run_calls(run(target, &ready, has_begun, is_done)));
        let result = is_ready
            .recv()
            .context("the leases were not granted")
            .and_then(|()| load(&|| has_begun.store(true, Ordering::Relaxed)));
        is_done.store(true, Ordering::Relaxed);
        let noticed = clients.join().ok().context("the bystander has panicked")??;
        Ok((result?, noticed))
    })
}

async fn run(
    target: &Target,
    ready: &mpsc::Sender<()>,
    has_begun: &AtomicBool,
    is_done: &AtomicBool,
) -> Result<Noticed> {
    let leases = target.connect().await?;
    let keys = target.connect().await?;
    tokio::task::spawn_local(renew(leases.clone()));
    let mut grants = JoinSet::new();
    for first in 1..=250 {
        let mut client = leases.lease();
        grants.spawn_local(async move {
            for id in (first..=LEASES).step_by(250) {
                client.lease_grant(LeaseGrantRequest { id, ttl: TTL }).await?;
            }
            Ok::<_, tonic::Status>(())
        });
    }
    grants.join_all().await.into_iter().collect::<Result<(), _>>()?;
    ready.send(())?;
    let mut ticks = interval(TICK);
    let mut requests = JoinSet::new();
    while !is_done.load(Ordering::Relaxed) {
        let due = ticks.tick().await;
        let latency = request(keys.clone(), due, requests.len() % 2 == 0);
        let is_measured = has_begun.load(Ordering::Relaxed);
        requests.spawn_local(async move { Some(latency.await).filter(|_| is_measured) });
    }
    let mut latencies: Vec<Duration> = requests.join_all().await.into_iter().flatten().collect();
    latencies.sort_unstable();
    let p99 = latencies.get(latencies.len() * 99 / 100).copied().unwrap_or(TIMEOUT);
    let left =
        timeout(TIMEOUT, keys.lease().lease_leases(LeaseLeasesRequest {})).await.ok().and_then(Result::ok);
    let kept = left
        .map(|left| left.get_ref().leases.iter().filter(|lease| (1..=LEASES).contains(&lease.id)).count());
    Ok(Noticed { p99, lost: kept.map(|kept| LEASES as usize - kept) })
}

async fn request(connection: Connection, due: Instant, is_put: bool) -> Duration {
    let mut kv = connection.kv();
    let key = "/bystander".into();
    let call = async {
        match is_put {
            true => kv.put(PutRequest { key, ..Default::default() }).await.map(drop),
            false => kv.range(RangeRequest { key, ..Default::default() }).await.map(drop),
        }
    };
    if let Ok(Ok(())) = timeout(TIMEOUT, call).await { due.elapsed() } else { TIMEOUT }
}

/// Renews all leases for ever, also those that are not granted yet. Opens a new stream if one fails.
async fn renew(connection: Connection) {
    let mut ticks = interval(TICK);
    let mut stream = None;
    for first in (1..=TICKS_PER_RENEWAL).cycle() {
        ticks.tick().await;
        let sender = stream.get_or_insert_with(|| {
            let (sender, requests) = tokio::sync::mpsc::unbounded_channel();
            let mut client = connection.lease();
            let reader = tokio::task::spawn_local(async move {
                let mut responses =
                    client.lease_keep_alive(UnboundedReceiverStream::new(requests)).await?.into_inner();
                while responses.message().await?.is_some() {}
                Ok::<_, tonic::Status>(())
            });
            (sender, reader)
        });
        for id in (first..=LEASES).step_by(TICKS_PER_RENEWAL as usize) {
            let _ = sender.0.send(LeaseKeepAliveRequest { id });
        }
        stream.take_if(|(_, reader)| reader.is_finished());
    }
}
