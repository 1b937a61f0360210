//! Keeps gRPC clients waiting while the server is not ready for them ([`RequestHandler::takes_clients`]).
//!
//! A gRPC client with several endpoints uses each one that has sent its HTTP/2 SETTINGS frame, even if all
//! calls there fail. So an unready server withholds that frame. The exception is Cairn's own commands, which
//! operators need for diagnosis, and which identify themselves by a special value of
//! `SETTINGS_MAX_HEADER_LIST_SIZE`. The crate `tls` delays the TLS handshake for the same reason.
//!
//! A server *dismisses* its gRPC clients when it must not serve them: it disconnects them, so that they move
//! to another endpoint.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::frames::{Frames, HEAD_LENGTH, PREFACE, RST_STREAM, SETTINGS};
use crate::handler::{Protocols, RequestHandler};

/// The ID of `SETTINGS_MAX_HEADER_LIST_SIZE`.
const MAX_HEADER_LIST_SIZE: [u8; 2] = [0, 6];

/// The bytes of one setting: its ID and its value.
const SETTING_LENGTH: usize = 6;

/// The most bytes that a waiting client may send: twice HTTP/2's default window, which applies until the
/// server has sent its settings.
const MAX_WAITING_BYTES: usize = 128 << 10;

/// While the server dismisses gRPC clients, a new connection has this long to identify itself as another kind
/// of client before it is closed.
const DISMISSAL_DELAY: Duration = Duration::from_secs(3);

/// Completes when the server is ready for gRPC clients, or at once for a port without gRPC.
///
/// # Errors
/// The server dismisses its clients, so the connection must be closed. If it stayed open, some clients would
/// wait forever for a handshake, and never try their next endpoint.
pub(crate) async fn wait_until_ready(handler: &impl RequestHandler, protocols: Protocols) -> io::Result<()> {
    if protocols == Protocols::Http {
        return Ok(());
    }
    let dismissed = async {
        handler.dismisses_clients().await;
        tokio::time::sleep(DISMISSAL_DELAY).await;
    };
    tokio::select! {
        biased;
        () = handler.takes_clients() => Ok(()),
        () = dismissed => Err(io::Error::other("the server takes no gRPC clients")),
    }
}

/// Reads an HTTP/2 connection into `received`, and completes only if its client is a command of Cairn. For
/// any other client it keeps reading, and fails when that client disconnects. No bytes are lost if this is
/// canceled.
pub(crate) async fn wait_for_command(
    socket: &mut (impl AsyncRead + Unpin),
    received: &mut Vec<u8>,
) -> io::Result<()> {
    while !is_command(received) {
        if received.len() > MAX_WAITING_BYTES {
            return Err(io::Error::other("the client has sent too much before the server's settings"));
        }
        // The received calls run when the wait ends, which may be hours later. A call that its client has
        // canceled, such as a put, must not run then, so the connection is closed.
        if has_canceled_call(received) {
            return Err(io::Error::other("the client has canceled a call before the server's settings"));
        }
        if socket.read_buf(received).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

fn has_canceled_call(received: &[u8]) -> bool {
    let mut has_reset = false;
    let frames = received.get(PREFACE.len()..).unwrap_or_default();
    Frames::default().scan(frames, |head, _| has_reset |= head.kind == RST_STREAM);
    has_reset
}

/// Whether the first frame after the preface has the setting that marks a command.
fn is_command(received: &[u8]) -> bool {
    let frame = received.get(PREFACE.len()..).and_then(<[u8]>::split_first_chunk::<HEAD_LENGTH>);
    let Some((&[high, middle, low, SETTINGS, ..], rest)) = frame else { return false };
    let length = u32::from_be_bytes([0, high, middle, low]) as usize;
    let mark = [&MAX_HEADER_LIST_SIZE[..], &tls::COMMAND_HEADER_LIST_SIZE.to_be_bytes()].concat();
    rest.get(..length).is_some_and(|settings| settings.chunks(SETTING_LENGTH).any(|setting| setting == mark))
}
