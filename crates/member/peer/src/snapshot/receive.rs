//! Receives a snapshot from a peer. A database in etcd's format is written to a temporary file, which is
//! renamed when it is complete and durable. A database in Cairn's format is passed to the member as it
//! arrives.

use std::error::Error;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, BufWriter, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::{Buf as _, Bytes, BytesMut};
use http::{HeaderMap, Request, StatusCode};
use http_body::Body as HttpBody;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use platform::SpaceGuard;
use raft::{Body, Message};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::confirm::is_denied;
use super::{Arriving, Delivery};
use crate::budget::{Budget, OVER_BUDGET, Share};
use crate::events::{Measured, Receipt, SuspectMessage, TransferError};
use crate::hub::Hub;
use crate::identity::{self, DATABASE_CRC};
use crate::link::{Counters, UnderWay, count};
use crate::paths;
use crate::signature::{BodySignature, Signed};

/// The suffix of temporary files.
const PARTIAL: &str = ".snap.db.part";

/// The maximum size in bytes of the Raft message that precedes a database. It is etcd's limit.
const LONGEST_MESSAGE: u64 = 64 << 20;

/// Bytes written at once.
const PIECE: usize = 1 << 20;

/// The bytes between two syncs. A single sync at the end would delay the syncs of the WAL for long.
const SYNC_EVERY: u64 = 32 << 20;

/// How long a refused transfer stays open. Closing it with unread bytes would reset the connection before the
/// sender has the reason.
const LINGER: Duration = Duration::from_secs(2);

/// The status and the text of the response to a refused database.
type Refusal = (StatusCode, String);

/// Creates the directory, and removes the files of interrupted transfers.
pub(crate) fn remove_partial(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    for file in fs::read_dir(directory)? {
        let path = file?.path();
        if path.file_name().and_then(OsStr::to_str).is_some_and(|name| name.ends_with(PARTIAL)) {
            fs::remove_file(&path)?;
            tracing::info!(path = %path.display(), "removed the file of an interrupted snapshot transfer");
        }
    }
    Ok(())
}

/// Receives a database, and returns once the member has accepted or refused it.
pub(crate) async fn receive(hub: &Arc<Hub>, request: Request<Incoming>) -> Result<(), Refusal> {
    let bad = |why: &str| (StatusCode::BAD_REQUEST, why.to_owned());
    let is_pairs = request.uri().path() == paths::SNAPSHOT_PAIRS;
    // The size of the database without free space, as the sender announces it; 0 from etcd.
    let live_bytes = identity::text(request.headers(), &identity::DATABASE_LIVE).parse().unwrap_or(0);
    // For a signed request, the running signature of the body, which is checked at its end.
    let seal = request.extensions().get::<Signed>().and_then(Signed::seal);
    let mut source = Source::new(request.into_body(), hub.settings.read_timeout);
    source.seal = seal;
    let message = read_message(&mut source, &hub.bodies).await.map_err(|why| bad(&why))?;
    let Body::Snapshot(snapshot) = &message.body else { return Err(bad("wrong raft message type")) };
    check_parties(hub, &message)?;
    let from = message.from.0;
    let index = snapshot.meta.index.0;
    check_sender(hub, &message, index).await.map_err(|why| {
        hub.refused(from, &why);
        bad(&why.to_string())
    })?;
    let result = store(hub, message, index, is_pairs, live_bytes, &mut source).await;
    hub.events
        .transfer_ended(hub.settings.id, result.clone().map_err(|(_, why)| TransferError::Declined(why)));
    if result.is_err() {
        tokio::spawn(async move {
            tokio::time::sleep(LINGER).await;
            drop(source);
        });
    }
    result
}

