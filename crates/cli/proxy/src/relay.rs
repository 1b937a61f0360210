//! Moves bytes between two sockets.
//!
//! Short messages are copied through a buffer. After a read that fills the buffer, bytes are spliced through
//! a pipe instead, which avoids copying them to and from user space. A connection holds a pipe only while
//! bytes are in it, and falls back to the buffer if no pipe is free.

use std::io::{self, ErrorKind, PipeReader, PipeWriter};
use std::os::fd::AsFd as _;

use parking_lot::Mutex;
use platform::{large_pipe, splice};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};

/// The most bytes of one read. A typical Kubernetes Pod object fits.
const BUFFER: usize = 32 << 10;

/// The number of pipes. It is small, because their file descriptors come out of the few that the connection
/// limit leaves free.
const PIPES: usize = 16;
/// The bytes that each pipe holds.
const PIPE_BYTES: usize = 1 << 20;

type Pipe = (PipeReader, PipeWriter);

/// The empty pipes that all connections share.
pub(crate) struct Relay(Mutex<Vec<Pipe>>);

/// A guard that returns its pipe to the relay when it is dropped. If the pipe may still hold bytes of its
/// connection, the relay gets a new pipe instead, so that those bytes reach no other client.
struct BorrowedPipe<'a> {
    relay: &'a Relay,
    pipe: Option<Pipe>,
    is_empty: bool,
}

impl Drop for BorrowedPipe<'_> {
    fn drop(&mut self) {
        let pipe = self
            .pipe
            .take()
            .and_then(|pipe| if self.is_empty { Some(pipe) } else { large_pipe(PIPE_BYTES).ok() });
        self.relay.0.lock().extend(pipe);
    }
}

impl Relay {
    pub(crate) fn new() -> Relay {
        Relay(Mutex::new((0..PIPES).filter_map(|_| large_pipe(PIPE_BYTES).ok()).collect()))
    }

    /// Forwards both directions until both have ended. A half-close is forwarded too.
    ///
    /// # Errors
    /// One side has disconnected.
    pub(crate) async fn join(&self, one: &mut TcpStream, other: &mut TcpStream) -> io::Result<()> {
        let (from_one, to_one) = one.split();
        let (from_other, to_other) = other.split();
        tokio::try_join!(self.forward(from_one, to_other), self.forward(from_other, to_one)).map(drop)
    }

    async fn forward(&self, mut from: ReadHalf<'_>, mut to: WriteHalf<'_>) -> io::Result<()> {
        let mut buffer = Vec::with_capacity(BUFFER);
        // This is the number of bytes of the last transfer. Zero after a transfer means that the sender has
        // closed its side.
        let mut length = 0;
        loop {
            let piped = if length >= BUFFER { self.pipe(from.as_ref(), to.as_ref()).await? } else { None };
            length = match piped {
                Some(length) => length,
                None => {
                    buffer.clear();
                    from.read_buf(&mut buffer).await?;
                    to.write_all(&buffer).await?;
                    buffer.len()
                }
            };
            if length == 0 {
                return to.shutdown().await;
            }
        }
    }

    /// Moves the next bytes through a pipe, and returns their number. None if all pipes are in use.
    async fn pipe(&self, from: &TcpStream, to: &TcpStream) -> io::Result<Option<usize>> {
        loop {
            from.readable().await?;
            let mut lent = BorrowedPipe { relay: self, pipe: self.0.lock().pop(), is_empty: true };
            let Some((reader, writer)) = &lent.pipe else { return Ok(None) };
            let length =
                match from.try_io(Interest::READABLE, || splice(from.as_fd(), writer.as_fd(), PIPE_BYTES)) {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
                    length => length?,
                };
            lent.is_empty = false;
            let mut left = length;
            while left > 0 {
                left -= to.async_io(Interest::WRITABLE, || splice(reader.as_fd(), to.as_fd(), left)).await?;
            }
            lent.is_empty = true;
            return Ok(Some(length));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::Arc;

    use testkit::Random;
    use tokio::net::TcpListener;
    use tokio::task::{JoinHandle, JoinSet};

    use super::*;

    async fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let one = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (one, listener.accept().await.unwrap().0)
    }

    /// Two sockets with the relay between them.
    async fn relayed(relay: &Arc<Relay>) -> (TcpStream, TcpStream, JoinHandle<io::Result<()>>) {
        let (client, mut one) = pair().await;
        let (mut other, server) = pair().await;
        let relay = Arc::clone(relay);
        (client, server, tokio::spawn(async move { relay.join(&mut one, &mut other).await }))
    }

    /// Sends bytes in pieces of all sizes, and then responds with them on the half that is still open.
    async fn exchange(relay: Arc<Relay>, seed: u64) {
        let mut random = Random::new(seed);
        let sent = random.bytes(10_007).repeat(300);
        let (mut client, mut server, joined) = relayed(&relay).await;
        let ask = async {
            let mut rest = &sent[..];
            while !rest.is_empty() {
                let most = random.pick(&[100, 2 * BUFFER, PIPE_BYTES]);
                let piece = rest.split_off(..rest.len().min(1 + random.below(most))).unwrap();
                client.write_all(piece).await.unwrap();
            }
            client.shutdown().await.unwrap();
            let mut received = Vec::new();
            client.read_to_end(&mut received).await.map(|_| received).unwrap()
        };
        let respond = async move {
            let mut received = Vec::new();
            server.read_to_end(&mut received).await.unwrap();
            server.write_all(&received).await.unwrap();
        };
        assert!(tokio::join!(ask, respond).0 == sent, "seed {seed}");
        joined.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn each_connection_gets_its_own_bytes_with_any_number_of_pipes() {
        for pipes in [0, 1, PIPES] {
            let relay = Arc::new(Relay::new());
            relay.0.lock().truncate(pipes);
            let before = relay.0.lock().len();
            JoinSet::from_iter((0..8).map(|seed| exchange(Arc::clone(&relay), seed))).join_all().await;
            assert_eq!(relay.0.lock().len(), before);
        }
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_broken_connection_leaks_no_piped_bytes_to_another() {
        let relay = Arc::new(Relay::new());
        relay.0.lock().truncate(1);
        let (client, server, joined) = relayed(&relay).await;
        // The server does not read, so in the end the pipe stays in use.
        let bytes = vec![0; PIPE_BYTES];
        let mut written = 0;
        while !relay.0.lock().is_empty() {
            assert!(written < 1 << 30, "the pipe is not used");
            written += client.try_write(&bytes).unwrap_or(1_000);
            tokio::task::yield_now().await;
        }
        drop(server);
        joined.await.unwrap().unwrap_err();
        assert_eq!(relay.0.lock().len(), 1);
        exchange(relay, 1).await;
    }
}
