//! Sets failpoints over HTTP, in builds that have them.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::thread;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;

/// The longest request body, which is more than any action of a failpoint needs.
const MAX_BODY: usize = 64 << 10;

/// Starts an HTTP server for failpoints, which runs until the process exits, and returns its bound address.
/// The server has its own thread, since a failpoint may block all other threads.
///
/// # Errors
/// The address is invalid or taken.
pub fn serve_failpoints(address: &str) -> io::Result<SocketAddr> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let listener = runtime.block_on(TcpListener::bind(address))?;
    let address = listener.local_addr()?;
    thread::Builder::new().name("failpoints".to_owned()).spawn(move || {
        runtime.block_on(async {
            // The loop ends if `accept` fails, as when there are no file descriptors left.
            while let Ok((stream, _)) = listener.accept().await {
                let connection =
                    http1::Builder::new().serve_connection(TokioIo::new(stream), service_fn(respond));
                tokio::spawn(async { _ = connection.await });
            }
        });
    })?;
    Ok(address)
}

async fn respond(request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let body = Limited::new(body, MAX_BODY).collect().await.map(|body| body.to_bytes()).unwrap_or_default();
    let text = String::from_utf8_lossy(&body);
    let (status, text) = failpoints::handle_request(head.method.as_str(), head.uri.path(), &text);
    let mut response = Response::new(Full::new(text.into()));
    *response.status_mut() = StatusCode::from_u16(status).unwrap_or_default();
    Ok(response)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::io::{Read as _, Write as _};
    use std::net::TcpStream;

    use super::*;

    #[test]
    fn points_are_set_over_http() {
        let address = serve_failpoints("127.0.0.1:0").unwrap();
        let ask = |head: &str, body: &str| {
            let mut stream = TcpStream::connect(address).unwrap();
            let length = body.len();
            write!(stream, "{head} HTTP/1.1\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}")
                .unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).unwrap();
            response
        };
        assert!(ask("PUT /afterCommit", "sleep(10)").starts_with("HTTP/1.1 204 "));
        assert!(ask("GET /afterCommit", "").ends_with("\r\n\r\nsleep(10)\n"));
        assert!(ask("PUT /afterCommit", "sleep(soon)").starts_with("HTTP/1.1 400 "));
        assert!(ask("GET /", "").contains("\nafterStartDBTxn=\n"));
    }
}
