//! Decides how much of its folder a leader checks in each round, so that the cost of a round does not grow
//! with the folder. A poll has *news* if it finds a file of another process, or finds that the leader's own
//! marker is gone.
//!
//! | step | lists | when |
//! |---|---|---|
//! | poll | the markers and notes that sort after the leader's own | in a round without an increment, and in every second round |
//! | spot check | the newest full backup, its manifest, an hour of its increments, and the full backups at which the oldest and the newest restorable range begin | in every second round, and before the next full backup is published |
//! | scan | all manifests | in each round for a minute after an election or a poll with news; during a conflict; with an audit |
//! | audit | the full backups, and the increments of the newest | after a poll with news, and after a pause |
//! | inventory | all increments | with the first audit, and after a pause |
//!
//! The pauses before the next audit and the next inventory are proportional to the number of names that were
//! listed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::archive::Archive;
use crate::catalog::Catalog;
use crate::error::Error;
use crate::manifest::{Id, IncrementName, LOGS, Manifest, ManifestName, Owner, PUBLISHED};
use crate::planted::{Fault, is_planted};
use crate::timeline::{Defects, Timeline};

/// The time after which a poll and a spot check are due again. They run in the first round after that time,
/// so a lost object is noticed within a minute. Until then, only rounds without an increment poll. A round
/// with an increment is safe without a poll, since its manifest shows any conflict to readers.
const POLL_INTERVAL: Duration = Duration::from_secs(35);

/// How many of the newest increments a spot check lists.
const SPOT_CHECKED: usize = 180;

/// How long after an election or news every round scans all manifests. Within that time, a former leader
/// finishes its uploads, and a competing cluster responds.
pub(crate) const SCAN_PERIOD: Duration = Duration::from_secs(55);

/// The shortest pause between audits.
const MIN_AUDIT_PAUSE: Duration = Duration::from_secs(900);

/// How much each name that an audit has listed adds to the pause before the next audit.
const AUDIT_PER_NAME: Duration = Duration::from_secs(2);
/// How much each name that an inventory has listed adds to the pause before the next inventory.
const INVENTORY_PER_NAME: Duration = Duration::from_secs(8);

/// What a leader has read of its folder, and when it reads again.
#[derive(Default)]
pub(crate) struct FolderChecks {
    /// The files in `published` at the last scan.
    markers: BTreeMap<String, i64>,
    /// The leader's own marker at the last poll or scan. Polls list from this name on, since the markers of a
    /// copy of the cluster sort after it.
    own: Option<String>,
    /// When the next poll and spot check are due. Like all times here, it counts from the start of the
    /// process.
    poll_due: Duration,
    /// The time until which every round scans. `None` if that period begins with the next successful scan.
    scan_until: Option<Duration>,
    pub(crate) audit_due: Duration,
    inventory_due: Duration,
    /// The unusable objects, each as of the last listing that included it.
    pub(crate) defects: Defects,
    /// The full backup at which each restorable range begins, oldest first. Spot checks test the first, which
    /// a cleanup by age would delete, and the last, which begins the range that the status reports.
    pub(crate) range_starts: Vec<String>,
}

impl FolderChecks {
    /// Whether this round must scan all manifests.
    pub(crate) fn is_due(&self, now: Duration) -> bool {
        now >= self.audit_due || self.scan_until.is_none_or(|until| now < until)
    }

    pub(crate) fn is_poll_due(&self, now: Duration) -> bool {
        now >= self.poll_due
    }

    /// Makes an audit due if the marker `own` is gone, or if another process than `writer` has added a file.
    pub(crate) async fn poll(
        &mut self,
        archive: &Archive,
        writer: Id,
        own: &str,
        now: Duration,
    ) -> Result<(), Error> {
        // List from the previous own marker, so that no file since the last poll is missed.
        let from = self.own.as_deref().map_or(own, |before| before.min(own));
        let listed = archive.objects.list_after(PUBLISHED, from.trim_end_matches(".json")).await?;
        let files = || listed.iter().filter_map(|object| object.name.rsplit('/').next());
        let is_known = |file| {
            ManifestName::parse(file).is_some_and(|name| name.writer == writer)
                || self.markers.contains_key(file)
        };
        if !files().any(|file| file == own) || !files().all(is_known) {
            (self.audit_due, self.scan_until) = (now, None);
        }
        self.own = Some(own.to_owned());
        Ok(())
    }

