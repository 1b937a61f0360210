//! `top`: who keeps the cluster busy.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IsTerminal as _};
use std::time::Duration;

use api::cairnpb::{TopBy, TopRequest, TopResponse, TopRow};
use api::etcdserverpb::MemberListRequest;
use futures_util::future::join_all;
use go::json_string;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::moment::{self, failure};
use super::sheet::{self, Sheet};
use crate::client::{Client, Error, Settings};
use crate::command::Call;
use crate::connected::connect;
use crate::failure::{ERROR, Failure};
use crate::output::{Format, line, text};
use crate::signals::Signals;

/// How often the members are asked.
const EVERY: Duration = Duration::from_secs(1);

/// Rows that each member is asked for: all that it may have.
const ROWS: u32 = 10_000;

/// What somebody does in a second.
#[derive(Clone, Copy, Default)]
struct Rates {
    reads: f64,
    writes: f64,
    lists: f64,
    events: f64,
    bytes: f64,
    error: f64,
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
    }
}

/// The answers of all members together.
#[derive(Default)]
struct Merged {
    members: usize,
    seconds: f64,
    total: Rates,
    rows: Vec<(String, Rates)>,
}

impl Merged {
    fn of(answers: &[TopResponse], limit: usize) -> Merged {
        let mut merged = Merged { members: answers.len(), ..Merged::default() };
        let mut rows: BTreeMap<&str, Rates> = BTreeMap::new();
        for answer in answers {
            merged.seconds = merged.seconds.max(answer.seconds);
            answer.total.iter().for_each(|total| merged.total.add(total, answer.seconds));
            for row in &answer.rows {
                rows.entry(&row.name).or_default().add(row, answer.seconds);
            }
        }
        merged.rows = rows.into_iter().map(|(name, rates)| (name.to_owned(), rates)).collect();
        merged.rows.sort_by(|(_, a), (_, b)| b.calls().total_cmp(&a.calls()));
        merged.rows.truncate(limit);
        merged
    }

    fn head(&self) -> String {
        let members = sheet::count(self.members, "member", "members");
        format!(
            "{}  {members}, the last {:.0} s: {} calls and events a second\n\n",
            sheet::time(moment::now()),
            self.seconds,
            rate(self.total.calls())
        )
    }

    fn sheet(&self, by: &'static str) -> Sheet {
        let mut sheet =
            Sheet::new(&["reads/s", "writes/s", "lists/s", "events/s", "bytes/s", "missing/s", by]);
        let row = |(name, rates): &(String, Rates)| {
            vec![
                rate(rates.reads),
                rate(rates.writes),
                rate(rates.lists),
                rate(rates.events),
                sheet::size(rates.bytes as i64),
                // How much a row may lack, if many others are as heavy.
                if rates.error > 0.0 { format!("< {}", rate(rates.error.max(0.1))) } else { String::new() },
                if name.is_empty() { "(none)".to_owned() } else { shown(name) },
            ]
        };
        sheet.rows = self.rows.iter().map(row).collect();
        sheet
    }

    fn json(&self) -> String {
        let rates = |name: Option<&str>, rates: &Rates| {
            let name = name.map(|name| format!("\"name\":{},", json_string(name))).unwrap_or_default();
            let Rates { reads, writes, lists, events, bytes, error } = rates;
            format!(
                "{{{name}\"reads\":{reads:.1},\"writes\":{writes:.1},\"lists\":{lists:.1},\"events\":{events:.1},\
                 \"bytes\":{bytes:.0},\"missing\":{error:.1}}}"
            )
        };
        let rows: Vec<String> = self.rows.iter().map(|(name, row)| rates(Some(name), row)).collect();
        format!(
            "{{\"time\":{},\"members\":{},\"seconds\":{:.1},\"total_per_second\":{},\"per_second\":[{}]}}",
            moment::now(),
            self.members,
            self.seconds,
            rates(None, &self.total),
            rows.join(",")
        )
    }
}

/// A name without characters that a terminal acts on.
fn shown(name: &str) -> String {
    let quoted = go::quote(name.as_bytes());
    quoted[1..quoted.len() - 1].to_owned()
}

/// A rate, with a fraction if it is small.
fn rate(rate: f64) -> String {
    match rate {
        0.0 => "0".to_owned(),
        ..9.95 => format!("{rate:.1}"),
        _ => sheet::number(rate.round() as i64),
    }
}

