//! Scripts of command lines, in the format of `tests/etcd/conformance/commands.txt`.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::iter::Peekable;
use std::process::{Command, Stdio};
use std::str::Chars;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::{Context as _, Result};

/// A command line with its input.
pub struct Line {
    /// Its place in the script.
    pub number: usize,
    /// As it is written there.
    pub text: String,
    /// Its words.
    pub arguments: Vec<String>,
    /// What the command reads.
    pub input: String,
    /// The command is killed after so many lines of output.
    pub until: Option<usize>,
}

/// The outcome of a command line.
#[derive(Debug)]
pub struct Outcome {
    /// Its output.
    pub output: String,
    /// Standard error by lines, without the client's log.
    pub errors: Vec<String>,
    /// None if it was killed.
    pub code: Option<i32>,
    /// It neither ended nor printed the expected number of lines in time.
    pub late: bool,
}

/// Runs a command to its end, or until it has printed as many lines as expected. It may take so long for each
/// line.
///
/// # Errors
/// If it cannot be started.
pub fn run(command: &mut Command, line: &Line, limit: Duration) -> Result<Outcome> {
    if !line.text.contains("-timeout") {
        // The defaults of two and five seconds pass on a busy machine.
        command.envs([("ETCDCTL_DIAL_TIMEOUT", "30s"), ("ETCDCTL_COMMAND_TIMEOUT", "30s")]);
    }
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let mut input = child.stdin.take().context("a pipe")?;
    // The command may end before it has read its input.
    let _ = input.write_all(line.input.as_bytes());
    // Interactive commands run until their input ends.
    let input = line.until.map(|_| input);
    let mut errors = child.stderr.take().context("a pipe")?;
    let errors = std::thread::spawn(move || {
        let mut all = Vec::new();
        let _ = errors.read_to_end(&mut all);
        String::from_utf8_lossy(&all).into_owned()
    });
    let output = BufReader::new(child.stdout.take().context("a pipe")?);
    let (sender, lines) = channel();
    std::thread::spawn(move || {
        for line in output.split(b'\n').map_while(std::io::Result::ok) {
            let _ = sender.send(String::from_utf8_lossy(&line).into_owned());
        }
    });
    let mut seen = Vec::new();
    let mut has_ended = false;
    let mut late = false;
    while line.until.is_none_or(|count| seen.len() < count) && !has_ended && !late {
        match lines.recv_timeout(limit) {
            Ok(line) => seen.push(line),
            Err(RecvTimeoutError::Disconnected) => has_ended = true,
            Err(RecvTimeoutError::Timeout) => late = true,
        }
    }
    if !has_ended {
        child.kill()?;
    }
    drop(input);
    let code = child.wait()?.code().filter(|_| has_ended);
    let errors = errors.join().unwrap_or_default();
    let is_said = |line: &&str| !line.starts_with("{\"level\"") && !line.trim().is_empty();
    let errors = errors.lines().filter(is_said).map(str::to_owned).collect();
    Ok(Outcome { output: seen.join("\n"), errors, code, late })
}

/// The sections of a script: each begins with an empty server.
///
/// # Panics
/// If a line does not belong to a section.
pub fn read(script: &str) -> Vec<(String, Vec<Line>)> {
    let mut sections: Vec<(String, Vec<Line>)> = Vec::new();
    for (at, text) in script.lines().enumerate() {
        if let Some(input) = text.strip_prefix("  |") {
            let (_, lines) = sections.last_mut().expect("input stands below a command");
            let line = lines.last_mut().expect("input stands below a command");
            line.input += input.strip_prefix(' ').unwrap_or(input);
            line.input.push('\n');
        } else if let Some(title) = text.strip_prefix("== ") {
            sections.push((title.to_owned(), Vec::new()));
        } else if !text.is_empty() && !text.starts_with('#') {
            let counted = text.strip_prefix('[').and_then(|rest| rest.split_once("] "));
            let until = counted.and_then(|(count, _)| count.parse().ok());
            let command = counted.map_or(text, |(_, command)| command);
            let line = Line {
                number: at + 1,
                text: text.to_owned(),
                arguments: words(command),
                input: String::new(),
                until,
            };
            sections.last_mut().expect("commands stand below a title").1.push(line);
        }
    }
    sections
}

/// Splits a line as a shell does, with single quotes. Text in braces is one word.
fn words(text: &str) -> Vec<String> {
    let mut letters = text.chars().peekable();
    let mut words = Vec::new();
    while letters.next_if_eq(&' ').is_some() || letters.peek().is_some() {
        if letters.peek().is_some_and(|letter| *letter != ' ') {
            words.push(word(&mut letters));
        }
    }
    words
}

fn word(letters: &mut Peekable<Chars<'_>>) -> String {
    let mut word = String::new();
    while let Some(letter) = letters.next_if(|letter| *letter != ' ') {
        match letter {
            '\'' => word.extend(letters.by_ref().take_while(|letter| *letter != '\'')),
            '{' => {
                word.push('{');
                word.extend(letters.by_ref().take_while(|letter| *letter != '}'));
                word.push('}');
            }
            _ => word.push(letter),
        }
    }
    word
}

#[test]
fn quotes_and_braces_keep_blanks() {
    let words = words("put 'a b' '' --lease={lease 1} x'y z'");
    assert_eq!(words, ["put", "a b", "", "--lease={lease 1}", "xy z"]);
}
