//! Sends a snapshot to a peer: one POST with the Raft message, followed by the database.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use http::header::{CONTENT_TYPE, TRAILER};
use http::{HeaderValue, Method};
use http_body::{Body, Frame};
use http_body_util::{BodyExt as _, Limited};
use raft::Message;
use tokio::sync::{mpsc, oneshot};

use crate::connect::Address;
use crate::connection::{Content, Requests, drive_with};
use crate::events::{Measured, TransferError};
use crate::framing::put_framed;
use crate::hub::Hub;
use crate::identity::{self, DATABASE_CRC};
use crate::link::{Link, UnderWay, count};
use crate::paths;
use crate::post_outcome::{PostOutcome, post_outcome};
use crate::signature::BodySignature;

/// The time that the receiver has to sync and check a database after the last byte was sent. One second is
/// added for each MiB of the database.
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(120);

/// A database that is generated while it is sent.
#[derive(Debug)]
pub struct Database {
    /// The size of the database.
    pub bytes: u64,
    /// The least disk space that the database occupies once it is stored without compression.
    pub live_bytes: u64,
    /// Whether it has Cairn's own format, for [`Events::receive_pairs`](crate::Events::receive_pairs).
    pub is_pairs: bool,
    /// Its pieces in their order. An error, or too few bytes before the end, ends the transfer.
    pub pieces: mpsc::Receiver<io::Result<Bytes>>,
}

/// Sends a database, and reports the result to the member.
pub(crate) async fn send(hub: Arc<Hub>, message: Message, database: Database) {
    let to = message.to.0;
    let sent = match hub.link(to) {
        Some(link) => attempt(&hub, &link, &message, database).await,
        None => Err(TransferError::UnknownPeer),
    };
    if let Err(error) = &sent {
        let error = error.to_string();
        tracing::warn!("remote-peer-id" = format!("{to:x}"), error, "failed to send database snapshot");
        hub.events.unreachable(to);
    }
    hub.events.transfer_ended(to, sent.clone());
    hub.events.snapshot_sent(to, sent.is_ok());
}

async fn attempt(hub: &Hub, link: &Link, message: &Message, database: Database) -> Result<(), TransferError> {
    let counters = &link.counters;
    let _under_way = UnderWay::new(&counters.snapshots_sending);
    let index = match &message.body {
        raft::Body::Snapshot(snapshot) => snapshot.meta.index.0,
        _ => return Err(TransferError::NotASnapshot),
    };
    // The receiver may ask this member whether it really is sending this snapshot. The member confirms that
    // for as long as `_transfer` lives.
    let _transfer = hub.sending.begin(link.id, index);
    let start = Instant::now();
    let address = link.address().ok_or(TransferError::NoPeerUrl)?;
    let failed = |error| {
        count(&counters.snapshot_send_failures, 1);
        // The next attempt uses the peer's next address.
        link.failed_at(&address);
        Err(error)
    };
    match post(hub, &address, message, database).await {
        Ok((PostOutcome::Accepted, bytes)) => {
            count(&counters.snapshots_sent, 1);
            count(&counters.sent_bytes, bytes as usize);
            hub.events.measured(link.id, Measured::SnapshotSent(start.elapsed()));
            let id = format!("{:x}", link.id);
            tracing::info!("remote-peer-id" = id, bytes, took = ?start.elapsed(), "sent database snapshot");
            Ok(())
        }
        Ok((PostOutcome::RemovedHere, _)) => {
            count(&counters.snapshot_send_failures, 1);
            hub.events.removed_here();
            Err(TransferError::SenderRemoved)
        }
        Ok((PostOutcome::Declined(why), _)) => failed(TransferError::Declined(why)),
        Err(why) => failed(TransferError::Request(why)),
    }
}

