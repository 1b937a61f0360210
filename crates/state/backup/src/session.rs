//! The session of a writer, which is one leader in one term: the timeline that it writes, and its current
//! manifest.
//!
//! A leader continues a timeline only if the log has that timeline's last entry. Otherwise it begins a new
//! timeline, which costs a full backup and never mixes two logs. Every method can be interrupted at any point
//! and called again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{Stream, stream};
use time_index::Moment;

use crate::ancestry;
use crate::archive::Archive;
use crate::catalog::{Catalog, CatalogEntry, beginning_note};
use crate::control::Status;
use crate::error::Error;
use crate::gaps::{self, Gap};
use crate::increment::{Increment, Outline};
use crate::liveness;
use crate::manifest::{Full, Id, MANIFESTS, Manifest, ManifestName, Owner, PUBLISHED, Parent};
use crate::planted::{Fault, is_planted};
use crate::protection::Protection;
use crate::retention::Retention;
use crate::search::HEARTBEAT;
use crate::segments::Base;
use crate::source::{DataOrigin, Source, continues, fingerprint, read_log};
use crate::timeline::{Defects, Timeline};
use crate::times::Uptime;
use crate::writer::LONGEST_BACKOFF;

/// The bytes of entries that are read from the log at a time.
pub(crate) const READ: usize = 512 << 10;

/// An increment ends after so many bytes, so that a bucket gets it in one request and a replay needs little
/// memory.
pub(crate) const INCREMENT: usize = 6 << 20;

/// The seconds after which an idle leader publishes its manifest again. The alert rules allow twice as many.
pub(crate) const IDLE_HEARTBEAT: i64 = 300;

/// What one leader writes in one term.
pub(crate) struct Session {
    pub(crate) timeline: Id,
    pub(crate) writer: Id,
    /// The writer of the newest manifest of this cluster: an earlier leader, until this one has published.
    pub(crate) last_writer: Option<Id>,
    /// The time before which nothing is pruned. If this cluster is a copy and its source cluster still runs,
    /// the source cluster has written again by then, which reveals that two timelines compete.
    pub(crate) settled_at: Duration,
    /// The encryption and the retention that were found in the newest backups, which this session continues
    /// or replaces. `None` if there are no backups.
    pub(crate) found: Option<Protection>,
    /// Why the last restore drill of an earlier leader has failed, if it has.
    pub(crate) drill_error: Option<String>,
    /// The retention that this writer applies, and records in its manifests.
    pub(crate) retention: Option<Retention>,
    /// The ordinal number of the timeline, which grows with each new one. This field and `parent`,
    /// `unrestored`, `after` and `displaced_at` are copied to the [`Manifest`] fields of the same names.
    history: u32,
    /// Where this timeline has branched from another one.
    parent: Option<Parent>,
    /// The earlier timelines whose data this timeline lacks, although no operator chose to drop it.
    unrestored: BTreeSet<Id>,
    /// The manifests that precede this writer's: those of each of these writers, up to that sequence number.
    after: BTreeMap<Id, u64>,
    /// The sequence number of this writer's last manifest.
    sequence: u64,
    /// Set if this writer has replaced a writer that may still run in a source cluster. If that writer runs,
    /// it publishes again shortly after this time.
    displaced_at: Option<i64>,
    /// See [`Manifest::uptime`]. It was last updated at `counted_at`.
    uptime: Duration,
    counted_at: Duration,
    /// The manifest that increments are added to; none until there is a usable full backup.
    pub(crate) manifest: Option<Manifest>,
    /// How many increments of `manifest` the next publication omits: see `segments`.
    pub(crate) omitted: usize,
    /// The key IDs of the objects that `manifest` had when this writer adopted it. `Some(None)` is an
    /// unencrypted object, and `None` is an object of the first release, whose key is not recorded.
    pub(crate) earlier_keys: BTreeSet<Option<Option<String>>>,
    /// An uploaded full backup that has no manifest yet.
    pub(crate) uploaded: Option<Full>,
    /// The file name of the last manifest that was published.
    pub(crate) published: Option<String>,
    /// The time until which an unchanged manifest is not published again; zero while the manifest has
    /// changes.
    idle_until: Duration,
    /// The path of the last published manifest that omits no increment.
    pub(crate) published_whole: Option<String>,
    /// The gaps of this timeline, and those between it and the one that it continues.
    pub(crate) gaps: Vec<Gap>,
    /// While there is no manifest: the last revision that can be restored, or 0. A gap follows it, up to the
    /// next full backup.
    lost_after: Option<i64>,
    /// The timeline of the former leaders, if no log has reached back far enough to continue it.
    predecessor: Option<Id>,
    /// The writers that are known to belong to other clusters.
    competitors: BTreeSet<Id>,
    /// Other processes write request notes to learn whether this writer runs (see `liveness`). This is the
    /// number of such notes when the writer last responded.
    responded: Option<usize>,
    /// Whether the member is stopping.
    pub(crate) is_closed: bool,
}

