//! Forwards the renewals of a follower's or replica's clients to the leader.

use std::collections::VecDeque;
use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::maybe_done;
use futures_util::stream::FuturesUnordered;
use lease::LeaseId;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{MAX_FORWARDED, Renewed, renew_as_leader};
use crate::ServiceHost;
use crate::consensus::read_keys;
use crate::leases::{RETRY_INTERVAL, ask_leader};

/// The shortest time between two overlapping batches. A nearby leader responds sooner, and so gets one large batch at a time.
const MIN_GAP: Duration = Duration::from_millis(4);

/// The gap after a batch, for each of its requests. Above this rate batches stop overlapping, because larger ones cost less CPU.
const GAP_PER_REQUEST: Duration = Duration::from_micros(500);

/// Renewals that wait for the leader's response. Those that arrive soon after a batch has left
/// share the next: thousands of clients may renew one lease each, all in the same moment.
#[derive(Default)]
pub(crate) struct ForwardedRenewals(Mutex<RenewalQueue>);

#[derive(Default)]
struct RenewalQueue {
    waiting: VecDeque<QueuedRenewals>,
    /// Whether a task runs [`forward`].
    is_served: bool,
    /// The batches in flight, of all tasks.
    in_flight: u32,
}

struct QueuedRenewals {
    ids: Vec<i64>,
    sender: oneshot::Sender<Vec<Renewed>>,
}

impl ForwardedRenewals {
    /// Adds renewals. True if the caller must start the task that forwards them.
    pub(super) fn add(&self, ids: Vec<i64>, sender: oneshot::Sender<Vec<Renewed>>) -> bool {
        let mut queue = self.0.lock();
        queue.waiting.push_back(QueuedRenewals { ids, sender });
        !std::mem::replace(&mut queue.is_served, true)
    }

    /// The next renewals for one request. None if the task should end.
    fn take(&self) -> Option<Vec<QueuedRenewals>> {
        let queue = &mut *self.0.lock();
        // Some clients have gone, or have waited for too long.
        queue.waiting.retain(|waiting| !waiting.sender.is_closed());
        let mut leases = 0;
        let fits = |waiting: &&QueuedRenewals| {
            leases += waiting.ids.len();
            leases <= MAX_FORWARDED
        };
        let count = queue.waiting.iter().take_while(fits).count();
        queue.is_served = count > 0;
        queue.in_flight += u32::from(count > 0);
        (count > 0).then(|| queue.waiting.drain(..count).collect())
    }
}

/// Forwards renewals to the leader until none wait.
pub async fn forward(host: &impl ServiceHost) {
    let (queue, mut in_flight) = (&host.service().forwarded, FuturesUnordered::new());
    while let Some(batch) = queue.take() {
        let gap = MIN_GAP.max(GAP_PER_REQUEST * batch.len() as u32);
        in_flight.push(async move {
            forward_batch(host, batch).await;
            queue.0.lock().in_flight -= 1;
        });
        // Each batch occupies a connection, so the gap grows with their number.
        let gap = gap.max(Duration::from_millis(1 << queue.0.lock().in_flight.min(16)));
        clock::timeout(host, gap.min(host.service().settings.election_timeout), in_flight.next()).await;
    }
    while in_flight.next().await.is_some() {}
}

/// Retries until the leader responds, or no client waits any more.
async fn forward_batch(host: &impl ServiceHost, batch: Vec<QueuedRenewals>) {
    let ids: Vec<i64> = batch.iter().flat_map(|waiting| waiting.ids.iter().copied()).collect();
    let (ids, until) = (&ids[..], host.now() + host.service().settings.request_timeout);
    let is_abandoned = || batch.iter().all(|one| one.sender.is_closed());
    let attempt = |limit| async move {
        match host.status().is_leader() {
            _ if is_abandoned() => None,
            true => renew_as_leader(host, ids, None).await.ok(),
            false if host.status().completes_quorum() => renew_beside_round(host, ids, limit).await,
            false => host.renew_at_leader(ids, None, limit).await,
        }
    };
    let renewed = loop {
        match ask_leader(host, until, attempt).await {
            Some(renewed) => break renewed,
            None if host.now() > until || is_abandoned() => return,
            None => _ = clock::timeout(host, RETRY_INTERVAL, host.next_leader()).await,
        }
    };
    assert_eq!(renewed.len(), ids.len(), "each lease has a result");
    let mut rest = renewed.into_iter();
    for QueuedRenewals { ids, sender } in batch {
        // The client may have gone.
        let _ = sender.send(rest.by_ref().take(ids.len()).collect());
    }
}

/// Has the leader renew without a round, while this member's own read round confirms the term: one round trip for both.
async fn renew_beside_round(host: &impl ServiceHost, ids: &[i64], limit: Duration) -> Option<Vec<Renewed>> {
    let (term, began) = (host.status().term(), host.now());
    let mut round = pin!(maybe_done(read_keys(host)));
    let beside = async {
        round.as_mut().await;
        pending().await
    };
    let mut renewed = clock::race(beside, host.renew_at_leader(ids, Some(term), limit)).await?;
    // The round ends only once this member is current. If it lags, the leader confirms the renewals instead.
    clock::timeout(host, host.now() - began + RETRY_INTERVAL, round.as_mut()).await;
    if !matches!(round.take_output(), Some(Ok(()))) || host.status().term() != term {
        return host.renew_at_leader(ids, None, limit).await;
    }
    // The leader may not have applied a revocation yet that a client already knows of.
    let lessor = host.shared().lessor.lock();
    for (id, renewed) in
        ids.iter().zip(&mut renewed).filter(|(_, renewed)| matches!(renewed, Renewed::For(_)))
    {
        *renewed = lessor.granted_ttl(LeaseId(*id)).map_or(Renewed::NotFound, Renewed::For);
    }
    Some(renewed)
}
