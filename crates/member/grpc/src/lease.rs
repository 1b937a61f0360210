//! The Lease service's responses with lists, and the LeaseKeepAlive stream, which counts its messages and
//! closes when the member stops.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use api::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt as _};
use server::Member;
use server::controls::Renewer;
use service::Call;
use service::keep_alive::KeepAliveError;
use service::leases::{Listed, LongList};
use tonic::Status;
use transport::calls::Messages;

use crate::messages::RpcOutput;
use crate::{long_response, status};

/// The response with a list of keys or leases. A long one is encoded on another thread.
pub(crate) async fn respond(
    listed: Result<Listed<impl prost::Message + 'static>, service::Error>,
) -> Result<RpcOutput, Status> {
    let Listed { response, long } = listed.map_err(status::of)?;
    let Some(LongList { flow, permit, length }) = long else { return RpcOutput::message(&response) };
    Ok(RpcOutput::Body(long_response::encoded(flow, response, permit, length).await?))
}

/// The responses to the renewals in `requests`.
pub(crate) fn keep_alive(
    member: Arc<Member>,
    call: Call,
    requests: BoxStream<'static, Result<LeaseKeepAliveRequest, Status>>,
    messages: Messages,
) -> impl Stream<Item = Result<LeaseKeepAliveResponse, Status>> + Send {
    let sent = messages.sent.clone();
    // Only under `cairn dev`: tracks this stream's leases, so that a forced expiry is reported at once.
    let renewer = member.config().switches.as_ref().map(|dev| dev.register_renewer());
    let recorder = renewer.clone();
    let requests = requests.map(move |request| {
        if let (Some(recorder), Ok(request)) = (&recorder, &request) {
            recorder.renews(request.id);
        }
        match &request {
            Ok(_) => messages.received.inc(),
            Err(error) => messages.failed_to_receive("lease-keepalive", error),
        }
        request
    });
    let responses =
        service::keep_alive::keep_alive(Arc::clone(&member), call, requests).map(move |response| {
            sent.inc_by(u64::from(response.is_ok()));
            response.map_err(|error| match error {
                KeepAliveError::Receive(status) => status,
                KeepAliveError::Renew(error) => status::of(error),
            })
        });
    let responses = match renewer {
        Some(renewer) => with_expiries(Arc::clone(&member), renewer, responses.boxed()).left_stream(),
        None => responses.right_stream(),
    };
    let stopping = Some(Box::pin(async move { member.stopping().await }) as _);
    UntilStopped { responses: Box::pin(responses), stopping }
}

/// Adds a response with a TTL of 0 for each lease of the stream that `cairn dev expire` expires.
fn with_expiries(
    member: Arc<Member>,
    renewer: Arc<Renewer>,
    mut responses: BoxStream<'static, Result<LeaseKeepAliveResponse, Status>>,
) -> impl Stream<Item = Result<LeaseKeepAliveResponse, Status>> {
    futures_util::stream::poll_fn(move |context| match renewer.next_expired(context.waker()) {
        Some(id) => {
            let header = Some(service::header(&*member, 0));
            Poll::Ready(Some(Ok(LeaseKeepAliveResponse { header, id, ttl: 0 })))
        }
        None => responses.poll_next_unpin(context),
    })
}

/// The error that ends a stream when the member stops. Its text differs from etcd's on purpose, so that
/// clients retry: etcd's Go client does not retry a `KeepAliveOnce` whose error has exactly the text of one
/// of etcd's errors.
const STOPPED: &str = "etcdserver: server stopped; repeat the renewal";

/// A stream of responses that ends with an error when the member stops.
struct UntilStopped<S> {
    responses: Pin<Box<S>>,
    /// Completes when the member begins to stop. `None` after that, once the error has been returned.
    stopping: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl<T, S: Stream<Item = Result<T, Status>>> Stream for UntilStopped<S> {
    type Item = Result<T, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(stopping) = &mut self.stopping else { return Poll::Ready(None) };
        if stopping.as_mut().poll(context).is_ready() {
            self.stopping = None;
            return Poll::Ready(Some(Err(Status::unavailable(STOPPED))));
        }
        self.responses.as_mut().poll_next(context)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use futures_util::FutureExt as _;
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn a_stream_ends_with_its_requests_or_with_the_member() {
        let until = |responses: Vec<Result<i32, Status>>, open: bool| {
            let (stop, stopped) = oneshot::channel::<()>();
            let stopping = Some(Box::pin(stopped.map(|_| ())) as Pin<Box<dyn Future<Output = ()> + Send>>);
            let rest = futures_util::stream::poll_fn(move |_| match open {
                true => Poll::Pending,
                false => Poll::Ready(None),
            });
            let responses = Box::pin(tokio_stream::iter(responses).chain(rest));
            (UntilStopped { responses, stopping }, stop)
        };
        let (mut ended, _stop) = until(vec![Ok(1)], false);
        assert_eq!(ended.next().now_or_never().unwrap().unwrap().unwrap(), 1);
        assert!(ended.next().now_or_never().unwrap().is_none());

        let (mut open, stop) = until(vec![Ok(1)], true);
        assert!(open.next().now_or_never().unwrap().unwrap().is_ok());
        assert!(open.next().now_or_never().is_none());
        stop.send(()).unwrap();
        let end = open.next().now_or_never().unwrap().unwrap().unwrap_err();
        let known = api::Error::Stopped.to_string();
        assert_eq!(end.code(), tonic::Code::Unavailable);
        assert!(end.message().starts_with(&known) && end.message() != known, "{end}");
        assert!(open.next().now_or_never().unwrap().is_none());
    }
}
