//! Saves the last state of a member that stops. Applied entries are committed, so saving them needs no
//! quorum, which is absent when all members stop. The last leader *closes* its manifest: it publishes the
//! remaining entries, and marks the manifest as its last. Every other member uploads a [`tail`], and so does
//! a leader that cannot close its manifest.
//!
//! A cluster has *handed over* if a planned promotion of a replica has replaced it.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use time_index::Moment;

use super::Writer;
use crate::archive::Archive;
use crate::catalog::Catalog;
use crate::error::Error;
use crate::manifest::ManifestName;
use crate::planted::{Fault, is_planted};
use crate::source::Source;
use crate::{members, tail};

/// How long a stopping member waits for the first response of the backup location. A connection may need that
/// long, for example if the first name server is down.
pub const SILENCE: Duration = Duration::from_secs(10);

/// How long after losing its quorum a stopping member still closes its manifest.
const LATE_MANIFEST: Duration = Duration::from_secs(30);

/// How long the last leader of a cluster that has handed over tries to save its last writes.
const AFTER_HANDOVER: Duration = Duration::from_secs(3);

/// What a stopping member has applied, and could not save.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsaved {
    /// The first revision that the backups lack, or `None` if the member could not read the backups. Some
    /// entries, such as changes of users, create no revision. If only such entries are unsaved, this is the
    /// last revision, although the backups have its keys.
    pub first: Option<i64>,
    /// The member's last revision.
    pub last: i64,
    /// Why the writes could not be saved.
    pub error: String,
}

/// Prints the range of unsaved revisions.
impl fmt::Display for Unsaved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.first {
            Some(first) => write!(f, "{first} to {}", self.last),
            None => write!(f, "up to {}", self.last),
        }
    }
}

/// The result of `work`, unless that takes longer than `limit`.
pub(super) async fn within<T>(
    source: &impl Source,
    limit: Duration,
    work: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        biased;
        done = work => Some(done),
        () = source.sleep(limit) => None,
    }
}

/// Completes with an error when the stop must give up: the backup location does not respond, or `limit` has
/// passed. A listing returns only after its last page, and so cannot distinguish a slow location from a
/// silent one. So the location is probed by reading a small object, which need not exist.
async fn give_up(source: &impl Source, archive: &Archive, limit: Duration) -> Error {
    let end = source.elapsed() + limit;
    let silence = SILENCE.min(limit);
    if within(source, silence, archive.objects.get(&members::name(source.id()))).await.is_none() {
        return Error::Local(format!("--backup-url has not responded within {} s", silence.as_secs()));
    }
    source.sleep(end.saturating_sub(source.elapsed())).await;
    Error::Local(format!(
        "--backup-url was too slow for the {} s that were left of the stop",
        limit.as_secs()
    ))
}

impl<S: Source> Writer<'_, S> {
    /// Saves all that the member has applied, within `limit`. Returns the writes that could not be saved, if
    /// any.
    pub(super) async fn stop(&mut self, limit: Duration) -> Option<Unsaved> {
        let Writer { source, archive, .. } = *self;
        // Diverged data must not be saved. After a handover, only the member that has written the last
        // backups saves.
        if source.differs_from_majority() || source.has_handed_over() && !self.owes_tail() {
            return None;
        }
        // After a handover, the machine is needed as a replica of the promoted cluster, so the wait is short.
        let limit = if source.has_handed_over() { limit.min(AFTER_HANDOVER) } else { limit };
        let applied = source.moments().newest(0);
        let error = tokio::select! {
            biased;
            saved = self.save(applied, limit) => saved.err()?,
            error = give_up(source, archive, limit) => error,
        };
        let first = self.saved.map(|saved| applied.revision.min(saved.revision + 1));
        (!self.has_saved(applied)).then(|| Unsaved {
            first,
            last: applied.revision,
            error: error.to_string(),
        })
    }

    /// Whether this member must upload a tail because it has written the last backups before a planned
    /// promotion. The promoted replica has no log from before the promotion, so only this member can save the
    /// entries up to the handover.
    fn owes_tail(&self) -> bool {
        let has_published =
            self.term_state.session.as_ref().is_some_and(|session| session.published.is_some());
        // The cluster has a successor if a planned promotion has replaced it. `ended` is set if this member
        // has published a manifest in an earlier leadership.
        self.source.cluster().get().lineage.successor().is_some() && (has_published || self.ended.is_some())
    }

    /// Whether this process has seen the entries up to `state` in the backups.
    fn has_saved(&self, state: Moment) -> bool {
        self.saved.is_some_and(|saved| saved.index >= state.index)
    }

    /// Closes this member's manifest if it can, and otherwise uploads a tail.
    async fn save(&mut self, applied: Moment, limit: Duration) -> Result<(), Error> {
        let Writer { source, archive, .. } = *self;
        // A leader also publishes an unchanged state, to record that it has stopped.
        if self.has_saved(applied) && source.leading_term().is_none() {
            return Ok(());
        }
        // The writes matter more than the record of a clean stop, so a third of the time is reserved for a
        // tail.
        let closed = match source.has_handed_over() {
            // After a handover, another manifest would make this timeline compete with that of the promoted
            // replica.
            true => Ok(()),
            false => self.close_manifest(applied, limit * 2 / 3).await,
        };
        if self.has_saved(applied) || is_planted(Fault::OnlyLeaderSaves) {
            return closed;
        }
        // A tail continues a manifest. If closing has failed, the cause may be the listing of the folder. So
        // a tail after this member's own manifest is tried first, since that needs no listing.
        let own = self
            .term_state
            .session
            .as_ref()
            .and_then(|session| ManifestName::parse(session.published.as_ref()?));
        if let (Err(_), Some(own)) = (closed, own)
            && tail::save(source, archive, &[own], applied, &mut self.saved).await.is_ok()
        {
            return Ok(());
        }
        let names = Catalog::list_manifests(archive, BTreeMap::new()).await?.names;
        tail::save(source, archive, &names, applied, &mut self.saved).await
    }

    /// Publishes the remaining entries in a closed manifest, unless another member has been elected. A
    /// manifest that is written beside those of a later leader would look like that of a second cluster.
    /// `limit` is the timeout for reading the folder.
    async fn close_manifest(&mut self, applied: Moment, limit: Duration) -> Result<(), Error> {
        let Writer { source, archive, .. } = *self;
        // A leader that has lost its quorum only recently resumes the state of that leadership.
        if let Some((term_state, at)) = self.ended.take()
            && self.term_state.term.is_none()
            && source.elapsed() <= at + LATE_MANIFEST
        {
            self.term_state = term_state;
        }
        let term = source.term();
        let is_own = self.term_state.term == Some(term);
        let session =
            self.term_state.session.as_mut().filter(|session| is_own && session.published.is_some());
        let Some(session) = session else { return Ok(()) };
        // Read the folder, since a member that was paused or partitioned may not know of a newer leader.
        let catalog = within(source, limit, Catalog::of_manifests(archive, &mut self.term_state.cache)).await;
        let catalog = catalog.ok_or_else(|| Error::local("listing the backups takes too long"))??;
        if session.is_saved_by_successor(source, archive, &catalog, (applied.index, term)).await? {
            return Ok(());
        }
        session.check_other_writers(source, &catalog).await?;
        // Publish a last manifest that records the stop, and omits no increments.
        (session.is_closed, session.omitted) = (true, 0);
        self.write_increments().await
    }
}
