//! `top`: shows the load on the cluster by prefix, key, client, user or method.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _, Read as _};
use std::pin::pin;
use std::time::Duration;

use api::activity::shown_duration;
use api::cairnpb::{TopBy, TopRequest, TopResponse, TopRow};
use bytes::Bytes;
use go_compat::json_string;
use rustix::termios::{LocalModes, tcgetpgrp};
use tokio::sync::oneshot;
use tokio::time::{MissedTickBehavior, interval};

use super::budget::Budgets;
use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::base::human;
use crate::base::output::{Format, line, text, write_failure};
use crate::base::signals::Signals;
use crate::base::table::Table;
use crate::base::terminal::ModesOff;
use crate::connection::cluster::{Cluster, ServerLink};
use crate::connection::link::{failure, reason};
use crate::reading::point_in_time;

/// How often the members are polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How often members without a connection are tried again.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(5);

/// For most prefixes, a member begins to count only when `top` first requests that prefix. With `--once`, the
/// command then waits this long, and requests the counts again.
const MIN_COUNTING_TIME: Duration = Duration::from_secs(2);

/// The number of rows that is requested from each member. No member has more rows, so all are returned.
const ROWS: u32 = 10_000;

/// The rates of one row, per second.
#[derive(Clone, Copy, Default)]
struct Rates {
    reads: f64,
    writes: f64,
    lists: f64,
    events: f64,
    bytes: f64,
    /// The most by which the row's rate may be too low, because a member counts only a limited number of
    /// names. Shown as `missing/s`.
    error: f64,
    /// The failed requests. Shown as `errors/s`.
    failures: f64,
    /// The operations whose duration was measured.
    timed: f64,
    /// The sum of their durations, in seconds.
    time: f64,
    /// Not a rate: the longest time, in seconds.
    slowest: f64,
}

impl Rates {
    fn calls(&self) -> f64 {
        self.reads + self.writes + self.lists + self.events
    }

    fn add(&mut self, row: &TopRow, seconds: f64) {
        let rate = |count: i64| count as f64 / seconds.max(0.1);
        self.reads += rate(row.reads);
        self.writes += rate(row.writes);
        self.lists += rate(row.lists);
        self.events += rate(row.watches);
        self.bytes += rate(row.bytes);
        self.error += rate(row.error);
        self.failures += rate(row.failures);
        self.timed += rate(row.timed);
        self.time += rate(row.microseconds) / 1e6;
        self.slowest = self.slowest.max(row.slowest_microseconds as f64 / 1e6);
    }

    /// The mean and the longest time, in seconds. None if nothing was timed.
    fn latency(&self) -> Option<[f64; 2]> {
        (self.timed > 0.0).then(|| [self.time / self.timed, self.slowest])
    }
}

/// The responses of all members and replicas, added up.
#[derive(Default)]
struct Merged {
    members: usize,
    replicas: usize,
    /// The members and replicas whose requests are not counted, each with the reason.
    missing: Vec<String>,
    seconds: f64,
    total: Rates,
    rows: Vec<(String, Rates)>,
    /// The state of each server's memory budget, which limits the memory of requests in flight.
    budgets: Budgets,
}

impl Merged {
    fn of(responses: &[TopResponse], limit: usize) -> Merged {
        let mut merged = Merged::default();
        let mut rows: BTreeMap<&str, Rates> = BTreeMap::new();
        for response in responses {
            merged.seconds = merged.seconds.max(response.seconds);
            response.total.iter().for_each(|total| merged.total.add(total, response.seconds));
            for row in &response.rows {
                rows.entry(&row.name).or_default().add(row, response.seconds);
            }
        }
        merged.rows = rows.into_iter().map(|(name, rates)| (name.to_owned(), rates)).collect();
        merged.rows.sort_by(|(_, a), (_, b)| b.calls().total_cmp(&a.calls()));
        merged.rows.truncate(limit);
        merged
    }

    /// A note that names the servers whose requests are not counted, if there are any.
    fn shortfall(&self) -> Option<String> {
        (!self.missing.is_empty()).then(|| {
            format!(
                "the figures leave out the requests to these members or replicas: {}",
                self.missing.join(", ")
            )
        })
    }

    fn head(&self) -> String {
        let mut members = human::count(self.members, "member", "members");
        if self.replicas > 0 {
            members += &format!(" and {}", human::count(self.replicas, "replica", "replicas"));
        }
        format!(
            "{}  {members}, last {:.0} s: {} requests and events/s\n{}{}\n",
            timespec::Time::local(point_in_time::now()),
            self.seconds,
            rate(self.total.calls()),
            self.budgets.summary(),
            self.budgets.clients()
        )
    }

