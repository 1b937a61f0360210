//! What the folder of a cluster contains: its manifests, the timelines that they form, and which of these is the latest.
//!
//! Order never comes from a clock or a counter. Each manifest names the manifests that precede it (`after`). A writer lists
//! another writer's manifest there for one of two reasons:
//!
//! - its own log contains the manifest's last entry, so both are part of one log; or
//! - the manifest existed when the writer's timeline began, so the new timeline replaces the old one.
//!
//! A manifest that no other one follows is a *head*. Two heads mean that two clusters have written at the same time, and nothing
//! in the folder can tell which of them matters. Then the operator decides.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::archive::Archive;
use crate::error::Error;
use crate::legacy;
use crate::manifest::{FULLS, Id, IncrementName, LOGS, Listed, MANIFESTS, Manifest, Name, Owner, PUBLISHED};
use crate::objects::Object;
use crate::planted::{Fault, is_planted};
use crate::segments;
use crate::segments::Base;
use crate::tail::{NoteName, Tail};
use crate::timeline::Timeline;

/// How often a reader lists again because manifests were replaced while it read them.
const LISTINGS: usize = 10;

/// Makes [`Catalog::list_objects`] list only full backups.
pub(crate) const NO_INCREMENTS: u64 = u64::MAX;

/// How many manifests of a group are tried if the newest ones are damaged.
const FALLBACKS: usize = 3;

/// The suffix of a marker in `published` by which an operator has retired the timeline that ends with that manifest.
pub(crate) const RETIRED: &str = ".retired";

/// The suffix of a tombstone in `published`: the manifest was deleted on purpose while its marker had not arrived.
pub(crate) const DELETED: &str = ".deleted";

/// The suffix of a note in `published` that an object was found damaged.
pub(crate) const DAMAGED: &str = ".damaged";

/// The file name of that note.
pub(crate) fn damage_note(object: &str) -> String {
    format!("{}{DAMAGED}", object.rsplit('/').next().unwrap_or(object))
}

/// The prefix of a note in `published` that makes a running leader read the folder. It sorts after all markers.
pub(crate) const RECHECK: &str = "recheck-";

/// The suffix of a note in `published` that a timeline has begun. Its first full backup may take long, or never be finished.
const BEGUN: &str = ".begun";

/// The file name of that note: the revision of the new timeline, and the last manifest of a timeline that it replaces, if there is one.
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

/// A manifest that could be read.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) name: Name,
    pub(crate) manifest: Arc<Manifest>,
}

impl Entry {
    /// Whether this manifest is a later one than `other`, and lists all its entries.
    pub(crate) fn includes(&self, other: &Name) -> bool {
        let own = &self.name;
        let has_beginning = match Base::decode(own.full, self.manifest.full.index) {
            Base::Open { full } => other.full == full,
            Base::Sealed { full } => other.full >= full,
            // Only the writer of a segment knows that it overlaps the same increment.
            Base::Segment { .. } => other.group() == own.group(),
        };
        own.timeline == other.timeline && has_beginning && own.last >= other.last && self.follows(other)
    }

    /// Whether `other` precedes this manifest.
    pub(crate) fn follows(&self, other: &Name) -> bool {
        if self.name.writer == other.writer {
            return self.name.rank() > other.rank();
        }
        if self.name.is_legacy {
            return legacy::follows(&self.name, other);
        }
        self.manifest.after.get(&other.writer).is_some_and(|upto| *upto >= other.sequence)
    }
}

/// Manifests by their file name. They never change, so a writer reads each only once.
pub(crate) type Cache = BTreeMap<String, Arc<Manifest>>;

/// The contents of a cluster's folder at about one time.
#[derive(Debug, Default)]
pub struct Catalog {
    /// All manifests, including replaced and missing ones, each writer's in order.
    pub(crate) names: Vec<Name>,
    /// The newest readable manifest of each group, in the order of the groups.
    pub(crate) entries: Vec<Entry>,
    /// The groups of segments that were not read, each with that of the whole manifest which has replaced it.
    absorbed: BTreeMap<(Id, u64), (Id, u64)>,
    /// Manifests that are damaged or missing and that no later one of their group replaces, with the cause.
    pub(crate) broken: Vec<(Name, String)>,
    /// Manifests that were deleted on purpose, but have a marker: it arrived late, or see [`legacy::may_have_pruned`].
    pub(crate) pruned: Vec<Name>,
    /// The tails that have entries after the manifests of their timeline.
    pub(crate) tails: Vec<Tail>,
    /// The files in `published`, and when each was written, by the bucket's clock.
    pub(crate) markers: BTreeMap<String, i64>,
    /// When each manifest was written, by the bucket's clock.
    pub(crate) written: BTreeMap<String, i64>,
    /// Full backups and increments by name, once they are listed.
    pub(crate) objects: BTreeMap<String, Object>,
    /// Increments that begin before this entry were not listed.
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

