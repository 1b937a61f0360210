//! The API over WebSockets (RFC 6455): web pages have no other way to send a stream of requests.
//!
//! As in etcd, a connection is one call of any method. Each message from the client is one JSON request, and
//! each response is one message to the client. The connection closes after the last response.

use std::time::Duration;

use admission::{Connection, Overloaded, StreamBuffer};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};
use grpc::Services;
use http::header::{
    AUTHORIZATION, CONNECTION, COOKIE, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL,
    SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::channel::{Channel, Sender};
use http_body_util::{BodyExt as _, Full};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};
use tokio_websockets::{Limits, ServerBuilder};
use tonic::Status;
use tonic::body::Body;

use crate::endpoints;
use crate::json::duplex::{Duplex, LongFrame};
use crate::json::metered::Metered;
use crate::json::{Json, admitted};

/// The constant from which a server computes `Sec-WebSocket-Accept` (RFC 6455, section 1.3).
const ACCEPT_GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// How long the client may take to close the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The subprotocol that precedes a token. Web pages pass the token this way because they can set subprotocols
/// and cookies, but no other header.
const BEARER: &str = "Bearer";

/// Whether a request is for a WebSocket.
pub(crate) fn is_requested(headers: &HeaderMap) -> bool {
    header_lists(headers, CONNECTION, "upgrade") && header_lists(headers, UPGRADE, "websocket")
}

fn header_lists(headers: &HeaderMap, name: HeaderName, word: &str) -> bool {
    let lists = headers.get_all(name);
    let mut words = lists.iter().filter_map(|list| list.to_str().ok()).flat_map(|list| list.split(','));
    words.any(|other| other.trim().eq_ignore_ascii_case(word))
}

/// An accepted WebSocket, before the connection changes its protocol.
pub(crate) struct WebSocket {
    /// The POST request that the gateway serves in place of the handshake request.
    call: Request<()>,
    upgrade: OnUpgrade,
}

impl WebSocket {
    /// Checks a WebSocket handshake. Returns the HTTP response, and the socket if it is accepted.
    pub(crate) fn open(request: &mut Request<()>) -> (Response<Body>, Option<WebSocket>) {
        let headers = request.headers();
        if request.method() != Method::GET {
            return (refusal(StatusCode::METHOD_NOT_ALLOWED), None);
        }
        let key = headers.get(SEC_WEBSOCKET_KEY).map(HeaderValue::as_bytes).unwrap_or_default();
        let is_key = STANDARD.decode(key).is_ok_and(|nonce| nonce.len() == 16);
        if !is_key || !header_lists(headers, SEC_WEBSOCKET_VERSION, "13") {
            return (refusal(StatusCode::BAD_REQUEST), None);
        }
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        let response_headers = response.headers_mut();
        response_headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
        response_headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        response_headers.extend(accept_value(key).map(|proof| (SEC_WEBSOCKET_ACCEPT, proof)));
        if protocols(headers).is_some_and(|protocols| protocols.starts_with(BEARER)) {
            response_headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(BEARER));
        }
        let mut call = Request::new(());
        *call.method_mut() = Method::POST;
        *call.uri_mut() = request.uri().clone();
        call.headers_mut().extend(token(headers).map(|token| (AUTHORIZATION, token)));
        // The call inherits the extensions that describe the client: its address, its account in the budget,
        // its entry for `cairn clients`, and its certificate if that identifies the user.
        if let Some(address) = request.extensions().get::<grpc::ClientAddress>().copied() {
            call.extensions_mut().insert(address);
        }
        if let Some(connection) = request.extensions().get::<Connection>().cloned() {
            call.extensions_mut().insert(connection);
        }
        if let Some(open_connection) =
            request.extensions().get::<std::sync::Arc<server::OpenConnection>>().cloned()
        {
            call.extensions_mut().insert(open_connection);
        }
        if let Some(marker) = request.extensions().get::<super::CertificateIsUser>().copied()
            && let Some(certificate) = request.extensions().get::<grpc::ClientCertificate>().cloned()
        {
            call.extensions_mut().insert(marker);
            call.extensions_mut().insert(certificate);
        }
        (response, Some(WebSocket { call, upgrade: hyper::upgrade::on(request) }))
    }

    /// Makes the call and sends its responses, until there are no more or the connection is closed.
    pub(crate) async fn serve(mut self, json: &Json, services: &Services) {
        // `Metered` reserves memory for each message while it arrives.
        let upgraded = match self.upgrade.await {
            Ok(upgraded) => Metered::new(
                TokioIo::new(upgraded),
                StreamBuffer::new(&json.budget, self.call.extensions().get()),
            ),
            Err(error) => return tracing::debug!(%error, "failed to upgrade a connection to a WebSocket"),
        };
        let limits = Limits::default().max_payload_len(Some(json.limit));
        let socket = Duplex::new(ServerBuilder::new().limits(limits).serve(upgraded));
        let (sender, body) = Channel::new(1);
        let reading = std::pin::pin!(read(&socket, sender));
        // Through this extension, the response body announces the length of a message that it yields in
        // several pieces, so that `write` can send the pieces as one WebSocket frame.
        let long_frame = LongFrame::default();
        self.call.extensions_mut().insert(long_frame.clone());
        let responding = async {
            let response = json.respond(services, &self.call, &mut Some(body)).await;
            write(response.into_body(), &long_frame, &socket).await;
        };
        match futures_util::future::select(reading, std::pin::pin!(responding)).await {
            futures_util::future::Either::Left(((), _)) => {}
            // The call has ended, but reading continues until the client closes. With unread bytes left, the
            // system would reset the connection, and the last response might be lost.
            futures_util::future::Either::Right(((), reading)) => {
                let _ = tokio::time::timeout(CLOSE_TIMEOUT, reading).await;
            }
        }
    }
}

