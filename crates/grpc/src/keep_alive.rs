//! The renewals of one stream.
//!
//! A client renews all its leases on one stream, which may be a hundred thousand at the end of a pause. So all requests
//! that have arrived are renewed together, and the next ones do not wait for them. Answers come in the order of the
//! requests, except for leases that have expired: whoever renews one learns of its end when it is revoked, and nobody
//! else waits for that.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use api::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse, ResponseHeader};
use apply::permission::Need;
use auth::Access;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesOrdered;
use futures_util::{Stream, StreamExt as _};
use lease::LeaseId;
use server::{Credentials, Member, Renewed};
use tokio::time::Instant;
use tonic::{Status, Streaming};

use crate::facts::Facts;
use crate::load::Counts;
use crate::status;
use ports::calls::{self, Messages};

/// The most requests that are renewed together.
const MAX_BATCH: usize = 1_000;

/// The batches under way. Those behind the first share its entry in the log, or the next one. While a long entry is
/// applied they all wait, and renewals that are not read meanwhile would wait for the next one too.
const MAX_BATCHES: usize = 64;

/// The most expired leases whose end a stream waits for, before it reads no further requests.
const MAX_EXPIRED: usize = 100_000;

/// The interval at which expired leases are looked at, and how many of them.
const EXPIRED_LOOK: Duration = Duration::from_millis(50);
const EXPIRED_PER_LOOK: usize = 1_000;

/// The answers to the renewals in `requests`.
pub(crate) fn answers(
    member: Arc<Member>,
    credentials: Credentials,
    facts: Option<Facts>,
    messages: Messages,
    requests: Streaming<LeaseKeepAliveRequest>,
) -> impl Stream<Item = Result<LeaseKeepAliveResponse, Status>> + Send {
    let renewals = Renewals {
        member,
        credentials,
        facts,
        messages,
        requests: Some(requests),
        batches: FuturesOrdered::new(),
        answers: VecDeque::new(),
        expired: VecDeque::new(),
        look_at: Instant::now(),
    };
    futures_util::stream::unfold(renewals, |mut renewals| async {
        let answer = renewals.next().await?;
        Some((answer, renewals))
    })
}

/// Requests that have arrived together.
struct Requests {
    ids: Vec<i64>,
    /// Whether no more will come, and why, if that is an error.
    end: Option<Result<(), Status>>,
}

/// The results of some requests, and the error that ends the stream after them.
struct Batch {
    header: ResponseHeader,
    renewed: Vec<(i64, Renewed)>,
    error: Option<Status>,
}

struct Renewals {
    member: Arc<Member>,
    credentials: Credentials,
    facts: Option<Facts>,
    messages: Messages,
    /// None after the last request.
    requests: Option<Streaming<LeaseKeepAliveRequest>>,
    batches: FuturesOrdered<BoxFuture<'static, Batch>>,
    answers: VecDeque<Result<LeaseKeepAliveResponse, Status>>,
    /// Leases that have expired and are not revoked yet. Their answers come later.
    expired: VecDeque<i64>,
    /// When they are looked at next.
    look_at: Instant,
}

impl Renewals {
    async fn next(&mut self) -> Option<Result<LeaseKeepAliveResponse, Status>> {
        loop {
            if let Some(answer) = self.answers.pop_front() {
                self.messages.sent.inc_by(u64::from(answer.is_ok()));
                return Some(answer);
            }
            // What a burst of answers took is not kept for each open stream.
            self.answers.shrink_to(8);
            let Renewals { messages, requests, batches, expired, look_at, .. } = self;
            let has_room = batches.len() < MAX_BATCHES && expired.len() < MAX_EXPIRED;
            let requests = requests.as_mut().filter(|_| has_room);
            tokio::select! {
                Some(batch) = batches.next() => self.finish(batch),
                Some(requests) = arrived(requests, messages) => self.renew(requests),
                () = tokio::time::sleep_until(*look_at), if !expired.is_empty() => self.look_at_expired(),
                else => return None,
            }
        }
    }

    fn renew(&mut self, Requests { ids, end }: Requests) {
        if end.is_some() {
            self.requests = None;
        }
        let error = end.and_then(Result::err);
        if let Some(facts) = &self.facts {
            facts.count(None, Counts { reads: ids.len() as u64, ..Counts::default() });
        }
        self.batches.push_back(Box::pin(renew(
            Arc::clone(&self.member),
            self.credentials.clone(),
            self.facts.clone(),
            ids,
            error,
        )));
    }

