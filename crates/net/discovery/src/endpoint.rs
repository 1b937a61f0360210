//! The endpoints of a discovery service, and the settings for connections to them.

use http::uri::Authority;
use tls::Client as Tls;

use crate::Settings;

/// The protocols that TLS negotiates with ALPN.
const PROTOCOLS: [&str; 1] = ["h2"];

/// Checks an endpoint, and removes the parts that have no effect, such as a path.
///
/// # Errors
/// The text is neither a URL nor `host:port`. etcd's client would try such an endpoint for ever.
pub(crate) fn parse(text: &str) -> Result<String, String> {
    let text = text.trim();
    if text.starts_with("unix:") || text.starts_with("unixs:") {
        return Ok(text.to_owned());
    }
    // `secrets::place` removes any credentials from the URL.
    let wrong = |message: &str| format!("endpoint {:?}: {message}", api::secrets::place(text));
    let (scheme, rest) = match text.split_once("://") {
        Some(("http", rest)) => ("http://", rest),
        Some(("https", rest)) => ("https://", rest),
        Some(_) => return Err(wrong("only http, https, unix and unixs are supported")),
        None => ("", text),
    };
    let authority = rest.split('/').next().unwrap_or_default();
    let authority: Authority = authority.parse().map_err(|_| wrong("missing host and port"))?;
    let port = authority.port_u16().ok_or_else(|| wrong("missing port in address"))?;
    Ok(format!("{scheme}{}:{port}", authority.host()))
}

/// The settings for connections.
///
/// # Errors
/// A file cannot be read.
pub(crate) fn connection_settings(settings: &Settings) -> Result<client::Settings, String> {
    // `self_signed` turns off the verification of the server's certificate.
    let files = tls::Settings {
        cert_file: settings.cert.clone(),
        key_file: settings.key.clone(),
        trusted_ca_file: settings.cacert.clone(),
        self_signed: settings.insecure_skip_tls_verify,
        ..tls::Settings::default()
    };
    // `is_empty` considers only the certificate and its key.
    let has_tls_settings = !files.is_empty() || files.trusted_ca_file.is_some() || files.self_signed;
    // Whether an endpoint without a scheme uses TLS.
    let secure = has_tls_settings || settings.server_name.is_some() || !settings.insecure_transport;
    let tls = Tls::new(files).map_err(|error| error.to_string())?.speaking(&PROTOCOLS);
    let tls = match &settings.server_name {
        Some(name) => tls.expecting(name.clone()),
        None => tls,
    };
    Ok(client::Settings {
        dial_timeout: settings.dial_limit(),
        max_request_bytes: settings.max_request_bytes,
        max_recv_bytes: settings.max_recv_bytes,
        user: settings.user.clone(),
        password: settings.password.clone(),
        token: settings.auth_token.clone(),
        keepalive_time: settings.keepalive_time,
        keepalive_timeout: settings.keepalive_limit(),
        tls,
        secure,
        ..client::Settings::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_has_a_host_and_a_port() {
        for (text, endpoint) in [
            ("http://a.example:2379", "http://a.example:2379"),
            (" https://[::1]:7/x", "https://[::1]:7"),
            ("10.0.0.1:2379", "10.0.0.1:2379"),
            ("http://ann:secret@a:1", "http://a:1"),
            ("unix:///run/x", "unix:///run/x"),
            ("unixs://x:0", "unixs://x:0"),
        ] {
            assert_eq!(parse(text).as_deref(), Ok(endpoint));
        }
        for (text, message) in [
            ("http://a", "missing port in address"),
            ("a", "missing port in address"),
            ("ftp://a:1", "only http, https, unix and unixs are supported"),
            ("", "missing host and port"),
        ] {
            let error = parse(text).expect_err("it is malformed");
            assert_eq!(error, format!("endpoint {:?}: {message}", api::secrets::place(text)));
        }
    }
}
