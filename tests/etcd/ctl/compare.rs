//! Runs all command lines of the conformance suite with etcd's client and with Cairn's, each with a server of
//! its own.

use anyhow::Result;
use tests::support::with_each;

use crate::client::{Client, Outcome};
use tests::commands::{Line, read};

const SCRIPT: &str = include_str!("../conformance/commands.txt");

/// Lines whose numbers differ from run to run: sizes, times, hashes of ids, and the widths of tables with
/// them.
const VARYING: [&str; 6] =
    ["endpoint status", "endpoint health", "endpoint hashkv", "defrag", "check", "lease timetolive"];

/// Lines with lists in a random order: members by their ids, and the keys of a lease in the order of a map of
/// etcd. Only the items can be compared.
const UNORDERED: [&str; 2] = ["member", "lease timetolive"];

/// Intended differences: the beginning of the line, and the reason.
const INTENDED: [(&str, &str); 5] = [
    ("version", "each tells its own version"),
    ("completion", "the scripts are made by another library"),
    ("snapshot status", "etcd's prints help for what has moved to etcdutl; ours does it"),
    ("snapshot restore", "the same"),
    ("-w protobuf", "ids are in the bytes"),
];

#[test]
#[ignore = "needs etcd"]
fn both_clients_print_the_same_with_cairn() -> Result<()> {
    compare(false)
}

#[test]
#[ignore = "needs etcd"]
fn both_clients_print_the_same_with_etcd() -> Result<()> {
    compare(true)
}

fn compare(is_etcd: bool) -> Result<()> {
    let directory = tests::etcd_binaries();
    let sections = with_each(read(SCRIPT), 2, |(title, section)| {
        let mut lines = 0;
        let mut different = Vec::new();
        let mut theirs = Client::start(Some(&directory), is_etcd)?;
        let mut ours = Client::start(None, is_etcd)?;
        // etcd's client panics when it compares a lease, so its server would miss that transaction.
        for line in section.into_iter().filter(|line| !line.input.contains("lease(")) {
            let (expected, found) = std::thread::scope(|scope| {
                let expected = scope.spawn(|| theirs.run(&line));
                let found = ours.run(&line);
                (expected.join().expect("running a command does not panic"), found)
            });
            let expected = shown(&line, expected?);
            let found = shown(&line, found?);
            lines += 1;
            if expected != found && !is_intended(&line) {
                different.push(format!(
                    "{title}, line {}: {}\netcd: {expected:#?}\nours: {found:#?}",
                    line.number, line.text
                ));
            }
        }
        Ok((lines, different))
    })?;
    let lines: usize = sections.iter().map(|(lines, _)| lines).sum();
    let different: Vec<String> = sections.into_iter().flat_map(|(_, different)| different).collect();
    println!("{lines} command lines, {} differ", different.len());
    assert!(lines > 500, "only {lines} lines have been read");
    assert!(different.is_empty(), "{}", different.join("\n\n"));
    Ok(())
}

fn is_intended(line: &Line) -> bool {
    let command = match line.arguments.join(" ") {
        command if command.contains("-w protobuf") => "-w protobuf".to_owned(),
        command => command,
    };
    INTENDED.iter().any(|(intended, _)| command.starts_with(intended))
}

/// The compared parts of an outcome.
fn shown(line: &Line, outcome: Outcome) -> Outcome {
    let command = line.arguments.join(" ");
    if command.starts_with("elect") {
        // The key contains a lease's id, in base64 within JSON.
        return Outcome { output: format!("{} lines", outcome.output.lines().count()), ..outcome };
    }
    let is_drawn = UNORDERED.iter().any(|drawn| command.starts_with(drawn));
    let ordered = |text: String| {
        // Without blanks and borders, whose number depends on the length of an id.
        let mut letters: Vec<char> = text.chars().filter(|letter| !" ─".contains(*letter)).collect();
        letters.sort_unstable();
        letters.into_iter().collect()
    };
    let outcome = match is_drawn {
        true => Outcome { output: ordered(outcome.output), ..outcome },
        false => outcome,
    };
    if !VARYING.iter().any(|momentary| command.starts_with(momentary)) {
        return outcome;
    }
    let masked = |text: &str| {
        let words = text.split(|letter: char| letter.is_whitespace() || "─┬┼┴".contains(letter));
        let words = words.filter(|word| !word.is_empty()).map(|word| {
            // `1.5ms`, `20`, `2.1`: one number each.
            let mut masked = String::new();
            for letter in word.chars() {
                let letter = if letter.is_ascii_digit() || letter == '.' { '#' } else { letter };
                if letter != '#' || !masked.ends_with('#') {
                    masked.push(letter);
                }
            }
            masked.replace("#µs", "#ms").replace("#s", "#ms").replace("kB", "B").replace("MB", "B")
        });
        words.collect::<Vec<_>>().join(" ")
    };
    Outcome { output: masked(&outcome.output), error: masked(&outcome.error), code: outcome.code }
}
