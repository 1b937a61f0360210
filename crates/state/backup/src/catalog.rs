//! What the folder of a cluster contains: its manifests, the timelines that they form, and which of these is
//! the latest.
//!
//! Order never comes from a clock or a counter. Each manifest names the manifests that precede it (`after`).
//! A writer lists another writer's manifest there for one of two reasons:
//!
//! - its own log contains the manifest's last entry, so both are part of one log; or
//! - the manifest existed when the writer's timeline began, so the new timeline replaces the old one.
//!
//! A manifest that no other one follows is a *head*. Two heads mean that two clusters have written at the
//! same time, and nothing in the folder shows which of them is the right one. Then the operator decides.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::archive::Archive;
use crate::error::Error;
use crate::legacy;
use crate::manifest::{
    FULLS, Id, IncrementName, LOGS, Listed, MANIFESTS, Manifest, ManifestName, Owner, PUBLISHED,
};
use crate::objects::Object;
use crate::planted::{Fault, is_planted};
use crate::segments;
use crate::segments::Base;
use crate::tail::{Tail, TailNoteName};
use crate::timeline::Timeline;

/// The maximum number of times that a reader lists the folder. It lists again if manifests were replaced
/// while it read them.
const MAX_LISTINGS: usize = 10;

/// The value of `from` that makes [`Catalog::list_objects`] list only full backups.
pub(crate) const NO_INCREMENTS: u64 = u64::MAX;

/// How many manifests of a group are tried if the newest ones are damaged.
const FALLBACKS: usize = 3;

/// The suffix of a marker in `published` by which an operator has retired the timeline that ends with that
/// manifest.
pub(crate) const RETIRED: &str = ".retired";

/// The suffix of a note in `published` that a manifest was deleted on purpose before its marker was written.
/// Without the note, a marker that is written late would make the manifest look lost.
pub(crate) const DELETED: &str = ".deleted";

/// The suffix of a note in `published` that an object was found damaged.
pub(crate) const DAMAGED: &str = ".damaged";

/// The file name of the note that `object` is damaged.
pub(crate) fn damage_note(object: &str) -> String {
    format!("{}{DAMAGED}", object.rsplit('/').next().unwrap_or(object))
}

/// The prefix of a note in `published` that makes a running leader read the folder. The prefix sorts after
/// all markers, so the leader's polls list such notes.
pub(crate) const RECHECK: &str = "recheck-";

/// The suffix of a note in `published` that a new timeline has begun. The note is needed because the
/// timeline's first full backup may be slow, or never finish.
const BEGUN: &str = ".begun";

/// The file name of the note that a timeline has begun at `revision`. `after` is the last manifest of the
/// timeline that it replaces, or empty.
pub(crate) fn beginning_note(revision: i64, after: &str) -> String {
    format!("{revision}-{after}{BEGUN}")
}

/// The inverse of [`beginning_note`].
pub(crate) fn parse_beginning(file: &str) -> Option<(i64, &str)> {
    let (revision, after) = file.strip_suffix(BEGUN)?.split_once('-')?;
    Some((revision.parse().ok()?, after))
}

/// The file names in a folder, and when each was written.
async fn list_files(archive: &Archive, folder: &str) -> Result<BTreeMap<String, i64>, Error> {
    let file =
        |object: Object| (object.name.rsplit('/').next().unwrap_or_default().to_owned(), object.written);
    Ok(archive.objects.list(folder).await?.into_iter().map(file).collect())
}

/// A readable manifest with its parsed file name.
#[derive(Clone, Debug)]
pub(crate) struct CatalogEntry {
    pub(crate) name: ManifestName,
    pub(crate) manifest: Arc<Manifest>,
}

