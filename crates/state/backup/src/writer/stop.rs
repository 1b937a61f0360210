//! Saves the last state of a member that stops. Applied entries are committed, so this needs no quorum, and there is none when all
//! members stop. The last leader closes its manifest. Every other member, and a leader that fails to, uploads a [`tail`].

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use time_index::Moment;

use super::Writer;
use crate::archive::Archive;
use crate::catalog::Catalog;
use crate::error::Error;
use crate::manifest::Name;
use crate::planted::{Fault, is_planted};
use crate::source::Source;
use crate::{members, tail};

/// A stopping member gives up a store that has not responded at all after so long. A connection may need as much, as when the first
/// name server is down.
pub const SILENCE: Duration = Duration::from_secs(10);

/// How long after losing its quorum a stopping member still closes its manifest.
const LATE_MANIFEST: Duration = Duration::from_secs(30);

/// How long the last leader of a cluster that has handed over tries to save its last writes.
const AFTER_HANDOVER: Duration = Duration::from_secs(3);

/// What a stopping member has applied, and could not save.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsaved {
    /// The first revision that the backups lack, if the member has seen them. They may have it, and lack later changes of users.
    pub first: Option<i64>,
    /// The member's last revision.
    pub last: i64,
    /// The cause.
    pub error: String,
}

/// The revisions.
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

/// Returns why a stop gives up: the store is silent, or the time is over. A listing says nothing until its last page, so this reads a
/// small object. It need not exist.
async fn give_up(source: &impl Source, archive: &Archive, limit: Duration) -> Error {
    let (end, silence) = (source.elapsed() + limit, SILENCE.min(limit));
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
    pub(super) async fn stop(&mut self, limit: Duration) -> Option<Unsaved> {
        let Writer { source, archive, .. } = *self;
        if source.is_outvoted() || source.has_handed_over() && !self.owes_tail() {
            return None;
        }
        // The machine is needed as a replica of the successor, so it does not wait long.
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

    /// Whether this member has written the last backups before a planned promotion. The promoted replica has no log from before it,
    /// so only this member can close the gap up to the handover.
    fn owes_tail(&self) -> bool {
        let has_published = self.tenure.session.as_ref().is_some_and(|session| session.published.is_some());
        self.source.cluster().get().lineage.successor().is_some() && (has_published || self.ended.is_some())
    }

    fn has_saved(&self, state: Moment) -> bool {
        self.saved.is_some_and(|saved| saved.index >= state.index)
    }

    async fn save(&mut self, applied: Moment, limit: Duration) -> Result<(), Error> {
        let Writer { source, archive, .. } = *self;
        // A leader also publishes an unchanged state, to record that it has stopped.
        if self.has_saved(applied) && source.leading_term().is_none() {
            return Ok(());
        }
        // The writes matter more than the record of a clean stop, so they keep a third of the time.
        let closed = match source.has_handed_over() {
            // A later manifest would make this timeline look like a rival of the promoted replica's.
            true => Ok(()),
            false => self.close_manifest(applied, limit * 2 / 3).await,
        };
        if self.has_saved(applied) || is_planted(Fault::OnlyLeaderSaves) {
            return closed;
        }
        // Its own manifest can be found without a listing, which may be what has failed.
        let own = self.tenure.session.as_ref().and_then(|session| Name::parse(session.published.as_ref()?));
        if let (Err(_), Some(own)) = (closed, own)
            && tail::save(source, archive, &[own], applied, &mut self.saved).await.is_ok()
        {
            return Ok(());
        }
        let names = Catalog::with_markers(archive, BTreeMap::new()).await?.names;
        tail::save(source, archive, &names, applied, &mut self.saved).await
    }

    /// Continues this member's own manifest, unless another member has been elected. A manifest that is written beside a successor's
    /// would look like that of a second cluster. Reading the folder may last for `limit`.
    async fn close_manifest(&mut self, applied: Moment, limit: Duration) -> Result<(), Error> {
        let Writer { source, archive, .. } = *self;
        if let Some((tenure, at)) = self.ended.take()
            && self.tenure.term.is_none()
            && source.elapsed() <= at + LATE_MANIFEST
        {
            self.tenure = tenure;
        }
        let term = source.term();
        let is_own = self.tenure.term == Some(term);
        let session = self.tenure.session.as_mut().filter(|session| is_own && session.published.is_some());
        let Some(session) = session else { return Ok(()) };
        // A member that was paused or cut off has not heard of the election.
        let catalog = within(source, limit, Catalog::of_manifests(archive, &mut self.tenure.cache)).await;
        let catalog = catalog.ok_or_else(|| Error::local("listing the backups takes too long"))??;
        if session.is_saved_by_successor(source, archive, &catalog, (applied.index, term)).await? {
            return Ok(());
        }
        session.meet_others(source, &catalog).await?;
        (session.is_closed, session.omitted) = (true, 0);
        self.write_increments().await
    }
}
