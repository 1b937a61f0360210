//! Decides when a leader writes what. Every member runs this, and it only waits while another member leads.
//!
//! The leader works in *rounds*. A round checks the folder (`location`, `survey`), confirms the leadership, uploads the new entries, and publishes a
//! manifest. If nothing has changed, it publishes only every five minutes, or when another writer appears: the manifest then proves
//! that the last state is still current, and that the timeline is still alive. Full backups are uploaded between and beside rounds,
//! so a slow or failing one delays no increment.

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
use crate::error::Error;
use crate::gaps::Gap;
use crate::location::Guard;
use crate::manifest::{Full, Manifest};
use crate::members;
use crate::original;
use crate::planted::{Fault, is_planted};
use crate::prune::{GRACE, Surplus, delete_manifests};
use crate::pruning::{Next, Pruning};
use crate::retention::Retention;
use crate::schedule::Schedule;
use crate::seal::Key;
use crate::session::Session;
use crate::source::{Source, fingerprint};
use crate::survey::{Surveys, WATCHFUL};

/// When backups are written, and which are kept.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// When full backups are due.
    pub schedule: Schedule,
    /// The interval of increments.
    pub increments: Duration,
    /// The bytes of new entries after which an increment is written earlier.
    pub increment_bytes: usize,
    /// Which backups are kept. Without one, a leader inherits one: see `protection`.
    pub retention: Option<Retention>,
    /// When restore drills are due.
    pub drills: Option<Schedule>,
}

impl Plan {
    /// The `increments` and `increment_bytes` of every member.
    pub const INCREMENTS: (Duration, usize) = (Duration::from_secs(20), 10 << 20);
}

/// How often the writer checks what is due.
pub(crate) const TICK: Duration = Duration::from_secs(1);

/// How often the manifest is published while a backlog is written.
const PROGRESS: Duration = Duration::from_secs(2);

/// The longest backoff after failures.
pub(crate) const LONGEST_BACKOFF: Duration = Duration::from_secs(300);

/// Writes backups while the member leads, until [`Control::finish`]. Returns what they may lack of the member's last state.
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
        tenure: Tenure::default(),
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
        () = original::monitor(source, archive, control) => {}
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
                // Logged once. The metrics and `/readyz?verbose` report it for as long as it lasts.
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
struct Tenure {
    term: Option<u64>,
    session: Option<Session>,
    /// Whether the last round has found the location, and the key that the backups need.
    may_write: bool,
    /// Whether it has committed the record since its last full backup.
    is_recorded: bool,
    /// Since when it waits for the flags of members that are starting.
    awaits_flags_since: Option<Duration>,
    cache: Cache,
    /// The ranges that could be restored at the last audit, extended by what was published since.
    ranges: Vec<(Moment, Moment)>,
    rounds: Failures,
    fulls: Failures,
    /// When the next round is due, and the size of the log at the last one.
    round_due: (Duration, u64),
    surveys: Surveys,
    /// When it last asked for a confirmation that a quorum then gave.
    confirmed_at: Duration,
    /// When the last full backup was made, or was due while nothing had changed.
    full_at: i64,
    /// Whether a full backup was uploaded, and no manifest lists it yet.
    has_new_full: bool,
    pruning: Pruning,
}

struct Writer<'a, S> {
    source: &'a S,
    archive: &'a Archive,
    plan: &'a Plan,
    control: &'a Control,
    attempts: &'a Attempts<'a, S>,
    /// Whether the first session of this process has to begin a new timeline.
    is_forced: bool,
    tenure: Tenure,
    /// The last tenure that has published a manifest, and when it ended.
    ended: Option<(Tenure, Duration)>,
    /// The last state that this process has seen in the backups.
    saved: Option<Moment>,
    /// The last gaps that this process has reported, in any tenure.
    reported_gaps: Vec<Gap>,
}

