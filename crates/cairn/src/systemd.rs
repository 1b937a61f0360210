//! Notifies the service manager: systemd's `Type=notify`.
//!
//! `NOTIFY_SOCKET` names a datagram socket, as a path or, after an `@`, in Linux's abstract namespace.
//! `WATCHDOG=1` is never sent: it would only show that the sending thread runs. `/livez` and `/readyz` show
//! whether clients are served.
//!
//! The protocol is a single datagram, so no library is used. The crate `sd-notify` would block for ever if
//! the manager does not read.

use std::convert::Infallible;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// The timeout of a send, in case the manager does not read.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether readiness was reported. [`waiting`] holds the lock while it sends its status, so that no such
/// status follows `READY=1`.
static IS_READY: Mutex<bool> = Mutex::new(false);

/// Shows in `systemctl status` why the member does not serve yet. Any thread may call this, so the send has a
/// very short timeout.
pub(crate) fn waiting(reason: &str) {
    let is_ready = IS_READY.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(socket) = std::env::var_os("NOTIFY_SOCKET").filter(|_| !*is_ready) {
        // A line break would begin another variable, and systemd drops messages above 4 KiB.
        let state = format!("STATUS={:.1000}", reason.replace(char::is_control, " "));
        let _ = send(&socket, &state, Duration::from_millis(1));
    }
}

/// Reports that the member serves clients.
pub(crate) fn ready() {
    *IS_READY.lock().unwrap_or_else(PoisonError::into_inner) = true;
    match notify("READY=1") {
        Ok(true) => {
            // Clear the status even if this process has set none: systemd may still show a status from before
            // the process restarted itself.
            let _ = notify("STATUS=");
            tracing::info!("successfully notified init daemon");
        }
        Ok(false) => {}
        Err(error) => {
            tracing::error!(
                error = &error as &dyn std::error::Error,
                "failed to notify systemd for readiness"
            );
        }
    }
}

/// Extends the start timeout of the service manager until the returned sender is dropped.
pub(crate) fn extend_start_timeout() -> Sender<Infallible> {
    const INTERVAL: Duration = Duration::from_secs(20);
    // Nothing is ever sent. The thread exits when the sender is dropped.
    let (keep_extending, ended) = channel();
    std::thread::spawn(move || {
        while notify("EXTEND_TIMEOUT_USEC=60000000").unwrap_or(false)
            && ended.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout)
        {}
    });
    keep_extending
}

/// Reports that the member is stopping.
pub(crate) fn stopping() {
    // A failure is ignored, since the manager also sees the process exit.
    let _ = notify("STOPPING=1");
}

/// Sends a state such as `READY=1`. Returns false if there is no service manager.
fn notify(state: &str) -> io::Result<bool> {
    match std::env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty()) {
        Some(socket) => send(&socket, state, SEND_TIMEOUT).map(|()| true),
        None => Ok(false),
    }
}

fn send(socket: &OsStr, state: &str, limit: Duration) -> io::Result<()> {
    let address = match socket.as_bytes() {
        [b'@', name @ ..] => platform::abstract_address(name)?,
        [b'/', ..] => SocketAddr::from_pathname(socket)?,
        _ => {
            let message = format!(
                "NOTIFY_SOCKET={} is neither an absolute path nor an abstract socket name (@name)",
                socket.display()
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
    };
    let datagram = UnixDatagram::unbound()?;
    datagram.set_write_timeout(Some(limit))?;
    loop {
        match datagram.send_to_addr(state.as_bytes(), &address) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result.map(|_| ()),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn send(socket: &OsStr, state: &str) -> io::Result<()> {
        super::send(socket, state, SEND_TIMEOUT)
    }

    fn received(by: &UnixDatagram) -> String {
        by.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let mut bytes = [0; 64];
        let length = by.recv(&mut bytes).unwrap();
        String::from_utf8(bytes[..length].to_vec()).unwrap()
    }

    #[test]
    fn a_socket_with_a_path_is_notified() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let manager = UnixDatagram::bind(&path).unwrap();
        send(path.as_os_str(), "READY=1").unwrap();
        assert_eq!(received(&manager), "READY=1");
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn an_abstract_socket_is_notified() {
        use std::os::linux::net::SocketAddrExt;
        let name = format!("cairn-notify-{}", std::process::id());
        let manager =
            UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name.as_bytes()).unwrap()).unwrap();
        send(OsStr::new(&format!("@{name}")), "STOPPING=1").unwrap();
        assert_eq!(received(&manager), "STOPPING=1");
    }

    #[test]
    fn an_invalid_socket_is_an_error() {
        assert_eq!(send(OsStr::new("vsock:2:1"), "x").unwrap_err().kind(), io::ErrorKind::InvalidInput);
        assert_eq!(send(OsStr::new("/nonexistent/s"), "x").unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn a_notification_times_out() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let _manager = UnixDatagram::bind(&path).unwrap();
        // No system has a queue this long.
        let full = (0..100_000).find_map(|_| send(path.as_os_str(), "READY=1").err());
        assert_eq!(full.unwrap().kind(), io::ErrorKind::WouldBlock);
    }
}
