//! Watches: one put, many events.
//!
//! A value begins with the time of its put, so each event has its own latency. The number of puts without all
//! their events is limited. Otherwise the driver, which shares the cores, could fall behind and measure how
//! servers treat slow clients.

use std::cell::RefCell;
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use bytes::{Bytes, BytesMut};
use http::uri::PathAndQuery;
use prost::Message;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};

use super::subject::{CONNECTIONS, Settings, Subject, VALUE};
use crate::client::{Connection, Raw};
use crate::engine::{Shard, Window, measure};
use crate::keys::{key, prefix_end, value};
use crate::load::{Recorder, nanos, offer, total};
use crate::metric::Sample;
use testkit::Random;

const PREFIX: &str = "watch/";

/// The watchers and writers of a row.
#[derive(Clone, Copy)]
struct Shape {
    /// The number of watchers.
    watchers: usize,
    /// The number of streams, each with its own connection.
    streams: usize,
    /// The number of keys.
    keys: u64,
    /// What a watcher watches.
    each: Each,
    /// The rate of puts.
    pace: Pace,
    /// The bytes of a value.
    length: usize,
}

#[derive(Clone, Copy)]
enum Each {
    /// All keys: it gets every put.
    AllKeys,
    /// One key, which other watchers may watch, too.
    OneKey,
}

#[derive(Clone, Copy)]
enum Pace {
    /// As fast as events arrive, with at most this many puts in progress.
    UnderWay(usize),
    /// This many per second.
    PerSecond(f64),
}

pub(super) fn one_key(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let shape = Shape {
        watchers: 1000,
        streams: CONNECTIONS,
        keys: 1,
        each: Each::OneKey,
        pace: Pace::UnderWay(4),
        length: VALUE,
    };
    fan_out(subject, settings, shape)
}

pub(super) fn many_keys(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let shape = Shape {
        watchers: 100,
        streams: CONNECTIONS,
        keys: 10_000,
        each: Each::AllKeys,
        pace: Pace::UnderWay(32),
        length: VALUE,
    };
    fan_out(subject, settings, shape)
}

pub(super) fn rate(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let shape = Shape {
        watchers: 1000,
        streams: CONNECTIONS,
        keys: 1,
        each: Each::OneKey,
        pace: Pace::PerSecond(50.0),
        length: VALUE,
    };
    fan_out(subject, settings, shape)
}

/// So few events that their cost is that of waking threads.
pub(super) fn light(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let pace = Pace::PerSecond(20.0);
    let shape = Shape { watchers: 32, streams: 32, keys: 1, each: Each::OneKey, pace, length: VALUE };
    fan_out(subject, settings, shape)
}

/// Watchers of different keys, of which few get an event at a time, as controllers watch their objects.
pub(super) fn many_watchers(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let shape = Shape {
        watchers: 10_000,
        streams: CONNECTIONS,
        keys: 10_000,
        each: Each::OneKey,
        pace: Pace::PerSecond(1000.0),
        length: VALUE,
    };
    fan_out(subject, settings, shape)
}

/// Objects of the size of pods, which three API servers watch.
pub(super) fn pods(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let shape = Shape {
        watchers: 3,
        streams: 3,
        keys: 10_000,
        each: Each::AllKeys,
        pace: Pace::UnderWay(64),
        length: 20_000,
    };
    fan_out(subject, settings, shape)
}

/// The lease objects of 130,000 Kubernetes nodes, each of which is updated every ten seconds. Three API
/// servers watch them.
pub(super) fn node_leases(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let pace = Pace::PerSecond(13_000.0);
    fan_out(
        subject,
        settings,
        Shape { watchers: 3, streams: 3, keys: 130_000, each: Each::AllKeys, pace, length: 500 },
    )
}

/// One watcher of all keys at `watched`.
pub(super) fn all_keys_at(
    subject: &mut Subject<'_>,
    settings: &Settings,
    watched: SocketAddr,
    rate: f64,
) -> Result<Sample> {
    let shape = Shape {
        watchers: 1,
        streams: 1,
        keys: 10_000,
        each: Each::AllKeys,
        pace: Pace::PerSecond(rate),
        length: VALUE,
    };
    fan_out_at(subject, settings, shape, Some(watched))
}

