//! Formats the result of a run as text: the summary on the terminal, and the sentences that the HTML report
//! shares with it.

use std::collections::BTreeMap;

use history_checker::{CheckedRun, HistoryVerdict, Journal, Latencies, Tally, Workload, seconds};

use crate::schedule::Fault;

/// The maximum length of each list on the terminal: violations, reasons for no verdict, and unexpected exits.
const SHOWN: usize = 5;

/// The summary of a run for the terminal.
pub(crate) fn text(checked_run: &CheckedRun) -> String {
    let CheckedRun { journal, findings, undecided_reasons, .. } = checked_run;
    let mut lines = vec![String::new()];
    lines.extend(
        checked_run.workloads.iter().map(|(workload, verdict, tally)| row(*workload, *verdict, tally)),
    );
    lines.push(String::new());
    let rows = latencies(checked_run);
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    for row in &rows {
        let cells: Vec<String> = (1..row.len()).map(|at| format!("{:>1$}", row[at], width(at))).collect();
        lines.push(format!("{:<2$}  {}", row[0], cells.join("  "), width(0)));
    }
    lines.push(String::new());
    lines.extend(facts(checked_run));
    for exit in journal.exits.iter().take(SHOWN) {
        lines.push(format!(
            "{} exited unexpectedly at {:.1} s ({}). The end of its server log:",
            exit.node,
            seconds(exit.time),
            exit.status
        ));
        lines.extend(exit.log.lines().map(|line| format!("    {line}")));
    }
    lines.push(headline(checked_run));
    for finding in findings.iter().take(SHOWN) {
        lines.push(format!("  {} at {:.1} s: {}", finding.rule, seconds(finding.time), finding.reason));
    }
    let later: Vec<_> = findings.iter().skip(SHOWN).map(|finding| finding.rule).collect();
    lines.extend(later.first().map(|_| format!("  and later: {}", later.join(", "))));
    if !findings.is_empty() && !undecided_reasons.is_empty() {
        lines.push("Left undecided".to_owned());
    }
    lines.extend(undecided_reasons.iter().take(SHOWN).map(|reason| format!("  {reason}")));
    lines.extend(
        (undecided_reasons.len() > SHOWN)
            .then(|| format!("  and {} more in the report", undecided_reasons.len() - SHOWN)),
    );
    lines.join("\n") + "\n"
}

fn row(workload: Workload, verdict: HistoryVerdict, tally: &Tally) -> String {
    let Tally { reads, writes, failed, unknown, .. } = tally;
    let name = workload.name();
    let label = verdict_label(verdict);
    format!("{name:<12} {label:<10} {:>7} succeeded, {failed} failed, {unknown} unknown", reads + writes)
}

/// Checks a single Jepsen history, and returns the summary and the verdict. Such a history gets no HTML
/// report, so the summary lists the contradicting operations.
pub(crate) fn history(file: &[u8]) -> (String, HistoryVerdict) {
    // `decode` switches to UTF-16 at a byte order mark. Its third result is true if the bytes are malformed.
    let checked = match encoding_rs::UTF_8.decode(file) {
        (text, _, false) => history_checker::check_jepsen_history(&text),
        (_, _, true) => Err("expected Jepsen's history.edn, in UTF-8".to_owned()),
    };
    let (workload, tally, findings) = match checked {
        Ok(checked) => checked,
        Err(why) => return (format!("No verdict\n  {why}\n"), HistoryVerdict::Unknown),
    };
    let model = if workload == Workload::Appends { "strict serializability" } else { "linearizability" };
    let (verdict, headline) = match findings.len() as u64 {
        0 => (
            HistoryVerdict::Valid,
            format!("No violation in {}", counted(tally.reads + tally.writes, "operation")),
        ),
        count => (HistoryVerdict::Violation, format!("Found {} of {model}", counted(count, "violation"))),
    };
    let mut text = format!("{}\n{headline}\n", row(workload, verdict, &tally));
    for finding in findings.iter().take(SHOWN) {
        text += &format!("  {}: {}\n", finding.rule, finding.reason);
        for witness in &finding.witnesses {
            text += &format!("    line {}, client {}: {}\n", witness.line, witness.process, witness.label);
        }
    }
    (text, verdict)
}

/// The cells of the latency table: the headings, and a row for each member.
pub(crate) fn latencies(checked_run: &CheckedRun) -> Vec<Vec<String>> {
    let cells = |all: &Latencies| {
        let time = |percent| {
            all.percentile(percent)
                .map_or_else(|| "-".to_owned(), |time| format!("{:.1} ms", 1e3 * seconds(time)))
        };
        vec![all.count().to_string(), time(50), time(99)]
    };
    let rows = checked_run.traffic.nodes.iter().map(|(name, node)| {
        let share =
            node.error_share().map_or_else(|| "-".to_owned(), |share| format!("{:.2}%", 100.0 * share));
        [vec![name.clone()], cells(&node.reads), cells(&node.writes), vec![node.errors.to_string(), share]]
            .concat()
    });
    let headings = ["Member", "Reads", "median", "p99", "Writes", "median", "p99", "Errors", "share"];
    std::iter::once(headings.map(str::to_owned).into()).chain(rows).collect()
}

pub(crate) fn verdict_label(verdict: HistoryVerdict) -> &'static str {
    match verdict {
        HistoryVerdict::Valid => "ok",
        HistoryVerdict::Violation => "VIOLATION",
        HistoryVerdict::Unknown => "undecided",
    }
}