impl CatalogEntry {
    /// Whether this manifest is a later one than `other`, and covers all log entries that `other` covers.
    pub(crate) fn includes(&self, other: &ManifestName) -> bool {
        let own = &self.name;
        // Whether this manifest's list begins no later than that of `other`. A name's field `full` encodes
        // where the list begins: at the full backup (`Open`, or `Sealed` once segments may follow), or at a
        // later increment (`Segment`).
        let has_beginning = match Base::decode(own.full, self.manifest.full.index) {
            Base::Open { full } => other.full == full,
            Base::Sealed { full } => other.full >= full,
            // A segment omits the older increments, so it includes only earlier manifests of its own group.
            Base::Segment { .. } => other.group() == own.group(),
        };
        own.timeline == other.timeline && has_beginning && own.last >= other.last && self.follows(other)
    }

    /// Whether `other` precedes this manifest.
    pub(crate) fn follows(&self, other: &ManifestName) -> bool {
        if self.name.writer == other.writer {
            return self.name.rank() > other.rank();
        }
        if self.name.is_legacy {
            return legacy::follows(&self.name, other);
        }
        self.manifest.after.get(&other.writer).is_some_and(|upto| *upto >= other.sequence)
    }
}

/// Manifests by their file name. A manifest never changes, so a writer downloads each only once.
pub(crate) type Cache = BTreeMap<String, Arc<Manifest>>;

/// The contents of a cluster's folder, from listings that were made shortly after each other.
#[derive(Debug, Default)]
pub struct Catalog {
    /// All manifests, including replaced and missing ones, each writer's in order.
    pub(crate) names: Vec<ManifestName>,
    /// The newest readable manifest of each group, in the order of the groups.
    pub(crate) entries: Vec<CatalogEntry>,
    /// Maps each group of segments that was not read to the group of the *whole* manifest that has replaced
    /// it. A whole manifest is one that is not a segment. A group is identified by its writer and the field
    /// `full` of its manifests' names.
    absorbed: BTreeMap<(Id, u64), (Id, u64)>,
    /// Manifests that are damaged or missing and that no later one of their group replaces, with the cause.
    pub(crate) broken: Vec<(ManifestName, String)>,
    /// Manifests that were deleted on purpose, but still have a marker. Either the marker arrived late, or
    /// the first release has left it ([`legacy::may_have_pruned`]).
    pub(crate) pruned: Vec<ManifestName>,
    /// The tails that have entries after the manifests of their timeline.
    pub(crate) tails: Vec<Tail>,
    /// The files in `published`, and when each was written, by the bucket's clock.
    pub(crate) markers: BTreeMap<String, i64>,
    /// When each manifest was written, by the bucket's clock.
    pub(crate) written: BTreeMap<String, i64>,
    /// Full backups and increments by name, once they are listed.
    pub(crate) objects: BTreeMap<String, Object>,
    /// Increments that begin before this Raft index are not in `objects`.
    pub(crate) listed_from: u64,
}

impl Catalog {
    /// Reads the manifests, and lists the objects.
    ///
    /// # Errors
    /// The bucket failed, or a later version of Cairn wrote a manifest.
    pub async fn load(archive: &Archive) -> Result<Catalog, Error> {
        let mut catalog = Catalog::of_manifests(archive, &mut Cache::new()).await?;
        catalog.list_objects(archive, 0).await?;
        Ok(catalog)
    }

    /// Reads the manifests. A listed manifest that cannot be found has usually been replaced, so the folder
    /// is listed again. The manifest counts as missing only if it is still listed then.
    pub(crate) async fn of_manifests(archive: &Archive, cache: &mut Cache) -> Result<Catalog, Error> {
        let mut gone_before = BTreeSet::new();
        for _ in 0..MAX_LISTINGS {
            let mut catalog = Catalog::of_names(archive).await?;
            let gone = catalog.read_manifests(archive, cache).await?;
            if gone.is_subset(&gone_before) || is_planted(Fault::SkipsReplacedManifest) {
                *cache =
                    catalog.entries.iter().filter_map(|entry| cache.remove_entry(&entry.name.file)).collect();
                // Prepend to each newest segment the increments that it omits.
                segments::join(&mut catalog.entries);
                catalog.read_tails(archive).await?;
                return Ok(catalog);
            }
            gone_before.extend(gone);
        }
        Err(Error::local(
            "cannot list the backups, because their manifests keep changing while they are read; retry",
        ))
    }

