//! Saves the entries that a stopping member has applied beyond the newest manifest.
//!
//! A write is acknowledged only by a member that has applied it, and applied entries are committed. So no
//! write is missing once each member has saved what it has applied, in whichever order they stop, and whether
//! or not there is a leader.
//!
//! Only a leader may publish a manifest, since manifests of two concurrent writers look like two clusters. So
//! a member uploads a *tail*: increments, and then a note that lists them. A reader adds the tail to a
//! timeline as long as it reaches beyond that timeline's manifests. Tails need no order among themselves, and
//! the next increment of a leader makes them unnecessary.
//!
//! ```text
//! CLUSTER/log/FIRST-LAST-TERM-UNIQUE-TIMELINE.tail
//! CLUSTER/published/tail-TIMELINE-LAST-DIGEST
//! ```

use std::cmp::Reverse;
use std::pin::pin;

use futures_util::TryStreamExt as _;
use serde::{Deserialize, Serialize};
use time_index::Moment;

use crate::archive::Archive;
use crate::error::Error;
use crate::manifest::{Id, Manifest, ManifestName, Owner, PUBLISHED, Part, digest};
use crate::planted::{Fault, is_planted};
use crate::protection::require_key;
use crate::session::{INCREMENT, entries, outline};
use crate::source::{Source, continues, entry_at, fingerprint, is_request};
use crate::timeline::Timeline;

/// The note of a tail.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Tail {
    /// The note's file name.
    #[serde(skip)]
    pub(crate) file: String,
    /// The file name of the manifest that the tail continues.
    after: String,
    /// The index and the term of that manifest's last entry, and of the first entry of each later term.
    terms: Vec<(u64, u64)>,
    /// The increments, in order and without gaps.
    pub(crate) log: Vec<Part>,
}

/// The fields of the file name of a tail's note.
pub(crate) struct TailNoteName {
    pub(crate) timeline: Id,
    /// The last entry of the tail.
    pub(crate) last: u64,
}

impl TailNoteName {
    /// Returns the file name of the note that has these bytes.
    fn encode(&self, bytes: &[u8]) -> String {
        format!("tail-{}-{:020}-{}", self.timeline, self.last, &digest(bytes)[..16])
    }

    pub(crate) fn parse(file: &str) -> Option<TailNoteName> {
        let mut words = file.strip_prefix("tail-")?.split('-');
        Some(TailNoteName { timeline: words.next()?.parse().ok()?, last: words.next()?.parse().ok()? })
    }
}

impl Tail {
    /// Reads the note `file`. Returns `None` if the note is missing or damaged. The tail's increments are
    /// then treated like increments that no manifest lists.
    pub(crate) async fn read(archive: &Archive, file: &str) -> Result<Option<Tail>, Error> {
        let bytes = match archive.objects.get(&format!("{PUBLISHED}/{file}")).await {
            Err(error) if error.is_missing() => return Ok(None),
            bytes => bytes?,
        };
        let tail =
            serde_json::from_slice::<Tail>(&bytes).ok().filter(|_| file.ends_with(&digest(&bytes)[..16]));
        Ok(tail.map(|tail| Tail { file: file.to_owned(), ..tail }))
    }

    /// Whether this tail has entries after the manifests of `timeline`, and belongs to the same log. A leader
    /// may have published more since the tail was begun. If that leader belongs to a copy of the cluster, its
    /// last entry has another term than the tail has at that index.
    pub(crate) fn continues(&self, timeline: &Timeline) -> bool {
        let Some((note, base)) = TailNoteName::parse(&self.file).zip(ManifestName::parse(&self.after)) else {
            return false;
        };
        let manifest = timeline.furthest();
        let own = &timeline.end;
        // The tail's term at the index of the manifest's last entry.
        let term =
            self.terms.iter().rfind(|(first, _)| *first <= manifest.end().index).map(|(_, term)| *term);
        note.timeline == own.name.timeline
            && (base.file == own.name.file || own.follows(&base))
            && note.last > manifest.end().index
            && term == Some(manifest.end_entry().0)
    }
}