impl Session {
    /// Decides which timeline this leader writes. The leadership was confirmed after `catalog` was read, so a
    /// manifest that is ahead of this member's log belongs to another timeline.
    pub(crate) async fn begin(
        source: &impl Source,
        archive: &Archive,
        catalog: &Catalog,
        is_forced: bool,
    ) -> Result<Session, Error> {
        let timelines = catalog.timelines();
        // `own` is the furthest timeline whose last entry this member's log has. `may_be_own` is a latest
        // timeline that cannot be compared, because the log no longer reaches back to its end.
        let (mut own, mut may_be_own): (Option<&Timeline>, Option<&Timeline>) = (None, None);
        for timeline in &timelines {
            match continues(source, timeline.newest()).await? {
                Some(true) if own.is_none_or(|own| own.end.name.last <= timeline.end.name.last) => {
                    own = Some(timeline)
                }
                None if timeline.is_latest => may_be_own = Some(timeline),
                _ => {}
            }
        }
        // The log may contain the end of a replaced timeline. That timeline is not continued if the log may
        // also belong to the latest one.
        let own = own.filter(|own| own.is_latest || may_be_own.is_none());
        // If this leader continues another member's timeline, that member has only lost its leadership. Any
        // other writer that has not stopped may belong to a source cluster, of which this cluster is a copy.
        let may_still_run = |timeline: &&Timeline| {
            let is_continued = !is_forced && own.is_some_and(|own| own.id == timeline.id);
            let is_succeeded = is_continued && timeline.newest().member != format!("{:x}", source.id());
            timeline.is_latest && !timeline.newest().closed && !timeline.end.name.is_legacy && !is_succeeded
        };
        // The timeline that this cluster's previous writer has written, as far as that is known.
        let before = own.or(may_be_own);
        // Unless the previous writer has recorded its stop, it may still run, and then writes within
        // `HEARTBEAT` seconds.
        let settle_seconds =
            if before.is_none_or(|timeline| timeline.newest().closed) { 0 } else { HEARTBEAT };
        let is_continued = |one: &&Timeline| own.map_or(one.is_latest, |own| own.id == one.id);
        let mut found = Protection::of_timelines(timelines.iter().filter(is_continued));
        if found.is_none() {
            found = Protection::of_source_cluster(archive, source.beginning()).await?;
        }
        let mut session = Session {
            found,
            drill_error: before.and_then(|timeline| timeline.newest().drill_error.clone()),
            retention: found.and_then(|found| found.retention),
            timeline: Id::of(source.random()),
            writer: Id::of(source.random()),
            settled_at: source.elapsed() + Duration::from_secs(settle_seconds.unsigned_abs()),
            last_writer: before.map(|timeline| timeline.end.name.writer),
            history: catalog.names.iter().map(|name| name.history.saturating_add(1)).max().unwrap_or(0),
            parent: source.beginning().parent,
            unrestored: before.map(|timeline| timeline.newest().unrestored.clone()).unwrap_or_default(),
            after: BTreeMap::new(),
            sequence: 0,
            uptime: Duration::ZERO,
            counted_at: source.elapsed(),
            displaced_at: timelines
                .iter()
                .filter(may_still_run)
                .map(|timeline| catalog.written_at(timeline))
                .max(),
            manifest: None,
            omitted: 0,
            earlier_keys: BTreeSet::new(),
            uploaded: None,
            published: None,
            idle_until: Duration::ZERO,
            published_whole: None,
            gaps: Vec::new(),
            lost_after: None,
            predecessor: None,
            competitors: BTreeSet::new(),
            responded: None,
            is_closed: false,
        };
        // Continue the timeline. A forced start always begins a new one.
        if let Some(own) = own.filter(|_| !is_forced) {
            let CatalogEntry { name, manifest } = &own.end;
            (session.timeline, session.history, session.parent) =
                (name.timeline, name.history, manifest.parent);
            session.adopt(Manifest::clone(manifest));
            session.uptime = Duration::from_secs(Uptime::of(own).total().unsigned_abs());
            session.follow(catalog, own);
            if !is_planted(Fault::ForgetsGaps) {
                session.gaps.clone_from(&manifest.gaps);
            }
            // The other latest timelines belong to other clusters. If their manifests were only late ones of
            // this cluster, an earlier leader would have recognized and replaced them.
            let others = timelines.iter().filter(|other| other.is_latest && other.id != own.id);
            session.competitors = others.map(|other| other.end.name.writer).collect();
            return Ok(session);
        }
        // Begin a new timeline, which comes after all existing manifests.
        catalog.names.iter().for_each(|name| session.follow_name(name));
        // Find the branch point, unless a gap separates this log from the timeline that it may continue
        // (`may_be_own`). In that case the search could find a state of an even earlier timeline.
        if own.is_some() || may_be_own.is_none() {
            session.parent = ancestry::parent(source, &timelines).await?.or(session.parent);
        }
        // Check whether the cluster has started empty by accident: `is_unchosen` means that no operator has
        // chosen its initial state. In a log that began empty, the revision is at most the index. A higher
        // revision comes from a forced start.
        let own_state = source.moments().newest(0);
        if source.beginning().is_unchosen && own_state.revision.unsigned_abs() <= own_state.index {
            session.unrestored.extend(ancestry::unrestored(source, catalog, &timelines).await?);
        } else if source.beginning().is_restored {
            session.unrestored.clear();
        }
        if let Some(timeline) = may_be_own.filter(|_| own.is_none()) {
            session.record_gap_after(source, timeline);
        }
        let location = source.cluster().get().backups.location.clone();
        // The location was emptied, so all revisions before the next full backup are a gap.
        if timelines.is_empty() && location.is_some_and(|location| location.follows_loss) {
            session.lost_after = Some(0);
        }
        // For each latest timeline, write a note that a new timeline has begun after it. Until the first full
        // backup is complete, only these notes show that the earlier timelines lack the newest state.
        let latest = timelines
            .iter()
            .filter(|timeline| timeline.is_latest)
            .map(|timeline| timeline.end.name.file.as_str());
        for after in latest.chain(timelines.is_empty().then_some("")) {
            let note = beginning_note(source.moments().newest(0).revision, after);
            archive.objects.put(&format!("{PUBLISHED}/{note}"), Vec::new()).await?;
        }
        // The source cluster of a restored cluster may have another ID. Request a manifest from each cluster
        // at the URL, which shows whether it is running.
        if session.parent.is_some() {
            for other in archive.neighbours().await {
                other.request_recheck(&session.timeline.to_string()).await;
            }
        }
        let replaced = timelines.last().map(|timeline| timeline.id.to_string());
        tracing::info!(life = %session.timeline, replaced, "starting a new backup timeline for this cluster");
        Ok(session)
    }

