//! Generates `docs/reference/commands.md` and `metrics.md`, and fails if they are out of date. `UPDATE_GOLDEN=1` rewrites
//! them. `flags.md` is generated next to the table of flags, in `crates/cairn/src/flags/help.rs`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::Command;

use tests::Server;
use tests::support::get;

const GENERATED: &str = "<!-- Generated. To update it: UPDATE_GOLDEN=1 cargo test --workspace --lib --test manual reference_page -->";

const COMMANDS: &str = "This page has the `--help` of Cairn's own subcommands. Without a subcommand, `cairn` starts the server; see [Flags](flags.md).
`cairn ctl` is `etcdctl`, `cairn util` is `etcdutl`, and `cairn gateway` and `cairn grpc-proxy` are [etcd's proxies](proxies.md). For these, and for
the [controls of `cairn dev`](dev.md#controls), run the command with `--help`.";

/// The commands that have etcd's help.
const OF_ETCD: [&str; 3] = ["ctl", "gateway", "grpc-proxy"];

const METRICS: &str = "A member serves these metrics at `/metrics`, in Prometheus' text format. Metrics that etcd also has keep etcd's names, types and
labels; [Differences from etcd](../differences.md#metrics-and-profiling) lists the exceptions. They are only listed here, since the `# HELP` lines of
`/metrics` describe them.

Some metrics require a flag. `cairn_backup_*` requires `--backup-url`, and is exported only by the leader. `cairn_repair_*` requires
`--auto-repair`, and `cairn_access_log_*` requires `--access-log`. `cairn_disk_written_bytes_total` and
`grpc_server_handling_seconds` require `--metrics extensive`.";

const CONDITIONAL: &str = "These metrics appear only in a cluster of several members or with replicas, or after the first event that they describe.";

fn cairn(args: &[&str]) -> String {
    let output = Command::new(tests::binary()).args(args).env_clear().output().unwrap();
    assert!(output.status.success(), "cairn {args:?} failed: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// All subcommands, each as its words, from the bash completion script. The script has a case `PARENT,WORD)` for each
/// subcommand, followed by `cmd="LABEL"`.
fn subcommands(script: &str, parent: &str) -> Vec<Vec<String>> {
    let lines: Vec<&str> = script.lines().map(str::trim).collect();
    let mut found = Vec::new();
    for pair in lines.windows(2) {
        let word = pair[0].strip_prefix(parent).and_then(|rest| rest.strip_prefix(',')?.strip_suffix(')'));
        let label = pair[1].strip_prefix("cmd=\"").and_then(|rest| rest.strip_suffix('"'));
        let (Some(word), Some(label)) = (word, label) else { continue };
        found.push(vec![word.to_owned()]);
        found.extend(
            subcommands(script, label).into_iter().map(|below| [vec![word.to_owned()], below].concat()),
        );
    }
    found
}

/// Replaces the global flags that a command shares with etcdctl by one line.
fn without_connection_flags(flags: &str, etcdctl: &str) -> String {
    if !flags.contains("--endpoints ") {
        return flags.to_owned();
    }
    let is_own = |line: &&str| {
        let name = line.split(' ').find(|word| word.starts_with("--"));
        name.is_some_and(|name| !etcdctl.contains(&format!(" {name} ")))
    };
    let shared =
        "      and those of `cairn ctl options`, such as --endpoints, --cacert, --cert, --key, --user and -w";
    flags.lines().filter(is_own).chain([shared]).collect::<Vec<_>>().join("\n")
}

#[test]
fn reference_page_of_commands_is_current() {
    let mut commands = subcommands(&cairn(&["completion", "bash"]), "cairn");
    // `help` only repeats the others.
    commands.retain(|words| !words.iter().any(|word| word == "help"));
    commands.sort();
    assert!(commands.len() > 60, "only {} commands were found", commands.len());

    let mut page = format!("# Commands\n\n{GENERATED}\n\n{COMMANDS}\n");
    let etcdctl = cairn(&["ctl", "options"]);
    // Each set of global flags, with the commands that have it.
    let mut globals: Vec<(String, Vec<String>)> = Vec::new();
    for words in &commands {
        let args: Vec<&str> = words.iter().map(String::as_str).chain(["--help"]).collect();
        let help = cairn(&args);
        let is_only_a_group = help.contains("[command]") && !help.contains("[flags]");
        if is_only_a_group || OF_ETCD.contains(&args[0]) || args[0] == "dev" && words.len() > 1 {
            continue;
        }
        let name = words.join(" ");
        let mut text = Vec::new();
        for paragraph in help.trim().split("\n\n").filter(|paragraph| !paragraph.starts_with("Use \"")) {
            let lines = paragraph.lines().map(str::trim_end).filter(|line| !line.contains("-h, --help"));
            let paragraph = lines.collect::<Vec<_>>().join("\n");
            if let Some(flags) = paragraph.strip_prefix("Global Flags:\n") {
                let flags = without_connection_flags(flags, &etcdctl);
                match globals.iter_mut().find(|(known, _)| *known == flags) {
                    Some((_, names)) => names.push(name.clone()),
                    None => globals.push((flags, vec![name.clone()])),
                }
            } else if paragraph != "Flags:" {
                text.push(paragraph);
            }
        }
        write!(page, "\n## cairn {name}\n\n```text\n{}\n```\n", text.join("\n\n")).unwrap();
    }
    page.push_str("\n## Global flags\n");
    for (flags, names) in globals {
        write!(page, "\nOf `{}`:\n\n```text\n{flags}\n```\n", names.join("`, `")).unwrap();
    }
    testkit::golden::file("../docs/reference/commands.md", &page);
}

struct Metric {
    kind: String,
    labels: Vec<String>,
    help: String,
}

/// The metrics of a single member with all optional metrics enabled.
fn exported() -> BTreeMap<String, Metric> {
    let directory = tempfile::tempdir().unwrap();
    let backups = directory.path().join("backups");
    fs::create_dir(&backups).unwrap();
    let backups = format!("--backup-url=file://{}", backups.display());
    let access_log = format!("--access-log={}", directory.path().join("access.log").display());
    let flags = ["--metrics=extensive", "--auto-repair", &backups, &access_log];
    let server = Server::start(&directory.path().join("data"), &flags).unwrap();
    // The health check metrics exist after the first probe, and the cluster version after the first election.
    get(server.client_port(), "/readyz").unwrap();
    let mut text = String::new();
    testkit::wait_until("the member has a cluster version", || {
        text = get(server.client_port(), "/metrics").unwrap().body;
        text.contains("\netcd_cluster_version{") && text.contains("\netcd_server_is_leader 1")
    });

    let mut metrics: BTreeMap<String, Metric> = BTreeMap::new();
    for family in text.split("# HELP ").skip(1) {
        let mut lines = family.lines();
        let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
        let kind = lines.next().unwrap().rsplit(' ').next().unwrap();
        let pairs = lines.next().unwrap().split_once('{').map_or("", |(_, pairs)| pairs);
        let labels = pairs.split("\",").filter_map(|pair| Some(pair.split_once('=')?.0));
        let labels = labels.filter(|label| *label != "le").map(str::to_owned).collect();
        metrics.insert(name.to_owned(), Metric { kind: kind.to_owned(), labels, help: help.to_owned() });
    }
    metrics
}

/// Adds the metrics that the sources in a directory declare: a string with the name, followed by one with the help text.
fn find_declared(directory: &Path, found: &mut BTreeMap<String, String>) {
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            find_declared(&path, found);
            continue;
        }
        let source = fs::read_to_string(&path).unwrap_or_default();
        let source = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        for parts in source.split('"').collect::<Vec<_>>().windows(3) {
            let (name, between, help) = (parts[0], parts[1], parts[2]);
            let is_name = ["cairn_", "etcd_", "grpc_server_"].iter().any(|prefix| name.starts_with(prefix))
                && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
            if is_name && between.trim() == "," && help.contains(' ') {
                found.insert(name.to_owned(), help.to_owned());
            }
        }
    }
}

#[test]
fn reference_page_of_metrics_is_current() {
    let exported = exported();
    let mut declared = BTreeMap::new();
    for entry in fs::read_dir("../crates").unwrap() {
        let path = entry.unwrap().path();
        let crates = match path.join("Cargo.toml").exists() {
            true => vec![path],
            false => fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()).collect(),
        };
        crates.iter().for_each(|one| find_declared(&one.join("src"), &mut declared));
    }
    assert!(
        exported.len() > 100 && declared.len() > 100,
        "{} and {} metrics",
        exported.len(),
        declared.len()
    );
    declared.retain(|name, _| !exported.contains_key(name));

    let mut page = format!("# Metrics\n\n{GENERATED}\n\n{METRICS}\n");
    page.push_str("\n## Cairn's metrics\n\n| Name | Type | Description |\n|---|---|---|\n");
    let mut of_etcd: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, Metric { kind, labels, help }) in exported {
        let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
        if name.starts_with("cairn_") {
            writeln!(page, "| `{name}{labels}` | {kind} | {help} |").unwrap();
        } else {
            of_etcd.entry(format!("Type {kind}")).or_default().push(format!("{name}{labels}"));
        }
    }
    writeln!(page, "\n{CONDITIONAL}\n\n| Name | Description |\n|---|---|").unwrap();
    for (name, help) in declared {
        if name.starts_with("cairn_") {
            writeln!(page, "| `{name}` | {help} |").unwrap();
        } else {
            of_etcd
                .entry("With several members, or after the first event".to_owned())
                .or_default()
                .push(name);
        }
    }
    page.push_str("\n## etcd's metrics\n");
    for (heading, names) in of_etcd {
        writeln!(page, "\n{heading}:\n\n```text\n{}\n```", names.join("\n")).unwrap();
    }
    testkit::golden::file("../docs/reference/metrics.md", &page);
}
