//! Removes needless percent-encoding from error texts in the header `grpc-message`.

use http::{HeaderMap, HeaderValue};

const MESSAGE: &str = "grpc-message";

/// Re-encodes `grpc-message` minimally. gRPC requires encoding only for `%` and unprintable bytes. tonic also
/// encodes spaces and other characters, so tools that print raw headers would show `etcdserver:%20mvcc:…`.
pub(super) fn write_plain(headers: &mut HeaderMap) {
    if let Some(text) = headers.get_mut(MESSAGE)
        && text.as_bytes().contains(&b'%')
        && let Ok(plain) = HeaderValue::from_bytes(&plain(text.as_bytes()))
    {
        *text = plain;
    }
}

/// Decodes what need not be encoded.
fn plain(text: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(text.len());
    let mut rest = text;
    while let [first, after @ ..] = rest {
        let encoded = rest.get(1..3).filter(|_| *first == b'%');
        let code = encoded.and_then(|code| u8::from_str_radix(std::str::from_utf8(code).ok()?, 16).ok());
        rest = match code {
            Some(byte @ b' '..=b'~') if byte != b'%' => {
                plain.push(byte);
                &rest[3..]
            }
            _ => {
                plain.push(*first);
                after
            }
        };
    }
    plain
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    #[test]
    fn only_what_is_not_printable_stays_encoded() {
        for (text, sent) in [
            ("etcdserver: mvcc: \"a\" {b} <c> `d` #e?", "etcdserver: mvcc: \"a\" {b} <c> `d` #e?"),
            ("100 %", "100 %25"),
            ("%20", "%2520"),
            ("line\nline", "line%0Aline"),
            ("é", "%C3%A9"),
        ] {
            let mut response = Status::unknown(text).into_http::<()>();
            for _ in 0..2 {
                write_plain(response.headers_mut());
                assert_eq!(response.headers()[MESSAGE], sent);
            }
            let read = Status::from_header_map(response.headers());
            assert_eq!(read.as_ref().map(Status::message), Some(text), "clients read the same");
        }
    }
}
