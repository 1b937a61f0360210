//! One leader in one term: which timeline it writes, and its manifest.
//!
//! A leader continues a timeline only if its own log has that timeline's last entry. Otherwise it begins a new timeline, which costs a full
//! backup and never mixes two logs. Every method can be interrupted at any point and called again.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::archive::Archive;
use crate::catalog::{Catalog, Entry, beginning_note};
use crate::error::Error;
use crate::increment::Increment;
use crate::manifest::{Full, Id, Manifest, Name, PUBLISHED, Parent};
use crate::moment::Moment;
use crate::source::{Source, continues, fingerprint, read_log};
use crate::timeline::{Defects, Timeline};

/// What one leader writes in one term.
pub(crate) struct Session {
    pub(crate) timeline: Id,
    pub(crate) writer: Id,
    history: u32,
    parent: Option<Parent>,
    after: BTreeMap<Id, u64>,
    sequence: u64,
    displaced_at: Option<i64>,
    /// The manifest that increments are added to; none until there is a usable full backup.
    pub(crate) manifest: Option<Manifest>,
    /// An uploaded full backup that has no manifest yet.
    pub(crate) uploaded: Option<Full>,
    /// The file name of the last manifest that was published.
    pub(crate) published: Option<String>,
    /// How often moments were lost since this was last reset.
    pub(crate) gaps: u64,
    /// Whether the member is stopping.
    pub(crate) is_closed: bool,
}

impl Session {
    /// Decides which timeline this leader writes. The leadership was confirmed after `catalog` was read, so a manifest that is ahead
    /// of this member's log belongs to another timeline.
    pub(crate) async fn begin(
        source: &impl Source,
        archive: &Archive,
        catalog: &Catalog,
        is_forced: bool,
    ) -> Result<Session, Error> {
        let timelines = catalog.timelines();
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
        // A log that only passes through the end of a replaced timeline does not revive it, if it may belong to the latest one.
        let own = own.filter(|own| own.is_latest || may_be_own.is_none());
        let branch = |timeline: &Timeline| {
            let Moment { index, revision, .. } = timeline.newest().end();
            Parent { timeline: timeline.end.name.timeline, index, revision }
        };
        // Another member of the same timeline has lost its leadership. Any other writer may be the original of this copy.
        let may_still_run = |timeline: &&Timeline| {
            let is_continued = !is_forced && own.is_some_and(|own| own.id == timeline.id);
            let is_succeeded = is_continued && timeline.newest().member != format!("{:x}", source.id());
            timeline.is_latest && !timeline.newest().closed && !timeline.end.name.is_legacy && !is_succeeded
        };
        let mut session = Session {
            timeline: Id::of(source.random()),
            writer: Id::of(source.random()),
            history: catalog.names.iter().map(|name| name.history.saturating_add(1)).max().unwrap_or(0),
            parent: own.map(branch).or(source.beginning().parent),
            after: BTreeMap::new(),
            sequence: 0,
            displaced_at: timelines
                .iter()
                .filter(may_still_run)
                .map(|timeline| catalog.written_at(timeline))
                .max(),
            manifest: None,
            uploaded: None,
            published: None,
            gaps: 0,
            is_closed: false,
        };
        if let Some(own) = own.filter(|_| !is_forced) {
            let Entry { name, manifest } = &own.end;
            (session.timeline, session.history, session.parent) =
                (name.timeline, name.history, manifest.parent);
            session.manifest = Some(Manifest::clone(manifest));
            session.follow(catalog, own);
            return Ok(session);
        }
        catalog.names.iter().for_each(|name| session.follow_name(name));
        if let Some(timeline) = may_be_own.filter(|_| own.is_none()) {
            session.lose(timeline.last().revision, source.moments().newest(0).revision);
        }
        // Until the first full backup is complete, only these notes show that the earlier timelines lack the newest state.
        let latest = timelines
            .iter()
            .filter(|timeline| timeline.is_latest)
            .map(|timeline| timeline.end.name.file.as_str());
        for after in latest.chain(timelines.is_empty().then_some("")) {
            let note = beginning_note(source.moments().newest(0).revision, after);
            archive.objects.put(&format!("{PUBLISHED}/{note}"), Vec::new()).await?;
        }
        let replaced = timelines.last().map(|timeline| timeline.id.to_string());
        tracing::info!(life = %session.timeline, replaced, "backups begin a new timeline of the cluster");
        Ok(session)
    }

