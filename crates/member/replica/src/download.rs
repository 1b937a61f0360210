//! Fetches a snapshot piece by piece.

use std::io;

use raft::SnapshotMeta;

use crate::host::{Error, Link};
use crate::series::Series;
use crate::upstream::LONGEST_LIMIT;
use crate::window::Backlog;
use crate::wire::{Call, NextPiece, Piece, Reason, Refusal, Request, Response};

/// Fetches a snapshot from `url` for the replica that sends `request` and is at `revision`, and passes the
/// pieces to `store`. At most `window_bytes` are requested ahead.
///
/// # Errors
/// The source has failed, its snapshot is older than the replica's data, or `store` has failed.
pub async fn download<Stored: Future<Output = io::Result<()>>>(
    link: &impl Link,
    url: &str,
    (request, revision): (Request, i64),
    window_bytes: usize,
    mut store: impl FnMut(&SnapshotMeta, Piece) -> Stored,
) -> Result<SnapshotMeta, Error> {
    let malformed = || Error::Failed("its snapshot is malformed".to_owned());
    let mut series = Series::new(link, window_bytes);
    let mut next = NextPiece { accepts_pairs: true, ..NextPiece::default() };
    loop {
        // Waits for the oldest response. None means that there is room to send another request first.
        let Some(((), took, response)) = series.next(series.room(true)).await else {
            let turn = series.turn();
            // The first piece is short, since no other request can be sent until its response names the
            // transfer.
            let bytes = if next.transfer == 0 { 1 } else { turn.bytes };
            let call = Some(Call::Snapshot(NextPiece { bytes, ..next }));
            series.push(
                (),
                link.send(url, Request { call, turn: Some(turn), ..request.clone() }, LONGEST_LIMIT),
            );
            continue;
        };
        let Response { source, refusal, piece, .. } = response?;
        // Later requests are for this very process, and may overlap.
        series.address(Some(&source));
        refusal.map_or(Ok(()), |refusal| Err(Error::Refused(refusal)))?;
        let piece = piece.ok_or_else(malformed)?;
        // The duration and the size of the response decide the number and the size of later requests.
        series.measure(took, piece.bytes.len(), Backlog::Remains);
        next.transfer = piece.transfer;
        // The source is still preparing the snapshot.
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
                "offered a snapshot that is older than this replica's data",
            )));
        }
        next.offset += piece.bytes.len() as u64;
        // The requests in flight continue while the piece is stored.
        series.drive(store(&meta, piece.clone())).await.map_err(|error| Error::Disk(error.to_string()))?;
        if next.offset >= piece.length {
            return Ok(meta);
        }
    }
}
