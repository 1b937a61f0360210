//! Decides how much of its folder a leader reads, so that the cost of a round does not depend on what the folder holds.
//!
//! | step | lists | when |
//! |---|---|---|
//! | poll | the markers and notes that sort after the leader's own | in a round without an increment, and every minute |
//! | survey | all manifests | in each round for a minute after an election or a poll with news; during a conflict; with an audit |
//! | audit | the full backups, and the increments of the newest | after a poll with news, and after a pause |
//! | inventory | all increments | with the first audit, and after a pause |
//!
//! These pauses are proportional to the number of names that were listed.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::archive::Archive;
use crate::catalog::Catalog;
use crate::error::Error;
use crate::manifest::{Id, IncrementName, Name, Owner, PUBLISHED};
use crate::timeline::{Defects, Timeline};

/// The longest pause between polls. A round with an increment needs none to be safe: its manifest shows any conflict to readers.
const POLLS: Duration = Duration::from_secs(55);

/// For how long each round is a survey. In that time a former leader finishes its uploads, and a rival responds.
pub(crate) const WATCHFUL: Duration = Duration::from_secs(55);

/// The shortest pause between audits.
const AUDITS: Duration = Duration::from_secs(900);

/// The pause for each name that an audit has listed, and for each that an inventory has.
const AUDIT_PER_NAME: Duration = Duration::from_secs(2);
const INVENTORY_PER_NAME: Duration = Duration::from_secs(8);

/// What a leader has read of its folder, and when it reads again.
#[derive(Default)]
pub(crate) struct Surveys {
    /// The files in `published` at the last survey.
    markers: BTreeMap<String, i64>,
    /// The leader's own marker at the last poll or survey. A copy of the cluster continues from there or later.
    own: Option<String>,
    poll_due: Duration,
    watchful_until: Option<Duration>,
    pub(crate) audit_due: Duration,
    inventory_due: Duration,
    /// The unusable objects, each as of the last listing that included it.
    pub(crate) defects: Defects,
}

impl Surveys {
    pub(crate) fn is_due(&self, now: Duration) -> bool {
        now >= self.audit_due || self.watchful_until.is_none_or(|until| now < until)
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
        let from = self.own.as_deref().map_or(own, |before| before.min(own));
        let listed = archive.objects.list_after(PUBLISHED, from.trim_end_matches(".json")).await?;
        let files = || listed.iter().filter_map(|object| object.name.rsplit('/').next());
        let is_known = |file| {
            Name::parse(file).is_some_and(|name| name.writer == writer) || self.markers.contains_key(file)
        };
        if !files().any(|file| file == own) || !files().all(is_known) {
            (self.audit_due, self.watchful_until) = (now, None);
        }
        (self.own, self.poll_due) = (Some(own.to_owned()), now + POLLS);
        Ok(())
    }

    /// Records a survey whose round has succeeded.
    pub(crate) fn record(&mut self, catalog: Catalog, own: Option<String>, now: Duration) {
        (self.markers, self.own, self.poll_due) = (catalog.markers, own, now + POLLS);
        self.watchful_until.get_or_insert(now + WATCHFUL);
    }

    /// Lists the objects of the leader's timeline: at least the increments from entry `first` on.
    pub(crate) async fn audit(
        &mut self,
        archive: &Archive,
        catalog: &mut Catalog,
        (timeline, first): (Option<&Timeline>, u64),
        now: Duration,
    ) -> Result<(), Error> {
        let from = if now >= self.inventory_due { 0 } else { first };
        catalog.list_objects(archive, from).await?;
        let is_before = |name: &str, index| {
            IncrementName::parse(name).is_some_and(|name| name.owner == Owner::Manifest && name.first < index)
        };
        let names =
            catalog.objects.keys().filter(|name| !is_before(name, first)).count() + 2 * catalog.names.len();
        self.audit_due = now + AUDITS.max(AUDIT_PER_NAME * names as u32);
        if from == 0 {
            self.inventory_due = now + INVENTORY_PER_NAME * catalog.objects.len() as u32;
        }
        self.defects.retain(|name, _| is_before(name, from));
        self.defects.extend(timeline.into_iter().flat_map(|timeline| catalog.known_defects(timeline)));
        Ok(())
    }
}