/// Makes sure that the backups have the entries up to `applied`. `names` are the manifests to consider,
/// grouped by writer, and each writer's oldest first. `saved` is set to the last state that the backups are
/// known to have, even if the upload then fails.
///
/// A copy of the cluster may write to the same folder, with the same indexes and higher revisions. So a
/// manifest counts only if its entries are those of this member's log.
pub(crate) async fn save(
    source: &impl Source,
    archive: &Archive,
    names: &[ManifestName],
    applied: Moment,
    saved: &mut Option<Moment>,
) -> Result<(), Error> {
    // The candidates are each writer's last manifest that does not begin after this member's state. A
    // follower may be behind the backups.
    let of_writers = names.chunk_by(|one, other| one.writer == other.writer);
    let mut candidates =
        Vec::from_iter(of_writers.filter_map(|own| own.iter().rfind(|name| name.full <= applied.index)));
    // Newest first: `history` grows with each new timeline, and `last` is the manifest's last index.
    candidates.sort_by_key(|name| Reverse((name.history, name.last)));
    for name in candidates {
        let manifest = match archive.read_manifest(&name.path()).await {
            // The manifest is damaged or missing.
            Err(error) if error.object().is_some() => continue,
            manifest => manifest?,
        };
        let end = manifest.end();
        if end.index >= applied.index {
            if has_own_entries(source, archive, &manifest, applied).await? {
                *saved = Some(applied);
                return Ok(());
            }
        } else if continues(source, &manifest).await? == Some(true) {
            *saved = Some(end);
            write(source, archive, (name, manifest), applied).await?;
            *saved = Some(applied);
            return Ok(());
        }
    }
    Err(Error::local(match names.is_empty() {
        true => {
            "--backup-url has no backups of this cluster; if it is a network share, check that it is mounted"
        }
        false => {
            "this member's WAL does not continue any existing backup, so its last writes cannot be added to \
             the backups"
        }
    }))
}

/// Whether a manifest has this member's log up to `applied`. A request contains a random ID. So if two logs
/// have the same request at one index, they are equal up to there: see [`fingerprint`].
async fn has_own_entries(
    source: &impl Source,
    archive: &Archive,
    manifest: &Manifest,
    applied: Moment,
) -> Result<bool, Error> {
    if is_planted(Fault::TrustsAnyLaterManifest) {
        return Ok(manifest.end().revision >= applied.revision);
    }
    let mut index = applied.index;
    // If `applied` lies inside an increment, the manifest has no fingerprint for it. Compare the entries
    // backwards until a request matches. If the increment has no request up to `applied`, compare the
    // fingerprints at the index before the increment.
    if let Some(part) = manifest.log.iter().find(|part| (part.first..part.last).contains(&index)) {
        let increment = match archive.read_increment(part).await {
            Err(error) if error.object().is_some() => return Ok(false),
            increment => increment?,
        };
        for entry in increment.entries.iter().rev().skip_while(|entry| entry.index.0 > applied.index) {
            if entry_at(source, entry.index.0).await?.as_ref() != Some(entry) {
                return Ok(false);
            }
            if is_request(entry) {
                return Ok(true);
            }
        }
        index = part.first - 1;
    }
    let ends = manifest.log.iter().map(|part| (part.last, &part.entry));
    let listed = ends.chain([(manifest.full.index, &manifest.full.entry)]).find(|(end, _)| *end == index);
    Ok(fingerprint(source, index).await?.is_some_and(|own| listed.is_some_and(|(_, entry)| own == *entry)))
}

/// Uploads the entries after `manifest` up to `applied` as increments, and then the tail's note.
async fn write(
    source: &impl Source,
    archive: &Archive,
    (name, mut manifest): (&ManifestName, Manifest),
    applied: Moment,
) -> Result<(), Error> {
    require_key(source, &archive.keys, manifest.is_encrypted())?;
    let base = manifest.end();
    let listed = manifest.log.len();
    let mut terms = vec![(base.index, manifest.end_entry().0)];
    let mut read = pin!(entries(source, base.index, applied.index));
    while let Some(entries) = read.try_next().await? {
        terms.extend(entries.iter().map(|entry| (entry.index.0, entry.term.0)));
        terms.dedup_by_key(|(_, term)| *term);
    }
    // Date the tail by the last time at which its state was known to be current, not by the present time. A
    // member without a quorum may stop long after its cluster has, and even after a restore.
    let last_sampled = source.moments().between(base.index, applied.index).last().map(|sample| sample.time);
    let current =
        source.moments().spans(applied.index, applied.index).into_iter().filter(|span| !span.is_inferred);
    let time = current.map(|span| span.until).chain(last_sampled).fold(base.time, i64::max);
    while manifest.end().index < applied.index {
        let after = manifest.end().index;
        // Determine the extent and the size of the next increment.
        let outline = outline(source, &manifest, Moment { time, ..applied }, INCREMENT as u64).await?;
        let outline = outline.ok_or_else(|| {
            Error::Local(format!(
                "cannot back up the Raft entries after index {after}: the WAL no longer has them"
            ))
        })?;
        let entries = entries(source, after, outline.end.index);
        let owner = Owner::Tail(name.timeline);
        manifest.log.push(archive.write_increment(outline, entries, owner, source.random()).await?);
        // The increment has stored these spans.
        manifest.spans.clear();
    }
    let tail =
        Tail { file: String::new(), after: name.file.clone(), terms, log: manifest.log.split_off(listed) };
    let bytes = serde_json::to_vec(&tail).map_err(Error::local)?;
    let file = TailNoteName { timeline: name.timeline, last: applied.index }.encode(&bytes);
    archive.objects.put(&format!("{PUBLISHED}/{file}"), bytes).await
}
