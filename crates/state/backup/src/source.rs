//! What the writer needs from its member: the log, the state, leadership and time.

use std::time::Duration;

use apply::backups::Change;
use apply::{Cluster, Published};
use raft::{Entry, EntryKind, Index, Term};
use time_index::TimeIndex;

use crate::archive::{Archive, PendingFull};
use crate::attempts::Job;
use crate::error::Error;
use crate::manifest::{Manifest, Member, Parent, digest};
use crate::planted::{Fault, is_planted};
use crate::timeline::Route;
use crate::writer::TICK;

/// The member in which the writer runs. The server implements this trait, and so do the tests and the
/// simulator.
pub trait Source: Send + Sync {
    /// This member's id.
    fn id(&self) -> u64;

    /// The ids of the other members that are connected.
    fn peers(&self) -> Vec<u64>;

    /// All members of the cluster; empty if they are unknown.
    fn members(&self) -> Vec<Member> {
        Vec::new()
    }

    /// Whether another member is expected to register in the folder, by which it shows that it shares the
    /// backup location (see the module `members`). That is expected if the member can lead, responds, and
    /// runs a release that supports registration.
    fn should_register(&self, _member: u64) -> impl Future<Output = bool> {
        async { true }
    }

    /// The applied state of the cluster, which has the record of the backups.
    fn cluster(&self) -> Published<Cluster>;

    /// The IDs of all members.
    fn member_ids(&self) -> Vec<u64> {
        self.cluster().read(|cluster| cluster.members.keys().copied().collect())
    }

    /// Whether this member has caught up with its cluster since its start, and so knows the record.
    fn is_current(&self) -> bool {
        true
    }

    /// Commits a change of the record, if this member still leads in `term`. Returns true once the change is
    /// applied here.
    fn record(&self, change: Change, term: u64) -> impl Future<Output = bool> + Send;

    /// Where this member's data came from.
    fn beginning(&self) -> DataOrigin;

    /// The current term, whichever member leads.
    fn term(&self) -> u64 {
        self.leading_term().unwrap_or(0)
    }

    /// The term in which this member leads, as far as it knows, once it has applied the entries of earlier
    /// terms.
    fn leading_term(&self) -> Option<u64>;

    /// Whether the cluster is replaced by a promoted replica, which writes the backups from then on.
    fn has_handed_over(&self) -> bool {
        false
    }

    /// Whether this member's data differ from those of a majority. It then writes nothing, not even when it
    /// stops.
    fn differs_from_majority(&self) -> bool {
        false
    }

    /// Confirms with a quorum that this member still leads in `term`. If so, the member has applied all that
    /// was committed before the call.
    fn confirm(&self, term: u64) -> impl Future<Output = bool> + Send;

    /// Seconds since 1970, by a clock that may be wrong.
    fn time(&self) -> i64;

    /// The time since the start, by a clock that never jumps.
    fn elapsed(&self) -> Duration;

    /// Waits for `time`.
    fn sleep(&self, time: Duration) -> impl Future<Output = ()> + Send;

    /// Waits for at most `limit`. It returns earlier if the term, the leadership or the peers may have
    /// changed, or the log may have grown by an increment. The default implementation returns after at most a
    /// second.
    fn watch(&self, limit: Duration) -> impl Future<Output = ()> + Send {
        self.sleep(limit.min(TICK))
    }

    /// A random number.
    fn random(&self) -> u64;

    /// The time index, which has the last applied entry and the times of earlier ones.
    fn moments(&self) -> &TimeIndex;

    /// The bytes that the log has grown by since the member started.
    fn logged(&self) -> u64;

    /// The term of the entry `after`, and the following entries up to `upto`, as many as fit into `bytes`.
    /// The first of them is returned whatever its size, unless it is not on disk yet. None if the log no
    /// longer reaches back to `after`.
    fn read_log(
        &self,
        after: Index,
        upto: Index,
        bytes: usize,
    ) -> impl Future<Output = Result<Option<(Term, Vec<Entry>)>, Error>> + Send;

    /// Reads like [`Source::read_log`], but from the committed entries of the other connected members. A
    /// member that is new, or has installed a snapshot, lacks entries that the backups still need. An error
    /// means that a member may have the entries, but has not responded.
    fn read_log_of_peers(
        &self,
        _after: Index,
        _upto: Index,
    ) -> impl Future<Output = Result<Option<(Term, Vec<Entry>)>, Error>> + Send {
        async { Ok(None) }
    }

    /// The bytes of the member's database that are in use, or 0 if they are unknown.
    fn database_bytes(&self) -> u64 {
        0
    }

