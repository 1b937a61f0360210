//! `Lease/LeaseKeepAlive`: the renewals of one stream.
//!
//! A client renews all of its leases on one stream, and after a pause a hundred thousand requests may arrive
//! at once. So the requests that have arrived are renewed as a batch, and the next batch starts before the
//! previous one has finished. Responses are in the order of the requests, except for expired leases: such a
//! response waits until the lease is revoked, without delaying the others.

use std::collections::VecDeque;
use std::ops::Deref;
use std::task::Poll;
use std::time::Duration;

use api::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse, ResponseHeader};
use apply::permission::Need;
use auth::Access;
use clock::Clock;
use futures_util::stream::{FuturesOrdered, unfold};
use futures_util::{Stream, StreamExt as _};
use lease::LeaseId;

use crate::renewals::{self, EXPIRED_POLL_INTERVAL, Renewed};
use crate::{Call, Error, RequestEvent, ServiceHost, access, header};

/// The most requests in a batch.
const MAX_BATCH: usize = 1_000;

/// The most batches in flight. Some renewals need a log entry, to clear the lease's checkpoint, and all
/// batches in flight can share one such entry. While the member applies an entry that takes long, all batches
/// wait. The limit is high so that requests are still read during that time: a request that stays unread
/// misses the shared entry, and must wait for another one.
const MAX_BATCHES: usize = 64;

/// Replaces [`MAX_BATCHES`] while the process is close to its memory limit.
const MAX_BATCHES_WHEN_CRITICAL: usize = 8;

/// A stream reads no further requests while it waits for the revocation of this many expired leases.
const MAX_EXPIRED: usize = 100_000;

/// Why a stream ends early.
#[derive(Debug)]
pub enum KeepAliveError<E> {
    /// The transport failed to receive a request.
    Receive(E),
    /// A renewal was refused or has failed.
    Renew(Error),
}

/// The responses to `requests`. An error is the last item.
pub fn keep_alive<P, E>(
    host: P,
    call: Call,
    requests: impl Stream<Item = Result<LeaseKeepAliveRequest, E>> + Unpin,
) -> impl Stream<Item = Result<LeaseKeepAliveResponse, KeepAliveError<E>>>
where
    P: Deref<Target: ServiceHost + Sized> + Clone,
{
    let start = (host, call, Some(requests), FuturesOrdered::new(), Responses::default());
    unfold(start, |(host, call, mut requests, mut batches, mut responses)| async move {
        while responses.ready.is_empty() {
            // An idle stream does not keep the memory of its last batch of responses.
            responses.ready.shrink_to(8);
            let max_batches = if host.service().settings.budget.is_critical() {
                MAX_BATCHES_WHEN_CRITICAL
            } else {
                MAX_BATCHES
            };
            let has_room = batches.len() < max_batches && responses.expired.len() < MAX_EXPIRED;
            let retry = async { host.sleep(responses.retry_at.saturating_sub(host.now())).await };
            let step = tokio::select! {
                biased;
                Some(batch) = batches.next() => Step::Renewed(batch),
                () = retry, if !responses.expired.is_empty() => Step::RetryExpired,
                Some(step) = receive(requests.as_mut()), if has_room => step,
                else => return None,
            };
            let (ids, error) = match step {
                Step::Renewed(batch) => {
                    if !responses.add(batch, host.now()) {
                        (requests, batches) = (None, FuturesOrdered::new());
                    }
                    continue;
                }
                Step::RetryExpired => (responses.take_expired(host.now()), None),
                Step::Received(ids) => (ids, None),
                Step::ReceivedLast(ids, error) => {
                    requests = None;
                    (ids, error)
                }
            };
            call.observe(&RequestEvent::RenewalsReceived(ids.len()));
            batches.push_back(renew(host.clone(), call.clone(), ids, error));
        }
        Some((responses.ready.pop_front()?, (host, call, requests, batches, responses)))
    })
}

/// What the stream's loop has been woken for.
enum Step<E> {
    Received(Vec<i64>),
    /// The client has closed its side, or the transport has failed.
    ReceivedLast(Vec<i64>, Option<E>),
    Renewed(RenewedBatch<E>),
    RetryExpired,
}

/// The results of some requests, and the error that ends the stream after them.
struct RenewedBatch<E> {
    header: ResponseHeader,
    renewed: Vec<(i64, Renewed)>,
    error: Option<KeepAliveError<E>>,
}

