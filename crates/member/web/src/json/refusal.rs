//! Converts gRPC statuses to the JSON errors of etcd's gateway.

use http::header::WWW_AUTHENTICATE;
use http::{HeaderValue, Response, StatusCode};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use hyper::body::Bytes;
use serde::Serialize;
use tonic::body::Body;
use tonic::{Code, Status};

/// The JSON of an error that replaces the whole response.
#[derive(Serialize)]
struct ErrorBody<'a> {
    error: &'a str,
    code: i32,
    message: &'a str,
}

/// The JSON of an error in place of a stream's next response. It has the fields of etcd 3.5, and also `code`,
/// which later versions have instead of `grpc_code`.
#[derive(Serialize)]
struct StreamError<'a> {
    grpc_code: i32,
    http_code: u16,
    message: &'a str,
    http_status: &'a str,
    code: i32,
}

/// The response to a failed call.
pub(super) fn whole(status: &Status) -> Response<Body> {
    let code = status.code() as i32;
    let message = status.message();
    let text = serde_json::to_vec(&ErrorBody { error: message, code, message }).unwrap_or_default();
    let mut response = super::json(http_status(status.code()), Body::new(Full::new(Bytes::from(text))));
    if status.code() == Code::Unauthenticated {
        response.headers_mut().extend(HeaderValue::try_from(message).ok().map(|why| (WWW_AUTHENTICATE, why)));
    }
    response
}

/// The response to a call that failed before its stream began. It has no `Content-Length`, so that it is
/// chunked, as in etcd.
pub(super) fn of_stream(status: &Status) -> Response<Body> {
    let line = Ok::<_, Status>(Frame::data(Bytes::from(in_stream(status))));
    super::json(http_status(status.code()), Body::new(StreamBody::new(futures_util::stream::iter([line]))))
}

/// The last line of a stream that ends in an error.
pub(super) fn in_stream(status: &Status) -> Vec<u8> {
    #[derive(Serialize)]
    struct Line<'a> {
        error: StreamError<'a>,
    }
    let http = http_status(status.code());
    let error = StreamError {
        grpc_code: status.code() as i32,
        http_code: http.as_u16(),
        message: status.message(),
        http_status: http.canonical_reason().unwrap_or_default(),
        code: status.code() as i32,
    };
    let mut line = serde_json::to_vec(&Line { error }).unwrap_or_default();
    line.push(b'\n');
    line
}

/// The HTTP status that stands for a gRPC code.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        // nginx's number for a client that has closed the request.
        Code::Cancelled => StatusCode::from_u16(499).unwrap_or(StatusCode::REQUEST_TIMEOUT),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
