//! Raft's paths on the peer port.

use api::access::Route;

/// Single Raft messages, one in each POST.
pub(crate) const MESSAGE: &str = Route::Message.path();
/// Streams of messages. The kind of the stream and the ID of the member that opens it follow.
pub(crate) const STREAM: &str = Route::Stream.path();
/// Snapshots with a database in etcd's format.
pub(crate) const SNAPSHOT: &str = Route::Snapshot.path();
/// Cairn only: snapshots with a database in Cairn's own format.
pub(crate) const SNAPSHOT_PAIRS: &str = Route::SnapshotPairs.path();
/// Whether a database is being sent. The receiver's id and the snapshot's index follow, both in hexadecimal.
pub(crate) const SENDING: &str = Route::Sending.path();
/// Probes of the round-trip time and the clock. The handshake of members that share a secret uses this path
/// too.
pub(crate) const PROBING: &str = Route::Probing.path();

/// True for the requests that a member never signs.
pub(crate) fn is_open(path: &str) -> bool {
    path == PROBING || path.starts_with(SENDING)
}
