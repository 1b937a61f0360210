//! The peer port of a machine that is not a member yet.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tls::{Incoming, Listener};
use tokio::time::timeout;

/// How long a connection may last.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Responds to every request with status 503 and a JSON text, for as long as the runtime lives.
pub async fn respond_to_all(listener: Listener, text: impl Fn() -> Bytes) {
    let Ok(listening) = listener.listen() else { return };
    let serve = move |incoming| drop(tokio::spawn(timeout(CONNECTION_TIMEOUT, respond(incoming, text()))));
    listening.accept_each(std::future::pending(), serve).await;
}

async fn respond(incoming: Incoming, text: Bytes) {
    let Ok((socket, acceptor)) = incoming.into_tokio() else { return };
    let Ok(stream) = acceptor.accept(socket).await else { return };
    let service = service_fn(move |_| {
        let mut response = Response::new(Full::new(text.clone()));
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        std::future::ready(Ok::<_, Infallible>(response))
    });
    // An error is ignored, since the other end may simply have closed the connection.
    let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
}
