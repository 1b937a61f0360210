//! Streams a snapshot of the database, as `etcdctl snapshot save` stores it. Full backups and replicas use
//! the same stream.
//!
//! The snapshot goes from the store to the client without a temporary file, which would be as large as the
//! data and compete with the WAL for the disk. The first pages of a bbolt file state its size, so the lengths
//! of all rows are read first. The open view of the database keeps freed disk space from being reused, so a
//! client that has stopped reading is disconnected. One thread does all of this, and a second one computes
//! the SHA-256, which is the slowest part.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{Builder, JoinHandle};
use std::time::Instant;

use admission::Permit;
use apply::snapshot::{self, Format};
use backend::pace::{self, Pace};
use bolt::digest::{self, Digest};
use bytes::Bytes;
use raft::SnapshotMeta;
use tokio::sync::mpsc;

use crate::jobs::Job;
use crate::member::Member;
use crate::snapshots::pieces::{BATCH, Pieces};
use crate::spawn;

/// The bytes of a piece, as in etcd.
const PIECE: usize = 32 * 1024;
/// How many pieces are read ahead of the client.
const READ_AHEAD: usize = 8;
/// How many batches of pieces, each of [`BATCH`] bytes, may wait to be hashed.
const HASH_QUEUE: usize = 3;

/// The pieces of a snapshot, in order.
pub type SavedPieces = mpsc::Receiver<Result<Piece, SaveError>>;

/// A part of a snapshot.
#[derive(Debug)]
pub struct Piece {
    /// The next bytes of the database. The last piece has the SHA-256 of all earlier bytes instead.
    pub bytes: Bytes,
    /// How many bytes of the database follow.
    pub remaining: u64,
    /// The storage version that the database records, or empty if it records none.
    pub version: String,
}

/// The description of a snapshot, which is known before its first piece.
pub(crate) struct Begun {
    /// The index, term and members of the snapshot's state.
    pub(crate) meta: SnapshotMeta,
    /// The revision of the snapshot's state.
    pub(crate) revision: i64,
    /// The bytes of all pieces.
    pub(crate) bytes: u64,
    /// The uncompressed size of the data without free space, which is a lower bound for the size of an
    /// uncompressed database.
    pub(crate) live_bytes: u64,
}

/// The reason why a snapshot is incomplete.
#[derive(Debug)]
pub enum SaveError {
    /// The state could not be read, or the client has stopped reading.
    Failed(String),
}

/// Starts to stream a snapshot of the current state. Dropping the receiver cancels it.
///
/// # Errors
/// The thread cannot be started.
pub fn start_save(member: &Arc<Member>) -> Result<SavedPieces, SaveError> {
    start_save_in_turn(member, Permit::default())
}

/// Like [`start_save`], for a client that has waited for the admission permit `turn`. The permit is held
/// until the thread exits.
///
/// # Errors
/// The thread cannot be started.
pub fn start_save_in_turn(member: &Arc<Member>, turn: Permit) -> Result<SavedPieces, SaveError> {
    begin_save(member, turn, Format::Bolt, drop)
}

/// Like [`start_save_in_turn`], in any format. `begun` is called before the first piece. Only the bbolt
/// format ends with a digest.
pub(crate) fn begin_save(
    member: &Arc<Member>,
    turn: Permit,
    format: Format,
    begun: impl FnOnce(Begun) + Send + 'static,
) -> Result<SavedPieces, SaveError> {
    let member = Arc::clone(member);
    let (send, receive) = mpsc::channel(READ_AHEAD);
    let work = move || {
        let _turn = turn;
        let _giving_way = member.backend().give_way();
        if let Err(error) = send_snapshot(&member, &send, format, begun) {
            // If the client has disconnected, this is no failure.
            if !send.is_closed() {
                tracing::warn!(error, "failed to send database snapshot to client");
                let _ = send.blocking_send(Err(SaveError::Failed(error)));
            }
        }
    };
    let thread = spawn::thread("backup", work);
    thread.map_err(|error| SaveError::Failed(error.to_string()))?;
    Ok(receive)
}