/// 100,000 watchers at `watched`, a hundred for each key.
pub(super) fn crowd_at(
    subject: &mut Subject<'_>,
    settings: &Settings,
    watched: SocketAddr,
) -> Result<Sample> {
    let watchers = settings.sized(100_000) as usize;
    let pace = Pace::PerSecond(1_000.0);
    let shape =
        Shape { watchers, streams: CONNECTIONS, keys: 1_000, each: Each::OneKey, pace, length: VALUE };
    fan_out_at(subject, settings, shape, Some(watched))
}

fn fan_out(subject: &mut Subject<'_>, settings: &Settings, shape: Shape) -> Result<Sample> {
    fan_out_at(subject, settings, shape, None)
}

/// Without `watched`, the watchers are spread over the members.
fn fan_out_at(
    subject: &mut Subject<'_>,
    settings: &Settings,
    shape: Shape,
    watched: Option<SocketAddr>,
) -> Result<Sample> {
    LazyLock::force(&EPOCH);
    subject.probe.reset_peak();
    let plan = subject.plan(settings);
    let flow = Arc::new(Flow { fan: shape.watchers as u64, ..Flow::default() });
    let (usage, parts) = measure(&plan, &subject.probe, async |shard: Shard<'_>| {
        let mut streams = Vec::new();
        for (number, stream) in shard.share(shape.streams).enumerate() {
            streams.push(
                watch(&Connection::open(watched.unwrap_or(shard.address(number))).await?, shape, stream)
                    .await?,
            );
        }
        let connection = Connection::open(shard.address(0)).await?;
        let window = shard.ready()?;
        let recorder = Recorder::new(window);
        let mut readers = JoinSet::new();
        for stream in streams {
            readers.spawn_local(read(stream, flow.clone(), recorder.clone()));
        }
        tokio::select! {
            written = write(&shard, connection, window, shape, flow.clone()) => written?,
            Some(ended) = readers.join_next() => ended??,
        }
        Ok(recorder.borrow_mut().take())
    })?;
    subject.sample(&total(usage, parts))
}

/// Opens a stream with this number, and creates its share of the watchers.
async fn watch(connection: &Connection, shape: Shape, stream: usize) -> Result<Watching> {
    let watchers = shape.watchers / shape.streams;
    let ranges = (stream * watchers..(stream + 1) * watchers).map(|watcher| match shape.each {
        Each::OneKey => (key(PREFIX, watcher as u64 % shape.keys), Bytes::new()),
        Each::AllKeys => (Bytes::from_static(PREFIX.as_bytes()), prefix_end(PREFIX)),
    });
    open(connection, tonic::metadata::MetadataMap::new(), ranges).await
}

/// Opens a stream, and creates a watcher for each range.
pub(super) async fn open(
    connection: &Connection,
    credentials: tonic::metadata::MetadataMap,
    ranges: impl ExactSizeIterator<Item = (Bytes, Bytes)>,
) -> Result<Watching> {
    let creates = ranges.map(|(key, range_end)| WatchCreateRequest { key, range_end, ..Default::default() });
    open_with(connection, credentials, creates).await
}

/// The same for whole requests. No event may come before the last watcher is created.
pub(super) async fn open_with(
    connection: &Connection,
    credentials: tonic::metadata::MetadataMap,
    creates: impl ExactSizeIterator<Item = WatchCreateRequest>,
) -> Result<Watching> {
    let watchers = creates.len();
    let (send, requests) = mpsc::unbounded_channel();
    for create in creates {
        let _ = send.send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
    }
    let mut client = connection.raw();
    client.ready().await?;
    let mut requests = tonic::Request::new(UnboundedReceiverStream::new(requests));
    *requests.metadata_mut() = credentials;
    let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
    let mut answers = client.streaming(requests, path, Raw::<WatchRequest>(PhantomData)).await?.into_inner();
    for _ in 0..watchers {
        let answer = answers.message().await?.context("the watch stream has ended")?;
        let answer = WatchResponse::decode(answer)?;
        if !answer.created || answer.canceled {
            bail!("a watch was not created: {}", answer.cancel_reason);
        }
    }
    Ok(Watching { answers, _open: send })
}

/// A stream with its watchers.
pub(super) struct Watching {
    pub(super) answers: Streaming<Bytes>,
    /// Closing the sender would end the watchers.
    _open: mpsc::UnboundedSender<WatchRequest>,
}

