//! The control port. A request is `POST /NAME?PARAMETER=VALUE`, and the response is the cluster's status or
//! `{"error": "..."}`.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, ORIGIN};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};

use crate::cluster::Status;
use crate::control::Control;
use crate::error::Error;

/// The delay after a failed accept, which most likely means that no file descriptor is free.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(10);

/// The most bytes of a request body that are read before it is refused.
const MAX_BODY: usize = 64 << 10;

/// A control, and the channel for its result.
pub(crate) struct Call {
    pub(crate) control: Control,
    pub(crate) response: oneshot::Sender<Result<Status, Error>>,
}

/// Accepts connections, and sends their controls to `calls`.
pub(crate) async fn serve(listener: TcpListener, calls: mpsc::Sender<Call>) -> Infallible {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        let calls = calls.clone();
        let service = service_fn(move |request| respond(request, calls.clone()));
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

async fn respond(
    request: Request<Incoming>,
    calls: mpsc::Sender<Call>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let (code, json) = match perform(request, calls).await {
        Ok(status) => (StatusCode::OK, status.to_json()),
        Err((code, message)) => (code, serde_json::json!({ "error": message }).to_string()),
    };
    let mut response = Response::new(Full::from(json + "\n"));
    *response.status_mut() = code;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}

async fn perform(
    request: Request<Incoming>,
    calls: mpsc::Sender<Call>,
) -> Result<Status, (StatusCode, String)> {
    let (head, body) = request.into_parts();
    let body = Limited::new(body, MAX_BODY).collect().await.map(|body| body.to_bytes());
    // Requests from browsers are refused, since any web page can make a browser post to a local port.
    if head.headers.contains_key(ORIGIN) {
        return Err((StatusCode::FORBIDDEN, "requests from web pages are not accepted".to_owned()));
    }
    // A body other than `{}` is refused. If it were ignored, /kill with {"member": "m2"} would name no
    // member, and so kill its default target, the leader.
    if !body.is_ok_and(|body| matches!(body.trim_ascii(), b"" | b"{}")) {
        let message = "parameters belong in the query, as in /kill?member=m2, not in the body";
        return Err((StatusCode::BAD_REQUEST, message.to_owned()));
    }
    let control = Control::parse(head.uri.path(), head.uri.query().unwrap_or_default()).map_err(refusal)?;
    if head.method != Method::POST && (head.method != Method::GET || control != Control::Status) {
        return Err((StatusCode::METHOD_NOT_ALLOWED, format!("use POST for {}", head.uri.path())));
    }
    let (response, result) = oneshot::channel();
    let stopping = || (StatusCode::SERVICE_UNAVAILABLE, "the cluster is stopping".to_owned());
    calls.send(Call { control, response }).await.map_err(|_| stopping())?;
    result.await.map_err(|_| stopping())?.map_err(refusal)
}

fn refusal(error: Error) -> (StatusCode, String) {
    let code = match error {
        Error::UnknownControl(_) => StatusCode::NOT_FOUND,
        Error::Invalid(_) => StatusCode::BAD_REQUEST,
        Error::Conflict(_) => StatusCode::CONFLICT,
        Error::Timeout(_) | Error::Raft(_) => StatusCode::GATEWAY_TIMEOUT,
        Error::Start(..) | Error::Ended(..) | Error::Port(..) | Error::Io(..) => {
            StatusCode::INTERNAL_SERVER_ERROR
        }
    };
    (code, error.to_string())
}
