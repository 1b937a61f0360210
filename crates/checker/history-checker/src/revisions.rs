//! Checks the workloads `watches` and `kubernetes`: all responses must describe one sequence of changes,
//! whose revisions agree with real time.
//!
//! A *change* is `[revision key value]`, with nil as the value of a deletion. A change from a read or a watch
//! also has the key's create revision and version.
//!
//! | operation | returns |
//! |---|---|
//! | `:write [[key value]…]` | its changes |
//! | `:update [key mod-revision value]` | `[:written changes]`, or `[:conflict changes]` with the current key |
//! | `:read` | `[revision changes]`: all keys at that revision |
//! | `:watch revision` | what follows that revision; see `watches` |
//!
//! No member is trusted: the sequence is assembled from what all clients saw. The rules that a few operations
//! are enough to violate are checked first. If they find nothing, the module `order` searches for a
//! linearizable order of the writes and of the reads at the current revision.

mod order;
mod watches;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;

use crate::Witness;
use crate::edn::Value;
use crate::findings::Findings;
use crate::history::{Operation, Outcome};

#[derive(Clone, Copy, Debug)]
struct Change {
    revision: i64,
    key: i64,
    value: Option<i64>,
    /// The create revision and the version.
    lineage: Option<(i64, i64)>,
}

impl Change {
    fn parse(value: &Value<'_>) -> Option<Self> {
        let [revision, key, value, rest @ ..] = value.list()? else { return None };
        let lineage = rest.first().and_then(Value::int).zip(rest.get(1).and_then(Value::int));
        Some(Self { revision: revision.int()?, key: key.int()?, value: value.int(), lineage })
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { revision, key, .. } = self;
        match self.value {
            Some(value) => write!(f, "the put of key {key} = {value} at revision {revision}"),
            None => write!(f, "the deletion of key {key} at revision {revision}"),
        }
    }
}

/// An operation other than a watch.
struct Access<'a> {
    operation: &'a Operation<'a>,
    /// The keys and values that the request writes. A value of `None` is a deletion.
    writes: Vec<(i64, Option<i64>)>,
    /// The mod revision that an update expects.
    expected: Option<i64>,
    /// The revision at which the operation read `changes`, or `None` if it wrote them.
    read_at: Option<i64>,
    changes: Vec<Change>,
}

impl<'a> Access<'a> {
    fn parse(operation: &'a Operation<'a>) -> Option<Self> {
        let mut access = Self { operation, writes: vec![], expected: None, read_at: None, changes: vec![] };
        match (operation.function, operation.input.list()?) {
            ("read", _) => {}
            ("update", [key, expected, value, ..]) => {
                access.writes.push((key.int()?, value.int()));
                access.expected = Some(expected.int()?);
            }
            ("write", pairs) => {
                for pair in pairs {
                    let [key, value] = pair.list()? else { return None };
                    access.writes.push((key.int()?, value.int()));
                }
            }
            _ => return None,
        }
        let (read_at, changes) = match (operation.function, operation.output.list()?) {
            _ if !operation.is_ok() => return Some(access),
            ("write", changes) => (None, changes),
            ("update", [Value::Keyword("written"), changes]) => (None, changes.list()?),
            ("update", [Value::Keyword("conflict"), changes]) => (Some(operation.revision?), changes.list()?),
            ("read", [revision, changes]) => (Some(revision.int()?), changes.list()?),
            _ => return None,
        };
        Some(Self { read_at, changes: changes.iter().map(Change::parse).collect::<Option<_>>()?, ..access })
    }

    fn has_written(&self) -> bool {
        self.operation.is_ok() && self.read_at.is_none()
    }
}

/// A change, and an operation that reported it.
#[derive(Clone, Copy)]
struct Report<'a> {
    change: Change,
    by: &'a Operation<'a>,
}

impl Report<'_> {
    fn witness(&self) -> Witness {
        self.by.labelled(format!("{} → {}", self.by.function, self.change))
    }
}

