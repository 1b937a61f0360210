//! Fetches a snapshot piece by piece.

use std::io;

use bytes::Bytes;
use raft::SnapshotMeta;

use crate::host::{Error, Link};
use crate::upstream::LONGEST_LIMIT;
use crate::wire::{Call, NextPiece, Reason, Refusal, Request, Response};

/// Fetches a snapshot from `url` for the replica of `request`, which has `revision`, and gives its bytes to `store`.
///
/// # Errors
/// The source has failed, its snapshot would take the replica back, or `store` has failed.
pub async fn download<Stored: Future<Output = io::Result<()>>>(
    link: &impl Link,
    url: &str,
    (request, revision): (Request, i64),
    mut store: impl FnMut(Bytes) -> Stored,
) -> Result<SnapshotMeta, Error> {
    let malformed = || Error::Failed("its snapshot is malformed".to_owned());
    let mut next = NextPiece::default();
    loop {
        let asking = Request { call: Some(Call::Snapshot(next)), ..request.clone() };
        let Response { refusal, piece, .. } = link.send(url, asking, LONGEST_LIMIT / 2).await?;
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
        next.offset += piece.bytes.len() as u64;
        store(piece.bytes).await.map_err(|error| Error::Disk(error.to_string()))?;
        if next.offset >= piece.length {
            return Ok(meta);
        }
    }
}
