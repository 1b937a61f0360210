//! The backup writer's main loop, which decides when a leader writes what. Every member runs the loop, which
//! is idle while another member leads.
//!
//! The leader works in *rounds*. A round checks the folder (`location`, `folder_checks`), confirms the
//! leadership, uploads the new entries, and publishes a manifest. If nothing has changed, it publishes only
//! every five minutes, or when another writer appears: the manifest then proves that the last state is still
//! current, and that the timeline is still alive. Full backups are uploaded between and beside rounds, so a
//! slow or failing one delays no increment.
//!
//! The checks of the folder differ in cost. A *poll* lists the newest markers, a *scan* reads all manifests,
//! and an *audit* also lists the objects.

mod record;
mod stop;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use clock::Backoff;
use time_index::Moment;
use tokio::time::Instant;

pub use self::stop::{SILENCE, Unsaved};
use crate::archive::Archive;
use crate::attempts::{Attempts, Job, Urgency};
use crate::catalog::{Cache, Catalog, NO_INCREMENTS, damage_note};
use crate::control::{Control, State, Status, conflict_text};
use crate::drill;
use crate::encryption::Key;
use crate::error::Error;
use crate::folder_checks::{FolderChecks, SCAN_PERIOD};
use crate::gaps::Gap;
use crate::location::Guard;
use crate::manifest::{Full, Manifest};
use crate::members;
use crate::planted::{Fault, is_planted};
use crate::prune::{GRACE, Surplus, delete_manifests};
use crate::prune_schedule::{Next, PruneSchedule};
use crate::retention::Retention;
use crate::schedule::Schedule;
use crate::session::Session;
use crate::source::{Source, fingerprint};
use crate::source_cluster;

/// Increments with fewer bytes in total than this multiple of [`Plan::increment_bytes`] are replayed within
/// seconds, so they cause no *extra* full backup, one that is written outside the schedule.
const SHORT_REPLAY: u64 = 8;

/// When backups are written, and which are kept.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// When full backups are due.
    pub schedule: Schedule,
    /// The interval of increments.
    pub increments: Duration,
    /// The bytes of new entries after which an increment is written earlier.
    pub increment_bytes: usize,
    /// Which backups are kept. If this is `None`, a leader inherits the cluster's retention: see
    /// `protection`.
    pub retention: Option<Retention>,
    /// When restore drills are due.
    pub drills: Option<Schedule>,
}

impl Plan {
    /// The values of `increments` and `increment_bytes` that every real member uses.
    pub const INCREMENTS: (Duration, usize) = (Duration::from_secs(20), 10 << 20);
}

/// How often the writer checks what is due.
pub(crate) const TICK: Duration = Duration::from_secs(1);

/// How often the manifest is published while a backlog is written.
const PROGRESS: Duration = Duration::from_secs(2);

/// The longest backoff after failures.
pub(crate) const LONGEST_BACKOFF: Duration = Duration::from_secs(300);

/// Writes backups while the member leads, until [`Control::finish`]. Returns the member's last writes that
/// could not be saved, if there are any.
pub async fn run(source: &impl Source, archive: &Archive, plan: &Plan, control: &Control) -> Option<Unsaved> {
    let is_forced = source.beginning().is_forced;
    let archive = &archive.guarded(Some(Guard(source.cluster())));
    let attempts = &Attempts::new(source, archive);
    let mut writer = Writer {
        source,
        archive,
        plan,
        control,
        attempts,
        is_forced,
        term_state: TermState::default(),
        ended: None,
        saved: None,
        reported_gaps: Vec::new(),
    };
    tokio::select! {
        biased;
        () = control.winding_down() => {}
        () = members::register(source, archive) => {}
        () = members::check(source, archive, control) => {}
        () = writer.work() => {}
        () = source_cluster::monitor(source, archive, control) => {}
        () = drill::run(source, archive, plan.drills.as_ref(), control, attempts) => {}
        () = attempts.tidy() => {}
    }
    let limit = control.finishing().await;
    let (unsaved, ..) = tokio::join!(
        writer.stop(limit),
        stop::within(source, SILENCE.min(limit), attempts.remove_ended()),
        members::unregister(source, archive)
    );
    unsaved
}

/// The failures of one kind of work since its last success.
struct Failures {
    failures: u64,
    error: Option<String>,
    backoff: Backoff,
    retry_at: Duration,
}

impl Default for Failures {
    fn default() -> Failures {
        let backoff = Backoff::new(TICK, LONGEST_BACKOFF);
        Failures { failures: 0, error: None, backoff, retry_at: Duration::ZERO }
    }
}

