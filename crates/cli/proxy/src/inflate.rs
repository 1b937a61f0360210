//! Decompresses the messages of a gzip-compressed call. A message may concatenate several gzip members (RFC
//! 1952), and tonic's own decoder drops all but the first.

use bytes::{Bytes, BytesMut};
use futures_util::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use tonic::Status;
use tonic::body::Body;
use transport::calls::gzip;

/// The bytes before a message: whether it is compressed, and its length.
const PREFIX: usize = 5;

/// Wraps a request body so that it yields its messages uncompressed. A message with more than `limit` bytes
/// before or after decompression is an error.
pub(crate) fn inflate_messages(
    body: impl hyper::body::Body<Data = Bytes, Error = std::io::Error> + Unpin + Send + 'static,
    limit: usize,
) -> Body {
    let messages = stream::try_unfold((body, BytesMut::new()), move |(mut body, mut received)| async move {
        loop {
            if let Some(message) = take_message(&mut received, limit)? {
                return Ok(Some((Frame::data(message), (body, received))));
            }
            match body.frame().await {
                Some(Ok(frame)) => received.extend_from_slice(&frame.into_data().unwrap_or_default()),
                Some(Err(error)) => return Err(Status::from_error(error.into())),
                None if received.is_empty() => return Ok(None),
                None => return Err(Status::internal("Unexpected EOF decoding stream.")),
            }
        }
    });
    Body::new(StreamBody::new(futures_util::StreamExt::fuse(messages)))
}

/// Removes the first message if it is complete, and returns it inflated, with its prefix.
fn take_message(received: &mut BytesMut, limit: usize) -> Result<Option<Bytes>, Status> {
    let Some(&[flag, ref length @ ..]) = received.first_chunk::<PREFIX>() else { return Ok(None) };
    let length = u32::from_be_bytes(*length) as usize;
    if length > limit {
        return Err(Status::resource_exhausted(format!(
            "grpc: received message larger than max ({length} vs. {limit})"
        )));
    }
    if received.len() < PREFIX + length {
        return Ok(None);
    }
    let framed = received.split_to(PREFIX + length).freeze();
    // This message is not compressed.
    if flag != 1 {
        return Ok(Some(framed));
    }
    let message = gzip::inflate(&framed[PREFIX..], limit.min(u32::MAX as usize))?.ok_or_else(|| {
        Status::resource_exhausted(format!(
            "grpc: received message after decompression larger than max {limit}"
        ))
    })?;
    Ok(Some([&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat().into()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::io::Write as _;

    use tonic::Code;

    use super::*;

    fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
        [&[flag][..], &(message.len() as u32).to_be_bytes(), message].concat()
    }

    fn compressed(parts: &[&[u8]]) -> Vec<u8> {
        let mut members = Vec::new();
        for part in parts {
            let mut member = flate2::write::GzEncoder::new(&mut members, flate2::Compression::fast());
            member.write_all(part).unwrap();
            member.finish().unwrap();
        }
        framed(1, &members)
    }

    async fn inflated(body: &[u8], step: usize) -> Result<Vec<u8>, Code> {
        let frames: Vec<_> =
            body.chunks(step).map(|part| Ok(Frame::data(Bytes::copy_from_slice(part)))).collect();
        let all = inflate_messages(StreamBody::new(stream::iter(frames)), 1_000).collect().await;
        all.map(|all| all.to_bytes().into()).map_err(|status| status.code())
    }

    #[tokio::test]
    async fn all_gzip_members_of_all_messages_are_inflated() {
        let body =
            [compressed(&[b"key", b"value"]), framed(0, b"plain"), compressed(&[&[7; 1_000]])].concat();
        let plain = [framed(0, b"keyvalue"), framed(0, b"plain"), framed(0, &[7; 1_000])].concat();
        for step in [1, 7, body.len()] {
            assert_eq!(inflated(&body, step).await.as_ref(), Ok(&plain));
        }
    }

    #[tokio::test]
    async fn long_and_malformed_messages_are_refused() {
        assert_eq!(inflated(&compressed(&[&[7; 1_000], b"x"]), 9).await, Err(Code::ResourceExhausted));
        assert_eq!(inflated(&framed(1, &[0; 1_001])[..PREFIX], 9).await, Err(Code::ResourceExhausted));
        assert_eq!(inflated(&compressed(&[b"cut"])[..9], 9).await, Err(Code::Internal));
        assert_eq!(inflated(&framed(1, b"no gzip"), 9).await, Err(Code::Internal));
    }
}
