//! Calls the services for the JSON gateway, and converts their responses.
//!
//! The budget counts the protobuf of a response, and hyper would buffer a mebibyte of its JSON for a client
//! that does not read. So a response is converted in short steps, and only while the socket has room. Its
//! current piece of protobuf stays reserved meanwhile, so the budget sees that the client holds memory.
//!
//! A response is one chunk of HTTP/1.1 or one frame of a WebSocket, and both begin with their length. So a
//! response of several steps is converted twice, and the first pass only measures its text. If the response
//! is not in memory as a whole, `grpc` sends it twice, the first time as a preview.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use admission::{Budget, Client, PACED_KEYS};
use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use grpc::{PREVIEW, RequestMemory, RequestMessages, ResponseMessages, Services, WantsPreviews};
use http::header::{ACCEPT, AUTHORIZATION, USER_AGENT};
use http::{HeaderMap, HeaderName, HeaderValue, Request};
use http_body::Body as _;
use protojson::Kind;
use tokio::time::{Instant, Sleep, sleep_until, timeout_at};
use tonic::Status;
use tonic::body::Body;
use transport::LongChunk;

use crate::json::duplex::LongFrame;
use crate::json::long::{Converter, LONG};
use crate::json::routes::Route;
use crate::json::{admitted, translate};

/// The prefix of HTTP headers that are gRPC metadata.
const METADATA_PREFIX: &str = "grpc-metadata-";

/// The header by which the services recognize a call from the gateway, as in etcd.
const GATEWAY: HeaderName = HeaderName::from_static("grpcgateway-accept");

/// The header in which a proxy in front of this member names the original client.
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// The header with the timeout of a call, as for gRPC clients.
const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// The bytes of protobuf that are converted in one step. `SHORT_STEP` applies while memory is scarce.
const STEP: usize = 16 << 10;
const SHORT_STEP: usize = 4 << 10;

/// After the text of this many steps, the task yields, so that the connection writes to its socket.
const STEPS_PER_WRITE: usize = 2;

/// Converting this many bytes costs about as much as visiting one key, if the messages are short.
const BYTES_PER_KEY: usize = 8;

/// The bytes before each message of a stream of responses: a flag, and the length.
const MESSAGE_PREFIX_BYTES: usize = 5;

/// Starts a call.
pub(super) async fn begin(
    (services, budget): (&Services, &Budget),
    route: &Route,
    request: &Request<()>,
    messages: RequestMessages,
    memory: Option<RequestMemory>,
) -> JsonResponses {
    let empty = JsonResponses::empty(route, budget, request);
    let deadline = match request.headers().get(TIMEOUT).map_or(Ok(None), timeout) {
        // A time beyond the clock's range is no deadline.
        Ok(timeout) => timeout.and_then(|timeout| Instant::now().checked_add(timeout)),
        Err(status) => return JsonResponses { refused: Some(status), ..empty },
    };
    let mut metadata = metadata(request.headers());
    if request.extensions().get::<super::CertificateIsUser>().is_some() {
        // Without this header, the services authenticate the call by the connection's certificate.
        metadata.remove(GATEWAY);
    }
    let mut extensions = request.extensions().clone();
    if let Some(memory) = memory {
        extensions.insert(memory);
    }
    if empty.needs_length() {
        extensions.insert(WantsPreviews);
    }
    let call = services.call(route.method, metadata, extensions, messages);
    let responses = match deadline {
        None => call.await,
        Some(deadline) => timeout_at(deadline, call).await.unwrap_or_else(|_| Err(too_late())),
    };
    match responses {
        Err(status) => JsonResponses { refused: Some(status), ..empty },
        Ok(ResponseMessages::One(message)) => {
            JsonResponses { length: Some(message.len()), source: message, ..empty }
        }
        Ok(ResponseMessages::Stream(body)) => {
            let deadline = deadline.map(|deadline| Box::pin(sleep_until(deadline)));
            JsonResponses { body: Some(body), deadline, ..empty }
        }
    }
}

