//! A switch that stalls or breaks a set of connections. `cairn dev` pauses, partitions and kills members with
//! it.

use std::collections::HashMap;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::Socket;

/// What happens to the connections of a [`Gate`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Traffic {
    /// Reads and writes proceed normally.
    #[default]
    Flows,
    /// Reads and writes wait, as on a network that drops all packets.
    Stalls,
    /// Reads and writes fail.
    Breaks,
}

/// Controls the connections of the listeners and clients that it is given to. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Gate(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    traffic: Traffic,
    /// How many connections have been put behind the gate. Each gets the next number.
    connections: u64,
    /// The waker of the last pending read and of the last pending write, by the connection's number.
    wakers: HashMap<(u64, Direction), Waker>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Direction {
    Read,
    Write,
}

impl Gate {
    /// Sets what happens to all connections behind this gate. When this returns, no read or write is in
    /// progress under the previous setting.
    pub fn set(&self, traffic: Traffic) {
        let wakers = {
            let mut state = self.lock();
            state.traffic = traffic;
            std::mem::take(&mut state.wakers)
        };
        wakers.into_values().for_each(Waker::wake);
    }

    /// Puts a connection behind a gate, if there is one.
    pub(crate) fn wrap(gate: Option<&Gate>, socket: Socket) -> Socket {
        let Some(gate) = gate else { return socket };
        let mut state = gate.lock();
        state.connections += 1;
        Socket::Gated(Box::new(Gated { socket, gate: gate.clone(), number: state.connections }))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A connection behind a [`Gate`].
#[derive(Debug)]
pub struct Gated {
    pub(crate) socket: Socket,
    gate: Gate,
    number: u64,
}

impl Gated {
    fn poll<T>(
        &mut self,
        direction: Direction,
        context: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut Socket>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let mut state = self.gate.lock();
        let result = match state.traffic {
            Traffic::Flows => poll(Pin::new(&mut self.socket), context),
            Traffic::Stalls => Poll::Pending,
            Traffic::Breaks => Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
        };
        let replaced = match result {
            Poll::Pending => state.wakers.insert((self.number, direction), context.waker().clone()),
            Poll::Ready(_) => None,
        };
        // Unlock before dropping the waker: that can drop a task with its connections, whose `Drop` locks the
        // state.
        drop(state);
        drop(replaced);
        result
    }
}

impl Drop for Gated {
    fn drop(&mut self) {
        let mut state = self.gate.lock();
        let removed = [Direction::Read, Direction::Write].map(|way| state.wakers.remove(&(self.number, way)));
        drop(state);
        drop(removed);
    }
}

impl AsyncRead for Gated {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().poll(Direction::Read, context, |socket, context| socket.poll_read(context, buffer))
    }
}

impl AsyncWrite for Gated {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().poll(Direction::Write, context, |socket, context| socket.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut()
            .poll(Direction::Write, context, |socket, context| socket.poll_write_vectored(context, pieces))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll(Direction::Write, context, |socket, context| socket.poll_shutdown(context))
    }
}
