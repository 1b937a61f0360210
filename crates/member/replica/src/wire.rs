//! The requests of replicas and the responses of their sources. Both are protobuf, after one byte that names
//! the compression.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};

use api::cairnpb::Replica;
use api::etcdserverpb::{LeaseTimeToLiveRequest, LeaseTimeToLiveResponse};
use bytes::Bytes;
use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use prost::{Enumeration, Message, Oneof};
use raft::Entry;

/// The path of all requests on the peer port.
pub const PATH: &str = api::access::Route::Feed.path();

const PLAIN: u8 = 0;
const DEFLATE: u8 = 1;
/// Messages below this number of bytes are not compressed.
const SHORT: usize = 1 << 10;
/// The size in bytes of a sample from the middle of a long message. The message is compressed only if the
/// sample shrinks, since deflating encrypted or compressed values gains nothing, and is slower than sending
/// them.
const SAMPLE: usize = 32 << 10;
/// The longest message, before and after decompression. It must hold any entry that `--max-request-bytes`
/// admits.
pub const LONGEST: usize = 2 << 30;

/// Encodes and compresses a message.
pub fn encode(message: &impl Message) -> Bytes {
    let mut plain = vec![PLAIN];
    plain.extend(message.encode_to_vec());
    let is_long = plain.len() >= 4 * SAMPLE;
    if plain.len() < SHORT || is_long && deflate(&plain[plain.len() / 2..][..SAMPLE]).is_none() {
        return plain.into();
    }
    deflate(&plain[1..]).unwrap_or(plain).into()
}

/// Compresses `bytes`. Returns None unless that saves a twentieth.
fn deflate(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut encoder = DeflateEncoder::new(vec![DEFLATE], Compression::fast());
    let compressed = encoder.write_all(bytes).and_then(|()| encoder.finish()).ok()?;
    (compressed.len() < bytes.len() - bytes.len() / 20).then_some(compressed)
}

/// The inverse of [`encode`]. None if the bytes are malformed.
pub fn decode<M: Message + Default>(bytes: &Bytes) -> Option<M> {
    match *bytes.first()? {
        PLAIN => M::decode(bytes.slice(1..)).ok(),
        DEFLATE => {
            let mut plain = Vec::new();
            DeflateDecoder::new(&bytes[1..]).take(LONGEST as u64 + 1).read_to_end(&mut plain).ok()?;
            (plain.len() <= LONGEST).then(|| M::decode(Bytes::from(plain)).ok())?
        }
        _ => None,
    }
}

/// A request of a replica.
#[derive(Clone, PartialEq, Message)]
pub struct Request {
    /// The replica's cluster; 0 if it has no data.
    #[prost(fixed64, tag = "1")]
    pub cluster_id: u64,
    /// The incarnation of that cluster.
    #[prost(fixed64, tag = "2")]
    pub incarnation: u64,
    /// The replica's ID.
    #[prost(fixed64, tag = "3")]
    pub replica: u64,
    /// The replica's last entry.
    #[prost(message, required, tag = "4")]
    pub position: Position,
    /// The number of replicas that have relayed the request. In a request that has the field `promoted`, 1
    /// means that the receiver must not pass the request on.
    #[prost(uint32, tag = "5")]
    pub hops: u32,
    /// Announces that a replica is about to be promoted without a fence, as in a failover. The value is that
    /// replica's name. Set only in a request without a `call`.
    #[prost(string, optional, tag = "6")]
    pub promoted: Option<String>,
    /// With a request for a snapshot: the report of the replica.
    #[prost(message, optional, tag = "7")]
    pub report: Option<Replica>,
    /// The request's place among the requests in flight.
    #[prost(message, optional, tag = "8")]
    pub turn: Option<Turn>,
    /// The call. A request without one only asks for [`Response::source`] and [`Response::followers`].
    #[prost(oneof = "Call", tags = "10, 11, 12, 13, 14, 15, 16, 17, 18")]
    pub call: Option<Call>,
}

