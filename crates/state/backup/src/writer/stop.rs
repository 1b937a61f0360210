//! Saves the last state of a member that stops. Applied entries are committed, so this needs no quorum, and there is none when all
//! members stop. The last leader closes its manifest. Every other member, and a leader that fails to, uploads a [`tail`].

use std::fmt;
use std::time::Duration;

use moments::Moment;

use super::Writer;
use crate::catalog::Catalog;
use crate::error::Error;
use crate::planted::{Fault, is_planted};
use crate::source::Source;
use crate::tail;

/// A stopping member gives up a store that has not responded after so long.
pub const UNREACHABLE: Duration = Duration::from_secs(5);

/// How long after losing its quorum a stopping member still closes its manifest.
const LATE_MANIFEST: Duration = Duration::from_secs(30);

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
) -> Result<T, Error> {
    tokio::select! {
        biased;
        done = work => Ok(done),
        () = source.sleep(limit) => Err(Error::Local(format!("--backup-url has not responded within {} s", limit.as_secs()))),
    }
}

impl<S: Source> Writer<'_, S> {
    pub(super) async fn stop(&mut self, limit: Duration) -> Option<Unsaved> {
        let source = self.source;
        if source.has_handed_over() {
            return None;
        }
        let applied = source.moments().newest(0);
        let error = within(source, limit, self.save(applied)).await.and_then(|saved| saved).err()?;
        let first = self.saved.map(|saved| applied.revision.min(saved.revision + 1));
        (!self.has_saved(applied)).then(|| Unsaved {
            first,
            last: applied.revision,
            error: error.to_string(),
        })
    }

    fn has_saved(&self, state: Moment) -> bool {
        self.saved.is_some_and(|saved| saved.index >= state.index)
    }

    async fn save(&mut self, applied: Moment) -> Result<(), Error> {
        let Writer { source, archive, .. } = *self;
        // A leader also publishes an unchanged state, to record that it has stopped.
        if self.has_saved(applied) && source.leading_term().is_none() {
            return Ok(());
        }
        let names = within(source, UNREACHABLE, Catalog::of_names(archive)).await??;
        let closed = self.close_manifest(applied).await;
        if self.has_saved(applied) || is_planted(Fault::OnlyLeaderSaves) {
            return closed;
        }
        tail::save(source, archive, &names, applied, &mut self.saved).await
    }

    /// Continues this member's own manifest, unless another member has been elected. A manifest that is written beside a successor's
    /// would look like that of a second cluster.
    async fn close_manifest(&mut self, applied: Moment) -> Result<(), Error> {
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
        let catalog = Catalog::of_manifests(archive, &mut self.tenure.cache).await?;
        if session.is_saved_by_successor(source, archive, &catalog, (applied.index, term)).await? {
            return Ok(());
        }
        session.meet_others(source, &catalog).await?;
        (session.is_closed, session.omitted) = (true, 0);
        self.write_increments().await
    }
}
