//! Errors of the gRPC layer itself, with the codes and texts of Go's library: unknown methods and oversized
//! messages.

use tonic::body::Body;
use tonic::{Code, Status};

/// The status for a call of an unknown method.
pub fn unknown(service: &str, method: &str) -> Status {
    Status::unimplemented(if api::Method::ALL.iter().any(|known| known.service() == service) {
        format!("unknown method {method} for service {service}")
    } else {
        format!("unknown service {service}")
    })
}

/// Translates tonic's error for a message that could not be received. An oversized message gets the code and
/// text of Go's gRPC library, by which clients recognize it. Other errors are unchanged.
pub fn received(status: Status) -> Status {
    too_large(status.code(), status.message()).unwrap_or(status)
}

/// Like [`received`], for the response to a call that was refused before it reached its service.
pub fn refused(response: http::Response<Body>) -> http::Response<Body> {
    // tonic reports an oversized message as `OutOfRange`, so no other status needs to be parsed.
    let is_candidate =
        response.headers().get(Status::GRPC_STATUS).is_some_and(|code| code.as_bytes() == OUT_OF_RANGE);
    if !is_candidate {
        return response;
    }
    let status = Status::from_header_map(response.headers());
    match status.and_then(|status| too_large(status.code(), status.message())) {
        Some(status) => status.into_http(),
        None => response,
    }
}

/// [`Code::OutOfRange`] in a header.
const OUT_OF_RANGE: &[u8] = b"11";

/// Go's status for an oversized message, if `code` and `text` are tonic's error for one.
fn too_large(code: Code, text: &str) -> Option<Status> {
    let text = text.strip_prefix("Error, decoded message length too large: found ")?;
    let (found, limit) = text.strip_suffix(" bytes")?.split_once(" bytes, the limit is: ")?;
    (code == Code::OutOfRange).then(|| {
        Status::resource_exhausted(format!("grpc: received message larger than max ({found} vs. {limit})"))
    })
}
