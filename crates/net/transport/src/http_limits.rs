//! The limits in the HTTP, gRPC and TLS libraries that a client can run into.
//!
//! For many of these limits, exceeding them closes the whole connection with all its watches, so each is set
//! on purpose. The table lists each with the library's default, Cairn's value, and the limit in etcd: `grpc`
//! is Go's gRPC server, and `net` is `net/http`. "The same" repeats the cell to its left, and "any" means no
//! limit.
//!
//! | limit | default | here | etcd |
//! |---|---|---|---|
//! | h2: calls that are cancelled before they are accepted, at a time | 20 | `PENDING_RESETS` | grpc: none |
//! | h2: frames that caused a reset since the connection began | 1,024 | `ERROR_RESETS` | grpc: none |
//! | h2: metadata of a call, bytes | 16 KiB | `METADATA` | grpc: 16 MiB, net: 1 MiB |
//! | h2: headers of different names | 24,576 | the default | none |
//! | h2: frames of one head | by the size of metadata | the default | by the size of metadata |
//! | h2: unread bytes of one stream, and of all streams | 1 MiB, 1 MiB | `Budget::window_of`, `CONNECTION_WINDOW` | 64 KiB and more |
//! | h2: frames below 256 bytes that wait | half the connection window, with each frame counted as 256 bytes | those that arrive together are joined (`join_frames`) | none |
//! | h2: empty frames since the connection began | 100 | dropped, up to 100 in a row (`join_frames`) | none |
//! | h2: length of a frame | 16 KiB | the same | 16 KiB |
//! | h2: size of the table of headers | 4 KiB | the same | 4 KiB |
//! | h2: streams that are remembered once they were reset | twice the limit of concurrent streams, each for 5 s | `REMEMBERED_RESETS`; a frame for a forgotten stream counts toward `ERROR_RESETS` | none |
//! | h2: a response that waits for the client, bytes of a stream | 400 KiB | `SEND_BUFFER` | 64 KiB |
//! | h2: short responses that wait for the client | any | the memory budget (`http2/response.rs`) | none |
//! | h2: streams at a time | any | `--max-concurrent-streams` | the same |
//! | h2: pings to a silent client | none | `--grpc-keepalive-interval`, `-timeout` | the same |
//! | h2: pings of a client | any | `keepalive_limits`, by `--grpc-keepalive-min-time` | grpc: the same, net: any |
//! | h2: the authority of a request | a host's name | any, by `authority` | any |
//! | hyper: time for a head over HTTP/1.1, including the idle time before it | 30 s | `head_timeout` | net: 5 min, excluding idle time |
//! | hyper: headers over HTTP/1.1 | 100 | `HEADERS` | any number |
//! | hyper: a head over HTTP/1.1, bytes | 400 KiB | `HEAD`; above 16 KiB the connection ends after the response | 1 MiB |
//! | gRPC: a message of a client | 4 MiB | `--max-request-bytes` and 512 KiB (`grpc/services.rs`) | the same |
//! | tonic: deadlines | ignored | `calls/deadline.rs` | enforced |
//! | rustls: time for a handshake | any | 10 s (`tls/server.rs`) | grpc: 2 min, net: 5 min |
//! | rustls: a message of a handshake, such as a chain of certificates | 64 KiB | the default | 256 KiB |
//! | rustls: a session that is resumed | allowed | allowed, and checked again (`tls/tickets.rs`) | allowed |
//! | rustls: records of a TLS 1.2 connection with AES-GCM | 2^24 | any (`tls/record_limit.rs`) | any |
//! | system: connections that wait to be accepted | | 4,096 (`listen`) | the same |
//! | system: open connections | | by the limit of open files (`tls/connection_limit.rs`) | the same |

use std::time::Duration;

use serde::Deserialize;

use crate::frames::MAX_FRAME_SIZE;

/// The most calls that a client may cancel before they are accepted. If this process pauses, a client may
/// time out and cancel all its calls, and the resets are then read together. Each such call costs about two
/// kilobytes until the server accepts it.
const PENDING_RESETS: usize = 10_000;

/// The most resets that the server sends for frames on closed or invalid streams before it closes the
/// connection. Frames for closed streams are harmless, but add up over months. Each reset that the client
/// does not read costs some hundred bytes.
const ERROR_RESETS: usize = 100_000;

/// The most reset streams that h2 remembers. The number is small because no budget counts them, and each
/// costs some hundred bytes.
pub(crate) const REMEMBERED_RESETS: usize = 50;

/// The most bytes of a call's metadata, which hold tokens, traces and what proxies add.
const METADATA: u32 = 16 << 20;

/// The bytes that a client may send on all streams before they are read. The window grows by the bytes of
/// requests that wait for the memory budget, so those never block other streams. h2 closes a connection if
/// small unread frames make up half of this window. It counts each such frame as 256 bytes, so this size
/// allows about 130,000 of them.
pub(crate) const CONNECTION_WINDOW: u32 = 64 << 20;

/// The most bytes of a stream's response that h2 buffers while the client's window has no room for them.
const SEND_BUFFER: usize = 400 << 10;

/// Over HTTP/1.1: the most headers of a request, and the most bytes of its head.
pub(crate) const HEADERS: usize = 1_000;
pub(crate) const HEAD: usize = 1 << 20;

/// The settings of HTTP/2.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Http2 {
    /// `--max-concurrent-streams`.
    pub max_concurrent_streams: u32,
    /// `--grpc-keepalive-min-time`: the shortest time between two pings of a client; zero for any.
    #[serde(rename = "grpc-keepalive-min-time")]
    pub keepalive_min_time: Duration,
    /// `--grpc-keepalive-interval`: the idle time after which a client is pinged; zero for never.
    #[serde(rename = "grpc-keepalive-interval")]
    pub keepalive_interval: Duration,
    /// `--grpc-keepalive-timeout`: the time that a client has to acknowledge a ping.
    #[serde(rename = "grpc-keepalive-timeout")]
    pub keepalive_timeout: Duration,
}

impl Default for Http2 {
    /// The defaults of the flags.
    fn default() -> Self {
        Self {
            max_concurrent_streams: u32::MAX,
            keepalive_min_time: Duration::from_secs(5),
            keepalive_interval: Duration::from_secs(2 * 3600),
            keepalive_timeout: Duration::from_secs(20),
        }
    }
}

impl Http2 {
    /// The builder of connections with these settings.
    pub(crate) fn builder(&self, stream_window: usize) -> h2::server::Builder {
        let mut builder = h2::server::Builder::new();
        builder
            .max_concurrent_streams(self.max_concurrent_streams)
            .max_pending_accept_reset_streams(PENDING_RESETS)
            .max_local_error_reset_streams(Some(ERROR_RESETS))
            .max_concurrent_reset_streams(REMEMBERED_RESETS)
            .max_header_list_size(METADATA)
            .max_frame_size(MAX_FRAME_SIZE as u32)
            .max_send_buffer_size(SEND_BUFFER)
            .initial_window_size(stream_window as u32)
            .initial_connection_window_size(CONNECTION_WINDOW);
        builder
    }
}
