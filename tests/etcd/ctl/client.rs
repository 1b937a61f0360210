//! Runs command lines of a client, and replaces ids, addresses and files in its output, which differ between
//! servers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use tests::commands::{self, Line};
use tests::{Server, TIMEOUT};

/// An `etcdctl`, its server, and names for the ids that this server has chosen.
pub(crate) struct Client {
    program: PathBuf,
    server: Server,
    files: tempfile::TempDir,
    _data: tempfile::TempDir,
    /// The names of ids, by the id in hexadecimal.
    names: BTreeMap<String, String>,
}

/// The result of a command line.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Outcome {
    pub(crate) output: String,
    /// Standard error without the client's log.
    pub(crate) error: String,
    /// None if it was killed.
    pub(crate) code: Option<i32>,
}

/// Creates a link `name` to the binary under test.
pub(crate) fn link(directory: &Path, name: &str) -> Result<PathBuf> {
    let link = directory.join(name);
    if !link.exists() {
        std::os::unix::fs::symlink(tests::binary(), &link)?;
    }
    Ok(link)
}

impl Client {
    /// Starts a new server for the binary under test, called as `etcdctl`, or for the `etcdctl` in
    /// `directory`.
    pub(crate) fn start(directory: Option<&Path>, is_etcd: bool) -> Result<Client> {
        let files = tempfile::tempdir()?;
        let data = tempfile::tempdir()?;
        let program = match directory {
            Some(directory) => directory.join("etcdctl"),
            None => link(files.path(), "etcdctl")?,
        };
        let path = data.path().join("data");
        let start = if is_etcd { Server::start_etcd } else { Server::start };
        let server = start(&path, &["--unsafe-no-fsync", "--bcrypt-cost", "4"])?;
        let mut client = Client { program, server, files, _data: data, names: BTreeMap::new() };
        let header = client.run(&commands::read("== x\nget x -w json").remove(0).1.remove(0))?;
        for (field, name) in [("\"cluster_id\":", "CLUSTER"), ("\"member_id\":", "MEMBER")] {
            let id = number_behind(&header.output, field).context("a header")?;
            client.names.insert(format!("{id:x}"), name.to_owned());
        }
        Ok(client)
    }

    /// Runs a line to its end, or until it has printed as many lines as expected.
    pub(crate) fn run(&mut self, line: &Line) -> Result<Outcome> {
        let mut command = Command::new(&self.program);
        command
            .args(line.arguments.iter().map(|argument| self.filled(argument)))
            .env("ETCDCTL_ENDPOINTS", self.server.endpoint().replace("http://", ""));
        let outcome = commands::run(&mut command, line, TIMEOUT)?;
        self.learn(line, &outcome.output);
        let output = self.neutral(&outcome.output);
        let error = self.neutral(&outcome.errors.join("\n"));
        Ok(Outcome { output, error, code: outcome.code })
    }

    /// Names the lease or member that a command has created.
    fn learn(&mut self, line: &Line, output: &str) {
        let words: Vec<&str> = line.arguments.iter().take(2).map(String::as_str).collect();
        let (kind, field, simple) = match words[..] {
            ["lease", "grant"] => ("LEASE", "\"ID\":", "lease "),
            ["member", "add"] => ("ADDED", "\"member\":{\"ID\":", "Member "),
            _ => return,
        };
        let word = || {
            let rest = output.strip_prefix(simple)?;
            u64::from_str_radix(rest.split_whitespace().next()?, 16).ok()
        };
        let id = number_behind(output, field).or_else(|| number_behind(output, "\"ID\" : ")).or_else(word);
        if let Some(id) = id {
            let count = self.names.values().filter(|name| name.starts_with(kind)).count();
            self.names.insert(format!("{id:x}"), format!("{kind}{}", count + 1));
        }
    }

    /// Replaces names in an argument by this server's ids and files.
    fn filled(&self, argument: &str) -> String {
        let mut text = argument.to_owned();
        for (id, name) in &self.names {
            for (kind, word) in [("LEASE", "lease"), ("ADDED", "member")] {
                if let Some(number) = name.strip_prefix(kind) {
                    text = text.replace(&format!("{{{word} {number}}}"), id);
                }
            }
        }
        match text.strip_prefix("{file ").and_then(|rest| rest.strip_suffix('}')) {
            Some(name) => self.files.path().join(name).display().to_string(),
            None => text,
        }
    }

    /// Replaces ids, addresses and files by names.
    fn neutral(&self, text: &str) -> String {
        let endpoint = self.server.endpoint().replace("http://", "");
        let peer = format!("127.0.0.1:{}", self.server.peer_port());
        let files = self.files.path().display().to_string();
        let text = text.replace(&endpoint, "ENDPOINT").replace(&peer, "PEER").replace(&files, "FILES");
        self.names.iter().fold(text, |text, (id, name)| {
            let number = u64::from_str_radix(id, 16).unwrap_or_default();
            let text = text.replace(&number.to_string(), name).replace(&format!("{id:0>16}"), name);
            if id.len() > 8 { text.replace(id, name) } else { text }
        })
    }
}

fn number_behind(text: &str, field: &str) -> Option<u64> {
    let (_, rest) = text.split_once(field)?;
    let end = rest.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(rest.len());
    rest[..end].parse().ok()
}
