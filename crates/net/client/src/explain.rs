//! Diagnoses an endpoint in one line that names the fix. etcdctl otherwise prints Go's messages, which scripts may parse.

use std::io::{self, ErrorKind};
use std::time::Duration;

use tls::Stream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::endpoint::Endpoint;
use crate::{Settings, web};

/// What a client sends first in HTTP/2: the preface and empty settings.
const HTTP2_GREETING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Why an endpoint cannot be used; None if a server responds there.
pub async fn explain(settings: &Settings, endpoint: &str) -> Option<String> {
    let place = Endpoint::parse(endpoint);
    let tls = place.is_secure(settings).then_some(&settings.tls);
    match timeout(settings.dial_timeout, place.dial(tls)).await {
        Ok(Ok(stream)) if tls.is_none() => {
            // The connection is closed before there is another.
            drop(stream);
            unlike_a_clients_port(&place, settings, endpoint).await
        }
        Ok(Ok(stream)) => rejected_certificate(&place, settings, stream).await,
        Ok(Err(error)) => Some(words(&place.to_string(), tls.is_some(), &error)),
        Err(_) => Some(format!(
            "{place} does not respond within {:?}: check the address, and that no firewall blocks the port",
            settings.dial_timeout
        )),
    }
}

/// Whether an endpoint accepts a connection in this time.
pub async fn is_listening(endpoint: &str, limit: Duration) -> bool {
    matches!(timeout(limit, Endpoint::parse(endpoint).dial(None)).await, Ok(Ok(_)))
}

/// The mistake in the TLS settings that breaks each connection to an endpoint, if there is one. A retry cannot help then.
pub(crate) async fn tls_mismatch(place: &Endpoint, settings: &Settings) -> Option<String> {
    if !place.is_secure(settings) {
        return place.needs_tls(settings).await.then(|| format!("{place} requires TLS: use https://{place}"));
    }
    let stream = timeout(settings.dial_timeout, place.dial(Some(&settings.tls))).await.ok()?.ok()?;
    rejected_certificate(place, settings, stream).await
}

/// In TLS 1.3 the client finishes its handshake before the server has checked the client's certificate, so a rejection
/// appears only at the first read.
async fn rejected_certificate(place: &Endpoint, settings: &Settings, mut stream: Stream) -> Option<String> {
    let first_read = async {
        // If the server has closed the connection, its alert can still be read.
        let _ = stream.write_all(HTTP2_GREETING).await;
        let _ = stream.flush().await;
        stream.read(&mut [0]).await
    };
    let error = timeout(settings.dial_timeout, first_read).await.ok()?.err()?;
    error.to_string().contains("fatal alert").then(|| words(&place.to_string(), true, &error))
}

/// Why a port that takes connections is still the wrong one.
async fn unlike_a_clients_port(place: &Endpoint, settings: &Settings, endpoint: &str) -> Option<String> {
    match web::get(settings, &settings.tls, endpoint, "/members", settings.dial_timeout).await {
        Ok(_) => Some(format!("{place} is a peer port: use the member's client port, usually 2379")),
        // Only members answer that.
        Err(error) if error.to_string().starts_with("HTTP/") => None,
        Err(_) if place.needs_tls(settings).await => {
            Some(format!("{place} requires TLS: use https://{place}"))
        }
        Err(_) => None,
    }
}

fn words(place: &str, is_secure: bool, error: &io::Error) -> String {
    let text = error.to_string();
    let says = |words: &str| text.contains(words);
    match error.kind() {
        ErrorKind::ConnectionRefused => format!("{place} refuses connections: is cairn running?"),
        ErrorKind::NotFound => format!("there is no socket {place}: is cairn running?"),
        _ if says("no such host") || says("lookup") => format!("{place}: the host name does not resolve"),
        _ if says("missing port") => format!("{place} has no port: add the client port, usually 2379"),
        _ if is_secure
            && (says("InvalidContentType") || says("first record does not look like a TLS handshake")) =>
        {
            format!("{place} does not use TLS: use http://{place}")
        }
        _ if says("unknown authority") => {
            format!("{place} has a certificate from an untrusted CA: pass the CA's certificate with --cacert")
        }
        _ if says("x509: ") => {
            format!("{place} has a certificate that failed verification: {}", text.replace("x509: ", ""))
        }
        _ if is_secure && (says("certificate required") || says("CertificateRequired")) => {
            format!("{place} requires a client certificate: pass it with --cert and --key")
        }
        _ if says("fatal alert: BadCertificate") => format!(
            "{place} rejects the client certificate ({text}): check --cert and --key, and whether the \
             server can read its certificate revocation list"
        ),
        _ if says("fatal alert") && (says("Certificate") || says("UnknownCA")) => {
            format!("{place} rejects the client certificate ({text}): check --cert and --key")
        }
        _ => format!("{place} cannot be reached: {}", go_compat::system_words(error)),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_refusal_names_what_to_do() -> io::Result<()> {
        let settings = Settings::default();
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let answer = async |listener: &TcpListener, status: &str| {
            // The connection by which it is seen that somebody listens comes first.
            let mut stream = loop {
                let (mut stream, _) = listener.accept().await?;
                if stream.read(&mut [0; 1024]).await? > 0 {
                    break stream;
                }
            };
            stream.write_all(format!("HTTP/1.1 {status}\r\n\r\n").as_bytes()).await
        };
        for (status, expected) in [
            ("404 Not Found", None),
            ("200 OK", Some(format!("{address} is a peer port: use the member's client port, usually 2379"))),
        ] {
            let (why, answered) = tokio::join!(explain(&settings, &address), answer(&listener, status));
            answered?;
            assert_eq!(why, expected);
        }
        drop(listener);
        for endpoint in [address.clone(), format!("http://{address}")] {
            let expected = format!("{address} refuses connections: is cairn running?");
            assert_eq!(explain(&settings, &endpoint).await, Some(expected));
        }
        let missing = explain(&settings, "unix:///nonexistent/cairn.sock").await;
        assert_eq!(missing.as_deref(), Some("there is no socket /nonexistent/cairn.sock: is cairn running?"));
        let no_port = explain(&settings, "127.0.0.1").await;
        assert_eq!(no_port.as_deref(), Some("127.0.0.1 has no port: add the client port, usually 2379"));
        Ok(())
    }
}
