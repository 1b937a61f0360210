//! Tells from its folder whether a cluster is running, and on which machines.
//!
//! A reader leaves a note, and a leader responds within [`HEARTBEAT`] seconds: with a manifest, or with a note of its own while it
//! has no full backup. Both name the members. A reader that cannot write waits for the next manifest of an idle leader.

use std::collections::BTreeSet;
use std::time::Duration;

use time_index::unix_time;

use crate::archive::Archive;
use crate::catalog::{Cache, Catalog, RECHECK};
use crate::error::Error;
use crate::manifest::{Id, Member, Name, PUBLISHED, digest};
use crate::search::HEARTBEAT;
use crate::session::IDLE_HEARTBEAT;
use crate::timeline::Timeline;

/// The prefix of a leader's note. It begins with [`RECHECK`], so pruning removes it after a day.
const RUNNING: &str = "recheck-running-";

impl Catalog {
    pub(crate) fn latest(&self) -> impl Iterator<Item = Timeline> {
        self.timelines().into_iter().filter(|timeline| timeline.is_latest)
    }

    /// Whether the last timeline that has begun lacks a backup.
    pub(crate) fn awaits_first_backup(&self) -> bool {
        self.names.is_empty() || self.latest().any(|timeline| self.successor(&timeline).is_some())
    }

    /// Within so many seconds from now, an idle leader would have published again.
    pub(crate) fn idle_manifest_in(&self) -> i64 {
        self.latest().map(|timeline| timeline.last().time).max().unwrap_or(0) + IDLE_HEARTBEAT + HEARTBEAT
            - unix_time()
    }

    /// The files that only a running leader adds.
    pub(crate) fn signs_of_life(&self) -> BTreeSet<&str> {
        let notes = self.markers.keys().filter(|file| file.starts_with(RUNNING));
        self.names.iter().map(|name| &name.file).chain(notes).map(String::as_str).collect()
    }

    /// The cause of a request for the next sign of life. It is new after each one, so a stopped cluster gets only one note.
    pub(crate) fn cause_of_request(&self) -> String {
        digest(String::from_iter(self.signs_of_life()).as_bytes())[..16].to_owned()
    }

    /// How many notes ask the leader to respond.
    pub(crate) fn requests(&self) -> usize {
        self.markers.keys().filter(|file| file.starts_with(RECHECK) && !file.starts_with(RUNNING)).count()
    }
}

/// Responds to so many requests, for a leader that cannot publish a manifest.
pub(crate) async fn respond(
    archive: &Archive,
    writer: Id,
    requests: usize,
    members: &[Member],
) -> Result<(), Error> {
    let members = serde_json::to_vec(members).map_err(Error::local)?;
    archive.objects.put(&format!("{PUBLISHED}/{RUNNING}{writer}-{requests}"), members).await
}

/// The members of each latest timeline, and of each leader's note, whose file `counts`.
pub(crate) async fn members(
    archive: &Archive,
    catalog: &Catalog,
    counts: impl Fn(&str) -> bool,
) -> Result<Vec<Member>, Error> {
    let latest = catalog.latest().filter(|timeline| counts(&timeline.end.name.file));
    let mut found: Vec<_> = latest.flat_map(|timeline| timeline.newest().members.clone()).collect();
    for note in catalog.markers.keys().filter(|file| file.starts_with(RUNNING) && counts(file)) {
        let text = archive.objects.get(&format!("{PUBLISHED}/{note}")).await?;
        found.extend(serde_json::from_slice::<Vec<Member>>(&text).unwrap_or_default());
    }
    Ok(found)
}

/// Asks for a sign of life, unless the last leader has recorded its stop. Returns the folder's contents as soon as there is one.
/// `on_wait` is called with the most seconds that this takes, if it has to wait.
pub(crate) async fn await_sign(
    archive: &Archive,
    before: &Catalog,
    on_wait: impl FnOnce(i64),
) -> Result<Option<Catalog>, Error> {
    if !before.awaits_first_backup() && before.latest().all(|timeline| timeline.newest().closed) {
        return Ok(None);
    }
    let known = before.signs_of_life();
    let unasked = before.idle_manifest_in().clamp(HEARTBEAT, IDLE_HEARTBEAT + HEARTBEAT);
    ask(archive, &before.cause_of_request(), unasked, on_wait, |now| !now.signs_of_life().is_subset(&known))
        .await
}

/// Whether a manifest continues the timeline after `end` within the time that a running leader needs for that.
pub(crate) async fn is_written_again(archive: &Archive, end: &Name) -> Result<bool, Error> {
    let continues = |now: &Catalog| {
        now.entries.iter().any(|entry| entry.name.timeline == end.timeline && entry.follows(end))
    };
    let cause = format!("{}-after-{}", end.writer, end.sequence);
    Ok(ask(archive, &cause, HEARTBEAT, drop, continues).await?.is_some())
}

/// A leader responds once to each `cause`. If the note cannot be written, this ends after `unasked` seconds.
async fn ask(
    archive: &Archive,
    cause: &str,
    unasked: i64,
    on_wait: impl FnOnce(i64),
    has_responded: impl Fn(&Catalog) -> bool,
) -> Result<Option<Catalog>, Error> {
    let (mut is_asked, mut cache) = (archive.request_recheck(cause).await, Cache::new());
    let mut left = if is_asked { HEARTBEAT } else { unasked };
    on_wait(left);
    while left > 0 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let now = Catalog::of_manifests(archive, &mut cache).await?;
        if has_responded(&now) {
            return Ok(Some(now));
        }
        left -= 1;
        if !is_asked && left % HEARTBEAT == 0 && archive.request_recheck(cause).await {
            (is_asked, left) = (true, HEARTBEAT);
        }
    }
    Ok(None)
}
