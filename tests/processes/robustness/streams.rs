//! Thousands of watches, renewals and grants in valid calls, from clients that read the answers and from
//! clients that do not.

use std::collections::BTreeMap;
use std::io::{BufReader, Read, Write as _};
use std::net::TcpStream;
use std::sync::mpsc;

use anyhow::{Context as _, Result, ensure};
use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use prost::Message as _;
use tests::{Server, TIMEOUT};
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::frames::{
    ACK, DATA, END_HEADERS, Frame, GOAWAY, HEADERS, INITIAL_WINDOW, PREFACE, RST_STREAM, SETTINGS,
    WINDOW_UPDATE, block, call, frame, message, read,
};
use crate::no_panics;
use crate::other_client::{OtherClient, ROUNDS};

const MIB: u64 = 1 << 20;
const MANY: usize = 100_000;
/// Two rounds of a client that keeps 20,000 leases alive. h2 took 17,000 small frames that wait.
const RENEWALS: usize = 40_000;
const GRANTS: usize = 2_000;

async fn channel(server: &Server) -> Result<Channel> {
    Ok(Channel::from_shared(server.endpoint())?.connect().await?)
}

fn create(_: usize) -> WatchRequest {
    let create = WatchCreateRequest { key: "watched".into(), ..WatchCreateRequest::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

/// A stream of so many requests that stays open.
fn flood<T: Send + 'static>(
    requests: usize,
    request: impl Fn(usize) -> T + Send + 'static,
) -> impl tokio_stream::Stream<Item = T> + Send + 'static {
    tokio_stream::iter(0..requests).map(request).chain(tokio_stream::pending())
}

async fn next<T>(answers: &mut Streaming<T>) -> Result<T> {
    let answer = tokio::time::timeout(TIMEOUT, answers.message()).await.context("no answer")?;
    answer?.context("the stream goes on")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_thousand_watches_on_one_stream() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync"])?;
    let other = OtherClient::start(&server).await?;
    let mut watches = WatchClient::new(channel(&server).await?);
    let mut answers = watches.watch(flood(MANY, create)).await?.into_inner();
    for number in 0..MANY {
        let answer = next(&mut answers).await?;
        ensure!(answer.created && !answer.canceled, "{number}: {answer:?}");
    }
    // One put is an event for all of them.
    server.client().await?.put("watched", "v", None).await?;
    let mut told = 0;
    while told < MANY {
        told += next(&mut answers).await?.events.len();
    }
    other.end().await?;
    drop(answers);

    // The same from a client that reads no answers. The server reads its requests only as long as it has
    // space for the answers.
    let mut other = OtherClient::start(&server).await?;
    let answers = watches.watch(flood(MANY, create)).await?;
    other.served(ROUNDS).await?;
    other.end_bounded("watches without a reader", 256 * MIB).await?;
    drop(answers);
    no_panics(&server);
    Ok(())
}

/// Sends so many messages on each of some streams, in turn. Each is in a frame of its own, and they are sent
/// as fast as the server's windows allow, as Go's clients do. Returns the answers of each stream.
fn at_once(
    port: u16,
    path: &str,
    streams: usize,
    many: usize,
    request: impl Fn(usize) -> Vec<u8>,
) -> Result<Vec<Vec<Vec<u8>>>> {
    let mut to = TcpStream::connect(("127.0.0.1", port))?;
    to.set_read_timeout(Some(TIMEOUT))?;
    // A window for all answers.
    let window = (1_u32 << 30).to_be_bytes();
    let settings = [&INITIAL_WINDOW.to_be_bytes()[..], &window].concat();
    to.write_all(
        &[PREFACE, &frame(SETTINGS, 0, 0, &settings), &frame(WINDOW_UPDATE, 0, 0, &window)].concat(),
    )?;
    let ids: Vec<u32> = (0..streams).map(|number| 2 * number as u32 + 1).collect();
    let (updates, windows) = mpsc::channel();
    let from = BufReader::new(to.try_clone()?);
    let reading = {
        let ids = ids.clone();
        std::thread::spawn(move || read_answers(from, &ids, many, &updates))
    };
    // The windows of the connection, under 0, and of the streams.
    let mut left = BTreeMap::from([(0, 65_535_i64)]);
    let update = |left: &mut BTreeMap<u32, i64>| -> Result<()> {
        let (stream, more) = windows.recv_timeout(TIMEOUT).context("the server takes no more")?;
        *left.entry(stream).or_default() += i64::from(more);
        Ok(())
    };
    // The first is of the server's settings, for all streams.
    while left.len() < 1 + streams {
        update(&mut left)?;
    }
    let mut bytes = frame(SETTINGS, ACK, 0, &[]);
    for id in &ids {
        bytes.extend(frame(HEADERS, END_HEADERS, *id, &block(&call(path))));
    }
    for number in 0..many {
        let message = message(&request(number));
        let length = message.len() as i64;
        for id in &ids {
            while left[&0] < length || left[id] < length {
                // An error shows in what is read.
                if to.write_all(&std::mem::take(&mut bytes)).and_then(|()| to.flush()).is_err() {
                    return reading.join().expect("no panic");
                }
                if update(&mut left).is_err() {
                    return reading.join().expect("no panic");
                }
            }
            for window in [&0, id] {
                left.entry(*window).and_modify(|left| *left -= length);
            }
            bytes.extend(frame(DATA, 0, *id, &message));
        }
    }
    let _ = to.write_all(&bytes);
    reading.join().expect("no panic")
}

