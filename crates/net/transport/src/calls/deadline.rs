//! Deadlines of calls, by the header `grpc-timeout`.
//!
//! A call fails at its deadline with `DeadlineExceeded`, since its client waits no longer. A write may have
//! entered the Raft log by then, so this status means that its outcome is unknown. The server drops the
//! future of such a call (`http2/streams.rs`), and [`bind`] interrupts a stream of responses.

use std::time::Duration;
use std::time::Instant;

use http::{HeaderMap, HeaderName, Response, StatusCode};
use tonic::Status;
use tonic::body::Body;

use super::cut_short;

const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// The most bytes of the header's value, by gRPC's specification: eight digits and a unit.
const MAX_TIMEOUT_BYTES: usize = 9;

/// Removes the header, and returns the time that a call may last; none without a deadline.
///
/// # Errors
/// The header is malformed.
pub(crate) fn take(headers: &mut HeaderMap) -> Result<Option<Duration>, Status> {
    let Some(value) = headers.remove(TIMEOUT) else { return Ok(None) };
    read(value.as_bytes()).map(Some).map_err(|why| Status::internal(format!("malformed grpc-timeout: {why}")))
}

/// The response to a call with a malformed timeout.
pub(crate) fn refuse(why: Status) -> Response<Body> {
    let mut refusal = why.into_http();
    *refusal.status_mut() = StatusCode::BAD_REQUEST;
    refusal
}

/// Reads a number and its unit; the errors are those of Go's server.
fn read(value: &[u8]) -> Result<Duration, String> {
    let text = || String::from_utf8_lossy(value);
    let [digits @ .., unit] = value else {
        return Err(r#"transport: timeout string is too short: """#.to_owned());
    };
    if digits.is_empty() {
        return Err(format!("transport: timeout string is too short: {:?}", text()));
    }
    if value.len() > MAX_TIMEOUT_BYTES {
        return Err(format!("transport: timeout string is too long: {:?}", text()));
    }
    let unit = match unit {
        b'H' => Duration::from_secs(60 * 60),
        b'M' => Duration::from_secs(60),
        b'S' => Duration::from_secs(1),
        b'm' => Duration::from_millis(1),
        b'u' => Duration::from_micros(1),
        b'n' => Duration::from_nanos(1),
        _ => return Err(format!("transport: timeout unit is not recognized: {:?}", text())),
    };
    let number =
        digits.iter().try_fold(0, |number, &digit| Some(10 * number + char::from(digit).to_digit(10)?));
    let invalid =
        || format!("strconv.ParseUint: parsing {:?}: invalid syntax", String::from_utf8_lossy(digits));
    Ok(unit.saturating_mul(number.ok_or_else(invalid)?))
}

/// The status of a call that missed its deadline.
pub fn exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// The response to a call that missed its deadline.
pub(crate) fn exceeded_response() -> Response<Body> {
    let mut response = exceeded().into_http();
    // Removes the needless percent-encoding that tonic applies to the status message.
    super::message::write_plain(response.headers_mut());
    response
}

/// Binds a response to `deadline`: if its stream of messages is still open then, the stream ends with the
/// status [`exceeded`].
pub fn bind(response: Response<Body>, deadline: Instant) -> Response<Body> {
    cut_short(response, async move {
        tokio::time::sleep_until(deadline.into()).await;
        exceeded()
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_timeout_is_a_number_and_a_unit() {
        let read = |text: &str| read(text.as_bytes());
        for (text, nanos) in [
            ("1S", 1_000_000_000),
            ("0n", 0),
            ("10u", 10_000),
            ("00000005m", 5_000_000),
            ("2M", 120_000_000_000),
            ("99999999H", 99_999_999 * 3_600_000_000_000),
        ] {
            assert_eq!(read(text).unwrap().as_nanos(), nanos, "{text}");
        }
        for (text, why) in [
            ("", r#"transport: timeout string is too short: """#),
            ("S", r#"transport: timeout string is too short: "S""#),
            ("100000000S", r#"transport: timeout string is too long: "100000000S""#),
            ("10x", r#"transport: timeout unit is not recognized: "10x""#),
            ("10", r#"transport: timeout unit is not recognized: "10""#),
            ("1.5S", r#"strconv.ParseUint: parsing "1.5": invalid syntax"#),
            ("-1S", r#"strconv.ParseUint: parsing "-1": invalid syntax"#),
            ("+1S", r#"strconv.ParseUint: parsing "+1": invalid syntax"#),
        ] {
            assert_eq!(read(text).unwrap_err(), why);
        }
        // Values that are no text are refused, wherever their bytes are split.
        for bytes in [&b"1\xff"[..], b"\xff\xffS", b"\xc3S"] {
            super::read(bytes).unwrap_err();
        }
    }
}
