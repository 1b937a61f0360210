//! Reads the increments of a timeline as one Raft log. A forced start or a promotion fetches from it the
//! entries that the member lacks.

use apply::backups::Record;
use raft::{Entry, Index, Term};

use crate::archive::Archive;
use crate::catalog::{Cache, Catalog};
use crate::error::Error;
use crate::location::{self, LocationStatus};
use crate::manifest::{Id, Part};
use crate::timeline::Defects;
use crate::{Moment, members};

/// The log entries of one timeline.
pub struct SavedLog {
    /// The timeline's ID.
    pub timeline: Id,
    /// True if no later timeline has replaced this one.
    pub is_latest: bool,
    /// The timeline's last state.
    pub end: Moment,
    /// The term of the timeline's last entry.
    pub term: u64,
    archive: Archive,
    parts: Vec<Part>,
}

impl SavedLog {
    /// Sends one request to the bucket, and waits for its outcome, whatever that is. The request reads a
    /// small object, which need not exist. A listing would be slower, because it returns only after its last
    /// page.
    pub async fn await_response(archive: &Archive) {
        // Each member registers in the bucket with a small object that is named after its ID. No member has
        // the ID 0, so this object does not exist.
        let _ = archive.objects.get(&members::name(0)).await;
    }

    /// The timelines of a cluster that are not retired.
    ///
    /// # Errors
    /// The bucket failed, or the directory is not the one that the cluster's `record` describes.
    pub async fn all(archive: &Archive, record: &Record) -> Result<Vec<SavedLog>, Error> {
        // An unmounted share would look like an empty directory, so the location is checked before and after
        // the listing.
        let require_location = async || match location::inspect(archive, record).await? {
            (LocationStatus::Away(evidence), _) => {
                Err(Error::Away(format!("this cluster's backups are not there: {evidence}")))
            }
            _ => Ok(()),
        };
        require_location().await?;
        let timelines = Catalog::of_manifests(archive, &mut Cache::new()).await?.timelines();
        require_location().await?;
        let logs = timelines.iter().filter(|timeline| !timeline.is_retired).map(|timeline| SavedLog {
            timeline: timeline.end.name.timeline,
            is_latest: timeline.is_latest,
            end: timeline.last(),
            // The highest term in the manifests and the tails.
            term: timeline
                .tail_parts()
                .map(|part| part.term)
                .fold(timeline.furthest().end_entry().0, u64::max),
            archive: archive.clone(),
            parts: timeline.parts(&Defects::new()).into_iter().cloned().collect(),
        });
        Ok(logs.collect())
    }

    /// Returns the term of the entry `after`, and the following entries up to the end of one increment.
    /// Returns `None` if no increment has the next entry.
    ///
    /// # Errors
    /// Increments with the next entry are listed, but none can be read.
    pub async fn read(&self, after: Index) -> Result<Option<(Term, Vec<Entry>)>, Error> {
        // Increments of different leaders may overlap, so try each one that has the next entry.
        let mut found = Ok(None);
        for part in self.parts.iter().rev().filter(|part| (part.first..=part.last).contains(&(after.0 + 1))) {
            found = self.archive.read_increment(part).await.map(|mut increment| {
                let skipped = increment.entries.partition_point(|entry| entry.index <= after);
                let entries = increment.entries.split_off(skipped);
                Some((increment.entries.last().map_or(increment.term_before, |entry| entry.term), entries))
            });
            if found.is_ok() {
                break;
            }
        }
        found
    }
}