    /// Reads the manifests of all clusters at the URL of `archive`.
    pub(crate) async fn of_all(archive: &Archive) -> Result<Vec<(Archive, Catalog)>, Error> {
        let mut all = Vec::new();
        for archive in archive.all_at_url().await? {
            let catalog = Catalog::of_manifests(&archive, &mut Cache::new()).await?;
            all.push((archive, catalog));
        }
        Ok(all)
    }

    /// Lists the full backups, and the increments that begin at the Raft index `from` or later. Called after
    /// the manifests were read, since objects are written before their manifest.
    pub(crate) async fn list_objects(&mut self, archive: &Archive, from: u64) -> Result<(), Error> {
        self.listed_from = from;
        let first = if from == 0 { String::new() } else { format!("{from:020}") };
        for (folder, after) in
            [(FULLS, "")].into_iter().chain((from < NO_INCREMENTS).then_some((LOGS, &*first)))
        {
            let found = archive.objects.list_after(folder, after).await?;
            self.objects.extend(found.into_iter().map(|object| (object.name.clone(), object)));
        }
        Ok(())
    }

    /// Lists the manifests and the markers, and reads none.
    pub(crate) async fn of_names(archive: &Archive) -> Result<Catalog, Error> {
        Catalog::list_manifests(archive, list_files(archive, PUBLISHED).await?).await
    }

    /// Lists the manifests, and combines them with `markers`, which the caller has listed before. If
    /// `markers` is empty, a lost manifest goes unnoticed.
    pub(crate) async fn list_manifests(
        archive: &Archive,
        markers: BTreeMap<String, i64>,
    ) -> Result<Catalog, Error> {
        let written = list_files(archive, MANIFESTS).await?;
        let files: BTreeSet<&String> = markers.keys().chain(written.keys()).collect();
        let mut names: Vec<ManifestName> =
            files.into_iter().filter_map(|file| ManifestName::parse(file)).collect();
        legacy::assign_timelines(&mut names);
        names.sort_by_key(|name| (name.writer, name.rank()));
        let (pruned, names) = names.into_iter().partition(|name| {
            !written.contains_key(&name.file) && markers.contains_key(&format!("{}{DELETED}", name.file))
        });
        Ok(Catalog { names, pruned, markers, written, ..Catalog::default() })
    }

    /// Reads the newest manifest of each group. Returns the files that were listed but do not exist.
    async fn read_manifests(
        &mut self,
        archive: &Archive,
        cache: &mut Cache,
    ) -> Result<BTreeSet<String>, Error> {
        let mut groups: BTreeMap<(Id, u64), Vec<&ManifestName>> = BTreeMap::new();
        for name in &self.names {
            groups.entry(name.group()).or_default().push(name);
        }
        let mut gone = BTreeSet::new();
        for (id, group) in &groups {
            // Skip a group of segments if the manifest that was read last lists all its increments.
            if let Some((whole, newest)) = self.entries.last().zip(group.last())
                && whole.name.writer == newest.writer
                && whole.includes(newest)
            {
                self.absorbed.insert(*id, whole.name.group());
                continue;
            }
            for &name in group.iter().rev().take(FALLBACKS) {
                let read = match cache.get(&name.file).filter(|_| self.written.contains_key(&name.file)) {
                    Some(manifest) => Ok(Arc::clone(manifest)),
                    None => archive.read_manifest(&name.path()).await.map(Arc::new),
                };
                match read {
                    Ok(manifest) => {
                        cache.insert(name.file.clone(), Arc::clone(&manifest));
                        self.entries.push(CatalogEntry { name: name.clone(), manifest });
                        break;
                    }
                    Err(error) if error.is_missing() => {
                        gone.insert(name.file.clone());
                        if !is_planted(Fault::SkipsReplacedManifest) {
                            self.broken.push((name.clone(), format!("{} is missing", name.path())));
                        }
                    }
                    Err(Error::Damaged { .. }) if is_planted(Fault::SkipsDamagedManifest) => {}
                    Err(error @ Error::Damaged { .. }) => self.broken.push((name.clone(), error.to_string())),
                    Err(error) => return Err(error),
                }
            }
        }
        // A later writer's copy replaces a broken manifest.
        self.broken.retain(|(name, _)| !self.entries.iter().any(|entry| entry.includes(name)));
        // The first release has pruned manifests without deleting their markers. Such a manifest counts as
        // pruned instead of broken, and so do the other absent manifests of its group.
        let is_pruned =
            |name: &ManifestName| gone.contains(&name.file) && legacy::may_have_pruned(&self.entries, name);
        let (pruned, broken): (Vec<_>, _) =
            std::mem::take(&mut self.broken).into_iter().partition(|(name, _)| is_pruned(name));
        let is_in_group = |name: &&ManifestName| {
            !self.written.contains_key(&name.file)
                && pruned.iter().any(|(one, _)| one.group() == name.group())
        };
        self.pruned.extend(self.names.iter().filter(is_in_group).cloned());
        self.broken = broken;
        Ok(gone)
    }

