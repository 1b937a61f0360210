//! Generates `docs/reference/commands.md` and `metrics.md`, and fails if they are out of date.
//! `UPDATE_GOLDEN=1` rewrites them. `flags.md` is generated next to the table of flags, in
//! `crates/cairn/src/help.rs`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::Command;

use tests::Server;
use tests::support::get;

const GENERATED: &str = "<!-- Generated. To update it: UPDATE_GOLDEN=1 cargo test --workspace --lib --test manual reference_page -->";

const COMMANDS: &str = "These are Cairn's own subcommands; `--help` adds details and examples. Without a subcommand, `cairn` starts the [server](flags.md).
etcdctl's commands work too, such as `cairn member list` and `cairn snapshot save`, with etcdctl's flags and output. Where the name is
taken, as for `defrag`, use `cairn ctl`, which is `etcdctl`.
`cairn util` is `etcdutl`, and `cairn gateway` and `cairn grpc-proxy` are [etcd's proxies](proxies.md).
The [controls of `cairn dev`](dev.md#controls) have their own page.";

/// The commands that have etcd's help.
const OF_ETCD: [&str; 3] = ["ctl", "gateway", "grpc-proxy"];

/// The commands that extend etcdctl's of the same name.
const LIKE_ETCDCTL: [&str; 4] = ["del", "get", "put", "watch"];

/// The commands whose long help repeats a guide. The page has its first paragraph, and a link.
const GUIDES: [(&str, &str); 8] = [
    ("check linearizability", "linearizability.md"),
    ("migrate cluster", "migrate-from-etcd.md"),
    ("replica promote", "replicas.md"),
    ("tenant set", "tenants.md"),
    ("slow", "inspect.md#why-is-it-slow"),
    ("clients", "inspect.md#connections-and-watches"),
    ("top", "inspect.md#find-a-heavy-client"),
    ("undo", "undo.md"),
];

/// The help of `cairn undo` hides these flags, since only printed commands have them.
const HIDDEN_FLAGS_OF_UNDO: &str = "The commands that `cairn log` and `cairn undo` print also have the flags `--seen` and `--plan`. `--seen` is the revision at which the plan was made, so that
later writes are kept. `--plan` is a checksum of the plan, which stops the command on a cluster with another history. Paste such commands
[unchanged](inspection.md#undo).";

const CONNECTION_FLAGS: &str = "      and those of `cairn options`, such as --endpoints, --user and -w";

const METRICS: &str = "A member serves these Prometheus metrics at `/metrics`, whose `# HELP` lines also describe etcd's. Those keep their names, types and
labels, with [some exceptions](../differences.md#metrics-and-profiling). Without a quota, as on a replica, `etcd_server_quota_backend_bytes` is infinite.

`cairn_backup_*` requires `--backup-url`, and is exported only by the leader. `cairn_repair_*` requires
`--auto-repair`, and `cairn_access_log_*` requires `--access-log`. `cairn_disk_written_bytes_total` and
`grpc_server_handling_seconds` require `--metrics extensive`.";

const CONDITIONAL: &str =
    "These appear only with TLS, several members or replicas, or after their first event.";

fn cairn(args: &[&str]) -> String {
    let output = Command::new(tests::binary()).args(args).env_clear().output().unwrap();
    assert!(output.status.success(), "cairn {args:?} failed: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// All subcommands, each as its words, from the bash completion script. The script has a case `PARENT,WORD)`
/// for each subcommand, followed by `cmd="LABEL"`.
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

/// The parts of a command's `--help` that the page shows.
#[derive(Default)]
struct Help {
    usage: String,
    description: Vec<String>,
    flags: Vec<String>,
    global_flags: Vec<String>,
}

impl Help {
    fn of(command: &str) -> Help {
        let args: Vec<&str> = command.split(' ').chain(["--help"]).collect();
        let mut help = Help::default();
        for paragraph in cairn(&args).trim().split("\n\n") {
            let (title, body) = paragraph.split_once('\n').unwrap_or((paragraph, ""));
            let lines = body.lines().filter(|line| !line.contains("-h, --help"));
            let mut lines = lines.map(|line| line.trim_end().to_owned());
            match title {
                "Usage:" => lines.next().unwrap().trim().clone_into(&mut help.usage),
                "Flags:" => help.flags = lines.collect(),
                "Global Flags:" => help.global_flags = lines.collect(),
                _ if help.usage.is_empty() => help.description.push(paragraph.to_owned()),
                // Examples, and lists of subcommands.
                _ => {}
            }
        }
        help
    }
}

fn flag_name(line: &str) -> &str {
    line.split(' ').find(|word| word.starts_with("--")).unwrap()
}

/// Leaves out the flags that the help text of etcdctl lists.
fn remove_flags_of(etcdctl: &str, flags: &mut Vec<String>) {
    flags.retain(|line| !etcdctl.contains(&format!(" {} ", flag_name(line))));
}

/// The section of a command. `described` maps each flag on the page so far to the command that describes it.
fn section(name: &str, help: &Help, described: &mut BTreeMap<String, String>) -> String {
    let mut own = Vec::new();
    let mut shared: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for line in &help.flags {
        let unpadded = line.split_whitespace().collect::<Vec<_>>().join(" ");
        let first = described.entry(unpadded).or_insert_with(|| name.to_owned());
        // An operator reads the restores during an outage, so they list all their flags.
        if first == name || name.ends_with("restore") {
            own.push(line.as_str());
        } else {
            shared.entry(first.clone()).or_default().push(flag_name(line));
        }
    }
    let usage = help.usage.replace(" [flags]", "");
    let has_arguments = !usage.ends_with(name);
    let mut text: Vec<String> = has_arguments.then_some(usage).into_iter().collect();
    let guide = GUIDES.iter().find(|(command, _)| *command == name);
    let paragraphs = if guide.is_some() { 1 } else { help.description.len() };
    text.extend_from_slice(&help.description[..paragraphs]);
    text.push(own.join("\n"));
    let mut section = format!("\n## cairn {name}\n\n```text\n{}\n```\n", text.join("\n\n").trim_end());
    for (other, flags) in shared {
        let anchor = other.replace(' ', "-");
        writeln!(section, "\nAs in [`{other}`](#cairn-{anchor}): `{}`.", flags.join("`, `")).unwrap();
    }
    if name == "undo" {
        writeln!(section, "\n{HIDDEN_FLAGS_OF_UNDO}").unwrap();
    }
    if let Some((_, page)) = guide {
        writeln!(section, "\nSee the [guide](../{page}).").unwrap();
    }
    section
}

#[test]
fn reference_page_of_commands_is_current() {
    let mut commands = subcommands(&cairn(&["completion", "bash"]), "cairn");
    // `help` only repeats the others.
    commands.retain(|words| !words.iter().any(|word| word == "help"));
    commands.sort();
    assert!(commands.len() > 60, "only {} commands were found", commands.len());
    let of_etcdctl = subcommands(&cairn(&["ctl", "completion", "bash"]), "etcdctl");
    let is_own =
        |name: &str| LIKE_ETCDCTL.contains(&name) || ["completion", "defrag", "version"].contains(&name);
    commands.retain(|words| is_own(&words[0]) || !of_etcdctl.contains(words));
    commands.retain(|words| !OF_ETCD.contains(&words[0].as_str()));

    let mut page = format!("# Commands\n\n{GENERATED}\n\n{COMMANDS}\n");
    let etcdctl = cairn(&["ctl", "options"]);
    let mut described = BTreeMap::new();
    // Each set of global flags, with the commands that have it.
    let mut globals: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for name in commands.iter().map(|words| words.join(" ")) {
        let mut help = Help::of(&name);
        let is_only_a_group = help.usage.ends_with("[command]");
        if is_only_a_group || name.starts_with("dev ") {
            continue;
        }
        if LIKE_ETCDCTL.contains(&name.as_str()) {
            remove_flags_of(&cairn(&["ctl", &name, "--help"]), &mut help.flags);
            help.description.push(format!("The flags of `etcdctl {name}` apply."));
        }
        page.push_str(&section(&name, &help, &mut described));
        if help.global_flags.iter().any(|line| flag_name(line) == "--endpoints") {
            remove_flags_of(&etcdctl, &mut help.global_flags);
            help.global_flags.push(CONNECTION_FLAGS.to_owned());
        }
        globals.entry(help.global_flags.join("\n")).or_default().push(name);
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
    // The health check metrics exist after the first probe of a running member, and the cluster version after
    // the first election.
    testkit::wait_until("the member is ready", || {
        get(server.client_port(), "/readyz").unwrap().status == 200
    });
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

/// Adds the metrics that the sources in a directory declare: a string with the name, followed by one with the
/// help text.
fn find_declared(directory: &Path, found: &mut BTreeMap<String, String>) {
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            find_declared(&path, found);
            continue;
        }
        let source = fs::read_to_string(&path).unwrap_or_default();
        let source = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        for parts in source.split('"').collect::<Vec<_>>().windows(3) {
            let name = parts[0];
            let between = parts[1];
            let help = parts[2];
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
    page.push_str(
        "\n## Cairn's metrics\n\nNames that end in `_total` are counters, and the others gauges.\n",
    );
    page.push_str("\n| Name | Description |\n|---|---|\n");
    let mut of_etcd: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, Metric { kind, labels, help }) in exported {
        let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
        if name.starts_with("cairn_") {
            assert_eq!(kind, if name.ends_with("_total") { "counter" } else { "gauge" }, "{name}");
            writeln!(page, "| `{name}{labels}` | {help} |").unwrap();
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
