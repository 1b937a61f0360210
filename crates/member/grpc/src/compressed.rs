//! Compresses the responses of a call with gzip.
//!
//! A gRPC message begins with its compressed length, but a long message is never in memory as a whole. So it
//! is compressed twice: the first pass, over its preview, only counts the bytes. Blocks are compressed
//! independently, so that both passes give the same bytes and a stream need not keep a compressor.

use std::cell::RefCell;

use bytes::{Buf as _, Bytes};
use flate2::{Compress, Compression, Crc, FlushCompress};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use service::flow::Flow;
use tonic::Status;
use tonic::body::Body;

use crate::messages::PREVIEW;
use crate::outgoing::{self, keeping};
use crate::sections::{PREFIX, prefix};

/// The bytes that are compressed at a time.
const BLOCK: usize = 32 << 10;

/// Compressing this many bytes costs about as much as visiting one key.
const BYTES_PER_KEY: usize = 8;

/// A gzip header without a file name or a time (RFC 1952). `END_BYTES` is the length of what [`end`] appends.
const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 255];
const END_BYTES: usize = 10;

thread_local! {
    static COMPRESSOR: RefCell<Compress> = RefCell::new(Compress::new(Compression::fast(), false));
}

/// Compresses `block` into deflate blocks that end on a byte boundary and refer to no earlier data.
fn deflate(block: &[u8], out: &mut Vec<u8>) -> Result<(), Status> {
    out.reserve(2 * block.len() + 128);
    COMPRESSOR.with_borrow_mut(|compressor| {
        compressor.reset();
        match compressor.compress_vec(block, out, FlushCompress::Sync) {
            Ok(_) if compressor.total_in() == block.len() as u64 && out.len() < out.capacity() => Ok(()),
            _ => Err(Status::internal("a response cannot be compressed")),
        }
    })
}

/// The end of a gzip stream: an empty final block, the checksum and the uncompressed length.
fn end(sum: &Crc) -> impl Iterator<Item = u8> + use<> {
    [3, 0].into_iter().chain(sum.sum().to_le_bytes()).chain(sum.amount().to_le_bytes())
}

/// The gRPC prefix and the gzip header of a message with `deflated` bytes of deflate blocks.
fn start(deflated: usize) -> Result<Vec<u8>, Status> {
    const COMPRESSED_FLAG: u8 = 1;
    let [_, length @ ..] = prefix(HEADER.len() + deflated + END_BYTES)?;
    Ok([&[COMPRESSED_FLAG][..], &length[..], &HEADER[..]].concat())
}

/// Compresses a short framed message.
pub(crate) fn message(framed: &[u8]) -> Result<Bytes, Status> {
    let mut blocks = Vec::new();
    let mut sum = Crc::new();
    sum.update(&framed[PREFIX..]);
    framed[PREFIX..].chunks(BLOCK).try_for_each(|block| deflate(block, &mut blocks))?;
    Ok(start(blocks.len())?.into_iter().chain(blocks).chain(end(&sum)).collect())
}

/// Compresses a body. Each of its messages must either lie within one frame, or be sent as the marker
/// [`PREVIEW`], the preview, and the second copy.
pub(crate) fn body(body: Body, flow: Flow) -> Body {
    let state = Compressor { body, flow, source: Bytes::new(), left: 0, sum: Crc::new(), last: None };
    let frames = futures_util::stream::unfold(Some(state), |state| async {
        let mut state = state?;
        Some(match state.next().await {
            Ok(piece) => (Ok(Frame::data(piece)), Some(state)),
            Err(status) => (state.last.map_or_else(|| outgoing::trailers(&status), Ok), None),
        })
    });
    Body::new(StreamBody::new(futures_util::StreamExt::fuse(frames)))
}

struct Compressor {
    body: Body,
    flow: Flow,
    /// The unread rest of the body's last frame. Each compressed piece holds a reference to it (see
    /// [`keeping`]), so the frame's memory stays reserved in the budget until that piece is dropped.
    source: Bytes,
    /// The bytes of the current message that are not compressed yet. `sum` is the checksum of those that are.
    left: usize,
    sum: Crc,
    /// The body's last frame, with its trailers, once it has been read.
    last: Option<Frame<Bytes>>,
}

impl Compressor {
    /// The next compressed piece. The end of the body is returned as an error with the code OK.
    async fn next(&mut self) -> Result<Bytes, Status> {
        let mut piece = Vec::new();
        if self.left == 0 {
            // After the preview marker, the next prefix is that of the preview itself.
            let is_previewed = self.length().await?.is_none();
            if is_previewed {
                self.length().await?;
            } else if self.left <= BLOCK {
                return self.short().await;
            }
            // A message without a preview lies within one frame, so the second pass rereads it from this
            // saved position.
            let message_start = (!is_previewed).then(|| (self.source.clone(), self.left));
            // The first pass only counts the compressed bytes.
            let mut deflated = 0;
            while self.left > 0 {
                self.block(&mut piece).await?;
                deflated += std::mem::take(&mut piece).len();
            }
            match message_start {
                Some(message_start) => (self.source, self.left) = message_start,
                // The second copy follows the preview, and begins with a prefix of its own.
                None => _ = self.length().await?,
            }
            self.sum.reset();
            piece = start(deflated)?;
        }
        self.block(&mut piece).await?;
        if self.left == 0 {
            piece.extend(end(&self.sum));
        }
        Ok(keeping(piece.into_boxed_slice().into(), self.source.clone()))
    }

    /// Compresses a message of one block in one pass.
    async fn short(&mut self) -> Result<Bytes, Status> {
        let mut blocks = Vec::new();
        self.sum.reset();
        self.block(&mut blocks).await?;
        let piece = start(blocks.len())?.into_iter().chain(blocks).chain(end(&self.sum)).collect();
        Ok(keeping(piece, self.source.clone()))
    }

    /// Reads the prefix of the next message, sets `left` to the message's length, and returns that length.
    /// Returns None for the marker [`PREVIEW`].
    async fn length(&mut self) -> Result<Option<usize>, Status> {
        let prefix = self.read(PREFIX).await?;
        self.left = (&prefix[1..]).get_u32() as usize;
        Ok((prefix != PREVIEW).then_some(self.left))
    }

    /// Compresses the next block of the current message into `out`.
    async fn block(&mut self, out: &mut Vec<u8>) -> Result<(), Status> {
        let block = self.read(self.left.min(BLOCK)).await?;
        self.left -= block.len();
        // Work that costs less than `PACED_KEYS` is not paced. That cost is added, so that even a short block
        // is paced.
        self.flow.pace(admission::PACED_KEYS + block.len() / BYTES_PER_KEY).await;
        self.sum.update(&block);
        deflate(&block, out)
    }

    /// Reads exactly `length` bytes of the body. The end of the body is an error with the code OK.
    async fn read(&mut self, length: usize) -> Result<Vec<u8>, Status> {
        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            if self.source.is_empty() {
                // The old frame is dropped first, because even an empty slice holds its reservation, for
                // which the body might be waiting.
                self.source = Bytes::new();
                let frame = self.body.frame().await.ok_or_else(|| Status::ok(""))??;
                self.source = frame.into_data().map_err(|trailers| {
                    self.last = Some(trailers);
                    Status::ok("")
                })?;
            }
            let part = self.source.len().min(length - bytes.len());
            bytes.extend_from_slice(&self.source[..part]);
            self.source.advance(part);
        }
        Ok(bytes)
    }
}