/// The responses that a stream has yet to send.
struct Responses<E> {
    ready: VecDeque<Result<LeaseKeepAliveResponse, KeepAliveError<E>>>,
    /// Leases that have expired and are not revoked yet.
    expired: VecDeque<i64>,
    /// When the renewal of the `expired` leases is retried.
    retry_at: Duration,
}

impl<E> Default for Responses<E> {
    fn default() -> Self {
        Responses { ready: VecDeque::new(), expired: VecDeque::new(), retry_at: Duration::ZERO }
    }
}

impl<E> Responses<E> {
    /// Adds the results of a batch. False if the stream ends with them.
    fn add(&mut self, RenewedBatch { header, renewed, error }: RenewedBatch<E>, now: Duration) -> bool {
        if self.expired.is_empty() {
            self.retry_at = now + EXPIRED_POLL_INTERVAL;
        }
        for (id, renewed) in renewed {
            match renewed {
                Renewed::Expired => self.expired.push_back(id),
                _ => self.ready.push_back(Ok(LeaseKeepAliveResponse {
                    header: Some(header),
                    id,
                    ttl: renewed.ttl(),
                })),
            }
        }
        let Some(error) = error else { return true };
        self.ready.push_back(Err(error));
        self.expired.clear();
        false
    }

    fn take_expired(&mut self, now: Duration) -> Vec<i64> {
        self.retry_at = now + EXPIRED_POLL_INTERVAL;
        self.expired.drain(..self.expired.len().min(MAX_BATCH)).collect()
    }
}

/// Waits for a request, and returns all that have arrived. It waits only for the first, so canceling it loses
/// none.
async fn receive<E>(
    requests: Option<&mut (impl Stream<Item = Result<LeaseKeepAliveRequest, E>> + Unpin)>,
) -> Option<Step<E>> {
    let requests = requests?;
    std::future::poll_fn(|context| {
        let mut ids = Vec::new();
        while ids.len() < MAX_BATCH {
            match requests.poll_next_unpin(context) {
                Poll::Ready(Some(Ok(request))) => ids.push(request.id),
                Poll::Ready(end) => {
                    return Poll::Ready(Some(Step::ReceivedLast(ids, end.and_then(Result::err))));
                }
                Poll::Pending if ids.is_empty() => return Poll::Pending,
                Poll::Pending => break,
            }
        }
        Poll::Ready(Some(Step::Received(ids)))
    })
    .await
}

/// Renews the leases in `ids`, up to the first that the caller may not renew. `error` is a transport error
/// that followed these requests, and closes the stream after their responses.
async fn renew<E>(
    host: impl Deref<Target: ServiceHost + Sized>,
    call: Call,
    mut ids: Vec<i64>,
    error: Option<E>,
) -> RenewedBatch<E> {
    let host = &*host;
    // The header is made before the renewal, so that a renewed lease is known not to have been revoked up to
    // the header's revision.
    let header = header(host, 0);
    let failed =
        |error| RenewedBatch { header, renewed: Vec::new(), error: Some(KeepAliveError::Renew(error)) };
    let mut error = error.map(KeepAliveError::Receive);
    if host.shared().auth.is_enabled() {
        // Keys may have been attached, or permissions revoked, by entries that are not applied here yet.
        if let Err(failure) = crate::Consensus::read_index(host).await {
            return failed(failure.into());
        }
        if let Some((at, refusal)) = first_refused(host, &call, &ids) {
            ids.truncate(at);
            error = Some(KeepAliveError::Renew(refusal.into()));
        }
    }
    if let Some(caller) = &call.observer {
        // Remembers which client renews these leases, which identifies the holder of a lock for operators.
        host.service().renewers.record(&ids, &**caller);
    }
    match renewals::renew(host, &ids).await {
        Ok(renewed) => RenewedBatch { header, renewed: ids.into_iter().zip(renewed).collect(), error },
        Err(failure) => failed(failure.into()),
    }
}

/// The first lease that the caller may not renew, and why. A renewal keeps the lease's keys, so it needs the
/// permission to write them.
fn first_refused(host: &impl ServiceHost, call: &Call, ids: &[i64]) -> Option<(usize, auth::Error)> {
    let caller = match access::caller(host, call)
        .and_then(|caller| access::require_user(host, &caller).map(|()| caller))
    {
        Ok(caller) => caller,
        Err(refusal) => return Some((0, refusal)),
    };
    let refusal = |id: i64| access::allow(host, &caller, &[Need::Lease(Access::Write, LeaseId(id))]).err();
    ids.iter().enumerate().find_map(|(at, id)| Some((at, refusal(*id)?)))
}
