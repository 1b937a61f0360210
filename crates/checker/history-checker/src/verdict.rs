//! Checks all files of a run, and decides whether they have enough evidence for a verdict.

use std::collections::BTreeMap;
use std::path::Path;

use crate::findings::Findings;
use crate::history::{self, Operation, Outcome};
use crate::{Finding, JOURNAL, Journal, MEMBERS, NodeTraffic, SECOND, Traffic, Workload};
use crate::{leases, lists, members, models, observers, revisions, set, transactions};

/// The result of a run. Its number is the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HistoryVerdict {
    /// There is no violation, and the run has enough evidence.
    Valid = 0,
    /// There is a violation.
    Violation = 1,
    /// The run is undecided: no violation was found, but there is too little evidence to pass.
    Unknown = 2,
}

impl HistoryVerdict {
    fn of(has_violations: bool, is_undecided: bool) -> Self {
        match (has_violations, is_undecided) {
            (true, _) => Self::Violation,
            (false, true) => Self::Unknown,
            (false, false) => Self::Valid,
        }
    }
}

/// The result of checking a run, with all that its summary and report need.
#[derive(Debug)]
pub struct CheckedRun {
    /// The verdict of the whole run.
    pub verdict: HistoryVerdict,
    /// The earliest violation of each rule, in the order of time.
    pub findings: Vec<Finding>,
    /// Why the run cannot pass, even without a violation.
    pub undecided_reasons: Vec<String>,
    /// The result of each workload.
    pub workloads: Vec<(Workload, HistoryVerdict, Tally)>,
    /// How many members had the same revision and hash at the end.
    pub agreeing: usize,
    /// The settings and the faults.
    pub journal: Journal,
    /// The operations over time.
    pub traffic: Traffic,
}

/// The counts of a workload's operations, by outcome.
#[derive(Debug, Default)]
pub struct Tally {
    /// Successful reads.
    pub reads: u64,
    /// Successful writes.
    pub writes: u64,
    /// Operations without an effect.
    pub failed: u64,
    /// Operations with an unknown outcome.
    pub unknown: u64,
    /// Events that watches received.
    pub events: u64,
    /// The number of lines that were checked, to compare with the journal's count.
    lines: u64,
    /// The number of rounds of the workload `set` that lack a successful final read.
    rounds_without_final_read: u64,
    /// How often each error message occurred.
    errors: BTreeMap<String, u64>,
}

impl Tally {
    pub(crate) fn add(&mut self, operation: &Operation<'_>) {
        match operation.outcome {
            Outcome::Ok if operation.is_write() => self.writes += 1,
            Outcome::Ok => self.reads += 1,
            Outcome::Failed => self.failed += 1,
            Outcome::Unknown => self.unknown += 1,
        }
        if let Some(error) = &operation.error {
            *self.errors.entry(error.clone()).or_default() += 1;
        }
    }

    /// Returns a reason to leave the run undecided if too few writes, reads or watch events succeeded.
    fn shortage(&self, workload: Workload) -> Option<String> {
        let needed = workload.minimum();
        let events = workload.has_watches().then_some((self.events, "watch events"));
        let mut counts = [(self.writes, "writes"), (self.reads, "reads")].into_iter().chain(events);
        let (count, what) = counts.find(|(count, _)| *count < needed)?;
        let error = self.errors.iter().max_by_key(|(_, count)| **count);
        // The most frequent error is the likely cause if its count exceeds the number of successful writes.
        let advice = match error.filter(|(_, times)| **times > self.writes) {
            Some((error, times)) => format!("the error \"{error}\" occurred {times} times"),
            None => "raise --seconds, or select fewer --workloads".to_owned(),
        };
        Some(format!(
            "too few operations succeeded for a verdict ({what}: {count}, needed: {needed}); {advice}"
        ))
    }
}

/// Checks the run in a directory: the `chosen` workloads, or else all that were recorded.
///
/// # Errors
/// Fails if the directory cannot be read, or has no recorded run.
pub fn check_run(directory: &Path, chosen: Option<&[Workload]>) -> Result<CheckedRun, String> {
    directory.read_dir().map_err(|error| format!("cannot read {}: {error}", directory.display()))?;
    let mut journal = Journal::parse(&std::fs::read_to_string(directory.join(JOURNAL)).unwrap_or_default());
    if journal.workloads.is_empty() {
        // The journal has lost its first line, so the workloads are inferred from the directories, and the
        // recording counts as incomplete.
        journal.lines = None;
        journal.workloads.extend(Workload::ALL.iter().filter(|one| directory.join(one.name()).is_dir()));
    }
    if journal.workloads.is_empty() {
        return Err(format!("{} has no recorded run", directory.display()));
    }
    let mut findings =
        Findings { undecided_reasons: journal.undecided_reasons.clone(), ..Findings::default() };
    let mut traffic = Traffic::default();
    traffic.nodes.extend(journal.nodes.iter().map(|name| (name.clone(), NodeTraffic::default())));
    let mut workloads = Vec::new();
    for &workload in chosen.unwrap_or(&journal.workloads) {
        let violations_before = findings.count();
        let reasons_before = findings.undecided_reasons.len();
        let tally = check_workload(directory, workload, &mut traffic, &mut findings);
        findings.file = workload.name().to_owned();
        if let Some(lines) =
            journal.lines.map(|all| all[workload as usize]).filter(|lines| *lines != tally.lines)
        {
            findings.mark_undecided(&format!(
                "the history files are incomplete or were changed: {lines} lines were recorded, but {} were \
                 checked",
                tally.lines
            ));
        } else if let Some(shortage) = tally.shortage(workload) {
            findings.mark_undecided(&shortage);
        } else if tally.rounds_without_final_read > 0 {
            findings.mark_undecided(
                "the final read of all keys did not succeed, so lost writes could go undetected",
            );
        }
        let verdict = HistoryVerdict::of(
            findings.count() > violations_before,
            findings.undecided_reasons.len() > reasons_before,
        );
        workloads.push((workload, verdict, tally));
    }
    let mut agreeing = 0;
    if directory.join(MEMBERS).metadata().is_ok_and(|file| file.len() > 0) {
        agreeing = check_file(directory, MEMBERS, &mut findings, members::check).unwrap_or(0);
    } else {
        findings
            .undecided_reasons
            .push(format!("the members were not compared: {MEMBERS} is missing or empty"));
    }
    // A killed run has not recorded when its clients stopped.
    if journal.stopped == 0 {
        journal.stopped = traffic.last_write();
    }
    let Findings { all: mut findings, mut undecided_reasons, .. } = findings;
    findings.sort_by_key(|finding| finding.time);
    if findings.is_empty() {
        // The reasons that concern the whole run are inserted after the journal's own reasons. They precede
        // the reasons of single workloads, because a run-wide problem often causes those.
        let at = journal.undecided_reasons.len();
        undecided_reasons.splice(at..at, run_wide_undecided_reasons(&journal, &traffic, agreeing));
    }
    let verdict = HistoryVerdict::of(!findings.is_empty(), !undecided_reasons.is_empty());
    Ok(CheckedRun { verdict, findings, undecided_reasons, workloads, agreeing, journal, traffic })
}

