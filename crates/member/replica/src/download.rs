//! Fetches a snapshot piece by piece.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use raft::SnapshotMeta;

use crate::host::{Error, Link};
use crate::upstream::LONGEST_LIMIT;
use crate::wire::{Call, NextPiece, Reason, Refusal, Request, Response};

/// The bytes of the first piece, and the bounds of later ones.
const FIRST_PIECE: u64 = 128 << 10;
const PIECES: (u64, u64) = (32 << 10, 2 << 20);
/// Pieces grow while they arrive within this time, and shrink otherwise, so that a slow link does not exceed the time limit.
const PIECE_TIME: Duration = Duration::from_secs(2);

/// Fetches a snapshot from `url` for the replica of `request`, which has `revision`, and gives its bytes to `store`. They
/// are a backup, or have Cairn's own format.
///
/// # Errors
/// The source has failed, its snapshot would take the replica back, or `store` has failed.
pub async fn download<Stored: Future<Output = io::Result<()>>>(
    link: &impl Link,
    url: &str,
    (request, revision): (Request, i64),
    mut store: impl FnMut(&SnapshotMeta, Bytes) -> Stored,
) -> Result<SnapshotMeta, Error> {
    let malformed = || Error::Failed("its snapshot is malformed".to_owned());
    let mut next = NextPiece { bytes: FIRST_PIECE, accepts_pairs: true, ..NextPiece::default() };
    loop {
        let began = link.now();
        let asking = Request { call: Some(Call::Snapshot(next)), ..request.clone() };
        let Response { refusal, piece, .. } = link.send(url, asking, LONGEST_LIMIT).await?;
        refusal.map_or(Ok(()), |refusal| Err(Error::Refused(refusal)))?;
        let piece = piece.ok_or_else(malformed)?;
        next.transfer = piece.transfer;
        if piece.meta.is_empty() {
            continue;
        }
        let meta = SnapshotMeta::decode(&piece.meta).map_err(|_| malformed())?;
        // Planted: source-behind.
        if (meta.index.0 <= request.position.index || piece.revision < revision)
            && !planted::is("source-behind")
        {
            return Err(Error::Refused(Refusal::new(
                Reason::Unavailable,
                "has a snapshot that is behind this replica",
            )));
        }
        let bytes = if link.now() - began < PIECE_TIME { 2 * next.bytes } else { next.bytes / 2 };
        next.bytes = bytes.clamp(PIECES.0, PIECES.1);
        next.offset += piece.bytes.len() as u64;
        store(&meta, piece.bytes).await.map_err(|error| Error::Disk(error.to_string()))?;
        if next.offset >= piece.length {
            return Ok(meta);
        }
    }
}