/// The place of a request in a series, which the source serves in order.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Turn {
    /// The random ID of the series.
    #[prost(fixed64, tag = "1")]
    pub series: u64,
    /// The number of requests before this one.
    #[prost(uint64, tag = "2")]
    pub number: u64,
    /// Whether the previous request was still in flight when this one was sent. If so, the source continues
    /// where its response to the previous request ends, and ignores this request's position or offset.
    #[prost(bool, tag = "3")]
    pub waits: bool,
    /// The ID of the only source that may serve the request, since a load balancer can send the requests of a
    /// series to different sources. 0 until a source has responded.
    #[prost(fixed64, tag = "4")]
    pub source: u64,
    /// The bytes of entries that the replica wants.
    #[prost(uint64, tag = "5")]
    pub bytes: u64,
}

/// The identity of a log entry, by which a replica and its source compare their histories.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Position {
    /// Its index.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// Its term.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// The checksum of its data; none if it is known only from a snapshot.
    #[prost(fixed32, optional, tag = "3")]
    pub checksum: Option<u32>,
}

impl Position {
    /// The position of `entry`.
    pub fn of(entry: &Entry) -> Position {
        Position { index: entry.index.0, term: entry.term.0, checksum: Some(crc32c::crc32c(&entry.data)) }
    }

    /// Whether two positions can be the same entry. The checksums are compared too, because a cluster that
    /// was rolled back to older disks can write another entry with the same index and term.
    pub(crate) fn matches(self, other: Position) -> bool {
        let checksums = self.checksum.zip(other.checksum);
        (self.index, self.term) == (other.index, other.term)
            && checksums.is_none_or(|(one, other)| one == other)
    }
}

/// What a replica asks for.
#[derive(Clone, PartialEq, Oneof)]
pub enum Call {
    /// The entries after the position.
    #[prost(message, tag = "10")]
    Feed(Reports),
    /// The next piece of a snapshot.
    #[prost(message, tag = "11")]
    Snapshot(NextPiece),
    /// The commit index, confirmed by a quorum.
    #[prost(message, tag = "12")]
    ReadIndex(()),
    /// Proposes commands, in this order.
    #[prost(message, tag = "13")]
    Propose(Commands),
    /// Renews leases.
    #[prost(message, tag = "14")]
    Renew(Leases),
    /// The remaining time of a lease.
    #[prost(message, tag = "15")]
    TimeToLive(LeaseTimeToLiveRequest),
    /// The IDs of the members, if all of them would honour a fence.
    #[prost(message, tag = "16")]
    CheckMembers(()),
    /// Requests the hash of the store on which a majority of the voters agrees. The value is the hash's
    /// maximum age, in milliseconds.
    #[prost(uint64, tag = "17")]
    Hash(u64),
    /// A member's check of the replica at this peer URL, before its promotion.
    #[prost(string, tag = "18")]
    ReplicaCheck(String),
}

/// The state of a cluster, to be compared with a replica's.
#[derive(Clone, PartialEq, Message)]
pub struct Hash {
    /// etcd's hash of the keys.
    #[prost(fixed32, tag = "1")]
    pub hash: u32,
    /// The last revision that was hashed.
    #[prost(int64, tag = "2")]
    pub revision: i64,
    /// The compacted revision at that time.
    #[prost(int64, tag = "3")]
    pub compact_revision: i64,
    /// The version of the computation of `states`: [`apply::STATE_FORMAT`].
    #[prost(uint32, tag = "4")]
    pub state_format: u32,
    /// The checksums of users, roles, leases and members, by the Raft index at which they were computed.
    #[prost(btree_map = "uint64, fixed64", tag = "5")]
    pub states: BTreeMap<u64, u64>,
    /// True if the source knows that every store with the same history has this hash. That does not hold for
    /// an empty, compacted store, where equal histories can have different hashes.
    #[prost(bool, tag = "6")]
    pub is_unambiguous: bool,
}

/// A member's view of a replica that is about to be promoted.
#[derive(Clone, PartialEq, Message)]
pub struct ReplicaCheck {
    /// The ID of the process at the replica's peer URL; 0 if none responds.
    #[prost(fixed64, tag = "1")]
    pub reached: u64,
    /// The member's settings that clients would notice, by flag.
    #[prost(btree_map = "string, string", tag = "2")]
    pub settings: BTreeMap<String, String>,
}