    /// Reads the tails that reach further than the manifests of their timeline.
    async fn read_tails(&mut self, archive: &Archive) -> Result<(), Error> {
        let notes =
            Vec::from_iter(self.markers.keys().filter_map(|file| Some((file, TailNoteName::parse(file)?))));
        let timelines = if notes.is_empty() { Vec::new() } else { self.timelines() };
        for (file, TailNoteName { timeline: id, last }) in notes {
            if timelines.iter().any(|one| one.end.name.timeline == id && one.last().index < last) {
                self.tails.extend(Tail::read(archive, file).await?);
            }
        }
        Ok(())
    }

    /// The group of `name`, or the group of the whole manifest that has replaced it.
    pub(crate) fn group_of(&self, name: &ManifestName) -> (Id, u64) {
        self.absorbed.get(&name.group()).copied().unwrap_or(name.group())
    }

    /// The newest readable manifest of a group.
    pub(crate) fn entry(&self, group: (Id, u64)) -> Option<&CatalogEntry> {
        self.entries.get(self.entries.binary_search_by_key(&group, |entry| entry.name.group()).ok()?)
    }

    /// The timelines, the oldest first. A timeline that has forked, because a member's disk was cloned,
    /// appears once for each branch.
    pub fn timelines(&self) -> Vec<Timeline> {
        let of_writers = self.entries.chunk_by(|one, other| one.name.writer == other.name.writer);
        // The last manifest of each writer. One of these ends a timeline unless another writer has continued
        // it.
        let lasts: Vec<&CatalogEntry> =
            of_writers.filter_map(|own| own.iter().max_by_key(|entry| entry.name.rank())).collect();
        let is_last_of_timeline = |last: &&CatalogEntry| {
            !lasts.iter().any(|other| other.name.timeline == last.name.timeline && other.follows(&last.name))
        };
        let ends: Vec<&CatalogEntry> = lasts.iter().copied().filter(is_last_of_timeline).collect();
        let timeline = |&end: &&CatalogEntry| {
            let is_forked = ends.iter().filter(|other| other.name.timeline == end.name.timeline).count() > 1;
            // The branches of a fork share the timeline's ID, so each is identified by its last writer.
            let id = if is_forked { end.name.writer } else { end.name.timeline };
            let is_own = |entry: &&CatalogEntry| {
                entry.name == end.name || entry.name.timeline == end.name.timeline && end.follows(&entry.name)
            };
            let entries = self.entries.iter().filter(is_own).cloned().collect();
            let timeline = Timeline::new(id, end.clone(), entries, !self.is_replaced(end));
            let is_competitor =
                |other: &&CatalogEntry| self.are_concurrent(end, other) && !self.is_retired(&other.name);
            Timeline {
                is_retired: self.is_retired(&end.name),
                has_competitor: ends.iter().any(is_competitor),
                tails: self.tails.iter().filter(|tail| tail.continues(&timeline)).cloned().collect(),
                ..timeline
            }
        };
        let mut timelines: Vec<Timeline> = ends.iter().map(timeline).collect();
        // `history` is a number that grows with each new timeline.
        timelines.sort_by_key(|timeline| (timeline.end.name.history, timeline.id));
        timelines
    }