/// The status of a call that missed its deadline.
fn too_late() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// Parses a number and a unit. As in etcd, zero means no limit, and a negative time has passed already.
fn timeout(value: &HeaderValue) -> Result<Option<Duration>, Status> {
    let text = String::from_utf8_lossy(value.as_bytes());
    if text.is_empty() {
        return Ok(None);
    }
    let parsed = text.char_indices().next_back().and_then(|(at, unit)| {
        let number = text[..at].parse::<i64>().ok()?;
        let is_limit = number != 0;
        let number = number.try_into().unwrap_or(0);
        let duration = match unit {
            'H' => Duration::from_secs(number).saturating_mul(3600),
            'M' => Duration::from_secs(number).saturating_mul(60),
            'S' => Duration::from_secs(number),
            'm' => Duration::from_millis(number),
            'u' => Duration::from_micros(number),
            'n' => Duration::from_nanos(number),
            _ => return None,
        };
        Some(is_limit.then_some(duration))
    });
    parsed.ok_or_else(|| Status::invalid_argument(format!("invalid grpc-timeout: {text}")))
}

/// Builds the metadata of a call from the headers of the HTTP request: the token, the headers that identify
/// the client, and those with the prefix [`METADATA_PREFIX`].
fn metadata(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::new();
    for (name, value) in headers {
        let name = match name.as_str().strip_prefix(METADATA_PREFIX) {
            // These headers describe gRPC's own encoding, which a JSON client must not set.
            Some(name) if name.starts_with("grpc-") || name == "content-type" || name == "te" => continue,
            Some(name) => HeaderName::from_bytes(name.as_bytes()).ok(),
            None => [AUTHORIZATION, USER_AGENT, FORWARDED_FOR].into_iter().find(|known| known == name),
        };
        if let Some(name) = name {
            metadata.append(name, value.clone());
        }
    }
    // This header makes the services ignore the certificate of the connection.
    metadata.insert(GATEWAY, headers.get(ACCEPT).cloned().unwrap_or(HeaderValue::from_static("*/*")));
    metadata
}

/// The JSON text of a short response, or a part of the text of a long one.
pub(super) struct Piece {
    pub(super) text: Vec<u8>,
    /// Whether this is the last piece of its response.
    pub(super) is_last: bool,
    /// The bytes of the whole response, if it was measured and this is its first piece.
    pub(super) total: Option<usize>,
}

/// The state of the first pass over a response, which measures its text.
#[derive(Default)]
struct Measurement {
    /// The bytes of text so far.
    text: usize,
    /// The `length`, `buffer` and `source` at the start of the response, from which the second pass begins.
    /// It is None for a preview, because `grpc` then sends the response again.
    start: Option<(usize, BytesMut, Bytes)>,
}

/// The responses of a call as JSON. Dropping this cancels the call.
pub(super) struct JsonResponses {
    kind: Kind,
    /// The converter of the long response that is in progress, if there is one.
    converter: Option<Converter>,
    /// Present over HTTP/1.1. The response's length is announced through it, so that the response becomes one
    /// chunk.
    pub(super) chunk: Option<LongChunk>,
    /// Present over a WebSocket. The response's length is announced through it, so that the response becomes
    /// one frame.
    pub(super) frame: Option<LongFrame>,
    /// Present during the first pass over a response.
    measurement: Option<Box<Measurement>>,
    /// The bytes of text of the next response, once it is measured.
    total: Option<usize>,
    /// The error with which the call has failed before any response. It is returned first.
    refused: Option<Status>,
    /// The stream of responses from `grpc`, or None once it has ended.
    body: Option<Body>,
    /// The unread rest of the body's last piece. Even an empty slice holds the reservation of the piece.
    source: Bytes,
    /// The bytes that were taken from the source and are not converted.
    buffer: BytesMut,
    /// The length of the message that starts the buffer, if it is known.
    length: Option<usize>,
    /// The bytes of text since the connection last had a turn to write.
    unwritten_text: usize,
    /// What the next step waits for.
    pause: Option<BoxFuture<'static, ()>>,
    budget: Budget,
    client: Client,
    /// The deadline of the call.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl JsonResponses {
    fn empty(route: &Route, budget: &Budget, request: &Request<()>) -> Self {
        let kind = route.output;
        let buffer = BytesMut::new();
        Self {
            kind,
            converter: None,
            chunk: request.extensions().get().cloned(),
            frame: request.extensions().get().cloned(),
            measurement: None,
            total: None,
            refused: None,
            body: None,
            source: Bytes::new(),
            buffer,
            length: None,
            unwritten_text: 0,
            pause: None,
            budget: budget.clone(),
            client: admitted::client(request),
            deadline: None,
        }
    }

