//! Determines from a cluster's backup folder whether the cluster is running, and on which machines.
//!
//! A *reader* is a process that wants to know this. It writes a request note into the folder, and a running
//! leader responds within [`HEARTBEAT`] seconds with a *sign of life*: a new manifest, or a response note if
//! the leader has no full backup yet. Both kinds of sign name the members. A reader that cannot write waits
//! for the manifest that even an idle leader publishes periodically.

use std::collections::BTreeSet;
use std::time::Duration;

use time_index::unix_time;

use crate::archive::Archive;
use crate::catalog::{Cache, Catalog, RECHECK};
use crate::error::Error;
use crate::manifest::{Id, ManifestName, Member, PUBLISHED, digest};
use crate::search::HEARTBEAT;
use crate::session::IDLE_HEARTBEAT;
use crate::timeline::Timeline;

/// The prefix of a leader's response note. It begins with [`RECHECK`], the prefix of request notes, so
/// pruning removes both kinds of note after a day.
const RUNNING: &str = "recheck-running-";

impl Catalog {
    /// The timelines that no later one has replaced.
    pub(crate) fn latest(&self) -> impl Iterator<Item = Timeline> {
        self.timelines().into_iter().filter(|timeline| timeline.is_latest)
    }

    /// Whether the last timeline that has begun lacks a backup.
    pub(crate) fn awaits_first_backup(&self) -> bool {
        // `successor` finds the note of a later timeline that has begun, but has no manifest yet.
        self.names.is_empty() || self.latest().any(|timeline| self.successor(&timeline).is_some())
    }

    /// The seconds from now within which an idle leader would publish its next manifest. Negative if that
    /// time has passed.
    pub(crate) fn idle_manifest_in(&self) -> i64 {
        // An idle leader publishes every `IDLE_HEARTBEAT` seconds, and may need `HEARTBEAT` more for its
        // round.
        self.latest().map(|timeline| timeline.last().time).max().unwrap_or(0) + IDLE_HEARTBEAT + HEARTBEAT
            - unix_time()
    }

    /// The files that only a running leader adds.
    pub(crate) fn signs_of_life(&self) -> BTreeSet<&str> {
        let notes = self.markers.keys().filter(|file| file.starts_with(RUNNING));
        self.names.iter().map(|name| &name.file).chain(notes).map(String::as_str).collect()
    }

    /// The name suffix of a note that requests the next sign of life. The suffix changes only when the signs
    /// of life do, so all requests to a stopped cluster write the same note.
    pub(crate) fn request_suffix(&self) -> String {
        digest(String::from_iter(self.signs_of_life()).as_bytes())[..16].to_owned()
    }

    /// The number of notes that request a response from the leader.
    pub(crate) fn requests(&self) -> usize {
        self.markers.keys().filter(|file| file.starts_with(RECHECK) && !file.starts_with(RUNNING)).count()
    }
}

/// Writes the response note of a leader that cannot publish a manifest. `requests` is the number of request
/// notes that it has seen.
pub(crate) async fn respond(
    archive: &Archive,
    writer: Id,
    requests: usize,
    members: &[Member],
) -> Result<(), Error> {
    let members = serde_json::to_vec(members).map_err(Error::local)?;
    archive.objects.put(&format!("{PUBLISHED}/{RUNNING}{writer}-{requests}"), members).await
}

/// Returns the members that the latest timelines and the leaders' response notes name. Only files for which
/// `is_considered` returns true are considered.
pub(crate) async fn members(
    archive: &Archive,
    catalog: &Catalog,
    is_considered: impl Fn(&str) -> bool,
) -> Result<Vec<Member>, Error> {
    let latest = catalog.latest().filter(|timeline| is_considered(&timeline.end.name.file));
    let mut found: Vec<_> = latest.flat_map(|timeline| timeline.newest().members.clone()).collect();
    for note in catalog.markers.keys().filter(|file| file.starts_with(RUNNING) && is_considered(file)) {
        let text = archive.objects.get(&format!("{PUBLISHED}/{note}")).await?;
        found.extend(serde_json::from_slice::<Vec<Member>>(&text).unwrap_or_default());
    }
    Ok(found)
}

/// Requests a sign of life, unless the last leader has recorded its stop. Returns the folder's new contents
/// as soon as a sign appears, or `None` if none does. Before a wait, `on_wait` is called with its longest
/// duration in seconds.
pub(crate) async fn await_sign(
    archive: &Archive,
    before: &Catalog,
    on_wait: impl FnOnce(i64),
) -> Result<Option<Catalog>, Error> {
    if !before.awaits_first_backup() && before.latest().all(|timeline| timeline.newest().closed) {
        return Ok(None);
    }
    let known = before.signs_of_life();
    let idle_wait = before.idle_manifest_in().clamp(HEARTBEAT, IDLE_HEARTBEAT + HEARTBEAT);
    request_and_wait(archive, &before.request_suffix(), idle_wait, on_wait, |now| {
        !now.signs_of_life().is_subset(&known)
    })
    .await
}

/// Requests a sign of life, and returns whether a manifest that follows `end` in its timeline appears within
/// [`HEARTBEAT`] seconds.
pub(crate) async fn is_written_again(archive: &Archive, end: &ManifestName) -> Result<bool, Error> {
    let continues = |now: &Catalog| {
        now.entries.iter().any(|entry| entry.name.timeline == end.timeline && entry.follows(end))
    };
    let cause = format!("{}-after-{}", end.writer, end.sequence);
    Ok(request_and_wait(archive, &cause, HEARTBEAT, drop, continues).await?.is_some())
}

/// Writes a request note, and polls the folder until `has_responded`. `cause` is the suffix of the note's
/// name, and a leader responds once to each name. If the note cannot be written, the wait lasts `idle_wait`
/// seconds.
async fn request_and_wait(
    archive: &Archive,
    cause: &str,
    idle_wait: i64,
    on_wait: impl FnOnce(i64),
    has_responded: impl Fn(&Catalog) -> bool,
) -> Result<Option<Catalog>, Error> {
    let mut is_requested = archive.request_recheck(cause).await;
    let mut cache = Cache::new();
    let mut left = if is_requested { HEARTBEAT } else { idle_wait };
    on_wait(left);
    while left > 0 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let now = Catalog::of_manifests(archive, &mut cache).await?;
        if has_responded(&now) {
            return Ok(Some(now));
        }
        left -= 1;
        // Retry the note every `HEARTBEAT` seconds. Once it is written, the shorter wait applies.
        if !is_requested && left % HEARTBEAT == 0 && archive.request_recheck(cause).await {
            (is_requested, left) = (true, HEARTBEAT);
        }
    }
    Ok(None)
}