    /// Starts a snapshot of the member's state, for a full backup.
    fn take(&self) -> impl Future<Output = Result<PendingFull, Error>> + Send;

    /// Restores a route in the background with [`crate::replay_for_drill`], and compares the result with the
    /// member's own state.
    fn drill(&self, archive: &Archive, route: Route) -> impl Future<Output = Result<(), Error>>;

    /// Reports that a full backup or a pruning run is complete.
    fn completed(&self, _job: Job) {}

    /// Reports why a job that is due does not start. The call is repeated while the job waits.
    fn postponed(&self, _job: Job, _why: &str) {}

    /// Reports that no job is due, because this member does not lead.
    fn nothing_due(&self) {}
}

/// Where a member's data came from: a restore, a promotion, a forced start or an empty start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DataOrigin {
    /// The state that the member was restored from.
    pub parent: Option<Parent>,
    /// Whether the member was restored. This is also true after a restore from a snapshot file, which leaves
    /// `parent` empty. A promotion does not count.
    pub is_restored: bool,
    /// Whether this process was started with `--force-new-cluster`.
    pub is_forced: bool,
    /// The index of the entry at which a planned promotion has created this cluster.
    pub handover: Option<u64>,
    /// True unless an operator has chosen the initial state, by a restore, a promotion, a forced start or
    /// `--allow-empty-start`.
    pub is_unchosen: bool,
}

/// The most entries that [`fingerprint`] searches backwards to find one that holds a request
/// ([`is_request`]).
const LOOK_BACK: u64 = 256;

/// Reads the entries from `after + 1` to `upto` from this member's log, or from another member's if this
/// member's log no longer has them. A quorum can commit an entry before this member's disk has it. The
/// function then waits for that entry, so a returned list is never empty.
pub(crate) async fn read_log(
    source: &impl Source,
    (after, upto): (u64, u64),
    bytes: usize,
) -> Result<Option<(Term, Vec<Entry>)>, Error> {
    let needed = after + 1;
    // Wait for up to five seconds.
    for _ in 0..100 {
        match source.read_log(Index(after), Index(upto), bytes).await? {
            Some((_, entries)) if entries.is_empty() => {
                source.sleep(Duration::from_millis(50)).await;
            }
            None if !is_planted(Fault::ReadsOnlyOwnLog) => {
                return source.read_log_of_peers(Index(after), Index(upto)).await;
            }
            read => return Ok(read),
        }
    }
    Err(Error::Local(format!("cannot back up Raft entry {needed}: it is not in this member's WAL yet")))
}

/// An applied entry; none if no log has it any longer.
pub(crate) async fn entry_at(source: &impl Source, index: u64) -> Result<Option<Entry>, Error> {
    Ok(read_log(source, (index - 1, index), 0).await?.and_then(|(_, mut entries)| entries.pop()))
}

/// Whether an entry is a request, and so contains a random request ID.
pub(crate) fn is_request(entry: &Entry) -> bool {
    entry.kind == EntryKind::Normal && !entry.data.is_empty()
}

/// Identifies the log up to an applied entry. Returns `None` if no request is found among the last
/// [`LOOK_BACK`] entries that a log still has.
///
/// Index and term identify an entry only within one timeline: every new cluster has an empty entry 2 of
/// term 2. Requests carry a random id, though. So this hashes the entries from the last request on, and equal
/// fingerprints mean a common past.
pub(crate) async fn fingerprint(source: &impl Source, index: u64) -> Result<Option<String>, Error> {
    let mut bytes = Vec::new();
    for index in (1..=index).rev().take(LOOK_BACK as usize) {
        let Some(entry) = entry_at(source, index).await? else { break };
        bytes.extend(entry.encode());
        if is_request(&entry) {
            return Ok(Some(digest(&bytes)[..16].to_owned()));
        }
    }
    Ok(None)
}

/// Whether the member's log continues a manifest, that is, has the same entries up to the manifest's end;
/// `None` if the log begins too late to tell.
pub(crate) async fn continues(source: &impl Source, manifest: &Manifest) -> Result<Option<bool>, Error> {
    let end = manifest.end();
    let own = source.moments().newest(0);
    // No entry raises the revision by more than one.
    let most = end.revision.saturating_add_unsigned(own.index.saturating_sub(end.index));
    // The log cannot continue the manifest if it is shorter, or if its revision cannot follow from the
    // manifest's.
    if own.index < end.index || !(end.revision..=most).contains(&own.revision) {
        return Ok(Some(false));
    }
    Ok(fingerprint(source, end.index).await?.map(|found| found == manifest.end_entry().1))
}
