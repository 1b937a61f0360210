//! Checks etcd's guarantees for watches: events arrive once, in order and without gaps. A watch may lag by
//! any amount, so it is checked only up to the last revision that it received.
//!
//! The result of a watch is a list of changes. A change is an EDN list of five items, and has the key's
//! previous version as a sixth item if the server sent that version. The list can also have these notices:
//! `[:progress revision]`, `[:compacted revision]`, and `[:split revision]` if the events of one revision
//! were split over two responses.
//!
//! The `Sequence` has all changes that any client has seen, and a `Report` is one change with the operation
//! that saw it.

use std::collections::HashSet;

use super::{Change, Report, Sequence};
use crate::Witness;
use crate::edn::Value;
use crate::findings::Findings;
use crate::history::Operation;

#[derive(Clone, Copy)]
enum Item {
    /// A change, and the key's previous version if the server sent it.
    Event(Change, Option<Change>),
    Progress(i64),
    Compacted(i64),
    Split(i64),
}

pub(super) struct Watch<'a> {
    operation: &'a Operation<'a>,
    /// The start revision that the watch requested.
    start: i64,
    items: Vec<Item>,
}

impl<'a> Watch<'a> {
    pub(super) fn parse(operation: &'a Operation<'a>) -> Option<Self> {
        let item = |item: &Value<'_>| match item.list()? {
            [Value::Keyword("progress"), revision] => revision.int().map(Item::Progress),
            [Value::Keyword("compacted"), revision] => revision.int().map(Item::Compacted),
            [Value::Keyword("split"), revision] => revision.int().map(Item::Split),
            parts => Some(Item::Event(Change::parse(item)?, parts.get(5).and_then(Change::parse))),
        };
        let items = operation.output.list()?.iter().map(item).collect::<Option<_>>()?;
        // The operation's input is the revision after which the watch starts.
        Some(Self { operation, start: operation.input.int()?.checked_add(1)?, items })
    }

    pub(super) fn events(&self) -> usize {
        self.items.iter().filter(|item| matches!(item, Item::Event(..))).count()
    }

    /// The changes that this watch shows, including previous versions.
    pub(super) fn reports(&self) -> impl Iterator<Item = Report<'a>> {
        let changes = self.items.iter().flat_map(|item| match *item {
            Item::Event(change, previous) => [Some(change), previous],
            _ => [None, None],
        });
        changes.flatten().map(|change| Report { change, by: self.operation })
    }

    /// Compares the watch with the known sequence of changes, and reports each violated rule once.
    pub(super) fn check(&self, sequence: &Sequence<'_>, findings: &mut Findings) {
        let start = self.start;
        let mut violated_rules = HashSet::new();
        let mut seen = HashSet::new();
        // `reached` is the highest revision of any event so far, and `promised` is the highest revision of
        // any progress notification so far.
        let mut reached = start - 1;
        let mut promised = start - 1;
        // The known changes that the watch has not passed yet.
        let mut ahead = sequence.changes.range((start, i64::MIN)..).map(|(_, report)| report).peekable();
        for (at, item) in self.items.iter().enumerate() {
            let mut report = |rule, what: String, other: Option<&Report<'_>>| {
                if violated_rules.insert(rule) {
                    let witnesses = [self.witness(at)].into_iter().chain(other.map(Report::witness));
                    findings.add(rule, format!("A watch from revision {start} {what}."), witnesses.collect());
                }
            };
            match *item {
                Item::Event(change, previous) => {
                    let Change { revision, key, .. } = change;
                    let source = sequence.changes.get(&(revision, key));
                    if !seen.insert((revision, key)) {
                        report("watch-repeated", format!("received {change} twice"), source);
                    } else if revision < start {
                        report("watch-before-start", format!("received {change}"), source);
                    } else if revision < reached {
                        report("watch-order", format!("received {change} after revision {reached}"), source);
                    }
                    reached = reached.max(revision);
                    // The watch must have received all changes of earlier revisions by now. If this event is
                    // the last one of its revision, the same holds for the changes of this revision.
                    let must_have_arrived = |next: &&Report<'_>| {
                        next.change.revision < revision
                            || next.change.revision == revision && self.ends_revision(at, revision)
                    };
                    let due = std::iter::from_fn(|| ahead.next_if(must_have_arrived));
                    let missed: Vec<_> = due
                        .filter(|known| !seen.contains(&(known.change.revision, known.change.key)))
                        .collect();
                    if let Some(last) = missed.last() {
                        let rule =
                            if last.change.revision == start { "watch-first-lost" } else { "watch-gap" };
                        let more = match missed.len() {
                            1 => String::new(),
                            count => format!("{} changes, the last being ", count),
                        };
                        report(
                            rule,
                            format!("reached revision {revision} but skipped {more}{}", last.change),
                            Some(*last),
                        );
                    }
                    // The previous version must be the key's last change before this revision.
                    if previous.is_some() {
                        sequence.check_version(
                            self.operation,
                            key,
                            revision.saturating_sub(1),
                            previous,
                            findings,
                        );
                    }
                }
                Item::Progress(revision) => {
                    let notified = format!("was notified of progress up to revision {revision}");
                    let position = reached.max(promised);
                    if revision < start - 1 {
                        let what =
                            format!("{notified}, so a client that resumes there receives earlier events");
                        report("progress-before-start", what, None);
                    } else if revision < position {
                        report("progress-decreased", format!("{notified} after revision {position}"), None);
                    }
                    promised = promised.max(revision);
                    while let Some(due) = ahead.next_if(|next| next.change.revision <= revision) {
                        report(
                            "progress-early",
                            format!("{notified} without having received {}", due.change),
                            Some(due),
                        );
                    }
                }
                Item::Compacted(revision) if revision <= start => {
                    report(
                        "watch-refused",
                        format!("was canceled, although history is kept from revision {revision}"),
                        None,
                    );
                }
                Item::Compacted(_) => {}
                Item::Split(revision) => {
                    report("watch-split", format!("received revision {revision} in two responses"), None)
                }
            }
        }
    }

    /// Whether the item `at` is the last one of `revision`.
    fn ends_revision(&self, at: usize, revision: i64) -> bool {
        match self.items.get(at + 1) {
            Some(Item::Event(next, _)) => next.revision != revision,
            Some(Item::Split(_)) => false,
            _ => true,
        }
    }

    /// The watch as a witness, labelled with the items around the item `at`.
    fn witness(&self, at: usize) -> Witness {
        let first = at.saturating_sub(2);
        let shown = self.items.iter().take(at + 2).skip(first).map(|item| match item {
            Item::Event(change, _) => format!("event {}", change.revision),
            Item::Progress(revision) => format!("progress {revision}"),
            Item::Compacted(revision) => format!("compacted {revision}"),
            Item::Split(_) => "next response".to_owned(),
        });
        let shown = shown.collect::<Vec<_>>().join(", ");
        let before = if first > 0 { "… " } else { "" };
        let after = if at + 2 < self.items.len() { " …" } else { "" };
        self.operation.labelled(format!("watch from {} → {before}{shown}{after}", self.start))
    }
}
