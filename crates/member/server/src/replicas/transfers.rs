//! The snapshots that replicas are fetching from this process. Each is streamed like that of `snapshot save`,
//! one piece per request, at the pace of its replica.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use admission::Permit;
use apply::snapshot::Format;
use parking_lot::Mutex;
use replica::wire::{NextPiece, Piece, Reason, Refusal};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::source::unavailable;
use crate::member::Member;
use crate::snapshots::save::{Begun, SaveError, SavedPieces, begin_save};

/// The most transfers at a time. Each has a thread, and its view of the database keeps disk space from being
/// reused.
const MAX_TRANSFERS: usize = 2;
/// The time without requests after which a transfer is dropped in favor of a new one.
const IDLE: Duration = Duration::from_secs(35);
/// The most bytes that are collected for one response.
const PIECE_BYTES: usize = 2 << 20;
/// The longest time that is spent collecting the bytes of one response.
const PIECE_TIME: Duration = Duration::from_secs(1);

/// The open transfers, each with the time of its last request. They are keyed by transfer ID, because cloned
/// replicas share a replica ID.
#[derive(Default)]
pub(super) struct Transfers(Mutex<BTreeMap<u64, (Instant, SharedTransfer)>>);

type SharedTransfer = Arc<tokio::sync::Mutex<Transfer>>;

struct Transfer {
    /// The fields that all pieces have in common. The snapshot's metadata are missing until `begun` has
    /// delivered them.
    template: Piece,
    /// Delivers the snapshot's metadata, once its thread has computed them.
    begun: oneshot::Receiver<Begun>,
    /// Delivers the snapshot's bytes.
    pieces: SavedPieces,
    /// The bytes that were sent so far.
    offset: u64,
}

impl Transfers {
    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Returns the next piece of a transfer, or starts a transfer. The piece is empty if the snapshot is not
    /// ready yet.
    pub(super) async fn read(&self, member: &Member, next: NextPiece) -> Result<Piece, Refusal> {
        let transfer = self.find(member, next)?;
        let mut transfer = transfer.lock().await;
        if next.offset != transfer.offset {
            return Err(canceled());
        }
        let wanted = usize::try_from(next.bytes).ok().filter(|bytes| (1..PIECE_BYTES).contains(bytes));
        let piece = transfer.read(wanted.unwrap_or(PIECE_BYTES)).await;
        // Empty metadata mean that the snapshot is not ready yet, so its length is still unknown.
        let has_more =
            piece.as_ref().is_ok_and(|piece| piece.meta.is_empty() || transfer.offset < piece.length);
        if !has_more {
            self.0.lock().remove(&transfer.template.transfer);
        }
        piece
    }

    /// Returns the transfer that `next` names, or starts a new one, and records the time of this request.
    fn find(&self, member: &Member, mut next: NextPiece) -> Result<SharedTransfer, Refusal> {
        let mut transfers = self.0.lock();
        // The transfer ID 0 requests a new transfer.
        if next.transfer == 0 {
            transfers.retain(|_, (used, _)| used.elapsed() < IDLE);
            if transfers.len() >= MAX_TRANSFERS {
                return Err(Refusal::new(Reason::Busy, "is busy sending snapshots to other replicas"));
            }
            let member = member.this().filter(|member| !member.phases.stopping.is_set());
            let member = member.ok_or_else(|| unavailable("is stopping"))?;
            let (begin, begun) = oneshot::channel();
            let pieces =
                begin_save(&member, Permit::default(), Format::Pairs, |begun| drop(begin.send(begun)))
                    .map_err(failed)?;
            next.transfer = super::random_id();
            let template = Piece { transfer: next.transfer, ..Piece::default() };
            let transfer = Transfer { template, begun, pieces, offset: 0 };
            transfers.insert(next.transfer, (Instant::now(), Arc::new(transfer.into())));
        }
        let (used, transfer) = transfers.get_mut(&next.transfer).ok_or_else(canceled)?;
        *used = Instant::now();
        Ok(Arc::clone(transfer))
    }
}

impl Transfer {
    async fn read(&mut self, wanted: usize) -> Result<Piece, Refusal> {
        let until = Instant::now() + PIECE_TIME;
        let mut bytes = Vec::new();
        while bytes.len() < wanted
            && let Ok(piece) = timeout_at(until, self.pieces.recv()).await
        {
            match piece {
                Some(piece) => bytes.extend_from_slice(&piece.map_err(failed)?.bytes),
                None if bytes.is_empty() => return Err(canceled()),
                None => break,
            }
        }
        // The snapshot's thread delivers the metadata before the first bytes, so no piece with bytes lacks
        // the metadata.
        if let Ok(Begun { meta, revision, bytes: length, live_bytes }) = self.begun.try_recv() {
            self.template =
                Piece { meta: meta.encode().into(), revision, length, live_bytes, ..self.template.clone() };
        }
        self.offset += bytes.len() as u64;
        Ok(Piece { bytes: bytes.into(), ..self.template.clone() })
    }
}

fn canceled() -> Refusal {
    unavailable("has canceled the snapshot transfer")
}

fn failed(SaveError::Failed(why): SaveError) -> Refusal {
    unavailable(format!("cannot take a snapshot: {why}"))
}
