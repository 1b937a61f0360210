//! `cairn backup list`: shows the backups whose objects all exist, and reports the objects that are missing
//! or damaged.

use api::human_size;
use backup::{Catalog, Full, Gap, Manifest, Moment, Timeline, time_text};
use ctl::{Call, Failure, table};
use serde_json::{Value, json};

use super::{block_on, store};
use crate::tool::print::Format;

pub(super) fn list(call: &Call) -> Result<String, Failure> {
    let format = Format::parse(call.flags.text("write-out"))?;
    let store = store(call)?;
    let clusters = block_on(async || {
        let mut clusters = Vec::new();
        for archive in store.all().await? {
            clusters.push(Listing::of(archive.cluster, &Catalog::load(&archive).await?));
        }
        Ok(clusters)
    })?;
    let rows: Vec<Vec<String>> = clusters.iter().flat_map(Listing::rows).collect();
    let summary: String = clusters.iter().map(Listing::summary).collect();
    Ok(match format {
        Format::Json => format!("{}\n", clusters.iter().map(Listing::json).collect::<Value>()),
        _ if rows.is_empty() => format!("there are no backups\n{summary}"),
        Format::Simple => {
            rows.iter().map(|row| format!("{}\n", row.join(", "))).collect::<String>() + &summary
        }
        Format::Table | Format::Fields => {
            table(&["cluster", "name", "made at", "revision", "size", "increments"], &rows) + &summary
        }
    })
}

/// What can be restored of one cluster.
struct Listing {
    cluster: String,
    timelines: Vec<Restorable>,
    problems: Vec<String>,
}

/// What can be restored of one timeline.
struct Restorable {
    timeline: Timeline,
    /// The timeline's manifests, each truncated at its first unusable increment.
    backups: Vec<Manifest>,
    /// The first and the last state of each range of consecutive states that can be restored.
    ranges: Vec<(Moment, Moment)>,
    /// The revisions that cannot be restored. They are listed only if the timeline is *latest*, which means
    /// that no other timeline with backups has replaced it.
    gaps: Vec<Gap>,
}

impl Listing {
    fn of(cluster: u64, catalog: &Catalog) -> Listing {
        let mut problems: Vec<String> = catalog.broken_manifests().map(str::to_owned).collect();
        let mut timelines = Vec::new();
        for timeline in catalog.timelines() {
            // The timeline's missing and damaged objects, each with the cause.
            let defects = catalog.known_defects(&timeline);
            let intact = timeline.manifests().filter(|manifest| !defects.contains_key(&manifest.full.name));
            let mut backups: Vec<Manifest> = intact.cloned().collect();
            // A manifest's `log` is its list of increments.
            for Manifest { log, .. } in &mut backups {
                log.truncate(log.iter().take_while(|part| !defects.contains_key(&part.name)).count());
            }
            // Even after a latest timeline, another one may have begun that has no backup yet. `successor`
            // returns the revision at which that other timeline began.
            if let Some(revision) = catalog.successor(&timeline).filter(|_| timeline.is_latest) {
                problems.push(format!(
                    "a later timeline began at revision {revision}, for example with a restore, and has no \
                     backup yet"
                ));
            }
            let gaps = if timeline.is_latest { timeline.gaps(&defects) } else { Vec::new() };
            timelines.push(Restorable { ranges: timeline.ranges(&defects), gaps, backups, timeline });
            problems.extend(defects.into_values());
        }
        if timelines.iter().filter(|one| one.timeline.is_latest).count() > 1 {
            let why = "several clusters with this ID have written here at the same time, so a restore needs --timeline";
            problems.push(why.to_owned());
        }
        Listing { cluster: format!("{cluster:x}"), timelines, problems }
    }

    fn rows(&self) -> impl Iterator<Item = Vec<String>> {
        self.timelines.iter().flat_map(|one| &one.backups).map(|manifest| {
            let Full { name, size, revision, time, .. } = &manifest.full;
            let name = name.rsplit('/').next().unwrap_or(name).to_owned();
            let increments = manifest.log.len().to_string();
            vec![
                self.cluster.clone(),
                name,
                time_text(*time),
                revision.to_string(),
                human_size(*size),
                increments,
            ]
        })
    }

    fn summary(&self) -> String {
        let cluster = &self.cluster;
        let mut text = String::new();
        for Restorable { timeline, ranges, gaps, .. } in &self.timelines {
            if self.timelines.len() > 1 {
                let parent = timeline.newest().parent;
                let parent = parent.map(|parent| {
                    format!(", from revision {} of timeline {}", parent.revision, parent.timeline)
                });
                // An operator retires a timeline so that restores ignore it.
                let which = match (timeline.is_latest, timeline.is_retired) {
                    (true, _) => "latest",
                    (_, true) => "retired",
                    _ => "earlier",
                };
                text += &format!("timeline {} ({which}{})\n", timeline.id, parent.unwrap_or_default());
            }
            text.extend(gaps.iter().map(|gap| format!("cluster {cluster}: gap, {gap} cannot be restored\n")));
            for (from, to) in ranges {
                let begin = time_text(from.time);
                let end = time_text(to.time);
                let first = from.revision;
                let last = to.revision;
                text += &format!(
                    "cluster {cluster}: can be restored to any time from {begin} to {end}, revisions \
                     {first} to {last}\n"
                );
                for (from, until) in timeline.unknown_times((*from, *to)) {
                    let from = time_text(from);
                    let until = time_text(until);
                    text += &format!(
                        "  from {from} to {until}, restore by revision, not by time: a member was down, or \
                         a clock was wrong\n"
                    );
                }
            }
        }
        let latest = self.timelines.iter().rfind(|one| one.timeline.is_latest);
        if let Some(retention) = latest.and_then(|one| one.timeline.retention()) {
            text = format!("cluster {cluster}: the retention is {retention}\n{text}");
        }
        text.extend(self.problems.iter().map(|problem| format!("problem in cluster {cluster}: {problem}\n")));
        text
    }

    fn json(&self) -> Value {
        let moment = |at: &Moment| json!({ "time": at.time, "revision": at.revision });
        let timeline = |Restorable { timeline, backups, ranges, gaps }: &Restorable| {
            let range = |&(from, to): &(Moment, Moment)| json!({ "from": moment(&from), "to": moment(&to), "unknownTimes": timeline.unknown_times((from, to)) });
            let ranges: Vec<Value> = ranges.iter().map(range).collect();
            let names: Vec<&String> = backups.iter().map(|manifest| &manifest.full.name).collect();
            let gaps: Vec<Value> =
                gaps.iter().map(|gap| json!({ "first": gap.first, "last": gap.last })).collect();
            json!({ "id": timeline.id, "latest": timeline.is_latest, "retired": timeline.is_retired, "parent": timeline.newest().parent, "ranges": ranges, "gaps": gaps, "backups": names })
        };
        let backups: Vec<&Manifest> = self.timelines.iter().flat_map(|one| &one.backups).collect();
        let timelines: Vec<Value> = self.timelines.iter().map(timeline).collect();
        // In the JSON output, the list of timelines has the key `lives`.
        json!({ "cluster": self.cluster, "backups": backups, "lives": timelines, "problems": self.problems })
    }
}
