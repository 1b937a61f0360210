//! Selects the timeline and the route for a request, or explains why there is none.

use std::time::Duration;

use time_index::{Moment, time_text, unix_time};
use tokio::time::sleep;

use crate::archive::Archive;
use crate::catalog::{Cache, Catalog};
use crate::changes::Changes;
use crate::error::Error;
use crate::manifest::{Id, Part};
use crate::planted::{Fault, is_planted};
use crate::protected_timelines::check_choice;
use crate::protection::Protection;
use crate::timeline::{Defects, Route, Target, Timeline};
use crate::times;

/// The most damaged or missing objects that a search avoids before it fails.
const MAX_AVOIDED: usize = 20;

/// A search waits for the manifest of an increment that no manifest lists yet. The wait ends when the
/// increment is this many seconds old, or the search has waited this long.
const MAX_MANIFEST_WAIT: i64 = 30;

/// The seconds for which a search waits for such a manifest even if the increment looks old, because the
/// bucket's clock may differ from the reader's.
const MIN_MANIFEST_WAIT: i64 = 3;

/// The seconds within which a running leader publishes its next manifest, if it has new entries, or a note
/// from another process requests a manifest.
pub(crate) const HEARTBEAT: i64 = 25;

/// The point up to which backups are restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    /// The newest state in the backups.
    Newest,
    /// The last state with this revision that the backups reach.
    Revision(i64),
    /// One of the states that share a revision, selected by its index. Entries that change no key, such as
    /// lease grants, leave the revision as it is.
    Within {
        /// The revision.
        revision: i64,
        /// The last entry of the state.
        index: u64,
    },
    /// The state after this log entry.
    Entry(u64),
    /// The state at this time, in seconds since 1970.
    Time(i64),
}

/// A request for a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// The timeline. It is needed only if several timelines contain `until`.
    pub timeline: Option<Id>,
    /// The point to restore.
    pub until: Until,
}

impl From<Until> for Wanted {
    fn from(until: Until) -> Wanted {
        Wanted { timeline: None, until }
    }
}

/// The state that a request selects.
#[derive(Clone, Debug)]
pub struct RestorePoint {
    /// The timeline of the state.
    pub timeline: Id,
    /// False if the cluster was restored or created again since.
    pub is_latest_timeline: bool,
    /// True if an operator has retired that timeline.
    pub is_retired_timeline: bool,
    /// The retired timelines that were written at the same time as this one, with their last states.
    pub retired_competitors: Vec<(Id, Moment)>,
    /// The state. For a revision, the index is exact only after a replay.
    pub moment: Moment,
    /// The objects that lead to the state.
    pub route: Route,
    /// The highest revision in any timeline of the cluster.
    pub highest_revision: i64,
    /// The highest Raft term in the cluster's backups.
    pub highest_term: u64,
    /// How the newest backups of the cluster are protected. A restored cluster keeps that.
    pub protection: Protection,
    /// The damage that the route avoids.
    pub avoided: Vec<String>,
    /// If a revision was requested: the gap or the damage that may hide a later state with the same revision.
    pub hidden_by: Option<String>,
    /// If a revision was requested: what has changed from its first state to this one. Known only after a
    /// replay.
    pub changes: Changes,
}

/// The state at which a replay has ended.
pub(crate) struct Reached {
    pub(crate) state: Moment,
    pub(crate) changes: Changes,
}

/// Finds the state that `wanted` selects, without restoring it.
///
/// # Errors
/// There is no such state, or several. The message lists what can be restored.
pub async fn find(archive: &Archive, wanted: Wanted) -> Result<RestorePoint, Error> {
    Search::new(archive, wanted).next().await
}

