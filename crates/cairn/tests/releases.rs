//! What the releases since 0.8.0 took and gave, which every later one takes and gives too.
//!
//! `releases/` has a file for each of them, written once:
//!
//! ```text
//! CAIRN=/path/to/its/cairn RELEASE=0.8.0 cargo test --workspace --test binary -- --ignored releases::record
//! ```
//!
//! That of 0.8.0 also has further command lines, keys and fields of that release, which the command does not
//! try.
//!
//! | line | what it says |
//! |---|---|
//! | `flag --name=default` | the flag and this value were taken |
//! | `env ETCD_NAME=default` | so was the variable |
//! | `key name "default"` | so was the key in a configuration file; its sections come before a point |
//! | `exit 2 --nosuch` | this command line ended with that exit code |
//! | `command ctl put --lease` | this command had that flag or subcommand |
//! | `route 200 /health` | this path gave that status |
//! | `json /v3/kv/put header.revision` | this answer had that field |
//! | `metric NAME counter LABELS` | `/metrics` had it |
//! | `log member-id` | the log of a member that starts and ends had that field |
//!
//! To change one of these on purpose, delete its line, and give the upgrade step in the changelog.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use crate::binary::Member;

/// Command lines that end by themselves.
const ENDING: [&str; 26] = [
    "--version",
    "--help",
    "--nosuch",
    "--name",
    "--pre-vote=maybe",
    "--snapshot-count=x",
    "stray",
    "--heartbeat-interval=300",
    "--auto-compaction-mode=foo",
    "--initial-cluster=foo=http://127.0.0.1:1",
    "--config-file=nosuch.yml",
    "--log-outputs=/nonexistent/a.log",
    "--auth-token=guess",
    "--cert-file=/nonexistent/a.pem --key-file=/nonexistent/a.pem --listen-client-urls=https://127.0.0.1:0 \
     --advertise-client-urls=https://127.0.0.1:0",
    "version",
    "completion bash",
    "man",
    "snapshot restore",
    "snapshot status nosuch",
    "hashkv nosuch",
    "defrag --data-dir nosuch",
    "migrate --data-dir nosuch --target-version 3",
    "util version",
    "ctl version",
    "ctl nosuch",
    "gateway --help",
];

