//! Tests which HTTP/2 frames prove that a write was not processed, against servers that send hand-made
//! frames.
#![allow(clippy::unwrap_used)]

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use api::Method;
use api::etcdserverpb::PutRequest;
use bytes::Bytes;
use h2::Reason;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tonic::Code;
use tonic::metadata::MetadataMap;

use crate::{Client, Settings};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PRIORITY: u8 = 2;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;

/// Builds an HTTP/2 frame whose payload consists of 32-bit words.
fn frame(kind: u8, stream: u8, words: &[u32]) -> Vec<u8> {
    let head = [0, 0, 4 * words.len() as u8, kind, 0, 0, 0, 0, stream];
    head.into_iter().chain(words.iter().flat_map(|word| word.to_be_bytes())).collect()
}

/// Reads one request, and closes the connection. `requests` counts the requests of all connections. Only the
/// first of them gets a response, which is the frame `first`.
async fn serve(mut socket: TcpStream, first: Vec<u8>, requests: Arc<AtomicUsize>) -> io::Result<()> {
    socket.write_all(&frame(SETTINGS, 0, &[])).await?;
    let mut preface = [0; 24];
    let mut head = [0; 9];
    socket.read_exact(&mut preface).await?;
    if !preface.starts_with(b"PRI") {
        return Ok(());
    }
    while head[3] != HEADERS {
        socket.read_exact(&mut head).await?;
        socket.read_exact(&mut vec![0; u16::from_be_bytes([head[1], head[2]]).into()]).await?;
    }
    if requests.fetch_add(1, Ordering::Relaxed) == 0 {
        socket.write_all(&first).await?;
    }
    socket.shutdown().await?;
    socket.read_to_end(&mut Vec::new()).await.map(drop)
}

#[tokio::test]
async fn a_write_is_repeated_only_if_the_member_has_not_processed_it() {
    // Each case has the server's frame, and the expected number of attempts. A GOAWAY's first word is the
    // last stream that the server may have processed.
    let cases = [
        (frame(GOAWAY, 0, &[0, Reason::NO_ERROR.into()]), 2),
        (frame(RESET, 1, &[Reason::REFUSED_STREAM.into()]), 2),
        (frame(GOAWAY, 0, &[1, Reason::NO_ERROR.into()]), 1),
        (frame(GOAWAY, 0, &[1, Reason::INTERNAL_ERROR.into()]), 1),
        (frame(RESET, 1, &[Reason::CANCEL.into()]), 1),
    ];
    for ((first, attempts), is_forwarded) in cases.iter().flat_map(|case| [(case, false), (case, true)]) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoints = vec![listener.local_addr().unwrap().to_string()];
        let requests = Arc::new(AtomicUsize::new(0));
        let response = first.clone();
        let counter = Arc::clone(&requests);
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(serve(socket, response.clone(), Arc::clone(&counter)));
            }
        });
        let settings = Settings { endpoints, dial_timeout: Duration::from_secs(300), ..Settings::default() };
        let client = Client::connect(&settings).await.unwrap();
        let error = match is_forwarded {
            true => {
                client.forward(Method::Put, &MetadataMap::new(), Bytes::new()).await.unwrap_err().to_string()
            }
            false => client.call(PutRequest::default(), None).await.unwrap_err().to_string(),
        };
        assert_eq!(requests.load(Ordering::Relaxed), *attempts, "{first:?}: {error}");
    }
}

/// Responds to each message with the status `NotFound`, and sends its stream ID to `streams`. Makes the
/// client skip all but three stream IDs of the connection.
async fn serve_last_streams(mut socket: TcpStream, streams: mpsc::Sender<u32>) -> io::Result<()> {
    let mut preface = [0; 24];
    let mut head = [0; 9];
    socket.read_exact(&mut preface).await?;
    if !preface.starts_with(b"PRI") {
        return Ok(());
    }
    // This PRIORITY frame makes a stream with a high ID depend on itself. The client's HTTP/2 library, h2,
    // resets that stream, and continues with the IDs after it.
    let high_id = (i32::MAX - 6).to_be_bytes();
    let skip = [&[0, 0, 5, PRIORITY, 0][..], &high_id, &high_id, &[0]].concat();
    socket.write_all(&[frame(SETTINGS, 0, &[]), skip].concat()).await?;
    loop {
        socket.read_exact(&mut head).await?;
        socket.read_exact(&mut vec![0; u16::from_be_bytes([head[1], head[2]]).into()]).await?;
        if head[3] == DATA && head[2] > 0 {
            streams.send(u32::from_be_bytes(head[5..].try_into().unwrap())).unwrap();
            // The HPACK encoding of `:status: 200` and `grpc-status: 5`.
            let status = b"\x88\x00\x0bgrpc-status\x015";
            socket.write_all(&[&[0, 0, 16, HEADERS, 5], &head[5..], status].concat()).await?;
        }
    }
}

#[tokio::test]
async fn each_write_arrives_once_when_a_connection_runs_out_of_stream_ids() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoints = vec![listener.local_addr().unwrap().to_string()];
    let (sender, streams) = mpsc::channel();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(serve_last_streams(socket, sender.clone()));
        }
    });
    let settings = Settings { endpoints, dial_timeout: Duration::from_secs(300), ..Settings::default() };
    let client = Client::connect(&settings).await.unwrap();
    for _ in 0..6 {
        let status = client.forward(Method::Put, &MetadataMap::new(), Bytes::new()).await.unwrap_err();
        assert_eq!(status.code(), Code::NotFound, "{status}");
    }
    let streams = Vec::from_iter(streams.try_iter());
    assert!(streams.len() == 6 && streams[..5].contains(&(i32::MAX as u32 - 2)), "{streams:?}");
}
