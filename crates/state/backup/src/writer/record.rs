//! Keeps the cluster's record of its backups current: the leader writes only to the recorded location, and
//! with the recorded *protection*: the encryption and the retention. A member's *flags* are its
//! `--backup-key-file` and `--backup-retention`. A *session* is the leader's state for the timeline that it
//! writes.

use std::time::Duration;

use apply::backups::{Change, Location, Policy, Record};

use super::{TermState, Writer};
use crate::error::Error;
use crate::location::{self, LocationStatus};
use crate::protection::{self, Protection};
use crate::retention::Retention;
use crate::source::Source;

/// The longest wait for the flags of a connected member that is still starting. After this time, the member
/// is treated as down.
const MAX_WAIT_FOR_FLAGS: Duration = Duration::from_secs(30);

/// Commits a change of the record, if this member still leads in `term`.
pub(super) async fn commit(source: &impl Source, change: Change, term: u64) -> Result<(), Error> {
    match source.record(change, term).await {
        true => Ok(()),
        false => Err(Error::local("a quorum has not stored where this cluster writes its backups")),
    }
}

impl<S: Source> Writer<'_, S> {
    fn record(&self) -> Record {
        self.source.cluster().get().backups.clone()
    }

    async fn commit(&mut self, location: Location, policy: Policy) -> Result<(), Error> {
        commit(self.source, Change::Writes(location, policy), self.term_state.term.unwrap_or_default())
            .await?;
        self.term_state.is_recorded = true;
        Ok(())
    }

    /// Makes sure that `--backup-url` is the recorded location. If it is a new location at which the cluster
    /// may begin, this writes a location marker, records it, and discards the session.
    pub(super) async fn locate(&mut self) -> Result<(), Error> {
        let Writer { source, archive, .. } = *self;
        let may_start_over = self.control.state.lock().may_start_over;
        let (finding, place) = location::inspect(archive, &self.record()).await?;
        // An operator's `--start-over` overrides a refusal once.
        if may_start_over {
            self.control.state.lock().may_start_over = false;
        } else if let Some(refusal) = finding.refusal() {
            return Err(refusal);
        }
        if finding == LocationStatus::Recorded {
            return Ok(());
        }
        // Stop reporting the earlier backups as restorable, and have a quorum confirm that this member still
        // leads.
        self.withdraw_backups();
        self.confirm().await?;
        let follows_loss = matches!(finding, LocationStatus::Emptied | LocationStatus::Away(_));
        let location = Location { follows_loss, ..location::mark(archive, &place, source.random()).await? };
        // The term's state is reset. Its session describes another directory, or backups that are gone, and
        // its earlier failures may not recur at the new location.
        let TermState { term, rounds, .. } = std::mem::take(&mut self.term_state);
        self.term_state = TermState { term, rounds, ..TermState::default() };
        self.saved = None;
        self.commit(location, self.record().policy).await?;
        if follows_loss {
            tracing::error!("this cluster's earlier backups are gone from --backup-url; starting over there");
        }
        Ok(())
    }

    /// Fails if the backups must be encrypted, and this member has no key.
    pub(super) fn require_key(&self) -> Result<(), Error> {
        // The protection of the backups that the session continues or replaces.
        let found = self.term_state.session.as_ref().and_then(|session| session.found);
        protection::require_key(
            self.source,
            &self.archive.keys,
            found.is_some_and(|found| found.has_key_file),
        )
    }

    /// The retention that this leader applies: its own `--backup-retention`, or else an inherited one. It is
    /// computed at each call, because other members may have restarted with another retention meanwhile.
    pub(super) fn retention(&self) -> Retention {
        let found = self.term_state.session.as_ref().and_then(|session| session.retention);
        self.plan.retention.unwrap_or_else(|| protection::inherited_retention(self.source, found))
    }

    /// Decides whether this leader may write, and records how it protects the backups.
    pub(super) async fn apply_protection(&mut self) -> Result<(), Error> {
        self.term_state.may_write = false;
        self.require_key()?;
        if self.awaits_flags() {
            return Ok(());
        }
        let retention = Some(self.retention());
        let Some(session) = &mut self.term_state.session else { return Ok(()) };
        session.retention = retention;
        let policy = Policy::from(Protection { has_key_file: self.archive.keys.encrypts(), retention });
        let record = self.record();
        if let Some(location) = record.location.filter(|_| record.policy != policy) {
            self.commit(location, policy).await?;
        }
        self.term_state.may_write = true;
        Ok(())
    }

    /// Whether the first backup waits for a member of a new cluster, which may have a flag that this one
    /// lacks. A member records its flags before it publishes its client URLs.
    fn awaits_flags(&mut self) -> bool {
        let has_both_flags = self.archive.keys.encrypts() && self.plan.retention.is_some();
        if has_both_flags || self.manifest().is_some() {
            return false;
        }
        let cluster = self.source.cluster().get();
        let is_starting = |id: &u64| {
            cluster.members.get(id).is_some_and(|member| !member.is_learner && member.client_urls.is_empty())
                && !cluster.backups.members.contains_key(id)
        };
        let now = self.source.elapsed();
        self.source.peers().iter().any(is_starting)
            && now < *self.term_state.awaits_flags_since.get_or_insert(now) + MAX_WAIT_FOR_FLAGS
    }

    /// The change that commits the record again before a full backup. `None` if the record was committed
    /// since the last full backup. The repetition gives the record to members and replicas that have skipped
    /// its earlier Raft entries. The full backup includes the new entry, so that entry does not make an idle
    /// cluster look changed.
    pub(super) fn record_to_repeat(&self) -> Option<Change> {
        let Record { location, policy, .. } = self.record();
        Some(Change::Writes(location.filter(|_| !self.term_state.is_recorded)?, policy))
    }
}
