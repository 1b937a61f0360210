//! Reads the rest of a request's body before the response is sent, within limits.
//!
//! The system resets a connection that is closed with unread bytes, and the client may lose the response.

use std::time::Duration;

use http::Request;
use http::header::EXPECT;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Bytes};

/// The most bytes that are read. Go's HTTP server has the same limit.
const MAX_BYTES: usize = 256 << 10;

/// How long reading may last.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Splits a request from its body. The body is an `Option`, so that a handler that needs it can take it.
pub fn split<B>(request: Request<B>) -> (Request<()>, Option<B>) {
    let (head, body) = request.into_parts();
    (Request::from_parts(head, ()), Some(body))
}

/// Reads and discards a body that no handler has taken, unless the client has sent `Expect` and so waits for
/// permission to send it.
pub async fn drain<B>(request: &Request<()>, body: Option<B>)
where
    B: Body<Data = Bytes> + Unpin,
{
    let Some(mut body) = body.filter(|_| !request.headers().contains_key(EXPECT)) else { return };
    let read_rest = async {
        let mut left = MAX_BYTES;
        while let Some(Ok(frame)) = body.frame().await {
            let length = frame.data_ref().map_or(0, Bytes::len);
            let Some(rest) = left.checked_sub(length) else { return };
            left = rest;
        }
    };
    let _ = tokio::time::timeout(TIMEOUT, read_rest).await;
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::convert::Infallible;

    use http_body_util::channel::Channel;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_body_is_read_within_limits() {
        let began = tokio::time::Instant::now();
        let request = Request::new(());
        let (mut sender, body) = Channel::<Bytes, Infallible>::new(1);
        let client = async move {
            tokio::time::sleep(TIMEOUT / 2).await;
            sender.send_data(Bytes::from_static(b"{}")).await.unwrap();
        };
        tokio::join!(drain(&request, Some(body)), client);
        assert_eq!(began.elapsed(), TIMEOUT / 2);

        let (silent, body) = Channel::<Bytes, Infallible>::new(1);
        drain(&request, Some(body)).await;
        assert_eq!(began.elapsed(), TIMEOUT / 2 + TIMEOUT);
        drop(silent);

        let (mut sender, body) = Channel::<Bytes, Infallible>::new(2);
        let client = async move {
            for _ in 0..=MAX_BYTES / (64 << 10) {
                sender.send_data(vec![0; 64 << 10].into()).await.unwrap();
            }
            sender
        };
        let (_, _open) = tokio::join!(drain(&request, Some(body)), client);
        assert_eq!(began.elapsed(), TIMEOUT / 2 + TIMEOUT, "reading ends at the limit");

        let polite = Request::builder().header(EXPECT, "100-continue").body(()).unwrap();
        let (_waits, body) = Channel::<Bytes, Infallible>::new(1);
        drain(&polite, Some(body)).await;
        assert_eq!(began.elapsed(), TIMEOUT / 2 + TIMEOUT, "this client sends no body");
    }
}