/// The changes that clients have seen. A change by a write with an unknown outcome may be missing.
#[derive(Default)]
struct Sequence<'a> {
    /// By revision and key.
    changes: BTreeMap<(i64, i64), Report<'a>>,
    /// The reports of puts, by key and value.
    puts: HashMap<(i64, i64), Report<'a>>,
    /// The operations that tried to write each pair of key and value.
    requests: HashMap<(i64, Option<i64>), Vec<&'a Access<'a>>>,
    /// The revisions of each key.
    keys: BTreeMap<i64, BTreeSet<i64>>,
}

impl<'a> Sequence<'a> {
    /// Adds a reported change to the sequence, and records a violation if it contradicts an earlier report.
    fn learn(&mut self, new: Report<'a>, findings: &mut Findings) {
        let Change { revision, key, value, lineage } = new.change;
        let at_revision = self.changes.get(&(revision, key));
        let with_value = value.and_then(|value| self.puts.get(&(key, value)));
        let Some(&known) = with_value.or(at_revision) else {
            self.check_origin(new, findings);
            self.changes.insert((revision, key), new);
            self.puts.extend(value.map(|value| ((key, value), new)));
            self.keys.entry(key).or_default().insert(revision);
            return;
        };
        let reason = match (known.change.lineage, lineage) {
            _ if (known.change.revision, known.change.value) != (revision, value) => {
                format!(
                    "One response has {} and another {}, but only one can have happened.",
                    known.change, new.change
                )
            }
            (Some(one), Some(other)) if one != other => {
                format!(
                    "Two responses disagree about {}: they report (create revision, version) as {one:?} and \
                     as {other:?}.",
                    new.change
                )
            }
            // The new report agrees, and adds the create revision and version, so it replaces the earlier
            // report in `puts`.
            (None, Some(_)) => return self.puts.extend(value.map(|value| ((key, value), new))),
            _ => return,
        };
        findings.add("diverged", reason, vec![new.witness(), known.witness()]);
    }

    /// Checks that a newly reported change has a source: a write that succeeded at its revision, or a write
    /// with an unknown outcome.
    fn check_origin(&self, new: Report<'a>, findings: &mut Findings) {
        let Report { change, by } = new;
        let requests = self.requests(change.key, change.value);
        let explains = |request: &&Access<'_>| match request.operation.outcome {
            Outcome::Unknown => request.operation.may_affect(by),
            _ => request.has_written() && request.changes.iter().any(|own| own.revision == change.revision),
        };
        if requests.iter().any(explains) {
            return;
        }
        let saw = format!("Client {} saw {change}", by.process);
        match requests {
            [request]
                if change.value.is_some() && !request.has_written() && request.operation.begun < by.ended =>
            {
                let reason = format!("{saw}, although the server refused that write.");
                findings.add("aborted-read", reason, vec![new.witness(), request.operation.witness()]);
            }
            _ => findings.add(
                "phantom",
                format!("{saw}, although no client had requested that change."),
                vec![new.witness()],
            ),
        }
    }

    fn requests(&self, key: i64, value: Option<i64>) -> &[&'a Access<'a>] {
        self.requests.get(&(key, value)).map_or(&[], Vec::as_slice)
    }

    /// Checks that `found`, which the operation `by` saw for `key` at the revision `at`, is the key's last
    /// change up to that revision.
    fn check_version(
        &self,
        by: &Operation<'_>,
        key: i64,
        at: i64,
        found: Option<Change>,
        findings: &mut Findings,
    ) {
        let last = self.keys.get(&key).and_then(|revisions| revisions.range(..=at).next_back());
        let last = last.map(|revision| self.changes[&(*revision, key)]);
        // A deletion with an unknown outcome may be missing from the sequence, and would explain a missing
        // key.
        let may_be_deleted = || {
            let mut deletions = self.requests(key, None).iter().map(|request| request.operation);
            deletions.any(|one| one.outcome == Outcome::Unknown && one.may_affect(by))
        };
        let wrong = match (found, last) {
            (Some(found), _) if found.revision > at => format!("{found}, which came later"),
            (Some(found), Some(last)) if found.revision < last.change.revision => {
                format!("{found} instead of {}", last.change)
            }
            (None, Some(last)) if last.change.value.is_some() && !may_be_deleted() => {
                format!("no key {key}, despite {}", last.change)
            }
            _ => return,
        };
        let reason = format!("At revision {at}, client {} found {wrong}.", by.process);
        let version = found.map_or_else(|| format!("no key {key}"), |found| found.to_string());
        let label = format!("{} at revision {at} → {version}", by.function);
        let witnesses = [by.labelled(label)].into_iter().chain(last.map(|last| last.witness()));
        findings.add("wrong-version", reason, witnesses.collect());
    }

    fn check_read(&self, read: &Access<'_>, findings: &mut Findings) {
        let Some(at) = read.read_at else { return };
        if !read.changes.is_sorted_by(|one, next| one.key < next.key) {
            let reason = format!("The list at revision {at} repeats a key, or is not sorted.");
            findings.add("list-order", reason, vec![read.operation.witness()]);
        }
        // An update that had a conflict has read only its own key. A `:read` has read all keys.
        let is_read = |key: &&i64| read.writes.first().is_none_or(|(only, _)| only == *key);
        for &key in self.keys.keys().filter(is_read) {
            let found = read.changes.iter().find(|change| change.key == key);
            self.check_version(read.operation, key, at, found.copied(), findings);
        }
    }
}

