//! Reads the messages of a gRPC request, and reserves memory for a long one before it is received or
//! inflated.
//!
//! A gRPC message begins with its length, so its memory can be reserved before it is read. While a request
//! waits for memory, [`transport::wait_for_memory`] decides how much of its body is read. A compressed
//! message has its inflated length at its end, and stays compressed while it waits for that memory.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use admission::{Connection, Overloaded, Permit, StreamBuffer};
use api::{Method, MethodKind};
use bytes::{Buf as _, Bytes};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use http::HeaderValue;
use http_body::Body;
use server::Member;
use service::Call;
use service::flow::{self, Flow, RequestMemory};
use tonic::Status;
use tonic::metadata::MetadataValue;
use transport::calls::gzip;

use crate::messages::check_length;
use crate::sections::PREFIX;

/// A request that is shorter than this many bytes needs no reservation.
const SHORT: usize = 4 << 10;

/// The copies of a request that exist at a time: as received, as an entry, and in the buffer of the WAL.
const COPIES: usize = 3;

/// If a message inflates to more than the length that its gzip trailer announces, the next attempt reserves
/// this multiple of the memory. The factor must be above two: the budget lets a permit double without
/// queuing, so a message that only doubled could keep growing ahead of all waiting requests.
const GROWTH: usize = 4;

/// Inflating this many bytes costs about as much as visiting one key.
const BYTES_PER_KEY: usize = 32;

/// The messages in the body of a gRPC request.
pub(crate) struct Requests<B = transport::RequestBody> {
    body: B,
    /// The unread rest of the body's last frame.
    data: Bytes,
    is_gzip: bool,
    /// The most bytes of a message, before and after it is inflated.
    limit: usize,
    /// Detects a client that stalls while it sends a request whose memory is already reserved.
    upload: Option<Box<transport::Upload>>,
}

/// The start of a message.
#[derive(Clone, Copy)]
struct Prefix {
    is_compressed: bool,
    length: usize,
}

/// The reservation for the messages of a call.
enum Memory<'a> {
    /// For a call that may last for days, such as a stream. If there is no room, it fails instead of waiting.
    Buffer(StreamBuffer),
    /// For the only request of any other call. The permit covers a message of `room` bytes.
    Request { member: &'a Member, call: &'a Call, permit: Permit, room: usize },
}

impl Memory<'_> {
    /// Makes room for a message of `length` bytes. The request occupies `held` bytes while it waits.
    async fn fit(&mut self, length: usize, held: usize) -> Result<(), Status> {
        match self {
            Memory::Buffer(buffer) => buffer.fit(length).map_err(overloaded)?,
            Memory::Request { member, call, permit, room } if length > *room => {
                // A *shared* permit comes from the common budget, and is enlarged by the difference. One from
                // the connection's allowance is replaced as a whole.
                let more = COPIES * (length - if permit.is_shared() { *room } else { 0 });
                let flow = Flow::of(*member, call, b"");
                *permit = Box::pin(flow.enlarge_request(std::mem::take(permit), held, more)).await?;
                *room = length;
            }
            Memory::Request { .. } => {}
        }
        Ok(())
    }

    /// Inflates a message of at most `limit` bytes, once there is room for it.
    async fn inflate(&mut self, compressed: Bytes, limit: usize) -> Result<Bytes, Status> {
        let mut length = gzip::announced_length(&compressed).max(SHORT - 1).min(limit);
        loop {
            self.fit(length, compressed.len()).await?;
            if let Memory::Request { member, call, .. } = self {
                Flow::of(*member, call, b"").pace(length / BYTES_PER_KEY).await;
            }
            if let Some(message) = gzip::inflate(&compressed, length)? {
                if let Memory::Request { permit, .. } = self {
                    permit.resize(COPIES * message.len());
                }
                return Ok(message);
            }
            if length == limit {
                return Err(Status::resource_exhausted(format!(
                    "Error decompressing: size limit, of {limit} bytes, exceeded while decompressing message"
                )));
            }
            length = length.saturating_mul(GROWTH).min(limit);
        }
    }
}

