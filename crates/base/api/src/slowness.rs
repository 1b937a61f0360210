//! Explains why requests are slow or fail, from the [measurements](crate::activity) of all members and
//! replicas.
//!
//! **Problem.** One cause has symptoms everywhere. A member without CPU time also seems to have a slow disk
//! and slow links, and its peers wait for the quorum. A list of symptoms would blame what is healthy.
//!
//! **Idea.** Causes are checked in a fixed order, separately in each *window* of 30 seconds. Once a process
//! has a cause, it is *explained*, and the later checks ignore its symptoms. A machine is blamed only for
//! what it has measured itself or what all of its peers see.
//!
//! | module | contents |
//! |---|---|
//! | `machines` | members that are down, CPUs, disks and links |
//! | `requests` | large lists, hot keys, errors, clients that do not read, and slow stages |

mod machines;
mod requests;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use crate::activity::{SLOW_REQUEST, keep_slowest, shown_duration};
use crate::cairnpb::{Activity, Finding, ProcessActivity, SlowRequest, SlowResponse, Stages};

/// The most findings in a response.
const MAX_FINDINGS: usize = 10;

/// A shorter window counts as this many seconds, so that a process that has just started does not show
/// inflated rates.
const SHORTEST_WINDOW: f64 = 5.0;

impl SlowRequest {
    /// The maximum number of slow client requests that the response lists.
    pub fn request_limit(&self) -> usize {
        if self.limit == 0 { 20 } else { (self.limit as usize).min(1_000) }
    }
}

/// Combines the responses of single processes, and finds the causes. `missing` has the processes that did not
/// respond, each as `name: reason`. The result lists the `limit` slowest requests, and has no header.
pub fn explain(
    responses: impl IntoIterator<Item = SlowResponse>,
    missing: Vec<String>,
    limit: usize,
) -> SlowResponse {
    let mut all = SlowResponse { missing, ..SlowResponse::default() };
    for response in responses {
        all.requests.extend(response.requests);
        all.processes.extend(response.processes);
    }
    keep_slowest(&mut all.requests, limit);
    all.processes.sort_by(|a, b| a.name.cmp(&b.name));
    let mut stages = Stages::default();
    for process in &all.processes {
        all.seconds = all.seconds.max(process.windows.iter().map(|window| window.seconds).sum());
        for window in &process.windows {
            all.request_count += window.requests;
            all.slow_count += window.slow_requests;
            stages.add(&window.stages.unwrap_or_default());
        }
    }
    all.findings = findings(&all.processes);
    all.summary = summary(&all, &stages);
    // A finding's `ended` is 0 while it is current, and otherwise the time when it was last seen. Without a
    // current finding, the cause may be at a process that did not report.
    if !all.missing.is_empty() && all.findings.first().is_none_or(|finding| finding.ended != 0) {
        let names = all.missing.iter().map(|one| one.split_once(": ").map_or(&one[..], |(name, _)| name));
        let names = Vec::from_iter(names).join(", ");
        all.summary = format!("There is no report from {names}. At the others: {}", all.summary);
    }
    all
}

/// The findings of all windows, newest first. A *finding* names a cause and its subject. A finding that
/// repeats in several windows is listed once, as it was last seen.
fn findings(processes: &[ProcessActivity]) -> Vec<Finding> {
    let mut all: Vec<Finding> = Vec::new();
    // Each process lists its windows with the newest first.
    for age in 0..processes.iter().map(|process| process.windows.len()).max().unwrap_or(0) {
        let measured = processes
            .iter()
            .filter_map(|process| Some(Measured { process, activity: process.windows.get(age)? }));
        let mut window = Window { all: measured.collect(), explained: BTreeSet::new(), findings: Vec::new() };
        let is_newest = age == 0;
        machines::find_absent(&mut window, is_newest);
        machines::find_unresponsive(&mut window);
        machines::find_cpu_shortage(&mut window);
        requests::find_large_lists(&mut window);
        machines::find_slow_disks(&mut window);
        machines::find_bad_links(&mut window, is_newest);
        requests::find_hot_keys(&mut window);
        requests::find_slow_stages(&mut window);
        requests::find_unread(&mut window);
        machines::find_general_causes(&mut window);
        requests::find_errors(&mut window);

        let end = window.all.iter().map(|one| one.activity.end).max().unwrap_or(0);
        for finding in window.findings {
            let is_repeated = |newer: &Finding| {
                newer.cause == finding.cause && without_port(&newer.subject) == without_port(&finding.subject)
            };
            if is_newest || !all.iter().any(is_repeated) {
                all.push(Finding { ended: if is_newest { 0 } else { end }, ..finding });
            }
        }
    }
    all.truncate(MAX_FINDINGS);
    all
}

