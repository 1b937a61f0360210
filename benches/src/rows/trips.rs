//! Light loads at one member. With `--round-trip`, their medians count the round trips of a request.

use anyhow::{Result, anyhow};
use api::etcdserverpb::RangeRequest;
use api::v3lockpb::LockRequest;
use tokio::sync::Mutex;

use super::subject::{CONNECTIONS, Settings, Subject, VALUE};
use super::{kv, lease, watch};
use crate::client::{Connection, call_raw};
use crate::engine::Plan;
use crate::keys::key;
use crate::load::{Caller, Step, closed_loop, connect};
use crate::metric::Sample;

/// Places in [`Subject::addresses`].
pub(super) const LEADER: usize = 0;
pub(super) const FOLLOWER: usize = 1;

/// Requests per second. They overlap between regions.
const RATE: f64 = 50.0;

/// It has one thread, because several would send their requests at the same moments.
fn plan(subject: &Subject<'_>, settings: &Settings, member: usize) -> Plan {
    Plan { addresses: vec![subject.addresses[member]], threads: 1, ..subject.plan(settings) }
}

pub(super) fn get<const AT: usize>(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    subject.fill("get/", 0..1, VALUE)?;
    kv::offered(subject, &plan(subject, settings, AT), RATE, async |shard| {
        let client = Connection::open(shard.address(0)).await?.kv();
        Ok(vec![async move || {
            let request = RangeRequest { key: key("get/", 0), ..Default::default() };
            kv::expect(client.clone().range(request).await?.get_ref().kvs.len(), 1).map(drop)
        }])
    })
}

pub(super) fn get_beside_puts<const AT: usize>(
    subject: &mut Subject<'_>,
    settings: &Settings,
) -> Result<Sample> {
    let addresses = vec![subject.address()];
    let probe = subject.probe.clone();
    // The gets begin later, after their key is written.
    let window = settings.window + std::time::Duration::from_secs(1);
    let longer = Settings { threads: 1, window, ..settings.clone() };
    std::thread::scope(|scope| {
        let puts = scope.spawn(|| {
            kv::put_at(&mut Subject { addresses, probe, server: None, is_cairn: false }, &longer, 200.0)
        });
        let gets = get::<AT>(subject, settings);
        puts.join().map_err(|_| anyhow!("the thread of the puts panicked"))?.and(gets)
    })
}

/// A server responds to the renewals of a stream in order, so the load takes turns on many.
pub(super) fn renew(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    kv::offered(subject, &plan(subject, settings, FOLLOWER), RATE, async |shard| {
        let mut calls = Vec::new();
        for connection in connect(shard, CONNECTIONS / 2).await? {
            let renew = Mutex::new(lease::renewer(connection).await?);
            calls.push(async move || (*renew.lock().await)().await.map(drop));
        }
        Ok(calls)
    })
}

pub(super) fn txn(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    subject.addresses.rotate_left(FOLLOWER);
    kv::compare_and_put(subject, settings, kv::ONE, super::subject::VALUE)
}

/// Each lock has a new name, so it is free.
pub(super) fn lock(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let plan = plan(subject, settings, FOLLOWER);
    let load = closed_loop(&plan, &subject.probe, kv::ONE, async |caller: Caller| {
        let lease = caller.connection.lease().lease_grant(lease::GRANT).await?.into_inner().id;
        let mut client = caller.connection.raw();
        let mut number = 0;
        Ok(async move || {
            number += 1;
            let request = LockRequest { name: key("lock/", number), lease };
            call_raw(&mut client, "/v3lockpb.Lock/Lock", request).await.map(|_| Step::Completed)
        })
    })?;
    subject.sample(&load)
}

pub(super) fn event(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let follower = subject.addresses[FOLLOWER];
    watch::all_keys_at(subject, settings, follower, 10.0)
}