    fn table(&self, by: &'static str) -> Table {
        let mut table = Table::new(&[
            "reads/s",
            "writes/s",
            "lists/s",
            "events/s",
            "bytes/s",
            "errors/s",
            "mean",
            "max",
            "missing/s",
            by,
        ]);
        let row = |(name, rates): &(String, Rates)| {
            let [mean, slowest] = rates.latency().map(|times| times.map(shown_duration)).unwrap_or_default();
            vec![
                rate(rates.reads),
                rate(rates.writes),
                rate(rates.lists),
                rate(rates.events),
                human::size(rates.bytes as i64),
                rate(rates.failures),
                mean,
                slowest,
                // The column `missing/s`: how much the row may be too low, if there are more names than a
                // member can count.
                if rates.error > 0.0 { format!("< {}", rate(rates.error.max(0.1))) } else { String::new() },
                if name.is_empty() { "(none)".to_owned() } else { human::one_line(name) },
            ]
        };
        table.rows = self.rows.iter().map(row).collect();
        table
    }

    fn json(&self) -> String {
        let rates = |name: Option<&str>, rates: &Rates| {
            let name = name.map(|name| format!("\"name\":{},", json_string(name))).unwrap_or_default();
            let Rates { reads, writes, lists, events, bytes, error, failures, .. } = rates;
            let [mean, slowest] = rates.latency().unwrap_or_default();
            format!(
                "{{{name}\"reads\":{reads:.1},\"writes\":{writes:.1},\"lists\":{lists:.1},\"events\":{events:.1},\
                 \"bytes\":{bytes:.0},\"missing\":{error:.1},\"errors\":{failures:.1},\
                 \"mean_seconds\":{mean:.6},\"max_seconds\":{slowest:.6}}}"
            )
        };
        let rows: Vec<String> = self.rows.iter().map(|(name, row)| rates(Some(name), row)).collect();
        format!(
            "{{\"time\":{},\"members\":{},\"replicas\":{},\"missing_members\":{},\"seconds\":{:.1},\"total_per_second\":{},\"per_second\":[{}],\"budgets\":{}}}",
            point_in_time::now(),
            self.members,
            self.replicas,
            self.missing.len(),
            self.seconds,
            rates(None, &self.total),
            rows.join(","),
            self.budgets.json()
        )
    }
}

/// A rate, with a fraction if it is small.
fn rate(rate: f64) -> String {
    match rate {
        0.0 => "0".to_owned(),
        ..9.95 => format!("{rate:.1}"),
        _ => human::number(rate.round() as i64),
    }
}

pub(super) async fn top(mut call: Call) -> Result<(), Failure> {
    let prefix = match &call.args[..] {
        [] => Bytes::new(),
        [prefix] => go_compat::text::bytes(prefix),
        _ => return Err(Failure::args("top accepts one prefix, or none for all keys")),
    };
    let (by, head) = match call.flags.text("by") {
        "prefix" => (TopBy::Prefix, " prefix"),
        "key" => (TopBy::Key, " key"),
        "client" => (TopBy::Client, " client"),
        "user" => (TopBy::User, " user"),
        "method" => (TopBy::Method, " method"),
        other => {
            return Err(Failure::args(format!(
                "--by must be prefix, key, client, user or method, not {other:?}"
            )));
        }
    };
    let limit = usize::try_from(call.flags.uint("limit")).unwrap_or(usize::MAX);
    let cluster = Cluster::connect(&mut call).await?;
    if matches!(cluster.output.format, Format::Fields | Format::Protobuf) {
        return Err(Table::unsupported_format());
    }
    // The command queries every server itself, so no server is to collect the others' responses.
    let request = TopRequest { by: by.into(), limit: ROWS, prefix, whole_cluster: false };
    let page = Page { cluster: &cluster, request, head, limit };
    let mut members = cluster.reach_members_and_replicas().await?;
    if call.flags.is_set("once") {
        let mut merged = page.read(&mut members).await?;
        if !page.request.prefix.is_empty() && merged.seconds < MIN_COUNTING_TIME.as_secs_f64() {
            tokio::time::sleep(MIN_COUNTING_TIME).await;
            merged = page.read(&mut members).await?;
        }
        page.print(&merged, text)?;
        let Some(missing) = merged.shortfall() else { return Ok(()) };
        if members.iter().any(|one| !one.is_replica && one.link.is_err()) {
            return Err(Failure::new(ERROR, missing));
        }
        eprintln!("{missing}");
        return Ok(());
    }
    let mut signals = Signals::catch()?;
    // A background job must not read the terminal, because the shell's job control would stop it.
    let is_in_background = tcgetpgrp(io::stdin()).is_ok_and(|group| group != rustix::process::getpgrp());
    let reads_keys = io::stdin().is_terminal() && tty::stdout().is_terminal() && !is_in_background;
    // Without line buffering and echo, `q` acts at once.
    let _terminal_modes = reads_keys.then(|| ModesOff::new(LocalModes::ICANON | LocalModes::ECHO));
    tokio::select! {
        failed = page.repeat(members) => failed,
        () = signals.recv() => Ok(()),
        Ok(()) = async { quit_key().await }, if reads_keys => Ok(()),
    }
}

