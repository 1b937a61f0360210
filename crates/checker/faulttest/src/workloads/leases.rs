//! The workload `leases`: keys whose leases are renewed for a while, and then revoked or left to expire.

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
use crate::worker::OperationError::{Failed, Rejected, Unknown};
use crate::worker::{Outcome, Worker, done};

/// The seconds during which a round gets new keys. Its keys are read for twice as long, to observe their
/// expiry.
const ROUND_SECONDS: u64 = 10;

/// Repeatedly grants a lease with one key, renews it a few times, and sometimes revokes it.
pub(super) async fn hold(mut worker: Worker) {
    while !worker.run.is_stopped() {
        let round = Round::new(&worker.run, Workload::Leases, worker.run.round(ROUND_SECONDS));
        // The unique name of the key, which also identifies the lease in the history.
        let name = worker.run.new_value().to_string();
        let ttl = 2 + worker.random.below(2);
        let mut id = 0;
        let grant = async |connection: Connection| {
            let lease = connection.call(LeaseGrantRequest { ttl, id: 0 }).await.map_err(Failed)?;
            id = lease.id;
            connection.call(PutRequest { lease: id, ..put(&round.key(&name), "") }).await.map_err(Unknown)?;
            done(lease.ttl)
        };
        if !worker.operate(&round.file, "grant", &name, grant).await {
            continue;
        }
        for _ in 0..worker.random.pick(&[0, 0, 1, 4]) {
            let pause = worker.between(300, 900);
            worker.run.sleep_unless_stopped(pause).await;
            let work = async |connection: Connection| {
                timeout(connection.limit, renew(connection, id)).await.unwrap_or(Err(Unknown(Error::Late)))
            };
            worker.operate(&round.file, "renew", &name, work).await;
        }
        if worker.random.one_in(3) {
            let work = async |connection: Connection| {
                connection.call(LeaseRevokeRequest { id }).await.map_err(Unknown).and(done(&name))
            };
            worker.operate(&round.file, "revoke", &name, work).await;
        }
    }
}

/// Sends one keep-alive. The outcome has the new TTL, or is a rejection if the lease no longer exists.
async fn renew(connection: Connection, id: i64) -> Outcome {
    let (_keep_stream_open, closed) = tokio::sync::oneshot::channel::<()>();
    // The request stream stays open until this function returns, because a proxy drops the response if that
    // stream closes first.
    let requests = stream::iter([LeaseKeepAliveRequest { id }]).chain(stream::pending()).take_until(closed);
    let mut responses =
        connection.client.open(Method::LeaseKeepAlive, requests, false).await.map_err(Unknown)?;
    match responses.message().await.map_err(|status| Unknown(Error::Refused(status)))? {
        Some(LeaseKeepAliveResponse { ttl: ttl @ 1.., .. }) => done(ttl),
        _ => Err(Rejected),
    }
}

/// Repeatedly lists the keys of the current or the previous round.
pub(super) async fn read(mut worker: Worker) {
    while !worker.run.is_stopped() {
        let number = worker.run.round(ROUND_SECONDS).saturating_sub(worker.random.below(2));
        let round = Round::new(&worker.run, Workload::Leases, number);
        // The listing is recorded in the same form as in the workload `set`.
        set::read(&mut worker, &round, "read").await;
        let pause = worker.between(0, 100);
        worker.run.sleep_unless_stopped(pause).await;
    }
}