    fn finish(&mut self, Batch { header, renewed, error }: Batch) {
        for (id, renewed) in renewed {
            let ttl = match renewed {
                Renewed::For(ttl) => ttl,
                Renewed::NotFound => 0,
                Renewed::Expired => {
                    if self.expired.is_empty() {
                        self.look_at = Instant::now() + EXPIRED_LOOK;
                    }
                    self.expired.push_back(id);
                    continue;
                }
            };
            self.answers.push_back(Ok(LeaseKeepAliveResponse { header: Some(header), id, ttl }));
        }
        if let Some(error) = error {
            self.answers.push_back(Err(error));
            self.requests = None;
            self.batches = FuturesOrdered::new();
            self.expired.clear();
        }
    }

    fn look_at_expired(&mut self) {
        self.look_at = Instant::now() + EXPIRED_LOOK;
        let ids = self.expired.drain(..self.expired.len().min(EXPIRED_PER_LOOK)).collect();
        self.renew(Requests { ids, end: None });
    }
}

/// Waits for a request, and returns all that are there. None if there is nothing to wait for.
async fn arrived(
    requests: Option<&mut Streaming<LeaseKeepAliveRequest>>,
    messages: &Messages,
) -> Option<Requests> {
    let requests = requests?;
    let mut ids = Vec::new();
    // Nothing is lost if this is given up while it waits, since it waits only for the first.
    let end = std::future::poll_fn(|context| {
        while ids.len() < MAX_BATCH {
            match requests.poll_next_unpin(context) {
                Poll::Ready(Some(Ok(request))) => ids.push(request.id),
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(error))),
                Poll::Ready(None) => return Poll::Ready(Some(Ok(()))),
                Poll::Pending if ids.is_empty() => return Poll::Pending,
                Poll::Pending => break,
            }
        }
        Poll::Ready(None)
    })
    .await;
    messages.received.inc_by(ids.len() as u64);
    if let Some(Err(error)) = &end {
        messages.failed_to_receive("lease-keepalive", error);
    }
    Some(Requests { ids, end: end.map(|end| end.map_err(calls::received)) })
}

/// Renews leases up to the first that the caller may not renew. `error` came behind them.
async fn renew(
    member: Arc<Member>,
    credentials: Credentials,
    facts: Option<Facts>,
    mut ids: Vec<i64>,
    mut error: Option<Status>,
) -> Batch {
    // The header is filled before the renewal: at its revision the leases must still exist.
    let header = member.header(0);
    if member.auth().is_enabled() {
        // Keys that the caller may not write may have been attached, or permissions revoked, and not yet applied here.
        if let Err(failure) = member.linearize().await {
            return Batch { header, renewed: Vec::new(), error: Some(status::server(failure)) };
        }
        if let Some((at, refusal)) = first_refused(&member, &credentials, facts.as_ref(), &ids) {
            ids.truncate(at);
            error = Some(status::auth(refusal));
        }
    }
    match member.renew_leases(&ids).await {
        Ok(renewed) => Batch { header, renewed: ids.into_iter().zip(renewed).collect(), error },
        Err(failure) => Batch { header, renewed: Vec::new(), error: Some(status::lease(failure)) },
    }
}

/// The first lease that the caller may not renew, and why. Renewing a lease keeps its keys, so the caller must be allowed
/// to write them.
fn first_refused(
    member: &Member,
    credentials: &Credentials,
    facts: Option<&Facts>,
    ids: &[i64],
) -> Option<(usize, auth::Error)> {
    let caller = member.caller(credentials);
    let caller = match caller.and_then(|caller| member.require_somebody(&caller).map(|()| caller)) {
        Ok(caller) => caller,
        Err(refusal) => return Some((0, refusal)),
    };
    if let Some(facts) = facts {
        facts.note(|learned| learned.user.clone_from(&caller.user));
    }
    let needs = |id: i64| [Need::Lease(Access::Write, LeaseId(id))];
    ids.iter().enumerate().find_map(|(at, id)| Some((at, member.allow(&caller, &needs(*id)).err()?)))
}
