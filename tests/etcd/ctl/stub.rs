//! A server that answers every gRPC call by one function.

use anyhow::Result;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::runtime::Runtime;

/// Returns the runtime, with which the server ends, and the endpoint.
pub(crate) fn serve<F>(answer: fn(http::Request<Incoming>) -> F) -> Result<(Runtime, String)>
where
    F: Future<Output = Result<http::Response<tonic::body::Body>>> + Send + 'static,
{
    let runtime = Runtime::new()?;
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))?;
    let endpoint = listener.local_addr()?.to_string();
    runtime.spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(TokioIo::new(socket), hyper::service::service_fn(answer)));
        }
    });
    Ok((runtime, endpoint))
}
