//! The careless clients. They send encoded requests and discard the responses, so that they need little CPU
//! time.

use std::cell::Cell;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use http::HeaderValue;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_stream::StreamExt as _;
use tonic::body::Body;

use crate::client::{Connection, run_calls};

/// The pause after a request that failed. It doubles with each failure in a row.
const BACKOFF: Duration = Duration::from_secs(1);

/// The time after which [`Act::Once`] sends its request, so that watches exist by then.
const HEAD_START: Duration = Duration::from_secs(1);

/// The path of watch streams.
pub(super) const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// A member, and the token for it if it has users.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) address: SocketAddr,
    pub(super) token: Option<HeaderValue>,
}

impl Target {
    pub(super) async fn connect(&self) -> Result<Connection> {
        Ok(Connection::open(self.address).await?.with_token(self.token.clone()))
    }
}

/// What a caller does. Requests are framed gRPC messages.
#[derive(Clone)]
pub(super) enum Act {
    /// Repeats a call. Each success is one unit of work.
    Call(&'static str, Bytes),
    /// The same with a deadline of one second, and without a pause after it.
    Hurried(&'static str, Bytes),
    /// Repeats a call with a long response. Each received byte is one unit of work.
    List(&'static str, Bytes),
    /// The same for a range request in JSON.
    Json(&'static str),
    /// Sends this watch request in JSON, and does not read.
    UnreadJson(&'static str),
    /// Makes one call, and does not read the response.
    Unread(&'static str, Bytes),
    /// Sends the requests for its number on a watch stream, and reads.
    Watch(fn(usize) -> Bytes),
    /// Watches like that, and the first caller also makes this call once.
    Once(fn(usize) -> Bytes, &'static str, Bytes),
}

/// Callers that do the same.
#[derive(Clone)]
pub(super) struct Crowd {
    pub(super) callers: usize,
    pub(super) connections: usize,
    pub(super) act: Act,
}

impl Crowd {
    /// Whether it has a throughput.
    pub(super) fn is_repeatable(&self) -> bool {
        matches!(self.act, Act::Call(..) | Act::Hurried(..) | Act::List(..) | Act::Json(_))
    }
}

/// A message with gRPC's prefix.
pub(super) fn framed(message: &impl prost::Message) -> Bytes {
    let encoded = message.encode_to_vec();
    [&[0][..], &(encoded.len() as u32).to_be_bytes(), &encoded].concat().into()
}

type Work = Rc<Cell<u64>>;

/// Runs crowds for `window`, and returns the units of work per second of each. Then all connections are
/// closed. `begin` is called when the callers are ready.
pub(super) fn drive(
    target: &Target,
    crowds: &[Crowd],
    window: Duration,
    begin: &dyn Fn(),
) -> Result<Vec<f64>> {
    run_calls(async {
        let mut callers = Vec::new();
        let mut works = Vec::new();
        for crowd in crowds {
            let work = Work::default();
            let mut connections = Vec::new();
            for _ in 0..crowd.connections {
                connections.push(match crowd.act {
                    // With the default window of gRPC's libraries, so that the driver does not buffer the
                    // responses.
                    Act::Unread(..) => Connection::with_window(target.address, 64 << 10)
                        .await?
                        .with_token(target.token.clone()),
                    _ => target.connect().await?,
                });
            }
            for number in 0..crowd.callers {
                let connection = connections[number % connections.len()].clone();
                let caller = Caller { target: target.clone(), connection, work: Rc::clone(&work) };
                let stream = match crowd.act {
                    Act::Watch(requests) | Act::Once(requests, ..) => requests(number),
                    _ => Bytes::new(),
                };
                callers.push(caller.run(number, crowd.act.clone(), stream));
            }
            works.push(work);
        }
        begin();
        let began = Instant::now();
        callers.into_iter().for_each(|caller| drop(tokio::task::spawn_local(caller)));
        sleep(window).await;
        Ok(works.iter().map(|work| work.get() as f64 / began.elapsed().as_secs_f64()).collect())
    })
}

struct Caller {
    target: Target,
    connection: Connection,
    work: Work,
}

impl Caller {
    /// `stream` has the requests of its watch stream.
    async fn run(self, number: usize, act: Act, stream: Bytes) {
        let watch = async { read(self.send(WATCH, stream.clone(), None).await?, &Work::default()).await };
        let mut watch = std::pin::pin!(watch);
        let mut backoff = BACKOFF;
        loop {
            let began = Instant::now();
            let result = match &act {
                Act::Call(path, request) => self.call(path, request, None).await,
                Act::Hurried(path, request) => self.call(path, request, Some("1S")).await,
                Act::List(path, request) => {
                    async { read(self.send(path, request.clone(), None).await?, &self.work).await }.await
                }
                Act::Json(request) => self.json(request).await,
                Act::UnreadJson(request) => {
                    let _socket = self.post("watch", request).await;
                    std::future::pending().await
                }
                Act::Unread(path, request) => {
                    let _response = self.send(path, request.clone(), None).await;
                    std::future::pending().await
                }
                Act::Once(_, path, request) if number == 0 => {
                    let connection = self.connection.clone();
                    let target = self.target.clone();
                    let path = *path;
                    let request = request.clone();
                    tokio::task::spawn_local(async move {
                        sleep(HEAD_START).await;
                        Caller { target, connection, work: Work::default() }.call(path, &request, None).await
                    });
                    return drop(watch.as_mut().await);
                }
                Act::Watch(_) | Act::Once(..) => return drop(watch.as_mut().await),
            };
            match result {
                Ok(()) => backoff = BACKOFF,
                Err(_) if matches!(act, Act::Hurried(..)) => sleep_until(began + BACKOFF).await,
                Err(_) => {
                    sleep(backoff).await;
                    backoff *= 2;
                }
            }
        }
    }

    async fn call(&self, path: &str, request: &Bytes, timeout: Option<&str>) -> Result<()> {
        read(self.send(path, request.clone(), timeout).await?, &Work::default()).await?;
        self.work.set(self.work.get() + 1);
        Ok(())
    }

    async fn send(
        &self,
        path: &str,
        messages: Bytes,
        timeout: Option<&str>,
    ) -> Result<http::Response<Incoming>> {
        let body = if path == WATCH {
            let first = tokio_stream::once(Ok::<_, Infallible>(Frame::data(messages)));
            Body::new(StreamBody::new(first.chain(tokio_stream::pending())))
        } else {
            Body::new(Full::new(messages))
        };
        let request = http::Request::post(format!("http://{}{path}", self.target.address))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        let request =
            timeout.into_iter().fold(request, |request, timeout| request.header("grpc-timeout", timeout));
        Ok(tower::Service::call(&mut self.connection.clone(), request.body(body)?).await?)
    }

    async fn post(&self, path: &str, request: &str) -> Result<TcpStream> {
        let mut socket = TcpStream::connect(self.target.address).await?;
        let token = self.target.token.as_ref().map(HeaderValue::to_str).transpose()?;
        let token = token.map(|token| format!("authorization: {token}\r\n")).unwrap_or_default();
        let head = format!("POST /v3/{path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n{token}");
        socket
            .write_all(format!("{head}content-length: {}\r\n\r\n{request}", request.len()).as_bytes())
            .await?;
        Ok(socket)
    }

    async fn json(&self, request: &str) -> Result<()> {
        let mut socket = self.post("kv/range", request).await?;
        let mut buffer = vec![0; 256 << 10];
        socket.read_exact(&mut buffer[..12]).await?;
        ensure!(buffer[..12].ends_with(b"200"), "the request was refused");
        loop {
            match socket.read(&mut buffer).await? {
                0 => return Ok(()),
                bytes => self.work.set(self.work.get() + bytes as u64),
            }
        }
    }
}

/// Reads a response to its end, and adds its bytes to `bytes`.
async fn read(response: http::Response<Incoming>, bytes: &Work) -> Result<()> {
    let mut body = response.into_body();
    while let Some(frame) = body.frame().await {
        match frame?.into_trailers() {
            Ok(trailers) if trailers.get("grpc-status").is_some_and(|code| code == "0") => return Ok(()),
            Ok(_) => break,
            Err(data) => bytes.set(bytes.get() + data.data_ref().map_or(0, Bytes::len) as u64),
        }
    }
    bail!("the call has failed")
}
