//! Calls that require a leader, by `hasleader` in their metadata.
//!
//! For one election timeout after the loss of a leader, such a call waits for the election, since the other
//! members have no leader either. After that it is refused at once, so that its client turns to another
//! member. An open stream ends only after three election timeouts without a leader, since opening all streams
//! again costs more than a short election.
//!
//! A member whose disk hangs is *stalled* ([`controllers::leadership::LeaderState::is_stalled`]). It still
//! receives its leader's messages, but delivers no events. So it counts as having no leader, except for lease
//! renewals: see [`refusal_while_stalled`].

use std::sync::Arc;

use api::Method;
use api::error::Error as Etcd;
use http::{HeaderMap, HeaderName, Response};
use server::Member;
use tokio::sync::watch;
use tonic::body::Body;

use crate::status;
use transport::calls::cut_short;

/// The number of election timeouts without a leader after which streams are closed (etcd's number).
const MAX_LEADERLESS_TIMEOUTS: u32 = 3;

/// The header that requires a leader, with the value `true`.
const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// Whether a call requires a leader.
pub(crate) fn is_required(headers: &HeaderMap) -> bool {
    headers.get(HAS_LEADER).is_some_and(|value| value == "true")
}

/// The error for a call that requires a leader while the member is stalled, or `None` if it is served even
/// then. `method` is `None` for a service that etcd's API does not list.
///
/// A lease renewal is served, because the leader handles it without this member's disk. With authentication,
/// however, a stalled member cannot check the permission, so the client must move to another member. The
/// error is then a timeout, because Go's client abandons its leases after `no leader`. A replica is stalled
/// only while it has no leader, so it serves no renewals then.
pub(crate) fn refusal_while_stalled(member: &Member, method: Option<Method>) -> Option<Etcd> {
    if method != Some(Method::LeaseKeepAlive) || member.replication.is_replica() {
        return Some(Etcd::NoLeader);
    }
    member.auth().is_enabled().then_some(Etcd::Timeout)
}

/// Waits for a leader, until an election timeout has passed since the previous leader was lost.
pub(crate) async fn require(member: &Member, method: Option<Method>) -> Result<(), Etcd> {
    let refusal = member.leadership.is_stalled().then(|| refusal_while_stalled(member, method)).flatten();
    if member.raft().leader() != 0 && refusal.is_none() {
        return Ok(());
    }
    // If there is a leader, only a stall can refuse the call.
    let Some(since) = member.leadership.leaderless_since() else { return refusal.map_or(Ok(()), Err) };
    let left = (since + member.config().duties.election_timeout).saturating_sub(member.now());
    // Completes once this member is not stalled and has a leader.
    let has_leader = async {
        if refusal.is_some() {
            member.leadership.wait_for_stalled(false).await;
        }
        member.leadership.wait_for_leader().await;
    };
    Box::pin(tokio::time::timeout(left, has_leader)).await.map_err(|_| Etcd::NoLeader)
}

/// Closes the streams that require a leader, when the member has had no leader for too long or is stalled.
#[derive(Clone)]
pub(crate) struct LeaderWatch {
    /// Changes whenever streams must end because there is no leader.
    lost: watch::Sender<()>,
    /// Changes whenever streams must end because the member is stalled.
    stalled: watch::Sender<()>,
}

impl LeaderWatch {
    pub(crate) fn new() -> Self {
        Self { lost: watch::Sender::new(()), stalled: watch::Sender::new(()) }
    }

    /// Watches the leader until the member stops.
    pub(crate) async fn monitor(self, member: Arc<Member>) {
        let limit = member.config().duties.election_timeout * MAX_LEADERLESS_TIMEOUTS;
        let lose = async {
            loop {
                member.leadership.wait_for_no_leader().await;
                while tokio::time::timeout(limit, member.leadership.wait_for_leader()).await.is_err() {
                    self.lost.send_replace(());
                }
            }
        };
        let stall = async {
            loop {
                member.leadership.wait_for_stalled(true).await;
                self.stalled.send_replace(());
                // The signal is repeated while the stall lasts, because a stream that was being opened may
                // subscribe just after the previous signal.
                let _ = tokio::time::timeout(limit, member.leadership.wait_for_stalled(false)).await;
            }
        };
        tokio::select! {
            () = lose => {}
            () = stall => {}
            () = member.stopping() => {}
        }
    }

    /// Wraps a streamed response, so that it ends with the error `no leader` when the member has had no
    /// leader for too long. When the member is stalled, the response ends with the error `while_stalled`, or
    /// continues if that is `None`.
    pub(crate) fn bind(&self, response: Response<Body>, while_stalled: Option<Etcd>) -> Response<Body> {
        let mut lost = self.lost.subscribe();
        let mut stalled = self.stalled.subscribe();
        cut_short(response, async move {
            // `changed` cannot fail, because the senders live as long as the services.
            let error = tokio::select! {
                biased;
                _ = lost.changed() => None,
                _ = stalled.changed(), if while_stalled.is_some() => while_stalled,
            };
            status::etcd(error.unwrap_or(Etcd::NoLeader))
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::pin::Pin;
    use std::task::{Context, Poll};

    use bytes::Bytes;
    use futures_util::FutureExt as _;
    use http_body::{Body as _, Frame};

    use super::*;

    /// A body of one frame that does not end.
    fn open() -> Response<Body> {
        struct Word(Option<&'static str>);
        impl http_body::Body for Word {
            type Data = Bytes;
            type Error = tonic::Status;
            fn poll_frame(
                mut self: Pin<&mut Self>,
                _: &mut Context<'_>,
            ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
                match self.0.take() {
                    Some(word) => Poll::Ready(Some(Ok(Frame::data(Bytes::from(word))))),
                    None => Poll::Pending,
                }
            }
        }
        Response::new(Body::new(Word(Some("event"))))
    }

    fn next(body: &mut Body) -> Option<Option<Frame<Bytes>>> {
        std::future::poll_fn(|context| Pin::new(&mut *body).poll_frame(context))
            .now_or_never()
            .map(|frame| frame.transpose().unwrap())
    }

    #[test]
    fn streams_end_when_the_leader_is_lost_and_those_opened_later_do_not() {
        let watch = LeaderWatch::new();
        let mut early = watch.bind(open(), None).into_body();
        assert_eq!(next(&mut early).unwrap().unwrap().into_data().unwrap(), "event");
        assert!(next(&mut early).is_none(), "no event");
        watch.lost.send_replace(());
        let mut late = watch.bind(open(), None).into_body();
        let trailers = next(&mut early).unwrap().unwrap().into_trailers().unwrap();
        assert_eq!(trailers["grpc-status"], "14");
        let status = tonic::Status::from_header_map(&trailers).unwrap();
        assert_eq!(status.message(), "etcdserver: no leader");
        assert!(next(&mut early).unwrap().is_none() && early.is_end_stream());
        assert_eq!(next(&mut late).unwrap().unwrap().into_data().unwrap(), "event");
        assert!(next(&mut late).is_none());
    }

    #[test]
    fn only_the_value_true_requires_a_leader() {
        let requires = |value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("hasleader", value.parse().unwrap());
            is_required(&headers)
        };
        assert!(requires("true") && !requires("false") && !requires("1"));
        assert!(!is_required(&HeaderMap::new()));
    }
}
