//! Generates the text of the settings for members, clients and Prometheus.

use std::net::IpAddr;
use std::path::Path;

use ctl::Failure;

use crate::env_file::{self, assignments};
use crate::files::random;
use tty::shell::{portable, quoted};

pub(crate) const JOIN: &str = "ETCD_JOIN";
/// The variable with the list of standbys. Only `init` and `apply` read it; the server ignores it.
pub(crate) const STANDBYS: &str = "CAIRN_STANDBYS";
pub(crate) const STATE: &str = "ETCD_INITIAL_CLUSTER_STATE";
pub(crate) const BACKUP_URL: &str = "ETCD_BACKUP_URL";
pub(crate) const BACKUP_KEY: &str = "ETCD_BACKUP_KEY_FILE";
/// The variables that matter only when a member joins, so a member needs no restart when they change.
pub(crate) const FOR_JOINING: [&str; 4] = [JOIN, STANDBYS, STATE, "ETCD_CLUSTER_SIZE"];

const ALERTS: &str = include_str!("../../../../../docs/reference/alerts.yml");
/// The URL with which the links in [`ALERTS`] begin: the page that the Debian package installs.
const RUNBOOK: &str = "file:///usr/share/doc/cairn/docs/monitoring.md";

const DEFAULTS: &str = "\
# The settings of all machines. Each flag of `cairn --help` has a variable.
ETCD_CERT_FILE=/etc/cairn/server.crt
ETCD_KEY_FILE=/etc/cairn/server.key
ETCD_TRUSTED_CA_FILE=/etc/cairn/ca.crt
ETCD_CLIENT_CERT_AUTH=true
ETCD_PEER_CERT_FILE=/etc/cairn/peer.crt
ETCD_PEER_KEY_FILE=/etc/cairn/peer.key
ETCD_PEER_TRUSTED_CA_FILE=/etc/cairn/peer-ca.crt
ETCD_PEER_CLIENT_CERT_AUTH=true
ETCD_AUTO_REPAIR=true
ETCD_AUTO_COMPACTION_RETENTION=8h
";

/// The variables for the revocation lists, and their values.
pub(crate) const LISTS: [(&str, &str); 2] =
    [("ETCD_CLIENT_CRL_FILE", "/etc/cairn/ca.crl"), ("ETCD_PEER_CRL_FILE", "/etc/cairn/peer-ca.crl")];

/// The first line of a `cairn.env`.
pub(super) const HEADER: &str =
    "# `cairn init` rewrites this part. To change it, edit cluster.env or append to this file.";
/// The line that ends the generated part of a `cairn.env`. Later releases must recognize it.
pub(super) const OWN_LINES: &str =
    "# Add this machine's own settings below. `cairn init` keeps them, and a variable's last line counts.";

/// The text of `cluster.env`: the settings that all machines share. The operator may edit it.
pub(crate) struct Shared(pub String);

impl Shared {
    pub(crate) fn new() -> Result<Shared, String> {
        let mut shared = Shared(DEFAULTS.to_owned());
        // `random(n)` returns n random 64-bit words in hexadecimal.
        shared.set("ETCD_CLUSTER_SECRET", &random(4)?);
        // The token is random, because clusters with the same addresses would otherwise have the same ID.
        shared.set("ETCD_INITIAL_CLUSTER_TOKEN", &random(1)?);
        Ok(shared)
    }

    /// The value of a variable; empty if it has none.
    pub(crate) fn get(&self, name: &str) -> String {
        assignments(&self.0)
            .iter()
            .rfind(|one| one.name == name)
            .and_then(|one| one.intended_value().ok())
            .unwrap_or_default()
    }

    /// Sets a variable by replacing its last assignment, or by appending one. All other lines keep their line
    /// numbers.
    pub(crate) fn set(&mut self, name: &str, value: &str) {
        let line = env_file::line(name, value);
        match assignments(&self.0).into_iter().rfind(|one| one.name == name) {
            _ if self.get(name) == value => {}
            Some(last) => self.0.replace_range(last.span, &line),
            None => self.0 = format!("{}\n{line}\n", self.0.trim_end()),
        }
    }

    /// Adds the variables for the revocation lists. If the operator has already set such a variable, its
    /// value is kept. Otherwise the certificates that the operator's own list revokes would be valid again.
    pub(crate) fn add_lists(&mut self) {
        for (name, path) in LISTS {
            if !assignments(&self.0).iter().any(|one| one.name == name) {
                self.set(name, path);
            }
        }
    }

    pub(crate) fn set_backup_url(&mut self, url: &str) -> Result<(), Failure> {
        // These characters are refused, because systemd and shells escape them differently.
        if url.contains(|c: char| c == '\'' || c.is_control()) {
            return Err(Failure::args("--backup-url cannot contain a single quote or a control character"));
        }
        let is_bucket = matches!(url.split_once("://"), Some(("s3" | "gs" | "az", rest)) if !rest.is_empty());
        match backup::Objects::open(url, &tls::Client::default()) {
            Ok(objects) => objects.warnings().iter().for_each(|warning| eprintln!("warning: {warning}")),
            // For a bucket this is only a warning, because access can depend on files and variables that only
            // the members have.
            Err(error) if is_bucket => {
                eprintln!(
                    "warning: --backup-url was accepted, but cannot be opened from this machine, so check \
                     that it works on the members: {error}"
                )
            }
            Err(error) => return Err(Failure::args(format!("--backup-url: {error}"))),
        }
        self.set(BACKUP_URL, url);
        Ok(())
    }