/// Gives the rest of the body to the member.
async fn store(
    hub: &Hub,
    message: Message,
    index: u64,
    is_pairs: bool,
    live_bytes: u64,
    source: &mut Source<Incoming>,
) -> Result<(), Refusal> {
    let from = message.from.0;
    let link = hub.link(from);
    // The counts for an unknown sender are discarded.
    let unknown = Counters::default();
    let counters = link.as_ref().map_or(&unknown, |link| &link.counters);
    let _under_way = UnderWay::new(&counters.snapshots_receiving);
    let start = Instant::now();
    let id = format!("{from:x}");
    tracing::info!("remote-peer-id" = id, "incoming-snapshot-index" = index, "receiving database snapshot");
    let failed = |error: io::Error| {
        count(&counters.snapshot_receive_failures, 1);
        tracing::warn!("remote-peer-id" = id, %error, "failed to save incoming database snapshot");
        (StatusCode::INTERNAL_SERVER_ERROR, format!("failed to save KV snapshot ({error})"))
    };
    let (receipt, mut response) = Receipt::new();
    let (bytes, syncing) = if is_pairs {
        let (delivery, body) = Delivery::begin(live_bytes);
        hub.events.receive_pairs(message, body, receipt);
        // The member builds a store from the pairs while they arrive. If it has aborted that, its error
        // replaces the error of the delivery.
        let cause = |error| response.try_recv().ok().and_then(Result::err).map_or(error, io::Error::other);
        let delivered = deliver(&delivery, source, |_| ()).await.map_err(cause).map_err(failed)?;
        delivery.finish().await;
        delivered
    } else {
        let saved = save(&hub.settings.snapshot_dir, index, live_bytes, source).await.map_err(failed)?;
        hub.events.receive_snapshot(message, saved.file, receipt);
        (saved.bytes, saved.syncing)
    };
    let response = response
        .await
        .unwrap_or_else(|_| Err("the receiving member did not process the snapshot".to_owned()));
    count(&counters.received_bytes, bytes as usize);
    if let Err(why) = response {
        count(&counters.snapshot_receive_failures, 1);
        return Err((StatusCode::INTERNAL_SERVER_ERROR, why));
    }
    count(&counters.snapshots_received, 1);
    let took = start.elapsed();
    tracing::info!("remote-peer-id" = id, bytes, ?took, "received and saved database snapshot");
    hub.events.measured(from, Measured::SnapshotReceived { took, syncing });
    Ok(())
}

/// Sends the rest of the body through `delivery` to the thread that stores it. Returns the number of bytes,
/// and the time spent waiting for that thread.
async fn deliver(
    delivery: &Delivery,
    source: &mut Source<Incoming>,
    mut inspect: impl FnMut(&[u8]),
) -> io::Result<(u64, Duration)> {
    let mut bytes = 0;
    let mut waited = Duration::ZERO;
    while let Some(piece) = source.frame().await? {
        bytes += piece.len() as u64;
        inspect(&piece);
        let began = Instant::now();
        delivery.send(piece).await?;
        waited += began.elapsed();
    }
    Ok((bytes, waited))
}

/// Guards against a forged sender. Refuses the database if its message is suspect, or if the member that the
/// message names as its sender denies sending it.
async fn check_sender(hub: &Hub, message: &Message, index: u64) -> Result<(), SuspectMessage> {
    hub.events.check_posted(message)?;
    match hub.member(message.from.0) {
        Some(link) if is_denied(hub, &link, index).await => Err(SuspectMessage::SnapshotDenied),
        _ => Ok(()),
    }
}

/// Checks that the message is for this member, and that its sender was not removed.
pub(crate) fn check_parties(hub: &Hub, message: &Message) -> Result<(), Refusal> {
    let forbidden = |why: &str| Err((StatusCode::FORBIDDEN, why.to_owned()));
    if hub.events.is_removed(message.from.0) {
        return forbidden("cannot process message from removed member");
    }
    if message.to.0 != hub.settings.id {
        return forbidden("cannot process message to mismatch member");
    }
    Ok(())
}

/// The checksum of the database, if these trailers have one. etcd sends none.
fn checksum_in(trailers: &HeaderMap) -> io::Result<Option<u32>> {
    match identity::text(trailers, &DATABASE_CRC) {
        "" => Ok(None),
        text => u32::from_str_radix(text, 16).map(Some).map_err(|_| io::Error::other("malformed checksum")),
    }
}

