//! Closes open connections whose certificate is revoked.
//!
//! Each revocation list has a thread that checks the certificates of the open connections against the list. A
//! revoked [`crate::Stream`] fails every read and write, whichever side has opened it and whichever task owns
//! it by now.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};
use std::task::Waker;
use std::time::Duration;

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio_rustls::TlsStream;

use crate::certificate::Certificate;
use crate::material::Revoked;
use crate::reload::Reloading;
use crate::trust::Refusal;
use crate::{Error, Settings, Socket};

/// The interval of a list's thread. Each time, the thread asks for the file to be reloaded in the background,
/// and applies the last list that was loaded. So a change takes effect within two intervals.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A revocation list, and the open connections that are checked against it.
pub(crate) struct RevocationList {
    pub(crate) file: Arc<Reloading<Revoked>>,
    open: Mutex<Vec<Weak<Revocation>>>,
}

impl RevocationList {
    /// The revocation list of `settings`, with its thread started. As in etcd, a list applies only where
    /// client certificates are required.
    pub(crate) fn of(settings: &Settings) -> Result<Option<Arc<RevocationList>>, Error> {
        let Some(path) = settings.crl_file.clone().filter(|_| settings.requires_client_cert()) else {
            return Ok(None);
        };
        // `loading` begins the first read of the file in the background.
        let file = Reloading::new(vec![path.clone()], move || Revoked::read(&path)).loading();
        let list = Arc::new(RevocationList { file, open: Mutex::default() });
        let weak = Arc::downgrade(&list);
        let enforce_until_dropped = move || {
            while weak.upgrade().map(|list| list.enforce()).is_some() {
                std::thread::sleep(CHECK_INTERVAL);
            }
        };
        match std::thread::Builder::new().name("tls-revocation".to_owned()).spawn(enforce_until_dropped) {
            Ok(_) => Ok(Some(list)),
            Err(error) => Err(Error::Settings(format!("cannot watch the revocation list: {error}"))),
        }
    }

    /// Registers a connection, so that the other side's certificates are checked against this list until the
    /// returned [`Revocation`] is dropped.
    pub(crate) fn watch(&self, stream: &TlsStream<Socket>) -> Arc<Revocation> {
        let (socket, session) = stream.get_ref();
        let presented = session.peer_certificates().unwrap_or_default();
        let serials = presented.iter().filter_map(|der| Some(Certificate::read(der).ok()?.serial)).collect();
        let connection = Arc::new(Revocation { serials, remote: socket.remote(), ..Revocation::default() });
        self.open.lock().push(Arc::downgrade(&connection));
        connection
    }

    /// Closes the connections with a revoked certificate. While the file is unreadable, or a read of it
    /// hangs, the last good list applies.
    fn enforce(&self) {
        self.file.request_check();
        // `now_or_before` fails only if the file could never be read.
        let Ok(revoked) = self.file.now_or_before() else { return };
        let mut open = std::mem::take(&mut *self.open.lock());
        open.retain(|connection| connection.upgrade().is_some_and(|one| !one.close_if_revoked(&revoked)));
        self.open.lock().append(&mut open);
    }
}

/// The two halves of a connection, which can belong to different tasks.
#[derive(Clone, Copy)]
pub(crate) enum Half {
    Read,
    Write,
}

/// Whether a certificate of the other side of one connection is revoked.
#[derive(Debug, Default)]
pub struct Revocation {
    /// The serial numbers of the chain that the other side has presented.
    serials: Vec<Vec<u8>>,
    remote: Option<SocketAddr>,
    /// The error message, which is set once a certificate is revoked.
    reason: OnceLock<String>,
    /// The tasks that last read and wrote, indexed by [`Half`].
    tasks: [AtomicWaker; 2],
}

impl Revocation {
    /// Fails if the connection's certificate is revoked. Otherwise registers `task` to be woken by a later
    /// revocation.
    pub(crate) fn check(&self, half: Half, task: &Waker) -> io::Result<()> {
        self.tasks[half as usize].register(task);
        match self.reason.get() {
            Some(reason) => Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason.as_str())),
            None => Ok(()),
        }
    }

    /// If a certificate of this connection is in `revoked`, makes its reads and writes fail, and returns
    /// true.
    fn close_if_revoked(&self, revoked: &Revoked) -> bool {
        let Some(serial) = self.serials.iter().find(|serial| revoked.has(serial)) else { return false };
        let error = self.reason.get_or_init(|| Refusal::Revoked(serial.clone()).to_string());
        self.tasks.iter().for_each(AtomicWaker::wake);
        // A client on a Unix socket has no address, and is logged as `@`, as in Go.
        let remote = self.remote.map_or_else(|| "@".to_owned(), |remote| remote.to_string());
        tracing::warn!("remote-addr" = remote, error, "closed a connection whose certificate was revoked");
        true
    }
}