/// Waits until it is known whether a competing cluster writes to the folder. A copy that has just started
/// looks like the cluster's successor until the source cluster writes again. Before a wait, `on_wait` is
/// called with its longest duration in seconds.
///
/// # Errors
/// The bucket failed.
pub(crate) async fn settle(
    archive: &Archive,
    wanted: Wanted,
    on_wait: impl FnOnce(i64),
) -> Result<(), Error> {
    if wanted.timeline.is_some() {
        return Ok(());
    }
    let mut on_wait = Some(on_wait);
    let mut cache = Cache::new();
    let mut deadline = HEARTBEAT;
    for waited in 0.. {
        let catalog = Catalog::of_manifests(archive, &mut cache).await?;
        let now = unix_time().max(catalog.bucket_time());
        let timelines = catalog.timelines();
        // The selected timeline, if it may belong to a copy.
        let uncertain = choose(&catalog, &timelines, wanted)
            .ok()
            .filter(|timeline| timeline.is_latest && !is_of_earlier_term(timeline, wanted.until));
        // `displaced_at` is when that timeline's writer replaced a writer that may still run. Such a writer
        // publishes again within `HEARTBEAT` seconds.
        let left = uncertain
            .and_then(|timeline| timeline.newest().displaced_at)
            .map_or(0, |at| at + HEARTBEAT - now);
        deadline = deadline.min(waited + left);
        if waited >= deadline {
            break;
        }
        if let Some(on_wait) = on_wait.take() {
            on_wait(deadline);
        }
        sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

/// Whether `until` lies before the term of the newest writer. A copy and its source cluster share such
/// states, so it does not matter which of them is selected.
fn is_of_earlier_term(timeline: &Timeline, until: Until) -> bool {
    let (newest, _) = timeline.newest().end_entry();
    let fulls = timeline.manifests().map(|manifest| (manifest.full.term, manifest.full.moment()));
    let parts = timeline.manifests().flat_map(|manifest| &manifest.log).map(|part| (part.term, part.end()));
    fulls.chain(parts).filter(|(term, _)| *term < newest).any(|(_, end)| match until {
        Until::Newest => false,
        Until::Revision(revision) => revision <= end.revision,
        Until::Entry(index) | Until::Within { index, .. } => index <= end.index,
        Until::Time(time) => time <= end.time,
    })
}

/// A search that continues when an object of its route turns out to be damaged, or was pruned meanwhile.
pub(crate) struct Search<'a> {
    archive: &'a Archive,
    wanted: Wanted,
    rejected: Defects,
}

impl<'a> Search<'a> {
    pub(crate) fn new(archive: &'a Archive, wanted: Wanted) -> Search<'a> {
        Search { archive, wanted, rejected: Defects::new() }
    }

    /// Excludes the object that `error` names from further routes. Returns other errors.
    pub(crate) fn reject(&mut self, error: Error) -> Result<(), Error> {
        match error.object() {
            Some(name) if self.rejected.len() < MAX_AVOIDED && !self.rejected.contains_key(name) => {
                let why = if error.is_missing() { format!("{name} is missing") } else { error.to_string() };
                self.rejected.insert(name.to_owned(), why);
                Ok(())
            }
            _ => Err(error),
        }
    }

    /// Updates `found` with the exact state and the changes that its replay has found.
    pub(crate) fn conclude(&self, found: RestorePoint, reached: Reached) -> Result<RestorePoint, Error> {
        let Reached { state, changes } = reached;
        match self.wanted.until {
            Until::Within { revision, index } if revision != state.revision => {
                Err(Error::NotCovered(format!(
                    "--index {index} belongs to revision {}, not to revision {revision}; correct --at or \
                     --index",
                    state.revision
                )))
            }
            _ => Ok(RestorePoint { moment: Moment { time: found.moment.time, ..state }, changes, ..found }),
        }
    }

    /// Lists the folder, and finds a route.
    pub(crate) async fn next(&mut self) -> Result<RestorePoint, Error> {
        let mut missing_before = Defects::new();
        let mut awaited = None;
        let mut waited = Duration::ZERO;
        loop {
            let catalog = Catalog::load(self.archive).await?;
            let timelines = catalog.timelines();
            let timeline = choose(&catalog, &timelines, self.wanted)?;
            // Refuse a timeline that began empty by accident, unless the request names it explicitly.
            check_choice(&timelines, timeline, self.wanted)?;
            let missing = catalog.defects(timeline);
            let defects: Defects = missing.clone().into_iter().chain(self.rejected.clone()).collect();
            match self.within(&catalog, &timelines, timeline, &defects).await {
                Ok(found) => {
                    // An *unlisted* increment continues the timeline, but no manifest lists it yet. The
                    // search waits until it can reach the last index of the first such increment that it has
                    // seen (`awaited`). Later increments are newer than the request.
                    let unlisted = catalog.unlisted(timeline).filter(|_| self.wanted.until == Until::Newest);
                    let Some((name, _)) =
                        unlisted.filter(|(_, last)| found.moment.index < *awaited.get_or_insert(*last))
                    else {
                        return Ok(found);
                    };
                    let age = unix_time() - catalog.objects.get(name).map_or(0, |object| object.written);
                    let seconds = waited.as_secs() as i64;
                    if seconds >= MIN_MANIFEST_WAIT && seconds.max(age) >= MAX_MANIFEST_WAIT {
                        let why = format!(
                            "incremental backup {name} has writes after revision {}, but cannot be used, \
                             because its manifest is lost or was never written",
                            found.moment.revision
                        );
                        return Err(not_covered(
                            &catalog,
                            &timelines,
                            (timeline, &defects),
                            Until::Newest,
                            Some(why),
                        ));
                    }
                    let pause = (waited / 4).max(Duration::from_millis(250));
                    sleep(pause).await;
                    waited += pause;
                }
                // Objects may have been pruned between the listing of manifests and that of objects. Their
                // manifests are then gone too, so list again.
                Err(Error::NotCovered(_))
                    if missing_before.len() < MAX_AVOIDED
                        && missing.keys().any(|name| !missing_before.contains_key(name)) =>
                {
                    missing_before.extend(missing);
                }
                Err(error) => self.reject(error)?,
            }
        }
    }

    /// Finds the requested state and its route within `timeline`, avoiding `defects`.
    async fn within(
        &self,
        catalog: &Catalog,
        timelines: &[Timeline],
        timeline: &Timeline,
        defects: &Defects,
    ) -> Result<RestorePoint, Error> {
        let until = self.wanted.until;
        let refuse = |why: Option<String>| not_covered(catalog, timelines, (timeline, defects), until, why);
        // The requested state, if it is known without reading a route. For a revision or an entry, it is not.
        let known = match until {
            Until::Newest if is_planted(Fault::HighestCounterWins) => timeline
                .entries
                .iter()
                .max_by_key(|entry| entry.name.sequence)
                .map(|entry| entry.manifest.end()),
            Until::Newest => {
                let is_relevant = |of: Id| self.wanted.timeline.is_none() || of == timeline.end.name.timeline;
                // A broken manifest that no readable one follows may have a newer state.
                if catalog.broken_heads().any(|(name, _)| is_relevant(name.timeline)) {
                    return Err(refuse(None));
                }
                if let Some(revision) = catalog.successor(timeline).filter(|_| self.wanted.timeline.is_none())
                {
                    return Err(refuse(Some(format!(
                        "a later timeline began at revision {revision}, and has not finished its first full \
                         backup; --timeline {} selects the newest state before that timeline",
                        timeline.id
                    ))));
                }
                Some(timeline.last())
            }
            Until::Time(time) => Some(
                times::state_at(self.archive, timeline, time, defects)
                    .await?
                    .map_err(|why| refuse(Some(why)))?,
            ),
            Until::Revision(_) | Until::Within { .. } | Until::Entry(_) => None,
        };
        let target = match until {
            Until::Revision(revision) => Target::Revision(revision),
            Until::Entry(index) | Until::Within { index, .. } => Target::Entry(index),
            Until::Newest | Until::Time(_) => Target::Entry(known.map_or(0, |state| state.index)),
        };
        // Prefer a route that the given keys can decrypt. If there is none, any route is used, and its replay
        // reports the missing key.
        let unusable: Defects = lacking_keys(self.archive, timeline).chain(defects.clone()).collect();
        let route = timeline.route(target, &unusable).or_else(|| timeline.route(target, defects));
        let route = route.ok_or_else(|| refuse(None))?;
        let moment = match known {
            Some(moment) => moment,
            None => self.nearest_sample(&route).await?,
        };
        let competitors = timelines
            .iter()
            .filter(|other| other.is_retired && catalog.are_concurrent(&timeline.end, &other.end));
        Ok(RestorePoint {
            retired_competitors: competitors.map(|other| (other.id, other.last())).collect(),
            timeline: timeline.id,
            is_latest_timeline: timeline.is_latest,
            is_retired_timeline: timeline.is_retired,
            moment,
            hidden_by: hidden_by(catalog, timeline, &route, &unusable),
            changes: Changes::default(),
            route,
            highest_revision: catalog.highest_revision(),
            highest_term: catalog.highest_term(),
            protection: Protection::of_timelines(timelines.iter().filter(|one| one.is_latest))
                .unwrap_or_default(),
            avoided: self.rejected.values().cloned().collect(),
        })
    }

    /// The time sample that is nearest to the target of a route. It gives the target its time.
    async fn nearest_sample(&self, route: &Route) -> Result<Moment, Error> {
        let Some((last, earlier)) = route.log.split_last() else { return Ok(route.full.moment()) };
        let before = earlier.last().map_or(route.full.moment(), Part::end);
        let samples = self.archive.read_increment(last).await?.moments;
        let states = || [before].into_iter().chain(samples.iter().copied()).chain([last.end()]);
        // Prefer the last sample that has the target's index or revision, and otherwise the first sample
        // after the target.
        let own = states()
            .filter(|state| route.target.matches(*state))
            .max_by_key(|state| (state.index, -state.time));
        let state = own.or_else(|| states().find(|state| route.target.ends_by(*state))).unwrap_or(last.end());
        Ok(match route.target {
            Target::Entry(index) => Moment { index, ..state },
            Target::Revision(revision) => Moment { revision, ..state },
        })
    }
}

/// The objects of a timeline that are encrypted with a key which was not given.
pub(crate) fn lacking_keys(archive: &Archive, timeline: &Timeline) -> impl Iterator<Item = (String, String)> {
    let tails = timeline.tail_parts().map(|part| (part.name.as_str(), part.stored.as_ref()));
    timeline.manifests().flat_map(|manifest| manifest.objects()).chain(tails).filter_map(|(name, stored)| {
        let key = stored?.key.as_ref().filter(|key| !archive.keys.has(key))?;
        Some((
            name.to_owned(),
            format!(
                "{name} is encrypted with the key {key}, which is not in --key-file or \
                         --backup-key-file"
            ),
        ))
    })
}

/// Describes the gap or the damage after the end of `route` that may hide a later state with the same
/// revision.
fn hidden_by(catalog: &Catalog, timeline: &Timeline, route: &Route, unusable: &Defects) -> Option<String> {
    let end = route.end();
    // Nothing is hidden if the route leads beyond the revision, or the next entry is known to have raised it.
    if route.target != Target::Revision(end.revision) || timeline.is_raised_after(end) {
        return None;
    }
    let parts = timeline.parts(&Defects::new());
    let next = parts.iter().filter(|part| (part.first..=part.last).contains(&(end.index + 1)));
    let damaged = next.filter_map(|part| unusable.get(&part.name));
    let broken = catalog
        .broken
        .iter()
        .filter(|(name, _)| name.timeline == timeline.end.name.timeline && name.last > end.index);
    let gap =
        || (timeline.last().index > end.index).then(|| "the backups have a gap after this state".to_owned());
    let unlisted = || {
        catalog
            .unlisted(timeline)
            .map(|(name, _)| format!("incremental backup {name} has later writes, but no manifest"))
    };
    damaged.chain(broken.map(|(_, why)| why)).next().cloned().or_else(gap).or_else(unlisted)
}

/// Selects the timeline for a request. Fails with a list of choices unless exactly one matches.
pub(crate) fn choose<'a>(
    catalog: &Catalog,
    timelines: &'a [Timeline],
    wanted: Wanted,
) -> Result<&'a Timeline, Error> {
    if timelines.is_empty() {
        let broken: Vec<&str> = catalog.broken_manifests().collect();
        let why = if broken.is_empty() { "there are no backups yet".to_owned() } else { broken.join("; ") };
        return Err(Error::NotCovered(why));
    }
    let contains_target = |timeline: &&Timeline| {
        let (first, last) = timeline.extent();
        match wanted.until {
            Until::Newest | Until::Entry(_) => false,
            Until::Revision(revision) | Until::Within { revision, .. } => {
                (first.revision..=last.revision).contains(&revision)
            }
            Until::Time(time) => (first.time..=last.time).contains(&time),
        }
    };
    let latest: Vec<&Timeline> = timelines.iter().filter(|timeline| timeline.is_latest).collect();
    // A retired timeline is selected only by its ID. If a matching timeline has a competitor, either may be
    // the copy, so the operator must choose.
    let mut containing: Vec<&Timeline> =
        timelines.iter().filter(|timeline| !timeline.is_retired).filter(contains_target).collect();
    if containing.iter().any(|timeline| timeline.has_competitor) {
        containing = timelines
            .iter()
            .filter(|timeline| !timeline.is_retired && (timeline.has_competitor || contains_target(timeline)))
            .collect();
    }
    let mut candidates = match wanted.timeline {
        Some(id) => timelines
            .iter()
            .filter(|timeline| {
                [timeline.id, timeline.end.name.timeline, timeline.end.name.writer].contains(&id)
            })
            .collect(),
        None if latest.len() > 1 || containing.is_empty() => latest,
        None => containing,
    };
    if wanted.timeline.is_some() && candidates.iter().any(|timeline| !timeline.is_retired) {
        // The branches of a forked timeline share its ID. Prefer those that are not retired.
        candidates.retain(|timeline| !timeline.is_retired);
    }
    if is_planted(Fault::LastLifeWins) {
        candidates.drain(..candidates.len().saturating_sub(1));
    }
    let (why, listed) = match (&candidates[..], wanted.timeline) {
        ([one], _) => return Ok(one),
        ([], Some(id)) => (format!("there is no timeline {id}"), timelines.iter().collect()),
        ([], None) => ("the latest timeline is retired".to_owned(), timelines.iter().collect()),
        (all, _) if all.iter().all(|timeline| timeline.is_latest || timeline.has_competitor) => {
            ("several clusters with the same ID have written backups at the same time".to_owned(), candidates)
        }
        _ => ("several timelines of the cluster contain this point in time".to_owned(), candidates),
    };
    let line = |timeline: &&Timeline| {
        let parent = timeline
            .newest()
            .parent
            .map(|parent| format!(", restored from revision {} of {}", parent.revision, parent.timeline));
        let member = &timeline.newest().member;
        let ranges = timeline.describe(&catalog.defects(timeline));
        let parent = parent.unwrap_or_default();
        let retired = if timeline.is_retired { "retired, " } else { "" };
        format!("\n  --timeline {} ({retired}written by member {member}{parent}): {ranges}", timeline.id)
    };
    Err(Error::Ambiguous(format!("{why}; choose one:{}", listed.iter().map(line).collect::<String>())))
}