    /// Adapts the settings to Kubernetes: the API server compacts the history itself, and its caches need
    /// frequent progress notifications.
    pub(crate) fn suit_kubernetes(&mut self) {
        self.set("ETCD_AUTO_COMPACTION_RETENTION", "0");
        self.set("ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL", "5s");
    }
}

/// The two generated parts of a machine's `cairn.env`: the lines before and the lines after those that come
/// from `cluster.env`.
pub(super) fn generated(host: &str, members: &[String], standbys: &[String]) -> [String; 2] {
    let listen = match host.parse() {
        // A member at a loopback address listens only there, so that several such members can share a
        // machine.
        Ok(IpAddr::V4(address)) if address.is_loopback() => host,
        Ok(IpAddr::V6(_)) => "[::]",
        _ => "0.0.0.0",
    };
    let client = with_port(host, 2379);
    let peer = with_port(host, 2380);
    // A member that is to form a cluster alone must be configured with that size.
    let size = if members == [host] { "ETCD_CLUSTER_SIZE=1\n" } else { "" };
    let before = format!(
        "{HEADER}
ETCD_NAME={host}
ETCD_LISTEN_CLIENT_URLS=https://{listen}:2379
ETCD_LISTEN_PEER_URLS=https://{listen}:2380
ETCD_LISTEN_METRICS_URLS=http://{listen}:2381
ETCD_ADVERTISE_CLIENT_URLS=https://{client}
ETCD_INITIAL_ADVERTISE_PEER_URLS=https://{peer}
{size}
"
    );
    if members.iter().any(|member| member == host) {
        return [before, String::new()];
    }
    // A standby's `ETCD_JOIN` lists all standbys, so that they form a cluster after a promotion.
    let join = if standbys.len() > 1 { format!("{JOIN}={}\n", standbys.join(",")) } else { String::new() };
    [before, format!("# This machine is a standby.\nETCD_REPLICA_OF={}\n{join}\n", members.join(","))]
}

/// The `cairn apply` command line for the folder `dir`, to be shown to the operator.
pub(crate) fn apply_command(dir: &Path) -> String {
    match dir.to_string_lossy().as_ref() {
        "." | "cairn-cluster" => "cairn apply".to_owned(),
        dir => format!("cairn apply --dir {}", quoted(dir)),
    }
}

/// The text of `client.env`.
pub(crate) fn client(hosts: &[String], certs: &Path) -> String {
    // `portable` quotes a word for any shell.
    let endpoints = portable(&endpoints(hosts));
    let certs = portable(&certs.to_string_lossy());
    format!(
        "# `cairn init` rewrites this file. Run it again after moving the folder.
export ETCDCTL_ENDPOINTS={endpoints}
export ETCDCTL_CACERT={certs}/ca.crt
export ETCDCTL_CERT={certs}/root.crt
export ETCDCTL_KEY={certs}/root.key
"
    )
}

/// The text of `prometheus.yml`.
pub(crate) fn prometheus(members: &[String], standbys: &[String]) -> String {
    let targets = Vec::from_iter(members.iter().chain(standbys).map(|host| with_port(host, 2381)));
    format!(
        "# `cairn init` rewrites this file. Each cluster needs a job of its own, with cairn or etcd in its name.
rule_files: [cairn-alerts.yml]
scrape_configs:
- job_name: cairn
  scrape_interval: 15s
  static_configs:
  - targets: {targets:?}
"
    )
}

/// Checks the value of `--runbook-url`, which becomes the beginning of the alerts' links. An empty value
/// selects the default.
pub(crate) fn runbook_url(given: &str) -> Result<String, Failure> {
    // The link is inside a quoted string of YAML, which Prometheus expands as a template, and an anchor
    // follows it.
    // These are the characters that would break the string, the template or the anchor.
    let is_plain = given.chars().all(|c| c.is_ascii_graphic() && !"\"\\{}#".contains(c));
    let is_url = is_plain && given.contains("://");
    if !given.is_empty() && !is_url {
        return Err(Failure::args(
            "--runbook-url must be the URL of a page, without a fragment. Percent-encode any space, quote or brace",
        ));
    }
    Ok(given.to_owned())
}

/// The text of `cairn-alerts.yml`, with links to a [`runbook_url`].
pub(crate) fn alerts(runbook_url: &str) -> String {
    ALERTS.replace(RUNBOOK, if runbook_url.is_empty() { RUNBOOK } else { runbook_url })
}

pub(crate) fn endpoints(hosts: &[String]) -> String {
    Vec::from_iter(hosts.iter().map(|host| format!("https://{}", with_port(host, 2379)))).join(",")
}

fn with_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