    /// Reads the manifests. One that is gone was usually replaced, so this lists again. It counts as missing only if it is
    /// still listed then.
    pub(crate) async fn of_manifests(archive: &Archive, cache: &mut Cache) -> Result<Catalog, Error> {
        let mut gone_before = BTreeSet::new();
        for _ in 0..LISTINGS {
            let mut catalog = Catalog::of_names(archive).await?;
            let gone = catalog.read_manifests(archive, cache).await?;
            if gone.is_subset(&gone_before) || is_planted(Fault::SkipsReplacedManifest) {
                *cache =
                    catalog.entries.iter().filter_map(|entry| cache.remove_entry(&entry.name.file)).collect();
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

    /// Lists the full backups, and the increments from an entry on. Called after the manifests were read, since objects are written
    /// before their manifest.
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
        Catalog::with_markers(archive, list_files(archive, PUBLISHED).await?).await
    }

    /// Lists the manifests, after the markers. Without those, a manifest that is lost goes unnoticed.
    pub(crate) async fn with_markers(
        archive: &Archive,
        markers: BTreeMap<String, i64>,
    ) -> Result<Catalog, Error> {
        let written = list_files(archive, MANIFESTS).await?;
        let files: BTreeSet<&String> = markers.keys().chain(written.keys()).collect();
        let mut names: Vec<Name> = files.into_iter().filter_map(|file| Name::parse(file)).collect();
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
        let mut groups: BTreeMap<(Id, u64), Vec<&Name>> = BTreeMap::new();
        for name in &self.names {
            groups.entry(name.group()).or_default().push(name);
        }
        let mut gone = BTreeSet::new();
        for (id, group) in &groups {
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
                        self.entries.push(Entry { name: name.clone(), manifest });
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
        let is_pruned =
            |name: &Name| gone.contains(&name.file) && legacy::may_have_pruned(&self.entries, name);
        let (pruned, broken): (Vec<_>, _) =
            std::mem::take(&mut self.broken).into_iter().partition(|(name, _)| is_pruned(name));
        let is_in_group = |name: &&Name| {
            !self.written.contains_key(&name.file)
                && pruned.iter().any(|(one, _)| one.group() == name.group())
        };
        self.pruned.extend(self.names.iter().filter(is_in_group).cloned());
        self.broken = broken;
        Ok(gone)
    }

    /// Reads the tails that no manifest has overtaken.
    async fn read_tails(&mut self, archive: &Archive) -> Result<(), Error> {
        let notes =
            Vec::from_iter(self.markers.keys().filter_map(|file| Some((file, NoteName::parse(file)?))));
        let timelines = if notes.is_empty() { Vec::new() } else { self.timelines() };
        for (file, NoteName { timeline: id, last }) in notes {
            if timelines.iter().any(|one| one.end.name.timeline == id && one.last().index < last) {
                self.tails.extend(Tail::read(archive, file).await?);
            }
        }
        Ok(())
    }

    /// The group whose newest manifest stands for this one.
    pub(crate) fn group_of(&self, name: &Name) -> (Id, u64) {
        self.absorbed.get(&name.group()).copied().unwrap_or(name.group())
    }

    /// The newest readable manifest of a group.
    pub(crate) fn entry(&self, group: (Id, u64)) -> Option<&Entry> {
        self.entries.get(self.entries.binary_search_by_key(&group, |entry| entry.name.group()).ok()?)
    }

    /// The timelines, the oldest first. A timeline that has forked, because a member's disk was cloned, appears once for each branch.
    pub fn timelines(&self) -> Vec<Timeline> {
        let of_writers = self.entries.chunk_by(|one, other| one.name.writer == other.name.writer);
        let lasts: Vec<&Entry> =
            of_writers.filter_map(|own| own.iter().max_by_key(|entry| entry.name.rank())).collect();
        let is_last_of_timeline = |last: &&Entry| {
            !lasts.iter().any(|other| other.name.timeline == last.name.timeline && other.follows(&last.name))
        };
        let ends: Vec<&Entry> = lasts.iter().copied().filter(is_last_of_timeline).collect();
        let timeline = |&end: &&Entry| {
            let is_forked = ends.iter().filter(|other| other.name.timeline == end.name.timeline).count() > 1;
            let id = if is_forked { end.name.writer } else { end.name.timeline };
            let is_own = |entry: &&Entry| {
                entry.name == end.name || entry.name.timeline == end.name.timeline && end.follows(&entry.name)
            };
            let entries = self.entries.iter().filter(is_own).cloned().collect();
            let timeline = Timeline::new(id, end.clone(), entries, !self.is_replaced(end));
            let is_rival = |other: &&Entry| self.are_concurrent(end, other) && !self.is_retired(&other.name);
            Timeline {
                is_retired: self.is_retired(&end.name),
                has_rival: ends.iter().any(is_rival),
                tails: self.tails.iter().filter(|tail| tail.continues(&timeline)).cloned().collect(),
                ..timeline
            }
        };
        let mut timelines: Vec<Timeline> = ends.iter().map(timeline).collect();
        timelines.sort_by_key(|timeline| (timeline.end.name.history, timeline.id));
        timelines
    }

    /// Whether the timelines that end with these manifests were written at the same time.
    pub(crate) fn are_concurrent(&self, one: &Entry, other: &Entry) -> bool {
        let is_ordered = one.name.is_legacy
            || other.name.is_legacy
            || self.replaces(other, one)
            || self.replaces(one, other);
        other.name != one.name && !is_ordered
    }

    /// Whether a later timeline has replaced the one that ends with this manifest, or an operator has retired it.
    fn is_replaced(&self, end: &Entry) -> bool {
        self.is_retired(&end.name) || self.is_followed(end)
    }

    /// Whether a later timeline has replaced the one that ends with this manifest.
    pub(crate) fn is_followed(&self, end: &Entry) -> bool {
        self.entries.iter().any(|other| self.replaces(other, end))
    }

    /// Whether the manifest `other` comes after the timeline that ends with `end`.
    fn replaces(&self, other: &Entry, end: &Entry) -> bool {
        other.follows(&end.name) || legacy::replaces(&self.entries, other, end)
    }

    /// The revision at which a later timeline has begun that has no backup yet, if `timeline` was not written since.
    pub fn successor(&self, timeline: &Timeline) -> Option<i64> {
        let notes = self.markers.keys().filter_map(|file| parse_beginning(file));
        notes.filter(|(_, after)| *after == timeline.end.name.file).map(|(revision, _)| revision).max()
    }

    fn is_retired(&self, name: &Name) -> bool {
        self.markers.contains_key(&format!("{}{RETIRED}", name.file))
    }

    /// The broken manifests that may be the newest: no readable one follows them.
    pub(crate) fn broken_heads(&self) -> impl Iterator<Item = &(Name, String)> {
        let is_head =
            |name: &Name| !self.is_retired(name) && !self.entries.iter().any(|entry| entry.follows(name));
        self.broken.iter().filter(move |(name, _)| is_head(name))
    }

    /// An increment that continues a timeline although no manifest lists it, and its last entry. Its manifest is lost, or is about to
    /// be written.
    pub(crate) fn unlisted(&self, timeline: &Timeline) -> Option<(&str, u64)> {
        // This check would hide the faults that skip a manifest.
        if is_planted(Fault::SkipsReplacedManifest) || is_planted(Fault::SkipsDamagedManifest) {
            return None;
        }
        let (end, (term, _)) = (timeline.furthest().end().index, timeline.newest().end_entry());
        let reached = timeline.last().index;
        let is_listed = |name: &str| {
            let logs = self.entries.iter().map(|entry| &entry.manifest.log);
            logs.chain(self.tails.iter().map(|tail| &tail.log)).flatten().any(|part| part.name == name)
        };
        // Timelines use the same indexes. A broken manifest lists increments within its range that were written before it.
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

    /// As [`Catalog::defects`], with the objects in which a drill, a verification or pruning has found damage since they were
    /// written. A restore does not rely on that, and reads the objects itself.
    pub fn known_defects(&self, timeline: &Timeline) -> BTreeMap<String, String> {
        self.listed(timeline)
            .filter_map(|object| self.known_defect(object).map(|why| (object.0.to_owned(), why)))
            .collect()
    }

    /// The objects of a timeline that the listing must show.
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

    /// When a latest timeline was last written, by the bucket's clock. Older manifests may have later times, if that clock was wrong.
    pub(crate) fn bucket_time(&self) -> i64 {
        self.timelines()
            .iter()
            .filter(|timeline| timeline.is_latest)
            .map(|timeline| self.written_at(timeline))
            .max()
            .unwrap_or(0)
    }
}