/// Receives events until the stream ends, which is an error.
async fn read(mut stream: Watching, flow: Arc<Flow>, recorder: Rc<RefCell<Recorder>>) -> Result<(), Status> {
    while let Some(answer) = stream.answers.message().await? {
        let now = Instant::now();
        let mut events = 0;
        let mut recorder = recorder.borrow_mut();
        for value in crate::wire::event_values(&answer) {
            if let Some(put_at) = moment_in(value) {
                recorder.note(put_at, now);
            }
            events += 1;
        }
        drop(recorder);
        flow.deliver(events);
    }
    Err(Status::unavailable("the watch stream has ended"))
}

async fn write(
    shard: &Shard<'_>,
    connection: Connection,
    window: Window,
    shape: Shape,
    flow: Arc<Flow>,
) -> Result<()> {
    let template = value(shape.length);
    let random = Rc::new(RefCell::new(Random::new(shard.index as u64)));
    let put = move || {
        let mut kv = connection.kv();
        let key = key(PREFIX, random.borrow_mut().below(shape.keys));
        let value = stamped(&template);
        async move { kv.put(PutRequest { key, value, ..Default::default() }).await.map(drop) }
    };
    match shape.pace {
        Pace::PerSecond(_) if shard.index > 0 => {
            tokio::time::sleep_until(window.end.unwrap_or(window.start).into()).await;
        }
        Pace::PerSecond(per_second) => {
            let call = async move || put().await;
            offer(window, per_second, Arc::new(AtomicBool::new(false)), vec![call]).await?;
        }
        Pace::UnderWay(most) => {
            let mut writers = JoinSet::<Result<(), Status>>::new();
            for _ in shard.share(most) {
                let put = put.clone();
                let flow = flow.clone();
                writers.spawn_local(async move {
                    loop {
                        flow.admit(most as u64).await;
                        put().await?;
                    }
                });
            }
            // A writer ends only with an error. At the window's end it is dropped.
            let end = window.end.context("a fan-out has a time")?;
            match tokio::time::timeout_at(end.into(), writers.join_next()).await {
                Ok(Some(failed)) => failed??,
                Ok(None) => tokio::time::sleep_until(end.into()).await,
                Err(_) => {}
            }
        }
    }
    Ok(())
}

/// Counts puts and events over all threads, and delays writers.
#[derive(Default)]
struct Flow {
    /// The number of events for a put.
    fan: u64,
    sent: AtomicU64,
    delivered: AtomicU64,
    progress: Notify,
}

impl Flow {
    /// Waits until fewer than `most` puts lack events, and counts one more.
    async fn admit(&self, most: u64) {
        loop {
            let progress = self.progress.notified();
            tokio::pin!(progress);
            progress.as_mut().enable();
            if self.take_turn(most) {
                return;
            }
            progress.await;
        }
    }

    fn take_turn(&self, most: u64) -> bool {
        let all_delivered = self.delivered.load(Ordering::Acquire) / self.fan;
        self.sent
            .fetch_update(Ordering::AcqRel, Ordering::Acquire, |sent| {
                (sent < all_delivered + most).then_some(sent + 1)
            })
            .is_ok()
    }

    fn deliver(&self, events: u64) {
        let before = self.delivered.fetch_add(events, Ordering::AcqRel);
        if before / self.fan != (before + events) / self.fan {
            self.progress.notify_waiters();
        }
    }
}

/// The start of the clock for times in values.
static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

fn stamped(template: &Bytes) -> Bytes {
    let mut value = BytesMut::from(&template[..]);
    value[..8].copy_from_slice(&nanos(EPOCH.elapsed()).to_be_bytes());
    value.freeze()
}

fn moment_in(value: &[u8]) -> Option<Instant> {
    let stamp = value.first_chunk::<8>()?;
    EPOCH.checked_add(Duration::from_nanos(u64::from_be_bytes(*stamp)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_stamp_comes_back_as_its_moment() {
        LazyLock::force(&EPOCH);
        let before = Instant::now();
        let value = stamped(&value(VALUE));
        let moment = moment_in(&value).unwrap();
        assert!(moment >= before && moment <= Instant::now());
        assert_eq!(value.len(), VALUE);
        assert_eq!(moment_in(b"short"), None);
    }

    #[test]
    fn puts_under_way_are_bounded_by_their_deliveries() {
        let flow = Flow { fan: 10, ..Flow::default() };
        assert!(flow.take_turn(2) && flow.take_turn(2) && !flow.take_turn(2));
        flow.deliver(9);
        assert!(!flow.take_turn(2), "nine of ten watchers are not all");
        flow.deliver(1);
        assert!(flow.take_turn(2) && !flow.take_turn(2));
    }
}