    /// Whether the transport needs the length of a response first. HTTP/1.0 and HTTP/2 do not.
    fn needs_length(&self) -> bool {
        self.chunk.is_some() || self.frame.is_some()
    }

    /// The next piece of JSON. No piece follows an error.
    pub(super) async fn next(&mut self) -> Option<Result<Piece, Status>> {
        std::future::poll_fn(|context| self.poll_next(context)).await
    }

    pub(super) fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Piece, Status>>> {
        if let Some(status) = self.refused.take() {
            self.body = None;
            return Poll::Ready(Some(Err(status)));
        }
        loop {
            if let Some(piece) = self.next_piece().transpose() {
                return Poll::Ready(Some(piece));
            }
            if !self.source.is_empty() {
                ready!(self.poll_step(context));
                continue;
            }
            self.source = Bytes::new();
            let Some(body) = &mut self.body else {
                let is_truncated = self.converter.take().is_some();
                return Poll::Ready(is_truncated.then(|| Err(Status::internal("a response is incomplete"))));
            };
            if let Some(deadline) = &mut self.deadline
                && deadline.as_mut().poll(context).is_ready()
            {
                self.body = None;
                return Poll::Ready(Some(Err(too_late())));
            }
            match ready!(Pin::new(body).poll_frame(context)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(piece) => self.source = piece,
                    Err(frame) => {
                        self.body = None;
                        let status = frame.trailers_ref().and_then(Status::from_header_map);
                        if let Some(failure) = status.filter(|status| status.code() != tonic::Code::Ok) {
                            return Poll::Ready(Some(Err(failure)));
                        }
                    }
                },
                Some(Err(status)) => {
                    self.body = None;
                    return Poll::Ready(Some(Err(status)));
                }
                None => self.body = None,
            }
        }
    }

    /// Moves the next bytes of the source to the buffer, once the socket has room and it is this connection's
    /// turn.
    fn poll_step(&mut self, context: &mut Context<'_>) -> Poll<()> {
        // The budget is critical when the process is close to its memory limit.
        let is_scarce = self.budget.is_critical();
        let step = if is_scarce { SHORT_STEP } else { STEP };
        let length = step.min(self.source.len());
        let must_write = self.unwritten_text >= STEPS_PER_WRITE * step;
        let keys = length / BYTES_PER_KEY;
        // Pause if the gathered text must be written first, if the step is costly enough to be paced, or if
        // the socket is full.
        if self.pause.is_none() && (must_write || keys >= PACED_KEYS || self.client.connection.is_blocked()) {
            let budget = self.budget.clone();
            let client = self.client.clone();
            self.pause = Some(Box::pin(async move {
                if must_write {
                    tokio::task::yield_now().await;
                }
                client.connection.unblocked().await;
                budget.pace(&client, keys).await;
            }));
        }
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(context));
            self.pause = None;
        }
        if must_write {
            self.unwritten_text = 0;
        }
        self.buffer.extend_from_slice(&self.source[..length]);
        self.source.advance(length);
        Poll::Ready(())
    }

    /// The next piece that the buffer yields. The pieces of a first pass are only measured, and not returned.
    fn next_piece(&mut self) -> Result<Option<Piece>, Status> {
        while let Some(text) = self.convert()? {
            let is_last = self.converter.is_none();
            let Some(measurement) = &mut self.measurement else {
                return Ok(Some(Piece { text, is_last, total: self.total.take() }));
            };
            measurement.text += text.len();
            if let Some(measurement) = self.measurement.take_if(|_| is_last) {
                self.total = Some(measurement.text);
                if let Some((length, buffer, source)) = measurement.start {
                    (self.length, self.buffer, self.source) = (Some(length), buffer, source);
                }
            }
        }
        Ok(None)
    }

    /// Converts the start of the buffer: a short message if it is complete, or the available part of a long
    /// one. Messages are never compressed, because the gateway's calls do not accept compression.
    fn convert(&mut self) -> Result<Option<Vec<u8>>, Status> {
        let mut text = Vec::new();
        if self.converter.is_none() {
            while self.length.is_none()
                && let Some(&prefix @ [_, a, b, c, d]) = self.buffer.first_chunk::<MESSAGE_PREFIX_BYTES>()
            {
                match prefix {
                    // This special prefix announces that the next message is a preview, which is only
                    // measured.
                    PREVIEW => self.measurement = Some(Box::default()),
                    _ => self.length = Some(u32::from_be_bytes([a, b, c, d]) as usize),
                }
                self.buffer.advance(MESSAGE_PREFIX_BYTES);
            }
            let buffered = self.buffer.len();
            // A long message is converted as soon as any of it is there, and a short one only once it is
            // complete.
            let Some(length) =
                self.length.take_if(|length| *length > LONG && buffered > 0 || *length <= buffered)
            else {
                return Ok(None);
            };
            // A message that is not complete in the buffer, but ends within `source`, has no preview. So the
            // measuring pass begins here, and the current position is saved for the second pass.
            let is_unmeasured = self.needs_length() && self.measurement.is_none() && self.total.is_none();
            let ends_in_source = (buffered + 1..=buffered + self.source.len()).contains(&length);
            if is_unmeasured && ends_in_source {
                let start = Some((length, self.buffer.clone(), self.source.clone()));
                self.measurement = Some(Box::new(Measurement { text: 0, start }));
            }
            match length <= LONG {
                true => text = translate::to_json(self.kind, &self.buffer.split_to(length))?,
                false => self.converter = Some(Converter::begin(self.kind, length, &mut text)),
            }
        }
        if let Some(converter) = &mut self.converter
            && converter.convert(&mut self.buffer, &mut text)?
        {
            self.converter = None;
        }
        if self.buffer.is_empty() {
            // The empty buffer is replaced, because it would keep the memory of the message.
            self.buffer = BytesMut::new();
        }
        self.unwritten_text += text.len();
        Ok((!text.is_empty()).then_some(text))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn metadata_are_marked_headers_and_the_token() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("authorization", "token"),
            ("grpc-metadata-hasleader", "true"),
            ("grpc-metadata-grpc-encoding", "gzip"),
            ("grpc-metadata-content-type", "text/html"),
            ("grpc-metadata-", "empty"),
            ("cookie", "secret"),
            ("content-length", "7"),
        ] {
            headers.insert(HeaderName::from_static(name), HeaderValue::from_static(value));
        }
        let metadata = metadata(&headers);
        assert_eq!(
            (&metadata["authorization"], &metadata["hasleader"]),
            (&"token".parse().unwrap(), &"true".parse().unwrap())
        );
        assert_eq!(metadata["grpcgateway-accept"], "*/*");
        assert_eq!(metadata.len(), 3, "{metadata:?}");
    }
}
