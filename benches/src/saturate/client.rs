//! A gRPC client that costs far less than any server: it writes a batch of calls at once, and then reads
//! their responses.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use prost::Message;
use rustls::{ClientConfig, ClientConnection, StreamOwned};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

/// The longest frame that every server accepts.
const FRAME_SIZE: usize = 16 << 10;

/// The size of this client's windows.
const WINDOW: u32 = 1 << 30;

const READ_TIMEOUT: Duration = Duration::from_secs(30);

trait Socket: Read + Write {}
impl<T: Read + Write> Socket for T {}

/// A connection for calls of one method.
pub(crate) struct BatchClient {
    socket: Box<dyn Socket>,
    path: &'static str,
    output: Vec<u8>,
    input: Vec<u8>,
    filled: usize,
    /// The stream of the first call of the batch, and of the next call.
    first: u32,
    next: u32,
    /// The body of each response of the batch, and the number of those that have not ended.
    bodies: Vec<Vec<u8>>,
    open: usize,
    send_window: usize,
    unacknowledged: u32,
}

fn frame(output: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    output.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
    output.extend_from_slice(&[kind, flags]);
    output.extend_from_slice(&stream.to_be_bytes());
    output.extend_from_slice(payload);
}

fn literal(block: &mut Vec<u8>, kind: u8, name: &str, value: &str) {
    block.push(kind);
    for text in [name, value] {
        block.push(text.len() as u8);
        block.extend_from_slice(text.as_bytes());
    }
}

impl BatchClient {
    pub(crate) fn open(
        address: SocketAddr,
        tls: Option<&Arc<ClientConfig>>,
        path: &'static str,
    ) -> Result<BatchClient> {
        let socket = TcpStream::connect(address)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(READ_TIMEOUT))?;
        let socket: Box<dyn Socket> = match tls {
            Some(tls) => Box::new(StreamOwned::new(
                ClientConnection::new(Arc::clone(tls), address.ip().into())?,
                socket,
            )),
            None => Box::new(socket),
        };
        let mut output = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        frame(&mut output, SETTINGS, 0, 0, &[&[0, 4][..], &WINDOW.to_be_bytes()].concat());
        frame(&mut output, WINDOW_UPDATE, 0, 0, &WINDOW.to_be_bytes());
        let input = vec![0; 4 * FRAME_SIZE];
        let bodies = Vec::new();
        let filled = 0;
        let open = 0;
        let send_window = 65_535;
        let unacknowledged = 0;
        let mut client = BatchClient {
            socket,
            path,
            output,
            input,
            filled,
            first: 1,
            next: 1,
            bodies,
            open,
            send_window,
            unacknowledged,
        };
        // etcd finds the protocol of a plain connection by its first headers, and needs its settings
        // acknowledged before.
        client.flush()?;
        client.read()?;
        Ok(client)
    }

    /// Adds a call to the batch. Its request must fit into the window of a stream.
    pub(crate) fn call(&mut self, request: &impl Message) -> Result<()> {
        let mut message = Vec::with_capacity(5 + request.encoded_len());
        message.push(0);
        message.extend_from_slice(&(request.encoded_len() as u32).to_be_bytes());
        request.encode_raw(&mut message);
        while self.send_window < message.len() {
            self.flush()?;
            self.read()?;
        }
        self.send_window -= message.len();
        // POST, http, and the headers of etcd's Go client. They enter the server's table with the first call.
        let mut block = Vec::with_capacity(32);
        block.extend([0x83, 0x86]);
        let headers = [
            (":path", self.path),
            (":authority", "127.0.0.1"),
            ("content-type", "application/grpc"),
            ("user-agent", "benches"),
            ("te", "trailers"),
        ];
        for (index, (name, value)) in (62..67).rev().zip(headers) {
            if self.next == 1 { literal(&mut block, 0x40, name, value) } else { block.push(0x80 | index) }
        }
        literal(&mut block, 0, "grpc-timeout", ["29999871u", "29999902u"][self.open % 2]);
        frame(&mut self.output, HEADERS, END_HEADERS, self.next, &block);
        let mut pieces = message.chunks(FRAME_SIZE).peekable();
        while let Some(piece) = pieces.next() {
            frame(
                &mut self.output,
                DATA,
                if pieces.peek().is_none() { END_STREAM } else { 0 },
                self.next,
                piece,
            );
        }
        (self.next, self.open) = (self.next + 2, self.open + 1);
        self.bodies.resize(self.bodies.len().max(self.batch()), Vec::new());
        Ok(())
    }

    fn batch(&self) -> usize {
        (self.next - self.first) as usize / 2
    }

    pub(crate) fn flush(&mut self) -> Result<()> {
        self.socket.write_all(&self.output)?;
        self.output.clear();
        Ok(self.socket.flush()?)
    }

    /// Waits for all responses of the batch, and passes them to `check` in the order of their calls. Returns
    /// their number.
    pub(crate) fn responses(&mut self, mut check: impl FnMut(&[u8]) -> Result<()>) -> Result<usize> {
        while self.open > 0 {
            self.read()?;
        }
        let count = self.batch();
        for body in &mut self.bodies[..count] {
            check(body.get(5..).context("a call has failed")?)?;
            body.clear();
        }
        self.first = self.next;
        Ok(count)
    }

    fn read(&mut self) -> Result<()> {
        let length =
            self.socket.read(&mut self.input[self.filled..]).context("the server does not respond")?;
        ensure!(length > 0, "the server has closed the connection");
        self.filled += length;
        let mut rest = &self.input[..self.filled];
        while let Some((&[a, b, c, kind, flags, stream @ ..], after)) = rest.split_first_chunk::<9>()
            && let Some((payload, after)) = after.split_at_checked(u32::from_be_bytes([0, a, b, c]) as usize)
        {
            let stream = u32::from_be_bytes(stream);
            match kind {
                DATA => {
                    let body = self.bodies.get_mut(stream.wrapping_sub(self.first) as usize / 2);
                    body.context("a response to no call")?.extend_from_slice(payload);
                    self.unacknowledged += payload.len() as u32;
                }
                HEADERS if flags & END_STREAM != 0 => self.open -= 1,
                SETTINGS if flags & ACK == 0 => frame(&mut self.output, SETTINGS, ACK, 0, &[]),
                PING if flags & ACK == 0 => frame(&mut self.output, PING, ACK, 0, payload),
                WINDOW_UPDATE if stream == 0 => {
                    self.send_window += u32::from_be_bytes(payload.try_into()?) as usize
                }
                RST_STREAM | GOAWAY if payload != [0; 4] => {
                    bail!("the server resets a call: {}", payload.escape_ascii())
                }
                _ => {}
            }
            rest = after;
        }
        let parsed = self.filled - rest.len();
        self.input.copy_within(parsed..self.filled, 0);
        self.filled -= parsed;
        if self.unacknowledged > WINDOW / 2 {
            frame(
                &mut self.output,
                WINDOW_UPDATE,
                0,
                0,
                &std::mem::take(&mut self.unacknowledged).to_be_bytes(),
            );
        }
        Ok(())
    }
}