/// The status reports of a replica and of those that follow it. Empty in most requests.
#[derive(Clone, PartialEq, Message)]
pub struct Reports {
    /// The sender comes first.
    #[prost(message, repeated, tag = "1")]
    pub replicas: Vec<Replica>,
    /// The peer URLs of the sender.
    #[prost(string, repeated, tag = "2")]
    pub peer_urls: Vec<String>,
}

/// A request for the next piece of a snapshot.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct NextPiece {
    /// The transfer; 0 begins one.
    #[prost(fixed64, tag = "1")]
    pub transfer: u64,
    /// The bytes that have arrived.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
    /// The bytes that the replica wants at a time; 0 leaves that to the source.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    /// Whether the replica accepts snapshots in Cairn's own format, a sequence of key-value *pairs*. Always
    /// true, since a source of release 0.8.0 refuses a replica that leaves it out.
    #[prost(bool, tag = "4")]
    pub accepts_pairs: bool,
}

/// Commands for the log.
#[derive(Clone, PartialEq, Message)]
pub struct Commands {
    /// The data of their entries.
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub data: Vec<Bytes>,
}

/// The leases to renew.
#[derive(Clone, PartialEq, Message)]
pub struct Leases {
    /// Their IDs.
    #[prost(int64, repeated, tag = "1")]
    pub ids: Vec<i64>,
}

/// The response of a source. It has a refusal, or the fields for its call.
#[derive(Clone, PartialEq, Message)]
pub struct Response {
    /// The process that responds.
    #[prost(message, required, tag = "1")]
    pub source: Source,
    /// Why the call was not served.
    #[prost(message, optional, tag = "2")]
    pub refusal: Option<Refusal>,
    /// Encoded entries.
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pub entries: Vec<Bytes>,
    /// A piece of a snapshot.
    #[prost(message, optional, tag = "4")]
    pub piece: Option<Piece>,
    /// The read index.
    #[prost(uint64, tag = "5")]
    pub read_index: u64,
    /// The positions, in the request, of the commands that were too large to be proposed.
    #[prost(uint32, repeated, tag = "6")]
    pub too_large: Vec<u32>,
    /// The new TTL of each renewed lease, as the leader reports it to members.
    #[prost(int64, repeated, tag = "7")]
    pub ttls: Vec<i64>,
    /// The response to [`Call::TimeToLive`]; none if there is no such lease.
    #[prost(message, optional, tag = "8")]
    pub time_to_live: Option<LeaseTimeToLiveResponse>,
    /// The IDs of the members.
    #[prost(fixed64, repeated, tag = "9")]
    pub members: Vec<u64>,
    /// The hash of the cluster.
    #[prost(message, optional, tag = "10")]
    pub hash: Option<Hash>,
    /// The member's check of a replica before its promotion.
    #[prost(message, optional, tag = "11")]
    pub replica_check: Option<ReplicaCheck>,
    /// Without a call, for a replica of the source's incarnation: the peer URLs of the source's direct
    /// followers.
    #[prost(string, repeated, tag = "12")]
    pub followers: Vec<String>,
}

/// A member or a replica, as it describes itself.
#[derive(Clone, PartialEq, Message)]
pub struct Source {
    /// Its ID.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// Its cluster.
    #[prost(fixed64, tag = "2")]
    pub cluster_id: u64,
    /// [`apply::Lineage::incarnation`].
    #[prost(fixed64, tag = "3")]
    pub incarnation: u64,
    /// The incarnation whose replica was promoted to this cluster, or 0.
    #[prost(fixed64, tag = "4")]
    pub predecessor: u64,
    /// Whether the predecessor has handed over, so that this incarnation has all its revisions.
    #[prost(bool, tag = "5")]
    pub is_continuous: bool,
    /// The IDs of the replicas through which this source gets entries, and its own ID if it is a replica.
    /// Empty for a member.
    #[prost(fixed64, repeated, tag = "6")]
    pub path: Vec<u64>,
    /// The newest term that it knows.
    #[prost(uint64, tag = "7")]
    pub term: u64,
    /// The leader; 0 if it has none, or is cut off.
    #[prost(fixed64, tag = "8")]
    pub leader: u64,
    /// Its applied index.
    #[prost(uint64, tag = "9")]
    pub applied: u64,
    /// Whether the source serves a series in order. Always true, since a replica of release 0.8.0 refuses a
    /// source that leaves it out.
    #[prost(bool, tag = "10")]
    pub keeps_turns: bool,
    /// Whether it is a replica whose history its own source has abandoned.
    #[prost(bool, tag = "11")]
    pub is_abandoned: bool,
}

