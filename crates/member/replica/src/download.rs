//! Fetches a snapshot piece by piece.

use std::io;

use raft::SnapshotMeta;

use crate::host::{Error, Link};
use crate::series::Series;
use crate::upstream::LONGEST_LIMIT;
use crate::window::Backlog;
use crate::wire::{Call, NextPiece, Piece, Reason, Refusal, Request, Response};

/// Fetches a snapshot from `url`, and passes each piece to the callback `store`. `request` is the template of
/// all requests, with this replica's position in the log, and `revision` is the replica's current revision.
/// At most `window_bytes` are requested ahead.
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
    // `accepts_pairs` announces that this replica reads Cairn's own snapshot format, a sequence of keys and
    // values.
    let mut next = NextPiece { accepts_pairs: true, ..NextPiece::default() };
    loop {
        // Waits for the response to the oldest request. The future `room(true)` completes when another
        // request may be sent. If that happens first, `series.next` returns None.
        let Some(((), took, response)) = series.next(series.room(true)).await else {
            let turn = series.turn();
            // The source assigns the download an ID, `transfer`, which is 0 until the first response. No
            // other request can be sent without that ID, so the first request asks for only one byte.
            let bytes = if next.transfer == 0 { 1 } else { turn.bytes };
            let call = Some(Call::Snapshot(NextPiece { bytes, ..next }));
            // `LONGEST_LIMIT` is the longest timeout that a replica gives a request.
            series.push(
                (),
                link.send(url, Request { call, turn: Some(turn), ..request.clone() }, LONGEST_LIMIT),
            );
            continue;
        };
        let Response { source, refusal, piece, .. } = response?;
        // Later requests are addressed to the source process that has responded, and several of them may be
        // in flight at once.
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
