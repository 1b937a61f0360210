//! Cuts the received bytes into frames.

use bytes::{Buf as _, Bytes, BytesMut};

use super::{Broken, Decoder, Received, Scan};

/// Collects the bytes of a frame until it is complete. A frame within one piece of input is decoded in place;
/// only frames across pieces are copied.
pub(crate) struct Input {
    decoder: Decoder,
    partial: BytesMut,
    /// The size of `partial` at which to look for a frame again.
    need: usize,
}

impl Input {
    pub(crate) fn new(decoder: Decoder) -> Input {
        Input { decoder, partial: BytesMut::new(), need: 1 }
    }

    /// Accepts received bytes, and passes each complete frame to `received`.
    pub(crate) fn feed(&mut self, piece: Bytes, mut received: impl FnMut(Received)) -> Result<(), Broken> {
        let mut rest = if self.partial.is_empty() {
            piece
        } else {
            self.partial.extend_from_slice(&piece);
            if self.partial.len() < self.need {
                return Ok(());
            }
            self.partial.split().freeze()
        };
        while rest.has_remaining() {
            match self.decoder.scan(&rest)? {
                Scan::Whole(bytes) => received(self.decoder.read(rest.split_to(bytes))?),
                Scan::Need(bytes) => {
                    self.need = bytes;
                    self.partial.extend_from_slice(&rest);
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}