/// Reads the Raft message that precedes the database: its length in eight bytes, and its encoding.
async fn read_message<B: HttpBody<Data = Bytes> + Unpin>(
    source: &mut Source<B>,
    budget: &Budget,
) -> Result<Message, String>
where
    B::Error: Error + Send + Sync + 'static,
{
    let mut share = budget.share();
    let length = source.exactly(8, &mut share).await.map_err(|error| error.to_string())?.get_u64();
    if length > LONGEST_MESSAGE {
        return Err("failed to decode raft message (error limit exceeded)".to_owned());
    }
    let bytes = source.exactly(length as usize, &mut share).await.map_err(|error| error.to_string())?;
    Message::decode(&bytes).map_err(|refused| format!("failed to decode raft message ({refused})"))
}

/// The message of a snapshot request, as [`receive`] reads it before it writes anything.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) async fn head<B: HttpBody<Data = Bytes> + Unpin>(
    body: B,
    limit: Duration,
) -> Result<Message, String>
where
    B::Error: Error + Send + Sync + 'static,
{
    let mut source = Source::new(body, limit);
    let message = read_message(&mut source, &Budget::new(usize::MAX)).await?;
    match message.body {
        Body::Snapshot(_) => Ok(message),
        _ => Err("wrong raft message type".to_owned()),
    }
}

/// A file that is removed when this value is dropped, unless it was renamed.
struct Temporary(PathBuf);

impl Drop for Temporary {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.0)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %self.0.display(), %error, "cannot remove a temporary file");
        }
    }
}

/// A saved database.
struct Saved {
    file: PathBuf,
    bytes: u64,
    /// The time that syncs took.
    syncing: Duration,
}

/// Writes the rest of the body to a file, whose name has the index. A file with that name is always complete
/// and durable.
async fn save(
    directory: &Path,
    index: u64,
    live_bytes: u64,
    source: &mut Source<Incoming>,
) -> io::Result<Saved> {
    let (delivery, body) = Delivery::begin(live_bytes);
    let (done, mut written) = oneshot::channel();
    let directory = directory.to_owned();
    std::thread::Builder::new().name("snapshot".to_owned()).spawn(move || {
        // `body` is dropped only after the result is sent, so that a delivery that fails finds the cause.
        let mut body = body;
        let _ = done.send(write_file(&directory, index, &mut body));
    })?;
    let mut computed_checksum = 0;
    let delivered = deliver(&delivery, source, |piece| {
        computed_checksum = crc32c::crc32c_append(computed_checksum, piece)
    })
    .await;
    let verified = delivered.and_then(|_| match checksum_in(&source.trailers)? {
        Some(checksum) if checksum != computed_checksum => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the checksum of the received snapshot does not match",
        )),
        _ => Ok(()),
    });
    // The writer can have a result this early only if it has failed, which is then the cause of any other
    // error.
    if let Ok(failure) = written.try_recv() {
        return failure;
    }
    match verified {
        Ok(()) => delivery.finish().await,
        Err(_) => drop(delivery),
    }
    verified.and(written.await.map_err(io::Error::other)?)
}

/// The part of [`save`] that uses files. It blocks.
fn write_file(directory: &Path, index: u64, body: &mut Arriving) -> io::Result<Saved> {
    static TRANSFERS: AtomicU64 = AtomicU64::new(0);
    let number = TRANSFERS.fetch_add(1, Ordering::Relaxed);
    let temporary = Temporary(directory.join(format!("{index:016x}.{number}{PARTIAL}")));
    let mut writer = BufWriter::with_capacity(PIECE, SpaceGuard::new(fs::File::create_new(&temporary.0)?));
    // Fails at once if the disk has no room for the announced size.
    writer.get_ref().check_room(body.live_bytes)?;
    let mut bytes = 0;
    let mut syncing = Duration::ZERO;
    while let copied @ 1.. = io::copy(&mut body.take(SYNC_EVERY), &mut writer)? {
        writer.flush()?;
        let began = Instant::now();
        writer.get_ref().file().sync_all()?;
        syncing += began.elapsed();
        bytes += copied;
    }
    let file = directory.join(format!("{index:016x}.snap.db"));
    // A file of this name has the same state, perhaps from another leader, and may be in use.
    if !fs::exists(&file)? {
        fs::rename(&temporary.0, &file)?;
    }
    fs::File::open(directory)?.sync_all()?;
    Ok(Saved { file, bytes, syncing })
}

