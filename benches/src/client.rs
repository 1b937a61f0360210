//! A minimal gRPC connection for the generated clients.
//!
//! The driver shares its cores with the server, so calls go directly to hyper's HTTP/2 connection, without
//! load balancing, reconnects or a buffer task. A connection belongs to one thread.

use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use anyhow::{Result, anyhow};
use api::etcdserverpb::auth_client::AuthClient;
use api::etcdserverpb::cluster_client::ClusterClient;
use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::maintenance_client::MaintenanceClient;
use api::etcdserverpb::watch_client::WatchClient;
use bytes::{Buf, Bytes};
use http::Uri;
use http::uri::PathAndQuery;
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::Status;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// Large enough that flow control never delays a page of 500 keys.
const STREAM_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 8 << 20;

/// The limit for an answer of [`ask_any`].
const ANSWER_LIMIT: Duration = Duration::from_secs(10);

/// An HTTP/2 connection. It can be cloned on its thread.
#[derive(Clone)]
pub(crate) struct Connection {
    send: SendRequest<Body>,
    origin: Uri,
    token: Option<http::HeaderValue>,
}

impl Connection {
    /// Connects and spawns the task that moves the connection's frames; needs a `LocalSet`.
    ///
    /// # Errors
    /// When nobody listens at `address` or the HTTP/2 handshake fails.
    pub(crate) async fn open(address: SocketAddr) -> Result<Connection> {
        Connection::with_window(address, STREAM_WINDOW).await
    }

    /// The same with a window of so many bytes for each stream.
    pub(crate) async fn with_window(address: SocketAddr, window: u32) -> Result<Connection> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        Connection::over(socket, format!("http://{address}"), window).await
    }

    /// As [`Connection::open`], with TLS.
    pub(crate) async fn open_secure(address: SocketAddr, tls: &Arc<ClientConfig>) -> Result<Connection> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let socket = TlsConnector::from(Arc::clone(tls)).connect(address.ip().into(), socket).await?;
        Connection::over(socket, format!("https://{address}"), STREAM_WINDOW).await
    }

    async fn over(
        socket: impl AsyncRead + AsyncWrite + Unpin + 'static,
        origin: String,
        window: u32,
    ) -> Result<Connection> {
        let (send, frames) = http2::Builder::new(OnThisThread)
            .initial_stream_window_size(window)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .handshake(TokioIo::new(socket))
            .await?;
        tokio::task::spawn_local(frames);
        Ok(Connection { send, origin: origin.parse()?, token: None })
    }

    /// Sends this token with every call.
    pub(crate) fn with_token(self, token: Option<http::HeaderValue>) -> Connection {
        Connection { token, ..self }
    }

    /// A KV client on this connection.
    pub(crate) fn kv(&self) -> KvClient<Connection> {
        KvClient::with_origin(self.clone(), self.origin.clone())
    }

    /// A lease client on this connection.
    pub(crate) fn lease(&self) -> LeaseClient<Connection> {
        LeaseClient::with_origin(self.clone(), self.origin.clone())
    }

    /// A maintenance client on this connection.
    pub(crate) fn maintenance(&self) -> MaintenanceClient<Connection> {
        MaintenanceClient::with_origin(self.clone(), self.origin.clone())
    }

    /// A watch client on this connection.
    pub(crate) fn watch(&self) -> WatchClient<Connection> {
        WatchClient::with_origin(self.clone(), self.origin.clone()).max_decoding_message_size(usize::MAX)
    }

    /// A cluster client on this connection.
    pub(crate) fn cluster(&self) -> ClusterClient<Connection> {
        ClusterClient::with_origin(self.clone(), self.origin.clone())
    }

    /// An auth client on this connection.
    pub(crate) fn auth(&self) -> AuthClient<Connection> {
        AuthClient::with_origin(self.clone(), self.origin.clone())
    }

    /// A client whose answers stay encoded; see [`Raw`].
    pub(crate) fn raw(&self) -> Grpc<Connection> {
        Grpc::with_origin(self.clone(), self.origin.clone()).max_decoding_message_size(usize::MAX)
    }
}

/// One unary call whose answer is handed over undecoded.
///
/// # Errors
/// The server's status, or `Unavailable` when the connection has gone.
pub(crate) async fn call_raw<M: prost::Message + 'static>(
    client: &mut Grpc<Connection>,
    path: &'static str,
    request: M,
) -> Result<Bytes, Status> {
    client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let path = PathAndQuery::from_static(path);
    let codec = Raw(std::marker::PhantomData);
    Ok(client.unary(tonic::Request::new(request), path, codec).await?.into_inner())
}

impl tower::Service<http::Request<Body>> for Connection {
    type Response = http::Response<Incoming>;
    type Error = hyper::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.send.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        if let Some(token) = &self.token {
            request.headers_mut().insert("token", token.clone());
        }
        Box::pin(self.send.send_request(request))
    }
}

/// Runs the tasks of a connection on its thread.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OnThisThread;

impl<F> hyper::rt::Executor<F> for OnThisThread
where
    F: Future + 'static,
    F::Output: 'static,
{
    fn execute(&self, task: F) {
        tokio::task::spawn_local(task);
    }
}

/// A codec that does not decode answers: the driver only counts the keys or events in them.
pub(crate) struct Raw<M>(pub(crate) std::marker::PhantomData<fn(M)>);

impl<M: prost::Message + 'static> Codec for Raw<M> {
    type Encode = M;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = RawDecoder;

    fn encoder(&mut self) -> Self::Encoder {
        Raw(std::marker::PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        RawDecoder
    }
}

impl<M: prost::Message> Encoder for Raw<M> {
    type Item = M;
    type Error = Status;

    fn encode(&mut self, item: M, dst: &mut EncodeBuf<'_>) -> Result<(), Status> {
        item.encode(dst).map_err(|error| Status::internal(error.to_string()))
    }
}

/// The receiving half of [`Raw`].
pub(crate) struct RawDecoder;

impl Decoder for RawDecoder {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, src: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(src.copy_to_bytes(src.remaining())))
    }
}

/// Makes a call to the first member that answers it within ten seconds.
///
/// # Errors
/// That of the last member.
pub(crate) fn ask_any<T>(
    addresses: &[SocketAddr],
    call: impl AsyncFn(&Connection) -> Result<T, Status>,
) -> Result<T> {
    let mut failed = anyhow!("there is no member to ask");
    for address in addresses {
        let answer = run_calls(async {
            let asking = async { Ok(call(&Connection::open(*address).await?).await?) };
            tokio::time::timeout(ANSWER_LIMIT, asking).await?
        });
        match answer {
            Ok(answer) => return Ok(answer),
            Err(error) => failed = error,
        }
    }
    Err(failed)
}

/// Runs single calls outside of a measured window, on a runtime of their own.
///
/// # Errors
/// The error of `calls`, or the runtime cannot start.
pub(crate) fn run_calls<T>(calls: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    tokio::task::LocalSet::new().block_on(&runtime, calls)
}
