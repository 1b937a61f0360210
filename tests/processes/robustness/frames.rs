//! Reads and writes single HTTP/2 frames, also those that no library would send.

use std::io::{self, Read, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;
pub(crate) const PING: u8 = 6;
pub(crate) const GOAWAY: u8 = 7;
pub(crate) const WINDOW_UPDATE: u8 = 8;
pub(crate) const CONTINUATION: u8 = 9;

pub(crate) const END_STREAM: u8 = 1;
pub(crate) const END_HEADERS: u8 = 4;
pub(crate) const ACK: u8 = 1;

/// The setting for the initial window of a stream.
pub(crate) const INITIAL_WINDOW: u16 = 4;

/// The bytes of a frame.
pub(crate) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    lying(payload.len(), kind, flags, stream, payload)
}

/// A frame with a wrong length in its header.
pub(crate) fn lying(length: usize, kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut bytes = (length as u32).to_be_bytes()[1..].to_vec();
    bytes.extend([kind, flags]);
    bytes.extend(stream.to_be_bytes());
    bytes.extend(payload);
    bytes
}

pub(crate) struct Frame {
    pub(crate) kind: u8,
    pub(crate) flags: u8,
    pub(crate) stream: u32,
    pub(crate) payload: Vec<u8>,
}

/// Reads until a frame is wanted, and returns it.
pub(crate) fn read_until(from: &mut impl Read, is_wanted: impl Fn(&Frame) -> bool) -> io::Result<Frame> {
    loop {
        let frame = read(from)?;
        if is_wanted(&frame) {
            return Ok(frame);
        }
    }
}

pub(crate) fn read(from: &mut impl Read) -> io::Result<Frame> {
    let mut head = [0; 9];
    from.read_exact(&mut head)?;
    let [a, b, c, kind, flags, stream @ ..] = head;
    let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
    from.read_exact(&mut payload)?;
    Ok(Frame { kind, flags, stream: u32::from_be_bytes(stream), payload })
}

/// Encodes headers without compression.
pub(crate) fn block(headers: &[(&str, &str)]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (name, value) in headers {
        bytes.push(0);
        for text in [name, value] {
            match text.len() {
                short @ 0..127 => bytes.push(short as u8),
                long => {
                    bytes.push(127);
                    let mut rest = long - 127;
                    while rest >= 128 {
                        bytes.push((rest % 128) as u8 | 128);
                        rest /= 128;
                    }
                    bytes.push(rest as u8);
                }
            }
            bytes.extend(text.as_bytes());
        }
    }
    bytes
}

/// The headers of a gRPC call.
pub(crate) fn call(path: &str) -> Vec<(&str, &str)> {
    vec![
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", "localhost"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ]
}

/// A gRPC message of these bytes.
pub(crate) fn message(bytes: &[u8]) -> Vec<u8> {
    [&[0][..], &(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

fn tcp(port: u16) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_nodelay(true)?;
    // With a timeout, since the server may stop reading.
    stream.set_write_timeout(Some(Duration::from_millis(500)))?;
    // After such a timeout, rustls reads.
    stream.set_read_timeout(Some(tests::TIMEOUT))?;
    Ok(stream)
}

/// A TLS connection after its handshake.
pub(crate) fn tls(
    port: u16,
    client: Arc<rustls::ClientConfig>,
) -> anyhow::Result<rustls::StreamOwned<rustls::ClientConnection, TcpStream>> {
    let name = rustls::pki_types::ServerName::try_from("localhost")?;
    let mut stream = rustls::StreamOwned::new(rustls::ClientConnection::new(client, name)?, tcp(port)?);
    while stream.conn.is_handshaking() {
        stream.conn.complete_io(&mut stream.sock)?;
    }
    Ok(stream)
}

/// An HTTP/2 connection after the preface and settings.
pub(crate) struct Http2(Box<dyn io::Write>);

impl Http2 {
    /// With these settings.
    pub(crate) fn connect(port: u16, settings: &[(u16, u32)]) -> io::Result<Self> {
        Self::greet(Box::new(tcp(port)?), settings)
    }

    /// As [`Http2::connect`], over TLS.
    pub(crate) fn connect_tls(port: u16, client: Arc<rustls::ClientConfig>) -> anyhow::Result<Self> {
        Ok(Self::greet(Box::new(tls(port, client)?), &[])?)
    }

    fn greet(stream: Box<dyn io::Write>, settings: &[(u16, u32)]) -> io::Result<Self> {
        let settings: Vec<u8> = settings
            .iter()
            .flat_map(|(id, value)| [&id.to_be_bytes()[..], &value.to_be_bytes()].concat())
            .collect();
        let mut connection = Self(stream);
        connection
            .send(&[PREFACE, &frame(SETTINGS, 0, 0, &settings), &frame(SETTINGS, ACK, 0, &[])].concat())?;
        Ok(connection)
    }

    pub(crate) fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes)
    }

    /// Sends `bytes` up to `times` times, without reading answers. Returns the number, and true if the server
    /// has disconnected or stopped reading.
    pub(crate) fn flood(&mut self, times: usize, mut bytes: impl FnMut(usize) -> Vec<u8>) -> (usize, bool) {
        for number in 0..times {
            if self.send(&bytes(number)).is_err() {
                return (number, true);
            }
        }
        (times, false)
    }
}
