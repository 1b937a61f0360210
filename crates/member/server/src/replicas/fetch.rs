//! Fetches a snapshot for a replica, and converts it into a second database beside the replica's own. The
//! caller installs that database.

use apply::{Failure, snapshot};
use backend::{Backend, Incoming, Target};
use peer::{Arriving, Delivery};
use raft::SnapshotMeta;
use replica::Error;
use replica::wire::{Piece, Request};

use super::link;
use crate::config::Config;
use crate::{memory, spawn};

/// Downloads and converts a snapshot from the source at `url`, and returns the complete, verified state.
/// `replica` is the request to send to the source, and the replica's current revision. A snapshot that is
/// older than the replica's data is refused.
pub(super) async fn fetch(
    config: &Config,
    url: &str,
    replica: (Request, i64),
    backend: &Backend,
) -> Result<(SnapshotMeta, Incoming<'static>), Error> {
    // A pipe: the download writes the pieces to `delivery`, and the conversion reads them from `body`. The
    // size 0 is a placeholder for `body.live_bytes`.
    let (delivery, body) = Delivery::begin(0);
    let mut waiting = Some((backend.clone(), body));
    let mut converting = None;
    let store = |meta: &SnapshotMeta, piece: Piece| {
        // The first piece starts the conversion, because it announces the disk space that the data need
        // (`live_bytes`).
        if let Some((backend, mut body)) = waiting.take() {
            body.live_bytes = piece.live_bytes;
            let meta = meta.clone();
            converting = Some(spawn::blocking(move || convert(&backend, body, &meta)));
        }
        delivery.send(piece.bytes)
    };
    // The bytes that the download requests at once are limited to the log's share of the memory.
    let downloaded =
        replica::download(&link::of(config), url, replica, memory::shares(config).log, store).await;
    match downloaded {
        Ok(_) => delivery.finish().await,
        Err(_) => drop(delivery),
    }
    // The conversion is awaited after a failed download too, so that its files are gone before the next
    // attempt.
    let converted = match converting {
        Some(converting) => converting.await.map_err(|error| Error::Disk(error.to_string()))?,
        None => Err(damaged("it is empty")),
    };
    match (downloaded, converted) {
        // A download fails with `Disk` if the conversion has stopped reading the pipe, so the conversion's
        // error is the cause.
        (Err(Error::Disk(_)), Err(cause)) => Err(cause),
        (downloaded, converted) => Ok((downloaded?, converted?)),
    }
}

fn convert(backend: &Backend, mut body: Arriving, meta: &SnapshotMeta) -> Result<Incoming<'static>, Error> {
    backend.file().check_room(body.live_bytes).map_err(|error| Error::Disk(error.to_string()))?;
    let received = snapshot::receive_pairs(backend, &mut body, meta.into(), Target::Beside);
    received.map_err(|failure| match failure {
        Failure::Backend(backend::Error::Body(what)) => damaged(what),
        failure => Error::Disk(failure.to_string()),
    })
}

fn damaged(what: impl std::fmt::Display) -> Error {
    Error::Failed(format!("its snapshot is damaged: {what}"))
}
