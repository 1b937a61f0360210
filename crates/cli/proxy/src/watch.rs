//! Watches: equal watchers share one watch of the cluster.
//!
//! **Problem.** Ten thousand clients that watch the same keys cost a cluster ten thousand copies of every
//! event.
//!
//! **Idea.** Watchers are equal if they have the same keys, filters and credentials, and agree on previous
//! values ([`Kind`](kind::Kind)). A [`Feed`](feed::Feed) keeps the latest events of a kind, encoded once, and
//! each watcher reads them at its own pace, from its own revision on.
//!
//! ```text
//!   cluster ──▶ feed: 41 42 45 47      position 47: all events up to there have arrived
//!                     ▲        ▲
//!             a slow client    all others
//! ```
//!
//! If a watcher starts in the past, or its client has not read for long, it may need a revision that the feed
//! does not have. Then it gets a feed of its own from that revision on, and moves to the common one as soon
//! as that feed has the watcher's next revision. So memory is bounded, watchers do not wait for each other,
//! and each gets every event once, since its position is a revision.
//!
//! A watcher without a start revision starts after the newest revision in any response of this proxy, once
//! the cluster has confirmed that its client may read the keys. The client gets the `created` response only
//! when the cluster has created the watch of its feed. If the cluster refuses that watch later, the streams
//! of its readers are closed, so no watcher stays silent. A lost permission cancels only the watchers of that
//! feed, as at a member.
//!
//! | module | contents |
//! |---|---|
//! | `piece` | encoded events |
//! | `kind` | which watchers are equal |
//! | `feed` | a watch of the cluster, with its latest events |
//! | `feeds` | all feeds, and which watcher reads which |
//! | `mailbox` | the watchers of a stream whose feeds may have new events |
//! | `stream` | a client's stream: its requests, its watchers, and its responses |

mod feed;
mod feeds;
mod kind;
mod mailbox;
mod piece;
mod stream;
#[cfg(test)]
mod tests;

pub(crate) use feeds::Feeds;
pub(crate) use stream::responses;
