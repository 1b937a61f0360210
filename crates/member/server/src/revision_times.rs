//! Maintains the member's time index, which records when revisions were written, and saves it to disk for the
//! next start. The index consists of *samples*, each of which pairs a time with the revision that was current
//! then. `calls/times.rs` fetches missing samples from peers.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;

use time_index::{Found, Journal, Write, time_text, unix_time};

use crate::background;
use crate::bootstrap::or_warn;
use crate::member::Member;

/// The interval at which new samples are written.
const INTERVAL: Duration = Duration::from_secs(1);
/// The delay before the file is written again after a failed write.
const RETRY: Duration = Duration::from_secs(600);

/// The file of the time index, which is open for appending.
pub(crate) struct TimeIndexFile {
    /// Tracks which samples the file has, and encodes the next write.
    journal: Journal,
    /// None after the start and after a failed write, until the whole file has been rewritten.
    file: Option<File>,
}

impl TimeIndexFile {
    /// Writes the samples that the file lacks. `now` is the member's clock, and `current_second` is the
    /// current Unix time, whose second is not complete yet.
    fn update(&mut self, member: &Member, now: Duration, current_second: i64) {
        let write = self.journal.next_write(member.time_index(), now, current_second);
        if let Err(error) = self.write(member, write) {
            tracing::warn!(
                %error,
                "cannot save the times of revisions to disk; retrying later. If this member restarts first, \
                 it may be unable to find the revision for a recent point in time"
            );
            self.file = None;
            self.journal.rewrite_from(now.saturating_add(RETRY));
        }
    }

    fn write(&mut self, member: &Member, write: Write) -> io::Result<()> {
        match (write, &mut self.file) {
            (Write::Append(bytes), Some(file)) => file.write_all(&bytes)?,
            (Write::Append(_), None) => {}
            (Write::Replace(bytes), file) => {
                let dir = member.config().dir();
                dir.replace_revision_times(&bytes)?;
                *file = Some(OpenOptions::new().append(true).open(dir.revision_times())?);
            }
        }
        Ok(())
    }
}

/// Loads the samples that were saved before the restart. Call it before any entry is applied. `last` is the
/// index of the last entry in the log.
pub(crate) fn resume(member: &Member, last: u64) {
    // Sampling pauses until the member has caught up, because it first applies entries that were written long
    // ago.
    member.time_index().fall_behind();
    let dir = member.config().dir();
    let journal = Journal::new(member.cluster_id(), member.id());
    if let Some(bytes) = or_warn(dir.read_revision_times())
        && !journal.restore(member.time_index(), &bytes, last)
    {
        or_warn::<()>(Err(datadir::Error::Damaged(dir.revision_times())));
    }
    *member.time_index_file.lock() = Some(TimeIndexFile { journal, file: None });
    save(member);
}

/// Fills the gaps in this member's time index from `shared`, the encoded samples of a peer.
pub(crate) fn inherit(member: &Member, shared: &[u8]) {
    if member.time_index().inherit(shared)
        && let Some(index_file) = &mut *member.time_index_file.lock()
    {
        index_file.journal.rewrite_from(Duration::ZERO);
        index_file.update(member, member.now(), unix_time());
    }
}

/// Whether the file lacks samples. Returns false instead of waiting if another thread is writing the file.
fn is_outdated(member: &Member) -> bool {
    let Some(index_file) = member.time_index_file.try_lock() else { return false };
    index_file.as_ref().is_some_and(|index_file| index_file.journal.is_due(member.time_index(), member.now()))
}

fn save(member: &Member) {
    if let Some(index_file) = &mut *member.time_index_file.lock() {
        index_file.update(member, member.now(), unix_time());
    }
}

/// The member does not know which revision was current at a time. All fields are Unix times.
#[derive(Debug, thiserror::Error)]
#[error("this member does not know which revision was current at {}; {}", time_text(*.time), self.records())]
pub struct UnknownTime {
    /// The requested time.
    time: i64,
    /// The nearest earlier time that the member knows.
    until: Option<i64>,
    /// The nearest later time that the member knows.
    since: Option<i64>,
}

impl UnknownTime {
    /// Describes the member's records around the requested time.
    fn records(&self) -> String {
        match (self.until.map(time_text), self.since.map(time_text)) {
            (None, None) => "it has not recorded the time of any revision yet".to_owned(),
            (None, Some(since)) => format!("its records begin at {since}"),
            (Some(until), None) => format!("its records end at {until}"),
            (Some(until), Some(since)) => {
                format!("its records have a gap from {until} to {since}, which another member may cover")
            }
        }
    }
}

/// The revision that was current at the Unix time `time`.
///
/// # Errors
/// The member has no sample for that time. The message names the nearest times that it knows.
pub fn revision_at(member: &Member, time: i64) -> Result<Found, UnknownTime> {
    member.time_index().sample(unix_time());
    member.time_index().at(time).map_err(|(until, since)| UnknownTime { time, until, since })
}

/// Takes a sample at each tick of the clock thread. On the leader, it also *confirms* a time: it records that
/// this member has applied all that was committed before then. Sampling stops without regular confirmations.
#[derive(Default)]
pub(crate) struct Ticker {
    /// A time and the commit index at that time. The time is confirmed once this member has applied that
    /// index.
    awaited: Option<(i64, u64)>,
}

impl Ticker {
    pub(crate) fn tick(&mut self, member: &Member) {
        let raft = member.raft();
        let time_index = member.time_index();
        let now = unix_time();
        if raft.leader() == 0 {
            time_index.fall_behind();
        }
        // The sample is taken before the new confirmation. After a pause of the process, the sampling then
        // finds the previous confirmation expired, and does not count the pause as a time at which this
        // member was up to date.
        time_index.sample(now);
        if raft.is_alone() {
            // The only voter cannot lag, so its confirmation has no time limit.
            time_index.confirm(None);
        } else if raft.is_leader() {
            let (time, committed) = *self.awaited.get_or_insert((now, raft.committed()));
            if raft.applied() >= committed {
                time_index.confirm(Some(time));
                self.awaited = None;
            }
        } else {
            self.awaited = None;
        }
    }
}

/// Writes the last samples when the member stops.
pub(crate) fn finish(member: &Member) {
    member.time_index().close(unix_time());
    if let Some(mut index_file) = member.time_index_file.lock().take() {
        // Passing the latest possible times makes the journal write all remaining samples now, including that
        // of the current second.
        index_file.update(member, Duration::MAX, i64::MAX);
    }
}

/// Keeps the time index and its file complete, until the member stops.
pub(crate) async fn monitor(member: &Arc<Member>) {
    tokio::join!(observe(member), crate::calls::times::collect(member));
}

/// Saves new samples, and uses read rounds to find out when a follower's time index is current.
async fn observe(member: &Arc<Member>) {
    loop {
        controllers::sleep_until_aligned_tick(&**member, INTERVAL).await;
        member.time_index().sample(unix_time());
        // Only a round trip to the leader proves to a follower that no entries are still on their way to it.
        let follows = !member.raft().is_leader() && member.raft().leader() != 0;
        let requested_at = unix_time();
        if (follows || member.time_index().is_behind()) && member.linearize().await.is_ok() {
            member.time_index().confirm((!member.raft().is_alone()).then_some(requested_at));
            member.time_index().catch_up(unix_time());
        }
        if is_outdated(member) {
            background::with_files(member, save).await;
        }
    }
}