/// Reads so many answers of each stream, and passes on by how much the server's windows grow.
fn read_answers(
    mut from: impl Read,
    streams: &[u32],
    many: usize,
    updates: &mpsc::Sender<(u32, u32)>,
) -> Result<Vec<Vec<Vec<u8>>>> {
    let mut received = vec![(Vec::new(), Vec::new()); streams.len()];
    while received.iter().any(|(_, answers)| answers.len() < many) {
        let Frame { kind, flags, stream, payload } = read(&mut from)?;
        ensure!(![RST_STREAM, GOAWAY].contains(&kind), "cut off: {}", payload.escape_ascii());
        if kind == SETTINGS && flags & ACK == 0 {
            let mut window = 65_535;
            for setting in payload.chunks_exact(6) {
                if setting[..2] == INITIAL_WINDOW.to_be_bytes() {
                    window = u32::from_be_bytes([setting[2], setting[3], setting[4], setting[5]]);
                }
            }
            streams.iter().for_each(|stream| _ = updates.send((*stream, window)));
        } else if kind == WINDOW_UPDATE {
            let _ =
                updates.send((stream, u32::from_be_bytes([payload[0], payload[1], payload[2], payload[3]])));
        } else if kind == DATA {
            let at = streams.iter().position(|id| *id == stream).context("an unknown stream")?;
            let (rest, answers) = &mut received[at];
            rest.extend(payload);
            let mut taken = 0;
            while let Some((head, more)) = rest[taken..].split_first_chunk::<5>() {
                let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
                let Some(answer) = more.get(..length) else { break };
                answers.push(answer.to_vec());
                taken += 5 + length;
            }
            rest.drain(..taken);
        }
    }
    Ok(received.into_iter().map(|(_, answers)| answers).collect())
}

/// As if a proxy had the watches of a hundred machines, and all came back at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hundreds_of_thousands_of_small_messages_on_one_connection() -> Result<()> {
    const STREAMS: usize = 3;
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync"])?;
    let other = OtherClient::start(&server).await?;
    let port = server.client_port();
    let create = |number| create(number).encode_to_vec();
    let watches = move || at_once(port, "/etcdserverpb.Watch/Watch", STREAMS, MANY, create);
    for stream in tokio::task::spawn_blocking(watches).await?? {
        for (number, answer) in stream.iter().enumerate() {
            let answer = WatchResponse::decode(answer.as_slice())?;
            ensure!(answer.created && !answer.canceled, "{number}: {answer:?}");
        }
    }
    other.end().await?;
    no_panics(&server);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_renewals_and_grants_at_once() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync"])?;
    let mut leases = LeaseClient::new(channel(&server).await?);
    let id = leases.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 }).await?.into_inner().id;
    // Each renewal is in a frame of its own, and all are sent before the first answer, as etcd's client does
    // for all its leases. Every second one is for an unknown lease.
    let of = move |number: usize| if number.is_multiple_of(2) { (id, 600) } else { (i64::MAX, 0) };
    let other = OtherClient::start(&server).await?;
    let port = server.client_port();
    let renewal = move |number| LeaseKeepAliveRequest { id: of(number).0 }.encode_to_vec();
    let renewals = move || at_once(port, "/etcdserverpb.Lease/LeaseKeepAlive", 1, RENEWALS, renewal);
    let answers = tokio::task::spawn_blocking(renewals).await??.remove(0);
    for (number, answer) in answers.iter().enumerate() {
        let answer = LeaseKeepAliveResponse::decode(answer.as_slice())?;
        assert_eq!((answer.id, answer.ttl), of(number), "{number}");
    }
    other.end_bounded("renewals", 64 * MIB).await?;

    let renewal = move |number| LeaseKeepAliveRequest { id: of(number).0 };
    let mut other = OtherClient::start(&server).await?;
    let unread = leases.lease_keep_alive(flood(MANY, renewal)).await?;
    other.served(ROUNDS).await?;
    other.end_bounded("renewals without a reader", 64 * MIB).await?;
    drop(unread);

    // Simultaneous grants on one connection. Each succeeds, or fails with "too many requests".
    let other = OtherClient::start(&server).await?;
    let mut grants = JoinSet::new();
    for _ in 0..GRANTS {
        let mut leases = leases.clone();
        grants.spawn(async move { leases.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 }).await });
    }
    let mut granted = 0;
    while let Some(grant) = tokio::time::timeout(TIMEOUT, grants.join_next()).await.context("no answer")? {
        match grant? {
            Ok(_) => granted += 1,
            Err(refusal) => ensure!(refusal.message() == "etcdserver: too many requests", "{refusal}"),
        }
    }
    ensure!(granted > 0, "none is granted");
    let there = leases.lease_leases(api::etcdserverpb::LeaseLeasesRequest {}).await?.into_inner();
    assert_eq!(there.leases.len(), granted + 1);
    other.end().await?;
    no_panics(&server);
    Ok(())
}