/// The body of a request, read as it arrives.
struct Source<B> {
    body: B,
    /// Received bytes that are not used yet.
    rest: Bytes,
    /// The initial time limit for the wait for a frame. [`Source::frame`] adds more time as `received` grows.
    limit: Duration,
    received: u64,
    /// The headers after the body.
    trailers: HeaderMap,
    /// Checks the signature at the end, if the request has one.
    seal: Option<BodySignature>,
}

impl<B: HttpBody<Data = Bytes> + Unpin> Source<B>
where
    B::Error: Error + Send + Sync + 'static,
{
    fn new(body: B, limit: Duration) -> Source<B> {
        Source { body, rest: Bytes::new(), limit, received: 0, trailers: HeaderMap::new(), seal: None }
    }

    /// The next bytes; `None` at the end of a complete body.
    async fn frame(&mut self) -> io::Result<Option<Bytes>> {
        if self.rest.has_remaining() {
            return Ok(Some(std::mem::take(&mut self.rest)));
        }
        loop {
            let frame = timeout(self.limit + super::extra_timeout(self.received), self.body.frame()).await;
            match frame.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))? {
                None => return self.check_signature().map(|()| None),
                Some(Err(error)) => return Err(io::Error::other(error)),
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) if data.has_remaining() => {
                        if let Some(seal) = &mut self.seal {
                            seal.update(&data);
                        }
                        self.received += data.len() as u64;
                        return Ok(Some(data));
                    }
                    Ok(_) => {}
                    Err(other) => self.trailers.extend(other.into_trailers().unwrap_or_default()),
                },
            }
        }
    }

    /// Checks the signature in the trailers, at the end of the body.
    fn check_signature(&mut self) -> io::Result<()> {
        let is_valid = self.seal.take().is_none_or(|seal| seal.matches(&self.trailers));
        if is_valid {
            return Ok(());
        }
        Err(io::Error::new(io::ErrorKind::InvalidData, "the signature of the received snapshot is invalid"))
    }

    /// Reads `length` bytes. Memory is allocated as they arrive.
    async fn exactly(&mut self, length: usize, share: &mut Share<'_>) -> io::Result<Bytes> {
        let mut all = BytesMut::new();
        while all.len() < length {
            let Some(mut frame) = self.frame().await? else {
                return Err(io::ErrorKind::UnexpectedEof.into());
            };
            let taken = frame.split_to(frame.len().min(length - all.len()));
            if !share.take(taken.len()) {
                return Err(io::Error::other(OVER_BUDGET));
            }
            all.extend_from_slice(&taken);
            self.rest = frame;
        }
        Ok(all.freeze())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{StreamExt as _, stream};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_transfer_timeout_grows_with_the_received_bytes() {
        let piece = Bytes::from(vec![0; 1 << 20]);
        for (pieces, seconds) in [(1, 5), (320, 15), (30_000, 65)] {
            let frames = stream::repeat_with(|| io::Result::Ok(http_body::Frame::data(piece.clone())));
            let body = http_body_util::StreamBody::new(frames.take(pieces).chain(stream::pending()));
            let mut source = Source::new(body, Duration::from_secs(5));
            let began = tokio::time::Instant::now();
            while source.frame().await.is_ok() {}
            assert_eq!(began.elapsed().as_secs(), seconds);
        }
    }
}