impl Source {
    /// Whether this source has all revisions of `incarnation`, after a planned promotion.
    pub fn continues(&self, incarnation: u64) -> bool {
        self.is_continuous && self.predecessor == incarnation
    }
}

/// A piece of a snapshot, in Cairn's own format.
#[derive(Clone, PartialEq, Message)]
pub struct Piece {
    /// The transfer.
    #[prost(fixed64, tag = "1")]
    pub transfer: u64,
    /// The encoded [`raft::SnapshotMeta`]. Empty while the source prepares the snapshot.
    #[prost(bytes = "bytes", tag = "2")]
    pub meta: Bytes,
    /// The revision of the snapshot.
    #[prost(int64, tag = "3")]
    pub revision: i64,
    /// The length of all pieces.
    #[prost(uint64, tag = "4")]
    pub length: u64,
    /// The bytes at the requested offset.
    #[prost(bytes = "bytes", tag = "5")]
    pub bytes: Bytes,
    /// A lower bound of the bytes that the snapshot's state occupies without compression.
    #[prost(uint64, tag = "6")]
    pub live_bytes: u64,
}

/// Why a source does not serve a call.
#[derive(Clone, PartialEq, Message)]
pub struct Refusal {
    /// A [`Reason`].
    #[prost(enumeration = "Reason", tag = "1")]
    pub reason: i32,
    /// The explanation for operators. It continues a sentence that begins with the URL of the source.
    #[prost(string, tag = "2")]
    pub text: String,
    /// Set if the requesting replica still has the data of the cluster from before the source's promotion.
    /// This is the [`apply::Succession`] as JSON: a description of the promotion, which the replica can apply
    /// instead of fetching a snapshot.
    #[prost(bytes = "bytes", tag = "3")]
    pub succession: Bytes,
}

impl Refusal {
    /// A refusal with its explanation.
    pub fn new(reason: Reason, text: impl Into<String>) -> Refusal {
        Refusal { reason: reason.into(), text: text.into(), succession: Bytes::new() }
    }
}

/// The kinds of refusals. Except with `Unknown`, the call has had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum Reason {
    /// The outcome is unknown.
    Unknown = 0,
    /// The source cannot serve the call at present.
    Unavailable = 1,
    /// The source has too much work.
    Busy = 2,
    /// The source's log begins after the replica's position.
    NeedsSnapshot = 3,
    /// The source has the replica's incarnation, but other entries.
    Diverged = 4,
    /// The source will never serve this replica, unless an operator changes something.
    Incompatible = 5,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_messages_are_compressed() {
        let response =
            Response { entries: vec![Bytes::from("registry/pods/"); 10_000], ..Response::default() };
        let encoded = encode(&response);
        assert!(encoded.len() < response.encoded_len() / 10, "{} bytes", encoded.len());
        assert_eq!(decode(&encoded), Some(response));
        assert_eq!(decode::<Response>(&Bytes::from_static(b"404 page not found")), None);
    }

    #[test]
    fn a_request_keeps_its_encoding() {
        let bytes = b"\0\x09\x01\0\0\0\0\0\0\0\x11\x02\0\0\0\0\0\0\0\x22\x04\x08\x05\x10\x03\x62\0";
        let position = Position { index: 5, term: 3, checksum: None };
        let request = Request {
            cluster_id: 1,
            incarnation: 2,
            position,
            call: Some(Call::ReadIndex(())),
            ..Request::default()
        };
        assert_eq!(decode(&Bytes::from_static(bytes)), Some(request));
    }
}
