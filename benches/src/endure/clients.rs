//! Clients that write and read at a steady rate.
//!
//! Calls may fail while a member is down. They are counted, and the client goes on with the next member. An answer
//! that no healthy server gives ends the run.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Result;
use api::etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest};
use bytes::Bytes;
use hdrhistogram::Histogram;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, timeout};
use tonic::{Code, Status};

use super::objects::{PODS, Values, check};
use crate::client::{Connection, run_calls};
use crate::keys::{key, prefix_end, value};
use crate::load::{histogram, nanos};
use testkit::Random;

/// The prefix of the keys with leases.
pub(super) const EVENTS: &str = "/registry/events/default/event-";

/// Clients, each with a connection of its own.
const CLIENTS: usize = 48;
/// Objects in a list.
const LIST: u64 = 20;
/// The seconds after which an event expires, and its size.
const EVENT_TTL: i64 = 60;
const EVENT: usize = 1_000;
/// The limit for an answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);

/// What the clients have done since the last [`Progress::take`].
pub(super) struct Counts {
    /// Answered calls.
    pub(super) operations: u64,
    /// Calls that have failed, or were not answered in time.
    pub(super) failed: u64,
    /// The first failure.
    pub(super) failure: Option<String>,
    /// Latencies of puts and of gets, in nanoseconds.
    pub(super) puts: Histogram<u64>,
    pub(super) gets: Histogram<u64>,
}

impl Counts {
    fn new() -> Counts {
        Counts { operations: 0, failed: 0, failure: None, puts: histogram(), gets: histogram() }
    }
}

/// What the clients tell their caller, and the other way round.
pub(super) struct Progress {
    counts: Mutex<Counts>,
    stopped: AtomicBool,
}

impl Progress {
    pub(super) fn new() -> Arc<Progress> {
        Arc::new(Progress { counts: Mutex::new(Counts::new()), stopped: AtomicBool::new(false) })
    }

    /// Returns the counts and begins new ones.
    pub(super) fn take(&self) -> Counts {
        std::mem::replace(&mut self.counts(), Counts::new())
    }

    /// Ends the clients.
    pub(super) fn stop(&self) {
        self.stopped.store(true, Ordering::Release);
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The parameters of the load.
pub(super) struct Load {
    /// The client addresses of all members.
    pub(super) members: Vec<SocketAddr>,
    /// The number of objects in the store.
    pub(super) objects: u64,
    /// Calls per second.
    pub(super) rate: f64,
    /// Decides about the order of calls.
    pub(super) seed: u64,
}

/// Runs the clients until they are stopped.
///
/// # Errors
/// A wrong answer.
pub(super) fn run(load: &Load, progress: &Arc<Progress>) -> Result<()> {
    run_calls(async {
        let mut clients = JoinSet::new();
        for number in 0..CLIENTS {
            clients.spawn_local(Client::new(load, number).run(progress.clone()));
        }
        while let Some(ended) = clients.join_next().await {
            ended??;
        }
        Ok(())
    })
}

/// A kind of call.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Call {
    Get,
    Put,
    /// Deletes an object and puts it anew.
    Replace,
    List,
    /// Puts a key with a lease, which expires.
    Event,
}

/// Of a hundred calls.
const MIX: [(Call, u64); 5] =
    [(Call::Get, 53), (Call::Put, 35), (Call::Replace, 5), (Call::List, 5), (Call::Event, 2)];

struct Client {
    members: Vec<SocketAddr>,
    objects: u64,
    /// The interval of calls.
    pace: Duration,
    /// The time before the first one, so that the clients take turns.
    offset: Duration,
    random: Random,
    values: Values,
    event: Bytes,
}

impl Client {
    fn new(load: &Load, number: usize) -> Client {
        let mut members = load.members.clone();
        members.rotate_left(number % load.members.len());
        let pace = Duration::from_secs_f64(CLIENTS as f64 / load.rate);
        let seed = load.seed.wrapping_add(number as u64);
        Client {
            members,
            objects: load.objects,
            pace,
            offset: pace.mul_f64(number as f64 / CLIENTS as f64),
            random: Random::new(seed),
            values: Values::new(seed),
            event: value(EVENT),
        }
    }

    async fn run(mut self, progress: Arc<Progress>) -> Result<()> {
        let mut schedule = tokio::time::interval_at(tokio::time::Instant::now() + self.offset, self.pace);
        schedule.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut connection = None;
        while !progress.stopped.load(Ordering::Acquire) {
            // Latencies count from the scheduled moment, so that a stall shows.
            let due = schedule.tick().await.into_std();
            let call = self.draw();
            let answer = timeout(ANSWER_LIMIT, async {
                let open = match &connection {
                    Some(open) => open,
                    None => {
                        let opened = Connection::open(self.members[0]).await;
                        connection.insert(opened.map_err(|error| Status::unavailable(error.to_string()))?)
                    }
                };
                let open = open.clone();
                self.make(call, &open).await
            })
            .await;
            let failure = match answer {
                Ok(Ok(())) => {
                    let mut counts = progress.counts();
                    counts.operations += 1;
                    match call {
                        Call::Get => counts.gets.saturating_record(nanos(due.elapsed())),
                        Call::Put => counts.puts.saturating_record(nanos(due.elapsed())),
                        _ => {}
                    }
                    continue;
                }
                Ok(Err(status)) if status.code() == Code::DataLoss => return Err(status.into()),
                Ok(Err(status)) => format!("{:?}: {}", status.code(), status.message()),
                Err(_) => format!("no response within {} s", ANSWER_LIMIT.as_secs()),
            };
            let mut counts = progress.counts();
            counts.failed += 1;
            counts.failure.get_or_insert(failure);
            connection = None;
            self.members.rotate_left(1);
        }
        Ok(())
    }

    fn draw(&mut self) -> Call {
        let mut drawn = self.random.below(100);
        for (call, share) in MIX {
            if drawn < share {
                return call;
            }
            drawn -= share;
        }
        Call::Get
    }

    async fn make(&mut self, call: Call, connection: &Connection) -> Result<(), Status> {
        let mut kv = connection.kv();
        let number = self.random.below(self.objects);
        let object = key(PODS, number);
        match call {
            Call::Get => {
                let get = RangeRequest { key: object, ..Default::default() };
                check(&kv.range(get).await?.into_inner().kvs)?;
            }
            Call::List => {
                let (range_end, limit) = (prefix_end(PODS), LIST as i64);
                let list = RangeRequest { key: object, range_end, limit, ..Default::default() };
                check(&kv.range(list).await?.into_inner().kvs)?;
            }
            Call::Put | Call::Replace => {
                if call == Call::Replace {
                    let delete = DeleteRangeRequest { key: object.clone(), ..Default::default() };
                    kv.delete_range(delete).await?;
                }
                let value = self.values.next(number);
                kv.put(PutRequest { key: object, value, ..Default::default() }).await?;
            }
            Call::Event => {
                let grant = LeaseGrantRequest { ttl: EVENT_TTL, id: 0 };
                let lease = connection.lease().lease_grant(grant).await?.into_inner().id;
                let (key, value) = (format!("{EVENTS}{lease:x}").into(), self.event.clone());
                kv.put(PutRequest { key, value, lease, ..Default::default() }).await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mix_is_a_hundred() {
        assert_eq!(MIX.iter().map(|(_, share)| share).sum::<u64>(), 100);
    }
}