    /// Records the gap after `earlier`. This log may continue that timeline, but no member has its last entry
    /// any longer.
    fn record_gap_after(&mut self, source: &impl Source, earlier: &Timeline) {
        self.predecessor = Some(earlier.end.name.timeline);
        let DataOrigin { handover, parent, .. } = source.beginning();
        // After a planned promotion, the last leader of the source cluster saves the rest of its timeline up
        // to the index `handover`, so there is no gap.
        if Some(earlier.newest().end().index) <= handover {
            return;
        }
        let last = earlier.last().revision;
        warn_of_gap(last, source.moments().newest(0).revision);
        // A failover from `earlier` raises the revision by billions. The skipped revisions never existed, so
        // they are not recorded as a gap.
        if parent.is_none_or(|parent| Some(parent.timeline) != self.predecessor) {
            // The new timeline's uptime begins at zero, so the inherited gaps get a negative one.
            let elapsed = Uptime::of(earlier).total();
            let inherited = earlier.newest().gaps.iter();
            self.gaps = inherited.map(|gap| Gap { uptime: gap.uptime - elapsed, ..*gap }).collect();
            self.lost_after = Some(last);
        }
    }

    /// Writes a note that shows that this leader is running, while it publishes no manifest. A failure is
    /// ignored, so that the leader can still prune a full folder.
    pub(crate) async fn respond(&mut self, source: &impl Source, archive: &Archive, catalog: &Catalog) {
        let requests = catalog.requests();
        if self.responded != Some(requests)
            && liveness::respond(archive, self.writer, requests, &source.members()).await.is_ok()
        {
            self.responded = Some(requests);
        }
    }