/// The key by which subjects are compared: the IP address if the subject is a client's socket address, or
/// else the subject itself.
fn without_port(subject: &str) -> Result<std::net::IpAddr, &str> {
    subject.parse::<std::net::SocketAddr>().map(|address| address.ip()).map_err(|_| subject)
}

/// One sentence on the first finding, or on why there is none. `stages` has the time that slow requests spent
/// in each stage, such as the disk or the quorum.
fn summary(all: &SlowResponse, stages: &Stages) -> String {
    let limit = shown_duration(SLOW_REQUEST.as_secs_f64());
    let slowest = all.requests.first().map_or(0.0, |request| request.seconds);
    let is_rare = all.slow_count * 100 <= all.request_count && slowest < 1.0;
    match all.findings.first() {
        Some(finding) if finding.ended != 0 => {
            let newest = all.processes.iter().filter_map(|process| Some(process.windows.first()?.end)).max();
            let ago = shown_duration(newest.unwrap_or(0).saturating_sub(finding.ended).max(1) as f64);
            format!("Last seen {ago} ago: {}", finding.text)
        }
        Some(finding) => finding.text.clone(),
        None if all.slow_count == 0 => format!("Nothing was slow: no request lasted {limit} or longer."),
        None if is_rare => {
            format!("Nothing was slow, apart from a few requests of up to {}.", shown_duration(slowest))
        }
        None => format!(
            "The cause is unknown: no disk, link, CPU or client stands out. The slow requests spent most of \
             their time in the stage \"{}\".",
            // The name of the stage with the most time.
            stages.ranked()[0].0
        ),
    }
}

/// What one process has measured in one window.
#[derive(Clone, Copy)]
struct Measured<'a> {
    process: &'a ProcessActivity,
    activity: &'a Activity,
}

impl<'a> Measured<'a> {
    fn name(&self) -> &'a str {
        &self.process.name
    }

    /// The process's role and name, such as `member m1`.
    fn title(&self) -> String {
        format!("{} {}", if self.process.is_replica { "replica" } else { "member" }, self.name())
    }

    /// Divides an amount that was measured in this window by the window's length. If the amount is itself a
    /// time in seconds, the result is the fraction of the window that it fills.
    fn per_second(&self, amount: f64) -> f64 {
        amount / self.activity.seconds.max(SHORTEST_WINDOW)
    }

    /// Whether at least three requests, and more than 1% of all, were slow.
    fn is_slow(&self) -> bool {
        self.activity.slow_requests >= 3 && self.activity.slow_requests * 100 > self.activity.requests
    }
}

/// The search for causes in one window.
struct Window<'a> {
    all: Vec<Measured<'a>>,
    /// The processes that have a cause already.
    explained: BTreeSet<&'a str>,
    findings: Vec<Finding>,
}

impl<'a> Window<'a> {
    fn members(&self) -> Vec<Measured<'a>> {
        self.all.iter().filter(|one| !one.process.is_replica).copied().collect()
    }

    fn unexplained(&self) -> Vec<Measured<'a>> {
        self.all.iter().filter(|one| !self.explained.contains(one.name())).copied().collect()
    }

    fn is_slow(&self) -> bool {
        self.all.iter().any(Measured::is_slow)
    }

    /// Adds a finding: a `cause` such as `disk`, and the `subject` that it is about, such as a member or a
    /// client. The text gets a capital first letter.
    fn report(&mut self, cause: &str, subject: &str, mut text: String, next_step: &str) {
        if let Some(first) = text.get_mut(..1) {
            first.make_ascii_uppercase();
        }
        let cause = cause.to_owned();
        let subject = subject.to_owned();
        let next_step = next_step.to_owned();
        self.findings.push(Finding { cause, subject, text, next_step, ended: 0 });
    }
}

/// A share as a percentage, such as `87%`.
fn percent(share: f64) -> String {
    format!("{:.0}%", 100.0 * share.min(1.0))
}
