//! Fetches a snapshot for a replica, and converts it to a state beside its store.

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write as _};
use std::path::{Path, PathBuf};

use apply::{Failure, snapshot};
use backend::pace::{STEP, SteppedFile};
use backend::{Backend, Incoming, PAIRS_MAGIC, Target};
use peer::{Arriving, Delivery};
use raft::SnapshotMeta;
use replica::Error;
use replica::wire::{Piece, Request};

use super::link;
use crate::config::Config;
use crate::{memory, spawn};

/// Returns a complete and verified state. A source up to 0.2.0 sends a backup, which is stored at `scratch` meanwhile.
pub(super) async fn fetch(
    config: &Config,
    url: &str,
    replica: (Request, i64),
    backend: &Backend,
    scratch: PathBuf,
) -> Result<(SnapshotMeta, Incoming<'static>), Error> {
    let (delivery, body) = Delivery::begin(0);
    let mut waiting = Some((backend.clone(), body, scratch));
    let mut converting = None;
    let store = |meta: &SnapshotMeta, piece: Piece| {
        if let Some((backend, mut body, scratch)) = waiting.take() {
            body.live_bytes = piece.live_bytes;
            let meta = meta.clone();
            converting = Some(spawn::blocking(move || convert(&backend, body, &meta, &scratch)));
        }
        delivery.send(piece.bytes)
    };
    let downloaded =
        replica::download(&link::of(config), url, replica, memory::shares(config).log, store).await;
    match downloaded {
        Ok(_) => delivery.finish().await,
        Err(_) => drop(delivery),
    }
    // Also after a failure, so that its files are gone before the next attempt.
    let converted = match converting {
        Some(converting) => converting.await.map_err(|error| Error::Disk(error.to_string()))?,
        None => Err(damaged("it is empty")),
    };
    match (downloaded, converted) {
        // The download has ended because the conversion has.
        (Err(Error::Disk(_)), Err(cause)) => Err(cause),
        (downloaded, converted) => Ok((downloaded?, converted?)),
    }
}

fn convert(
    backend: &Backend,
    mut body: Arriving,
    meta: &SnapshotMeta,
    scratch: &Path,
) -> Result<Incoming<'static>, Error> {
    backend.file().check_room(body.live_bytes).map_err(|error| Error::Disk(error.to_string()))?;
    let mut start = [0; PAIRS_MAGIC.len()];
    body.read_exact(&mut start).map_err(damaged)?;
    let mut body = start.as_slice().chain(body);
    let received = if start == PAIRS_MAGIC {
        snapshot::receive_pairs(backend, &mut body, meta.into(), Target::Beside)
    } else {
        let disk = |error| Error::Disk(format!("{}: {}", scratch.display(), go::system_words(&error)));
        let mut file = save(&mut body, scratch).map_err(disk)?;
        bolt::digest::verify(&mut file).map_err(damaged)?;
        snapshot::receive(backend, BufReader::new(file), meta.into(), Target::Beside)
    };
    received.map_err(|failure| match failure {
        Failure::Backend(backend::Error::Body(what)) => damaged(what),
        failure => Error::Disk(failure.to_string()),
    })
}

/// Writes `body` to a file that has no name any more.
fn save(body: &mut impl Read, path: &Path) -> io::Result<File> {
    let file = File::options().read(true).write(true).create(true).truncate(true).open(path)?;
    fs::remove_file(path)?;
    let (mut writer, mut space) = (SteppedFile::new(&file), platform::SpaceGuard::new(file.try_clone()?));
    let mut piece = Vec::new();
    while body.take(STEP as u64).read_to_end(&mut piece)? > 0 {
        space.admit(piece.len())?;
        writer.write_all(&piece)?;
        piece.clear();
    }
    Ok(file)
}

fn damaged(what: impl std::fmt::Display) -> Error {
    Error::Failed(format!("its snapshot is damaged: {what}"))
}
