//! Diagnoses why an endpoint cannot be used, in one line that names the fix. This complements the client's
//! ordinary errors, which copy Go's messages because scripts may parse them.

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
    let target = Endpoint::parse(endpoint);
    let tls = target.is_secure(settings).then_some(&settings.tls);
    match timeout(settings.dial_timeout, target.dial(tls)).await {
        Ok(Ok(stream)) if tls.is_none() => {
            // Close this connection before the next check opens another.
            drop(stream);
            diagnose_plain_port(&target, settings, endpoint).await
        }
        Ok(Ok(stream)) => rejected_certificate(&target, settings, stream).await,
        Ok(Err(error)) => Some(diagnosis(&target.to_string(), tls.is_some(), &error)),
        Err(_) => Some(format!(
            "{target} does not respond within {:?}: check the address, and that no firewall blocks the port",
            settings.dial_timeout
        )),
    }
}

/// Whether an endpoint accepts a connection within `limit`.
pub async fn is_listening(endpoint: &str, limit: Duration) -> bool {
    matches!(timeout(limit, Endpoint::parse(endpoint).dial(None)).await, Ok(Ok(_)))
}

/// The mistake in the TLS settings that breaks each connection to an endpoint, if there is one. A retry
/// cannot help then.
pub(crate) async fn tls_mismatch(target: &Endpoint, settings: &Settings) -> Option<String> {
    if !target.is_secure(settings) {
        return target
            .needs_tls(settings)
            .await
            .then(|| format!("{target} requires TLS: use https://{target}"));
    }
    let stream = timeout(settings.dial_timeout, target.dial(Some(&settings.tls))).await.ok()?.ok()?;
    rejected_certificate(target, settings, stream).await
}

/// The diagnosis if the server rejects the client's certificate. In TLS 1.3 the client finishes its handshake
/// before the server has checked that certificate, so a rejection appears only at the first read.
async fn rejected_certificate(target: &Endpoint, settings: &Settings, mut stream: Stream) -> Option<String> {
    let first_read = async {
        // Write errors are ignored: even if the server has closed the connection, its TLS alert can still be
        // read.
        let _ = stream.write_all(HTTP2_GREETING).await;
        let _ = stream.flush().await;
        stream.read(&mut [0]).await
    };
    let error = timeout(settings.dial_timeout, first_read).await.ok()?.err()?;
    error.to_string().contains("fatal alert").then(|| diagnosis(&target.to_string(), true, &error))
}

/// The diagnosis for a port that accepts plain connections, but is a peer port or requires TLS.
async fn diagnose_plain_port(target: &Endpoint, settings: &Settings, endpoint: &str) -> Option<String> {
    match web::get(settings, &settings.tls, endpoint, "/members", settings.dial_timeout).await {
        Ok(_) => Some(format!("{target} is a peer port: use the member's client port, usually 2379")),
        // Only a peer port serves `/members`, so an HTTP error means that this is a client port.
        Err(error) if error.to_string().starts_with("HTTP/") => None,
        Err(_) if target.needs_tls(settings).await => {
            Some(format!("{target} requires TLS: use https://{target}"))
        }
        Err(_) => None,
    }
}

/// The diagnosis for an error while connecting to `target`.
fn diagnosis(target: &str, is_secure: bool, error: &io::Error) -> String {
    let text = error.to_string();
    let contains = |words: &str| text.contains(words);
    match error.kind() {
        ErrorKind::ConnectionRefused => format!("{target} refuses connections: is cairn running?"),
        ErrorKind::NotFound => format!("there is no socket {target}: is cairn running?"),
        _ if contains("no such host") || contains("lookup") => {
            format!("{target}: the host name does not resolve")
        }
        _ if contains("missing port") => format!("{target} has no port: add the client port, usually 2379"),
        _ if is_secure
            && (contains("InvalidContentType")
                || contains("first record does not look like a TLS handshake")) =>
        {
            format!("{target} does not use TLS: use http://{target}")
        }
        _ if contains("unknown authority") => {
            format!(
                "{target} has a certificate from an untrusted CA: pass the CA's certificate with --cacert"
            )
        }
        _ if contains("x509: ") => {
            format!("{target} has a certificate that failed verification: {}", text.replace("x509: ", ""))
        }
        _ if is_secure && (contains("certificate required") || contains("CertificateRequired")) => {
            format!("{target} requires a client certificate: pass it with --cert and --key")
        }
        _ if contains("fatal alert: BadCertificate") => format!(
            "{target} rejects the client certificate ({text}): check --cert and --key, and whether the \
             server can read its certificate revocation list"
        ),
        _ if contains("fatal alert") && (contains("Certificate") || contains("UnknownCA")) => {
            format!("{target} rejects the client certificate ({text}): check --cert and --key")
        }
        _ => format!("{target} cannot be reached: {}", go_compat::system_words(error)),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn each_connection_error_is_diagnosed_with_its_fix() -> io::Result<()> {
        let settings = Settings::default();
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let response = async |listener: &TcpListener, status: &str| {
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
            let (why, answered) = tokio::join!(explain(&settings, &address), response(&listener, status));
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
