//! Keeps on disk when revisions were written, so that a member knows it after a restart too. `calls/times.rs` gets
//! the times that it has missed from its peers.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;

use time_index::{Found, Journal, Write, time_text, unix_time};

use crate::background;
use crate::bootstrap::or_warn;
use crate::member::Member;

/// How often new notes are written, and when a failed write is repeated.
const INTERVAL: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_secs(600);

/// The file while it grows.
pub(crate) struct MomentsFile {
    journal: Journal,
    /// None until it is written anew.
    file: Option<File>,
}

impl MomentsFile {
    /// Writes what the file lacks; see [`Journal::next_write`].
    fn update(&mut self, member: &Member, now: Duration, running: i64) {
        let write = self.journal.next_write(member.moments(), now, running);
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

/// Reads what earlier processes have noted, before anything is applied. `last` is the last entry in the log.
pub(crate) fn resume(member: &Member, last: u64) {
    member.moments().fall_behind();
    let (dir, journal) = (member.config().dir(), Journal::new(member.cluster_id(), member.id()));
    if let Some(bytes) = or_warn(dir.read_revision_times())
        && !journal.restore(member.moments(), &bytes, last)
    {
        or_warn::<()>(Err(datadir::Error::Damaged(dir.revision_times())));
    }
    *member.moments_file.lock() = Some(MomentsFile { journal, file: None });
    save(member);
}

/// Fills the gaps of this member from what a peer has shared.
pub(crate) fn inherit(member: &Member, shared: &[u8]) {
    if member.moments().inherit(shared)
        && let Some(open) = &mut *member.moments_file.lock()
    {
        open.journal.rewrite_from(Duration::ZERO);
        open.update(member, member.now(), unix_time());
    }
}

/// Whether the file lacks notes. It does not wait for a thread that writes the file.
fn is_outdated(member: &Member) -> bool {
    let Some(open) = member.moments_file.try_lock() else { return false };
    open.as_ref().is_some_and(|open| open.journal.is_due(member.moments(), member.now()))
}

fn save(member: &Member) {
    if let Some(open) = &mut *member.moments_file.lock() {
        open.update(member, member.now(), unix_time());
    }
}

/// See [`time_index::Moments::at`].
///
/// # Errors
/// This member does not know it. The message has the nearest times that it knows.
pub fn revision_at(member: &Member, time: i64) -> Result<Found, String> {
    member.moments().note(unix_time());
    member.moments().at(time).map_err(|(until, since)| {
        let known = match (until.map(time_text), since.map(time_text)) {
            (None, None) => "it has not recorded the time of any revision yet".to_owned(),
            (None, Some(since)) => format!("its records begin at {since}"),
            (Some(until), None) => format!("its records end at {until}"),
            (Some(until), Some(since)) => {
                format!("its records have a gap from {until} to {since}, which another member may cover")
            }
        };
        format!("this member does not know which revision was current at {}; {known}", time_text(time))
    })
}

/// Makes the notes at each tick of the clock thread.
#[derive(Default)]
pub(crate) struct Ticker {
    /// A time, and the commit index then, which this member has not applied yet.
    awaited: Option<(i64, u64)>,
}

impl Ticker {
    pub(crate) fn tick(&mut self, member: &Member) {
        let (raft, moments, now) = (member.raft(), member.moments(), unix_time());
        if raft.leader() == 0 {
            moments.fall_behind();
        }
        // First, so that a leader that was paused does not confirm the time of the pause.
        moments.note(now);
        if raft.is_alone() {
            moments.confirm(None);
        } else if raft.is_leader() {
            let (time, committed) = *self.awaited.get_or_insert((now, raft.committed()));
            if raft.applied() >= committed {
                moments.confirm(Some(time));
                self.awaited = None;
            }
        } else {
            self.awaited = None;
        }
    }
}

/// Writes the last notes.
pub(crate) fn finish(member: &Member) {
    member.moments().close(unix_time());
    if let Some(mut open) = member.moments_file.lock().take() {
        open.update(member, Duration::MAX, i64::MAX);
    }
}

/// Keeps the map and its file complete, until the member stops.
pub(crate) async fn monitor(member: &Arc<Member>) {
    tokio::join!(observe(member), crate::calls::times::collect(member));
}

/// Writes notes as they are made, and finds out when this member knows everything again.
async fn observe(member: &Arc<Member>) {
    loop {
        controllers::sleep_until_aligned_tick(&**member, INTERVAL).await;
        member.moments().note(unix_time());
        // Only a round trip shows a follower that no entries are on their way to it.
        let follows = !member.raft().is_leader() && member.raft().leader() != 0;
        let asked_at = unix_time();
        if (follows || member.moments().is_behind()) && member.linearize().await.is_ok() {
            member.moments().confirm((!member.raft().is_alone()).then_some(asked_at));
            member.moments().catch_up(unix_time());
        }
        if is_outdated(member) {
            background::with_files(member, save).await;
        }
    }
}