/// The reasons to leave the run undecided that concern the run as a whole, and not one workload. It is called
/// only if no violation was found.
fn run_wide_undecided_reasons(journal: &Journal, traffic: &Traffic, agreeing: usize) -> Vec<String> {
    let mut undecided_reasons = Vec::new();
    if journal.lines.is_none() {
        undecided_reasons
            .push(format!("the recording is incomplete: {JOURNAL} lacks its beginning or its end"));
    }
    if !journal.exits.is_empty() {
        undecided_reasons.push("a server exited unexpectedly; see its server log".to_owned());
    }
    if !journal.faults.is_empty() && !journal.effective().any(|fault| fault.ended < traffic.last_write()) {
        undecided_reasons.push(
            "recovery was not tested: no selected fault took effect, or no write succeeded afterwards"
                .to_owned(),
        );
    }
    let available = traffic.available_seconds();
    let length = journal.stopped / SECOND;
    // Writes must have succeeded in at least a quarter of the seconds.
    if available * 4 < length {
        undecided_reasons.push(format!(
            "writes succeeded in only {available} of {length} seconds, which is too few for a verdict"
        ));
    }
    if (agreeing as u64) < journal.servers {
        undecided_reasons
            .push(format!("the hashes of only {agreeing} of {} members could be compared", journal.servers));
    }
    // Planted mistakes are those that the clients made on purpose. A check that misses them proves nothing.
    if !journal.planted.is_empty() {
        undecided_reasons.push(format!(
            "--{} should cause a violation, but the test found none; raise --seconds",
            journal.planted.join(" --")
        ));
    }
    undecided_reasons
}

fn check_workload(
    directory: &Path,
    workload: Workload,
    traffic: &mut Traffic,
    findings: &mut Findings,
) -> Tally {
    // Errors are ignored here: a file that cannot be listed shows up as a mismatch with the journal's line
    // count.
    let entries = directory.join(workload.name()).read_dir().into_iter().flatten().flatten();
    let mut names: Vec<String> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.retain(|name| name.ends_with(".edn") && !name.starts_with('.'));
    // The names are round numbers, which this sorts numerically.
    names.sort_by_key(|name| (name.len(), name.clone()));
    let mut tally = Tally::default();
    for name in names {
        check_file(directory, &format!("{}/{name}", workload.name()), findings, |operations, findings| {
            for operation in operations {
                tally.add(operation);
                traffic.add(operation);
            }
            tally.lines += operations.iter().map(|one| one.line as u64).max().unwrap_or(0);
            check(workload, operations, &mut tally, findings)
        });
    }
    tally
}

/// Parses one history file and runs `check` on it. A file that is unreadable or malformed leaves the run
/// undecided.
fn check_file<T>(
    directory: &Path,
    name: &str,
    findings: &mut Findings,
    check: impl FnOnce(&[Operation<'_>], &mut Findings) -> Option<T>,
) -> Option<T> {
    findings.file = name.to_owned();
    let text = std::fs::read_to_string(directory.join(name)).map_err(|error| error.to_string());
    let result = text.and_then(|text| {
        let operations = history::parse(&text).map_err(|line| format!("line {line} is invalid"))?;
        check(&operations, findings).ok_or_else(|| "an operation has an invalid value".to_owned())
    });
    result.inspect_err(|reason| findings.mark_undecided(reason)).ok()
}

/// Checks one round. Returns `None` if an operation is malformed.
pub(crate) fn check(
    workload: Workload,
    operations: &[Operation<'_>],
    tally: &mut Tally,
    findings: &mut Findings,
) -> Option<()> {
    match workload {
        Workload::Appends => lists::check(operations, findings).ok(),
        Workload::Registers | Workload::Locks => models::check(workload, operations, findings),
        Workload::Elections => {
            models::check(workload, operations, findings).and(observers::check(operations, findings))
        }
        Workload::Watches | Workload::Kubernetes => {
            revisions::check(operations, findings).map(|events| tally.events += events as u64)
        }
        Workload::Set => {
            tally.rounds_without_final_read +=
                u64::from(!operations.iter().any(|one| one.function == "final-read" && one.is_ok()));
            set::check(operations, findings)
        }
        Workload::Transactions => transactions::check(operations, findings),
        Workload::Leases => leases::check(operations, findings),
    }
}