impl Requests {
    /// Waits until there is memory for the only request of a call, and reads it.
    pub(crate) async fn into_one(
        mut self,
        member: &Member,
        call: &mut Call,
        connection: &Connection,
    ) -> Result<(Bytes, Admitted), Status> {
        let prefix = self.prefix().await?.ok_or_else(|| Status::internal("Missing request message."))?;
        let mut memory = match may_block_long(call.method) {
            true => Memory::Buffer(stream_buffer(member, connection)),
            false => Memory::Request { member, call, permit: Permit::default(), room: SHORT - 1 },
        };
        let budget = member.memory().budget();
        // While the request waits, it occupies at most the connection's HTTP/2 window.
        let reserving = memory.fit(prefix.length, prefix.length.min(budget.window_of(connection)));
        let waited = transport::wait_for_memory(
            (budget, connection),
            &mut self.body,
            PREFIX + prefix.length,
            reserving,
        );
        waited.await.map_err(overloaded)??;
        if let Memory::Request { permit, .. } = &memory
            && prefix.length >= SHORT
            && !self.body.is_end_stream()
        {
            self.upload = Some(Box::new(transport::Upload::new(budget.clone(), connection.clone(), permit)));
        }
        let mut message = match self.data.len() == prefix.length {
            true => std::mem::take(&mut self.data),
            false => self.copy(prefix.length).await?,
        };
        // Further messages of a call with one request are read and discarded.
        while let Some(ignored) = self.prefix().await? {
            self.read(ignored.length, |_| ()).await?;
        }
        self.upload = None;
        if prefix.is_compressed {
            message = Box::pin(memory.inflate(message, self.limit)).await?;
        }
        let admitted = match memory {
            Memory::Buffer(buffer) => Admitted { _buffer: Some(Box::new(buffer)), ..Admitted::default() },
            Memory::Request { permit, .. } if permit.is_shared() => {
                hold(call, Some(RequestMemory(Arc::new(permit.into()))))
            }
            Memory::Request { permit, .. } => Admitted { _allowance: permit, ..Admitted::default() },
        };
        Ok((message, admitted))
    }

    /// Reserves the memory of a stream, and reads its requests as they arrive. Lease renewals get priority,
    /// so that watch streams cannot crowd them out.
    pub(crate) fn into_stream(
        self,
        member: &Member,
        method: Method,
        connection: &Connection,
    ) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
        let buffer = stream_buffer(member, connection);
        let buffer = if method == Method::Watch { buffer } else { buffer.with_priority() };
        let memory = Memory::Buffer(buffer.with_stream().map_err(overloaded)?);
        let messages = stream::try_unfold(Box::new((self, memory)), |mut state| async move {
            let (requests, memory) = &mut *state;
            Ok(requests.next(memory).await?.map(|message| (message, state)))
        });
        Ok(messages.fuse().boxed())
    }
}

impl<B: Body<Data = Bytes, Error = io::Error> + Unpin> Requests<B> {
    /// `encoding` is the header `grpc-encoding`.
    pub(crate) fn new(body: B, encoding: Option<&HeaderValue>, limit: usize) -> Result<Self, Status> {
        let is_gzip = match encoding.map(HeaderValue::as_bytes) {
            None | Some(b"identity") => false,
            Some(b"gzip") => true,
            Some(other) => {
                let other = String::from_utf8_lossy(other);
                let mut status = Status::unimplemented(format!(
                    "Content is compressed with `{other}` which isn't supported"
                ));
                status
                    .metadata_mut()
                    .insert("grpc-accept-encoding", MetadataValue::from_static("gzip,identity"));
                return Err(status);
            }
        };
        Ok(Requests { body, data: Bytes::new(), is_gzip, limit, upload: None })
    }

    /// Reads the next message of a stream. The message is copied, because a watcher that keeps a slice of it
    /// would pin the connection's buffer for days.
    async fn next(&mut self, memory: &mut Memory<'_>) -> Result<Option<Bytes>, Status> {
        let Some(Prefix { is_compressed, length }) = self.prefix().await? else { return Ok(None) };
        memory.fit(length, 0).await?;
        let message = self.copy(length).await?;
        Ok(Some(if is_compressed { Box::pin(memory.inflate(message, self.limit)).await? } else { message }))
    }

