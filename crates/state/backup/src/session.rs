//! One leader in one term: which life it writes, and its manifest.
//!
//! A leader continues a life only if its own log has that life's last entry. Otherwise it begins a new life, which costs a full
//! backup and never mixes two logs. Every method can be interrupted at any point and called again.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::archive::Archive;
use crate::catalog::{Catalog, Entry, beginning_note};
use crate::error::Error;
use crate::increment::Increment;
use crate::life::{Defects, Life};
use crate::manifest::{Full, Id, Manifest, Name, PUBLISHED, Parent};
use crate::moment::Moment;
use crate::source::{Source, continues, fingerprint, read_log};

/// What one leader writes in one term.
pub(crate) struct Session {
    pub(crate) life: Id,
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
    /// Decides which life this leader writes. The leadership was confirmed after `catalog` was read, so a manifest that is ahead
    /// of this member's log belongs to another life.
    pub(crate) async fn begin(
        source: &impl Source,
        archive: &Archive,
        catalog: &Catalog,
        is_forced: bool,
    ) -> Result<Session, Error> {
        let lives = catalog.lives();
        let (mut own, mut may_be_own): (Option<&Life>, Option<&Life>) = (None, None);
        for life in &lives {
            match continues(source, life.newest()).await? {
                Some(true) if own.is_none_or(|own| own.end.name.last <= life.end.name.last) => {
                    own = Some(life)
                }
                None if life.is_latest => may_be_own = Some(life),
                _ => {}
            }
        }
        // A log that only passes through the end of a replaced life does not revive it, if it may belong to the latest one.
        let own = own.filter(|own| own.is_latest || may_be_own.is_none());
        let branch = |life: &Life| {
            let Moment { index, revision, .. } = life.newest().end();
            Parent { life: life.end.name.life, index, revision }
        };
        // Another member of the same life has lost its leadership. Any other writer may be the original of this copy.
        let may_still_run = |life: &&Life| {
            let is_continued = !is_forced && own.is_some_and(|own| own.id == life.id);
            let is_succeeded = is_continued && life.newest().member != format!("{:x}", source.id());
            life.is_latest && !life.newest().closed && !life.end.name.is_legacy && !is_succeeded
        };
        let mut session = Session {
            life: Id::of(source.random()),
            writer: Id::of(source.random()),
            history: catalog.names.iter().map(|name| name.history.saturating_add(1)).max().unwrap_or(0),
            parent: own.map(branch).or(source.beginning().parent),
            after: BTreeMap::new(),
            sequence: 0,
            displaced_at: lives.iter().filter(may_still_run).map(|life| catalog.written_at(life)).max(),
            manifest: None,
            uploaded: None,
            published: None,
            gaps: 0,
            is_closed: false,
        };
        if let Some(own) = own.filter(|_| !is_forced) {
            let Entry { name, manifest } = &own.end;
            (session.life, session.history, session.parent) = (name.life, name.history, manifest.parent);
            session.manifest = Some(Manifest::clone(manifest));
            session.follow(catalog, own);
            return Ok(session);
        }
        catalog.names.iter().for_each(|name| session.follow_name(name));
        if let Some(life) = may_be_own.filter(|_| own.is_none()) {
            session.lose(life.last().revision, source.moments().newest(0).revision);
        }
        // Until the first full backup is complete, only these notes show that the earlier lives lack the newest state.
        let latest = lives.iter().filter(|life| life.is_latest).map(|life| life.end.name.file.as_str());
        for after in latest.chain(lives.is_empty().then_some("")) {
            let note = beginning_note(source.moments().newest(0).revision, after);
            archive.objects.put(&format!("{PUBLISHED}/{note}"), Vec::new()).await?;
        }
        let replaced = lives.last().map(|life| life.id.to_string());
        tracing::info!(life = %session.life, replaced, "backups begin a new life of the cluster");
        Ok(session)
    }

    fn follow_name(&mut self, name: &Name) {
        let upto = self.after.entry(name.writer).or_default();
        *upto = name.sequence.max(*upto);
    }

    /// Records that the manifests of `life`, and all that they follow, precede this writer's.
    fn follow(&mut self, catalog: &Catalog, life: &Life) {
        for name in catalog.names.iter().filter(|name| **name == life.end.name || life.end.follows(name)) {
            self.follow_name(name);
        }
    }

    /// Takes note of other writers. Returns the lives that compete with this one.
    pub(crate) async fn meet_others(
        &mut self,
        source: &impl Source,
        catalog: &Catalog,
    ) -> Result<Vec<Id>, Error> {
        let mut conflicts = Vec::new();
        for life in catalog.lives().iter().filter(|life| life.is_latest) {
            let name = &life.end.name;
            if name.writer == self.writer
                || self.after.get(&name.writer).is_some_and(|upto| *upto >= name.sequence)
            {
                continue;
            }
            // The last manifest of an earlier leader may arrive late.
            match continues(source, life.newest()).await? {
                Some(true) => self.follow(catalog, life),
                _ if name.life == self.life => conflicts.push(name.writer),
                _ => conflicts.push(life.id),
            }
        }
        // This writer's manifests replace the lost ones of its life, unless they belong to a branch with another log.
        for (name, _) in &catalog.broken {
            let upto = self.after.get(&name.writer).copied();
            let mut readable = catalog.entries.iter().filter(|entry| entry.name.writer == name.writer);
            let is_own_log = readable.all(|entry| Some(entry.name.sequence) <= upto);
            if name.life == self.life && name.writer != self.writer && is_own_log {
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
        let is_successor = |life: &&Life| {
            life.end.name.life == self.life
                && life.newest().after.contains_key(&self.writer)
                && life.newest().member != format!("{:x}", source.id())
        };
        for life in catalog.lives().iter().filter(is_successor) {
            if life.manifests().any(|manifest| manifest.full.index >= index && manifest.full.term == term) {
                return Ok(true);
            }
            let parts = life.parts(&Defects::new());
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
        let (file, bytes) = manifest.encode(self.life, self.writer, self.sequence)?;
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
                (later.name.life, later.name.full) == (name.life, name.full)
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
