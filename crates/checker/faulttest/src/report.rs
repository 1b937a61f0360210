//! `report.html`: one file without scripts or links to other hosts.

mod charts;

use history_checker::{Finding, Injection, Judgment, seconds};

use crate::schedule::Fault;
use crate::summary::{counted, facts, headline, latencies, overlaps, word};

const STYLE: &str = include_str!("report/style.css");

const NEVER_INJECTED: [&str; 4] = [
    "Loss of unsynced writes, as in a power failure. After SIGKILL, the kernel still writes them.",
    "Clock faults: jumps, drift, and skew between members.",
    "Disk faults: errors, and full or slow disks.",
    "Faults between clients and members, and corrupted messages.",
];

pub(crate) fn html(judgment: &Judgment) -> String {
    let Judgment { journal, findings, doubts, .. } = judgment;
    let headline = headline(judgment);
    let mut page = format!(
        "<!doctype html>\n<html lang=en><meta charset=utf-8>\
         <meta name=viewport content='width=device-width, initial-scale=1'><link rel=icon href='data:,'>\
         <title>{headline}</title><style>{STYLE}</style>\n<main><h1 class={}>{headline}</h1>\
         <p><b>{}</b> for {:.0} s. {}<p><code>{}</code>{}",
        word(judgment.verdict).to_lowercase(),
        escape(&journal.subject),
        seconds(journal.stopped),
        escape(&facts(judgment).join(" ")),
        escape(&journal.command),
        if findings.is_empty() { bullets(doubts) } else { String::new() },
    );
    page += &charts::draw(judgment);
    if !findings.is_empty() {
        page += "<h2>Violations</h2><p class=dim>The first violation of each kind is shown. Each bar spans a \
             request and its response, and the red operation contradicts the others. Once members have \
             diverged, later violations may be mere consequences.";
        page.extend(findings.iter().map(violation));
        page.extend(doubts.first().map(|_| format!("<h2>Left undecided</h2>{}", bullets(doubts))));
    }
    for exit in &journal.exits {
        let [node, status, log] = [&exit.node, &exit.status, &exit.log].map(|text| escape(text));
        page += &format!(
            "<h2>{node} exited unexpectedly</h2><p>At {:.1} s, with {status}. The end of its server \
             log:<pre>{log}</pre>",
            seconds(exit.time)
        );
    }
    page + &members(judgment)
        + &faults(judgment)
        + &workloads(judgment)
        + &omissions(judgment)
        + "</main></html>\n"
}

fn violation(finding: &Finding) -> String {
    let Finding { rule, witnesses, .. } = finding;
    // Only the order of the times matters, and a watch can last a thousand times as long as a write.
    let mut times: Vec<u64> =
        witnesses.iter().flat_map(|one| [one.begun, one.ended.unwrap_or(u64::MAX)]).collect();
    times.sort_unstable();
    let place = |time| 100 * times.partition_point(|other| *other < time) / (times.len() - 1);
    let rows = witnesses.iter().map(|one| {
        let left = place(one.begun);
        let width = one.ended.map_or(100, place) - left;
        let end = one.ended.map_or_else(|| "no response".to_owned(), |time| format!("{:.4}", seconds(time)));
        format!(
            "<div class=operation><div><code>{}</code><br><small>client {} on {}, line {}</small></div>\
             <div><div class='bar{}' style='margin-left:{left}%;width:{width}%'></div>\
             <small style='margin-left:min({left}%,100% - 11em)'>{:.4} – {end}</small></div></div>",
            escape(&one.label),
            one.process,
            escape(&one.node),
            one.line,
            if one.is_culprit { " culprit" } else { "" },
            seconds(one.begun),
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

fn members(judgment: &Judgment) -> String {
    let without_reads = judgment.traffic.without_reads();
    let mut table = String::new();
    for (index, row) in latencies(judgment).iter().enumerate() {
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

fn faults(judgment: &Judgment) -> String {
    let Judgment { journal, traffic, .. } = judgment;
    if journal.effective().next().is_none() {
        return String::new();
    }
    let is_scheduled = |fault: &&Injection| fault.name != Fault::Compact.name();
    let scheduled: Vec<&Injection> = journal.injections.iter().filter(is_scheduled).collect();
    let outage = |fault: &Injection| {
        let next = scheduled.partition_point(|other| other.begun <= fault.ended);
        let until = scheduled.get(next).map_or(journal.stopped, |next| next.begun);
        if is_scheduled(&fault) {
            return Some(traffic.longest_outage(fault.begun, until, until));
        }
        // A compaction is not to blame for the outage of a fault beside it.
        let is_alone = scheduled[..next]
            .iter()
            .rev()
            .take(3)
            .all(|last| last.ended + history_checker::SECOND < fault.begun);
        is_alone.then(|| traffic.longest_outage(fault.begun, fault.ended, until))
    };
    let rows = journal.faults.iter().filter_map(|name| {
        let own: Vec<_> = journal.effective().filter(|fault| fault.name == *name).collect();
        let longest = own.iter().filter_map(|fault| outage(fault)).max();
        let longest = longest.map_or_else(|| "–".to_owned(), |time| format!("{:.2} s", seconds(time)));
        let key = format!("<i class={}></i>{}", charts::family(name), escape(name));
        (!own.is_empty()).then(|| format!("<tr><td>{key}<td>{}<td>{longest}", own.len()))
    });
    format!(
        "\n<h2>Unavailability</h2><p class=dim>The longest time in which no member acknowledged a write, \
         between the start of a fault and the first fault that began after it had ended. That time includes \
         the fault itself, overlapping faults, the clients' pauses, and the clients' timeout of 2 s plus \
         four round trips.<table><tr><th>Fault<th>Injected<th>Longest unavailability{}</table>",
        rows.collect::<String>()
    )
}

fn workloads(judgment: &Judgment) -> String {
    let rows = judgment.workloads.iter().map(|(workload, verdict, tally)| {
        let counts = [tally.writes, tally.reads, tally.events, tally.failed, tally.unknown]
            .map(|count| format!("<td>{count}"));
        let verdict = word(*verdict).to_lowercase();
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

fn omissions(judgment: &Judgment) -> String {
    let journal = &judgment.journal;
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

/// For text between tags. Nothing from a history is put into an attribute.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}
