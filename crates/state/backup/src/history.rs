//! Replays the backups of one timeline, so that `cairn log` and `cairn undo` can read changes that the
//! cluster has compacted.
//!
//! Only a replay shows what an entry has changed, and a replay runs forwards from a full backup. A search for
//! the newest change of some kind therefore replays the increments after the newest full backup, and then
//! ever longer periods before it. That way the search reads each increment once, and few of the full backups.

use apply::Shared;
use time_index::{Moment, time_text};

use crate::archive::Archive;
use crate::catalog::Catalog;
use crate::error::Error;
use crate::extract::{KeyFilter, in_memory};
use crate::manifest::{Full, Id, Part};
use crate::observer::Observer;
use crate::replay::{Progress, Replay};
use crate::search::{Wanted, choose, lacking_keys};
use crate::timeline::{Defects, Route, Target, Timeline, following};
use crate::times;

/// A timeline, and what is known to be wrong with its objects.
pub struct History {
    archive: Archive,
    /// The timeline that is replayed.
    pub timeline: Timeline,
    /// The other timelines of the cluster with their last states, the oldest first.
    pub others: Vec<(Id, Moment)>,
    /// Describes the manifests that are damaged or missing. They may have listed further changes.
    pub broken: Vec<String>,
    defects: Defects,
}

impl History {
    /// Opens the history of the timeline that has the wanted state, or else of the latest timeline.
    ///
    /// # Errors
    /// The bucket failed, the given encryption keys decrypt no full backup, or the operator must choose a
    /// timeline.
    pub async fn open(archive: &Archive, wanted: Wanted) -> Result<History, Error> {
        let catalog = Catalog::load(archive).await?;
        let timelines = catalog.timelines();
        let timeline = choose(&catalog, &timelines, wanted)?.clone();
        // The objects that are encrypted with a key that was not given. Fail if that includes all full
        // backups.
        let undecryptable: Defects = lacking_keys(archive, &timeline).collect();
        if let Some(why) =
            undecryptable.values().next().filter(|_| timeline.fulls(&undecryptable).next().is_none())
        {
            return Err(Error::NotCovered(format!("the backups need their key in --key-file: {why}")));
        }
        let others = timelines.iter().filter(|other| other.id != timeline.id);
        Ok(History {
            archive: archive.clone(),
            others: others.map(|other| (other.id, other.last())).collect(),
            broken: catalog.broken_manifests().map(str::to_owned).collect(),
            defects: undecryptable.into_iter().chain(catalog.defects(&timeline)).collect(),
            timeline,
        })
    }

    /// The state of the oldest full backup.
    pub fn first(&self) -> Moment {
        self.timeline.extent().0
    }

    /// The revision that was current at a time. None if the backups do not record that.
    ///
    /// # Errors
    /// The bucket failed.
    pub async fn revision_at(&self, time: i64) -> Result<Option<i64>, Error> {
        let state = times::state_at(&self.archive, &self.timeline, time, &self.defects).await?;
        Ok(state.ok().map(|state| state.revision))
    }

    /// The states at the ends of all objects, in no order.
    pub fn listed(&self) -> impl Iterator<Item = Moment> {
        let fulls = self.timeline.manifests().map(|manifest| manifest.full.moment());
        self.timeline.parts(&Defects::new()).into_iter().map(Part::end).chain(fulls)
    }

    /// The newest revision up to `until` whose change a replay can show.
    pub fn last_change(&self, until: i64) -> Option<i64> {
        let ranges = self.timeline.ranges(&self.defects).into_iter();
        ranges.rev().find_map(|(from, to)| Some(to.revision.min(until)).filter(|last| *last > from.revision))
    }

    /// Why an object with changes after revision `after` and up to `until` cannot be used.
    pub fn damage(&self, after: i64, until: i64) -> Option<&str> {
        let parts = self.timeline.parts(&Defects::new());
        // The increment that contains `until` may end at a later revision. A damaged increment that raises no
        // revision also interrupts a replay.
        let last = parts.iter().map(|part| part.revision).filter(|end| *end >= until).min().unwrap_or(until);
        let parts =
            parts.iter().filter(|part| (after..=last).contains(&part.revision)).map(|part| &part.name);
        let fulls = self.timeline.manifests().map(|manifest| &manifest.full);
        let fulls = fulls.filter(|full| (after..=until).contains(&full.revision)).map(|full| &full.name);
        parts.chain(fulls).find_map(|name| self.defects.get(name)).map(String::as_str)
    }