/// Posts the snapshot. Returns the meaning of the peer's response, and the number of bytes that were sent.
async fn post(
    hub: &Hub,
    address: &Address,
    message: &Message,
    database: Database,
) -> Result<(PostOutcome, u64), String> {
    const MAX_RESPONSE_BYTES: usize = 64 << 10;
    let settings = &hub.settings;
    let Database { bytes: length, live_bytes, is_pairs, pieces } = database;
    // Cairn's format has its own path, because etcd would install any bytes that arrive at the standard one.
    let path = if is_pairs { paths::SNAPSHOT_PAIRS } else { paths::SNAPSHOT };
    let mut head = BytesMut::new();
    put_framed(&mut head, message);
    let bytes = head.len() as u64 + length;
    // The body owns `_sending`, so `sent` completes when the body is dropped.
    let (_sending, sent) = oneshot::channel();
    let body =
        Sent { head: Some(head.freeze()), pieces, left: length, checksum: Some(0), seal: None, _sending };
    let mut headers = hub.introduction(message.to.0);
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    headers.insert(TRAILER, HeaderValue::from_name(DATABASE_CRC));
    headers.insert(identity::DATABASE_LIVE, HeaderValue::from(live_bytes));
    let limits = (settings.dial_timeout, settings.write_timeout + super::extra_timeout(length));
    let connected = Requests::connect(address, settings.credentials(), limits).await;
    let (mut requests, driver) = connected.map_err(|error| error.to_string())?;
    // Names the intended receiver, so that a signed request fails if another member has taken over this
    // address.
    requests.expect(Some(message.to.0));
    let response = async {
        let body = Content::Database(Box::new(body));
        let sent = requests.send(Method::POST, path, headers, body).await;
        let response = sent.map_err(|error| error.to_string())?;
        let status = response.status();
        let text = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
        let text = text.map_err(|error| error.to_string())?.to_bytes();
        Ok((post_outcome(status, &text), bytes))
    };
    // The time limit starts only when the body is sent and dropped. Before that, the connection itself fails
    // if the peer reads nothing.
    let is_late = async {
        let _ = sent.await;
        tokio::time::sleep(RECEIPT_TIMEOUT + Duration::from_secs(length >> 20)).await;
    };
    tokio::select! {
        response = drive_with(driver, response) => response,
        () = is_late => Err("timed out".to_owned()),
    }
}

/// The body of the request: the Raft message, and then the database. The trailers have the checksum of the
/// database, and the signature of the whole body.
pub(crate) struct Sent {
    /// The framed Raft message, until it is sent.
    head: Option<Bytes>,
    pieces: mpsc::Receiver<io::Result<Bytes>>,
    /// The bytes of the database that are not sent yet.
    left: u64,
    /// The checksum of the pieces so far; `None` once the trailer was sent.
    checksum: Option<u32>,
    /// The running signature of the body, if the members share a secret.
    pub(crate) seal: Option<BodySignature>,
    /// Dropped with the body, when all of it is sent.
    _sending: oneshot::Sender<()>,
}

impl Sent {
    /// Adds bytes to the running signature, and wraps them in a frame.
    fn sealed(&mut self, bytes: Bytes) -> Frame<Bytes> {
        if let Some(seal) = &mut self.seal {
            seal.update(&bytes);
        }
        Frame::data(bytes)
    }
}

impl Body for Sent {
    type Data = Bytes;
    type Error = io::Error;

    /// An error closes the connection, so that the receiver does not take the database.
    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        if let Some(head) = self.head.take() {
            return Poll::Ready(Some(Ok(self.sealed(head))));
        }
        let Some(checksum) = self.checksum else { return Poll::Ready(None) };
        Poll::Ready(Some(match ready!(self.pieces.poll_recv(context)) {
            Some(Ok(piece)) if piece.len() as u64 <= self.left => {
                self.left -= piece.len() as u64;
                self.checksum = Some(crc32c::crc32c_append(checksum, &piece));
                Ok(self.sealed(piece))
            }
            Some(Ok(_)) => Err(io::Error::other("the snapshot is larger than its announced size")),
            // Only the text is passed on, so that the producer's error is not mistaken for one of the
            // connection.
            Some(Err(error)) => Err(io::Error::other(error.to_string())),
            None if self.left > 0 => Err(io::ErrorKind::UnexpectedEof.into()),
            None => {
                self.checksum = None;
                let trailer = (DATABASE_CRC, identity::hex_value(u64::from(checksum)));
                let signature = self.seal.take().map(BodySignature::trailer);
                Ok(Frame::trailers([trailer].into_iter().chain(signature).collect()))
            }
        }))
    }
}
