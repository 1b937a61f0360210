//! The pipeline: sends each Raft message as a POST, several at a time. It is used for peers that have not
//! opened streams to this member, or cannot.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use bytes::{Bytes, BytesMut};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method};
use http_body_util::{BodyExt as _, Limited};
use parking_lot::Mutex;
use raft::Message;
use tokio::time::timeout;

use crate::channel::Take;
use crate::connection::{Content, Requests};
use crate::framing::put_message;
use crate::hub::Hub;
use crate::identity;
use crate::link::{Link, count};
use crate::paths;
use crate::post_outcome::{PostOutcome, post_outcome};

/// The most requests in flight to one peer (etcd's figure).
const MAX_IN_FLIGHT: usize = 4;

/// The longest response that is read, in bytes.
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// Sends the messages in the link's pipeline queue.
pub(crate) async fn run(hub: Arc<Hub>, link: Arc<Link>, generation: u64) {
    let idle = Mutex::new(Vec::new());
    let mut under_way = FuturesUnordered::new();
    loop {
        tokio::select! {
            message = next(&link, generation), if under_way.len() < MAX_IN_FLIGHT => match message {
                Some(message) => under_way.push(send(&hub, &link, &idle, message)),
                None => return,
            },
            Some(()) = under_way.next() => {}
        }
    }
}

/// Waits for the next message. None once the queue is closed. `generation` identifies this task as the
/// queue's consumer.
async fn next(link: &Link, generation: u64) -> Option<Message> {
    let mut one = VecDeque::with_capacity(1);
    poll_fn(|context| match link.pipeline.take(generation, 1, &mut one, context) {
        Take::Some => Poll::Ready(one.pop_front()),
        Take::Nothing => Poll::Pending,
        Take::Over => Poll::Ready(None),
    })
    .await
}

/// The open connections that no request uses.
type Idle = Mutex<Vec<Requests>>;

async fn send(hub: &Arc<Hub>, link: &Link, idle: &Idle, message: Message) {
    let mut body = BytesMut::new();
    put_message(&mut body, &message);
    let body = body.freeze();
    // A peer may have closed an idle connection, which only the next request shows. The message is then sent
    // again on a new connection, since Raft allows duplicates.
    let reused = idle.lock().pop().filter(Requests::is_ready);
    let mut sent = Err(String::new());
    if let Some(requests) = reused {
        sent = post(hub, link, idle, Some(requests), body.clone()).await;
    }
    if sent.is_err() {
        sent = post(hub, link, idle, None, body.clone()).await;
    }
    match sent {
        Ok(PostOutcome::Accepted) => count(&link.counters.sent_bytes, body.len()),
        Ok(PostOutcome::RemovedHere) => {
            hub.lost(link);
            hub.events.removed_here();
        }
        Ok(PostOutcome::Declined(why)) | Err(why) => {
            tracing::debug!(
                "remote-peer-id" = format!("{:x}", link.id),
                error = why,
                "failed to send a Raft message"
            );
            hub.lost(link);
        }
    }
}

/// Posts one message on the `reused` connection, or on a new one if there is none. After the response, the
/// connection is added to `idle`.
async fn post(
    hub: &Arc<Hub>,
    link: &Link,
    idle: &Idle,
    reused: Option<Requests>,
    body: Bytes,
) -> Result<PostOutcome, String> {
    let settings = &hub.settings;
    // A restored member posts nothing to a peer that may have another origin. `None` means that the peer has
    // presented no origin.
    if !hub.events.accepts(link.id, None) {
        return Err(identity::OTHER_STATE.to_owned());
    }
    let address = link.address().ok_or("the peer has no valid peer URL")?;
    let mut headers = hub.introduction(link.id);
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/protobuf"));
    let exchange = async {
        let mut requests = match reused {
            Some(requests) => requests,
            None => {
                let connected = Requests::connect(&address, settings.credentials(), settings.limits()).await;
                let (requests, driver) = connected.map_err(|error| error.to_string())?;
                // The driver exits when `requests` is dropped.
                hub.spawn(async move { drop(driver.await) });
                requests
            }
        };
        // Names the intended receiver, so that a signed request fails if another member has this address by
        // now.
        requests.expect(Some(link.id));
        let sent = requests.send(Method::POST, paths::MESSAGE, headers, Content::Whole(body)).await;
        let response = sent.map_err(|error| error.to_string())?;
        let status = response.status();
        let text = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
        let text = text.map_err(|error| error.to_string())?.to_bytes();
        idle.lock().push(requests);
        Ok(post_outcome(status, &text))
    };
    // The exchange may have to connect first, so its time limit includes the dial timeout.
    let limit = settings.dial_timeout + settings.read_timeout;
    let sent = timeout(limit, exchange).await.unwrap_or_else(|_| Err("timed out".to_owned()));
    if !matches!(sent, Ok(PostOutcome::Accepted)) {
        // The next attempt uses the peer's next address.
        link.failed_at(&address);
    }
    sent
}