    /// Describes a gap for a message: the revisions after `after` and up to `until`, which cannot be
    /// replayed, and the cause.
    pub fn gap(&self, after: i64, until: i64) -> String {
        let from = self.listed().filter(|state| state.revision <= after).map(|state| state.time).max();
        let to = self.listed().filter(|state| state.revision >= until).map(|state| state.time).min();
        let times = from.zip(to).map(|(from, to)| format!(" ({} to {})", time_text(from), time_text(to)));
        let why = self.damage(after, until).unwrap_or("they have only full backups of that period");
        format!(
            "the backups lack the changes of revisions {} to {until}{}: {why}",
            after + 1,
            times.unwrap_or_default()
        )
    }

    /// Returns a route that passes the state of `revision`, and continues to revision `until` or to the next
    /// gap.
    ///
    /// With `earlier` = 0, the route begins at the last full backup at or below `revision`. Otherwise it
    /// begins `earlier` full backups before that one. It never begins before a gap, or before the last full
    /// backup at or below revision `floor`.
    ///
    /// # Errors
    /// No route passes that state.
    pub fn route(&self, revision: i64, until: i64, earlier: usize, floor: i64) -> Result<Route, Error> {
        // For the error: the last revision before `revision` that a replay reaches, after which the gap
        // begins.
        let reached = self.last_change(revision).unwrap_or(revision).min(revision - 1);
        let missing = || Error::NotCovered(self.gap(reached, revision));
        let has_state = |(from, to): &(Moment, Moment)| (from.revision..=to.revision).contains(&revision);
        let (from, to) =
            self.timeline.ranges(&self.defects).into_iter().rfind(has_state).ok_or_else(missing)?;
        let is_before =
            |full: &&Full| (from.index..=to.index).contains(&full.index) && full.revision <= revision;
        let fulls: Vec<&Full> = self.timeline.fulls(&self.defects).filter(is_before).collect();
        // The number of full backups before the last one at or below `floor`. The route begins at none of
        // them.
        let needless = fulls.iter().rposition(|full| full.revision <= floor).unwrap_or(0);
        let full =
            fulls[needless..].iter().rev().take(earlier.saturating_add(1)).next_back().ok_or_else(missing)?;
        let mut route = Route { full: (*full).clone(), log: Vec::new(), target: Target::Entry(full.index) };
        for part in following(&self.timeline.parts(&self.defects), full.index) {
            if route.end().revision >= until {
                break;
            }
            route.log.push(part.clone());
            route.target = Target::Entry(part.last);
        }
        Ok(route)
    }

    /// Whether the full backup of a route is unencrypted although a key was given.
    pub fn is_unencrypted(&self, route: &Route) -> bool {
        self.archive.keys.encrypts() && route.full.stored.as_ref().is_some_and(|stored| stored.key.is_none())
    }

    /// Takes the error of a replay that has found an object damaged, missing, or moved to the bucket's
    /// archive storage. Excludes that object from later routes, and returns the cause.
    ///
    /// # Errors
    /// Returns `error` if it names no object, or one that is already excluded.
    pub fn avoid(&mut self, error: Error) -> Result<String, Error> {
        let Some(name) = error.object().or(error.archived()).filter(|name| !self.defects.contains_key(*name))
        else {
            return Err(error);
        };
        let why = match error.archived() {
            Some(_) => format!("{name} is archived, and cannot be read until it is restored in the bucket"),
            None if error.is_missing() => format!("{name} is missing"),
            None => error.to_string(),
        };
        self.defects.insert(name.to_owned(), why.clone());
        Ok(why)
    }

    /// Replays a route with all keys and values, as a restore does, in a temporary file without a name.
    /// Returns the last state.
    ///
    /// # Errors
    /// An object is damaged or missing, or the disk or the observer failed.
    pub async fn replay(
        &self,
        route: &Route,
        observer: &mut dyn Observer,
        progress: Progress<'_>,
    ) -> Result<Shared, Error> {
        let mut replay = Replay::unnamed(&self.archive, &route.full, progress).await?;
        observer.begin(&replay.shared)?;
        let log_and_target = (&route.log[..], route.target);
        replay.follow_with(&self.archive, log_and_target, |entry| entry, Some(observer), progress).await?;
        Ok(replay.shared)
    }

    /// Replays a route in memory. Keys other than the `wanted` ones may be absent, or have empty values.
    ///
    /// # Errors
    /// An object is damaged or missing, or the observer failed.
    pub async fn replay_in_memory(
        &self,
        route: &Route,
        wanted: KeyFilter<'_>,
        observer: &mut dyn Observer,
        progress: Progress<'_>,
    ) -> Result<(), Error> {
        // `needed.reduce` removes from each entry the values that the replay does not need.
        let (mut replay, needed) = in_memory(&self.archive, route, wanted, progress).await?;
        observer.begin(&replay.shared)?;
        let log_and_target = (&route.log[..], route.target);
        replay
            .follow_with(
                &self.archive,
                log_and_target,
                |entry| needed.reduce(entry),
                Some(observer),
                progress,
            )
            .await
    }
}
