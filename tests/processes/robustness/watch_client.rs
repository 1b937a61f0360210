//! A watch client that shows how responses are framed, over gRPC, JSON and WebSockets. It reads only when it
//! is asked to.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;

use anyhow::{Context as _, Result, bail, ensure};
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use prost::Message as _;
use serde_json::{Value, json};

use crate::frames::{self, ACK, DATA, END_HEADERS, HEADERS, PING, PREFACE, SETTINGS, WINDOW_UPDATE, frame};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Interface {
    Grpc,
    Json,
    WebSocket,
}

#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) watcher: i64,
    pub(crate) is_created: bool,
    /// The revision of the header, and those of the events.
    pub(crate) header: i64,
    pub(crate) revisions: Vec<i64>,
}

pub(crate) struct WatchClient {
    interface: Interface,
    socket: BufReader<TcpStream>,
    /// The start of a response whose rest is in later frames.
    unfinished: Vec<u8>,
}

impl WatchClient {
    /// Opens a stream with one watcher for each prefix, with IDs from 1, and reads their confirmations.
    pub(crate) fn open(interface: Interface, port: u16, prefixes: &[[u8; 3]]) -> Result<Self> {
        let socket = TcpStream::connect(("127.0.0.1", port))?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(tests::TIMEOUT))?;
        let mut client = Self { interface, socket: BufReader::new(socket), unfinished: Vec::new() };
        let requests = (1..).zip(prefixes).flat_map(|(id, prefix)| request(interface, id, *prefix));
        let requests = Vec::from_iter(requests);
        match interface {
            Interface::Grpc => {
                let call = frames::block(&frames::call("/etcdserverpb.Watch/Watch"));
                let greeting = [frame(SETTINGS, 0, 0, &[]), frame(HEADERS, END_HEADERS, 1, &call)].concat();
                client.send(&[PREFACE, &greeting, &requests].concat())?;
            }
            Interface::Json => {
                let length = requests.len();
                let head = format!("POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n");
                client.send(&[head.as_bytes(), &requests].concat())?;
                while client.line()? != "\r\n" {}
            }
            Interface::WebSocket => {
                client.send(
                    b"GET /v3/watch HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                      Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n",
                )?;
                while client.line()? != "\r\n" {}
                client.send(&requests)?;
            }
        }
        let mut created = 0;
        while created < prefixes.len() {
            created += client.frame()?.iter().filter(|response| response.is_created).count();
        }
        Ok(client)
    }

    /// Asks for a further watcher. HTTP/1.1 cannot do that.
    pub(crate) fn create(&mut self, id: i64, prefix: [u8; 3]) -> Result<()> {
        self.send(&request(self.interface, id, prefix))
    }

    /// The responses that end in the next frame or chunk.
    pub(crate) fn frame(&mut self) -> Result<Vec<Response>> {
        let payload = self.payload()?;
        self.unfinished.extend(payload);
        let mut responses = Vec::new();
        if self.interface == Interface::Grpc {
            while let Some(([_, length @ ..], rest)) = self.unfinished.split_first_chunk::<5>()
                && let Some(message) = rest.get(..u32::from_be_bytes(*length) as usize)
            {
                responses.push(of_protobuf(&WatchResponse::decode(message)?)?);
                let end = 5 + message.len();
                self.unfinished.drain(..end);
            }
        } else {
            let mut values = serde_json::Deserializer::from_slice(&self.unfinished).into_iter::<Value>();
            while let Some(Ok(value)) = values.next() {
                responses.push(of_json(&value)?);
            }
            let end = values.byte_offset();
            self.unfinished.drain(..end);
        }
        Ok(responses)
    }

    fn payload(&mut self) -> Result<Vec<u8>> {
        match self.interface {
            Interface::Grpc => loop {
                let received = frames::read(&mut self.socket)?;
                match (received.kind, received.flags & ACK) {
                    (DATA, _) => {
                        let taken = (received.payload.len() as u32).to_be_bytes();
                        self.send(&[0, 1].map(|stream| frame(WINDOW_UPDATE, 0, stream, &taken)).concat())?;
                        return Ok(received.payload);
                    }
                    (SETTINGS, 0) => self.send(&frame(SETTINGS, ACK, 0, &[]))?,
                    (PING, 0) => self.send(&frame(PING, ACK, 0, &received.payload))?,
                    (frames::GOAWAY | frames::RST_STREAM, _) => bail!("the server has ended the stream"),
                    _ => {}
                }
            },
            Interface::Json => {
                let length = usize::from_str_radix(self.line()?.trim_end(), 16)?;
                let chunk = self.bytes(length)?;
                self.line()?;
                Ok(chunk)
            }
            Interface::WebSocket => {
                let digits = match self.bytes(2)?[1] {
                    126 => self.bytes(2)?,
                    127 => self.bytes(8)?,
                    length => vec![length],
                };
                self.bytes(digits.iter().fold(0, |length, digit| length << 8 | usize::from(*digit)))
            }
        }
    }

    fn send(&mut self, bytes: &[u8]) -> Result<()> {
        Ok(self.socket.get_mut().write_all(bytes)?)
    }

    fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        ensure!(self.socket.read_line(&mut line)? > 0, "the server has closed the connection");
        Ok(line)
    }

    fn bytes(&mut self, length: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.socket.read_exact(&mut bytes)?;
        Ok(bytes)
    }
}

/// The bytes that ask for a watcher of a prefix.
fn request(interface: Interface, watch_id: i64, prefix: [u8; 3]) -> Vec<u8> {
    let key = prefix.to_vec();
    let range_end = vec![prefix[0], prefix[1], prefix[2] + 1];
    let [start, end] = [&key, &range_end].map(|bytes| BASE64_STANDARD.encode(bytes));
    let text = json!({"create_request": {"key": start, "range_end": end, "watch_id": watch_id}}).to_string();
    match interface {
        Interface::Grpc => {
            let create = WatchCreateRequest {
                key: key.into(),
                range_end: range_end.into(),
                watch_id,
                ..Default::default()
            };
            let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            frame(DATA, 0, 1, &frames::message(&request.encode_to_vec()))
        }
        Interface::Json => text.into_bytes(),
        // A short text frame whose mask is zero.
        Interface::WebSocket => [&[0x81, 0x80 | text.len() as u8, 0, 0, 0, 0], text.as_bytes()].concat(),
    }
}

fn of_protobuf(response: &WatchResponse) -> Result<Response> {
    ensure!(!response.canceled, "{response:?}");
    let revisions = response.events.iter().filter_map(|event| Some(event.kv.as_ref()?.mod_revision));
    Ok(Response {
        watcher: response.watch_id,
        is_created: response.created,
        header: response.header.as_ref().context("a header")?.revision,
        revisions: revisions.collect(),
    })
}

fn of_json(value: &Value) -> Result<Response> {
    let number =
        |field: &Value| field.as_str().and_then(|text| text.parse().ok()).with_context(|| value.to_string());
    let result = &value["result"];
    let events = result["events"].as_array().into_iter().flatten();
    Ok(Response {
        watcher: number(&result["watch_id"])?,
        is_created: result["created"] == true,
        header: number(&result["header"]["revision"])?,
        revisions: events.map(|event| number(&event["kv"]["mod_revision"])).collect::<Result<_>>()?,
    })
}
