//! Calls that require a leader, by `hasleader` in their metadata.
//!
//! For one election timeout after the loss of a leader, such a call waits for the election, since the other members have no
//! leader either. After that it is refused at once, so that its client turns to another member. An open stream ends only
//! after three election timeouts without a leader, since opening all streams again costs more than a short election.
//!
//! A member whose disk hangs still hears its leader, but delivers no events. It counts as having none
//! ([`duties::leadership::LeaderState::is_stalled`]).

use std::sync::Arc;

use api::error::Error as Etcd;
use http::{HeaderMap, HeaderName, Response};
use server::Member;
use tokio::sync::watch;
use tonic::body::Body;

use crate::status;
use ports::calls::cut_short;

/// Election timeouts without a leader until streams end (etcd's number).
const MOST_WITHOUT: u32 = 3;

/// The header that requires a leader, with the value `true`.
const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// Whether a call requires a leader.
pub(crate) fn is_required(headers: &HeaderMap) -> bool {
    headers.get(HAS_LEADER).is_some_and(|value| value == "true")
}

/// Waits for a leader, until an election timeout has passed since the last one was lost. False if there is none.
pub(crate) async fn is_there(member: &Member) -> bool {
    if member.raft().leader() != 0 && !member.leadership.is_stalled() {
        return true;
    }
    let Some(since) = member.leadership.leaderless_since() else { return !member.leadership.is_stalled() };
    let left = (since + member.config().duties.election_timeout).saturating_sub(member.now());
    let follows = async {
        member.leadership.wait_for_stalled(false).await;
        member.leadership.wait_for_leader().await;
    };
    Box::pin(tokio::time::timeout(left, follows)).await.is_ok()
}

/// Ends streams that require a leader when there is none for too long.
#[derive(Clone)]
pub(crate) struct LeaderWatch {
    /// How many times streams were ended.
    lost: watch::Sender<u64>,
}

impl LeaderWatch {
    pub(crate) fn new() -> Self {
        Self { lost: watch::Sender::new(0) }
    }

    /// Watches the leader until the member stops.
    pub(crate) async fn monitor(self, member: Arc<Member>) {
        let limit = member.config().duties.election_timeout * MOST_WITHOUT;
        let lose = async {
            loop {
                member.leadership.wait_for_no_leader().await;
                while tokio::time::timeout(limit, member.leadership.wait_for_leader()).await.is_err() {
                    self.end_streams();
                }
            }
        };
        let stall = async {
            loop {
                member.leadership.wait_for_stalled(true).await;
                self.end_streams();
                // A stream that was being opened may be bound just afterwards, so this repeats.
                let _ = tokio::time::timeout(limit, member.leadership.wait_for_stalled(false)).await;
            }
        };
        tokio::select! {
            () = lose => {}
            () = stall => {}
            () = member.stopping() => {}
        }
    }

    fn end_streams(&self) {
        self.lost.send_modify(|times| *times += 1);
    }

    /// Ends an answer with `no leader` when there is none for too long.
    pub(crate) fn bind(&self, response: Response<Body>) -> Response<Body> {
        let mut lost = self.lost.subscribe();
        cut_short(response, async move {
            // The sender lives as long as the services.
            let _ = lost.changed().await;
            status::etcd(Etcd::NoLeader)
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
        let mut early = watch.bind(open()).into_body();
        assert_eq!(next(&mut early).unwrap().unwrap().into_data().unwrap(), "event");
        assert!(next(&mut early).is_none(), "no event");
        watch.end_streams();
        let mut late = watch.bind(open()).into_body();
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
