//! Renders the result of a run as `report.html`, a single file without scripts or links to other hosts.

mod charts;

use history_checker::{CheckedRun, Finding, Injection, seconds};

use crate::schedule::Fault;
use crate::summary::{counted, facts, headline, latencies, overlaps, verdict_label};

const STYLE: &str = include_str!("report/style.css");

/// The kinds of faults that this command cannot inject, which every report lists.
const NEVER_INJECTED: [&str; 4] = [
    "Loss of unsynced writes, as in a power failure. After SIGKILL, the kernel still writes them.",
    "Clock faults: jumps, drift, and skew between members.",
    "Disk faults: errors, and full or slow disks.",
    "Faults between clients and members, and corrupted messages.",
];

pub(crate) fn html(checked_run: &CheckedRun) -> String {
    let CheckedRun { journal, findings, undecided_reasons, .. } = checked_run;
    let headline = headline(checked_run);
    let mut page = format!(
        "<!doctype html>\n<html lang=en><meta charset=utf-8>\
         <meta name=viewport content='width=device-width, initial-scale=1'><link rel=icon href='data:,'>\
         <title>{headline}</title><style>{STYLE}</style>\n<main><h1 class={}>{headline}</h1>\
         <p><b>{}</b> for {:.0} s. {}<p><code>{}</code>{}",
        verdict_label(checked_run.verdict).to_lowercase(),
        escape(&journal.subject),
        seconds(journal.stopped),
        escape(&facts(checked_run).join(" ")),
        escape(&journal.command),
        if findings.is_empty() { bullets(undecided_reasons) } else { String::new() },
    );
    page += &charts::draw(checked_run);
    if !findings.is_empty() {
        page += "<h2>Violations</h2><p class=dim>The first violation of each kind is shown. Each bar spans a \
             request and its response, and the red operation contradicts the others. Once members have \
             diverged, later violations may be mere consequences.";
        page.extend(findings.iter().map(violation));
        page.extend(
            undecided_reasons
                .first()
                .map(|_| format!("<h2>Left undecided</h2>{}", bullets(undecided_reasons))),
        );
    }
    for exit in &journal.exits {
        let [node, status, log] = [&exit.node, &exit.status, &exit.log].map(|text| escape(text));
        page += &format!(
            "<h2>{node} exited unexpectedly</h2><p>At {:.1} s, with {status}. The end of its server \
             log:<pre>{log}</pre>",
            seconds(exit.time)
        );
    }
    page + &members(checked_run)
        + &faults(checked_run)
        + &workloads(checked_run)
        + &omissions(checked_run)
        + "</main></html>\n"
}

/// Renders one violation, with a time bar for each operation that proves it.
fn violation(finding: &Finding) -> String {
    // A finding is a kind of violation. Its witnesses are the operations that contradict each other, and the
    // culprit is the one that breaks the rule.
    let Finding { rule, witnesses, .. } = finding;
    // Bars are placed by the rank of their times, not to scale. Only the order matters, and a watch can last
    // a thousand times as long as a write.
    let mut times: Vec<u64> =
        witnesses.iter().flat_map(|witness| [witness.begun, witness.ended.unwrap_or(u64::MAX)]).collect();
    times.sort_unstable();
    let percent_from_left = |time| 100 * times.partition_point(|other| *other < time) / (times.len() - 1);
    let rows = witnesses.iter().map(|witness| {
        let left = percent_from_left(witness.begun);
        let width = witness.ended.map_or(100, percent_from_left) - left;
        let end =
            witness.ended.map_or_else(|| "no response".to_owned(), |time| format!("{:.4}", seconds(time)));
        format!(
            "<div class=operation><div><code>{}</code><br><small>client {} on {}, line {}</small></div>\
             <div><div class='bar{}' style='margin-left:{left}%;width:{width}%'></div>\
             <small style='margin-left:min({left}%,100% - 11em)'>{:.4} – {end}</small></div></div>",
            escape(&witness.label),
            witness.process,
            escape(&witness.node),
            witness.line,
            if witness.is_culprit { " culprit" } else { "" },
            seconds(witness.begun),
        )
    });
    format!(
        "\n<section id={rule}><h3>{rule} <small>{}, first in {}</small></h3><p>{}</p>{}\
         <small>Seconds since the start, in order but not to scale.</small></section>",
        counted(finding.count, "time"),
        escape(&finding.file),
        escape(&finding.reason),
        rows.collect::<String>()
    )
}

/// Renders the table of latencies by member.
fn members(checked_run: &CheckedRun) -> String {
    // The rows of members that completed no read are highlighted.
    let without_reads = checked_run.traffic.without_reads();
    let mut table = String::new();
    for (index, row) in latencies(checked_run).iter().enumerate() {
        table += if without_reads.contains(&row[0].as_str()) { "<tr class=undecided>" } else { "<tr>" };
        let tag = if index == 0 { "<th>" } else { "<td>" };
        table.extend(row.iter().map(|cell| format!("{tag}{}", escape(cell))));
    }
    format!(
        "\n<h2>Latency by member</h2><p class=dim>Latencies cover all operations that got a response, also \
         during faults. Some operations consist of several requests. Errors include timeouts, and their \
         share is relative to all operations that were sent to the member.<div \
         class=wide><table>{table}</table></div>"
    )
}