    fn follow_name(&mut self, name: &Name) {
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

    /// Takes note of other writers. Returns the timelines that compete with this one.
    pub(crate) async fn meet_others(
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
            // The last manifest of an earlier leader may arrive late.
            match continues(source, timeline.newest()).await? {
                Some(true) => self.follow(catalog, timeline),
                _ if name.timeline == self.timeline => conflicts.push(name.writer),
                _ => conflicts.push(timeline.id),
            }
        }
        // This writer's manifests replace the lost ones of its timeline, unless they belong to a branch with another log.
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

    /// Whether another member has taken over from this writer, and has saved the entry `index` of this writer's `term`. A copy of
    /// the cluster takes over too, but has entries of its own term in place of those that were written after it was made.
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

    fn lose(&mut self, from: i64, to: i64) {
        tracing::warn!(
            from,
            to,
            "moments between these revisions are in no backup, because the WAL no longer has them"
        );
        self.gaps += 1;
    }

    /// Uploads the entries after the manifest's last one, up to the last applied one, in increments of about `bytes`.
    pub(crate) async fn append(
        &mut self,
        source: &impl Source,
        archive: &Archive,
        bytes: usize,
    ) -> Result<(), Error> {
        let upto = source.moments().newest(source.time());
        while let Some(manifest) = self.manifest.as_mut().filter(|manifest| manifest.end().index < upto.index)
        {
            let from = manifest.end();
            let Some((mut increment, end)) = next_increment(source, archive, manifest, upto, bytes).await?
            else {
                self.manifest = None;
                self.lose(from.revision, upto.revision);
                break;
            };
            // An earlier leader may have known more about the state before these entries.
            let earlier = manifest.spans.iter().filter(|span| !increment.spans.contains(span));
            increment.spans = earlier.chain(&increment.spans).copied().collect();
            let entry = fingerprint(source, end.index).await?.unwrap_or_default();
            manifest.log.push(archive.write_increment(&increment, (end, entry), source.random()).await?);
            manifest.spans.clear();
        }
        Ok(())
    }

    /// Makes the uploaded full backup the one that increments are added to. The present manifest has reached it.
    pub(crate) fn switch(&mut self, cluster: u64) {
        let Some(full) = self.uploaded.take() else { return };
        let log = self.manifest.take().into_iter().flat_map(|before| before.log);
        let log = log.filter(|part| part.last > full.index).collect();
        self.manifest = Some(Manifest { log, ..Manifest::new(cluster, full) });
    }

    /// Writes the manifest, if there is one.
    pub(crate) async fn publish(
        &mut self,
        source: &impl Source,
        archive: &Archive,
        drilled: Option<i64>,
    ) -> Result<Option<Arc<Manifest>>, Error> {
        let Some(manifest) = &mut self.manifest else { return Ok(None) };
        let end = manifest.end().index;
        let spans = source.moments().spans(end, end);
        manifest.spans.retain(|known| spans.iter().all(|span| span.from != known.from));
        manifest.spans.extend(spans);
        manifest.member = format!("{:x}", source.id());
        env!("CARGO_PKG_VERSION").clone_into(&mut manifest.version);
        (manifest.history, manifest.parent, manifest.drilled) = (self.history, self.parent, drilled);
        manifest.after.clone_from(&self.after);
        (manifest.closed, manifest.displaced_at) = (self.is_closed, self.displaced_at);
        // Raised first, since a write that reports a failure may have happened.
        self.sequence += 1;
        let (file, bytes) = manifest.encode(self.timeline, self.writer, self.sequence)?;
        archive.write_manifest(&file, bytes).await?;
        self.published = Some(file);
        Ok(Some(Arc::new(manifest.clone())))
    }

    /// The manifests in `catalog` that a later one of this writer replaces. The catalog is from before the last update, so
    /// each manifest stays for one interval, and readers that have listed it can still read it.
    pub(crate) fn replaced<'a>(&self, catalog: &'a Catalog) -> Vec<&'a Name> {
        let own: Vec<&Entry> =
            catalog.entries.iter().filter(|entry| entry.name.writer == self.writer).collect();
        let is_replaced = |name: &&Name| {
            let full = catalog.entries.iter().find(|entry| entry.name.group() == name.group());
            own.iter().any(|later| {
                (later.name.timeline, later.name.full) == (name.timeline, name.full)
                    && later.name.last >= name.last
                    && later.follows(name)
                    && full.is_none_or(|entry| entry.manifest.full.name == later.manifest.full.name)
            })
        };
        catalog.names.iter().filter(is_replaced).chain(&catalog.pruned).collect()
    }
}

/// The next increment of a manifest, and the state after it; none if the log no longer has its entries.
async fn next_increment(
    source: &impl Source,
    archive: &Archive,
    manifest: &Manifest,
    upto: Moment,
    bytes: usize,
) -> Result<Option<(Increment, Moment)>, Error> {
    let after = manifest.end().index;
    let Some((term_before, mut entries)) = read_log(source, (after, upto.index), bytes).await? else {
        return Ok(None);
    };
    if term_before.0 != manifest.end_entry().0 {
        return Ok(None);
    }
    let last = entries.last().map_or(after, |last| last.index.0);
    let mut moments = source.moments().between(after, upto.index);
    // An increment ends where the revision is known, even if a second had more than fits.
    let fitting = moments.iter().chain([&upto]).rfind(|moment| moment.index <= last);
    let end = *fitting.or(moments.first()).unwrap_or(&upto);
    if end.index > last {
        let Some((_, more)) = read_log(source, (last, end.index), usize::MAX).await? else { return Ok(None) };
        entries.extend(more);
    }
    entries.retain(|entry| entry.index.0 <= end.index);
    moments.retain(|moment| moment.index <= end.index);
    let spans = source.moments().spans(after, end.index);
    Ok(Some((Increment { cluster_id: archive.cluster, term_before, entries, moments, spans }, end)))
}
