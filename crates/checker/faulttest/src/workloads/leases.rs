//! Keys with leases that are renewed for a while, and then revoked or left to expire.

use api::Method;
use api::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest, PutRequest,
};
use client::Error;
use futures_util::{StreamExt as _, stream};
use history_checker::Workload;
use tokio::time::timeout;

use super::{Round, set};
use crate::requests::put;
use crate::run::Connection;
use crate::worker::Undone::{Failed, Rejected, Unknown};
use crate::worker::{Outcome, Worker, done};

/// For how many seconds a round gets new keys. It is read for twice as long.
const ROUND: u64 = 10;

pub(super) async fn hold(mut worker: Worker) {
    while !worker.run.is_stopped() {
        let round = Round::new(&worker.run, Workload::Leases, worker.run.round(ROUND));
        let name = worker.run.new_value().to_string();
        let ttl = 2 + worker.random.below(2);
        let mut id = 0;
        let grant = async |to: Connection| {
            let lease = to.ask(LeaseGrantRequest { ttl, id: 0 }).await.map_err(Failed)?;
            id = lease.id;
            to.ask(PutRequest { lease: id, ..put(&round.key(&name), "") }).await.map_err(Unknown)?;
            done(lease.ttl)
        };
        if !worker.operate(&round.file, "grant", &name, grant).await {
            continue;
        }
        for _ in 0..worker.random.pick(&[0, 0, 1, 4]) {
            let pause = worker.between(300, 900);
            worker.run.rest(pause).await;
            let work = async |to: Connection| {
                timeout(to.limit, renew(to, id)).await.unwrap_or(Err(Unknown(Error::Late)))
            };
            worker.operate(&round.file, "renew", &name, work).await;
        }
        if worker.random.one_in(3) {
            let work = async |to: Connection| {
                to.ask(LeaseRevokeRequest { id }).await.map_err(Unknown).and(done(&name))
            };
            worker.operate(&round.file, "revoke", &name, work).await;
        }
    }
}

async fn renew(to: Connection, id: i64) -> Outcome {
    let (_open, closed) = tokio::sync::oneshot::channel::<()>();
    // A proxy drops the response if the stream of requests ends first.
    let requests = stream::iter([LeaseKeepAliveRequest { id }]).chain(stream::pending()).take_until(closed);
    let mut responses = to.client.open(Method::LeaseKeepAlive, requests, false).await.map_err(Unknown)?;
    match responses.message().await.map_err(|status| Unknown(Error::Refused(status)))? {
        Some(LeaseKeepAliveResponse { ttl: ttl @ 1.., .. }) => done(ttl),
        _ => Err(Rejected),
    }
}

pub(super) async fn read(mut worker: Worker) {
    while !worker.run.is_stopped() {
        let number = worker.run.round(ROUND).saturating_sub(worker.random.below(2));
        let round = Round::new(&worker.run, Workload::Leases, number);
        set::read(&mut worker, &round, "read").await;
        let pause = worker.between(0, 100);
        worker.run.rest(pause).await;
    }
}
