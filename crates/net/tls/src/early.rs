//! Connections that arrive before a member has reached its cluster.
//!
//! A gRPC client sends calls to every endpoint that completes a handshake, so its handshake must wait until
//! the member can serve. Probes, browsers and Cairn's own commands are served at once. This module
//! distinguishes them by the ALPN protocols in the ClientHello, which it only peeks at. The crate `transport`
//! does the same for the handshake of HTTP/2.

use std::io;
use std::time::Duration;

use tokio::io::Interest;
use tokio::time::sleep;

use crate::server::HANDSHAKE_RECORD;
use crate::{Acceptor, Socket};

/// The protocols that Cairn's commands offer. No server selects `/cairn-command`: it only identifies the
/// client as such a command.
pub const COMMAND_PROTOCOLS: [&str; 2] = ["h2", "/cairn-command"];

/// Cairn's commands identify themselves in HTTP/2 by sending this value as `SETTINGS_MAX_HEADER_LIST_SIZE`.
/// The mark must be a setting, because a client sends nothing else before it has the server's SETTINGS frame.
/// It is a standard setting, because hyper cannot send a custom one.
pub const COMMAND_HEADER_LIST_SIZE: u32 = 0xCA12;

/// The interval at which a waiting connection is checked for more bytes, and for whether the client has
/// closed it.
pub(crate) const POLL: Duration = Duration::from_millis(100);

/// The most bytes of a request or a ClientHello that are peeked at.
pub(crate) const HEAD: usize = 4096;

/// The part of a ClientHello that has arrived.
pub(crate) struct Hello<'a> {
    bytes: &'a [u8],
    /// Whether the ClientHello is complete, or fills the [`HEAD`] bytes that are inspected.
    pub(crate) is_whole: bool,
}

impl Hello<'_> {
    /// The ClientHello in the first bytes of a connection. `None` unless they begin with the header of a
    /// handshake record.
    pub(crate) fn of(head: &[u8]) -> Option<Hello<'_>> {
        // A record's header has its type, two bytes of version, and its length.
        let [HANDSHAKE_RECORD, _, _, high, low, bytes @ ..] = head else { return None };
        let length = usize::from(u16::from_be_bytes([*high, *low]));
        Some(Hello { bytes, is_whole: bytes.len() >= length || head.len() == HEAD })
    }

    /// Whether the client offers this ALPN protocol. It searches for the length-prefixed name instead of
    /// parsing the extensions.
    pub(crate) fn offers(&self, protocol: &str) -> bool {
        let is_entry =
            |entry: &[u8]| usize::from(entry[0]) == protocol.len() && &entry[1..] == protocol.as_bytes();
        self.bytes.windows(1 + protocol.len()).any(is_entry)
    }

    /// Whether the client offers only HTTP/2, as gRPC does.
    pub(crate) fn is_grpc(&self) -> bool {
        self.offers("h2") && !self.offers("http/1.1")
    }
}

impl Acceptor {
    /// The acceptor for a connection that arrives early. It chooses HTTP/1.1 if the client offers that. For a
    /// gRPC client with TLS, other than a command of Cairn, the future stays pending until the client closes
    /// the connection, which holds back the handshake. Also returns whether the client is *downgraded*: it
    /// has offered HTTP/2, and gets HTTP/1.1.
    ///
    /// # Errors
    /// The client has closed the connection.
    pub async fn for_early_client(&self, socket: &Socket) -> io::Result<(Acceptor, bool)> {
        // Without TLS, or if the handshake has been prepared or done already, there is nothing to decide.
        if !self.awaits_hello() {
            return Ok((self.clone(), false));
        }
        let mut head = vec![0; HEAD];
        loop {
            let length = socket.peek_into(&mut head).await?;
            if length == 0 || head[0] != HANDSHAKE_RECORD {
                return Ok((self.clone(), false));
            }
            if let Some(hello) = Hello::of(&head[..length]).filter(|hello| hello.is_whole) {
                if hello.offers("http/1.1") {
                    return Ok((self.for_http1(), certainly_offers_http2(&head[..length])));
                } else if !hello.is_grpc() || hello.offers(COMMAND_PROTOCOLS[1]) {
                    return Ok((self.clone(), false));
                }
            }
            pause(socket).await?;
        }
    }
}

/// Whether the first bytes of a connection are a ClientHello that offers HTTP/2. This decides whether a
/// certificate signs in to the console, so it parses the extensions: [`Hello::offers`] also finds the three
/// bytes of `h2` in a server name or a random key.
fn certainly_offers_http2(mut head: &[u8]) -> bool {
    let mut parser = rustls::server::Acceptor::default();
    let Ok(Ok(Some(accepted))) = parser.read_tls(&mut head).map(|_| parser.accept()) else { return false };
    accepted.client_hello().alpn().is_some_and(|mut protocols| protocols.any(|name| name == b"h2"))
}

/// Waits before the connection is peeked at again. Fails if the client has closed it.
pub(crate) async fn pause(mut socket: &Socket) -> io::Result<()> {
    let ready = loop {
        match socket {
            Socket::Tcp(stream, ..) => break stream.ready(Interest::READABLE).await?,
            Socket::Unix(stream, _) => break stream.ready(Interest::READABLE).await?,
            Socket::Gated(gated) => socket = &gated.socket,
        }
    };
    if ready.is_read_closed() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    sleep(POLL).await;
    Ok(())
}
