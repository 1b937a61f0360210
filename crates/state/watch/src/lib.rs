//! Sends events to watchers: in order, once, and completely.
//!
//! # The problem
//! A watcher names keys and a revision and receives every change of these keys from there on. There may be a
//! hundred thousand watchers. Some start far in the past, some read slowly or not at all, and history is
//! compacted meanwhile. The guarantees are etcd's:
//!
//! | promise      | here                                                                                  |
//! | ------------ | ------------------------------------------------------------------------------------- |
//! | ordered      | a watcher's revisions only grow                                                       |
//! | unique       | no event twice                                                                        |
//! | atomic       | all events of a revision in one response, or in marked fragments on request           |
//! | reliable     | no event missing; if compaction makes that impossible, `compact_revision`             |
//! | resumable    | from any revision that is not compacted                                               |
//! | bookmarkable | events or progress under header revision `r` mean that everything up to `r` was sent  |
//!
//! # The idea
//! A [`Hub`] holds the watchers of one thread. It does no I/O and reads no clock: [`Hub::publish`] adds
//! batches of events, [`Hub::create`] and similar methods take requests, and [`Hub::next`] returns the next
//! response of a stream. All calls are on one thread, so a watcher is always created between two batches.
//!
//! A watcher is in one of two states, named as in etcd:
//!
//! * **Synced**: all published events are in its queue or were sent. A batch is matched against groups of
//!   watchers with the same range and filters (single keys by hash, ranges by an interval tree). The groups
//!   that match the same events get one delivery, which the queues of all their members share and which is
//!   encoded once, when it is first sent. Each further watcher costs only an entry in its queue, and about
//!   thirty bytes at the start of its response.
//! * **Unsynced**: it reads history, in steps that [`Hub::next`] takes when its stream has nothing else to
//!   send. Watchers of one stream at the same position read together. The number of rows per step is limited,
//!   so that half a million revisions block the thread for many short periods and not for one long one. The
//!   events of keys that seldom change are found by the index instead, without reading the events of other
//!   keys. A step that is too long, or would wait for the disk, is read by the caller ([`DeferredStep`]).
//!
//! ```text
//!                    start ≤ published                       caught up
//!       create ─┬─────────────────────────▶ unsynced ───────────────────────▶ synced
//!               │                              │ ▲                               ▲ │
//!               │    start > published         │ │  no room in the stream,       │ │
//!               └──────────────────────────────┼─┼───────────────────────────────┘ │
//!                                              │ └──── or batches were lost ───────┘
//!                                              ▼
//!                  next revision compacted: sends its queue, then canceled
//! ```
//!
//! So memory is bounded without dropping watchers. The queues of a stream hold a limited number of bytes. A
//! watcher whose events exceed that limit becomes unsynced, takes no memory for later events, and continues
//! from history when the client reads again. If a batch is lost on its way to the thread, all watchers that
//! may need it become unsynced ([`Hub::skip_to`]).
//!
//! # Single responses and batches
//! Some clients read only the first event of a response, and some resume all watchers from the last header.
//! So a stream that **keeps up** gets one response for each revision and watcher, in the order of the
//! revisions, as from etcd. Events from history come with several revisions in one response. Such a response
//! follows the events that were published before the history was read.
//!
//! A stream whose client is too slow is **behind** ([`Hub::set_behind`]). Its watchers then take turns, each
//! with one response that can have several revisions. The `created` response of a new watcher does not wait
//! for these turns.
//!
//! # Progress
//!
//! A stream sends its responses in order. A progress response is queued when all watchers that it covers are
//! synced, and is therefore sent after all their events. Until then the request waits for the step that syncs
//! the last of them, even if that finds no events.
//!
//! # Terms
//!
//! - A *pair* is an encoded `mvccpb.KeyValue`. An event's *previous pair* is the one that it replaced
//!   (`prev_kv`).
//! - A *delivery* is a list of events that the queues of several watchers share.
//! - A *frame* is one encoded `WatchResponse`. Its *prefix* has the header and the flags, and its *body* has
//!   the events. *Long* events are too large to be encoded at once, and are encoded piece by piece while they
//!   are sent.
//! - A *registry* is a set of watchers that finds those matching a key. The hub has one for its synced
//!   watchers, and one for each *group* of unsynced watchers that need the same revision next.
//! - A *turn* is a watcher's entry in the order in which its stream sends. A response without events is a
//!   *barrier*: events that were queued before and after it are never sent in one response.
//! - `subs` is the hub's tables of streams and watchers. A `Key` is a handle into such a table, not a key of
//!   the store. `open` names the state of an open stream.
//! - *Packed* events are a long run of deletions in `mvcc`'s compact form. All other events are *listed*.
//! - `planted::is` enables a deliberate bug, in test builds only, to prove that the tests detect it.
//!
//! # An example
//!
//! One stream, three watchers, key `a` put at revisions 5 to 9, compacted at 7, published up to 9:
//!
//! | created with      | first response                        | then                                       |
//! | ----------------- | ------------------------------------- | ------------------------------------------ |
//! | start revision 0  | created, header revision 9            | nothing until `a` changes                  |
//! | start revision 8  | created, header revision 9            | events 8 and 9, under header revision 9    |
//! | start revision 6  | created, header revision 9            | canceled, compact revision 7, no revision  |
//!
//! # What is left out
//! Permissions ([`Hub::refuse`] reports a missing one), the loss of the leader, which ends the whole call
//! (see [`Hub::close_stream`]), and yielding the thread, which the caller can do after any call.

mod arena;
mod batch;
mod burst;
mod catch_up;
mod deferred;
mod delivery;
mod event_keys;
mod fan_out;
mod frame;
mod history;
mod hub;
mod inspect;
mod interest;
mod intervals;
mod long;
mod mix;
mod options;
mod progress;
mod queue_memory;
mod queued;
mod registry;
mod request;
mod respond;
mod send;
mod store;
mod stream;
mod subscriptions;
mod turns;
mod unsynced;
mod watcher;

pub use batch::Batch;
pub use deferred::DeferredStep;
pub use event_keys::EventKeys;
pub use frame::{Frame, Identity, Pieces};
pub use history::{Chunk, History, HistoryError, Previous};
pub use hub::{Counts, Hub, StreamId};
pub use interest::Interest;
pub use long::Measurement;
pub use mvcc::{Event, Events};
pub use options::Options;
pub use request::{Filters, WatchRequest};

// A hub is created on one thread and used on another, and frames are sent from others.
const _: () = {
    const fn crosses_threads<T: Send>() {}
    crosses_threads::<Hub>();
    crosses_threads::<Frame>();
    crosses_threads::<std::sync::Arc<Batch>>();
};
