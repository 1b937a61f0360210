//! Deadlines of calls, by the header `grpc-timeout`.
//!
//! A call ends at its deadline with `DeadlineExceeded`, since its client waits no longer. A write may have entered the log
//! by then: this status says that its outcome is unknown.

use std::pin::Pin;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use tonic::Status;
use tonic::body::Body;

use super::cut_short;

const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// The longest timeout by the standard: eight digits and a unit.
const LONGEST: usize = 9;

/// The time that a call may take; none without a deadline.
///
/// # Errors
/// The header is malformed.
pub fn of(headers: &HeaderMap) -> Result<Option<Duration>, Status> {
    let Some(value) = headers.get(TIMEOUT) else { return Ok(None) };
    read(value).map(Some).map_err(|why| Status::internal(format!("malformed grpc-timeout: {why}")))
}

/// The answer to a call with a malformed timeout.
pub fn refuse(why: Status) -> Response<Body> {
    let mut refusal = why.into_http();
    *refusal.status_mut() = StatusCode::BAD_REQUEST;
    refusal
}

/// Reads a number and its unit; the errors are those of Go's server.
fn read(value: &HeaderValue) -> Result<Duration, String> {
    let text = String::from_utf8_lossy(value.as_bytes());
    if text.len() < 2 {
        return Err(format!("transport: timeout string is too short: {text:?}"));
    }
    if text.len() > LONGEST {
        return Err(format!("transport: timeout string is too long: {text:?}"));
    }
    let unit = match text.as_bytes()[text.len() - 1] {
        b'H' => Duration::from_secs(60 * 60),
        b'M' => Duration::from_secs(60),
        b'S' => Duration::from_secs(1),
        b'm' => Duration::from_millis(1),
        b'u' => Duration::from_micros(1),
        b'n' => Duration::from_nanos(1),
        _ => return Err(format!("transport: timeout unit is not recognized: {text:?}")),
    };
    // The unit is one byte, so the text can be split before it.
    let digits = &text[..text.len() - 1];
    // Rust takes a number that begins with a plus, Go does not.
    let number = digits.parse::<u32>().ok().filter(|_| !digits.starts_with('+'));
    let number = number.ok_or_else(|| format!("strconv.ParseUint: parsing {digits:?}: invalid syntax"))?;
    Ok(unit.saturating_mul(number))
}

/// The status of a call that missed its deadline.
pub fn exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// Answers a call within `limit`, if it has one. A call without any time left is not begun.
///
/// `answer` is large, and this future would have room for it twice if it owned it.
pub async fn keep(
    limit: Option<Duration>,
    answer: Pin<&mut impl Future<Output = Response<Body>>>,
) -> Response<Body> {
    match limit {
        None => answer.await,
        Some(Duration::ZERO) => exceeded().into_http(),
        Some(limit) => tokio::time::timeout(limit, answer).await.unwrap_or_else(|_| exceeded().into_http()),
    }
}

/// Ends a stream of answers after `left`.
pub fn bind(response: Response<Body>, left: Duration) -> Response<Body> {
    cut_short(response, async move {
        tokio::time::sleep(left).await;
        exceeded()
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::pin::pin;

    use super::*;

    #[test]
    fn a_timeout_is_a_number_and_a_unit() {
        let read = |text: &str| read(&text.parse().unwrap());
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
            super::read(&HeaderValue::from_bytes(bytes).unwrap()).unwrap_err();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_ends_at_its_deadline_and_an_expired_one_is_not_started() {
        let code = |response: &Response<Body>| response.headers().get("grpc-status").map(|code| code == "4");
        let fine = async || Response::new(Body::empty());
        for limit in [None, Some(Duration::from_secs(1))] {
            assert_eq!(code(&keep(limit, pin!(fine())).await), None);
        }
        let late = pin!(async { unreachable!("the deadline has passed") });
        assert_eq!(code(&keep(Some(Duration::ZERO), late).await), Some(true));
        let began = tokio::time::Instant::now();
        let never = pin!(std::future::pending());
        assert_eq!(code(&keep(Some(Duration::from_secs(7)), never).await), Some(true));
        assert_eq!(began.elapsed().as_secs(), 7);
    }
}