    /// Reads and checks the prefix of the next message. None at the end of the body.
    async fn prefix(&mut self) -> Result<Option<Prefix>, Status> {
        if !std::future::poll_fn(|context| self.poll_data(context)).await? {
            return Ok(None);
        }
        let mut prefix = [0; PREFIX];
        let mut filled = 0;
        let fill = |part: &[u8]| {
            prefix[filled..][..part.len()].copy_from_slice(part);
            filled += part.len();
        };
        self.read(PREFIX, fill).await?;
        let [flag, length @ ..] = prefix;
        if flag > 1 {
            return Err(Status::internal(format!(
                "protocol error: received message with invalid compression flag: {flag} (valid flags are 0 and 1), \
                 while sending request"
            )));
        }
        if flag == 1 && !self.is_gzip {
            return Err(Status::internal(
                "protocol error: received message with compressed-flag but no grpc-encoding was specified",
            ));
        }
        let length = u32::from_be_bytes(length) as usize;
        check_length(length, self.limit)?;
        Ok(Some(Prefix { is_compressed: flag == 1, length }))
    }

    async fn copy(&mut self, length: usize) -> Result<Bytes, Status> {
        let mut message = Vec::with_capacity(length);
        self.read(length, |part| message.extend_from_slice(part)).await?;
        Ok(message.into())
    }

    /// Passes the next `length` bytes to `take`, part by part.
    async fn read(&mut self, mut length: usize, mut take: impl FnMut(&[u8])) -> Result<(), Status> {
        while length > 0 {
            if !std::future::poll_fn(|context| self.poll_data(context)).await? {
                return Err(Status::internal("Unexpected EOF decoding stream."));
            }
            let part = length.min(self.data.len());
            take(&self.data[..part]);
            self.data.advance(part);
            length -= part;
        }
        Ok(())
    }

    /// Waits until `data` is not empty. Returns false at the end of the body.
    fn poll_data(&mut self, context: &mut Context<'_>) -> Poll<Result<bool, Status>> {
        while self.data.is_empty() {
            // An empty slice still owns the buffer of the connection.
            self.data = Bytes::new();
            match Pin::new(&mut self.body).poll_frame(context) {
                Poll::Ready(Some(Ok(frame))) => {
                    self.data = frame.into_data().unwrap_or_default();
                    self.upload.iter_mut().for_each(|upload| upload.progress(self.data.len()));
                }
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Err(Status::from_error(error.into()))),
                Poll::Ready(None) => return Poll::Ready(Ok(false)),
                Poll::Pending => {
                    return self
                        .upload
                        .as_mut()
                        .map_or(Poll::Pending, |upload| upload.poll_stalled(context).map(Err));
                }
            }
        }
        Poll::Ready(Ok(true))
    }
}

/// Takes the only request of a call, if it has arrived completely and needs no reservation.
pub(crate) fn take_short(method: Method, body: &mut transport::RequestBody) -> Option<Bytes> {
    if method.kind() == MethodKind::BidiStream || may_block_long(method) {
        return None;
    }
    // The body must be exactly one uncompressed message (flag 0) that is short.
    let mut framed = body.take_whole_if(|bytes| {
        matches!(bytes.split_first_chunk::<PREFIX>(), Some((&[0, length @ ..], message))
            if u32::from_be_bytes(length) as usize == message.len() && message.len() < SHORT)
    })?;
    framed.advance(PREFIX);
    Some(framed)
}

fn overloaded(refusal: Overloaded) -> Status {
    flow::overloaded(refusal).into()
}

/// The memory reservations that a call holds until it is executed.
#[derive(Default)]
pub(crate) struct Admitted {
    _allowance: Permit,
    _memory: Option<RequestMemory>,
    _buffer: Option<Box<StreamBuffer>>,
}

fn stream_buffer(member: &Member, connection: &Connection) -> StreamBuffer {
    StreamBuffer::new(member.memory().budget(), Some(connection))
}

/// Whether a request may block for days. Its memory is then reserved like that of a stream, so that it delays
/// no other request.
fn may_block_long(method: Method) -> bool {
    matches!(method, Method::Lock | Method::Campaign)
}

