//! Replicas: processes that apply a cluster's committed entries without being members.
//!
//! # Problem
//!
//! Each member of a Raft cluster costs the leader work, and a distant one delays elections. A process that
//! only serves reads, or stands by to replace the cluster, needs the data but no vote.
//!
//! # Idea
//!
//! A replica *pulls*. It requests the entries after its last one from its *source*, a member or another
//! replica, and the source holds the request until there are some. These entries are the *feed*. The source
//! queues nothing for a replica, so a slow replica costs it only a bounded part of its log. A replica that
//! has fallen behind that log fetches a snapshot.
//!
//! ```text
//!   member ◀── Feed, Snapshot ──── replica ◀── Feed, Snapshot ──── replica
//!          ◀── ReadIndex, Propose ─┘ relays ◀── ReadIndex, Propose ─┘
//! ```
//!
//! A write is an encoded log entry with its user's name, as a Raft follower would forward it. The replica
//! responds to the client when that entry comes back through the feed. A linearizable read gets a read index
//! from a member, and waits until the replica has applied that index. The replica makes one such read every
//! second: it is *current* while the last successful one began within `--replica-max-lag`.
//!
//! A replica can be *promoted* to the first member of a new cluster. In a planned promotion, the old cluster
//! is first *fenced*, so that it refuses writes, and then *hands over* to the replica. A *failover* is a
//! promotion without the old cluster. The *incarnation* is a random ID of a cluster's history, which changes
//! with each restore, forced start and promotion. The *lineage* is the replicated record of the incarnation,
//! its predecessor and the fence. A replica's history is *abandoned* if its sources have continued with
//! another one, as after a restore. A *follower* of a source is a replica that fetches directly from it, and
//! sends it status *reports*. A *series* is a sequence of requests that may be in flight together, and a
//! request's *turn* is its place in the series.
//!
//! # What a source checks
//!
//! | the request has | the source refuses |
//! |---|---|
//! | the cluster ID and the incarnation ([`apply::Lineage`]) | another cluster, or a restored, forced or promoted one |
//! | the index, term and checksum of the replica's last entry | if the source has not reached that index, or has another entry there |
//! | the replica's ID | if the source itself copies from that replica, which would form a cycle |
//!
//! The crate has no clock, files or sockets. They come from a [`Host`], which is `server` or `sim`.
//!
//! | module | contents |
//! |---|---|
//! | [`wire`] | requests, responses and their compression |
//! | `feed`, `source` | the recent entries and the known replicas of a source, and its responses |
//! | `upstream` | what a replica knows about its sources, and the requests that wait for one |
//! | `follow` | the tasks of a replica |
//! | `sources` | which sources and other replicas a replica knows, and which source it prefers |
//! | `series` | keeps several requests to a distant source in flight, and in order |
//! | `window` | decides the number, the size and the pace of those requests |
//! | `download` | fetches a snapshot |
//! | [`fence`] | the steps of a planned promotion |

mod download;
mod feed;
pub mod fence;
mod follow;
mod host;
mod series;
mod source;
mod sources;
mod upstream;
mod window;
pub mod wire;

pub use datadir::LearnedPeers;
pub use download::download;
pub use feed::{Feed, is_gone};
pub use follow::{decode_entries, run};
pub use host::{Error, Host, Link, ReplicaHost};
pub use source::{describe, respond};
pub use sources::find_successor;
pub use upstream::{Forwarded, Upstream, call};