pub(crate) fn headline(checked_run: &CheckedRun) -> String {
    let succeeded = checked_run.workloads.iter().map(|(_, _, tally)| tally.reads + tally.writes).sum();
    match checked_run.verdict {
        HistoryVerdict::Valid => format!("No violation in {}", counted(succeeded, "operation")),
        HistoryVerdict::Violation => {
            format!("Found {} of violation", counted(checked_run.findings.len() as u64, "kind"))
        }
        HistoryVerdict::Unknown => "No verdict".to_owned(),
    }
}

/// What was injected and compared, in sentences.
pub(crate) fn facts(checked_run: &CheckedRun) -> Vec<String> {
    // `agreeing` is the number of members with the same revision and hash at the end. `effective` yields the
    // faults that had an effect.
    let CheckedRun { journal, traffic, agreeing, .. } = checked_run;
    let compactions = journal.effective().filter(|fault| fault.name == Fault::Compact.name()).count() as u64;
    let faults = journal.effective().count() as u64 - compactions;
    let injected = match journal.faults.is_empty() {
        true => "The command injected no faults.".to_owned(),
        false => {
            format!("{} and {} took effect.", counted(faults, "fault"), counted(compactions, "compaction"))
        }
    };
    // The longest time without an acknowledged write. The first two arguments select the outages that begin
    // between the start and the stop of the run, and the third cuts them off at the stop.
    let outage = seconds(traffic.longest_outage(0, journal.stopped, journal.stopped));
    let mut facts = vec![format!("{injected} The longest time without a write was {outage:.1} s.")];
    facts.extend(fault_facts(journal));
    facts.extend(traffic.without_reads().iter().map(|name| format!("{name} completed no reads.")));
    if *agreeing > 1 {
        let only = if (*agreeing as u64) < journal.servers { "only " } else { "" };
        facts.push(format!("At the end, {only}{agreeing} members had the same revision and hash."));
    }
    if !journal.planted.is_empty() {
        let flags = journal.planted.join(" --");
        facts.push(format!(
            "With --{flags}, violations are expected, and do not indicate a bug in the server."
        ));
    }
    facts.extend_from_slice(&journal.notes);
    facts
}

/// Sentences on how many faults overlapped, which faults had no effect, and how many members exited as
/// expected. `journal.faults` names the enabled kinds of fault, and `journal.injections` has each attempt.
fn fault_facts(journal: &Journal) -> Vec<String> {
    let mut facts = Vec::new();
    if journal.faults.iter().any(|name| name == Fault::Overlap.name()) {
        facts.push(format!("{} began while another fault was active.", counted(overlaps(journal), "fault")));
    }
    let mut misses = BTreeMap::new();
    for fault in journal.injections.iter().filter(|fault| fault.name != Fault::Compact.name()) {
        let (missed, tried) = misses.entry(&fault.name).or_insert((0, 0));
        *missed += u64::from(fault.error.is_some());
        *tried += 1;
    }
    misses.retain(|_, (missed, _)| *missed > 0);
    let misses = misses.iter().map(|(name, (missed, tried))| format!("{name} ({missed} of {tried})"));
    let exits = journal.allowed_exits.iter().map(|(cause, count)| format!("{count} {cause}"));
    for (start, items) in [
        ("Faults that had no effect", Vec::from_iter(misses)),
        ("Members that exited as expected, by cause", Vec::from_iter(exits)),
    ] {
        facts.extend(items.first().map(|_| format!("{start}: {}.", items.join(", "))));
    }
    facts
}

/// The number of faults that began while another fault was active.
pub(crate) fn overlaps(journal: &Journal) -> u64 {
    let faults = journal.effective().filter(|fault| fault.name != Fault::Compact.name());
    let mut count = 0;
    let mut active_until = 0;
    for fault in faults {
        count += u64::from(fault.begun < active_until);
        active_until = fault.ended.max(active_until);
    }
    count
}

/// A count with its noun, such as `1 fault` or `2 faults`.
pub(crate) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
#[test]
fn an_ineffective_fault_is_listed_and_counts_as_no_overlap() {
    let mut journal = Journal::default();
    journal.faults.push("overlap".to_owned());
    for (name, begun, ended, error) in [
        ("ring", 0, 5, None),
        ("kill", 1, 2, None),
        ("compact", 2, 9, None),
        ("kill", 3, 9, Some(String::new())),
        ("pause", 6, 7, None),
    ] {
        journal.injections.push(history_checker::Injection {
            name: name.to_owned(),
            target: String::new(),
            begun,
            ended,
            error,
        });
    }
    assert_eq!(
        fault_facts(&journal),
        ["1 fault began while another fault was active.", "Faults that had no effect: kill (1 of 2)."]
    );
}

#[cfg(test)]
#[test]
fn the_summary_says_when_only_some_members_have_equal_hashes() {
    for (agreeing, expected) in [(2, "At the end, only 2 members"), (3, "At the end, 3 members")] {
        let (findings, undecided_reasons, workloads, journal, traffic) = Default::default();
        let mut checked_run = CheckedRun {
            verdict: HistoryVerdict::Unknown,
            findings,
            undecided_reasons,
            workloads,
            agreeing,
            journal,
            traffic,
        };
        checked_run.journal.servers = 3;
        assert!(facts(&checked_run).iter().any(|fact| fact.starts_with(expected)), "{expected}");
    }
}

#[cfg(test)]
#[test]
fn a_history_may_have_a_byte_order_mark() {
    let text =
        "\u{feff}{:type :invoke :process 0 :f :write :value 1}\r\n{:type :ok :process 0 :f :write :value 1}";
    let wide = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    assert_eq!([text.as_bytes(), &wide].map(|file| history(file).1), [HistoryVerdict::Valid; 2]);
    assert!(history(b"; J\xfcrgen").0.contains("in UTF-8"));
}
