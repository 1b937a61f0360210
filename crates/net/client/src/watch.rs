//! Watches that continue on another connection when theirs breaks, without missing an event.

use std::time::Duration;

use api::Method;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    ResponseHeader, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use api::mvccpb::Event;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Status;

use crate::attempts::{Attempts, Repeat};
use crate::{Client, Error, Responses, is_known, rpc_message};

/// How long a watch that has lost its member waits for the others to elect a leader. This equals three
/// default election timeouts, which is how long a member without a leader waits before it cancels an open
/// watch.
const ELECTION_WAIT: Duration = Duration::from_secs(3);

/// One response of a watch: events, a progress notification, or the watch's end.
#[derive(Clone, Debug, Default)]
pub struct Notice {
    /// The header, with the cluster's revision.
    pub header: ResponseHeader,
    /// The events.
    pub events: Vec<Event>,
    /// The compact revision, if the watch has ended because its next events were compacted; otherwise zero.
    pub compact_revision: i64,
    /// Whether the watch has ended with this message.
    pub canceled: bool,
    /// The member's reason for canceling the watch.
    pub cancel_reason: String,
    /// The error to show the user, if the watch has ended.
    pub error: Option<String>,
}

impl Notice {
    /// Whether this is a progress notification.
    pub fn is_progress(&self) -> bool {
        self.events.is_empty() && !self.canceled && self.compact_revision == 0 && self.header.revision != 0
    }
}

/// A watch of some keys, which is opened again when its connection breaks.
pub struct Watch {
    client: Client,
    attempts: Attempts,
    create: WatchCreateRequest,
    needs_leader: bool,
    open: Option<OpenStream>,
    /// When the last stream broke. It is cleared once the next stream has responded.
    broken_at: Option<Instant>,
    has_ended: bool,
}

struct OpenStream {
    requests: mpsc::UnboundedSender<WatchRequest>,
    responses: Responses<WatchResponse>,
}

impl Watch {
    /// A watch that is opened by the first call of [`Watch::next`].
    pub fn new(client: &Client, create: WatchCreateRequest, needs_leader: bool) -> Watch {
        let attempts = Attempts::new(client, Method::Watch, Repeat::Always, None);
        Watch {
            client: client.clone(),
            attempts,
            create,
            needs_leader,
            open: None,
            broken_at: None,
            has_ended: false,
        }
    }

    /// Requests a progress notification, which [`Watch::next`] then returns.
    pub fn request_progress(&self) {
        if let Some(open) = &self.open {
            let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
            // A broken stream is opened again by `next`.
            let _ = open.requests.send(WatchRequest { request_union: Some(request) });
        }
    }

    /// The next message; `None` after the last. Dropping the future loses no message.
    pub async fn next(&mut self) -> Option<Notice> {
        while !self.has_ended {
            match self.receive().await {
                Ok(response) => {
                    if let Some(notice) = self.convert_response(response) {
                        return Some(notice);
                    }
                }
                Err(error) => return Some(self.end(error.to_string())),
            }
        }
        None
    }

    /// The next response, from a new stream if the current one breaks.
    async fn receive(&mut self) -> Result<WatchResponse, Error> {
        loop {
            // `expect` reads the next response, and treats the end of the stream as an error. It does not
            // panic.
            let (connection, status) = match &mut self.open {
                Some(open) => match open.responses.expect().await {
                    Ok(response) => {
                        self.broken_at = None;
                        return Ok(response);
                    }
                    Err(status) => (open.responses.connection.clone(), status),
                },
                None => {
                    let connection = self.attempts.next().await?;
                    let create = WatchRequest {
                        request_union: Some(RequestUnion::CreateRequest(self.create.clone())),
                    };
                    match self
                        .client
                        .open_with_sender(connection.clone(), Method::Watch, create, self.needs_leader)
                        .await
                    {
                        Ok((requests, responses)) => {
                            self.open = Some(OpenStream { requests, responses });
                            continue;
                        }
                        Err(status) => (connection, status),
                    }
                }
            };
            self.open = None;
            // "No leader" ends a watch that requires a leader, except shortly after its stream broke: the
            // member that failed may have been the leader, and the others need time for an election.
            if status.message() != api::Error::NoLeader.message() {
                self.broken_at = Some(Instant::now());
            } else if self.needs_leader
                && self.broken_at.is_none_or(|broken_at| broken_at.elapsed() > ELECTION_WAIT)
            {
                return Err(Error::Refused(status));
            }
            // This returns an error if the failure must not be retried.
            self.attempts.failed(&connection, status)?;
        }
    }

    fn end(&mut self, message: String) -> Notice {
        self.has_ended = true;
        Notice { canceled: true, error: Some(message), ..Notice::default() }
    }

    /// Converts a response into a message for the caller, and records the revision from which the watch
    /// resumes after a reconnect. Returns `None` for the confirmation that the watch was created.
    fn convert_response(&mut self, response: WatchResponse) -> Option<Notice> {
        let header = response.header.unwrap_or_default();
        if response.created {
            if response.watch_id == -1 || (response.canceled && !response.cancel_reason.is_empty()) {
                return Some(self.end(response.cancel_reason));
            }
            // A watch "from now" must resume from the revision at which it was first created.
            if self.create.start_revision == 0 {
                self.create.start_revision = header.revision + 1;
            }
            if !response.canceled {
                return None;
            }
        }
        if let Some(last) = response.events.iter().filter_map(|event| event.kv.as_ref()).next_back() {
            self.create.start_revision = last.mod_revision + 1;
        } else if !response.canceled {
            self.create.start_revision = self.create.start_revision.max(header.revision + 1);
        }
        let mut notice = Notice {
            header,
            events: response.events,
            compact_revision: response.compact_revision,
            canceled: response.canceled,
            cancel_reason: response.cancel_reason,
            error: None,
        };
        if notice.canceled {
            self.has_ended = true;
            notice.error = Some(match notice.cancel_reason.as_str() {
                _ if notice.compact_revision != 0 => api::Error::Compacted.message().to_owned(),
                // etcd's client reports this error for a cancellation without a reason.
                "" => api::Error::FutureRev.message().to_owned(),
                // etcd's own error messages are shown without a gRPC code.
                reason if is_known(reason) => reason.to_owned(),
                reason => rpc_message(&Status::failed_precondition(reason)),
            });
        }
        Some(notice)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use hyper::server::conn::http2;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::net::TcpListener;

    use super::*;
    use crate::Settings;

    /// The server ends each stream after one empty message, without a status, as HAProxy ends an idle one.
    #[tokio::test]
    async fn a_watch_is_reopened_after_a_proxy_has_cut_it() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoints = vec![listener.local_addr().unwrap().to_string()];
        let respond = |_| async {
            http::Response::builder().header("content-type", "application/grpc").body("\0".repeat(5))
        };
        tokio::spawn(async move {
            let stream = TokioIo::new(listener.accept().await.unwrap().0);
            let service = hyper::service::service_fn(respond);
            http2::Builder::new(TokioExecutor::new()).serve_connection(stream, service).await
        });
        let client = Client::connect(&Settings { endpoints, ..Settings::default() }).await.unwrap();
        let mut watch = Watch::new(&client, WatchCreateRequest::default(), false);
        for _ in 0..3 {
            assert_eq!(watch.next().await.unwrap().error, None);
        }
    }
}
