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
use crate::leases::{RETRY_INTERVAL, request_from_leader};

/// The shortest *gap*: the time for which the forwarder waits for a response before it sends the next batch
/// of renewals anyway, so that two batches overlap. If the leader responds within the gap, the next batch is
/// sent at once, and only one batch is in flight at a time.
const MIN_GAP: Duration = Duration::from_millis(4);

/// The gap after a batch is at least this long for each client request in the batch. Under high load, batches
/// therefore stop overlapping and grow instead, which costs less CPU.
const GAP_PER_REQUEST: Duration = Duration::from_micros(500);

/// The renewals that wait to be forwarded. Those that arrive soon after a batch was sent share the next
/// batch, since thousands of clients may renew one lease each at the same time.
#[derive(Default)]
pub(crate) struct ForwardedRenewals(Mutex<RenewalQueue>);

#[derive(Default)]
struct RenewalQueue {
    waiting: VecDeque<QueuedRenewals>,
    /// Whether a task runs [`forward`].
    has_forwarder: bool,
    /// The number of batches in flight, over all forwarding tasks.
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
        !std::mem::replace(&mut queue.has_forwarder, true)
    }

    /// Removes the renewals for the next request to the leader. `None` if none wait, so the task must exit.
    fn take(&self) -> Option<Vec<QueuedRenewals>> {
        let queue = &mut *self.0.lock();
        // Drops the renewals whose clients have disconnected or timed out.
        queue.waiting.retain(|waiting| !waiting.sender.is_closed());
        let mut leases = 0;
        let fits = |waiting: &&QueuedRenewals| {
            leases += waiting.ids.len();
            leases <= MAX_FORWARDED
        };
        let count = queue.waiting.iter().take_while(fits).count();
        queue.has_forwarder = count > 0;
        queue.in_flight += u32::from(count > 0);
        (count > 0).then(|| queue.waiting.drain(..count).collect())
    }
}

/// Forwards renewals to the leader until none wait.
pub async fn forward(host: &impl ServiceHost) {
    let queue = &host.service().forwarded;
    let mut in_flight = FuturesUnordered::new();
    while let Some(batch) = queue.take() {
        let gap = MIN_GAP.max(GAP_PER_REQUEST * batch.len() as u32);
        in_flight.push(async move {
            forward_batch(host, batch).await;
            queue.0.lock().in_flight -= 1;
        });
        // Each batch occupies a connection, so the gap doubles with each batch in flight.
        let gap = gap.max(Duration::from_millis(1 << queue.0.lock().in_flight.min(16)));
        clock::timeout(host, gap.min(host.service().settings.election_timeout), in_flight.next()).await;
    }
    while in_flight.next().await.is_some() {}
}

/// Retries until the leader responds, or no client waits any more.
async fn forward_batch(host: &impl ServiceHost, batch: Vec<QueuedRenewals>) {
    let ids: Vec<i64> = batch.iter().flat_map(|waiting| waiting.ids.iter().copied()).collect();
    let ids = &ids[..];
    let until = host.now() + host.service().settings.request_timeout;
    let is_abandoned = || batch.iter().all(|one| one.sender.is_closed());
    let attempt = |limit| async move {
        match host.status().is_leader() {
            _ if is_abandoned() => None,
            true => renew_as_leader(host, ids, None).await.ok(),
            // This member and the leader together are a quorum, as in a cluster of three.
            false if host.status().completes_quorum() => renew_during_round(host, ids, limit).await,
            false => host.renew_at_leader(ids, None, limit).await,
        }
    };
    let renewed = loop {
        match request_from_leader(host, until, attempt).await {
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

/// Renews at the leader without a read round there. This member's own read round runs concurrently and
/// confirms the leader's term, so both need only one round trip. It is used if this member and the leader are
/// a quorum.
async fn renew_during_round(host: &impl ServiceHost, ids: &[i64], limit: Duration) -> Option<Vec<Renewed>> {
    let term = host.status().term();
    let began = host.now();
    let mut round = pin!(maybe_done(read_keys(host)));
    let drive_round = async {
        round.as_mut().await;
        pending().await
    };
    let mut renewed = clock::race(drive_round, host.renew_at_leader(ids, Some(term), limit)).await?;
    // The round completes only once this member has caught up, so the wait for it is limited to the renewal's
    // duration plus `RETRY_INTERVAL`. If the round has not succeeded by then, or the term has changed, the
    // renewal is repeated, and the leader runs the round instead.
    clock::timeout(host, host.now() - began + RETRY_INTERVAL, round.as_mut()).await;
    if !matches!(round.take_output(), Some(Ok(()))) || host.status().term() != term {
        return host.renew_at_leader(ids, None, limit).await;
    }
    // The leader may not yet have applied a revocation that a client already knows of. After its read round,
    // this member has applied every such revocation. So this member checks that each renewed lease still
    // exists.
    let lessor = host.shared().lessor.lock();
    for (id, renewed) in
        ids.iter().zip(&mut renewed).filter(|(_, renewed)| matches!(renewed, Renewed::For(_)))
    {
        *renewed = lessor.granted_ttl(LeaseId(*id)).map_or(Renewed::NotFound, Renewed::For);
    }
    Some(renewed)
}
