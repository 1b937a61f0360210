//! Runs the etcdctl command lines of `commands.txt` against both systems.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::Value;
use tests::commands::{self, Line, Outcome};
use tests::support::with_each;

use crate::fields::Fields;
use crate::pair::{self, Pair, TestedSystem};
use crate::rules::{Difference, Rules};

const SCRIPT: &str = include_str!("commands.txt");

/// The longest time for a command, or until a watcher has printed all its events.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The result of the script.
#[derive(Default)]
pub(crate) struct Report {
    pub(crate) commands: usize,
    pub(crate) failed: usize,
}

/// One system, with its ids in the order in which it chose them, and a directory for files.
struct Side {
    system: TestedSystem,
    /// The member that gets the next request.
    at: usize,
    leases: Vec<String>,
    members: Vec<String>,
    files: tempfile::TempDir,
}

/// Runs the whole script, several parts at a time, since they wait more than they compute.
pub(crate) fn run(rules: &Rules) -> Result<Report> {
    let at_once = if pair::members() > 1 { 2 } else { 4 };
    let reports = with_each(commands::read(SCRIPT), at_once, |(_, part)| run_part(part, rules))?;
    Ok(reports.into_iter().fold(Report::default(), |all, one| Report {
        commands: all.commands + one.commands,
        failed: all.failed + one.failed,
    }))
}

fn run_part(part: Vec<Line>, rules: &Rules) -> Result<Report> {
    let mut report = Report::default();
    // A cluster refuses new members until its members have been connected for five seconds, each by its own
    // clock.
    let flags: &[&str] = if pair::members() > 1 { &["--strict-reconfig-check=false"] } else { &[] };
    let pair = Pair::start(flags)?;
    let mut etcd = Side::new(&pair.etcd)?;
    let mut cairn = Side::new(&pair.cairn)?;
    for line in part {
        if pair::members() > 1 && line.arguments.iter().any(|argument| argument == "protobuf") {
            // The file contains ids, which cannot be replaced.
            continue;
        }
        [&mut etcd, &mut cairn].into_iter().for_each(Side::turn);
        report.commands += 1;
        let (was, is) = std::thread::scope(|scope| {
            let was = scope.spawn(|| etcd.run(&line));
            let is = cairn.run(&line);
            (was.join().expect("running a command does not panic"), is)
        });
        let was = was?;
        let is = is?;
        let late = [was.late, is.late];
        let was = etcd.fields(&line, was);
        let is = cairn.fields(&line, is);
        let mut differences = rules.compare(&was, &is);
        if late.contains(&true) {
            let [etcd, cairn] = late.map(|late| if late { "waited in vain" } else { "" }.to_owned());
            let place = format!("does not come to an end, or not to its lines: {was:?}");
            differences.push(Difference { place, etcd, cairn });
        }
        if !differences.is_empty() {
            report.failed += 1;
            print_differences(&line, &differences);
        }
    }
    Ok(report)
}

fn print_differences(line: &Line, differences: &[Difference]) {
    println!("commands.txt:{}: {}", line.number, line.arguments.join(" "));
    for difference in differences.iter().take(6) {
        println!("   {difference}");
    }
}

impl Side {
    fn new(system: &TestedSystem) -> Result<Side> {
        let (leases, members) = Default::default();
        Ok(Side { system: system.clone(), at: 0, leases, members, files: tempfile::tempdir()? })
    }

    /// The next command goes to the next member.
    fn turn(&mut self) {
        self.at = (self.at + 1) % self.system.endpoints.len();
    }

    fn endpoint(&self) -> String {
        self.system.endpoints[self.at].replace("http://", "")
    }

