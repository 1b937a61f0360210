//! Raft's paths on the peer port.

/// Raft's messages, one each.
pub(crate) const MESSAGE: &str = "/raft";
/// Streams of messages. Their kind and the id of the member that opens one follow.
pub(crate) const STREAM: &str = "/raft/stream/";
/// Databases.
pub(crate) const SNAPSHOT: &str = "/raft/snapshot";
/// Ours: the same with a database in Cairn's own format.
pub(crate) const SNAPSHOT_PAIRS: &str = "/raft/snapshot-pairs";
/// Whether a database is being sent. The receiver's id and the snapshot's index follow, both in hexadecimal.
pub(crate) const SENDING: &str = "/raft/sending/";
/// Round-trip times and clocks. A connection of members that share a secret begins here.
pub(crate) const PROBING: &str = "/raft/probing";

/// True for what is told to everybody. All other requests are signed, if the members share a secret.
pub(crate) fn is_open(path: &str) -> bool {
    path == PROBING || path.starts_with(SENDING)
}