/// Holds the memory of a long request. A write also stores the reservation in `call`, which keeps it until
/// the write is applied. Other calls do not, because the `call` of a stream would keep the memory until the
/// stream closes.
fn hold(call: &mut Call, memory: Option<RequestMemory>) -> Admitted {
    if matches!(call.method, Method::Put | Method::DeleteRange | Method::Txn) {
        call.memory.clone_from(&memory);
    }
    Admitted { _memory: memory, ..Admitted::default() }
}

/// Adopts the memory that the JSON gateway has reserved for a request of `length` bytes.
pub(crate) fn admit_received(
    member: &Member,
    call: &mut Call,
    connection: &Connection,
    memory: Option<RequestMemory>,
    length: usize,
) -> Result<Admitted, Status> {
    if !may_block_long(call.method) {
        return Ok(hold(call, memory));
    }
    let mut buffer = stream_buffer(member, connection);
    buffer.fit(length).map_err(overloaded)?;
    // The stream buffer now covers the request, so the gateway's reservation is released.
    if let Some(RequestMemory(of_gateway)) = memory {
        *of_gateway.lock() = Permit::default();
    }
    Ok(Admitted { _buffer: Some(Box::new(buffer)), ..Admitted::default() })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use admission::{Budget, Mode, Resource};
    use futures_util::FutureExt as _;
    use http_body::Frame;
    use http_body_util::StreamBody;
    use tonic::Code;

    use super::*;

    /// 20,000 bytes of zeros.
    const GZIP: &[u8] = b"\x1f\x8b\x08\0\0\0\0\0\x02\x03\xed\xc1\x31\x01\0\0\0\xc2\xa0\xf5\x4f\x6d\x0d\x0f\
        \xa0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x78\x30\x02\x53\x2f\x97\x20\x4e\0\0";

    fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
        [&[flag][..], &(message.len() as u32).to_be_bytes(), message].concat()
    }

    /// Reads a stream in frames of `size` bytes. Returns the lengths of its messages, its status and its
    /// reservation.
    fn read(stream: &[u8], size: usize) -> (Vec<usize>, Code, usize) {
        let budget = Budget::new(Mode::Enforce, None, 1);
        let mut memory = Memory::Buffer(StreamBuffer::new(&budget, None));
        let frames = stream.chunks(size).map(|data| Ok(Frame::data(Bytes::copy_from_slice(data))));
        let body = StreamBody::new(stream::iter(frames));
        let gzip = HeaderValue::from_static("gzip");
        let mut requests = Requests::new(body, Some(&gzip), 40_000).unwrap();
        let mut lengths = Vec::new();
        let code = loop {
            match requests.next(&mut memory).now_or_never().unwrap() {
                Ok(Some(message)) => lengths.push(message.len()),
                Ok(None) => break Code::Ok,
                Err(status) => break status.code(),
            }
        };
        (lengths, code, budget.usage(Resource::Watchers).used)
    }

    #[test]
    fn the_longest_message_of_a_stream_is_found_whatever_the_frames() {
        let lengths = [3, 0, 20_000, 30_000, 7, 25_000, 40_001];
        let stream = lengths.map(|length| framed(0, &vec![0xff; length])).concat();
        for size in [1, 2, 5, 7, 16_384, stream.len()] {
            let expected = (lengths[..6].to_vec(), Code::ResourceExhausted, 2 * 30_000);
            assert_eq!(read(&stream, size), expected, "frames of {size} bytes");
        }
    }

    #[test]
    fn a_compressed_message_of_a_stream_counts_with_its_inflated_length() {
        let stream = [framed(1, GZIP), framed(0, b"plain")].concat();
        assert_eq!(read(&stream, 7), (vec![20_000, 5], Code::Ok, 2 * 20_000));
        assert_eq!(read(&framed(1, &GZIP.repeat(3)), 7), (vec![], Code::ResourceExhausted, 2 * 40_000));
    }

    #[test]
    fn a_malformed_message_ends_the_stream() {
        let cut = framed(1, &GZIP[..30]);
        let trailing = framed(1, &[GZIP, b"garbage"].concat());
        for stream in [&[0, 0][..], &[0, 0, 0, 0, 2, 7], &framed(2, b""), &framed(1, b""), &cut, &trailing] {
            let (lengths, code, _) = read(stream, 7);
            assert_eq!((lengths, code), (vec![], Code::Internal), "{stream:?}");
        }
    }
}
