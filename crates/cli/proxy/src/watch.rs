//! Watches: equal watchers share one watch of the cluster.
//!
//! **Problem.** Ten thousand clients that watch the same keys cost a cluster ten thousand copies of every
//! event.
//!
//! **Idea.** Watchers are equal if they have the same keys, filters and credentials, and the same `prev_kv`
//! flag. Equal watchers are of one [`Kind`](kind::Kind). A [`Feed`](feed::Feed) keeps the latest events of a
//! kind, encoded once, and each watcher reads them at its own pace, from its own revision on.
//!
//! ```text
//!   cluster ──▶ feed: 41 42 45 47      position 47: all events up to there have arrived
//!                     ▲        ▲
//!             a slow client    all others
//! ```
//!
//! If a watcher starts in the past, or its client has not read for long, it may need a revision that the feed
//! does not have. Then it gets a feed of its own from that revision on, and moves to the shared feed as soon
//! as the shared feed has the watcher's next revision. So memory is bounded, and watchers do not wait for
//! each other. A watcher's position is a revision, which means the same in every feed, so the watcher gets
//! every event exactly once.
//!
//! A watcher without a start revision starts after the newest revision in any response of this proxy, once
//! the cluster has confirmed that its client may read the keys. The client gets the `created` response only
//! when the cluster has created the watch of its feed. If the cluster later refuses a feed's watch, the proxy
//! closes the client streams of all watchers of that feed, so that none waits for events that never come. If
//! the reason is a lost permission, only the feed's watchers are canceled and their streams stay open, as at
//! a member.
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
