//! Raft's paths on the peer port.

use api::access::Route;

/// Raft's messages, one each.
pub(crate) const MESSAGE: &str = Route::Message.path();
/// Streams of messages. Their kind and the id of the member that opens one follow.
pub(crate) const STREAM: &str = Route::Stream.path();
/// Databases.
pub(crate) const SNAPSHOT: &str = Route::Snapshot.path();
/// Ours: the same with a database in Cairn's own format.
pub(crate) const SNAPSHOT_PAIRS: &str = Route::SnapshotPairs.path();
/// Whether a database is being sent. The receiver's id and the snapshot's index follow, both in hexadecimal.
pub(crate) const SENDING: &str = Route::Sending.path();
/// Round-trip times and clocks. A connection of members that share a secret begins here.
pub(crate) const PROBING: &str = Route::Probing.path();

/// True for the requests that a member never signs.
pub(crate) fn is_open(path: &str) -> bool {
    path == PROBING || path.starts_with(SENDING)
}
