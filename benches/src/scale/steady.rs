//! The load of kube-apiserver: updates of random pods at a fixed rate, watchers and compactions.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{CompactionRequest, WatchCreateRequest, WatchRequest};
use bytes::Bytes;
use testkit::Random;
use tokio::task::spawn_local;
use tokio_stream::StreamExt as _;
use tonic::Status;

use super::pods::{self, PREFIX};
use crate::client::{Connection, run_calls};
use crate::engine::Window;
use crate::keys::prefix_end;
use crate::load::offer;
use crate::rows::kv::update;

const COMPACTIONS: u32 = 4;

/// How long watchers may take for the last events.
const WATCH_LIMIT: Duration = Duration::from_secs(60);

pub(super) struct Updates {
    values: Vec<Bytes>,
    /// The keys without an update in flight, with their revisions.
    idle: RefCell<Vec<(Bytes, i64)>>,
    random: RefCell<Random>,
    revision: Cell<i64>,
    compacted: Cell<i64>,
}

impl Updates {
    /// Reads the revisions of all pods.
    pub(super) fn prepare(address: SocketAddr, values: &[Bytes]) -> Result<Rc<Updates>> {
        let mut idle = Vec::new();
        pods::list(address, true, |pod| idle.push((Bytes::copy_from_slice(&pod.key), pod.mod_revision)))?;
        let revision = idle.iter().map(|(_, revision)| *revision).max().context("there are no pods")?;
        Ok(Rc::new(Updates {
            values: values.to_vec(),
            idle: RefCell::new(idle),
            random: RefCell::new(Random::new(2)),
            revision: Cell::new(revision),
            compacted: Cell::new(0),
        }))
    }

    /// Returns the sorted latencies. Fails if an update or an event is lost.
    pub(super) fn run(
        self: &Rc<Self>,
        address: SocketAddr,
        rate: f64,
        duration: Duration,
        watchers: usize,
    ) -> Result<Vec<Duration>> {
        run_calls(async {
            let events = Rc::new(Cell::new(0));
            for _ in 0..watchers {
                spawn_local(watch(Connection::open(address).await?, self.revision.get(), events.clone()));
            }
            let connection = Connection::open(address).await?;
            let compactions = self.compact(connection.clone(), duration / (COMPACTIONS + 1));
            let this = self.clone();
            let call = async move || this.update(&connection).await;
            let start = Instant::now();
            let window = Window { start, end: Some(start + duration) };
            let (timed, ()) = tokio::try_join!(offer(window, rate, Arc::default(), vec![call]), compactions)?;
            let expected = watchers * timed.len();
            let ended = Instant::now();
            while events.get() != expected {
                ensure!(ended.elapsed() < WATCH_LIMIT, "{} of {expected} events have arrived", events.get());
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            let mut latencies: Vec<Duration> = timed.iter().map(|timed| timed.latency).collect();
            latencies.sort_unstable();
            Ok(latencies)
        })
    }

    async fn update(&self, connection: &Connection) -> Result<(), Status> {
        let below = |bound: usize| self.random.borrow_mut().below(bound);
        let idle = self.idle.borrow().len();
        if idle == 0 {
            return Err(Status::resource_exhausted("all pods have an update in flight"));
        }
        let (key, known) = self.idle.borrow_mut().swap_remove(below(idle));
        let request = update(&key, &self.values[below(self.values.len())], known);
        let response = connection.kv().txn(request).await?.into_inner();
        if !response.succeeded {
            return Err(Status::data_loss("a pod does not have the revision of its last update"));
        }
        let revision = response.header.map_or(0, |header| header.revision);
        self.revision.set(self.revision.get().max(revision));
        self.idle.borrow_mut().push((key, revision));
        Ok(())
    }

    /// Each compaction is to the revision at the previous one.
    async fn compact(&self, connection: Connection, interval: Duration) -> Result<()> {
        for _ in 0..COMPACTIONS {
            let revision = self.revision.get();
            tokio::time::sleep(interval).await;
            if self.compacted.replace(revision) < revision {
                connection.kv().compact(CompactionRequest { revision, physical: false }).await?;
            }
        }
        Ok(())
    }
}

async fn watch(connection: Connection, after: i64, events: Rc<Cell<usize>>) -> Result<()> {
    let create = WatchCreateRequest {
        key: PREFIX.into(),
        range_end: prefix_end(PREFIX),
        start_revision: after + 1,
        prev_kv: true,
        ..Default::default()
    };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    let mut responses = connection.watch().watch(requests).await?.into_inner();
    while let Some(response) = responses.message().await? {
        events.set(events.get() + response.events.len());
    }
    Ok(())
}
