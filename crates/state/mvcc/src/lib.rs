//! Every key at every revision: the multi-version store.
//!
//! Clients read keys at past revisions, and watchers receive every change since the revision they name, while
//! writes continue. So nothing is overwritten: each change is a row of its own under its *revision*, and an
//! index in memory holds the revisions of each key. A *compaction* names the oldest revision that can still
//! be read, and removes everything that only older reads could see.
//!
//! | transaction | revision | row                                  | index                          |
//! |-------------|----------|--------------------------------------|--------------------------------|
//! | put a=1     | 2        | `2.0` a=1, created 2, version 1      | a: 2                           |
//! | put a=2, b=1 | 3       | `3.0` a=2, created 2, version 2; `3.1` b=1 | a: 2 3, b: 3             |
//! | delete a    | 4        | `4.0` tombstone of a                 | a: 2 3 †4, b: 3                |
//! | put a=3     | 5        | `5.0` a=3, created 5, version 1      | a: 2 3 †4 5, b: 3              |
//! | compact 4   |          | `2.0` and `3.0` go                   | a: †4 5, b: 3                  |
//! | compact 5   |          | `4.0` goes                           | a: 5, b: 3                     |
//!
//! All changes of a transaction share one *main* revision, and a *sub* revision numbers them: `3.1` is the
//! second change of revision 3. A transaction that changes nothing gets no revision. A *tombstone* is the row
//! of a deletion. It survives a compaction to its own revision, because a watch may start there.
//!
//! A row's contents are a *record*: an encoded `mvccpb.KeyValue`. A *version* is the index's entry for one
//! row. A *view* is a read snapshot of the rows in `backend`. A restore that raises the revision writes a
//! *bump row*, which has no key.
//!
//! A *selection* is the list of versions that match a query, before their records are read. A *live* key is
//! one that exists now. A long run of deletions is *packed* into one [`Deletions`] value; every other event
//! is *listed* as an [`Event`] of its own. A *long value* is one that `backend` stores apart from its row;
//! the *head* of a row is its record without the value. `work::count` counts steps, so that tests can bound
//! the cost of an operation without a clock.
//!
//! The rows and their `HashKV` are byte for byte etcd's; `backend` stores them. The parts of this crate:
//!
//! - `revision`, `record`, `event`: the key of a row, its contents, and a change as watchers receive it.
//!   `events` is a sequence of changes, in which long `deletions` are packed.
//! - `history` holds the versions of one key, `index` is the ordered map of all keys: a copy-on-write B-tree
//!   with counts. A snapshot of the index copies nothing, so ranges are walked without a lock. Counting a
//!   range at the current revision walks no keys.
//! - `write`: a transaction keeps its changes apart (`overlay`) and installs them before it publishes the
//!   revision. `read`, `select` and `fetch` execute a `query`: they first choose versions by the index alone,
//!   then read their records into few large buffers (`chunks`). A `list` reads them on demand through `rows`,
//!   so that a long response is never in memory as a whole, and `cost` estimates a query before it runs.
//!   `record_cache` caches the records of single keys.
//! - `replay` reads history in order of revisions, for watchers that are behind; `changes` visits it without
//!   copying.
//! - `usage`, `search`, `versions` and `differences` (in `inspect`) serve operators: what occupies the space,
//!   what a key was, and what has changed. They rely on the index, which keeps sums (`sizes`) beside its
//!   counts.
//! - `compaction` removes old revisions: for readers at once, on disk in bounded steps.
//! - `hash` computes the checksum of the history; `open` rebuilds the index from the rows, also for a
//!   snapshot of another member ([`Prepared`]).
//!
//! Invariants:
//!
//! - *Consistent snapshots.* A reader takes its revision, a snapshot of the index and a view of the rows
//!   under one lock. Rows are inserted before they are in the index and removed after the compaction was
//!   published, so every version in the index has its row.
//! - *One writer.* [`Writer`] is not cloned. Only compaction also changes the index, and it removes nothing
//!   that a permitted read can see.
//! - *Ordered removal.* The rows of a key are removed oldest first. A crash in between never leaves a deleted
//!   key without its tombstone; the compaction continues at the next start.
//!
//! Not here: permissions and the validation of requests (`apply`), leases except for their ids (`lease`), and
//! sending events (`watch`). Nothing here reads a clock.
//!
//! `planted::is` enables a deliberate bug, in test builds only, to prove that the tests detect it. A comment
//! "Planted: name" marks each such place.

mod by_value;
mod changes;
mod chunks;
mod compaction;
mod cost;
mod deleted_keys;
mod deletions;
mod error;
mod event;
mod events;
mod fetch;
mod hash;
mod history;
mod index;
mod inspect;
mod key_list;
mod list;
mod open;
mod overlay;
mod page_counts;
mod previous;
mod query;
mod rare_changes;
mod read;
mod record;
mod record_cache;
mod replay;
mod revision;
mod rows;
mod runs;
mod select;
mod sizes;
mod store;
mod top_k;
mod write;

pub use api::etcdserverpb::range_request::{SortOrder, SortTarget};
pub use api::key_range::KeyRange;
pub use backend::{Caches, Miss, if_cached, without_waiting};
pub use changes::Change;
pub use compaction::{CompactError, Progress, ProgressState, compact_revision, compacted_to};
pub use cost::Cost;
pub use deletions::Deletions;
pub use error::ReadError;
pub use event::Event;
pub use events::{Events, Span};
pub use hash::HashKv;
pub use history::KeyInfo;
pub use inspect::differences::{Difference, Differences, DifferencesQuery};
pub use inspect::scope::Scope;
pub use inspect::search::SearchQuery;
pub use inspect::usage::{Part, Usage, UsageQuery};
pub use inspect::versions::{PastVersion, Versions, VersionsQuery};
pub use list::RecordList;
pub use open::{IndexedRows, Opened};
pub use previous::PreviousRecords;
pub use query::{RangeQuery, RangeResult, Records};
pub use read::Selected;
pub use record::Record;
pub use replay::PastEvents;
pub use revision::Revision;
pub use sizes::Sizes;
pub use store::{Prepared, Store, Writer};
pub use write::{Committed, WriteTxn};