/// A thread that computes a digest, and is throttled like the thread that has started it.
struct Hasher {
    batch: Vec<Bytes>,
    batches: SyncSender<Vec<Bytes>>,
    thread: JoinHandle<[u8; digest::LENGTH]>,
}

impl Hasher {
    fn start() -> io::Result<Hasher> {
        let (batches, received) = sync_channel::<Vec<Bytes>>(HASH_QUEUE);
        let pace = Pace::current();
        let hash = move || {
            let _giving_way = pace.enter();
            let mut digest = Digest::default();
            for piece in received.into_iter().flatten() {
                digest.update(&piece);
                pace::worked(piece.len());
            }
            digest.finish()
        };
        Ok(Hasher {
            batch: Vec::new(),
            batches,
            thread: Builder::new().name("backup-hash".to_owned()).spawn(hash)?,
        })
    }

    fn update(&mut self, piece: Bytes) {
        self.batch.push(piece);
        if self.batch.len() == BATCH / PIECE {
            self.send_batch();
        }
    }

    fn send_batch(&mut self) {
        self.batches
            .send(std::mem::take(&mut self.batch))
            .expect("the thread runs until its channel is closed");
    }

    fn finish(mut self) -> [u8; digest::LENGTH] {
        self.send_batch();
        drop(self.batches);
        self.thread.join().expect("hashing does not panic")
    }
}

type Channel = mpsc::Sender<Result<Piece, SaveError>>;

/// Reads the database, and sends it to `channel` as the pieces of a snapshot.
fn send_snapshot(
    member: &Member,
    channel: &Channel,
    format: Format,
    begun: impl FnOnce(Begun),
) -> Result<(), String> {
    let message = |error: &dyn std::fmt::Display| error.to_string();
    let began = Instant::now();
    let backend = member.backend();
    // Starts a thread that reads the database into the page cache.
    super::read_ahead(member);
    // A consistent view of the database.
    let taken = snapshot::take(backend).map_err(|error| message(&error))?;
    let version = taken.storage_version().map_err(|error| message(&error))?.unwrap_or_default();
    // Reads the lengths of all rows, to compute the size of the snapshot.
    let layout = taken.measure(format).map_err(|error| message(&error))?;
    let size = layout.size();
    let revision = taken.revision().map_err(|error| message(&error))?;
    let mut digest =
        (format == Format::Bolt).then(Hasher::start).transpose().map_err(|error| message(&error))?;
    let bytes = size + digest.as_ref().map_or(0, |_| digest::LENGTH as u64);
    begun(Begun { meta: taken.meta().clone(), revision, bytes, live_bytes: taken.live_bytes() });
    tracing::info!("total-bytes" = size, "storage-version" = version, "sending database snapshot to client");
    let mut remaining = size;
    let piece = |bytes: Bytes, remaining| Ok(Piece { bytes, remaining, version: version.clone() });
    let wrap = |bytes: Bytes| {
        if let Some(digest) = &mut digest {
            digest.update(bytes.clone());
        }
        remaining = remaining.saturating_sub(bytes.len() as u64);
        piece(bytes, remaining)
    };
    let pieces = Pieces::new(channel, PIECE, wrap).map_err(|error| message(&error))?;
    let pieces = taken.stream(&layout, pieces).map_err(|error| message(&error))?;
    // This frees the disk space that the view held.
    drop(taken);
    // `end` sends the buffered bytes, and returns the channel, on which the digest follows.
    let channel = pieces.end().map_err(|error| message(&error))?;
    if let Some(digest) = digest {
        let digest = Bytes::copy_from_slice(&digest.finish());
        channel.send(piece(digest, 0)).map_err(|error| message(&error))?;
    }
    member.jobs().completed(Job::Snapshot);
    member.metrics().backend_snapshot.observe(began.elapsed().as_secs_f64());
    tracing::info!("total-bytes" = size, took = ?began.elapsed(), "successfully sent database snapshot to client");
    Ok(())
}
