//! The text of the settings for members, clients and Prometheus.

use std::net::IpAddr;
use std::path::Path;

use ctl::Failure;

use crate::tool::restore::quoted;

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
pub(super) const LISTS: [(&str, &str); 2] =
    [("CLIENT_CRL_FILE", "/etc/cairn/ca.crl"), ("PEER_CRL_FILE", "/etc/cairn/peer-ca.crl")];

/// Ends the generated part of a `cairn.env`. Later releases must recognize it.
const OWN_LINES: &str =
    "# Add this machine's own settings below. `cairn init` keeps them, and a variable's last line counts.";

/// The text of `cluster.env`, which the operator may edit.
pub(super) struct Shared(pub String);

impl Shared {
    pub(super) fn new() -> Result<Shared, String> {
        let random = |words: usize| {
            let hex = (0..words).map(|_| getrandom::u64().map(|word| format!("{word:016x}")));
            hex.collect::<Result<String, _>>().map_err(|error| format!("no random numbers: {error}"))
        };
        let mut shared = Shared(DEFAULTS.to_owned());
        shared.set("CLUSTER_SECRET", &random(4)?);
        // Clusters with the same addresses would otherwise have the same ID.
        shared.set("INITIAL_CLUSTER_TOKEN", &random(1)?);
        Ok(shared)
    }

    /// The value of `ETCD_{name}`; empty if it has none.
    pub(super) fn get(&self, name: &str) -> &str {
        let start = format!("ETCD_{name}=");
        let value = self.0.lines().rev().find_map(|line| line.strip_prefix(&start));
        value.unwrap_or_default().trim().trim_matches(['\'', '"'])
    }

    pub(super) fn set(&mut self, name: &str, value: &str) {
        if self.get(name) != value {
            let start = format!("ETCD_{name}=");
            let others = Vec::from_iter(self.0.lines().filter(|line| !line.starts_with(&start)));
            self.0 = format!("{}\n{start}{}\n", others.join("\n"), quoted(value));
        }
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.0.lines().any(|line| line.starts_with(&format!("ETCD_{name}=")))
    }

    /// Keeps a list of the operator's, whose entries would otherwise be valid again.
    pub(super) fn add_lists(&mut self) {
        for (name, path) in LISTS {
            if !self.has(name) {
                self.set(name, path);
            }
        }
    }

    pub(super) fn set_backup_url(&mut self, url: &str) -> Result<(), Failure> {
        // systemd and shells escape these differently.
        if url.contains(|c: char| c == '\'' || c.is_control()) {
            return Err(Failure::args("--backup-url cannot contain a single quote or a control character"));
        }
        let is_bucket = matches!(url.split_once("://"), Some(("s3" | "gs" | "az", rest)) if !rest.is_empty());
        match backup::Objects::open(url, &tls::Client::default()) {
            Ok(objects) => objects.warnings().iter().for_each(|warning| eprintln!("warning: {warning}")),
            // It can depend on files and variables that only the members have.
            Err(error) if is_bucket => {
                eprintln!("warning: --backup-url does not work on this machine: {error}")
            }
            Err(error) => return Err(Failure::args(format!("--backup-url: {error}"))),
        }
        self.set("BACKUP_URL", url);
        Ok(())
    }

    /// The API server compacts, and its caches advance by progress notifications.
    pub(super) fn suit_kubernetes(&mut self) {
        self.set("AUTO_COMPACTION_RETENTION", "0");
        self.set("WATCH_PROGRESS_NOTIFY_INTERVAL", "5s");
    }

    /// A machine's `cairn.env`, with the operator's lines from the `earlier` one.
    pub(super) fn for_machine(&self, host: &str, earlier: &str) -> String {
        let listen = match host.parse() {
            // Such members can share a machine.
            Ok(IpAddr::V4(address)) if address.is_loopback() => host,
            Ok(IpAddr::V6(_)) => "[::]",
            _ => "0.0.0.0",
        };
        let (client, peer) = (with_port(host, 2379), with_port(host, 2380));
        let size = if self.get("JOIN") == host { "ETCD_CLUSTER_SIZE=1\n" } else { "" };
        let shared = self.0.trim_end();
        let own = earlier.split_once(OWN_LINES).map_or(earlier, |(_, own)| own).trim_start();
        format!(
            "# `cairn init` rewrites this part. To change it, edit cluster.env or append to this file.
ETCD_NAME={host}
ETCD_LISTEN_CLIENT_URLS=https://{listen}:2379
ETCD_LISTEN_PEER_URLS=https://{listen}:2380
ETCD_LISTEN_METRICS_URLS=http://{listen}:2381
ETCD_ADVERTISE_CLIENT_URLS=https://{client}
ETCD_INITIAL_ADVERTISE_PEER_URLS=https://{peer}
{size}
{shared}

{OWN_LINES}
{own}"
        )
    }
}

/// Whether two versions of a `cairn.env` differ in more than the list of machines.
pub(super) fn need_restart(earlier: &str, current: &str) -> bool {
    let counts = |line: &&str| {
        !line.is_empty()
            && !["#", "ETCD_JOIN=", "ETCD_CLUSTER_SIZE="].iter().any(|start| line.starts_with(start))
    };
    earlier.lines().filter(counts).ne(current.lines().filter(counts))
}

/// `client.env`.
pub(super) fn client(hosts: &[String], certs: &Path) -> String {
    let (endpoints, certs) = (quoted(&endpoints(hosts)), quoted(&certs.to_string_lossy()));
    format!(
        "# `cairn init` rewrites this file. Run it again after moving the folder.
export ETCDCTL_ENDPOINTS={endpoints}
export ETCDCTL_CACERT={certs}/ca.crt
export ETCDCTL_CERT={certs}/root.crt
export ETCDCTL_KEY={certs}/root.key
"
    )
}

/// `prometheus.yml`.
pub(super) fn prometheus(hosts: &[String]) -> String {
    let targets = Vec::from_iter(hosts.iter().map(|host| with_port(host, 2381)));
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

pub(super) fn endpoints(hosts: &[String]) -> String {
    Vec::from_iter(hosts.iter().map(|host| format!("https://{}", with_port(host, 2379)))).join(",")
}

fn with_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