/// Reads the client's messages until there are no more, and passes them on as long as the call accepts them.
async fn read(messages: &Duplex, sender: Sender<Bytes, Status>) {
    let mut sender = Some(sender);
    while let Some(Ok(message)) = messages.next().await {
        if !message.is_text() && !message.is_binary() {
            continue;
        }
        let mut value = BytesMut::from(&message.as_payload()[..]);
        // The newline ends a value that has no closing bracket, such as a number.
        value.extend_from_slice(b"\n");
        if let Some(open) = &mut sender
            && open.send_data(value.freeze()).await.is_err()
        {
            sender = None;
        }
    }
    // `is_refused` is true if reading has ended because the budget had no room for a message.
    if let Some(sender) = sender.filter(|_| messages.is_refused()) {
        // The call ends with this error, and `write` then closes the socket. This function must not return
        // meanwhile, because `serve` would drop the call before the error is sent.
        sender.abort(admitted::refusal(Overloaded));
        std::future::pending().await
    }
}

/// Sends each response of a body as one WebSocket frame, since some clients parse frame by frame. Closes the
/// socket after the last response.
async fn write(mut body: Body, long_frame: &LongFrame, socket: &Duplex) {
    while let Some(frame) = body.frame().await {
        // An error has cut a response short. The response's WebSocket frame must stay incomplete, so no close
        // frame is sent.
        let Ok(frame) = frame else { return };
        let Ok(mut piece) = frame.into_data() else { continue };
        // The gateway ends each response of a stream with a newline, which a WebSocket message does not need.
        piece.truncate(piece.len() - usize::from(piece.ends_with(b"\n")));
        if socket.send(piece, long_frame.take()).await.is_err() {
            return;
        }
    }
    let _ = socket.close().await;
}

fn refusal(status: StatusCode) -> Response<Body> {
    let response = endpoints::error(status, status.canonical_reason().unwrap_or_default());
    let mut response = response.map(|text| Body::new(Full::new(text)));
    response.headers_mut().insert(SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
    response
}

fn accept_value(key: &[u8]) -> Option<HeaderValue> {
    let mut digest = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    digest.update(key);
    digest.update(ACCEPT_GUID);
    HeaderValue::try_from(STANDARD.encode(digest.finish())).ok()
}

fn protocols(headers: &HeaderMap) -> Option<&str> {
    headers.get(SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()
}

/// The token of a client: in the cookie `token`, after the subprotocol `Bearer`, or in the usual header.
pub(super) fn token(headers: &HeaderMap) -> Option<HeaderValue> {
    let mut cookies = headers.get_all(COOKIE).iter().filter_map(|list| list.to_str().ok());
    let cookie =
        cookies.find_map(|list| list.split(';').find_map(|cookie| cookie.trim().strip_prefix("token=")));
    let (_, protocol) = protocols(headers).and_then(|list| list.split_once("Bearer,")).unzip();
    match cookie.or(protocol) {
        Some(token) => HeaderValue::try_from(token.trim()).ok(),
        None => headers.get(AUTHORIZATION).cloned(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn headers(lines: &[(&'static str, &str)]) -> HeaderMap {
        lines
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_str(value).unwrap()))
            .collect()
    }

    /// The example of RFC 6455, section 1.3.
    #[test]
    fn the_accept_value_is_that_of_the_standard() {
        assert_eq!(accept_value(b"dGhlIHNhbXBsZSBub25jZQ==").unwrap(), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }

    #[test]
    fn two_headers_request_a_socket() {
        for (connection, upgrade, asked) in [
            ("Upgrade", "websocket", true),
            ("keep-alive, upgrade", "h2c, WebSocket", true),
            ("Upgrade", "h2c", false),
            ("close", "websocket", false),
        ] {
            let headers = headers(&[("connection", connection), ("upgrade", upgrade)]);
            assert_eq!(is_requested(&headers), asked, "{connection} {upgrade}");
        }
    }

    #[test]
    fn a_token_may_be_in_three_places() {
        let protocol = ("sec-websocket-protocol", "Bearer, by.protocol");
        let cookie = ("cookie", "theme=dark; token=by.cookie");
        let header = ("authorization", "by.header");
        for (lines, expected) in [
            (vec![protocol, cookie, header], Some("by.cookie")),
            (vec![protocol, header], Some("by.protocol")),
            (vec![("sec-websocket-protocol", "Bearer,close.by")], Some("close.by")),
            (vec![("sec-websocket-protocol", "json"), header], Some("by.header")),
            (vec![], None),
        ] {
            assert_eq!(token(&headers(&lines)).as_ref().map(|token| token.to_str().unwrap()), expected);
        }
    }
}