/// Checks one round. Returns the number of watch events, or `None` if an operation is malformed.
pub(crate) fn check(operations: &[Operation<'_>], findings: &mut Findings) -> Option<usize> {
    let violations_before = findings.count();
    let (watches, accesses): (Vec<_>, Vec<_>) = operations.iter().partition(|one| one.function == "watch");
    let accesses: Vec<_> = accesses.into_iter().map(Access::parse).collect::<Option<_>>()?;
    let watches = watches.into_iter().filter(|one| one.is_ok());
    let watches: Vec<_> = watches.map(watches::Watch::parse).collect::<Option<_>>()?;

    let mut sequence = Sequence::default();
    for access in &accesses {
        access.writes.iter().for_each(|write| sequence.requests.entry(*write).or_default().push(access));
    }
    let (writes, reads): (Vec<_>, Vec<_>) = accesses.iter().partition(|access| access.has_written());
    for access in writes.iter().chain(&reads) {
        for &change in &access.changes {
            sequence.learn(Report { change, by: access.operation }, findings);
        }
    }
    watches.iter().flat_map(watches::Watch::reports).for_each(|report| sequence.learn(report, findings));

    check_real_time(&accesses, findings);
    reads.iter().for_each(|read| sequence.check_read(read, findings));
    if findings.count() == violations_before {
        order::check(&accesses, &sequence, findings);
    }
    watches.iter().for_each(|watch| watch.check(&sequence, findings));
    Some(watches.iter().map(watches::Watch::events).sum())
}

/// Checks that each response has at least the revision of every response that preceded its request, and that
/// a write has a higher one.
fn check_real_time(accesses: &[Access<'_>], findings: &mut Findings) {
    let succeeded = accesses.iter().filter(|one| one.operation.is_ok());
    let by_begin: Vec<_> = succeeded.filter_map(|one| Some((one, one.operation.revision?))).collect();
    let mut by_end: Vec<_> = by_begin.iter().map(|(one, revision)| (one.operation, *revision)).collect();
    by_end.sort_by_key(|(one, _)| one.ended);
    let mut ended = by_end.into_iter().peekable();
    let mut highest: Option<(&Operation<'_>, i64)> = None;
    for (access, revision) in by_begin {
        let later = access.operation;
        while let Some(next) = ended.next_if(|(earlier, _)| earlier.precedes(later)) {
            highest = highest.filter(|highest| highest.1 > next.1).or(Some(next));
        }
        if let Some((earlier, reached)) = highest
            && (revision < reached || revision == reached && access.has_written())
        {
            let rule = if revision == reached { ", and every write needs a new revision" } else { "" };
            let reason = format!(
                "The {} of client {} got revision {revision}, although the cluster had reached revision {reached} \
                 before it began{rule}.",
                later.function, later.process
            );
            let witnesses = [(later, revision), (earlier, reached)]
                .map(|(one, revision)| one.labelled(format!("{} → revision {revision}", one.function)));
            findings.add("revision-decreased", reason, witnesses.into());
        }
    }
}