    fn run(&mut self, line: &Line) -> Result<Outcome> {
        if self.system.endpoints.len() > 1 {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(pair::catch_up(&self.system.endpoints[self.at]))?;
        }
        let binaries = tests::etcd_directory().context("CAIRN_ETCD_BIN_DIR is not set")?;
        let mut command = Command::new(binaries.join("etcdctl"));
        command
            .env("ETCDCTL_ENDPOINTS", self.endpoint())
            .args(line.arguments.iter().map(|argument| self.with_own(argument)));
        let outcome = commands::run(&mut command, line, TIMEOUT)?;
        self.learn(line, &outcome.output);
        Ok(outcome)
    }

    /// Records the id that a grant or an addition of a member has printed.
    fn learn(&mut self, line: &Line, output: &str) {
        let (ids, before) = match line.arguments.get(..2).unwrap_or_default() {
            [lease, grant] if lease == "lease" && grant == "grant" => (&mut self.leases, "lease "),
            [member, add] if member == "member" && add == "add" => (&mut self.members, "Member "),
            _ => return,
        };
        let decimal = |text: &str| text.parse::<u64>().ok().map(|id| format!("{id:016x}"));
        let json = serde_json::from_str::<Value>(output).ok();
        let id = if let Some(json) = json {
            let id = json.get("ID").or_else(|| json.get("member")?.get("ID"));
            id.and_then(|id| decimal(&id.to_string()))
        } else if let Some(id) = output.lines().find_map(|line| line.strip_prefix("\"ID\" : ")) {
            decimal(id)
        } else {
            // Short member ids are padded with spaces.
            let word = output.strip_prefix(before).and_then(|rest| rest.split_whitespace().next());
            word.map(|id| format!("{id:0>16}"))
        };
        ids.extend(id);
    }

    /// Replaces names by this system's ids and files.
    fn with_own(&self, argument: &str) -> String {
        let mut text = argument.to_owned();
        for (at, id) in self.leases.iter().enumerate() {
            text = text.replace(&format!("{{lease {}}}", at + 1), id);
        }
        for (at, id) in self.members.iter().enumerate() {
            text = text.replace(&format!("{{member {}}}", at + 1), id);
        }
        match text.strip_prefix("{file ").and_then(|rest| rest.strip_suffix('}')) {
            Some(name) => self.files.path().join(name).display().to_string(),
            None => text,
        }
    }

    /// Replaces this system's addresses, ids and files by names.
    fn without_own(&self, text: &str) -> String {
        // Only lists of members have whole URLs, which show the member.
        let text = self.system.hide(text).replace(&self.endpoint(), "ENDPOINT");
        let text = text.replace(&self.files.path().display().to_string(), "FILES");
        let leases = self.leases.iter().enumerate().map(|(at, id)| (format!("LEASE{}", at + 1), id));
        let members = self.members.iter().enumerate().map(|(at, id)| (format!("MEMBER{}", at + 1), id));
        leases.chain(members).fold(text, |text, (name, id)| {
            let decimal = u64::from_str_radix(id, 16).unwrap_or_default().to_string();
            let short = id.trim_start_matches('0');
            // Padded with spaces, after the one that always follows.
            let text = text.replace(&format!(" {short:>16}"), &format!(" {name}"));
            [decimal.as_str(), id, short].into_iter().fold(text, |text, written| text.replace(written, &name))
        })
    }

    /// The outcome of a command as named values, to which the rules apply.
    fn fields(&self, line: &Line, outcome: Outcome) -> Fields {
        let command: Vec<&str> = line
            .arguments
            .iter()
            .map(String::as_str)
            .take_while(|word| word.chars().all(char::is_alphabetic))
            .collect();
        let words =
            if matches!(command[..], ["endpoint" | "lease" | "member" | "alarm", _, ..]) { 2 } else { 1 };
        let command = command[..words.min(command.len())].join(" ");
        let output = self.without_own(&outcome.output);
        let mut fields = read(&output);
        let error = outcome.errors.last().map_or("", String::as_str);
        fields.push(("error".to_owned(), without_chance(&self.without_own(error))));
        fields.push(("exit code".to_owned(), format!("{:?}", outcome.code)));
        fields.into_iter().map(|(place, value)| (format!("etcdctl {command}: {place}"), value)).collect()
    }
}