    /// Makes an audit due if the newest backup has lost an object, or if the first or the last of
    /// `range_starts` is gone. `manifest` is the newest manifest, paired with the path under which it was
    /// last published in full, rather than as a segment.
    pub(crate) async fn spot_check(
        &mut self,
        archive: &Archive,
        manifest: Option<(&Manifest, &str)>,
        now: Duration,
    ) -> Result<(), Error> {
        if let Some((manifest, whole)) = manifest.filter(|_| !is_planted(Fault::PollsOnlyMarker))
            && !has_objects(archive, manifest, whole).await?
        {
            self.audit_due = now;
        }
        let newest = manifest.map(|(manifest, _)| &manifest.full.name);
        let starts =
            BTreeSet::from_iter(self.range_starts.first().into_iter().chain(self.range_starts.last()));
        for start in starts.into_iter().filter(|start| Some(*start) != newest) {
            if !is_planted(Fault::PollsOnlyMarker) && !archive.objects.exists(start).await? {
                // Old increments may have gone with that full backup, and only an inventory lists them.
                self.audit_due = now;
                self.inventory_due = now;
            }
        }
        self.poll_due = now + POLL_INTERVAL;
        Ok(())
    }

    /// Records a scan whose round has succeeded.
    pub(crate) fn record(&mut self, catalog: Catalog, own: Option<String>, now: Duration) {
        self.markers = catalog.markers;
        self.own = own;
        self.scan_until.get_or_insert(now + SCAN_PERIOD);
    }

    /// Lists the objects of the leader's timeline: at least the increments from entry `first` on.
    pub(crate) async fn audit(
        &mut self,
        archive: &Archive,
        catalog: &mut Catalog,
        (timeline, first): (Option<&Timeline>, u64),
        now: Duration,
    ) -> Result<(), Error> {
        // Listing from index 0 makes this audit an inventory.
        let from = if now >= self.inventory_due { 0 } else { first };
        catalog.list_objects(archive, from).await?;
        // Whether `name` is an increment that begins before `index`, and belongs to a manifest rather than to
        // a tail.
        let is_before = |name: &str, index| {
            IncrementName::parse(name).is_some_and(|name| name.owner == Owner::Manifest && name.first < index)
        };
        // The number of names that an audit without an inventory lists. Each manifest counts twice, since it
        // has a marker.
        let names =
            catalog.objects.keys().filter(|name| !is_before(name, first)).count() + 2 * catalog.names.len();
        self.audit_due = now + MIN_AUDIT_PAUSE.max(AUDIT_PER_NAME * names as u32);
        if from == 0 {
            self.inventory_due = now + INVENTORY_PER_NAME * catalog.objects.len() as u32;
        }
        self.poll_due = now + POLL_INTERVAL;
        // Keep the earlier findings only for the increments that were not listed this time.
        self.defects.retain(|name, _| is_before(name, from));
        self.defects.extend(timeline.into_iter().flat_map(|timeline| catalog.known_defects(timeline)));
        Ok(())
    }
}

/// Whether all of these exist: the full backup of `manifest`, its newest increments, and the manifest at the
/// path `whole`, which is not a segment.
async fn has_objects(archive: &Archive, manifest: &Manifest, whole: &str) -> Result<bool, Error> {
    let objects = &archive.objects;
    if !objects.exists(&manifest.full.name).await? || !objects.exists(whole).await? {
        return Ok(false);
    }
    let newest = &manifest.log[manifest.log.len().saturating_sub(SPOT_CHECKED)..];
    let Some(first) = newest.first() else { return Ok(true) };
    let listed = objects.list_after(LOGS, &format!("{:020}", first.first)).await?;
    Ok(newest.iter().all(|part| listed.binary_search_by(|object| object.name.cmp(&part.name)).is_ok()))
}