impl Failures {
    fn record<T>(&mut self, result: &Result<T, Error>, now: Duration, longest: Duration) {
        match result {
            Ok(_) if self.failures == 0 => {}
            Ok(_) => {
                tracing::info!(failures = self.failures, "writing backups works again");
                *self = Failures::default();
            }
            Err(error) => {
                // Only the first failure is logged. The metrics and `/readyz?verbose` report the problem for
                // as long as it lasts.
                if self.failures == 0 {
                    tracing::warn!(%error, "cannot write a backup; retrying with backoff");
                }
                self.retry_at = now + self.backoff.next_delay_within(longest);
                self.failures += 1;
                self.error = Some(error.to_string());
            }
        }
    }
}

/// What a member knows while it leads in one term.
#[derive(Default)]
struct TermState {
    term: Option<u64>,
    session: Option<Session>,
    /// Whether the last round has found the location, and the key that the backups need.
    may_write: bool,
    /// Whether this leader has committed the cluster's record since its last full backup.
    is_recorded: bool,
    /// Since when this leader has waited for starting members to add their backup flags to the cluster's
    /// record.
    awaits_flags_since: Option<Duration>,
    cache: Cache,
    /// The ranges that could be restored at the last audit, extended by what was published since.
    ranges: Vec<(Moment, Moment)>,
    /// The failures of rounds.
    rounds: Failures,
    /// The failures of full backups.
    fulls: Failures,
    /// When the next round is due, and the size of the log at the last one.
    round_due: (Duration, u64),
    checks: FolderChecks,
    /// When this leader last requested a confirmation of its leadership that a quorum then gave.
    confirmed_at: Duration,
    /// When the last regular full backup was made, or was due while nothing had changed.
    full_at: i64,
    /// The time from which an extra full backup may shorten restores.
    extras_from: Duration,
    /// Whether the next full backup replaces an extra one that was lost. It is then extra too, or else the
    /// retention would delete a regular backup for it.
    replaces_extra: bool,
    /// Whether a full backup was uploaded, and no manifest lists it yet.
    has_new_full: bool,
    pruning: PruneSchedule,
}

struct Writer<'a, S> {
    source: &'a S,
    archive: &'a Archive,
    plan: &'a Plan,
    control: &'a Control,
    attempts: &'a Attempts<'a, S>,
    /// Whether the first session of this process has to begin a new timeline.
    is_forced: bool,
    term_state: TermState,
    /// The `TermState` of the last term in which this member has published a manifest, and when it lost that
    /// leadership.
    ended: Option<(TermState, Duration)>,
    /// The last state that this process has seen in the backups.
    saved: Option<Moment>,
    /// The last gaps that this process has reported, in any term.
    reported_gaps: Vec<Gap>,
}