/// Renders the table with the longest outage for each kind of fault.
fn faults(checked_run: &CheckedRun) -> String {
    let CheckedRun { journal, traffic, .. } = checked_run;
    // `effective` yields the faults that had an effect.
    if journal.effective().next().is_none() {
        return String::new();
    }
    // Here, all faults except compactions are called scheduled.
    let is_scheduled = |fault: &&Injection| fault.name != Fault::Compact.name();
    let scheduled: Vec<&Injection> = journal.injections.iter().filter(is_scheduled).collect();
    // The longest outage that is attributed to a fault. `longest_outage(from, to, until)` measures the
    // outages that begin between `from` and `to`, and cuts them off at `until`.
    let outage = |fault: &Injection| {
        let next = scheduled.partition_point(|other| other.begun <= fault.ended);
        let until = scheduled.get(next).map_or(journal.stopped, |next| next.begun);
        if is_scheduled(&fault) {
            return Some(traffic.longest_outage(fault.begun, until, until));
        }
        // This fault is a compaction. Its outage counts only if no scheduled fault, which would be the
        // likelier cause, was active then or in the second before. At most three faults overlap, so it is
        // enough to check the last three scheduled faults.
        let is_alone = scheduled[..next]
            .iter()
            .rev()
            .take(3)
            .all(|last| last.ended + history_checker::SECOND < fault.begun);
        is_alone.then(|| traffic.longest_outage(fault.begun, fault.ended, until))
    };
    let rows = journal.faults.iter().filter_map(|name| {
        let injections: Vec<_> = journal.effective().filter(|fault| fault.name == *name).collect();
        let longest = injections.iter().filter_map(|fault| outage(fault)).max();
        let longest = longest.map_or_else(|| "–".to_owned(), |time| format!("{:.2} s", seconds(time)));
        // The empty element is a color swatch, in the color of the fault's band in the chart.
        let key = format!("<i class={}></i>{}", charts::family(name), escape(name));
        (!injections.is_empty()).then(|| format!("<tr><td>{key}<td>{}<td>{longest}", injections.len()))
    });
    format!(
        "\n<h2>Unavailability</h2><p class=dim>The longest time in which no member acknowledged a write, \
         between the start of a fault and the first fault that began after it had ended. That time includes \
         the fault itself, overlapping faults, the clients' pauses, and the clients' timeout of 2 s plus \
         four round trips.<table><tr><th>Fault<th>Injected<th>Longest unavailability{}</table>",
        rows.collect::<String>()
    )
}

fn workloads(checked_run: &CheckedRun) -> String {
    let rows = checked_run.workloads.iter().map(|(workload, verdict, tally)| {
        let counts = [tally.writes, tally.reads, tally.events, tally.failed, tally.unknown]
            .map(|count| format!("<td>{count}"));
        let verdict = verdict_label(*verdict).to_lowercase();
        format!("<tr><td>{}<td class={verdict}>{verdict}{}", workload.name(), counts.concat())
    });
    format!(
        "\n<h2>Workloads</h2><p class=dim>A failed operation had no effect, mostly because its comparison \
         was false. An operation with an unknown outcome may take effect at any later time.<div \
         class=wide><table><tr><th>Workload<th>Result<th>Writes<th>Reads<th>Watch \
         events<th>Failed<th>Unknown{}</table></div>",
        rows.collect::<String>()
    )
}

/// Renders the list of faults that this run did not inject.
fn omissions(checked_run: &CheckedRun) -> String {
    let journal = &checked_run.journal;
    let mut items = Vec::from(NEVER_INJECTED.map(str::to_owned));
    let mut left_out = Vec::new();
    for (_, name) in
        Fault::ALL.iter().filter(|(_, name)| !journal.effective().any(|fault| fault.name == *name))
    {
        match journal
            .injections
            .iter()
            .find(|fault| fault.name == *name)
            .and_then(|fault| fault.error.as_ref())
        {
            Some(error) => {
                items.push(format!("The fault {name} was tried, but did not take effect: {error}."))
            }
            // An overlap counts as injected if any fault began while another was active.
            None if *name == Fault::Overlap.name() && overlaps(journal) > 0 => {}
            None => left_out.push(*name),
        }
    }
    items.extend(left_out.first().map(|_| {
        format!(
            "Faults that were not selected, or for which the test was too short: {}.",
            left_out.join(", ")
        )
    }));
    format!(
        "\n<h2>Not injected by this command</h2>{}<p class=dim>A run can find violations. It cannot prove that there are none.",
        bullets(&items)
    )
}

fn bullets(items: &[String]) -> String {
    format!("<ul>{}</ul>", items.iter().map(|item| format!("<li>{}", escape(item))).collect::<String>())
}

/// Escapes text for use between HTML tags. Quotes need no escaping, because nothing from a history is put
/// into an attribute.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}