    /// Adds the time since the last round to the uptime. The time is capped, since more than a backoff and a
    /// slow round means that the process was paused.
    pub(crate) fn count_uptime(&mut self, now: Duration) {
        self.uptime += (now - std::mem::replace(&mut self.counted_at, now)).min(2 * LONGEST_BACKOFF);
    }

    /// Records that the manifest `name`, and the earlier ones of its writer, precede this writer's.
    fn follow_name(&mut self, name: &ManifestName) {
        let upto = self.after.entry(name.writer).or_default();
        *upto = name.sequence.max(*upto);
    }

    /// Records that the manifests of `timeline`, and all that they follow, precede this writer's.
    fn follow(&mut self, catalog: &Catalog, timeline: &Timeline) {
        for name in
            catalog.names.iter().filter(|name| **name == timeline.end.name || timeline.end.follows(name))
        {
            self.follow_name(name);
        }
    }

    /// Records which manifests of other writers precede this writer's. Returns the timelines that compete
    /// with this one.
    pub(crate) async fn check_other_writers(
        &mut self,
        source: &impl Source,
        catalog: &Catalog,
    ) -> Result<Vec<Id>, Error> {
        let mut conflicts = Vec::new();
        for timeline in catalog.timelines().iter().filter(|timeline| timeline.is_latest) {
            let name = &timeline.end.name;
            if name.writer == self.writer
                || self.after.get(&name.writer).is_some_and(|upto| *upto >= name.sequence)
            {
                continue;
            }
            // The last manifest of an earlier leader may arrive late. If no log has the entries to compare it
            // with, that is no evidence of another cluster.
            let may_be_late = [Some(self.timeline), self.predecessor].contains(&Some(name.timeline))
                && !self.competitors.contains(&name.writer)
                && !is_planted(Fault::UnknownMeansRival);
            if continues(source, timeline.newest()).await?.unwrap_or(may_be_late) {
                self.follow(catalog, timeline);
            } else {
                self.competitors.insert(name.writer);
                conflicts.push(if name.timeline == self.timeline { name.writer } else { timeline.id });
            }
        }
        // This writer's manifests replace the lost ones of its timeline, unless they belong to a branch with
        // another log.
        for (name, _) in &catalog.broken {
            let upto = self.after.get(&name.writer).copied();
            let mut readable = catalog.entries.iter().filter(|entry| entry.name.writer == name.writer);
            let is_own_log = readable.all(|entry| Some(entry.name.sequence) <= upto);
            if name.timeline == self.timeline && name.writer != self.writer && is_own_log {
                self.follow_name(name);
            }
        }
        Ok(conflicts)
    }