/// Requests of the API as JSON, in this order.
const CALLS: [(&str, &str); 27] = [
    ("/v3/kv/put", r#"{"key":"YQ==","value":"MQ=="}"#),
    ("/v3/kv/put", r#"{"key":"YQ==","value":"Mg==","prev_kv":true}"#),
    ("/v3/kv/range", r#"{"key":"YQ=="}"#),
    ("/v3/kv/range", r"{}"),
    (
        "/v3/kv/txn",
        r#"{"compare":[{"key":"YQ==","result":"GREATER","target":"VERSION","version":"0"}],
            "success":[{"request_range":{"key":"YQ=="}},{"request_put":{"key":"Yg==","value":"MQ=="}}]}"#,
    ),
    ("/v3/kv/deleterange", r#"{"key":"Yg==","prev_kv":true}"#),
    ("/v3/kv/compaction", r#"{"revision":"3"}"#),
    ("/v3/kv/range", r#"{"key":"YQ==","revision":"2"}"#),
    ("/v3/lease/grant", r#"{"TTL":"600","ID":"7"}"#),
    ("/v3/kv/put", r#"{"key":"Yw==","lease":"7"}"#),
    ("/v3/lease/keepalive", r#"{"ID":"7"}"#),
    ("/v3/lease/timetolive", r#"{"ID":"7","keys":true}"#),
    ("/v3/lease/leases", "{}"),
    ("/v3/lease/revoke", r#"{"ID":"7"}"#),
    ("/v3/cluster/member/list", "{}"),
    ("/v3/maintenance/status", "{}"),
    ("/v3/maintenance/hash", "{}"),
    ("/v3/maintenance/alarm", r#"{"action":"GET"}"#),
    ("/v3/auth/status", "{}"),
    ("/v3/auth/role/add", r#"{"name":"r"}"#),
    ("/v3/auth/role/grant", r#"{"name":"r","perm":{"key":"YQ==","permType":"READWRITE"}}"#),
    ("/v3/auth/role/get", r#"{"role":"r"}"#),
    ("/v3/auth/role/list", "{}"),
    ("/v3/auth/user/add", r#"{"name":"u","password":"p"}"#),
    ("/v3/auth/user/grant", r#"{"user":"u","role":"r"}"#),
    ("/v3/auth/user/get", r#"{"name":"u"}"#),
    ("/v3/auth/user/list", "{}"),
];

const PAGES: [&str; 8] =
    ["/version", "/health", "/livez", "/readyz", "/metrics", "/debug/vars", "/v2/keys", "/debug/pprof/"];

/// A binary, and ports in use: a start there ends before anything is written, but after all settings are
/// read.
struct Release {
    binary: PathBuf,
    taken: [TcpListener; 2],
}

impl Release {
    fn new(binary: &Path) -> Release {
        Release {
            binary: binary.to_owned(),
            taken: [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap()),
        }
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.binary);
        command.env_clear();
        command
    }

    /// The addresses that end a start, by flag.
    fn addresses(&self) -> [(&'static str, String); 3] {
        let url = |port: &TcpListener| format!("http://{}", port.local_addr().unwrap());
        let [clients, peers] = &self.taken;
        [
            ("listen-client-urls", url(clients)),
            ("advertise-client-urls", url(clients)),
            ("listen-peer-urls", url(peers)),
        ]
    }

    /// Whether all settings are taken. `settings` are lines of kind flag, env or key, without their kind.
    ///
    /// # Errors
    /// What the binary says instead.
    fn takes(&self, kind: &str, settings: &[&str]) -> Result<(), String> {
        let directory = tempfile::tempdir().unwrap();
        let mut command = self.command();
        command.current_dir(directory.path());
        let addresses = self.addresses();
        let is_address = |setting: &str| {
            addresses.iter().any(|(name, _)| {
                let variable = format!("ETCD_{}=", name.to_uppercase().replace('-', "_"));
                setting.starts_with(&variable) || setting.starts_with(&format!("--{name}="))
            })
        };
        let settings: Vec<&str> = settings.iter().copied().filter(|setting| !is_address(setting)).collect();
        match kind {
            "flag" => {
                command.args(&settings);
            }
            "env" => {
                command.envs(settings.iter().map(|line| line.split_once('=').unwrap()));
            }
            _ => {
                let mut file = json!({});
                for line in &settings {
                    let (path, value) = line.split_once(' ').unwrap();
                    let place = path.split('.').fold(&mut file, |at, key| &mut at[key]);
                    *place = serde_json::from_str(value).unwrap();
                }
                for (name, url) in &addresses {
                    file[*name] = url.as_str().into();
                }
                std::fs::write(directory.path().join("c.yml"), file.to_string()).unwrap();
                command.arg("--config-file=c.yml");
            }
        }
        if kind != "key" {
            command.args(addresses.iter().map(|(name, url)| format!("--{name}={url}")));
        }
        let output = command.output().unwrap();
        let log = String::from_utf8_lossy(&output.stderr).into_owned();
        let passed_over = ["unknown key", "unrecognized environment variable", "cannot set special"];
        let is_taken = log.contains("address already in use");
        if is_taken && !passed_over.iter().any(|words| log.contains(words)) { Ok(()) } else { Err(log) }
    }

    /// Those of `settings` that are not taken. They are given together first, since each start takes a
    /// moment.
    fn refused<'a>(&self, kind: &str, settings: &[&'a str]) -> Vec<&'a str> {
        match settings {
            [] => Vec::new(),
            _ if self.takes(kind, settings).is_ok() => Vec::new(),
            [one] => vec![one],
            _ => {
                let (first, second) = settings.split_at(settings.len() / 2);
                [self.refused(kind, first), self.refused(kind, second)].concat()
            }
        }
    }

    /// The exit code of a command line; None if it would serve.
    fn exit_code(&self, line: &str) -> Option<i32> {
        let directory = tempfile::tempdir().unwrap();
        let mut command = self.command();
        command.current_dir(directory.path()).args(line.split_whitespace());
        if line.starts_with('-') {
            // Without an address to advertise, --listen-client-urls is refused.
            let is_open = |name: &str| {
                !(line.contains(name)
                    || name == "advertise-client-urls" && line.contains("listen-client-urls"))
            };
            for (name, url) in self.addresses().iter().filter(|(name, _)| is_open(name)) {
                command.env(format!("ETCD_{}", name.to_uppercase().replace('-', "_")), url);
            }
        }
        let output = command.output().unwrap();
        let serves = String::from_utf8_lossy(&output.stderr).contains("address already in use");
        if serves { None } else { output.status.code() }
    }

    /// All commands with their flags and subcommands, from the script that completes them.
    fn commands(&self) -> BTreeSet<String> {
        let output = self.command().args(["completion", "bash"]).output().unwrap();
        let script = String::from_utf8(output.stdout).unwrap();
        let mut found: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
        let mut command = String::new();
        for line in script.lines().map(str::trim) {
            if let Some(label) = line.strip_prefix("cairn").and_then(|rest| rest.strip_suffix(')')) {
                command = label.replace("__subcmd__", " ").replace("__", " ");
            } else if let Some(words) = line.strip_prefix("opts=\"").and_then(|rest| rest.strip_suffix('"')) {
                found.entry(command.clone()).or_default().extend(words.split_whitespace());
            }
        }
        // Flags that a command shares with the one above it are listed once.
        let is_new = |command: &str, word: &str| {
            let above = command.rsplit_once(' ').and_then(|(above, _)| found.get(above));
            !word.starts_with('-') || above.is_none_or(|words| !words.contains(word))
        };
        let lines = |(command, words): (&String, &BTreeSet<&str>)| -> Vec<String> {
            let new = words.iter().filter(|word| is_new(command, word));
            new.map(|word| format!("command{command} {word}")).collect()
        };
        found.iter().flat_map(lines).collect()
    }

    /// What a member answers and logs.
    fn served(&self) -> BTreeSet<String> {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name).display().to_string();
        let socket = path("client");
        let url = format!("unix://{socket}");
        // Each request counts as a slow one, which is described in the log.
        let slow = ["--warning-apply-duration=1ns", "--warning-unary-request-duration=1ns"];
        let flags = ["--log-outputs", &path("log"), "--listen-client-urls", &url, "--metrics=extensive"];
        let flags = [&flags[..], &slow].concat();
        let member = Member::start_binary(&self.binary, directory.path(), &flags, &[]);
        let mut found = BTreeSet::new();
        for (path, body) in CALLS {
            let (status, answer) = request(&socket, "POST", path, body);
            found.insert(format!("route {status} {path}"));
            let answer: Value = serde_json::from_str(&answer).unwrap_or_else(|_| panic!("{path}: {answer}"));
            fields(&answer, "", &mut |field| {
                found.insert(format!("json {path} {field}"));
            });
        }
        for path in PAGES {
            let (status, answer) = request(&socket, "GET", path, "");
            found.insert(format!("route {status} {path}"));
            if path == "/metrics" {
                found.extend(metrics(&answer));
            } else if let Ok(answer) = serde_json::from_str(&answer) {
                fields(&answer, "", &mut |field| {
                    found.insert(format!("json {path} {field}"));
                });
            }
        }
        assert!(member.stop().success());
        for line in std::fs::read_to_string(path("log")).unwrap().lines() {
            let line: BTreeMap<String, Value> = serde_json::from_str(line).unwrap();
            found.extend(line.keys().map(|field| format!("log {field}")));
        }
        found
    }
}

/// The status and the body of an answer.
fn request(socket: &str, method: &str, path: &str, body: &str) -> (String, String) {
    let mut stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    // In HTTP/1.0 an answer ends with its connection.
    let length = body.len();
    write!(stream, "{method} {path} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n{body}")
        .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().to_owned(), body.to_owned())
}

/// The paths of all fields in a JSON value.
fn fields(value: &Value, path: &str, found: &mut impl FnMut(&str)) {
    match value {
        Value::Object(entries) => {
            for (name, value) in entries {
                let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
                found(&path);
                fields(value, &path, found);
            }
        }
        Value::Array(values) => values.iter().for_each(|value| fields(value, path, found)),
        _ => {}
    }
}

/// The metrics on a page, each with its type and the names of its labels.
fn metrics(page: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut kinds: BTreeMap<&str, &str> = BTreeMap::new();
    for line in page.lines() {
        if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) {
            kinds.insert(name, kind);
        }
        let Some(end) = line.find(['{', ' ']).filter(|_| !line.starts_with('#')) else { continue };
        let (name, rest) = line.split_at(end);
        let labels =
            rest.strip_prefix('{').and_then(|rest| rest.split_once('}')).map_or("", |(labels, _)| labels);
        let labels: Vec<&str> =
            labels.split("\",").filter_map(|label| Some(label.split_once('=')?.0)).collect();
        let base = ["_bucket", "_sum", "_count"].iter().find_map(|end| name.strip_suffix(end));
        let kind = kinds.get(name).or_else(|| kinds.get(base?)).copied().unwrap_or("untyped");
        found.insert(format!("metric {name} {kind} {}", labels.join(",")).trim_end().to_owned());
    }
    found
}

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases")
}

/// The recorded lines of all releases.
fn recorded() -> BTreeSet<String> {
    let files = std::fs::read_dir(directory()).unwrap().map(|entry| entry.unwrap().path());
    let text: String = files.map(|path| std::fs::read_to_string(path).unwrap()).collect();
    let lines: BTreeSet<String> = text.lines().map(str::to_owned).collect();
    assert!(lines.len() > 500, "the records of earlier releases are missing");
    lines
}

/// The lines of one kind, without it.
fn of_kind<'a>(lines: &'a BTreeSet<String>, kind: &str) -> Vec<&'a str> {
    lines.iter().filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' ')).collect()
}

fn today() -> Release {
    Release::new(Path::new(env!("CARGO_BIN_EXE_cairn")))
}

#[test]
fn settings_of_earlier_releases_are_accepted() {
    let recorded = recorded();
    let today = today();
    for kind in ["flag", "env", "key"] {
        let settings = of_kind(&recorded, kind);
        assert!(settings.len() > 50, "{kind}");
        // A value may differ between releases, and the last one counts: each is tried in a start of its own.
        let mut rounds: Vec<BTreeMap<&str, &str>> = Vec::new();
        for setting in settings {
            let name = setting.split(['=', ' ']).next().unwrap();
            match rounds.iter_mut().find(|round| !round.contains_key(name)) {
                Some(round) => round.insert(name, setting),
                None => {
                    rounds.push(BTreeMap::from([(name, setting)]));
                    None
                }
            };
        }
        for round in rounds {
            let refused = today.refused(kind, &round.into_values().collect::<Vec<_>>());
            assert_eq!(refused, [""; 0], "{kind}: an earlier release took these settings");
        }
    }
}

#[test]
fn command_lines_end_as_in_earlier_releases() {
    let recorded = recorded();
    let today = today();
    for line in of_kind(&recorded, "exit") {
        let (code, line) = line.split_once(' ').unwrap();
        assert_eq!(today.exit_code(line).map(|code| code.to_string()).as_deref(), Some(code), "cairn {line}");
    }
}

#[test]
fn commands_responses_metrics_and_log_have_what_earlier_releases_had() {
    let today = today();
    let given = &today.commands() | &today.served();
    let is_given = |line: &&String| {
        let kinds = ["command", "route", "json", "metric", "log"];
        kinds.iter().any(|kind| line.starts_with(&format!("{kind} ")))
    };
    let recorded = recorded();
    let lost: Vec<&String> = recorded.iter().filter(is_given).filter(|line| !given.contains(*line)).collect();
    assert!(lost.is_empty(), "an earlier release had these:\n{lost:#?}");
}

/// Writes the file of a release: `RELEASE` is its name, and `CAIRN` its binary.
#[test]
#[ignore = "writes the record of a release"]
fn record() {
    let variable = |name: &str| std::env::var(name).unwrap_or_else(|_| panic!("{name} is not set"));
    let release = Release::new(Path::new(&variable("CAIRN")));
    let mut lines = &release.commands() | &release.served();
    for line in ENDING {
        lines.extend(release.exit_code(line).map(|code| format!("exit {code} {line}")));
    }
    for kind in ["flag", "env", "key"] {
        let candidates = candidates(kind, &release);
        for forms in candidates {
            let taken = forms.iter().find(|form| release.takes(kind, &[form]).is_ok());
            lines.extend(taken.map(|form| format!("{kind} {form}")));
        }
    }
    let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
    std::fs::write(directory().join(format!("{}.txt", variable("RELEASE"))), text).unwrap();
}

/// The settings that a release may take, each in the forms that it may be written in.
fn candidates(kind: &str, release: &Release) -> Vec<Vec<String>> {
    let output = release.command().arg("--help").output().unwrap();
    let help = String::from_utf8(output.stdout).unwrap();
    let mut settings: Vec<(String, String)> = Vec::new();
    let mut lines = help.lines().peekable();
    while let Some(line) = lines.next() {
        let Some(rest) = line.strip_prefix("  --") else { continue };
        let (name, rest) = rest.split_once(' ').unwrap_or((rest, ""));
        // A long default has a line of its own.
        let rest = if rest.contains('\'') { rest } else { lines.peek().copied().unwrap_or_default() };
        let default =
            rest.split_once('\'').and_then(|(_, rest)| rest.rsplit_once('\'')).map_or("", |(value, _)| value);
        settings.push((name.to_owned(), default.to_owned()));
    }
    settings.extend(EARLIER.map(|(name, value)| (name.to_owned(), value.to_owned())));
    match kind {
        "flag" => settings.iter().map(|(name, value)| vec![format!("--{name}={value}")]).collect(),
        "env" => {
            let variable = |name: &str| name.to_uppercase().replace('-', "_");
            let given = settings.iter().filter(|(_, value)| !value.is_empty());
            given.map(|(name, value)| vec![format!("ETCD_{}={value}", variable(name))]).collect()
        }
        _ => {
            let forms = |(name, value): &(String, String)| {
                let nanos = go_compat::duration::parse(value).map(|nanos| format!("{name} {nanos}"));
                let plain = serde_json::from_str::<Value>(value).map(|value| format!("{name} {value}"));
                let text = format!("{name} {}", json!(value));
                plain.into_iter().chain([text]).chain(nanos).collect()
            };
            let sections = IN_SECTIONS.map(|(name, value)| (name.to_owned(), value.to_owned()));
            settings.iter().chain(&sections).map(forms).collect()
        }
    }
}

/// Flags of etcd 3.4 to 3.6 that have another name today, or none.
const EARLIER: [(&str, &str); 14] = [
    ("debug", "false"),
    ("enable-v2", "false"),
    ("log-output", "default"),
    ("log-package-levels", ""),
    ("proxy", "off"),
    ("experimental-compact-hash-check-enabled", "true"),
    ("experimental-compaction-batch-limit", "1000"),
    ("experimental-corrupt-check-time", "0s"),
    ("experimental-enable-lease-checkpoint", "false"),
    ("experimental-initial-corrupt-check", "true"),
    ("experimental-max-learners", "1"),
    ("experimental-peer-skip-client-san-verification", "false"),
    ("experimental-warning-apply-duration", "100ms"),
    ("experimental-watch-progress-notify-interval", "10m"),
];

/// Keys of configuration files that have a section, or no flag.
const IN_SECTIONS: [(&str, &str); 26] = [
    ("client-transport-security.ca-file", ""),
    ("client-transport-security.cert-file", ""),
    ("client-transport-security.key-file", ""),
    ("client-transport-security.client-cert-auth", "false"),
    ("client-transport-security.trusted-ca-file", ""),
    ("client-transport-security.auto-tls", "false"),
    ("client-transport-security.allowed-cn", ""),
    ("client-transport-security.allowed-hostname", ""),
    ("client-transport-security.skip-client-san-verification", "false"),
    ("peer-transport-security.ca-file", ""),
    ("peer-transport-security.cert-file", ""),
    ("peer-transport-security.key-file", ""),
    ("peer-transport-security.client-cert-auth", "false"),
    ("peer-transport-security.trusted-ca-file", ""),
    ("peer-transport-security.auto-tls", "false"),
    ("peer-transport-security.allowed-cn", ""),
    ("peer-transport-security.allowed-hostname", ""),
    ("peer-transport-security.skip-client-san-verification", "false"),
    ("socket-options.reuse-port", "false"),
    ("socket-options.reuse-address", "false"),
    ("discovery-config.token", ""),
    ("discovery-config.client.dial-timeout", "2s"),
    ("discovery-config.client.request-timeout", "5s"),
    ("discovery-config.client.secure.cert", ""),
    ("discovery-config.client.secure.insecure-transport", "true"),
    ("discovery-config.client.auth.username", ""),
];