/// Parses output in any of etcdctl's formats.
fn read(output: &str) -> Fields {
    let mut fields = Fields::new();
    // The names of ids are in places where JSON needs numbers.
    let quoted = quoted(&quoted(output, ":LEASE"), ":MEMBER");
    let documents: Result<Vec<Value>, _> = serde_json::Deserializer::from_str(&quoted).into_iter().collect();
    match documents {
        Ok(documents) if output.starts_with(['{', '[']) => {
            documents
                .iter()
                .enumerate()
                .for_each(|(at, json)| flatten(&format!("json {at}"), json, &mut fields));
        }
        _ => {
            let mut heads: Vec<String> = Vec::new();
            for (at, line) in output.lines().enumerate() {
                // The borders of tables are `|` and `+-` up to 3.5, and box-drawing characters from 3.6 on.
                let is_bar = |c: char| matches!(c, '|' | '│');
                let cells: Vec<&str> = match line.trim().strip_prefix(is_bar) {
                    Some(row) => row.trim_end_matches(is_bar).split(is_bar).map(str::trim).collect(),
                    None => Vec::new(),
                };
                if line.starts_with("+-") || line.starts_with(['┌', '├', '└']) {
                    // The length of a border depends on the longest value.
                } else if !cells.is_empty() && heads.is_empty() {
                    heads = cells.into_iter().map(str::to_owned).collect();
                } else if !cells.is_empty() {
                    let named = heads.iter().zip(cells);
                    fields
                        .extend(named.map(|(head, cell)| (format!("column {head}, {at}"), cell.to_owned())));
                } else if line.starts_with("ENDPOINT, ") {
                    let cells = line.split(", ").enumerate();
                    fields.extend(
                        cells.map(|(cell, text)| (format!("line {at}, value {cell}"), text.to_owned())),
                    );
                } else if let Some((name, value)) = line.split_once("\" : ") {
                    fields.push((format!("line {at}, {}", name.trim_start_matches('"')), value.to_owned()));
                } else {
                    fields.push((format!("line {at}"), without_chance(line)));
                }
            }
        }
    }
    fields
}

/// Quotes each word that begins with a marker, without its colon.
fn quoted(text: &str, marker: &str) -> String {
    let mut pieces = text.split(marker);
    let first = pieces.next().unwrap_or_default().to_owned();
    pieces.fold(first, |text, piece| {
        let rest = piece.trim_start_matches(|c: char| c.is_ascii_digit());
        let number = &piece[..piece.len() - rest.len()];
        format!("{text}:\"{}{number}\"{rest}", &marker[1..])
    })
}

fn flatten(place: &str, value: &Value, fields: &mut Fields) {
    match value {
        Value::Object(members) => {
            members.iter().for_each(|(name, value)| flatten(&format!("{place}.{name}"), value, fields));
        }
        Value::Array(values) => {
            values
                .iter()
                .enumerate()
                .for_each(|(at, value)| flatten(&format!("{place}[{at}]"), value, fields));
        }
        value => fields.push((place.to_owned(), value.to_string())),
    }
}

/// Removes the numbers from words such as `took = 1.5ms` and `remaining(599s)`, and sorts the keys of a
/// lease, which etcd lists in the random order of a map.
fn without_chance(line: &str) -> String {
    let mut line = line.to_owned();
    for (marker, end) in [("took = ", None), ("took ", None), ("remaining(", Some("s)"))] {
        if let Some((before, rest)) = line.split_once(marker) {
            let after = end.and_then(|end| rest.split_once(end)).map_or("", |(_, after)| after);
            line = format!("{before}{marker}DURATION {after}");
        }
    }
    if let Some((before, keys)) = line.split_once("attached keys([") {
        let mut keys: Vec<&str> = keys.trim_end_matches("])").split(' ').collect();
        keys.sort_unstable();
        line = format!("{before}attached keys {}", keys.join(" "));
    }
    line
}