    /// Whether the timelines that end with these manifests were written at the same time.
    pub(crate) fn are_concurrent(&self, one: &CatalogEntry, other: &CatalogEntry) -> bool {
        let is_ordered = one.name.is_legacy
            || other.name.is_legacy
            || self.replaces(other, one)
            || self.replaces(one, other);
        other.name != one.name && !is_ordered
    }

    /// Whether a later timeline has replaced the one that ends with this manifest, or an operator has retired
    /// it.
    fn is_replaced(&self, end: &CatalogEntry) -> bool {
        self.is_retired(&end.name) || self.is_followed(end)
    }

    /// Whether a later timeline has replaced the one that ends with this manifest.
    pub(crate) fn is_followed(&self, end: &CatalogEntry) -> bool {
        self.entries.iter().any(|other| self.replaces(other, end))
    }

    /// Whether the manifest `other` comes after the timeline that ends with `end`.
    fn replaces(&self, other: &CatalogEntry, end: &CatalogEntry) -> bool {
        other.follows(&end.name) || legacy::replaces(&self.entries, other, end)
    }

    /// If a note shows that a new timeline, which has no backup yet, has begun after the newest manifest of
    /// `timeline`, returns the revision at which the new timeline began.
    pub fn successor(&self, timeline: &Timeline) -> Option<i64> {
        let notes = self.markers.keys().filter_map(|file| parse_beginning(file));
        notes.filter(|(_, after)| *after == timeline.end.name.file).map(|(revision, _)| revision).max()
    }

    fn is_retired(&self, name: &ManifestName) -> bool {
        self.markers.contains_key(&format!("{}{RETIRED}", name.file))
    }

    /// The broken manifests that may be the newest: no readable one follows them.
    pub(crate) fn broken_heads(&self) -> impl Iterator<Item = &(ManifestName, String)> {
        let is_head = |name: &ManifestName| {
            !self.is_retired(name) && !self.entries.iter().any(|entry| entry.follows(name))
        };
        self.broken.iter().filter(move |(name, _)| is_head(name))
    }

    /// Returns the name and the last index of an increment that continues `timeline` although no manifest
    /// lists it. Its manifest is lost, or is about to be written.
    pub(crate) fn unlisted(&self, timeline: &Timeline) -> Option<(&str, u64)> {
        // This check would mask the planted faults that skip a manifest.
        if is_planted(Fault::SkipsReplacedManifest) || is_planted(Fault::SkipsDamagedManifest) {
            return None;
        }
        // `end` is the last index that a manifest lists. `reached` is the last index including the tails.
        let end = timeline.furthest().end().index;
        let (term, _) = timeline.newest().end_entry();
        let reached = timeline.last().index;
        let is_listed = |name: &str| {
            let logs = self.entries.iter().map(|entry| &entry.manifest.log);
            logs.chain(self.tails.iter().map(|tail| &tail.log)).flatten().any(|part| part.name == name)
        };
        // Different timelines reuse the same indexes. An increment may belong to another timeline's broken
        // manifest if the increment ends within that manifest's indexes and was written no later than the
        // manifest.
        let is_of_other_timeline = |last: u64, written: i64| {
            self.broken.iter().any(|(name, _)| {
                let published = self.markers.get(&name.file).or(self.written.get(&name.file));
                name.timeline != timeline.end.name.timeline
                    && (name.full + 1..=name.last).contains(&last)
                    && published.is_some_and(|published| written <= *published)
            })
        };
        self.objects.iter().find_map(|(name, object)| {
            let IncrementName { first, last, term: its_term, owner } = IncrementName::parse(name)?;
            let continues = match owner {
                Owner::Tail(id) => id == timeline.end.name.timeline,
                Owner::Manifest => {
                    first == end + 1 && its_term >= term && !is_of_other_timeline(last, object.written)
                }
            };
            (continues && last > reached && !is_listed(name)).then_some((name.as_str(), last))
        })
    }