pub(super) async fn top(mut call: Call) -> Result<(), Failure> {
    if let Some(word) = call.args.first() {
        return Err(Failure::args(format!("top takes flags alone, not {word:?}")));
    }
    let (by, head) = match call.flags.text("by") {
        "prefix" => (TopBy::Prefix, " prefix"),
        "client" => (TopBy::Client, " client"),
        "user" => (TopBy::User, " user"),
        "method" => (TopBy::Method, " method"),
        other => return Err(Failure::args(format!("--by is prefix, client, user or method, not {other:?}"))),
    };
    let limit = usize::try_from(call.flags.uint("limit")).unwrap_or(usize::MAX);
    let (settings, output) = super::settings(&mut call).await?;
    if matches!(output.format, Format::Fields | Format::Protobuf) {
        return Err(sheet::unsupported());
    }
    let request = TopRequest { by: by.into(), limit: ROWS, ..TopRequest::default() };
    let clients = all_members(&settings, request, call.timeout()).await?;
    let is_once = call.flags.is_set("once");
    let is_redrawn = !is_once && output.format != Format::Json && is_screen();
    if is_redrawn {
        text("\x1b[2J")?;
    }
    let mut signals = Signals::catch()?;
    let mut tick = interval(EVERY);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            () = signals.come() => return Ok(()),
        }
        let until = Some(Instant::now() + call.timeout());
        let asked = join_all(clients.iter().map(|client| client.ask(request, until)));
        let answers: Vec<Result<TopResponse, Error>> = tokio::select! {
            answers = asked => answers,
            () = signals.come() => return Ok(()),
        };
        // A member that is gone for a while has no part in the sum.
        let (good, bad): (Vec<_>, Vec<_>) = answers.into_iter().partition(Result::is_ok);
        let good: Vec<TopResponse> = good.into_iter().flatten().collect();
        if let (true, Some(Err(error))) = (good.is_empty(), bad.into_iter().next()) {
            return Err(failure(error));
        }
        let merged = Merged::of(&good, limit);
        match output.format {
            Format::Json => line(&merged.json())?,
            Format::Table => merged.sheet(head).show(&output, String::new)?,
            _ if is_redrawn => text(&redrawn(&(merged.head() + &merged.sheet(head).plain())))?,
            _ => text(&(merged.head() + &merged.sheet(head).plain() + if is_once { "" } else { "\n" }))?,
        }
        if is_once {
            return Ok(());
        }
    }
}

/// Whether standard output is a terminal that knows escape sequences.
fn is_screen() -> bool {
    io::stdout().is_terminal() && crate::failure::knows_escapes(std::env::var_os("TERM").as_deref())
}

/// A page in the place of the one before, without a flicker: from the upper left corner, each line to its end, then all below.
fn redrawn(page: &str) -> String {
    format!("\x1b[H{}\x1b[J", page.replace('\n', "\x1b[K\n"))
}

/// A client for each member that can be reached: those that were named, and the others where they say they are.
async fn all_members(
    settings: &Settings,
    request: TopRequest,
    timeout: Duration,
) -> Result<Vec<Client>, Failure> {
    let until = || Some(Instant::now() + timeout);
    let named = connect(settings).await?;
    let list = named.ask(MemberListRequest { linearizable: false }, until()).await?;
    let urls = list.members.into_iter().filter_map(|member| member.client_ur_ls.into_iter().next());
    let (mut clients, mut known) = (Vec::new(), BTreeSet::new());
    let mut refusal = None;
    for endpoint in settings.endpoints.iter().cloned().chain(urls) {
        let settings = settings.at(&endpoint);
        if client::explain(&settings, &endpoint).await.is_some() {
            continue;
        }
        let client = connect(&settings).await?;
        match client.ask(request, until()).await {
            Ok(answer) if known.insert(answer.header.unwrap_or_default().member_id) => clients.push(client),
            Ok(_) => {}
            Err(error) => refusal = Some(error),
        }
    }
    match (clients.is_empty(), refusal) {
        (true, Some(error)) => Err(failure(error)),
        (true, None) => Err(Failure::new(ERROR, "no member answers")),
        (false, _) => Ok(clients),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_added_up_by_their_own_seconds() {
        let row = |name: &str, reads, error| TopRow { name: name.into(), reads, error, ..TopRow::default() };
        let answer = |seconds, rows: Vec<TopRow>| {
            let total = Some(row("", rows.iter().map(|row| row.reads).sum(), 0));
            TopResponse { seconds, rows, total, ..TopResponse::default() }
        };
        let answers =
            [answer(5.0, vec![row("a", 50, 5), row("b", 100, 0)]), answer(10.0, vec![row("a", 300, 0)])];
        let merged = Merged::of(&answers, 1);
        assert_eq!((merged.rows.len(), merged.rows[0].0.as_str()), (1, "a"));
        assert_eq!((merged.rows[0].1.reads, merged.rows[0].1.error, merged.total.reads), (40.0, 1.0, 60.0));
        assert_eq!([0.0, 0.25, 9.9, 12.4, 12_345.0].map(rate), ["0", "0.2", "9.9", "12", "12,345"]);
    }
}