    /// Whether a later leader has continued this writer's timeline, and has saved the entry `index` of this
    /// writer's `term`. A copy of the cluster continues the timeline too, but its entries since the copy was
    /// made have another term.
    pub(crate) async fn is_saved_by_successor(
        &self,
        source: &impl Source,
        archive: &Archive,
        catalog: &Catalog,
        (index, term): (u64, u64),
    ) -> Result<bool, Error> {
        let is_successor = |timeline: &&Timeline| {
            timeline.end.name.timeline == self.timeline
                && timeline.newest().after.contains_key(&self.writer)
                && timeline.newest().member != format!("{:x}", source.id())
        };
        for timeline in catalog.timelines().iter().filter(is_successor) {
            if timeline.manifests().any(|manifest| manifest.full.index >= index && manifest.full.term == term)
            {
                return Ok(true);
            }
            let parts = timeline.parts(&Defects::new());
            let Some(part) = parts.iter().find(|part| (part.first..=part.last).contains(&index)) else {
                continue;
            };
            let entries = archive.read_increment(part).await?.entries;
            if entries.iter().any(|entry| (entry.index.0, entry.term.0) == (index, term)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Abandons the manifest, so that a full backup is written. `restorable` is the last revision that the
    /// backups still have.
    pub(crate) fn give_up_manifest(&mut self, restorable: i64) {
        self.manifest = None;
        self.lost_after = Some(restorable);
    }

    /// Adds the gaps in `found`, and removes from all gaps the revisions that lie in the restorable `ranges`.
    pub(crate) fn update_gaps(&mut self, found: Vec<Gap>, ranges: &[(Moment, Moment)]) {
        self.gaps = gaps::current([std::mem::take(&mut self.gaps), found].concat(), ranges);
    }

    /// Whether the manifest lacks entries up to this state.
    pub(crate) fn is_behind(&self, upto: Moment) -> bool {
        self.manifest.as_ref().is_some_and(|manifest| manifest.end().index < upto.index)
    }

    /// Whether the published manifest is recent, and nothing but the time has changed since.
    pub(crate) fn is_idle(&self, source: &impl Source, status: &Status) -> bool {
        source.elapsed() < self.idle_until
            && !self.is_behind(source.moments().newest(0))
            && self.manifest.as_ref().is_some_and(|manifest| {
                manifest.drilled == status.drilled && manifest.drill_error == status.drill_error
            })
    }

    /// Uploads one increment of about `bytes`, if the manifest ends before `upto`.
    pub(crate) async fn append(
        &mut self,
        source: &impl Source,
        archive: &Archive,
        upto: Moment,
        bytes: usize,
    ) -> Result<(), Error> {
        let is_behind = self.is_behind(upto);
        let Some(manifest) = self.manifest.as_mut().filter(|_| is_behind) else { return Ok(()) };
        let from = manifest.end();
        let Some(outline) = outline(source, manifest, upto, bytes.min(INCREMENT) as u64).await? else {
            warn_of_gap(from.revision, upto.revision);
            self.give_up_manifest(from.revision);
            return Ok(());
        };
        let entries = entries(source, from.index, outline.end.index);
        manifest.log.push(archive.write_increment(outline, entries, Owner::Manifest, source.random()).await?);
        manifest.spans.clear();
        self.idle_until = Duration::ZERO;
        Ok(())
    }

    /// Makes the uploaded full backup the one that increments are added to. The current manifest must already
    /// list the entries up to that backup.
    pub(crate) fn switch(&mut self, cluster: u64) {
        let Some(full) = self.uploaded.take() else { return };
        let uptime = self.uptime.as_secs() as i64;
        let lost =
            self.lost_after.take().map(|after| Gap { first: after + 1, last: full.revision - 1, uptime });
        self.update_gaps(Vec::from_iter(lost), &[(full.moment(), full.moment())]);
        let log = self.manifest.take().into_iter().flat_map(|before| before.log);
        let log = log.filter(|part| part.last > full.index).collect();
        let manifest = Manifest { log, ..Manifest::new(cluster, full) };
        self.found = Some(Protection { has_key_file: manifest.is_encrypted(), retention: self.retention });
        self.published_whole = None;
        self.adopt(manifest);
    }

    /// Makes `manifest` the one that increments are added to.
    fn adopt(&mut self, manifest: Manifest) {
        self.earlier_keys =
            manifest.objects().map(|(_, stored)| stored.map(|stored| stored.key.clone())).collect();
        (self.manifest, self.omitted) = (Some(manifest), 0);
    }

    /// Writes the manifest, as a segment if increments are omitted, and returns what was written. Does
    /// nothing while there is no manifest.
    pub(crate) async fn publish(
        &mut self,
        source: &impl Source,
        archive: &Archive,
        status: &Status,
    ) -> Result<Option<Manifest>, Error> {
        let Some(manifest) = &mut self.manifest else { return Ok(None) };
        self.idle_until = Duration::ZERO;
        if self.published.is_none() {
            // An idle source cluster writes again only once it has seen this first manifest. So
            // `displaced_at` moves forward to the present, by at most `IDLE_HEARTBEAT`, after which that
            // cluster writes anyway.
            self.displaced_at = self.displaced_at.map(|at| source.time().clamp(at, at + IDLE_HEARTBEAT));
        }
        let end = manifest.end().index;
        let spans = source.moments().spans(end, end);
        // Replace the earlier versions of the spans that have grown since.
        manifest.spans.retain(|known| spans.iter().all(|span| span.from != known.from));
        manifest.spans.extend(spans);
        manifest.member = format!("{:x}", source.id());
        (manifest.members, manifest.retention) = (source.members(), self.retention);
        env!("CARGO_PKG_VERSION").clone_into(&mut manifest.version);
        (manifest.history, manifest.parent, manifest.drilled) = (self.history, self.parent, status.drilled);
        manifest.drill_error.clone_from(&status.drill_error);
        let uptime = self.uptime.as_secs() as i64;
        manifest.uptime = Some(uptime);
        self.gaps.retain(|gap| !gap.has_aged_out(uptime, self.retention.unwrap_or_default()));
        manifest.gaps.clone_from(&self.gaps);
        manifest.after.clone_from(&self.after);
        manifest.unrestored.clone_from(&self.unrestored);
        (manifest.closed, manifest.displaced_at) = (self.is_closed, self.displaced_at);
        // The sequence number is raised before the write, since a write that reports a failure may still have
        // succeeded.
        self.sequence += 1;
        let mut segment = manifest.segment(self.omitted);
        let (file, bytes) = segment.encode(self.timeline, self.writer, self.sequence)?;
        archive.write_manifest(&file, bytes).await?;
        if self.omitted == 0 {
            self.published_whole = Some(format!("{MANIFESTS}/{file}"));
        }
        self.published = Some(file);
        // Ten seconds early, so that the round that is nearest to `IDLE_HEARTBEAT` publishes.
        self.idle_until = source.elapsed() + Duration::from_secs((IDLE_HEARTBEAT - 10).unsigned_abs());
        self.last_writer = Some(self.writer);
        // The segment is full, so the next one begins with its last increment.
        if segment.is_sealed() {
            self.omitted = manifest.log.len() - 1;
        }
        Ok(Some(segment))
    }

    /// The manifests in `catalog` that a later one of this writer replaces, and those that were pruned but
    /// still have a marker. The catalog was read before the last publication, so each manifest stays for one
    /// interval, and readers that have listed it can still read it.
    pub(crate) fn replaced<'a>(&self, catalog: &'a Catalog) -> Vec<&'a ManifestName> {
        // A replacement is in the same group, or in the group that a manifest of the same full backup moves
        // to once it is *sealed*, that is, long enough for segments to continue it.
        let is_replaced = |name: &&ManifestName| {
            let full = catalog.entry(catalog.group_of(name)).map(|entry| &entry.manifest.full);
            let sealed = Base::Sealed { full: full.map_or(name.full, |full| full.index) };
            let bases = [name.full, sealed.encode()];
            let mut own = bases.into_iter().filter_map(|base| catalog.entry((self.writer, base)));
            own.any(|later| {
                later.includes(name) && full.is_none_or(|full| full.name == later.manifest.full.name)
            })
        };
        catalog.names.iter().filter(is_replaced).chain(&catalog.pruned).collect()
    }
}

fn warn_of_gap(from: i64, to: i64) {
    tracing::warn!(
        from,
        to,
        "the backups have a gap: the revisions in this range cannot be restored, because they were not \
         backed up and are no longer in any member's WAL"
    );
}

/// Determines the extent and the size of a manifest's next increment. Returns `None` if the log no longer has
/// its entries. Once the increment has `bytes`, it ends at the first entry whose revision is known.
pub(crate) async fn outline(
    source: &impl Source,
    manifest: &Manifest,
    upto: Moment,
    bytes: u64,
) -> Result<Option<Outline>, Error> {
    let after = manifest.end().index;
    let (mut term, _) = manifest.end_entry();
    let before = (after, raft::Term(term));
    let mut last = after;
    let mut end = upto;
    let mut size = 0;
    while last < end.index {
        let read = read_log(source, (last, end.index), READ).await?;
        let Some((_, entries)) = read.filter(|(before, _)| before.0 == term) else { return Ok(None) };
        for entry in entries {
            last = entry.index.0;
            term = entry.term.0;
            size += Increment::encoded_size(&entry);
            if size >= bytes {
                end = source.moments().first_known(last, end);
            }
            if last == end.index {
                break;
            }
        }
    }
    let moments = source.moments().between(after, last);
    let own = source.moments().spans(after, last);
    // The manifest's spans are included too, since an earlier leader may have known more about when the state
    // before these entries was current.
    let spans = manifest.spans.iter().filter(|span| !own.contains(span)).chain(&own).copied().collect();
    let entry = fingerprint(source, last).await?.unwrap_or_default();
    Ok(Some(Outline { before, end, term, entry, size, moments, spans }))
}

/// The entries after `after` up to `upto`, in steps of [`READ`].
pub(crate) fn entries(
    source: &impl Source,
    after: u64,
    upto: u64,
) -> impl Stream<Item = Result<Vec<raft::Entry>, Error>> {
    stream::try_unfold(after, move |after| async move {
        if after == upto {
            return Ok(None);
        }
        let gone = || {
            Error::Local(format!(
                "cannot back up the Raft entries after index {after}: the WAL no longer has them"
            ))
        };
        let (_, entries) = read_log(source, (after, upto), READ).await?.ok_or_else(gone)?;
        let last = after + entries.len() as u64;
        Ok(Some((entries, last)))
    })
}