    /// Why an object cannot be used, as far as the listing shows.
    pub(crate) fn defect(&self, (name, stored): Listed<'_>) -> Option<String> {
        match (self.objects.get(name), stored) {
            (None, _) => Some(format!("{name} is missing")),
            (Some(found), Some(stored)) if found.size != stored.size => {
                Some(format!("{name} is damaged: it has {} bytes instead of {}", found.size, stored.size))
            }
            _ => None,
        }
    }

    /// The objects of a timeline that are missing or have the wrong size, with the cause.
    pub fn defects(&self, timeline: &Timeline) -> BTreeMap<String, String> {
        self.listed(timeline)
            .filter_map(|object| self.defect(object).map(|why| (object.0.to_owned(), why)))
            .collect()
    }

    /// Returns [`Catalog::defects`], plus the objects in which a drill, a verification or pruning has found
    /// damage since they were written. A restore does not rely on those findings, and reads the objects
    /// itself.
    pub fn known_defects(&self, timeline: &Timeline) -> BTreeMap<String, String> {
        self.listed(timeline)
            .filter_map(|object| self.known_defect(object).map(|why| (object.0.to_owned(), why)))
            .collect()
    }

    /// The objects that a timeline's manifests and tails name, except for the increments before
    /// `listed_from`. Each of them should be in `objects`.
    fn listed<'a>(&self, timeline: &'a Timeline) -> impl Iterator<Item = Listed<'a>> {
        let tails = timeline.tail_parts().filter(|part| part.first >= self.listed_from);
        let tails = tails.map(|part| (part.name.as_str(), part.stored.as_ref()));
        timeline.manifests().flat_map(|manifest| manifest.objects_from(self.listed_from)).chain(tails)
    }

    /// Why an object cannot be used, as far as the listing and the notes of damage show.
    pub(crate) fn known_defect(&self, object: Listed<'_>) -> Option<String> {
        let (name, _) = object;
        let noted = self.markers.get(&damage_note(name)).zip(self.objects.get(name));
        let is_noted = noted.is_some_and(|(noted, found)| *noted >= found.written);
        self.defect(object).or_else(|| is_noted.then(|| format!("{name} was found damaged")))
    }

    /// Describes the manifests that are damaged or missing.
    pub fn broken_manifests(&self) -> impl Iterator<Item = &str> {
        self.broken.iter().map(|(_, why)| why.as_str())
    }

    /// When the newest manifest of a timeline was written, by the bucket's clock.
    pub fn written_at(&self, timeline: &Timeline) -> i64 {
        self.written.get(&timeline.end.name.file).copied().unwrap_or(0)
    }

    /// The highest revision in any timeline, including timelines that have no backup.
    pub fn highest_revision(&self) -> i64 {
        let begun = self.markers.keys().filter_map(|file| Some(parse_beginning(file)?.0));
        let tails = self.tails.iter().flat_map(|tail| &tail.log).map(|part| part.revision);
        self.entries
            .iter()
            .map(|entry| entry.manifest.end().revision)
            .chain(begun)
            .chain(tails)
            .max()
            .unwrap_or(0)
    }

    /// The highest Raft term in any backup.
    pub fn highest_term(&self) -> u64 {
        let tails = self.tails.iter().flat_map(|tail| &tail.log).map(|part| part.term);
        self.entries.iter().map(|entry| entry.manifest.end_entry().0).chain(tails).max().unwrap_or(0)
    }

    /// Estimates the bucket's current time: when a latest timeline was last written. Other manifests are
    /// ignored, since they may have later times if the bucket's clock was wrong.
    pub(crate) fn bucket_time(&self) -> i64 {
        self.timelines()
            .iter()
            .filter(|timeline| timeline.is_latest)
            .map(|timeline| self.written_at(timeline))
            .max()
            .unwrap_or(0)
    }
}