/// The error for a state that cannot be restored, with its causes and the ranges that can be.
fn not_covered(
    catalog: &Catalog,
    timelines: &[Timeline],
    (timeline, defects): (&Timeline, &Defects),
    until: Until,
    why: Option<String>,
) -> Error {
    let wanted = match until {
        Until::Newest => "the newest state".to_owned(),
        Until::Revision(revision) => format!("revision {revision}"),
        Until::Entry(index) | Until::Within { index, .. } => format!("entry {index}"),
        Until::Time(time) => time_text(time),
    };
    let damage = catalog.broken_manifests().chain(defects.values().rev().map(String::as_str)).take(5);
    let causes: Vec<&str> = why.as_deref().into_iter().chain(damage).collect();
    let causes = if causes.is_empty() { "no backup covers it".to_owned() } else { causes.join("; ") };
    let line = |other: &Timeline| {
        let ranges = if other.id == timeline.id {
            other.describe(defects)
        } else {
            other.describe(&catalog.defects(other))
        };
        format!("\n  timeline {}{}: {ranges}", other.id, if other.is_retired { " (retired)" } else { "" })
    };
    let ranges: String = timelines.iter().map(line).collect();
    Error::NotCovered(format!(
        "cannot restore {wanted}: {causes}. Pass --at with a time or revision in one of these \
         ranges:{ranges}"
    ))
}