/// Completes when `q` is typed.
fn quit_key() -> oneshot::Receiver<()> {
    let (sender, receiver) = oneshot::channel();
    std::thread::spawn(move || {
        if io::stdin().lock().bytes().map_while(Result::ok).any(|key| key.eq_ignore_ascii_case(&b'q')) {
            let _ = sender.send(());
        }
    });
    receiver
}

/// The settings for reading and printing a page of `top`.
struct Page<'a> {
    cluster: &'a Cluster,
    request: TopRequest,
    /// The heading of the column of names.
    head: &'static str,
    limit: usize,
}

impl Page<'_> {
    /// Queries all connected members. A member that fails loses its connection, so that it does not delay the
    /// next page.
    async fn read(&self, members: &mut [ServerLink]) -> Result<Merged, Failure> {
        let links = members.iter().filter_map(|member| member.link.as_ref().ok());
        let results = self.cluster.gather(links.map(|link| link.send(self.request.clone()))).await;
        let mut responses = Vec::new();
        let mut budgets = Budgets::default();
        let mut refusal = None;
        for (member, result) in members.iter_mut().filter(|member| member.link.is_ok()).zip(results) {
            match result.unwrap_or(Err(crate::base::client::Error::Late)) {
                // A member that supports the prefix echoes it.
                Ok(response) if response.prefix != self.request.prefix => {
                    let why = "runs an older release, which cannot count by prefix";
                    refusal = Some(Failure::new(ERROR, format!("{} {why}", member.name)));
                    member.link = Err(why.to_owned());
                }
                Ok(mut response) => {
                    budgets.0.extend(response.budget.take().map(|budget| (member.name.clone(), budget)));
                    responses.push(response);
                }
                Err(error) => {
                    member.link = Err(reason(error.clone()));
                    refusal = Some(failure(error));
                }
            }
        }
        if responses.is_empty() {
            return Err(refusal.unwrap_or_else(|| Failure::new(ERROR, "no member responds")));
        }
        let missing =
            members.iter().filter_map(|one| Some(format!("{} ({})", one.name, one.link.as_ref().err()?)));
        let replicas = members.iter().filter(|one| one.is_replica && one.link.is_ok()).count();
        Ok(Merged {
            members: responses.len() - replicas,
            replicas,
            missing: missing.collect(),
            budgets,
            ..Merged::of(&responses, self.limit)
        })
    }

    fn print(&self, merged: &Merged, show: impl Fn(&str) -> Result<(), Failure>) -> Result<(), Failure> {
        match self.cluster.output.format {
            Format::Json => line(&merged.json()),
            Format::Table => merged.table(self.head).show(&self.cluster.output, String::new),
            _ => show(&(merged.head() + &merged.table(self.head).plain())),
        }
    }

    /// Prints a page each second. Meanwhile it connects again to members that were lost.
    async fn repeat(&self, mut members: Vec<ServerLink>) -> Result<(), Failure> {
        let is_redrawn = self.cluster.output.format == Format::Simple && tty::stdout().is_screen();
        if is_redrawn {
            tty::stdout().clear().map_err(write_failure)?;
        }
        let mut tick = interval(POLL_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let mut reconnecting = pin!(async {
                tokio::time::sleep(RECONNECT_INTERVAL).await;
                self.cluster.reach_members_and_replicas().await
            });
            let reached = loop {
                tokio::select! {
                    reached = &mut reconnecting, if members.iter().any(|member| member.link.is_err()) => break reached,
                    _ = tick.tick() => {}
                }
                let merged = self.read(&mut members).await?;
                let note = merged.shortfall().map(|missing| missing + "\n").unwrap_or_default();
                let page = |page: &str| format!("{page}{note}");
                self.print(&merged, |table| match is_redrawn {
                    true => tty::stdout().redraw(&page(table)).map_err(write_failure),
                    false => line(&page(table)),
                })?;
            };
            members = reached.unwrap_or(members);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_summed_using_the_period_of_each_member() {
        let row = |name: &str, reads, error| TopRow { name: name.into(), reads, error, ..TopRow::default() };
        let response = |seconds, rows: Vec<TopRow>| {
            let total = Some(row("", rows.iter().map(|row| row.reads).sum(), 0));
            TopResponse { seconds, rows, total, ..TopResponse::default() }
        };
        let responses =
            [response(5.0, vec![row("a", 50, 5), row("b", 100, 0)]), response(10.0, vec![row("a", 300, 0)])];
        let merged = Merged::of(&responses, 1);
        assert_eq!((merged.rows.len(), merged.rows[0].0.as_str()), (1, "a"));
        assert_eq!((merged.rows[0].1.reads, merged.rows[0].1.error, merged.total.reads), (40.0, 1.0, 60.0));
        assert_eq!([0.0, 0.25, 9.9, 12.4, 12_345.0].map(rate), ["0", "0.2", "9.9", "12", "12,345"]);
    }
}