impl<S: Source> Writer<'_, S> {
    async fn work(&mut self) {
        loop {
            self.wait().await;
            let term = self.source.leading_term();
            if term != self.tenure.term || term.is_none() {
                self.begin_tenure(term);
            }
            if term.is_none() {
                continue;
            }
            let is_requested = !self.control.state.lock().fulls.is_empty();
            if is_requested && self.tenure.may_write && self.locate().await.is_err() {
                // The next round reports the cause to the caller.
                self.tenure.may_write = false;
            }
            self.round_if_due().await;
            if let Some(urgency) = self.full_due() {
                let applied = self.source.moments().newest(0).index;
                self.control.state.lock().full_after = Some(applied.saturating_sub(1));
                self.full_backup(urgency).await;
                self.control.state.lock().full_after = None;
            }
            self.prune_if_due().await;
        }
    }

    async fn wait(&self) {
        let due = self.tenure.round_due.0.max(self.tenure.rounds.retry_at);
        let limit = match self.source.leading_term() {
            term if term != self.tenure.term => TICK,
            Some(_) => due.saturating_sub(self.source.elapsed()).max(TICK),
            None => LONGEST_BACKOFF,
        };
        tokio::select! {
            biased;
            () = self.control.wake.notified() => {}
            () = self.source.watch(limit) => {}
        }
    }

    fn begin_tenure(&mut self, term: Option<u64>) {
        let before = std::mem::replace(&mut self.tenure, Tenure { term, ..Tenure::default() });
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
        self.tenure.session.as_ref()?.manifest.as_ref()
    }

    async fn round_if_due(&mut self) {
        let (now, (due, logged)) = (self.source.elapsed(), self.tenure.round_due);
        let is_requested = {
            let state = self.control.state.lock();
            // Without a manifest, the round after the next full backup serves them.
            let can_flush = !self.tenure.may_write || self.manifest().is_some();
            !state.flushes.is_empty() && can_flush || !state.fulls.is_empty() && !self.tenure.may_write
        };
        let is_large = self.source.logged().saturating_sub(logged) >= self.plan.increment_bytes as u64;
        let is_due = now >= due || is_large || self.control.state.lock().damaged.is_some();
        if is_requested || is_due && now >= self.tenure.rounds.retry_at {
            let _ = self.round().await;
        }
    }

    /// Runs a round, and reports its result.
    async fn round(&mut self) -> Result<(), Error> {
        let (began, logged) = (self.source.elapsed(), self.source.logged());
        let waiting = self.control.state.lock().flushes.len();
        self.control.state.lock().progressed_at = Some(Instant::now());
        self.tenure.session.iter_mut().for_each(|session| session.count_uptime(began));
        let result = self.try_round().await;
        self.control.state.lock().progressed_at = None;
        let is_done = result.is_ok() && self.tenure.may_write;
        self.tenure.round_due = (if is_done { began + self.plan.increments } else { began }, logged);
        match &result {
            Err(Error::Away(_)) => self.lose_sight(),
            // The location works again, so the cause of a failed full backup has probably ended too.
            Ok(()) if self.tenure.rounds.failures > 0 => self.tenure.fulls.retry_at = Duration::ZERO,
            _ => {}
        }
        if self.source.leading_term() == self.tenure.term {
            // Readers take a leader that misses a round for stopped.
            self.tenure.rounds.record(&result, self.source.elapsed(), Plan::INCREMENTS.0);
            self.make_room_after(self.tenure.rounds.failures);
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

    /// Stops promising the backups of a location that is away or was emptied. They are checked and published again if they return.
    fn lose_sight(&mut self) {
        self.tenure.may_write = false;
        self.tenure.surveys.audit_due = Duration::ZERO;
        self.control.state.lock().published = None;
    }

    /// Fails unless a quorum confirms that this member leads.
    async fn confirm(&mut self) -> Result<(), Error> {
        let asked_at = self.source.elapsed();
        if !self.source.confirm(self.tenure.term.unwrap_or_default()).await {
            return Err(Error::local("a quorum has not confirmed that this member is still the leader"));
        }
        self.tenure.confirmed_at = asked_at;
        Ok(())
    }

    async fn try_round(&mut self) -> Result<(), Error> {
        let Writer { source, archive, .. } = *self;
        self.tenure.pruning.knows_folder(false);
        // A bucket loses its marker only with its backups, and that leads to a survey.
        let is_directory = archive.objects.is_directory();
        if is_directory {
            self.locate().await?;
        }
        let mut catalog = None;
        if self.needs_survey().await? {
            if !is_directory {
                self.locate().await?;
            }
            catalog = Some(Catalog::of_manifests(archive, &mut self.tenure.cache).await?);
        }
        self.confirm().await?;
        if let Some(catalog) = &catalog {
            self.begin_session(catalog).await?;
        }
        let protected = self.apply_protection().await;
        if let Some(catalog) = &mut catalog {
            self.survey(catalog).await?;
        }
        protected?;
        self.tenure.pruning.knows_folder(self.tenure.may_write);
        let is_flush = !self.control.state.lock().flushes.is_empty();
        let Some(session) = self.tenure.session.as_mut().filter(|_| self.tenure.may_write) else {
            return Ok(());
        };
        let is_first = session.published.is_none();
        if catalog.is_some() || is_flush || session.uploaded.is_some() {
            session.omitted = 0;
        } else if session.is_idle(source, &self.control.status()) {
            return Ok(());
        }
        self.write_increments().await?;
        if is_first && !is_flush && self.manifest().is_some_and(Manifest::is_sealed) {
            // If this cluster is a copy, the polls of the original miss the name of a whole manifest.
            self.publish().await?;
        }
        if let Some(session) = self.tenure.session.as_mut().filter(|session| session.uploaded.is_some()) {
            session.switch(archive.cluster);
            self.write_increments().await?;
        }
        if std::mem::take(&mut self.tenure.has_new_full) {
            source.completed(Job::Full);
            self.tenure.pruning.full_published();
        }
        if let Some((session, catalog)) = self.tenure.session.as_ref().zip(catalog) {
            if self.tenure.pruning.can_delete() {
                let removed = delete_manifests(archive, &catalog, &session.replaced(&catalog)).await;
                self.tenure.pruning.manifests_deleted(&removed);
            }
            self.tenure.surveys.record(catalog, session.published.clone(), source.elapsed());
        }
        Ok(())
    }

    /// Whether this round reads all manifests. It may poll the folder to decide that.
    async fn needs_survey(&mut self) -> Result<bool, Error> {
        let Tenure { session: Some(session), surveys, round_due: (due, _), rounds, .. } = &mut self.tenure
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
        if !is_requested && !surveys.is_due(now) && (!is_routine || surveys.is_poll_due(now)) {
            surveys.poll(self.archive, session.writer, own, now).await?;
        }
        // Once a new full backup is published, only an audit checks the one before it.
        if (surveys.is_poll_due(now) || session.uploaded.is_some()) && now < surveys.audit_due {
            let newest = session.manifest.as_ref().zip(session.published_whole.as_deref());
            surveys.spot_check(self.archive, newest, now).await?;
        }
        Ok(is_requested || surveys.is_due(now))
    }

    /// Decides which timeline this leader writes, unless it has a session.
    async fn begin_session(&mut self, catalog: &Catalog) -> Result<(), Error> {
        let Writer { source, archive, .. } = *self;
        if self.tenure.session.is_some() {
            return Ok(());
        }
        archive.objects.end_stale_uploads(catalog.bucket_time() - GRACE).await?;
        let session = Session::begin(source, archive, catalog, self.is_forced).await?;
        self.tenure.full_at = session.manifest.as_ref().map_or(0, |manifest| manifest.full.time);
        let status = &mut self.control.state.lock().status;
        status.drilled = session.manifest.as_ref().and_then(|manifest| manifest.drilled);
        // With drills turned off, no later one could end the report.
        if let Some(error) = session.drill_error.as_ref().filter(|_| self.plan.drills.is_some()) {
            status.drill_error = Some(error.clone());
            status.drill_failures = status.drill_failures.max(1);
        }
        self.tenure.pruning = Pruning::new(source.elapsed(), session.settled_at);
        self.tenure.session = Some(session);
        Ok(())
    }

    /// Acts on what the folder contains: checks the session's objects, and reports other writers.
    async fn survey(&mut self, catalog: &mut Catalog) -> Result<(), Error> {
        let Writer { source, archive, .. } = *self;
        let is_audit_due = source.elapsed() >= self.tenure.surveys.audit_due;
        let own = self.tenure.session.as_ref().and_then(|session| session.published.as_ref());
        let is_own_gone = own.is_some_and(|own| catalog.entries.iter().all(|entry| entry.name.file != *own));
        let is_noted = self.manifest().is_some_and(|manifest| {
            manifest.objects().any(|(name, _)| catalog.markers.contains_key(&damage_note(name)))
        });
        if is_audit_due || is_own_gone || is_noted || self.control.state.lock().damaged.is_some() {
            self.audit(catalog).await?;
        }
        let Some(session) = &mut self.tenure.session else { return Ok(()) };
        if session.manifest.is_none() || !self.tenure.may_write {
            // Readers must not take the cluster for stopped.
            session.respond(source, archive, catalog).await;
        }
        let conflicts = session.meet_others(source, catalog).await?;
        let known = std::mem::replace(&mut self.control.state.lock().status.conflicts, conflicts.clone());
        for other in conflicts.into_iter().filter(|other| !known.contains(other)) {
            tracing::error!(
                error = conflict_text(other),
                "another cluster with the same ID writes backups to the same location"
            );
            // The polls of the other cluster miss markers that sort before its own.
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
        while let Some(session) = &mut self.tenure.session {
            session.append(source, archive, upto, plan.increment_bytes).await?;
            if !session.is_behind(upto) {
                break;
            }
            if source.elapsed() >= publish_at {
                let is_stopping = session.is_closed;
                self.publish().await?;
                self.control.state.lock().progressed_at = Some(Instant::now());
                self.report();
                if source.leading_term() != self.tenure.term && !is_stopping {
                    return Err(Error::local("this member is no longer the leader"));
                }
                publish_at = source.elapsed() + PROGRESS;
            }
        }
        self.publish().await
    }

    async fn publish(&mut self) -> Result<(), Error> {
        let Some(session) = &mut self.tenure.session else { return Ok(()) };
        let before = session.published.clone();
        let published = session.publish(self.source, self.archive, &self.control.status()).await;
        if self.source.elapsed() > self.tenure.confirmed_at + WATCHFUL / 2 {
            // A successor may no longer expect this manifest, which looks like a rival's until it has read it.
            self.archive
                .request_recheck(&format!("{}-{}", session.writer, self.tenure.confirmed_at.as_secs()))
                .await;
        }
        if let Some(published) = published? {
            if let Some(before) = before
                && self
                    .tenure
                    .cache
                    .get(&before)
                    .is_some_and(|before| before.base().encode() == published.base().encode())
            {
                self.tenure.cache.remove(&before);
            }
            self.is_forced = false;
            self.saved = Some(published.end());
            let (ranges, full) = (&mut self.tenure.ranges, published.full.moment());
            match ranges.iter_mut().find(|(from, to)| (from.index..=to.index).contains(&full.index)) {
                Some((_, to)) => *to = published.end(),
                None => {
                    ranges.push((full, published.end()));
                    self.tenure.surveys.range_starts.push(published.full.name.clone());
                }
            }
            let is_usable = |key: &Option<String>| key.as_ref().is_none_or(|id| self.archive.keys.has(id));
            let is_readable = session.earlier_keys.iter().all(|key| key.as_ref().is_some_and(is_usable))
                || is_planted(Fault::KeepsChainAfterKeyChange);
            let reported = &mut self.control.state.lock().published;
            if !reported.as_mut().is_some_and(|reported| Arc::make_mut(reported).continue_with(&published)) {
                *reported = session.manifest.as_ref().filter(|_| is_readable).cloned().map(Arc::new);
            }
            // The next survey need not download it. Without deletions, that survey may be weeks away.
            if self.tenure.pruning.can_delete() {
                self.tenure.cache.extend(session.published.clone().zip(Some(Arc::new(published))));
            }
        }
        Ok(())
    }

    /// Gives up the manifest if one of its objects is lost or known to be damaged, so that a full backup is written at once.
    async fn audit(&mut self, catalog: &mut Catalog) -> Result<(), Error> {
        let own = self.tenure.session.as_ref().map(|session| session.timeline);
        let own = catalog.timelines().into_iter().rfind(|one| Some(one.id) == own);
        let first = self
            .manifest()
            .and_then(|manifest| manifest.log.first())
            .map_or(NO_INCREMENTS, |part| part.first);
        self.tenure
            .surveys
            .audit(self.archive, catalog, (own.as_ref(), first), self.source.elapsed())
            .await?;
        if catalog.listed_from == 0 {
            self.tenure.pruning.inventory_taken();
        }
        let defects = &self.tenure.surveys.defects;
        let (ranges, gaps) =
            own.as_ref().map(|own| (own.ranges(defects), own.gaps(defects))).unwrap_or_default();
        let start = |(from, _): &(Moment, Moment)| {
            own.as_ref()?.fulls(defects).find(|full| full.index == from.index).map(|full| full.name.clone())
        };
        self.tenure.surveys.range_starts = ranges.iter().filter_map(start).collect();
        self.tenure.ranges = ranges;
        let damaged = self.control.state.lock().damaged.clone();
        if let Some(name) = damaged.filter(|name| catalog.objects.contains_key(name)) {
            self.archive.note_damage(&name).await;
        }
        let mut state = self.control.state.lock();
        let damaged = state.damaged.take();
        let Some(session) = &mut self.tenure.session else { return Ok(()) };
        if !is_planted(Fault::ForgetsGaps) {
            session.update_gaps(gaps, &self.tenure.ranges);
        }
        let defect = session.manifest.iter().flat_map(Manifest::objects).find_map(|object| {
            let found = damaged.as_ref().filter(|damaged| *damaged == object.0);
            found.map(|name| format!("{name} is damaged")).or_else(|| catalog.known_defect(object))
        });
        let loss = session.manifest.as_ref().filter(|manifest| !manifest.is_whole()).map(Manifest::loss);
        if let Some(defect) = defect.or(loss) {
            tracing::error!(
                error = defect,
                "the newest backup cannot be restored; writing a new full backup"
            );
            session.give_up_manifest(self.tenure.ranges.last().map_or(0, |(_, end)| end.revision));
            state.published = None;
        }
        Ok(())
    }

    /// Why a full backup is due, if it is.
    fn full_due(&mut self) -> Option<Urgency> {
        if !self.tenure.may_write || self.tenure.session.as_ref()?.uploaded.is_some() {
            return None;
        }
        if !self.control.state.lock().fulls.is_empty() {
            return Some(Urgency::Requested);
        }
        if self.source.elapsed() < self.tenure.fulls.retry_at {
            return None;
        }
        let Some(manifest) = self.manifest() else { return Some(Urgency::Needed) };
        // After a key change, the new key alone must be enough to restore.
        let key = self.archive.keys.first().map(Key::id);
        let has_one_key =
            self.tenure.session.as_ref()?.earlier_keys.iter().all(|earlier| earlier.as_ref() == Some(&key));
        if !has_one_key && !is_planted(Fault::KeepsChainAfterKeyChange) {
            return Some(Urgency::Needed);
        }
        if self.distrusts_full() {
            return Some(Urgency::Needed);
        }
        let now = self.source.time();
        // A failure is reported until a retry succeeds, so a requested backup is retried too.
        if self.tenure.fulls.failures > 0 {
            return Some(Urgency::Scheduled);
        }
        if !self.plan.schedule.is_due(self.tenure.full_at, now) {
            return None;
        }
        // Copies of an unchanged state would push out backups that differ.
        let has_changed = self.source.moments().newest(now).index > manifest.full.index;
        if !has_changed {
            self.tenure.full_at = now;
            self.report();
        }
        has_changed.then_some(Urgency::Scheduled)
    }

    /// Whether a member that was later found to differ may have written the newest full backup.
    fn distrusts_full(&self) -> bool {
        let trusted_from = self.source.cluster().read(|cluster| cluster.backups.trusted_from);
        // A backup that begins before that index is applied would not be trusted either.
        trusted_from <= self.source.moments().newest(0).index
            && self.manifest().is_some_and(|manifest| manifest.full.index < trusted_from)
    }

    async fn full_backup(&mut self, urgency: Urgency) {
        let waiting = std::mem::take(&mut self.control.state.lock().fulls);
        // A request may have arrived since the urgency was determined.
        let urgency = if waiting.is_empty() { urgency } else { Urgency::Requested };
        let Some(uploaded) = self.upload_full(urgency).await.transpose() else { return };
        self.tenure.fulls.record(&uploaded, self.source.elapsed(), LONGEST_BACKOFF);
        self.make_room_after(self.tenure.fulls.failures);
        let result = match uploaded {
            Ok(full) => {
                self.tenure.full_at = full.time;
                self.tenure.has_new_full = true;
                self.tenure.is_recorded = false;
                if let Some(session) = &mut self.tenure.session {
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

    /// Uploads a full backup, with rounds in between. None if it has to wait.
    async fn upload_full(&mut self, urgency: Urgency) -> Result<Option<Full>, Error> {
        let Writer { source, archive, attempts, .. } = *self;
        let record = self.record_to_repeat();
        let term = self.tenure.term.unwrap_or_default();
        let is_extra = urgency == Urgency::Needed && self.distrusts_full();
        let upload = async move {
            if let Some(change) = record {
                record::commit(source, change, term).await?;
            }
            let taken = source.take().await.map_err(Error::Local)?;
            let full = archive.write_full(taken, source.random()).await?;
            // The state may be published before the member has recorded its last entry.
            while source.moments().newest(0).index < full.index {
                source.sleep(Duration::from_millis(10)).await;
            }
            Ok(Full { entry: fingerprint(source, full.index).await?.unwrap_or_default(), is_extra, ..full })
        };
        self.beside_rounds(attempts.run(Job::Full, urgency, upload)).await
    }

    /// Runs work that takes long, with rounds in between.
    async fn beside_rounds<T>(&mut self, work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return done,
                () = self.wait() => {}
            }
            if self.source.leading_term() != self.tenure.term {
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

    /// In a conflict, the backups may be the other cluster's.
    fn make_room_after(&mut self, failures: u64) {
        if self.control.state.lock().status.conflicts.is_empty() {
            self.tenure.pruning.writes_failed(failures);
        }
    }

    async fn prune_if_due(&mut self) {
        let Some(writer) = self.tenure.session.as_ref().and_then(|session| session.last_writer) else {
            return;
        };
        let Writer { source, archive, attempts, .. } = *self;
        let sweeps = loop {
            match self.tenure.pruning.next(source.elapsed()) {
                Next::Wait => return,
                Next::Probe(name) => {
                    let is_deleted = archive.objects.delete(name).await.is_ok();
                    self.tenure.pruning.probed(is_deleted, source.elapsed());
                }
                next => break next == Next::Sweep,
            }
        };
        let (cache, retention) = (self.tenure.cache.clone(), self.retention());
        let pruning = async move {
            let surplus = Surplus::of_leader(archive, writer, retention, cache, sweeps).await?;
            for error in &surplus.damage {
                tracing::error!(error, "a full backup cannot be restored; keeping an older one instead");
            }
            surplus.delete(archive).await
        };
        let urgency = if self.tenure.rounds.failures > 0 { Urgency::Needed } else { Urgency::Scheduled };
        let pruning = attempts.run(Job::Pruning, urgency, pruning);
        let Some(pruned) = self.beside_rounds(pruning).await.transpose() else { return };
        if !pruned.as_ref().is_ok_and(|removed| removed.names.is_empty()) {
            // The status must not promise what is deleted.
            self.tenure.surveys.audit_due = Duration::ZERO;
            self.tenure.round_due.0 = Duration::ZERO;
        }
        if pruned.as_ref().is_ok_and(|removed| !removed.names.is_empty()) {
            self.tenure.rounds.retry_at = Duration::ZERO;
            self.tenure.fulls.retry_at = Duration::ZERO;
        }
        if let Some(Error::Away(_)) = pruned.as_ref().map_or_else(Some, |removed| removed.refused.as_ref()) {
            // The next round reports that. The pruning stays due until the location is back.
            return self.tenure.pruning.knows_folder(false);
        }
        self.tenure.pruning.ended(pruned.as_ref().ok(), source.elapsed());
        let refused = pruned.map_or_else(Some, |removed| removed.refused);
        self.control.state.lock().status.retention_error = refused.as_ref().map(Error::to_string);
        match refused {
            None => source.completed(Job::Pruning),
            Some(error) => tracing::warn!(%error, "cannot delete backups that are no longer needed"),
        }
    }

    fn report(&mut self) {
        let Tenure { session, rounds, fulls, full_at, ranges, .. } = &mut self.tenure;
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
        status.full = published.as_ref().map(|manifest| (*full_at, manifest.full.size));
        status.failures = rounds.failures + fulls.failures;
        status.error = rounds.error.clone().or_else(|| fulls.error.clone());
    }
}