impl<S: Source> Writer<'_, S> {
    async fn work(&mut self) {
        loop {
            self.wait().await;
            let term = self.source.leading_term();
            if term != self.term_state.term || term.is_none() {
                self.begin_term(term);
            }
            if term.is_none() {
                continue;
            }
            let is_requested = !self.control.state.lock().fulls.is_empty();
            // Before a requested full backup, check that the location is still the recorded one.
            if is_requested && self.term_state.may_write && self.locate().await.is_err() {
                // The next round reports the cause to the caller.
                self.term_state.may_write = false;
            }
            self.round_if_due().await;
            if let Some(urgency) = self.full_due() {
                // Keep the WAL from dropping the entries after the backup while it is uploaded.
                let applied = self.source.moments().newest(0).index;
                self.control.state.lock().full_after = Some(applied.saturating_sub(1));
                self.full_backup(urgency).await;
                self.control.state.lock().full_after = None;
            }
            self.prune_if_due().await;
        }
    }

    /// Waits until the next round is due, a request arrives, or the log or the leadership changes.
    async fn wait(&self) {
        let due = self.term_state.round_due.0.max(self.term_state.rounds.retry_at);
        let limit = match self.source.leading_term() {
            term if term != self.term_state.term => TICK,
            Some(_) => due.saturating_sub(self.source.elapsed()).max(TICK),
            None => LONGEST_BACKOFF,
        };
        tokio::select! {
            biased;
            () = self.control.wake.notified() => {}
            () = self.source.watch(limit) => {}
        }
    }

    fn begin_term(&mut self, term: Option<u64>) {
        let before = std::mem::replace(&mut self.term_state, TermState { term, ..TermState::default() });
        if before.session.as_ref().is_some_and(|session| session.published.is_some()) {
            self.ended = Some((before, self.source.elapsed()));
        }
        if term.is_none() {
            self.source.nothing_due();
            self.fail_requests("this member is not the leader");
        }
        let mut state = self.control.state.lock();
        state.status = Status { gaps_found: state.status.gaps_found, ..Status::default() };
        state.published = None;
    }

    fn fail_requests(&self, why: &str) {
        let mut state = self.control.state.lock();
        state.may_start_over = false;
        state.flushes.drain(..).for_each(|reply| drop(reply.send(Err(why.to_owned()))));
        state.fulls.drain(..).for_each(|reply| drop(reply.send(Err(why.to_owned()))));
    }

    fn manifest(&self) -> Option<&Manifest> {
        self.term_state.session.as_ref()?.manifest.as_ref()
    }

    async fn round_if_due(&mut self) {
        let now = self.source.elapsed();
        let (due, logged) = self.term_state.round_due;
        let is_requested = {
            let state = self.control.state.lock();
            // A flush request asks for an increment now. Without a manifest, flush requests wait for the
            // round after the next full backup.
            let can_flush = !self.term_state.may_write || self.manifest().is_some();
            !state.flushes.is_empty() && can_flush || !state.fulls.is_empty() && !self.term_state.may_write
        };
        let is_large = self.source.logged().saturating_sub(logged) >= self.plan.increment_bytes as u64;
        let is_due = now >= due || is_large || self.control.state.lock().damaged.is_some();
        if is_requested || is_due && now >= self.term_state.rounds.retry_at {
            let _ = self.round().await;
        }
    }

    /// Runs a round, and reports its result.
    async fn round(&mut self) -> Result<(), Error> {
        let began = self.source.elapsed();
        let logged = self.source.logged();
        // Only the flush requests that have arrived before the round are satisfied by it.
        let waiting = self.control.state.lock().flushes.len();
        self.control.state.lock().progressed_at = Some(Instant::now());
        self.term_state.session.iter_mut().for_each(|session| session.count_uptime(began));
        let result = self.try_round().await;
        self.control.state.lock().progressed_at = None;
        let is_done = result.is_ok() && self.term_state.may_write;
        self.term_state.round_due = (if is_done { began + self.plan.increments } else { began }, logged);
        match &result {
            Err(Error::Away(_)) => self.withdraw_backups(),
            // The location works again, so the cause of a failed full backup has probably ended too.
            Ok(()) if self.term_state.rounds.failures > 0 => self.term_state.fulls.retry_at = Duration::ZERO,
            _ => {}
        }
        if self.source.leading_term() == self.term_state.term {
            // The backoff is limited to one interval, since readers treat a leader that misses a round as
            // stopped.
            self.term_state.rounds.record(&result, self.source.elapsed(), Plan::INCREMENTS.0);
            self.prune_after_failures(self.term_state.rounds.failures);
        }
        self.report();
        match &result {
            Ok(()) if self.manifest().is_none() => {}
            Ok(()) => {
                self.control.state.lock().flushes.drain(..waiting).for_each(|reply| drop(reply.send(Ok(()))))
            }
            Err(error) => self.fail_requests(&error.to_string()),
        }
        result
    }

    /// Stops reporting the backups as restorable, because their location is away or was emptied. They are
    /// checked and published again if they return.
    fn withdraw_backups(&mut self) {
        self.term_state.may_write = false;
        self.term_state.checks.audit_due = Duration::ZERO;
        self.control.state.lock().published = None;
    }

    /// Fails unless a quorum confirms that this member leads.
    async fn confirm(&mut self) -> Result<(), Error> {
        let requested_at = self.source.elapsed();
        if !self.source.confirm(self.term_state.term.unwrap_or_default()).await {
            return Err(Error::local("a quorum has not confirmed that this member is still the leader"));
        }
        self.term_state.confirmed_at = requested_at;
        Ok(())
    }

    async fn try_round(&mut self) -> Result<(), Error> {
        let Writer { source, archive, .. } = *self;
        self.term_state.pruning.set_folder_checked(false);
        // A directory's location marker is checked in every round. A bucket loses its marker only together
        // with its backups, which causes a scan, so there it is checked only before a scan.
        let is_directory = archive.objects.is_directory();
        if is_directory {
            self.locate().await?;
        }
        let mut catalog = None;
        if self.needs_scan().await? {
            if !is_directory {
                self.locate().await?;
            }
            catalog = Some(Catalog::of_manifests(archive, &mut self.term_state.cache).await?);
        }
        self.confirm().await?;
        if let Some(catalog) = &catalog {
            self.begin_session(catalog).await?;
        }
        // Check the key and the retention. The error is returned only after the scan, which shows readers
        // that the cluster runs.
        let protected = self.apply_protection().await;
        if let Some(catalog) = &mut catalog {
            self.scan(catalog).await?;
        }
        protected?;
        self.term_state.pruning.set_folder_checked(self.term_state.may_write);
        let is_flush = !self.control.state.lock().flushes.is_empty();
        let Some(session) = self.term_state.session.as_mut().filter(|_| self.term_state.may_write) else {
            return Ok(());
        };
        let is_first = session.published.is_none();
        // After a scan, for a flush request, and after the upload of a full backup, publish a whole manifest
        // instead of a segment.
        if catalog.is_some() || is_flush || session.uploaded.is_some() {
            session.omitted = 0;
        } else if session.is_idle(source, &self.control.status()) {
            return Ok(());
        }
        self.write_increments().await?;
        if is_first && !is_flush && self.manifest().is_some_and(Manifest::is_sealed) {
            // A *sealed* manifest has so many increments that segments continue it. Publish again, as a
            // segment: if this cluster is a copy, the source cluster's polls would miss the whole manifest,
            // whose name sorts before the markers that they list.
            self.publish().await?;
        }
        if let Some(session) = self.term_state.session.as_mut().filter(|session| session.uploaded.is_some()) {
            // The old manifest now reaches the uploaded full backup, so begin that backup's manifest.
            session.switch(archive.cluster);
            self.write_increments().await?;
        }
        if std::mem::take(&mut self.term_state.has_new_full) {
            source.completed(Job::Full);
            self.term_state.pruning.full_published();
        }
        if let Some((session, catalog)) = self.term_state.session.as_ref().zip(catalog) {
            if self.term_state.pruning.can_delete() {
                let removed = delete_manifests(archive, &catalog, &session.replaced(&catalog)).await;
                self.term_state.pruning.manifests_deleted(&removed);
            }
            self.term_state.checks.record(catalog, session.published.clone(), source.elapsed());
        }
        Ok(())
    }

    /// Whether this round reads all manifests. It may poll the folder to decide that.
    async fn needs_scan(&mut self) -> Result<bool, Error> {
        let TermState { session: Some(session), checks, round_due: (due, _), rounds, .. } =
            &mut self.term_state
        else {
            return Ok(true);
        };
        let Some(own) = &session.published else { return Ok(true) };
        let is_requested = {
            let state = self.control.state.lock();
            state.damaged.is_some() || !state.status.conflicts.is_empty()
        };
        let now = self.source.elapsed();
        let is_routine =
            now >= *due && rounds.failures == 0 && session.is_behind(self.source.moments().newest(0));
        // A routine round, which uploads an increment on schedule, polls only when a poll is due. Other
        // rounds always poll, unless they scan anyway.
        if !is_requested && !checks.is_due(now) && (!is_routine || checks.is_poll_due(now)) {
            checks.poll(self.archive, session.writer, own, now).await?;
        }
        // A spot check makes an audit due if the newest backup has lost an object. It runs when a poll is
        // due, and also before a new full backup is published, since afterwards only an audit checks the
        // previous full backup.
        if (checks.is_poll_due(now) || session.uploaded.is_some()) && now < checks.audit_due {
            let newest = session.manifest.as_ref().zip(session.published_whole.as_deref());
            checks.spot_check(self.archive, newest, now).await?;
        }
        Ok(is_requested || checks.is_due(now))
    }

    /// Decides which timeline this leader writes, unless it has a session.
    async fn begin_session(&mut self, catalog: &Catalog) -> Result<(), Error> {
        let Writer { source, archive, .. } = *self;
        if self.term_state.session.is_some() {
            return Ok(());
        }
        archive.objects.end_stale_uploads(catalog.bucket_time() - GRACE).await?;
        let session = Session::begin(source, archive, catalog, self.is_forced).await?;
        let timeline = catalog.timelines().into_iter().find(|timeline| timeline.id == session.timeline);
        let regular = timeline.as_ref().and_then(|own| own.manifests().rfind(|one| !one.full.is_extra));
        self.term_state.full_at = regular.or(session.manifest.as_ref()).map_or(0, |one| one.full.time);
        let status = &mut self.control.state.lock().status;
        status.drilled = session.manifest.as_ref().and_then(|manifest| manifest.drilled);
        // An earlier leader's failed drill is reported only if drills are on, since otherwise no later drill
        // could clear it.
        if let Some(error) = session.drill_error.as_ref().filter(|_| self.plan.drills.is_some()) {
            status.drill_error = Some(error.clone());
            status.drill_failures = status.drill_failures.max(1);
        }
        self.term_state.pruning = PruneSchedule::new(source.elapsed(), session.settled_at);
        self.term_state.session = Some(session);
        Ok(())
    }

    /// Acts on what the folder contains: checks the session's objects, and reports other writers.
    async fn scan(&mut self, catalog: &mut Catalog) -> Result<(), Error> {
        let Writer { source, archive, .. } = *self;
        let is_audit_due = source.elapsed() >= self.term_state.checks.audit_due;
        let own = self.term_state.session.as_ref().and_then(|session| session.published.as_ref());
        let is_own_gone = own.is_some_and(|own| catalog.entries.iter().all(|entry| entry.name.file != *own));
        // Whether a note reports damage in one of the manifest's objects.
        let is_noted = self.manifest().is_some_and(|manifest| {
            manifest.objects().any(|(name, _)| catalog.markers.contains_key(&damage_note(name)))
        });
        if is_audit_due || is_own_gone || is_noted || self.control.state.lock().damaged.is_some() {
            self.audit(catalog).await?;
        }
        let Some(session) = &mut self.term_state.session else { return Ok(()) };
        if session.manifest.is_none() || !self.term_state.may_write {
            // Without a manifest to publish, a note shows readers that the cluster is running.
            session.respond(source, archive, catalog).await;
        }
        let conflicts = session.check_other_writers(source, catalog).await?;
        let known = std::mem::replace(&mut self.control.state.lock().status.conflicts, conflicts.clone());
        for other in conflicts.into_iter().filter(|other| !known.contains(other)) {
            tracing::error!(
                error = conflict_text(other),
                "another cluster with the same ID writes backups to the same location"
            );
            // Alert the other cluster with a note, since its polls miss markers that sort before its own.
            archive.request_recheck(&session.writer.to_string()).await;
        }
        Ok(())
    }

    /// Uploads the new entries, and publishes the manifest: at the end, and during a backlog.
    async fn write_increments(&mut self) -> Result<(), Error> {
        let Writer { source, archive, plan, .. } = *self;
        self.require_key()?;
        let upto = source.moments().newest(source.time());
        let mut publish_at = source.elapsed() + PROGRESS;
        while let Some(session) = &mut self.term_state.session {
            session.append(source, archive, upto, plan.increment_bytes).await?;
            if !session.is_behind(upto) {
                break;
            }
            if source.elapsed() >= publish_at {
                let is_stopping = session.is_closed;
                self.publish().await?;
                self.control.state.lock().progressed_at = Some(Instant::now());
                self.report();
                if source.leading_term() != self.term_state.term && !is_stopping {
                    return Err(Error::local("this member is no longer the leader"));
                }
                publish_at = source.elapsed() + PROGRESS;
            }
        }
        self.publish().await
    }

    async fn publish(&mut self) -> Result<(), Error> {
        let Some(session) = &mut self.term_state.session else { return Ok(()) };
        let before = session.published.clone();
        let published = session.publish(self.source, self.archive, &self.control.status()).await;
        if self.source.elapsed() > self.term_state.confirmed_at + SCAN_PERIOD / 2 {
            // The leadership was confirmed long ago, so there may be a new leader that has stopped scanning
            // for late manifests. Until that leader has read this manifest, it looks like a competing
            // cluster's. So a note asks that leader to read the folder now.
            self.archive
                .request_recheck(&format!("{}-{}", session.writer, self.term_state.confirmed_at.as_secs()))
                .await;
        }
        if let Some(published) = published? {
            // Drop the previous manifest from the cache if the new one is in the same group, and so replaces
            // it.
            if let Some(before) = before
                && self
                    .term_state
                    .cache
                    .get(&before)
                    .is_some_and(|before| before.base().encode() == published.base().encode())
            {
                self.term_state.cache.remove(&before);
            }
            self.is_forced = false;
            self.saved = Some(published.end());
            let ranges = &mut self.term_state.ranges;
            let full = published.full.moment();
            match ranges.iter_mut().find(|(from, to)| (from.index..=to.index).contains(&full.index)) {
                Some((_, to)) => *to = published.end(),
                None => {
                    ranges.push((full, published.end()));
                    self.term_state.checks.range_starts.push(published.full.name.clone());
                }
            }
            // If an increment was lost while a full backup was being uploaded, the new increments can restore
            // revisions that were reported as a gap.
            session.update_gaps(Vec::new(), ranges);
            // Report the manifest as restorable only if this member has the keys of all objects that it has
            // adopted from earlier leaders. In `earlier_keys`, `Some(None)` is an unencrypted object, and
            // `None` is an object whose key was not recorded.
            let is_usable = |key: &Option<String>| key.as_ref().is_none_or(|id| self.archive.keys.has(id));
            let is_readable = session.earlier_keys.iter().all(|key| key.as_ref().is_some_and(is_usable))
                || is_planted(Fault::KeepsChainAfterKeyChange);
            let reported = &mut self.control.state.lock().published;
            // Append a segment to the reported manifest. If the two do not overlap, report the session's
            // whole manifest.
            if !reported.as_mut().is_some_and(|reported| Arc::make_mut(reported).continue_with(&published)) {
                *reported = session.manifest.as_ref().filter(|_| is_readable).cloned().map(Arc::new);
            }
            // Cache the manifest, so that the next scan need not download it. While deletions fail, that scan
            // may be weeks away, so nothing is cached.
            if self.term_state.pruning.can_delete() {
                self.term_state.cache.extend(session.published.clone().zip(Some(Arc::new(published))));
            }
        }
        Ok(())
    }

    /// Lists the timeline's objects, and updates the restorable ranges and the gaps. Abandons the manifest if
    /// one of its objects is lost or known to be damaged, so that a full backup is written at once.
    async fn audit(&mut self, catalog: &mut Catalog) -> Result<(), Error> {
        let own = self.term_state.session.as_ref().map(|session| session.timeline);
        let own = catalog.timelines().into_iter().rfind(|one| Some(one.id) == own);
        let first = self
            .manifest()
            .and_then(|manifest| manifest.log.first())
            .map_or(NO_INCREMENTS, |part| part.first);
        self.term_state
            .checks
            .audit(self.archive, catalog, (own.as_ref(), first), self.source.elapsed())
            .await?;
        // This audit has listed all increments.
        if catalog.listed_from == 0 {
            self.term_state.pruning.inventory_taken();
        }
        let defects = &self.term_state.checks.defects;
        let (ranges, gaps) =
            own.as_ref().map(|own| (own.ranges(defects), own.gaps(defects))).unwrap_or_default();
        let start = |(from, _): &(Moment, Moment)| {
            own.as_ref()?.fulls(defects).find(|full| full.index == from.index).map(|full| full.name.clone())
        };
        self.term_state.checks.range_starts = ranges.iter().filter_map(start).collect();
        self.term_state.ranges = ranges;
        let damaged = self.control.state.lock().damaged.clone();
        if let Some(name) = damaged.filter(|name| catalog.objects.contains_key(name)) {
            self.archive.note_damage(&name).await;
        }
        let mut state = self.control.state.lock();
        let damaged = state.damaged.take();
        let Some(session) = &mut self.term_state.session else { return Ok(()) };
        if !is_planted(Fault::ForgetsGaps) {
            session.update_gaps(gaps, &self.term_state.ranges);
        }
        let defect = session.manifest.iter().flat_map(Manifest::objects).find_map(|object| {
            let found = damaged.as_ref().filter(|damaged| *damaged == object.0);
            found.map(|name| format!("{name} is damaged")).or_else(|| catalog.known_defect(object))
        });
        // The session's manifest lacks its first increments if an earlier segment was lost.
        let loss = session.manifest.as_ref().filter(|manifest| !manifest.is_whole()).map(Manifest::loss);
        if let Some(defect) = defect.or(loss) {
            tracing::error!(
                error = defect,
                "the newest backup cannot be restored; writing a new full backup"
            );
            self.term_state.replaces_extra = session.manifest.as_ref().is_some_and(|lost| lost.full.is_extra);
            session.give_up_manifest(self.term_state.ranges.last().map_or(0, |(_, end)| end.revision));
            state.published = None;
        }
        Ok(())
    }

    /// Why a full backup is due, if it is.
    fn full_due(&mut self) -> Option<Urgency> {
        if !self.term_state.may_write || self.term_state.session.as_ref()?.uploaded.is_some() {
            return None;
        }
        if !self.control.state.lock().fulls.is_empty() {
            return Some(Urgency::Requested);
        }
        if self.source.elapsed() < self.term_state.fulls.retry_at {
            return None;
        }
        let Some(manifest) = self.manifest() else { return Some(Urgency::Needed) };
        // After a key change, the new key alone must be enough to restore.
        let key = self.archive.keys.first().map(Key::id);
        let has_one_key = self
            .term_state
            .session
            .as_ref()?
            .earlier_keys
            .iter()
            .all(|earlier| earlier.as_ref() == Some(&key));
        if !has_one_key && !is_planted(Fault::KeepsChainAfterKeyChange) {
            return Some(Urgency::Needed);
        }
        if self.is_full_suspect() {
            return Some(Urgency::Needed);
        }
        let now = self.source.time();
        // A failure is reported until a retry succeeds, so a requested backup is retried too.
        if self.term_state.fulls.failures > 0 {
            return Some(Urgency::Scheduled);
        }
        if !self.plan.schedule.is_due(self.term_state.full_at, now) {
            return self.wants_extra_full().then_some(Urgency::Optional);
        }
        // An unchanged state gets no new full backup, because the retention would then delete older backups
        // of other states.
        let has_changed = self.source.moments().newest(now).index > manifest.full.index;
        if !has_changed {
            self.term_state.full_at = now;
            self.report();
        }
        has_changed.then_some(Urgency::Scheduled)
    }

    /// Whether an extra full backup should shorten restores, because the increments have outgrown both the
    /// last full backup and the database. Replaying them takes several times as long as reading a full
    /// backup. The extra backup is at most about as large as those increments, so extra backups at most
    /// double the uploaded bytes.
    fn wants_extra_full(&self) -> bool {
        let source = self.source;
        // A member that runs Cairn 0.8.0 has no entry in the cluster's record, and does not know extra
        // backups. If it became the leader, it would count them against the retention.
        let all_know_extras = || {
            let record = &source.cluster().get().backups;
            source.member_ids().iter().all(|id| record.members.contains_key(id))
        };
        let least =
            SHORT_REPLAY.saturating_mul(self.plan.increment_bytes as u64).max(source.database_bytes());
        source.elapsed() >= self.term_state.extras_from
            && self.manifest().is_some_and(|manifest| manifest.has_outgrown_full(least))
            && all_know_extras()
    }

    /// Whether a member whose data were later found to have diverged may have written the newest full backup.
    fn is_full_suspect(&self) -> bool {
        let trusted_from = self.source.cluster().read(|cluster| cluster.backups.trusted_from);
        // Full backups below the index `trusted_from` are suspect. Until this member has applied that index,
        // a new full backup would be suspect too, so none is requested.
        trusted_from <= self.source.moments().newest(0).index
            && self.manifest().is_some_and(|manifest| manifest.full.index < trusted_from)
    }

    async fn full_backup(&mut self, urgency: Urgency) {
        let waiting = std::mem::take(&mut self.control.state.lock().fulls);
        // A request may have arrived since the urgency was determined.
        let urgency = if waiting.is_empty() { urgency } else { Urgency::Requested };
        let began = self.source.elapsed();
        let Some(uploaded) = self.upload_full(urgency).await.transpose() else { return };
        if let (Err(error), Urgency::Optional) = (&uploaded, urgency) {
            // No restore needs this backup, and a retry could take the space that increments need.
            tracing::info!(%error, "cannot write an extra full backup; waiting for the next scheduled one");
            self.term_state.extras_from = Duration::MAX;
            return;
        }
        // The next extra backup waits for as long as this upload took, so that on a slow link increments get
        // at least half of the time to themselves.
        let now = self.source.elapsed();
        self.term_state.extras_from = now + (now - began);
        self.term_state.fulls.record(&uploaded, self.source.elapsed(), LONGEST_BACKOFF);
        self.prune_after_failures(self.term_state.fulls.failures);
        let result = match uploaded {
            Ok(full) => {
                if !full.is_extra {
                    self.term_state.full_at = full.time;
                }
                self.term_state.replaces_extra = false;
                self.term_state.has_new_full = true;
                self.term_state.is_recorded = false;
                if let Some(session) = &mut self.term_state.session {
                    session.uploaded = Some(full.clone());
                }
                self.round().await.and_then(|()| match self.manifest() {
                    Some(manifest) if manifest.full == full => Ok(full),
                    _ => Err(Error::local("--backup-url has changed during the full backup; retry")),
                })
            }
            Err(error) => {
                self.report();
                Err(error)
            }
        };
        if let Ok(Full { name, size, revision, .. }) = &result {
            tracing::info!(name, "total-bytes" = size, revision, "wrote a full backup");
        }
        let result = result.map_err(|error| error.to_string());
        waiting.into_iter().for_each(|reply| drop(reply.send(result.clone())));
    }

    /// Uploads a full backup, with rounds in between. Returns `None` if the job has to wait: see `attempts`.
    async fn upload_full(&mut self, urgency: Urgency) -> Result<Option<Full>, Error> {
        let Writer { source, archive, attempts, .. } = *self;
        // The cluster's record is committed again before a full backup, for members that have missed it.
        let record = self.record_to_repeat();
        let term = self.term_state.term.unwrap_or_default();
        let is_extra = match urgency {
            Urgency::Requested | Urgency::Scheduled => false,
            Urgency::Needed => self.term_state.replaces_extra || self.is_full_suspect(),
            Urgency::Optional => true,
        };
        let upload = async move {
            if let Some(change) = record {
                record::commit(source, change, term).await?;
            }
            let taken = source.take().await?;
            let full = archive.write_full(taken, source.random()).await?;
            // The snapshot may include an entry that the member has not added to its time index yet.
            while source.moments().newest(0).index < full.index {
                source.sleep(Duration::from_millis(10)).await;
            }
            Ok(Full { entry: fingerprint(source, full.index).await?.unwrap_or_default(), is_extra, ..full })
        };
        self.beside_rounds(attempts.run(Job::Full, urgency, upload)).await
    }

    /// Runs long work, and the rounds that become due meanwhile.
    async fn beside_rounds<T>(&mut self, work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return done,
                () = self.wait() => {}
            }
            if self.source.leading_term() != self.term_state.term {
                return Err(Error::local("this member is no longer the leader"));
            }
            // The work continues during the round, and the round is completed even if the work ends first.
            let mut round = pin!(self.round_if_due());
            tokio::select! {
                biased;
                () = &mut round => {}
                done = &mut work => {
                    round.await;
                    return done;
                }
            }
        }
    }

    /// Makes pruning due after repeated write failures, since the folder may be full. During a conflict it
    /// does not, because the backups may be the other cluster's.
    fn prune_after_failures(&mut self, failures: u64) {
        if self.control.state.lock().status.conflicts.is_empty() {
            self.term_state.pruning.writes_failed(failures);
        }
    }

    async fn prune_if_due(&mut self) {
        let Some(writer) = self.term_state.session.as_ref().and_then(|session| session.last_writer) else {
            return;
        };
        let Writer { source, archive, attempts, .. } = *self;
        // Whether the pruning also lists all increments, to find those without a manifest. A probe retries
        // one deletion that the bucket has refused.
        let sweeps = loop {
            match self.term_state.pruning.next(source.elapsed()) {
                Next::Wait => return,
                Next::Probe(name) => {
                    let is_deleted = archive.objects.delete(name).await.is_ok();
                    self.term_state.pruning.probed(is_deleted, source.elapsed());
                }
                next => break next == Next::Sweep,
            }
        };
        let cache = self.term_state.cache.clone();
        let retention = self.retention();
        let pruning = async move {
            let surplus = Surplus::of_leader(archive, writer, retention, cache, sweeps).await?;
            for error in &surplus.damage {
                tracing::error!(error, "a full backup cannot be restored; keeping an older one instead");
            }
            surplus.delete(archive).await
        };
        let urgency = if self.term_state.rounds.failures > 0 { Urgency::Needed } else { Urgency::Scheduled };
        let pruning = attempts.run(Job::Pruning, urgency, pruning);
        let Some(pruned) = self.beside_rounds(pruning).await.transpose() else { return };
        if !pruned.as_ref().is_ok_and(|removed| removed.names.is_empty()) {
            // Audit at once, so that the status does not report deleted backups as restorable.
            self.term_state.checks.audit_due = Duration::ZERO;
            self.term_state.round_due.0 = Duration::ZERO;
        }
        // Space was freed, so retry failed writes at once.
        if pruned.as_ref().is_ok_and(|removed| !removed.names.is_empty()) {
            self.term_state.rounds.retry_at = Duration::ZERO;
            self.term_state.fulls.retry_at = Duration::ZERO;
        }
        if let Some(Error::Away(_)) = pruned.as_ref().map_or_else(Some, |removed| removed.refused.as_ref()) {
            // The next round reports that the location is away. Pruning stays due until it is back.
            return self.term_state.pruning.set_folder_checked(false);
        }
        self.term_state.pruning.ended(pruned.as_ref().ok(), source.elapsed());
        let refused = pruned.map_or_else(Some, |removed| removed.refused);
        self.control.state.lock().status.retention_error = refused.as_ref().map(Error::to_string);
        match refused {
            None => source.completed(Job::Pruning),
            Some(error) => tracing::warn!(%error, "cannot delete backups that are no longer needed"),
        }
    }

    /// Updates the [`Status`] that the member reads.
    fn report(&mut self) {
        let TermState { session, rounds, fulls, full_at, ranges, .. } = &mut self.term_state;
        let mut state = self.control.state.lock();
        let State { status, published, .. } = &mut *state;
        status.timeline = session.as_ref().map(|session| session.timeline);
        if let Some(session) = session {
            let is_new = |gap: &&Gap| !self.reported_gaps.iter().any(|known| known.overlaps(**gap));
            status.gaps_found += session.gaps.iter().filter(is_new).count() as u64;
            status.gaps.clone_from(&session.gaps);
            self.reported_gaps.clone_from(&session.gaps);
        }
        status.newest = published.as_ref().map(|manifest| manifest.end());
        status.oldest = published.as_ref().map(|manifest| {
            let full = manifest.full.moment();
            let around = ranges.iter().find(|(from, to)| (from.index..=to.index).contains(&full.index));
            around.map_or(full, |(from, _)| *from)
        });
        status.full =
            published.as_ref().map(|manifest| (manifest.full.time.max(*full_at), manifest.full.size));
        status.failures = rounds.failures + fulls.failures;
        status.error = rounds.error.clone().or_else(|| fulls.error.clone());
    }
}
